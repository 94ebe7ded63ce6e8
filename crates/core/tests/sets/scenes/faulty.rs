//! Faulty members. They can spoil the data of their sets, so no checker watches. But they must stop no other node.

use super::*;
use crate::cluster::Counts;
use std::collections::BTreeMap;
use thrifty_core::log;
use thrifty_core::record::clock::at_ms;
use thrifty_core::ring::layout::Phase;
use thrifty_core::sets::{Attempt, Body, Message, Now, Request, codec};

scenes! {
    a_leader_drops_and_reports_the_acknowledgement_of_an_entry_that_it_lacks,
    garbled_messages_stop_no_node,
}

fn a_leader_drops_and_reports_the_acknowledgement_of_an_entry_that_it_lacks() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    let (set, state) = cluster.nodes[&A].disk.stored().logs[&cluster.home()].clone();
    let body = log::Body::Ack { last: state.last().index + 1, commit: 0 };
    let body = Body::Log(log::Message { term: state.last().term, body });
    let message = Message { epoch: cluster.placement().epoch(), set, body };
    cluster.node(A).inbox.push(Input::Message(B, message));
    cluster.pass(1);
    cluster.write(A, 0, put("x"));
    let signals = cluster.node(A).sets.as_ref().unwrap().signals();
    assert_eq!(signals.counts.faulty_messages, BTreeMap::from([(B, 1)]));
}

fn garbled_messages_stop_no_node() {
    let mut counts = Counts::new();
    for seed in 0..crate::setting("THRIFTY_SETS_GARBLED_SEEDS", 30) {
        let config = Config { max_buffer_bytes: 300, page_bytes: 100, ..GENEROUS };
        let mut cluster = Cluster::new(config, ring_of(4, 3, 4), 8, Rng::new(seed));
        garble(&mut cluster);
        for (event, count) in cluster.counts {
            *counts.entry(event).or_default() += count;
        }
    }
    assert!(counts[&Event::Message] > 100, "too few garbled messages have passed the codec");
}

/// Runs the nodes with requests, moves, takeovers and skips. Each of their messages may be garbled.
fn garble(cluster: &mut Cluster) {
    let members = cluster.members();
    let mut absent = members[0];
    let ticket = Ticket::unchecked(&cluster.checker);
    for ms in 0..300 {
        cluster.ms = ms;
        if cluster.rng.chance(50) {
            absent = cluster.rng.pick(&members);
        }
        if cluster.rng.chance(30) {
            let layout = cluster.placement().layout().clone();
            let left_out = cluster.rng.pick(&members);
            let owners = Vec::from_iter(members.iter().copied().filter(|node| *node != left_out));
            cluster.choose(match layout.phase {
                Phase::Stable => reassigned(&layout, |_| owners.clone()),
                Phase::Dual => layout.read_new(),
                Phase::ReadNew => layout.settled(),
            });
            cluster.inform_all();
        }
        let mut sent = Vec::new();
        for id in &members {
            let request = any_request(cluster, *id);
            let health = BTreeMap::from([(absent, Health::Unreachable)]);
            let now = Now {
                moment: Duration::from_millis(ms),
                time: cluster.time(*id),
                knows_time: true,
                round_trip: Duration::ZERO,
                health: &|node| health.get(&node).copied().filter(|_| node != *id).unwrap_or(Health::Healthy),
                free_space: &|_| FreeSpace::Plenty,
            };
            let collection = cluster.rng.chance(20).then_some(Input::Collect { lag: Duration::ZERO });
            let node = cluster.node(*id);
            node.inbox.extend([Input::Tick, Input::Request(ticket, request)].into_iter().chain(collection));
            let outputs = node.sets.as_mut().unwrap().step(std::mem::take(&mut node.inbox), &now).unwrap();
            node.inbox.extend(outputs.sync.map(Input::Synced));
            sent.extend(outputs.messages.into_iter().map(|(to, message)| (*id, to, message)));
        }
        for (from, to, message) in sent.into_iter().filter(|(_, to, _)| *to != absent) {
            if let Some(garbled) = cluster.rng.chance(100).then(|| garbled(&message, cluster)).flatten() {
                let from = if cluster.rng.chance(100) { cluster.rng.pick(&members) } else { from };
                cluster.node(to).inbox.push(Input::Message(from, garbled));
                cluster.count(Event::Message);
            }
            cluster.node(to).inbox.push(Input::Message(from, message));
        }
    }
    // A start must be able to read all that they have stored.
    for id in members {
        cluster.node(id).stop();
        cluster.nodes[&id].disk.sync(cluster.nodes[&id].disk.mark());
        cluster.nodes[&id].disk.lose_unsynced();
    }
}

fn any_request(cluster: &mut Cluster, node: NodeId) -> Request {
    let floor = at_ms(cluster.time(node).now_ms);
    let rng = &mut cluster.rng;
    let attempt = Attempt { id: rng.next(), floor, is_repeat: rng.chance(200) };
    let edit = if rng.chance(700) { put("x") } else { Edit::Delete };
    let write = Operation::Write { changes: vec![Change { condition: None, edit }], attempt };
    let operation = if rng.chance(500) { write } else { Operation::Read };
    let key = cluster.keys[rng.below(8) as usize].clone();
    Request::new(cluster.placement(), [key], operation, Duration::from_millis(cluster.ms + 20)).unwrap()
}

/// A message with some other bytes, if the codec accepts that. Most numbers are small, and so are most changes.
fn garbled(message: &Message, cluster: &mut Cluster) -> Option<Message> {
    let mut bytes = Vec::new();
    codec::encode(&Message { body: Body::AwaitRelease, ..message.clone() }, &mut bytes);
    let body_at = bytes.len() as u64 - 1;
    bytes.clear();
    codec::encode(message, &mut bytes);
    for _ in 0..cluster.rng.range(1, 3) {
        let at = cluster.rng.range(body_at, bytes.len() as u64) as usize;
        bytes[at] = bytes[at].wrapping_add(cluster.rng.pick(&[1, 1, 2, 128, 254, 255, 255]));
    }
    let layout = cluster.placement().layout();
    let latest = at_ms(cluster.earliest_time_ms() + 3_600_000);
    codec::decode(bytes.into(), &mut codec::Context::new(layout.ring, layout.segments, latest)).ok()
}
