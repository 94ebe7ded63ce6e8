//! The commands of one connection, from their arrival to their replies.
//!
//! Each key of a command has a slot, in the order of the replies. The slots of one read for the same key share a
//! request, and all requests of that read are submitted together. The connection is one sequence, so the core keeps the
//! order of each key. Results arrive in any order, and fill their slots.
//!
//! A command for several keys is one request too, a transaction. So are the commands between `MULTI` and `EXEC`.
//!
//! Requests wait here only for the limits of the connection, for a login, for commands that concern all keys, and for
//! scripts whose keys are not known (see `reruns`).

mod reruns;

use super::Client;
use super::call::{self, Group, Way};
use super::listing::Listing;
use super::output::Output;
use super::program;
use super::replies::Replies;
use super::session::Task;
use crate::core::coordinator::{Limit, Reply as Stored};
use crate::core::quick::QuickMap;
use crate::core::record::wall::Time;
use crate::core::record::{MAX_VALUE_BYTES, Record};
use crate::core::redis::action::{Action, Watched};
use crate::core::redis::commands::{Command, Gathered, Part};
use crate::core::redis::reply::{Reply, Version};
use crate::core::redis::script::lacked_command;
use crate::core::request::quorum::Consistency;
use crate::core::ring::users::Level;
use crate::gateway::offload::{INLINE_WORK, KEY_WORK, UNIT_OF_WORK};
use crate::location::access::Access;
use crate::store::calls::{Call, Holding, Recipient, ResultSender, checked};
use crate::store::error::StoreError;
use crate::store::traffic::Work;
use crate::wire::budget::Held;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use reruns::Reruns;
use std::collections::{BTreeMap, VecDeque};
use std::mem::{replace, take};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a request may take, once it may begin.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

/// The most requests in flight. A node accepts a few times as many, so one connection can't take all places.
const REQUESTS_AT_ONCE: usize = 512;

/// The most values that are asked for at the same time. Their size is known only after they have arrived.
const VALUES_AT_ONCE: usize = 128;

/// The number of values that a pipeline asks for first. They fit into the memory of a connection, and show how large
/// the next ones are.
const FIRST_VALUES: usize = 24;

/// Memory is reserved in steps of this size, which is enough for the commands of a usual read.
const RESERVED_BYTES: usize = 64 << 10;

/// The capacity for slots that an idle connection keeps.
const IDLE_SLOTS: usize = 32;

/// A command or a `MULTI` with more keys is *large*: its slots are too much work for a thread of the runtime.
pub(super) const MANY_KEYS: usize = INLINE_WORK / KEY_WORK;

/// One key of a command, or a command without keys.
#[derive(Default)]
struct Slot {
    part: Option<Box<Part>>,
    /// The name of its command, or `exec` inside a `MULTI`.
    name: &'static str,
    reply: Option<Reply>,
    /// The memory that is counted for it.
    bytes: usize,
    /// In the first slot of a command: how many others it has, and how their replies become one.
    command: (usize, Gathered),
    version: Version,
    /// Whether it is the last one of its read. The replies up to here are then sent together.
    is_last: bool,
    /// Whether it is left out of the replies, because a watched key has changed.
    is_dropped: bool,
    /// The number of the next slot of its request.
    next: Option<u64>,
    /// In the first slot of a request, whose number the request has.
    group: Group,
    way: Way,
    transaction: Option<Box<Transaction>>,
    reruns: Option<Box<Reruns>>,
    /// The memory that is reserved for the values of its request.
    reserved: usize,
}

/// What the first slot of a transaction has.
#[derive(Default)]
struct Transaction {
    watched: Vec<(Bytes, Watched)>,
    /// The number of replies that `EXEC` returns, and the number of slots that they come from. If the transaction has
    /// watched keys, its first slot holds the header of that list.
    list: (usize, u64),
}

/// How the next slots get their requests.
enum Joining {
    /// Those for one key share a request if they fit into it. In a `MULTI`, they always do.
    ByKey { is_multi: bool },
    /// All share one. Has its first and its last slot, once there are any.
    Transaction(Option<(u64, u64)>),
}

