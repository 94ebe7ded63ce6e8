//! Leftovers: what a joining node has copied in an earlier attempt, which the ring has aborted.
//!
//! The next Dual layout gives the node new slots, because it can't trust the old ones. Keys may have been deleted
//! since, and their tombstones collected. So the node first compares the keys and versions in the old slots with those
//! of an owner, and drops each record that this owner doesn't have. No collection can follow while the ring is in the
//! Dual.
//!
//! Then the node proposes the same Dual [with its old slots](Layout::with_slots). That is like an abort and another
//! attempt: it gathers all segments again, but the owners send only the records that it lacks.

use super::engine::{Dead, Engine};
use super::{Refusal, Replica};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::request::question::{Answer, Ask, Direction, Question, ScanPage, Stretch};
use crate::ring::layout::{Layout, Phase, Standing};
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Slot, Token};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, PoisonError};

/// The comparison of a node's leftovers in one Dual layout.
#[derive(Debug)]
pub struct Leftovers {
    layout: Arc<Layout>,
    /// The epoch of the attempt whose slots it keeps, if any of them are of use.
    acquired: Option<Epoch>,
    /// A stack of the slots to drop.
    useless: Vec<Slot>,
    /// A stack of the slots to compare. The one on top is in progress.
    left: Vec<Slot>,
    /// The last key that was compared in that slot; empty = none.
    after: Bytes,
    /// The questions without an answer so far. After each one, another owner is asked.
    failures: usize,
    page_bytes: usize,
}

/// What follows a [step](Replica::compare_leftovers).
#[derive(Debug)]
pub enum NextStep {
    /// Another step, without an answer.
    Again,
    /// Another step, with the answer of this owner.
    Ask(NodeId, Question),
    /// The node [needs a layout](Replica::needs_layout) with the old slots, and waits for it.
    Resume,
    /// None of the leftovers were of use. The node gathers its segments at this layout.
    Gather,
}

impl Leftovers {
    /// The next page of a slot.
    fn stretch(&self, slot: Slot) -> Stretch {
        let (prefix, after, max_bytes) = (Bytes::new(), self.after.clone(), self.page_bytes);
        Stretch {
            segment: slot.segment,
            prefix,
            after,
            direction: Direction::Forward,
            keys_only: true,
            max_bytes,
        }
    }

    fn ask(&self, slot: Slot, down: &BTreeSet<NodeId>) -> NextStep {
        let mut owners: Vec<NodeId> = self.layout.current_owners(slot.segment).collect();
        let turn = self.failures % owners.len();
        owners.rotate_left(turn);
        owners.sort_by_key(|id| down.contains(id));
        let (epoch, ask) = (self.layout.epoch, Ask::Page(self.stretch(slot)));
        NextStep::Ask(owners[0], Question::new(epoch, Bytes::new(), ask))
    }
}

impl<E: Engine> Replica<E> {
    /// The leftovers of this node, if it is joining and has any. It will compare them in pages of this size.
    pub fn leftovers(&self, page_bytes: usize) -> Option<Leftovers> {
        let layout = self.layout();
        layout
            .member(self.me)
            .filter(|it| it.standing == Standing::Joining && layout.phase == Phase::Dual)?;
        let current = layout.slots(self.me).first()?.acquired;
        let mut slots = self.engine.estimates();
        slots.retain(|(slot, _)| slot.acquired < current);
        let is_needed = |slot: &Slot| layout.slot(self.me, slot.segment).is_some();
        let mut bytes = BTreeMap::<Epoch, u64>::new();
        for (slot, stats) in slots.iter().filter(|(slot, _)| is_needed(slot)) {
            *bytes.entry(slot.acquired).or_default() += stats.bytes;
        }
        let acquired = bytes.into_iter().max_by_key(|(_, bytes)| *bytes).map(|(acquired, _)| acquired);
        let slots = slots.into_iter().map(|(slot, _)| slot);
        let (left, useless): (Vec<_>, Vec<_>) =
            slots.partition(|slot| is_needed(slot) && Some(slot.acquired) == acquired);
        let (is_any, after) = (!left.is_empty() || !useless.is_empty(), Bytes::new());
        is_any.then_some(Leftovers { layout, acquired, useless, left, after, failures: 0, page_bytes })
    }

