//! Changes of the ring while one of its members is dead.

use crate::rig::{Node, Rig};

/// A ring of nodes that keep their data in memory, with a key for each letter.
fn in_memory(rig: &Rig, count: usize) -> Vec<Node<'_>> {
    let first = rig.node("1", &rig.any_port(), &["--memory", "--bootstrap", "--leave-timeout", "2s"]);
    let peer = first.address();
    let mut nodes = vec![first];
    nodes.extend((2..=count).map(|name| {
        rig.node(&name.to_string(), &rig.any_port(), &["--memory", "--peer", &peer, "--leave-timeout", "2s"])
    }));
    rig.settled(&nodes);
    rig.tool("storectl", &["--peer", &peer, "prime"]).silent();
    nodes
}

#[track_caller]
fn has_every_key(rig: &Rig, node: &Node<'_>) {
    for letter in 'A'..='Z' {
        rig.tool("storeget", &["--peer", &node.address(), "--strict", &letter.to_string()]).ok();
    }
}

#[test]
fn a_strict_node_never_uses_a_single_owner() {
    let rig = Rig::new();
    let first = rig.node("1", &rig.any_port(), &["--bootstrap", "--strict"]);
    let mut second = rig.node("2", &rig.any_port(), &["--peer", &first.address(), "--strict"]);
    rig.settled_at(&[first.address(), second.address()]);
    let put = || rig.tool("storeput", &["--peer", &first.address(), "--fallback", "one", "a", "apple"]);
    put().silent();
    second.kill();
    rig.sees_down(&first.address(), &second.address());
    put().fails(3, &["nothing was done"]);
}

#[test]
fn nodes_can_leave_and_join_while_a_member_is_dead() {
    let rig = Rig::new();
    let mut nodes = in_memory(&rig, 5);
    nodes.pop().unwrap().kill();
    let mut leaver = nodes.pop().unwrap();
    leaver.interrupt();
    leaver.ends_well();
    assert!(leaver.stderr().contains("\nleft\n"), "{}", leaver.stderr());
    has_every_key(&rig, &nodes[0]);
    let mut joiner = rig.node("6", &rig.any_port(), &["--memory", "--peer", &nodes[0].address()]);
    joiner.says("joined ring");
    has_every_key(&rig, &joiner);
}

#[test]
fn last_of_three_nodes_has_every_key_after_a_death_and_a_leave() {
    let rig = Rig::new();
    let mut nodes = in_memory(&rig, 3);
    nodes.pop().unwrap().kill();
    let mut leaver = nodes.pop().unwrap();
    leaver.interrupt();
    leaver.ends_well();
    assert!(leaver.stderr().contains("\nleft\n"), "{}", leaver.stderr());
    rig.settled(&nodes);
    has_every_key(&rig, &nodes[0]);
    // No member is left to hand over to.
    nodes[0].interrupt();
    nodes[0].ends_well();
}

#[test]
fn memory_node_that_cannot_hand_over_serves_until_the_second_ctrl_c() {
    let rig = Rig::new();
    let mut nodes = in_memory(&rig, 3);
    nodes.pop().unwrap().kill();
    nodes.pop().unwrap().kill();
    let last = &mut nodes[0];
    last.interrupt();
    last.says("1 of 3 members are up, and a change of the ring needs the votes of 2");
    last.says("keeps serving");
    let read = rig.tool("storeget", &["--peer", &last.address(), "--fallback", "one", "Z"]);
    assert_eq!(read.ok().trim(), "Zulu");
    last.interrupt();
    last.ends_well();
}
