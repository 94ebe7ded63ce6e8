//! Backups, from the first one to the restore after everything was lost.

use crate::rig::Rig;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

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
        tool(&there, &["restore", "b"]).ok(),
        "stored 499 keys, left out 1 that is not newer than in the ring\n"
    );
    assert_eq!(sorted(&there), before);
    assert!(tool(&there, &["restore", "b"]).ok().starts_with("stored 0 keys"), "it can be repeated");
    // Changes since the backup stay, unless the ring has to be exactly as it was.
    tool(&there, &["put", "k3", "newer"]).ok();
    tool(&there, &["put", "only-here", "x"]).ok();
    tool(&there, &["del", "k4"]).ok();
    tool(&there, &["restore", "b"]).ok();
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
    tool(&there, &["restore", "c/backup.json"]).fails(2, &["name its folder"]);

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
