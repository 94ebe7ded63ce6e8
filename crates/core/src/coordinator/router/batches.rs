//! Batches: which transactions run as one attempt.
//!
//! Each transaction of a client that writes enters the queue of a key, see [`contention`](super::contention). At the end
//! of a step, each queue whose turn it is becomes a batch. So no transaction waits for others to arrive. A batch takes,
//! as long as it has room:
//!
//! 1. those in that queue, and in the queues of all further keys that it gets with them. These would otherwise compete
//!    with it. The queues take turns, and so do the clients in each.
//! 2. those that wait in a [sequence](super::sequences) only for its members. They come last, so that one connection
//!    with a long pipeline takes no room from the others.
//!
//! The orchestrator may put a member off, which then waits here again.

use super::contention::{Contention, tokens};
use super::{GONE_BY, Local, Router, RouterPlace};
use crate::coordinator::context::{Context, Pending, Place, PutOff};
use crate::coordinator::orchestrator::Batch;
use crate::coordinator::{Limit, Now, RequestId, Waiter};
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use crate::ring::token::Token;
use crate::transaction::{MAX_MEMBERS, MAX_SHARED_KEYS};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A batch with so many keys takes no further member. Its hottest key is held until all of them are written.
const MAX_KEYS: usize = 512;

/// The same for the bytes of its requests.
const MAX_BYTES: usize = 4 << 20;

/// A batch that still takes members.
#[derive(Default)]
struct Forming {
    batch: Batch,
    max_members: usize,
    tokens: BTreeSet<Token>,
    bytes: usize,
    /// The keys whose queues may have further members.
    queues: VecDeque<Token>,
    /// For the requests that wait for members, the number of chains in which they do.
    links: BTreeMap<RequestId, u32>,
    /// Those among them that wait for nothing else.
    successors: VecDeque<RequestId>,
}

impl<W> Pending<W> {
    fn may_share_a_batch(&self) -> bool {
        let is_alone = self.router.permit.as_ref().is_some_and(|permit| permit.is_alone);
        !is_alone && self.request.keys().nth(MAX_SHARED_KEYS).is_none()
    }
}

impl Forming {
    fn has_room(&self) -> bool {
        self.batch.members.len() < self.max_members && self.tokens.len() < MAX_KEYS && self.bytes < MAX_BYTES
    }

    fn add<W>(&mut self, id: RequestId, cx: &Context<W>) {
        let pending = &cx.requests[id];
        self.batch.members.push(id);
        self.bytes += pending.request.bytes();
        if !pending.may_share_a_batch() {
            self.max_members = 1;
        }
        for token in tokens(&pending.request) {
            if self.tokens.insert(token) && self.batch.slow_key.is_none() {
                self.queues.push_back(token);
            }
        }
        for next in pending.router.position.next() {
            let links = self.links.entry(*next).or_default();
            *links += 1;
            let earlier = cx.requests[*next].router.position.earlier();
            if *links == earlier {
                self.successors.push_back(*next);
            }
            if *links == 1 && earlier > 1 && planted(Mutant::BatchTakesAnySuccessor) {
                self.successors.push_back(*next);
            }
        }
    }

    /// Takes the next member from the queue of a key. Returns whether that queue may have more.
    fn take_from<W: Waiter>(&mut self, token: Token, contention: &mut Contention, cx: &Context<W>) -> bool {
        if contention.is_slow(token) && self.batch.slow_key != Some(token) {
            return false;
        }
        let is_first = self.batch.members.is_empty();
        let may_leave =
            |id: &RequestId| is_first || cx.requests.get(*id).is_none_or(|next| next.may_share_a_batch());
        let Some(id) = contention.pop_if(token, may_leave) else { return false };
        let Some(pending) = cx.requests.get(id) else { return true };
        match contention.slow_key(&pending.request).filter(|_| self.batch.slow_key.is_none()) {
            Some(slow) => contention.queue(slow).push_back(pending.client_id(), id),
            None => self.add(id, cx),
        }
        true
    }

    /// Whether a request that waits only for members can be one.
    fn may_take<W>(&self, successor: &Pending<W>, contention: &Contention, now: &Now<'_>) -> bool {
        successor.is_admitted_transaction()
            && successor.place == Place::Router(RouterPlace::Sequence)
            && successor.router.held.is_none()
            && successor.may_share_a_batch()
            && contention.slow_key(&successor.request) == self.batch.slow_key
            && now.knows_time
    }
}

impl<W: Waiter> Router<W> {
    /// Starts a transaction of a client that no earlier request keeps from beginning, or ends one that has its result.
    pub(super) fn start_transaction(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        let pending = &mut local.cx.requests[id];
        if let Some(result) = pending.router.held.take() {
            return self.end(id, *result, local, now);
        }
        pending.start_timeout(now.moment);
        self.route(id, local, now);
    }

