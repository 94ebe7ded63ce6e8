//! The nodes of a ring, and the time that passes for them. In each millisecond, a node takes at most one step.

use crate::checker::Checker;
use crate::clients::{Clients, Ticket};
use crate::network::{Network, Packet};
use crate::node::Node;
use bytes::Bytes;
use check::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::log::{Entry, Health, Write};
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::record::wall::Time;
use thrifty_core::replica::engine::Engine;
use thrifty_core::replica::snapshots::waits_for_barrier;
use thrifty_core::ring::layout::{Cell, Layout, Phase, Table};
use thrifty_core::ring::node::{NodeId, RingId};
use thrifty_core::ring::token::{Segment, Slot};
use thrifty_core::sets::*;

pub(crate) const RESEND_MS: u64 = 8;
const TICK_MS: u64 = 2;
const DEADLINE_MS: u64 = 60;

/// A failure detector notices a disk that has hung for this long.
const STALL_MS: u64 = 10;

/// The ring's time at the beginning.
const FIRST_TIME_MS: u64 = 1_000_000;

/// The limits for scenes, which no scene reaches unless it says so.
pub(crate) const GENEROUS: Config = Config {
    me: NodeId(0),
    generation: 0,
    resend_interval: Duration::from_millis(RESEND_MS),
    max_tail_bytes: 1 << 20,
    max_in_flight_bytes: 1 << 20,
    max_buffer_bytes: 1 << 20,
    page_bytes: 1 << 20,
    max_receipt_age: Duration::from_secs(10),
    max_receipt_bytes: 1 << 20,
};

/// Defines what a run counts, to show that it has met the rare paths.
macro_rules! events {
    ($($event:ident),*) => {
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub(crate) enum Event { $($event),* }

        impl Event {
            pub(crate) const ALL: &[Event] = &[$(Event::$event),*];
        }
    };
}

events! {
    Read, Written, Unmet, EvaluatedAfterRepeat, Unknown, Forgotten, Late, FloorTooLow, Moved, MovedAfterRepeat,
    Entry, Takeover, Skip, Release, Adopt, Forget, Close, KeyFetch, PageFetch, FetchedRecord, Damage, DamagedValue,
    NoSpace, Deferred, OfferTaken, OfferRefused, Transition, Abort, Forced, Message, Sync
}

pub(crate) type Counts = BTreeMap<Event, u64>;

/// The faults of nodes. The network has its own.
#[derive(Default)]
pub(crate) struct Faults {
    /// How many syncs of a thousand are slow.
    pub(crate) slow_syncs: u64,
    /// The nodes whose disks hang, and since when.
    pub(crate) hanging: BTreeMap<NodeId, u64>,
    /// What the first node wrongly believes about the second one.
    pub(crate) beliefs: BTreeMap<[NodeId; 2], Health>,
    /// The nodes whose disks are full. All nodes know that at once.
    pub(crate) spaces: BTreeMap<NodeId, FreeSpace>,
    /// Whether requests arrive when their deadlines have passed.
    pub(crate) are_requests_late: bool,
    /// How far the clocks are ahead.
    pub(crate) skews_ms: BTreeMap<NodeId, u64>,
    /// The nodes that learn of no new layout.
    pub(crate) uninformed: BTreeSet<NodeId>,
}

/// The Dual after this layout that gives each segment to these owners. No node joins or leaves.
pub(crate) fn reassigned(layout: &Layout, mut owners: impl FnMut(Segment) -> Vec<NodeId>) -> Layout {
    let epoch = layout.epoch + 1;
    let row = |segment| {
        let cell = |node| Cell {
            member: layout.ids().position(|id| id == node).unwrap() as u16,
            acquired: layout.slot(node, segment).map_or(epoch, |slot| slot.acquired),
        };
        owners(segment).into_iter().map(cell).collect()
    };
    let next = Some(Table::new(layout.segments.all().map(row).collect()));
    let stays = layout.stays.as_ref().map(|stays| stays.in_dual(epoch));
    Layout { epoch, phase: Phase::Dual, next, stays, ..layout.clone() }
}

