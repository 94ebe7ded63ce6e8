//! A draft: the entry that a leader makes of all requests that wait, one after the other.
//!
//! Writes run ahead: a request sees the engine, the tail, and the requests before it in the draft. Its reply then waits
//! until all that it has seen is committed. A follower evaluates its reads with a draft that it can't append.

use super::deferred::{Deferred, OFFERED};
use super::receipts::{self, Index, Lookup};
use crate::log::{Position, Term};
use crate::mutants::{Mutant, planted};
use crate::quick::{QuickMap, QuickSet};
use crate::record::clock::{Stamp, at_ms};
use crate::record::wall::Time;
use crate::record::{Record, Version};
use crate::replica::engine::{Engine, StorageError};
use crate::request::change::{self, Change, Edit, Unmet};
use crate::ring::node::{Moment, NodeId};
use crate::sets::data::Data;
use crate::sets::replica::Replica;
use crate::sets::store::receipts_slot;
use crate::sets::{
    Action, Attempt, Basis, Command, FreeSpace, Key, MAX_READ_BYTES, Now, Operation, Outcome, Partition,
    Replacement, Request, Set, Store, Verdict, Writes, Written,
};
use bytes::Bytes;

/// A draft takes no further write once its records have this many bytes, or its receipts.
const MAX_RECORD_BYTES: usize = 4 << 20;
const MAX_RECEIPT_BYTES: usize = 512 << 10;

pub(crate) struct Draft<'a, S> {
    replica: &'a Replica,
    data: &'a mut Data<S>,
    index: &'a mut Option<Index>,
    moment: Moment,
    /// The position that it will get; `None` if this replica can't append now.
    position: Option<Position>,
    space: FreeSpace,
    /// Whether a reply waits for it.
    is_needed: bool,
    /// All its requests are evaluated at this time.
    time: Time,
    clock: Stamp,
    repeated: Stamp,
    records: Vec<Written>,
    /// The index of each key in `records`.
    indexes: QuickMap<Bytes, usize>,
    record_bytes: usize,
    receipts: Vec<u8>,
    /// The keys for which requests have to wait.
    missing: Vec<Key>,
    /// The keys whose replacements wait.
    replacing: QuickSet<Bytes>,
    /// The [patience](Request::patience) of the present request.
    patience: Moment,
    /// The last entry that the present request has seen.
    seen: Option<Position>,
}

/// The result of a request, which its caller may not get yet.
#[derive(Debug)]
pub(crate) struct Evaluation {
    pub(crate) outcome: Outcome,
    /// The entry that has to be committed first.
    pub(crate) after: Option<Position>,
    /// Whether that has a record or a receipt of the request.
    pub(crate) is_logged: bool,
}

/// Why a request is not carried out.
enum Blocked {
    /// It has done nothing, and is evaluated again later.
    Waits,
    /// It has done nothing, and ends with this.
    Refused(Outcome),
    Failed(StorageError),
}

impl From<StorageError> for Blocked {
    fn from(error: StorageError) -> Self {
        Blocked::Failed(error)
    }
}

impl<'a, S: Store> Draft<'a, S> {
    pub(crate) fn new(
        me: NodeId,
        replica: &'a Replica,
        data: &'a mut Data<S>,
        index: &'a mut Option<Index>,
        now: &Now<'_>,
    ) -> Self {
        Draft {
            replica,
            data,
            index,
            moment: now.moment,
            position: replica.log.next_position().ok(),
            space: FreeSpace::of_set(&replica.set, me, now),
            is_needed: false,
            time: if planted(Mutant::TimeOfOwnClock) { now.time } else { replica.tip.time(now) },
            clock: replica.tip.clock,
            repeated: replica.tip.repeated,
            records: Vec::new(),
            indexes: QuickMap::default(),
            record_bytes: 0,
            receipts: Vec::new(),
            missing: Vec::new(),
            replacing: QuickSet::default(),
            patience: Moment::MAX,
            seen: None,
        }
    }

