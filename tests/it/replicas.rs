//! The number of replicas changes while the ring serves.

use crate::rig::load::Load;
use crate::rig::{Rig, addresses, until};

#[test]
#[ignore = "gate"]
fn ring_gets_five_replicas_and_three_again_under_load() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(5);
    let peers = addresses(&nodes[..3]);
    let tool =
        |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &peers.join(",")], arguments].concat());
    let load = Load::start(&rig, &peers);
    load.goes_on(100);
    tool(&["replicas", "6"]).fails(4, &["nothing was done", "start 1 more node"]);
    for _ in 0..2 {
        assert!(tool(&["replicas", "5"]).ok().contains("5 nodes, 5 replicas, may lose 2"));
    }
    rig.headline_ends_with(&peers[0], "5 nodes, 5 replicas, may lose 2");
    nodes[4].says("has 5 replicas now");

    nodes[3..].iter_mut().for_each(|node| node.kill());
    load.goes_on(100);
    tool(&["replicas", "3"])
        .fails(4, &["nothing was done", &format!("{} does not answer", nodes[4].address())]);
    let killed = nodes.split_off(3);
    nodes.extend(killed.into_iter().map(|node| node.start_again()));
    rig.settled(&nodes);

    let mut joiner = rig.node("6", &rig.any_port(), &["--peer", &peers[0], "--replicas", "3"]);
    joiner.says("has --replicas 5: leave the option out");
    drop(joiner);

    let lowered = tool(&["replicas", "3"]);
    assert!(lowered.stderr.contains("deletes 2 of the 5 copies"), "{}", lowered.stderr);
    assert!(lowered.ok().contains("5 nodes, 3 replicas, may lose 1"));
    rig.headline_ends_with(&peers[0], "5 nodes, 3 replicas, may lose 1");
    let status = rig.settled(&nodes);
    assert_eq!(status.nodes.iter().map(|node| node.segments).sum::<u32>(), 3 * status.segments);
    load.finish(&rig).nothing_missing(&rig, &addresses(&nodes));
}

#[test]
fn change_that_has_not_ended_is_undone_while_a_node_is_down() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let peer = nodes[0].address();
    let replicas = |more: &[&str]| rig.tool("storectl", &[&["--peer", &peer, "replicas"], more].concat());
    nodes[2].stop();
    let mut full = rig.node("3", &nodes[2].address(), &["--disk-reserve", "1024GiB"]);
    until("it is full", || rig.status(&peer)?.nodes.iter().any(|node| node.full).then_some(()));
    assert!(replicas(&["1", "--no-wait"]).ok().contains("3 replicas (changing to 1)"));
    full.kill();
    assert!(replicas(&["3"]).ok().contains("3 nodes, 3 replicas, may lose"));
    replicas(&["2"]).fails(4, &["nothing was done", "does not answer"]);
}

#[test]
fn ring_with_too_few_nodes_never_says_that_it_has_its_replicas() {
    let rig = Rig::new();
    let nodes = rig.ring_of(2);
    rig.tool("storectl", &["--peer", &nodes[0].address(), "replicas", "3"]).fails(4, &["start 1 more node"]);
}