/// A message after the codec, which must accept all that the sets send. A planted bug has to be found without it.
fn transmitted(message: Message, layout: &Layout) -> Message {
    let mut bytes = Vec::new();
    codec::encode(&message, &mut bytes);
    match codec::decode(bytes.into(), &mut codec::Context::new(layout.ring, layout.segments, u64::MAX)) {
        Ok(decoded) => decoded,
        Err(_) if Mutant::SETS.into_iter().any(planted) => message,
        // A real link would drop one of a former ring. The sets must not depend on that.
        Err(_) if Set::new(layout.ring, message.set.nodes().iter().copied()).id() != message.set.id() => {
            message
        }
        Err(error) => panic!("{error}: {message:?}"),
    }
}

pub(crate) struct Cluster {
    config: Config,
    pub(crate) ms: u64,
    pub(crate) rng: Rng,
    pub(crate) keys: Vec<Bytes>,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    /// The last one that the ring has chosen.
    placement: Arc<Placement>,
    /// The nodes that have reported a segment as complete on disk, at that placement.
    reports: BTreeSet<(Segment, NodeId)>,
    /// The segments that lose nothing by the last forced removal.
    whole: BTreeSet<Segment>,
    pub(crate) network: Network,
    pub(crate) faults: Faults,
    pub(crate) clients: Clients,
    pub(crate) checker: Checker,
    pub(crate) counts: Counts,
}

impl Cluster {
    pub(crate) fn new(config: Config, layout: Layout, keys: usize, rng: Rng) -> Self {
        let placement = Arc::new(Placement::new(layout.beginning_logs().into()));
        let mut cluster = Cluster {
            config,
            ms: 0,
            rng,
            keys: (0..keys).map(|number| format!("k{number}").into()).collect(),
            nodes: BTreeMap::new(),
            checker: Checker::new(&placement),
            placement,
            reports: BTreeSet::new(),
            whole: BTreeSet::new(),
            network: Network::default(),
            faults: Faults::default(),
            clients: Clients::default(),
            counts: Counts::new(),
        };
        cluster.add_members(true);
        cluster
    }

    pub(crate) fn count(&mut self, event: Event) {
        *self.counts.entry(event).or_default() += 1;
    }

    pub(crate) fn counted(&self, event: Event) -> u64 {
        self.counts.get(&event).copied().unwrap_or(0)
    }

    pub(crate) fn placement(&self) -> &Arc<Placement> {
        &self.placement
    }

    pub(crate) fn members(&self) -> Vec<NodeId> {
        self.placement.layout().ids().collect()
    }

    pub(crate) fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    /// The time of the clocks that are not ahead.
    pub(crate) fn earliest_time_ms(&self) -> u64 {
        FIRST_TIME_MS + self.ms
    }

    /// The ring's time, as a node knows it.
    pub(crate) fn time(&self, node: NodeId) -> Time {
        let now_ms = self.earliest_time_ms() + self.faults.skews_ms.get(&node).unwrap_or(&0);
        Time::new(now_ms, now_ms)
    }

    /// Ends a node's process. Its clients notice that at once. The caller decides what its disk keeps.
    pub(crate) fn stop(&mut self, id: NodeId) {
        for ticket in self.node(id).stop() {
            self.receive(id, ticket, Outcome::Unknown);
        }
    }

    pub(crate) fn crash(&mut self, id: NodeId) {
        self.stop(id);
        self.nodes[&id].disk.crash(&mut self.rng);
    }

    /// Takes all records of a node that is down, and this many writes at the end of its journal.
    pub(crate) fn damage_journal(&mut self, id: NodeId, writes: usize) {
        self.damage(id, Damage::Journal, writes);
    }

    /// Takes a share of the slots of a node that is down, in thousandths.
    pub(crate) fn damage_slots(&mut self, id: NodeId, share: u64) {
        let slots = self.nodes[&id].disk.slots().into_iter();
        let slots = slots.filter(|_| self.rng.chance(share)).collect();
        self.damage(id, Damage::Slots(slots), 0);
    }

    fn damage(&mut self, id: NodeId, damage: Damage, writes: usize) {
        self.nodes[&id].disk.damage(damage, writes);
        self.checker.forget_log(Set::new(self.placement.layout().ring, [id]).id());
        self.whole.clear();
        self.count(Event::Damage);
    }

