//! `storectl group`, and groups over HTTP.

use super::{client, worker};
use crate::rig::http::{ask, connect};
use crate::rig::{Node, Rig, Signal, addresses, program, resumed, until};
use serde_json::{Value, json};
use std::io::{Read, Write};

/// Writes the shards and its process id to a file of the worker's name, and waits.
const SCRIPT: &str = r#"echo "$THRIFTY_SHARD_COUNT,$THRIFTY_SHARDS,$THRIFTY_SHARD_TOKENS,$THRIFTY_SHARD_CLAIMS" >"$0"
trap 'rm "$0"; exit 7' TERM
while kill -0 $PPID; do sleep 0.05; done"#;

fn start<'r>(rig: &'r Rig, at: &str, name: &str) -> Node<'r> {
    let options =
        ["--name", name, "--address", "host:80", "--label", "zone=east", "--shards", "4", "--lease", "5s"];
    rig.spawn(
        "storectl",
        &[&["--peer", at, "group", "run", "work"], &options[..], &["--", "sh", "-c", SCRIPT, name]].concat(),
    )
}

/// Waits until the command of a worker runs with so many shards. Returns its variables.
fn runs_with(rig: &Rig, name: &str, shards: usize) -> Vec<String> {
    until(format_args!("{name} has {shards} shards"), || {
        let text = std::fs::read_to_string(rig.folder().join(name)).ok()?;
        let variables: Vec<_> = text.strip_suffix('\n')?.split(',').map(String::from).collect();
        (variables[1].split(' ').count() == shards).then_some(variables)
    })
}

#[test]
#[ignore = "gate"]
fn any_program_can_be_a_worker() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let at = node.address();
    let group = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &at, "group"], arguments].concat());
    let get = |path: &str| ask(&at, &format!("GET {path}"), &[], b"").unwrap();
    let json = |path: &str| serde_json::from_slice::<Value>(&get(path).body).unwrap();
    group(&["run", "work", "--name", "a", "--", "no-such-program"]).fails(2, &["there is no program"]);
    assert!(
        group(&["run", "work", "--name", "a", "--lease", "0.5", "--", "true"])
            .stderr
            .contains("from 1 to 3600")
    );
    group(&["show", "work"]).fails(1, &["no worker has ever joined", "group ls"]);
    assert_eq!((get("/v1/groups/work").status, get("/v1/groups/a%20b").status), (404, 400));
    let mut events = connect(&at).unwrap();
    write!(events, "GET /v1/groups/work?watch HTTP/1.0\r\nHost: {at}\r\n\r\n").unwrap();

    let mut a = start(&rig, &at, "a");
    let variables = runs_with(&rig, "a", 4);
    assert_eq!(variables[..2], ["4", "0 1 2 3"]);
    let fenced = format!("if value {}0 {}\nput k v\n", variables[3], variables[2].split(' ').next().unwrap());
    let transact = || rig.tool_fed("storectl", &["--peer", &at, "transact"], fenced.as_bytes());
    transact().ok();
    assert_eq!(group(&["owner", "work", "customer"]).silent(), "a\n");
    assert_eq!(json("/v1/groups/work/owner?key=customer")["address"], "host:80");
    assert_eq!(
        json("/v1/groups/work/owner?key=customer"),
        group(&["owner", "work", "customer", "--json"]).json()
    );
    let listed = json!({ "name": "work", "workers": 1, "shards": 4, "without_holder": 0, "failing": 0, "lost": false });
    let listed = json!({ "groups": [listed] });
    assert_eq!((json("/v1/groups"), group(&["ls", "--json"]).json()), (listed.clone(), listed));
    assert!(get("/metrics").text().contains("thrifty_group_workers{group=\"work\"} 1"));
    until("the page has the group", || get("/").text().contains("href=\"group?name=work\"").then_some(()));
    assert_eq!(rig.tool("storectl", &["--peer", &at, "ls"]).ok(), "k\n");
    assert_eq!(redis::cmd("DBSIZE").query(&mut crate::rig::redis::connect(&node)), Ok(1));

    let mut b = start(&rig, &at, "b");
    let _each = (runs_with(&rig, "a", 2), runs_with(&rig, "b", 2));
    let mut text = Vec::new();
    while !String::from_utf8_lossy(&text).contains("\"name\":\"b\"") {
        let mut part = [0; 4096];
        let length = resumed(|| events.read(&mut part)).unwrap();
        assert_ne!(length, 0, "{}", text.escape_ascii());
        text.extend(&part[..length]);
    }
    assert!(String::from_utf8_lossy(&text).contains("event: table\ndata: {"));

    group(&["drain", "work", "c"]).fails(1, &["no worker \"c\""]);
    group(&["drain", "work", "a"]).silent();
    assert!(!rig.folder().join("a").exists(), "its command has ended");
    transact().fails(4, &["does not hold"]);
    let shown = group(&["show", "work"]).silent();
    let words = shown.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words.ends_with("a drained 0 1 host:80 zone=east b active 4 1 host:80 zone=east"), "{shown}");
    group(&["drain", "work", "a", "--undo"]).silent();
    runs_with(&rig, "a", 2);

    group(&["rm", "work"]).fails(4, &["has 2 workers", "stop all of them"]);
    b.kill();
    runs_with(&rig, "a", 4);
    a.signal(Signal::TERM);
    assert_eq!(a.end(), Some(7));
    group(&["owner", "work", "customer"]).fails(3, &["no worker has this key"]);
    assert_eq!(get("/v1/groups/work/owner?key=customer").status, 503);

    let again =
        ["run", "work", "--name", "a", "--shards", "1", "--", "sh", "-c", "echo $THRIFTY_SHARD_TOKENS"];
    group(&again).fails(4, &["has 4 shards", "group rm work"]);
    group(&["rm", "work"]).silent();
    group(&["rm", "work"]).fails(1, &["or it was removed"]);
    assert_eq!(json("/v1/groups"), json!({ "groups": [] }));
    let token = |text: &str| text.split_whitespace().next().unwrap().parse::<u64>().unwrap();
    assert!(token(&group(&again).ok()) > token(&variables[2]));
}

