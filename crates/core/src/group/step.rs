//! The rules for the next state of a group.
//!
//! A shard moves in two steps. The first gives it another *target*, and revokes its claim. The second frees the claim,
//! when its holder has released it or has lost its lease, and grants the shard to the target.

use super::codec::MAX_WORKERS_BYTES;
use super::history::{FORGOTTEN_AFTER, successor};
use super::table::Leases;
use super::timers::Timers;
use super::{Claim, DEFAULT_SHARDS, Ending, Entry, Profile, Renewal, Shard, State, Table, WorkerId};
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use crate::ring::placement::{Seat, place};
use crate::ring::token::{Segment, SegmentCount};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A worker that is connected to this manager.
#[derive(Debug)]
pub(super) struct Connected {
    pub(super) profile: Arc<Profile>,
    /// The number of shards that it asks for.
    pub(super) shards: Option<SegmentCount>,
    pub(super) since: Moment,
    pub(super) last: Renewal,
}

/// The next state, while it is computed.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) table: Table,
    pub(super) leases: Leases,
}

impl Step {
    pub(super) fn after(table: &Table, leases: &Leases, now_ms: u64) -> Self {
        Step {
            table: Table { revision: now_ms.max(table.revision + 1), ..table.clone() },
            leases: Leases { write: leases.write + 1, ..leases.clone() },
        }
    }

    /// Renews the lease of a worker, if it has one and may keep it.
    pub(super) fn renew(&mut self, worker: &Connected) {
        let Some(entry) = self.table.workers.get(&worker.profile.id) else { return };
        if matches!(entry.state, State::Evicted | State::Away) {
            return;
        }
        if worker.last.is_leaving {
            // A late request of the worker may make it join again.
            self.set_aside(worker.profile.id, State::Leaving);
        }
        self.leases.renewed.insert(worker.profile.id, self.leases.write);
    }

    /// Whether this step renews the lease of a worker.
    pub(super) fn renews(&self, id: WorkerId) -> bool {
        self.leases.renewed.get(&id) == Some(&self.leases.write)
    }

    /// Ends the leases, grace times and handovers whose time is over.
    pub(super) fn time_out(&mut self, timers: &Timers, now: Moment) {
        let is_over = |end: Option<Moment>| end.is_some_and(|end| now >= end);
        for id in timers.overdue(&self.table, now).into_iter().filter(|_| !planted(Mutant::HandoverUnlimited))
        {
            self.set_aside(id, State::Evicted);
        }
        let is_due = |entry: &Entry| {
            (is_over(timers.lease_ends(&entry.profile)) && !self.renews(entry.profile.id))
                || (entry.state == State::Evicted && planted(Mutant::EvictedAtOnce))
        };
        let expired: Vec<_> =
            self.table.workers.iter().filter(|(_, it)| is_due(it)).map(|(id, _)| *id).collect();
        expired.into_iter().for_each(|id| self.end_lease(id));
        self.table.workers.retain(|_, entry| !is_over(timers.grace_ends(&entry.profile)));
    }

    fn end_lease(&mut self, id: WorkerId) {
        self.leases.renewed.remove(&id);
        self.set_aside(id, State::Away);
    }

    /// Gives a worker a state after which it has to join again. A drain outlasts that.
    fn set_aside(&mut self, id: WorkerId, state: State) {
        let Some(entry) = self.table.workers.get_mut(&id) else { return };
        if std::mem::replace(&mut entry.state, state) == State::Drained {
            self.table.history.set_drained(id, true);
        }
    }

    /// Gives a worker a lease, if it has none. It has to wait while another worker of its name has one, and then
    /// inherits the targets of that worker.
    pub(super) fn join(&mut self, worker: &Connected, timers: &Timers) -> Result<(), Ending> {
        let Connected { profile, last, .. } = worker;
        if self.leases.renewed.contains_key(&profile.id) || last.is_leaving {
            return Ok(());
        }
        if let Some(has) = self.table.shards().filter(|has| worker.shards.is_some_and(|asked| asked != *has))
        {
            return Err(Ending::OtherShards(has));
        }
        // It would keep the number of shards that it knows, and give keys to the wrong ones.
        if worker.shards.is_none() && (1..=self.table.history.removed).contains(&last.revision) {
            return Err(Ending::Removed);
        }
        let former = self.table.named(&profile.name).cloned();
        if let Some(Entry { profile: other, state }) = &former
            && *state != State::Away
            && !planted(Mutant::NameTakenOver)
        {
            // The last renewals of a killed worker may still arrive, but not for a whole lease.
            let is_alive = timers.renewed(other.id).is_some_and(|at| at >= worker.since + other.lease);
            return if is_alive && *state != State::Leaving { Err(Ending::NameInUse) } else { Ok(()) };
        }
        let others = self.table.workers.values().filter(|entry| entry.profile.name != profile.name);
        if others.map(|entry| entry.profile.bytes()).sum::<usize>() + profile.bytes() > MAX_WORKERS_BYTES {
            return Err(Ending::Full);
        }
        if let Some(former) = former.map(|entry| entry.profile.id) {
            self.leases.renewed.remove(&former);
            self.table.workers.remove(&former);
            let inherited = self.table.targets.iter_mut().filter(|target| **target == Some(former));
            inherited.for_each(|target| *target = Some(profile.id));
        }
        if self.table.claims.is_empty() {
            let shards = worker.shards.map_or(DEFAULT_SHARDS, SegmentCount::get);
            (self.table.targets, self.table.claims) = (vec![None; shards], vec![None; shards]);
        }
        let state =
            if self.table.history.set_drained(profile.id, false) { State::Drained } else { State::Active };
        self.table.workers.insert(profile.id, Entry { profile: profile.clone(), state });
        self.leases.renewed.insert(profile.id, self.leases.write);
        Ok(())
    }

