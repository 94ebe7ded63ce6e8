//! Keeps the ring from repeating a change that has filled a node.
//!
//! A node that runs out of space while it gathers segments refuses the writes of clients, and the ring aborts the change.
//! The node then deletes what it has copied, and has space again. So whether a node is full says nothing about the next
//! attempt.
//!
//! Nobody knows in advance how much space a change takes, because engines compress and segments differ. So each node has
//! a [`Gauge`], which learns from the attempt that failed. The result is a [`Limit`], which the node sends with its
//! vitals, or with its request to join. So it outlasts a change of the claimant. A change passes the limit once the
//! node has more room, or the change has become smaller: keys were deleted, or more nodes share them.
//!
//! A limit ends when the node has gathered segments with success, or when it restarts.
//!
//! In a ring with zones, rebalancing gets no first attempt if it seems too large. New zones or weights may give a single
//! node every key, and no copy is missing while that waits.
//!
//! *Room* is the free space beyond the reserve. A *size* is an [estimate](size_of) of the space that records take.

use crate::mutants::{Mutant, planted};
use crate::ring::census::{Census, Vitals};
use crate::ring::layout::{Layout, Member, Phase, Standing};
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Epoch;
use std::time::Duration;

/// About what a record takes on a disk, besides its key and its value.
const RECORD_BYTES: u64 = 40;

/// The unit of [`Limit::cost`].
const PER_MILLE: u64 = 1000;

/// A change is tried again only if it takes at most this share of the room that was too small. The share is squared
/// after a second failure, and so on. So the attempts end even if the estimates are wrong.
const RETRY_BELOW: f64 = 0.9;

/// Gathered records take at most this many times their size. If more room has gone, another program has taken it.
const MOST_OVERHEAD: f64 = 1.5;

/// That factor doubles with each failure, up to this many times, because it may be too low for these records.
const MOST_DOUBLINGS: i32 = 3;

/// How often a node measures its segments, for each 1024 segments of the ring, because that takes longer with more.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// The size of so many keys, which have so many bytes with their values.
pub fn size_of(keys: u64, bytes: u64) -> u64 {
    bytes.saturating_add(keys.saturating_mul(RECORD_BYTES))
}

/// How much a node can gather, after a change has filled it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limit {
    /// The room that it has now.
    pub room: u64,
    /// The room that it needs for each 1000 bytes of size. It is 0 if the change was not what filled the node. Then any
    /// room is enough for another attempt.
    pub cost: u64,
}

impl Limit {
    /// The room that the node lacks for records of this size; `None` if it may gather them.
    pub fn lacks(self, size: u64) -> Option<u64> {
        let needed = (size.saturating_mul(self.cost) / PER_MILLE).max(1);
        (size > 0 && needed > self.room && !planted(Mutant::LimitIgnored)).then(|| needed - self.room)
    }
}

impl Census {
    /// The room that a member lacks for the segments that it gains in this Dual; `None` if it may gather them.
    pub fn lacks_room(&self, dual: &Layout, id: NodeId) -> Option<u64> {
        let vitals = self.vitals.get(&id)?;
        let assumed =
            || vitals.room.filter(|_| dual.rebalances_zones()).map(|room| Limit { room, cost: PER_MILLE });
        vitals.limit.or_else(assumed)?.lacks(self.size_of_segments(dual.gain(id)))
    }

    /// The same for a node that asks to join this ring.
    pub fn lacks_room_to_join(&self, layout: &Layout, joiner: &Member, limit: Limit) -> Option<u64> {
        limit.lacks(self.size_of_segments(layout.share_of(joiner)))
    }

    fn size_of_segments(&self, segments: u64) -> u64 {
        segments.saturating_mul(self.segment_size().unwrap_or(0).max(1))
    }

    /// The mean size of a segment; `None` if no member has said it.
    fn segment_size(&self) -> Option<u64> {
        let said = || self.vitals.values().filter_map(|vitals| vitals.segment_size);
        said().fold(0, u64::saturating_add).checked_div(said().count() as u64)
    }
}

impl Layout {
    /// Whether this Dual has zones, and keeps the members and the number of copies.
    fn rebalances_zones(&self) -> bool {
        self.members.iter().all(|it| it.standing == Standing::Staying && !it.zone.is_empty())
            && self.segments.all().all(|at| self.next_owners(at).count() == self.current_owners(at).count())
    }

