//! Data directories and backups of earlier versions, and upgrades from them.

mod upgrade;

use crate::rig::http::ask;
use crate::rig::redis::connect;
use crate::rig::{Node, Rig, until};
use std::collections::BTreeSet;
use std::ops::Range;
use std::process::Command;
use thrifty::core::replica::engine::batch::METADATA_SLOT;
use thrifty::core::ring::users::{Level, Right};
use thrifty::core::sets::is_segment_slot;
use thrifty::core::testing::EARLIER_PROTOCOLS;
use thrifty::location::state::{installed, whose};
use thrifty::storage::data_dir::DataDir;
use thrifty::storage::disk::DiskEngine;
use thrifty::storage::engine::Engine;

/// Unpacks recorded directories into the rig's folder.
fn unpack(rig: &Rig, archive: &str) {
    let archive = format!("{}/tests/it/{archive}", env!("CARGO_MANIFEST_DIR"));
    let unpacked = Command::new("tar").args(["-xzf", &archive, "-C"]).arg(rig.folder()).status().unwrap();
    assert!(unpacked.success());
}

/// Waits until these nodes are ready. An upgrade has ended by then.
fn wait_until_ready(addresses: &[String]) {
    for address in addresses {
        until(format!("{address} is ready"), || {
            ask(address, "GET /readyz", &[], b"").ok().filter(|answer| answer.status == 200)
        });
    }
}

/// The directory of a killed node with data format 2. It has large values, of which some were replaced or deleted, and
/// only the older ones are in tables.
#[test]
fn node_uses_data_of_format_2() {
    let rig = Rig::new();
    unpack(&rig, "format-2.tgz");
    let place = ["--listen", &rig.any_port(), "--ring", "format2", "--data-dir", "format-2"];
    let node = rig.spawn("storeserver", &place);
    wait_until_ready(&[node.address()]);
    let get = |key: &str| ask(&node.address(), &format!("GET /v1/kv/{key}"), &[], b"").unwrap();
    for number in 0..150 {
        let found = get(&format!("large-{number}"));
        let (text, bytes) = match number % 7 {
            0 => {
                assert_eq!(found.status, 404);
                continue;
            }
            1 => (format!("new {} ", number / 7), None),
            _ => (format!("{number} "), Some(60_000)),
        };
        let expected = text.repeat(bytes.map_or(5000, |bytes| bytes / text.len()));
        assert!(found.text() == expected, "large-{number}");
    }
    let small = get("small");
    assert_eq!((small.text(), small.header("content-type")), ("plum", Some("text/x-plum")));
    assert_eq!((get("a").text(), get("count").text()), ("apple", "2"));
}

/// The directories of three killed nodes with data format 3, which `tests/released/tail.py` has recorded.
#[test]
fn ring_uses_data_of_format_3() {
    let rig = Rig::new();
    unpack(&rig, "format-3.tgz");
    let leader = DataDir::open(rig.data("earlier-ring/1")).unwrap();
    let users = installed(&leader.vault()).unwrap().unwrap().users.clone();
    assert_eq!(users.all["jobs"].rights, [Right { level: Level::Write, prefix: "jobs/".into() }].into());
    drop(leader);
    let follower =
        DiskEngine::reopen(DataDir::open(rig.data("earlier-ring/3")).unwrap().engine_path()).unwrap();
    let has_receipts =
        follower.slots().iter().any(|(slot, _)| !is_segment_slot(*slot) && *slot != METADATA_SLOT);
    assert!(has_receipts, "the recording has no receipt");
    drop(follower);

    // Without the third node, the next leader needs the log of the first.
    let ports = [7001, 7002, 7003].map(|port| rig.at(port));
    let mut nodes = Vec::from_iter((0..2).map(|at| member(&rig, &ports, at)));
    wait_until_ready(&ports[..2]);
    let mut redis = connect(&nodes[1]);
    assert_eq!(redis.say("GET tail"), "uncommitted");
    until("the deferred write is committed", || (redis.say("GET deferred") == "alone").then_some(()));
    assert_eq!(redis.say("EXPIRETIME expiring"), "4900000000");
    assert_eq!(redis.say("DEL tail deferred"), "2");

    nodes.push(member(&rig, &ports, 2));
    rig.settled(&nodes);
    rig.identical(&ports[0]);
    let exported = rig.tool("storectl", &["--peer", &ports[2], "export"]).ok();
    let recorded = std::fs::read_to_string(rig.data("earlier-ring/export.jsonl")).unwrap();
    assert_eq!(BTreeSet::from_iter(exported.lines()), BTreeSet::from_iter(recorded.lines()));
    has_recorded_structures(&nodes[0]);
    has_recorded_collections(&nodes[2]);
    assert_eq!(redis.say("INCR count"), "42");
    for node in &nodes {
        assert!(!node.stderr().contains("damage"), "{}", node.stderr());
    }
}

