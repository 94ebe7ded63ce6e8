//! Contention: transactions that would only wait for a busy key do so here, where that costs other clients nothing.
//!
//! The transactions of one key run one after the other. If hundreds of them began at once, they would fill the limit of
//! the fair queue and the leader's pool, and keep out those on other keys. So a node lets only a few begin for each key.
//! The others wait without locks, cost nothing in the fair queue, and take turns by client.
//!
//! A transaction waits here once. It then begins even if another of its keys is busy. Such transactions could keep that
//! key busy for ever, so its own queue gets a turn whenever [`PER_KEY`] others have ended.

use super::{Router, RouterPlace};
use crate::coordinator::context::{Context, Due, Pending, Place};
use crate::coordinator::round_robin::RoundRobin;
use crate::coordinator::{Request, RequestId, Waiter};
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use crate::ring::token::Token;
use foldhash::fast::FixedState;
use std::collections::HashMap;

/// So many transactions of this node use a key at once. The next one already waits at the key when it becomes free.
pub(crate) const PER_KEY: usize = 4;

/// Only the first keys of a transaction count. Large ones have a pool of their own in the leader.
const COUNTED_KEYS: usize = 32;

/// The keys that the transactions of this node's clients use.
#[derive(Debug)]
pub(super) struct Contention(HashMap<Token, Key, FixedState>);

#[derive(Debug, Default)]
struct Key {
    running: usize,
    /// How many have ended since the last turn of the queue.
    ended: usize,
    /// Some of these may have ended.
    waiting: RoundRobin<RequestId>,
}

fn tokens(transaction: &Request) -> impl Iterator<Item = Token> {
    transaction.keys().take(COUNTED_KEYS).map(|(_, token, _)| token)
}

impl Contention {
    pub(super) fn new(hasher: FixedState) -> Self {
        Contention(HashMap::with_hasher(hasher))
    }

    fn add<W>(&mut self, pending: &mut Pending<W>) {
        pending.router.permit.iter_mut().for_each(|permit| permit.uses_keys = true);
        tokens(&pending.request).for_each(|token| self.0.entry(token).or_default().running += 1);
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check<W>(&self, cx: &Context<W>) -> Result<(), &'static str> {
        use crate::testing::ensure;
        let running = cx.requests.values().filter(|pending| pending.uses_keys());
        let uses: usize = running.map(|pending| tokens(&pending.request).count()).sum();
        ensure(self.0.values().map(|key| key.running).sum::<usize>() == uses, "each use of a key counts")?;
        ensure(self.0.values().all(|key| key.running > 0), "no transaction waits for a key that is free")
    }
}

impl<W: Waiter> Router<W> {
    /// Lets a client's transaction use its keys, unless it has to wait for one of them. Returns whether it waits.
    pub(super) fn waits_for_key(&mut self, id: RequestId, pending: &mut Pending<W>, now: Moment) -> bool {
        if !pending.uses_keys() {
            let keys = &mut self.contention.0;
            let is_busy = |token: &Token| keys.get(token).is_some_and(|key| key.running >= PER_KEY);
            let busy = tokens(&pending.request).find(is_busy).filter(|_| !planted(Mutant::ContentionIgnored));
            if let Some(token) = busy {
                keys.entry(token).or_default().waiting.push_back(pending.client_id(), id);
                self.suspend(pending, RouterPlace::Key);
                return true;
            }
            self.contention.add(pending);
        }
        pending.router.permit.iter_mut().for_each(|permit| self.admission.resume(permit, now));
        false
    }

    /// Lets the next transactions have the keys of one that has ended.
    pub(super) fn release_keys(&mut self, ended: &Request, cx: &mut Context<W>) {
        let contention = &mut self.contention;
        for token in tokens(ended) {
            let key = contention.0.entry(token).or_default();
            (key.running, key.ended) = (key.running - 1, key.ended + 1);
        }
        for token in tokens(ended) {
            while let Some(key) = contention.0.get_mut(&token)
                && let Some(id) = key.waiting.pop_if(|_| key.running < PER_KEY || key.ended >= PER_KEY)
            {
                key.ended = 0;
                let waits = |pending: &&mut Box<Pending<W>>| pending.place == Place::Router(RouterPlace::Key);
                if let Some(pending) = cx.requests.get_mut(id).filter(waits) {
                    contention.add(pending);
                    cx.due.push_back(Due::Start(id));
                }
            }
            if contention.0.get(&token).is_some_and(|key| key.running == 0) {
                contention.0.remove(&token);
            }
        }
    }
}
