//! The consumers of one process. This drives their [`Waiters`] as `src/gateway/redis/blocked.rs` does.

use super::key_watch::KeyWatch;
use super::programs::{Program, elements, numbers};
use super::{LISTS, key};
use crate::coordinator::Outcome;
use crate::counts::Kind;
use crate::env::{Env, MS, Micros, Timer};
use crate::node::Process;
use bytes::Bytes;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use thrifty_core::record::Record;
use thrifty_core::ring::node::NodeId;
use thrifty_core::watch::hint::Hints;
use thrifty_redis::blocking::{Block, News, Order, WaiterId, Waiters, WatchId};

/// The pause after a try that has done nothing, and after a watch that has failed.
const PAUSE: Micros = 250 * MS;

#[derive(Clone, Copy, Debug)]
pub(crate) enum QueueTimer {
    /// The request with this id has ended.
    Ended(u64),
    /// A consumer that was woken begins its try.
    Try(WaiterId),
    /// One whose try has failed waits again.
    Arrive(WaiterId),
    Timeout(WaiterId),
    /// The consumer of this name closes its connection.
    Close(u64),
    /// A watch is due, or begins again.
    Watch(WatchId),
    /// The poll with this id fails, unless its owner has answered it.
    PollFailed(NodeId, u64),
}

/// What a scene holds back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Hold {
    /// The tries of consumers that were woken.
    Tries,
    /// The replies of tries that have found nothing.
    EmptyReplies,
    /// The starts of watches, which fail meanwhile.
    Watches,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// It is in no queue, because its try has failed.
    Outside,
    Asleep,
    Woken,
    Trying,
}

/// A connection with a blocking command.
#[derive(Debug)]
pub(super) struct Consumer {
    name: u64,
    block: Block,
    returns: bool,
    /// If it only reads: how many elements it knows.
    known: u64,
    pub(super) phase: Phase,
    /// The id of its last try.
    last_try: u64,
    /// Whether its time has ended during a try.
    is_late: bool,
    is_closed: Rc<Cell<bool>>,
}

/// A key that [`Waiters`] wants to be watched.
pub(super) struct Watched {
    key: Bytes,
    /// `None` in the pause after a failure.
    watch: Option<KeyWatch>,
    /// The time of its next timer.
    planned: Option<Micros>,
    /// Set while the key may have elements. A try with a higher id has begun after the watch reported that.
    reported: Option<u64>,
}

/// See the module's documentation.
pub(crate) struct Node {
    pub(super) life: u32,
    waiters: Waiters,
    pub(super) consumers: BTreeMap<WaiterId, Consumer>,
    pub(super) watched: BTreeMap<WatchId, Watched>,
    /// The tries that run, by their ids.
    tries: BTreeMap<u64, WaiterId>,
    pub(super) hold: Option<Hold>,
}

impl Consumer {
    pub(super) fn new(name: u64, keys: &[usize], timeout: Option<Micros>, returns: bool) -> Self {
        let block = Block {
            keys: keys.iter().copied().map(key).collect(),
            takes: LISTS.contains(&keys[0]),
            timeout: timeout.map(Duration::from_micros),
        };
        Consumer {
            name,
            block,
            returns,
            known: 0,
            phase: Phase::Outside,
            last_try: 0,
            is_late: false,
            is_closed: Rc::default(),
        }
    }

    /// The program of its try with this id.
    fn program(&self, id: u64) -> Program {
        if self.block.takes { Program::Pop(id) } else { Program::Read(self.known) }
    }
}

impl Node {
    pub(super) fn new(life: u32) -> Self {
        let (waiters, consumers, watched, tries, hold) = Default::default();
        Node { life, waiters, consumers, watched, tries, hold }
    }

    pub(super) fn begin_command(&mut self, consumer: Consumer, process: &mut Process, env: &mut Env) {
        let id = self.waiters.new_id();
        env.note(|| format!("{} gets {id:?}: {consumer:?}", process.index));
        if let Some(timeout) = consumer.block.timeout {
            process.wake_after(timeout.as_micros() as Micros, Timer::Queue(QueueTimer::Timeout(id)), env);
        }
        self.consumers.insert(id, Consumer { is_late: false, ..consumer });
        self.arrive(id, process, env);
    }

