//! Deleted and expired records don't take space for ever, and they never come back.

use crate::rig::{Node, Rig, addresses, until};
use futures_util::future::join_all;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use thrifty::client::{Client, ClientConfig, PutOptions};
use thrifty::core::record::ttl::Ttl;
use thrifty::wire::store::DigestsRequest;

/// Starts a node with a very short collection interval.
fn node<'r>(rig: &'r Rig, name: &str, arguments: &[&str]) -> Node<'r> {
    let often = ["--collect-every", "1", "--remove-after", "8s"];
    rig.node(name, &rig.any_port(), &[&often, arguments].concat())
}

fn ring_of_three(rig: &Rig) -> Vec<Node<'_>> {
    let mut nodes = vec![node(rig, "1", &["--bootstrap"])];
    let peer = nodes[0].address();
    nodes.extend(["2", "3"].map(|name| node(rig, name, &["--peer", &peer])));
    rig.settled(&nodes);
    nodes
}

/// The digests of everything that a node holds, tombstones included.
fn digests(rig: &Rig, client: &Client, node: &Node<'_>) -> Option<Vec<Vec<u8>>> {
    let mut at = client.store_at(&node.address().parse().unwrap());
    let answer = rig.wait(at.digests(DigestsRequest::default())).ok()?.into_inner();
    Some(answer.segments.into_iter().map(|segment| segment.digest.to_vec()).collect())
}

fn alone(rig: &Rig, nodes: &[Node<'_>]) -> Client {
    let config =
        ClientConfig { fallback_to_one: true, timeout: Duration::from_secs(5), ..ClientConfig::default() };
    rig.client_with(&addresses(nodes), config)
}

fn write(rig: &Rig, client: &Client, name: &str, count: usize) {
    rig.wait(async {
        for at in 0..count {
            client.put(format!("{name} {at}"), "value").await.unwrap();
        }
    });
}

#[test]
fn no_request_fails_while_the_ring_collects() {
    let rig = Rig::new();
    let nodes = ring_of_three(&rig);
    let (client, peer) = (alone(&rig, &nodes), nodes[0].address());
    let (first, stops) = (rig.layout(&peer).unwrap().epoch, AtomicBool::new(false));
    let work = async |worker: usize| {
        for round in (1..).take_while(|_| !stops.load(Ordering::Relaxed)) {
            let key = format!("{worker} {round}");
            client.put(key.clone(), "value").await.unwrap();
            assert_eq!(client.increment(format!("count {worker}"), 1, None).await.unwrap(), round);
            client.delete(key).await.unwrap();
        }
    };
    std::thread::scope(|scope| {
        let working = scope.spawn(|| rig.wait(join_all((0..8).map(work))));
        let has_collected = || rig.layout(&peer).is_some_and(|layout| layout.collected >= first + 3);
        until("the ring has collected three times", || {
            (working.is_finished() || has_collected()).then_some(())
        });
        stops.store(true, Ordering::Relaxed);
    });
}

#[test]
fn deleted_and_expired_records_are_collected_and_others_kept() {
    let rig = Rig::new();
    let nodes = ring_of_three(&rig);
    let client = alone(&rig, &nodes);
    write(&rig, &client, "kept", 20);
    let before = digests(&rig, &client, &nodes[0]).unwrap();
    write(&rig, &client, "deleted", 100);
    rig.wait(async {
        let ttl = Some(Ttl::from_ms(1).unwrap());
        for at in 0..50 {
            let options = PutOptions { ttl, ..PutOptions::default() };
            let key = format!("expired {at}");
            client.put_with(key, "value", options).await.unwrap();
        }
        for at in 0..100 {
            client.delete(format!("deleted {at}")).await.unwrap();
        }
    });
    for node in &nodes {
        until("only the kept records are left", || (digests(&rig, &client, node)? == before).then_some(()));
    }
    assert!(rig.layout(&nodes[0].address()).unwrap().collected > 0);
    rig.identical(&nodes[0].address());
    // After a restart the deleted records are still gone, and new versions are above theirs.
    let nodes: Vec<_> = nodes.into_iter().map(Node::start_again).collect();
    rig.settled(&nodes);
    let client = alone(&rig, &nodes);
    rig.wait(async {
        for key in ["deleted 7", "expired 7"] {
            assert!(client.get(key).await.unwrap().is_none());
            client.put(key, "again").await.unwrap();
            assert_eq!(client.get(key).await.unwrap().unwrap().value, "again");
        }
        assert_eq!(client.get("kept 7").await.unwrap().unwrap().value, "value");
    });
}

#[test]
fn nothing_is_collected_while_a_member_is_down() {
    let rig = Rig::new();
    let mut nodes = ring_of_three(&rig);
    nodes.push(node(&rig, "4", &["--peer", &nodes[0].address()]));
    rig.settled(&nodes);
    let client = alone(&rig, &nodes);
    write(&rig, &client, "deleted", 100);
    let mut away = nodes.pop().unwrap();
    away.kill();
    let (peer, gone) = (nodes[0].address(), away.address());
    rig.sees_down(&peer, &gone);
    rig.wait(async {
        for at in 0..100 {
            client.delete(format!("deleted {at}")).await.unwrap();
        }
    });
    // Collection must wait until the node is removed. That takes several times as long as a collection.
    let removed = until("the node is removed, and then the tombstones are collected", || {
        let layout = rig.layout(&peer)?;
        let member = layout.members.iter().any(|m| m.address.as_str() == gone);
        assert!(!member || layout.collected == 0, "collected at {} while it is a member", layout.collected);
        (layout.collected > 0).then_some(layout)
    });
    assert_eq!(removed.members.len(), 3);
    let empty = |digests: Vec<Vec<u8>>| digests.iter().flatten().all(|byte| *byte == 0).then_some(());
    for node in &nodes {
        until("nothing is left", || empty(digests(&rig, &client, node)?));
    }
    // The node still has all old values, but it rejoins as a new node without any.
    let back = away.start_again();
    until("it starts over", || rig.layout(&peer).filter(|layout| layout.members.len() == 4));
    nodes.push(back);
    until("it is settled", || {
        let layouts: Vec<_> = nodes.iter().map(|node| rig.layout(&node.address())).collect();
        layouts
            .iter()
            .all(|l| l.as_ref().is_some_and(|l| l.next.is_none() && l.members.len() == 4))
            .then_some(())
    });
    let client = alone(&rig, &nodes);
    rig.wait(async {
        for at in 0..100 {
            assert!(client.get(format!("deleted {at}")).await.unwrap().is_none());
        }
    });
    for node in &nodes {
        until("nothing is there", || empty(digests(&rig, &client, node)?));
    }
}
