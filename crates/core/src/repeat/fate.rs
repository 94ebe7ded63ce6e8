//! The fate of a write's earlier attempts, by the notes of the owners that have granted its repeat the lock.
//!
//! A record has taken effect if a quorum has held it, or if it is the base of one that has. Under the lock, no older
//! record can do so any more. So the fate is true if the write under that lock succeeds, and only then.
//!
//! - A record is *certain* if it is the base of the repeat, if a quorum of the write's epoch has accepted it from its
//!   coordinator, or if it is the base of a certain one. If such a record has the write's receipt, the write is done.
//! - A *witness* is an owner whose notes reach down to the write's floor. A record is *possible* unless a majority of
//!   witnesses has never stored it, or it lies between a certain record and its base. So are the bases of possible ones.
//! - If a majority are witnesses, and each possible record has a label without the receipt, the write was never done.
//!
//! A majority is one of an owner set that the key has had since the write's epoch. Each quorum since then includes a
//! majority of that set. Both sets of a transition may qualify. If the write has outlasted a whole one, neither does.
//! A certain record needs both, or two repeats could look at different sets and disagree.

use super::label::Labelled;
use super::notes::Excerpt;
use super::{Window, WriteId};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::request::judge::Effect;
use crate::request::quorum::{Consistency, OwnerSet, OwnerSets, Owners, all_meet};
use crate::ring::layout::Layout;
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Segment};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// How many layouts a coordinator keeps: those of a transition and a collection, and one before them.
const LAYOUTS: usize = 6;

/// What came of the earlier attempts of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fate {
    /// One has taken effect, with this result.
    Done(Effect),
    /// None has, and none will.
    Never,
    /// The notes don't tell, or don't have the result.
    Unknown,
}

/// The last layouts that a node has installed, without a gap.
#[derive(Clone, Debug)]
pub struct History(VecDeque<Arc<Layout>>);

impl History {
    /// The history of a node that starts with this layout.
    pub fn new(layout: Arc<Layout>) -> Self {
        History([layout].into())
    }

    /// The node has installed another layout.
    pub fn add(&mut self, layout: Arc<Layout>) {
        if self.0.back().is_some_and(|last| (last.ring, last.epoch + 1) != (layout.ring, layout.epoch)) {
            self.0.clear();
        }
        self.0.drain(..self.0.len().saturating_sub(LAYOUTS - 1));
        self.0.push_back(layout);
    }

    /// The owner sets of a segment at an epoch, and those of them that it has had ever since.
    fn sets_since(&self, segment: Segment, since: Epoch) -> (OwnerSets, OwnerSets) {
        let first = match planted(Mutant::NotesOfNewOwnersTrusted) {
            true => self.0.back(),
            false => self.0.iter().find(|layout| layout.epoch == since),
        };
        let Some(first) = first else { return Default::default() };
        let is_same = |one: &OwnerSet, other: &OwnerSet| {
            one.owners().len() == other.owners().len()
                && one.owners().iter().all(|id| other.owners().contains(id))
        };
        let mut lasting = first.owner_sets(segment);
        for layout in self.0.iter().filter(|layout| layout.epoch > first.epoch) {
            let then = layout.owner_sets(segment);
            lasting.retain(|set| then.iter().any(|other| is_same(set, other)));
        }
        (first.owner_sets(segment), lasting)
    }
}

/// What the notes say about one record.
#[derive(Debug, Default)]
struct Known {
    is_labelled: bool,
    base: Option<Version>,
    /// The owners that have accepted it with its label, and those that have stored it in any way.
    accepted: Owners,
    stored: Owners,
}

/// The notes of the owners that have granted one lock.
#[derive(Debug, Default)]
pub struct Evidence {
    horizons: Vec<(NodeId, u64)>,
    records: BTreeMap<Version, Known>,
    receipts: BTreeMap<(WriteId, Version), Option<Effect>>,
}

impl Evidence {
    /// Adds the notes of an owner.
    pub fn add(&mut self, owner: NodeId, Excerpt { horizon, notes }: Excerpt) {
        self.horizons.push((owner, horizon));
        for (version, label) in notes {
            let known = self.records.entry(version).or_default();
            known.stored.push(owner);
            if let Some(Labelled { base, receipts }) = Labelled::read(label, version) {
                (known.is_labelled, known.base) = (true, base);
                known.accepted.push(owner);
                self.receipts.extend(receipts.into_iter().map(|(id, effect)| ((id, version), effect)));
            }
        }
    }

    /// The fate of a write, if its repeat has found the record of version `base` under the lock.
    pub fn fate(&self, window: &Window, base: Version, history: &History, segment: Segment) -> Fate {
        let (first, lasting) = history.sets_since(segment, window.epoch);
        let is_majority = |is_such: &dyn Fn(NodeId) -> bool| {
            lasting.iter().any(|set| set.meets(Consistency::Quorum, is_such))
        };
        let such = |is_such: &dyn Fn(Version, &Known) -> bool| {
            Vec::from_iter(self.records.iter().filter(|(at, known)| is_such(**at, known)).map(|(at, _)| *at))
        };
        let receipt = |version: &Version| self.receipts.get(&(window.id, *version));

        let mut certain = such(&|_, known| {
            let has_accepted = |id| known.accepted.contains(&id);
            let is_quorum =
                all_meet(&first, Consistency::Quorum, has_accepted) || planted(Mutant::OneSetMakesCertain);
            (is_quorum && is_majority(&has_accepted)) || planted(Mutant::AnyReceiptCounts)
        });
        certain.push(base);
        let certain = self.with_bases(certain, window);
        if let Some(effect) = certain.iter().find_map(receipt) {
            return effect.clone().map_or(Fate::Unknown, Fate::Done);
        }

        let is_witness = |id| self.horizons.iter().any(|(of, horizon)| *of == id && *horizon <= window.floor);
        let is_skipped = |version: Version| {
            let next = certain.range(version.just_after()..).next();
            next.and_then(|next| self.base_of(next)).is_some_and(|base| base < version)
                || planted(Mutant::OverwrittenMeansNever)
        };
        let mut possible = such(&|version, known| {
            let lacks_it = |id| {
                (is_witness(id) || planted(Mutant::SilentOwnersHoldNothing)) && !known.stored.contains(&id)
            };
            !is_majority(&lacks_it) && !is_skipped(version)
        });
        possible.extend(&certain);
        let is_of_others = |version: &Version| {
            let is_labelled = self.records.get(version).is_some_and(|known| known.is_labelled);
            (is_labelled || planted(Mutant::UnlabelledIsHarmless)) && receipt(version).is_none()
        };
        match is_majority(&is_witness) && self.with_bases(possible, window).iter().all(is_of_others) {
            true => Fate::Never,
            false => Fate::Unknown,
        }
    }

    fn base_of(&self, version: &Version) -> Option<Version> {
        self.records.get(version)?.base
    }

    /// These records, their bases, and theirs in turn, as far as they are above the floor.
    fn with_bases(&self, mut open: Vec<Version>, window: &Window) -> BTreeSet<Version> {
        let mut all = BTreeSet::new();
        while let Some(version) = open.pop() {
            if version.hlc > window.floor && all.insert(version) && !planted(Mutant::BasesNotFollowed) {
                open.extend(self.base_of(&version));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests;
