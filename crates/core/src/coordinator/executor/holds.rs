//! Holds: what the coordinator of a key does for the orchestrator of a [transaction](crate::transaction).
//!
//! A step that has locked its key keeps the key's latch. The later steps write under that lock, and the last one
//! releases the latch. So other requests for the key wait here, and neither take over its lock nor find its intent.
//!
//! **Holds only save work.** The locks of the owners keep a transaction safe, so a hold may end at any time:
//!
//! - An attempt has a *lease* on this node, which each of its steps renews. If the orchestrator falls silent, its holds
//!   end.
//! - An attempt that still waits for locks gives up a key for which an older transaction waits. So transactions never
//!   wait in a circle, and each becomes the oldest in the end.
//! - Nothing is written under a lock that a [collection](crate::replica::collection) may have removed.

use super::latches::LatchMode;
use super::results::{done, ended, expired, looked};
use super::rounds::{Round, Task};
use super::witness::{TimeReading, Witness};
use super::{Executor, ExecutorPlace};
use crate::coordinator::context::{Context, Event, Place, ReplyTo};
use crate::coordinator::{Excess, Failure, Now, Operation, Reply, Request, RequestId, RequestKind, Waiter};
use crate::mutants::{Mutant, planted};
use crate::record::database::is_internal;
use crate::record::intent::{AttemptId, Intent};
use crate::record::{Record, Version};
use crate::repeat::label::Label;
use crate::request::change::renewed;
use crate::request::judge::Judging;
use crate::request::machine::Terms;
use crate::request::quorum::Consistency;
use crate::request::write::Write;
use crate::ring::node::{Moment, RingId};
use crate::ring::token::{Epoch, Token};
use crate::transaction::{HAS_WAITED, LEASE, LockStep, STEP_TIMEOUT, Step};
use bytes::Bytes;
use foldhash::fast::FixedState;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

/// How long a silent orchestrator keeps the keys for which no other request waits. Ending such a hold early would only
/// abort a transaction that is slow.
const UNCONTESTED_LEASE: Duration = Duration::from_secs(2);

/// The intent of a delete has the old value. A larger one than this must not use up the reserve of a full disk.
const SMALL_INTENT_BYTES: usize = 4 << 10;

/// The first keys of a transaction may have larger ones. So a delete under a lock or a shard frees space there, too.
const LARGE_INTENTS: u32 = 2;

/// About the most bytes in the holds that a node is ending by itself. Their writes copy them for each owner.
const ENDING_BYTES: usize = 8 << 20;

/// What each of them counts besides its values.
const ROUND_BYTES: usize = 2 << 10;

/// The keys that a node holds, and the attempts for which it does.
#[derive(Debug)]
pub(super) struct Holds {
    keys: HashMap<Token, Hold, FixedState>,
    leases: BTreeMap<AttemptId, Lease>,
    pub(super) bytes: usize,
}

#[derive(Debug)]
struct Hold {
    key: Bytes,
    attempt: AttemptId,
    lock: LockStep,
    /// The content that the key had, with the version of the lock.
    old: Record,
    /// The version that this content had before.
    base: Version,
    /// Whether that content was a value that had not expired.
    had_value: bool,
    /// The content that its intent proposes, once that was sent.
    new: Option<Record>,
    /// The ring and the epoch at which the key was locked.
    ring: RingId,
    epoch: Epoch,
    /// The time then. The orchestrator has evaluated the transaction after it.
    locked_at: TimeReading,
    writing: Option<Writing>,
}

/// The write that is in progress for a hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Writing {
    Intent,
    /// A write with which the hold ends.
    Last,
    /// A last write that commits the transaction.
    Commit,
}

/// A write under the lock of a hold.
struct HeldWrite {
    record: Record,
    writing: Writing,
    /// Whether a full disk refuses it.
    adds_value: bool,
    /// Whether it has a new expiry, which this node has computed as the orchestrator.
    starts_ttl: bool,
    /// The step that it carries out; `None` if this node ends the hold by itself.
    request: Option<RequestId>,
}

#[derive(Debug, Default)]
struct Lease {
    renewed_at: Moment,
    held: BTreeSet<Token>,
    /// The bytes of its holds.
    bytes: usize,
    /// The bytes that it needed on this node when it was refused memory.
    needed: Option<usize>,
    /// The held keys for which other requests have waited.
    contested: BTreeSet<Token>,
    /// The positions of the keys that it has lost. The reply to its next `Keep` has them.
    lost: Vec<u32>,
    /// Whether it stays without holds, for locks that wait for their latches and for what it has lost.
    lingers: bool,
    is_aborted: bool,
}

