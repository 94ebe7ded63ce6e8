//! Copies: how a partition becomes complete, in the background.
//!
//! A copy first compares one digest with the owners. If that differs, it [fetches](super::fetches) the keys in order,
//! and sends the fingerprints of its own records, so that only the missing ones come back. New entries are applied
//! meanwhile. A skip begins the copy again.
//!
//! In a Dual, a node that will get a segment copies it *ahead*, from a set that it is not in. That makes nothing
//! complete. But the move then leaves little to copy, while its fetches still need both sets.
//!
//! In a [recovery](crate::sets::recovery), a node copies from all other owners of its set.

use super::fetches::{Fetches, Page, Purpose, Sources, Target};
use super::source;
use crate::mutants::{Mutant, planted};
use crate::record::clock::Stamp;
use crate::replica::engine::StorageError;
use crate::ring::layout::Phase;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Segment;
use crate::sets::data::Data;
use crate::sets::outbox::{Outbox, SyncId};
use crate::sets::replica::Replica;
use crate::sets::{Config, Coverage, FreeSpace, Now, Partition, Reach, Set, SetId, Store};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// The most partitions that a node copies at a time from the same sets, and from all. But it copies at least one from
/// each, so that sets which don't answer hold up no others.
const MAX_COPIES_OF_ORIGIN: usize = 4;
const MAX_COPIES: usize = 32;

/// The number of resend intervals between two comparisons of a moving segment, at a node with hardly any space. The
/// copies may have differed only by deletes, which even such a node stores.
const COMPARE_INTERVALS: u32 = 20;

/// The sets that a copy asks: the one that has the partition, and the one that has it in the current table.
type Origin = [SetId; 2];

#[derive(Debug)]
pub(crate) struct Copies {
    me: NodeId,
    page_bytes: usize,
    /// See [`COMPARE_INTERVALS`].
    compare_every: Duration,
    compare_at: Moment,
    /// Whether the placement or a holding has changed since `waiting` and `unadopted` were made.
    is_outdated: bool,
    /// The copies that have yet to begin, by their origins.
    waiting: BTreeMap<Origin, VecDeque<Copy>>,
    running: BTreeMap<Partition, Copy>,
    /// The sets of this node that should serve a segment, and don't as far as its replica knows.
    unadopted: BTreeSet<SetId>,
    /// The segments that were copied ahead, at the present placement.
    copied_ahead: BTreeSet<Segment>,
    /// The sets whose recoveries have asked for copies, at the present placement.
    recovering: BTreeSet<SetId>,
    /// The segments of these that were copied, each with its highest stamp.
    recovered: BTreeMap<Segment, Stamp>,
    /// The sync after which each partition that has lately become complete is so on disk.
    unsynced: BTreeMap<Partition, SyncId>,
}

#[derive(Debug)]
struct Copy {
    partition: Partition,
    set: Arc<Set>,
    origin: Origin,
    purpose: Purpose,
    /// Whether it has compared the digests. Only the pages after that bring records.
    has_compared: bool,
}

impl Copy {
    fn new(partition: Partition, set: &Arc<Set>, origin: Origin, purpose: Purpose) -> Self {
        Copy { partition, set: set.clone(), origin, purpose, has_compared: false }
    }

    fn needed_space(&self) -> FreeSpace {
        let [home, current] = self.origin;
        match self.partition {
            // They have a limit, and repeats need them.
            Partition::Receipts(_) => FreeSpace::Scarce,
            Partition::Segment(_) if self.purpose == Purpose::Recovery => FreeSpace::Reserve,
            // A ReadNew can't be given up, and its end may be what frees space. An owner that stays may lack nothing
            // but the release.
            Partition::Segment(_) if home != current && !planted(Mutant::FullOwnerBlocksMove) => {
                let stores = self.has_compared || planted(Mutant::ExhaustedOwnerBlocksMove);
                if stores { FreeSpace::Reserve } else { FreeSpace::Scarce }
            }
            Partition::Segment(_) => FreeSpace::Plenty,
        }
    }
}

