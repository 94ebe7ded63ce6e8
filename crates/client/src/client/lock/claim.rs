//! Takes a lock. The nodes keep the queue of its waiters; a client only asks again with its ticket.

use super::keeper::Keeper;
use super::{Lock, no_lock, value};
use crate::client::calls::Op;
use crate::client::{Client, ClientError, Event, PutOptions};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::record::Version;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::Condition;
use thrifty_wire::store::PutRequest;
use thrifty_wire::{convert, status};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// The pause after a failure, and between attempts if nothing can wait.
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// How often a client tries again to take a lock that is still free after an attempt with an unknown outcome. On a
/// full ring, every attempt ends like that.
const RETRIES: usize = 4;

/// How long the watch of a lock may take to begin, beyond four times the slowest recent request for its key. It never
/// does while most nodes are of version 0.1.0.
const WATCH_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a client watches a lock before it asks again. Its coordinator may have a queue by then.
const LONGEST_WATCH: Duration = Duration::from_secs(5);

/// The lock that a caller asks for.
#[derive(Clone)]
pub(super) struct Claim {
    pub(super) client: Arc<Client>,
    pub(super) key: Bytes,
    pub(super) ttl: Ttl,
    pub(super) text: String,
    pub(super) patience: Patience,
}

/// How long a caller waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Patience {
    None,
    Until(Instant),
    Unlimited,
}

/// What came of one put.
enum Answer {
    Taken(Keeper),
    /// It has a ticket, and can ask again at once.
    Queued,
    /// The lock is held, and nothing has waited.
    Held,
}

/// The puts for one claim.
struct Attempts {
    claim: Claim,
    ticket: u64,
    /// Whether it has found the lock held. From then on it waits through outages.
    is_waiting: bool,
    /// The values of the puts that may have taken effect, and when they were sent.
    in_doubt: Vec<(Bytes, Instant)>,
}

type Caller = oneshot::Sender<Result<Option<Lock>, ClientError>>;

impl Claim {
    /// Takes the lock; `None` if it was not free in time.
    pub(super) async fn take(self) -> Result<Option<Lock>, ClientError> {
        // A task of its own, which gives the lock back if the caller no longer waits for it.
        let (mut caller, taken) = oneshot::channel();
        tokio::spawn(async move {
            let mut attempts = Attempts { claim: self, ticket: 0, is_waiting: false, in_doubt: Vec::new() };
            let taken = attempts.run(&mut caller).await;
            drop(caller.send(taken.map(|keeper| keeper.map(Lock::new))));
        });
        taken.await.map_err(|_dropped| ClientError::OutcomeUnknown("the runtime is shutting down".into()))?
    }

    /// Takes one of the locks of a semaphore. Its waiters queue for a further lock, so only the first of them waits for
    /// these.
    pub(super) async fn take_one_of(self, holders: usize) -> Result<Option<Lock>, ClientError> {
        let named =
            |suffix: String| Claim { key: [&self.key, suffix.as_bytes()].concat().into(), ..self.clone() };
        let all =
            Vec::from_iter([self.clone()].into_iter().chain((2..=holders).map(|at| named(format!("#{at}")))));
        let first_in_queue = match self.patience {
            Patience::None => None,
            _ => named("#queue".into()).take().await?,
        };
        let found = try_join_all(all.iter().map(|it| self.client.lock_holder(it.key.clone()))).await?;
        for (free, _) in all.iter().zip(found).filter(|(_, holder)| holder.is_none()) {
            if let Some(lock) = (Claim { patience: Patience::None, ..free.clone() }).take().await? {
                release(first_in_queue).await;
                return Ok(Some(lock));
            }
        }
        let waits = all.into_iter().filter(|_| first_in_queue.is_some());
        let (mut waits, mut taken) = (FuturesUnordered::from_iter(waits.map(Claim::take)), Ok(None));
        while let (Ok(None), true) = (&taken, !waits.is_empty()) {
            taken = waits.next().await.unwrap_or(Ok(None));
        }
        drop(waits);
        release(first_in_queue).await;
        taken
    }
}

async fn release(lock: Option<Lock>) {
    if let Some(lock) = lock {
        lock.release().await;
    }
}

impl Patience {
    fn left(self) -> Duration {
        match self {
            Patience::None => Duration::ZERO,
            Patience::Until(end) => end.saturating_duration_since(Instant::now()),
            Patience::Unlimited => Ttl::MOST,
        }
    }
}

impl Attempts {
    async fn run(&mut self, caller: &mut Caller) -> Result<Option<Keeper>, ClientError> {
        let mut retries = 0..RETRIES;
        loop {
            let had_ticket = self.ticket > 0;
            let answer = tokio::select! {
                answer = self.put() => answer,
                // Its turn may just have come.
                () = caller.closed(), if had_ticket => return self.adopt().await,
            };
            let is_held = matches!(answer, Ok(Answer::Held));
            match answer {
                Ok(Answer::Taken(keeper)) => return Ok(Some(keeper)),
                Ok(Answer::Queued) if !had_ticket || !self.claim.patience.left().is_zero() => {
                    (self.is_waiting, retries) = (true, 0..RETRIES);
                    continue;
                }
                Ok(_) => (self.is_waiting, retries) = (true, 0..RETRIES),
                Err(ClientError::OutcomeUnknown(_)) if retries.next().is_some() && !caller.is_closed() => {
                    pause().await;
                    continue;
                }
                Err(ClientError::Unavailable(_) | ClientError::NoNode(_)) if self.is_waiting => {}
                Err(error) => return Err(error),
            }
            let left = self.claim.patience.left();
            if left.is_zero() {
                return Ok(None);
            }
            let changed = async {
                if !is_held || self.released().await.is_none() {
                    pause().await;
                }
            };
            tokio::select! {
                _or_late = timeout(left.min(LONGEST_WATCH), changed) => {}
                () = caller.closed() => return Ok(None),
            }
        }
    }