    /// Carries out a request. `None` if it has to wait: for the next entry, for a fetch, for the receipts, or for a
    /// move.
    pub(crate) fn evaluate(&mut self, request: &Request) -> Result<Option<Evaluation>, StorageError> {
        self.seen = None;
        self.patience = request.patience;
        let logged_bytes = self.record_bytes + self.receipts.len();
        let keys = &request.keys;
        let result = match &request.operation {
            Operation::Read => self.read(keys),
            Operation::Inspect(allowance) => self.inspect(&keys[0], *allowance),
            Operation::Peek => self.peek(&keys[0]),
            Operation::Replace(replacement) => {
                let result = self.replace(&keys[0], replacement);
                if matches!(result, Err(Blocked::Waits)) {
                    self.replacing.insert(keys[0].name.clone());
                }
                result
            }
            Operation::Write { changes, attempt } => {
                self.once(keys, *attempt, |draft| draft.write(keys, changes, attempt.floor))
            }
            Operation::Offer(write, attempt) => {
                self.once(keys, *attempt, |draft| draft.take_offer(&keys[0], write, attempt.floor))
            }
            Operation::ReadAlone | Operation::Defer(_) => unreachable!("these need no log"),
        };
        match result {
            Ok(outcome) => {
                self.is_needed |= self.seen.is_some() && self.seen == self.position;
                Ok(Some(Evaluation {
                    outcome,
                    after: self.seen,
                    is_logged: self.record_bytes + self.receipts.len() > logged_bytes,
                }))
            }
            Err(Blocked::Waits) => Ok(None),
            Err(Blocked::Refused(outcome)) => Ok(Some(Evaluation { outcome, after: None, is_logged: false })),
            Err(Blocked::Failed(error)) => Err(error),
        }
    }

    /// The command to propose, if any, and the keys to fetch.
    pub(crate) fn finish(self) -> (Option<Command>, Vec<Key>) {
        let writes =
            Writes { records: self.records, receipts: self.receipts.into(), repeated: self.repeated };
        let command = Command {
            clock: self.clock,
            time_ms: self.time.now_ms,
            ..self.replica.command(Action::Write(writes))
        };
        (self.is_needed.then_some(command), self.missing)
    }

    fn read(&mut self, keys: &[Key]) -> Result<Outcome, Blocked> {
        if planted(Mutant::ReadSkipsTail)
            && let [key] = keys
            && self.replica.serves(key, self.data)
            && self.data.is_exact(Partition::Segment(key.segment), &key.name)
        {
            let Some(record) = self.stored(key)? else { return Ok(Outcome::Read(vec![None])) };
            return Ok(Outcome::Read(vec![self.has_value(&record)?.then_some(record)]));
        }
        Ok(Outcome::Read(self.values(keys, |_| true)?))
    }

    fn inspect(&mut self, key: &Key, allowance: usize) -> Result<Outcome, Blocked> {
        self.require(std::slice::from_ref(key), |_| true)?;
        let mut record = self.record(key)?;
        if let Some(record) = &mut record
            && !self.has_value(record)?
        {
            record.value = None;
        }
        Ok(match record.as_ref().map_or(0, Record::value_bytes) {
            bytes if bytes > allowance => Outcome::OverAllowance(bytes),
            _ => Outcome::Inspected(record.map(Box::new), self.replica.committed.floor(key.segment).clock),
        })
    }

    fn peek(&mut self, key: &Key) -> Result<Outcome, Blocked> {
        // A call releases its latch before its replacement commits. The next call must see that replacement.
        if self.replacing.contains(&key.name) && !planted(Mutant::PeekOvertakesReplacement) {
            return Err(Blocked::Waits);
        }
        self.require_room()?;
        self.require(std::slice::from_ref(key), |_| true)?;
        let record = self.record(key)?;
        self.seen = None;
        Ok(Outcome::Peeked(record.map(Box::new), self.basis(key)))
    }

