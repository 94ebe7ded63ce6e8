//! Keeps intents, decisions and unconfirmed records out of the pages of scans.
//!
//! A reserved key stays in its page as a tombstone, because the next page begins after the last key. At ONE, an intent
//! shows its old content. Otherwise its transaction may have been acknowledged, so its decision is read. If there is
//! one, the intent shows its new content, and the scan doesn't wait for a large transaction to clean up. A missing
//! decision may have been deleted, so the key is then read again.
//!
//! A record that no quorum has may come from an attempt that fails. Its key is read again, too, which either makes the
//! record final or finds the one that is.

use super::plan::{InFlight, MOST_IN_FLIGHT, Next, Part, Plan, Times};
use crate::coordinator::{Failure, Operation, Reply, Scanning};
use crate::mutants::{Mutant, planted};
use crate::record::intent::AttemptId;
use crate::record::{Record, Version};
use crate::request::quorum::Consistency;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The positions of the records that a page can't show as they are.
#[derive(Debug, Default)]
pub(super) struct Doubts {
    /// Those of intents, by their attempts.
    intents: BTreeMap<AttemptId, Vec<usize>>,
    unconfirmed: Vec<usize>,
}

impl Doubts {
    pub(super) fn is_empty(&self) -> bool {
        self.intents.is_empty() && self.unconfirmed.is_empty()
    }
}

fn records(reply: &mut Reply) -> &mut [(Bytes, Record)] {
    reply.page.as_mut().map_or(&mut [], |page| &mut page.records)
}

/// Hides the reserved keys of a page, and at ONE its intents. Returns the records that have to be looked up.
/// `unconfirmed` has positions, in order.
pub(super) fn hide(reply: &mut Reply, scan: &Scanning, unconfirmed: &[usize]) -> Doubts {
    let may_be_stale = reply.consistency == Consistency::One;
    let mut doubts = Doubts::default();
    for (at, (key, record)) in records(reply).iter_mut().enumerate() {
        match record.intent() {
            _ if !scan.shows(key) => *record = Record::tombstone(record.version),
            Some(intent) if may_be_stale => *record = intent.old,
            Some(intent) if planted(Mutant::IntentScannedAsOld) => *record = intent.old,
            Some(intent) => doubts.intents.entry(intent.attempt).or_default().push(at),
            None if unconfirmed.binary_search(&at).is_ok() => doubts.unconfirmed.push(at),
            None => {}
        }
    }
    doubts
}

/// The reply to a scan, while its [`Doubts`] are looked up.
#[derive(Debug)]
pub(super) struct Page {
    result: Result<Reply, Failure>,
    /// The attempts whose decisions are read, each with the positions of its intents.
    attempts: Vec<(AttemptId, Vec<usize>)>,
    /// The reads, by the numbers of the attempts. The keys that are read again have the following numbers, by their
    /// positions.
    requests: InFlight,
    needs_values: bool,
}

impl Page {
    pub(super) fn start(reply: Reply, doubts: Doubts, needs_values: bool) -> Self {
        let Doubts { intents, unconfirmed } = doubts;
        let keys = unconfirmed.into_iter().map(|at| intents.len() + at);
        let requests = InFlight::of((0..intents.len()).chain(keys), MOST_IN_FLIGHT);
        Page { result: Ok(reply), attempts: intents.into_iter().collect(), requests, needs_values }
    }
}

impl Plan for Page {
    fn advance(&mut self, times: Times, out: &mut Vec<Next>) {
        let (Ok(reply), false) = (&mut self.result, self.requests.is_done()) else {
            return out.extend([Next::Reply(self.result.clone()), Next::End]);
        };
        while let Some(number) = self.requests.next(times) {
            let (key, operation) = match number.checked_sub(self.attempts.len()) {
                None => (self.attempts[number].0.decision(), Operation::Get),
                Some(at) => (records(reply)[at].0.clone(), Operation::Look(self.needs_values)),
            };
            out.push(Next::ask(number, key, operation, times.deadline));
        }
    }

    fn ended(&mut self, Part { number, key, result, .. }: Part) {
        self.requests.end(&result);
        let Ok(reply) = &mut self.result else { return };
        match (self.attempts.get(number), result) {
            (Some((_, positions)), Ok(_)) => {
                for at in positions {
                    let (_, record) = &mut records(reply)[*at];
                    record.intent().into_iter().for_each(|intent| *record = intent.new);
                }
            }
            (Some((_, positions)), Err(_)) => {
                positions.iter().for_each(|at| self.requests.add(self.attempts.len() + at));
            }
            (None, Ok(read)) => {
                let record = read.record.map_or(Record::tombstone(Version::ABSENT), |it| *it);
                records(reply)[number - self.attempts.len()].1 = record;
            }
            (None, Err(why)) => self.result = Err(Failure::Undone(key, Box::new(why))),
        }
    }
}
