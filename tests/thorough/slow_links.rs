//! The links of one node are slow, or drop large packets. The ring adapts, and its signals name that node.

use crate::partial_partition::all_say;
use crate::rig::{LinkFault, Network, Node, Rig, until};
use std::time::Duration;
use thrifty::core::ring::layout::Phase;

/// With so many segments, a layout needs large packets. A node that is its own peer starts the ring.
fn start<'r>(rig: &'r Rig, network: &Network, place: usize, peer: usize) -> Node<'r> {
    let how = if place == peer { "--bootstrap".into() } else { format!("--peer={}", network.address(peer)) };
    let (namespace, address) = (network.namespace(place), network.address(place));
    rig.node_in(Some(&namespace), &place.to_string(), &address, &["--insecure", "--segments", "512", &how])
}

fn ring_in<'r>(rig: &'r Rig, network: &Network) -> Vec<Node<'r>> {
    let nodes = Vec::from_iter((0..3).map(|place| start(rig, network, place, 0)));
    rig.settled(&nodes);
    nodes
}

fn fourth_has_joined(rig: &Rig, seen_at: &str) {
    until("the join has ended", || {
        rig.layout(seen_at).filter(|layout| layout.phase == Phase::Stable && layout.members.len() == 4)
    });
}

/// Waits until `doctor` at one node says this of another one.
fn doctor_says(rig: &Rig, network: &Network, at: usize, of: usize, words: &str) {
    let words = format!("{}{words}", network.address(of));
    until(format!("doctor says {words:?}"), || {
        let said = rig.tool("storectl", &["--peer", &network.address(at), "doctor"]).stdout;
        let said = String::from_utf8(said).unwrap();
        if said.contains(&words) { Ok(()) } else { Err(said) }
    });
}

#[test]
fn a_distant_node_cedes_its_segments_and_keeps_its_copies() {
    let Some(network) = Network::make(3).filter(Network::can_impair) else { return };
    let rig = Rig::new();
    let nodes = ring_in(&rig, &network);
    let router = network.impair(2, &[0, 1], LinkFault::Delayed { round_trip_ms: 100 });
    all_say(&nodes, "segments_rerouted", |it| it > 0.0);
    all_say(&nodes[2..], "segments_ceded", |it| it > 0.0);
    all_say(&nodes[..2], "segments_ceded", |it| it == 0.0);
    all_say(&nodes, "nodes_may_fail", |it| it == 1.0);
    doctor_says(&rig, &network, 0, 2, " has slow links");
    drop(router);
    all_say(&nodes, "segments_rerouted", |it| it == 0.0);
}

#[test]
fn a_node_that_gets_no_large_packets_is_up_but_has_no_good_copies() {
    let Some(network) = Network::make(4).filter(Network::can_impair) else { return };
    let rig = Rig::new();
    let mut nodes = ring_in(&rig, &network);
    // It would be the claimant.
    let faulty = (0..3).min_by_key(|place| nodes[*place].id()).unwrap();
    let others = Vec::from_iter((0..4).filter(|place| *place != faulty));
    let router = network.impair(faulty, &others, LinkFault::DropsLarge { above: 1400 });
    let (healthy, broken_at) =
        (others[0], |place| format!("links_broken{{member=\"{}\"}}", network.address(place)));
    nodes[healthy].says("this node's records don't reach it");
    all_say(&nodes, "nodes_may_fail", |it| it == 0.0);
    all_say(&nodes, &broken_at(faulty), |it| it == 2.0);
    all_say(&nodes[healthy..=healthy], &broken_at(healthy), |it| it == 0.0);
    all_say(&nodes, "ready", |it| it == 1.0);
    doctor_says(&rig, &network, healthy, faulty, ": gossip passes its link");
    // More gossip piles up than fits into 1,400 bytes. A suspect is down only after three seconds.
    router.stall(Duration::from_millis(2200));

    nodes.push(start(&rig, &network, 3, healthy));
    fourth_has_joined(&rig, &network.address(healthy));
    all_say(&nodes[healthy..=healthy], &broken_at(faulty), |it| it == 3.0);
    // Without the new layout, it can serve no request.
    all_say(&nodes[faulty..=faulty], "ready", |it| it == 0.0);
    let gone = format!("{} is down", network.address(faulty));
    assert!(!nodes[healthy].stderr().contains(&gone));

    drop(router);
    all_say(&nodes, "nodes_may_fail", |it| it == 1.0);
    all_say(&nodes, "ready", |it| it == 1.0);
    rig.settled(&nodes);
}

#[test]
fn a_new_node_copies_its_segments_from_the_owners_with_quick_links() {
    const VALUES: u64 = 320;
    const VALUE_BYTES: u64 = 100_000;
    let Some(network) = Network::make(4).filter(Network::can_impair) else { return };
    let rig = Rig::new();
    let mut nodes = ring_in(&rig, &network);
    let client = rig.client(&[network.address(0)]);
    for key in 0..VALUES {
        rig.wait(client.put(key.to_string(), vec![b'x'; VALUE_BYTES as usize])).unwrap();
    }
    rig.identical(&network.address(0));
    let _router = network.impair(2, &[0, 1, 3], LinkFault::Narrow { kbit_per_second: 1_000 });
    all_say(&nodes, "segments_rerouted", |it| it > 0.0);
    let before = network.sent_bytes(2);
    nodes.push(start(&rig, &network, 3, 0));
    fourth_has_joined(&rig, &network.address(0));
    // By the order of the table, it would send a quarter of all values.
    let sent = network.sent_bytes(2) - before;
    assert!(sent < VALUES * VALUE_BYTES / 10, "the narrow link has carried {sent} bytes");
}

#[test]
#[ignore = "long"]
fn a_load_that_fills_equal_links_makes_none_slow_or_broken() {
    let is_throttled = |network: &Network| (0..3).all(|place| network.throttle(place, 50));
    let Some(network) = Network::make(3).filter(is_throttled) else { return };
    let rig = Rig::new();
    let nodes = ring_in(&rig, &network);
    let load = format!("put --peer {} --value-bytes 30000 --callers 128 --seconds 20", network.address(0));
    rig.tool("storebench", &Vec::from_iter(load.split(' '))).ok();
    all_say(&nodes, "reroutings_total", |it| it == 0.0);
    assert!(nodes.iter().all(|node| !node.stderr().contains("records don't reach it")));
}

#[test]
fn a_scan_goes_on_while_a_large_value_arrives() {
    let Some(network) = Network::make(2).filter(Network::can_impair) else { return };
    let (rig, address) = (Rig::new(), network.address(0));
    let nodes = [rig.node_in(Some(&network.namespace(0)), "0", &address, &["--insecure", "--bootstrap"])];
    rig.settled(&nodes);
    let value = "x".repeat(1_000_000);
    rig.tool_fed("storeput", &["--peer", &address, "a", "-"], value.as_bytes()).ok();
    // The value takes eight seconds, and the timeout is five.
    let _router = network.impair(1, &[0], LinkFault::Narrow { kbit_per_second: 1_000 });
    let exported = rig.tool_in(Some(&network.namespace(1)), "storectl", &["--peer", &address, "export"], b"");
    assert!(String::from_utf8_lossy(&exported.stdout).contains(&value), "{}", exported.stderr);
}