impl Hold {
    fn bytes(&self) -> usize {
        self.old.value_bytes() + self.new.as_ref().map_or(0, Record::value_bytes)
    }
}

impl Holds {
    pub(super) fn new(hasher: FixedState) -> Self {
        Holds { keys: HashMap::with_hasher(hasher), leases: BTreeMap::new(), bytes: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    fn has(&self, token: Token) -> bool {
        !self.keys.is_empty() && self.keys.contains_key(&token)
    }

    /// Whether one attempt has held this key for at least `age`.
    pub(super) fn is_older_than(&self, token: Token, age: Duration, now: Moment) -> bool {
        self.keys.get(&token).is_some_and(|hold| now >= hold.locked_at.at + age)
    }

    fn renew(&mut self, attempt: AttemptId, at: Moment) -> &mut Lease {
        let lease = self.leases.entry(attempt).or_default();
        lease.renewed_at = lease.renewed_at.max(at);
        lease
    }

    /// Counts a value that an attempt's hold has got.
    fn count(&mut self, attempt: AttemptId, bytes: usize) {
        self.bytes += bytes;
        self.leases.entry(attempt).or_default().bytes += bytes;
    }

    /// Whether the node has so many bytes free for transactions.
    pub(super) fn has_free<W>(&self, bytes: usize, cx: &Context<W>) -> bool {
        self.bytes + cx.workflow_bytes + bytes <= cx.memory.total
    }

    /// Whether an attempt may hold so many bytes more for this step. If not, its lease remembers what it needed.
    fn admit<W>(&mut self, attempt: AttemptId, step: RequestId, bytes: usize, cx: &Context<W>) -> bool {
        if self.has_free(bytes, cx) {
            return true;
        }
        let lease = self.leases.entry(attempt).or_default();
        if cx.memory.are_few(lease.bytes + bytes) {
            return true;
        }
        let in_workflow = match cx.requests[step].reply_to {
            ReplyTo::Workflow { workflow, .. } => cx.bytes_by_workflow.get(workflow).copied().unwrap_or(0),
            _ => 0,
        };
        (lease.needed, lease.lingers) = (lease.needed.max(Some(lease.bytes + in_workflow + bytes)), true);
        false
    }

    fn is_aborted(&self, attempt: AttemptId) -> bool {
        self.leases.get(&attempt).is_some_and(|lease| lease.is_aborted)
    }

    /// The positions of an attempt's keys for which other requests have waited.
    fn contested(&self, attempt: AttemptId) -> Vec<u32> {
        let tokens = self.leases.get(&attempt).into_iter().flat_map(|lease| &lease.contested);
        tokens.filter_map(|token| Some(self.keys.get(token)?.lock.position)).collect()
    }

    fn remove(&mut self, token: Token) -> Option<Hold> {
        let hold = self.keys.remove(&token)?;
        self.bytes -= hold.bytes();
        let lease = self.leases.get_mut(&hold.attempt)?;
        lease.bytes -= hold.bytes();
        lease.held.remove(&token);
        lease.contested.remove(&token);
        if lease.held.is_empty() && !lease.lingers {
            self.leases.remove(&hold.attempt);
        }
        Some(hold)
    }
}

#[cfg(any(test, feature = "testing"))]
impl Holds {
    pub(super) fn tokens(&self) -> impl Iterator<Item = Token> {
        self.keys.keys().copied()
    }

    /// Compares the holds with their leases, and with the keys for which a round writes under a hold.
    pub(super) fn check(&self, written: BTreeSet<Token>) -> Result<(), &'static str> {
        use crate::testing::ensure;
        let writing = self.keys.iter().filter(|(_, hold)| hold.writing.is_some()).map(|(token, _)| *token);
        ensure(written == writing.collect(), "just the holds that write have a round")?;
        let held: BTreeSet<_> = self.keys.iter().map(|(token, hold)| (hold.attempt, *token)).collect();
        let leased = self.leases.iter().flat_map(|(of, lease)| lease.held.iter().map(|token| (*of, *token)));
        ensure(leased.eq(held), "a lease names just the holds of its attempt")?;
        let bytes: usize = self.keys.values().map(Hold::bytes).sum();
        let leased: usize = self.leases.values().map(|lease| lease.bytes).sum();
        ensure([self.bytes, leased] == [bytes; 2], "the bytes of the holds are counted")
    }
}

/// The record that replaces an intent. It needs a version of its own, because digests don't compare values. No other
/// version lies between the two, so it needs no lock. No other node takes that version either: ids are random, so two
/// of them are no more likely to be adjacent than to be equal.
fn replacement(content: &Record) -> Record {
    renewed(Some(content), content.version.just_after())
}

/// The reply to a step.
fn stepped<W>(version: Version, cx: &Context<W>) -> Reply {
    Reply::new(RequestKind::Step, version, Consistency::Quorum, cx.layout.epoch)
}

/// Answers an abort that has waited for memory.
pub(super) fn end_wait_for_memory<W>(abort: RequestId, cx: &mut Context<W>) {
    cx.end(abort, Ok(Box::new(Reply { value: HAS_WAITED.into(), ..stepped(Version::ABSENT, cx) })));
}

impl Executor {
    /// Notes that a request waits for this key, if it is held.
    pub(super) fn contest_hold(&mut self, token: Token) {
        let attempt = self.holds.keys.get(&token).map(|hold| hold.attempt);
        if let Some(lease) = attempt.and_then(|attempt| self.holds.leases.get_mut(&attempt)) {
            lease.contested.insert(token);
            self.cleanup.hurry();
        }
    }

