//! All sets of one node, and the order in which a step lets their parts act.

use super::catch_up::copies::Copies;
use super::catch_up::fetches::Fetches;
use super::catch_up::source;
use super::data::Data;
use super::floors::{self, Gc, Purger};
use super::moves::Moves;
use super::outbox::Outbox;
use super::replica::Replica;
use super::serving::deferred::Backlog;
use super::serving::queue::Queue;
use super::space::{self, Reclaim};
use super::{
    Body, Config, Damage, Head, Input, Message, Now, Operation, Outcome, Outputs, Partition, Placement,
    Recovered, Request, Set, SetId, Store,
};
use crate::log::{Log, Route, State, Write};
use crate::mutants::{Mutant, planted};
use crate::replica::engine::{Engine, StorageError};
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Segment;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

/// How often a node forgets which single keys it has fetched. That bounds their memory, and no request takes as long.
const FETCHED_KEYS_TIME: Duration = Duration::from_secs(30);

/// The sets of one node. See the module's documentation.
pub struct Sets<S, T> {
    config: Config,
    data: Data<S>,
    replicas: BTreeMap<SetId, Replica>,
    /// The sets for which something has happened in this step. The others cost nothing.
    active: BTreeSet<SetId>,
    queues: BTreeMap<SetId, Queue<T>>,
    fetches: Fetches,
    fetched_keys_expire_at: Moment,
    copies: Copies,
    moves: Moves,
    gcs: BTreeMap<SetId, Gc>,
    purger: Purger,
    backlog: Backlog<T>,
    reclaim: Reclaim,
    outbox: Outbox,
    results: Vec<(T, Outcome)>,
    newer_layout_at: Option<NodeId>,
}

impl<S: Store, T> Sets<S, T> {
    /// Opens the sets of a node. They send nothing until they are needed. Fails after damage if the node is the only
    /// owner of a segment.
    pub fn open(config: Config, store: S, recovered: Recovered) -> Result<Self, StorageError> {
        let Recovered { placement, mut stored, promises, damage } = recovered;
        let is_only_owner = |segment| {
            [placement.current(segment), placement.home(segment)]
                .iter()
                .any(|assignment| assignment.set.nodes() == [config.me])
        };
        if damage.is_some() && placement.layout().segments.all().any(is_only_owner) {
            return Err(StorageError::corrupt("the store is damaged, and no other node has its keys"));
        }
        for (set, term) in promises {
            let (_, state) =
                stored.logs.entry(set.id()).or_insert_with(|| (set, State::new(Head::default())));
            state.apply(&Write::Promise(term));
        }
        let open = |(id, (set, state))| (id, Replica::open(set, state, &config));
        let mut data = Data::new(config.me, store, placement, stored.holdings);
        let mut sets = Sets {
            config,
            outbox: Outbox::new(config.me, data.placement().epoch()),
            backlog: Backlog::open(config, &mut data)?,
            reclaim: Reclaim::new(config.me, config.resend_interval),
            data,
            replicas: stored.logs.into_iter().map(open).collect(),
            active: BTreeSet::new(),
            queues: BTreeMap::new(),
            fetches: Fetches::new(&config),
            fetched_keys_expire_at: Moment::ZERO,
            copies: Copies::new(&config),
            moves: Moves::new(config.resend_interval),
            gcs: BTreeMap::new(),
            purger: Purger::default(),
            results: Vec::new(),
            newer_layout_at: None,
        };
        // A set of one can't heal its receipts. It has no segments, so it begins again.
        let begins_again =
            |_: &SetId, replica: &mut Replica| damage.is_some() && replica.set.nodes().len() == 1;
        for (id, _) in sets.replicas.extract_if(.., begins_again) {
            sets.data.close(id);
        }
        sets.follow_placement()?;
        if let Some(damage) = damage {
            for replica in sets.replicas.values_mut().filter(|_| damage == Damage::Journal) {
                replica.log.report_loss();
            }
            sets.data.lose(&damage, sets.replicas.keys().copied());
            sets.outbox.request_sync();
        }
        Ok(sets)
    }