    pub(super) fn wake(&mut self, timer: QueueTimer, process: &mut Process, env: &mut Env) {
        if self.holds(timer, env) {
            return process.wake_after(MS, Timer::Queue(timer), env);
        }
        match timer {
            QueueTimer::Ended(id) => self.request_ended(id, process, env),
            QueueTimer::Try(id) => self.begin_try(id, process, env),
            QueueTimer::Arrive(id) => self.arrive(id, process, env),
            QueueTimer::Timeout(_) | QueueTimer::Close(_) if env.healed => {}
            QueueTimer::Timeout(id) => self.time_out(id, process, env),
            QueueTimer::Close(name) => self.close(name, process, env),
            QueueTimer::Watch(id) => {
                let Some(watched) = self.watched.get_mut(&id) else { return };
                if watched.planned.take_if(|planned| *planned <= env.now).is_some() {
                    self.advance_watch(id, process, env);
                }
            }
            QueueTimer::PollFailed(owner, ask_id) => self.poll_ended(owner, ask_id, None, process, env),
        }
    }

    pub(super) fn poll_ended(
        &mut self,
        from: NodeId,
        ask_id: u64,
        hints: Option<Hints>,
        process: &mut Process,
        env: &mut Env,
    ) {
        let Some((id, watch)) = self.find_watch(|watch| watch.polls.contains_key(&ask_id)) else { return };
        watch.poll_ended(from, ask_id, hints, env);
        self.advance_watch(id, process, env);
    }

    pub(super) fn close(&mut self, name: u64, process: &mut Process, env: &mut Env) {
        let Some((&id, consumer)) = self.consumers.iter().find(|(_, consumer)| consumer.name == name) else {
            return;
        };
        env.note(|| format!("the connection of {id:?} at {} closes", process.index));
        env.counts.add(Kind::TurnGivenUp, matches!(consumer.phase, Phase::Woken | Phase::Trying).into());
        consumer.is_closed.set(true);
        self.consumers.remove(&id);
        self.leave(id, false, process, env);
    }

    /// Describes a consumer that is still trying, or that sleeps although these records have something for it.
    pub(super) fn unserved(&self, record_of: impl Fn(&Bytes) -> Option<Record>) -> Option<String> {
        if let Some(id) = self.tries.keys().next() {
            return Some(format!("try {id} doesn't end"));
        }
        self.consumers.values().find_map(|consumer| {
            let records = Vec::from_iter(consumer.block.keys.iter().map(&record_of));
            if consumer.phase != Phase::Asleep || records.iter().flatten().any(Record::is_intent) {
                return Some(format!("{consumer:?} doesn't come to rest: {records:?}"));
            }
            let lists = Vec::from_iter(records.iter().map(|record| elements(record.as_ref())));
            let would_find = !consumer.program(0).run(&lists).output.is_empty();
            would_find.then(|| format!("a consumer sleeps while its keys have {lists:?}: {consumer:?}"))
        })
    }

    /// Describes a consumer that sleeps although a watch has reported something that no try is going to look at.
    pub(super) fn lost_wake_up(&self) -> Option<String> {
        self.watched.values().find_map(|Watched { key, reported, .. }| {
            let reported = (*reported)?;
            let waiting = || self.consumers.values().filter(|consumer| consumer.block.keys.contains(key));
            let is_tried = waiting().any(|consumer| matches!(consumer.phase, Phase::Woken | Phase::Trying));
            let has_missed = |sleeper: &&Consumer| {
                if sleeper.block.takes { !is_tried } else { sleeper.last_try < reported }
            };
            let sleeper = waiting().filter(|consumer| consumer.phase == Phase::Asleep).find(has_missed)?;
            Some(format!("a wake-up for {key:?} is lost: {sleeper:?}"))
        })
    }