    /// Whether a request that waits for its key is a part of a transaction, or has one before it.
    pub(super) fn waits_for_transactions<W>(&self, request: &Request, cx: &Context<W>) -> bool {
        let is_lock = |id| cx.requests[id].request.lock().is_some();
        request.lock().is_some()
            || self.holds.has(request.token)
            || self.latches.waiting(request.token).take(1).any(is_lock)
    }

    /// The failure of a request that has waited too long for its key.
    pub(super) fn waited_in_vain<W>(&self, id: RequestId, cx: &Context<W>) -> Failure {
        if self.waits_for_transactions(&cx.requests[id].request, cx) {
            Failure::PutOff
        } else {
            Failure::KeyBusy
        }
    }

    /// Whether a request would lock its key for an attempt that is aborted, or whose orchestrator is silent.
    pub(super) fn is_lease_over<W>(&self, id: RequestId, cx: &Context<W>, now: Moment) -> bool {
        let pending = &cx.requests[id];
        let Some((attempt, _)) = pending.request.lock() else { return false };
        let renewed_at = self.holds.leases.get(&attempt).map_or(Moment::ZERO, |lease| lease.renewed_at);
        self.holds.is_aborted(attempt) || now >= renewed_at.max(pending.since) + LEASE + cx.grace.at(now)
    }

    /// Begins a hold for a request whose round has locked its key, and still has the latch.
    pub(super) fn hold(
        &mut self,
        token: Token,
        request: Option<RequestId>,
        Judging { key, base, version, .. }: &Judging,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
    ) {
        let Some((id, (attempt, &lock))) = request.and_then(|id| Some((id, cx.requests[id].request.lock()?)))
        else {
            return self.release_latch(token, LatchMode::Write, cx);
        };
        let now_ms = now.time.now_ms;
        if base.as_ref().is_some_and(|base| base.is_lost_at(now_ms)) {
            // Not even an abort may write a lost value under a new version.
            self.release_latch(token, LatchMode::Write, cx);
            return cx.end(id, Err(Failure::ValueLost));
        }
        let lease = self.holds.renew(attempt, cx.requests[id].since);
        lease.held.insert(token);
        lease.contested.extend(self.latches.waiting(token).next().map(|_| token));
        let hold = Hold {
            key: key.clone(),
            attempt,
            lock,
            old: renewed(base.as_ref(), *version),
            base: base.as_ref().map_or(Version::ABSENT, |base| base.version),
            had_value: base.as_ref().is_some_and(|base| base.visible(now_ms).is_some()),
            new: None,
            ring: cx.layout.ring,
            epoch: cx.layout.epoch,
            locked_at: TimeReading::of(now),
            writing: None,
        };
        let fits = self.holds.admit(attempt, id, hold.bytes(), cx);
        self.holds.count(attempt, hold.bytes());
        self.holds.keys.insert(token, hold);
        let failure = match self.holds.is_aborted(attempt) {
            true => Some(Failure::NotHeld),
            false => (!fits).then_some(Failure::TooLarge(Excess::Held)),
        };
        if let Some(failure) = failure {
            self.give_up(token, cx, now);
            return cx.end(id, Err(failure));
        }
        let reply = Reply { stamps: lock.stamps, ..stepped(*version, cx) };
        let reply = looked(base.as_ref(), lock.needs_value, reply, now_ms);
        cx.emit(Event::Ended {
            id,
            result: Ok(Box::new(reply)),
            expired_at_ms: expired(base.as_ref(), now_ms),
        });
    }

