//! Fetches: how a node gets the records that its copy lacks.
//!
//! Each committed entry is on a majority of its set, in a tail or applied. A fetch carries the asker's commit index, so
//! each owner first applies its tail that far. The newest record among enough answers is then exact. One complete owner
//! is enough by itself. A fetch takes no lock and no sync.
//!
//! Until the layout after a move is Stable, the records from before it may be only in the old set. So a fetch then
//! needs enough answers of both sets, or one complete owner of the new one.
//!
//! An owner that is behind may answer with a value whose tombstone is forgotten before the fetch ends. So a fetch has
//! the [floor](crate::sets::floors) at its beginning. An owner with a higher one doesn't answer, and the fetch begins
//! again when the asker's own rises.
//!
//! An answer may have a damaged value, and any other owner may have the good one. The fetch then waits for all of them,
//! apart from those that are down. A Dual also waits for such an owner if it would take the segment from it.
//!
//! A leader fetches single keys for its requests. A [copy](super::copies) fetches all keys of a partition, page by
//! page. [`Purpose`] has the other kinds.

use super::source;
use crate::log::{CommitProof, Health};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::record::clock::Stamp;
use crate::ring::node::{Generation, Moment, NodeId};
use crate::sets::data::Data;
use crate::sets::outbox::Outbox;
use crate::sets::replica::Replica;
use crate::sets::{
    Body, Config, Coverage, Fetch, FetchId, Fetched, Key, Now, Partition, Placement, Reach, Scope, Set,
    SetId, Store, floors,
};
use bytes::Bytes;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The time between two resends doubles this often. An answer can be large, and each request gets one.
const MAX_BACKOFF_DOUBLINGS: u32 = 3;

/// A copy asks distant owners only after this many resend intervals, unless the others have answered.
const DISTANT_INTERVALS: u32 = 40;

/// The most single keys that a node fetches at a time.
const MAX_KEY_FETCHES: usize = 1_024;

/// The fetches of this node that are in progress.
#[derive(Debug)]
pub(crate) struct Fetches {
    me: NodeId,
    generation: Generation,
    resend_interval: Duration,
    next_number: u64,
    running: BTreeMap<FetchId, Running>,
    /// Those that may be able to end.
    answered: BTreeSet<FetchId>,
    /// The single keys among them.
    keys: BTreeSet<(Partition, Bytes)>,
    /// The nodes that gossip calls down.
    pub(crate) down: BTreeSet<NodeId>,
    /// The mends and the probes that have ended, until the [checks](super::checks) take them.
    pub(crate) checked: Vec<Checked>,
}

/// What a fetch is for. That decides which answers are enough.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// It makes records exact, as of the asker's commit index.
    Exact,
    /// The asker will get the segment, and copies the records as they are.
    Ahead,
    /// It is part of a [recovery](crate::sets::recovery), which needs all owners.
    Recovery,
    /// It asks all owners for a good copy of a damaged value.
    Mend,
    /// It finds out whether enough owners have a segment that the asker has lost.
    Probe,
}

/// A mend or a probe that has ended. Its records are not stored.
#[derive(Debug)]
pub(crate) struct Checked {
    pub(crate) partition: Partition,
    pub(crate) scope: Scope,
    pub(crate) records: Vec<(Bytes, Record)>,
}

#[derive(Debug)]
struct Running {
    purpose: Purpose,
    partition: Partition,
    scope: Scope,
    floor: Stamp,
    /// Whether the asker's own copy is [salvaged](Coverage::Salvaged).
    is_salvaged: bool,
    /// The set that serves the partition, and the one that has served it before, if that is still needed.
    own: Asked,
    old: Option<Asked>,
    records: Vec<(Bytes, Record)>,
    /// The highest stamp of these.
    newest: Stamp,
    resends: u32,
    resend_at: Moment,
    /// Until then, it spares the distant owners. A page would fill a narrow link for seconds.
    spares_until: Moment,
}

/// One set's part in a fetch.
#[derive(Debug)]
struct Asked {
    set: Arc<Set>,
    proof: Option<CommitProof>,
    /// Those of owners that are not complete.
    answers: BTreeMap<NodeId, Reach>,
    complete: Option<(NodeId, Reach)>,
    /// The owners that have answered that they have no copy.
    without_copy: BTreeSet<NodeId>,
    /// Whether an answer has a damaged value.
    has_damage: bool,
    tie_breaker: Option<NodeId>,
}