    /// Damages one value of a node: that of a key, or some receipts.
    pub(crate) fn rot(&mut self, id: NodeId, slot: Slot, key: &Bytes) {
        self.node(id).may_rot = true;
        let disk = &self.nodes[&id].disk;
        let Some(record) = disk.engine().get(slot, key).unwrap().filter(|record| record.value.is_some())
        else {
            return;
        };
        if !self.keys.contains(key) {
            for set in disk.stored().logs.keys() {
                self.checker.raise_horizon(*set, record.version.hlc);
            }
        }
        disk.engine().replace(slot, key, &record.lost()).unwrap();
        self.count(Event::DamagedValue);
    }

    /// The keys of all records of a node, with their slots.
    pub(crate) fn stored_keys(&self, id: NodeId) -> Vec<(Slot, Bytes)> {
        let engine = self.nodes[&id].disk.engine();
        let keys = |slot| {
            engine
                .scan(slot, Bound::Unbounded, usize::MAX)
                .unwrap()
                .into_iter()
                .map(move |(key, _)| (slot, key))
        };
        self.nodes[&id].disk.slots().into_iter().flat_map(keys).collect()
    }

    /// The ring chooses its next layout. The nodes install that later, each by itself.
    pub(crate) fn choose(&mut self, layout: Layout) {
        self.placement = Arc::new(Placement::new(layout.into()));
        self.reports.clear();
        self.add_members(false);
    }

    /// Destroys these members, and lets the others go on as a new ring.
    pub(crate) fn force(&mut self, gone: &[NodeId]) {
        let layout = self.placement.layout().clone();
        let gone = BTreeSet::from_iter(gone.iter().copied());
        for node in &gone {
            self.stop(*node);
        }
        let is_intact = self.counted(Event::Damage) == 0 && layout.former.is_empty();
        let segments = layout.segments.all();
        self.whole = segments.filter(|segment| is_intact && layout.remains_whole(*segment, &gone)).collect();
        self.choose(layout.forced(RingId(layout.ring.0 + 1), &gone).unwrap());
        self.count(Event::Forced);
    }

    /// Whether all members have adopted the segments that they own since a forced removal.
    pub(crate) fn has_recovered(&self) -> bool {
        self.members().iter().all(|node| {
            let stored = self.nodes[node].disk.stored();
            let is_former = |set: &Set| {
                Set::new(self.placement.layout().ring, set.nodes().iter().copied()).id() != set.id()
            };
            let is_adopted = |segment| {
                let current = self.placement.current(segment);
                let since = stored.holdings.get(&Partition::Segment(segment)).map(|holding| holding.since);
                current.set.owner(*node).is_none() || since >= Some(current.since)
            };
            self.placement.layout().segments.all().all(is_adopted)
                && !stored.logs.values().any(|(set, _)| is_former(set))
        })
    }

    /// Tells the checker what the owners have when one of them commits the adopt of a recovery.
    fn note_recovery(&mut self, change: &Change) {
        let Change::Log(set, Write::Commit(Entry { command: Some(command), .. })) = change else { return };
        let Action::Adopt { release, segments } = &command.action else { return };
        for adopted in segments.iter().filter(|_| release.index == 0) {
            let is_copied = |holding: &Holding| {
                holding.since >= adopted.released_since && holding.coverage == Coverage::Complete
            };
            let copy = set.nodes().iter().find_map(|id| {
                let node = &self.nodes[id];
                let is_complete = node
                    .disk
                    .stored()
                    .holdings
                    .get(&Partition::Segment(adopted.segment))
                    .is_some_and(is_copied);
                let slot = node.placement.layout().slot(*id, adopted.segment)?;
                (is_complete && !node.disk.is_damaged()).then_some((node.disk.engine(), slot))
            });
            let Some((engine, slot)) = copy else { continue };
            let keys = self.keys.iter().filter(|key| self.placement.layout().segment(key) == adopted.segment);
            let records = keys.map(|key| (key.clone(), engine.get(slot, key).unwrap())).collect();
            self.checker.recover(adopted, records, self.whole.contains(&adopted.segment));
        }
    }

    pub(crate) fn inform(&mut self, id: NodeId) {
        if !self.faults.uninformed.contains(&id) {
            self.nodes.get_mut(&id).unwrap().install(&self.placement);
        }
    }

    pub(crate) fn inform_all(&mut self) {
        for node in Vec::from_iter(self.nodes.keys().copied()) {
            self.inform(node);
        }
    }

