//! The locks of an attempt.
//!
//! A key that can't be locked, or not soon, concerns only the members that use it. They leave, and the attempt goes on
//! with the others. So it always gets further, whichever transactions have joined it. If all members wait for such a
//! key, they give up their other keys for the transactions that are still to come, and then wait for that key first.

use super::{Attempt, DECISION, Failed, Lock, Locking};
use crate::coordinator::context::PutOff;
use crate::coordinator::orchestrator::draft::MAX_BYTES;
use crate::coordinator::orchestrator::members::Member;
use crate::coordinator::orchestrator::plan::{Exit, Next, Part, Times};
use crate::coordinator::{Excess, Failure, Reply, RequestId};
use crate::mutants::{Mutant, planted};
use crate::ring::node::NodeId;
use crate::transaction::{LEASE, Step};
use std::collections::BTreeSet;

impl Attempt {
    /// The keys whose locks it needs, and has not asked for.
    pub(super) fn unasked(&self) -> Vec<usize> {
        self.numbers().filter(|at| matches!(self.locking(*at), Locking::Unasked)).collect()
    }

    /// Takes the result of a request for a lock.
    pub(super) fn lock_ended(&mut self, Part { number: at, from, result, .. }: Part) {
        if !matches!(self.locking(at), Locking::Asked) {
            if let Ok(reply) = result {
                self.out.push(Next::Tell(from, self.step(at, Step::Release(reply.version))));
            }
            return;
        }
        self.requests.end(&result);
        *self.locking_mut(at) = Locking::Unasked;
        match result.and_then(|reply| self.granted(at, from, reply)) {
            Ok(()) => {}
            // Its lease has run out while it waited for the key.
            Err(Failure::NotHeld) => self.requests.add(at),
            Err(why) => self.refused(Failed { at, why }, from),
        }
    }

    /// This node no longer holds the key with this number.
    pub(super) fn lost(&mut self, at: usize, node: NodeId) {
        if self.locking(at).granted().is_some_and(|lock| lock.node == node) {
            self.unlock(at);
            self.requests.add(at);
        }
    }

    /// Gives up the lock of a key, if it has that, so that it can ask again.
    pub(super) fn unlock(&mut self, at: usize) {
        if let Some(lock) = std::mem::replace(self.locking_mut(at), Locking::Unasked).granted() {
            self.out.push(Next::Tell(lock.node, self.step(at, Step::Release(lock.version))));
        }
        self.found.forget(at);
    }

    /// Lets these members leave, and drops the keys that no other one uses.
    pub(super) fn go_on_without(&mut self, leaving: &BTreeSet<RequestId>, exit: &Exit) {
        if leaving.is_empty() {
            return;
        }
        self.leave(leaving, exit);
        for at in (0..self.locks.len()).filter(|at| self.members.keys()[*at].users == 0).collect::<Vec<_>>() {
            match self.locks[at] {
                Locking::Unasked => self.requests.remove(at),
                Locking::Asked => self.requests.abandon(),
                Locking::Granted(_) => self.unlock(at),
                Locking::Dropped => {}
            }
            self.locks[at] = Locking::Dropped;
        }
    }

    /// Lets the members leave for whose locks the others should not wait.
    pub(super) fn review_locks(&mut self, Times { now, grace, round_trip, .. }: Times) {
        if planted(Mutant::ReleasedBeforeAllLocks) {
            self.release_early();
        }
        // A key whose last holder has died is free by then.
        let is_slow = now >= *self.granted_at.get_or_insert(now) + LEASE + grace + 2 * round_trip;
        if is_slow && !planted(Mutant::SlowKeyHoldsBatch) {
            self.put_off_blocked();
        }
        if !self.is_shared {
            return;
        }
        let bytes = self.locks.iter().filter_map(|locking| Some(locking.granted()?.bytes));
        if self.members.all().len() > 1 && bytes.sum::<usize>() > MAX_BYTES {
            let first = self.members.all().first().map(|member| member.id);
            let lacks_lock =
                |member: &Member| member.numbers.iter().any(|at| self.locks[*at].granted().is_none());
            let leaving = self.members.select(|member| Some(member.id) != first && lacks_lock(member));
            self.go_on_without(&leaving, &Exit::PutOff(PutOff::Next));
        }
        if self.requests.is_done() {
            // A node that hangs with a dropped key must not abort the attempt.
            let holders: BTreeSet<_> =
                self.numbers().filter_map(|at| Some(self.locking(at).granted()?.node)).collect();
            self.nodes.retain(|node, _| holders.contains(node));
        }
    }

    fn granted(&mut self, at: usize, node: NodeId, reply: Reply) -> Result<(), Failure> {
        let Reply { version, epoch, value_bytes, .. } = reply;
        let lacks_value = value_bytes > 0 && self.members.keys().get(at).is_some_and(|key| !key.needs_value);
        *self.locking_mut(at) =
            Locking::Granted(Lock { node, version, epoch, bytes: value_bytes, lacks_value });
        self.granted_at = None;
        if at == DECISION {
            return Ok(());
        }
        self.found.set(at, reply)
    }

    /// The lock of a key has failed.
    fn refused(&mut self, failed: Failed, from: NodeId) {
        let users = self.members.users(failed.at);
        let lacks_memory = failed.why == Failure::TooLarge(Excess::Held);
        if lacks_memory {
            self.without_memory.get_or_insert(from);
        }
        let concerns_all = failed.at == DECISION || users.len() == self.members.all().len() || lacks_memory;
        if concerns_all || self.failure.is_some() || planted(Mutant::FailedKeyFailsBatch) {
            self.failure.get_or_insert(failed);
        } else if self.is_passing(&failed) {
            let token = self.members.keys()[failed.at].token;
            self.go_on_without(&users, &Exit::PutOff(PutOff::SlowKey(token)));
        } else {
            self.go_on_without(&users, &Exit::failed(self.explain(failed)));
        }
    }

    /// Puts off the members that wait for a lock, unless that would free no key or they have to stay.
    fn put_off_blocked(&mut self) {
        let is_awaited = |locks: &[Locking], at: &usize| matches!(locks[*at], Locking::Asked);
        let is_blocked = |member: &Member| member.numbers.iter().any(|at| is_awaited(&self.locks, at));
        let may_all_leave =
            || self.may_give_way && self.runs == 0 && self.locks.iter().any(|it| it.granted().is_some());
        if self.members.all().iter().all(is_blocked) && !may_all_leave() {
            return;
        }
        for at in 0..self.locks.len() {
            if is_awaited(&self.locks, &at) {
                let exit = Exit::PutOff(PutOff::SlowKey(self.members.keys()[at].token));
                self.go_on_without(&self.members.users(at), &exit);
            }
        }
        self.granted_at = None;
    }

    /// The planted bug [`Mutant::ReleasedBeforeAllLocks`].
    fn release_early(&mut self) {
        let Some(member) = self.members.all().first().filter(|_| !self.is_shared) else { return };
        for (at, _) in member.transaction.keys().iter().enumerate().filter(|(_, key)| !key.usage.writes) {
            if let Some(lock) = self.locks[at].granted() {
                self.out.push(Next::Tell(lock.node, self.step(at, Step::Release(lock.version))));
            }
        }
    }
}
