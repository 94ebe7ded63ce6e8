//! One group at one node: when to read and write its state, and whom to tell what.
//!
//! A manager has one transaction in progress at a time. It answers a renewal only after a write that began later has
//! succeeded, so each answer rests on the current state. If a write fails, it reads the state and takes the step again.

mod priority;

use super::pace::{Pace, ROUND_TRIPS_OF_STEP, SLOW, Stepped};
use super::step::{Connected, Step};
use super::table::Leases;
use super::timers::Timers;
use super::{
    Assignment, Grant, GroupName, History, Profile, Renewal, Shard, State, Table, Unreadable, WorkerId,
};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::request::change::{Change, Condition, Edit};
use crate::ring::node::Moment;
use crate::ring::token::SegmentCount;
use crate::transaction::Item;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A renewal that changes no claim waits for others until this part of its lease has passed since the last write.
const BATCH: u32 = 25;

/// A manager reads the leases this often in the lease of a worker at another node. It ends such a lease that much late.
const READS_PER_LEASE: u32 = 20;

/// It reads them at least this often, and so notices that it is cut off.
const READ_EVERY: Duration = Duration::from_secs(1);

/// A manager without workers waits this long after another one has changed the table. That one has renewals to store.
const YIELD: Duration = Duration::from_millis(100);

/// A manager is too slow for a worker if a small step takes this part of its lease. Another node may be quicker.
const TOO_SLOW: u32 = 4;

/// The timeout of a transaction, and that of a step that changes the table. With 200 ms between nodes, a small step
/// takes up to 1.6 s, and a slow one a second more.
const TIMEOUT: Duration = Duration::from_secs(2);
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause after a transaction has failed.
const BACKOFF: Duration = Duration::from_millis(100);

/// The number of failures in a row after which clients should try another node.
const STALLED_AFTER: u32 = 2;

/// The number of a client's stream at this manager.
pub type StreamId = u64;

/// What the driver has to do for a manager.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Carry out this transaction within [`Manager::timeout`], and pass its outcome to [`Manager::done`].
    Transact(Vec<(Bytes, Item)>),
    /// Send this to a worker. It replaces any that was not sent yet.
    Assign(StreamId, Assignment),
    /// End a stream. The manager has forgotten it.
    End(StreamId, Ending),
    /// The group has this table now.
    Publish(Arc<Table>),
}

/// Why a stream ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    /// The worker has left, or the operator's wish is stored.
    Done,
    /// The group has this number of shards, and the worker has asked for another one.
    OtherShards(SegmentCount),
    /// Another worker of this name keeps renewing its lease.
    NameInUse,
    /// The table has no room for the worker.
    Full,
    /// The group in which the worker has worked was removed, and it doesn't say how many shards that had.
    Removed,
    /// The group has no worker of the name that the operator gave.
    NoSuchWorker,
}

/// What came of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It has taken effect. Has the version and value of each get and put; `None` for a get that found no value.
    Done(Vec<Option<(Version, Bytes)>>),
    /// Its condition did not hold.
    Conflict,
    /// It has failed otherwise, and may still take effect.
    Failed,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Manager {
    name: GroupName,
    table: Arc<Table>,
    leases: Leases,
    /// The condition that the leases are still these.
    unchanged: Condition,
    timers: Timers,
    /// [`Table::grants`].
    grants: BTreeMap<WorkerId, Vec<Grant>>,
    workers: BTreeMap<StreamId, Stream>,
    /// The names of workers that operators want to drain, or to be active again.
    drains: BTreeMap<StreamId, (String, bool)>,
    /// The streams whose last renewal may need an [acknowledgement](Manager::acknowledge).
    unacknowledged: BTreeSet<StreamId>,
    in_progress: Option<InProgress>,
    /// When the transaction in progress has begun.
    began: Moment,
    /// The keys to read before the next step.
    stale: Option<Read>,
    next_step: Moment,
    next_read: Moment,
    /// No transaction begins before this.
    paused_until: Moment,
    /// Without clients, no step begins before this.
    yields_until: Moment,
    /// See [`Manager::defers_until`]. A renewal doesn't end that wait.
    deferred_until: Moment,
    /// Since when its writes have [only renewed leases](Manager::postpones).
    postpones_since: Option<Moment>,
    last_write: Moment,
    failures: u32,
    pace: Pace,
}

