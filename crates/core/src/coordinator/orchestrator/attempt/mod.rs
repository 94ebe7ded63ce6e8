//! One attempt to carry out a batch of [transactions](crate::transaction) under locks, as its orchestrator drives it.
//!
//! | module | what it decides |
//! | --- | --- |
//! | `locking` | which keys it waits for, and which members it goes on without |
//! | `judging` | whether it writes what was judged, or locks further keys first |
//!
//! No member is answered before the commit, not even one that has failed or only read: it was judged by changes that
//! may never take effect.
//!
//! Until it has sent its commit, an attempt may abort for any reason. Afterwards it never says that nothing was done,
//! unless the commit was refused with that promise, or the decision is [aborted]. A missing decision proves nothing,
//! because a [sweep](super::sweep) may have deleted it.

mod judging;
mod locking;

use super::draft::Draft;
use super::found::Found;
use super::members::{Member, Members};
use super::plan::{Exit, FIRST_IN_FLIGHT, InFlight, Next, Part, Plan, Times};
use super::{Batch, sweep};
use crate::coordinator::context::{PutOff, Written};
use crate::coordinator::{Excess, Failure, Operation, Reply, Request, RequestId};
use crate::mutants::{Mutant, planted};
use crate::record::intent::{AttemptId, aborted};
use crate::record::wall::Time;
use crate::record::{Record, Version};
use crate::request::change::{Change, Edit};
use crate::request::quorum::Consistency;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Epoch;
use crate::transaction::{
    LEASE, LockStep, MAX_KEYS, MAX_READ_BYTES, MAX_SHARED_KEYS, MAX_USED_BYTES, STEP_TIMEOUT, Step,
};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How often the orchestrator renews its leases.
const KEEP_EVERY: Duration = LEASE.checked_div(4).unwrap();

/// When it first does so, if it still waits for locks. Transactions that wait in a circle stand still until then.
const FIRST_KEEP: Duration = Duration::from_millis(10);

/// The timeout of a renewal, beyond two round trips. A small attempt aborts if that leader is silent. Otherwise a node
/// that hangs would block the keys of other nodes until the deadline. A large one has too much to lose, and waits until
/// a step times out.
const KEEP_TIMEOUT: Duration = Duration::from_millis(400);

/// The number of the requests that renew leases.
pub(super) const KEEP: usize = usize::MAX;

/// The number of the decision. The other keys have their numbers in the batch.
const DECISION: usize = MAX_KEYS;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Stage {
    Lock,
    /// The programs run. If they meet further keys, the attempt goes back to lock these.
    Judge,
    /// The intents are written.
    Write,
    /// Each key confirms that it is as the attempt has found or left it.
    Confirm,
    Commit,
    /// The commit may have failed, so the decision is read.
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
    members: Members,
    /// Whether it has begun with more than one member.
    is_shared: bool,
    /// Whether it may give up its keys when another one is slow. A large transaction has too much to lose, and the
    /// ring's own must not wait behind those of clients.
    may_give_way: bool,
    /// The memory of the keys that its programs have met. The senders of the other keys are charged for those.
    further_bytes: usize,
    decision: Bytes,
    stage: Stage,
    requests: InFlight,
    locks: Vec<Locking>,
    decision_lock: Locking,
    /// When a lock was last granted; `None` if that was in this step.
    granted_at: Option<Moment>,
    found: Found,
    /// How often it has begun to judge, and the time at which it first did.
    runs: usize,
    first_time: Option<Time>,
    /// `None` while it locks, and while the node runs the programs.
    draft: Option<Box<Draft>>,
    /// Whether it changes any key, and so needs a decision.
    has_intents: bool,
    /// The nodes that have got its steps, each with the [`Step::Keep`] that it has not answered yet.
    nodes: BTreeMap<NodeId, Option<Keeping>>,
    keep_at: Moment,
    /// The first failure of this stage. In [`Stage::Verify`], it is that of the commit.
    failure: Option<Failed>,
    /// The first node that has refused a step for lack of memory.
    without_memory: Option<NodeId>,
    /// Whether [`Stage::Verify`] has shown that the commit will never take effect.
    is_refuted: bool,
    /// The keys whose intents may not have been replaced.
    unsettled: Vec<usize>,
    /// What it asks for at its next advance.
    out: Vec<Next>,
}

