//! Blocked clients. [`Waiters`] decides which of them tries next, and this carries out its orders.

use super::Client;
use crate::core::ring::node::Moment;
use crate::core::ring::users::Level;
use crate::core::watch::Event;
use crate::location::access::Access;
use crate::location::tasks;
use crate::store::Store;
use bytes::Bytes;
use futures_util::StreamExt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use thrifty_redis::blocking::{Blocking, LINGER, News, Order, Tried, WaiterId, Waiters, WatchId};
use thrifty_redis::commands::Command;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::reply::Reply;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The pause after a try that has found too few owners, and after a watch that has failed.
const PAUSE: Duration = Duration::from_millis(250);

/// The pause of a waiter doubles with each such try in a row, up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

const TOO_MUCH_BEHIND: Error = Error::fixed(
    Code::Oom,
    "a command waits only while its connection has sent less than 64 KiB behind it; nothing was done: give blocking \
     commands a connection of their own",
);

/// The blocked clients of a node.
pub(super) struct Queues {
    /// Moments count from this one.
    began: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    waiters: Waiters,
    /// The blocked clients, with those that pause outside the queues.
    blocked: usize,
    alarms: BTreeMap<WaiterId, Arc<Notify>>,
    watches: BTreeMap<WatchId, AbortHandle>,
}

impl Default for Queues {
    fn default() -> Self {
        Queues { began: Instant::now(), state: Mutex::default() }
    }
}

impl Drop for Queues {
    fn drop(&mut self) {
        self.state.get_mut().watches.values().for_each(AbortHandle::abort);
    }
}

impl Queues {
    /// The number of blocked clients.
    pub(super) fn count(&self) -> usize {
        self.state.lock().blocked
    }

    /// Gives the state machine an input, and carries out its orders.
    fn step<T>(
        self: &Arc<Self>,
        store: &Store,
        input: impl FnOnce(&mut State, Moment, &mut Vec<Order>) -> T,
    ) -> T {
        let (mut state, mut orders) = (self.state.lock(), Vec::new());
        let result = input(&mut state, self.began.elapsed(), &mut orders);
        for order in orders {
            match order {
                Order::Wake(id) => state.alarms.get(&id).into_iter().for_each(|alarm| alarm.notify_one()),
                Order::Watch(id, key) => {
                    let task = tasks::spawn(watch(Arc::downgrade(self), store.clone(), id, key));
                    state.watches.insert(id, task.abort_handle());
                }
                Order::Unwatch(id) => state.watches.remove(&id).iter().for_each(AbortHandle::abort),
            }
        }
        result
    }
}

/// Reports the changes of a key, until it is aborted.
async fn watch(queues: Weak<Queues>, store: Store, id: WatchId, key: Bytes) {
    let report = |news: &[News]| {
        queues.upgrade().inspect(|queues| {
            queues.step(&store, |State { waiters, .. }, now, orders| {
                news.iter().for_each(|news| waiters.report(id, *news, orders));
                waiters.expire(now, orders);
            });
        });
    };
    let news = |event: &Event| match event {
        Event::Reset => News::Reset,
        Event::Changed(_, record) => News::Changed { has_value: record.value.is_some() },
        Event::Synced => News::Synced,
    };
    loop {
        if let Ok(mut messages) = store.watches.start_own(key.clone()) {
            loop {
                match timeout(LINGER, messages.next()).await {
                    Ok(Some(Ok(message))) => report(&Vec::from_iter(message.events.iter().map(news))),
                    Ok(Some(Err(_)) | None) => break,
                    Err(_quiet) => report(&[]),
                }
            }
        }
        report(&[News::Failed]);
        sleep(PAUSE).await;
    }
}

/// What the blocking command of a connection does now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// It is in no queue. It joins at this time, once the earlier commands have ended.
    Outside(Instant),
    Asleep,
    /// It has to try.
    Woken,
    Trying,
}

/// The blocking command of a connection. Dropping it passes its turn on.
pub(super) struct Blocked {
    pub(super) command: Blocking,
    /// The memory of its command. It takes as much again for the copies of its keys, and for each try.
    pub(super) bytes: usize,
    client: Client,
    access: Access,
    id: WaiterId,
    alarm: Arc<Notify>,
    phase: Phase,
    /// Its next pause.
    pause: Duration,
    /// From its first turn on, unless it waits for ever.
    deadline: Option<Instant>,
    /// Its reply if its time ends now.
    at_deadline: Reply,
}

