//! Gossip and the agreement on layouts in a large ring, in simulated time. `just sizing` runs it with 1,000 members.

use super::*;
use crate::core::ring::ballot::Vote;
use crate::core::ring::joins::Call;
use crate::core::ring::layout::{self, Layout, Phase};
use crate::core::ring::membership::{self, Membership, Output};
use crate::core::ring::transition::Patience;
use crate::core::testing::{member, ring_of};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

fn members() -> u16 {
    std::env::var("THRIFTY_LARGE_RING").map_or(50, |members| members.parse().unwrap())
}

enum Event {
    Timer(Timer<Identity>),
    Packet(NodeId, Bytes),
}

#[test]
fn all_members_hear_of_a_death_within_seconds() {
    let identity = |id: u16| Identity::new(NodeId(id.into()), 1, &format!("127.0.0.1:{id}").parse().unwrap());
    let (all, dead): (Vec<_>, _) = ((1..=members()).map(identity).collect(), u128::from(members()));
    let (mut nodes, mut queue) = (BTreeMap::new(), BTreeMap::new());
    let mut numbers = 0..;
    let mut errands = |id: u128, gossip: &mut Gossip, now: Duration, queue: &mut BTreeMap<_, _>| {
        let Errands { packets, timers, .. } = gossip.errands();
        let timers = timers.into_iter().map(|(after, timer)| (after, id, Event::Timer(timer)));
        let sent = |it: Packet| (Duration::from_millis(1), it.to.0, Event::Packet(NodeId(id), it.bytes));
        for (after, to, event) in timers.chain(packets.into_iter().map(sent)) {
            queue.insert((now + after, numbers.next()), (to, event));
        }
    };
    for me in all.iter().filter(|it| it.id != dead) {
        let mut gossip = Gossip::new(me.clone(), me.id as u64);
        let others = all.iter().filter(|it| *it != me).cloned().map(Member::alive);
        gossip.foca.apply_many(others, false, &mut gossip.runtime).unwrap();
        errands(me.id, &mut gossip, Duration::from_millis(me.id as u64 * 7 % 1_000), &mut queue);
        nodes.insert(me.id, gossip);
    }
    let (mut unaware, mut packets) = (BTreeSet::from_iter(nodes.keys().copied()), 0);
    while let Some(((now, _), (to, event))) = queue.pop_first() {
        assert!(now < Duration::from_secs(15), "{} members still don't know", unaware.len());
        let Some(gossip) = nodes.get_mut(&to) else { continue };
        packets += usize::from(matches!(event, Event::Packet(..)));
        match event {
            Event::Timer(timer) => gossip.timer(timer),
            Event::Packet(from, bytes) => gossip.receive(from, &bytes, |_| true),
        }
        errands(to, gossip, now, &mut queue);
        if gossip.foca.num_members() < nodes.len() && unaware.remove(&to) && unaware.is_empty() {
            return eprintln!("all know after {now:.1?}, and each has got {} packets", packets / nodes.len());
        }
    }
}

/// Runs the agreement until all nodes know that a node has joined. Returns the number of messages for each node.
fn join(ring: Layout, joiner: layout::Member) -> usize {
    let is_done = |layout: &Layout| layout.phase == Phase::Stable && layout.is_member(joiner.id);
    let ring = Arc::new(ring);
    let new = |id| Membership::new(id, ring.clone(), Vote::default(), Patience::default());
    let ids = ring.ids().chain([joiner.id]);
    let mut nodes: BTreeMap<_, _> = ids.map(|id| (id, new(id))).collect();
    let mut messages = 0;
    let up = &|_| Liveness::Up;
    for now in (0..30).map(|ticks| Duration::from_millis(200 * ticks)) {
        let request = Output::Send(NodeId(1), membership::Message::Join(joiner.clone()));
        let mut outputs = VecDeque::from([(joiner.id, request)]);
        for (id, node) in &mut nodes {
            for (voter, joiner) in node.due_calls(now, up) {
                messages += 2;
                node.called(voter, &joiner, Call::AnsweredBy(joiner.id), now);
            }
            outputs.extend(node.tick(now, up).into_iter().map(|output| (*id, output)));
        }
        while let Some((id, output)) = outputs.pop_front() {
            match output {
                Output::Send(to, message) => {
                    messages += 1;
                    let said = nodes.get_mut(&to).unwrap().handle(id, message, now, up);
                    outputs.extend(said.into_iter().map(|output| (to, output)));
                }
                Output::Install(layout) => {
                    let node = nodes.get_mut(&id).unwrap();
                    node.installed(layout.clone(), now);
                    node.pull_ended(layout.epoch, true);
                }
                _ => {}
            }
        }
        if nodes.values().all(|node| is_done(node.layout())) {
            let for_each = messages / nodes.len();
            eprintln!("agreed after {now:.1?}, with {for_each} messages for each member");
            return for_each;
        }
    }
    panic!("the nodes have not agreed");
}

#[test]
fn a_join_takes_a_few_messages_for_each_member() {
    let messages = join(ring_of(members().into(), 3, 1024), member(u128::from(members()) + 1));
    assert!(messages < 30, "{messages}");
}
