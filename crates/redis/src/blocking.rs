//! Decides which of a node's blocked clients tries next.
//!
//! A blocking command is its plain form, *tried* again and again. So safety rests on the pop alone, which is an ordinary
//! transaction. This only saves tries: a waiter sleeps until a watch reports that one of its keys has a value.
//!
//! - A key has one queue and one watch at each node, however many wait. The watch begins after the first try that finds
//!   nothing, and stays for a while after the last waiter, because workers return.
//! - While a key *may have* elements, one of its waiters is trying. Each change wakes one more, the oldest. From the second
//!   success in a row on, each wakes two. So a burst of pushes wakes about as many as it has elements.
//! - A new waiter queues behind those that sleep. It tries at once only if there are none, or if its timeout is short.
//! - Only the watch, or a try that began after the last change, shows that a key is empty. A watch that fails counts as a
//!   change. So no wake-up is lost.
//! - A change wakes all that only read, because they take nothing from each other.

mod command;

pub use command::{Blocking, Tried};

use crate::error::{Code, Error};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::node::Moment;

/// The most keys of one blocking command.
const MAX_KEYS: usize = 128;

/// The most keys for which the clients of a node wait. Each takes one of its watches.
const MAX_WATCHED: usize = 3072;

/// The most of these that one client has begun to wait for.
const MAX_WATCHED_OF_CLIENT: usize = 2048;

/// The time that a watch stays after the last waiter of its key has left.
pub const LINGER: Duration = Duration::from_secs(15);

/// A waiter with at least this timeout trusts the watches, and may sleep without a first try. They report far sooner.
const PATIENT: Duration = Duration::from_secs(1);

const TOO_MANY: Error = Error::fixed(
    Code::Oom,
    "the clients of a node wait for at most 3072 different keys, and one client for 2048; nothing was done: use \
     another node, or fewer keys",
);

/// What a blocking command waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Block {
    /// As they are stored. They differ.
    pub keys: Vec<Bytes>,
    /// Whether it takes what it finds. Otherwise it only reads.
    pub takes: bool,
    /// `None` stands for ever.
    pub timeout: Option<Duration>,
}

/// Names a waiter. An older one has a lower id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WaiterId(u64);

/// Names the watch of a key. What an earlier watch of that key still reports is ignored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WatchId(u64);

/// What the node has to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Order {
    /// This waiter has to try, or to [leave](Waiters::leave).
    Wake(WaiterId),
    /// Watch this key from its current value on, and begin again after each failure.
    Watch(WatchId, Bytes),
    Unwatch(WatchId),
}

/// What a watch has reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum News {
    /// The key has a value now, or has none.
    Changed { has_value: bool },
    /// The current value has been reported, if there is one.
    Synced,
    /// The watch begins again, and will report the current value.
    Reset,
    /// The same, but that may take long. So a waiter tries meanwhile.
    Failed,
}

struct Waiter {
    keys: Vec<Bytes>,
    takes: bool,
    client: u64,
    /// While it tries: how many changes each key had before that.
    seen: Option<Vec<u64>>,
}

#[derive(Default)]
struct Queue {
    /// Those that sleep, by whether they take.
    takers: BTreeSet<WaiterId>,
    readers: BTreeSet<WaiterId>,
    /// All its waiters, and the takers among them that are trying.
    waiters: usize,
    trying: usize,
    /// Its watch, and the client in whose share that counts.
    watch: Option<(WatchId, u64)>,
    is_synced: bool,
    changes: u64,
    may_have: bool,
    /// The successes since it was last found empty.
    streak: usize,
    /// When a waiter last left.
    left_at: Moment,
}

/// See the module's documentation.
#[derive(Default)]
pub struct Waiters {
    waiters: BTreeMap<WaiterId, Waiter>,
    queues: BTreeMap<Bytes, Queue>,
    watches: BTreeMap<WatchId, Bytes>,
    /// The watched keys without waiters, the oldest first.
    idle: BTreeSet<(Moment, Bytes)>,
    /// The number of watches in the share of each client.
    shares: BTreeMap<u64, usize>,
    last_id: u64,
}

impl Waiters {
    /// The id for a command that has just arrived.
    pub fn new_id(&mut self) -> WaiterId {
        self.last_id += 1;
        WaiterId(self.last_id)
    }

    /// Adds a waiter of this client. Returns whether it has to try now. Otherwise it sleeps.
    pub fn arrive(&mut self, id: WaiterId, block: &Block, client: u64) -> bool {
        let is_patient = block.takes && block.timeout.is_none_or(|timeout| timeout >= PATIENT);
        let mut may_sleep = is_patient;
        for key in &block.keys {
            let queue = self.queues.entry(key.clone()).or_default();
            if queue.waiters == 0 && !planted(Mutant::UsedWatchEnds) {
                self.idle.remove(&(queue.left_at, key.clone()));
            }
            may_sleep &= queue.lets_newcomer_sleep();
            queue.waiters += 1;
            queue.sleepers(block.takes).insert(id);
        }
        self.waiters.insert(id, Waiter { keys: block.keys.clone(), takes: block.takes, client, seen: None });
        if !may_sleep {
            self.begin_try(id);
        }
        !may_sleep
    }

