//! Backups, from the first one to the restore after everything was lost.

mod exports;

use crate::rig::http::metrics;
use crate::rig::{Node, Rig, Signal, until};
use crate::tls;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Child;
use thrifty::Transaction;

#[test]
fn backup_reads_what_has_changed_and_restores_a_lost_ring() {
    let (rig, mut nodes) = (Rig::new(), Vec::new());
    nodes.extend(rig.ring_of(3));
    let at = nodes[0].address();
    let tool = |at: &str, arguments: &[&str]| rig.tool("storectl", &[&["--peer", at], arguments].concat());
    let lines: String = (0..500).map(|n| format!("{{\"key\":\"k{n}\",\"value\":\"{n}\"}}\n")).collect();
    rig.tool_fed("storectl", &["--peer", &at, "import"], lines.as_bytes()).ok();
    // A write at QUORUM may miss one owner, which catches up later. Until then its parts differ.
    tool(&at, &["repair"]).ok();
    rig.identical(&at);
    assert_eq!(tool(&at, &["backup", "b"]).ok(), "b has 500 keys; 64 of 64 parts had changed\n");
    assert_eq!(tool(&at, &["backup", "b"]).ok(), "b has 500 keys; 0 of 64 parts had changed\n");

    // One member is down, and three keys have changed.
    nodes[2].kill();
    tool(&at, &["put", "k1", "new"]).ok();
    tool(&at, &["del", "k2"]).ok();
    tool(&at, &["put", "\u{fc}", "new"]).ok();
    let said = tool(&at, &["backup", "b"]).ok();
    assert!(
        ["b has 500 keys; 2 of", "b has 500 keys; 3 of"].iter().any(|few| said.starts_with(few)),
        "{said}"
    );
    let sorted = |at: &str| {
        let mut lines: Vec<String> = tool(at, &["export"]).ok().lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    let before = sorted(&at);

    // All nodes and their data are lost. A new ring gets the keys, except one that it has already.
    nodes.iter_mut().for_each(|node| node.kill());
    let new = rig.node("new", &rig.any_port(), &["--bootstrap"]);
    rig.settled(std::slice::from_ref(&new));
    let there = new.address();
    tool(&there, &["put", "k1", "new"]).ok();
    let said = rig.tool("storectl", &["restore", "b", "--check"]).ok();
    assert!(said.contains("500 keys") && said.contains("undamaged"), "{said}");
    assert_eq!(
        tool(&there, &["restore", "b", "--merge"]).ok(),
        "stored 499 keys, left out 1 that is not newer than in the ring\n"
    );
    assert_eq!(sorted(&there), before);
    assert!(tool(&there, &["restore", "b"]).ok().starts_with("stored 0 keys"), "it can be repeated");
    // Changes since the backup stay, unless the ring has to be exactly as it was.
    tool(&there, &["put", "k3", "newer"]).ok();
    tool(&there, &["put", "only-here", "x"]).ok();
    tool(&there, &["del", "k4"]).ok();
    tool(&there, &["restore", "b", "--merge"]).ok();
    assert_eq!(tool(&there, &["get", "k3"]).ok(), "newer");
    tool(&there, &["restore", "b", "--exactly"]).fails(4, &["from another ring", "--ring"]);
    let exactly = tool(&there, &["--ring", rig.ring(), "restore", "b", "--exactly"]).ok();
    assert_eq!(exactly, "stored 1 key, left out 499 that the ring has already\n");
    assert_eq!(sorted(&there), before);
    tool(&there, &["backup", "b"]).fails(4, &["another ring"]);

    // Damage is noticed before anything is stored, and the next backup repairs it.
    tool(&there, &["backup", "c"]).ok();
    let files = |folder: &str| -> Vec<PathBuf> {
        let files = std::fs::read_dir(rig.folder().join(folder)).unwrap().map(|entry| entry.unwrap().path());
        files.filter(|path| path.extension().is_some_and(|e| e == "jsonl")).collect()
    };
    let part = &files("c")[0];
    let mut bytes = std::fs::read(part).unwrap();
    bytes[10] ^= 1;
    std::fs::write(part, bytes).unwrap();
    tool(&there, &["restore", "c"]).fails(4, &["is damaged"]);
    assert!(tool(&there, &["backup", "c"]).ok().contains("; 1 of 64 parts"));
    std::fs::remove_file(&files("c")[0]).unwrap();
    tool(&there, &["restore", "c"]).fails(4, &["can't be read"]);
    tool(&there, &["restore", "."]).fails(2, &["no backup in ."]);
    tool(&there, &["restore", "c/backup.json"]).fails(2, &["name its directory"]);

    // No file is deleted that may be needed.
    let count = files("b").len();
    std::fs::remove_file(rig.folder().join("b/backup.json")).unwrap();
    tool(&there, &["backup", "b"]).fails(2, &["has parts of a backup", "import --only-newer"]);
    tool(&there, &["backup", "."]).fails(2, &["has other files"]);
    assert_eq!(files("b").len(), count);
}

#[test]
fn new_backups_and_exports_are_private_and_existing_ones_keep_their_permissions() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mode = |path: PathBuf| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    // The permissions of the index, of the only part, and of the export.
    let saved = |value: &str| -> Vec<u32> {
        for command in [&["put", "a", value][..], &["backup", "b"], &["export", "--output", "all"]] {
            rig.tool("storectl", &[&["--peer", &nodes[0].address()], command].concat()).ok();
        }
        let files = fs::read_dir(rig.data("b")).unwrap().map(|entry| entry.unwrap().path());
        files.chain([rig.data("all")]).map(mode).collect()
    };
    assert_eq!(saved("apple"), [0o600; 3]);
    assert_eq!([rig.data("b"), rig.data("1")].map(mode), [0o700; 2]);

    fs::write(rig.data("usual"), "").unwrap();
    let usual = mode(rig.data("usual"));
    for (name, mode) in [("b", 0o755), ("b/backup.json", usual), ("all", usual)] {
        fs::set_permissions(rig.data(name), Permissions::from_mode(mode)).unwrap();
    }
    assert_eq!(saved("apricot"), [usual; 3]);
    assert_eq!(mode(rig.data("b")), 0o755);
}

