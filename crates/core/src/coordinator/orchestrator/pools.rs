//! Pools: how many transactions a node orchestrates at once, and which one begins next.
//!
//! Each [`Class`] has a pool of its own, so quick transactions don't queue behind slow ones. A transaction asks for its
//! first keys before it knows their sizes. So a pool lets only so many run that values like its recent ones would fit
//! into the budget, and even the largest ones into [memory](MemoryLimits::reads). The others wait, and begin
//! round-robin by client.
//!
//! A batch of small transactions begins like one of them, and gets more room while its pool is half empty. So does a
//! transaction whose program meets further keys.
//!
//! A transaction whose program runs for long reads nothing meanwhile. It *moves aside*, so that it keeps no other one
//! out. Afterwards it gets room among those that are aside. A client that has its share of these begins no further
//! transaction.
//!
//! The fair queue can't do this: it learns the size of values only from transactions that have ended.

use super::Batch;
use super::plan::{FIRST_EXPECTED, FIRST_IN_FLIGHT, MOST_IN_FLIGHT};
use crate::coordinator::MemoryLimits;
use crate::coordinator::context::MOST_REQUESTS;
use crate::coordinator::round_robin::RoundRobin;
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use crate::transaction::Transaction;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

/// The most requests of all transactions in a pool. Several nodes may send theirs to one leader.
const POOL: usize = MOST_REQUESTS / 8;

/// The number of recent replies that the average size reflects.
const REPLIES: usize = 32;

/// After this time without a reply, the average is outdated.
const RECENT: Duration = Duration::from_secs(1);

/// A transaction with at most this part of the budget may exceed it by half. So larger ones are cancelled first.
const MODEST_PART: usize = 16;

/// All clients together may have this many [shares](aside_share) of transactions aside.
const ASIDE_SHARES: usize = 4;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Pools {
    by_class: [Pool; 6],
    /// The bytes of all weights, out of [`MemoryLimits::budget`].
    bytes: usize,
    /// How many transactions each client has aside, if any.
    aside: BTreeMap<u64, usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Class {
    #[default]
    Small,
    /// A small one whose client has no other, and has had small values. It doesn't wait for the large values of others.
    Lone,
    /// A small one with only the ring's own keys, such as the renewal of a group's leases.
    Internal,
    /// It has more keys than it asks for at once.
    Large,
    /// Its values didn't fit into the [budget](MemoryLimits::budget). This pool prevents a deadlock: its one
    /// transaction may always grow, while those in the budget could each wait for the memory of the others.
    Oversized,
    /// It has moved aside from one of the first four. Nothing waits for this pool.
    Aside,
}

/// The room that a workflow takes. A sweep and a page take none.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Weight {
    class: Class,
    requests: usize,
    /// The most that it has had. Its leaders hold the values that it has sent, so these still count.
    bytes: usize,
    /// Its client, once it is aside.
    client: u64,
}

#[derive(Debug, Default)]
struct Pool {
    /// The requests of the transactions that run, out of [`POOL`].
    taken: usize,
    /// Those that wait. Some may have ended.
    waiting: RoundRobin<(Batch, Weight)>,
    /// The average size of the values in its replies, and until when that holds.
    average: usize,
    average_until: Moment,
}

/// The most requests of one transaction that run at a time. Two of the largest fit into a pool.
pub(super) fn most_in_flight(limits: &MemoryLimits) -> usize {
    (limits.reads / 2).clamp(FIRST_IN_FLIGHT, MOST_IN_FLIGHT)
}

/// One client's share of the transactions that are aside: as many as fit into a pool.
fn aside_share(limits: &MemoryLimits) -> usize {
    POOL.min(limits.reads).div_ceil(2)
}

impl Pool {
    fn pop(
        &mut self,
        is_eligible: impl Fn(u64) -> bool,
        limits: &MemoryLimits,
        now: Moment,
    ) -> Option<(Batch, Weight)> {
        self.age_average(now);
        self.waiting.pop_among(is_eligible, |(_, weight)| {
            let requests = self.taken + weight.requests;
            self.taken == 0
                || planted(Mutant::PoolsIgnored)
                || (requests <= POOL.min(limits.reads) && requests * self.average <= limits.budget)
        })
    }

    /// After a pause, the next values may be large. But transactions that run and get no replies wait for keys, and
    /// must not keep all others out.
    fn age_average(&mut self, now: Moment) {
        if now >= self.average_until {
            self.average = if self.taken == 0 { self.average.max(FIRST_EXPECTED) } else { self.average / 4 };
            self.average_until = now + RECENT;
        }
    }
}

impl Weight {
    /// It fills its pool.
    pub(super) const OVERSIZED: Weight =
        Weight { class: Class::Oversized, requests: POOL, bytes: 0, client: 0 };

    /// A transaction has a request for each key, and one for its decision.
    pub(super) fn of_transaction(transaction: &Transaction, is_lone: bool, limits: &MemoryLimits) -> Self {
        let keys = transaction.keys().len();
        let class = match (keys > FIRST_IN_FLIGHT, transaction.is_internal()) {
            (true, _) => Class::Large,
            (false, true) => Class::Internal,
            (false, false) if is_lone => Class::Lone,
            (false, false) => Class::Small,
        };
        Weight { class, requests: most_in_flight(limits).min(keys + 1), ..Weight::default() }
    }