/// What a connection has to do for its blocking command.
pub(super) enum Next {
    Wait,
    /// Carry out this command, and give its reply to [`Blocked::tried`].
    Try(Command),
    /// The blocking command has ended.
    Reply(Reply),
}

impl Blocked {
    pub(super) fn new(command: Blocking, bytes: usize, client: Client, access: Access) -> Self {
        let id = client.memory.queues.step(&client.store, |state, _, _| {
            state.blocked += 1;
            state.waiters.new_id()
        });
        let (alarm, phase) = (Arc::default(), Phase::Outside(Instant::now()));
        Blocked {
            command,
            bytes,
            client,
            access,
            id,
            alarm,
            phase,
            pause: PAUSE,
            deadline: None,
            at_deadline: Reply::NullList,
        }
    }

    pub(super) fn is_trying(&self) -> bool {
        self.phase == Phase::Trying
    }

    /// Goes on. All earlier commands of the connection have ended.
    ///
    /// A connection whose buffer is full can't see that its client has gone. So its command doesn't wait.
    pub(super) fn next(&mut self, now: Instant, is_buffer_full: bool) -> Next {
        if self.deadline.is_some_and(|deadline| now >= deadline) && self.phase != Phase::Woken {
            return Next::Reply(std::mem::take(&mut self.at_deadline));
        }
        if matches!(self.phase, Phase::Outside(until) if now >= until) {
            // It may sleep without a try, and must not learn from the time of its refusal when a key has changed.
            if let Err(why) =
                self.command.written_keys().try_for_each(|key| self.access.check(Level::Write, &key))
            {
                return Next::Reply(Reply::Error(Error::new(Code::NoPerm, why.message())));
            }
            self.deadline = self.deadline.or_else(|| now.checked_add(self.command.block.timeout?));
            self.alarm = Arc::default();
            let tries = self.step(|state, _, _| {
                state.alarms.insert(self.id, self.alarm.clone());
                state.waiters.arrive(self.id, &self.command.block, self.access.client().id)
            });
            self.phase = if tries { Phase::Woken } else { Phase::Asleep };
            self.at_deadline = Reply::NullList;
        }
        if self.phase != Phase::Woken {
            return if is_buffer_full { Next::Reply(Reply::Error(TOO_MUCH_BEHIND)) } else { Next::Wait };
        }
        self.phase = Phase::Trying;
        self.command.next_try().map_or_else(|why| Next::Reply(Reply::Error(why)), Next::Try)
    }

    /// Takes the reply to a try. Returns the client's reply if the command has ended.
    pub(super) fn tried(&mut self, reply: &Reply, now: Instant) -> Option<Reply> {
        match self.command.tried(reply) {
            Tried::Got => self.leave(true),
            Tried::Refused => {}
            Tried::Prepared => {
                self.phase = Phase::Woken;
                return None;
            }
            Tried::Nothing => {
                (self.phase, self.pause) = (Phase::Asleep, PAUSE);
                let slept = self.step(|state, _, orders| state.waiters.found_nothing(self.id, orders));
                return slept.err().map(Reply::Error);
            }
            Tried::Unavailable => {
                self.leave(false);
                (self.phase, self.at_deadline) = (Phase::Outside(now + self.pause), reply.clone());
                self.pause = LONGEST_PAUSE.min(2 * self.pause);
                return None;
            }
        }
        Some(reply.clone())
    }

    /// Waits until [`Blocked::next`] has something new.
    pub(super) async fn wait(&mut self) {
        let until = match self.phase {
            Phase::Outside(until) => Some(self.deadline.map_or(until, |deadline| deadline.min(until))),
            Phase::Asleep => self.deadline,
            Phase::Woken => return,
            Phase::Trying => None,
        };
        tokio::select! {
            biased;
            () = self.alarm.notified(), if self.phase == Phase::Asleep => self.phase = Phase::Woken,
            () = async { sleep_until(until.unwrap_or_else(Instant::now)).await }, if until.is_some() => {}
            else => std::future::pending().await,
        }
    }

    fn leave(&self, has_got: bool) {
        self.step(|state, now, orders| {
            state.alarms.remove(&self.id);
            state.waiters.leave(self.id, has_got, now, orders);
        });
    }

    fn step<T>(&self, input: impl FnOnce(&mut State, Moment, &mut Vec<Order>) -> T) -> T {
        self.client.memory.queues.step(&self.client.store, input)
    }
}

impl Drop for Blocked {
    fn drop(&mut self) {
        self.leave(false);
        self.step(|state, _, _| state.blocked -= 1);
    }
}