#[test]
fn the_first_command_of_a_new_group_starts_with_all_shards() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let run = ["group", "run", "new", "--name", "a", "--", "sh", "-c", "echo $THRIFTY_SHARDS"];
    let printed = rig.tool("storectl", &[&["--peer", &nodes[0].address()], &run[..]].concat()).ok();
    assert_eq!(printed.split_whitespace().count(), 256);
}

/// Starts a candidate of an election, whose command is a shell with this script.
fn candidate<'r>(rig: &'r Rig, at: &str, name: &str, options: &[&str], script: &str) -> Node<'r> {
    let run = ["--peer", at, "group", "run", "election", "--shards", "1", "--name", name];
    rig.spawn("storectl", &[&run, options, &["--", "sh", "-c", script]].concat())
}

fn exists(rig: &Rig, file: &str) {
    until(format_args!("the file {file} exists"), || rig.folder().join(file).exists().then_some(()));
}

#[test]
#[ignore = "gate"]
fn a_shard_moves_only_when_the_children_of_its_command_have_ended() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    // The outer shell dies of SIGTERM at once. The inner one cleans up for a second.
    let inner =
        "trap 'sleep 1; touch saved; exit' TERM; touch began; while [ -e began ]; do sleep 0.05; done";
    let _a = candidate(&rig, &at, "a", &[], &format!("sh -c \"{inner}\"; true"));
    exists(&rig, "began");
    let mut b = candidate(&rig, &at, "b", &[], "test -e saved");
    b.says("b holds 0 shards");
    rig.tool("storectl", &["--peer", &at, "group", "drain", "election", "a"]).ok();
    b.ends_well();
}

#[test]
#[ignore = "gate"]
fn a_command_that_ignores_the_signal_is_killed_after_the_handover() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let script = "trap '' TERM; touch began; while [ -e began ]; do sleep 0.05; done";
    let mut a = candidate(&rig, &nodes[0].address(), "a", &["--lease", "4s", "--handover", "0"], script);
    exists(&rig, "began");
    a.signal(Signal::TERM);
    assert_eq!(a.end(), Some(128 + Signal::KILL.as_raw()));
}