/// Stores so many keys that a backup takes a while, each with this letter as its value.
fn fill(rig: &Rig, peer: &str, letter: &str) {
    let line = |key| format!("{{\"key\":\"{key}\",\"value\":\"{}\"}}\n", letter.repeat(5000));
    let lines: String = (0..2000).map(line).collect();
    rig.tool_fed("storectl", &["--peer", peer, "import"], lines.as_bytes()).ok();
}

/// The files of the parts in the folder `b`.
fn parts(rig: &Rig) -> Vec<PathBuf> {
    let files = fs::read_dir(rig.data("b")).into_iter().flatten().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|it| it == "jsonl")).collect()
}

fn signal(tool: &Child, signal: Signal) {
    rustix::process::kill_process(rustix::process::Pid::from_child(tool), signal).unwrap();
}

/// Begins a backup into the folder `b`, and pauses it as soon as it has begun to write.
fn paused_backup(rig: &Rig, peer: &str) -> Child {
    let before = parts(rig);
    let mut tool = rig.tool_begun("storectl", &["--peer", peer, "backup", "--one-moment", "b"]);
    while parts(rig).iter().all(|part| before.contains(part)) {
        assert_eq!(tool.try_wait().unwrap(), None);
    }
    signal(&tool, Signal::STOP);
    tool
}

/// Lets a paused backup end, and returns what it has written to stderr.
fn resumed(tool: Child) -> String {
    signal(&tool, Signal::CONT);
    let ended = tool.wait_with_output().unwrap();
    assert!(ended.status.success(), "{ended:?}");
    String::from_utf8(ended.stderr).unwrap()
}

/// Checks that the folder `b` has exactly what [`fill`] has stored with this letter.
fn has_only(rig: &Rig, letter: &str) {
    let said = rig.tool("storectl", &["restore", "b", "--check"]).ok();
    assert!(said.contains("2000 keys") && said.contains(", as of one moment"), "{said}");
    let index: serde_json::Value =
        serde_json::from_slice(&fs::read(rig.data("b/backup.json")).unwrap()).unwrap();
    for part in index["parts"].as_array().unwrap() {
        let lines = fs::read_to_string(rig.data("b").join(part["file"].as_str().unwrap())).unwrap();
        assert!(lines.lines().all(|line| line.contains(&letter.repeat(5000))));
    }
}

#[test]
#[ignore = "gate"]
fn backup_has_nothing_that_is_written_while_it_runs() {
    let (on_disk, in_memory) = (Rig::new(), Rig::new());
    for (rig, nodes) in [(&on_disk, on_disk.ring_of(3)), (&in_memory, in_memory.ring_in_memory(&[]).into())] {
        let (peer, client) = (nodes[0].address(), rig.client(&[nodes[0].address()]));
        fill(rig, &peer, "a");
        let tool = paused_backup(rig, &peer);
        fill(rig, &peer, "b");
        let renames = (0..100)
            .fold(Transaction::new(), |all, key| all.delete(key.to_string()).put(format!("new/{key}"), ""));
        rig.wait(client.commit(renames)).unwrap();
        resumed(tool);
        has_only(rig, "a");
    }
}

