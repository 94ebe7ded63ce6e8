//! Carries out a client's request as the coordinator of its key.

use crate::core::record::wall::Time;
use crate::core::record::{Record, Version};
use crate::core::request::change::{Change, Edit};
use crate::core::request::machine::{Machine, Outcome, Terms};
use crate::core::request::question::{Answer, Ask};
use crate::core::request::quorum::Consistency;
use crate::core::request::read::Read;
use crate::core::request::update::{Update, Updated};
use crate::core::request::write::Write;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::core::ring::token::{Epoch, Segment};
use crate::store::Store;
use crate::store::counters::Ending;
use crate::store::error::StoreError;
use crate::store::requests::admission::Running;
use crate::store::requests::driver::TICK;
use crate::store::requests::keys::increments::Increment;
use crate::store::requests::keys::key_turns::{Crowded, KeyTurn, Seen};
use crate::store::requests::outcome::{found, unmet};
use crate::store::requests::request::{Operation, Reply, Request};
use crate::store::requests::routing::Attempt;
use crate::wire::trace::Trace;
use bytes::Bytes;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

/// How long the collector tries to unlock a key.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The error of a request for a key for which too many others wait.
pub(super) const CROWDED: &str = "too many requests for this key are waiting; nothing was done";

/// The outcome of a request that this node coordinated.
#[derive(Debug)]
pub(super) struct Coordinated<T> {
    pub(super) outcome: Outcome<T>,
    pub(super) epoch: Epoch,
    /// The version of the record that was written.
    pub(super) version: Version,
    /// The owners that refused the write because they have no space.
    pub(super) full: Vec<NodeId>,
}

impl Coordinated<()> {
    /// The outcome of a write of this version.
    pub(super) fn of_write(write: &Write, version: Version) -> Self {
        let (outcome, full) = (ended(write.outcome()), write.without_space().to_vec());
        Coordinated { outcome, epoch: write.epoch(), version, full }
    }
}

/// What a read has found, and [its time](Store::time_of_read).
pub(super) type Fetched = (Option<Record>, Option<u64>);

impl Coordinated<Fetched> {
    /// The outcome of a read that began at this time.
    pub(super) fn of_read(read: &Read, now_ms: Option<u64>) -> Self {
        let outcome = ended(read.outcome()).map(|record| (record, now_ms));
        Coordinated { outcome, epoch: read.epoch(), version: Version::ABSENT, full: Vec::new() }
    }
}

impl<T> Coordinated<T> {
    fn map<U>(self, to: impl FnOnce(T) -> U) -> Coordinated<U> {
        let Coordinated { outcome, epoch, version, full } = self;
        Coordinated { outcome: outcome.map(to), epoch, version, full }
    }
}

/// The outcome of a machine that has ended.
pub(super) fn ended<T: Clone>(outcome: Option<&Outcome<T>>) -> Outcome<T> {
    outcome.cloned().unwrap_or(Outcome::TimedOut)
}

/// Unlocks a key for reads, and changes nothing.
const UNLOCK: Change = Change { condition: None, edit: Edit::Nothing };

/// The right to work on a key: the turn on that key, and the permit to run. A request that waits for its turn takes no
/// permit, so it doesn't hold up those for other keys.
///
/// Only the coordinator of a request needs a permit. If the node that forwards it needed one too, two nodes that
/// forward to each other could block each other.
struct Turn<'a> {
    key: KeyTurn<'a>,
    _running: Running,
}

/// How a request ended, for its counter.
pub(super) fn ending<T>(request: &Request, ended: &Result<T, StoreError>) -> Ending {
    match ended {
        Ok(_) => Ending::Answered,
        Err(StoreError::NotFound | StoreError::ConditionNotMet(_) | StoreError::Impossible(_)) => {
            Ending::Answered
        }
        Err(StoreError::Internal(_)) if !request.reads() => Ending::Unknown,
        Err(error) if !request.reads() && error.outcome_unknown() => Ending::Unknown,
        Err(_) => Ending::Refused,
    }
}

impl Store {
    /// Counts a request that has ended.
    pub(super) fn count(&self, request: &Request, how: Ending, begun: Instant) {
        self.0.counters.ended(request.kind(), request.consistency, how, begun.elapsed());
    }

