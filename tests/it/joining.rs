//! New nodes that the ring can't call, and new machines without a name.

use crate::rig::http::is_ready;
use crate::rig::{Node, Rig, addresses, until};

#[test]
fn node_that_the_ring_can_not_call_gets_no_vote_and_both_logs_say_why() {
    let rig = Rig::new();
    let mut first = rig.first();
    let (peer, closed) = (first.address(), rig.at(7001));
    rig.settled(std::slice::from_ref(&first));
    for (directory, advertised, why) in [("2", &closed, "Connection refused"), ("3", &peer, "answers there")]
    {
        let mut new = rig.node(directory, &rig.any_port(), &["--peer", &peer, "--advertise", advertised]);
        for node in [&mut new, &mut first] {
            node.says(&format!("can't call the new node at {advertised}"));
            node.says(why);
        }
        assert_eq!(rig.layout(&peer).unwrap().members.len(), 1);
    }
    rig.wait(rig.client(&[peer]).put("a", "apple")).unwrap();
}

fn machine<'r>(rig: &'r Rig, directory: &str, peer: &Node<'_>) -> Node<'r> {
    rig.node(directory, &rig.any_port(), &["--peer", &peer.address(), "--expect", "3"])
}

#[test]
#[ignore = "gate"]
fn machines_without_names_are_replaced_one_by_one() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    rig.wait(rig.client(&addresses(&nodes)).put("a", "apple")).unwrap();
    for directory in ["4", "5"] {
        nodes.remove(0).kill();
        let mut new = machine(&rig, directory, &nodes[0]);
        until("it is ready", || is_ready(&new).then_some(()));
        assert_eq!(rig.layout(&new.address()).unwrap().members.len(), 3);
        new.says("this node replaces");
        nodes.push(new);
    }
    nodes[0].kill();
    assert_eq!(rig.wait(rig.client(&addresses(&nodes[1..])).get("a")).unwrap().unwrap().value, "apple");
}

#[test]
#[ignore = "gate"]
fn new_machine_of_a_larger_ring_removes_nobody_and_waits_for_the_dead_member() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(4);
    let mut dead = nodes.pop().unwrap();
    dead.kill();
    let mut new = machine(&rig, "5", &nodes[0]);
    new.says("joined ring");
    new.says("this node is not ready while the ring has 1 member down");
    assert!(!is_ready(&new));
    let _back = dead.start_again();
    until("it is ready", || is_ready(&new).then_some(()));
    assert_eq!(rig.layout(&new.address()).unwrap().members.len(), 5);
}
