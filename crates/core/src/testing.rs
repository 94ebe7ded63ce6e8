//! Layouts for tests, and what the checks of invariants share.

#![allow(clippy::unwrap_used, reason = "only tests use it")]

use crate::ring::layout::{Kind, Layout, Member, Replicas, Standing};
use crate::ring::node::{NodeId, RingId};
use crate::ring::protocol::{LOGS, Protocols};
use crate::ring::token::SegmentCount;
use std::collections::BTreeSet;

/// What version 0.8.0 speaks.
pub const EARLIER_PROTOCOLS: Protocols = Protocols { oldest: 0, newest: LOGS - 1 };

/// Fails with the invariant unless it holds.
pub(crate) fn ensure(holds: bool, invariant: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(invariant) }
}

/// A member with this id, which listens on the port of the same number.
pub fn member(id: u128) -> Member {
    Member {
        id: NodeId(id),
        address: format!("127.0.0.1:{id}").parse().unwrap(),
        zone: String::new(),
        weight: 1,
        durable: true,
        protocols: Protocols::OWN,
        standing: Standing::Staying,
    }
}

/// A Stable ring of the members 1 to `count`.
pub fn ring_of(count: u128, replicas: u16, segments: u64) -> Layout {
    let segments = SegmentCount::new(segments).unwrap();
    let replicas = Replicas::Count(replicas);
    let one = Layout::first(RingId(1), "test".into(), Kind::Store, replicas, segments, member(1));
    (2..=count)
        .fold(one, |layout, id| layout.dual(&[member(id)], &BTreeSet::new()).unwrap().read_new().settled())
}

/// A stable ring of 64 segments with three replicas. Its members have the ids from 1 on, and these zones.
pub fn in_zones(zones: &[&str]) -> Layout {
    let members: Vec<_> =
        (1..).zip(zones).map(|(id, zone)| Member { zone: (*zone).into(), ..member(id) }).collect();
    let ring = ring_of(zones.len() as u128, 3, 64);
    ring.dual(&members, &BTreeSet::new()).map_or(ring, |dual| dual.read_new().settled())
}

/// The same layout at the next epoch.
pub fn renewed(layout: &Layout) -> Layout {
    Layout { epoch: layout.epoch + 1, ..layout.clone() }
}

/// This layout as version 0.8.0 has it. A store then awaits its upgrade.
pub fn of_earlier_release(mut layout: Layout) -> Layout {
    for member in &mut layout.members {
        member.protocols = EARLIER_PROTOCOLS;
    }
    Layout { stays: None, upgrade: None, ..layout }
}