    /// Handles a batch of events. The requests for a set share one entry, and all sets share one sync.
    pub fn step(
        &mut self,
        inputs: impl IntoIterator<Item = Input<T>>,
        now: &Now<'_>,
    ) -> Result<Outputs<T>, StorageError> {
        for input in inputs {
            self.handle(input, now)?;
        }
        self.reclaim.advance(self.data.placement(), &mut self.outbox, now);
        loop {
            self.advance(now)?;
            if self.outbox.local.is_empty() && !self.data.has_changed() {
                break;
            }
            while let Some(message) = self.outbox.local.pop_front() {
                self.receive(self.config.me, message, now)?;
            }
        }
        self.backlog.reply(&self.outbox, &mut self.results, now);
        let offers = self.backlog.offers(&mut self.data, now)?;
        self.data.write()?;
        Ok(Outputs {
            results: take(&mut self.results),
            messages: take(&mut self.outbox.messages),
            promises: take(&mut self.outbox.promises),
            sync: self.outbox.take_sync(),
            offers,
            leftovers: take(&mut self.purger.leftovers),
            newer_layout_at: self.newer_layout_at.take(),
        })
    }

    /// The last placement that it has installed.
    pub fn placement(&self) -> &Arc<Placement> {
        self.data.placement()
    }

    /// The node to which this one [redirects](Outcome::Redirect) the writes for one of its sets, if any. The call counts
    /// as a request for the set, so a step has to follow.
    pub fn redirect(&mut self, set: &Arc<Set>, now: &Now<'_>) -> Option<NodeId> {
        self.activate(set);
        let replica = self.replicas.get_mut(&set.id())?;
        let (Route::Follow(next) | Route::Relay(next)) = replica.with_log(now, Log::route) else {
            return None;
        };
        replica.wake(now);
        Some(set.nodes()[next])
    }

    /// Lets the deadlines of some requests pass, so that the next step ends them.
    pub fn expire(&mut self, is_expired: impl Fn(&T) -> bool) {
        for (id, queue) in &mut self.queues {
            if queue.expire(&is_expired) {
                self.active.insert(*id);
            }
        }
    }

    /// Whether this node has copied a segment that it will get, in the present Dual.
    pub fn has_copied_ahead(&self, segment: Segment) -> bool {
        self.copies.has_copied_ahead(segment)
    }

    /// Whether this node has all records of a segment on disk, for the set that its requests go to.
    pub fn is_complete_on_disk(&self, segment: Segment) -> bool {
        let partition = Partition::Segment(segment);
        self.data.serving_set(segment).is_some_and(|set| self.data.is_complete(set.id(), partition))
            && self.copies.is_synced(partition, &self.outbox)
    }

