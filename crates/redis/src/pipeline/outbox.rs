//! Decides when the messages of a connection are sent.
//!
//! A message follows all commands before it, and one in a `MULTI` also the rest of that. It doesn't wait for the
//! acknowledgement of earlier messages, because the node keeps their order. No later command waits for it.

use super::group::Group;
use super::{Node, Pipeline};
use crate::commands::Part;
use crate::error::{Code, Error};
use crate::pubsub::Message;
use crate::pubsub::broadcast::Failure;
use crate::reply::Reply;
use std::collections::BTreeMap;
use std::ops::Range;

const NO_MAJORITY: &str = "no majority of the ring's members answers this node";

/// The messages of a connection whose commands have no reply yet. All are listed by their slots.
#[derive(Default)]
pub(super) struct Outbox {
    /// Each with the reply of its script, if it has one.
    waiting: BTreeMap<u64, (Vec<Message>, Option<Reply>)>,
    sent: BTreeMap<u64, Option<Reply>>,
    /// The `MULTI`s that have a `PUBLISH`, by their first slots.
    multis: BTreeMap<u64, Multi>,
    /// The commands before this slot have ended, except for their messages.
    ready: u64,
}

struct Multi {
    end: u64,
    /// Whether one of its commands for keys has succeeded, and the error of another one.
    is_done: bool,
    error: Option<Reply>,
}

impl Outbox {
    pub(super) fn is_sending(&self) -> bool {
        !self.sent.is_empty()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.sent.is_empty() && self.multis.is_empty()
    }

    /// These slots are a `MULTI`.
    pub(super) fn add_multi(&mut self, slots: Range<u64>) {
        if self.waiting.range(slots.clone()).next().is_some() {
            self.multis.insert(slots.start, Multi { end: slots.end, is_done: false, error: None });
        }
    }

    fn multi(&mut self, slot: u64) -> Option<&mut Multi> {
        self.multis.range_mut(..=slot).next_back().map(|(_, multi)| multi).filter(|multi| slot < multi.end)
    }

    /// Notes the reply to a command for keys.
    #[inline]
    pub(super) fn note(&mut self, slot: u64, reply: &Reply) {
        if self.multis.is_empty() {
            return;
        }
        match (self.multi(slot), reply) {
            (Some(multi), Reply::Error(_)) => multi.error = Some(reply.clone()),
            (Some(multi), _) => multi.is_done = true,
            (None, _) => {}
        }
    }
}

impl<N: Node> Pipeline<N> {
    /// The command of this slot has messages. Without a `reply`, it gets the number of their subscribers.
    pub(super) fn add_messages(&mut self, slot: u64, messages: Vec<Message>, reply: Option<Reply>) {
        self.replies.slots[slot].publishes = true;
        // The node may keep them for seconds after their replies, for a member that is late.
        let messages = messages.iter().map(Message::detached).collect();
        self.outbox.waiting.insert(slot, (messages, reply));
    }

    /// Whether some commands have messages that are not sent yet, or may get some.
    pub fn may_publish(&self) -> bool {
        let groups = &self.grouping.groups;
        let unended =
            (groups.start()..groups.end()).map(|number| &groups[number]).filter(|group| !group.has_ended());
        !self.outbox.waiting.is_empty() || unended.flat_map(Group::parts).any(Part::may_publish)
    }

    /// Sends the messages that wait for nothing any more.
    pub(super) fn send_messages(&mut self) {
        let Pipeline { outbox, replies, node, .. } = self;
        while let Some(&slot) = outbox.waiting.keys().next() {
            let until = outbox.multi(slot).map_or(slot, |multi| multi.end);
            let has_ended = |at: &u64| replies.slots[*at].has_ended();
            outbox.ready = outbox.ready.max(replies.slots.start());
            outbox.ready += (outbox.ready..until).take_while(has_ended).count() as u64;
            if outbox.ready < until {
                return;
            }
            let Some((messages, reply)) = outbox.waiting.remove(&slot) else { return };
            let error =
                outbox.multi(slot).filter(|multi| !multi.is_done).and_then(|multi| multi.error.clone());
            match error.or(replies.slots[slot].is_dropped.then_some(Reply::Null)) {
                Some(error) => replies.fill(slot, error),
                None => {
                    outbox.sent.insert(slot, reply);
                    node.publish(slot, messages);
                }
            }
            let next = outbox.waiting.keys().next().map_or(u64::MAX, |next| *next);
            while outbox.multis.first_key_value().is_some_and(|(_, it)| it.end <= next.min(outbox.ready)) {
                outbox.multis.pop_first();
            }
        }
    }

    /// Takes the result of [`Node::publish`].
    pub fn published(&mut self, slot: u64, result: Result<u64, Failure>) {
        let Some(of_script) = self.outbox.sent.remove(&slot) else { return };
        let reply = match (result, of_script) {
            (Ok(count), reply) => reply.unwrap_or(Reply::Integer(count as i64)),
            (Err(_), Some(_)) => Reply::Error(Error::new(
                Code::Unknown,
                format!("the script has run, but its messages may have missed subscribers: {NO_MAJORITY}"),
            )),
            (Err(Failure::NoMajority), None) => Reply::Error(Error::new(
                Code::Unknown,
                format!("the message may have missed subscribers: {NO_MAJORITY}"),
            )),
            (Err(Failure::Unsent), None) => {
                Reply::Error(Error::new(Code::TryAgain, format!("{NO_MAJORITY}; nothing was sent")))
            }
        };
        self.replies.fill(slot, reply);
    }
}
