//! Semaphores: the locks `KEY`, `KEY#2`, `KEY#3` and so on, which are its *places*.
//!
//! A caller takes a free place at once if nobody waits, and before it gives up. Otherwise it queues for the lock
//! `KEY#queue`, and with the same ticket for the place that has the fewest waiters. The holder of `KEY#queue` is the
//! *first waiter*, and waits for all places.
//!
//! So the next free place goes to the first waiter, and nobody starves behind a slow holder. Places that become free
//! while that role passes on go to their own waiters, so several are admitted together.
//!
//! The clients for Python and Node do the same.

use super::claim::{Claim, Patience, Position, Taken};
use super::keeper::Keeper;
use super::{Lock, no_lock};
use crate::client::ClientError;
use bytes::Bytes;
use futures_util::future::{join_all, try_join, try_join_all};
use std::fmt::Display;
use std::time::Duration;
use thrifty_core::record::clock::wall_ms;
use thrifty_core::record::ttl::Ttl;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;

/// The longest time to live of `KEY#queue`. If the first waiter dies, the next one gets its role after this time.
const QUEUE_TTL_MS: u64 = 5000;

/// How many free places a caller tries before it reads them again, because others are taking them, too.
const TRIES_PER_READ: usize = 3;

/// The time that the next first waiter gets to queue for all places, before its predecessor may release one. Otherwise
/// a very short job would pass its place to a later waiter.
const HANDOVER_TIME: Duration = Duration::from_millis(10);

/// How long before its token a caller may have arrived that got `KEY#queue` at once.
const ARRIVAL_MARGIN_MS: u64 = 1000;

/// A caller's claim for one of several places.
pub(super) struct Semaphore {
    claim: Claim,
    holders: usize,
}

/// What a read has found at a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Occupancy {
    Free,
    Held { waiters: u32 },
}

/// The waits of one caller.
struct Waits {
    /// Dropping it ends them.
    goes_on: watch::Sender<()>,
    for_queue: JoinSet<Taken>,
    for_places: JoinSet<Taken>,
    /// The lock `KEY#queue`, once the caller is the first waiter.
    first_waiter: Option<Lock>,
}

impl Semaphore {
    pub(super) fn new(claim: Claim, holders: usize) -> Self {
        Semaphore { claim, holders }
    }

    /// Takes a place; `None` if none was free in time.
    pub(super) async fn take(self) -> Result<Option<Lock>, ClientError> {
        let (queue, places) = try_join(self.read(self.key_with("queue")), self.read_places()).await?;
        let shortest = shortest_queue(&places);
        if queue == Occupancy::Free || self.is_over() {
            let taken = self.take_free(places).await?;
            if taken.is_some() || self.is_over() {
                return Ok(taken.map(Lock::new));
            }
        }
        if let Some(lock) = self.wait(shortest).await? {
            return Ok(Some(lock));
        }
        if self.claim.is_given_up() {
            return Ok(None);
        }
        let taken = self.take_free(self.read_places().await?).await?;
        Ok(taken.map(Lock::new))
    }

    fn is_over(&self) -> bool {
        self.claim.patience.left().is_zero() || self.claim.is_given_up()
    }

    fn key_with(&self, suffix: impl Display) -> Bytes {
        [&self.claim.key, format!("#{suffix}").as_bytes()].concat().into()
    }

    /// The key of a place. They count from 0.
    fn key_of(&self, place: usize) -> Bytes {
        if place == 0 { self.claim.key.clone() } else { self.key_with(place + 1) }
    }

    async fn read(&self, key: Bytes) -> Result<Occupancy, ClientError> {
        match self.claim.client.newest_with_waiters(&key).await? {
            None => Ok(Occupancy::Free),
            Some((found, _)) if found.expires_at_ms.is_none() => Err(no_lock(&key)),
            Some((_, waiters)) => Ok(Occupancy::Held { waiters: waiters.unwrap_or(0) }),
        }
    }

    async fn read_places(&self) -> Result<Vec<Occupancy>, ClientError> {
        try_join_all((0..self.holders).map(|place| self.read(self.key_of(place)))).await
    }

    /// Takes the first free place. If another caller is quicker, it tries random ones, so that a burst spreads out.
    async fn take_free(&self, mut places: Vec<Occupancy>) -> Taken {
        let mut has_collided = false;
        loop {
            let mut free =
                Vec::from_iter((0..self.holders).filter(|place| places[*place] == Occupancy::Free));
            for _ in 0..TRIES_PER_READ.min(free.len()) {
                let place = free.remove(if has_collided { rand::random_range(0..free.len()) } else { 0 });
                let claim = Claim { key: self.key_of(place), patience: Patience::None, ..self.claim.clone() };
                if let Some(keeper) = claim.take(Position::None).await? {
                    return Ok(Some(keeper));
                }
                has_collided = true;
            }
            if free.is_empty() || self.claim.is_given_up() {
                return Ok(None);
            }
            places = self.read_places().await?;
        }
    }