    /// Compares one page, or drops one slot. `answer` is for the question of the last step. Owners that are `down` are
    /// asked last. Fails if another layout is installed.
    pub fn compare_leftovers(
        &self,
        leftovers: &mut Leftovers,
        answer: Option<Answer>,
        down: &BTreeSet<NodeId>,
    ) -> Result<NextStep, Refusal> {
        // The next layout may give this node these slots.
        let (_guard, layout) = self.guard();
        Self::at_epoch(&layout, leftovers.layout.epoch)?;
        match (answer, leftovers.left.last()) {
            (Some(Answer::Page(page)), Some(&slot)) if page.is_of(&leftovers.stretch(slot)) => {
                self.compare_page(leftovers, slot, &page)?;
            }
            (Some(_), _) => leftovers.failures += 1,
            (None, _) => {}
        }
        if let Some(slot) = leftovers.useless.pop() {
            self.engine.drop_slot(slot)?;
            return Ok(NextStep::Again);
        }
        if let Some(slot) = leftovers.left.last() {
            return Ok(leftovers.ask(*slot, down));
        }
        let Some(acquired) = leftovers.acquired else { return Ok(NextStep::Gather) };
        if !planted(Mutant::LeftoversUnsynced) {
            self.sync()?;
        }
        *self.kept.lock().unwrap_or_else(PoisonError::into_inner) = Some((layout.epoch, acquired));
        Ok(NextStep::Resume)
    }