/// A task of the connection that has not begun yet.
enum Job {
    Request(u64),
    /// It runs alone, so it sees all commands before it and none after it.
    List(u64, Listing),
    /// The client has logged in. The earlier requests end first, because each user has a queue of its own in the core,
    /// and because a script that runs again must keep its user.
    Access(Access),
}

/// What has run on this node for a request.
enum Made {
    /// The output of its program.
    Output(Bytes),
    Replies(Vec<Reply>),
}

/// See the module's documentation.
pub(super) struct Pipeline {
    client: Client,
    /// `None` until the client has logged in.
    access: Option<Access>,
    sequence: u64,
    /// Tells the scripts of this connection from those of others, on all nodes.
    id: u64,
    slots: VecDeque<Slot>,
    /// The number of the first slot.
    first: u64,
    /// So many of the first slots are known to have their replies.
    filled: usize,
    jobs: VecDeque<Job>,
    /// The running requests for which all jobs wait, each with whether it has to run again.
    blocking: BTreeMap<u64, bool>,
    /// The first and the last slot of the requests that further commands can join, by their keys.
    open: QuickMap<Bytes, (u64, u64)>,
    recipient: Arc<Holding<ResultSender>>,
    results: mpsc::UnboundedReceiver<(u64, Result<Box<Stored>, StoreError>)>,
    /// What runs on this node, one at a time: read-only scripts, a listing, or the making of long replies.
    local: VecDeque<BoxFuture<'static, (u64, Made)>>,
    /// The results and the replies that have arrived, and are not in their slots yet.
    arrived: Vec<(u64, Result<Box<Stored>, StoreError>)>,
    made: Vec<(u64, Made)>,
    /// The number of the slot after the last [large](MANY_KEYS) change.
    large_until: u64,
    /// The requests in flight, and the values that they may return.
    running: usize,
    values: usize,
    lists: bool,
    /// The size that the next values are expected to have; `None` until the first ones of a pipeline have arrived.
    expected: Option<usize>,
    held: Held,
    /// The memory that the slots use. `held` is more while a read is taken in.
    bytes: usize,
    /// The memory of the commands since `MULTI`.
    pub(super) queued_bytes: usize,
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.recipient.keep(|| self.held.another_beyond(self.bytes));
    }
}

impl Pipeline {
    /// `held` belongs to the memory of the connection.
    pub(super) fn new(client: Client, access: Option<Access>, held: Held) -> Self {
        let (sender, results) = mpsc::unbounded_channel();
        Pipeline {
            sequence: client.store.requests.new_sequence(),
            id: client.store.ring.location().sources().random(),
            client,
            access,
            slots: VecDeque::new(),
            first: 0,
            filled: 0,
            jobs: VecDeque::new(),
            blocking: BTreeMap::new(),
            open: QuickMap::default(),
            recipient: Holding::new(sender),
            results,
            local: VecDeque::new(),
            arrived: Vec::new(),
            made: Vec::new(),
            large_until: 0,
            running: 0,
            values: 0,
            lists: false,
            expected: None,
            held,
            bytes: 0,
            queued_bytes: 0,
        }
    }

    /// Whether results are still to come.
    pub(super) fn is_running(&self) -> bool {
        self.running > 0
    }

    /// Whether some commands have not begun.
    pub(super) fn is_behind(&self) -> bool {
        !self.jobs.is_empty() || self.blocking.values().any(|runs_again| *runs_again)
    }

    /// Whether a [large](MANY_KEYS) change has slots.
    pub(super) fn has_large_change(&self) -> bool {
        self.first < self.large_until
    }

