//! Data directories of earlier versions, and upgrades from them.

use crate::rig::http::ask;
use crate::rig::{Node, Rig, Signal, not_tested, until};
use crate::torture::history::History;
use crate::torture::work::Work;
use std::process::Command;
use std::sync::Arc;
use thrifty::core::ring::layout::Layout;
use thrifty::core::ring::protocol::{CONDITIONAL_WRITES, Protocols};

/// Unpacks recorded directories into the rig's folder.
fn unpack(rig: &Rig, archive: &str) {
    let archive = format!("{}/tests/it/{archive}", env!("CARGO_MANIFEST_DIR"));
    let unpacked = Command::new("tar").args(["-xzf", &archive, "-C"]).arg(rig.folder()).status().unwrap();
    assert!(unpacked.success());
}

/// The directory of a killed node with data format 2. It has large values, of which some were replaced or deleted, and
/// only the older ones are in tables.
#[test]
fn node_uses_data_of_format_2() {
    let rig = Rig::new();
    unpack(&rig, "format-2.tgz");
    let place = ["--listen", &rig.any_port(), "--ring", "format2", "--data-dir", "format-2"];
    let node = rig.spawn("storeserver", &place);
    rig.settled(std::slice::from_ref(&node));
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

/// The data directory of a node that was built before there were conditional writes.
#[test]
fn node_uses_the_data_of_an_earlier_version() {
    let rig = Rig::new();
    unpack(&rig, "earlier.tgz");
    let start = || {
        let node = rig.spawn(
            "storeserver",
            &["--listen", &rig.any_port(), "--ring", "earlier", "--data-dir", "earlier"],
        );
        rig.settled(std::slice::from_ref(&node));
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

    // The ring notices first that this node has been upgraded.
    until("the ring knows conditional writes", || {
        let answer = ask(&address, "PUT /v1/kv/deleted", &["if-match: *"], b"").unwrap();
        (answer.status != 503).then(|| assert_eq!(answer.status, 412, "{}", answer.text()))
    });
    asks("PUT /v1/kv/deleted", &["if-none-match: *"], 204);
    asks("PUT /v1/kv/a", &[&format!("if-match: {version}")], 204);
    assert_eq!(asks("POST /v1/kv/count?increment=1", &[], 200).text(), "42\n");
    node.stop();
    let node = start();
    assert_eq!(ask(&node.address(), "GET /v1/kv/count", &[], b"").unwrap().text(), "42");
}

/// These nodes were built before there were users.
#[test]
fn ring_of_an_earlier_version_comes_back() {
    let layout = comes_back("earlier-ring.tgz");
    // Programs of that version can still take over from this one.
    assert!(layout.understands(Protocols { oldest: 0, newest: CONDITIONAL_WRITES }));
}

#[test]
fn ring_of_version_0_2_0_comes_back() {
    comes_back("../released/0.2.0/ring.tgz");
}

/// Starts a ring from the directories of three nodes that were killed, checks its keys, and returns its layout.
fn comes_back(archive: &str) -> Layout {
    let rig = Rig::new();
    unpack(&rig, archive);
    let ports = [7001, 7002, 7003].map(|port| rig.at(port));
    let peers = ports.join(",");
    let nodes: Vec<Node<'_>> = (0..3)
        .map(|at| {
            let data = format!("earlier-ring/{}", at + 1);
            let place = ["--listen", &ports[at], "--ring", "earlier", "--data-dir", &data, "--peer", &peers];
            rig.spawn("storeserver", &place)
        })
        .collect();
    rig.settled(&nodes);
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &ports[0]], arguments].concat());
    assert_eq!(tool(&["ls", "k"]).ok().lines().count(), 40);
    assert_eq!((tool(&["get", "k7"]).ok().as_str(), tool(&["incr", "count"]).ok().trim()), ("7", "42"));
    tool(&["get", "deleted"]).fails(1, &["no value"]);
    tool(&["verify"]).ok();
    rig.layout(&ports[0]).unwrap()
}

/// Replaces the nodes of a ring under load, one by one: from an earlier version to this one, and back if that version
/// knows the format of the data directories.
///
/// `THRIFTY_EARLIER` names the program `storeserver` of the earlier version (`just upgrade`).
#[test]
fn nodes_are_upgraded_and_downgraded_under_load() {
    let Ok(earlier) = std::env::var("THRIFTY_EARLIER") else {
        return not_tested("a rolling upgrade, which needs an earlier version: see `just upgrade`");
    };
    let rig = Rig::new();
    let ports = [7001, 7002, 7003].map(|port| rig.at(port));
    let peers = ports.join(",");
    let start = |program: &str, at: usize, more: &[&str]| {
        let (data, on_term) = (at.to_string(), ["--on-term", "stop"]);
        let place = ["--listen", &ports[at], "--ring", rig.ring(), "--data-dir", &data];
        rig.spawn(program, &[&place[..], &on_term, more].concat())
    };
    let mut nodes = vec![start(&earlier, 0, &["--bootstrap"])];
    nodes[0].says("started ring");
    nodes.extend((1..3).map(|at| start(&earlier, at, &["--peer", &peers])));
    rig.settled(&nodes);
    let work = Work::start(&rig, &ports, Arc::new(History::new("upgrade", "upgrade.jsonl")));
    work.wants(u64::MAX);
    let there_and_back = ["storeserver", &earlier];
    let ways = if knows_the_format(&rig, &earlier) { 2 } else { 1 };
    for program in &there_and_back[..ways] {
        for (at, node) in nodes.iter_mut().enumerate() {
            work.reaches(work.acknowledged() + 200);
            node.signal(Signal::TERM);
            node.ends_well();
            *node = start(program, at, &[]);
            rig.settled_at(&ports);
        }
    }
    work.reaches(work.acknowledged() + 200);
    let verdict = work.judged(&rig, &ports);
    println!("{verdict:#?}");
    assert!(verdict.wrong.is_empty() && verdict.keys == verdict.read_back, "{verdict:#?}");
}

/// Whether a program of an earlier version opens data directories of this one.
fn knows_the_format(rig: &Rig, earlier: &str) -> bool {
    let mut new = rig.node("new", &rig.any_port(), &["--bootstrap"]);
    new.says("started ring");
    drop(new);
    let place = ["--listen", &rig.any_port(), "--ring", rig.ring(), "--data-dir", "new"];
    let node = rig.spawn(earlier, &place);
    until("it opens or refuses the directory", || {
        let said = node.stderr();
        let refused = said.contains("has data format");
        (refused || said.contains("listens on")).then_some(!refused)
    })
}
