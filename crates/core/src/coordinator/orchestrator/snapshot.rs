//! A transaction that only reads needs no locks: it reads all its keys twice. If no key has changed, they all had these
//! records at the moment between the two passes. A pass asks only for the values that it doesn't have yet.
//!
//! Versions of tombstones count, too. A key without any record may have been written, deleted and collected between two
//! reads. That needs a new layout or a higher floor, so both reads of such a key must have the same.
//!
//! If keys keep changing, the transaction begins again as an [attempt](super::attempt), with locks.

use super::draft::{Draft, Search};
use super::found::Found;
use super::members::Member;
use super::plan::{InFlight, Next, Part, Plan, Times};
use crate::coordinator::{Failure, Operation, Reply, Request};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::Stamp;
use crate::record::wall::Time;
use crate::request::quorum::Consistency;
use crate::ring::token::Epoch;
use crate::transaction::MAX_READ_BYTES;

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
    /// No record, at this epoch and this [floor](crate::sets::Floor).
    Nothing(Epoch, Stamp),
}

/// What the last read of a key has found.
#[derive(Clone, Copy, Debug)]
struct Read {
    state: State,
    /// Whether the transaction needs the value of that state, and doesn't have it.
    lacks_value: bool,
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Snapshot {
    /// `None` once it is being judged.
    member: Option<Member>,
    requests: InFlight,
    pass: u32,
    /// The ring's time before this pass. A later time could call a value expired that was renewed after it was read.
    time: Time,
    reads: Vec<Read>,
    has_changed: bool,
    found: Found,
    draft: Option<Box<Draft>>,
    failure: Option<Failure>,
}

impl Snapshot {
    pub(super) fn start(member: Member, most_in_flight: usize, time: Time) -> Self {
        let keys = member.transaction.keys();
        let unread = keys.iter().map(|key| Read { state: State::Unread, lacks_value: key.usage.needs_value });
        Snapshot {
            requests: InFlight::of(0..keys.len(), most_in_flight),
            pass: 1,
            time,
            reads: unread.collect(),
            has_changed: false,
            found: Found::new(keys.len(), MAX_READ_BYTES),
            draft: None,
            failure: None,
            member: Some(Member { numbers: (0..keys.len()).collect(), ..member }),
        }
    }

    fn judge(&mut self, out: &mut Vec<Next>) {
        let members = self.member.take().into_iter().collect();
        let draft = Draft::start(members, self.found.take(), self.time, self.time, Search::None);
        if draft.has_program() {
            out.push(Next::Run(draft));
        } else {
            self.draft = Some(draft);
        }
    }

    fn take_reply(&mut self, number: usize, reply: Reply) -> Result<(), Failure> {
        let Some(member) = &self.member else { return Ok(()) };
        let state = match &reply.record {
            Some(record) => {
                State::Record { version: record.shown_version(), has_value: record.value.is_some() }
            }
            None if planted(Mutant::SnapshotIgnoresCollection) => State::Nothing(0, 0),
            None => State::Nothing(reply.epoch, reply.version.hlc),
        };
        let read = &mut self.reads[number];
        let has_changed = std::mem::replace(&mut read.state, state) != state;
        self.has_changed |= has_changed;
        let has_asked_for_value = read.lacks_value;
        if !has_changed && !has_asked_for_value {
            return Ok(());
        }
        read.lacks_value = !has_asked_for_value && member.transaction.keys()[number].usage.needs_value;
        if planted(Mutant::SnapshotForgetsValue) {
            read.lacks_value = false;
        }
        self.found.set(number, reply)
    }
}

impl Plan for Snapshot {
    fn advance(&mut self, times: Times, out: &mut Vec<Next>) {
        let Times { ring: time, deadline, .. } = times;
        if let Some(failure) = self.failure.take() {
            return out.extend([Next::Reply(Err(failure)), Next::End]);
        }
        if self.requests.is_done() && self.member.is_some() {
            if planted(Mutant::SnapshotReadsOnce) {
                self.has_changed = false;
            }
            if !self.has_changed || self.reads.len() == 1 {
                self.judge(out);
            } else if self.pass == PASSES {
                return out.extend([Next::Again(Failure::KeyBusy), Next::End]);
            } else {
                self.requests.restart(0..self.reads.len());
                (self.pass, self.time, self.has_changed) = (self.pass + 1, time, false);
            }
        }
        if let Some(member) = &self.member {
            while let Some(number) = self.requests.next(times) {
                let key = &member.transaction.keys()[number];
                let operation = Operation::Look(self.reads[number].lacks_value);
                let request = Request::with_token(key.key.clone(), key.token, operation, Consistency::Quorum);
                out.push(Next::Ask { number, request, to: None, deadline });
            }
        }
        if let Some(draft) = &mut self.draft {
            draft.take_results(out);
            out.push(Next::End);
        }
    }

    fn ended(&mut self, Part { number, key, result, .. }: Part) {
        self.requests.end(&result);
        let result = result.and_then(|reply| match &reply.record {
            Some(record) if record.is_lost() => Err(Failure::ValueLost),
            _ => Ok(reply),
        });
        let result = result.map_err(|why| Failure::Undone(key, Box::new(why)));
        if let Err(why) = result.and_then(|reply| self.take_reply(number, reply)) {
            self.failure.get_or_insert(why);
        }
    }

    fn ran(&mut self, draft: Box<Draft>) {
        self.draft = Some(draft);
    }

    fn bytes(&self) -> usize {
        if self.draft.is_some() { 0 } else { self.found.bytes() }
    }

    fn cancel(&mut self, out: &mut Vec<Next>) -> bool {
        let cancels = self.member.is_some() && self.failure.is_none();
        out.extend(cancels.then_some(Next::End));
        cancels
    }
}