    /// The number of segments that a node gains in this Dual.
    fn gain(&self, id: NodeId) -> u64 {
        let gains =
            |at: &_| self.next_owners(*at).any(|it| it == id) && self.current_owners(*at).all(|it| it != id);
        self.segments.all().filter(gains).count() as u64
    }

    /// About the number of segments that a joining node gets. It needs no table, which would take long to compute for
    /// each request to join.
    fn share_of(&self, joiner: &Member) -> u64 {
        let stays = |member: &&Member| member.id != joiner.id && member.standing != Standing::Leaving;
        let seated = || self.members.iter().filter(stays).chain([joiner]);
        let (segments, replicas) = (self.segments.get() as u64, self.replicas.of(seated().count()) as u64);
        let weights: u64 = seated().map(|member| u64::from(member.weight)).sum();
        (segments * replicas).saturating_mul(joiner.weight.into()).div_ceil(weights.max(1)).min(segments)
    }
}

/// Follows the space of one node through the changes of its ring.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gauge {
    /// The mean size of its segments, and when that was measured.
    segment_size: Option<(u64, Moment)>,
    attempt: Option<Attempt>,
    filled: Option<Filled>,
}

/// A node's part in a Dual.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    epoch: Epoch,
    /// The segments that it gains.
    segments: u64,
    /// Its room and the size of its records when the Dual began.
    room: u64,
    held: u64,
    has_filled: bool,
}

/// What a node has learned from the attempts that filled it.
#[derive(Clone, Copy, Debug)]
struct Filled {
    times: i32,
    /// See [`Limit::cost`].
    cost: u64,
}

impl Gauge {
    /// Looks at the node `me`. To be called when it installs a layout, and on each tick. `held` returns the size of the
    /// records in its slots at this layout.
    pub fn observe(
        &mut self,
        (me, room): (NodeId, u64),
        layout: &Layout,
        now: Moment,
        held: impl Fn() -> u64,
        census: impl Fn() -> Census,
    ) {
        let pause = MEASURE_EVERY * layout.segments.get().div_ceil(1024) as u32;
        let before = self.attempt.take();
        let Some(member) = layout.member(me) else { return };
        match layout.phase {
            // In a change, some of its slots are incomplete.
            Phase::Stable if self.segment_size.is_none_or(|(_, at)| now >= at + pause) => {
                self.segment_size = held().checked_div(layout.slots(me).len() as u64).map(|size| (size, now));
            }
            Phase::Stable => {}
            Phase::ReadNew => _ = self.filled.take_if(|_| before.is_some_and(|it| it.segments > 0)),
            Phase::Dual => {
                let mut attempt = before.filter(|it| it.epoch == layout.epoch).unwrap_or_else(|| {
                    let (segments, held) = match member.standing {
                        Standing::Joining => (layout.share_of(member), 0),
                        Standing::Staying | Standing::Leaving => (layout.gain(me), held()),
                    };
                    Attempt { epoch: layout.epoch, segments, room, held, has_filled: false }
                });
                if room == 0 && attempt.segments > 0 && !std::mem::replace(&mut attempt.has_filled, true) {
                    self.learn(attempt, held().saturating_sub(attempt.held), census().segment_size());
                }
                self.attempt = Some(attempt);
            }
        }
    }

    /// An attempt has filled the node after it had gathered records of this size.
    fn learn(&mut self, attempt: Attempt, gathered: u64, segment_size: Option<u64>) {
        let times = self.filled.map_or(0, |filled| filled.times);
        let needed = segment_size.map_or(gathered, |size| size.saturating_mul(attempt.segments)).max(1);
        let (room, gathered, needed) = (attempt.room as f64, gathered as f64, needed as f64);
        let mut filled = Filled { times: times.saturating_add((attempt.room > 0).into()), cost: 0 };
        if attempt.room > 0 && gathered * MOST_OVERHEAD * 2f64.powi(times.min(MOST_DOUBLINGS)) >= room {
            let to_be_retried = room / (needed * RETRY_BELOW.powi(filled.times));
            // Records take at least their size, unless this attempt shows that they compress.
            let to_fit = (room / gathered).min(1.0);
            filled.cost = (to_be_retried.max(to_fit) * PER_MILLE as f64).ceil() as u64;
        }
        self.filled = Some(filled);
    }

