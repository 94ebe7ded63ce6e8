//! The calls in progress, and what each waits for.

use super::Now;
use crate::coordinator::{Call, Failure, Operation, Reply, Request, RequestId, RequestKind};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::at_ms;
use crate::repeat::WriteId;
use crate::request::change::{Change, Edit};
use crate::request::quorum::Consistency;
use crate::ring::node::Moment;
use crate::ring::token::{Epoch, Segment, Token};
use crate::sets::{Assignment, Attempt, Placement};
use slotmap::SlotMap;
use std::ops::{Index, IndexMut};
use std::sync::Arc;

slotmap::new_key_type! {
    /// A call in progress. The coordinator may send one request twice.
    pub(super) struct CallId;
}

#[derive(Debug)]
pub(super) struct Calls {
    pending: SlotMap<CallId, Pending>,
    pub(super) results: Vec<(RequestId, Result<Box<Reply>, Failure>)>,
    last_write_id: WriteId,
}

#[derive(Debug)]
pub(super) struct Pending {
    pub(super) caller: RequestId,
    pub(super) request: Arc<Request>,
    /// That of its window. A write without one gets an id of its own, which is never repeated.
    pub(super) attempt: Attempt,
    /// The epoch of its window, if it has one.
    pub(super) window_epoch: Option<Epoch>,
    pub(super) allowance: Option<u32>,
    pub(super) is_routed: bool,
    pub(super) workflow_bytes: usize,
    pub(super) since: Moment,
    pub(super) deadline: Moment,
    pub(super) place: Place,
    pub(super) need: Need,
    /// Whether it has to be judged without other writes, because there was no space for all of them.
    pub(super) is_alone: bool,
    /// Whether it asks one owner alone, after its entry has had no result.
    pub(super) is_in_doubt: bool,
    /// Whether it is a put that has let waiters go first for half of its time.
    pub(super) has_given_way: bool,
    /// The ticket of a waiting put, or of its wait.
    pub(super) ticket: u64,
}

/// What a call waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Place {
    /// A majority of its set, or the layout of its window.
    Parked,
    /// The latch of its key.
    Latch,
    /// The programs of its batch.
    Judging,
    /// The sets, which watch its deadline.
    Sets,
    /// The same, but it has asked only this owner.
    Alone,
    /// A [witness](super::witness), which watches its deadline.
    Witness,
    /// Its turn in the queue of its key.
    Queue,
    /// The end of another put's turn.
    Turn,
    /// So many free bytes, for the next attempt of the transaction that it aborts.
    Memory(usize),
}

/// What a call needs the latch of its key for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    /// For nothing. A write only keeps its place behind those that have it.
    Nothing,
    /// To settle an intent that it has met.
    Settling,
    /// To be judged by the key's record.
    Judging,
    /// To hold it for a transaction.
    Holding,
}

impl Calls {
    pub(super) fn new(secret: u64) -> Self {
        // The hash keeps the secret out of the ids.
        let last_write_id = Token::of(&secret.to_le_bytes()).0 as u64;
        Calls { pending: SlotMap::with_key(), results: Vec::new(), last_write_id }
    }

    pub(super) fn insert(&mut self, caller: RequestId, call: Call, now: &Now<'_>) -> CallId {
        let Call { request, window, allowance, is_routed, deadline, workflow_bytes } = call;
        let attempt = match window {
            Some(window) => Attempt { id: window.id, floor: window.floor, is_repeat: window.is_repeat },
            None => {
                self.last_write_id = self.last_write_id.wrapping_add(1);
                let floor = at_ms(now.sets.time.clock_ms()).saturating_sub(1);
                Attempt { id: self.last_write_id, floor, is_repeat: false }
            }
        };
        let need = match &request.operation {
            Operation::Run(_) | Operation::Unlock => Need::Judging,
            // It rewrites a value of any size. The admission at its origin and the leader have to know that size.
            Operation::Change(Change { edit: Edit::Touch(_), .. }) => Need::Judging,
            Operation::Step(..) => Need::Holding,
            _ => Need::Nothing,
        };
        self.pending.insert(Pending {
            caller,
            request,
            attempt,
            window_epoch: window.map(|window| window.epoch),
            allowance,
            is_routed,
            workflow_bytes,
            since: now.moment(),
            deadline,
            place: Place::Parked,
            need,
            is_alone: false,
            is_in_doubt: false,
            has_given_way: false,
            ticket: 0,
        })
    }

    /// Removes a call, and returns its request.
    pub(super) fn end(&mut self, id: CallId, result: Result<Box<Reply>, Failure>) -> Arc<Request> {
        let pending = self.pending.remove(id).expect("a call ends once");
        self.results.push((pending.caller, result));
        pending.request
    }

    pub(super) fn get(&self, id: CallId) -> Option<&Pending> {
        self.pending.get(id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Pending> {
        self.pending.values()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// The ids of the calls that meet a condition.
    pub(super) fn select(&self, is_it: impl Fn(&Pending) -> bool) -> Vec<CallId> {
        self.pending.iter().filter(|(_, pending)| is_it(pending)).map(|(id, _)| id).collect()
    }
}

impl Index<CallId> for Calls {
    type Output = Pending;

    fn index(&self, id: CallId) -> &Pending {
        &self.pending[id]
    }
}

impl IndexMut<CallId> for Calls {
    fn index_mut(&mut self, id: CallId) -> &mut Pending {
        &mut self.pending[id]
    }
}

impl Pending {
    /// Whether one owner is enough for it, if its set has no majority.
    pub(super) fn may_go_alone(&self) -> bool {
        let request = &self.request;
        // Its first attempt may still reach the leader, and would then replace writes that came after the reply.
        if self.attempt.is_repeat && !planted(Mutant::RepeatGoesAlone) {
            return false;
        }
        if planted(Mutant::ConditionDeferred) && matches!(request.kind(), RequestKind::Delete) {
            return request.consistency == Consistency::One || request.fallback_to_one;
        }
        (request.consistency == Consistency::One || request.fallback_to_one) && !request.is_conditional()
    }

    /// Where its key was in the epoch of its window, unless the placement has forgotten that. A repeat looks for the
    /// receipt there.
    pub(super) fn home_of_window<'a>(
        &self,
        segment: Segment,
        placement: &'a Placement,
    ) -> Option<&'a Assignment> {
        let mutant =
            if self.attempt.is_repeat { Mutant::RepeatGoesHome } else { Mutant::MovedWindowAccepted };
        match self.window_epoch.filter(|_| !planted(mutant)) {
            Some(epoch) => placement.home_at(segment, epoch),
            None => Some(placement.home(segment)),
        }
    }

    /// When a write or its transaction began. One without an age keeps its place among those that wait.
    pub(super) fn age(&self) -> Option<Version> {
        let of_write = || self.window_epoch.map(|_| Version { hlc: self.attempt.floor, node: 0 });
        self.request.lock().map(|(_, lock)| lock.age).or_else(of_write)
    }

    /// The moment at which so many quarters of its time have passed.
    pub(super) fn after_quarters(&self, quarters: u32) -> Moment {
        self.since + self.deadline.saturating_sub(self.since) / 4 * quarters
    }
}
