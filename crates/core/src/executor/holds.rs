//! Holds: a [transaction](crate::transaction) keeps the latch of a key from its lock to its last step.
//!
//! A lock is only a peek, and each later step is a replacement on that basis. So a hold may end at any time:
//!
//! - An attempt has a *lease* on this node, which each of its steps renews. If the orchestrator falls silent, its holds
//!   end.
//! - An attempt that still waits for locks gives up a key for which an older transaction waits. So transactions never
//!   wait in a circle, and each becomes the oldest in the end.

use super::calls::{CallId, Pending, Place};
use super::latches::State;
use super::witness::Start;
use super::{Executor, Now, Task, replies};
use crate::coordinator::{Declined, Excess, Failure, Operation, Reply};
use crate::mutants::{Mutant, planted};
use crate::quick::QuickMap;
use crate::record::database::is_internal;
use crate::record::intent::{AttemptId, Intent};
use crate::record::{Record, Version};
use crate::request::change::renewed;
use crate::ring::node::Moment;
use crate::sets::{self, Basis, FreeSpace, Outcome, Replacement, Store};
use crate::transaction::{LEASE, LockStep, STEP_TIMEOUT, Step};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a silent orchestrator keeps the keys for which no other call waits. Ending such a hold early would only
/// abort a transaction that is slow.
const UNCONTESTED_LEASE: Duration = Duration::from_secs(2);

/// The intent of a delete has the old value. A larger one than this must not use up the reserve of a full disk.
const SMALL_INTENT_BYTES: usize = 4 << 10;

/// The first keys of a transaction may have larger ones. So a delete under a lock or a shard frees space there, too.
const LARGE_INTENTS: u32 = 2;

/// The keys that a node holds, and the attempts for which it does.
#[derive(Default, Debug)]
pub(super) struct Holds {
    by_key: QuickMap<Bytes, Hold>,
    leases: BTreeMap<AttemptId, Lease>,
    pub(super) bytes: usize,
}

#[derive(Debug)]
struct Hold {
    attempt: AttemptId,
    lock: LockStep,
    /// That of its peek, and later that of its intent.
    basis: Basis,
    /// No time to live in its intent starts before this.
    start: Start,
    /// The content that the key had, with the version of the lock.
    old: Record,
    /// The content that its intent proposes, once that was sent.
    new: Option<Record>,
    /// Whether it waits for the commit of that intent.
    is_proposing: bool,
}

#[derive(Default, Debug)]
struct Lease {
    renewed_at: Moment,
    held: BTreeSet<Bytes>,
    /// The bytes of its holds.
    bytes: usize,
    /// The bytes that it needed on this node when it was refused memory.
    needed: Option<usize>,
    /// The held keys for which other calls have waited.
    contested: BTreeSet<Bytes>,
    /// The positions of the keys that it has lost. The reply to its next `Keep` has them.
    lost: Vec<u32>,
    is_aborted: bool,
}

impl Hold {
    fn bytes(&self) -> usize {
        self.old.value_bytes() + self.new.as_ref().map_or(0, Record::value_bytes)
    }

    /// The free space for its intent. Full disks accept small deletes, and the ring's own decisions and leases.
    fn space_for(&self, key: &[u8], intent: &Record) -> FreeSpace {
        let is_large = intent.value_bytes() > SMALL_INTENT_BYTES
            && (is_internal(key) || self.lock.position >= LARGE_INTENTS);
        let adds_value = self.new.as_ref().is_some_and(|new| new.value.is_some()) && !is_internal(key);
        if is_large || adds_value { FreeSpace::Plenty } else { FreeSpace::Reserve }
    }
}