/// Commands that start a shell in a session of its own and wait for it, as `su`, `runuser` and `sudo` do. Where the real
/// program would need a password or a terminal for that, `setsid` gets its name.
fn wrappers(rig: &Rig) -> [&'static str; 3] {
    let prepare = "chmod 777 . && for name in su runuser sudo; do ln -s \"$(command -v setsid)\" $name; done";
    rig.tool("/bin/sh", &["-c", prepare]).ok();
    let sudo = "./sudo -fw env -i sh";
    match rustix::process::geteuid().is_root() {
        true => ["su -s /bin/sh nobody", "/sbin/runuser -s /bin/sh nobody", sudo],
        false => ["./su -fw sh", "./runuser -fw sh", sudo],
    }
}

#[test]
#[ignore = "gate"]
fn a_command_and_its_children_end_before_the_next_holder_begins_if_storectl_is_killed_or_paused() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    let holder = |tool: &str, name: &str, script: &str| match tool {
        "group" => candidate(&rig, &at, name, &["--lease", "4s"], script),
        _ => rig.spawn("storectl", &["--peer", &at, "lock", "--ttl", "4s", "job", "--", "sh", "-c", script]),
    };
    let [su, runuser, sudo] = wrappers(&rig);
    for (tool, signal, shell) in [
        ("group", Signal::KILL, su),
        ("group", Signal::STOP, "sh"),
        ("lock", Signal::KILL, sudo),
        ("lock", Signal::STOP, runuser),
    ] {
        // The child has the file locked for as long as it runs. `timeout` makes a process group of its own.
        let child = "timeout 600 flock held sh -c 'touch began; while [ -e held ]; do sleep 0.05; done'";
        let mut first = holder(tool, "a", &format!("{shell} -c \"{child} & wait\" & wait"));
        exists(&rig, "began");
        first.signal(signal);
        holder(tool, "b", "flock --nonblock held rm began").ends_well();
        first.kill();
    }
}

#[test]
#[ignore = "gate"]
fn a_lock_is_held_until_the_children_of_its_command_have_ended() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let script =
        "trap 'sleep 0.3 && touch saved & exit' USR1; kill -USR1 $PPID; while :; do sleep 0.05; done";
    rig.spawn("storectl", &["--peer", &nodes[0].address(), "lock", "job", "--", "sh", "-c", script])
        .ends_well();
    assert!(rig.folder().join("saved").exists());
}

#[test]
#[ignore = "gate"]
fn a_lock_is_held_for_a_child_that_has_no_variables_and_whose_parent_has_ended() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    // `storectl` looks for processes once a second.
    let script = "env -i timeout 600 sh -c 'sleep 4; touch saved' >/dev/null 2>&1 & sleep 3";
    rig.spawn("storectl", &["--peer", &nodes[0].address(), "lock", "job", "--", "sh", "-c", script])
        .ends_well();
    assert!(rig.folder().join("saved").exists());
}

#[test]
#[ignore = "gate"]
fn a_signal_ends_the_children_of_su_before_the_lock_is_free_and_spares_a_daemon() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let [su, ..] = wrappers(&rig);
    let script = format!(
        r#"setsid flock daemon sh -c 'touch left; while [ -e daemon ]; do sleep 0.05; done' 2>/dev/null &
        {su} -c '(trap "sleep 0.3; touch saved; exit" TERM; touch began; while [ -e began ]; do sleep 0.05; done) & wait'"#
    );
    let mut lock =
        rig.spawn("storectl", &["--peer", &nodes[0].address(), "lock", "job", "--", "sh", "-c", &script]);
    ["left", "began"].into_iter().for_each(|file| exists(&rig, file));
    lock.signal(Signal::TERM);
    until("the lock is free", || {
        let next = ["--peer", &nodes[0].address(), "lock", "--no-wait", "job", "--", "true"];
        (rig.tool("storectl", &next).code == Some(0)).then_some(())
    });
    assert!(rig.folder().join("saved").exists());
    assert_eq!(lock.end(), Some(128 + Signal::TERM.as_raw()));
    assert_eq!(rig.tool("/bin/sh", &["-c", "flock --nonblock daemon true"]).code, Some(1));
}

