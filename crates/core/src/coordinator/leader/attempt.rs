//! One attempt to carry out a [transaction](crate::transaction) under locks, as its leader drives it.
//!
//! The keys have their numbers in the transaction. The decision, if there may be one, has the next number.
//!
//! Until it has sent its commit, an attempt may abort for any reason. Afterwards it never says that nothing was done,
//! unless the commit was refused with that promise, or the decision is [aborted]. A missing decision proves nothing,
//! because a [sweep](super::sweep) may have deleted it. An internal transaction that changes one key has no decision.
//! Its commit has a receipt, and a [repeat](crate::repeat) that changes nothing asks for that.

use super::draft::{Draft, Found};
use super::plan::{FIRST_IN_FLIGHT, InFlight, Next, Part, Plan, Times};
use super::sweep;
use crate::coordinator::context::Written;
use crate::coordinator::{Excess, Failure, Operation, Reply, Request};
use crate::mutants::{Mutant, planted};
use crate::record::intent::{AttemptId, aborted};
use crate::record::wall::Time;
use crate::record::{Record, Version};
use crate::repeat;
use crate::request::change::{Change, Edit};
use crate::request::machine::Outcome;
use crate::request::quorum::Consistency;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Epoch;
use crate::transaction::{
    LEASE, LockStep, MAX_READ_BYTES, MAX_USED_BYTES, Ran, STEP_TIMEOUT, Step, Transaction,
};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often the leader renews its leases.
const KEEP_EVERY: Duration = LEASE.checked_div(4).unwrap();

/// When it first does so, if it still waits for locks. Transactions that wait in a circle stand still until then.
const FIRST_KEEP: Duration = Duration::from_millis(10);

/// The timeout of a renewal, beyond two round trips. A small attempt aborts if that coordinator is silent. Otherwise a node that hangs would
/// block the keys of other nodes until the deadline. A large one has too much to lose, and waits until a step times out.
const KEEP_TIMEOUT: Duration = Duration::from_millis(400);

