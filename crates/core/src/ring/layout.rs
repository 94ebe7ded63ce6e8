//! The layout: the agreed table of segments and their owners, and the phase of a change from one table to the next.
//!
//! A layout is a value, and there is one per epoch. [`transition`](super::transition) decides what the next layout
//! should be, and the members agree on it by [`ballot`](super::ballot). This module says what a layout *means*: which
//! owners must answer a request, which node copies which segments from which owners, and in which slot a node keeps a
//! segment. A *slot* is a segment together with the epoch at which the node acquired it. So a node that loses a segment
//! and gains it again never mixes the old copy with the new one.
//!
//! The table is stored, not computed from the members. So a client in any language finds a key's owners with an MD5
//! and an array index, and a better placement algorithm does not move existing data.
//!
//! | phase | who serves | what the others do |
//! | --- | --- | --- |
//! | Stable | the current owners | |
//! | Dual | the current owners | The next owners copy their segments. The change can still be aborted |
//! | ReadNew | the next owners | The current owners keep their copies until the next ones need them no more |
//!
//! In a store, the [replica sets](crate::sets) move a segment at the start of the ReadNew. A program that keeps data of
//! its own in a ring of the location service writes to a majority of [both tables](Layout::owner_sets) instead.
//!
//! A ring may [keep no data](Layout::keeps_data). It takes the same steps, but none of them needs an old owner.
//!
//! A layout does not say which members are up. It changes only when a majority agrees to change it, never just because
//! a node is down.

mod change;
mod forced;
mod replicas;
mod stays;
mod valid;

pub use stays::{Stay, Stays};

use crate::mutants::{Mutant, planted};
use crate::request::quorum::{OwnerSet, OwnerSets, Owners, majority};
use crate::ring::census::{Census, Copies};
use crate::ring::node::{Address, NodeId, RingId};
use crate::ring::protocol::Protocols;
use crate::ring::token::{Epoch, Segment, SegmentCount, Slot, Token};
use crate::ring::upgrade::Upgrade;
use crate::ring::users::Users;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most members of a ring. Indexes have 16 bits, and messages need one value that means "no owner".
pub const MAX_MEMBERS: usize = u16::MAX as usize;

/// The highest valid epoch. No ring reaches it. A higher one can only come from a faulty peer, and adding to it could
/// overflow.
const MAX_EPOCH: Epoch = 1 << 62;

/// The greatest weight of a member.
pub const MAX_WEIGHT: u32 = 1_000_000;

/// How many of its former ids a ring remembers. Each forced removal gives the ring a new id, and a node that missed the
/// removal recognizes its ring by the former ones. A node that missed more removals than this no longer recognizes it,
/// and an operator has to step in. Forced removals are rare.
pub const MAX_FORMER: usize = 16;

/// The longest ring name and zone name, in bytes.
pub const MAX_NAME_BYTES: usize = 64;

/// How many owners each segment has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replicas {
    /// Every member holds every key.
    All,
    /// This many distinct nodes, or all members while there are fewer.
    Count(u16),
}

impl Replicas {
    /// The number of owners per segment in a ring with this many members.
    pub fn of(self, members: usize) -> usize {
        match self {
            Replicas::All => members,
            Replicas::Count(count) => members.min(usize::from(count)),
        }
    }
}

/// What the members of a ring do. All members of a ring are of one kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// They run only the location service.
    Location,
    /// They store keys.
    Store,
}

impl Kind {
    /// The name to print.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Location => "location",
            Kind::Store => "store",
        }
    }
}

/// Where the ring is between two tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// One table.
    Stable,
    /// Two tables. The owners in the current one serve, and new owners copy their segments.
    Dual,
    /// Two tables. The owners in the next one serve, and the old owners still keep their copies.
    ReadNew,
}

impl Phase {
    /// The name to print and send.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Stable => "stable",
            Phase::Dual => "dual",
            Phase::ReadNew => "read_new",
        }
    }
}

