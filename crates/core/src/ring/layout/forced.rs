//! Forced removals: how an operator repairs a ring that has lost its majority.
//!
//! The survivors continue as a new ring, with a new id, and remember the former ids. The removed members do not vote on
//! this. They may still be running, and with them the old ring. So a node only ever moves from a ring to one of its
//! successors, never back.

use super::{Cell, Layout, MAX_FORMER, Phase, Standing, Table};
use crate::mutants::{Mutant, planted};
use crate::request::quorum::{Owners, majority};
use crate::ring::ballot::Vote;
use crate::ring::node::{NodeId, RingId};
use crate::ring::token::{Epoch, Segment};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A forced removal raises the epoch by a multiple of this, which no ring reaches by itself. So if the old ring
/// still runs, the two rings have no epoch in common, and the survivors reject the old ring's messages as stale.
pub(super) const LINEAGE: Epoch = 1 << 32;

/// The multiple depends on the new ring's id. So if two removals are forced at the same time, the two new rings have
/// different epochs too, except by a rare coincidence.
const LINEAGES: u128 = 1 << 16;

impl Layout {
    /// The first layout of the new ring: a Stable one without the members in `gone`. `None` if no member is left.
    ///
    /// A segment keeps those of its owners that remain and answer reads, or else those in the other table. If none
    /// remains in either, its data is lost, and one survivor starts with an empty segment. In a ReadNew with logs, it
    /// keeps those of both tables, because the new owners may lack records.
    ///
    /// The new ring [keeps data](Layout::keeps_data) until its members have said otherwise, because nodes that were
    /// just joining may be among them.
    pub fn forced(&self, ring: RingId, gone: &BTreeSet<NodeId>) -> Option<Layout> {
        let mut layout = self.clone();
        for member in &mut layout.members {
            let out = gone.contains(&member.id);
            member.standing = if out { Standing::Leaving } else { Standing::Staying };
        }
        let survivors: Vec<u16> = (0..layout.members.len())
            .filter(|&i| layout.members[i].standing == Standing::Staying)
            .map(|i| i as u16)
            .collect();
        let survivor = *survivors.first()?;
        let epoch = self.forced_epoch(ring);
        let mut tables: Vec<&Table> =
            [Some(&self.current), self.next.as_ref()].into_iter().flatten().collect();
        if self.phase == Phase::ReadNew {
            tables.reverse();
        }
        let row = |segment: Segment| {
            let kept = tables.iter().map(|table| {
                let cells = table.row(segment).iter().copied();
                cells.filter(|cell| survivors.contains(&cell.member)).collect::<Vec<Cell>>()
            });
            let mut row = Vec::<Cell>::new();
            for mut cells in kept {
                if row.is_empty() || self.needs_both_sets() {
                    cells.retain(|cell| row.iter().all(|other| other.member != cell.member));
                    row.append(&mut cells);
                }
            }
            if row.is_empty() { vec![Cell { member: survivor, acquired: epoch }] } else { row }
        };
        layout.current = Table::new(self.segments.all().map(row).collect());
        layout.next = None;
        layout.keeps_data = true;
        layout.former.push(self.ring);
        let surplus = layout.former.len().saturating_sub(MAX_FORMER);
        layout.former.drain(..surplus);
        let forced = Layout { ring, epoch, ..layout.settled() };
        // A set is named by its ring, too. So each segment has a new one.
        Some(if self.has_logs() { forced.beginning_logs() } else { forced })
    }

    fn forced_epoch(&self, ring: RingId) -> Epoch {
        let lineage = LINEAGE * (1 + (ring.0 % LINEAGES) as Epoch);
        self.epoch + if planted(Mutant::LineagesShareEpochs) { 1 } else { lineage }
    }

