//! One step of a scan, as its coordinator drives it: answers and ticks go in, requests to replicas and a page come out.
//!
//! A scan reads a segment in key order, one *stretch* after the other. For each stretch, the coordinator gets a page
//! from as many owners of each owner set as the consistency needs, all at the same epoch. (At ONE, the read set is
//! enough, because new owners may still be empty.) It merges the pages and keeps the newest record of each key.
//!
//! Pages may end at different keys. Only the range that all of them cover is returned, and the next stretch starts
//! after it. So a scan returns each key once, and misses none that a quorum holds. If a value is
//! [lost](Record::lost), the coordinator also asks the other owners, which may have a good copy.
//!
//! The newest record of a key may be on a minority only, and come from an attempt that fails. So if the pages differ,
//! the coordinator asks the other owners as well. It [names](Scan::unconfirmed) the records that no quorum of the read
//! set has even then, and their keys are read like any other.
//!
//! An acknowledged write may be only in the tails of the [logs](crate::log). So an owner also shows its uncommitted
//! records, each [locked](Record::is_locked). Unless another owner has a newer one, their keys are unconfirmed, too. A
//! committed record still needs a quorum, because another owner may have forgotten its tombstone since. [`sources`]
//! says whom the scan asks.
//!
//! Writes that were acknowledged before the scan are always included. The read set alone would be enough for that, if
//! there were no forced removals. The members that a forced removal drops may still have a majority and continue up to
//! a ReadNew. Reads fail there, because they need owners that have moved to the other ring. Scans have to fail there
//! too, and they do because they ask a quorum of each owner set.

mod answers;

use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::request::question::{Answer, Direction, ScanPage, Stretch};
use crate::request::quorum::{Consistency, Owners};
use crate::request::{HEDGE, sources};
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::Epoch;
use answers::{Of, Owner, OwnerAnswers, Whom};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Once the pages differ, the other owners have this long to answer, beyond a round trip. A healthy one needs far less.
const LAST_ANSWERS: Duration = Duration::from_millis(100);

/// What the driver has to do for a scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Ask this owner for its page of the stretch, at this epoch.
    Ask(NodeId, Epoch),
    /// Fetch a layout of at least this epoch from this node, install it, and pass it to [`Scan::installed`].
    Fetch(NodeId, Epoch),
}

/// The conditions of a scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Terms {
    /// How many owners must answer.
    pub consistency: Consistency,
    /// Whether one owner is enough if no quorum is up or answers in time.
    pub fallback_to_one: bool,
    /// When the scan times out.
    pub deadline: Moment,
    /// From this moment on one owner is enough, if `fallback_to_one`. The scan then no longer waits for silent owners
    /// that may have a good copy of a lost value.
    pub patience: Moment,
    /// How long this node needs to hear from a quorum; zero unless the links are slow.
    pub round_trip: Duration,
}

impl Terms {
    /// The terms of a scan that starts `now`. The fallback applies after half of the time until the deadline.
    pub fn new(consistency: Consistency, fallback_to_one: bool, now: Moment, deadline: Moment) -> Self {
        let patience = now + deadline.saturating_sub(now) / 2;
        Terms { consistency, fallback_to_one, deadline, patience, round_trip: Duration::ZERO }
    }

    /// The consistency for which enough owners are up: the requested one, or `One` if these terms allow it.
    fn achievable(&self, are_enough_up: impl Fn(Consistency) -> bool) -> Option<Consistency> {
        if are_enough_up(self.consistency) {
            Some(self.consistency)
        } else {
            (self.fallback_to_one && are_enough_up(Consistency::One)).then_some(Consistency::One)
        }
    }
}

/// How a step of a scan has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It has read this page, at the requested consistency or at `One` after a fallback.
    Done(ScanPage, Consistency),
    /// Too few owners are up.
    Unavailable,
    /// The deadline has passed.
    TimedOut,
    /// An owner has a page of this size, which exceeds the allowance.
    OverAllowance(u32),
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Scan {
    me: NodeId,
    stretch: Stretch,
    /// Whether only this node's own copy is scanned.
    local: bool,
    terms: Terms,
    consistency: Consistency,
    pages: OwnerAnswers,
    /// When the pages were first found to differ.
    differ_since: Option<Moment>,
    unconfirmed: Vec<usize>,
    outcome: Option<Outcome>,
}

impl Scan {
    /// Starts to read a stretch. The outcome is set at once if too few owners are up.
    pub fn start(
        me: NodeId,
        layout: Arc<Layout>,
        stretch: Stretch,
        terms: Terms,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) -> Self {
        let mut scan = Scan::new(me, layout, stretch, terms);
        scan.pages.list(scan.stretch.segment, quorum_owners(scan.pages.layout()), now);
        scan.pages.observe(liveness);
        let are_enough_up =
            |consistency| scan.pages.has(consistency, Of::read_at(consistency), Owner::may_answer);
        let Some(consistency) = terms.achievable(are_enough_up) else {
            scan.outcome = Some(Outcome::Unavailable);
            return scan;
        };
        scan.consistency = consistency;
        let layout = scan.pages.layout().clone();
        scan.begin(layout, now, liveness, out);
        scan
    }

