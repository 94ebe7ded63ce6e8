//! All sets of one node, and the order in which a step lets their parts act.

use super::budget::{self, Tails};
use super::catch_up::checks::Checks;
use super::catch_up::copies::Copies;
use super::catch_up::fetches::Fetches;
use super::catch_up::source;
use super::data::Data;
use super::floors::{self, Gc, Purger};
use super::leaders::{self, Balancer};
use super::moves::{self, Moves};
use super::outbox::Outbox;
use super::recovery::{self, Recoveries};
use super::replica::Replica;
use super::serving::deferred::Backlog;
use super::serving::queue::Queue;
use super::space::{self, Reclaim};
use super::{
    Body, Config, Coverage, Damage, Head, Input, Message, Now, Operation, Outcome, Outputs, Partition,
    Placement, Recovered, Request, Set, SetId, Store,
};
use crate::log::{Log, Route, State, Write};
use crate::mutants::{Mutant, planted};
use crate::replica::engine::StorageError;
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
    checks: Checks,
    moves: Moves,
    recoveries: Recoveries,
    balancer: Balancer,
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
        let open = |(id, (set, state))| (id, Replica::open(set, state, &config, &placement));
        let mut data = Data::new(config.me, store, placement.clone(), stored.holdings);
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
            checks: Checks::default(),
            moves: Moves::new(config.resend_interval),
            recoveries: Recoveries::new(&config),
            balancer: Balancer::new(&config),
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
        sets.data.drop_receipts_without(sets.replicas.keys().copied())?;
        sets.follow_placement()?;
        for (id, replica) in &mut sets.replicas {
            // This repeats at each start until the receipts are copied. The new term is on disk by then.
            if sets.data.holding(Partition::Receipts(*id)).coverage == Coverage::Salvaged {
                replica.log.accept_loss();
            }
        }
        if let Some(damage) = damage {
            for replica in sets.replicas.values_mut().filter(|_| damage == Damage::Journal) {
                replica.log.report_loss();
            }
            sets.data.lose(&damage, sets.replicas.keys().copied());
            for replica in sets.replicas.values_mut() {
                moves::update_tie(replica, &sets.data);
            }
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
        budget::limit_buffers(&mut self.replicas, self.config.max_buffer_bytes);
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

    /// The node to which this one [redirects](Outcome::Redirect) the writes for one of its sets, if any. The call
    /// counts as a request for the set, so a step has to follow.
    pub fn redirect(&mut self, set: &Arc<Set>, now: &Now<'_>) -> Option<NodeId> {
        self.activate(set);
        let replica = self.replicas.get_mut(&set.id())?;
        let (Route::Follow(next) | Route::Relay(next)) = replica.with_log(now, Log::route) else {
            return None;
        };
        replica.wake(now);
        Some(set.nodes()[next])
    }

    /// Whether this node leads a set, as far as it knows.
    pub fn leads(&self, set: &Set) -> bool {
        self.replicas.get(&set.id()).is_some_and(|replica| replica.log.is_serving())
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

    /// Whether it has no [check](Input::Check) left in the present layout, and the good copies are on disk.
    pub fn has_checked(&self) -> bool {
        self.checks.has_checked(&self.outbox)
            || self.placement().layout().checks(self.config.me).next().is_none()
    }

    /// Whether this node is full, and has found that enough other owners have each segment that it has lost. It then
    /// needs the space of its damaged files more than their records.
    pub fn may_delete_damaged_files(&self) -> bool {
        self.checks.has_probed_all()
    }

    /// Whether a set that it leads is about to get another leader. That takes at most one resend interval.
    pub fn is_handing_over(&self) -> bool {
        self.replicas.values().any(|replica| replica.log.is_handing_over())
    }

    /// Whether it has yet to delete segments that it has given up, or the receipts of sets that are gone. Each tick
    /// deletes some.
    pub fn has_unused_slots(&self) -> bool {
        self.data.has_unused()
    }

    /// Whether it keeps segments that it has given up, until its layout is [agreed](Input::Agreed).
    pub fn awaits_agreement(&self) -> bool {
        self.data.has_given_up()
    }

    /// The size of the tails of all its logs, and that of their buffers.
    pub fn log_bytes(&self) -> (usize, usize) {
        let logs = self.replicas.values().map(|replica| &replica.log);
        (logs.clone().map(Log::tail_bytes).sum(), logs.map(Log::buffer_bytes).sum())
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
            Input::Install(placement) => self.install(placement, now)?,
            Input::Collect { lag } => {
                let begin =
                    |(id, replica): (&SetId, &Replica)| Some((*id, Gc::new(&replica.committed, lag)?));
                self.gcs = self.replicas.iter().filter_map(begin).collect();
                self.active.extend(self.gcs.keys());
                self.reclaim.begin(self.data.placement(), now);
            }
            Input::Settled(key, version) => self.backlog.settle(&key, version, &mut self.data)?,
            Input::Check(epoch) if epoch == self.outbox.epoch => {
                self.checks.begin(self.config.me, &mut self.data)?
            }
            Input::Agreed(epoch) if epoch == self.outbox.epoch => self.data.agreed(),
            Input::Check(_) | Input::Agreed(_) => {}
            Input::Down(nodes) => self.fetches.down = nodes,
            Input::Stop => {
                self.balancer.stop(&mut self.replicas, now);
                self.active.extend(self.replicas.keys());
            }
            Input::Tick => self.tick(now)?,
        }
        Ok(())
    }

    fn accept(&mut self, caller: T, request: Request, now: &Now<'_>) -> Result<(), StorageError> {
        let outcome = if request.epoch > self.outbox.epoch {
            Outcome::Redirect(self.config.me)
        } else if !self.activate(&request.set) {
            request.outcome_without_set()
        } else if matches!(request.operation, Operation::ReadAlone | Operation::Defer(_)) {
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
            Operation::Defer(edit) if !(now.free_space)(config.me).allows(edit, None) => Outcome::NoSpace,
            Operation::Defer(edit) => {
                let version = backlog.defer(key, edit, replicas, data, now)?;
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
            moves::update_tie(replica, &self.data);
            replica.with_log(now, Log::tick);
            if self.copies.unadopted().contains(id) && !planted(Mutant::NewSetSleeps) {
                replica.wake(now);
            }
            for partition in take(&mut replica.unpurged) {
                self.purger.add(*id, partition);
            }
        }
        self.active.extend(self.replicas.keys());
        self.fetches.tick(self.data.placement(), &mut self.outbox, now);
        self.checks.tick(self.config.me, &mut self.fetches, &self.data, &mut self.outbox, now);
        self.recoveries.close_former_logs(&mut self.data);
        self.balancer.tick(&self.replicas, &self.data, &mut self.outbox, now);
        if now.moment >= self.fetched_keys_expire_at {
            self.fetched_keys_expire_at = now.moment + FETCHED_KEYS_TIME;
            self.data.forget_fetched_keys();
        }
        self.data.drop_unused(self.config.page_bytes)?;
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
            Body::NoCopy(id) => self.fetches.add_no_copy(from, set.id(), id),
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
                if let Some(answer) =
                    source::answer(&fetch, from, replica, has_reached, data, config.page_bytes)?
                {
                    outbox.send(from, set, answer);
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
            Body::AskLead => leaders::hand_over(from, replica, data.placement(), now),
            Body::Recover(step) => {
                self.recoveries.take_step(from, set, step, &mut self.copies, data, outbox)?
            }
            Body::Recovered(step) => self.recoveries.add_answer(from, set, step),
            Body::Fetched(_) | Body::NoCopy(_) | Body::Released { .. } | Body::Tombstones(_) => {
                unreachable!("answers go to any node")
            }
            Body::AskTime(_) | Body::Time(_) => unreachable!("these are for the executor"),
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
        self.checks.advance(fetches, data, outbox)?;

        let mut tails = Tails::of(replicas, config.max_tail_bytes);
        for id in take(active) {
            let replica = replicas.get_mut(&id).expect("an active set is open");
            tails.lend(replica);
            self.recoveries.lead(replica, &fetches.down, data, outbox, now);
            self.recoveries.adopt_after_damage(replica, data, outbox, now);
            moves.lead(replica, data, outbox, now);
            if self.gcs.get_mut(&id).is_some_and(|gc| gc.advance(replica, config, data, outbox, now)) {
                self.gcs.remove(&id);
            }
            if let Some(queue) = self.queues.get_mut(&id) {
                queue.advance(replica, fetches, data, outbox, &mut self.results, now)?;
            }
            if replica.log.is_handing_over() {
                replica.with_log(now, Log::finish_handover);
            }
            replica.flush(data, outbox, now);
            tails.count(replica);
            moves.answer(replica, data.placement(), outbox);
        }
        Ok(())
    }

    fn install(&mut self, placement: Arc<Placement>, now: &Now<'_>) -> Result<(), StorageError> {
        assert!(placement.epoch() > self.outbox.epoch, "layouts never go back");
        // A forced removal ends all logs, and a recovery must find them as they are stored.
        if placement.layout().ring != self.placement().layout().ring {
            for replica in self.replicas.values_mut() {
                replica.flush(&mut self.data, &mut self.outbox, now);
            }
        }
        self.outbox.epoch = placement.epoch();
        self.data.install(placement);
        self.fetches.cancel_all();
        self.copies.installed();
        self.checks = Checks::default();
        self.moves = Moves::new(self.config.resend_interval);
        self.recoveries.installed();
        // The caller tells its engine after a sync which lost slots it no longer needs.
        if self.data.ever_lost().next().is_some() {
            self.outbox.request_sync();
        }
        self.follow_placement()
    }

    /// Opens the sets that serve segments, closes those that are gone for good, and begins to delete the unused
    /// records.
    fn follow_placement(&mut self) -> Result<(), StorageError> {
        let placement = self.data.placement().clone();
        for (id, replica) in self.replicas.extract_if(.., |_, replica| !placement.is_possible(&replica.set)) {
            if placement.is_former(&replica.set) {
                self.recoveries.keep(&replica);
            } else {
                self.data.close(id);
            }
            self.gcs.remove(&id);
            self.outbox.meter.forget(id);
            if let Some(queue) = self.queues.remove(&id) {
                queue.close(&mut self.results);
            }
        }
        for replica in self.replicas.values_mut() {
            moves::update_tie(replica, &self.data);
        }
        self.active = self.replicas.keys().copied().collect();
        for segment in placement.layout().segments.all() {
            self.activate(&placement.current(segment).set);
            self.activate(&placement.home(segment).set);
        }
        recovery::distrust_copies(&mut self.data);
        self.data.find_unused(self.replicas.keys().copied())?;
        self.data.drop_unused(self.config.page_bytes)
    }

    /// Marks a set as active, and opens it if that is needed. Returns `false` if this node is not in it, or if it is
    /// gone.
    fn activate(&mut self, set: &Arc<Set>) -> bool {
        if !self.replicas.contains_key(&set.id()) {
            if set.owner(self.config.me).is_none() || !self.data.placement().is_possible(set) {
                return false;
            }
            let replica =
                Replica::open(set.clone(), State::new(Head::default()), &self.config, self.data.placement());
            self.replicas.insert(set.id(), replica);
        }
        self.active.insert(set.id());
        true
    }
}