    /// Whether it has deferred writes that no leader has evaluated. It should not leave the ring with these.
    pub fn has_deferred_writes(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// What an operator sees of the sets. It looks at every segment.
    pub fn signals(&self) -> super::Signals {
        super::Signals::of(self.config.me, &self.replicas, &self.data, &self.outbox.meter)
    }

    /// Whether any step may compare or copy a partition, or offer deferred writes.
    pub fn is_catching_up(&self) -> bool {
        !self.copies.is_idle() || self.data.has_changed() || self.has_deferred_writes()
    }

    /// Whether the next tick may remove forgotten records from the engine.
    pub fn is_purging(&self) -> bool {
        !self.purger.is_idle() || self.replicas.values().any(|replica| !replica.unpurged.is_empty())
    }

    fn handle(&mut self, input: Input<T>, now: &Now<'_>) -> Result<(), StorageError> {
        match input {
            Input::Request(caller, request) => self.accept(caller, request, now)?,
            Input::Message(from, message) => self.receive(from, message, now)?,
            Input::Synced(sync) => {
                self.outbox.synced(sync);
                for (id, replica) in &mut self.replicas {
                    if replica.take_synced(&self.outbox) {
                        self.active.insert(*id);
                    }
                }
            }
            Input::Install(placement) => self.install(placement)?,
            Input::Collect { lag } => {
                let begin =
                    |(id, replica): (&SetId, &Replica)| Some((*id, Gc::new(&replica.committed, lag)?));
                self.gcs = self.replicas.iter().filter_map(begin).collect();
                self.active.extend(self.gcs.keys());
                self.reclaim.begin(self.data.placement(), now);
            }
            Input::Settled(key, version) => self.backlog.settle(&key, version, &mut self.data)?,
            Input::Tick => self.tick(now)?,
        }
        Ok(())
    }

    fn accept(&mut self, caller: T, request: Request, now: &Now<'_>) -> Result<(), StorageError> {
        let outcome = if request.epoch > self.outbox.epoch {
            Outcome::Redirect(self.config.me)
        } else if !self.activate(&request.set) {
            request.outcome_without_set()
        } else if matches!(request.operation, Operation::ReadAlone | Operation::Defer(..)) {
            return self.serve_alone(caller, request, now);
        } else {
            let queue = self.queues.entry(request.set.id()).or_insert_with(|| Queue::new(self.config));
            queue.push(caller, request, now);
            return Ok(());
        };
        self.results.push((caller, outcome));
        Ok(())
    }

    /// Serves a request that needs no other owner.
    fn serve_alone(&mut self, caller: T, request: Request, now: &Now<'_>) -> Result<(), StorageError> {
        let Sets { config, replicas, backlog, data, outbox, .. } = self;
        let key = &request.keys[0];
        let outcome = match &request.operation {
            _ if request.is_outdated(data.placement()) => Outcome::Moved,
            _ if now.moment >= request.deadline => Outcome::Late,
            Operation::Defer(edit, _) if !(now.free_space)(config.me).allows(edit, None) => Outcome::NoSpace,
            Operation::Defer(edit, floor) => {
                let version = backlog.defer(key, edit, *floor, replicas, data, now)?;
                backlog.reply_after_sync(caller, version, request.deadline, outbox);
                return Ok(());
            }
            _ => backlog.read(key, replicas, data, now)?,
        };
        self.results.push((caller, outcome));
        Ok(())
    }

    fn tick(&mut self, now: &Now<'_>) -> Result<(), StorageError> {
        for (id, replica) in &mut self.replicas {
            replica.with_log(now, Log::tick);
            if self.copies.unadopted().contains(id) && !planted(Mutant::NewSetSleeps) {
                replica.wake(now);
            }
            for partition in take(&mut replica.unpurged) {
                self.purger.add(*id, partition);
            }
        }
        self.active.extend(self.replicas.keys());
        self.fetches.tick(&mut self.outbox, now);
        if now.moment >= self.fetched_keys_expire_at {
            self.fetched_keys_expire_at = now.moment + FETCHED_KEYS_TIME;
            self.data.forget_fetched_keys();
        }
        self.purger.tick(&self.replicas, &mut self.data, self.config.page_bytes)
    }

    fn receive(
        &mut self,
        from: NodeId,
        Message { epoch, set, body }: Message,
        now: &Now<'_>,
    ) -> Result<(), StorageError> {
        // Its entries may be for slots that this node doesn't know yet. And all answers to a fetch must be of one
        // layout.
        if epoch > self.outbox.epoch && !planted(Mutant::NewerLayoutIgnored) {
            self.newer_layout_at = Some(from);
            return Ok(());
        }
        match body {
            Body::Fetched(fetched) => self.fetches.add_answer(from, set.id(), fetched),
            Body::Released { head, proof } => {
                if self.moves.add_release(&set, head, proof, self.data.placement()) {
                    self.active.extend(self.replicas.keys());
                }
            }
            Body::Tombstones(page) => {
                self.reclaim.add_answer(from, page, &mut self.replicas, &mut self.data)?;
            }
            body if self.activate(&set) => self.receive_as_owner(from, &set, body, now)?,
            _ => {}
        }
        Ok(())
    }

    /// Handles a message for a set that this node is in.
    fn receive_as_owner(
        &mut self,
        from: NodeId,
        set: &Arc<Set>,
        body: Body,
        now: &Now<'_>,
    ) -> Result<(), StorageError> {
        let Sets { config, data, outbox, .. } = self;
        let replica = self.replicas.get_mut(&set.id()).expect("it is open");
        match body {
            Body::Log(message) => {
                if let Some(owner) = set.owner(from) {
                    replica.with_log(now, |log, now| log.step(owner, message, now));
                }
            }
            Body::Fetch(fetch) => {
                let has_reached = fetch.proof.as_ref().is_none_or(|proof| replica.log.learn(proof));
                replica.flush(data, outbox, now);
                let is_own = from == config.me;
                if let Some(fetched) =
                    source::answer(&fetch, replica, has_reached, is_own, data, config.page_bytes)?
                {
                    outbox.send(from, set, Body::Fetched(fetched));
                }
            }
            Body::AwaitRelease => self.moves.add_asker(from, replica, data.placement(), now),
            Body::AskCoverage => floors::report(from, replica, &self.backlog, data, outbox),
            Body::Coverage { clock, segments } => {
                if let Some(gc) = self.gcs.get_mut(&set.id()).filter(|_| set.owner(from).is_some()) {
                    gc.add_report(from, clock, segments);
                }
            }
            Body::AskTombstones { segment, after } => {
                let page = space::tombstones(replica, segment, &after, data, config.page_bytes)?;
                outbox.send(from, set, Body::Tombstones(page));
            }
            Body::Fetched(_) | Body::Released { .. } | Body::Tombstones(_) => {
                unreachable!("answers go to any node")
            }
        }
        Ok(())
    }

    /// Lets each part act on what has happened.
    fn advance(&mut self, now: &Now<'_>) -> Result<(), StorageError> {
        let Sets { config, data, replicas, active, fetches, copies, moves, outbox, .. } = self;
        for id in &*active {
            replicas.get_mut(id).expect("an active set is open").flush(data, outbox, now);
        }
        let changed = data.take_changed();
        if !changed.is_empty() {
            active.extend(self.queues.keys());
            fetches.cancel(&changed);
        }
        for partition in changed {
            copies.changed(partition, data.holding(partition).coverage, outbox);
        }
        let pages = fetches.advance(replicas, active, data, outbox, now);
        copies.advance(pages, replicas, fetches, data, outbox, now)?;

        for id in take(active) {
            let replica = replicas.get_mut(&id).expect("an active set is open");
            moves.lead(replica, data, outbox, now);
            if self.gcs.get_mut(&id).is_some_and(|gc| gc.advance(replica, config, data, outbox, now)) {
                self.gcs.remove(&id);
            }
            if let Some(queue) = self.queues.get_mut(&id) {
                queue.advance(replica, fetches, data, outbox, &mut self.results, now)?;
            }
            replica.flush(data, outbox, now);
            moves.answer(replica, data.placement(), outbox);
        }
        Ok(())
    }

    fn install(&mut self, placement: Arc<Placement>) -> Result<(), StorageError> {
        assert!(placement.epoch() > self.outbox.epoch, "layouts never go back");
        self.outbox.epoch = placement.epoch();
        self.data.install(placement);
        self.fetches.cancel_all();
        self.copies.installed();
        self.moves = Moves::new(self.config.resend_interval);
        self.follow_placement()
    }

    /// Opens the sets that serve segments, closes those that are gone for good, and deletes the unused records.
    fn follow_placement(&mut self) -> Result<(), StorageError> {
        let placement = self.data.placement().clone();
        for (id, _) in self.replicas.extract_if(.., |_, replica| !placement.is_possible(&replica.set)) {
            self.data.close(id);
            self.gcs.remove(&id);
            self.outbox.meter.forget(id);
            if let Some(queue) = self.queues.remove(&id) {
                queue.close(&mut self.results);
            }
        }
        self.active = self.replicas.keys().copied().collect();
        for segment in placement.layout().segments.all() {
            self.activate(&placement.current(segment).set);
            self.activate(&placement.home(segment).set);
        }
        for slot in self.data.unused_slots(self.replicas.keys().copied())? {
            self.data.engine()?.drop_slot(slot)?;
        }
        Ok(())
    }

    /// Marks a set as active, and opens it if that is needed. Returns `false` if this node is not in it, or if it is
    /// gone.
    fn activate(&mut self, set: &Arc<Set>) -> bool {
        if !self.replicas.contains_key(&set.id()) {
            if set.owner(self.config.me).is_none() || !self.data.placement().is_possible(set) {
                return false;
            }
            let replica = Replica::open(set.clone(), State::new(Head::default()), &self.config);
            self.replicas.insert(set.id(), replica);
        }
        self.active.insert(set.id());
        true
    }
}
