//! Messages that a broken network holds back, and delivers seconds later.

use crate::rig::redis::connect;
use crate::rig::{Network, Node, Rig, until};
use redis::Commands;

/// A ring with a node at each place of the network, and a key whose first owner is the first node.
fn ring<'r>(rig: &'r Rig, network: &Network) -> (Vec<Node<'r>>, String) {
    let start = |place: usize, how: &[&str]| {
        let (space, arguments) = (network.namespace(place), [&["--insecure"], how].concat());
        rig.node_in(Some(&space), &place.to_string(), &network.address(place), &arguments)
    };
    let (first, mut nodes) = (network.address(0), vec![start(0, &["--bootstrap"])]);
    nodes[0].says("listens on");
    nodes.extend([1, 2].map(|place| start(place, &["--peer", &first])));
    rig.settled(&nodes);
    let layout = rig.layout(&first).unwrap();
    let primary =
        |key: &String| layout.member(layout.coordinators(layout.segment(key.as_bytes()))[0]).unwrap();
    let key = (0..).map(|number| format!("k{number}")).find(|key| primary(key).address.as_str() == first);
    (nodes, key.unwrap())
}

fn get(node: &Node<'_>, key: &str) -> Option<String> {
    until("the key can be read", || connect(node).get(key))
}

#[test]
fn forwarded_write_does_not_begin_after_its_client_got_an_error() {
    let (Some(network), rig) = (Network::make(3), Rig::new()) else { return };
    let (nodes, key) = ring(&rig, &network);
    let mut redis = connect(&nodes[1]);
    until("the link works", || redis.set::<_, _, ()>(&key, "first"));
    network.cut(1, 0);
    let old = redis.set::<_, _, ()>(&key, "old");
    until("another write succeeds", || connect(&nodes[2]).set::<_, _, ()>(&key, "new"));
    network.heal();
    rig.settled(&nodes);
    // This follows the late write on its link, and then waits for the key's turn.
    assert!(!until("the link works again", || redis.set_nx::<_, _, bool>(&key, "other")));
    assert_eq!(get(&nodes[2], &key).as_deref(), Some("new"), "the first write ended as {old:?}");
}

#[test]
fn value_that_was_read_as_expired_does_not_come_back() {
    let (Some(network), rig) = (Network::make(3), Rig::new()) else { return };
    let (nodes, key) = ring(&rig, &network);
    let mut redis = connect(&nodes[0]);
    until("it is stored", || redis.pset_ex::<_, _, ()>(&key, "mine", 500));
    [1, 2].into_iter().for_each(|other| network.cut(0, other));
    let renewed = std::thread::scope(|scope| {
        let renewal = scope.spawn(|| redis.pexpire::<_, bool>(&key, 60_000));
        until("it is read as expired", || get(&nodes[1], &key).is_none().then_some(()));
        network.heal();
        renewal.join().unwrap()
    });
    assert_ne!(renewed, Ok(true));
    assert_eq!(get(&nodes[1], &key), None);
}

#[test]
fn two_owners_read_a_key_that_a_dead_coordinator_has_locked_at_one_of_them() {
    let (Some(network), rig) = (Network::make(3), Rig::new()) else { return };
    let (mut nodes, key) = ring(&rig, &network);
    let mut redis = connect(&nodes[0]);
    until("it is stored", || redis.set::<_, _, ()>(&key, "1"));
    rig.identical(&nodes[0].address());
    // The second node gets the lock, but its answer is lost. The third one gets nothing.
    network.cut(1, 0);
    network.cut(0, 2);
    assert!(redis.incr::<_, _, i64>(&key, 1).is_err());
    nodes[0].kill();
    assert_eq!(connect(&nodes[1]).get(&key), Ok("1".to_owned()));
}
