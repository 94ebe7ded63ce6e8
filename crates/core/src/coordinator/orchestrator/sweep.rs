//! Sweeping: finishes a transaction whose orchestrator has committed it, and then has died. The orchestrator may also
//! be alive.
//!
//! A decision may be deleted only when each key of its transaction was settled. It is not enough that no owner shows
//! the intent: a request that has found it earlier may still be about to read the decision, and must fail to write.
//!
//! The keys themselves may not fit into one value. So a decision has their *fingerprints*, the first 8 bytes of each
//! token. The sweep scans the segments of these, and settles the keys that match. A key that it doesn't find was
//! collected.

use super::plan::{Next, Part, Plan, Times};
use crate::coordinator::{Failure, Operation, Reply, RequestKind, Scanning};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::request::change::{Change, Edit};
use crate::request::question::{Direction, ScanPage, Stretch};
use crate::request::quorum::Consistency;
use crate::ring::node::Moment;
use crate::ring::token::{Segment, SegmentCount, Token};
use crate::transaction::STEP_TIMEOUT;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The size of the pages of a segment.
const PAGE_BYTES: usize = 64 << 10;

fn fingerprint(token: Token) -> u64 {
    (token.0 >> 64) as u64
}

/// The value of the decision for a transaction that changes these keys.
pub(super) fn decision_of(tokens: impl Iterator<Item = Token>) -> Bytes {
    tokens.flat_map(|token| fingerprint(token).to_be_bytes()).collect()
}

/// The request that deletes a decision.
pub(super) fn delete(decision: Bytes, now: Moment) -> Next {
    Next::ask(
        0,
        decision,
        Operation::Change(Change { condition: None, edit: Edit::Delete }),
        now + STEP_TIMEOUT,
    )
}

#[derive(Debug)]
enum Stage {
    Read,
    /// The next page of the first segment that is left begins after this key.
    Scan(Bytes),
    Delete,
    Over(Result<(), Failure>),
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Sweep {
    decision: Bytes,
    segments: SegmentCount,
    stage: Stage,
    /// The fingerprints in the segments that are left.
    fingerprints: BTreeSet<u64>,
    /// The keys to settle before the stage goes on.
    keys: Vec<Bytes>,
    running: usize,
}

impl Sweep {
    pub(super) fn start(decision: Bytes, segments: SegmentCount) -> Self {
        let (fingerprints, keys, running) = Default::default();
        Sweep { decision, segments, stage: Stage::Read, fingerprints, keys, running }
    }

    fn segment(&self, fingerprint: u64) -> Segment {
        self.segments.segment(Token(u128::from(fingerprint) << 64))
    }

    fn scanned(&mut self, ScanPage { records, last }: ScanPage) {
        let after = records.last().filter(|_| !last).map(|(key, _)| key.clone());
        let keys = records.into_iter().map(|(key, _)| key);
        self.keys = keys.filter(|key| self.fingerprints.contains(&fingerprint(Token::of(key)))).collect();
        if planted(Mutant::SweptByScanAlone) {
            self.keys.clear();
        }
        if after.is_none() {
            let done = self.fingerprints.first().map(|first| self.segment(*first));
            while self.fingerprints.first().is_some_and(|next| Some(self.segment(*next)) == done) {
                self.fingerprints.pop_first();
            }
        }
        self.stage =
            if self.fingerprints.is_empty() { Stage::Delete } else { Stage::Scan(after.unwrap_or_default()) };
    }
}

/// The number of the requests that settle keys. The others have 0.
const SETTLE: usize = 1;

impl Plan for Sweep {
    fn advance(&mut self, Times { now, .. }: Times, out: &mut Vec<Next>) {
        if let Stage::Over(result) = &self.stage {
            let reply = Reply::new(RequestKind::Get, Version::ABSENT, Consistency::Quorum, 0);
            return out.extend([Next::Reply(result.clone().map(|()| reply)), Next::End]);
        }
        if self.running > 0 {
            return;
        }
        let (deadline, before) = (now + STEP_TIMEOUT, out.len());
        match (&self.stage, self.fingerprints.first()) {
            _ if !self.keys.is_empty() => {
                out.extend(
                    self.keys.drain(..).map(|key| Next::ask(SETTLE, key, Operation::Unlock, deadline)),
                );
            }
            (Stage::Read, _) => out.push(Next::ask(0, self.decision.clone(), Operation::Get, deadline)),
            (Stage::Scan(after), Some(first)) => {
                let (segment, prefix, after) = (self.segment(*first), Bytes::new(), after.clone());
                let stretch = Stretch {
                    segment,
                    prefix,
                    after,
                    direction: Direction::Forward,
                    keys_only: true,
                    max_bytes: PAGE_BYTES,
                };
                let scanning = Scanning::of(stretch);
                out.push(Next::ask(0, Bytes::new(), Operation::Scan(Box::new(scanning)), deadline));
            }
            _ => out.push(delete(self.decision.clone(), now)),
        }
        self.running = out.len() - before;
    }

    fn ended(&mut self, Part { number, result, .. }: Part) {
        self.running -= 1;
        match (result, &self.stage) {
            (_, Stage::Over(_)) => {}
            (Err(Failure::NotFound), _) => self.stage = Stage::Over(Ok(())),
            (Err(failure), _) => self.stage = Stage::Over(Err(failure)),
            (Ok(_), _) if number == SETTLE => {}
            (Ok(decision), Stage::Read) => {
                self.fingerprints =
                    decision.value.as_chunks().0.iter().map(|it| u64::from_be_bytes(*it)).collect();
                self.stage =
                    if self.fingerprints.is_empty() { Stage::Delete } else { Stage::Scan(Bytes::new()) };
            }
            (Ok(reply), Stage::Scan(_)) => self.scanned(*reply.page.unwrap_or_default()),
            (Ok(_), Stage::Delete) => self.stage = Stage::Over(Ok(())),
        }
    }
}
