//! Turns the result of a request into the replies of its commands.

use super::group::State;
use super::{LocalProgram, Node, Pipeline};
use crate::action::{Action, Says, Workspace};
use crate::error::{Code, Error};
use crate::number::NOT_AN_INTEGER;
use crate::program::take_lacked;
use crate::pubsub::Message;
use crate::reply::Reply;
use bytes::Bytes;
use std::mem::replace;
use thrifty_core::coordinator::{Reply as Stored, RequestKind};
use thrifty_core::prefetch::prefetch;
use thrifty_core::record::Record;
use thrifty_core::record::wall::Time;

/// Replies that take less [work](Replies::work) are made at once.
const LITTLE_WORK: usize = 2 << 10;

const UNREADABLE: Error =
    Error::fixed(Code::Unknown, "this node can't read the reply of the key's coordinator");

/// How a request has ended.
#[derive(Debug)]
pub enum Outcome {
    Done(Box<Stored>),
    NotFound,
    /// Its condition doesn't hold. For a transaction, a watched key has changed.
    Unmet,
    /// The key's value is not what the change needs, such as a number.
    Impossible(Error),
    /// Nothing was done.
    Failed(Error),
    /// It may have been done.
    Unknown(Error),
}

impl Outcome {
    /// The reply to a command that has failed like this. One that only `reads` may be repeated in any case.
    pub fn into_error(self, reads: bool) -> Reply {
        Reply::Error(match self {
            Outcome::Unknown(why) if reads => why.reworded(Code::TryAgain, why.message()),
            Outcome::Impossible(why) | Outcome::Failed(why) | Outcome::Unknown(why) => why,
            Outcome::Done(_) | Outcome::NotFound | Outcome::Unmet => UNREADABLE,
        })
    }

    /// The reply to an action that was sent as a [change](Action::change).
    #[inline]
    fn into_reply(self, action: &Action) -> Reply {
        let says = if let Action::Set { says, .. } = action { *says } else { Says::Number };
        match self {
            Outcome::Done(done) if done.kind == RequestKind::Increment => Reply::Integer(done.sum),
            Outcome::Done(_) => says.reply(true, None),
            Outcome::Unmet => says.reply(false, None),
            Outcome::Impossible(_) if matches!(action, Action::Increment(_)) => Reply::Error(NOT_AN_INTEGER),
            failed => failed.into_error(false),
        }
    }
}

/// The replies of a request that are still to be made.
#[expect(clippy::large_enum_variant, reason = "each read makes one, and a box would cost an allocation")]
pub enum Replies {
    /// The commands look at the record that was read.
    Read(Option<Record>, Time, Workspace),
    /// The output of a program, and the position of its next reply.
    Output(Bytes, usize),
    /// All commands get this reply.
    Same(Reply),
}

impl Replies {
    /// If the output is a single error, all commands get it.
    fn of_program(output: Bytes) -> Self {
        let mut end = 0;
        match output.starts_with(b"-").then(|| Reply::decode(&output, &mut end, 0)).flatten() {
            Some(error) if end == output.len() => Replies::Same(error),
            _ => Replies::Output(output, 0),
        }
    }

    /// The [work](Action::work) of making them for these commands.
    pub fn work<'a>(&self, actions: impl Iterator<Item = &'a Action>) -> usize {
        match self {
            Replies::Read(there, ..) => {
                let bytes = there.as_ref().map_or(0, Record::value_bytes);
                // The reply for a string shares the bytes of the record.
                let of_structures = actions.filter(|action| matches!(action, Action::Read(..)));
                of_structures
                    .map(|action| action.tree_work(there.as_ref()).unwrap_or_else(|| action.work(bytes)))
                    .fold(0, usize::saturating_add)
            }
            Replies::Output(output, _) => output.len(),
            Replies::Same(_) => 0,
        }
    }

    /// The reply for the next command.
    #[inline]
    pub fn next(&mut self, action: &Action) -> Reply {
        match self {
            Replies::Read(there, time, workspace) => {
                let random = workspace.random;
                let judged = action.judge(there.as_ref(), *time, workspace);
                if workspace.lacks_pages() {
                    // Other random members would need other pages.
                    workspace.random = random;
                }
                judged.map_or_else(Reply::Error, |(reply, _)| reply)
            }
            Replies::Output(output, at) => {
                Reply::decode(output, at, 0).unwrap_or_else(|| Reply::Error(UNREADABLE))
            }
            Replies::Same(reply) => reply.clone(),
        }
    }
}

impl<N: Node> Pipeline<N> {
    /// [Prefetches](prefetch) the commands of a request that has ended, and the slots for their replies.
    #[inline]
    pub fn prefetch(&self, number: u64) {
        let group = &self.grouping.groups[number];
        prefetch(group);
        for (slot, part) in &group.parts {
            prefetch(&self.replies.slots[*slot]);
            prefetch(&**part);
        }
    }