    /// Reads a stretch of this node's own copy, which may be stale. The page is empty if the node is no owner.
    pub fn local(
        me: NodeId,
        layout: Arc<Layout>,
        stretch: Stretch,
        terms: Terms,
        now: Moment,
        out: &mut Vec<Action>,
    ) -> Self {
        let mut scan = Scan::new(me, layout.clone(), stretch, terms);
        (scan.local, scan.consistency) = (true, Consistency::One);
        scan.begin(layout, now, &|_| Liveness::Up, out);
        scan
    }

    fn new(me: NodeId, layout: Arc<Layout>, stretch: Stretch, terms: Terms) -> Self {
        let pages = OwnerAnswers::new(layout);
        let (local, consistency, outcome) = (false, terms.consistency, None);
        Scan {
            me,
            stretch,
            local,
            terms,
            consistency,
            pages,
            differ_since: None,
            unconfirmed: Vec::new(),
            outcome,
        }
    }

    /// The outcome; `None` while the scan is in progress. The page includes deleted and expired records, so that the
    /// next stretch can start after its last key. An empty page means the end of the segment.
    pub fn outcome(&self) -> Option<&Outcome> {
        self.outcome.as_ref()
    }

    /// The positions of the records in that page that may never take effect, in order.
    pub fn unconfirmed(&self) -> &[usize] {
        &self.unconfirmed
    }

    /// What it reads.
    pub fn stretch(&self) -> &Stretch {
        &self.stretch
    }

    /// The epoch at which owners are being asked.
    pub fn epoch(&self) -> Epoch {
        self.pages.epoch()
    }

    /// The owners that it has asked, and that have not answered.
    pub fn awaited(&self) -> Owners {
        self.pages.awaited()
    }

    /// Takes an owner's answer to a question of this epoch.
    pub fn answered(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        answer: Answer,
        now: Moment,
        out: &mut Vec<Action>,
    ) {
        match answer {
            _ if self.outcome.is_some() => return,
            Answer::Stale(newer) => {
                return out.extend((newer > self.epoch()).then_some(Action::Fetch(from, newer)));
            }
            _ if epoch != self.epoch() => return,
            Answer::Page(page) if page.is_of(&self.stretch) => self.pages.set(from, page),
            Answer::OverAllowance(size) => self.outcome = Some(Outcome::OverAllowance(size)),
            _ if self.pages.of(from).is_none() => self.pages.no_answer(from, now),
            _ => {}
        }
        self.tick(now, out);
    }

    /// Takes a layout that this node has installed.
    pub fn installed(
        &mut self,
        layout: Arc<Layout>,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) {
        if self.outcome.is_none() && layout.epoch > self.epoch() {
            self.begin(layout, now, liveness, out);
        }
    }

    /// Asks the owners that are due, and checks the deadline. To be called regularly.
    pub fn tick(&mut self, now: Moment, out: &mut Vec<Action>) {
        self.conclude(now);
        if self.outcome.is_none() {
            self.pages.due(now).into_iter().for_each(|id| self.pages.ask(id, out));
        }
    }

    /// Asks just enough owners of each set.
    fn begin(
        &mut self,
        layout: Arc<Layout>,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) {
        let whom = match self.consistency {
            _ if self.local => Whom::Only(self.me),
            Consistency::One => Whom::Readers,
            Consistency::Quorum | Consistency::All => quorum_owners(&layout),
        };
        let hedge_at = now + HEDGE + 2 * self.terms.round_trip;
        self.pages.begin_again(layout, self.stretch.segment, whom, hedge_at);
        self.pages.observe(liveness);
        for id in self.pages.enough(self.consistency, Of::EachSet, self.me) {
            if self.pages.of(id).is_none() {
                self.pages.ask(id, out);
            }
        }
        self.conclude(now);
    }

    fn conclude(&mut self, now: Moment) {
        if self.outcome.is_some() {
            return;
        }
        let need = if planted(Mutant::PageOfOne) { Consistency::One } else { self.consistency };
        let one = || self.pages.has(Consistency::One, Of::ReadSet, Owner::has_answered);
        let fallback = self.terms.fallback_to_one && now >= self.terms.patience && one();
        if self.pages.has(need, Of::EachSet, Owner::has_answered) {
            let page = self.merged();
            let may_get_more = self.pages.missing().any(Owner::may_answer) && now < self.terms.patience;
            if may_get_more && page.records.iter().any(|(_, record)| record.is_lost()) {
                return self.pages.widen(now);
            }
            self.unconfirmed = self.find_unconfirmed(&page);
            if !self.unconfirmed.is_empty() && self.awaits_others(now) {
                return self.pages.widen(now);
            }
            self.outcome = Some(Outcome::Done(self.without_locks(page), self.consistency));
        } else if fallback {
            self.outcome = Some(Outcome::Done(self.without_locks(self.merged()), Consistency::One));
        } else if now >= self.terms.deadline {
            self.outcome = Some(Outcome::TimedOut);
        }
    }