/// How far an attempt has come with the lock of a key.
#[derive(Clone, Copy, Debug)]
enum Locking {
    Unasked,
    Asked,
    Granted(Lock),
    /// No member needs the key. A lock that is granted late is released.
    Dropped,
}

/// A renewal of a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Keeping {
    yields: bool,
}

/// A key that a leader has locked, and holds.
#[derive(Clone, Copy, Debug)]
struct Lock {
    node: NodeId,
    version: Version,
    epoch: Epoch,
    /// The size of the values that its hold has.
    bytes: usize,
    /// Whether its reply has left out a value.
    lacks_value: bool,
}

/// A request that has failed.
#[derive(Debug)]
struct Failed {
    /// The number of its key, or [`KEEP`].
    at: usize,
    why: Failure,
}

impl Locking {
    fn granted(self) -> Option<Lock> {
        if let Locking::Granted(lock) = self { Some(lock) } else { None }
    }
}

impl Attempt {
    /// With a `slow_key`, it asks for no other lock until it has that one.
    pub(super) fn start(
        id: AttemptId,
        age: Version,
        members: Vec<Member>,
        &Batch { slow_key, has_queued, .. }: &Batch,
        now: Moment,
    ) -> Self {
        let is_shared = members.len() > 1;
        let is_internal = !is_shared && members.iter().all(|member| member.transaction.is_internal());
        let written: usize = members.iter().map(|member| member.transaction.written().count()).sum();
        let is_small = members.iter().all(|member| member.transaction.keys().len() <= MAX_SHARED_KEYS);
        let may_give_way = has_queued && slow_key.is_none() && is_small && !is_internal;
        let members = Members::new(members);
        let keys = members.keys().len();
        let mut attempt = Attempt {
            id,
            age,
            members,
            is_shared,
            may_give_way,
            further_bytes: 0,
            decision: id.decision(),
            stage: Stage::Lock,
            requests: InFlight::of([], 0),
            locks: vec![Locking::Unasked; keys],
            decision_lock: Locking::Dropped,
            granted_at: None,
            found: Found::new(keys, if written > 0 { MAX_USED_BYTES } else { MAX_READ_BYTES }),
            runs: 0,
            first_time: None,
            draft: None,
            has_intents: false,
            nodes: BTreeMap::new(),
            keep_at: now + FIRST_KEEP,
            failure: None,
            without_memory: None,
            is_refuted: false,
            unsettled: Vec::new(),
            out: Vec::new(),
        };
        let may_grow = attempt.members.all().iter().any(|member| member.transaction.is_open());
        if written > 0 || may_grow {
            attempt.decision_lock = Locking::Unasked;
        }
        if planted(Mutant::DecisionUnlocked) {
            attempt.decision_lock = Locking::Dropped;
        }
        match attempt.members.keys().iter().position(|key| Some(key.token) == slow_key) {
            Some(slow) => attempt.begin(Stage::Lock, [slow]),
            None => attempt.begin(Stage::Lock, attempt.unasked()),
        }
        attempt
    }

    fn key(&self, at: usize) -> Bytes {
        self.members.keys().get(at).map_or(&self.decision, |key| &key.key).clone()
    }

    /// The numbers of its keys, and that of the decision.
    fn numbers(&self) -> impl Iterator<Item = usize> + use<> {
        (0..self.locks.len()).chain([DECISION])
    }

    fn locking(&self, at: usize) -> Locking {
        self.locks.get(at).copied().unwrap_or(self.decision_lock)
    }

    fn locking_mut(&mut self, at: usize) -> &mut Locking {
        self.locks.get_mut(at).unwrap_or(&mut self.decision_lock)
    }

    fn change(&self, at: usize) -> Option<&Record> {
        self.draft.as_ref()?.change(at)
    }