    /// Carries out a step other than a lock.
    pub(super) fn continue_hold(&mut self, id: RequestId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let Request { key, token, operation: Operation::Step(attempt, step), .. } = &*cx.requests[id].request
        else {
            return;
        };
        let (token, attempt) = (*token, *attempt);
        if matches!(&**step, Step::Propose(new) if !self.holds.admit(attempt, id, new.value_bytes(), cx)) {
            return cx.end(id, Err(Failure::TooLarge(Excess::Held)));
        }
        let is_ours = |hold: &&mut Hold| hold.attempt == attempt && hold.key == key && hold.writing.is_none();
        let (record, writing) = match (&**step, self.holds.keys.get_mut(&token).filter(is_ours)) {
            (&Step::Keep { yields }, _) => return self.keep(id, attempt, yields, cx, now),
            (Step::Abort, _) => return self.abort(id, attempt, cx, now),
            (Step::Release(version), Some(Hold { old, new: None, .. })) if *version == old.version => {
                (old.clone(), Writing::Last)
            }
            (Step::Commit(record), Some(Hold { old, new: None, .. })) if record.version == old.version => {
                (record.clone(), Writing::Commit)
            }
            (Step::Propose(record), Some(Hold { old, new: new @ None, .. }))
                if record.version == old.version =>
            {
                *new = Some(record.clone());
                let intent = Intent { attempt, old: old.clone(), new: record.clone() };
                self.holds.count(attempt, record.value_bytes());
                (intent.to_record(), Writing::Intent)
            }
            (Step::Finish, Some(Hold { new: Some(new), .. })) => (replacement(new), Writing::Last),
            _ => return cx.end(id, Err(Failure::NotHeld)),
        };
        // Full disks refuse new values. They accept small deletes, and the ring's own decisions and leases.
        let is_large = writing == Writing::Intent
            && record.value_bytes() > SMALL_INTENT_BYTES
            && (is_internal(key) || self.holds.keys[&token].lock.position >= LARGE_INTENTS);
        let adds_value = is_large
            || (matches!(&**step, Step::Propose(new) | Step::Commit(new) if new.value.is_some())
                && !is_internal(key));
        let starts_ttl = match &**step {
            Step::Propose(new) | Step::Commit(new)
                if matches!(cx.requests[id].reply_to, ReplyTo::Workflow { .. }) =>
            {
                new.expires_at_ms.is_some() && new.expires_at_ms != self.holds.keys[&token].old.expires_at_ms
            }
            _ => false,
        };
        self.holds.renew(attempt, now.moment);
        self.write_held(
            token,
            HeldWrite { record, writing, adds_value, starts_ttl, request: Some(id) },
            cx,
            now,
        );
    }

    /// Carries out a [`Step::Keep`].
    fn keep(
        &mut self,
        id: RequestId,
        attempt: AttemptId,
        yields: bool,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
    ) {
        self.holds.renew(attempt, now.moment).lingers = true;
        let positions = if yields {
            self.yield_to_older(attempt, cx, now);
            std::mem::take(&mut self.holds.renew(attempt, now.moment).lost)
        } else {
            self.holds.contested(attempt)
        };
        let value = positions.into_iter().flat_map(u32::to_be_bytes).collect();
        cx.end(id, Ok(Box::new(Reply { value, ..stepped(Version::ABSENT, cx) })));
    }