    /// The number of the next slot.
    fn end(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    /// The slots from this one on are one change.
    fn end_change(&mut self, first: u64) {
        if self.end() - first > MANY_KEYS as u64 {
            self.large_until = self.end();
        }
    }

    /// Reserves memory for `more` bytes.
    pub(super) fn reserve(&self, more: usize) -> Result<(), tonic::Status> {
        match (self.bytes + self.queued_bytes + more).saturating_sub(self.held.bytes()) {
            0 => Ok(()),
            lacking => self.held.grow(lacking.max(RESERVED_BYTES)).or_else(|_| self.held.grow(lacking)),
        }
    }

    /// Gives back what was [reserved](Pipeline::reserve) for further commands.
    pub(super) fn release_reserve(&self) {
        self.held.resize(self.bytes + self.queued_bytes);
    }

    /// The following commands have these rights.
    pub(super) fn log_in(&mut self, access: Access) {
        self.open.clear();
        self.jobs.push_back(Job::Access(access));
    }

    /// Adds a command that takes so much memory.
    pub(super) fn add(&mut self, task: Task, name: &'static str, bytes: usize, version: Version) {
        let is_watch = matches!(&task, Task::Command(it) if matches!(it.first.action, Action::Watch(_)));
        let mut joining =
            if is_watch { Joining::ByKey { is_multi: false } } else { self.joining([&task], false) };
        // The replies of several keys may use up the memory. The next commands must be able to wait for it.
        let is_barrier = is_watch || matches!(&task, Task::Command(it) if call::blocks(&it.first.action));
        let is_alone = is_barrier
            || matches!(joining, Joining::Transaction(_))
            || matches!(&task, Task::Command(it) if !it.others.is_empty());
        if is_barrier {
            self.open.clear();
        }
        let first = self.end();
        self.add_task(task, name, bytes, version, &mut joining);
        self.end_change(first);
        if is_alone {
            self.open.clear();
        }
    }

    /// Adds the commands between `MULTI` and `EXEC`. They are one change, unless one of them concerns all keys.
    pub(super) fn add_all(
        &mut self,
        tasks: Vec<(Task, usize)>,
        watched: Vec<(Bytes, Watched)>,
        version: Version,
    ) {
        let (name, count) = ("exec", tasks.len());
        let mut joining = self.joining(tasks.iter().map(|(task, _)| task), true);
        self.open.clear();
        let first = self.push(Slot { name, version, ..Slot::default() });
        if watched.is_empty() {
            self.slot(first).reply = Some(Reply::ListOf(count));
        } else {
            joining = Joining::Transaction(Some((first, first)));
            self.jobs.push_back(Job::Request(first));
        }
        tasks.into_iter().for_each(|(task, bytes)| self.add_task(task, name, bytes, version, &mut joining));
        self.end_change(first);
        let list = (count, self.end() - first - 1);
        self.slot(first).transaction = Some(Box::new(Transaction { watched, list }));
        self.open.clear();
    }

    /// How the commands of one change get their requests. Commands for one key need no transaction.
    fn joining<'a>(
        &self,
        tasks: impl IntoIterator<Item = &'a Task, IntoIter: Clone>,
        is_multi: bool,
    ) -> Joining {
        let commands =
            tasks.into_iter().filter_map(|task| if let Task::Command(it) = task { Some(it) } else { None });
        let mut parts = commands.flat_map(Command::parts);
        let first = parts.clone().next().map(|part| &part.key);
        let needs_one = parts.clone().any(Part::needs_transaction);
        match needs_one || (parts.any(|part| Some(&part.key) != first) && self.client.has_transactions()) {
            true => Joining::Transaction(None),
            false => Joining::ByKey { is_multi },
        }
    }

    fn add_task(
        &mut self,
        task: Task,
        name: &'static str,
        bytes: usize,
        version: Version,
        joining: &mut Joining,
    ) {
        match task {
            Task::Done(reply) => {
                self.push(Slot { bytes: reply.bytes(), reply: Some(reply), version, ..Slot::default() });
            }
            Task::List(listing) => {
                self.open.clear();
                if let Joining::Transaction(slots) = joining {
                    *slots = None;
                }
                let number = self.push(Slot { bytes, version, ..Slot::default() });
                self.jobs.push_back(Job::List(number, listing));
            }
            Task::Command(Command { first, others, reply }) => {
                let (command, bytes) = ((others.len(), reply), bytes / (1 + others.len()));
                for part in std::iter::once(first).chain(others.into_iter().map(Box::new)) {
                    let (group, transaction) = self.join(&part, joining);
                    self.push(Slot {
                        part: Some(part),
                        name,
                        bytes,
                        command,
                        version,
                        group,
                        transaction,
                        ..Slot::default()
                    });
                }
            }
        }
    }

