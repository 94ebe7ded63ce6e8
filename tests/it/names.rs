//! A new node replaces the member that has its name.

use crate::rig::http::is_ready;
use crate::rig::{Node, Rig, Signal, addresses, until};

/// Starts a node with an empty directory and this name.
fn named<'r>(rig: &'r Rig, directory: &str, name: &str, peer: &Node<'_>) -> Node<'r> {
    rig.node(directory, &rig.any_port(), &["--peer", &peer.address(), "--name", name])
}

/// Waits until one node knows the name of another.
fn knows(rig: &Rig, node: &Node<'_>, name: &str) {
    until("it knows the name", || {
        rig.status(&node.address())?.nodes.iter().any(|it| it.name == name).then_some(())
    });
}

#[test]
fn new_node_is_ready_when_the_dead_member_of_its_name_is_gone() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    rig.wait(rig.client(&addresses(&nodes)).put("a", "apple")).unwrap();

    // The member gets its name only at a restart, as after an upgrade.
    let address = nodes.remove(2).address();
    let mut lost = rig.node("3", &address, &["--name", "pod-2"]);
    until("the others have saved the name", || {
        ["1", "2"].iter().all(|name| rig.data(name).join("vault/names.blob").exists()).then_some(())
    });
    lost.kill();
    let mut nodes: Vec<_> = nodes.into_iter().map(Node::start_again).collect();
    knows(&rig, &nodes[0], "pod-2");

    let mut new = named(&rig, "new", "pod-2", &nodes[0]);
    until("it is ready", || is_ready(&new).then_some(()));
    assert_eq!(rig.layout(&new.address()).unwrap().members.len(), 3);
    new.says("which has the same name and is down");
    nodes[0].kill();
    nodes[1].says("was removed");
    assert_eq!(rig.wait(rig.client(&[new.address()]).get("a")).unwrap().unwrap().value, "apple");
}

#[test]
#[ignore = "gate"]
fn replacement_goes_on_after_a_restart() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let mut lost = named(&rig, "3", "pod-2", &nodes[0]);
    lost.says("joined ring");
    nodes.iter().for_each(|node| knows(&rig, node, "pod-2"));
    lost.signal(Signal::STOP);
    let mut new = named(&rig, "new", "pod-2", &nodes[0]);
    until("it has a layout", || rig.layout(&new.address()));
    new.kill();
    nodes.push(new.start_again());
    until("it is ready", || is_ready(&nodes[2]).then_some(()));
    assert_eq!(rig.layout(&nodes[2].address()).unwrap().members.len(), 3);
}

#[test]
#[ignore = "gate"]
fn live_member_of_the_same_name_is_never_replaced() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    nodes.push(named(&rig, "3", "twin", &nodes[0]));
    rig.settled(&nodes);
    let mut twin = named(&rig, "4", "twin", &nodes[0]);
    twin.says("has the same name and is alive");
    twin.says("joined ring");

    // Nor is it replaced when it is down later, and the other one restarts.
    nodes[2].kill();
    let twin = twin.start_again();
    rig.sees_down(&twin.address(), &nodes[2].address());
    until("it is ready", || is_ready(&twin).then_some(()));
    assert_eq!(rig.layout(&twin.address()).unwrap().members.len(), 4);
    assert!(rig.tool("storectl", &["--peer", &twin.address(), "status"]).ok().contains("twin"));
}

#[test]
#[ignore = "gate"]
fn successor_that_starts_first_is_not_ready_while_an_earlier_predecessor_is_a_dead_member() {
    let rig = Rig::new();
    let first = rig.first();
    let mut old = [named(&rig, "2", "db2", &first), named(&rig, "3", "db3", &first)];
    old.iter_mut().for_each(|node| node.says("joined ring"));
    let second = named(&rig, "new-2", "db2", &first);
    until("it is ready", || is_ready(&second).then_some(()));
    old[0].kill();

    let mut third = named(&rig, "new-3", "db3", &first);
    third.says("not ready while the ring has 1 member down");
    third.says("joined ring");
    assert!(!is_ready(&third));
    rig.sees_down(&first.address(), &old[0].address());
    rig.tool("storectl", &["--peer", &first.address(), "remove", &old[0].id()]).ok();
    until("it is ready", || is_ready(&third).then_some(()));
    assert_eq!(rig.layout(&third.address()).unwrap().members.len(), 4);
}

#[test]
#[ignore = "gate"]
fn replaced_node_that_comes_back_stops_each_time() {
    let rig = Rig::new();
    let nodes = rig.ring_of(2);
    let mut old = named(&rig, "3", "pod-2", &nodes[0]);
    old.says("joined ring");
    nodes.iter().for_each(|node| knows(&rig, node, "pod-2"));
    old.kill();
    let new = named(&rig, "new", "pod-2", &nodes[0]);
    until("it is ready", || is_ready(&new).then_some(()));
    for _ in 0..2 {
        old = old.start_again();
        assert_eq!(old.end(), Some(4), "{}", old.stderr());
        old.says("now has its name pod-2");
    }
    assert_eq!(rig.layout(&new.address()).unwrap().members.len(), 3);
}
