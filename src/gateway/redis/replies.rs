//! Makes the replies of a request that take much work.
//!
//! A request of a few bytes can have replies that take seconds and gigabytes. Those are made on [other threads](offload),
//! in turns with the work of other clients, and within a time limit. The client is charged for pages before they are
//! fetched, and for a reply before it is encoded. If they lack memory or time, the remaining commands fail.

use super::host::client_error;
use super::{LONGEST_WORK, within};
use crate::core::accounts::ShareId;
use crate::core::tree::{self, Collection, Fetch, Pages};
use crate::gateway::offload::{self, INLINE_WORK, SLICE, THREADS, processor_time};
use crate::store::error::StoreError;
use crate::store::trees::{PageRequests, Payer, Trees};
use crate::wire::budget::Held;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use thrifty_redis::action::Action;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::pipeline::Replies;
use thrifty_redis::reply::{Reply, Version};
use tokio::sync::watch;

/// The processor time for the commands that share one read.
const READ_TIME: Duration = Duration::from_secs(2);

/// How long a read waits for the other work of its client, or for memory, once its connection has sent all. A client that
/// has closed looks like one that has only shut its sending side, as `nc` does.
const CLOSED_WAIT: Duration = Duration::from_millis(100);

const TOO_LONG: Error = Error::fixed(
    Code::Err,
    "this command and those before it need more than 2 s of CPU time: send fewer at once",
);

const LATE: Error = Error::fixed(
    Code::TryAgain,
    "this read has waited for other large commands for 30 s: try again, with fewer of them at once",
);

const CLOSED: &str = "this read has to wait for other large commands, and its client may have gone, because it has shut its \
    sending side: keep the connection open until the reply arrives";

/// For whom replies are made.
pub(super) struct Reader {
    pub(super) client: u64,
    /// The memory of its connection.
    pub(super) connection: ShareId,
    /// Whether its connection has sent all.
    pub(super) has_sent_all: watch::Receiver<bool>,
}

/// See the module's documentation.
pub(super) struct Making {
    replies: Replies,
    /// Those without a reply.
    commands: VecDeque<(Action, Version)>,
    made: Vec<Reply>,
    work: usize,
    /// The memory that the request still has for its replies, and what they take beyond that.
    reserved: usize,
    held: Held,
    spent: Duration,
    trees: Arc<Trees>,
    reader: Reader,
    /// It has the memory of the next command. Most reads need none.
    requests: Option<PageRequests>,
    /// The size of that command's reply or pages, if there was no memory for these.
    wanted: Option<usize>,
}

/// Fetches pages for a reader.
struct Fetching<'a> {
    requests: &'a PageRequests,
    reader: &'a Reader,
}

impl Reader {
    fn payer(&self) -> Payer {
        Payer::Reader { client: self.client, connection: Some(self.connection) }
    }

    /// Does work that changes nothing, unless the client gives up meanwhile. One that shuts its sending side right after
    /// its commands still wants the replies.
    pub(super) async fn unless_given_up<T>(mut self, work: impl Future<Output = T>) -> Option<T> {
        let gives_up = async {
            tokio::time::sleep(CLOSED_WAIT).await;
            if *self.has_sent_all.borrow() {
                std::future::pending::<()>().await;
            }
            let _or_dropped = self.has_sent_all.wait_for(|has_sent_all| *has_sent_all).await.is_ok();
        };
        tokio::select! {
            biased;
            result = work => Some(result),
            () = gives_up => None,
        }
    }

    /// Waits for something, unless the client seems to have gone.
    async fn wait_for<T>(&self, waiting: impl Future<Output = T>) -> Result<T, StoreError> {
        let gone = async {
            tokio::time::sleep(CLOSED_WAIT).await;
            let _or_dropped = self.has_sent_all.clone().wait_for(|has_sent_all| *has_sent_all).await.is_ok();
        };
        tokio::select! {
            biased;
            result = waiting => Ok(result),
            () = gone => Err(StoreError::unavailable(CLOSED)),
        }
    }
}

impl Fetch for Fetching<'_> {
    type Error = StoreError;

    async fn page(&self, key: Bytes, bytes: usize) -> Result<Option<Bytes>, StoreError> {
        self.requests.page(key, bytes).await
    }

    fn reserve(&self, bytes: usize) -> bool {
        self.requests.reserve(bytes)
    }

    async fn wait_for_memory(&self, kept: usize, bytes: usize) -> Result<(), StoreError> {
        self.reader.wait_for(self.requests.wait_for_memory(kept, bytes)).await?
    }
}

impl Making {
    pub(super) fn new(
        replies: Replies,
        commands: Vec<(Action, Version)>,
        (reserved, held): (usize, Held),
        trees: Arc<Trees>,
        reader: Reader,
    ) -> Box<Self> {
        Box::new(Making {
            work: replies.work(commands.iter().map(|(action, _)| action)),
            replies,
            made: Vec::with_capacity(commands.len()),
            commands: commands.into(),
            reserved,
            held,
            spent: Duration::ZERO,
            trees,
            reader,
            requests: None,
            wanted: None,
        })
    }

    /// All replies, and the memory that the connection has for them. If the request has read a tree from this key, its
    /// pages are fetched.
    pub(super) async fn finish(self: Box<Self>, key: Bytes) -> (Vec<Reply>, Held) {
        // The commands of a program have taken effect, so they must get their replies.
        if !matches!(self.replies, Replies::Read(..)) {
            return self.make_all(key).await;
        }
        let (count, nothing) = (self.commands.len(), self.held.empty());
        let late = || (vec![Reply::Error(LATE); count], nothing);
        within(LONGEST_WORK, self.make_all(key)).await.unwrap_or_else(late)
    }

