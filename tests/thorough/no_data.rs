//! Rings that only divide work: their members keep no data, so any of them may die.

use crate::rig::{Node, Rig, Signal, addresses, until};

/// Starts a node of the program `location` that keeps its state in memory, as a program with the library does.
fn location<'r>(rig: &'r Rig, listen: &str, options: &[&str]) -> Node<'r> {
    rig.spawn("location", &[&["--listen", listen, "--ring", rig.ring(), "--memory"], options].concat())
}

/// A settled ring whose members all know that it keeps no data.
fn ring_of<'r>(rig: &'r Rig, count: usize, replicas: &str) -> Vec<Node<'r>> {
    let first = location(rig, &rig.any_port(), &["--bootstrap", "--segments", "64", "--replicas", replicas]);
    let peer = first.address();
    let mut nodes = vec![first];
    nodes.extend((1..count).map(|_| location(rig, &rig.any_port(), &["--peer", &peer])));
    rig.settled(&nodes);
    for address in addresses(&nodes) {
        until("the ring keeps no data", || rig.layout(&address).filter(|layout| !layout.keeps_data));
    }
    nodes
}

#[test]
fn paused_member_is_removed_and_joins_again() {
    let rig = Rig::new();
    let mut nodes = ring_of(&rig, 3, "1");
    nodes[2].signal(Signal::STOP);
    rig.settled(&nodes[..2]);
    nodes[2].signal(Signal::CONT);
    nodes[2].says("removed from the ring");
    rig.settled(&nodes);
}

#[test]
fn ctrl_c_ends_a_node_whose_ring_has_no_majority() {
    let rig = Rig::new();
    let mut nodes = ring_of(&rig, 4, "1");
    nodes.drain(2..).for_each(|mut node| node.kill());
    nodes[0].interrupt();
    nodes[0].ends_well();
    nodes[0].says("a change of the ring needs the votes of 3");
    // The last one has no other member to ask.
    nodes[1].interrupt();
    nodes[1].ends_well();
    assert_eq!(nodes[1].stderr().matches("was removed").count(), 0, "{}", nodes[1].stderr());
}

#[test]
fn store_in_memory_keeps_data() {
    let rig = Rig::new();
    let mut nodes = rig.ring_in_memory(&["--replicas", "1"]);
    let (peer, id) = (nodes[0].address(), nodes[2].id());
    nodes[2].kill();
    rig.sees_down(&peer, &nodes[2].address());
    let removal = rig.tool("storectl", &["--peer", &peer, "remove", &id]);
    assert!(removal.code != Some(0) && removal.stderr.contains("too few nodes are up"), "{removal:?}");
}