#[test]
#[ignore = "gate"]
fn a_command_can_ask_on_the_terminal_and_gives_it_back() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let session = format!(
        r#"lock() {{ {} --peer {} lock job -- "$@"; echo $? >>heard; }}
        ask='stty -echo; touch $0; read answer; stty echo; echo $answer >>heard'
        trap 'echo interrupted >>heard' INT
        lock sh -c "$ask" first
        lock sh -c 'timeout 600 sh -c "$0" second; exit 7' "$ask"
        lock sh -c "$ask" third
        stty -a | grep -o ' echo ' >>heard
        sh -c "$ask" fourth"#,
        program("storectl"),
        nodes[0].address()
    );
    std::fs::write(rig.folder().join("session"), session).unwrap();
    let mut terminal = rig.tool_begun("/usr/bin/script", &["-qec", "exec sh session", "/dev/null"]);
    for (prompt, keys) in [("first", "a\n"), ("second", "b\n"), ("third", "\x03"), ("fourth", "d\n")] {
        exists(&rig, prompt);
        terminal.stdin.as_ref().unwrap().write_all(keys.as_bytes()).unwrap();
    }
    assert!(until("the session ends", || terminal.try_wait().unwrap()).success());
    let heard = std::fs::read_to_string(rig.folder().join("heard")).unwrap();
    assert_eq!(
        Vec::from_iter(heard.split_whitespace()),
        ["a", "0", "b", "7", "interrupted", "130", "echo", "d"]
    );
}

#[test]
#[ignore = "gate"]
fn work_that_keeps_failing_moves_and_is_shown() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (at, client) = (nodes[0].address(), client(&rig, &addresses(&nodes)));
    let broken = worker("a").run(|_| std::future::ready(Err("no <b>database")));
    let both = [broken, worker("b")].map(|worker| rig.wait(client.election("work", worker)).unwrap());
    until("the healthy worker leads", || both[1].shards().pop());
    let shown = rig.tool("storectl", &["--peer", &at, "group", "show", "work"]).silent();
    assert!(shown.contains("1 shard failed repeatedly in the last 5 minutes: 0\n"), "{shown}");
    assert!(shown.contains("last error, of shard 0 at a: no <b>database\n"), "{shown}");
    let get = |path: &str| ask(&at, &format!("GET {path}"), &[], b"").unwrap().text().to_owned();
    assert!(get("/metrics").contains("thrifty_group_shards_failing{group=\"work\"} 1"));
    assert!(get("/v1/groups/work").contains(r#""failing":[0],"last_error":{"shard":0"#));
    until("the page has the error", || get("/").contains("no &lt;b&gt;database").then_some(()));
}

#[test]
#[ignore = "gate"]
fn a_user_has_the_rights_for_a_group_that_it_has_for_its_keys() {
    let rig = Rig::new();
    let nodes = crate::tls::ring(&rig);
    let at = nodes[0].address();
    let tool = |user: &str, arguments: &[&str]| {
        rig.tool("storectl", &[&["--peer", &at, "--tls", &format!("certs/{user}")], arguments].concat())
    };
    for (user, right) in [("writer", "write"), ("reader", "read")] {
        let folder = format!("certs/{user}");
        tool("admin", &["user", "add", user, "--right", right, "--prefix", "jobs/", "--save", &folder]).ok();
    }
    let run =
        |user, group| tool(user, &["group", "run", group, "--name", "a", "--shards", "1", "--", "true"]);
    until("all nodes know the users", || (tool("reader", &["group", "ls"]).code == Some(0)).then_some(()));
    run("writer", "jobs").ok();
    run("admin", "secret").ok();
    run("writer", "secret").fails(4, &["secret/", "writer may not write"]);
    run("reader", "jobs").fails(4, &["reader may not write"]);
    tool("reader", &["group", "rm", "jobs"]).fails(4, &["reader may not write"]);
    tool("reader", &["group", "show", "jobs"]).ok();
    tool("reader", &["group", "show", "secret"]).fails(4, &["reader may not read"]);
    assert_eq!(tool("reader", &["group", "ls", "--json"]).json()["groups"].as_array().map(Vec::len), Some(1));
}