    /// Ends each phase as soon as that is allowed, which may take this long.
    pub(crate) fn finish_transition(&mut self, limit_ms: u64) {
        while self.placement.layout().phase != Phase::Stable {
            self.inform_all();
            self.pass(1);
            self.until(limit_ms, "a transition doesn't end", Cluster::may_end_phase);
            let layout = self.placement.layout();
            self.choose(if layout.phase == Phase::Dual { layout.read_new() } else { layout.settled() });
        }
        self.inform_all();
    }

    /// Whether the running nodes have done what the present phase waits for.
    pub(crate) fn may_end_phase(&self) -> bool {
        let placement = &self.placement;
        if placement.layout().phase == Phase::ReadNew {
            return placement
                .layout()
                .moves_are_complete(|segment, node| self.reports.contains(&(segment, node)));
        }
        let mut moves = placement
            .layout()
            .segments
            .all()
            .filter_map(|segment| Some((segment, placement.planned(segment)?)));
        moves.all(|(segment, planned)| {
            planned.set.nodes().iter().all(|node| {
                placement.current(segment).set.owner(*node).is_some()
                    || self.nodes[node].sets.as_ref().is_none_or(|sets| sets.has_copied_ahead(segment))
            })
        })
    }

    pub(crate) fn pass(&mut self, ms: u64) {
        for _ in 0..ms {
            self.ms += 1;
            self.resend_overdue();
            for packet in self.network.take_arrived(self.ms) {
                self.deliver(packet);
            }
            for id in Vec::from_iter(self.nodes.values().filter(|node| node.is_up()).map(Node::id)) {
                self.step(id);
            }
        }
    }

    /// Lets time pass until something holds.
    #[track_caller]
    pub(crate) fn until(&mut self, limit_ms: u64, failure: &str, holds: impl Fn(&Cluster) -> bool) {
        let end_ms = self.ms + limit_ms;
        while !holds(self) {
            assert!(self.ms < end_ms, "{failure}");
            self.pass(1);
        }
    }

    /// Lets time pass until no node sends or syncs anything.
    #[track_caller]
    pub(crate) fn become_idle(&mut self) {
        let activity = |cluster: &Cluster| [Event::Message, Event::Sync].map(|event| cluster.counted(event));
        for _ in 0..20 {
            let before = activity(self);
            // A fetch that has backed off sends nothing for eight intervals.
            self.pass(10 * RESEND_MS);
            if activity(self) == before && self.network.is_empty() {
                return;
            }
        }
        panic!("an idle ring keeps sending");
    }

    fn add_members(&mut self, are_founders: bool) {
        for me in self.members() {
            self.nodes.entry(me).or_insert_with(|| {
                let mut node = Node::new(Config { me, ..self.config }, self.placement.clone(), are_founders);
                node.start();
                node
            });
        }
    }

    fn deliver(&mut self, packet: Packet) {
        let (Packet::Message { to, .. } | Packet::Request { to, .. }) = packet;
        let deadline =
            Duration::from_millis(self.ms + if self.faults.are_requests_late { 0 } else { DEADLINE_MS });
        let Some(node) = self.nodes.get_mut(&to).filter(|node| node.is_up()) else { return };
        node.inbox.push(match packet {
            Packet::Message { from, message, .. } => {
                Input::Message(from, transmitted(message, self.placement.layout()))
            }
            Packet::Request { ticket, request, .. } => {
                node.open.insert(ticket, deadline);
                Input::Request(ticket, Request { deadline, ..request })
            }
        });
    }

    fn health(&self, me: NodeId, other: NodeId) -> Health {
        if !self.nodes.get(&other).is_some_and(Node::is_up) || self.network.is_cut(me, other) {
            return Health::Unreachable;
        }
        let is_stalled = self.faults.hanging.get(&other).is_some_and(|since| self.ms >= since + STALL_MS);
        let belief = self.faults.beliefs.get(&[me, other]).copied();
        belief.unwrap_or(if is_stalled { Health::Stalled } else { Health::Healthy })
    }