    /// A try has found nothing, so its waiter sleeps. If that fails, it has to [leave](Waiters::leave).
    pub fn found_nothing(&mut self, id: WaiterId, out: &mut Vec<Order>) -> Result<(), Error> {
        let Some(&Waiter { ref keys, takes, client, .. }) = self.waiters.get(&id) else { return Ok(()) };
        let keys = keys.clone();
        keys.iter().try_for_each(|key| self.watch(key, client, out))?;
        let Some(seen) = self.waiters.get_mut(&id).and_then(|waiter| waiter.seen.take()) else {
            return Ok(());
        };
        let mut has_missed = false;
        for (key, seen) in keys.iter().zip(seen) {
            let Some(queue) = self.queues.get_mut(key) else { continue };
            let is_current = queue.changes == seen || planted(Mutant::ChangeDuringTryForgotten);
            has_missed |= !is_current;
            queue.sleepers(takes).insert(id);
            if takes {
                (queue.trying, queue.streak) = (queue.trying - 1, 0);
                queue.may_have &= !is_current;
            }
        }
        if has_missed && !takes {
            self.wake(id, out);
        }
        keys.iter().for_each(|key| self.settle(key, 0, out));
        Ok(())
    }

    /// A waiter has got something, or has failed, or its time is over, or its client has gone. After a failure that may
    /// pass, it can arrive again with its id.
    pub fn leave(&mut self, id: WaiterId, has_got: bool, now: Moment, out: &mut Vec<Order>) {
        let Some(Waiter { keys, takes, seen, .. }) = self.waiters.remove(&id) else { return };
        for key in &keys {
            let Some(queue) = self.queues.get_mut(key) else { continue };
            queue.sleepers(takes).remove(&id);
            (queue.waiters, queue.left_at) = (queue.waiters - 1, now);
            queue.trying -= usize::from(takes && seen.is_some());
            queue.streak += usize::from(takes && has_got);
            match (queue.waiters, queue.watch) {
                (0, None) => drop(self.queues.remove(key)),
                (0, Some(_)) => drop(self.idle.insert((now, key.clone()))),
                _ => {}
            }
        }
        if planted(Mutant::TurnNotPassedOn) {
            return;
        }
        for key in &keys {
            let is_streak = has_got && takes && self.queues.get(key).is_some_and(|queue| queue.streak > 1);
            if planted(Mutant::SuccessWakesOne) {
                self.settle(key, 0, out);
                continue;
            }
            self.settle(key, if is_streak { 2 } else { 0 }, out);
        }
    }

    /// Takes what a watch has reported.
    pub fn report(&mut self, watch: WatchId, news: News, out: &mut Vec<Order>) {
        let Some(key) = self.watches.get(&watch).cloned() else { return };
        let Some(queue) = self.queues.get_mut(&key) else { return };
        match news {
            News::Synced => queue.is_synced = true,
            News::Reset => queue.is_synced = false,
            News::Changed { has_value: false } => (queue.may_have, queue.streak) = (false, 0),
            News::Failed if planted(Mutant::FailedWatchIgnored) => queue.is_synced = false,
            News::Changed { has_value: true } | News::Failed => {
                queue.is_synced &= news != News::Failed;
                (queue.may_have, queue.changes) = (true, queue.changes + 1);
                let takers = if planted(Mutant::PushWakesAll) { queue.takers.len() } else { 1 };
                let mut readers = Vec::from_iter(queue.readers.iter().copied());
                if planted(Mutant::OneReaderWoken) {
                    readers.truncate(1);
                }
                for reader in readers {
                    self.wake(reader, out);
                }
                self.settle(&key, takers, out);
            }
        }
    }

    /// Ends the watches whose keys have had no waiter for [`LINGER`].
    pub fn expire(&mut self, now: Moment, out: &mut Vec<Order>) {
        while let Some(idle) = self.idle.first().filter(|(since, _)| now >= *since + LINGER).cloned() {
            self.unwatch(idle, out);
        }
    }

