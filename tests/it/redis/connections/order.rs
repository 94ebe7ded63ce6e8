//! The order in which other clients see the commands of a pipeline.

use crate::rig::redis::connect;
use crate::rig::{Node, Rig, until};
use rustix::process::Signal;

/// Keys with this prefix whose coordinator is this node.
fn keys_at(rig: &Rig, node: &Node<'_>, prefix: &str, count: usize) -> Vec<String> {
    let layout = rig.layout(&node.address()).unwrap();
    let is_there = |key: &String| {
        let first = layout.coordinators(layout.segment(key.as_bytes()))[0];
        layout.member(first).unwrap().address.as_str() == node.address()
    };
    (0..).map(|number| format!("{prefix}{number}")).filter(is_there).take(count).collect()
}

/// The holder of a lock writes and releases in one pipeline, with so many other writes between these. The coordinator
/// of the first write hangs meanwhile.
fn next_holder_sees_the_write(others: usize) {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let stock = keys_at(&rig, &nodes[2], "stock", 1).remove(0);
    let lock = keys_at(&rig, &nodes[0], "lock", 1).remove(0);
    let between = keys_at(&rig, &nodes[0], "other", others);
    let mut holder = connect(&nodes[0]);
    let mut next = connect(&nodes[1]);
    assert_eq!(holder.say(&format!("SET {stock} 1")), "OK");
    assert_eq!(holder.say(&format!("SET {lock} ann NX")), "OK");

    nodes[2].signal(Signal::STOP);
    let between = String::from_iter(between.iter().map(|key| format!("SET {key} 1\r\n")));
    holder.send_packed_command(format!("SET {stock} 0\r\n{between}DEL {lock}\r\n").as_bytes()).unwrap();
    until("the lock is free", || (next.say(&format!("SET {lock} bob NX")) == "OK").then_some(()));
    let seen = next.say(&format!("GET {stock}"));
    nodes[2].signal(Signal::CONT);
    assert_eq!([holder.next(), seen], ["OK", "0"]);
}

#[test]
#[ignore = "gate"]
fn release_in_a_short_pipeline_follows_the_write_before_it() {
    next_holder_sees_the_write(0);
}

#[test]
#[ignore = "gate"]
fn release_in_a_long_pipeline_follows_the_write_before_it() {
    next_holder_sees_the_write(20);
}