    fn holds(&self, timer: QueueTimer, env: &mut Env) -> bool {
        match (self.hold, timer) {
            (Some(Hold::Tries), QueueTimer::Try(_)) => true,
            (Some(Hold::EmptyReplies), QueueTimer::Ended(id)) if self.tries.contains_key(&id) => {
                env.ledger().outcomes[&id].as_ref().is_ok_and(|reply| reply.value.is_empty())
            }
            _ => false,
        }
    }

    fn arrive(&mut self, id: WaiterId, process: &mut Process, env: &mut Env) {
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        consumer.phase = Phase::Asleep;
        if self.waiters.arrive(id, &consumer.block, consumer.name) {
            self.begin_try(id, process, env);
        } else {
            env.count(Kind::SleptUntried);
        }
    }

    fn begin_try(&mut self, id: WaiterId, process: &mut Process, env: &mut Env) {
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        let request = env.fresh();
        env.count(Kind::Tried);
        env.note(|| format!("{} begins request {request}, a try of {id:?}", process.index));
        consumer.phase = Phase::Trying;
        consumer.last_try = request;
        self.tries.insert(request, id);
        let operation = consumer.program(request).transaction(&consumer.block.keys);
        process.submit_for_queue(request, Bytes::new(), operation, consumer.is_closed.clone());
    }

    fn request_ended(&mut self, request: u64, process: &mut Process, env: &mut Env) {
        let outcome = env.ledger().outcomes[&request].clone();
        if let Some(id) = self.tries.remove(&request) {
            self.tried(id, outcome, process, env);
        } else if let Some((id, watch)) = self.find_watch(|watch| watch.reads.contains_key(&request)) {
            watch.read_ended(request, outcome, env);
            self.advance_watch(id, process, env);
        }
    }

    fn tried(&mut self, id: WaiterId, outcome: Outcome, process: &mut Process, env: &mut Env) {
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        let is_late = consumer.is_late;
        match outcome.map(|reply| numbers(&reply.value).pop()) {
            Ok(Some(element)) if consumer.block.takes => {
                env.count(Kind::Popped);
                env.ledger().received.insert(element, consumer.name);
                return self.reply(id, true, process, env);
            }
            Ok(Some(count)) => {
                env.count(Kind::StreamRead);
                consumer.known = count;
                return self.reply(id, true, process, env);
            }
            Err(failure) if failure.is_unknown() => {
                env.count(Kind::PopUnknown);
                return self.reply(id, false, process, env);
            }
            Ok(None) => {
                consumer.phase = Phase::Asleep;
                let is_empty = |watched: &&mut Watched| {
                    consumer.block.takes && consumer.block.keys.contains(&watched.key)
                };
                for watched in self.watched.values_mut().filter(is_empty) {
                    watched.reported.take_if(|reported| *reported < consumer.last_try);
                }
                let mut orders = Vec::new();
                self.waiters.found_nothing(id, &mut orders).expect("a run has few keys");
                self.carry_out(orders, process, env);
            }
            Err(_) => {
                env.count(Kind::TryFailed);
                consumer.phase = Phase::Outside;
                self.leave(id, false, process, env);
                process.wake_after(PAUSE, Timer::Queue(QueueTimer::Arrive(id)), env);
            }
        }
        if is_late {
            self.reply(id, false, process, env);
        }
    }

    fn time_out(&mut self, id: WaiterId, process: &mut Process, env: &mut Env) {
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        env.count(Kind::ConsumerTimedOut);
        match consumer.phase {
            Phase::Outside | Phase::Asleep => self.reply(id, false, process, env),
            Phase::Woken | Phase::Trying => consumer.is_late = true,
        }
    }

    /// Ends a command. Its consumer may send the next one.
    fn reply(&mut self, id: WaiterId, has_got: bool, process: &mut Process, env: &mut Env) {
        let consumer = self.consumers.remove(&id).expect("it is connected");
        self.leave(id, has_got, process, env);
        if consumer.returns && !env.healed {
            self.begin_command(consumer, process, env);
        }
    }