    /// The numbers of the keys that change.
    fn changed(&self) -> impl Iterator<Item = usize> {
        (0..self.locks.len()).filter(|at| self.change(*at).is_some())
    }

    fn step(&self, at: usize, step: Step) -> Request {
        Request::new(self.key(at), Operation::Step(self.id, Box::new(step)), Consistency::Quorum)
    }

    /// The request of this stage for a key.
    fn request(&self, at: usize, Times { now, deadline, .. }: Times) -> Next {
        let lock = self.locking(at).granted();
        let version = lock.map_or(Version::ABSENT, |lock| lock.version);
        let deadline = match self.stage {
            Stage::Lock => deadline,
            Stage::Write | Stage::Confirm | Stage::Commit => deadline.min(now + STEP_TIMEOUT),
            _ => now + STEP_TIMEOUT,
        };
        let decision = || sweep::decision_of(self.changed().map(|at| self.members.keys()[at].token));
        let step = match (self.stage, self.change(at)) {
            (Stage::Lock | Stage::Judge, _) => Step::Lock(LockStep {
                age: self.age,
                position: at as u32,
                stamps: self.members.all().len() as u16,
                needs_value: self.members.keys().get(at).is_some_and(|key| key.needs_value),
            }),
            (Stage::Write, Some(record)) => Step::Propose(record.clone()),
            (Stage::Write, None) | (Stage::Confirm, _) => Step::Release(version),
            (Stage::Commit, _) if planted(Mutant::DecisionUnlocked) => {
                let edit = Edit::Put { value: decision(), content_type: String::new(), ttl: None };
                return Next::ask(
                    at,
                    self.key(at),
                    Operation::Change(Change { condition: None, edit }),
                    deadline,
                );
            }
            (Stage::Commit, _) => Step::Commit(Record::value(version, decision())),
            (Stage::Verify, _) => return Next::ask(at, self.key(at), Operation::Look(false), deadline),
            (Stage::Finish, _) => Step::Finish,
            (Stage::Settle, _) => return Next::ask(at, self.key(at), Operation::Unlock, deadline),
            (Stage::Delete, _) => return sweep::delete(self.decision.clone(), now),
        };
        Next::Ask { number: at, request: self.step(at, step), to: lock.map(|lock| lock.node), deadline }
    }

    /// The request of this stage for a key was made. Under a lock, it is known how much that writes.
    fn asked(&mut self, at: usize) {
        if self.stage == Stage::Lock {
            *self.locking_mut(at) = Locking::Asked;
        }
        let (Some(Locking::Granted(lock)), Some(draft)) = (self.locks.get_mut(at), &mut self.draft) else {
            return;
        };
        if self.stage == Stage::Write {
            lock.bytes += draft.sent(at);
        }
        self.requests.expect(lock.bytes);
    }

    fn begin(&mut self, stage: Stage, numbers: impl IntoIterator<Item = usize>) {
        self.stage = stage;
        self.requests.restart(numbers);
    }

    /// Begins to write what the draft says.
    fn begin_writes(&mut self) {
        let changed = Vec::from_iter(self.changed());
        self.has_intents = !changed.is_empty();
        self.begin(Stage::Write, changed);
    }

    /// The number of its decision, if it writes one.
    fn commits(&self) -> Option<usize> {
        self.has_intents.then_some(DECISION)
    }

    /// Begins to confirm its keys, now that all intents are committed. It takes effect at this moment.
    ///
    /// A key that it only reads must not have changed before, or a client could see that change and then miss an
    /// intent. The same goes for an intent that a put has replaced. A single intent needs no such moment.
    fn begin_confirmations(&mut self) {
        let is_locked = |at: &usize| self.locking(*at).granted().is_some() && Some(*at) != self.commits();
        let mut keys = Vec::from_iter(self.numbers().filter(is_locked));
        if keys.len() == 1 || planted(Mutant::IntentsUnconfirmed) {
            keys.retain(|at| self.change(*at).is_none());
        }
        self.begin(Stage::Confirm, keys);
    }