    fn replace(&mut self, key: &Key, replacement: &Replacement) -> Result<Outcome, Blocked> {
        let Replacement { basis, record, space, writes } = replacement;
        // Another set has the receipts of these writes, and the peek may have shown an entry that it never committed.
        if basis.since != key.since && !planted(Mutant::BasisOutlivesStay) {
            return Err(Blocked::Refused(Outcome::Conflict));
        }
        let mut preempted = Vec::new();
        for (at, (attempt, _)) in writes.iter().enumerate() {
            preempted.extend(self.earlier_outcome(*attempt)?.map(|outcome| (at, outcome)));
        }
        if !preempted.is_empty() && !planted(Mutant::ReplacementIgnoresReceipts) {
            return Ok(Outcome::Preempted(preempted));
        }
        self.require_room()?;
        if !self.holds(key, basis)? {
            return Err(Blocked::Refused(Outcome::Conflict));
        }
        if record.is_some() && self.space < *space {
            return Err(Blocked::Refused(Outcome::NoSpace));
        }

        let logged = writes.iter().filter(|(attempt, verdict)| attempt.is_repeat || verdict.has_changed());
        let floors = logged.clone().map(|(attempt, _)| attempt.floor);
        let Some(floor) = floors.chain(record.as_ref().map(|record| record.shown_version().hlc)).max() else {
            return Ok(Outcome::Replaced(*basis));
        };
        let version = Version { hlc: self.stamp(floor), node: self.author() };
        if let Some(record) = record {
            let renews = Some(if record.is_placeholder() { version } else { record.shown_version() });
            self.add_record(key, Record { version, renews, ..record.clone() });
            self.seen = self.position;
        }
        for (attempt, verdict) in logged {
            self.add_receipt(*attempt, verdict)?;
        }
        Ok(Outcome::Replaced(self.basis(key)))
    }

    fn basis(&self, key: &Key) -> Basis {
        Basis { since: key.since, term: self.replica.term(), clock: self.clock, time: self.time }
    }

    /// Whether a key is as the peek with this basis has shown it.
    fn holds(&mut self, key: &Key, basis: &Basis) -> Result<bool, Blocked> {
        // The peek may have shown an entry that was never committed.
        if basis.term != self.replica.term() && !planted(Mutant::BasisOutlivesTerm) {
            return Ok(false);
        }
        self.require(std::slice::from_ref(key), |_| true)?;
        let Some(record) = self.record(key)? else {
            return Ok(self.replica.tip.floor(key.segment).clock <= basis.clock
                || planted(Mutant::BasisIgnoresFloor));
        };
        let had_value = record.visible(basis.time.now_ms).is_some();
        let is_same_value = self.has_value(&record)? == had_value || planted(Mutant::BasisOutlivesValue);
        Ok(is_same_value && (record.version.hlc <= basis.clock || planted(Mutant::BasisOutlivesRecord)))
    }

    /// Checks that this draft can take a further write.
    fn require_room(&self) -> Result<(), Blocked> {
        let is_full = self.record_bytes >= MAX_RECORD_BYTES || self.receipts.len() >= MAX_RECEIPT_BYTES;
        if self.position.is_none() || is_full { Err(Blocked::Waits) } else { Ok(()) }
    }

    /// The outcome of a write that another attempt has carried out, or may have.
    fn earlier_outcome(&mut self, attempt: Attempt) -> Result<Option<Outcome>, Blocked> {
        Ok(match self.receipt(attempt)? {
            Lookup::Found(verdict) => Some(Outcome::Evaluated(verdict)),
            Lookup::Unsure if attempt.is_repeat => Some(Outcome::Forgotten),
            Lookup::Unsure => Some(Outcome::FloorTooLow(self.clock)),
            Lookup::Absent => None,
        })
    }

    /// Carries out a write by calling `evaluate`, unless another attempt has done that, or may have.
    fn once(
        &mut self,
        keys: &[Key],
        attempt: Attempt,
        evaluate: impl FnOnce(&mut Self) -> Result<Verdict, Blocked>,
    ) -> Result<Outcome, Blocked> {
        if let Some(outcome) = self.earlier_outcome(attempt)? {
            return Ok(outcome);
        }
        if attempt.is_repeat
            && let Some(outcome) = self.outcome_after_move(keys)
        {
            return Ok(outcome);
        }
        self.require_room()?;
        let verdict = evaluate(self)?;
        if let Verdict::Unmet { .. } = verdict {
            // A repeat needs a receipt all the same, because its first attempt may still arrive.
            if !attempt.is_repeat || planted(Mutant::UnmetRepeatUnlogged) {
                return Ok(Outcome::Evaluated(verdict));
            }
            self.stamp(attempt.floor);
        }
        self.add_receipt(attempt, &verdict)?;
        Ok(Outcome::Evaluated(verdict))
    }

