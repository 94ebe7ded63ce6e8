//! The commands of one connection, from their arrival to their replies.
//!
//! Commands and results go in. Requests and replies come out. The replies are those that the commands would get one at
//! a time, although the requests run together. All requests of a connection are one sequence, so the coordinator keeps
//! the order of each key. A command for several keys is one transaction, and so are the commands between `MULTI` and
//! `EXEC`.
//!
//! | module | what it decides |
//! | --- | --- |
//! | `steps` | which commands run one after the other |
//! | `stages` | which earlier writes the others wait for |
//! | `grouping`, `waves` | which commands share a request |
//! | `group` | which request they become |
//! | `waiting`, `limits` | when it may begin |
//! | `batching` | whether it is a transaction, so that it can share a batch |
//! | `credits` | how many requests all connections of a node have in progress |
//! | `results` | which replies follow from its result |
//! | `reruns` | whether it runs again, because a script has missed keys or needs more time |
//! | `outbox` | when a message is published |
//! | `order` | when a reply may leave |
//!
//! Other clients can see the order of different keys, so a request may have to wait for earlier ones. Later requests
//! pass it meanwhile. Otherwise they begin in the order of their first commands. All wait for the limits, for a login
//! or a listing, and for scripts whose keys are not known.

mod batching;
mod credits;
mod group;
mod grouping;
mod limits;
mod numbered;
mod order;
mod outbox;
mod reruns;
mod results;
mod stages;
mod steps;
mod waiting;
mod waves;

pub use credits::{Credits, Loan};
pub use limits::REQUESTS_AT_ONCE;
pub use results::{Outcome, Replies};
pub use stages::Stage;

use super::action::{Action, Watched};
use super::commands::{Command, Part};
use super::number::Random;
use super::pubsub::Message;
use super::pubsub::channels::Channels;
use super::reply::{Reply, Version};
use super::script::READ_ONLY;
use crate::error::Error;
use crate::source::Source;
use batching::{Seekers, Streaks};
use bytes::Bytes;
use credits::OWN_CREDITS;
use group::{EXEC, Exec, State};
use grouping::{Grouping, Sharing};
use limits::Limits;
use numbered::IDLE_CAPACITY;
use order::{ReplyQueue, Slot};
use outbox::Outbox;
use std::collections::VecDeque;
use std::ops::Range;
use steps::{Arrived, Steps};
use thrifty_core::coordinator::Request;
use thrifty_core::record::Record;
use thrifty_core::record::wall::Time;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::node::Moment;
use thrifty_core::ring::token::Token;
use waiting::{MAX_WAITING, OUTDATED, Waiting};

/// A command or a `MULTI` with more keys is *large*: it is too much work for a thread that serves other connections.
pub const MANY_KEYS: usize = 2048;

/// What a pipeline needs from its node.
pub trait Node {
    /// A command that concerns all keys.
    type Listing;
    type User;

    /// The time of the present [`Pipeline::begin`] or [`Pipeline::ended`], by the steady clock.
    fn now(&self) -> Moment;

    /// The [id](thrifty_core::coordinator::Client::id) of the present client.
    fn client_id(&self) -> u64;

    /// Lets the pipeline use so much memory in all.
    fn reserve(&self, bytes: usize) -> Result<(), Error>;

    /// Changes the connection's [`Loan`]. See [`Credits::resize`].
    fn borrow_credits(&mut self, wanted: usize) -> usize;

    /// Whether half of the connection's memory is free. The reply to a listing may need that.
    fn has_room_for_listing(&self) -> bool;

    /// Fails if the user may not write this key.
    fn check_write(&self, key: &[u8]) -> Result<(), Error>;

    /// The channels on which the user may publish.
    fn channels(&self) -> Channels;

    /// Whether some node refuses new values for lack of space.
    fn is_any_full(&self) -> bool;

    /// All further work is that of this user.
    fn log_in(&mut self, user: Self::User);

