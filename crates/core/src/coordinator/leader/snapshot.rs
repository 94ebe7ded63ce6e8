//! A transaction that only reads needs no locks: it reads all its keys twice. If no key has changed, they all had these
//! records at the moment between the two passes.
//!
//! Versions of tombstones count, too. A key without any record may have been written, deleted and collected between two
//! reads. That needs a new layout, so such a key must be read at the same epoch.
//!
//! If keys keep changing, the transaction begins again as an [attempt](super::attempt), with locks.

use super::draft::{Draft, Found};
use super::plan::{InFlight, Next, Part, Plan, Times};
use crate::coordinator::{Failure, Operation};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::wall::Time;
use crate::ring::token::Epoch;
use crate::transaction::{MAX_READ_BYTES, Ran, Transaction};
use std::sync::Arc;

/// The most passes. Each is compared with the one before it.
const PASSES: u32 = 3;

/// What two reads of a key have to agree on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Unread,
    Record {
        version: Version,
        has_value: bool,
    },
    /// No record, at this epoch.
    Nothing(Epoch),
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Snapshot {
    transaction: Arc<Transaction>,
    requests: InFlight,
    pass: u32,
    /// The ring's time before this pass. A later time could call a value expired that was renewed after it was read.
    time: Time,
    states: Vec<State>,
    has_changed: bool,
    found: Found,
    draft: Option<Draft>,
    failure: Option<Failure>,
}

impl Snapshot {
    pub(super) fn start(transaction: Arc<Transaction>, most_in_flight: usize, time: Time) -> Self {
        let keys = transaction.keys().len();
        Snapshot {
            transaction,
            requests: InFlight::of(0..keys, most_in_flight),
            pass: 1,
            time,
            states: vec![State::Unread; keys],
            has_changed: false,
            found: Found::new(keys, MAX_READ_BYTES),
            draft: None,
            failure: None,
        }
    }
}

impl Plan for Snapshot {
    fn advance(&mut self, times: Times, out: &mut Vec<Next>) {
        let Times { ring: time, deadline, .. } = times;
        if let Some(failure) = self.failure.take() {
            return out.extend([Next::reply(Err(failure)), Next::End]);
        }
        if self.requests.is_done() && self.draft.is_none() {
            if planted(Mutant::SnapshotReadsOnce) {
                self.has_changed = false;
            }
            if !self.has_changed || self.states.len() == 1 {
                let found = std::mem::take(&mut self.found);
                self.draft = Some(Draft::judge(&self.transaction, found, self.time, out));
            } else if self.pass == PASSES {
                return out.extend([Next::Again(Failure::KeyBusy), Next::End]);
            } else {
                self.requests.restart(0..self.states.len());
                (self.pass, self.time, self.has_changed) = (self.pass + 1, time, false);
            }
        }
        while let Some(at) = self.requests.next(times) {
            let key = &self.transaction.keys()[at];
            out.push(Next::ask(at, key.key.clone(), Operation::Look(key.usage.needs_value), deadline));
        }
        if let Some(reply) = self.draft.as_mut().and_then(Draft::take_reply) {
            out.extend([reply, Next::End]);
        }
    }

    fn ended(&mut self, Part { number, key, result, .. }: Part) {
        self.requests.end(&result);
        let taken = result.map_err(|why| Failure::Undone(key, Box::new(why))).and_then(|reply| {
            let state = match &reply.record {
                Some(record) => {
                    State::Record { version: record.shown_version(), has_value: record.value.is_some() }
                }
                None if planted(Mutant::SnapshotIgnoresCollection) => State::Nothing(0),
                None => State::Nothing(reply.epoch),
            };
            self.has_changed |= std::mem::replace(&mut self.states[number], state) != state;
            self.found.set(number, reply)
        });
        self.failure = self.failure.take().or(taken.err());
    }

    fn ran(&mut self, ran: Ran) {
        if let Some(draft) = &mut self.draft {
            draft.ran(&self.transaction, ran);
        }
    }

    fn bytes(&self) -> usize {
        self.draft.as_ref().map_or(self.found.bytes(), Draft::bytes)
    }

    fn cancel(&mut self, out: &mut Vec<Next>) -> bool {
        let cancels = self.draft.is_none() && self.failure.is_none();
        out.extend(cancels.then_some(Next::End));
        cancels
    }
}