    /// Coordinates a request here, if this node owns the key.
    pub(super) async fn coordinate(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Result<Attempt, StoreError> {
        let begun = Instant::now();
        let ended = Trace::follow(request.trace, self.coordinate_if_owner(request, timeout)).await;
        if let Some(trace) = request.trace {
            let (what, took) = (request.kind().name(), begun.elapsed().as_secs_f64() * 1e3);
            match &ended {
                Ok(Attempt::Done(_)) => trace.say(format_args!("the {what} ended well after {took:.1} ms")),
                Ok(Attempt::PassedBack(_)) => {
                    trace.say(format_args!("this node does not coordinate the {what}"))
                }
                Err(why) => trace.say(format_args!("the {what} ended after {took:.1} ms: {why}")),
            }
        }
        if !matches!(ended, Ok(Attempt::PassedBack(_))) {
            self.count(request, ending(request, &ended), begun);
        }
        ended
    }

    async fn coordinate_if_owner(&self, request: &Request, timeout: Duration) -> Result<Attempt, StoreError> {
        let layout = self.layout()?;
        let (key, segment) = (request.key.clone(), layout.segment(&request.key));
        if !layout.may_coordinate(self.location().me(), segment) {
            return Ok(Attempt::PassedBack(layout.epoch));
        }
        let terms = self.terms(request.consistency, request.fallback_to_one, timeout);
        let reply = match &request.operation {
            Operation::Change(change) if request.is_conditional() => {
                // Boxed, to keep the future of the common case small.
                return Box::pin(self.change_conditionally(request, &layout, change, terms)).await;
            }
            Operation::Change(change) => {
                let written = self.write(key, segment, change, terms).await?;
                self.wrote(request, written, segment, terms)?
            }
            Operation::Get | Operation::GetLocal | Operation::GetRecord => {
                let read = self.read(key, segment, terms).await?;
                self.has_read(request, read, segment, terms).await?
            }
        };
        Ok(Attempt::Done(reply))
    }

    /// The reply to a plain write.
    pub(super) fn wrote(
        &self,
        request: &Request,
        written: Coordinated<()>,
        segment: Segment,
        terms: Terms,
    ) -> Result<Reply, StoreError> {
        let (version, epoch) = (written.version, written.epoch);
        let ((), achieved) = self.result_of(written, segment, terms)?;
        Ok(Reply::new(request.kind(), version, achieved, epoch))
    }

    /// The reply to a read.
    pub(super) async fn has_read(
        &self,
        request: &Request,
        read: Coordinated<Fetched>,
        segment: Segment,
        terms: Terms,
    ) -> Result<Reply, StoreError> {
        let epoch = read.epoch;
        let ((record, now_ms), achieved) = self.result_of(read, segment, terms)?;
        let now_ms = self.time_for(now_ms, &record).await?;
        if request.operation == Operation::GetRecord && record.is_some() {
            return Ok(Reply::of_record(Record::as_read(record, now_ms)));
        }
        found(record, request.consistency, achieved, epoch, now_ms)
    }

    /// Carries out a conditional write, an increment or a touch.
    async fn change_conditionally(
        &self,
        request: &Request,
        layout: &Layout,
        change: &Change,
        terms: Terms,
    ) -> Result<Attempt, StoreError> {
        let key = request.key.clone();
        if let Edit::Increment { by, ttl } = change.edit {
            let increment = Increment { by, ttl, epoch: layout.epoch, deadline: terms.deadline };
            return self.add(key, increment).await;
        }
        let (asked, segment) = (self.now(), layout.segment(&key));
        let mut turn = self.turn(&key, terms).await?;
        // Another node may coordinate the key now. Two coordinators would only hinder each other.
        let epoch = self.layout()?.epoch;
        if epoch != layout.epoch {
            return Ok(Attempt::PassedBack(epoch));
        }
        let since = self.now();
        if let Some((why, Seen { record, now_ms, .. })) = turn.key.fails(change, asked) {
            return Err(unmet(why, record.as_ref(), self.time_for(Some(now_ms), &record).await?));
        }
        let updated = self.update(&turn.key, key, segment, change.clone(), terms).await?;
        let epoch = updated.epoch;
        let (Updated { record, made, now_ms }, achieved) = self.result_of(updated, segment, terms)?;
        turn.key.saw(Seen { record: record.clone(), since, now_ms });
        if let Err(why) = made {
            return Err(unmet(why, record.as_ref(), self.time_for(Some(now_ms), &record).await?));
        }
        let version = record.as_ref().map_or(Version::ABSENT, Record::shown_version);
        Ok(Attempt::Done(Reply::new(request.kind(), version, achieved, epoch)))
    }

    /// Reads a key from this node's own replica.
    pub(super) async fn get_local(&self, key: Bytes, timeout: Duration) -> Result<Reply, StoreError> {
        let _admitted = self.0.admission.admit()?;
        let terms = self.terms(Consistency::One, false, timeout);
        let (segment, now_ms) = (self.layout()?.segment(&key), self.time_of_read());
        let (record, epoch) = self.read_local(key, segment, terms).await?;
        let now_ms = self.time_for(now_ms, &record).await?;
        found(record, Consistency::One, Consistency::One, epoch, now_ms)
    }

    /// Writes a key as its coordinator, whatever record it has.
    async fn write(
        &self,
        key: Bytes,
        segment: Segment,
        change: &Change,
        terms: Terms,
    ) -> Result<Coordinated<()>, StoreError> {
        let _turn = self.turn(&key, terms).await?;
        // The expiry is computed once, like the version, so that every copy of the record expires at the same time,
        // even one that is sent again later.
        let time = match change.edit {
            Edit::Put { ttl: Some(_), .. } => self.location().learn_time().await,
            _ => Time::default(),
        };
        let layout = self.may_begin(segment, terms)?;
        let version = self.new_version().await?;
        self.in_time(terms)?;
        let record = change.apply(None, version, time).map_err(|why| unmet(why, None, time.now_ms))?;
        let mut out = Vec::with_capacity(4);
        let liveness = |id| self.location().liveness(id);
        let write = Write::start(self.0.me, layout, segment, record, terms, &liveness, &mut out);
        let write = self.drive(key, write, out, terms.deadline).await;
        Ok(Coordinated::of_write(&write, version))
    }

    /// Waits until no other write of the key runs on this node.
    async fn turn(&self, key: &Bytes, terms: Terms) -> Result<Turn<'_>, StoreError> {
        self.wait_for_turn(terms, self.0.key_turns.write(key)).await
    }

