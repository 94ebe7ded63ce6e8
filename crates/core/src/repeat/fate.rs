//! The fate of a write's earlier attempts, by the notes of the owners that have granted its repeat the lock.
//!
//! A record has taken effect if a quorum has held it, or if it is the base of one that has. Under the lock, no older
//! record can do so any more. So the fate is true if the write under that lock succeeds, and only then.
//!
//! - A record is *certain* if it is the base of the repeat, if a quorum has accepted it from its coordinator, or if it
//!   is the base of a certain one. If such a record has the write's receipt, the write is done.
//! - A *witness* for a stamp is an owner whose notes reach down to it. A record is *possible* unless a majority are
//!   witnesses for it and have never stored it, or it lies between a certain record and its base. So are the bases of
//!   possible ones.
//! - If a majority are witnesses for the write's floor, and each possible record has a label without the receipt, the
//!   write was never done.
//!
//! A majority is one of an owner set that the key has had since the write's epoch. Each quorum since then includes a
//! majority of that set. Both sets of a transition may qualify. If the write has outlasted a whole one, neither does.
//! The quorum of a certain record has a majority of *every* set since the write's epoch, because it may have been
//! written at any of these epochs. Otherwise the repeats of two writes in it could look at different sets, and disagree.
//! An owner that has changed its slot since then is in no such quorum. It has lost its locks, so it may have accepted a
//! record that an earlier repeat has ruled out.

use super::label::Labelled;
use super::notes::Excerpt;
use super::{Window, WriteId};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::Stamp;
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

    /// The position of the layout of this epoch.
    fn since(&self, epoch: Epoch) -> Option<usize> {
        match planted(Mutant::NotesOfNewOwnersTrusted) {
            true => self.0.len().checked_sub(1),
            false => self.0.iter().position(|layout| layout.epoch == epoch),
        }
    }

    /// The owner sets that a segment has had since the layout at a position, and those that it has had all the time.
    fn sets(&self, since: usize, segment: Segment) -> (OwnerSets, OwnerSets) {
        let has = |sets: &OwnerSets, set: &OwnerSet| {
            let is_same = |other: &OwnerSet| {
                set.owners().len() == other.owners().len()
                    && set.owners().iter().all(|id| other.owners().contains(id))
            };
            sets.iter().any(is_same)
        };
        let mut all = self.0[since].owner_sets(segment);
        let mut lasting = all.clone();
        for layout in self.0.range(since + 1..) {
            let then = layout.owner_sets(segment);
            lasting.retain(|set| has(&then, set));
            for set in then {
                if !has(&all, &set) && !planted(Mutant::LaterSetsIgnored) {
                    all.push(set);
                }
            }
        }
        (all, lasting)
    }

    /// Whether a node has had at most one slot for a segment since the layout at a position.
    fn kept_its_slot(&self, since: usize, node: NodeId, segment: Segment) -> bool {
        let mut slots = self.0.range(since..).filter_map(|layout| layout.slot(node, segment));
        slots.next().is_none_or(|first| slots.all(|slot| slot == first))
    }
}

/// What the notes say about one record.
#[derive(Debug, Default)]
struct Known {
    is_labelled: bool,
    base: Option<Version>,
    /// See [`Labelled::lacked_value`].
    lacked_value: bool,
    /// Whether a receipt shows that it differs from its base.
    changes: bool,
    /// The owners that have accepted it with its label, and those that have stored it in any way.
    accepted: Owners,
    stored: Owners,
}

/// What follows from the notes for all writes with the same epoch and witnesses.
struct Findings {
    certain: BTreeSet<Version>,
    possible: BTreeSet<Version>,
    /// Above this stamp, each possible record has a label. `None` if too few owners are witnesses.
    clear_above: Option<Stamp>,
}

