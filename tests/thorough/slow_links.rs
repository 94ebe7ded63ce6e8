//! The links of one node are slow, or drop large packets. The ring adapts, and its signals name that node.

use crate::partial_partition::all_say;
use crate::rig::{LinkFault, Network, Node, Rig, until};

fn ring_in<'r>(rig: &'r Rig, network: &Network) -> Vec<Node<'r>> {
    let start = |place: usize| {
        let how = if place == 0 { "--bootstrap".into() } else { format!("--peer={}", network.address(0)) };
        let (namespace, address) = (network.namespace(place), network.address(place));
        rig.node_in(Some(&namespace), &place.to_string(), &address, &["--insecure", &how])
    };
    let nodes = Vec::from_iter((0..3).map(start));
    rig.settled(&nodes);
    nodes
}

/// Waits until `doctor` says this of the last node.
fn doctor_says(rig: &Rig, network: &Network, words: &str) {
    let words = format!("{}{words}", network.address(2));
    until(format!("doctor says {words:?}"), || {
        let said = rig.tool("storectl", &["--peer", &network.address(0), "doctor"]).stdout;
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
    doctor_says(&rig, &network, " has slow links");
    drop(router);
    all_say(&nodes, "segments_rerouted", |it| it == 0.0);
}

#[test]
fn a_node_that_gets_no_large_packets_is_up_but_has_no_good_copies() {
    let Some(network) = Network::make(3).filter(Network::can_impair) else { return };
    let rig = Rig::new();
    let mut nodes = ring_in(&rig, &network);
    let router = network.impair(2, &[0, 1], LinkFault::DropsLarge { above: 1400 });
    nodes[0].says("this node's records don't reach it");
    all_say(&nodes, "nodes_may_fail", |it| it == 0.0);
    let broken_at = |place| format!("links_broken{{member=\"{}\"}}", network.address(place));
    all_say(&nodes, &broken_at(2), |it| it == 2.0);
    all_say(&nodes[..1], &broken_at(0), |it| it == 0.0);
    all_say(&nodes, "ready", |it| it == 1.0);
    doctor_says(&rig, &network, ": gossip passes its link");
    drop(router);
    all_say(&nodes, "nodes_may_fail", |it| it == 1.0);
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