/// The complete owners that have answered the last fetch of a partition. The next one goes only to these at first.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Sources {
    own: Option<NodeId>,
    old: Option<NodeId>,
}

/// A fetch of a page that has ended. Its records are stored.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) partition: Partition,
    pub(crate) reach: Reach,
    pub(crate) sources: Sources,
}

/// From whom a fetch gets its records.
pub(crate) enum Target<'a> {
    /// From the set of this replica, as of its commit index.
    Own(&'a Replica),
    /// From the owners of this set, as they are.
    Owners(&'a Arc<Set>, Purpose),
}

impl Fetches {
    pub(crate) fn new(config: &Config) -> Self {
        Fetches {
            me: config.me,
            generation: if planted(Mutant::FetchIdsBeginAgain) { 0 } else { config.generation },
            resend_interval: config.resend_interval,
            next_number: 0,
            running: BTreeMap::new(),
            answered: BTreeSet::new(),
            keys: BTreeSet::new(),
            down: BTreeSet::new(),
            checked: Vec::new(),
        }
    }

    /// Begins to fetch a key for a request, unless that is under way, or too many others are.
    pub(crate) fn want_key<S: Store>(
        &mut self,
        replica: &Replica,
        key: &Key,
        data: &Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) {
        let partition = Partition::Segment(key.segment);
        if self.keys.len() < MAX_KEY_FETCHES && self.keys.insert((partition, key.name.clone())) {
            let wanted = (partition, Scope::Key(key.name.clone()));
            self.begin(Target::Own(replica), wanted, Sources::default(), data, outbox, now);
        }
    }

    /// Begins a fetch. If there are any `sources`, it goes only to these at first.
    pub(crate) fn begin<S: Store>(
        &mut self,
        target: Target<'_>,
        (partition, scope): (Partition, Scope),
        sources: Sources,
        data: &Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) {
        let (purpose, own, old, floor) = match target {
            Target::Own(replica) => {
                let own = Asked::new(&replica.set, Some(replica.log.commit_proof()), data.placement());
                (
                    Purpose::Exact,
                    own,
                    old_set(replica, partition, data),
                    replica.committed.floor_clock(partition),
                )
            }
            // A floor can rise in a Dual only by reports from before it, and not at all before a recovery.
            Target::Owners(set, purpose) => {
                (purpose, Asked::new(set, None, data.placement()), None, Stamp::MAX)
            }
        };
        let id = FetchId { generation: self.generation, number: self.next_number };
        self.next_number += 1;
        let resend_at = now.moment + self.resend_interval;
        let intervals = if matches!(scope, Scope::Key(_)) { 0 } else { DISTANT_INTERVALS };
        let running = Running {
            purpose,
            partition,
            scope,
            floor,
            is_salvaged: data.holding(partition).coverage == Coverage::Salvaged,
            own,
            old,
            records: Vec::new(),
            newest: 0,
            resends: 0,
            resend_at,
            spares_until: now.moment + self.resend_interval * intervals,
        };
        running.send(id, sources, outbox, now);
        self.running.insert(id, running);
    }

    /// Whether a fetch with this purpose is running.
    pub(crate) fn has(&self, purpose: Purpose) -> bool {
        self.running.values().any(|running| running.purpose == purpose)
    }

    pub(crate) fn add_no_copy(&mut self, from: NodeId, set: SetId, id: FetchId) {
        if let Some(asked) = self.running.get_mut(&id).and_then(|running| running.asked(from, set))
            && asked.without_copy.insert(from)
        {
            self.answered.insert(id);
        }
    }

    pub(crate) fn add_answer(&mut self, from: NodeId, set: SetId, fetched: Fetched) {
        let Some(running) = self.running.get_mut(&fetched.id) else { return };
        let is_one_enough = matches!(running.purpose, Purpose::Exact | Purpose::Ahead);
        let Some(asked) = running.asked(from, set) else { return };
        if asked.complete.is_some() || asked.answers.contains_key(&from) {
            return;
        }
        asked.has_damage |= source::has_damaged_value(&fetched.records);
        if fetched.is_complete && is_one_enough {
            asked.complete = Some((from, fetched.reach));
        } else {
            asked.answers.insert(from, fetched.reach);
        }
        running.newest =
            fetched.records.iter().map(|(_, record)| record.version.hlc).fold(running.newest, Stamp::max);
        running.records.extend(fetched.records);
        self.answered.insert(fetched.id);
    }

    /// Ends the fetches of the partitions whose holdings have changed. They may have missed what was skipped.
    pub(crate) fn cancel(&mut self, partitions: &BTreeSet<Partition>) {
        self.running.retain(|_, running| !partitions.contains(&running.partition));
        self.keys.retain(|(partition, _)| !partitions.contains(partition));
    }

    /// Ends all fetches. Answers of two layouts must not count together, because an old owner drops its copy.
    pub(crate) fn cancel_all(&mut self) {
        self.running.clear();
        self.keys.clear();
    }

    /// Sends the fetches again that have had too few answers in time.
    pub(crate) fn tick(&mut self, placement: &Placement, outbox: &mut Outbox, now: &Now<'_>) {
        self.running.retain(|id, running| {
            if now.moment < running.resend_at {
                return true;
            }
            // A request that still waits for the key begins another fetch.
            if let Scope::Key(key) = &running.scope
                && running.purpose == Purpose::Exact
                && running.resends == MAX_BACKOFF_DOUBLINGS
            {
                self.keys.remove(&(running.partition, key.clone()));
                return false;
            }
            running.resends = (running.resends + 1).min(MAX_BACKOFF_DOUBLINGS);
            running.resend_at = now.moment + self.resend_interval * (1 << running.resends);
            if running.reach(self.me, &self.down, placement).is_none() {
                running.send(*id, Sources::default(), outbox, now);
            }
            // The floor may have risen, or an owner may be down by now.
            self.answered.insert(*id);
            true
        });
    }

    /// Ends the fetches that have enough answers. Adds the sets that can go on to `active`, and returns the pages that
    /// are done.
    pub(crate) fn advance<S: Store>(
        &mut self,
        replicas: &mut BTreeMap<SetId, Replica>,
        active: &mut BTreeSet<SetId>,
        data: &mut Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) -> Vec<Page> {
        self.note_lost_keys(active, data);
        let mut pages = Vec::new();
        for id in std::mem::take(&mut self.answered) {
            let Entry::Occupied(mut entry) = self.running.entry(id) else { continue };
            let running = entry.get_mut();
            let replica =
                replicas.get_mut(&running.own.set.id()).filter(|_| running.purpose == Purpose::Exact);
            if let Some(replica) = &replica
                && replica.committed.floor_clock(running.partition) > running.floor
                && !planted(Mutant::FetchOutlivesFloor)
            {
                let Running { partition, scope, .. } = entry.remove();
                self.begin(Target::Own(replica), (partition, scope), Sources::default(), data, outbox, now);
                continue;
            }
            let Some(reach) = running.reach(self.me, &self.down, data.placement()) else {
                // The others may have a higher floor, and no leader may be there to bring it.
                if let Some(replica) =
                    replica.filter(|_| running.resends > 0 && !planted(Mutant::StuckFetchWakesNoLeader))
                {
                    active.insert(replica.set.id());
                    replica.wake(now);
                }
                continue;
            };
            if let Some(replica) = replica {
                active.insert(replica.set.id());
                // The engine must never get ahead of the commit index, or a read could show a part of an entry.
                if running.newest > replica.committed.clock && !planted(Mutant::FetchRunsAhead) {
                    self.answered.insert(id);
                    replica.wake(now);
                    continue;
                }
                running.records.retain(|(_, record)| {
                    !floors::is_forgotten(&replica.committed, running.partition, record)
                });
            }
            let running = entry.remove();
            pages.extend(self.end(running, reach, data));
        }
        pages
    }

    /// Finds the keys whose fetches have heard all owners that are up, and have got no good copy.
    fn note_lost_keys<S: Store>(&self, active: &mut BTreeSet<SetId>, data: &mut Data<S>) {
        data.lost_keys.clear();
        for (id, running) in &self.running {
            if let Scope::Key(key) = &running.scope
                && running.is_in_vain(self.me, &self.down, data.placement())
            {
                data.lost_keys.insert(key.clone());
                active.extend(self.answered.contains(id).then(|| running.own.set.id()));
            }
        }
    }

    fn end<S: Store>(&mut self, running: Running, reach: Reach, data: &mut Data<S>) -> Option<Page> {
        let Running { purpose, partition, scope, own, old, mut records, .. } = running;
        if let Purpose::Mend | Purpose::Probe = purpose {
            self.checked.push(Checked { partition, scope, records });
            return None;
        }
        let is_ahead = purpose == Purpose::Ahead;
        // A damaged value behind that would keep the good one from being sent, because both have one fingerprint.
        records.retain(|(key, _)| reach.includes(key) || planted(Mutant::StoredBeyondPage));
        // No other owner need have applied its entry yet. The copy after the move gets the good value.
        records.retain(|(_, record)| !(is_ahead && record.is_lost()) || planted(Mutant::DamagedValueCopied));
        data.store_fetched(partition, records);
        if let Scope::Key(key) = scope {
            self.keys.remove(&(partition, key.clone()));
            data.note_fetched_key(partition, key);
            return None;
        }
        let source = |asked: Asked| asked.complete.map(|(node, _)| node);
        Some(Page { partition, reach, sources: Sources { own: source(own), old: old.and_then(source) } })
    }
}

/// The set that a segment is leaving for that of this replica, with the proof of its release.
fn old_set<S: Store>(replica: &Replica, partition: Partition, data: &Data<S>) -> Option<Asked> {
    let Partition::Segment(segment) = partition else { return None };
    let tenure = replica.committed.tenures.get(&segment)?;
    let current = data.placement().current(segment);
    if tenure.since <= current.since || planted(Mutant::NewSetAlone) {
        return None;
    }
    Some(Asked::new(&current.set, tenure.release.as_deref().cloned(), data.placement()))
}

impl Running {
    /// The set of an owner that has answered.
    fn asked(&mut self, owner: NodeId, set: SetId) -> Option<&mut Asked> {
        let mut asked = std::iter::once(&mut self.own).chain(&mut self.old);
        asked.find(|asked| asked.set.id() == set && asked.set.owner(owner).is_some())
    }

    /// How far the answers are enough, if they are.
    fn reach(&self, me: NodeId, down: &BTreeSet<NodeId>, placement: &Placement) -> Option<Reach> {
        let is_needed =
            |node| node != me && (!down.contains(&node) || self.waits_while_down(node, placement));
        match self.purpose {
            Purpose::Exact | Purpose::Ahead => {}
            Purpose::Recovery if planted(Mutant::RecoveredFromMajority) => {}
            Purpose::Recovery | Purpose::Mend => {
                let reach = self.own.answers.values().min().cloned().unwrap_or(Reach::End);
                return self.own.has_heard_all(is_needed).then_some(reach);
            }
            Purpose::Probe => return self.own.has_overlap().then_some(Reach::End),
        }
        // A salvaged copy may lack any record, so a better one has to be awaited.
        if self.is_salvaged && self.own.complete.is_none() && !self.own.has_heard_others(me, is_needed) {
            return None;
        }
        // The only owner has skipped nothing. Its copy may be lost, but only from before the move.
        let is_only_owner = self.old.is_some() && self.own.set.nodes() == [me];
        let own = if is_only_owner { Reach::End } else { self.own.reach(is_needed)? };
        match &self.old {
            Some(old) if self.own.complete.is_none() => Some(own.min(old.reach(is_needed)?)),
            _ => Some(own),
        }
    }

    /// Whether it is for requests, and all owners that are up have answered without ending it.
    fn is_in_vain(&self, me: NodeId, down: &BTreeSet<NodeId>, placement: &Placement) -> bool {
        let has_heard_all = |asked: &Asked| asked.has_heard_all(|node| !down.contains(&node));
        self.purpose == Purpose::Exact
            && has_heard_all(&self.own)
            && self.old.iter().all(has_heard_all)
            && self.reach(me, down, placement).is_none()
    }

    /// Whether a fetch that needs all owners also waits for this one, which is down.
    fn waits_while_down(&self, node: NodeId, placement: &Placement) -> bool {
        if planted(Mutant::DownOwnerAwaited) {
            return true;
        }
        let Partition::Segment(segment) = self.partition else { return false };
        if self.purpose == Purpose::Recovery {
            return !placement.is_leaving(node);
        }
        placement.layout().givers(segment).any(|giver| giver == node) && !planted(Mutant::DownGiverSkipped)
    }

    fn send(&self, id: FetchId, sources: Sources, outbox: &mut Outbox, now: &Now<'_>) {
        let old = self.old.as_ref().filter(|_| sources.own.is_none());
        for (asked, source) in
            std::iter::once((&self.own, sources.own)).chain(old.map(|old| (old, sources.old)))
        {
            let is_awaited = |node: &NodeId| {
                (now.health)(*node) == Health::Healthy
                    && !asked.answers.contains_key(node)
                    && !asked.without_copy.contains(node)
            };
            let spares = now.moment < self.spares_until
                && source.is_none()
                && asked.set.nodes().iter().any(is_awaited);
            let is_due = |node: &&NodeId| {
                source.is_none_or(|source| source == **node)
                    && asked.complete.is_none()
                    && !asked.answers.contains_key(node)
                    && match (now.health)(**node) {
                        Health::Unreachable => false,
                        Health::Distant => !spares,
                        _ => true,
                    }
            };
            for node in asked.set.nodes().iter().filter(is_due) {
                let fetch = Fetch {
                    id,
                    proof: asked.proof.clone(),
                    partition: self.partition,
                    scope: self.scope.clone(),
                    floor: self.floor,
                };
                outbox.send(*node, &asked.set, Body::Fetch(fetch));
            }
        }
    }
}

impl Asked {
    fn new(set: &Arc<Set>, proof: Option<CommitProof>, placement: &Placement) -> Self {
        Asked {
            set: set.clone(),
            proof,
            answers: BTreeMap::new(),
            complete: None,
            without_copy: BTreeSet::new(),
            has_damage: false,
            tie_breaker: placement.tie_breaker(set).map(|owner| set.nodes()[owner]),
        }
    }

    /// Whether the answers include one owner of each quorum that may have committed an entry.
    fn has_overlap(&self) -> bool {
        // An owner with a damaged value doesn't say that it is complete. If the tie-breaker has lost its copy, no
        // better answer can come.
        let is_lost = |node: &NodeId| self.has_damage && self.without_copy.contains(node);
        let lacks_tie_breaker =
            self.tie_breaker.is_some_and(|node| !self.answers.contains_key(&node) && !is_lost(&node));
        if lacks_tie_breaker && !planted(Mutant::FetchIgnoresTie) {
            return self.answers.len() > self.set.overlap();
        }
        self.answers.len() >= self.set.overlap() - usize::from(planted(Mutant::FetchFromMinority))
    }

    fn has_heard_all(&self, is_needed: impl Fn(NodeId) -> bool) -> bool {
        let has_answered =
            |node: &NodeId| self.answers.contains_key(node) || self.without_copy.contains(node);
        self.set.nodes().iter().all(|node| has_answered(node) || !is_needed(*node))
    }

    /// Whether all needed owners have answered, and at least one beside the asker if there is any.
    fn has_heard_others(&self, me: NodeId, is_needed: impl Fn(NodeId) -> bool) -> bool {
        let has_heard_one = self.answers.keys().chain(&self.without_copy).any(|node| *node != me);
        self.has_heard_all(is_needed) && (has_heard_one || self.set.nodes() == [me])
    }

    fn reach(&self, is_needed: impl Fn(NodeId) -> bool) -> Option<Reach> {
        if let Some((_, reach)) = &self.complete {
            return Some(reach.clone());
        }
        if planted(Mutant::FetchNeedsCompleteOwner) {
            return None;
        }
        if !self.has_overlap() || (self.has_damage && !self.has_heard_all(is_needed)) {
            return None;
        }
        if planted(Mutant::FurthestAnswerCounts) {
            return self.answers.values().max().cloned();
        }
        self.answers.values().min().cloned()
    }
}