    /// Notes whether a script has declared all keys that it has used.
    fn script_has_run(&self, source: &Source, declares: bool);

    /// Notes that a script has gone on after calling a command that doesn't exist.
    fn script_has_lacked(&self, command: &str);

    /// Begins a request, for [`Pipeline::ended`]. `commands` is the number of commands that share it.
    fn submit(&mut self, number: u64, request: Request, name: &'static str, commands: usize);

    /// Runs a program on this node, for [`Pipeline::ran`].
    fn run(&mut self, number: u64, program: LocalProgram);

    /// Makes replies that take much work, for [`Pipeline::made`]. So many bytes are `reserved` for them. A read of
    /// `key` may need pages.
    fn make_replies(
        &mut self,
        number: u64,
        key: Bytes,
        replies: Replies,
        commands: Vec<(Action, Version)>,
        reserved: usize,
    );

    /// Begins a listing, for [`Pipeline::listed`].
    fn list(&mut self, listing: Self::Listing, version: Version);

    /// Sends messages after all earlier ones, for [`Pipeline::published`].
    fn publish(&mut self, slot: u64, messages: Vec<Message>);
}

/// What a command asks for.
pub enum Task<L> {
    Command(Command),
    /// In a `MULTI`, it runs after the transaction.
    List(L),
    /// A listing that runs before the transaction of its `MULTI`.
    ListFirst(L),
    Publish(Message),
    /// It concerned no key.
    Done(Reply),
}

/// A program that needs no lock, because it has no keys or must not write.
pub struct LocalProgram {
    pub name: &'static str,
    pub text: Bytes,
    pub key: Bytes,
    /// The record of the key if it has a value, and when that was read.
    pub found: Option<(Record, Time)>,
    /// The error for its commands if they change the key.
    pub denied: Error,
}

/// Work that runs alone: after all earlier requests have ended, and before any later one begins.
enum Barrier<N: Node> {
    /// A listing sees all commands before it and none after it. Has its slot.
    List(u64, N::Listing),
    /// Each user has a queue of its own in the coordinator, and a script that runs again must keep its user.
    Login(N::User),
}

/// See the module's documentation.
pub struct Pipeline<N: Node> {
    pub node: N,
    random: Random,
    /// The commands of the present read, and their memory.
    arrived: Vec<Arrived<N>>,
    arrived_bytes: usize,
    steps: Steps,
    grouping: Grouping,
    waiting: Waiting,
    limits: Limits,
    replies: ReplyQueue,
    outbox: Outbox,
    /// The groups before this one have begun, or are waiting.
    begun: u64,
    /// The groups before this one have their tokens.
    hashed: u64,
    /// The groups before this one fail instead of beginning, because they have waited for a request that timed out.
    outdated: u64,
    /// Each with the number of the first group after it.
    barriers: VecDeque<(u64, Barrier<N>)>,
    /// The slot of the listing in progress.
    listing: Option<u64>,
    /// The groups in progress whose keys are not known, in order. Only a [follower](batching) may begin after them.
    blocking: Vec<u64>,
    streaks: Streaks,
    seekers: Seekers,
    /// The slot after the last [large](MANY_KEYS) change.
    large_until: u64,
}

impl<N: Node> Pipeline<N> {
    /// `seed` is a new random number.
    pub fn new(node: N, seed: u64) -> Self {
        let (grouping, limits, replies, outbox, barriers, listing, blocking) = Default::default();
        let (random, begun, hashed, large_until) = (Random(seed), 0, 0, 0);
        Pipeline {
            node,
            random,
            arrived: Vec::new(),
            arrived_bytes: 0,
            steps: Steps::default(),
            grouping,
            waiting: Waiting::default(),
            limits,
            replies,
            outbox,
            begun,
            hashed,
            outdated: 0,
            barriers,
            listing,
            blocking,
            streaks: Streaks::default(),
            seekers: Seekers::default(),
            large_until,
        }
    }