impl Holds {
    pub(super) fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.by_key.contains_key(key)
    }

    /// Whether the node has so many bytes free for transactions.
    pub(super) fn has_free(&self, bytes: usize, now: &Now<'_>) -> bool {
        self.bytes + bytes <= now.memory.total
    }

    /// Notes that a call waits for a key that is held.
    pub(super) fn contest(&mut self, key: &Bytes) {
        let attempt = self.by_key[key].attempt;
        self.lease(attempt).contested.insert(key.clone());
    }

    fn lease(&mut self, attempt: AttemptId) -> &mut Lease {
        self.leases.entry(attempt).or_default()
    }

    fn renew(&mut self, attempt: AttemptId, at: Moment) -> &mut Lease {
        let lease = self.lease(attempt);
        lease.renewed_at = lease.renewed_at.max(at);
        lease
    }

    /// Counts a further value of an attempt, unless there is no memory for it. Its lease then remembers what it needed.
    fn admit(&mut self, attempt: AttemptId, step: &Pending, bytes: usize, now: &Now<'_>) -> bool {
        let has_free = self.has_free(bytes, now);
        let lease = self.lease(attempt);
        if !has_free && !now.memory.are_few(lease.bytes + bytes) {
            // Its abort also frees the memory of its workflow, which the next attempt takes again.
            lease.needed = lease.needed.max(Some(lease.bytes + step.workflow_bytes + bytes));
            return false;
        }
        lease.bytes += bytes;
        self.bytes += bytes;
        true
    }

    fn is_aborted(&self, attempt: AttemptId) -> bool {
        self.leases.get(&attempt).is_some_and(|lease| lease.is_aborted)
    }

    fn remove(&mut self, key: &[u8]) -> Hold {
        let hold = self.by_key.remove(key).expect("the key is held");
        self.bytes -= hold.bytes();
        let lease = self.lease(hold.attempt);
        lease.bytes -= hold.bytes();
        lease.held.remove(key);
        lease.contested.remove(key);
        hold
    }
}

impl<S: Store> Executor<S> {
    /// Whether a call would lock its key for an attempt that is aborted, or whose orchestrator is silent.
    pub(super) fn is_lease_over(&self, id: CallId, now: &Now<'_>) -> bool {
        let pending = &self.calls[id];
        let Some((attempt, _)) = pending.request.lock() else { return false };
        let renewed_at = self.holds.leases.get(&attempt).map_or(Moment::ZERO, |lease| lease.renewed_at);
        let ends_at = renewed_at.max(pending.since) + LEASE + self.grace.at(now.moment());
        self.holds.is_aborted(attempt) || now.moment() >= ends_at
    }

    /// Begins a hold for the first call that waits for a key.
    pub(super) fn hold(&mut self, key: &Bytes, base: Option<Record>, basis: Basis, now: &Now<'_>) {
        let id = self.latches.get_mut(key).waiting.pop_front().expect("a lock waits");
        let (attempt, &lock) = self.calls[id].request.lock().expect("only a lock needs a hold");
        if base.as_ref().is_some_and(|base| base.is_lost_at(basis.time.now_ms)) {
            // Not even an abort may write a lost value under a new version.
            return self.end(id, Err(Failure::ValueLost));
        }
        self.holds.renew(attempt, self.calls[id].since);
        if !self.holds.admit(attempt, &self.calls[id], base.as_ref().map_or(0, Record::value_bytes), now) {
            return self.end(id, Err(Failure::TooLarge(Excess::Held)));
        }
        let version = self.reserve_stamps(lock.stamps.into(), &basis);
        let old = renewed(base.as_ref(), version);
        let start = Start { at_ms: basis.time.latest_ms, arrived: self.calls[id].since };
        let hold = Hold { attempt, lock, basis, start, old, new: None, is_proposing: false };
        self.holds.by_key.insert(key.clone(), hold);
        self.holds.lease(attempt).held.insert(key.clone());
        let latch = self.latches.get_mut(key);
        latch.state = State::Held;
        if !latch.waiting.is_empty() {
            self.holds.contest(key);
        }
        let reply = replies::stepped(version, self.sets.placement().epoch());
        let record = base.map(|base| Record::as_read(Some(base), basis.time.now_ms));
        self.end(id, Ok(replies::with_record(reply, record, lock.needs_value)));
    }