    /// Finds the request for the next slot, which gets this part. Returns what the first slot of a new request has.
    fn join(&mut self, part: &Part, joining: &mut Joining) -> (Group, Option<Box<Transaction>>) {
        let number = self.end();
        let is_transaction = matches!(joining, Joining::Transaction(_));
        let ((first, last), must_join) = match joining {
            Joining::ByKey { is_multi } => {
                (self.open.entry(part.key.clone()).or_insert((number, number)), *is_multi)
            }
            Joining::Transaction(slots) => (slots.get_or_insert((number, number)), true),
        };
        if *first != number {
            let group = &mut self.slots[(*first - self.first) as usize].group;
            let joined = group.with(part);
            if must_join || joined.surely_fits() {
                *group = joined;
                self.slots[(replace(last, number) - self.first) as usize].next = Some(number);
                return (Group::default(), None);
            }
            (*first, *last) = (number, number);
        }
        self.jobs.push_back(Job::Request(number));
        (Group::default().with(part), is_transaction.then(Box::default))
    }

    fn push(&mut self, slot: Slot) -> u64 {
        self.bytes += slot.bytes;
        self.slots.push_back(slot);
        self.end() - 1
    }

    fn slot(&mut self, number: u64) -> &mut Slot {
        &mut self.slots[(number - self.first) as usize]
    }

    /// The slots of a request.
    fn slots_of(&self, number: u64) -> impl Iterator<Item = &Slot> + Clone {
        self.numbers_of(number).map(|number| &self.slots[(number - self.first) as usize])
    }