    /// Waits until the caller gets a place or gives up.
    async fn wait(&self, own_place: usize) -> Result<Option<Lock>, ClientError> {
        let mut waits = Waits {
            goes_on: watch::Sender::new(()),
            for_queue: JoinSet::new(),
            for_places: JoinSet::new(),
            first_waiter: None,
        };
        let taken = tokio::select! {
            biased;
            () = self.claim.given_up() => Ok(None),
            taken = self.admitted(own_place, &mut waits) => taken,
            () = sleep(self.claim.patience.left()) => Ok(None),
        };
        let Ok(Some(keeper)) = taken else {
            waits.end().await;
            return taken.map(|_| None);
        };
        let was_first = waits.first_waiter.is_some();
        let cleanup = tokio::spawn(async move {
            waits.end().await;
            if was_first {
                sleep(HANDOVER_TIME).await;
            }
        });
        Ok(Some(Lock::released_after(keeper, async { _ = cleanup.await })))
    }

    /// Begins the waits, and returns the first place that they get.
    async fn admitted(&self, own_place: usize, waits: &mut Waits) -> Taken {
        let caller = waits.goes_on.subscribe();
        let claim_of =
            |key| Claim { key, patience: Patience::Unlimited, caller: caller.clone(), ..self.claim.clone() };
        let ttl = Ttl::from_ms(self.claim.ttl.as_ms().min(QUEUE_TTL_MS)).unwrap_or(self.claim.ttl);
        let (ticket_to, ticket) = oneshot::channel();
        waits.for_queue.spawn(Claim { ttl, ..claim_of(self.key_with("queue")) }.queue_up(ticket_to));
        let ticket = match ticket.await {
            Ok(ticket) => ticket,
            Err(_has_not_waited) => {
                waits.first_waiter = result_of(waits.for_queue.join_next().await)?.map(Lock::new);
                let Some(lock) = &waits.first_waiter else { return Ok(None) };
                ticket_before(lock.token())
            }
        };
        let wait_for = |place| claim_of(self.key_of(place)).take(Position::Joining(ticket));
        waits.for_places.spawn(wait_for(own_place));
        if waits.first_waiter.is_none() {
            tokio::select! {
                biased;
                taken = waits.for_places.join_next() => return result_of(taken),
                taken = waits.for_queue.join_next() => waits.first_waiter = result_of(taken)?.map(Lock::new),
            }
        }
        for place in (0..self.holders).filter(|place| *place != own_place) {
            waits.for_places.spawn(wait_for(place));
        }
        result_of(waits.for_places.join_next().await)
    }
}

impl Waits {
    /// Ends the waits, and releases all that they have got.
    async fn end(self) {
        let Waits { goes_on, for_queue, for_places, first_waiter } = self;
        drop(goes_on);
        let hand_over = async {
            if let Some(lock) = first_waiter {
                lock.release().await;
            }
        };
        tokio::join!(hand_over, release_all(for_queue), release_all(for_places));
    }
}

/// A wait that was given up releases its lock itself. This releases those that had ended before.
async fn release_all(mut waits: JoinSet<Taken>) {
    let mut surplus: Vec<Keeper> = Vec::new();
    while let Some(ended) = waits.try_join_next() {
        surplus.extend(ended.ok().and_then(Result::ok).flatten());
    }
    join_all(surplus.iter_mut().map(Keeper::delete)).await;
    while let Some(ended) = waits.join_next().await {
        if let Ok(Ok(Some(mut keeper))) = ended {
            keeper.delete().await;
        }
    }
}

/// The ticket of a first waiter that got none. Tickets are times in microseconds, so it precedes those of its burst.
fn ticket_before(token: u64) -> u64 {
    (wall_ms(token).saturating_sub(ARRIVAL_MARGIN_MS) * 1000).max(1)
}

fn result_of(wait: Option<Result<Taken, JoinError>>) -> Taken {
    match wait {
        Some(Ok(taken)) => taken,
        _ => Err(ClientError::OutcomeUnknown("the runtime is shutting down".into())),
    }
}

/// One of the places with the fewest waiters. It is a random one, because the callers of a burst all find the same.
fn shortest_queue(places: &[Occupancy]) -> usize {
    (0..places.len()).min_by_key(|place| (places[*place], rand::random::<u32>())).unwrap_or(0)
}