#[derive(Debug)]
struct Stream {
    worker: Connected,
    /// Whether its last renewal waits for a write to begin.
    is_asking: bool,
    /// [`Assignment::answers`] and [`Assignment::is_renewed`] of the last answer.
    answer: Option<(Moment, bool)>,
}

impl Stream {
    /// Whether the worker asks for a lease, or waits for one. One that still works may have stopped asking.
    fn wants_lease(&self) -> bool {
        self.is_asking || (matches!(self.answer, Some((_, false))) && self.worker.last.holding.is_empty())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Read {
    Leases,
    All,
}

#[derive(Debug)]
enum InProgress {
    Read(Read),
    Write(Box<Write>),
}

/// A step, and what to tell the streams once it is stored.
#[derive(Debug)]
struct Write {
    /// `None` if the table stays as it is.
    table: Option<Table>,
    leases: Leases,
    /// The shards that change hands, and the limit for their number.
    moved: Vec<Shard>,
    most: usize,
    /// See [`Manager::postpones`].
    postpones: bool,
    answers: Vec<(StreamId, (Moment, bool))>,
    endings: Vec<(StreamId, Ending)>,
}

impl Manager {
    /// A manager that knows nothing of its group yet.
    pub fn new(name: GroupName) -> Self {
        Manager {
            name,
            table: Arc::default(),
            leases: Leases::default(),
            unchanged: Condition::Absent,
            timers: Timers::default(),
            grants: BTreeMap::new(),
            workers: BTreeMap::new(),
            drains: BTreeMap::new(),
            unacknowledged: BTreeSet::new(),
            in_progress: None,
            began: Moment::ZERO,
            stale: Some(Read::All),
            next_step: Moment::ZERO,
            next_read: Moment::ZERO,
            paused_until: Moment::ZERO,
            yields_until: Moment::ZERO,
            deferred_until: Moment::ZERO,
            postpones_since: None,
            last_write: Moment::ZERO,
            failures: 0,
            pace: Pace::default(),
        }
    }

    /// A [checked](Profile::check) worker has opened a stream with this renewal.
    pub fn connect(
        &mut self,
        stream: StreamId,
        (profile, shards): (Arc<Profile>, Option<SegmentCount>),
        first: Renewal,
        now: Moment,
    ) {
        let worker = Connected { profile, shards, since: now, last: first };
        self.workers.insert(stream, Stream { worker, is_asking: true, answer: None });
        self.unacknowledged.insert(stream);
        self.next_step = now;
    }

    /// A worker has sent another renewal.
    pub fn renew(&mut self, stream: StreamId, renewal: Renewal, now: Moment) {
        let Some(Stream { worker, is_asking, .. }) = self.workers.get_mut(&stream) else { return };
        let mut grants = self.grants.get(&worker.profile.id).into_iter().flatten();
        let is_urgent = renewal.is_leaving || grants.any(|grant| renewal.releases(grant.shard, grant.fence));
        let due = if is_urgent { now } else { self.last_write + worker.profile.lease / BATCH };
        self.next_step = self.next_step.min(due.max(self.deferred_until));
        (worker.last, *is_asking) = (renewal, true);
        if needs_acknowledgement(&self.pace, &worker.profile) {
            self.unacknowledged.insert(stream);
        }
    }

    /// An operator wants a worker to give all its shards away, or to take shards again. The stream ends with the
    /// result.
    pub fn drain(&mut self, stream: StreamId, worker: String, drains: bool) {
        self.drains.insert(stream, (worker, drains));
        self.next_step = Moment::ZERO;
    }

    /// A stream has broken. Its worker keeps its lease, and may go on at any node.
    pub fn disconnect(&mut self, stream: StreamId) {
        self.workers.remove(&stream);
        self.drains.remove(&stream);
        self.unacknowledged.remove(&stream);
    }

    /// Another node may have changed the table. Without this hint, the manager notices that within a second.
    pub fn look_again(&mut self) {
        self.stale = self.stale.max(Some(Read::Leases));
    }

    /// When the next step is due. If an input of a stream leaves this as it is, [`Manager::advance`] need not be
    /// called, unless the manager [has something to acknowledge](Manager::has_unacknowledged).
    pub fn next_step(&self) -> Moment {
        self.next_step
    }

    /// Whether a worker may have to hear that its renewal has arrived.
    pub fn has_unacknowledged(&self) -> bool {
        !self.unacknowledged.is_empty()
    }

    /// The timeout of the transaction in progress.
    pub fn timeout(&self) -> Duration {
        match &self.in_progress {
            Some(InProgress::Write(write)) if write.table.is_some() => STEP_TIMEOUT,
            _ => TIMEOUT,
        }
    }

    /// Whether this node can't read or write the group now.
    pub fn has_stalled(&self) -> bool {
        self.failures >= STALLED_AFTER
    }

    /// How long the manager should go on after its last client. Then it has removed the workers that were dead.
    pub fn lingers(&self) -> Duration {
        let times = self.table.workers.values().map(|entry| 2 * entry.profile.lease + entry.profile.grace);
        times.max().unwrap_or_default() + 2 * READ_EVERY
    }

    /// Begins the transaction that is due. To be called after anything has happened, and at the returned moment.
    /// `now_ms` is the ring's time.
    pub fn advance(&mut self, now: Moment, now_ms: u64, out: &mut Vec<Action>) -> Option<Moment> {
        self.acknowledge(out);
        if self.in_progress.is_some() {
            return None;
        }
        if now < self.paused_until {
            return Some(self.paused_until);
        }
        if self.workers.is_empty() && self.drains.is_empty() {
            self.next_step = self.next_step.max(self.yields_until);
        }
        if now >= self.next_step {
            self.deferred_until = self.defers_until(now).unwrap_or_default();
            self.next_step = now.max(self.deferred_until);
        }
        self.began = now;
        if self.stale.is_none() && now >= self.next_step {
            self.step(now, now_ms, out);
        }
        if self.in_progress.is_none()
            && let Some(read) = self.stale.take().or((now >= self.next_read).then_some(Read::Leases))
        {
            let keys = if read == Read::All { self.name.state().into() } else { vec![self.name.leases()] };
            out.push(Action::Transact(keys.into_iter().map(|key| (key, Item::Get)).collect()));
            self.in_progress = Some(InProgress::Read(read));
        }
        self.in_progress.is_none().then(|| self.next_step.min(self.next_read))
    }

    /// The transaction has ended.
    pub fn done(&mut self, outcome: Outcome, now: Moment, out: &mut Vec<Action>) -> Result<(), Unreadable> {
        let Some(in_progress) = self.in_progress.take() else { return Ok(()) };
        self.measure(&in_progress, &outcome, now);
        if outcome == Outcome::Failed {
            (self.failures, self.paused_until) = (self.failures + 1, now + BACKOFF);
        }
        match (in_progress, outcome) {
            (InProgress::Read(read), Outcome::Done(found)) => self.read(read, &found, now, out)?,
            (InProgress::Read(read), _) => self.stale = self.stale.max(Some(read)),
            (InProgress::Write(write), Outcome::Done(written)) => {
                self.unchanged = unchanged(written.first());
                self.written(*write, now, out);
            }
            (InProgress::Write(write), _) => {
                self.set_asking(&write, true);
                self.unacknowledged.extend(write.answers.iter().map(|(stream, _)| *stream));
                // On a slow ring, a second read would let the other manager win again.
                self.stale = self.stale.max(Some(if self.is_slow() { Read::All } else { Read::Leases }));
            }
        }
        Ok(())
    }

    /// Learns from the time that a transaction has taken. A conflict has mostly waited for another manager.
    fn measure(&mut self, transaction: &InProgress, outcome: &Outcome, now: Moment) {
        let (took, is_stored) = (now.saturating_sub(self.began), matches!(outcome, Outcome::Done(_)));
        let round_trips = match transaction {
            InProgress::Read(Read::Leases) => 1,
            InProgress::Write(write) if write.table.is_some() => ROUND_TRIPS_OF_STEP,
            InProgress::Read(Read::All) | InProgress::Write(_) => 2,
        };
        if is_stored {
            self.pace.measured(took, round_trips, now);
        }
        if let InProgress::Write(write) = transaction
            && let Some(table) = write.table.as_ref().filter(|_| *outcome != Outcome::Conflict)
        {
            let step = Stepped { moved: write.moved.len(), most: write.most, took, is_stored };
            self.pace.stepped(step, table.shortest_lease(), now);
        }
    }

    /// On a slow ring, sends each worker that has asked its last answer again, and once more after each conflict. The
    /// worker then waits longer for the new one. At another node it would wait as long, and the steps of the two
    /// managers would conflict.
    fn acknowledge(&mut self, out: &mut Vec<Action>) {
        if self.unacknowledged.is_empty() || self.table.shards().is_none() {
            return;
        }
        for id in self.unacknowledged.iter().copied() {
            let Some(Stream { worker: Connected { profile, .. }, answer, .. }) = self.workers.get(&id) else {
                continue;
            };
            // A worker without a lease may yet be refused, so it must not adopt the number of shards.
            let has_lease = self.leases.renewed.contains_key(&profile.id);
            if has_lease && self.failures == 0 && needs_acknowledgement(&self.pace, profile) {
                out.extend(self.assignment_with(id, answer.unwrap_or_default()));
            }
        }
        self.unacknowledged.clear();
    }

    /// Computes the next state, and writes it unless nothing would change and no client waits for an answer.
    fn step(&mut self, now: Moment, now_ms: u64, out: &mut Vec<Action>) {
        let mut step = Step::after(&self.table, &self.leases, now_ms);
        self.workers.values().filter(|it| it.is_asking).for_each(|it| step.renew(&it.worker));
        // A worker that joins now may have the shortest lease.
        let lease = self
            .workers
            .values()
            .map(|it| it.worker.profile.lease)
            .fold(self.table.shortest_lease(), Ord::min);
        let (postpones, most) = (self.postpones(&step, now), self.pace.most_moved(lease));
        let (moved, mut endings) = if postpones {
            // A worker that has begun to leave is no target any more.
            step.place(&self.table);
            (Vec::new(), Vec::new())
        } else {
            self.change_table(&mut step, most, now)
        };

        let mut answers = Vec::new();
        for (id, Stream { worker: Connected { profile, last, .. }, is_asking, .. }) in &self.workers {
            if last.is_leaving && !step.leases.renewed.contains_key(&profile.id) {
                endings.push((*id, Ending::Done));
            } else if step.renews(profile.id) || *is_asking && !postpones {
                answers.push((*id, (last.sent, step.renews(profile.id))));
            }
        }
        let Step { table, mut leases } = step;
        let is_changed = table.workers != self.table.workers
            || table.claims != self.table.claims
            || table.history != self.table.history;
        if !is_changed && answers.is_empty() && endings.is_empty() {
            (self.next_step, self.failures) = (self.first_lease_ends(), 0);
            return;
        }
        let table = is_changed.then_some(table);
        leases.revision = table.as_ref().map_or(leases.revision, |table| table.revision);
        let write = Box::new(Write { table, leases, moved, most, postpones, answers, endings });
        out.push(Action::Transact(self.items(&write)));
        self.set_asking(&write, false);
        (self.in_progress, self.next_step) = (Some(InProgress::Write(write)), Moment::MAX);
    }

    /// All of a step but the renewals. Returns the shards that change hands, at most `most`, and the streams that end.
    fn change_table(
        &self,
        step: &mut Step,
        most: usize,
        now: Moment,
    ) -> (Vec<Shard>, Vec<(StreamId, Ending)>) {
        step.time_out(&self.timers, now);
        let mut endings: Vec<_> =
            self.drains.iter().map(|(stream, (name, drains))| (*stream, step.drain(name, *drains))).collect();
        for (id, stream) in self.workers.iter().filter(|(_, it)| it.wants_lease()) {
            endings.extend(step.join(&stream.worker, &self.timers).err().map(|refusal| (*id, refusal)));
        }
        step.forget_failures(&self.timers, now);
        step.place(&self.table);
        let renewals = self.workers.values().map(|it| (it.worker.profile.id, &it.worker.last)).collect();
        step.count_failures(&renewals);
        let (moved, waiting) = step.move_claims(&renewals, &step.resting(&self.timers, now), most);
        step.revoke_claims(&renewals, most.saturating_sub(waiting));
        step.dismiss();
        (moved, endings)
    }

    fn set_asking(&mut self, write: &Write, is_asking: bool) {
        for (stream, _) in &write.answers {
            self.workers.entry(*stream).and_modify(|stream| stream.is_asking = is_asking);
        }
    }

    /// When the first lease ends. The other timers need not be exact. A step after each read is enough for them.
    fn first_lease_ends(&self) -> Moment {
        let ends = self.table.workers.values().filter_map(|entry| self.timers.lease_ends(&entry.profile));
        ends.min().unwrap_or(Moment::MAX)
    }

    fn items(&self, Write { table, leases, moved, .. }: &Write) -> Vec<(Bytes, Item)> {
        let mut items = vec![(self.name.leases(), put(leases.encode()))];
        if !planted(Mutant::StepUnconditional) {
            items.insert(0, (self.name.leases(), Item::Require(self.unchanged)));
        }
        if let Some(table) = table {
            items.push((self.name.table(), put(table.encode())));
            if table.history != self.table.history {
                items.push((self.name.history(), put(table.history.encode())));
            }
            for shard in moved {
                let fence = table.claims[shard.index()].map(|claim| claim.fence.to_string());
                if fence.is_some() || !planted(Mutant::FreedClaimKept) {
                    items.push((self.name.claim(*shard), put(fence.unwrap_or_default().into())));
                }
            }
        }
        items
    }

    fn read(
        &mut self,
        read: Read,
        found: &[Option<(Version, Bytes)>],
        now: Moment,
        out: &mut Vec<Action>,
    ) -> Result<(), Unreadable> {
        let value = |at: usize| found.get(at).and_then(Option::as_ref).map(|(_, value)| &value[..]);
        let leases = value(0).map(Leases::decode).transpose()?.unwrap_or_default();
        let table = match read {
            Read::All => Some(match value(1) {
                Some(table) => Table::with_history(table, value(2))?,
                None => Table {
                    revision: leases.revision,
                    history: History::decode(value(2))?,
                    ..Table::default()
                },
            }),
            Read::Leases if leases.revision == self.table.revision => None,
            Read::Leases => {
                self.stale = Some(Read::All);
                return Ok(());
            }
        };
        self.unchanged = unchanged(found.first());
        if table.is_some() {
            self.yields_until = now + YIELD;
        }
        self.stored(table, leases, now, out);
        self.next_step = now;
        // While it leaves the steps to others, only its reads can show that it works again.
        if self.workers.is_empty() && self.defers_until(now).is_some_and(|until| now < until) {
            self.failures = 0;
        }
        Ok(())
    }

    fn written(&mut self, write: Write, now: Moment, out: &mut Vec<Action>) {
        for (stream, ending) in write.endings {
            if self.workers.contains_key(&stream) || self.drains.contains_key(&stream) {
                self.disconnect(stream);
                out.push(Action::End(stream, ending));
            }
        }
        // The answers replace what `stored` would tell these workers.
        for (stream, _) in &write.answers {
            self.workers.entry(*stream).and_modify(|stream| stream.answer = None);
        }
        self.postpones_since = write.postpones.then(|| self.postpones_since.unwrap_or(now));
        // After a change, more claims may have to move.
        let has_more = write.table.is_some() || write.postpones;
        self.stored(write.table, write.leases, now, out);
        for (id, answer) in write.answers {
            self.workers.entry(id).and_modify(|stream| stream.answer = Some(answer));
            out.extend(self.assignment(id));
        }
        self.next_step = self.next_step.min(if has_more { now } else { self.first_lease_ends() });
        (self.last_write, self.failures) = (now, 0);
        // A hint from before now is most likely about an own step, so the next step need not wait for a read.
        if self.stale.take().is_some() {
            self.next_read = now;
        }
        // Other managers have to read before they write. Without a pause here, they would always be too late.
        if let Some(lease) = self.shortest_lease_elsewhere() {
            self.paused_until = now + (now - self.began).min(lease / SLOW);
        }
    }

    /// The workers that have a lease, and are not connected here.
    fn workers_elsewhere(&self) -> impl Iterator<Item = &Profile> {
        let here = BTreeSet::from_iter(self.workers.values().map(|stream| stream.worker.profile.id));
        let with_lease = self.table.workers.values().filter(|entry| entry.state != State::Away);
        with_lease.map(|entry| &*entry.profile).filter(move |worker| !here.contains(&worker.id))
    }

    fn shortest_lease_elsewhere(&self) -> Option<Duration> {
        self.workers_elsewhere().map(|worker| worker.lease).min()
    }

    /// This state is stored. Tells the workers whose claims it changes.
    fn stored(&mut self, table: Option<Table>, leases: Leases, now: Moment, out: &mut Vec<Action>) {
        if let Some(table) = table {
            let before = std::mem::replace(&mut self.grants, table.grants());
            self.table = Arc::new(table);
            let is_changed = |id: &WorkerId| before.get(id) != self.grants.get(id);
            let concerned = self.workers.iter().filter(|(_, stream)| is_changed(&stream.worker.profile.id));
            out.extend(concerned.filter_map(|(stream, _)| self.assignment(*stream)));
            out.push(Action::Publish(self.table.clone()));
        }
        self.timers.see(&self.table, &leases, now);
        self.leases = leases;
        let often = self.shortest_lease_elsewhere().map(|lease| lease / READS_PER_LEASE);
        self.next_read = now + often.unwrap_or(READ_EVERY).min(READ_EVERY);
    }

    /// The assignment for a stream; `None` before its first answer, and while the group has no shards.
    fn assignment(&self, id: StreamId) -> Option<Action> {
        self.assignment_with(id, self.workers.get(&id)?.answer?)
    }

    fn assignment_with(&self, id: StreamId, (answers, is_renewed): (Moment, bool)) -> Option<Action> {
        let (stream, shards) = (self.workers.get(&id)?, self.table.shards()?);
        let grants = self.grants.get(&stream.worker.profile.id).cloned().unwrap_or_default();
        Some(Action::Assign(
            id,
            Assignment { answers, is_renewed, revision: self.table.revision, shards, grants },
        ))
    }
}

/// Whether the ring is so slow that a worker may give up on its node, but not too slow for its lease.
fn needs_acknowledgement(pace: &Pace, worker: &Profile) -> bool {
    let too_slow =
        if planted(Mutant::AcknowledgedAtAnyPace) { Duration::MAX } else { worker.lease / TOO_SLOW };
    (worker.lease / SLOW..too_slow).contains(&pace.step_time()) && !planted(Mutant::RenewalNotAcknowledged)
}

/// The item that stores a value.
pub(super) fn put(value: Bytes) -> Item {
    Item::Change(Change {
        condition: None,
        edit: Edit::Put { value, content_type: String::new(), ttl: None },
    })
}

/// The condition that a key is still as a transaction has found or left it.
pub(super) fn unchanged(result: Option<&Option<(Version, Bytes)>>) -> Condition {
    result.and_then(Option::as_ref).map_or(Condition::Absent, |(version, _)| Condition::Version(*version))
}

#[cfg(any(test, feature = "testing"))]
impl Manager {
    /// Returns the first invariant that doesn't hold. It looks at all shards, so servers don't call it.
    pub fn check(&self) -> Result<(), &'static str> {
        use crate::testing::ensure;
        let Table { revision, workers, targets, claims, .. } = &*self.table;
        ensure(targets.len() == claims.len(), "each shard has a place for its target and for its claim")?;
        ensure(targets.iter().flatten().all(|id| workers.contains_key(id)), "a target is a worker")?;
        ensure(claims.iter().flatten().all(|claim| claim.fence <= *revision), "a token is a past revision")?;
        ensure(self.grants == self.table.grants(), "the grants are those of the table")
    }
}