    /// Takes the result of [`Node::submit`].
    pub fn ended(&mut self, number: u64, outcome: Outcome) {
        if matches!(outcome, Outcome::Failed(_) | Outcome::Unknown(_)) {
            self.note_failure(number);
        }
        let group = &mut self.grouping.groups[number];
        // Without a value, no reply of a read depends on the time.
        let now_ms = if let Outcome::Done(found) = &outcome { found.now_ms } else { 0 };
        let time = Time::new(now_ms, now_ms);
        let record = |read| if let Outcome::Done(found) = read { Some(found.into_record()) } else { None };
        match (replace(&mut group.state, State::Running), outcome) {
            (State::Changing, outcome) => {
                let mut reply = Some(outcome.into_reply(&group.parts[0].1.action));
                self.end(number, |_| reply.take().unwrap_or_default());
            }
            (State::Reading, read @ (Outcome::Done(_) | Outcome::NotFound)) => {
                let workspace = Workspace::new(self.random.split());
                self.answer(number, &mut Replies::Read(record(read), time, workspace));
            }
            (State::ReadingFor(program), read @ (Outcome::Done(_) | Outcome::NotFound)) => {
                let ((text, denied), key) = (*program, group.parts[0].1.key.clone());
                let found = record(read).map(|record| (record, time));
                self.node.run(number, LocalProgram { name: group.name, text, key, found, denied });
            }
            (State::Running, Outcome::Done(done)) => {
                self.take_output(number, done.value, done.has_undeclared)
            }
            (State::Running, Outcome::Unmet) if group.exec().is_some() => {
                let list = group.exec().map(|exec| (exec.header, exec.item_slots));
                self.end(number, |_| Reply::Null);
                if let Some((header, item_slots)) = list {
                    self.replies.slots[header].reply = Some(Reply::NullList);
                    (1..=item_slots).for_each(|at| self.replies.slots[header + at].is_dropped = true);
                }
            }
            // The commands of a program take effect together, so they all get the same error.
            (state, failed) => {
                self.answer(number, &mut Replies::Same(failed.into_error(!matches!(state, State::Running))));
            }
        }
    }

    /// Takes the result of [`Node::run`].
    pub fn ran(&mut self, number: u64, output: Bytes) {
        self.take_output(number, output, false);
    }

    fn take_output(&mut self, number: u64, mut output: Bytes, has_undeclared: bool) {
        match self.runs_again(number, &output, has_undeclared) {
            Ok(true) => {}
            Ok(false) => {
                take_lacked(&mut output).iter().for_each(|command| self.node.script_has_lacked(command));
                self.answer(number, &mut Replies::of_program(output));
            }
            Err(why) => self.answer(number, &mut Replies::Same(Reply::Error(why))),
        }
    }

    /// Takes the result of [`Node::make_replies`].
    pub fn made(&mut self, number: u64, replies: Vec<Reply>) {
        let mut replies = replies.into_iter();
        self.end(number, |_| replies.next().unwrap_or_default());
    }

    /// Takes the result of [`Node::list`].
    pub fn listed(&mut self, reply: Reply) {
        let Some(slot) = self.listing.take() else { return };
        let reply = if matches!(reply, Reply::Error(_)) { reply } else { self.if_it_fits(slot, reply) };
        self.replies.fill(slot, reply);
    }

    /// Ends a request with these replies, at once if they take little work.
    pub(super) fn answer(&mut self, number: u64, replies: &mut Replies) {
        let group = &self.grouping.groups[number];
        // After a `WATCH`, even a `MULTI` without commands for keys can fail.
        if let (Replies::Same(error), Some(exec)) = (&*replies, group.exec()) {
            self.outbox.note(exec.header, error);
        }
        if replies.work(group.parts().map(|part| &part.action)) < LITTLE_WORK {
            return self.end(number, |action| replies.next(action));
        }
        let parts = || group.parts.iter().map(|(slot, part)| (&self.replies.slots[*slot], part));
        let commands = parts().map(|(slot, part)| (part.action.clone(), slot.version)).collect();
        let reserved = group.reserved + parts().map(|(slot, _)| slot.bytes).sum::<usize>();
        let key = group.parts.first().map(|(_, part)| part.key.clone()).unwrap_or_default();
        self.node.make_replies(number, key, replace(replies, Replies::Same(Reply::Null)), commands, reserved);
    }

    /// Ends a request, and gives each of its commands a reply.
    fn end(&mut self, number: u64, mut reply: impl FnMut(&Action) -> Reply) {
        let group = &mut self.grouping.groups[number];
        let (count, values) = (group.parts.len(), group.counted_values);
        group.state = State::Ended;
        self.streaks.end(group);
        self.limits.release(values, group.reserved);
        self.waiting.look_again();
        self.blocking.retain(|other| *other != number);
        if let Some(exec) = group.exec() {
            self.replies.fill(exec.header, Reply::ListOf(exec.items));
        }
        for at in 0..count {
            let (slot, ref part) = self.grouping.groups[number].parts[at];
            let reply = reply(&part.action);
            if values > 0 {
                self.limits.observe(reply.bytes());
            }
            self.outbox.note(slot, &reply);
            if let Reply::Publishing(publishing) = reply {
                let (messages, reply) = *publishing;
                self.replies.charge(slot, reply.bytes() + messages.iter().map(Message::bytes).sum::<usize>());
                self.add_messages(slot, messages, Some(reply));
                continue;
            }
            // A command that has changed something must get its reply.
            let reply = if self.replies.slots[slot].writes { reply } else { self.if_it_fits(slot, reply) };
            self.replies.fill(slot, reply);
        }
    }

    /// This reply, or an error if there is no memory for it. Later replies give way to it.
    #[inline]
    fn if_it_fits(&mut self, slot: u64, reply: Reply) -> Reply {
        let bytes = reply.bytes();
        if bytes <= self.replies.slots[slot].bytes {
            return reply;
        }
        if let Err(why) = self.reserve(bytes) {
            let error = Reply::Error(why);
            let (later, freed) = self.replies.evictable_after(slot, bytes);
            if self.node.reserve(self.bytes() + bytes - freed).is_err() {
                return error;
            }
            later.into_iter().for_each(|later| self.replies.evict(later, error.clone()));
        }
        self.replies.evictable.insert(slot);
        reply
    }
}
