//! Scans: a node reads the segment of a key or merges all segments in key order, one stretch after the other, and the
//! checker verifies the result. In some runs, scans have a prefix and begin with a survey.

use crate::client::{Command, Reply};
use crate::coordinator::{Caller, Outcome};
use crate::counts::Kind;
use crate::env::{Env, Event, MS, Packet, Timer, index_of};
use crate::faults::Plan;
use crate::node::Process;
use bytes::Bytes;
use check::rng::Rng;
use std::collections::BTreeMap;
use std::ops::Bound;
use thrifty_core::coordinator::{Operation, Request, Scanning};
use thrifty_core::record::{Record, Version};
use thrifty_core::replica::engine::Engine;
use thrifty_core::request::ordered::{Merge, Order};
use thrifty_core::request::question::{Direction, ScanPage, Stretch};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::request::survey::Survey;
use thrifty_core::ring::node::{Moment, NodeId};
use thrifty_core::ring::segment_set::SegmentSet;
use thrifty_core::ring::token::Epoch;

/// A key that is scanned: its index, its account when the scan began, and the oldest version that the scan may return.
type Expected = (usize, usize, Version);

/// A running scan.
pub(crate) struct Scan {
    command: Command,
    deadline: Moment,
    /// The stretch that is being read.
    stretch: Stretch,
    ordered: Option<Ordered>,
    expected: Vec<Expected>,
    met: BTreeMap<Bytes, Record>,
    /// The lowest consistency that any stretch achieved.
    least: Consistency,
}

/// A scan that waits for a round of its survey.
pub(crate) struct Surveying {
    scan: Box<Scan>,
    survey: Survey,
    ask_id: u64,
    awaited: Vec<NodeId>,
}

impl Plan {
    /// Most segments are empty, and some get their first record late, or on some owners only.
    pub(crate) fn survey(&mut self, rng: &mut Rng) {
        (self.surveys, self.scans, self.segments) = (true, 900, rng.pick(&[8, 16, 32]));
        self.lost_writes = self.lost_writes.max(rng.pick(&[0, 300]));
        let more = rng.pick(&[0, 30]);
        self.keys.splice(..0, (0..more).map(|key| Bytes::from(format!("m{key:02}"))));
        self.lasting += more;
    }
}

/// What an ordered scan has in addition.
struct Ordered {
    merge: Merge,
    /// The stretches that are left of this round.
    round: Vec<Stretch>,
    /// The keys that had a value in the pages, and those that the merge has returned.
    visible: Vec<Bytes>,
    returned: Vec<Bytes>,
}

impl Ordered {
    fn next_stretch(&mut self, env: &Env) -> Option<Stretch> {
        while self.round.is_empty() {
            self.returned.extend(self.merge.take().into_iter().map(|(key, _)| key));
            if self.merge.has_ended() {
                return None;
            }
            self.round = self.merge.wanted();
        }
        // All keys of a run would fit into the smallest page of a merge.
        self.round.pop().map(|it| Stretch { max_bytes: it.max_bytes.min(env.plan.page_bytes), ..it })
    }
}

impl Scan {
    /// Takes in the page of the current stretch, and returns the next stretch.
    fn advance(&mut self, page: ScanPage, now_ms: u64, env: &Env) -> Option<Stretch> {
        self.met.extend(page.records.iter().cloned());
        let Some(ordered) = &mut self.ordered else {
            let (after, _) = page.records.last().filter(|_| !page.last)?;
            return Some(Stretch { after: after.clone(), ..self.stretch.clone() });
        };
        let visible = page.records.iter().filter(|(_, record)| record.visible(now_ms).is_some());
        ordered.visible.extend(visible.map(|(key, _)| key.clone()));
        ordered.merge.add(self.stretch.segment, page, now_ms);
        ordered.next_stretch(env)
    }
}

