//! Takes a lock. The nodes keep the queue of its waiters; a client only asks again with its ticket.

use super::keeper::Keeper;
use super::{Lock, no_lock, value};
use crate::client::calls::Op;
use crate::client::{Client, ClientError, PutOptions, too_old};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use std::fmt::Display;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::record::Version;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::Condition;
use thrifty_wire::store::PutRequest;
use thrifty_wire::{convert, status};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// The pause after a failure, and after an answer that the lock is held which has no ticket.
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// How often a client tries again to take a lock that is still free after an attempt with an unknown outcome. On a
/// full ring, every attempt ends like that.
const RETRIES: usize = 4;

/// The longest time to live of the lock for which the waiters of a semaphore queue. A dead waiter blocks them so long.
const QUEUE_TTL_MS: u64 = 5000;

/// The lock that a caller asks for.
#[derive(Clone)]
pub(super) struct Claim {
    pub(super) client: Arc<Client>,
    pub(super) key: Bytes,
    pub(super) ttl: Ttl,
    pub(super) text: String,
    pub(super) patience: Patience,
    /// Its sender is dropped when the caller gives up.
    pub(super) caller: watch::Receiver<()>,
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

impl Claim {
    /// Takes the lock; `None` if it was not free in time. If its caller gives up, it leaves nothing behind.
    pub(super) async fn take(self, is_waiting: bool) -> Result<Option<Lock>, ClientError> {
        let mut attempts = Attempts { claim: self, ticket: 0, is_waiting, in_doubt: Vec::new() };
        let mut taken = attempts.run().await?.map(Lock::new);
        release(taken.take_if(|_| attempts.claim.is_given_up())).await;
        Ok(taken)
    }

    /// Takes one of the locks of a semaphore. Its waiters queue for a further lock, so only the first of them waits for
    /// these.
    pub(super) async fn take_one_of(self, holders: usize) -> Result<Option<Lock>, ClientError> {
        if self.patience == Patience::None {
            return self.take_free(holders).await;
        }
        let ttl = Ttl::from_ms(self.ttl.as_ms().min(QUEUE_TTL_MS)).unwrap_or(self.ttl);
        let Some(first_in_queue) = (Claim { ttl, ..self.named("queue") }).take(false).await? else {
            return Ok(None);
        };
        let taken = match self.take_free(holders).await {
            Err(error) if !is_outage(&error) => Err(error),
            Ok(Some(lock)) => Ok(Some(lock)),
            Ok(None) | Err(_) => self.take_next(holders).await,
        };
        first_in_queue.release().await;
        taken
    }

    fn named(&self, suffix: impl Display) -> Claim {
        Claim { key: [&self.key, format!("#{suffix}").as_bytes()].concat().into(), ..self.clone() }
    }

    /// The locks of a semaphore.
    fn all(&self, holders: usize) -> impl Iterator<Item = Claim> {
        (1..=holders).map(|at| if at == 1 { self.clone() } else { self.named(at) })
    }

    async fn take_free(&self, holders: usize) -> Result<Option<Lock>, ClientError> {
        let found = try_join_all(self.all(holders).map(|it| self.client.lock_holder(it.key))).await?;
        for (free, _) in self.all(holders).zip(found).filter(|(_, holder)| holder.is_none()) {
            if let Some(lock) = (Claim { patience: Patience::None, ..free }).take(false).await? {
                return Ok(Some(lock));
            }
        }
        Ok(None)
    }

    /// Waits for all locks of a semaphore, and keeps the first that it gets.
    async fn take_next(&self, holders: usize) -> Result<Option<Lock>, ClientError> {
        let (goes_on, caller) = watch::channel(());
        let wait = |claim| Claim { caller: caller.clone(), ..claim }.take(true);
        let mut waits = FuturesUnordered::from_iter(self.all(holders).map(wait));
        let mut decided = waits.by_ref().filter(|taken| ready(!matches!(taken, Ok(None))));
        let taken = tokio::select! {
            taken = decided.next() => taken,
            () = self.given_up() => None,
        };
        drop(goes_on);
        waits.for_each(|_given_up| ready(())).await;
        taken.unwrap_or(Ok(None))
    }

    fn is_given_up(&self) -> bool {
        self.caller.has_changed().is_err()
    }

    async fn given_up(&self) {
        _ = self.caller.clone().changed().await;
    }
}

fn is_outage(error: &ClientError) -> bool {
    matches!(error, ClientError::Unavailable(_) | ClientError::NoNode(_))
}

pub(super) async fn release(lock: Option<Lock>) {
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
    async fn run(&mut self) -> Result<Option<Keeper>, ClientError> {
        let (claim, mut retries) = (self.claim.clone(), 0..RETRIES);
        while !claim.is_given_up() {
            let (had_ticket, is_waiting) = (self.ticket > 0, self.is_waiting);
            let answer = tokio::select! {
                answer = self.put() => answer,
                // Its turn may just have come.
                () = claim.given_up(), if had_ticket => return self.adopt().await,
                () = sleep(claim.patience.left() + claim.client.config.timeout), if is_waiting => {
                    Err(ClientError::Unavailable("the wait for the lock is over, and the ring doesn't answer".into()))
                }
            };
            let left = claim.patience.left();
            match answer {
                Ok(Answer::Taken(keeper)) => return Ok(Some(keeper)),
                Ok(Answer::Queued) if !had_ticket || !left.is_zero() => {
                    (self.is_waiting, retries) = (true, 0..RETRIES);
                    continue;
                }
                Ok(_) if left.is_zero() => break,
                Ok(_) => (self.is_waiting, retries) = (true, 0..RETRIES),
                Err(ClientError::OutcomeUnknown(_)) if retries.next().is_some() => {
                    pause().await;
                    continue;
                }
                Err(error) if is_outage(&error) && is_waiting && !left.is_zero() => {}
                Err(error) => return Err(error),
            }
            tokio::select! {
                () = pause() => {}
                () = sleep(left) => {}
                () = claim.given_up() => {}
            }
        }
        Ok(None)
    }

    async fn put(&mut self) -> Result<Answer, ClientError> {
        let Claim { client, key, ttl, text, patience, .. } = self.claim.clone();
        let (value, begun) = (value::new(&text), Instant::now());
        let free = PutOptions {
            ttl: Some(ttl),
            content_type: value::CONTENT_TYPE.into(),
            condition: Some(Condition::Absent),
            ..PutOptions::default()
        };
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
            (None, ClientError::ConditionNotMet(_)) => self.held_without_ticket().await,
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

    /// Fails if the key is no lock, or if the caller would wait and the key's coordinator is too old to keep a queue. A
    /// newer one gives no ticket if two clients have used the same.
    async fn held_without_ticket(&self) -> Result<Answer, ClientError> {
        let Claim { client, key, patience, .. } = &self.claim;
        let Some((found, waiters)) = client.newest_with_waiters(key).await? else { return Ok(Answer::Held) };
        if found.expires_at_ms.is_none() {
            return Err(no_lock(key));
        }
        if waiters.is_none() && *patience != Patience::None {
            return Err(ClientError::Refused(too_old::message("a node")));
        }
        Ok(Answer::Held)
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
}

/// Waits before the next attempt, for a random time, so that clients don't keep colliding.
async fn pause() {
    sleep(TRY_AGAIN.mul_f64(rand::random_range(0.5..1.5))).await;
}