    /// The outcome of a repeat without a receipt, if a key has left the set.
    ///
    /// It needn't wait for the release. The majority that confirms this term has installed the move, so no later leader
    /// carries out an attempt.
    fn outcome_after_move(&self, keys: &[Key]) -> Option<Outcome> {
        let key = keys.iter().find(|key| self.data.placement().home(key.segment).since != key.since)?;
        let knows_stay =
            self.replica.tip.tenures.get(&key.segment).is_some_and(|tenure| tenure.since == key.since);
        // A set of one begins again after damage, without its receipts.
        let may_lack_receipt = !knows_stay && self.replica.set.nodes().len() == 1;
        Some(if may_lack_receipt { Outcome::Forgotten } else { Outcome::Moved })
    }

    fn write(&mut self, keys: &[Key], changes: &[Change], floor: Stamp) -> Result<Verdict, Blocked> {
        let space = self.space;
        let values = self.values(keys, |at| !is_blind(&changes[at]) || space == FreeSpace::Scarce)?;
        for (at, (change, value)) in changes.iter().zip(&values).enumerate() {
            match value.as_ref().filter(|_| !is_blind(change)) {
                Some(value) if value.is_intent() => return Err(Blocked::Refused(Outcome::Unsettled)),
                Some(value) if value.is_lost() => return Err(Blocked::Refused(Outcome::Damaged)),
                _ => {}
            }
            if let Some(why) = change.unmet(value.as_ref(), self.time.now_ms) {
                return Ok(Verdict::Unmet { at, why, version: value.as_ref().map(Record::shown_version) });
            }
        }
        if !changes.iter().zip(&values).all(|(change, value)| space.allows(&change.edit, value.as_ref())) {
            return Err(Blocked::Refused(Outcome::NoSpace));
        }
        let version = Version { hlc: self.stamp(floor), node: self.author() };
        let (mut sums, mut starts_ttl) = (Vec::new(), false);
        for ((key, change), value) in keys.iter().zip(changes).zip(&values) {
            if change.edit == Edit::Nothing {
                continue;
            }
            let record = change.apply(value.as_ref(), version, self.time).expect("its condition holds");
            if matches!(change.edit, Edit::Increment { .. }) {
                sums.extend(change::number(&record));
            }
            let before = value.as_ref().filter(|_| !is_blind(change));
            starts_ttl |= record.has_new_expiry(before.and_then(|value| value.expires_at_ms));
            self.add_record(key, record);
        }
        Ok(Verdict::Written { version, sums, ttl_start_ms: starts_ttl.then_some(self.time.latest_ms) })
    }

    fn take_offer(&mut self, key: &Key, write: &Deferred, floor: Stamp) -> Result<Verdict, Blocked> {
        self.require(std::slice::from_ref(key), |_| true)?;
        let record = self.record(key)?;
        let forgotten = self.replica.tip.floor(key.segment).clock;
        if !write.replaces(record.as_ref(), forgotten) {
            self.see_tail();
            return Ok(Verdict::Unmet { at: 0, why: Unmet::Condition, version: None });
        }
        if self.space != FreeSpace::Plenty
            && (write.record.value.is_some() || !self.space.allows(&Edit::Delete, record.as_ref()))
        {
            return Err(Blocked::Refused(Outcome::NoSpace));
        }
        let taken = write.taken(self.stamp(floor.max(write.record.version.hlc)), record.as_ref(), forgotten);
        let version = taken.version;
        self.add_record(key, taken);
        Ok(Verdict::Written { version, sums: Vec::new(), ttl_start_ms: None })
    }