    /// That of several small transactions with so many keys together.
    pub(super) fn of_shared(keys: usize) -> Self {
        Weight { class: Class::Small, requests: FIRST_IN_FLIGHT.min(keys + 1), ..Weight::default() }
    }

    /// The most requests that its workflow may have in progress.
    pub(super) fn max_in_flight(self, limits: &MemoryLimits) -> usize {
        self.requests.min(most_in_flight(limits))
    }
}

impl Pools {
    /// Lets a batch wait. One that has run in this pool before is the first of its client.
    pub(super) fn push(&mut self, batch: Batch, weight: Weight, client: u64, has_run: bool) {
        let waiting = &mut self.pool(weight).waiting;
        if has_run {
            waiting.push_front(client, (batch, weight));
        } else {
            waiting.push_back(client, (batch, weight));
        }
    }

    /// Takes the next batch of a pool that has room for it.
    pub(super) fn pop(&mut self, limits: &MemoryLimits, now: Moment) -> Option<(Batch, Weight)> {
        let is_below_share =
            |client| self.aside.get(&client).is_none_or(|count| *count < aside_share(limits));
        let mut waiting = self.by_class.iter_mut().enumerate().filter(|(_, pool)| !pool.waiting.is_empty());
        waiting.find_map(|(class, pool)| {
            pool.pop(|client| class == Class::Internal as usize || is_below_share(client), limits, now)
        })
    }

    /// Notes that a request of a workflow has read or written values of this size.
    pub(super) fn observe(&mut self, weight: Weight, bytes: usize, now: Moment) {
        let pool = self.pool(weight);
        pool.average = (pool.average * (REPLIES - 1) + bytes) / REPLIES;
        pool.average_until = now + RECENT;
    }

    pub(super) fn take(&mut self, weight: Weight) {
        self.pool(weight).taken += weight.requests;
    }

    pub(super) fn release(&mut self, weight: Weight) {
        self.pool(weight).taken -= weight.requests;
        self.bytes -= weight.bytes;
        if weight.class == Class::Aside
            && let Entry::Occupied(mut count) = self.aside.entry(weight.client)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Gives a workflow room for the requests of so many keys, as far as its pool stays half empty.
    pub(super) fn widen(&mut self, weight: &mut Weight, keys: usize, limits: &MemoryLimits) {
        // Those that are aside keep one request each, which they don't use while their programs run.
        let unused = if weight.class == Class::Aside { self.aside_count() } else { 0 };
        let pool = self.pool(*weight);
        let wanted = keys.min(most_in_flight(limits)).saturating_sub(weight.requests);
        let granted = wanted.min((POOL.min(limits.reads) / 2).saturating_sub(pool.taken - unused));
        pool.taken += granted;
        weight.requests += granted;
    }

    /// Frees the room of this client's transaction in its pool, unless too many are aside. Returns whether it has moved
    /// just now. The values still count, so the oversized one stays.
    pub(super) fn move_aside(&mut self, weight: &mut Weight, client: u64, limits: &MemoryLimits) -> bool {
        let moves = match weight.class {
            Class::Oversized => return false,
            Class::Aside => false,
            _ if self.aside_count() >= ASIDE_SHARES * aside_share(limits) => return false,
            _ => true,
        };
        self.release(*weight);
        *weight = Weight { class: Class::Aside, requests: 1, client, ..*weight };
        self.take(*weight);
        self.bytes += weight.bytes;
        *self.aside.entry(client).or_default() += 1;
        moves
    }

    fn aside_count(&self) -> usize {
        self.aside.values().sum()
    }

    /// Notes that a workflow has dropped its values. Its requests still count.
    pub(super) fn release_bytes(&mut self, weight: &mut Weight) {
        self.bytes -= std::mem::take(&mut weight.bytes);
    }

    /// Notes that a workflow has so many bytes. Returns whether there is room for them, if only as the oversized one.
    pub(super) fn grow(&mut self, weight: &mut Weight, bytes: usize, limits: &MemoryLimits) -> bool {
        if weight.class == Class::Oversized || bytes <= weight.bytes {
            return true;
        }
        self.bytes += bytes - std::mem::replace(&mut weight.bytes, bytes);
        let headroom = if bytes <= limits.budget / MODEST_PART { limits.budget / 2 } else { 0 };
        if self.bytes <= limits.budget + headroom || limits.are_few(bytes) {
            return true;
        }
        let oversized = self.pool(Weight::OVERSIZED);
        let is_free = oversized.taken == 0 && oversized.waiting.is_empty();
        if is_free {
            self.release(std::mem::replace(weight, Weight::OVERSIZED));
            self.take(*weight);
        }
        is_free
    }

    /// Whether the pools count just these weights.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn count(&self, weights: impl Iterator<Item = Weight> + Clone) -> bool {
        let aside = weights.clone().filter(|weight| weight.class == Class::Aside).count();
        let (requests, bytes) = weights.fold((0, 0), |sum, it| (sum.0 + it.requests, sum.1 + it.bytes));
        (self.by_class.iter().map(|pool| pool.taken).sum(), self.bytes) == (requests, bytes)
            && self.aside_count() == aside
    }

    fn pool(&mut self, weight: Weight) -> &mut Pool {
        &mut self.by_class[weight.class as usize]
    }
}