    /// Whether results are still to come.
    pub fn is_running(&self) -> bool {
        self.limits.running > 0 || self.listing.is_some() || self.outbox.is_sending()
    }

    /// Whether all commands have got their replies.
    pub fn is_idle(&self) -> bool {
        self.replies.slots.start() == self.replies.slots.end()
    }

    /// The numbers of the replies that have not left, as of the last [`Pipeline::end_read`].
    pub fn undelivered(&self) -> Range<u64> {
        self.replies.slots.start()..self.replies.slots.end()
    }

    /// Whether some requests wait for earlier commands.
    fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// If some requests wait for earlier commands, the number of the last reply to a command that may write.
    pub fn last_waiting_write(&self) -> Option<u64> {
        self.has_waiting().then(|| self.undelivered().rfind(|slot| self.replies.slots[*slot].writes))?
    }

    /// The number of requests that have neither begun nor are waiting.
    pub fn new_requests(&self) -> usize {
        (self.grouping.groups.end() - self.begun) as usize
    }

    /// Whether some commands have not begun. Those that wait for earlier ones count only if they are too many.
    pub fn is_behind(&self) -> bool {
        let runs_again = |number: &u64| self.grouping.groups[*number].is_queued();
        self.new_requests() > 0
            || self.waiting.is_due()
            || self.waiting.len() >= MAX_WAITING
            || !self.barriers.is_empty()
            || self.blocking.iter().any(runs_again)
    }

    /// Whether a [large](MANY_KEYS) change has replies left.
    pub fn has_large_change(&self) -> bool {
        self.replies.slots.start() < self.large_until
    }

    /// The memory that it uses.
    pub fn bytes(&self) -> usize {
        self.arrived_bytes + self.replies.bytes + self.limits.reserved
    }

    /// Reserves memory for `more` bytes.
    pub fn reserve(&self, more: usize) -> Result<(), Error> {
        self.node.reserve(self.bytes() + more)
    }

    /// The following commands are those of this user.
    pub fn log_in(&mut self, user: N::User) {
        self.arrive(Arrived::Login(user));
    }

    /// Adds a command that takes `bytes` of memory.
    pub fn add(&mut self, task: Task<N::Listing>, name: &'static str, bytes: usize, version: Version) {
        self.arrive(Arrived::One(task, name, bytes, version));
    }

    /// Adds the commands between `MULTI` and `EXEC`.
    pub fn add_all(
        &mut self,
        tasks: Vec<(Task<N::Listing>, usize)>,
        watched: Vec<(Bytes, Watched)>,
        version: Version,
    ) {
        self.arrive(Arrived::Multi(tasks, watched, version));
    }

    #[inline]
    fn arrive(&mut self, item: Arrived<N>) {
        self.arrived_bytes += item.bytes();
        self.arrived.push(item);
    }

    /// Gives an item of the present step its slots and its groups.
    #[inline]
    fn add_arrived(&mut self, item: Arrived<N>) {
        match item {
            Arrived::One(task, name, bytes, version) => self.add_one(task, name, bytes, version),
            Arrived::Multi(tasks, watched, version) => self.add_multi(tasks, watched, version),
            Arrived::Login(user) => self.push_barrier(Barrier::Login(user)),
        }
    }