/// Which of the two tables a member is in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// In both, or in the only one.
    Staying,
    /// In the next table only.
    Joining,
    /// In the current table only.
    Leaving,
}

/// One member in a layout.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// The node's id.
    pub id: NodeId,
    /// The last known address. It is only a hint, because the node may have moved since.
    pub address: Address,
    /// The owners of a segment are spread over distinct zones if there are enough.
    pub zone: String,
    /// Its share of the segments, relative to the others'.
    pub weight: u32,
    /// Whether it keeps its data when it restarts.
    pub durable: bool,
    /// The versions of the protocol that it speaks.
    pub protocols: Protocols,
    /// Which of the tables it is in.
    pub standing: Standing,
}

impl Member {
    /// What a member can change when it restarts. The zone and the weight decide which segments it gets.
    pub fn seat(&self) -> (&str, u32, Protocols) {
        (&self.zone, self.weight, self.protocols)
    }
}

/// One owner of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cell {
    /// Index into the layout's members.
    pub member: u16,
    /// The epoch at which it acquired the segment.
    pub acquired: Epoch,
}

/// The owners of each segment, in preference order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    /// All rows, one after the other. Each request reads several, so they should stay in the processor's cache.
    cells: Vec<Cell>,
    /// Where each row begins, and where the last one ends.
    bounds: Vec<u32>,
}

impl Table {
    /// A table of one row of cells per segment.
    pub fn new(rows: Vec<Vec<Cell>>) -> Self {
        let (mut cells, mut bounds) = (Vec::new(), vec![0]);
        for row in rows {
            cells.extend(row);
            bounds.push(cells.len() as u32);
        }
        Table { cells, bounds }
    }

    /// The owners' entries of a segment; empty past the end.
    #[inline]
    pub fn row(&self, segment: Segment) -> &[Cell] {
        self.bounds.get(segment.index()..segment.index() + 2).map_or(&[], |bounds| self.between(bounds))
    }

    /// All rows, in order of segments.
    pub fn rows(&self) -> impl ExactSizeIterator<Item = &[Cell]> + Clone {
        self.bounds.windows(2).map(|bounds| self.between(bounds))
    }

    #[inline]
    fn between(&self, bounds: &[u32]) -> &[Cell] {
        &self.cells[bounds[0] as usize..bounds[1] as usize]
    }
}

/// See the module's documentation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    /// The ring's id.
    pub ring: RingId,
    /// The ids that the ring had before forced removals, the oldest first.
    pub former: Vec<RingId>,
    /// The ring's name, which its users chose.
    pub name: String,
    /// What its members do.
    pub kind: Kind,
    /// The number of this layout.
    pub epoch: Epoch,
    /// Owners per segment. After an operator has changed this, the tables [follow](Layout::replicas_so_far).
    pub replicas: Replicas,
    /// The number of segments.
    pub segments: SegmentCount,
    /// The members in either table, sorted by id.
    pub members: Vec<Member>,
    /// Where the ring is between the two tables.
    pub phase: Phase,
    /// The table before the change, or the only one.
    pub current: Table,
    /// The table after the change; present unless Stable.
    pub next: Option<Table>,
    /// The newest epoch at which version 0.8.0 or older has collected tombstones. This program only passes it on,
    /// because it votes with that version until the [upgrade](crate::ring::upgrade) begins.
    pub collected: Epoch,
    /// Whether the owners of a segment may have data for it. It is `false` only if all members have said that they keep
    /// none. A node that joins has to say so before the Dual ends.
    pub keeps_data: bool,
    /// The users and their rights.
    pub users: Arc<Users>,
    /// Since when each segment has its replica set. Only a ring that [has logs](Layout::has_logs) says that.
    pub stays: Option<Stays>,
    /// How far the upgrade to logs is. A ring that was founded with logs has none.
    pub upgrade: Option<Upgrade>,
}