    /// The members that a forced removal at the member `me` drops: all that did not answer. The others answer with
    /// their epoch. `None` if one of them has a newer epoch than this layout, because the ring is changing then.
    pub fn unreachable(
        &self,
        me: NodeId,
        answered: impl Fn(NodeId) -> Option<Epoch>,
    ) -> Option<BTreeSet<NodeId>> {
        let others = || self.ids().filter(|id| *id != me);
        let ahead = others().any(|id| answered(id).is_some_and(|epoch| epoch > self.epoch));
        (!ahead).then(|| others().filter(|id| answered(*id).is_none()).collect())
    }

    /// Whether no acknowledged write of a segment is lost when the members in `gone` are removed: each such write must
    /// be on a majority of the owners that remain. Two things are needed:
    ///
    /// - Every majority of the old owners contains a majority of the remaining ones.
    /// - The removed members can't have moved the segment to other owners and accepted writes there, unnoticed by the
    ///   remaining ones.
    pub fn remains_whole(&self, segment: Segment, gone: &BTreeSet<NodeId>) -> bool {
        let old = self.needs_both_sets().then(|| Owners::from_iter(self.current_owners(segment)));
        old.into_iter().chain([self.read_owners(segment)]).all(|owners| self.keep_all_writes(&owners, gone))
    }

    fn keep_all_writes(&self, owners: &[NodeId], gone: &BTreeSet<NodeId>) -> bool {
        let lost = owners.iter().filter(|id| gone.contains(id)).count();
        let enough = lost < owners.len() && lost + majority(owners.len() - lost) <= majority(owners.len());
        let may_have_moved =
            lost + majority(owners.len()) > owners.len() && self.has_majority(|id| gone.contains(&id));
        enough && !may_have_moved
    }

    /// Whether the member `me` may install `forced`, the first layout after a forced removal. It must be a member
    /// there, and `forced` must derive from exactly this layout. If it derived from an older one, it would undo the
    /// layouts since then, and members would drop the segments that they gained.
    pub fn survives_into(&self, forced: &Layout, me: NodeId) -> bool {
        let of_this =
            forced.former.last() == Some(&self.ring) && forced.epoch == self.forced_epoch(forced.ring);
        of_this && forced.is_member(me)
    }

    /// Whether this layout's ring came from `ring` by one or more forced removals.
    pub fn succeeds(&self, ring: RingId) -> bool {
        self.former.contains(&ring)
    }

    /// Whether this layout's ring is `ring`, or [succeeds](Layout::succeeds) it.
    pub fn continues(&self, ring: RingId) -> bool {
        self.ring == ring || self.succeeds(ring)
    }

    /// Whether a running client of this ring may go on with the ring of `other`. It may if the two are one ring, before
    /// or after a forced removal. It may also if this ring kept nothing on disk, because its keys are gone anyway.
    pub fn lets_clients_move_to(&self, other: &Layout) -> bool {
        let is_same = other.continues(self.ring) || self.succeeds(other.ring);
        is_same || !self.members.iter().any(|member| member.durable)
    }

    /// Whether a member of this ring moves to the ring of `successor`, which came from it by a forced removal. It does
    /// not while this ring has a majority: the removal was a mistake then, and moving would lose writes that were
    /// acknowledged here.
    pub fn gives_way_to(&self, successor: &Layout, alive: impl Fn(NodeId) -> bool) -> bool {
        let needed = !self.has_majority(alive) || planted(Mutant::MajorityGivesWay);
        successor.succeeds(self.ring) && needed
    }

    /// The vote that a node continues with after a restart at this layout. `vote` is the stored one, for the layout of
    /// epoch `target`. It is void if it is for another epoch than the next one, or from a former ring.
    pub fn recalls(&self, target: Epoch, vote: Vote<Arc<Layout>>) -> Vote<Arc<Layout>> {
        let ours = vote.accepted.as_ref().is_none_or(|(_, of)| of.ring == self.ring);
        if target == self.epoch + 1 && ours { vote } else { Vote::default() }
    }
}