#[test]
#[ignore = "gate"]
fn interrupted_backup_leaves_the_last_one_whole_and_lost_snapshots_are_taken_again() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let peer = nodes[0].address();
    fill(&rig, &peer, "a");
    rig.tool("storectl", &["--peer", &peer, "backup", "b"]).ok();
    fill(&rig, &peer, "b");
    let mut tool = paused_backup(&rig, &peer);
    tool.kill().unwrap();
    tool.wait().unwrap();
    has_only(&rig, "a");

    let tool = paused_backup(&rig, &peer);
    let nodes = Vec::from_iter(nodes.into_iter().map(Node::start_again));
    rig.settled(&nodes);
    fill(&rig, &peer, "c");
    assert!(resumed(tool).contains("begins again with new snapshots"));
    has_only(&rig, "c");
    assert_eq!(parts(&rig).len(), 64, "the files of the other runs are deleted");
}

#[test]
#[ignore = "gate"]
fn snapshot_is_dropped_before_it_makes_a_node_refuse_values() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&["--max-memory", "16MiB"]);
    let peer = nodes[0].address();
    fill(&rig, &peer, "a");
    let tool = paused_backup(&rig, &peer);
    fill(&rig, &peer, "b");
    rig.identical(&peer);
    assert!(nodes.iter().all(|node| !node.stderr().contains("new values are refused")));
    assert!(resumed(tool).contains("its snapshot is gone"));
    has_only(&rig, "b");
}

#[test]
#[ignore = "gate"]
fn digests_of_a_backup_by_an_earlier_version_are_not_trusted() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let backup = || rig.tool("storectl", &["--peer", &nodes[0].address(), "backup", "b"]).ok();
    backup();
    for later_field in [r#""of_one_moment":true,"#, r#","expired_at_ms":0"#] {
        let index = fs::read_to_string(rig.data("b/backup.json")).unwrap();
        fs::write(rig.data("b/backup.json"), index.replace(later_field, "")).unwrap();
        assert_eq!(backup(), "b has 0 keys; 64 of 64 parts had changed\n");
        assert_eq!(backup(), "b has 0 keys; 0 of 64 parts had changed\n");
    }
}

#[test]
#[ignore = "gate"]
fn tools_get_nothing_from_another_ring_at_the_address_of_a_member() {
    let rig = Rig::new();
    let mut nodes = rig.ring_in_memory(&[]);
    let peer = nodes[1].address();
    let tool =
        |peer: &str, arguments: &[&str]| rig.tool("storectl", &[&["--peer", peer], arguments].concat());
    tool(&peer, &["put", "a", "apple"]).ok();
    tool(&peer, &["backup", "b"]).ok();
    // Without a majority, the first ring can't make the second one stop.
    nodes[2].kill();
    nodes[0].kill();
    let second = rig.node("new", &nodes[0].address(), &["--bootstrap", "--memory", "--segments", "64"]);
    rig.settled(std::slice::from_ref(&second));

    tool(&peer, &["--timeout", "1", "backup", "b"])
        .fails(3, &["the last backup is as it was", "--allow-scan"]);
    tool(&second.address(), &["backup", "b"]).fails(4, &["another ring"]);
    let both = format!("{},{peer}", second.address());
    tool(&both, &["backup", "new-folder"]).fails(4, &["two rings"]);
    let examined = tool(&both, &["doctor"]);
    assert!(String::from_utf8_lossy(&examined.stdout).contains("PROBLEM --peer names nodes of two rings"));
    assert!(rig.tool("storectl", &["restore", "b", "--check"]).ok().contains("has 1 key of"));
    let scrubbed = tool(&peer, &["scrub"]);
    assert!(!String::from_utf8_lossy(&scrubbed.stdout).contains(&second.address()), "{scrubbed:?}");
}

#[test]
#[ignore = "gate"]
fn backup_from_before_a_forced_removal_stays_and_brings_the_lost_keys_back() {
    let rig = Rig::new();
    let mut nodes =
        vec![rig.node("1", &rig.any_port(), &["--bootstrap", "--replicas", "1", "--segments", "64"])];
    let peer = nodes[0].address();
    nodes.push(rig.node("2", &rig.any_port(), &["--peer", &peer]));
    rig.settled(&nodes);
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &peer], arguments].concat());
    let (client, keys) = (rig.client(std::slice::from_ref(&peer)), || tool(&["export"]).ok().lines().count());
    (0..50).for_each(|key| _ = rig.wait(client.put(key.to_string(), "v")).unwrap());
    tool(&["backup", "b"]).ok();
    let mut dead = nodes.pop().unwrap();
    dead.kill();
    rig.sees_down(&peer, &dead.address());
    tool(&["remove", &dead.address(), "--force"]).ok();
    rig.settled(&nodes);
    assert!(keys() < 50);

    tool(&["backup", "b"]).fails(4, &["before a forced removal", "storectl restore b --merge"]);
    tool(&["restore", "b", "--merge"]).ok();
    assert_eq!(keys(), 50);
    tool(&["backup", "c"]).ok();
}