    fn add_one(&mut self, task: Task<N::Listing>, name: &'static str, bytes: usize, version: Version) {
        let task = match task {
            Task::Command(Command { first, .. }) if matches!(&first.action, Action::Run(it) if it.declares) =>
            {
                let writes = !first.action.only_reads();
                let stage = self.grouping.step.stage;
                let slot = self.replies.push(Slot { bytes, version, writes, stage, ..Slot::default() });
                return self.grouping.add_script(slot, first, name);
            }
            other => other,
        };
        // These commands share no request with others. A `WATCH` can't be part of a program. The replies for several
        // keys may use up the memory, and the next commands must be able to wait for it. Any other script is likely to
        // run again with more keys, so each other request must be wholly before it or wholly after it.
        let sharing = match &task {
            Task::Command(it) if matches!(it.first.action, Action::Watch(_)) => Sharing::IfTheyFit,
            Task::Command(it)
                if matches!(it.first.action, Action::Run(_) | Action::Across(_)) || !it.others.is_empty() =>
            {
                Self::sharing(it.parts(), Sharing::IfTheyFit)
            }
            _ => return self.push(task, name, bytes, version),
        };
        let first = self.replies.slots.end();
        self.grouping.begin(sharing);
        self.push(task, name, bytes, version);
        self.end_change(first);
    }

    /// The commands of a `MULTI` are one change, and no listing splits it.
    fn add_multi(
        &mut self,
        tasks: Vec<(Task<N::Listing>, usize)>,
        watched: Vec<(Bytes, Watched)>,
        version: Version,
    ) {
        let commands =
            tasks.iter().filter_map(|(task, _)| if let Task::Command(it) = task { Some(it) } else { None });
        let header = self.replies.push(Slot { version, ..Slot::default() });
        let first_group = self.grouping.groups.end();
        if watched.is_empty() {
            self.replies.fill(header, Reply::ListOf(tasks.len()));
            self.grouping.begin(Self::sharing(commands.flat_map(Command::parts), Sharing::ByKey));
        } else {
            let item_slots = (tasks.len() + commands.map(|it| it.others.len()).sum::<usize>()) as u64;
            self.grouping.begin_watched(Exec { watched, header, items: tasks.len(), item_slots });
        }
        let mut afterwards = Vec::new();
        for (task, bytes) in tasks {
            match task {
                Task::ListFirst(listing) => {
                    let barrier = self.barrier_for(listing, bytes, version);
                    self.barriers.push_back((first_group, barrier));
                }
                Task::List(listing) => afterwards.push(self.barrier_for(listing, bytes, version)),
                other => self.push(other, EXEC, bytes, version),
            }
        }
        self.outbox.add_multi(header..self.replies.slots.end());
        self.end_change(header);
        for barrier in afterwards {
            self.push_barrier(barrier);
        }
    }

    /// Gives a listing the next slot.
    fn barrier_for(&mut self, listing: N::Listing, bytes: usize, version: Version) -> Barrier<N> {
        Barrier::List(self.replies.push(Slot { bytes, version, ..Slot::default() }), listing)
    }

    /// How the parts of one change share requests. Those for one key need no transaction.
    fn sharing<'a>(mut parts: impl Iterator<Item = &'a Part> + Clone, otherwise: Sharing) -> Sharing {
        let first = parts.clone().next().map(|part| &part.key);
        let needs_one = parts.clone().any(Part::needs_transaction);
        if needs_one || parts.any(|part| Some(&part.key) != first) {
            return Sharing::Transaction(None);
        }
        otherwise
    }

    /// The slots from this one on are one change.
    fn end_change(&mut self, first: u64) {
        self.grouping.begin(Sharing::IfTheyFit);
        if self.replies.slots.end() - first > MANY_KEYS as u64 {
            self.large_until = self.replies.slots.end();
        }
    }

