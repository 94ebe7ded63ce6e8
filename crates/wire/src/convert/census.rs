//! What nodes say about their copies, and the census in a status.

use super::{id_bytes, node_id};
use crate::location as pb;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::ring::census::{Census, Vitals};
use thrifty_core::ring::leave::Sent;
use thrifty_core::ring::probes::{LONGEST, LinkReport, MOST_SLOW};
use thrifty_core::ring::protocol::is_outdated_release;
use thrifty_core::ring::reachability::MOST_UNREACHABLE;
use thrifty_core::ring::room::Limit;
use thrifty_core::ring::token::Segment;

/// What a node says about its copies. Whether it is full has a field beside these.
/// Bits beyond the last possible segment are ignored.
pub fn vitals(vitals: Option<&pb::Vitals>, is_full: bool) -> Vitals {
    let Some(vitals) = vitals else { return Vitals { is_full, ..Vitals::default() } };
    let pb::Vitals {
        ref lost,
        stuck,
        disk_hangs,
        needs_collection,
        steps,
        room_bytes,
        segment_bytes,
        limit,
        ..
    } = *vitals;
    let bits = lost.iter().flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1 == 1));
    let lost = bits.zip(0..=u16::MAX).filter_map(|(is_lost, at)| is_lost.then_some(Segment(at)));
    let unreachable = vitals.unreachable.iter().take(MOST_UNREACHABLE).filter_map(|id| node_id(id).ok());
    Vitals {
        lost: Arc::new(lost.collect()),
        is_stuck: stuck,
        disk_hangs,
        needs_collection,
        steps,
        is_full,
        is_exhausted: vitals.exhausted,
        room: room_bytes,
        segment_size: segment_bytes,
        limit: limit.map(self::limit),
        unreachable: Arc::new(unreachable.collect()),
        links: vitals.links.as_ref().map(|it| Arc::new(links(it))),
    }
}

fn links(pb::Links { slow, broken, is_loaded }: &pb::Links) -> LinkReport {
    let time = |ms: u32| Duration::from_millis(ms.into()).min(LONGEST);
    let slow =
        slow.iter().take(MOST_SLOW).filter_map(|it| Some((node_id(&it.to).ok()?, time(it.round_trip_ms))));
    let broken = broken.iter().take(MOST_UNREACHABLE).filter_map(|id| node_id(id).ok());
    LinkReport { slow: slow.collect(), broken: broken.collect(), is_loaded: *is_loaded }
}

fn links_to(LinkReport { slow, broken, is_loaded }: &LinkReport) -> pb::Links {
    let slow = slow
        .iter()
        .map(|(to, time)| pb::SlowLink { to: id_bytes(to.0), round_trip_ms: time.as_millis() as u32 });
    pb::Links {
        slow: slow.collect(),
        broken: broken.iter().map(|id| id_bytes(id.0)).collect(),
        is_loaded: *is_loaded,
    }
}

/// The protobuf form.
pub fn vitals_to(vitals: &Vitals) -> pb::Vitals {
    let Vitals { ref lost, is_stuck, disk_hangs, needs_collection, steps, room, segment_size, limit, .. } =
        *vitals;
    let mut bits = vec![0u8; lost.last().map_or(0, |last| last.index() / 8 + 1)];
    lost.iter().for_each(|segment| bits[segment.index() / 8] |= 1 << (segment.index() % 8));
    pb::Vitals {
        lost: bits.into(),
        stuck: is_stuck,
        disk_hangs,
        needs_collection,
        steps,
        exhausted: vitals.is_exhausted,
        room_bytes: room,
        segment_bytes: segment_size,
        limit: limit.map(limit_to),
        unreachable: vitals.unreachable.iter().map(|id| id_bytes(id.0)).collect(),
        links: vitals.links.as_deref().map(links_to),
    }
}

/// How much a node can gather.
pub fn limit(pb::Limit { room_bytes, cost }: pb::Limit) -> Limit {
    Limit { room: room_bytes, cost }
}

/// The protobuf form.
pub fn limit_to(Limit { room, cost }: Limit) -> pb::Limit {
    pb::Limit { room_bytes: room, cost }
}

/// How far the handoff of a leaving node is.
pub fn sent(sent: pb::Sent) -> Sent {
    let pb::Sent { keys, bytes, all_keys, all_bytes, took_ms } = sent;
    Sent { keys, bytes, all_keys, all_bytes, took: Duration::from_millis(took_ms) }
}

/// The protobuf form.
pub fn sent_to(sent: Sent) -> pb::Sent {
    let Sent { keys, bytes, all_keys, all_bytes, took } = sent;
    pb::Sent { keys, bytes, all_keys, all_bytes, took_ms: took.as_millis() as u64 }
}

/// The census in a status for which all nodes were asked.
pub fn census(nodes: &[pb::NodeStatus]) -> Census {
    let mut census = Census::default();
    for (id, node) in nodes.iter().filter_map(|node| Some((node_id(&node.id).ok()?, node))) {
        // A joining node can't answer before it has the layout.
        let is_unknown = node.clock_ms.is_none() && node.state() != pb::NodeState::Joining;
        // It is up, but the others send it no requests.
        let is_outdated = node.health.as_ref().is_some_and(|health| is_outdated_release(&health.version));
        if node.state() == pb::NodeState::Down || is_outdated {
            census.down.insert(id);
        } else if is_unknown || node.upgrade_advice().is_some() {
            census.silent.insert(id);
        }
        census.vitals.insert(id, vitals(node.vitals.as_ref(), node.full));
    }
    census
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_member_counts_as_down() {
        for (version, is_down) in [("0.6.0", true), ("0.7.0", false)] {
            let health = pb::Health { version: version.into(), ..Default::default() };
            let node = pb::NodeStatus { id: vec![1; 16].into(), health: Some(health), ..Default::default() };
            assert_eq!(!census(&[node]).down.is_empty(), is_down, "{version}");
        }
    }

    #[test]
    fn lost_segments_arrive_as_they_were_sent() {
        for lost in [&[][..], &[0], &[7, 8, 1023], &[u16::MAX]] {
            let said =
                Vitals { lost: Arc::new(lost.iter().copied().map(Segment).collect()), ..Vitals::default() };
            assert_eq!(vitals(Some(&vitals_to(&said)), false), said);
        }
        let too_long = pb::Vitals { lost: vec![0xff; 1 << 20].into(), ..pb::Vitals::default() };
        assert_eq!(vitals(Some(&too_long), false).lost.len(), 1 << 16);
    }

    #[test]
    fn a_full_node_is_no_good_copy() {
        let ring = thrifty_core::testing::ring_of(1, 1, 8);
        let node = pb::NodeStatus {
            id: id_bytes(1),
            clock_ms: Some(1),
            vitals: Some(pb::Vitals::default()),
            full: true,
            ..pb::NodeStatus::default()
        };
        assert_eq!(census(&[node]).redundancy(&ring).without_room, 8);
    }
}
