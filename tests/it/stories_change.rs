//! Nodes join and leave in the normal way, under a continuous load.

use crate::rig::load::Load;
use crate::rig::{Node, Rig, addresses};

/// Asserts that these nodes form a settled ring, and that their shares differ by at most one segment.
#[track_caller]
fn balanced(rig: &Rig, nodes: &[Node<'_>]) {
    let status = rig.settled(nodes);
    let shares: Vec<u32> = status.nodes.iter().map(|node| node.segments).collect();
    assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1, "{shares:?}");
    let owners = nodes.len().min(3) as u32 * status.segments;
    assert_eq!(shares.iter().sum::<u32>(), owners, "{shares:?}");
}

/// The index of the claimant, which drives every change: the live node with the lowest id.
fn claimant(nodes: &[Node<'_>]) -> usize {
    (0..nodes.len()).min_by_key(|at| nodes[*at].id()).unwrap()
}

#[test]
#[ignore = "gate"]
fn ctrl_c_hands_over_all_segments_from_any_node() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(4);
    let load = Load::start(&rig, &addresses(&nodes));
    // First the claimant leaves, then the oldest remaining node, then the newest.
    while nodes.len() > 1 {
        let victim = match nodes.len() {
            4 => claimant(&nodes),
            3 => 0,
            _ => nodes.len() - 1,
        };
        let mut leaver = nodes.remove(victim);
        leaver.interrupt();
        leaver.ends_well();
        assert!(leaver.stderr().contains("\nleft\n"), "{}", leaver.stderr());
        balanced(&rig, &nodes);
        load.goes_on(100);
    }
    let ledger = load.finish(&rig);
    ledger.nothing_failed();
    ledger.nothing_missing(&rig, &addresses(&nodes));
    nodes[0].interrupt();
    nodes[0].ends_well();
}

#[test]
fn node_told_to_leave_hands_over_and_can_rejoin() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let peer = nodes[0].address();
    rig.tool("storectl", &["--peer", &peer, "prime"]).silent();
    let mut leaver = nodes.remove(1);
    rig.tool("storectl", &["--peer", &peer, "leave", &leaver.id()]).silent();
    leaver.ends_well();
    balanced(&rig, &nodes);
    // Its directory remembers the ring, and that the node left it.
    let (old, address) = (leaver.id(), leaver.address());
    drop(leaver);
    let back = rig.node("2", &address, &["--peer", &peer]);
    assert_ne!(back.id(), old);
    nodes.push(back);
    balanced(&rig, &nodes);
    assert_eq!(rig.tool("storeget", &["--peer", &address, "Z"]).silent(), "Zulu");
}

#[test]
fn shutdown_stops_a_node_that_stays_a_member() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let epoch = rig.settled(&nodes).epoch;
    let peer = nodes[0].address();
    let mut stopped = nodes.remove(2);
    let (id, address) = (stopped.id(), stopped.address());
    rig.tool("storectl", &["--peer", &peer, "shutdown", &address]).silent();
    stopped.ends_well();
    assert!(stopped.stderr().contains("\nstopped\n"), "{}", stopped.stderr());
    nodes.push(stopped.start_again());
    assert_eq!((nodes[2].id(), rig.settled(&nodes).epoch), (id, epoch));
}