impl Copies {
    pub(crate) fn new(config: &Config) -> Self {
        Copies {
            me: config.me,
            page_bytes: config.page_bytes,
            compare_every: config.resend_interval * COMPARE_INTERVALS,
            compare_at: Moment::ZERO,
            is_outdated: true,
            waiting: BTreeMap::new(),
            running: BTreeMap::new(),
            unadopted: BTreeSet::new(),
            copied_ahead: BTreeSet::new(),
            recovering: BTreeSet::new(),
            recovered: BTreeMap::new(),
            unsynced: BTreeMap::new(),
        }
    }

    /// Notes a new placement, which has ended all fetches.
    pub(crate) fn installed(&mut self) {
        self.running.clear();
        self.copied_ahead.clear();
        self.recovering.clear();
        self.recovered.clear();
        self.unsynced.retain(|partition, _| matches!(partition, Partition::Segment(_)));
        self.is_outdated = true;
    }

    /// Notes that the holding of a partition has changed, which has ended its fetches.
    pub(crate) fn changed(&mut self, partition: Partition, coverage: Coverage, outbox: &mut Outbox) {
        self.running.remove(&partition);
        self.is_outdated = true;
        if coverage == Coverage::Complete {
            self.unsynced.insert(partition, outbox.request_sync());
        }
    }

    pub(crate) fn has_copied_ahead(&self, segment: Segment) -> bool {
        self.copied_ahead.contains(&segment)
    }

    /// Begins the copies for a set's recovery, unless they have begun.
    pub(crate) fn recover(&mut self, set: SetId) {
        self.is_outdated |= self.recovering.insert(set);
    }

    /// Lets a set's recovery copy these segments again, when it asks for that.
    pub(crate) fn recover_again(&mut self, set: SetId, segments: impl Iterator<Item = Segment>) {
        self.recovering.remove(&set);
        for segment in segments {
            self.recovered.remove(&segment);
        }
    }

    /// The highest stamp in a segment, once its recovery has copied it.
    pub(crate) fn recovered(&self, segment: Segment) -> Option<Stamp> {
        self.recovered.get(&segment).copied()
    }

    /// Whether the last change of a complete partition's holding is on disk.
    pub(crate) fn is_synced(&self, partition: Partition, outbox: &Outbox) -> bool {
        planted(Mutant::CompleteBeforeSync)
            || self.unsynced.get(&partition).is_none_or(|sync| outbox.is_synced(*sync))
    }

    /// Whether it has nothing to copy, and expects nothing.
    pub(crate) fn is_idle(&self) -> bool {
        !self.is_outdated && self.waiting.is_empty() && self.running.is_empty() && self.unadopted.is_empty()
    }

    pub(crate) fn unadopted(&self) -> &BTreeSet<SetId> {
        &self.unadopted
    }