    fn add_record(&mut self, key: &Key, record: Record) {
        let written = Written { token: key.token, key: key.name.clone(), record };
        self.record_bytes += written.bytes();
        match self.indexes.get(&key.name) {
            Some(at) => self.records[*at] = written,
            None => {
                self.indexes.insert(key.name.clone(), self.records.len());
                self.records.push(written);
            }
        }
    }

    /// The node in its versions, which names the term. A later term may repeat the stamps of entries that were never
    /// committed.
    fn author(&self) -> u64 {
        let term = if planted(Mutant::VersionsRepeat) { Term::default() } else { self.replica.term() };
        self.replica.set.author(term)
    }

    fn stamp(&mut self, floor: Stamp) -> Stamp {
        let floor = if planted(Mutant::StampBelowFloor) { 0 } else { floor };
        self.clock = (self.clock.max(floor) + 1).max(at_ms(self.time.clock_ms()));
        self.clock
    }

    /// Whether another attempt of this write has a receipt.
    fn receipt(&mut self, attempt: Attempt) -> Result<Lookup, Blocked> {
        if attempt.floor < self.replica.tip.horizon && !planted(Mutant::HorizonIgnored) {
            return Ok(Lookup::Unsure);
        }
        let may_be_overtaken = attempt.floor <= self.repeated && !planted(Mutant::FirstAttemptUnchecked);
        if !attempt.is_repeat && !may_be_overtaken {
            return Ok(Lookup::Absent);
        }
        let set = self.replica.set.id();
        if !self.data.is_complete(set, Partition::Receipts(set))
            && !planted(Mutant::IncompleteReceiptsTrusted)
        {
            return Err(Blocked::Waits);
        }
        let index = match self.index {
            Some(index) => index,
            None => self.index.insert(uncommitted_receipts(self.replica, &self.receipts)?),
        };
        let lookup = index.find(attempt, self.data.engine()?, receipts_slot(set), self.moment)?;
        if matches!(lookup, Lookup::Found(_)) && !planted(Mutant::UncommittedReceiptShown) {
            self.see_tail();
            if !self.receipts.is_empty() {
                self.seen = self.position;
            }
        }
        Ok(lookup)
    }

    fn add_receipt(&mut self, attempt: Attempt, verdict: &Verdict) -> Result<(), StorageError> {
        let start = self.receipts.len();
        receipts::encode(attempt.id, verdict, &mut self.receipts);
        if attempt.is_repeat {
            self.repeated = self.repeated.max(attempt.floor);
        }
        self.seen = self.position;
        self.index.as_mut().map_or(Ok(()), |index| index.add(&self.receipts[start..]))
    }

    /// The records of the keys that have a value, as far as they are needed.
    fn values(
        &mut self,
        keys: &[Key],
        is_needed: impl Fn(usize) -> bool,
    ) -> Result<Vec<Option<Record>>, Blocked> {
        self.require(keys, &is_needed)?;
        let mut values = vec![None; keys.len()];
        let mut bytes = 0;
        for (at, key) in keys.iter().enumerate().filter(|(at, _)| is_needed(*at)) {
            let Some(record) = self.record(key)? else { continue };
            values[at] = self.has_value(&record)?.then_some(record);
            bytes += values[at].as_ref().map_or(0, Record::value_bytes);
            if bytes > MAX_READ_BYTES {
                return Err(Blocked::Refused(Outcome::TooLarge));
            }
        }
        Ok(values)
    }

    /// Checks that the set serves these keys, and that this replica has the records that are needed.
    fn require(&mut self, keys: &[Key], is_needed: impl Fn(usize) -> bool) -> Result<(), Blocked> {
        if !keys.iter().all(|key| self.replica.serves(key, self.data)) {
            return Err(Blocked::Waits);
        }
        let missing = keys.iter().enumerate().filter(|(at, key)| is_needed(*at) && !self.is_known(key));
        let missing = Vec::from_iter(missing.map(|(_, key)| key.clone()));
        if missing.is_empty() {
            return Ok(());
        }
        self.missing.extend(missing);
        Err(Blocked::Waits)
    }

