//! Makes the replies to the commands of a request from its result.
//!
//! A request of a few bytes can have replies that take seconds and gigabytes. Those are made on
//! [other threads](offload), within a time limit, and count against the connection's memory as they are made.

use crate::core::record::Record;
use crate::core::record::wall::Time;
use crate::core::redis::action::{Action, Workspace};
use crate::core::redis::number::Random;
use crate::core::redis::reply::{Reply, Version};
use crate::gateway::offload::{self, processor_time};
use crate::wire::budget::Held;
use bytes::Bytes;
use std::time::Duration;

/// The processor time for the commands that share one read.
const READ_TIME: Duration = Duration::from_secs(2);

const TOO_LONG: &str =
    "ERR this command and those before it need more than 2 s of CPU time: send fewer at once";

const UNREADABLE: &str = "UNKNOWN this node can't read the reply of the key's coordinator";

/// The replies of a request that are still to be made.
pub(super) struct Replies {
    /// For the slot that has no command: that of a listing, or of an `EXEC` after `WATCH`.
    own: Option<Reply>,
    source: Source,
}

enum Source {
    /// The commands look at the record that was read.
    Read(Option<Record>, Time, Workspace),
    /// The output of a program, and the position of its next reply.
    Output(Bytes, usize),
    Same(Reply),
}

impl Replies {
    #[expect(clippy::disallowed_methods, reason = "it only decides which member a command picks")]
    pub(super) fn of_read(there: Option<Record>, time: Time) -> Self {
        Replies { own: None, source: Source::Read(there, time, Workspace::new(Random(rand::random()))) }
    }

    /// If the output is a single error, all commands get it.
    pub(super) fn of_program(output: Bytes) -> Self {
        let mut end = 0;
        match output.starts_with(b"-").then(|| Reply::decode(&output, &mut end, 0)).flatten() {
            Some(error) if end == output.len() => Replies::all(error),
            _ => Replies { own: None, source: Source::Output(output, 0) },
        }
    }

    /// All commands get this reply.
    pub(super) fn all(reply: Reply) -> Self {
        Replies { own: None, source: Source::Same(reply) }
    }

    /// The slot without a command gets this reply.
    pub(super) fn with_own(self, reply: Reply) -> Self {
        Replies { own: Some(reply), ..self }
    }

    /// The [work](offload) of making them for these commands.
    pub(super) fn work<'a>(&self, actions: impl Iterator<Item = &'a Action>) -> usize {
        match &self.source {
            Source::Read(there, ..) => {
                let bytes = there.as_ref().and_then(|record| record.value.as_ref()).map_or(0, Bytes::len);
                // The reply for a string shares the bytes of the record.
                let of_structures = actions.filter(|action| matches!(action, Action::Read(..)));
                of_structures.map(|action| action.work(bytes)).fold(0, usize::saturating_add)
            }
            Source::Output(output, _) => output.len(),
            Source::Same(_) => self.own.as_ref().map_or(0, Reply::bytes),
        }
    }

    /// The reply for the next slot.
    pub(super) fn next(&mut self, action: Option<&Action>) -> Reply {
        let Some(action) = action else { return self.own.take().unwrap_or(Reply::Null) };
        match &mut self.source {
            Source::Read(there, time, workspace) => {
                action.judge(there.as_ref(), *time, workspace).map_or_else(Reply::Error, |(reply, _)| reply)
            }
            Source::Output(output, at) => {
                Reply::decode(output, at, 0).unwrap_or_else(|| Reply::Error(UNREADABLE.into()))
            }
            Source::Same(reply) => reply.clone(),
        }
    }

    /// The replies for all slots, in the form of their client. So many bytes are `reserved` for them, and those of a
    /// read take the rest from `held`. If a read lacks memory or time, its remaining commands fail.
    pub(super) async fn make(
        mut self,
        slots: Vec<(Option<Action>, Version)>,
        mut reserved: usize,
        held: Held,
    ) -> Vec<Reply> {
        let work = self.work(slots.iter().filter_map(|(action, _)| action.as_ref()));
        if let Source::Output(output, _) = &self.source {
            held.grow_beyond(output.len().saturating_sub(reserved));
        }
        let mut spent = Duration::ZERO;
        let next = move |(action, version): (Option<Action>, Version)| {
            let began =
                (matches!(self.source, Source::Read(..)) && work > offload::INLINE_WORK).then(processor_time);
            let reply = self.next(action.as_ref()).compact(version);
            let Some(began) = began else { return reply };
            spent += processor_time().saturating_sub(began);
            let lacking = reply.bytes().saturating_sub(reserved);
            reserved = reserved.saturating_sub(reply.bytes());
            let failure = match held.grow(lacking) {
                Err(status) => Reply::Error(format!("OOM {}", status.message())),
                Ok(()) if spent > READ_TIME => Reply::Error(TOO_LONG.into()),
                Ok(()) => return reply,
            };
            self.source = Source::Same(failure.clone());
            failure
        };
        offload::map(work, slots, next).await
    }
}