    /// The node's vitals, with what this gauge knows.
    pub fn complete(&self, vitals: Vitals) -> Vitals {
        let limit = self.filled.zip(vitals.room).map(|(filled, room)| Limit { room, cost: filled.cost });
        Vitals { segment_size: self.segment_size.map(|(size, _)| size), limit, ..vitals }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::layout::Replicas;
    use crate::testing::{member, ring_of};
    use std::collections::BTreeSet;

    const ME: NodeId = NodeId(1);

    fn census(segment_size: u64) -> Census {
        let vitals = Vitals { segment_size: Some(segment_size), ..Vitals::default() };
        Census { vitals: [(NodeId(2), vitals)].into(), ..Census::default() }
    }

    /// Each of two members gains 4 segments.
    fn second_replica() -> Layout {
        ring_of(2, 1, 8).with_replicas(Replicas::Count(2)).dual(&[], &BTreeSet::new()).unwrap()
    }

    /// A node begins a Dual with this room, and is full after it has gathered so much. Segments have a size of 1000.
    fn fill(gauge: &mut Gauge, me: NodeId, dual: &Layout, room: u64, gathered: u64) {
        gauge.observe((me, room), dual, Moment::ZERO, || 0, || census(1000));
        gauge.observe((me, 0), dual, Moment::ZERO, || gathered, || census(1000));
        gauge.observe((me, 0), &dual.aborted(), Moment::ZERO, || 0, || census(1000));
    }

    fn limit(gauge: &Gauge, room: u64) -> Option<Limit> {
        gauge.complete(Vitals { room: Some(room), ..Vitals::default() }).limit
    }

    /// The least room with which the second replica is tried again after these attempts.
    fn room_for_retry(attempts: &[(u64, u64)]) -> u64 {
        let mut gauge = Gauge::default();
        attempts
            .iter()
            .for_each(|(room, gathered)| fill(&mut gauge, ME, &second_replica(), *room, *gathered));
        limit(&gauge, 0).unwrap().lacks(4000).unwrap()
    }

    #[test]
    fn a_change_waits_for_the_room_that_it_needs_and_for_a_tenth_more_than_it_had() {
        assert_eq!(room_for_retry(&[(1000, 1000)]), 4000);
        assert_eq!(room_for_retry(&[(1000, 2000)]), 2000, "the records compress");
        assert_eq!(room_for_retry(&[(4500, 3900)]) / 10, 500, "they take more than their size");
    }

    #[test]
    fn a_change_is_not_blamed_for_the_space_that_another_program_took() {
        assert_eq!(room_for_retry(&[(100_000, 2000)]), 1);
        assert_eq!(room_for_retry(&[(0, 0)]), 1);
        assert_eq!(room_for_retry(&[(100_000, 2000); 20]), 1);
    }

    #[test]
    fn attempts_end_even_if_records_take_many_times_their_size() {
        assert!(room_for_retry(&[(30_000, 3000); 4]) > 30_000);
    }

    #[test]
    fn a_limit_ends_when_the_node_has_gathered_segments() {
        let (mut gauge, dual) = (Gauge::default(), second_replica());
        fill(&mut gauge, ME, &dual, 1000, 1000);
        for layout in [&dual, &dual.read_new()] {
            assert!(limit(&gauge, 5000).is_some());
            gauge.observe((ME, 5000), layout, Moment::ZERO, || 0, Census::default);
        }
        assert_eq!(limit(&gauge, 5000), None);
    }

    #[test]
    fn a_join_waits_for_more_room_fewer_keys_or_more_members() {
        let (mut gauge, ring, joiner) = (Gauge::default(), ring_of(3, 3, 8), member(9));
        fill(&mut gauge, joiner.id, &ring.dual(&[member(9)], &BTreeSet::new()).unwrap(), 4000, 4000);
        let lacks = |ring: &Layout, room, segment_size| {
            census(segment_size).lacks_room_to_join(ring, &joiner, limit(&gauge, room).unwrap())
        };
        assert_eq!(lacks(&ring, 4000, 1000), Some(2000));
        assert_eq!(
            [lacks(&ring, 6000, 1000), lacks(&ring, 4000, 600), lacks(&ring_of(5, 3, 8), 4000, 1000)],
            [None; 3]
        );
    }
}