    fn step(&mut self, id: NodeId) {
        let is_hanging = self.faults.hanging.contains_key(&id);
        let ms = self.ms;
        let node = self.node(id);
        while let Some((_, sync, mark)) = node.syncs.pop_front_if(|(at_ms, ..)| *at_ms <= ms && !is_hanging) {
            node.disk.sync(mark);
            node.inbox.push(Input::Synced(sync));
        }
        if (ms + id.0 as u64).is_multiple_of(TICK_MS) {
            node.inbox.push(Input::Tick);
        }
        if node.inbox.is_empty() {
            return;
        }
        let is_paused = node.replica().pauses_writes(Duration::from_millis(ms));
        let inputs =
            Vec::from_iter(node.inbox.extract_if(.., |input| !(is_paused && waits_for_barrier(input))));
        let health = BTreeMap::from_iter(self.nodes.keys().map(|other| (*other, self.health(id, *other))));
        let spaces = self.faults.spaces.clone();
        let space = |node| spaces.get(&node).copied().unwrap_or(FreeSpace::Plenty);
        let now = Now {
            moment: Duration::from_millis(ms),
            time: self.time(id),
            knows_time: true,
            round_trip: Duration::ZERO,
            health: &|node| health[&node],
            free_space: &space,
        };
        self.node(id).has_been_full |= space(id) != FreeSpace::Plenty;
        let outputs = self.node(id).sets.as_mut().unwrap().step(inputs, &now).unwrap();
        self.note_changes(id);
        self.carry_out(id, outputs);
        let late = Duration::from_millis(ms - TICK_MS.min(ms));
        assert!(
            self.nodes[&id].open.values().all(|deadline| *deadline > late),
            "a request outlives its deadline"
        );
    }

    fn note_changes(&mut self, id: NodeId) {
        let changes = self.nodes[&id].disk.take_fresh();
        for change in &changes {
            self.note_recovery(change);
            let event = match change {
                Change::Log(set, Write::Commit(entry)) if self.checker.commit(set.id(), entry) => {
                    match entry.command.as_ref().map(|command| &command.action) {
                        None => Event::Takeover,
                        Some(Action::Write(_)) => Event::Entry,
                        Some(Action::Release(_)) => Event::Release,
                        Some(Action::Adopt { .. }) => Event::Adopt,
                        Some(Action::Forget(_)) => Event::Forget,
                    }
                }
                Change::Log(set, Write::Append(Entry { command: Some(command), .. })) => {
                    self.checker.raise_horizon(set.id(), command.horizon);
                    continue;
                }
                Change::Log(_, Write::Skip(..)) => Event::Skip,
                Change::Merge(records) => {
                    *self.counts.entry(Event::FetchedRecord).or_default() += records.len() as u64;
                    continue;
                }
                Change::Close(_) => Event::Close,
                _ => continue,
            };
            self.count(event);
        }
        let node = &self.nodes[&id];
        if !changes.is_empty() {
            node.check_copies(&self.keys, &self.checker);
        }
        if self.placement.layout().phase == Phase::ReadNew && node.placement.epoch() == self.placement.epoch()
        {
            let segments = self.placement.layout().segments.all();
            let complete =
                segments.filter(|segment| node.sets.as_ref().unwrap().is_complete_on_disk(*segment));
            self.reports.extend(complete.map(|segment| (segment, id)));
        }
    }

    fn carry_out(&mut self, id: NodeId, outputs: Outputs<Ticket>) {
        self.nodes[&id].disk.promise(outputs.promises);
        if let Some(sync) = outputs.sync {
            let at_ms =
                self.ms + 1 + if self.rng.chance(self.faults.slow_syncs) { self.rng.below(12) } else { 0 };
            let node = self.node(id);
            node.syncs.push_back((at_ms, sync, node.disk.mark()));
            self.count(Event::Sync);
        }
        for (to, message) in outputs.messages {
            self.count(Event::Message);
            if let Body::Fetch(fetch) = &message.body {
                self.count(if matches!(fetch.scope, Scope::Key(_)) {
                    Event::KeyFetch
                } else {
                    Event::PageFetch
                });
            }
            self.network.send(Packet::Message { from: id, to, message }, self.ms, &mut self.rng);
        }
        for (ticket, outcome) in outputs.results {
            assert!(self.node(id).open.remove(&ticket).is_some(), "a request has two results");
            self.receive(id, ticket, outcome);
        }
        for write in outputs.offers {
            self.offer(id, write);
        }
        if let Some(other) = outputs.newer_layout_at.filter(|_| !self.faults.uninformed.contains(&id)) {
            let placement = self.nodes[&other].placement.clone();
            self.node(id).install(&placement);
        }
    }
}