/// The data directory of a node that was built before there were conditional writes.
#[test]
#[ignore = "gate"]
fn node_uses_the_data_of_an_earlier_version() {
    let rig = Rig::new();
    unpack(&rig, "earlier.tgz");
    let start = || {
        let node = rig.spawn(
            "storeserver",
            &["--listen", &rig.any_port(), "--ring", "earlier", "--data-dir", "earlier"],
        );
        wait_until_ready(&[node.address()]);
        node
    };
    let mut node = start();
    let address = node.address();
    let asks = |request: &str, headers: &[&str], status: u16| {
        let answer = ask(&address, request, headers, b"").unwrap();
        assert_eq!(answer.status, status, "{request}: {}", answer.text());
        answer
    };
    let found = asks("GET /v1/kv/a", &[], 200);
    let (version, content_type) = (found.header("etag").unwrap(), found.header("content-type"));
    assert_eq!(
        (found.text(), version, content_type),
        ("apple", "\"1a28f7920aa0000-3119d96e20d6209e\"", Some("text/plain"))
    );
    let found = asks("GET /v1/kv/p", &[], 200);
    assert_eq!((found.text(), found.header("thrifty-expires-at-ms")), ("plum", Some("4951303409869")));
    assert_eq!(asks("GET /v1/kv/large", &[], 200).body, [b'x'; 100_000]);
    asks("GET /v1/kv/deleted", &[], 404);
    asks("GET /v1/kv/expired", &[], 404);

    asks("PUT /v1/kv/deleted", &["if-match: *"], 412);
    asks("PUT /v1/kv/deleted", &["if-none-match: *"], 204);
    asks("PUT /v1/kv/a", &[&format!("if-match: {version}")], 204);
    assert_eq!(asks("POST /v1/kv/count?increment=1", &[], 200).text(), "42\n");
    node.stop();
    let node = start();
    assert_eq!(ask(&node.address(), "GET /v1/kv/count", &[], b"").unwrap().text(), "42");
}

/// These nodes were built before there were users.
#[test]
#[ignore = "gate"]
fn ring_of_an_earlier_version_comes_back() {
    comes_back("earlier-ring.tgz");
}

#[test]
#[ignore = "gate"]
fn ring_of_version_0_2_0_comes_back() {
    comes_back("../released/0.2.0/ring.tgz");
}

#[test]
#[ignore = "gate"]
fn ring_of_version_0_3_0_comes_back() {
    let rig = Rig::new();
    let (ports, nodes) = recorded_ring(&rig, "../released/0.3.0/ring.tgz");
    has_recorded_keys(&rig, &ports);
    has_recorded_structures(&nodes[0]);
}

#[test]
#[ignore = "gate"]
fn ring_of_version_0_4_0_comes_back_and_takes_its_backup() {
    comes_back_and_takes_its_backup("../released/0.4.0/ring.tgz");
}

#[test]
#[ignore = "gate"]
fn ring_of_version_0_5_0_comes_back_and_takes_its_backup() {
    comes_back_and_takes_its_backup("../released/0.5.0/ring.tgz");
}

#[test]
#[ignore = "gate"]
fn ring_of_version_0_6_0_comes_back_and_takes_its_backup() {
    comes_back_and_takes_its_backup("../released/0.6.0/ring.tgz");
}

#[test]
#[ignore = "gate"]
fn ring_of_version_0_7_0_comes_back_and_takes_its_backup() {
    comes_back_and_takes_its_backup("../released/0.7.0/ring.tgz");
}

/// These directories have format 1. That version had no commands of Redis, so its ring has no structures.
#[test]
#[ignore = "gate"]
fn ring_of_version_0_1_0_comes_back_and_takes_its_backup() {
    let rig = Rig::new();
    let (ports, _nodes) = recorded_ring(&rig, "../released/0.1.0/ring.tgz");
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &ports[0]], arguments].concat()).ok();
    let exported = std::fs::read_to_string(rig.data("earlier-ring/export.jsonl")).unwrap();
    let recorded = BTreeSet::from_iter(exported.lines());
    assert_eq!(BTreeSet::from_iter(tool(&["export"]).lines()), recorded);
    has_recorded_keys(&rig, &ports);
    tool(&["restore", "--exactly", "earlier-ring/backup"]);
    assert_eq!(BTreeSet::from_iter(tool(&["export"]).lines()), recorded);
}