    /// Goes on with the copies whose pages are done, and begins further ones.
    pub(crate) fn advance<S: Store>(
        &mut self,
        pages: Vec<Page>,
        replicas: &BTreeMap<SetId, Replica>,
        fetches: &mut Fetches,
        data: &mut Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) -> Result<(), StorageError> {
        let space = (now.free_space)(self.me);
        let has_space = |copy: &Copy| space >= copy.needed_space() || planted(Mutant::FullOwnerCopies);
        let mut next_pages = Vec::new();
        for Page { partition, reach, sources } in pages {
            let copy = self.running.remove(&partition).expect("only a copy fetches pages");
            let copy = Copy { has_compared: true, ..copy };
            match partition {
                Partition::Segment(segment) if copy.purpose == Purpose::Ahead && reach == Reach::End => {
                    self.copied_ahead.insert(segment);
                }
                Partition::Segment(segment) if copy.purpose == Purpose::Recovery && reach == Reach::End => {
                    self.recovered.insert(segment, source::highest_stamp(partition, data, self.page_bytes)?);
                }
                _ if copy.purpose != Purpose::Exact => {}
                _ if reach == Reach::End => {
                    data.note_copied(partition, Reach::End);
                    self.unsynced.insert(partition, outbox.request_sync());
                }
                _ => data.note_copied(partition, reach.clone()),
            }
            if reach != Reach::End && has_space(&copy) {
                next_pages.push((copy, Some(reach), sources));
            } else if reach != Reach::End {
                self.waiting.entry(copy.origin).or_default().push_back(copy);
            }
        }
        let holds_up_move =
            space == FreeSpace::Scarce && self.waiting.keys().any(|[home, current]| home != current);
        if holds_up_move && now.moment >= self.compare_at && !planted(Mutant::ExhaustedOwnerComparesOnce) {
            self.is_outdated = true;
        }
        if std::mem::take(&mut self.is_outdated) {
            self.compare_at = now.moment + self.compare_every;
            let busy = Vec::from_iter(next_pages.iter().map(|(copy, ..)| copy.partition));
            self.find_work(&busy, replicas, data);
        }
        let limit = (MAX_COPIES / self.waiting.len().max(1)).clamp(1, MAX_COPIES_OF_ORIGIN);
        for (origin, waiting) in &mut self.waiting {
            // A lost copy stays lost while either log may bring entries that it has applied before the damage.
            let [own, old] = origin.map(|set| replicas.get(&set).is_some_and(Replica::is_recovering));
            if (own || (old && !planted(Mutant::HealsBeforeOldSet))) && !planted(Mutant::HealsBeforeNewTerm) {
                continue;
            }
            let running = self.running.values().chain(next_pages.iter().map(|(copy, ..)| copy));
            let free = limit.saturating_sub(running.filter(|copy| copy.origin == *origin).count());
            for copy in std::iter::from_fn(|| waiting.pop_front_if(|copy| has_space(copy))).take(free) {
                let after = data.copied(copy.partition).filter(|_| copy.purpose == Purpose::Exact).cloned();
                next_pages.push((copy, after, Sources::default()));
            }
        }
        self.waiting.retain(|_, waiting| !waiting.is_empty());
        for (copy, after, sources) in next_pages {
            let scope = source::next_scope(copy.partition, after, data, self.page_bytes)?;
            let target = match copy.purpose {
                Purpose::Exact => Target::Own(&replicas[&copy.set.id()]),
                purpose => Target::Owners(&copy.set, purpose),
            };
            fetches.begin(target, (copy.partition, scope), sources, data, outbox, now);
            self.running.insert(copy.partition, copy);
        }
        Ok(())
    }

    /// Lists the partitions that need a copy, apart from those that are `busy` or running.
    fn find_work<S: Store>(
        &mut self,
        busy: &[Partition],
        replicas: &BTreeMap<SetId, Replica>,
        data: &Data<S>,
    ) {
        self.waiting.clear();
        self.unadopted.clear();
        let is_incomplete = |partition| data.holding(partition).coverage != Coverage::Complete;
        let mut needed = Vec::new();
        for (id, replica) in replicas.iter().filter(|(id, _)| is_incomplete(Partition::Receipts(**id))) {
            needed.push(Copy::new(Partition::Receipts(*id), &replica.set, [*id; 2], Purpose::Exact));
        }
        let placement = data.placement();
        let is_own = |set: &Set| set.owner(self.me).is_some();
        for segment in placement.layout().segments.all() {
            let partition = Partition::Segment(segment);
            let home = placement.home(segment);
            if is_own(&home.set) && data.holding(partition).since < home.since {
                self.unadopted.insert(home.set.id());
            }
            let will_get = placement.layout().phase == Phase::Dual
                && placement.planned(segment).is_some_and(|planned| is_own(&planned.set))
                && !is_own(&home.set);
            let current = placement.current(segment);
            let origin = [home.set.id(), current.set.id()];
            if will_get && !self.copied_ahead.contains(&segment) {
                needed.push(Copy::new(partition, &home.set, origin, Purpose::Ahead));
            } else if self.recovering.contains(&current.set.id()) && data.awaits_recovery(segment) {
                if !self.recovered.contains_key(&segment) {
                    needed.push(Copy::new(partition, &current.set, [current.set.id(); 2], Purpose::Recovery));
                }
            } else if let Some(set) = data.serving_set(segment).filter(|_| is_incomplete(partition)) {
                let has_compared = data.copied(partition).is_some();
                needed.push(Copy { has_compared, ..Copy::new(partition, set, origin, Purpose::Exact) });
            }
        }
        for copy in needed {
            if !self.running.contains_key(&copy.partition) && !busy.contains(&copy.partition) {
                self.waiting.entry(copy.origin).or_default().push_back(copy);
            }
        }
    }
}