    /// Takes all shards away from a worker, or lets it have shards again. To drain one that is away ends its grace
    /// time.
    pub(super) fn drain(&mut self, name: &str, drains: bool) -> Ending {
        let Some(Entry { profile, state }) = self.table.named(name).cloned() else {
            return Ending::NoSuchWorker;
        };
        let id = profile.id;
        if matches!(state, State::Evicted | State::Away) {
            self.table.history.set_drained(id, drains);
        }
        match (state, drains) {
            (State::Active, true) => self.table.workers.insert(id, Entry { profile, state: State::Drained }),
            (State::Drained, false) => self.table.workers.insert(id, Entry { profile, state: State::Active }),
            (State::Away, true) => self.table.workers.remove(&id),
            _ => None,
        };
        Ending::Done
    }

    /// Chooses the targets. Workers that are awaited keep theirs, and the active ones divide the rest.
    pub(super) fn place(&mut self, before: &Table) {
        let Table { workers, targets, history, .. } = &mut self.table;
        let has_recovered = before.history.failing().next().is_some()
            && history.failing().next().is_none()
            && !planted(Mutant::NotBalancedAfterFailures);
        let all_are_placed = targets.iter().all(|target| target.is_some_and(|id| workers.contains_key(&id)));
        // A part of a balanced table may round differently. So restarts that overlap would move shards.
        let is_partial = workers.values().any(Entry::is_awaited) && all_are_placed;
        if (*workers == before.workers && !has_recovered)
            || (is_partial && weights(workers) == weights(&before.workers))
        {
            return;
        }
        let active: Vec<_> =
            workers.values().filter(|it| it.state == State::Active).map(|it| &it.profile).collect();
        let seats: Vec<_> = active.iter().map(|it| Seat { zone: String::new(), weight: it.weight }).collect();
        let seat = |id: WorkerId| active.binary_search_by_key(&id, |it| it.id).ok().map(|at| at as u16);
        let is_awaited = |id: WorkerId| workers.get(&id).is_some_and(Entry::is_awaited);
        let open: Vec<_> = targets.iter_mut().filter(|target| !target.is_some_and(is_awaited)).collect();
        let old: Vec<Vec<_>> =
            open.iter().map(|target| target.and_then(seat).into_iter().collect()).collect();
        for (target, owners) in open.into_iter().zip(place(&old, &seats, Some(1))) {
            *target = owners.first().map(|at| active[usize::from(*at)].id);
        }
    }

    /// Forgets the failures that are long past.
    pub(super) fn forget_failures(&mut self, timers: &Timers, now: Moment) {
        let Table { workers, history, .. } = &mut self.table;
        history.failures.retain(|shard, it| {
            !workers.is_empty() && timers.since_failure(*shard, it.fence, now) < FORGOTTEN_AFTER
        });
        history.last_error.take_if(|_| history.failures.is_empty());
    }

    /// Counts the failures that workers report, and gives each failing shard its next target.
    pub(super) fn count_failures(&mut self, renewals: &BTreeMap<WorkerId, &Renewal>) {
        let active = self.table.active();
        let has_failed = |(shard, claim): &(Shard, Claim)| {
            renewals.get(&claim.holder).is_some_and(|it| it.returns(*shard, claim.fence))
        };
        for (shard, Claim { holder, fence, .. }) in Vec::from_iter(self.table.held().filter(has_failed)) {
            let Table { workers, targets, history, .. } = &mut self.table;
            let failures = history.failures.entry(shard).or_default();
            if std::mem::replace(&mut failures.fence, fence) == fence {
                continue;
            }
            failures.count = failures.count.saturating_add(1);
            if failures.is_failing() && !planted(Mutant::FailingShardStays) {
                targets[shard.index()] = successor(shard, holder, &active).or(targets[shard.index()]);
            }
            if let Some((entry, error)) = workers.get(&holder).zip(renewals[&holder].error.clone()) {
                history.last_error = Some((entry.profile.name.clone(), error));
            }
        }
    }

