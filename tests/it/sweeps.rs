//! Sweeps on real nodes: garbage goes, failures show, and lost pages are named.

use crate::rig::http::metrics;
use crate::rig::redis::{Connection, connect};
use crate::rig::{Node, Rig, until};

/// Pushes so many elements of 100 bytes. With `--tiny-pages`, each takes a page.
fn push(redis: &mut Connection, key: &str, elements: usize) {
    let elements = Vec::from_iter((0..elements).map(|number| format!("{number:0100}")));
    redis.send_packed_command(&redis::cmd("RPUSH").arg(key).arg(&elements).get_packed_command()).unwrap();
    assert_eq!(redis.next(), elements.len().to_string());
}

fn metric(node: &Node<'_>, name: &str) -> f64 {
    metrics(node)[name]
}

/// Waits until little more than tombstones is left of the `peak` of bytes.
#[track_caller]
fn until_swept(nodes: &[Node<'_>], peak: f64) {
    until("the pages are gone", || {
        let left = Vec::from_iter(
            nodes
                .iter()
                .map(|node| (metric(node, "thrifty_data_bytes"), metric(node, "thrifty_sweep_backlog"))),
        );
        let is_swept = left.iter().all(|(bytes, backlog)| *bytes < peak / 2.0 && *backlog == 0.0);
        if is_swept { Ok(()) } else { Err(left) }
    });
}

/// Sets a hash of 40 KB in 80 fields.
fn fill(redis: &mut Connection, key: &str) {
    let pairs = Vec::from_iter((0..80).map(|field| (field, format!("{field:0500}"))));
    redis.send_packed_command(&redis::cmd("HSET").arg(key).arg(pairs).get_packed_command()).unwrap();
    assert_eq!(redis.next(), "80");
}

#[test]
#[ignore = "gate"]
fn many_dead_trees_show_as_a_backlog_and_go_together() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&[]);
    let mut redis = connect(&nodes[0]);
    for number in 0..600 {
        let key = format!("job{number}");
        fill(&mut redis, &key);
        let command = match number % 5 {
            0 => format!("DEL {key}"),
            1 => format!("SET {key} done"),
            2 => format!("PEXPIRE {key} 100"),
            3 => format!("RENAME {key} latest"),
            _ => continue,
        };
        assert!(["1", "OK"].contains(&&*redis.say(&command)), "{command}");
    }
    assert_eq!(redis.say("FLUSHDB"), "OK");
    until("a node has a backlog", || nodes.iter().find(|node| metric(node, "thrifty_sweep_backlog") > 0.0));
    let doctor = rig.tool("storectl", &["--peer", &nodes[0].address(), "doctor"]).stdout;
    assert!(String::from_utf8(doctor).unwrap().contains("sweeps keep up, with the unused pages of"));
    until_swept(&nodes, 2e6);
}

#[test]
#[ignore = "gate"]
fn restarted_node_sweeps_what_has_died_before_and_after_its_start() {
    let rig = Rig::new();
    let mut node = rig.node("1", &rig.any_port(), &["--bootstrap"]);
    rig.settled(std::slice::from_ref(&node));
    let mut redis = connect(&node);
    for key in ["before", "after"] {
        fill(&mut redis, key);
    }
    assert_eq!(redis.say("DEL before"), "1");
    node.kill();
    let nodes = [node.start_again()];
    rig.settled(&nodes);
    until("the search has found one dead tree", || {
        (metric(&nodes[0], "thrifty_sweep_backlog") == 1.0).then_some(())
    });
    assert_eq!(connect(&nodes[0]).say("DEL after"), "1");
    until_swept(&nodes, 20e3);
}

#[test]
#[ignore = "gate"]
fn failing_sweeps_are_reported() {
    let rig = Rig::new();
    let mut nodes = rig.ring_in_memory(&["--tiny-pages"]);
    let mut redis = connect(&nodes[0]);
    for number in 0..30 {
        push(&mut redis, &format!("list{number}"), 20);
    }
    assert_eq!(redis.say("FLUSHDB"), "OK");
    nodes[1].kill();
    nodes[2].kill();
    nodes[0].says("sweeps keep failing");
    assert!(metric(&nodes[0], "thrifty_sweeps_failing") > 0.0);
    let doctor = rig.tool("storectl", &["--peer", &nodes[0].address(), "doctor"]).stdout;
    assert!(String::from_utf8(doctor).unwrap().contains("failed three times in a row"));
}

#[test]
#[ignore = "gate"]
fn collections_that_a_forced_removal_has_broken_are_named() {
    let rig = Rig::new();
    let start = |name, more: &[&str]| rig.node(name, &rig.any_port(), &[&["--tiny-pages"], more].concat());
    let first = start("1", &["--bootstrap", "--replicas", "1", "--segments", "16"]);
    let peer = first.address();
    let mut nodes = [first, start("2", &["--peer", &peer])];
    rig.settled(&nodes);
    let mut redis = connect(&nodes[0]);
    let keys = Vec::from_iter((0..16).map(|number| format!("queue-{number:02}")));
    for key in &keys {
        push(&mut redis, key, 40);
    }
    let storectl = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &peer], arguments].concat());
    assert_eq!(storectl(&["verify"]).code, Some(0));

    let gone = nodes[1].address();
    nodes[1].kill();
    rig.sees_down(&peer, &gone);
    let removed = storectl(&["remove", &gone, "--force"]);
    assert!(removed.code == Some(0) && removed.stderr.contains("Large collections may break"), "{removed:?}");
    rig.settled(&nodes[..1]);
    // Each list that has kept its root has lost about half of its pages.
    let broken = Vec::from_iter(keys.iter().filter(|key| redis.say(&format!("EXISTS {key}")) == "1"));
    assert!(!broken.is_empty());
    let named_by = |command: &str| {
        let ran = storectl(&[command]);
        let said = String::from_utf8(ran.stdout).unwrap();
        let is_named = |key: &&String| said.contains(&format!("the collection {key} has lost a page"));
        (ran.code, Vec::from_iter(keys.iter().filter(is_named)))
    };
    until("the node has found them by itself", || (named_by("doctor").1 == broken).then_some(()));
    for command in ["verify", "scrub"] {
        assert_eq!(named_by(command), (Some(4), broken.clone()), "{command}");
    }

    assert_eq!(redis.say("FLUSHDB"), "OK");
    for command in ["verify", "scrub"] {
        assert_eq!(named_by(command), (Some(0), Vec::new()), "{command}");
    }
    assert!(named_by("doctor").1.is_empty());
}