#[test]
#[ignore = "gate"]
fn tools_use_another_peer_while_the_first_hangs_or_starts() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&[]);
    let mut starting = rig.node("new", &rig.any_port(), &["--memory", "--peer", &rig.at(1)]);
    nodes[0].signal(Signal::STOP);
    for first in [nodes[0].address(), starting.address()] {
        let peers = format!("{first},{}", nodes[1].address());
        for command in [&["backup", "--one-moment", "b"][..], &["user", "ls"]] {
            rig.tool("storectl", &[&["--peer", &peers], command].concat()).ok();
        }
    }
    starting.still_runs();
}

#[test]
#[ignore = "gate"]
fn all_nodes_show_the_age_of_the_last_backup_also_after_a_restart() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let peer = nodes[0].address();
    let shown = |node: &Node<'_>| metrics(node).get("thrifty_backup_timestamp_seconds").copied();
    assert_eq!(shown(&nodes[1]), None);
    rig.tool("storectl", &["--peer", &peer, "backup", "b"]).ok();
    let doctor = String::from_utf8(rig.tool("storectl", &["--peer", &peer, "doctor"]).stdout).unwrap();
    assert!(doctor.contains("the last complete backup is from"), "{doctor}");
    let before = shown(&nodes[2]);
    assert!(before.is_some() && shown(&nodes[0]).is_some());
    let restarted = nodes.remove(2).start_again();
    until("it shows the same time", || (shown(&restarted) == before).then_some(()));
}

#[test]
#[ignore = "gate"]
fn backup_of_a_user_is_of_one_moment_and_keeps_the_users() {
    let rig = Rig::new();
    let nodes = tls::ring(&rig);
    let tool = |who: &str, arguments: &[&str]| {
        rig.tool(
            "storectl",
            &[&["--peer", &nodes[0].address(), "--tls", &format!("certs/{who}")], arguments].concat(),
        )
    };
    let checked = || rig.tool("storectl", &["restore", "b", "--check"]);
    tool("admin", &["put", "a", "apple"]).ok();
    tool("admin", &["user", "add", "client", "--right", "read"]).ok();
    tool("admin", &["backup", "b", "--one-moment"]).silent();
    tool("admin", &["put", "b", "banana"]).ok();

    let warned = tool("client", &["backup", "b"]);
    assert!(warned.stderr.contains("keeps the users of"), "{warned:?}");
    assert!(!warned.stderr.contains("nothing was done"), "{warned:?}");
    assert!(warned.ok().starts_with("b has 2 keys"));
    let said = checked();
    assert!(said.stderr.contains("the users in the backup are older than its keys"), "{said:?}");
    assert!(said.ok().contains(", as of one moment"));

    for command in ["verify", "repair", "scrub"] {
        tool("client", &[command]).fails(4, &["administrators"]);
    }

    tool("admin", &["backup", "b"]).silent();
    assert!(checked().silent().contains(", as of one moment"));
}

#[test]
#[ignore = "gate"]
fn restore_exactly_undoes_the_writes_that_have_filled_a_ring() {
    let rig = Rig::new();
    let node = rig.node("1", &rig.any_port(), &["--bootstrap", "--memory", "--max-memory", "4MiB"]);
    rig.settled(std::slice::from_ref(&node));
    let (peer, client) = (node.address(), rig.client(&[node.address()]));
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &peer], arguments].concat()).ok();
    tool(&["put", "a", "apple"]);
    tool(&["backup", "b"]);
    assert!((0..100).any(|key| rig.wait(client.put(key.to_string(), vec![0; 100_000])).is_err()));
    tool(&["restore", "b", "--exactly"]);
    assert_eq!(tool(&["ls"]), "a\n");
}

#[test]
fn restore_of_a_later_backup_notices_keys_that_were_deleted_in_between() {
    let (rig, other) = (Rig::new(), Rig::new());
    let (old, new) = (rig.ring_of(1), other.ring_of(1));
    let tool = |node: &Node<'_>, line: &str| {
        rig.tool("storectl", &[&["--peer", &node.address()], &Vec::from_iter(line.split(' '))[..]].concat())
    };
    for line in ["put a apple", "put b banana", "backup monday", "del b", "backup tuesday"] {
        tool(&old[0], line).ok();
    }
    tool(&new[0], "restore monday").ok();
    assert!(metrics(&new[0]).contains_key("thrifty_backup_timestamp_seconds"), "its alert can fire");
    let refused = tool(&new[0], "restore tuesday --merge");
    assert!(refused.code == Some(4) && refused.stderr.contains("--exactly"), "{refused:?}");
}