    /// Carries out a step other than a lock.
    pub(super) fn continue_hold(&mut self, id: CallId, now: &Now<'_>) {
        let request = self.calls[id].request.clone();
        let Operation::Step(attempt, step) = &request.operation else { unreachable!("it is a step") };
        let (key, attempt) = (&request.key, *attempt);
        let hold = self.holds.by_key.get(key).filter(|hold| hold.attempt == attempt && !hold.is_proposing);
        let (record, space) = match (&**step, hold) {
            (&Step::Keep { yields }, _) => return self.keep(id, attempt, yields, now),
            (Step::Abort, _) => return self.abort(id, attempt, now),
            (Step::Propose(new), Some(Hold { old, new: None, .. })) if new.version == old.version => {
                return self.propose(id, attempt, new, now);
            }
            (Step::Release(version), Some(hold)) if *version == hold.old.version => (None, FreeSpace::Scarce),
            (Step::Commit(record), Some(Hold { old, new: None, .. })) if record.version == old.version => {
                (Some(record.clone()), FreeSpace::Reserve)
            }
            (Step::Finish, Some(Hold { new: Some(new), .. })) => (Some(new.clone()), FreeSpace::Scarce),
            _ => return self.refuse_step(id, now),
        };
        self.holds.renew(attempt, now.moment());
        let hold = &self.holds.by_key[key];
        let (basis, keeps_intent) = (hold.basis, hold.new.is_some() && record.is_none());
        self.submit_step(id, Replacement { basis, record, space, writes: Vec::new() });
        if !keeps_intent {
            self.end_hold(key);
        }
    }

    /// Refuses a step for a key that its attempt doesn't hold here. The leader may, if this node has relayed the lock.
    fn refuse_step(&mut self, id: CallId, now: &Now<'_>) {
        let set = self.home(&self.calls[id]).set.clone();
        let next = self.calls[id].request.may_relay.then(|| self.sets.redirect(&set, &now.sets)).flatten();
        self.end(id, Err(next.map_or(Failure::NotHeld, |next| Failure::Declined(Declined::Redirect(next)))));
    }

    fn propose(&mut self, id: CallId, attempt: AttemptId, new: &Record, now: &Now<'_>) {
        self.holds.renew(attempt, now.moment());
        if !self.holds.admit(attempt, &self.calls[id], new.value_bytes(), now) {
            return self.end(id, Err(Failure::TooLarge(Excess::Held)));
        }
        let key = &self.calls[id].request.key;
        let hold = self.holds.by_key.get_mut(key).expect("the key is held");
        let intent = Intent { attempt, old: hold.old.clone(), new: new.clone() }.to_record();
        (hold.new, hold.is_proposing) = (Some(new.clone()), true);
        let (basis, space) = (hold.basis, hold.space_for(key, &intent));
        self.submit_step(id, Replacement { basis, record: Some(intent), space, writes: Vec::new() });
    }

    fn submit_step(&mut self, id: CallId, replacement: Replacement) {
        let pending = &mut self.calls[id];
        pending.place = Place::Sets;
        let (key, deadline) = (pending.request.key.clone(), pending.deadline);
        self.submit(Task::Step(id), &key, sets::Operation::Replace(replacement.into()), deadline);
    }

    /// Ends a step whose replacement has ended.
    pub(super) fn step_ended(&mut self, id: CallId, outcome: Outcome, now: &Now<'_>) {
        let request = self.calls[id].request.clone();
        let Operation::Step(attempt, step) = &request.operation else { unreachable!("it is a step") };
        let key = &request.key;
        let (mut value_bytes, mut start) = (step.bytes(), None);
        if let Step::Propose(new) = &**step {
            let hold = self.holds.by_key.get_mut(key).expect("a hold stays while it proposes");
            (hold.is_proposing, value_bytes) = (false, hold.bytes());
            start = new.has_new_expiry(hold.old.expires_at_ms).then_some(hold.start);
            match outcome {
                Outcome::Replaced(basis) => hold.basis = basis,
                _ => _ = self.end_hold(key),
            }
            if self.holds.is_aborted(*attempt) {
                self.give_up(key, now);
            }
        }
        self.queues.written(key, now);
        match outcome {
            Outcome::Replaced(_) => {
                self.grace.wrote(now.moment().saturating_sub(self.calls[id].since), now.moment());
                let reply = replies::stepped(Version::ABSENT, self.sets.placement().epoch());
                self.acknowledge(id, Ok(Box::new(Reply { value_bytes, ..reply })), start, now);
            }
            Outcome::Unknown | Outcome::NoSpace => self.request_failed(id, outcome, now),
            _ => self.end(id, Err(Failure::NotHeld)),
        }
    }

