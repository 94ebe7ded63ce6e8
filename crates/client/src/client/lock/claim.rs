//! Takes a lock. The nodes keep the queue of its waiters; a client only asks again with its ticket.

use super::keeper::Keeper;
use super::{no_lock, value};
use crate::client::calls::Op;
use crate::client::{Client, ClientError, PutOptions};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::record::Version;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::Condition;
use thrifty_wire::store::PutRequest;
use thrifty_wire::{convert, status};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

/// The pause after a failure, and after an answer that the lock is held which has no ticket.
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// How often a client tries again to take a lock that is still free after an attempt with an unknown outcome. On a
/// full ring, every attempt ends like that.
const RETRIES: usize = 4;

/// How often a caller that gives up reads the key, because its turn may just have come. The first read may overtake the
/// cancellation of its put, which travels apart from it.
const LAST_READS: usize = 2;

/// The lock, if it was free in time.
pub(super) type Taken = Result<Option<Keeper>, ClientError>;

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

/// Where a caller stands in the queue of its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    /// It has not found the lock held, so its put asks for a ticket instead of waiting.
    None,
    /// It waits for a semaphore, and has not asked for this key yet. It has the ticket of that queue.
    Joining(u64),
    /// It has this ticket.
    Queued(u64),
}

/// The puts for one claim.
struct Attempts {
    claim: Claim,
    position: Position,
    /// Whether it has found the lock held. From then on it waits through outages.
    is_waiting: bool,
    /// The values of the puts that may have taken effect, and when they were sent.
    in_doubt: Vec<(Bytes, Instant)>,
    /// Gets the first ticket.
    ticket_to: Option<oneshot::Sender<u64>>,
}

impl Claim {
    /// Takes the lock. If its caller gives up, it leaves nothing behind.
    pub(super) async fn take(self, position: Position) -> Taken {
        let is_waiting = position != Position::None;
        Attempts { claim: self, position, is_waiting, in_doubt: Vec::new(), ticket_to: None }.take().await
    }

    /// The same for the queue of a semaphore that was found taken. It sends its ticket, if it has to wait.
    pub(super) async fn queue_up(self, ticket_to: oneshot::Sender<u64>) -> Taken {
        let attempts = Attempts {
            claim: self,
            position: Position::None,
            is_waiting: true,
            in_doubt: Vec::new(),
            ticket_to: Some(ticket_to),
        };
        attempts.take().await
    }

    pub(super) fn is_given_up(&self) -> bool {
        self.caller.has_changed().is_err()
    }

    pub(super) async fn given_up(&self) {
        _ = self.caller.clone().changed().await;
    }
}

fn is_outage(error: &ClientError) -> bool {
    matches!(error, ClientError::Unavailable(_) | ClientError::NoNode(_))
}

impl Patience {
    pub(super) fn left(self) -> Duration {
        match self {
            Patience::None => Duration::ZERO,
            Patience::Until(end) => end.saturating_duration_since(Instant::now()),
            Patience::Unlimited => Ttl::MOST,
        }
    }
}

impl Attempts {
    async fn take(mut self) -> Taken {
        let Some(mut keeper) = self.run().await? else { return Ok(None) };
        if self.claim.is_given_up() {
            keeper.delete().await;
            return Ok(None);
        }
        Ok(Some(keeper))
    }

    async fn run(&mut self) -> Taken {
        let (claim, mut retries) = (self.claim.clone(), 0..RETRIES);
        while !claim.is_given_up() {
            let put_waits = self.position != Position::None;
            let is_waiting = self.is_waiting;
            let answer = tokio::select! {
                answer = self.put() => answer,
                () = claim.given_up(), if put_waits => return self.adopt_cancelled().await,
                () = sleep(claim.patience.left() + claim.client.config.timeout), if is_waiting => {
                    Err(ClientError::Unavailable("the wait for the lock is over, and the ring doesn't answer".into()))
                }
            };
            let left = claim.patience.left();
            match answer {
                Ok(Answer::Taken(keeper)) => return Ok(Some(keeper)),
                Ok(Answer::Queued) if !put_waits || !left.is_zero() => {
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
        let (ticket, wants_ticket) = match self.position {
            Position::None => (0, patience != Patience::None),
            Position::Joining(ticket) => (ticket, true),
            Position::Queued(ticket) => (ticket, false),
        };
        let put = PutRequest {
            wait_ms: patience.left().as_micros().div_ceil(1000) as u64,
            ticket,
            wants_ticket,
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
                    (None, Some(_)) if self.position != Position::None => Ok(Answer::Queued),
                    (None, Some(_)) if patience == Patience::None => Ok(Answer::Held),
                    (None, _) => Err(error),
                };
            }
            (Some((_, true)), _) => Err(no_lock(&key)),
            (Some((ticket, false)), _) => {
                self.position = Position::Queued(ticket);
                if let Some(ticket_to) = self.ticket_to.take() {
                    let _has_given_up = ticket_to.send(ticket);
                }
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

    /// Fails if the key is no lock. A node gives no ticket if two clients have used the same.
    async fn held_without_ticket(&self) -> Result<Answer, ClientError> {
        let Claim { client, key, .. } = &self.claim;
        match client.newest(key.clone()).await? {
            Some(found) if found.expires_at_ms.is_none() => Err(no_lock(key)),
            _ => Ok(Answer::Held),
        }
    }

    /// The lock, if the put that was cancelled has got it.
    async fn adopt_cancelled(&self) -> Taken {
        for _ in 0..LAST_READS {
            if let Some(keeper) = self.adopt().await? {
                return Ok(Some(keeper));
            }
        }
        Ok(None)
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