    /// What the list of slow requests calls a request.
    fn name_of(&self, number: u64) -> &'static str {
        let mut names = self.slots_of(number).map(|slot| slot.name);
        names.next().filter(|first| names.all(|name| name == *first)).unwrap_or("pipeline")
    }

    fn numbers_of(&self, number: u64) -> impl Iterator<Item = u64> + Clone {
        std::iter::successors(Some(number), |before| self.slots[(before - self.first) as usize].next)
    }

    /// The commands of a read have been added.
    pub(super) fn end_read(&mut self) {
        self.open.clear();
        self.slots.back_mut().into_iter().for_each(|slot| slot.is_last = true);
    }

    /// Begins what the limits allow. Without memory for the expected values, requests wait if they `may_wait`.
    pub(super) fn submit(&mut self, mut may_wait: bool) {
        let mut calls = Vec::with_capacity(self.jobs.len().min(REQUESTS_AT_ONCE - self.running));
        calls.extend(self.next_rerun().and_then(|number| self.begin(number)));
        while let Some(job) = self.blocking.is_empty().then(|| self.jobs.pop_front()).flatten() {
            match job {
                Job::Request(number) if self.admits(number, &mut may_wait) => {
                    if self.slot(number).group.blocks {
                        self.blocking.insert(number, false);
                    }
                    calls.extend(self.begin(number));
                }
                Job::List(number, listing) if self.running == 0 && !(may_wait && self.is_half_full()) => {
                    let (client, access) = (self.client.clone(), self.access().clone());
                    self.answer_later(number, async move {
                        let (what, work) =
                            (Work::Listing(listing.name()), listing.carry_out(&client, &access));
                        let reply = client.store.requests.traffic.timed(what, &access, work).await;
                        Replies::all(Reply::Null).with_own(reply)
                    });
                    (self.running, self.lists) = (1, true);
                }
                Job::Access(access) if self.running == 0 => self.access = Some(access),
                job => {
                    self.jobs.push_front(job);
                    break;
                }
            }
        }
        if !calls.is_empty() {
            self.client.store.requests.submit(calls, self.access(), &(self.recipient.clone() as _));
        }
    }

    /// The reply to a listing may need half of the connection's memory.
    fn is_half_full(&self) -> bool {
        self.client.budget.held() > self.client.budget.most() / 2
    }

    fn access(&self) -> &Access {
        self.access.as_ref().unwrap_or_else(|| unreachable!("the session refuses keys to strangers"))
    }

    /// Counts a request as running, if it can begin now.
    fn admits(&mut self, number: u64, may_wait: &mut bool) -> bool {
        let slot = self.slot(number);
        let Group { values, made, has_scripts, .. } = slot.group;
        let made = if slot.transaction.is_none() && !has_scripts { made.min(MAX_VALUE_BYTES) } else { made };
        let made = made + slot.group.copied_bytes(slot.part.as_deref());
        let most = if self.expected.is_some() { VALUES_AT_ONCE } else { FIRST_VALUES };
        let mut reserved = made + values * self.expected.unwrap_or(0);
        let is_unread = |it: &Transaction| it.watched.iter().any(|(_, watched)| watched.get().is_none());
        let awaits_watch =
            self.slot(number).transaction.as_deref().is_some_and(is_unread) && self.running > 0;
        if self.lists
            || awaits_watch
            || self.running >= REQUESTS_AT_ONCE
            || (values > 0 && self.values > 0 && self.values + values > most)
        {
            return false;
        }
        match (reserved > 0).then(|| self.reserve(reserved)) {
            Some(Err(_)) if *may_wait => return false,
            // Each value then needs memory when it arrives. What the commands make counts beyond the limit.
            Some(Err(_)) => (reserved, *may_wait) = (made, made > 0),
            // This memory will be free again, so the next requests can wait for it.
            Some(Ok(())) => *may_wait = true,
            None => {}
        }
        self.slot(number).reserved = reserved;
        self.bytes += reserved;
        self.values += values;
        self.running += 1;
        true
    }

    /// The call for a request, unless it begins or fails here.
    fn begin(&mut self, number: u64) -> Option<Call> {
        self.call(number).unwrap_or_else(|why| {
            self.recipient.receive(number, Err(why));
            None
        })
    }

    /// The call for a request. Scripts without keys need none, and begin here.
    fn call(&mut self, number: u64) -> Result<Option<Call>, StoreError> {
        let slot = |number: u64| &self.slots[(number - self.first) as usize];
        let parts = || self.slots_of(number).filter_map(|slot| slot.part.as_deref());
        let undeclared = slot(number).reruns.as_ref().map(|it| &it.keys);
        let has_keys = undeclared.is_some() || parts().any(|part| !part.key.is_empty());
        let (request, way) = match &slot(number).transaction {
            it if !has_keys && it.as_ref().is_none_or(|it| it.watched.is_empty()) => {
                let (text, time) = (
                    program::write(parts(), Some(self.id), None)?,
                    self.client.store.ring.location().ring_time(),
                );
                self.run_here(number, text, None, time, String::new());
                return Ok(None);
            }
            Some(it) => (
                Arc::new(call::transaction(slot(number).group, parts(), self.id, &it.watched, undeclared)?),
                Way::Program,
            ),
            None => {
                let key = parts().next().map(|part| part.key.clone()).unwrap_or_default();
                let denied = || {
                    let may = self.access().check_some(Level::Write);
                    let why = may.and_then(|()| self.access().check(Level::Write, &key)).err()?;
                    Some(format!("NOPERM {}", why.message()))
                };
                let (operation, way) = call::operation(slot(number).group, parts(), self.id, denied)?;
                (Arc::new(checked(key, operation, Consistency::Quorum)?), way)
            }
        };
        let commands = if slot(number).transaction.is_some() { 1 } else { slot(number).group.count as u32 };
        self.slot(number).way = way;
        Ok(Some(Call {
            number,
            request,
            sequence: Some(self.sequence),
            limit: Limit::Backpressure(TIMEOUT),
            commands,
            name: self.name_of(number),
        }))
    }

    /// Runs the program of a request on this node. If it changes the record, its commands get the error `denied`.
    fn run_here(&mut self, number: u64, text: Bytes, there: Option<Record>, time: Time, denied: String) {
        let key = self.slot(number).part.as_ref().map(|part| part.key.clone()).unwrap_or_default();
        let (traffic, access) = (self.client.store.requests.traffic.clone(), self.access().clone());
        let name = self.name_of(number);
        let ran = async move {
            let run = program::run(&text, &key, there.as_ref(), time);
            match traffic.timed(Work::Script(name, &key), &access, run).await.0 {
                (output, None) => (number, Made::Output(output)),
                (_, Some(_)) => (number, Made::Output(program::failed(denied).0)),
            }
        };
        self.local.push_back(ran.boxed());
    }

    /// Is ready if there is something for [`Pipeline::take_results`].
    pub(super) fn poll_results(&mut self, context: &mut Context<'_>) -> Poll<()> {
        _ = self.results.poll_recv_many(context, &mut self.arrived, REQUESTS_AT_ONCE);
        while let Some(Poll::Ready(made)) = self.local.front_mut().map(|it| it.poll_unpin(context)) {
            self.local.pop_front();
            self.made.push(made);
        }
        if self.arrived.is_empty() && self.made.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Puts what has arrived into the slots.
    pub(super) fn take_results(&mut self) {
        let mut arrived = take(&mut self.arrived);
        arrived.drain(..).for_each(|(number, result)| self.receive(number, result));
        self.arrived = arrived;
        for (number, made) in take(&mut self.made) {
            match made {
                Made::Output(output) => self.has_run(number, output),
                Made::Replies(replies) => {
                    let mut replies = replies.into_iter();
                    self.fill(number, |_| replies.next().unwrap_or(Reply::Null));
                    self.lists = false;
                }
            }
        }
    }

    /// The program of a request has this output.
    fn has_run(&mut self, number: u64, output: Bytes) {
        match self.runs_again(number, &output) {
            Ok(true) => {}
            Ok(false) => self.answer_list(number, Replies::of_program(output)),
            Err(why) => self.answer_list(number, Replies::all(Reply::Error(why))),
        }
    }

    /// Ends a request. If it follows a `WATCH`, the list of `EXEC` begins in its first slot.
    fn answer_list(&mut self, number: u64, replies: Replies) {
        let count = self.slot(number).transaction.take().map_or(0, |it| it.list.0);
        self.answer(number, replies.with_own(Reply::ListOf(count)));
    }

    fn receive(&mut self, number: u64, result: Result<Box<Stored>, StoreError>) {
        let time = call::time_of(&result);
        match (take(&mut self.slot(number).way), result) {
            (Way::Change, result) => {
                self.fill(number, |part| part.map_or(Reply::Null, |it| call::changed(&it.action, &result)));
            }
            (Way::Program, Ok(ran)) => self.has_run(number, ran.value),
            // A watched key has changed.
            (Way::Program, Err(StoreError::ConditionNotMetAt { .. })) => {
                let slots = self.slot(number).transaction.take().map_or(0, |it| it.list.1);
                (1..=slots).for_each(|after| self.slot(number + after).is_dropped = true);
                self.answer(number, Replies::all(Reply::Null).with_own(Reply::NullList));
            }
            (Way::Read, read @ (Ok(_) | Err(StoreError::NotFound))) => {
                self.answer(number, Replies::of_read(read.ok().map(|found| found.into_record()), time));
            }
            (Way::ReadOnly(program), read @ (Ok(_) | Err(StoreError::NotFound))) => {
                let (text, denied) = *program;
                // A script may ask for the time even if its key has no value.
                let time = if read.is_ok() { time } else { self.client.store.ring.location().ring_time() };
                self.run_here(number, text, read.ok().map(|found| found.into_record()), time, denied);
            }
            // The commands of a program take effect together, so they all get the same error.
            (way, Err(why)) => {
                self.answer_list(number, Replies::all(call::error(&why, !matches!(way, Way::Program))))
            }
        }
    }

    /// Ends a request with these replies, at once if they take hardly any work.
    fn answer(&mut self, number: u64, mut replies: Replies) {
        let work = replies.work(self.slots_of(number).filter_map(|slot| Some(&slot.part.as_ref()?.action)));
        if work < UNIT_OF_WORK {
            self.fill(number, |part| replies.next(part.map(|it| &it.action)));
        } else {
            self.answer_later(number, async { replies });
        }
    }

    fn answer_later(&mut self, number: u64, replies: impl Future<Output = Replies> + Send + 'static) {
        let asked = |slot: &Slot| (slot.part.as_ref().map(|part| part.action.clone()), slot.version);
        let (slots, held) = (self.slots_of(number).map(asked).collect(), self.held.another_beyond(0));
        let reserved = self.slots_of(number).map(|slot| slot.bytes + slot.reserved).sum();
        self.local.push_back(
            async move { (number, Made::Replies(replies.await.make(slots, reserved, held).await)) }.boxed(),
        );
    }

    /// Ends a request, and gives each of its slots a reply. A value for which there is no memory is left out, unless
    /// its command has changed something.
    fn fill(&mut self, number: u64, mut reply: impl FnMut(Option<&Part>) -> Reply) {
        let Slot { group: Group { values, .. }, reserved, .. } = *self.slot(number);
        self.bytes -= reserved;
        self.values -= values;
        self.running -= 1;
        self.blocking.remove(&number);
        let (mut next, is_listing) = (Some(number), self.lists);
        while let Some(number) = next {
            let slot = self.slot(number);
            let mut reply = reply(slot.part.as_deref());
            let (size, counted) = (reply.bytes(), slot.bytes);
            if size > counted
                && slot
                    .part
                    .as_ref()
                    .map_or(is_listing && !matches!(reply, Reply::Error(_)), |part| part.action.only_reads())
                && let Err(status) = self.reserve(size)
            {
                reply = Reply::Error(format!("OOM {}", status.message()));
            }
            if let Reply::Error(why) = &reply
                && let Some(name) = lacked_command(why)
            {
                self.client.lacks(name);
            }
            if values > 0 {
                // One large value counts for a while, because others like it may follow.
                self.expected = Some(self.expected.map_or(0, |before| before - before / 64).max(size));
            }
            let size = reply.bytes();
            self.bytes += size;
            let slot = self.slot(number);
            (slot.bytes, slot.reply, next) = (counted + size, Some(reply), slot.next);
        }
    }

    /// Moves the replies that are next in order to the output, and frees the memory that is not used.
    pub(super) fn deliver(&mut self, output: &mut Output) {
        self.filled += self.slots.range(self.filled..).take_while(|slot| slot.reply.is_some()).count();
        let mut is_due = !self.is_running();
        while let Some(&Slot { command: (others, gathered), version, is_dropped, .. }) =
            self.slots.front().filter(|slot| slot.command.0 < self.filled)
        {
            let replies = self.slots.range_mut(..others + 1).map(|slot| {
                self.bytes -= slot.bytes;
                is_due |= slot.is_last;
                let writes = slot.part.as_ref().is_some_and(|part| !part.action.only_reads());
                (slot.reply.take().unwrap_or(Reply::Null), writes)
            });
            let reply = gathered.gather(replies);
            self.slots.drain(..=others);
            if !is_dropped {
                output.push(&reply, version);
            }
            self.first += others as u64 + 1;
            self.filled -= others + 1;
        }
        if self.slots.is_empty() {
            self.slots.shrink_to(IDLE_SLOTS);
            self.jobs.shrink_to(IDLE_SLOTS);
            self.open.shrink_to(IDLE_SLOTS);
            self.arrived.shrink_to(IDLE_SLOTS);
        }
        output.end_push(is_due);
        self.release_reserve();
    }

    /// The client has all its replies and has sent nothing more. Its next values may have another size.
    pub(super) fn forget_sizes(&mut self) {
        self.expected = self.expected.filter(|_| !self.slots.is_empty());
    }
}
