//! What must hold for requests: the committed entries are one order of them all, and it explains each reply.
//!
//! The history runs the committed writes of each key on a plain model, in the order of their receipts. That gives the
//! *states* of the key. An entry counts from the moment at which the first replica commits it.
//!
//! 1. All replicas commit the same entry at each index.
//! 2. The receipts and the records of an entry are those that the model makes. Stamps grow with each change.
//! 3. A write takes effect at most once, and never after its client has heard that it has changed nothing.
//! 4. A client hears of a change only after its commit, with the version and the result of its receipt.
//! 5. Any other result fits a state that the key had between the request and the reply. So a value is absent only once
//!    an entry has the time of its expiry, and then it stays absent.
//! 6. A request of a sequence begins only after the one before it has ended.
//! 7. A write that one owner has taken alone never replaces one that began after its acknowledgement, neither
//!    by its offer nor by another attempt. If it was in a tail before, it may take effect in both ways.
//!
//! The first five rules make each key linearizable. A read at `ONE` must only return something that was written.
//!
//! These rules trust the receipts and the versions. So the keys that never expire are checked again after the run, only
//! by the values that clients have sent and heard, see [`linear`].
//!
//! After a forced removal, two rings may serve a key, and only the first rule is checked. Scans still have to find the
//! earlier writes that it promises to keep. The simulator of the sets checks all rules for a single ring.
//!
//! It covers the keys of the plan, and tells the [checker](crate::checker) of their records, for scans, watches and
//! backups. [Transactions](crate::transactions), trees and queues have keys and checks of their own.

use crate::client::{Command, Reply as Heard, Wish};
use crate::coordinator::Outcome;
use crate::counts::{Counts, Kind};
use crate::env::{Env, Index};
use crate::programs::Program;
use bytes::Bytes;
use check::linear::{self, What};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use thrifty_core::coordinator::{Failure, Operation, Reply, TraceId};
use thrifty_core::log::{self, Entry, Position, Write};
use thrifty_core::record::{LOST_CONTENT_TYPE, Record, Version};
use thrifty_core::repeat::WriteId;
use thrifty_core::request::change::{Condition, Edit};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::token::Segment;
use thrifty_core::sets::{self, Action, Change, Deferred, SetId, Verdict, Writes, receipts};

/// The limit of the search for an order.
const MAX_STEPS: usize = 1_000_000;

/// All values are numbers. `None` is absence.
type Value = Option<i64>;

/// See the module's documentation. The methods return the rule that is broken.
#[derive(Default)]
pub(crate) struct History {
    /// The position of each committed entry.
    committed: BTreeMap<(SetId, log::Index), Position>,
    keys: BTreeMap<usize, Key>,
    /// By their numbers.
    requests: BTreeMap<u64, Request>,
    offers: BTreeMap<u64, (usize, Record)>,
    /// The number of the request or the offer that has each id.
    numbers: BTreeMap<WriteId, u64>,
    /// When each deferred write of each key was acknowledged, on the checker's clock.
    deferred: BTreeMap<(usize, Version), u64>,
    /// The key and the value of each offer that was taken. Its write may also have had an attempt in the log.
    taken_offers: Vec<(usize, Value)>,
    /// The states that a later write of the same entry has replaced, with their keys.
    replaced: BTreeMap<Version, (usize, State)>,
    /// Whether an operator has forced a removal.
    pub(crate) is_forced: bool,
    /// The versions that executors have shown since then. The model no longer tells which were in the middle of an
    /// entry.
    pub(crate) shown_after_force: BTreeSet<Version>,
}

struct Key {
    /// The first one is absence, and the last one is the present.
    states: Vec<State>,
    /// The versions and values that any log has had for it, also in a tail that was lost.
    appended: BTreeSet<(Version, Value)>,
    /// The last committed record.
    record: Option<Record>,
    /// The set whose time counts for it; `None` during a move.
    set: Option<SetId>,
}

/// What a key has for a while.
#[derive(Clone, Copy, Default, Debug)]
struct State {
    value: Value,
    /// The version that clients see.
    version: Version,
    /// Whether a copy of that value has rotted. A program may then find it empty.
    is_damaged: bool,
    /// When its write began, on the checker's clock; 0 for a deferred one.
    begun: u64,
}