fn comes_back_and_takes_its_backup(archive: &str) {
    let rig = Rig::new();
    let (ports, nodes) = recorded_ring(&rig, archive);
    has_recorded_keys(&rig, &ports);
    has_recorded_structures(&nodes[0]);
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &ports[0]], arguments].concat()).ok();
    tool(&["restore", "--exactly", "earlier-ring/backup"]);
    let exported = std::fs::read_to_string(rig.data("earlier-ring/export.jsonl")).unwrap();
    assert_eq!(BTreeSet::from_iter(tool(&["export"]).lines()), BTreeSet::from_iter(exported.lines()));
    // The next backup goes into the folder of the old one.
    tool(&["backup", "earlier-ring/backup"]);
}

#[test]
fn ring_of_version_0_8_0_comes_back_with_flat_collections_and_takes_its_backup() {
    comes_back_with_collections("../released/0.8.0/ring.tgz");
}

#[test]
fn ring_of_version_0_8_0_comes_back_with_trees_and_takes_its_backup() {
    comes_back_with_collections("../released/0.8.0/trees.tgz");
}

fn comes_back_with_collections(archive: &str) {
    let rig = Rig::new();
    let (ports, nodes) = recorded_ring(&rig, archive);
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &ports[0]], arguments].concat()).ok();
    has_recorded_keys(&rig, &ports);
    has_recorded_structures(&nodes[0]);
    has_recorded_collections(&nodes[0]);
    rig.identical(&ports[0]);
    tool(&["restore", "--exactly", "earlier-ring/backup"]);
    let exported = std::fs::read_to_string(rig.data("earlier-ring/export.jsonl")).unwrap();
    assert_eq!(BTreeSet::from_iter(tool(&["export"]).lines()), BTreeSet::from_iter(exported.lines()));
    has_recorded_collections(&nodes[1]);
    tool(&["backup", "earlier-ring/backup"]);
}

/// Checks every member of the collections that `tests/released/record.py` stores. It then changes some of them.
fn has_recorded_collections(node: &Node<'_>) {
    let mut redis = connect(node);
    let long = "x".repeat(5000);

    let mut all = |command: &str| BTreeSet::from_iter(redis.say(command).split(' ').map(str::to_owned));
    let mut hash = BTreeSet::from(["long".to_owned(), long.clone()]);
    hash.extend((5..60).flat_map(|number| [format!("field-{number}"), number.to_string()]));
    assert_eq!(all("HGETALL many-hash"), hash);
    assert_eq!(all("SMEMBERS many-set"), (5..60).map(|number| format!("member-{number}")).collect());

    let by_score = (0..60).filter(|number| *number != 7).chain([7]).map(|number| format!("member-{number}"));
    assert_eq!(redis.say("ZRANGE many-sorted 0 -1"), Vec::from_iter(by_score).join(" "));

    let jobs = |numbers: Range<u8>| Vec::from_iter(numbers.map(|number| format!("job-{number}"))).join(" ");
    let list = format!("first {} between {} {} {long}", jobs(5..30), jobs(30..40), jobs(41..59));
    assert_eq!(redis.say("LRANGE list 0 -1"), list);

    let entries = (6..60).filter(|id| *id != 30).map(|id| format!("{id}-1 number {}", id - 1));
    assert_eq!(redis.say("XRANGE stream - +"), Vec::from_iter(entries).join(" "));

    for (command, expected) in [
        ("HGET many-hash field-42", "42"),
        ("HEXISTS many-hash field-4", "0"),
        ("SCARD many-set", "55"),
        ("EXPIRETIME many-set", "4900000000"),
        ("ZSCORE many-sorted member-7", "107.5"),
        ("ZRANK many-sorted member-30", "29"),
        ("EXISTS gone old-name", "0"),
        ("ZADD many-sorted 0 first", "1"),
        ("RENAME many-sorted moved", "OK"),
        ("ZRANGE moved 0 1", "first member-0"),
        ("LINDEX list 26", "between"),
        ("LPOP list", "first"),
        ("RPUSH list last", "56"),
        ("XLEN stream", "53"),
        // A stream remembers the id of its last entry, although that is deleted.
        ("XADD stream 60-* number 60", "60-2"),
        ("XADD emptied 7-* number 1", "7-8"),
    ] {
        assert_eq!(redis.say(command), expected, "{command}");
    }
}

/// Checks what the rings from 0.3.0 on have besides. It changes one of these keys.
fn has_recorded_structures(node: &Node<'_>) {
    let mut connection = connect(node);
    for (typed, expected) in [
        ("HGET hash name", "ann"),
        ("SPOP set", "x"),
        ("ZSCORE sorted x", "1.5"),
        ("GET from", "70"),
        ("GET to", "30"),
        ("SELECT 1", "OK"),
        ("GET other", "one"),
    ] {
        let words: Vec<&str> = typed.split(' ').collect();
        let reply: String = redis::cmd(words[0]).arg(&words[1..]).query(&mut connection).unwrap();
        assert_eq!(reply, expected, "{typed}");
    }
}