    /// Ends the holds of an attempt for which older transactions wait.
    fn yield_to_older(&mut self, attempt: AttemptId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        if planted(Mutant::YoungerKeepsKeys) {
            return;
        }
        for token in self.holds.leases[&attempt].contested.clone() {
            let locks = self.latches.waiting(token).filter_map(|id| cx.requests[id].request.lock());
            // A batch keeps its age when its oldest member goes to another one.
            let oldest = locks.map(|(waiter, lock)| (lock.age, waiter)).min();
            let own = self.holds.keys.get(&token).map(|hold| (hold.lock.age, attempt));
            if oldest.zip(own).is_some_and(|(oldest, own)| oldest < own) {
                self.take_away(token, cx, now);
            }
        }
    }

    /// Carries out a [`Step::Abort`]. If the attempt has lacked memory here, the reply waits until that is free.
    fn abort(&mut self, id: RequestId, attempt: AttemptId, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let lease = self.holds.renew(attempt, now.moment);
        (lease.lingers, lease.is_aborted) = (true, true);
        let needed = lease.needed.filter(|_| !matches!(cx.requests[id].reply_to, ReplyTo::Nobody));
        self.next_to_end(attempt, cx).into_iter().for_each(|token| self.give_up(token, cx, now));
        match needed {
            // Its whole need is not known. An eighth more lets each attempt get clearly further than the last.
            Some(bytes) => cx.requests[id].place = Place::Executor(ExecutorPlace::Memory(bytes + bytes / 8)),
            None => cx.end(id, Ok(Box::new(stepped(Version::ABSENT, cx)))),
        }
    }

    /// Ends the holds of the attempts that are aborted, or whose leases are over.
    pub(crate) fn tick_holds(&mut self, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let (mut contested, mut over, grace) = (Vec::new(), Vec::new(), cx.grace.at(now.moment));
        self.holds.leases.retain(|attempt, lease| {
            let silence = now.moment.saturating_sub(lease.renewed_at + grace);
            if (lease.is_aborted || silence >= LEASE) && !lease.held.is_empty() {
                contested.extend(&lease.contested);
                over.extend((lease.is_aborted || silence >= UNCONTESTED_LEASE).then_some(*attempt));
            }
            !lease.held.is_empty() || silence < if lease.lost.is_empty() { LEASE } else { UNCONTESTED_LEASE }
        });
        contested.into_iter().for_each(|token| self.take_away(token, cx, now));
        for attempt in over {
            self.next_to_end(attempt, cx).into_iter().for_each(|token| self.take_away(token, cx, now));
        }
    }

    /// The holds of an attempt that may end now, within [`ENDING_BYTES`]. The others end at later ticks.
    fn next_to_end<W>(&self, attempt: AttemptId, cx: &Context<W>) -> Vec<Token> {
        let held = self.holds.leases.get(&attempt).into_iter().flat_map(|lease| &lease.held);
        let (mut next, mut bytes, mut ending) = (Vec::new(), 0, None);
        for (token, hold) in
            held.map(|token| (*token, &self.holds.keys[token])).filter(|(_, hold)| hold.writing.is_none())
        {
            let cost = hold.bytes() + ROUND_BYTES;
            bytes += cost;
            if !cx.memory.are_few(bytes)
                && bytes + *ending.get_or_insert_with(|| self.ending_bytes(cost, cx)) > ENDING_BYTES
            {
                break;
            }
            next.push(token);
        }
        next
    }

    /// The bytes of the rounds that end holds without a step. One that settles a key counts with the `estimate`.
    fn ending_bytes<W>(&self, estimate: usize, cx: &Context<W>) -> usize {
        let is_for_nobody = |id| cx.requests.get(id).is_some_and(|it| matches!(it.reply_to, ReplyTo::Nobody));
        let bytes = self.rounds.values().map(|round| match round.requests.first() {
            None => self.holds.keys.get(&round.token).map_or(0, Hold::bytes) + ROUND_BYTES,
            Some(id) if is_for_nobody(*id) => estimate,
            Some(_) => 0,
        });
        bytes.sum()
    }

    /// Ends a hold whose attempt may go on. If that still waits for locks, it asks for this one again.
    fn take_away(&mut self, token: Token, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        if let Some(Hold { attempt, lock, new: None, writing: None, .. }) = self.holds.keys.get(&token)
            && let Some(lease) = self.holds.leases.get_mut(attempt)
        {
            lease.lingers = true;
            lease.lost.push(lock.position);
        }
        self.give_up(token, cx, now);
    }