/// Why a layout that was received or read is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a valid layout: {0}")]
pub struct BadLayout(pub &'static str);

/// One segment that a node has to gather in a Dual, and the owners that have it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pull {
    /// The slot in which the node keeps the segment.
    pub slot: Slot,
    /// The current owners other than the node itself, the best source first.
    pub sources: Vec<NodeId>,
    /// How many of these sources the node must read from.
    pub need: usize,
}

impl Layout {
    /// The first layout of a new ring: one member that owns everything.
    pub fn first(
        ring: RingId,
        name: String,
        kind: Kind,
        replicas: Replicas,
        segments: SegmentCount,
        member: Member,
    ) -> Self {
        let row = vec![Cell { member: 0, acquired: 1 }];
        let first = Layout {
            ring,
            former: Vec::new(),
            name,
            kind,
            epoch: 1,
            replicas,
            segments,
            members: vec![Member { standing: Standing::Staying, ..member }],
            phase: Phase::Stable,
            current: Table::new(vec![row; segments.get()]),
            next: None,
            collected: 0,
            keeps_data: true,
            users: Arc::default(),
            stays: None,
            upgrade: None,
        };
        if kind == Kind::Store { first.beginning_logs() } else { first }
    }

    /// Whether a segment can change its owners only while enough of the old ones are up.
    fn needs_old_owners(&self) -> bool {
        (self.keeps_data || planted(Mutant::OldOwnersAwaited)) && !planted(Mutant::OldOwnersSkipped)
    }

    /// A hash of the members and of the owners of all segments, by which nodes compare their layouts. It covers only
    /// what programs of all versions know.
    pub fn digest(&self) -> u128 {
        let mut bytes = [&self.ring.0.to_be_bytes()[..], &self.epoch.to_be_bytes()].concat();
        self.ids().for_each(|id| bytes.extend(id.0.to_be_bytes()));
        for row in self.current.rows().chain(self.next.iter().flat_map(Table::rows)) {
            bytes.push(row.len() as u8);
            for cell in row {
                bytes.extend(cell.member.to_be_bytes());
                bytes.extend(cell.acquired.to_be_bytes());
            }
        }
        Token::of(&bytes).0
    }

    /// The segment of a key.
    pub fn segment(&self, key: &[u8]) -> Segment {
        self.segments.segment(Token::of(key))
    }