    /// The shards that have failed at all workers, and are not granted yet.
    pub(super) fn resting(&self, timers: &Timers, now: Moment) -> BTreeSet<Shard> {
        let workers = self.table.active().len();
        let resting = self.table.history.failures.iter().filter(|(shard, it)| {
            it.rest(workers).is_some_and(|rest| timers.since_failure(**shard, it.fence, now) < rest)
        });
        resting.map(|(shard, _)| *shard).collect()
    }

    /// Frees and grants claims. Returns the shards that change hands, at most `most`, and how many more are ready to.
    ///
    /// Each holder gets an equal part of the limit. Otherwise its handover could time out behind those of others.
    pub(super) fn move_claims(
        &mut self,
        renewals: &BTreeMap<WorkerId, &Renewal>,
        resting: &BTreeSet<Shard>,
        most: usize,
    ) -> (Vec<Shard>, usize) {
        let (mut ready, mut counts) = (Vec::new(), BTreeMap::<_, usize>::new());
        for (shard, claim) in (0..).map(Segment).zip(&self.table.claims) {
            let next = || self.table.active_target(shard).filter(|_| !resting.contains(&shard));
            if claim.map_or_else(|| next().is_some(), |claim| self.is_over(shard, claim, renewals)) {
                let rank = counts.entry(claim.map(|claim| claim.holder)).or_default();
                *rank += usize::from(!planted(Mutant::MovedInOrder));
                ready.push((*rank, shard, next()));
            }
        }
        ready.sort_unstable();
        let waiting = ready.split_off(most.min(ready.len())).len();
        for (_, shard, next) in &ready {
            self.table.claims[shard.index()] =
                next.map(|holder| Claim { holder, fence: self.table.revision, is_revoked: false });
        }
        (ready.into_iter().map(|(_, shard, _)| shard).collect(), waiting)
    }

    /// Whether the holder of a claim has released it, or has no lease.
    fn is_over(&self, shard: Shard, claim: Claim, renewals: &BTreeMap<WorkerId, &Renewal>) -> bool {
        !self.leases.renewed.contains_key(&claim.holder)
            || renewals.get(&claim.holder).is_some_and(|it| it.releases(shard, claim.fence))
            || (claim.is_revoked && planted(Mutant::ReleaseNotAwaited))
    }

    /// Revokes the claims that have to move. A shard doesn't run from then until its next grant, so this stops at most
    /// `most` that could go on running. Later steps revoke the others.
    pub(super) fn revoke_claims(&mut self, renewals: &BTreeMap<WorkerId, &Renewal>, mut most: usize) {
        if planted(Mutant::RevokedAtOnce) {
            most = usize::MAX;
        }
        for (shard, claim) in Vec::from_iter(self.table.held().filter(|(_, claim)| !claim.is_revoked)) {
            let is_returned = renewals.get(&claim.holder).is_some_and(|it| it.returns(shard, claim.fence));
            if !is_returned && self.table.active_target(shard) == Some(claim.holder) {
                continue;
            }
            let state = self.table.workers.get(&claim.holder).map(|entry| entry.state);
            if !is_returned && matches!(state, Some(State::Active | State::Drained)) {
                let Some(rest) = most.checked_sub(1) else { continue };
                most = rest;
            }
            self.table.claims[shard.index()] = Some(Claim { is_revoked: true, ..claim });
        }
    }

    /// Ends the leases of workers that have released everything and don't stay. Forgets those that are not awaited.
    pub(super) fn dismiss(&mut self) {
        let holders: BTreeSet<_> = self.table.claims.iter().flatten().map(|claim| claim.holder).collect();
        let goes = |it: &Entry| {
            matches!(it.state, State::Leaving | State::Evicted) && !holders.contains(&it.profile.id)
        };
        let gone: Vec<_> = self.table.workers.iter().filter(|(_, it)| goes(it)).map(|(id, _)| *id).collect();
        gone.into_iter().for_each(|id| self.end_lease(id));
        self.table.workers.retain(|_, entry| entry.state != State::Away || entry.is_awaited());
    }
}

/// The weights of the workers that have targets, by their names.
fn weights(workers: &BTreeMap<WorkerId, Entry>) -> BTreeMap<&str, u32> {
    let counted = workers.values().filter(|entry| entry.state == State::Active || entry.is_awaited());
    counted.map(|entry| (entry.profile.name.as_str(), entry.profile.weight)).collect()
}