    /// Carries out a conditional write as the coordinator of its key. With [`Edit::Nothing`], it unlocks the key and
    /// returns its record.
    pub(super) async fn update(
        &self,
        _turn: &KeyTurn<'_>,
        key: Bytes,
        segment: Segment,
        change: Change,
        terms: Terms,
    ) -> Result<Coordinated<Updated>, StoreError> {
        let layout = self.may_begin(segment, terms)?;
        let (me, mut out) = (self.location().me(), Vec::with_capacity(4));
        let liveness = |id| self.location().liveness(id);
        let update = Update::start(me, layout, segment, change, terms, &liveness, &mut out);
        let update = self.drive(key, update, out, terms.deadline).await;
        let (outcome, full) = (ended(update.outcome()), update.without_space().to_vec());
        if matches!(outcome, Outcome::Unavailable | Outcome::Locked) {
            self.owned(segment)?;
        }
        Ok(Coordinated { outcome, epoch: update.epoch(), version: Version::ABSENT, full })
    }

    /// Checks that this node may still begin a write that has waited for its turn, and returns the layout.
    fn may_begin(&self, segment: Segment, terms: Terms) -> Result<Arc<Layout>, StoreError> {
        self.in_time(terms)?;
        self.owned(segment)
    }

    /// Checks that the deadline of a write has not passed, for example while the process was suspended. Its client may
    /// have written something else since.
    fn in_time(&self, terms: Terms) -> Result<(), StoreError> {
        if self.now() >= terms.deadline {
            return Err(StoreError::unavailable(
                "the deadline passed before this node could begin the write; nothing was done",
            ));
        }
        Ok(())
    }

    /// Checks that this node may coordinate requests for the segment, and returns the layout.
    fn owned(&self, segment: Segment) -> Result<Arc<Layout>, StoreError> {
        let layout = self.layout()?;
        // The node may have lost the key while the request waited. Its clock may then be behind tombstones that the
        // owners have collected, and its write would be too old.
        if !layout.may_coordinate(self.location().me(), segment) {
            return Err(StoreError::unavailable("this node no longer owns the key; nothing was done"));
        }
        Ok(layout)
    }

