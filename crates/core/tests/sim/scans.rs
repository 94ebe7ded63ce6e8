//! Scans: a node reads the segment of a key or merges all segments in key order, one stretch after the other, and the
//! checker verifies the result.

use crate::client::{Command, Reply};
use crate::coordinator::{Caller, Outcome};
use crate::counts::Kind;
use crate::env::{Env, Event};
use crate::node::Process;
use bytes::Bytes;
use std::collections::BTreeMap;
use thrifty_core::coordinator::{Operation, Request, Scanning};
use thrifty_core::record::{Record, Version};
use thrifty_core::request::ordered::{Merge, Order};
use thrifty_core::request::question::{Direction, ScanPage, Stretch};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::node::Moment;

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
    pub(crate) fn begin_scan(&mut self, command: Command, deadline: Moment, env: &Env) {
        let layout = self.layout();
        let segment = layout.segment(&env.plan.keys[command.key]);
        let mut ordered = env.plan.orders_scans.then(|| {
            let order =
                if command.number.is_multiple_of(2) { Order::ascending() } else { Order::descending() };
            let merge = Merge::new(layout.segments, Bytes::new(), order, Bytes::new());
            Ordered { merge, round: Vec::new(), visible: Vec::new(), returned: Vec::new() }
        });
        let stretch = ordered.as_mut().and_then(|it| it.next_stretch(env)).unwrap_or(Stretch {
            segment,
            prefix: Bytes::new(),
            after: Bytes::new(),
            direction: Direction::Forward,
            keys_only: false,
            max_bytes: env.plan.page_bytes,
        });
        let is_scanned = |key: &usize| ordered.is_some() || layout.segment(&env.plan.keys[*key]) == segment;
        let expected = (0..env.plan.keys.len()).filter(is_scanned).map(|key| {
            let account = env.checker.account(layout.ring, key);
            (key, account, env.checker.floor(account))
        });
        let (expected, met, least) = (expected.collect(), BTreeMap::new(), command.consistency);
        self.read_stretch(Box::new(Scan { command, deadline, stretch, ordered, expected, met, least }));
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
        self.check_scan(*scan, env);
        env.after(0, Event::Replied { command, reply: Reply::Done });
    }

    fn check_scan(&self, scan: Scan, env: &mut Env) {
        let ring = self.layout().ring;
        for (key, began_in, floor) in &scan.expected {
            let account = env.checker.account(ring, *key);
            // What the key held in the old ring when the scan began says nothing about a new ring.
            let floor = (scan.least > Consistency::One && account == *began_in).then_some(*floor);
            let found = scan.met.get(&env.plan.keys[*key]).cloned().and_then(Record::unlocked);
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
