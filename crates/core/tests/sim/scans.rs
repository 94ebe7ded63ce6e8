//! Scans: a node reads the segment of a key, one stretch after the other, and the checker verifies the result.

use crate::client::{Command, Reply};
use crate::coordinator::{Caller, Outcome};
use crate::counts::Kind;
use crate::env::{Env, Event};
use crate::node::Process;
use bytes::Bytes;
use std::collections::BTreeMap;
use thrifty_core::coordinator::{Operation, Request, Scanning};
use thrifty_core::record::{Record, Version};
use thrifty_core::request::question::{Direction, Stretch};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::node::Moment;
use thrifty_core::ring::token::Segment;

/// A key of the scanned segment: its index, its account when the scan began, and the oldest version that the scan may
/// return.
type Expected = (usize, usize, Version);

/// A running scan.
pub(crate) struct Scan {
    command: Command,
    segment: Segment,
    deadline: Moment,
    expected: Vec<Expected>,
    met: BTreeMap<Bytes, Record>,
    /// The lowest consistency that any stretch achieved.
    least: Consistency,
}

impl Process {
    pub(crate) fn begin_scan(&mut self, command: Command, deadline: Moment, env: &Env) {
        let layout = self.layout();
        let segment = layout.segment(&env.plan.keys[command.key]);
        let of = |key: usize| (key, env.checker.account(layout.ring, key));
        let here = (0..env.plan.keys.len()).filter(|key| layout.segment(&env.plan.keys[*key]) == segment);
        let expected = here.map(of).map(|(key, account)| (key, account, env.checker.floor(account)));
        let (expected, met, least) = (expected.collect(), BTreeMap::new(), command.consistency);
        self.scan_after(
            Bytes::new(),
            Box::new(Scan { command, segment, deadline, expected, met, least }),
            env,
        );
    }

    fn scan_after(&mut self, after: Bytes, scan: Box<Scan>, env: &Env) {
        let Scan { command, segment, deadline, .. } = *scan;
        let (prefix, max_bytes) = (Bytes::new(), env.plan.page_bytes);
        let stretch =
            Stretch { segment, prefix, after, direction: Direction::Forward, keys_only: false, max_bytes };
        let scanning = Scanning::of(stretch);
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
        let page = reply.page.expect("the reply to a scan has one");
        scan.least = reply.consistency.min(scan.least);
        let after = page.records.last().map(|(key, _)| key.clone()).unwrap_or_default();
        scan.met.extend(page.records);
        if !page.last {
            env.count(Kind::ScannedOn);
            return self.scan_after(after, scan, env);
        }
        let ring = self.layout().ring;
        for (key, began_in, floor) in &scan.expected {
            let account = env.checker.account(ring, *key);
            // What the key held in the old ring when the scan began says nothing about a new ring.
            let floor = (scan.least > Consistency::One && account == *began_in).then_some(*floor);
            let found = scan.met.get(&env.plan.keys[*key]).cloned().and_then(Record::unlocked);
            let found = found.map(|found| env.checker.whole(account, found.version, &found));
            env.checker.scanned(account, found.as_ref(), floor);
        }
        env.count(Kind::Scanned);
        env.after(0, Event::Replied { command, reply: Reply::Done });
    }
}