#[derive(Debug)]
struct Request {
    command: Command,
    operation: Operation,
    /// The request before it in its sequence.
    follows: Option<u64>,
    /// When it began, on the checker's clock.
    begun: u64,
    /// The index of the key's state at that time.
    first_state: usize,
    /// The receipt of its change, once that is committed.
    change: Option<Verdict>,
    has_ended: bool,
    /// When its client first heard that a majority has confirmed it, and the value that the reply has.
    confirmed: Option<(u64, Value)>,
    /// When its client heard that one owner has taken it alone.
    deferred_at: Option<u64>,
    /// Whether its client has heard that it has changed nothing.
    is_undone: bool,
}

fn number(bytes: &[u8]) -> Value {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

fn value(record: &Record) -> Value {
    number(record.value.as_ref()?)
}

impl Default for Key {
    fn default() -> Self {
        Key { states: vec![State::default()], appended: BTreeSet::new(), record: None, set: None }
    }
}

impl Key {
    fn present(&self) -> State {
        *self.states.last().expect("a key has a first state")
    }

    /// Lets its value expire, if it does by this time.
    fn pass_time(&mut self, time_ms: u64) {
        let has_expired = self.record.as_ref().is_some_and(|record| record.visible(time_ms).is_none());
        if has_expired && self.present().value.is_some() {
            self.states.push(State { value: None, ..self.present() });
        }
    }
}

impl State {
    /// The version of its value, if it has one.
    fn shown(self) -> Option<Version> {
        self.value.map(|_| self.version)
    }

    /// Whether a program may find and return this.
    fn shows(self, output: &[u8]) -> bool {
        number(output) == self.value || (self.is_damaged && output.is_empty())
    }

    /// What an operation leaves; `None` if it changes nothing.
    fn changed_by(self, operation: &Operation) -> Option<Value> {
        let change = match operation {
            Operation::Change(change) => change,
            Operation::Run(text) => match Program::of(text) {
                Program::Swap(to) | Program::Slow(to) => return Some(Some(to)),
                Program::Look => return None,
            },
            _ => return None,
        };
        let is_met = change.condition.is_none_or(|condition| match condition {
            Condition::Absent => self.value.is_none(),
            Condition::Present => self.value.is_some(),
            Condition::Version(wanted) => self.shown() == Some(wanted),
        });
        is_met.then(|| match &change.edit {
            Edit::Put { value, .. } => number(value),
            Edit::Increment { by, .. } => Some(self.value.unwrap_or(0) + by),
            Edit::Delete => None,
            Edit::Touch(_) | Edit::Nothing => unreachable!("no client asks for this"),
        })
    }

    /// Whether an operation gets this verdict here.
    fn gives(self, operation: &Operation, verdict: &Verdict) -> bool {
        let left = self.changed_by(operation);
        left.is_some() == verdict.has_changed()
            && match verdict {
                Verdict::Written { sums, .. } => sums.iter().all(|sum| left == Some(Some(*sum))),
                Verdict::Unmet { version, .. } => *version == self.shown(),
                Verdict::Ran { output, .. } => output.as_deref().is_some_and(|output| self.shows(output)),
            }
    }

    /// Whether an operation that changes nothing gets this result here.
    fn explains(self, operation: &Operation, result: &Outcome) -> bool {
        if self.changed_by(operation).is_some() {
            return false;
        }
        match (operation, result) {
            (Operation::Run(_), Ok(reply)) => self.shows(&reply.value),
            (Operation::Change(_), Ok(_)) => false,
            (_, Ok(reply)) => {
                let record = reply.clone().into_record();
                value(&record) == self.value && self.shown().is_none_or(|shown| shown == reply.version)
            }
            (_, Err(Failure::Unmet(_, version))) => *version == self.shown(),
            (_, Err(_)) => self.value.is_none(),
        }
    }
}

impl Request {
    /// Whether one owner may take it alone.
    fn may_go_alone(&self) -> bool {
        self.command.consistency == Consistency::One || self.command.fallback
    }

    /// Whether it may be deferred, if it is a write.
    fn may_be_deferred(&self) -> bool {
        self.may_go_alone() && matches!(self.command.wish, Wish::Put | Wish::Delete)
    }

    /// What its client knows of it. `None` if it says nothing about the key's values.
    fn as_seen(&self) -> Option<linear::Operation> {
        let unsigned = |value: Value| value.map(i64::cast_unsigned);
        let heard = self.confirmed.map(|(_, value)| value);
        let what = match &self.operation {
            Operation::Get | Operation::GetRecord => What::Read(unsigned(heard?)),
            _ if self.is_undone => return None,
            Operation::Run(text) if matches!(Program::of(text), Program::Look) => return None,
            Operation::Change(change) => match change.edit {
                Edit::Increment { by, .. } => {
                    // Without a reply, only the receipt has the sum.
                    let Some(Verdict::Written { sums, .. }) = &self.change else { return None };
                    let sum = heard.flatten().unwrap_or(sums[0]);
                    What::Update(unsigned(Some(sum - by).filter(|before| *before != 0)), unsigned(Some(sum)))
                }
                Edit::Delete => What::Write(None),
                _ if change.condition == Some(Condition::Absent) => {
                    What::Update(None, Some(self.command.number))
                }
                _ => What::Write(Some(self.command.number)),
            },
            _ => What::Write(Some(self.command.number)),
        };
        Some(linear::Operation { begun: self.begun, ended: self.confirmed.map(|(time, _)| time), what })
    }
}

/// Whether a reply says what a receipt says.
fn tells(reply: &Reply, verdict: &Verdict) -> bool {
    match verdict {
        Verdict::Written { version, sums, .. } => {
            reply.version == *version && reply.sum == sums.first().copied().unwrap_or(0)
        }
        Verdict::Ran { version, output, .. } => {
            Some(reply.version) == *version && Some(&reply.value) == output.as_ref()
        }
        Verdict::Unmet { .. } => false,
    }
}

impl History {
    /// A client sends a request at this time. Its number is its trace id.
    pub(crate) fn submitted(
        &mut self,
        command: Command,
        operation: Operation,
        follows: Option<u64>,
        begun: u64,
    ) {
        let first_state = self.keys.entry(command.key).or_default().states.len() - 1;
        let request = Request {
            command,
            operation,
            follows,
            begun,
            first_state,
            change: None,
            has_ended: false,
            confirmed: None,
            deferred_at: None,
            is_undone: false,
        };
        self.requests.insert(command.number, request);
    }

    /// A copy of the value with this version has rotted.
    pub(crate) fn damaged(&mut self, key: usize, version: Version) {
        let states = self.keys.get_mut(&key).into_iter().flat_map(|key| &mut key.states);
        states.filter(|state| state.version == version).for_each(|state| state.is_damaged = true);
    }

    /// An owner offers a deferred write. Returns the trace id for that request.
    pub(crate) fn offered(&mut self, number: u64, write: &Deferred, keys: &[Bytes]) -> Option<TraceId> {
        let key = keys.iter().position(|known| *known == write.key)?;
        self.offers.insert(number, (key, write.record.clone()));
        TraceId::new(number.into())
    }

    /// An executor has got a request, whose receipt would have this id.
    pub(crate) fn began(&mut self, trace: TraceId, id: WriteId) -> Result<(), String> {
        let number = trace.get() as u64;
        self.numbers.insert(id, number);
        match self.requests.get(&number).and_then(|request| request.follows) {
            Some(before) if !self.requests[&before].has_ended => {
                Err(format!("request {number} overtakes request {before} of its sequence"))
            }
            _ => Ok(()),
        }
    }

    /// Runs the request of a committed receipt on the model.
    fn run_request(&mut self, number: u64, verdict: Verdict) -> Result<(), String> {
        let request = self.requests.get_mut(&number).expect("it was submitted");
        let key = self.keys.entry(request.command.key).or_default();
        let found = key.present();
        if !found.gives(&request.operation, &verdict) {
            return Err(format!("a receipt has {verdict:?} after {found:?}: {request:?}"));
        }
        let (Verdict::Written { version, .. } | Verdict::Ran { version: Some(version), .. }) = verdict else {
            return Ok(());
        };
        if request.is_undone {
            return Err(format!("request {number} takes effect after its client has heard that it has not"));
        }
        if request.deferred_at.is_some_and(|acknowledged| acknowledged < found.begun) {
            return Err(format!(
                "request {number} was taken alone, and an attempt replaces the later {found:?}"
            ));
        }
        if request.change.replace(verdict).is_some() {
            return Err(format!("request {number} takes effect twice"));
        }
        // A lock's token is the stamp of the write that took it.
        if version.hlc <= found.version.hlc {
            return Err(format!("request {number} gets {version:?} after {found:?}"));
        }
        let value = found.changed_by(&request.operation).flatten();
        key.states.push(State { value, version, is_damaged: false, begun: request.begun });
        Ok(())
    }

    /// The same for an offer that the leader has taken.
    fn run_offer(&mut self, at: usize, record: &Record, time_ms: u64) -> Result<(), String> {
        let (key, version) = (self.keys.entry(at).or_default(), record.version);
        let found = key.present();
        if self.deferred.get(&(at, version)).is_some_and(|acknowledged| *acknowledged < found.begun) {
            return Err(format!("key {at}: the deferred write {version:?} replaces the later {found:?}"));
        }
        let writer = value(record).and_then(|value| self.requests.get(&value.cast_unsigned()));
        if let Some(writer) = writer.filter(|writer| writer.is_undone || !writer.may_be_deferred()) {
            return Err(format!("an offer has the value of {writer:?}"));
        }
        self.taken_offers.push((at, value(record)));
        key.states.push(State {
            value: record.visible(time_ms).and_then(|it| number(it)),
            version,
            is_damaged: false,
            begun: 0,
        });
        Ok(())
    }

    /// A client hears the result of a request at this time.
    fn hears(&mut self, command: Command, result: &Outcome, time: u64) -> Result<(), String> {
        let request = self.requests.get_mut(&command.number).expect("it was submitted");
        let states = &self.keys[&command.key].states[request.first_state..];
        let writes = matches!(request.operation, Operation::Change(_) | Operation::Run(_));
        let is_alone = match result {
            Ok(reply) => reply.consistency == Consistency::One,
            Err(why) => *why == Failure::PerhapsNotFound || command.consistency == Consistency::One,
        };
        request.has_ended = true;
        if self.is_forced {
            return Ok(());
        }
        let heard = match result {
            _ if is_alone => None,
            Ok(reply) if writes => Some(Some(reply.sum)),
            Ok(reply) => Some(value(&reply.clone().into_record())),
            Err(Failure::NotFound) if !writes => Some(None),
            Err(_) => None,
        };
        request.confirmed = request.confirmed.or(heard.map(|value| (time, value)));
        let is_right = match result {
            Ok(reply) if reply.content_type == LOST_CONTENT_TYPE => false,
            Ok(_) if is_alone && !request.may_go_alone() => false,
            Ok(reply) if writes && reply.version != Version::ABSENT => {
                let is_logged = request.change.as_ref().is_some_and(|verdict| tells(reply, verdict));
                if !is_logged {
                    self.deferred.insert((command.key, reply.version), time);
                    request.deferred_at = Some(time);
                }
                is_logged || is_alone && request.may_be_deferred()
            }
            Ok(reply) if is_alone && !writes => {
                return self.check_stale_read(command.key, reply.version, &reply.value);
            }
            Err(why) if why.is_unknown() => true,
            Err(Failure::NotFound | Failure::PerhapsNotFound) if is_alone => request.may_go_alone(),
            Ok(_) | Err(Failure::NotFound | Failure::Unmet(..)) => {
                request.is_undone = true;
                request.change.is_none()
                    && states.iter().any(|state| state.explains(&request.operation, result))
            }
            Err(_) => {
                request.is_undone = true;
                request.change.is_none()
            }
        };
        if is_right {
            Ok(())
        } else {
            Err(format!("{request:?} hears {result:?}, but the key had {states:?}"))
        }
    }

    /// After the run: searches for an order that explains what the clients have heard of each of the first keys.
    pub(crate) fn search(&self, keys: usize, counts: &mut Counts) -> Result<(), String> {
        if self.is_forced {
            return Ok(());
        }
        for key in 0..keys {
            counts.add(Kind::Searched, 1);
            let requests = self.requests.values().filter(|request| request.command.key == key);
            let mut operations = Vec::from_iter(requests.filter_map(Request::as_seen));
            for (_, value) in self.taken_offers.iter().filter(|(of, _)| *of == key) {
                let what = What::Write(value.map(i64::cast_unsigned));
                operations.push(linear::Operation { begun: 0, ended: None, what });
            }
            match linear::check(&operations, MAX_STEPS) {
                linear::Verdict::Linearizable => {}
                linear::Verdict::Not => {
                    return Err(format!("key {key}: no order of its requests explains them"));
                }
                linear::Verdict::Undecided => {
                    return Err(format!("key {key}: no order in {MAX_STEPS} steps"));
                }
            }
        }
        Ok(())
    }

    /// Checks that a read at one owner has returned a value that some log has had, or one that may be deferred.
    pub(crate) fn check_stale_read(&self, key: usize, version: Version, value: &[u8]) -> Result<(), String> {
        let found = number(value);
        let writer = found.and_then(|value| self.requests.get(&value.cast_unsigned()));
        let is_deferred = writer.is_some_and(|writer| writer.command.key == key && writer.may_be_deferred());
        let was_appended = self.keys[&key].appended.contains(&(version, found));
        if !(is_deferred || was_appended) || writer.is_some_and(|writer| writer.is_undone) {
            return Err(format!(
                "key {key}: a read at ONE returns {found:?} as {version:?}, which was never written"
            ));
        }
        Ok(())
    }
}

impl Env {
    /// A client hears the result of a request.
    pub(crate) fn check_reply(&mut self, command: Command, result: &Outcome) {
        self.note(|| format!("request {} ends: {result:?}", command.number));
        let (time, deferred) = (self.checker.time(), self.history.deferred.len());
        self.checker.verify(self.history.hears(command, result, time));
        self.counts.add(Kind::Deferred, (self.history.deferred.len() - deferred) as u64);

        self.counts.add(Kind::InDoubt, matches!(result, Err(Failure::InDoubt(..))).into());
        self.counts.add(Kind::ValueLost, (*result == Err(Failure::ValueLost)).into());
        let operation = &self.history.requests[&command.number].operation;
        let reads = !matches!(operation, Operation::Change(_) | Operation::Run(_));
        let is_alone = result.as_ref().is_ok_and(|reply| reply.consistency == Consistency::One);
        if let (Ok(reply), true) = (result, is_alone && !reads) {
            self.one_has.insert(reply.version);
        }
        let kind = match (Heard::of(result), operation) {
            (Heard::Done, _) if reads && is_alone => Kind::ReadOne,
            (Heard::Done, _) if reads => Kind::Read,
            _ if reads => Kind::ReadFailed,
            (Heard::Done, _) if is_alone => Kind::AckedOne,
            (Heard::Done, Operation::Run(_)) => Kind::Ran,
            (Heard::Done, Operation::Change(change)) if change.condition.is_some() => Kind::Updated,
            (Heard::Done, Operation::Change(change)) if change.edit == Edit::Delete => Kind::Deleted,
            (Heard::Done, _) => Kind::Acked,
            (Heard::Unmet, _) => Kind::Unmet,
            (Heard::Refused, _) => Kind::NothingDone,
            (Heard::Unknown, _) => Kind::Unknown,
        };
        self.count(kind);
    }

    /// An executor shows a whole record. If a later write of its entry has replaced it, no log has that record.
    pub(crate) fn note_shown(&mut self, record: &Record) {
        if self.history.is_forced {
            self.history.shown_after_force.insert(record.version);
        }
        let Some(&(key, state)) = self.history.replaced.get(&record.shown_version()) else { return };
        let mut record = record.clone();
        // A scan of keys leaves the value out.
        if record.value.as_ref().is_some_and(Bytes::is_empty) {
            record.value = state.value.map(|value| value.to_string().into());
        }
        let record = &record;
        if value(record) == state.value && self.checker.written(key, record.version).is_none() {
            self.checker.passed(key, record);
        }
    }

    /// A node's log makes a write.
    pub(crate) fn note_write(&mut self, node: Index, change: Change) {
        let Change::Log(set, write) = change else { return };
        match write {
            Write::Append(Entry { command: Some(command), .. }) => {
                let Action::Write(writes) = &command.action else { return };
                for written in &writes.records {
                    self.deals.sent(&written.key, &written.record);
                    if let Some(key) = self.plan.keys.iter().position(|known| *known == written.key) {
                        self.checker.appended(key, &written.record);
                        let shown = (written.record.shown_version(), value(&written.record));
                        self.history.keys.entry(key).or_default().appended.insert(shown);
                    }
                }
            }
            Write::Commit(entry) => {
                let broken = self.commit(node, set.id(), &entry);
                self.checker.verify(broken);
            }
            Write::Skip(..) => self.count(Kind::Skip),
            Write::Truncate(_) => self.count(Kind::Truncated),
            Write::Append(_) | Write::Promise(_) | Write::Loss(_) | Write::Trim(_) => {}
        }
    }

    fn commit(&mut self, node: Index, set: SetId, entry: &Entry<Arc<sets::Command>>) -> Result<(), String> {
        let position = entry.position;
        match self.history.committed.insert((set, position.index), position) {
            Some(known) if known == position => return Ok(()),
            Some(known) => return Err(format!("{node} commits {position:?}, but {known:?} is committed")),
            None => self.note(|| format!("{node} commits in set {:04x}: {entry:?}", set.0 as u16)),
        }
        let Some(command) = &entry.command else {
            self.count(Kind::Takeover);
            return Ok(());
        };
        self.count(Kind::Entry);
        self.checker.latest_shown_ms = self.checker.latest_shown_ms.max(command.time_ms);
        if self.history.is_forced {
            let Action::Forget(floors) = &command.action else { return Ok(()) };
            for (segment, floor) in floors {
                for key in self.keys_in(*segment) {
                    self.checker.all_forgotten(key, |record| floor.covers(record));
                }
            }
            return Ok(());
        }
        self.pass_time(set, command.time_ms);
        match &command.action {
            Action::Write(writes) => self.commit_writes(set, writes, command.time_ms)?,
            Action::Release(segments) => segments.iter().for_each(|segment| self.move_keys(*segment, None)),
            Action::Adopt { segments, .. } => {
                self.count(Kind::Adopted);
                segments.iter().for_each(|adopted| self.move_keys(adopted.segment, Some(set)));
            }
            Action::Forget(floors) => {
                floors.iter().for_each(|(segment, floor)| self.forget(*segment, *floor))
            }
        }
        self.pass_time(set, command.time_ms);
        Ok(())
    }

    fn commit_writes(&mut self, set: SetId, writes: &Writes, time_ms: u64) -> Result<(), String> {
        let mut changed = Vec::new();
        for (id, verdict) in receipts::decode(&writes.receipts).ok_or("a receipt has a wrong format")? {
            let Some(&number) = self.history.numbers.get(&id) else { continue };
            let has_changed = verdict.has_changed();
            match self.history.offers.get(&number).cloned() {
                Some((key, record)) if has_changed => {
                    self.count(Kind::OfferTaken);
                    changed.push(key);
                    self.history.run_offer(key, &record, time_ms)?;
                }
                Some(_) => {}
                None => {
                    changed.extend(has_changed.then_some(self.history.requests[&number].command.key));
                    self.history.run_request(number, verdict)?;
                }
            }
        }
        self.counts.add(Kind::Shared, (changed.len() > 1).into());
        for sets::Written { key: name, record, .. } in &writes.records {
            let Some(at) = self.plan.keys.iter().position(|known| known == name) else { continue };
            let changes = changed.extract_if(.., |other| *other == at).count();
            self.checker.committed(at, record);
            let key = self.history.keys.entry(at).or_default();
            for state in key.states.iter().rev().take(changes).skip(1) {
                self.history.replaced.insert(state.version, (at, *state));
            }
            (key.record, key.set) = (Some(record.clone()), Some(set));
            key.pass_time(time_ms);
            let model = key.present();
            let has = record.visible(time_ms).and_then(|it| number(it));
            if has != model.value || model.shown().is_some_and(|shown| shown != record.shown_version()) {
                return Err(format!("key {at}: an entry has {record:?}, but its requests leave {model:?}"));
            }
        }
        changed
            .first()
            .map_or(Ok(()), |key| Err(format!("key {key}: an entry has a change without a record")))
    }

    fn pass_time(&mut self, set: SetId, time_ms: u64) {
        for key in self.history.keys.values_mut().filter(|key| key.set == Some(set)) {
            key.pass_time(time_ms);
        }
    }

    /// The keys of the plan in a segment.
    fn keys_in(&self, segment: Segment) -> Vec<usize> {
        let layout = self.checker.newest().expect("there is a ring");
        (0..self.plan.keys.len()).filter(|key| layout.segment(&self.plan.keys[*key]) == segment).collect()
    }

    fn move_keys(&mut self, segment: Segment, to: Option<SetId>) {
        for key in self.keys_in(segment) {
            self.history.keys.entry(key).or_default().set = to;
        }
    }

    fn forget(&mut self, segment: Segment, floor: sets::Floor) {
        for at in self.keys_in(segment) {
            let key = self.history.keys.entry(at).or_default();
            let Some(record) = key.record.take_if(|record| floor.covers(record)) else { continue };
            if key.present().value.is_some() {
                self.checker.fail(format!("key {at}: {record:?} is forgotten before its expiry is final"));
            }
            self.checker.forgotten(at, record.version);
            self.count(if record.value.is_some() { Kind::ForgotExpired } else { Kind::Forgot });
        }
    }
}