    fn push(&mut self, task: Task<N::Listing>, name: &'static str, bytes: usize, version: Version) {
        match task {
            Task::Done(reply) => {
                let slot = self.replies.push(Slot { version, ..Slot::default() });
                self.replies.fill(slot, reply);
            }
            Task::Publish(message) => {
                let slot = self.replies.push(Slot { bytes, version, ..Slot::default() });
                self.add_messages(slot, vec![message], None);
            }
            Task::List(listing) | Task::ListFirst(listing) => {
                let barrier = self.barrier_for(listing, bytes, version);
                self.push_barrier(barrier);
            }
            Task::Command(Command { first, others: rest, reply: gathered, .. }) => {
                let (others, bytes) = (rest.len() as u32, bytes / (1 + rest.len()));
                let mut push = |part: Box<Part>| {
                    let writes = !part.action.only_reads();
                    let slot = self.replies.push(Slot {
                        bytes,
                        version,
                        others,
                        gathered,
                        writes,
                        stage: self.grouping.step.stage,
                        ..Slot::default()
                    });
                    // The user is known only if no barrier waits, because that may be a login.
                    let may_write = |key: &[u8]| {
                        self.barriers.is_empty()
                            && self.node.check_write(key).is_ok()
                            && !self.node.is_any_full()
                    };
                    self.grouping.add(slot, part, name, may_write);
                };
                push(first);
                rest.into_iter().map(Box::new).for_each(push);
            }
        }
    }

    fn push_barrier(&mut self, barrier: Barrier<N>) {
        self.grouping.close();
        self.barriers.push_back((self.grouping.groups.end(), barrier));
    }

    /// The commands of a read have been added. No request of theirs begins before this call.
    pub fn end_read(&mut self) {
        self.add_steps();
        self.grouping.close();
        let (groups, slots) = (&mut self.grouping.groups, &mut self.replies.slots);
        let new = std::mem::replace(&mut self.hashed, groups.end())..groups.end();
        let tokens = Token::of_each(new.clone().map(|number| groups[number].key()));
        new.zip(&tokens).for_each(|(number, token)| groups[number].token = *token);
        if let Some(last) = (slots.start()..slots.end()).next_back() {
            slots[last].ends_read = true;
        }
    }

    /// Begins what the limits allow. `frees_memory` says whether the connection will have more memory soon.
    pub fn begin(&mut self, mut frees_memory: bool) {
        self.borrow_for_next();
        while let Some(&first) =
            self.blocking.first().filter(|first| self.grouping.groups[**first].is_queued())
        {
            self.begin_request(first);
        }
        while self.blocking.is_empty() && self.listing.is_none() {
            let has_begun = match self.barriers.front() {
                _ if self.waiting.is_due() => self.begin_waiting(&mut frees_memory),
                Some((next, _)) if *next == self.begun => self.begin_barrier(frees_memory),
                _ => self.begun < self.hashed && self.begin_next(frees_memory),
            };
            if !has_begun {
                return;
            }
        }
        while self.is_follower_next() && self.begin_next(frees_memory) {}
    }

    /// Borrows credits for the requests before the next barrier. Those after it may be another client's.
    fn borrow_for_next(&mut self) {
        let end = self.barriers.front().map_or(self.grouping.groups.end(), |(next, _)| *next);
        self.borrow_for(self.limits.running + self.waiting.len() + (end - self.begun) as usize);
    }

    /// Borrows or returns credits to match this number of `requests`. The node may lend fewer.
    fn borrow_for(&mut self, requests: usize) {
        let wanted = requests.min(REQUESTS_AT_ONCE).saturating_sub(OWN_CREDITS);
        if wanted != self.limits.borrowed {
            self.limits.borrowed = self.node.borrow_credits(wanted);
        }
    }

    /// Whether all requests have ended that have begun or were waiting.
    fn is_drained(&self) -> bool {
        self.limits.running == 0 && self.waiting.is_empty()
    }

    fn begin_barrier(&mut self, frees_memory: bool) -> bool {
        let is_drained = self.is_drained();
        let may_begin = |(_, barrier): &mut (u64, Barrier<N>)| {
            let is_login = matches!(barrier, Barrier::Login(_));
            is_drained && (is_login || !frees_memory || self.node.has_room_for_listing())
        };
        match self.barriers.front_mut().is_some_and(may_begin).then(|| self.barriers.pop_front()).flatten() {
            Some((_, Barrier::Login(user))) => {
                self.borrow_for(0);
                self.node.log_in(user);
                self.borrow_for_next();
            }
            Some((_, Barrier::List(slot, listing))) => {
                self.listing = Some(slot);
                self.node.list(listing, self.replies.slots[slot].version);
            }
            None => return false,
        }
        true
    }