impl Process {
    pub(crate) fn begin_scan(&mut self, command: Command, deadline: Moment, env: &mut Env) {
        let (layout, key) = (self.layout(), &env.plan.keys[command.key]);
        let length = if env.plan.surveys { env.rng.below(key.len() as u64 + 1) as usize } else { 0 };
        let (segment, prefix) = (layout.segment(key), key.slice(..length));
        let ordered = env.plan.orders_scans.then(|| {
            let order =
                if command.number.is_multiple_of(2) { Order::ascending() } else { Order::descending() };
            let merge = Merge::new(layout.segments, prefix.clone(), order, Bytes::new());
            Ordered { merge, round: Vec::new(), visible: Vec::new(), returned: Vec::new() }
        });
        let is_scanned =
            |key: &Bytes| key.starts_with(&prefix) && (ordered.is_some() || layout.segment(key) == segment);
        let expected = (0..env.plan.keys.len()).filter(|key| is_scanned(&env.plan.keys[*key])).map(|key| {
            let account = env.checker.account(layout.ring, key);
            (key, account, env.checker.floor(account))
        });
        let (expected, met, least) = (expected.collect(), BTreeMap::new(), command.consistency);
        let stretch = Stretch {
            segment,
            prefix,
            after: Bytes::new(),
            direction: Direction::Forward,
            keys_only: false,
            max_bytes: env.plan.page_bytes,
        };
        let scan = Box::new(Scan { command, deadline, stretch, ordered, expected, met, least });
        match env.plan.surveys {
            true => self.survey(scan, Survey::new(self.id, layout, Some(least)), env),
            false => self.scan_without(&SegmentSet::default(), scan, env),
        }
    }

    /// Begins the next round of a survey. After the last one, begins to read.
    fn survey(&mut self, scan: Box<Scan>, mut survey: Survey, env: &mut Env) {
        let view = env.gossip.view(self.index, env.now);
        let Some(awaited) = survey.next_round(&|id| view.of(id)) else {
            return self.scan_without(&survey.empty(), scan, env);
        };
        let (ask_id, epoch) = (env.fresh(), survey.epoch());
        for to in &awaited {
            env.send(
                self.index,
                index_of(*to),
                Packet::FindEmpty { ask_id, epoch, prefix: scan.stretch.prefix.clone() },
            );
        }
        self.wake_after(env.rng.pick(&[20 * MS, 200 * MS]), Timer::Survey(ask_id), env);
        self.surveys.push(Surveying { scan, survey, ask_id, awaited });
    }

    /// Answers a survey. The other owners would hide most wrong answers from the scan, so each is checked here.
    pub(crate) fn empty_segments(&self, epoch: Epoch, prefix: &[u8]) -> Option<SegmentSet> {
        let (cached, layout) = (self.replica.cached_empty_segments(epoch, prefix), self.replica.layout());
        let empty = cached.or_else(|| self.replica.empty_segments(epoch, prefix).ok())?;
        for segment in layout.segments.all().filter(|segment| empty.contains(*segment)) {
            let slot = layout.slot(self.id, segment).expect("only an owner calls a segment empty");
            let records =
                self.replica.engine().outline(slot, Bound::Unbounded, usize::MAX).unwrap_or_default();
            assert!(!records.iter().any(|(key, _)| key.starts_with(prefix)), "an empty segment has a record");
        }
        Some(empty)
    }

    pub(crate) fn surveyed(&mut self, ask_id: u64, from: NodeId, empty: Option<SegmentSet>, env: &mut Env) {
        let Some(Surveying { survey, awaited, .. }) = self.surveys.iter_mut().find(|it| it.ask_id == ask_id)
        else {
            return;
        };
        env.note(|| format!("{} answers survey {ask_id}: {empty:?}", index_of(from)));
        empty.into_iter().for_each(|empty| survey.answered(from, empty));
        awaited.retain(|id| *id != from);
        if awaited.is_empty() {
            self.end_round_of_survey(ask_id, env);
        }
    }

    pub(crate) fn end_round_of_survey(&mut self, ask_id: u64, env: &mut Env) {
        if let Some(at) = self.surveys.iter().position(|it| it.ask_id == ask_id) {
            let Surveying { scan, survey, .. } = self.surveys.remove(at);
            self.survey(scan, survey, env);
        }
    }

