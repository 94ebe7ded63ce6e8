//! Nodes that start at the same time.

use crate::rig::{Node, Rig, setting, until};
use thrifty::core::ring::layout::Kind;
use thrifty::wire::location::{ProbeRequest, Stage};
use thrifty::wire::{channel, convert};

/// How often five nodes start at the same time, if `THRIFTY_STARTS` is not set (`just starts`).
const ROUNDS: u64 = 3;

#[test]
fn five_nodes_started_at_once_always_form_one_ring() {
    let rig = Rig::without_flags();
    for round in 1..=setting("STARTS").unwrap_or(ROUNDS) {
        let nodes: Vec<Node<'_>> = (0..5).map(|_| rig.plain("storeserver", &["--memory"])).collect();
        let addresses: Vec<String> = nodes.iter().map(Node::address).collect();
        until(format!("round {round}: five nodes make one ring of five"), || {
            let rings: Vec<_> = addresses.iter().filter_map(|address| ring_of(&rig, address)).collect();
            // Rings never merge, so a second ring now would stay for ever.
            assert!(rings.iter().all(|(ring, _)| *ring == rings[0].0), "round {round}: several rings");
            rings.iter().all(|(_, members)| *members == 5).then_some(())?;
            (rings.len() == 5).then_some(())
        });
    }
}

#[test]
fn new_node_waits_with_a_peer_that_waits_for_its_ring() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let (mut left, mut stays) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    left.interrupt();
    left.ends_well();
    stays.kill();
    let left = left.start_again();
    // Its address is lower than the peer's, so it would found a ring if both were only looking for one.
    let mut told = rig.node("told", &rig.at(7001), &["--memory", "--peer", &left.address()]);
    told.says("waiting for a member of ring");
    let stays = stays.start_again();
    rig.settled(&[left, stays, told]);
}

/// The ring that a node is a member of, and its number of members.
fn ring_of(rig: &Rig, address: &str) -> Option<(Vec<u8>, usize)> {
    let request = ProbeRequest {
        ring_name: "thrifty".into(),
        kind: convert::kind_to(Kind::Store),
        ..ProbeRequest::default()
    };
    let probe = rig.wait(channel::probe(&address.parse().unwrap(), None, request)).ok()?;
    if probe.stage() != Stage::Member {
        return None;
    }
    let layout = rig.layout(address)?;
    Some((probe.ring_id.to_vec(), layout.members.len()))
}
