//! Witnesses: how a write learns that its time to live has started too early.
//!
//! If both clocks of a machine have missed a pause, only the [bounds](crate::record::wall) in the messages of other
//! members show that. The acknowledgements of an entry bring these. So after the commit, the leader knows when the
//! write was sent, and compares that with the start of its time to live. A receipt keeps that start for a repeat.
//!
//! A set of one gets no acknowledgements. So its owner first asks another member, the *witness*. If none is up, it
//! relies on the clocks that it has heard before. If it has heard none since its start, the outcome is unknown.

use super::calls::{CallId, Place};
use super::{Executor, Now};
use crate::coordinator::{Failure, Reply};
use crate::mutants::{Mutant, planted};
use crate::record::clock::wall_ms;
use crate::record::wall::JUMP_MS;
use crate::repeat::WriteId;
use crate::request::quorum::Consistency;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::sets::{Body, Message, Store};
use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

/// After this time without an answer, the next member is asked.
const ASK_EVERY: Duration = Duration::from_millis(50);

/// The start of a time to live.
#[derive(Clone, Copy, Debug)]
pub(super) struct Start {
    /// In the ring's time, as its leader has known that.
    pub(super) at_ms: u64,
    /// When the request for it has arrived at this node.
    pub(super) arrived: Moment,
}

/// The replies that wait for a witness, by the ids of their writes.
pub(super) type Unwitnessed = BTreeMap<WriteId, Vec<HeldReply>>;

#[derive(Debug)]
pub(super) struct HeldReply {
    call: CallId,
    reply: Box<Reply>,
    start: Start,
    /// How many members it has asked, and when it asks the next one.
    asked: usize,
    ask_at: Moment,
}

impl<S: Store> Executor<S> {
    /// Ends a call whose write is committed. It has a `start` if it has started a time to live.
    pub(super) fn acknowledge(
        &mut self,
        call: CallId,
        result: Result<Box<Reply>, Failure>,
        start: Option<Start>,
        now: &Now<'_>,
    ) {
        let pending = &self.calls[call];
        let start = start.filter(|_| pending.request.consistency != Consistency::One);
        let (reply, start) = match (result, start) {
            (Ok(reply), Some(start)) => (reply, start),
            (result, _) => return self.end(call, result),
        };
        let held = HeldReply { call, reply, start, asked: 0, ask_at: Moment::ZERO };
        let has_others = self.sets.placement().layout().members.len() > 1;
        if has_others && self.home(pending).set.nodes().len() == 1 && !planted(Mutant::NoWitness) {
            self.calls[call].place = Place::Witness;
            self.ask_witness(held, now);
        } else {
            self.end_unless_early(held, now);
        }
    }

    /// Ends the calls for which a witness has answered.
    pub(super) fn witnessed(&mut self, write: WriteId, now: &Now<'_>) {
        for held in self.unwitnessed.remove(&write).unwrap_or_default() {
            self.end_unless_early(held, now);
        }
    }

    pub(super) fn tick_witnesses(&mut self, now: &Now<'_>) {
        for held in take(&mut self.unwitnessed).into_values().flatten() {
            self.ask_witness(held, now);
        }
    }

    /// Asks the next member that is up, if that is due.
    fn ask_witness(&mut self, mut held: HeldReply, now: &Now<'_>) {
        let (pending, layout) = (&self.calls[held.call], self.sets.placement().layout());
        let write = pending.attempt.id;
        if now.moment() >= pending.deadline {
            return self.end(held.call, Err(Failure::ExpiresEarly));
        }
        if now.moment() >= held.ask_at {
            let is_up = |member: &NodeId| *member != self.me && (now.liveness)(*member) == Liveness::Up;
            let members = Vec::from_iter(layout.ids().filter(is_up));
            if members.is_empty() {
                return match now.sets.knows_time || planted(Mutant::UnknownTimeTrusted) {
                    true => self.end_unless_early(held, now),
                    false => self.end(held.call, Err(Failure::ExpiresEarly)),
                };
            }
            // The ids spread the questions over the members.
            let to = members[(write as usize).wrapping_add(held.asked) % members.len()];
            let set = self.home(pending).set.clone();
            self.out.messages.push((to, Message { epoch: layout.epoch, set, body: Body::AskTime(write) }));
            (held.asked, held.ask_at) = (held.asked + 1, now.moment() + ASK_EVERY);
        }
        self.unwitnessed.entry(write).or_default().push(held);
    }

    fn end_unless_early(&mut self, HeldReply { call, reply, start, .. }: HeldReply, now: &Now<'_>) {
        let (attempt, time) = (self.calls[call].attempt, now.sets.time);
        let waited_ms = now.moment().saturating_sub(start.arrived).as_millis() as u64;
        let mut sent_ms = time.now_ms.saturating_sub(waited_ms);
        if attempt.is_repeat {
            // Its floor is the date of its first attempt.
            sent_ms = sent_ms.min(time.at_date(wall_ms(attempt.floor)));
        }
        let mutant = if attempt.is_repeat {
            Mutant::RepeatIgnoresEarlyExpiry
        } else {
            Mutant::EarlyExpiryAcknowledged
        };
        let is_early = start.at_ms.saturating_add(JUMP_MS.unsigned_abs()) < sent_ms && !planted(mutant);
        self.end(call, if is_early { Err(Failure::ExpiresEarly) } else { Ok(reply) });
    }
}