/// The number of the requests that renew leases.
pub(super) const KEEP: usize = usize::MAX;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Stage {
    Lock,
    /// The program runs.
    Judge,
    /// Intents and old contents are written.
    Write,
    Commit,
    /// The commit may have failed, so the decision or the receipt is read.
    Verify,
    /// The intents are replaced.
    Finish,
    /// The keys are settled for which that has failed.
    Settle,
    /// The decision is deleted.
    Delete,
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Attempt {
    id: AttemptId,
    age: Version,
    transaction: Arc<Transaction>,
    decision: Bytes,
    stage: Stage,
    requests: InFlight,
    /// The lock of each key, once it is granted.
    locks: Vec<Option<Lock>>,
    found: Found,
    draft: Option<Draft>,
    /// The key whose write is the commit; `None` if nothing changes.
    commits: Option<usize>,
    /// The nodes that have got its steps, and whether each is being asked to renew its lease.
    nodes: BTreeMap<NodeId, bool>,
    keep_at: Moment,
    /// The first failure of this stage. In [`Stage::Verify`], it is that of the commit.
    failure: Option<Failed>,
    /// The first node that has refused a step for lack of memory.
    without_memory: Option<NodeId>,
    /// Whether [`Stage::Verify`] has shown that the commit will never take effect.
    is_refuted: bool,
    /// The keys whose intents may not have been replaced.
    unsettled: Vec<usize>,
}

/// A key that a coordinator has locked, and holds.
#[derive(Clone, Copy, Debug)]
struct Lock {
    node: NodeId,
    version: Version,
    epoch: Epoch,
    /// The size of the values that its hold has.
    bytes: usize,
}

/// A request that has failed.
#[derive(Debug)]
struct Failed {
    /// The number of its key, or [`KEEP`].
    at: usize,
    why: Failure,
}

/// The keys that the reply to a [`Step::Keep`] names.
fn positions(reply: &Reply) -> impl Iterator<Item = usize> {
    reply.value.as_chunks().0.iter().map(|it| u32::from_be_bytes(*it) as usize)
}

/// Whether a transaction needs intents and a decision to change so many keys.
fn needs_decision(transaction: &Transaction, changes: usize) -> bool {
    let needs_decision = changes > usize::from(transaction.is_internal());
    if planted(Mutant::OnlyChangeCommitsItself) {
        return changes > 1;
    }
    needs_decision
}

impl Attempt {
    pub(super) fn start(
        id: AttemptId,
        age: Version,
        transaction: Arc<Transaction>,
        most_in_flight: usize,
        now: Moment,
    ) -> Self {
        let keys = transaction.keys().len();
        let mut locks = keys + usize::from(needs_decision(&transaction, transaction.written().count()));
        if planted(Mutant::DecisionUnlocked) {
            locks = keys;
        }
        let most_bytes = if transaction.written().next().is_some() { MAX_USED_BYTES } else { MAX_READ_BYTES };
        Attempt {
            id,
            age,
            transaction,
            decision: id.decision(),
            stage: Stage::Lock,
            requests: InFlight::of(0..locks, most_in_flight),
            locks: vec![None; locks],
            found: Found::new(keys, most_bytes),
            draft: None,
            commits: None,
            nodes: BTreeMap::new(),
            keep_at: now + FIRST_KEEP,
            failure: None,
            without_memory: None,
            is_refuted: false,
            unsettled: Vec::new(),
        }
    }

    fn key(&self, at: usize) -> Bytes {
        self.transaction.keys().get(at).map_or(&self.decision, |key| &key.key).clone()
    }

    fn change(&self, at: usize) -> Option<&Record> {
        self.draft.as_ref()?.change(at)
    }

    /// The numbers of the keys that change.
    fn changed(&self) -> impl Iterator<Item = usize> {
        (0..self.transaction.keys().len()).filter(|at| self.change(*at).is_some())
    }

    fn has_intents(&self) -> bool {
        self.commits == Some(self.transaction.keys().len())
    }

    fn step(&self, at: usize, step: Step) -> Request {
        Request::new(self.key(at), Operation::Step(self.id, Box::new(step)), Consistency::Quorum)
    }

    /// The request of this stage for a key.
    fn request(&self, at: usize, Times { now, deadline, .. }: Times) -> Next {
        let lock = self.locks.get(at).copied().flatten();
        let (version, epoch) = lock.map_or((Version::ABSENT, 0), |lock| (lock.version, lock.epoch));
        let deadline = match self.stage {
            Stage::Lock => deadline,
            Stage::Write | Stage::Commit => deadline.min(now + STEP_TIMEOUT),
            _ => now + STEP_TIMEOUT,
        };
        let decision = || sweep::decision_of(self.changed().map(|at| self.transaction.keys()[at].token));
        let step = match (self.stage, self.change(at)) {
            (Stage::Lock | Stage::Judge, _) => {
                let key = self.transaction.keys().get(at);
                let needs_value = key.is_some_and(|key| key.usage.needs_value);
                let condition = key.and_then(|key| Some(key.condition?.1));
                Step::Lock(LockStep { age: self.age, position: at as u32, needs_value, condition })
            }
            (Stage::Write, Some(record)) => Step::Propose(record.clone()),
            (Stage::Write, None) => Step::Release(version),
            (Stage::Commit, Some(record)) => Step::Commit(record.clone()),
            (Stage::Commit, None) if planted(Mutant::DecisionUnlocked) => {
                let edit = Edit::Put { value: decision(), content_type: String::new(), ttl: None };
                return Next::ask(
                    at,
                    self.key(at),
                    Operation::Change(Change { condition: None, edit }),
                    deadline,
                );
            }
            (Stage::Commit, None) => Step::Commit(Record::value(version, decision())),
            (Stage::Verify, Some(_)) => {
                let (floor, ceiling) = (version.hlc.saturating_sub(1), version.hlc);
                let window =
                    Some(repeat::Window { id: self.id.commit(), epoch, floor, ceiling, is_repeat: true });
                let request =
                    Request { window, ..Request::new(self.key(at), Operation::Unlock, Consistency::Quorum) };
                return Next::Ask { number: at, request, to: None, deadline };
            }
            (Stage::Verify, None) => return Next::ask(at, self.key(at), Operation::Look(false), deadline),
            (Stage::Finish, _) => Step::Finish,
            (Stage::Settle, _) => return Next::ask(at, self.key(at), Operation::Unlock, deadline),
            (Stage::Delete, _) => return sweep::delete(self.decision.clone(), now),
        };
        Next::Ask { number: at, request: self.step(at, step), to: lock.map(|lock| lock.node), deadline }
    }

    /// The request of this stage for a key was made. Under a lock, it is known how much that writes.
    fn asked(&mut self, at: usize) {
        let (Some(Some(lock)), Some(draft)) = (self.locks.get_mut(at), &mut self.draft) else { return };
        if self.stage == Stage::Write {
            lock.bytes += draft.sent(at);
        }
        self.requests.expect(lock.bytes);
    }

    fn begin(&mut self, stage: Stage, numbers: impl IntoIterator<Item = usize>) {
        self.stage = stage;
        self.requests.restart(numbers);
    }

    /// Begins the next stage after all requests of this one have ended. Returns whether there is one.
    fn next_stage(&mut self, time: Time, out: &mut Vec<Next>) -> bool {
        match (self.stage, self.failure.take()) {
            (Stage::Lock, _) => {
                let found = std::mem::take(&mut self.found);
                self.draft = Some(Draft::judge(&self.transaction, found, time, out));
                self.begin(Stage::Judge, []);
            }
            (Stage::Judge, _) => {
                let commits = match needs_decision(&self.transaction, self.changed().count()) {
                    true => Some(self.transaction.keys().len()),
                    false => self.changed().next(),
                };
                self.commits = commits;
                self.begin(Stage::Write, (0..self.locks.len()).filter(|at| Some(*at) != commits));
            }
            (Stage::Write, _) => self.begin(Stage::Commit, self.commits),
            // It has committed, but the client must not rely on its time to live.
            (Stage::Commit, Some(Failed { why: why @ Failure::ExpiresEarly, .. })) => {
                out.push(Next::reply(Err(why)));
                return false;
            }
            (Stage::Commit, Some(failure)) => {
                self.failure = Some(failure);
                self.begin(Stage::Verify, self.commits);
            }
            (Stage::Verify, Some(Failed { at, why })) => {
                out.push(Next::reply(Err(Failure::Undecided(self.key(at), Box::new(why)))));
                return false;
            }
            (Stage::Commit | Stage::Verify, None) => return self.has_committed(out),
            (Stage::Finish, _) => {
                let unsettled = std::mem::take(&mut self.unsettled);
                self.begin(Stage::Settle, unsettled);
            }
            (Stage::Settle, None) => self.begin(Stage::Delete, [0]),
            // A sweep deletes the decision later.
            (Stage::Settle, Some(_)) | (Stage::Delete, _) => return false,
        }
        true
    }

    /// Replies to the client. Returns whether there are intents to replace.
    fn has_committed(&mut self, out: &mut Vec<Next>) -> bool {
        let changed: Vec<usize> = self.changed().collect();
        for (at, record) in changed.iter().filter_map(|at| Some((*at, self.change(*at)?))) {
            let (token, may_be_absent) = (self.transaction.keys()[at].token, record.value.is_none());
            out.push(Next::Wrote(Written { token, version: record.version, may_be_absent }));
        }
        out.extend(self.draft.as_mut().and_then(Draft::take_reply));
        self.begin(Stage::Finish, changed);
        if planted(Mutant::DecisionDeletedEarly) {
            self.begin(Stage::Delete, [0]);
        }
        self.has_intents()
    }

    /// Whether the attempt has failed, and certainly has not committed.
    fn has_failed(&self) -> bool {
        self.failure.as_ref().is_some_and(|Failed { why, .. }| match self.stage {
            Stage::Lock | Stage::Judge | Stage::Write => true,
            Stage::Commit if planted(Mutant::UnknownCommitTakenAsAbort) => true,
            Stage::Commit => !why.is_unknown(),
            Stage::Verify => self.is_refuted,
            Stage::Finish | Stage::Settle | Stage::Delete => false,
        })
    }

    fn aborts(&self) -> impl Iterator<Item = Next> {
        self.nodes.keys().map(|node| Next::Tell(*node, self.step(KEEP, Step::Abort)))
    }

    fn abort(&mut self, Failed { at, why }: Failed, out: &mut Vec<Next>) {
        if let (Failure::TooLarge(Excess::Held), Some(node)) = (&why, self.without_memory) {
            self.nodes.remove(&node);
            return out.extend(
                self.aborts().chain([Next::AwaitMemory(node, self.step(KEEP, Step::Abort)), Next::End]),
            );
        }
        out.extend(self.aborts());
        let condition = self.transaction.keys().get(at).and_then(|key| key.condition);
        let is_passing = match &why {
            Failure::NotHeld | Failure::Unsent | Failure::KeyBusy | Failure::Late => true,
            // Pauses of this node or of the key's coordinator have used up a step's timeout. The client's may be longer.
            Failure::NoOwnerReached => self.stage != Stage::Lock,
            // The next decision may have other owners.
            Failure::Owners(Outcome::NoSpace, _) => at == self.transaction.keys().len(),
            why => why.is_unknown(),
        };
        let failure = match (why, condition) {
            (Failure::Unmet(why, current), Some((position, _))) => Failure::UnmetAt(position, why, current),
            (why @ (Failure::TooLarge(_) | Failure::SlowProgram | Failure::KeyBusy), _) => why,
            (why, _) => Failure::Undone(self.key(at), Box::new(why)),
        };
        out.extend([if is_passing { Next::Again(failure) } else { Next::reply(Err(failure)) }, Next::End]);
    }

    /// Fails the attempt, or replies that its outcome is unknown, because the client's deadline has passed.
    fn time_out(&mut self, out: &mut Vec<Next>) {
        match (self.stage, self.commits) {
            (Stage::Lock, _) => self.failure = Some(Failed { at: KEEP, why: Failure::KeyBusy }),
            (Stage::Judge, _) => self.failure = Some(Failed { at: KEEP, why: Failure::SlowProgram }),
            (Stage::Write, _) => self.failure = Some(Failed { at: KEEP, why: Failure::Late }),
            (Stage::Commit | Stage::Verify, Some(at)) if !self.requests.is_done() => {
                let why = Box::new(Failure::Owners(Outcome::TimedOut, Vec::new()));
                out.push(Next::reply(Err(Failure::Undecided(self.key(at), why))));
            }
            _ => {}
        }
    }

    fn keep(&mut self, Times { now, round_trip, .. }: Times, out: &mut Vec<Next>) {
        let yields = self.stage == Stage::Lock;
        if now < self.keep_at || self.stage > Stage::Finish || (yields && self.requests.is_done()) {
            return;
        }
        self.keep_at = now + KEEP_EVERY;
        let request = self.step(KEEP, Step::Keep { yields });
        for (node, is_asked) in self.nodes.iter_mut().filter(|(_, is_asked)| !**is_asked) {
            *is_asked = true;
            out.push(Next::Ask {
                number: KEEP,
                request: request.clone(),
                to: Some(*node),
                deadline: now + KEEP_TIMEOUT + 2 * round_trip,
            });
        }
    }

    /// The planted bug [`Mutant::ReleasedBeforeAllLocks`].
    fn release_early(&self, out: &mut Vec<Next>) {
        for (at, _) in self.transaction.keys().iter().enumerate().filter(|(_, key)| !key.usage.writes) {
            out.extend(
                self.locks[at].map(|lock| Next::Tell(lock.node, self.step(at, Step::Release(lock.version)))),
            );
        }
    }

    /// Takes the decision, read after a commit that may have failed. At a later epoch, even one that says "aborted" may
    /// have been committed, deleted and collected before.
    fn verified(&mut self, at: usize, Reply { record, epoch, .. }: &Reply) {
        let is_current = matches!(self.locks.get(at), Some(Some(lock)) if lock.epoch == *epoch);
        let is_aborted = record.as_ref().is_some_and(|record| **record == aborted(record.version));
        if record.as_ref().is_some_and(|record| record.value.is_some()) {
            self.failure = None;
            return;
        }
        self.is_refuted |= is_aborted && is_current;
        if planted(Mutant::MissingDecisionTakenAsAbort)
            || (is_aborted && planted(Mutant::AbortTrustedPastCollection))
        {
            self.is_refuted = true;
        }
    }

    fn kept(&mut self, Part { from, is_silent, result, .. }: Part) {
        self.nodes.insert(from, false);
        match result {
            Ok(reply) if self.stage == Stage::Finish => {
                positions(&reply).for_each(|at| self.requests.hurry(at))
            }
            Ok(reply) if self.stage == Stage::Lock => {
                for at in positions(&reply) {
                    let held = self.locks.get_mut(at).and_then(|lock| lock.take_if(|lock| lock.node == from));
                    held.into_iter().for_each(|_| self.requests.add(at));
                }
            }
            Err(why)
                if is_silent
                    && self.stage < Stage::Commit
                    && self.transaction.keys().len() <= FIRST_IN_FLIGHT =>
            {
                _ = self.failure.get_or_insert(Failed { at: KEEP, why })
            }
            Err(Failure::Unsent) => _ = self.nodes.remove(&from),
            _ => {}
        }
    }
}

impl Plan for Attempt {
    fn advance(&mut self, times: Times, out: &mut Vec<Next>) {
        let Times { now, ring: time, deadline, .. } = times;
        if now >= deadline && !self.has_failed() {
            self.time_out(out);
        }
        if self.has_failed()
            && let Some(failed) = self.failure.take()
        {
            return self.abort(failed, out);
        }
        if planted(Mutant::ReleasedBeforeAllLocks) && self.stage == Stage::Lock {
            self.release_early(out);
        }
        while self.requests.is_done() {
            // A node may be giving up keys, or the program may be running.
            let waits = match self.stage {
                Stage::Lock => self.nodes.values().any(|is_asked| *is_asked),
                Stage::Judge => !self.draft.as_ref().is_some_and(Draft::is_judged),
                _ => false,
            };
            if waits {
                break;
            }
            if self.stage == Stage::Lock {
                self.keep_at = self.keep_at.max(now + FIRST_KEEP);
            }
            if !self.next_stage(time, out) {
                return out.push(Next::End);
            }
        }
        while let Some(at) = self.requests.next(times) {
            out.push(self.request(at, times));
            self.asked(at);
        }
        self.keep(times, out);
    }

    fn ended(&mut self, part: Part) {
        if part.number == KEEP {
            return self.kept(part);
        }
        self.requests.end(&part.result);
        let Part { number: at, from, result, .. } = part;
        if matches!(result, Err(Failure::TooLarge(Excess::Held))) {
            self.without_memory.get_or_insert(from);
        }
        let failure = match (self.stage, result) {
            (Stage::Lock, Ok(reply)) => {
                let Reply { version, epoch, value_bytes, .. } = reply;
                self.locks[at] = Some(Lock { node: from, version, epoch, bytes: value_bytes });
                if at == self.transaction.keys().len() {
                    return;
                }
                self.found.set(at, reply).err()
            }
            // Its lease has run out while it waited for the key.
            (Stage::Lock, Err(Failure::NotHeld)) => return self.requests.add(at),
            (Stage::Write, Err(_)) if self.change(at).is_none() && planted(Mutant::ReadKeysUnchecked) => None,
            (Stage::Verify, Ok(receipt)) if !self.has_intents() => {
                self.is_refuted = receipt.version == Version::ABSENT;
                return self.failure = self.failure.take().filter(|_| self.is_refuted);
            }
            (Stage::Verify, Ok(decision)) => return self.verified(at, &decision),
            (Stage::Verify, Err(Failure::ValueLost)) if self.has_intents() => return self.failure = None,
            (Stage::Finish, Err(_)) if planted(Mutant::RefusedIntentLeftAlone) => None,
            (Stage::Finish, Err(_)) => return self.unsettled.push(at),
            (_, result) => result.err(),
        };
        self.failure = self.failure.take().or(failure.map(|why| Failed { at, why }));
    }

    fn sent(&mut self, to: NodeId) {
        self.nodes.entry(to).or_default();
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
        let cancels = self.stage < Stage::Write && self.failure.is_none();
        if cancels {
            out.extend(self.aborts().chain([Next::End]));
        }
        cancels
    }
}
