//! Makes the replies of a request that take much work.
//!
//! A request of a few bytes can have replies that take seconds and gigabytes. Those are made on [other threads](offload),
//! within a time limit, and count against the connection's memory as they are made. If they lack memory or time, the
//! remaining commands fail.

use super::host::client_error;
use crate::core::tree::{self, Collection};
use crate::gateway::offload::{self, INLINE_WORK, SLICE, processor_time};
use crate::store::trees::Trees;
use crate::wire::budget::Held;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use thrifty_redis::action::{Action, Workspace};
use thrifty_redis::error::{Code, Error};
use thrifty_redis::pipeline::Replies;
use thrifty_redis::reply::{Reply, Version};

/// The processor time for the commands that share one read.
const READ_TIME: Duration = Duration::from_secs(2);

const TOO_LONG: Error = Error::fixed(
    Code::Err,
    "this command and those before it need more than 2 s of CPU time: send fewer at once",
);

/// See the module's documentation.
pub(super) struct Making {
    replies: Replies,
    /// Those without a reply.
    commands: VecDeque<(Action, Version)>,
    made: Vec<Reply>,
    work: usize,
    /// The memory that the request has for its replies, and what they take beyond that.
    reserved: usize,
    held: Held,
    spent: Duration,
}

impl Making {
    pub(super) fn new(
        replies: Replies,
        commands: Vec<(Action, Version)>,
        reserved: usize,
        held: Held,
    ) -> Box<Self> {
        let (work, made) =
            (replies.work(commands.iter().map(|(action, _)| action)), Vec::with_capacity(commands.len()));
        Box::new(Making {
            replies,
            commands: commands.into(),
            made,
            work,
            reserved,
            held,
            spent: Duration::ZERO,
        })
    }

    /// All replies. If the request has read a tree from this key, its pages are fetched.
    pub(super) async fn finish(mut self: Box<Self>, trees: Arc<Trees>, key: Bytes) -> Vec<Reply> {
        if let Replies::Read(Some(record), _, workspace) = &mut self.replies
            && Collection::peek(record).is_some()
        {
            workspace.pages = Some(Box::new(trees.pages()));
        }
        let mut requests = None;
        while !self.commands.is_empty() {
            self = offload::run(self.work, move || self.slice()).await;
            let Replies::Read(Some(root), _, Workspace { pages: Some(pages), .. }) = &mut self.replies else {
                continue;
            };
            if pages.misses() == 0 {
                continue;
            }
            let requests = requests.get_or_insert_with(|| trees.requests());
            if let Err(fault) = tree::fetch(requests, pages).await
                && let Some(read) = Collection::of_record(root)
            {
                let error = client_error(&requests.explain_read(fault, &key, &read).await);
                // Other pages may be whole, but a read that has had to wait in vain would do so again.
                match error.code() {
                    Code::Lost | Code::Err => {
                        self.made.extend(self.commands.pop_front().map(|_| Reply::Error(error)))
                    }
                    _ => self.replies = Replies::Same(Reply::Error(error)),
                }
            }
        }
        self.made
    }

    /// Makes replies for one [`SLICE`], or up to a command that lacks pages.
    fn slice(mut self: Box<Self>) -> Box<Self> {
        let is_long = self.work > INLINE_WORK;
        let mut last = is_long.then(processor_time);
        let until = last.map(|began| began + SLICE);
        while let Some((action, version)) = self.commands.front().filter(|_| last <= until) {
            let reply = self.replies.next(action).compact(*version);
            let Replies::Read(_, _, workspace) = &mut self.replies else {
                last = is_long.then(processor_time);
                self.push(reply);
                continue;
            };
            if let Some(last) = &mut last {
                let before = std::mem::replace(last, processor_time());
                self.spent += last.saturating_sub(before);
            }
            if workspace.lacks_pages() {
                break;
            }
            workspace.pages.iter_mut().for_each(|pages| pages.release());
            let is_counted = is_long || workspace.pages.is_some();
            let reply = if is_counted { self.counted(reply) } else { reply };
            self.push(reply);
        }
        self
    }

    fn push(&mut self, reply: Reply) {
        self.commands.pop_front();
        self.made.push(reply);
    }

    /// This reply of a read, if there is memory and time for it.
    fn counted(&mut self, reply: Reply) -> Reply {
        let lacking = reply.bytes().saturating_sub(self.reserved);
        self.reserved = self.reserved.saturating_sub(reply.bytes());
        let failure = match self.held.grow(lacking) {
            Err(status) => Reply::Error(Error::new(Code::Oom, status.message())),
            Ok(()) if self.spent > READ_TIME => Reply::Error(TOO_LONG),
            Ok(()) => return reply,
        };
        self.replies = Replies::Same(failure.clone());
        failure
    }
}