    /// Ends a hold without a step of its orchestrator, unless it is writing.
    fn give_up(&mut self, token: Token, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let Some(hold @ Hold { writing: None, .. }) = self.holds.keys.get(&token) else { return };
        let record = match hold.new {
            None => hold.old.clone(),
            Some(_) if self.holds.is_aborted(hold.attempt) => replacement(&hold.old),
            Some(_) if planted(Mutant::SilenceTakenAsAbort) => replacement(&hold.old),
            Some(_) => return self.end_hold(token, false, cx, now.moment),
        };
        let write =
            HeldWrite { record, writing: Writing::Last, adds_value: false, starts_ttl: false, request: None };
        self.write_held(token, write, cx, now);
    }

    fn write_held(&mut self, token: Token, write: HeldWrite, cx: &mut Context<impl Waiter>, now: &Now<'_>) {
        let HeldWrite { record, writing, adds_value, starts_ttl, request } = write;
        let Some(hold) = self.holds.keys.get_mut(&token) else { return };
        let (layout, segment) = (cx.layout.clone(), cx.layout.segments.segment(token));
        let mut may_be_collected =
            layout.collected > hold.epoch && !layout.has_owned(cx.me, segment, hold.epoch);
        if planted(Mutant::HeldPastCollection) {
            may_be_collected = false;
        }
        if layout.ring != hold.ring || may_be_collected {
            self.end_hold(token, false, cx, now.moment);
            return request.into_iter().for_each(|id| cx.end(id, Err(Failure::NotHeld)));
        }
        hold.writing = Some(writing);
        let deadline = request.map_or(now.moment + STEP_TIMEOUT, |id| cx.requests[id].deadline);
        let terms = cx.measure(Terms::new(Consistency::Quorum, false, now.moment, deadline), token, now);
        // Owners accept a tombstone as a plain write even when they have no space for a write-back.
        let write_back = !adds_value && record.value.is_some();
        let label = Label::after(hold.base).with_value_found(hold.had_value);
        let label = match writing {
            Writing::Intent | Writing::Last => label,
            Writing::Commit if planted(Mutant::CommitLeavesNoReceipt) => label,
            Writing::Commit => label.with_change(hold.attempt.commit()),
        };
        let mut write =
            Write::under_lock(cx.me, layout, segment, record, write_back, terms, &mut self.actions)
                .labelled(label);
        write.observe(&cx.owners(terms, now));
        let mut round = Round::new(hold.key.clone(), token, Task::Held(write), terms, now.moment);
        round.requests.extend(request);
        let id = self.run(round, cx, now);
        if starts_ttl {
            self.rounds[id].call_witness(id, cx, now);
        }
    }

    /// Goes on with a hold whose write has ended.
    pub(super) fn has_written_held(
        &mut self,
        token: Token,
        request: Option<RequestId>,
        write: &Write,
        witness: Witness,
        cx: &mut Context<impl Waiter>,
        now: &Now<'_>,
    ) {
        let result = done(ended(write.outcome()), write.without_space());
        let Some(hold) = self.holds.keys.get_mut(&token) else { return };
        let (version, attempt) = (hold.old.version, hold.attempt);
        let value_bytes = hold.bytes();
        let may_expire_early = witness.doubts(hold.locked_at, now);
        match hold.writing.take() {
            Some(Writing::Intent) if self.holds.is_aborted(attempt) => self.give_up(token, cx, now),
            Some(Writing::Intent) if result.is_ok() => {}
            _ => self.end_hold(token, result.is_ok(), cx, now.moment),
        }
        let Some(id) = request else { return };
        match result {
            Ok(_) if may_expire_early => cx.end(id, Err(Failure::ExpiresEarly)),
            result => cx.end(id, result.map(|_| Box::new(Reply { value_bytes, ..stepped(version, cx) }))),
        }
    }

    /// Ends a hold, and releases its latch. Unless its last write has succeeded, its intent may still be there.
    fn end_hold<W>(&mut self, token: Token, has_written: bool, cx: &mut Context<W>, now: Moment) {
        let Some(hold) = self.holds.remove(token) else { return };
        self.release_latch(token, LatchMode::Write, cx);
        if hold.new.is_some() && !has_written {
            let settle = Request::new(hold.key, Operation::Unlock, Consistency::Quorum);
            cx.ask(settle, ReplyTo::Nobody, None, now + STEP_TIMEOUT);
        }
    }
}