    fn leave(&mut self, id: WaiterId, has_got: bool, process: &mut Process, env: &mut Env) {
        let mut orders = Vec::new();
        self.waiters.leave(id, has_got, env.moment(), &mut orders);
        self.carry_out(orders, process, env);
    }

    fn find_watch(&mut self, is_it: impl Fn(&KeyWatch) -> bool) -> Option<(WatchId, &mut KeyWatch)> {
        let running =
            self.watched.iter_mut().filter_map(|(id, watched)| Some((*id, watched.watch.as_mut()?)));
        running.into_iter().find(|(_, watch)| is_it(watch))
    }

    /// Starts a watch or lets it go on, and passes on what it reports.
    fn advance_watch(&mut self, id: WatchId, process: &mut Process, env: &mut Env) {
        let watched = self.watched.get_mut(&id).expect("it has not ended");
        if watched.watch.is_none() && self.hold != Some(Hold::Watches) {
            watched.watch = Some(KeyWatch::start(watched.key.clone(), process));
        }
        let news =
            watched.watch.as_mut().and_then(|watch| watch.advance(process, env)).unwrap_or_else(|| {
                env.count(Kind::QueueWatchFailed);
                watched.watch = None;
                watched.planned = None;
                vec![News::Failed]
            });
        let due = watched.watch.as_ref().map_or(env.now + PAUSE, |watch| watch.due);
        if watched.planned.is_none_or(|planned| due < planned) {
            watched.planned = Some(due);
            process.wake_after(due - env.now, Timer::Queue(QueueTimer::Watch(id)), env);
        }
        let mut orders = Vec::new();
        for news in news {
            env.note(|| format!("the watch of {:?} at {} reports {news:?}", watched.key, process.index));
            match news {
                News::Changed { has_value: true } | News::Failed => watched.reported = Some(env.fresh()),
                News::Changed { has_value: false } => watched.reported = None,
                News::Reset | News::Synced => {}
            }
            self.waiters.report(id, news, &mut orders);
        }
        self.waiters.expire(env.moment(), &mut orders);
        self.carry_out(orders, process, env);
    }

    fn carry_out(&mut self, orders: Vec<Order>, process: &mut Process, env: &mut Env) {
        for order in orders {
            env.note(|| format!("the waiters of {} order {order:?}", process.index));
            let delay = env.task_delay();
            match order {
                Order::Wake(id) => {
                    self.note_woken(id).unwrap_or_else(|why| env.checker.fail(why));
                    process.wake_after(delay, Timer::Queue(QueueTimer::Try(id)), env);
                }
                Order::Watch(id, key) => {
                    if self.watched.values().any(|watched| watched.key == key) {
                        env.checker.fail(format!("{} watches {key:?} twice", process.index));
                    }
                    self.watched.insert(
                        id,
                        Watched { key, watch: None, planned: Some(env.now + delay), reported: None },
                    );
                    process.wake_after(delay, Timer::Queue(QueueTimer::Watch(id)), env);
                }
                Order::Unwatch(id) => drop(self.watched.remove(&id)),
            }
        }
    }

    /// Fails unless this consumer sleeps. One that pops must also be the oldest that does on one of its keys.
    fn note_woken(&mut self, id: WaiterId) -> Result<(), String> {
        let sleeper = self.consumers.get_mut(&id).filter(|consumer| consumer.phase == Phase::Asleep);
        sleeper.ok_or_else(|| format!("{id:?} is woken, but doesn't sleep"))?.phase = Phase::Woken;
        let has_older = |key: &Bytes| {
            let mut older = self.consumers.range(..id).map(|(_, consumer)| consumer);
            older.any(|older| older.phase == Phase::Asleep && older.block.keys.contains(key))
        };
        let block = &self.consumers[&id].block;
        if block.takes && block.keys.iter().all(has_older) {
            return Err(format!("{id:?} is woken before an older consumer"));
        }
        Ok(())
    }
}