    fn watch(&mut self, key: &Bytes, client: u64, out: &mut Vec<Order>) -> Result<(), Error> {
        if self.queues.get(key).is_none_or(|queue| queue.watch.is_some()) {
            return Ok(());
        }
        let is_over_share = self.shares.get(&client).is_some_and(|count| *count >= MAX_WATCHED_OF_CLIENT);
        if is_over_share || self.watches.len() >= MAX_WATCHED {
            let is_own = |key: &Bytes| self.queues[key].watch.is_some_and(|(_, owner)| owner == client);
            let idle = self.idle.iter().find(|(_, key)| !is_over_share || is_own(key));
            self.unwatch(idle.cloned().ok_or(TOO_MANY)?, out);
        }
        self.last_id += 1;
        let watch = WatchId(self.last_id);
        self.queues.entry(key.clone()).or_default().watch = Some((watch, client));
        self.watches.insert(watch, key.clone());
        *self.shares.entry(client).or_default() += 1;
        out.push(Order::Watch(watch, key.clone()));
        Ok(())
    }

    fn unwatch(&mut self, idle: (Moment, Bytes), out: &mut Vec<Order>) {
        self.idle.remove(&idle);
        let Some((watch, client)) = self.queues.remove(&idle.1).and_then(|queue| queue.watch) else { return };
        self.watches.remove(&watch);
        if let Some(count) = self.shares.remove(&client).filter(|count| *count > 1) {
            self.shares.insert(client, count - 1);
        }
        out.push(Order::Unwatch(watch));
    }

    /// If a key may have elements, wakes so many of its takers, and at least one unless one is trying.
    fn settle(&mut self, key: &Bytes, more: usize, out: &mut Vec<Order>) {
        let Some(queue) = self.queues.get(key).filter(|queue| queue.may_have) else { return };
        let count = more.max(usize::from(queue.trying == 0));
        let next = match planted(Mutant::YoungestWoken) {
            true => Vec::from_iter(queue.takers.iter().rev().take(count).copied()),
            false => Vec::from_iter(queue.takers.iter().take(count).copied()),
        };
        next.into_iter().for_each(|id| self.wake(id, out));
    }

    fn wake(&mut self, id: WaiterId, out: &mut Vec<Order>) {
        self.begin_try(id);
        out.push(Order::Wake(id));
    }

    fn begin_try(&mut self, id: WaiterId) {
        let Some(waiter) = self.waiters.get_mut(&id) else { return };
        let mut seen = Vec::with_capacity(waiter.keys.len());
        for key in &waiter.keys {
            let queue = self.queues.entry(key.clone()).or_default();
            queue.sleepers(waiter.takes).remove(&id);
            queue.trying += usize::from(waiter.takes);
            seen.push(queue.changes);
        }
        waiter.seen = Some(seen);
    }
}

impl Queue {
    /// Whether a new taker needs no try for this key.
    fn lets_newcomer_sleep(&self) -> bool {
        if !self.is_synced || planted(Mutant::NewcomerAlwaysTries) {
            return false;
        }
        if planted(Mutant::NewcomerSleeps) {
            return true;
        }
        if planted(Mutant::NewcomerOvertakes) {
            return !self.may_have;
        }
        // If takers sleep although the key may have elements, another one is trying, and will pass its turn on.
        !self.may_have || !self.takers.is_empty()
    }

    fn sleepers(&mut self, takes: bool) -> &mut BTreeSet<WaiterId> {
        if takes { &mut self.takers } else { &mut self.readers }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets a new waiter of this client find its key empty.
    fn wait(waiters: &mut Waiters, key: usize, client: u64) -> (WaiterId, Result<Vec<Order>, Error>) {
        let (id, mut out) = (waiters.new_id(), Vec::new());
        assert!(waiters.arrive(
            id,
            &Block { keys: vec![key.to_string().into()], takes: true, timeout: None },
            client
        ));
        (id, waiters.found_nothing(id, &mut out).map(|()| out))
    }

    #[test]
    fn one_client_leaves_watches_for_the_others_and_idle_ones_make_room() {
        let mut waiters = Waiters::default();
        let ids = Vec::from_iter((0..MAX_WATCHED_OF_CLIENT).map(|key| wait(&mut waiters, key, 1).0));
        assert_eq!(wait(&mut waiters, 10_000, 1).1, Err(TOO_MANY));
        assert!((MAX_WATCHED_OF_CLIENT..MAX_WATCHED).all(|key| wait(&mut waiters, key, 2).1.is_ok()));
        assert_eq!(wait(&mut waiters, 10_001, 3).1, Err(TOO_MANY));
        ids[..2].iter().for_each(|id| waiters.leave(*id, false, Moment::ZERO, &mut Vec::new()));
        std::assert_matches!(
            wait(&mut waiters, 10_002, 3).1.as_deref(),
            Ok([Order::Unwatch(_), Order::Watch(..)])
        );
        let mut out = Vec::new();
        waiters.expire(LINGER, &mut out);
        assert_eq!((out.len(), waiters.watches.len()), (1, MAX_WATCHED - 1));
    }
}