    /// Begins the next stage after all requests of this one have ended. Returns whether there is one.
    fn next_stage(&mut self, time: Time) -> bool {
        match (self.stage, self.failure.take()) {
            (Stage::Lock, _) => match self.unasked() {
                unasked if unasked.is_empty() => self.judge(time),
                unasked => self.begin(Stage::Lock, unasked),
            },
            (Stage::Judge, _) => self.conclude(),
            (Stage::Write, _) => self.begin_confirmations(),
            (Stage::Confirm, _) => self.begin(Stage::Commit, self.commits()),
            // It has committed, but the client must not rely on its time to live.
            (Stage::Commit, Some(Failed { why: why @ Failure::ExpiresEarly, .. })) => {
                self.out.push(Next::Reply(Err(why)));
                return false;
            }
            (Stage::Commit, Some(failure)) => {
                self.failure = Some(failure);
                self.begin(Stage::Verify, [DECISION]);
            }
            (Stage::Verify, Some(Failed { at, why })) => {
                self.out.push(Next::Reply(Err(Failure::Undecided(self.key(at), Box::new(why)))));
                return false;
            }
            (Stage::Commit | Stage::Verify, None) => return self.has_committed(),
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

    /// Replies to the members. Returns whether there are intents to replace.
    fn has_committed(&mut self) -> bool {
        let changed: Vec<usize> = self.changed().collect();
        if let Some(draft) = &mut self.draft {
            for (key, record) in
                changed.iter().filter_map(|at| Some((&self.members.keys()[*at], draft.change(*at)?)))
            {
                let may_be_absent = record.value.is_none();
                self.out.push(Next::Wrote(Written {
                    token: key.token,
                    version: record.version,
                    may_be_absent,
                }));
            }
            draft.take_results(&mut self.out);
        }
        self.begin(Stage::Finish, changed);
        if planted(Mutant::DecisionDeletedEarly) {
            self.begin(Stage::Delete, [0]);
        }
        self.has_intents
    }

    /// Whether the attempt has failed, and certainly has not committed.
    fn has_failed(&self) -> bool {
        self.failure.as_ref().is_some_and(|Failed { why, .. }| match self.stage {
            Stage::Lock | Stage::Judge | Stage::Write | Stage::Confirm => true,
            Stage::Commit if planted(Mutant::UnknownCommitTakenAsAbort) => true,
            Stage::Commit => !why.is_unknown(),
            Stage::Verify => self.is_refuted,
            Stage::Finish | Stage::Settle | Stage::Delete => false,
        })
    }

    /// Restores its keys, and ends.
    fn abort(&mut self) {
        for node in self.nodes.keys() {
            self.out.push(Next::Tell(*node, self.step(KEEP, Step::Abort)));
        }
        self.out.push(Next::End);
    }

    /// Whether another attempt may succeed after this failure.
    fn is_passing(&self, Failed { at, why }: &Failed) -> bool {
        match why {
            Failure::NotHeld | Failure::Unsent | Failure::KeyBusy | Failure::Late => true,
            // Pauses of this node or of the key's leader have used up a step's timeout. The client's may be longer.
            Failure::NoOwnerReached => self.stage != Stage::Lock,
            // The next decision may have other owners.
            Failure::NoSpace(_) => *at == DECISION,
            why => why.is_unknown(),
        }
    }

    /// What a member hears of this failure.
    fn explain(&self, Failed { at, why }: Failed) -> Failure {
        match why {
            Failure::TooLarge(_) | Failure::SlowProgram | Failure::KeyBusy => why,
            why => Failure::Undone(self.key(at), Box::new(why)),
        }
    }

    /// Aborts, and tells the members what follows.
    fn fail(&mut self, failed: Failed) {
        let is_passing = self.is_passing(&failed);
        let lacks_memory = self.without_memory.filter(|_| failed.why == Failure::TooLarge(Excess::Held));
        // If a key's write is refused, as by a full disk, only attempts of their own show which members are to blame.
        let is_unclear = self.members.all().len() > 1 && self.stage == Stage::Write && failed.at < DECISION;
        if lacks_memory.is_some() && self.members.all().len() > 1 {
            self.leave(&self.members.select(|_| true), &Exit::PutOff(PutOff::Alone));
        } else if let Some(node) = lacks_memory {
            self.nodes.remove(&node);
            self.out.push(Next::AwaitMemory(node, self.step(KEEP, Step::Abort)));
        } else if is_passing {
            self.out.push(Next::Again(self.explain(failed)));
        } else if is_unclear {
            self.leave(&self.members.users(failed.at), &Exit::PutOff(PutOff::Alone));
            self.out.push(Next::Again(Failure::KeyBusy));
        } else {
            self.out.push(Next::Reply(Err(self.explain(failed))));
        }
        self.abort();
    }

    /// Lets these members leave. The later ones of their sequences are put off.
    fn leave(&mut self, leaving: &BTreeSet<RequestId>, exit: &Exit) {
        for id in self.members.remove(leaving) {
            let exit = if leaving.contains(&id) { exit.clone() } else { Exit::PutOff(PutOff::Next) };
            self.out.push(Next::Leave(id, exit));
        }
    }

    /// The failure of a member whose deadline passes in this stage, if nothing is done for it.
    fn lateness(&self) -> Failure {
        match self.stage {
            Stage::Lock => Failure::KeyBusy,
            Stage::Judge => Failure::SlowProgram,
            _ => Failure::Late,
        }
    }

    /// The same if it may still commit.
    fn undecided(&self) -> Failure {
        Failure::Undecided(self.decision.clone(), Box::new(Failure::TimedOut))
    }

    /// Fails the attempt, or replies that its outcome is unknown, because the deadlines of all members have passed.
    fn time_out(&mut self) {
        match self.stage {
            Stage::Lock | Stage::Judge | Stage::Write | Stage::Confirm => {
                self.failure = Some(Failed { at: KEEP, why: self.lateness() })
            }
            Stage::Commit | Stage::Verify if !self.requests.is_done() => {
                self.out.push(Next::Reply(Err(self.undecided())));
            }
            _ => {}
        }
    }

    fn keep(&mut self, Times { now, round_trip, .. }: Times) {
        let yields = self.stage == Stage::Lock;
        if now < self.keep_at || self.stage > Stage::Finish || (yields && self.requests.is_done()) {
            return;
        }
        self.keep_at = now + KEEP_EVERY;
        let request = self.step(KEEP, Step::Keep { yields });
        for (node, keeping) in self.nodes.iter_mut().filter(|(_, keeping)| keeping.is_none()) {
            *keeping = Some(Keeping { yields });
            self.out.push(Next::Ask {
                number: KEEP,
                request: request.clone(),
                to: Some(*node),
                deadline: now + KEEP_TIMEOUT + 2 * round_trip,
            });
        }
    }

    /// Takes the decision, read after a commit that may have failed. At a later epoch or a higher floor, even one that
    /// says "aborted" may have been committed, deleted and collected before.
    fn verified(&mut self, at: usize, Reply { record, epoch, version: floor, .. }: &Reply) {
        let is_current = self
            .locking(at)
            .granted()
            .is_some_and(|lock| lock.epoch == *epoch && floor.hlc < lock.version.hlc);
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
        let Some(Keeping { yields }) = self.nodes.get_mut(&from).and_then(Option::take) else { return };
        let is_small = || self.members.all().iter().all(|member| member.numbers.len() <= FIRST_IN_FLIGHT);
        match result {
            Ok(reply) if self.stage == Stage::Finish => {
                positions(&reply).for_each(|at| self.requests.hurry(at))
            }
            Ok(reply) if self.stage == Stage::Lock && yields => {
                positions(&reply).for_each(|at| self.lost(at, from))
            }
            Err(why) if is_silent && self.stage < Stage::Commit && is_small() => {
                self.failure.get_or_insert(Failed { at: KEEP, why });
            }
            Err(Failure::Unsent) => _ = self.nodes.remove(&from),
            _ => {}
        }
    }

    /// Does what has become possible.
    fn go_on(&mut self, times: Times) {
        let Times { now, ring: time, deadline, .. } = times;
        if now >= deadline && !self.has_failed() {
            self.time_out();
        }
        if self.has_failed()
            && let Some(failed) = self.failure.take()
        {
            return self.fail(failed);
        }
        if self.stage == Stage::Lock {
            self.review_locks(times);
        }
        loop {
            if self.members.all().is_empty() {
                return self.abort();
            }
            // A node may be giving up keys, or the programs may be running.
            let waits = match self.stage {
                Stage::Lock => self.nodes.values().any(|keeping| *keeping == Some(Keeping { yields: true })),
                Stage::Judge => self.draft.is_none(),
                _ => false,
            };
            if waits || !self.requests.is_done() {
                break;
            }
            if self.stage == Stage::Lock {
                self.keep_at = self.keep_at.max(now + FIRST_KEEP);
            }
            if !self.next_stage(time) {
                return self.out.push(Next::End);
            }
        }
        self.requests.limit(times.max_in_flight);
        while let Some(at) = self.requests.next(times) {
            self.out.push(self.request(at, times));
            self.asked(at);
        }
        self.keep(times);
    }
}

/// The keys that the reply to a [`Step::Keep`] names.
fn positions(reply: &Reply) -> impl Iterator<Item = usize> {
    reply.value.as_chunks().0.iter().map(|it| u32::from_be_bytes(*it) as usize)
}

impl Plan for Attempt {
    fn advance(&mut self, times: Times, out: &mut Vec<Next>) {
        self.go_on(times);
        out.append(&mut self.out);
    }

    fn ended(&mut self, part: Part) {
        if part.number == KEEP {
            return self.kept(part);
        }
        if part.is_lock {
            return self.lock_ended(part);
        }
        self.requests.end(&part.result);
        let Part { number: at, from, result, .. } = part;
        if matches!(result, Err(Failure::TooLarge(Excess::Held))) {
            self.without_memory.get_or_insert(from);
        }
        let failure = match (self.stage, result) {
            (Stage::Write | Stage::Confirm, Err(_))
                if self.change(at).is_none() && planted(Mutant::ReadKeysUnchecked) =>
            {
                None
            }
            (Stage::Verify, Ok(decision)) => return self.verified(at, &decision),
            (Stage::Finish, Err(_)) if planted(Mutant::RefusedIntentLeftAlone) => None,
            (Stage::Finish, Err(_)) => return self.unsettled.push(at),
            (_, result) => result.err(),
        };
        self.failure = self.failure.take().or(failure.map(|why| Failed { at, why }));
    }

    fn sent(&mut self, to: NodeId) {
        self.nodes.entry(to).or_default();
    }

    fn ran(&mut self, draft: Box<Draft>) {
        self.draft = Some(draft);
    }

    fn time_out_member(&mut self, id: RequestId) {
        if self.has_failed() {
            return;
        }
        if self.stage >= Stage::Write {
            return self.out.push(Next::Leave(id, Exit::failed(self.undecided())));
        }
        let exit = Exit::Late(self.lateness());
        if planted(Mutant::LateMemberStays) {
            return self.out.push(Next::Leave(id, exit));
        }
        self.go_on_without(&BTreeSet::from([id]), &exit);
    }

    fn interrupt(&mut self) {
        if matches!(self.stage, Stage::Write | Stage::Confirm) {
            self.failure.get_or_insert(Failed { at: KEEP, why: Failure::Late });
        }
    }

    fn keys(&self) -> usize {
        self.locks.len()
    }

    fn bytes(&self) -> usize {
        self.further_bytes + self.draft.as_ref().map_or(self.found.bytes(), |draft| draft.bytes())
    }

    fn cancel(&mut self, out: &mut Vec<Next>) -> bool {
        let cancels = self.stage < Stage::Write && self.failure.is_none();
        if cancels {
            self.abort();
            out.append(&mut self.out);
        }
        cancels
    }
}