    async fn make_all(mut self: Box<Self>, key: Bytes) -> (Vec<Reply>, Held) {
        if let Replies::Read(Some(record), _, workspace) = &mut self.replies
            && Collection::peek(record).is_some()
        {
            workspace.pages = Some(Box::new(self.trees.pages()));
        }
        let reserved = self.reserved;
        while !self.commands.is_empty() {
            self = self.take_turn().await;
            if let Err(why) = self.get_what_is_lacking(&key).await {
                self.fail(why);
            }
        }
        if self.held.bytes() > 0 {
            // The pipeline counts its own part of the replies once more when it takes them.
            self.held.grow_beyond(reserved - self.reserved);
        }
        (self.made, self.held)
    }

    /// Makes a [slice](Making::slice), on another thread if that takes much work.
    async fn take_turn(mut self: Box<Self>) -> Box<Self> {
        // Only its pages show that a command for a few members has megabytes.
        let page_bytes = self.pages().map_or(0, |pages| pages.bytes());
        self.work = self.work.max(page_bytes);
        let (work, client) = (self.work, self.reader.client);
        if work <= INLINE_WORK || !matches!(self.replies, Replies::Read(..)) {
            return offload::run_for(client, work, move || self.slice()).await;
        }
        match self.reader.wait_for(THREADS.share_of(client)).await {
            Ok(share) => THREADS.take_with(share).await.compute(move || self.slice()).await,
            Err(why) => {
                self.fail(client_error(&why));
                self
            }
        }
    }

    /// Waits for the memory or the pages of the next command.
    async fn get_what_is_lacking(&mut self, key: &Bytes) -> Result<(), Error> {
        let Making { replies: Replies::Read(root, _, workspace), requests, trees, reader, wanted, .. } = self
        else {
            return Ok(());
        };
        if wanted.is_none() && !workspace.lacks_pages() {
            return Ok(());
        }
        let requests = &*requests.get_or_insert_with(|| trees.requests(reader.payer()));
        let fetching = Fetching { requests, reader };
        if let Some(bytes) = wanted.take() {
            return fetching.wait_for_memory(0, bytes).await.map_err(|why| client_error(&why));
        }
        let Some(pages) = &mut workspace.pages else { return Ok(()) };
        let Err(fault) = tree::fetch(&fetching, pages).await else { return Ok(()) };
        let why = match root.as_ref().and_then(Collection::of_record) {
            Some(read) => requests.explain_read(fault, key, &read).await,
            None => PageRequests::explain(fault, key),
        };
        Err(client_error(&why))
    }

    /// The next command fails. Other pages may be whole, but a read that has had to wait in vain would do so again.
    fn fail(&mut self, why: Error) {
        match why.code() {
            Code::Lost | Code::Err => self.push(Reply::Error(why)),
            _ => self.fail_rest(Reply::Error(why)),
        }
    }

    fn fail_rest(&mut self, reply: Reply) {
        self.replies = Replies::Same(reply);
        self.requests = None;
        self.work = 0;
    }

    fn pages(&mut self) -> Option<&mut Pages> {
        let Replies::Read(_, _, workspace) = &mut self.replies else { return None };
        workspace.pages.as_deref_mut()
    }

    /// Makes replies for one [`SLICE`], or up to a command that lacks pages or memory.
    fn slice(mut self: Box<Self>) -> Box<Self> {
        let is_long = self.work > INLINE_WORK;
        let mut last = is_long.then(processor_time);
        let until = last.map(|began| began + SLICE);
        while let Some((action, version)) = self.commands.front().filter(|_| last <= until) {
            let (reply, version) = (self.replies.next(action), *version);
            let is_read = matches!(self.replies, Replies::Read(..));
            if let Some(last) = &mut last {
                let before = std::mem::replace(last, processor_time());
                self.spent += last.saturating_sub(before);
            }
            if self.pages().is_some_and(|pages| pages.misses() > 0) {
                break;
            }
            if !is_read || !(is_long || self.pages().is_some()) {
                self.push(reply.compact(version));
            } else if self.has_memory_for(&reply) {
                let reply = self.counted(reply.compact(version));
                self.push(reply);
            } else {
                break;
            }
        }
        self
    }

    fn push(&mut self, reply: Reply) {
        self.commands.pop_front();
        self.made.push(reply);
        if let Some(pages) = self.pages() {
            pages.release();
        }
        if let Some(requests) = &self.requests {
            requests.charge.release();
        }
    }

    /// Whether the client has the memory to encode this reply. If not, its command drops its pages, and waits for both.
    fn has_memory_for(&mut self, reply: &Reply) -> bool {
        let lacking = reply.bytes().saturating_sub(self.reserved);
        if lacking == 0 {
            return true;
        }
        let bytes = lacking.max(self.pages().map_or(0, |pages| pages.bytes()));
        let Making { requests, trees, reader, .. } = self;
        if requests.get_or_insert_with(|| trees.requests(reader.payer())).charge.reserve(bytes) {
            return true;
        }
        self.wanted = Some(bytes);
        if let Some(pages) = self.pages() {
            pages.release();
        }
        false
    }

    /// This reply of a read, if its connection has memory and time for it.
    fn counted(&mut self, reply: Reply) -> Reply {
        let lacking = reply.bytes().saturating_sub(self.reserved);
        self.reserved = self.reserved.saturating_sub(reply.bytes());
        let failure = match self.held.grow_reserved(lacking) {
            Err(status) => Reply::Error(Error::new(Code::Oom, status.message())),
            Ok(()) if self.spent > READ_TIME => Reply::Error(TOO_LONG),
            Ok(()) => return reply,
        };
        self.fail_rest(failure.clone());
        failure
    }
}