    /// Carries out a [`Step::Keep`].
    fn keep(&mut self, id: CallId, attempt: AttemptId, yields: bool, now: &Now<'_>) {
        let contested = self.holds.renew(attempt, now.moment()).contested.clone();
        let positions = if yields {
            for key in contested {
                if self.has_older_waiter(&key) {
                    self.take_away(&key, now);
                }
            }
            std::mem::take(&mut self.holds.lease(attempt).lost)
        } else {
            contested.iter().map(|key| self.holds.by_key[key].lock.position).collect()
        };
        let value = positions.into_iter().flat_map(u32::to_be_bytes).collect();
        let reply = replies::stepped(Version::ABSENT, self.sets.placement().epoch());
        self.end(id, Ok(Box::new(Reply { value, ..reply })));
    }

    /// Whether a transaction waits for a held key, and is older than the one that holds it.
    fn has_older_waiter(&self, key: &[u8]) -> bool {
        if planted(Mutant::YoungerKeepsKeys) {
            return false;
        }
        let hold = &self.holds.by_key[key];
        let mut locks = self.latches.waiting(key).filter_map(|id| self.calls[id].request.lock());
        // A batch keeps its age when its oldest member goes to another one.
        locks.any(|(attempt, lock)| (lock.age, attempt) < (hold.lock.age, hold.attempt))
    }

    /// Carries out a [`Step::Abort`]. If the attempt has lacked memory here, the reply waits until that is free.
    fn abort(&mut self, id: CallId, attempt: AttemptId, now: &Now<'_>) {
        let lease = self.holds.renew(attempt, now.moment());
        lease.is_aborted = true;
        let needed = lease.needed;
        for key in lease.held.clone() {
            self.give_up(&key, now);
        }
        match needed {
            // Its whole need is not known. An eighth more lets each attempt get clearly further than the last.
            Some(bytes) => self.calls[id].place = Place::Memory(bytes + bytes / 8),
            None => {
                self.end(id, Ok(Box::new(replies::stepped(Version::ABSENT, self.sets.placement().epoch()))))
            }
        }
    }

    /// Ends the holds of the attempts whose leases are over.
    pub(super) fn tick_holds(&mut self, now: &Now<'_>) {
        let (mut over, grace) = (Vec::new(), self.grace.at(now.moment()));
        self.holds.leases.retain(|_, lease| {
            let silence = now.moment().saturating_sub(lease.renewed_at + grace);
            if silence >= LEASE {
                over.extend(
                    if silence >= UNCONTESTED_LEASE { &lease.held } else { &lease.contested }.clone(),
                );
            }
            !lease.held.is_empty() || silence < if lease.lost.is_empty() { LEASE } else { UNCONTESTED_LEASE }
        });
        for key in over {
            self.take_away(&key, now);
        }
    }

    /// Ends a hold whose attempt may go on. If that still waits for locks, it asks for this one again.
    fn take_away(&mut self, key: &Bytes, now: &Now<'_>) {
        if let Some(&Hold { attempt, lock, new: None, .. }) = self.holds.by_key.get(key) {
            self.holds.lease(attempt).lost.push(lock.position);
        }
        self.give_up(key, now);
    }

    /// Ends a hold without a step of its orchestrator, unless it is proposing.
    fn give_up(&mut self, key: &Bytes, now: &Now<'_>) {
        if self.holds.by_key.get(key).is_none_or(|hold| hold.is_proposing) {
            return;
        }
        let Hold { attempt, basis, old, new: Some(_), .. } = self.end_hold(key) else { return };
        if !self.holds.is_aborted(attempt) && !planted(Mutant::SilentAttemptAborts) {
            return self.clean_up(key.clone(), now);
        }
        let replacement =
            Replacement { basis, record: Some(old), space: FreeSpace::Scarce, writes: Vec::new() };
        self.submit(
            Task::Nothing,
            key,
            sets::Operation::Replace(replacement.into()),
            now.moment() + STEP_TIMEOUT,
        );
    }

    fn end_hold(&mut self, key: &Bytes) -> Hold {
        self.latches.release(key);
        self.holds.remove(key)
    }
}