    /// Reads as the coordinator of the key.
    async fn read(
        &self,
        key: Bytes,
        segment: Segment,
        terms: Terms,
    ) -> Result<Coordinated<Fetched>, StoreError> {
        let turn = self.wait_for_turn(terms, self.0.key_turns.read(&key)).await?;
        let (layout, now_ms) = (self.layout()?, self.time_of_read());
        let mut out = Vec::with_capacity(4);
        let liveness = |id| self.location().liveness(id);
        let read = Read::start(self.location().me(), layout, segment, terms, self.now(), &liveness, &mut out);
        let read = self.drive(key.clone(), read, out, terms.deadline).await;
        drop(turn);
        if let Some(Outcome::Done(Some(record), Consistency::Quorum | Consistency::All)) = read.outcome()
            && record.expires_at_ms.is_some()
            && now_ms.is_none()
        {
            // This read needs the time after all, and must have it before it asks.
            self.location().learn_time().await;
            if self.location().knows_time() {
                return Box::pin(self.read(key, segment, terms)).await;
            }
        }
        if read.outcome() != Some(&Outcome::Locked) {
            return Ok(Coordinated::of_read(&read, now_ms));
        }
        // A conditional write was given up and left the key locked.
        let turn = self.turn(&key, terms).await?;
        let unlocked = Box::pin(self.update(&turn.key, key.clone(), segment, UNLOCK, terms)).await?;
        if terms.consistency == Consistency::All {
            drop(turn);
            return Box::pin(self.read(key, segment, terms)).await;
        }
        Ok(unlocked.map(|updated| (updated.record, Some(updated.now_ms))))
    }

    /// Reads a key from this node's own replica. Returns the record and the epoch. There is no record if this node does
    /// not own the key.
    async fn read_local(
        &self,
        key: Bytes,
        segment: Segment,
        terms: Terms,
    ) -> Result<(Option<Record>, Epoch), StoreError> {
        let me = self.location().me();
        loop {
            let layout = self.layout()?;
            if layout.slot(me, segment).is_none() {
                return Ok((None, layout.epoch));
            }
            let left = terms.deadline.saturating_sub(self.now());
            match self.ask_replica(me, layout.epoch, key.clone(), Ask::Read, left).await {
                Answer::Record(record) => return Ok((record.and_then(Record::unlocked), layout.epoch)),
                _ if self.now() >= terms.deadline => {
                    return Err(StoreError::unavailable("this node's disk did not answer in time"));
                }
                // The node has just installed a newer layout: try again with it.
                _ => tokio::time::sleep(TICK).await,
            }
        }
    }

    /// Waits for a turn on a key until the request's deadline, and then for the permit to run.
    async fn wait_for_turn<'a>(
        &self,
        terms: Terms,
        turn: impl Future<Output = Result<KeyTurn<'a>, Crowded>>,
    ) -> Result<Turn<'a>, StoreError> {
        let (mut turn, mut waited) = (std::pin::pin!(turn), false);
        let turn = match futures_util::poll!(&mut turn) {
            Poll::Ready(turn) => Ok(turn),
            Poll::Pending => {
                waited = true;
                tokio::time::timeout_at(self.at(terms.deadline), turn).await
            }
        };
        let turn = turn.map_err(|_elapsed| {
            StoreError::unavailable(
                "timed out while waiting for other requests for this key; nothing was done",
            )
        })?;
        let key = turn.map_err(|Crowded| StoreError::unavailable(CROWDED))?;
        let left = terms.deadline.saturating_sub(self.now());
        // The others that wait for the key would wait for each permit, too.
        let _running = if waited { self.0.admission.at_once() } else { self.0.admission.start(left).await? };
        Ok(Turn { key, _running })
    }

    /// Unlocks a key that a conditional write has left locked.
    pub(in crate::store) async fn unlock(&self, key: Bytes) {
        let Ok(layout) = self.layout() else { return };
        let (segment, terms) = (layout.segment(&key), self.terms(Consistency::Quorum, false, UNLOCK_TIMEOUT));
        let unlocked =
            async { self.update(&self.turn(&key, terms).await?.key, key, segment, UNLOCK, terms).await };
        if let Err(error) = unlocked.await {
            tracing::debug!(%error, "a key stays locked");
        }
    }
}