    /// Drops the records that an owner doesn't have, as far as both its page and one of this node reach.
    fn compare_page(&self, leftovers: &mut Leftovers, slot: Slot, theirs: &ScanPage) -> Result<(), Refusal> {
        let mut own = self.engine.outline(slot, Bound::Excluded(&leftovers.after), leftovers.page_bytes)?;
        let Some((own_end, _)) = own.last() else {
            (_, leftovers.after) = (leftovers.left.pop(), Bytes::new());
            return Ok(());
        };
        let their_end = theirs.records.last().filter(|_| !theirs.last).map(|(key, _)| key);
        leftovers.after = their_end.map_or(own_end, |end| end.min(own_end)).clone();
        let is_held = |key: &Bytes, record: &Record| {
            let at = theirs.records.binary_search_by(|(other, _)| other.cmp(key));
            at.is_ok_and(|at| theirs.records[at].1.version == record.version)
                || planted(Mutant::LeftoversTrusted)
        };
        // An owner may have a good copy of a lost value by now.
        own.retain(|(key, record)| *key <= leftovers.after && (record.is_lost() || !is_held(key, record)));
        // An engine removes no locked record by itself.
        if own.iter().any(|(_, record)| record.is_locked()) && !planted(Mutant::LockedLeftoverKept) {
            leftovers.useless.extend(leftovers.left.pop());
            leftovers.after = Bytes::new();
            return Ok(());
        }
        let dead = |(key, record): (Bytes, Record)| Dead {
            slot,
            token: Token::of(&key),
            key,
            version: record.version,
        };
        Ok(self.engine.forget(&Vec::from_iter(own.into_iter().map(dead)))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutants::plant;
    use crate::record::Version;
    use crate::record::clock::Clock;
    use crate::replica::SnapshotPage;
    use crate::replica::change_log::ChangeLog;
    use crate::replica::engine::simulated::SimulatedEngine;
    use crate::ring::token::Segment;
    use crate::testing::{member, ring_of};
    use crate::watch::hint::{Extent, Poll, Scope};
    use std::collections::BTreeSet;

    const JOINER: NodeId = NodeId(2);

    fn value(hlc: u64) -> Record {
        Record::value(Version { hlc, node: 1 }, "v")
    }

    fn replica(id: NodeId, layout: &Layout, records: &[(&'static str, Record)]) -> Replica<SimulatedEngine> {
        let replica =
            Replica::new(id, SimulatedEngine::new(), Arc::new(layout.clone()), Clock::resume(0)).unwrap();
        let records = records.iter().map(|(key, record)| (Bytes::from(*key), record.clone())).collect();
        let page = SnapshotPage { records, next: None, clock: 0 };
        replica.absorb(layout.epoch, layout.slots(id)[0], page).unwrap();
        replica.sync().unwrap();
        replica
    }

    /// A node has copied these records, and its join is aborted. Returns it with its next layout, once it has compared
    /// them with those that the owner has then.
    fn compared(
        copied: &[(&'static str, Record)],
        owned: &[(&'static str, Record)],
        page_bytes: usize,
    ) -> (Replica<SimulatedEngine>, Arc<Layout>) {
        let join = |ring: &Layout| ring.dual(&[member(2)], &BTreeSet::new()).unwrap();
        let first = join(&ring_of(1, 2, 1));
        let (joiner, second) = (replica(JOINER, &first, copied), join(&first.aborted().collecting()));
        joiner.install(Arc::new(first.aborted()));
        joiner.tidy(&first.aborted()).unwrap();
        joiner.install(Arc::new(second.clone()));
        let (owner, mut leftovers) =
            (replica(NodeId(1), &second, owned), joiner.leftovers(page_bytes).unwrap());
        let mut answer = Some(Answer::Silence);
        loop {
            assert_eq!(joiner.needs_layout(), None);
            answer = match joiner.compare_leftovers(&mut leftovers, answer, &BTreeSet::new()).unwrap() {
                NextStep::Again => None,
                NextStep::Ask(_, question) => owner.handle(&[question]).unwrap().pop().map(Answer::from),
                NextStep::Resume | NextStep::Gather => break,
            };
        }
        let next = joiner.needs_layout().unwrap().1.apply(&second, &BTreeSet::new()).unwrap();
        (joiner, Arc::new(next))
    }

    /// The keys that the node has at its next layout, after a crash.
    fn kept(
        copied: &[(&'static str, Record)],
        owned: &[(&'static str, Record)],
        page_bytes: usize,
    ) -> Vec<Bytes> {
        let (joiner, next) = compared(copied, owned, page_bytes);
        joiner.engine().crash(0).unwrap();
        joiner.install(next.clone());
        assert!(joiner.leftovers(page_bytes).is_none() && joiner.needs_layout().is_none());
        let page = joiner.snapshot(next.epoch, Segment(0), None, usize::MAX).unwrap();
        page.records.into_iter().map(|(key, _)| key).collect()
    }

    #[test]
    fn a_node_keeps_only_the_records_that_an_owner_still_has() {
        let copied = ["a", "c", "d", "e", "g"].map(|key| (key, value(1)));
        let owned = [("b", value(1)), ("c", value(1)), ("d", value(2)), ("e", value(1)), ("f", value(1))];
        for page_bytes in [0, 120, 1000] {
            assert_eq!(kept(&copied, &owned, page_bytes), ["c", "e"], "{page_bytes}");
        }
        assert!(kept(&[("b", value(1).lost())], &owned, 0).is_empty());
        plant(Some(Mutant::LeftoversUnsynced));
        assert_eq!(kept(&copied, &owned, 0).len(), 5, "this test would not notice the mistake");
    }

    #[test]
    fn a_locked_record_that_no_owner_has_costs_its_segment() {
        let copied = [("a", value(1)), ("b", value(1).with_lock(Some(value(2).version)))];
        assert_eq!(kept(&copied, &[("b", value(1))], 0), ["b"]);
        assert!(kept(&copied, &[("a", value(1))], 0).is_empty());
        plant(Some(Mutant::LockedLeftoverKept));
        assert_eq!(
            kept(&copied, &[("a", value(1))], 0),
            ["a", "b"],
            "this test would not notice the mistake"
        );
    }

    #[test]
    fn a_watch_lists_the_records_that_a_node_has_kept() {
        let (joiner, next) = compared(&[("a", value(1))], &[("a", value(1))], 0);
        *joiner.change_log() = Some(ChangeLog::new(1, 1000));
        let poll = |from| {
            let poll = Poll { scope: Scope::Prefix("".into()), from, list_after: None, waits: false };
            joiner.hints(&poll, 1000).unwrap().unwrap()
        };
        let before = poll(None).next;
        joiner.install(next);
        assert_eq!(poll(Some(before)).extent, Extent::Gap);
    }
}