    /// A member by its id.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.binary_search_by_key(&id, |m| m.id).ok().map(|i| &self.members[i])
    }

    /// The members' ids, in order.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().map(|m| m.id)
    }

    /// Whether the node is in either table.
    pub fn is_member(&self, id: NodeId) -> bool {
        self.member(id).is_some()
    }

    fn nodes<'a>(&'a self, table: &'a Table, segment: Segment) -> impl Iterator<Item = NodeId> + 'a {
        table.row(segment).iter().map(|cell| self.members[usize::from(cell.member)].id)
    }

    /// Owners in the current table, the primary first.
    pub fn current_owners(&self, segment: Segment) -> impl Iterator<Item = NodeId> {
        self.nodes(&self.current, segment)
    }

    /// Owners in the next table; none in a Stable layout.
    pub fn next_owners(&self, segment: Segment) -> impl Iterator<Item = NodeId> {
        self.next.iter().flat_map(move |next| self.nodes(next, segment))
    }

    /// The owners that answer reads.
    #[inline]
    pub fn read_owners(&self, segment: Segment) -> Owners {
        let mut owners = Owners::new();
        self.readable(segment).for_each(|id| owners.push(id));
        owners
    }

    /// The first of the owners that answer reads. In a change of the ring, the new primary takes over with the ReadNew:
    /// it has gathered the segment by then, and the change can't be aborted any more.
    pub fn primary(&self, segment: Segment) -> Option<NodeId> {
        self.readable(segment).next()
    }

    /// Whether the owners of the next table answer reads.
    pub(crate) fn reads_next(&self) -> bool {
        self.phase == Phase::ReadNew
    }

    pub(crate) fn readable(&self, segment: Segment) -> impl Iterator<Item = NodeId> {
        self.nodes(self.next.as_ref().filter(|_| self.reads_next()).unwrap_or(&self.current), segment)
    }

    /// The owners in each table, the current ones first. A change of the ring needs a majority of each.
    pub fn owner_sets(&self, segment: Segment) -> OwnerSets {
        let mut sets = OwnerSets::from([OwnerSet::new(self.current_owners(segment).collect())]);
        if self.next.is_some() {
            sets.push(OwnerSet::new(self.next_owners(segment).collect()));
        }
        sets
    }

    /// Whether a node may coordinate requests for a segment. Only the owners that answer reads may.
    ///
    /// A new owner that still gathers the segment may not, because its copy lacks records.
    #[inline]
    pub fn may_coordinate(&self, node: NodeId, segment: Segment) -> bool {
        self.readable(segment).any(|id| id == node)
    }

    /// The nodes that [may](Layout::may_coordinate) coordinate requests for a segment. Those that own it in both tables
    /// come first.
    #[inline]
    pub fn coordinators(&self, segment: Segment) -> Owners {
        let mut owners = self.read_owners(segment);
        if let Some(next) = &self.next {
            let in_both = |id: &NodeId| {
                self.nodes(next, segment).any(|n| n == *id) && self.current_owners(segment).any(|n| n == *id)
            };
            owners.sort_by_key(|id| !in_both(id)); // stable: preference order remains within each half
        }
        owners
    }

    /// The slot under which a node keeps a segment at this epoch; `None` if it doesn't own it.
    pub fn slot(&self, node: NodeId, segment: Segment) -> Option<Slot> {
        self.slot_finder(node)(segment)
    }

    /// The same for many segments. It looks for the node only once.
    #[inline]
    pub(crate) fn slot_finder(&self, node: NodeId) -> impl Fn(Segment) -> Option<Slot> {
        let index = self.members.binary_search_by_key(&node, |m| m.id).ok();
        move |segment| self.slot_of(index? as u16, segment)
    }

    #[inline]
    fn slot_of(&self, member: u16, segment: Segment) -> Option<Slot> {
        let find = |table: &Table| table.row(segment).iter().find(|cell| cell.member == member).copied();
        let cell = find(&self.current).or_else(|| find(self.next.as_ref()?))?;
        Some(Slot { segment, acquired: cell.acquired })
    }

    /// All slots that a node keeps at this epoch, in order of segments.
    pub fn slots(&self, node: NodeId) -> Vec<Slot> {
        let Ok(index) = self.members.binary_search_by_key(&node, |m| m.id) else { return Vec::new() };
        self.segments.all().filter_map(|segment| self.slot_of(index as u16, segment)).collect()
    }

    /// How many segments each member owns in the next table, or in the only one; in order of members.
    pub fn shares(&self) -> Vec<usize> {
        let mut shares = vec![0; self.members.len()];
        for cell in self.next.as_ref().unwrap_or(&self.current).rows().flatten() {
            shares[usize::from(cell.member)] += 1;
        }
        shares
    }

    /// How many segments have fewer owners in the current table than the number of members allows. A forced removal
    /// leaves such segments.
    pub fn short(&self) -> usize {
        let full = self.full_row();
        self.current.rows().filter(|row| row.len() < full).count()
    }

    /// The members that vote on the layout after this one. New members vote from the ReadNew on, and from then on those
    /// that leave no longer do.
    pub fn voters(&self) -> Vec<NodeId> {
        let gone = match self.phase {
            Phase::Stable | Phase::Dual => Standing::Joining,
            Phase::ReadNew => Standing::Leaving,
        };
        self.members.iter().filter(|m| m.standing != gone).map(|m| m.id).collect()
    }

    /// The nodes that have to gather a segment in a Dual.
    ///
    /// Afterwards every acknowledged write must be on a majority of the next owners. Usually it is enough that the new
    /// owners gather the segment. Otherwise all next owners have to, also those that own it already.
    pub fn pullers(&self, segment: Segment) -> Vec<NodeId> {
        let old: Vec<_> = self.current_owners(segment).collect();
        let new: Vec<_> = self.next_owners(segment).collect();
        let newcomers: Vec<_> = new.iter().copied().filter(|id| !old.contains(id)).collect();
        let kept = new.len() - newcomers.len();
        // The worst case: a write is on a bare majority of the old owners, and all the owners without it stay.
        let surely_there = (majority(old.len()) + kept + newcomers.len()).saturating_sub(old.len());
        let enough = surely_there >= majority(new.len());
        if enough || !self.keeps_data { newcomers } else { new }
    }

    /// The owners that will delete their copy of a segment after this Dual, although they stay members.
    pub fn givers(&self, segment: Segment) -> impl Iterator<Item = NodeId> {
        let stays = |id: &NodeId| self.member(*id).is_some_and(|member| member.standing == Standing::Staying);
        let gives =
            move |id: &NodeId| self.phase == Phase::Dual && self.next_owners(segment).all(|next| next != *id);
        self.current_owners(segment).filter(stays).filter(gives)
    }

    /// The members that must have gathered their segments before the next table's owners may answer reads.
    pub fn all_pullers(&self) -> BTreeSet<NodeId> {
        if self.phase != Phase::Dual {
            return BTreeSet::new();
        }
        self.segments.all().flat_map(|segment| self.pullers(segment)).collect()
    }

    /// Whether the ring waits until this node has done its part in this layout: in a Dual, for its
    /// [arrivals](Layout::arrivals) in a ReadNew, or in the [merge](Layout::merge) of an upgrade.
    pub fn awaits_gathering(&self, me: NodeId) -> bool {
        let is_leaving = self.member(me).is_some_and(|member| member.standing == Standing::Leaving);
        let gives = || is_leaving || self.offers_any(me);
        match self.phase {
            Phase::Stable => self.is_participant(me),
            Phase::Dual => gives() || self.checks(me).next().is_some() || self.all_pullers().contains(&me),
            Phase::ReadNew => self.arrivals(me).next().is_some(),
        }
    }

    /// What one node must gather in this Dual. Leaving owners come first among the sources, so that records that only
    /// they hold are not lost.
    pub fn pulls(&self, me: NodeId) -> Vec<Pull> {
        if self.phase != Phase::Dual {
            return Vec::new();
        }
        let pull = |segment: Segment| {
            if !self.pullers(segment).contains(&me) {
                return None;
            }
            let slot = self.slot(me, segment)?;
            let old: Vec<_> = self.current_owners(segment).collect();
            // So many old owners include one of every majority. If this node is an old owner, it is one of them.
            let all = old.len() - majority(old.len()) + 1;
            let need = all - usize::from(old.contains(&me));
            let mut sources: Vec<_> = old.into_iter().filter(|id| *id != me).collect();
            sources.sort_by_key(|id| self.member(*id).is_some_and(|m| m.standing != Standing::Leaving));
            Some(Pull { slot, sources, need })
        };
        self.segments.all().filter_map(pull).collect()
    }

    /// Whether so many old owners have installed this ReadNew that no read at the old table can find a quorum any more.
    /// `installed` are the nodes that have installed it.
    pub fn old_reads_are_over(&self, installed: &BTreeSet<NodeId>) -> bool {
        let over = |segment| {
            let old: Vec<_> = self.current_owners(segment).collect();
            let there = old.iter().filter(|id| installed.contains(id)).count();
            there > old.len() - majority(old.len())
        };
        !self.needs_old_owners() || self.segments.all().all(over)
    }

    /// Whether every segment has enough live owners in the current table to gather it from.
    pub fn can_be_gathered(&self, alive: impl Fn(NodeId) -> bool) -> bool {
        self.segments.all().all(|segment| self.can_be_copied(segment, &alive))
    }

    /// The same for one segment.
    pub fn can_be_copied(&self, segment: Segment, alive: impl Fn(NodeId) -> bool) -> bool {
        let owners = || self.current_owners(segment);
        let good = owners().filter(|id| alive(*id)).count();
        let copies = Copies { owners: owners().count(), good, readable: good };
        // A ReadNew can't be given up.
        let is_stuck = self.phase == Phase::ReadNew && !self.can_move(segment, &alive);
        !self.needs_old_owners() || (copies.can_be_copied() && !is_stuck)
    }

    /// Whether the change that this Dual begins can finish while the nodes in `down` are down and those in `frozen`
    /// can't gather segments. The ring must also have a quorum afterwards, and so must every segment that has data.
    pub fn can_end(&self, down: &BTreeSet<NodeId>, frozen: &BTreeSet<NodeId>) -> bool {
        let stay = self.members.iter().filter(|m| m.standing != Standing::Leaving).map(|m| m.id);
        has_quorum(stay.collect(), down)
            && self.can_be_gathered(|id| !down.contains(&id))
            && self.segments.all().all(|segment| self.can_end_for(segment, down, frozen))
    }

    /// The same for one segment.
    fn can_end_for(&self, segment: Segment, down: &BTreeSet<NodeId>, frozen: &BTreeSet<NodeId>) -> bool {
        let next: Owners = self.next_owners(segment).collect();
        let serves = if self.keeps_data { has_quorum(next, down) } else { !next.is_empty() };
        serves
            && self.can_move(segment, |id| !down.contains(&id))
            && !self.pullers(segment).iter().any(|id| frozen.contains(id))
    }

    /// Whether every segment has a quorum while the nodes in `down` are down.
    pub fn serves_without(&self, down: &BTreeSet<NodeId>) -> bool {
        self.segments.all().all(|segment| has_quorum(self.read_owners(segment), down))
    }

    /// How many more nodes may fail, in the worst case, before some segment lacks a quorum. For each set of owners this
    /// is the number of owners that are up beyond a majority; the smallest one counts.
    pub fn may_lose(&self, up: impl Fn(NodeId) -> bool) -> usize {
        Census::default().without(self.ids().filter(|id| !up(*id))).redundancy(self).may_lose
    }

    /// Whether `joiner` may ask to join again with the same id. It was joining in this layout, but is no member of the
    /// layout `after`. If this is a Dual, it may, because it has not voted yet.
    pub fn asks_again(&self, joiner: NodeId, after: &Layout) -> bool {
        let joining = self.member(joiner).is_some_and(|m| m.standing == Standing::Joining);
        self.phase == Phase::Dual && joining && !after.is_member(joiner)
    }

    /// Whether `joiner` may begin with this layout. `left` is the one that has ended its last attempt to join. A member
    /// that lags behind still answers with the Dual of that attempt.
    pub fn takes_in(&self, joiner: NodeId, left: Option<&Layout>) -> bool {
        let is_outdated = left.is_some_and(|left| left.ring == self.ring && left.epoch > self.epoch);
        self.is_member(joiner) && !is_outdated
    }

    /// Whether a majority of the voters is alive. Without one the ring can't change any more.
    pub fn has_majority(&self, alive: impl Fn(NodeId) -> bool) -> bool {
        let voters = self.voters();
        voters.iter().filter(|id| alive(**id)).count() >= majority(voters.len())
    }
}

fn has_quorum(nodes: Owners, down: &BTreeSet<NodeId>) -> bool {
    nodes.iter().filter(|id| !down.contains(id)).count() >= majority(nodes.len())
}

#[cfg(test)]
mod tests;