    fn scan_without(&mut self, empty: &SegmentSet, mut scan: Box<Scan>, env: &mut Env) {
        env.counts.add(Kind::SegmentSkipped, empty.count() as u64);
        let first = match &mut scan.ordered {
            Some(ordered) => {
                ordered.merge.skip(empty);
                ordered.next_stretch(env)
            }
            None => Some(scan.stretch.clone()).filter(|it| !empty.contains(it.segment)),
        };
        let Some(first) = first else { return self.end_scan(*scan, env) };
        scan.stretch = first;
        self.read_stretch(scan);
    }

    fn read_stretch(&mut self, scan: Box<Scan>) {
        let Scan { command, deadline, .. } = *scan;
        let scanning = Scanning::of(scan.stretch.clone());
        let request = Request::new(Bytes::new(), Operation::Scan(Box::new(scanning)), command.consistency);
        let request = Request { fallback_to_one: command.fallback, ..request };
        self.requests.submit(Caller::Scan(scan).submits(request, deadline));
    }

    /// A stretch has ended. Starts the next one. After the last one, checks the result and replies.
    pub(crate) fn continue_scan(&mut self, mut scan: Box<Scan>, result: Outcome, env: &mut Env) {
        let command = scan.command.number;
        let Ok(reply) = result else {
            env.count(Kind::ScanFailed);
            return env.after(0, Event::Replied { command, reply: Reply::Refused });
        };
        scan.least = reply.consistency.min(scan.least);
        let page = *reply.page.expect("the reply to a scan has one");
        if let Some(stretch) = scan.advance(page, reply.now_ms, env) {
            env.count(Kind::ScannedOn);
            scan.stretch = stretch;
            return self.read_stretch(scan);
        }
        self.end_scan(*scan, env);
    }

    fn end_scan(&self, scan: Scan, env: &mut Env) {
        env.after(0, Event::Replied { command: scan.command.number, reply: Reply::Done });
        let ring = self.layout().ring;
        for (key, began_in, floor) in &scan.expected {
            let account = env.checker.account(ring, *key);
            // What the key held in the old ring when the scan began says nothing about a new ring.
            let floor = (scan.least > Consistency::One && account == *began_in).then_some(*floor);
            // A key that was read again may have no record.
            let found =
                scan.met.get(&env.plan.keys[*key]).filter(|it| it.version != Version::ABSENT).cloned();
            let is_in_no_log = |found: &Record| env.checker.written(account, found.version).is_none();
            if found
                .as_ref()
                .is_some_and(|it| is_in_no_log(it) && env.history.shown_after_force.contains(&it.version))
            {
                continue;
            }
            // Like a read, a scan at ONE may show a record that is not committed.
            if let Some(found) = found.as_ref().filter(|it| is_in_no_log(it))
                && scan.least == Consistency::One
            {
                if let Some(value) = found.value.as_ref().filter(|_| !scan.stretch.keys_only) {
                    env.checker.verify(env.history.check_stale_read(*key, found.shown_version(), value));
                }
                continue;
            }
            // A key that was read again has no value if that has expired.
            let found = found.map(|found| match env.checker.written(account, found.version) {
                Some(written) if found.value.is_none() && found.expires_at_ms.is_some() => {
                    Record { value: written.value.clone(), ..found }
                }
                _ => found,
            });
            // A value that was left out is like one that was lost.
            let found =
                found.map(|it| if scan.stretch.keys_only && it.value.is_some() { it.lost() } else { it });
            let found = found.map(|found| env.checker.whole(account, found.version, &found));
            env.checker.scanned(account, found.as_ref(), floor);
        }
        env.count(Kind::Scanned);
        if let Some(Ordered { mut visible, returned, .. }) = scan.ordered {
            visible.sort_by(|a, b| scan.stretch.direction.compare(a, b));
            visible.dedup();
            assert_eq!(returned, visible, "an ordered scan returns each key once, in order");
            env.count(Kind::ScannedInOrder);
        }
    }
}