    /// Lets a transaction wait for its batch. One that only reads, or that no client has sent, is a batch at once.
    pub(super) fn route_transaction(&mut self, id: RequestId, local: &mut Local<'_, W>, now: &Now<'_>) {
        if !local.orchestrator.accepts(id, local.cx, now) {
            return;
        }
        let pending = &mut local.cx.requests[id];
        pending.is_lone = pending.router.permit.as_ref().is_some_and(|permit| self.admission.is_lone(permit));
        if !pending.is_admitted_transaction() {
            return local.orchestrator.enqueue(Batch::of(id), local.cx);
        }
        let key = self.wait_for_key(pending);
        self.contention.queue(key).push_back(pending.client_id(), id);
    }

    /// Lets a transaction that has left its batch wait for another one, before the others of its client.
    pub(crate) fn put_off(&mut self, id: RequestId, next: PutOff, cx: &mut Context<W>) {
        self.release_keys(id);
        let pending = &mut cx.requests[id];
        match next {
            PutOff::Next => {}
            PutOff::SlowKey(slow) if tokens(&pending.request).any(|token| token == slow) => {
                self.contention.mark_slow(slow);
            }
            // Only its script knows that key, so no queue can keep it apart.
            PutOff::SlowKey(_) | PutOff::Alone => {
                if let Some(permit) = &mut pending.router.permit {
                    permit.is_alone = true;
                }
            }
        }
        if !self.waits_for_earlier(pending) {
            let key = self.wait_for_key(pending);
            self.contention.queue(key).push_front(pending.client_id(), id);
        }
    }

    /// Stops charging a transaction whose program runs for long.
    pub(crate) fn move_aside(&mut self, id: RequestId, cx: &mut Context<W>) {
        if let Some(permit) = cx.requests.get_mut(id).and_then(|pending| pending.router.permit.as_mut()) {
            self.admission.move_aside(permit);
        }
    }

    /// The keys of a transaction's batch are no longer busy because of it.
    pub(crate) fn release_keys(&mut self, id: RequestId) {
        self.contention.leave(id);
    }

    /// Lets a transaction that has left its batch wait for the earlier requests of its sequence. Returns whether there
    /// are any.
    pub(super) fn waits_for_earlier(&mut self, pending: &mut Pending<W>) -> bool {
        let waits = pending.router.position.earlier() > 0;
        if waits {
            self.suspend(pending, RouterPlace::Sequence);
            pending.deadline = Moment::MAX;
        }
        waits
    }

    /// Returns the key in whose queue a transaction waits. If none is busy, it only waits for the end of this step, and
    /// keeps its cost.
    fn wait_for_key(&mut self, pending: &mut Pending<W>) -> Token {
        let busy = self.contention.busy_key(&pending.request);
        if busy.is_some() && !planted(Mutant::ContentionIgnored) {
            self.suspend(pending, RouterPlace::Key);
        }
        pending.place = Place::Router(RouterPlace::Key);
        if matches!(pending.limit, Limit::Backpressure(_)) {
            pending.deadline = Moment::MAX;
        }
        busy.or_else(|| tokens(&pending.request).next()).unwrap_or(pending.request.token)
    }

    /// Gives the next queue its turn. Returns whether there was one.
    pub(crate) fn begin_batch(&mut self, local: &mut Local<'_, W>, now: &Now<'_>) -> bool {
        let Some(token) = self.contention.next_turn() else { return false };
        let Forming { batch, tokens, .. } = self.form_batch(token, local, now);
        if batch.members.is_empty() {
            return true;
        }
        let busy = batch.slow_key.map_or_else(|| tokens.into_iter().collect(), |slow| vec![slow]);
        self.contention.begin(&batch.members, busy, batch.slow_key.is_some());
        for id in &batch.members {
            let pending = &mut local.cx.requests[*id];
            pending.start_timeout(now.moment);
            if let Some(permit) = &mut pending.router.permit {
                self.admission.resume(permit, now.moment);
            }
        }
        if self.pauses.has_just_ended(now.moment) {
            local.orchestrator.enqueue_later(batch, now.moment + GONE_BY, local.cx);
        } else {
            local.orchestrator.enqueue(batch, local.cx);
        }
        true
    }

    fn form_batch(&mut self, token: Token, local: &Local<'_, W>, now: &Now<'_>) -> Forming {
        let may_share = !planted(Mutant::ContentionIgnored);
        let mut forming =
            Forming { max_members: if may_share { MAX_MEMBERS } else { 1 }, ..Forming::default() };
        forming.batch.slow_key = Some(token).filter(|token| self.contention.is_slow(*token));
        forming.batch.has_queued = true;
        forming.tokens.insert(token);
        forming.queues.push_back(token);
        while forming.has_room() {
            if let Some(token) = forming.queues.pop_front() {
                if forming.take_from(token, &mut self.contention, local.cx) {
                    forming.queues.push_back(token);
                }
            } else if let Some(id) = forming.successors.pop_front() {
                if forming.may_take(&local.cx.requests[id], &self.contention, now) {
                    forming.add(id, local.cx);
                }
            } else {
                break;
            }
        }
        forming
    }
}