    async fn put(&mut self) -> Result<Answer, ClientError> {
        let Claim { client, key, ttl, text, patience } = self.claim.clone();
        let (value, begun) = (value::new(&text), Instant::now());
        let free = PutOptions { ttl: Some(ttl), condition: Some(Condition::Absent), ..PutOptions::default() };
        let put = PutRequest {
            wait_ms: patience.left().as_micros().div_ceil(1000) as u64,
            ticket: self.ticket,
            wants_ticket: self.ticket == 0 && patience != Patience::None,
            ..client.put_request(key.clone(), value.clone(), free)
        };
        self.in_doubt.drain(..self.in_doubt.len().saturating_sub(RETRIES));
        self.in_doubt.push((value.clone(), begun));
        let failed = match client.call(&key, Op::Write, put).await {
            Ok(written) => {
                client.seen(written.epoch);
                let begun = begun + Duration::from_millis(written.waited_ms.into());
                let keeper = self.hold(value, convert::version(written.version), begun).await?;
                return Ok(keeper.map_or(Answer::Held, Answer::Taken));
            }
            Err(failed) => failed,
        };
        let (ticket, error) = (status::ticket(&failed), ClientError::from(failed));
        let answer = match (ticket, error) {
            (_, error @ ClientError::OutcomeUnknown(_)) => {
                return match (self.adopt().await?, client.lock_holder(key).await?) {
                    (Some(keeper), _) => Ok(Answer::Taken(keeper)),
                    (None, Some(_)) if self.ticket > 0 => Ok(Answer::Queued),
                    (None, Some(_)) if patience == Patience::None => Ok(Answer::Held),
                    (None, _) => Err(error),
                };
            }
            (Some((_, true)), _) => Err(no_lock(&key)),
            (Some((ticket, false)), _) => {
                self.ticket = ticket;
                Ok(Answer::Queued)
            }
            // This fails if the key is no lock.
            (None, ClientError::ConditionNotMet(_)) => {
                client.lock_holder(key).await.map(|_holder| Answer::Held)
            }
            (None, error) => Err(error),
        };
        self.in_doubt.pop();
        if answer.is_ok() && !self.in_doubt.is_empty() {
            // An earlier put may have taken effect after the last look.
            let adopted = self.adopt().await?;
            self.in_doubt.clear();
            return adopted.map_or(answer, |keeper| Ok(Answer::Taken(keeper)));
        }
        answer
    }

    /// The lock, if the key has the value of a put whose outcome is unknown.
    async fn adopt(&self) -> Result<Option<Keeper>, ClientError> {
        let Some(found) = self.claim.client.newest(self.claim.key.clone()).await? else { return Ok(None) };
        match self.in_doubt.iter().find(|(value, _)| *value == found.value) {
            Some((_, begun)) => self.hold(found.value, found.version, *begun).await,
            None => Ok(None),
        }
    }

    /// The lock of a value whose time to live has started after `begun`. If little of that is left, it starts again.
    async fn hold(
        &self,
        value: Bytes,
        version: Version,
        begun: Instant,
    ) -> Result<Option<Keeper>, ClientError> {
        let Claim { client, key, ttl, .. } = self.claim.clone();
        let time = Duration::from_millis(ttl.as_ms());
        let mut keeper = Keeper { client, key, value, ttl, version, until: begun + time };
        let is_held = begun.elapsed() < time * 2 / 3 || keeper.start_again().await?;
        Ok(is_held.then_some(keeper))
    }

    /// Waits until the key is no lock any more. Returns `None` if it can't be watched.
    async fn released(&self) -> Option<()> {
        let Claim { client, key, .. } = &self.claim;
        let begins_within = WATCH_TIMEOUT + 4 * client.ring.coordinator(key).slowest();
        let (mut watch, mut is_held) = (client.watch(key.clone()), false);
        loop {
            let event =
                if is_held { watch.next().await } else { timeout(begins_within, watch.next()).await.ok()? };
            match event.ok()? {
                Event::Put(_, found) if found.expires_at_ms.is_some() => is_held = true,
                Event::Reset => is_held = false,
                Event::Synced if is_held => {}
                Event::Put(..) | Event::Delete { .. } | Event::Synced => return Some(()),
                Event::Interrupted(_) => return None,
            }
        }
    }
}

/// Waits before the next attempt, for a random time, so that clients don't keep colliding.
async fn pause() {
    sleep(TRY_AGAIN.mul_f64(rand::random_range(0.5..1.5))).await;
}