    /// Whether to wait for the pages of more owners. One of those costs far less than a read of each key that an owner
    /// has missed.
    fn awaits_others(&mut self, now: Moment) -> bool {
        let since = *self.differ_since.get_or_insert(now);
        let until = self.terms.patience.min(since + LAST_ANSWERS + self.terms.round_trip);
        now < until && self.pages.missing().any(|owner| owner.is_up() && owner.answers_reads())
    }

    /// The positions of the records of the merged page that no quorum has.
    fn find_unconfirmed(&self, merged: &ScanPage) -> Vec<usize> {
        if self.consistency == Consistency::One {
            return Vec::new();
        }
        if self.do_pages_agree() && !merged.records.iter().any(|(_, record)| record.is_locked()) {
            return Vec::new();
        }
        if planted(Mutant::UnconfirmedRecordListed) {
            return Vec::new();
        }
        let direction = self.stretch.direction;
        let is_unconfirmed = |(key, newest): &(Bytes, Record)| {
            if newest.is_locked() {
                return true;
            }
            // If no owner has a value, it doesn't matter which of their tombstones counts.
            let mut copies = self.pages.all().filter_map(|page| page.find(key, direction));
            if newest.is_lost() || copies.all(|copy| copy.value.is_none()) {
                return false;
            }
            let has_newest = |owner: &Owner| {
                let copy = owner.answer().and_then(|page| page.find(key, direction));
                copy.is_some_and(|copy| copy.version == newest.version)
            };
            !self.pages.has(Consistency::Quorum, Of::ReadSet, has_newest)
        };
        (0..merged.records.len()).filter(|at| is_unconfirmed(&merged.records[*at])).collect()
    }

    /// Removes the locks from the merged page.
    fn without_locks(&self, mut page: ScanPage) -> ScanPage {
        for (at, (_, record)) in page.records.iter_mut().enumerate() {
            let Some(version) = record.promised.take() else { continue };
            if planted(Mutant::UncommittedIntentShown) {
                continue;
            }
            // The caller would look up the decision instead of reading the key. But the intent's old record may be
            // uncommitted, too.
            if record.is_intent() && self.unconfirmed.binary_search(&at).is_ok() {
                *record = Record::tombstone(version);
            }
        }
        page
    }

    /// Whether all pages have the same versions of the same keys, as they mostly do.
    fn do_pages_agree(&self) -> bool {
        let mut pages = self.pages.all();
        let Some(first) = pages.next() else { return true };
        pages.all(|page| page.versions().eq(first.versions()))
    }

    fn merged(&self) -> ScanPage {
        ScanPage::merge(self.pages.all().cloned().collect(), self.stretch.direction)
    }
}

/// The owners that a scan at QUORUM or ALL may ask.
fn quorum_owners(layout: &Layout) -> Whom {
    if sources::are_current_owners(layout) { Whom::Readers } else { Whom::Everyone }
}

impl ScanPage {
    fn versions(&self) -> impl Iterator<Item = (&Bytes, Version)> {
        self.records.iter().map(|(key, record)| (key, record.version))
    }

    fn find(&self, key: &[u8], direction: Direction) -> Option<&Record> {
        let at = self.records.binary_search_by(|(other, _)| direction.compare(other, key)).ok()?;
        Some(&self.records[at].1)
    }

    /// The newest record of each key, in the range that all these pages of one stretch cover.
    pub(crate) fn merge(mut pages: Vec<ScanPage>, direction: Direction) -> ScanPage {
        if pages.len() == 1 {
            return pages.remove(0);
        }
        let ends = pages.iter().filter(|page| !page.last && !planted(Mutant::ShortPagesTrusted));
        let ends = ends.filter_map(|page| page.records.last()).map(|(key, _)| key.clone());
        let (end, last) = (ends.min_by(|a, b| direction.compare(a, b)), pages.iter().all(|page| page.last));
        let is_covered = |key: &Bytes| end.as_ref().is_none_or(|end| direction.compare(key, end).is_le());
        let mut newest: BTreeMap<Bytes, Record> = BTreeMap::new();
        for (key, record) in pages.into_iter().flat_map(|page| page.records).filter(|it| is_covered(&it.0)) {
            let merged = match newest.remove(&key) {
                Some(other) => other.merge(record),
                None => record,
            };
            newest.insert(key, merged);
        }
        let records = match direction {
            Direction::Forward => newest.into_iter().collect(),
            Direction::Backward => newest.into_iter().rev().collect(),
        };
        ScanPage { records, last }
    }
}

#[cfg(test)]
mod tests;