/// That version had no transactions.
#[test]
#[ignore = "gate"]
fn ring_of_version_0_2_0_is_upgraded_without_a_member_and_then_takes_it_and_a_new_one() {
    let rig = Rig::new();
    unpack(&rig, "../released/0.2.0/ring.tgz");
    let ports = [7001, 7002, 7003, 7004].map(|port| rig.at(port));
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &ports[0]], arguments].concat());
    let missing = whose(&DataDir::open(rig.data("earlier-ring/3")).unwrap().vault()).unwrap();
    let mut nodes = Vec::from_iter((0..2).map(|at| member(&rig, &ports, at)));
    for node in &mut nodes {
        node.says("finish-upgrade --without");
    }
    tool(&["finish-upgrade", "--without", &format!("{missing:.8}")]).ok();

    nodes.push(member(&rig, &ports, 2));
    nodes.push(member(&rig, &ports, 3));
    rig.settled(&nodes);
    let items = br#"{"items":[{"put":{"key":"x","value":"1"}},{"get":{"key":"k7"}}]}"#;
    assert_eq!(ask(&ports[2], "POST /v1/transaction", &[], items).unwrap().status, 200);
    assert!(tool(&["status", "--json"]).silent().contains(r#""transactions":true"#));
    assert_eq!(tool(&["get", "k7"]).ok(), "7");
}

#[test]
#[ignore = "gate"]
fn new_store_refuses_older_programs() {
    let rig = Rig::new();
    let nodes = rig.ring_of(2);
    assert!(!rig.layout(&nodes[1].address()).unwrap().understands(EARLIER_PROTOCOLS));
    rig.tool("storectl", &["--peer", &nodes[1].address(), "status"]).silent();
}

/// Starts a ring from the directories of three nodes that were killed. Returns their addresses, and the three nodes.
fn recorded_ring<'a>(rig: &'a Rig, archive: &str) -> ([String; 3], Vec<Node<'a>>) {
    unpack(rig, archive);
    let ports = [7001, 7002, 7003].map(|port| rig.at(port));
    let nodes: Vec<Node<'_>> = (0..3).map(|at| member(rig, &ports, at)).collect();
    wait_until_ready(&ports);
    rig.settled(&nodes);
    (ports, nodes)
}

/// Starts a node of the recorded ring. Those after the first three are new.
fn member<'a>(rig: &'a Rig, ports: &[String], at: usize) -> Node<'a> {
    let (data, peers) = (format!("earlier-ring/{}", at + 1), ports[..3].join(","));
    let place = ["--listen", &ports[at], "--ring", "earlier", "--data-dir", &data, "--peer", &peers];
    rig.spawn("storeserver", &place)
}

/// Starts a recorded ring, and checks its keys.
fn comes_back(archive: &str) {
    let rig = Rig::new();
    let (ports, _nodes) = recorded_ring(&rig, archive);
    has_recorded_keys(&rig, &ports);
}

/// Checks the keys that all recorded rings have.
fn has_recorded_keys(rig: &Rig, ports: &[String]) {
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &ports[0]], arguments].concat());
    assert_eq!(tool(&["ls", "k"]).ok().lines().count(), 40);
    assert_eq!((tool(&["get", "k7"]).ok().as_str(), tool(&["incr", "count"]).ok().trim()), ("7", "42"));
    tool(&["get", "deleted"]).fails(1, &["no value"]);
    tool(&["verify"]).ok();
}

/// Each released version has made a backup and an export of a few keys, with all kinds of values that it knew.
#[test]
fn backups_of_all_released_versions_restore() {
    let rig = Rig::new();
    unpack(&rig, "earlier-backups.tgz");
    let nodes = rig.ring_of(1);
    let place = ["--peer", &nodes[0].address(), "--ring", rig.ring()];
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&place, arguments].concat()).ok();
    let lines = |text: String| BTreeSet::from_iter(text.lines().map(str::to_owned));
    for version in ["0.1.0", "0.2.0", "0.3.0"] {
        let folder = format!("backup-{version}");
        assert!(tool(&["restore", "--check", &folder]).contains("so not as of one moment"));
        tool(&["restore", "--exactly", &folder]);
        let exported = std::fs::read_to_string(rig.data(&format!("export-{version}.jsonl"))).unwrap();
        assert_eq!(lines(tool(&["export"])), lines(exported), "{version}");
    }
}