/// The notes of the owners that have granted one lock.
#[derive(Debug, Default)]
pub struct Evidence {
    horizons: Vec<(NodeId, Stamp)>,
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
            if let Some(Labelled { base, lacked_value, receipts }) = Labelled::read(label, version) {
                (known.is_labelled, known.base, known.lacked_value) = (true, base, lacked_value);
                known.changes =
                    receipts.iter().any(|(_, effect)| effect.as_ref().is_some_and(Effect::changes));
                known.accepted.push(owner);
                self.receipts.extend(receipts.into_iter().map(|(id, effect)| ((id, version), effect)));
            }
        }
    }

    /// Whether a later write has found that the value of this record had expired.
    pub(crate) fn was_found_expired(&self, version: Version) -> bool {
        let mut same_value = vec![version];
        self.records.range(version..).any(|(next, known)| {
            let follows = known.base.is_some_and(|base| same_value.contains(&base));
            same_value.extend((follows && !known.changes).then_some(next));
            follows && known.lacked_value
        })
    }

    /// Finds the fates of writes whose round has found the record of version `base` under the lock. Thousands may share
    /// a round, so the notes are examined only once for each epoch and set of witnesses.
    pub fn fates<'a>(
        &'a self,
        base: Version,
        history: &'a History,
        segment: Segment,
    ) -> impl FnMut(&Window) -> Fate + 'a {
        let mut known = BTreeMap::new();
        move |window| {
            let witnesses = self.horizons.iter().filter(|(_, horizon)| *horizon <= window.floor);
            let case = (history.since(window.epoch), Owners::from_iter(witnesses.map(|(id, _)| *id)));
            let findings = known.entry(case).or_insert_with_key(|(since, witnesses)| {
                self.examine(
                    base,
                    since.map(|since| history.sets(since, segment)).unwrap_or_default(),
                    witnesses,
                    |id| since.is_some_and(|since| history.kept_its_slot(since, id, segment)),
                )
            });
            self.fate(window, findings)
        }
    }

    fn examine(
        &self,
        base: Version,
        (all, lasting): (OwnerSets, OwnerSets),
        witnesses: &[NodeId],
        kept_its_slot: impl Fn(NodeId) -> bool,
    ) -> Findings {
        let is_majority = |is_such: &dyn Fn(NodeId) -> bool| {
            lasting.iter().any(|set| set.meets(Consistency::Quorum, is_such))
        };
        let such = |is_such: &dyn Fn(Version, &Known) -> bool| {
            Vec::from_iter(self.records.iter().filter(|(at, known)| is_such(**at, known)).map(|(at, _)| *at))
        };

        let mut certain = such(&|_, known| {
            let has_accepted = |id| known.accepted.contains(&id) && kept_its_slot(id);
            let is_quorum =
                all_meet(&all, Consistency::Quorum, has_accepted) || planted(Mutant::OneSetMakesCertain);
            (is_quorum && is_majority(&has_accepted)) || planted(Mutant::AnyReceiptCounts)
        });
        certain.push(base);
        let certain = self.with_bases(certain);

        let is_skipped = |version: Version| {
            let next = certain.range(version.just_after()..).next();
            next.and_then(|next| self.base_of(next)).is_some_and(|base| base < version)
                || planted(Mutant::OverwrittenMeansNever)
        };
        let mut possible = such(&|version, known| {
            let lacks_it = |id| {
                let would_know = self.has_notes_at(id, version) || planted(Mutant::SilentOwnersHoldNothing);
                would_know && !known.stored.contains(&id)
            };
            !is_majority(&lacks_it) && !is_skipped(version)
        });
        possible.extend(&certain);
        let possible = self.with_bases(possible);

        let is_unlabelled = |version: &&Version| {
            self.records.get(version).is_none_or(|known| !known.is_labelled)
                && !planted(Mutant::UnlabelledIsHarmless)
        };
        let newest_unlabelled = possible.iter().rfind(is_unlabelled).map_or(0, |version| version.hlc);
        let is_witness = |id| witnesses.contains(&id);
        Findings { certain, possible, clear_above: is_majority(&is_witness).then_some(newest_unlabelled) }
    }

    fn fate(&self, window: &Window, findings: &Findings) -> Fate {
        let after_floor = self.receipts.range((window.id, Version { hlc: window.floor, node: u64::MAX })..);
        let receipts = after_floor.take_while(|((id, _), _)| *id == window.id);
        // A write has two receipts if its expiry was written again.
        let among = |records: &BTreeSet<Version>| {
            receipts.clone().filter(|((_, version), _)| records.contains(version)).last()
        };
        match (among(&findings.certain), among(&findings.possible)) {
            (Some((_, Some(effect))), _) => Fate::Done(effect.clone()),
            (_, None) if findings.clear_above.is_some_and(|stamp| stamp <= window.floor) => Fate::Never,
            _ => Fate::Unknown,
        }
    }

    /// Whether an owner is a witness for a record. One that has just started is, if the record is newer than its start.
    fn has_notes_at(&self, owner: NodeId, version: Version) -> bool {
        self.horizons.iter().any(|(id, horizon)| *id == owner && *horizon < version.hlc)
    }

    fn base_of(&self, version: &Version) -> Option<Version> {
        self.records.get(version)?.base
    }

    /// These records, their bases, and theirs in turn.
    fn with_bases(&self, mut open: Vec<Version>) -> BTreeSet<Version> {
        let mut all = BTreeSet::new();
        while let Some(version) = open.pop() {
            if all.insert(version) && !planted(Mutant::BasesNotFollowed) {
                open.extend(self.base_of(&version));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests;