    /// Whether this replica has the latest record of a key.
    fn is_known(&self, key: &Key) -> bool {
        self.data.is_exact(Partition::Segment(key.segment), &key.name)
            || self.indexes.contains_key(&key.name)
            || self.replica.tail.contains_key(&key.name)
            || planted(Mutant::IncompleteCopyTrusted)
    }

    fn record(&mut self, key: &Key) -> Result<Option<Record>, Blocked> {
        if let Some(at) = self.indexes.get(&key.name) {
            self.seen = self.position;
            return Ok(Some(self.records[*at].record.clone()));
        }
        if let Some((position, record)) = self.replica.tail.get(&key.name) {
            if !planted(Mutant::TailShownUncommitted) {
                self.seen = self.seen.max(Some(*position));
            }
            return Ok(Some(record.clone()));
        }
        self.stored(key)
    }

    /// The record in the engine. A damaged value has to be fetched.
    fn stored(&mut self, key: &Key) -> Result<Option<Record>, Blocked> {
        let slot = self.data.slot(Partition::Segment(key.segment)).expect("a node owns what it serves");
        let record = self.data.engine()?.get(slot, &key.name)?;
        if record.as_ref().is_none_or(|record| !record.is_lost_at(self.replica.committed.time_ms)) {
            return Ok(record);
        }
        // Waiting would bring no further answer.
        if self.patience < Moment::MAX && self.data.lost_keys.contains(&key.name) {
            return Ok(record);
        }
        self.missing.push(key.clone());
        if self.moment < self.patience { Err(Blocked::Waits) } else { Ok(record) }
    }

    /// Whether a record has a value that has not expired. An expiry is final, although the next leader's clock may be
    /// behind. So it needs an entry with that time.
    fn has_value(&mut self, record: &Record) -> Result<bool, Blocked> {
        // A full owner has freed this value, by an entry that this follower has yet to apply.
        if record.value.is_none()
            && !self.replica.log.is_serving()
            && record.expires_at_ms.is_some_and(|at_ms| at_ms > self.replica.committed.time_ms)
        {
            return Err(Blocked::Waits);
        }
        let is_gone_at = |time_ms| record.visible(time_ms).is_none();
        if !is_gone_at(self.time.now_ms) {
            return Ok(true);
        }
        if is_gone_at(self.replica.committed.time_ms) || planted(Mutant::ExpiryUnlogged) {
            return Ok(false);
        }
        if is_gone_at(self.replica.tip.time_ms) {
            self.see_tail();
        } else {
            self.seen = Some(self.position.ok_or(Blocked::Waits)?);
        }
        Ok(false)
    }

    fn see_tail(&mut self) {
        self.seen = self.seen.max(self.replica.log.tail().next_back().map(|entry| entry.position));
    }
}

impl Set {
    /// The [node](Version::node) in the versions of a term.
    pub fn author(&self, term: Term) -> u64 {
        (self.id().0 as u64 ^ (term.number << 16 | term.leader as u64)) & !OFFERED
    }

    /// The term that a version names. The node of any other version is as good as random, so it almost never names one.
    pub fn term_of(&self, version: Version) -> Option<Term> {
        let bits = (version.node ^ self.id().0 as u64) & !OFFERED;
        let term = Term { number: bits >> 16, leader: usize::from(bits as u16) };
        (term.number <= u32::MAX.into() && term.leader < self.nodes().len()).then_some(term)
    }
}

/// Whether a change does the same, whatever the key has.
fn is_blind(change: &Change) -> bool {
    change.condition.is_none() && matches!(change.edit, Edit::Put { .. } | Edit::Delete)
}

/// A new index, with the receipts of the tail and of the draft.
fn uncommitted_receipts(replica: &Replica, drafted: &[u8]) -> Result<Index, StorageError> {
    let mut index = Index::new(replica.term());
    for command in replica.log.tail().filter_map(|entry| entry.command.as_ref()) {
        if let Action::Write(writes) = &command.action {
            index.add(&writes.receipts)?;
        }
    }
    index.add(drafted)?;
    Ok(index)
}