    /// Begins the next new request, or lets it wait. Returns `false` if all later ones have to wait with it.
    fn begin_next(&mut self, frees_memory: bool) -> bool {
        let number = self.begun;
        let group = &self.grouping.groups[number];
        // A transaction needs what the reads of its `WATCH` have found.
        if !self.is_drained() && group.watched().iter().any(|(_, watched)| watched.get().is_none()) {
            return false;
        }
        // Its script may use the keys of any other request.
        if group.sum.blocks && (self.has_waiting() || !self.is_wait_over(number)) {
            return false;
        }
        if !self.holds_back(number) && !self.admit(number, self.waiting.values, frees_memory) {
            return false;
        }
        self.begun = number + 1;
        true
    }

    /// Begins a request if the limits allow that. Those that wait before it may return `earlier_values`.
    #[inline]
    fn admit(&mut self, number: u64, earlier_values: usize, frees_memory: bool) -> bool {
        let (used, is_hot) = (self.bytes(), self.is_hot_script(number));
        let group = &mut self.grouping.groups[number];
        let (values, made) = group.demand();
        let values = if is_hot { 1 } else { values };
        let reserve = |more| self.node.reserve(used + more).is_ok();
        let Some(reserved) = self.limits.admit((values, made), earlier_values, frees_memory, reserve) else {
            return false;
        };
        (group.counted_values, group.reserved) = (values, reserved);
        group.began = self.node.now();
        if number < self.outdated {
            self.answer(number, &mut Replies::Same(Reply::Error(OUTDATED)));
            return true;
        }
        if group.sum.blocks {
            self.blocking.push(number);
        }
        self.begin_request(number);
        true
    }

    fn begin_request(&mut self, number: u64) {
        if let Err(why) = self.try_request(number) {
            self.answer(number, &mut Replies::Same(Reply::Error(why)));
        }
    }

    fn try_request(&mut self, number: u64) -> Result<(), Error> {
        let group = &mut self.grouping.groups[number];
        if !group.has_keys() {
            let program = LocalProgram {
                name: group.name,
                text: group.program(&self.node)?,
                key: Bytes::new(),
                found: None,
                denied: READ_ONLY,
            };
            group.state = State::Running;
            self.node.run(number, program);
            return Ok(());
        }
        self.choose_transaction(number);
        let may_open = !self.blocking.is_empty() && self.may_open(number);
        let group = &mut self.grouping.groups[number];
        let (operation, state) = group.operation(&self.node, may_open)?;
        group.state = state;
        let (request, commands) = match (&group.locking, &group.parts[..]) {
            (None, all @ [(_, first), ..]) => (
                Request::with_token(first.key.clone(), group.token, operation, Consistency::Quorum),
                all.len(),
            ),
            _ => (Request::new(Bytes::new(), operation, Consistency::Quorum), 1),
        };
        self.node.submit(number, request, group.name, commands);
        Ok(())
    }

    /// Sends the replies that are next in order. Returns whether they should leave now, instead of waiting for more.
    pub fn deliver(&mut self, send: impl FnMut(&Reply, Version)) -> bool {
        self.borrow_for(self.limits.running);
        self.send_messages();
        let completes_read = self.replies.deliver(send);
        self.grouping.drop_ended(self.replies.slots.start());
        if self.barriers.is_empty() {
            self.barriers.shrink_to_fit();
        }
        if self.is_idle() {
            self.arrived.shrink_to(IDLE_CAPACITY);
        }
        completes_read || !(self.is_running() || self.has_waiting())
    }

    /// The client has sent nothing more. If it has all its replies, its next values may have another size.
    pub fn forget_sizes(&mut self) {
        if self.is_idle() {
            self.limits.forget_sizes();
        }
    }
}

#[cfg(test)]
mod tests;
