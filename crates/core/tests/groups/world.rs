//! The nodes, the workers, and the messages between them. It checks the invariant after each write and each start.

use crate::calls::Call;
use crate::network::{Network, WORKERS};
use crate::store::Store;
use crate::writes::{self, Writes};
use bytes::Bytes;
use check::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::group::{
    Action, Assignment, Ending, Manager, Order, Outcome, Profile, Renewal, Shard, StreamId, Worker, WorkerId,
};
use thrifty_core::ring::node::Moment;
use thrifty_core::ring::token::SegmentCount;
use thrifty_core::transaction::Item;

/// The true time, in microseconds.
pub(crate) type Time = u64;

pub(crate) const MS: Time = 1_000;
pub(crate) const SECOND: Time = 1_000_000;

pub(crate) const NODES: usize = 3;

/// The stream of an operator. Those of workers count from 0.
const OPERATOR: StreamId = StreamId::MAX;

/// How long a client lets a shard rest before it reports that its work has failed.
const RESTART_AFTER: Time = SECOND;

/// About the bytes of a message of a stream, and those for each shard in it.
const MESSAGE_BYTES: usize = 100;
const SHARD_BYTES: usize = 12;

/// A steady clock that shows so many thousandths of the true time.
#[derive(Clone, Copy)]
struct Clock(u64);

impl Clock {
    fn at(self, time: Time) -> Moment {
        Duration::from_micros(time * self.0 / 1000)
    }

    /// The time as a worker reads it: in whole milliseconds.
    fn at_ms(self, time: Time) -> Moment {
        Duration::from_millis(self.at(time).as_millis() as u64)
    }

    fn when(self, moment: Moment) -> Time {
        u64::try_from((moment.as_nanos().div_ceil(1000) * 1000).div_ceil(self.0.into())).unwrap_or(Time::MAX)
    }
}

pub(crate) struct Node {
    pub(crate) manager: Manager,
    /// Counts its restarts.
    life: u64,
    clock: Clock,
    /// How far its wall clock is ahead.
    ahead_ms: u64,
    due: Time,
    pub(crate) paused_until: Time,
    /// Until then it reaches no quorum.
    pub(crate) cut_until: Time,
}

/// One run of a worker.
pub(crate) struct Process {
    pub(crate) profile: Arc<Profile>,
    pub(crate) shards: SegmentCount,
    worker: Worker,
    /// All inputs of its worker.
    pub(crate) calls: Vec<(Moment, Call)>,
    clock: Clock,
    due: Time,
    stream: StreamId,
    /// The nodes that it has given up on since its last assignment.
    tried: BTreeSet<usize>,
    pub(crate) work: BTreeMap<Shard, Work>,
    pub(crate) is_alive: bool,
    pub(crate) is_leaving: bool,
    pub(crate) ending: Option<Ending>,
    pub(crate) paused_until: Time,
    /// Until then all that it sends is lost.
    pub(crate) cut_until: Time,
    /// A node that it can't reach, although the other nodes do.
    pub(crate) cut_from: Option<usize>,
    /// How long its work takes to stop; `None` if it hangs for ever.
    pub(crate) cleanup: Option<Time>,
    /// Whether all work that it begins fails at once.
    pub(crate) is_broken: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct Work {
    fence: u64,
    pub(crate) is_stopping: bool,
    pub(crate) has_failed: bool,
    pub(crate) is_abandoned: bool,
}

struct Stream {
    process: usize,
    node: usize,
    life: u64,
    has_joined: bool,
    is_dead: bool,
    /// When the last messages arrive at the node and at the worker. Later ones don't overtake them.
    arrivals: [Time; 2],
}

/// The node that waits for a transaction.
#[derive(Clone, Copy)]
struct Leader {
    node: usize,
    life: u64,
    /// When the transaction times out.
    deadline: Time,
}

/// What the workers of a run have suffered.
#[derive(Default, Debug)]
pub(crate) struct Harm {
    /// How often one has stopped a shard without a handover.
    pub(crate) abandoned: u64,
    /// How often one has given up on its node.
    pub(crate) reconnects: u64,
    /// The longest time between the start of a shard's handover and its next start.
    pub(crate) longest_gap: Time,
}

enum Event {
    /// A transaction reaches the key of the leases, which all of them use.
    Arrive(Vec<(Bytes, Item)>, Leader),
    /// The store carries out a transaction. Its leader gets the outcome after this time, if it still waits.
    Transact(Vec<(Bytes, Item)>, Option<(Leader, Time)>),
    Node(usize, u64, AtNode),
    Process(usize, AtProcess),
    Write(writes::Event),
}

enum AtNode {
    Timer,
    Hint,
    Done(Outcome),
    Renewal(StreamId, Renewal),
    Closed(StreamId),
    Drain(String, bool),
}

enum AtProcess {
    Connect,
    Timer,
    Assignment(StreamId, Assignment),
    Ended(StreamId, Option<Ending>),
    Fail(Shard, u64),
    Finished(Shard, u64),
    Leave,
}

pub(crate) struct World {
    pub(crate) rng: Rng,
    pub(crate) now: Time,
    /// Of a thousand messages and transactions, so many are late, lost or fail.
    pub(crate) trouble: u64,
    /// The time that a transaction takes for each of its items.
    pub(crate) item_time: Time,
    pub(crate) network: Network,
    /// The node that a new worker calls first. After that it prefers low numbers. Without one, it chooses at random.
    pub(crate) first_node: Option<usize>,
    pub(crate) harm: Harm,
    /// When the handover of each shard has begun, until it runs again.
    stopped: BTreeMap<Shard, Time>,
    /// Until then a transaction holds the key of the leases, and others wait.
    held_until: Time,
    pub(crate) store: Store,
    writes: Writes,
    pub(crate) nodes: Vec<Node>,
    pub(crate) processes: Vec<Process>,
    streams: Vec<Stream>,
    events: BTreeMap<(Time, u64), Event>,
    scheduled: u64,
    /// Each shard and token on which work has begun.
    begun: BTreeSet<(Shard, u64)>,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let (rng, store) = (Rng::new(seed), Store::new());
        let (nodes, processes, streams, events, begun) = Default::default();
        let mut world = World {
            rng,
            now: 0,
            trouble: 0,
            item_time: 0,
            network: Network::default(),
            first_node: None,
            harm: Harm::default(),
            stopped: BTreeMap::new(),
            held_until: 0,
            store,
            writes: Writes::new(seed),
            nodes,
            processes,
            streams,
            events,
            scheduled: 0,
            begun,
        };
        world.nodes = (0..NODES).map(|_| world.new_node(0)).collect();
        world
    }

    fn new_node(&mut self, life: u64) -> Node {
        let (clock, ahead_ms) = (Clock(self.rng.pick(&[1000, 1005])), self.rng.pick(&[0, 0, 86_400_000]));
        let manager = Manager::new(self.store.group.clone());
        Node { manager, life, clock, ahead_ms, due: Time::MAX, paused_until: 0, cut_until: 0 }
    }

    /// Starts a worker with the id of its process, and returns that number.
    pub(crate) fn start(&mut self, profile: &Profile, shards: u64) -> usize {
        let process = self.processes.len();
        self.processes.push(Process {
            profile: Arc::new(Profile { id: WorkerId(process as u64), ..profile.clone() }),
            shards: SegmentCount::new(shards).unwrap(),
            worker: Worker::new(profile.lease),
            calls: Vec::new(),
            // The slowest one is just within the drift that managers allow for.
            clock: Clock(self.rng.pick(&[986, 1000, 1020])),
            due: Time::MAX,
            stream: OPERATOR,
            tried: BTreeSet::new(),
            work: BTreeMap::new(),
            is_alive: true,
            is_leaving: false,
            ending: None,
            paused_until: 0,
            cut_until: 0,
            cut_from: None,
            cleanup: Some(0),
            is_broken: false,
        });
        self.open_stream(process, self.first_node);
        self.after(0, Event::Process(process, AtProcess::Connect));
        process
    }

    pub(crate) fn leave(&mut self, process: usize) {
        self.after(0, Event::Process(process, AtProcess::Leave));
    }

    pub(crate) fn kill(&mut self, process: usize) {
        self.processes[process].is_alive = false;
        self.close(process);
    }

    /// The work on one of a worker's shards fails. The rest of it takes as long to stop as any work of this worker.
    pub(crate) fn fail_work(&mut self, process: usize) {
        if let Some((shard, work)) = self.processes[process].work.iter().find(|(_, work)| !work.is_stopping) {
            self.after(0, Event::Process(process, AtProcess::Fail(*shard, work.fence)));
        }
    }

    /// An operator tries to remove the group.
    pub(crate) fn remove(&mut self) {
        if let Ok(items) = self.store.group.removal(&self.store.state(), false, self.now / MS) {
            let delay = self.delay();
            self.after(delay, Event::Transact(items, None));
        }
    }

    pub(crate) fn drain(&mut self, name: &str, drains: bool) {
        self.store.undrained.extend((!drains).then(|| name.into()));
        self.after(0, Event::Node(0, self.nodes[0].life, AtNode::Drain(name.into(), drains)));
    }

    pub(crate) fn restart_node(&mut self, node: usize) {
        self.end_streams(node);
        self.nodes[node] = self.new_node(self.nodes[node].life + 1);
    }

    /// How often work on a shard has begun.
    pub(crate) fn starts(&self) -> usize {
        self.begun.len()
    }

    pub(crate) fn run_for(&mut self, time: Time) -> Result<(), String> {
        let end = self.now + time;
        while let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= end) {
            let event;
            ((self.now, _), event) = next.remove_entry();
            self.handle(event)?;
        }
        self.now = end;
        Ok(())
    }

    fn after(&mut self, time: Time, event: Event) {
        self.scheduled += 1;
        self.events.insert((self.now.saturating_add(time), self.scheduled), event);
    }

    fn delay(&mut self) -> Time {
        let most = if self.rng.chance(self.trouble) {
            self.rng.pick(&[50 * MS, SECOND, 4 * SECOND])
        } else {
            2 * MS
        };
        self.rng.below(most)
    }

    /// The time until a message of a stream arrives at this end; `None` if it is lost.
    fn carry(&mut self, stream: StreamId, end: usize, shards: usize) -> Option<Time> {
        let (arrival, dies) = (self.now + self.delay(), self.rng.chance(self.trouble / 4));
        let stream = &mut self.streams[stream as usize];
        let time = self.network.carry(WORKERS, stream.node, MESSAGE_BYTES + shards * SHARD_BYTES);
        let Process { cut_until, cut_from, .. } = self.processes[stream.process];
        stream.is_dead |= dies || time.is_none() || self.now < cut_until || cut_from == Some(stream.node);
        stream.arrivals[end] = (arrival + time.unwrap_or(0)).max(stream.arrivals[end]);
        (!stream.is_dead).then(|| stream.arrivals[end] - self.now)
    }

    fn send_to_node(&mut self, stream: StreamId, message: AtNode) {
        let Stream { node, life, .. } = self.streams[stream as usize];
        let shards = if let AtNode::Renewal(_, it) = &message { it.holding.len() } else { 0 };
        if let Some(time) = self.carry(stream, 0, shards) {
            self.after(time, Event::Node(node, life, message));
        }
    }

    fn send_to_worker(&mut self, stream: StreamId, message: AtProcess) {
        let process = self.streams[stream as usize].process;
        let shards = if let AtProcess::Assignment(_, it) = &message { it.grants.len() } else { 0 };
        if let Some(time) = self.carry(stream, 1, shards) {
            self.after(time, Event::Process(process, message));
        }
    }

    fn open_stream(&mut self, process: usize, node: Option<usize>) {
        let node = node.unwrap_or_else(|| self.rng.below(NODES as u64) as usize);
        let life = self.nodes[node].life;
        self.processes[process].stream = self.streams.len() as StreamId;
        self.streams.push(Stream {
            process,
            node,
            life,
            has_joined: false,
            is_dead: false,
            arrivals: [0; 2],
        });
    }

    fn connect(&mut self, process: usize) -> Result<(), String> {
        let Process { stream, tried, .. } = &mut self.processes[process];
        if tried.len() == NODES - 1 {
            tried.clear();
        }
        tried.insert(self.streams[*stream as usize].node);
        let next = self.first_node.and((0..NODES).find(|node| !tried.contains(node)));
        self.open_stream(process, next);
        self.call(process, Call::Connected)
    }

    fn close(&mut self, process: usize) {
        let stream = self.processes[process].stream;
        self.send_to_node(stream, AtNode::Closed(stream));
    }

    fn end_streams(&mut self, node: usize) {
        for process in 0..self.processes.len() {
            let stream = self.processes[process].stream;
            if self.streams[stream as usize].node == node {
                self.nodes[node].manager.disconnect(stream);
                self.send_to_worker(stream, AtProcess::Ended(stream, None));
            }
        }
    }

    fn handle(&mut self, event: Event) -> Result<(), String> {
        let paused_until = match event {
            Event::Arrive(..) | Event::Transact(..) | Event::Write(_) => 0,
            Event::Node(node, ..) => self.nodes[node].paused_until,
            Event::Process(process, _) => self.processes[process].paused_until,
        };
        match event {
            _ if self.now < paused_until => self.after(paused_until - self.now, event),
            Event::Arrive(items, leader) => self.arrive(items, leader)?,
            Event::Transact(items, waiting) => self.transact(items, waiting)?,
            Event::Write(event) => self.write(event)?,
            Event::Node(node, life, event) if life == self.nodes[node].life => self.at_node(node, event),
            Event::Process(process, event) if self.processes[process].is_alive => {
                self.at_process(process, event)?
            }
            Event::Node(..) | Event::Process(..) => {}
        }
        Ok(())
    }

    fn arrive(&mut self, items: Vec<(Bytes, Item)>, leader: Leader) -> Result<(), String> {
        if self.now < self.held_until && self.held_until < leader.deadline {
            self.after(self.held_until - self.now, Event::Arrive(items, leader));
            return Ok(());
        }
        if self.now < self.held_until {
            self.reply(leader, self.held_until - self.now, Outcome::Failed);
            return Ok(());
        }
        let bytes = self.store.bytes(&items);
        let written = items.iter().filter(|(_, item)| matches!(item, Item::Change(_))).count();
        if written == 0 {
            let time = self.network.read(leader.node, items.len(), bytes);
            return self.transact(items, Some((leader, time)));
        }
        let (cost, back) =
            (self.network.write(leader.node, written, bytes), self.network.forward(leader.node));
        if !self.store.meets(&items) {
            self.reply(leader, cost.first_round + back, Outcome::Conflict);
        } else if cost.all_rounds > leader.deadline.saturating_sub(self.now) + back {
            self.held_until = leader.deadline + back;
            self.reply(leader, cost.all_rounds, Outcome::Failed);
        } else if cost.all_rounds == 0 {
            self.transact(items, Some((leader, back)))?;
        } else {
            self.after(cost.all_rounds, Event::Transact(items, Some((leader, back))));
            self.held_until = self.now + cost.all_rounds + cost.finish;
        }
        Ok(())
    }

    /// The leader gets this outcome after a time, unless its transaction times out before.
    fn reply(&mut self, Leader { node, life, deadline }: Leader, time: Time, outcome: Outcome) {
        let left = deadline.saturating_sub(self.now);
        let (time, outcome) = if time > left { (left, Outcome::Failed) } else { (time, outcome) };
        let delay = self.delay();
        self.after(time + delay, Event::Node(node, life, AtNode::Done(outcome)));
    }

    fn transact(&mut self, items: Vec<(Bytes, Item)>, waiting: Option<(Leader, Time)>) -> Result<(), String> {
        let revision = self.store.table.revision;
        let outcome = self.store.transact(items)?;
        if let Some((leader, time)) = waiting {
            self.reply(leader, time, outcome);
        }
        if self.store.table.revision == revision {
            return Ok(());
        }
        for node in 0..NODES {
            // A watch reads the key after an owner has told it of the change.
            let delay = self.delay() + self.network.read(node, 2, 0);
            self.after(delay, Event::Node(node, self.nodes[node].life, AtNode::Hint));
        }
        self.processes.iter().try_for_each(|process| self.check(process))
    }

    fn write(&mut self, event: writes::Event) -> Result<(), String> {
        let work =
            self.processes.iter().filter(|it| it.is_alive).filter_map(|it| it.work.get(&writes::SHARD));
        let is_held = |fence| work.clone().any(|work| work.fence == fence && !work.is_abandoned);
        for (time, next) in self.writes.handle(event, self.now, &mut self.store, is_held)? {
            self.after(time, Event::Write(next));
        }
        Ok(())
    }

    /// The invariant: if a worker may work on a shard, then the shard's claim has its token.
    fn check(&self, process: &Process) -> Result<(), String> {
        let has_lease = process.is_alive && process.clock.at_ms(self.now) < process.worker.until();
        let mut held = process.work.iter().filter(|(_, work)| has_lease && !work.is_abandoned);
        match held.find(|(shard, work)| self.store.fence(**shard) != Some(work.fence)) {
            Some((shard, _)) => {
                Err(format!("{} works on shard {shard} without its claim", process.profile.name))
            }
            None => Ok(()),
        }
    }

    fn at_node(&mut self, node: usize, event: AtNode) {
        let (Node { manager, clock, life, ahead_ms, due, .. }, mut actions) =
            (&mut self.nodes[node], Vec::new());
        let (now, life, has_failed) =
            (clock.at(self.now), *life, matches!(event, AtNode::Done(Outcome::Failed)));
        match event {
            AtNode::Timer if self.now < *due => return,
            AtNode::Timer => *due = Time::MAX,
            AtNode::Hint => manager.look_again(),
            AtNode::Done(outcome) => manager.done(outcome, now, &mut actions).unwrap(),
            AtNode::Closed(stream) => manager.disconnect(stream),
            AtNode::Drain(name, drains) => manager.drain(OPERATOR, name, drains),
            AtNode::Renewal(id, renewal) => {
                let stream = &mut self.streams[id as usize];
                let Process { profile, shards, .. } = &self.processes[stream.process];
                match std::mem::replace(&mut stream.has_joined, true) {
                    false => manager.connect(id, (profile.clone(), Some(*shards)), renewal, now),
                    true => manager.renew(id, renewal, now),
                }
            }
        }
        let next = manager.advance(now, self.now / MS + *ahead_ms, &mut actions).map(|next| clock.when(next));
        assert_eq!(manager.check(), Ok(()));
        let has_stalled = has_failed && manager.has_stalled();
        if let Some(next) = next.filter(|next| next < due) {
            *due = next;
            self.after(next.saturating_sub(self.now), Event::Node(node, life, AtNode::Timer));
        }
        for action in actions {
            match action {
                Action::Transact(items) => self.begin(node, items),
                Action::Assign(stream, assignment) => {
                    self.send_to_worker(stream, AtProcess::Assignment(stream, assignment))
                }
                Action::End(OPERATOR, _) | Action::Publish(_) => {}
                Action::End(stream, ending) => {
                    self.send_to_worker(stream, AtProcess::Ended(stream, Some(ending)))
                }
            }
        }
        if has_stalled {
            self.end_streams(node);
        }
    }

    fn begin(&mut self, node: usize, items: Vec<(Bytes, Item)>) {
        let (Node { life, cut_until, .. }, delay) = (&self.nodes[node], self.rng.below(SECOND));
        let (life, is_cut) = (*life, self.now < *cut_until);
        if !is_cut && !self.rng.chance(self.trouble) {
            let sent = self.delay() + self.item_time * items.len() as Time;
            let deadline = self.now + sent + self.nodes[node].manager.timeout().as_micros() as Time;
            let is_read = items.iter().all(|(_, item)| *item == Item::Get);
            let forward = if is_read { 0 } else { self.network.forward(node) };
            return self.after(sent + forward, Event::Arrive(items, Leader { node, life, deadline }));
        }
        self.after(delay, Event::Node(node, life, AtNode::Done(Outcome::Failed)));
        if !is_cut && self.rng.chance(500) {
            let late = self.rng.below(3 * SECOND);
            self.after(late, Event::Transact(items, None));
        }
    }

    fn at_process(&mut self, process: usize, event: AtProcess) -> Result<(), String> {
        let it = &mut self.processes[process];
        let call = match event {
            AtProcess::Connect => Call::Connected,
            AtProcess::Timer if self.now < it.due => return Ok(()),
            AtProcess::Timer => {
                it.due = Time::MAX;
                Call::Wait
            }
            AtProcess::Assignment(stream, _) | AtProcess::Ended(stream, _) if stream != it.stream => {
                return Ok(());
            }
            AtProcess::Assignment(_, assignment) => {
                it.tried.clear();
                Call::Assigned(assignment)
            }
            AtProcess::Ended(_, ending) => {
                // A worker that has had a lease keeps trying, as that of the Rust client does.
                let stays = !it.is_leaving && it.worker.until() > Moment::ZERO;
                if ending.is_none() || stays || !it.work.is_empty() {
                    return self.connect(process);
                }
                (it.ending, it.is_alive) = (ending, false);
                return Ok(());
            }
            AtProcess::Finished(shard, fence) | AtProcess::Fail(shard, fence)
                if it.work.get(&shard).is_none_or(|work| work.fence != fence) =>
            {
                return Ok(());
            }
            AtProcess::Finished(shard, _) => {
                it.work.remove(&shard);
                Call::Finished(shard)
            }
            AtProcess::Fail(shard, _) if it.work[&shard].is_stopping => return Ok(()),
            AtProcess::Fail(shard, _) => {
                self.carry_out(process, Order::HandOver(shard))?;
                Call::GiveBack(shard)
            }
            AtProcess::Leave => {
                it.is_leaving = true;
                Call::Leave
            }
        };
        self.call(process, call)
    }

    fn call(&mut self, process: usize, call: Call) -> Result<(), String> {
        let it = &mut self.processes[process];
        let now = it.clock.at_ms(self.now);
        let (orders, next) = call.make(&mut it.worker, now);
        it.calls.push((now, call));
        let next = it.clock.when(next);
        if next < it.due {
            it.due = next;
            self.after(next.saturating_sub(self.now), Event::Process(process, AtProcess::Timer));
        }
        orders.into_iter().try_for_each(|order| self.carry_out(process, order))?;
        self.check(&self.processes[process])
    }

    fn carry_out(&mut self, process: usize, order: Order) -> Result<(), String> {
        let it = &mut self.processes[process];
        let stream = it.stream;
        match order {
            Order::Send(renewal) => self.send_to_node(stream, AtNode::Renewal(stream, renewal)),
            Order::Reconnect => {
                self.harm.reconnects += 1;
                self.close(process);
                self.connect(process)?;
            }
            Order::Start(shard, fence) => {
                let has_failed = it.is_broken;
                it.work.insert(shard, Work { fence, is_stopping: false, has_failed, is_abandoned: false });
                if self.store.fence(shard) != Some(fence) || !self.begun.insert((shard, fence)) {
                    return Err(format!("{} begins shard {shard} with an old token", it.profile.name));
                }
                let gap = self.stopped.remove(&shard).map_or(0, |since| self.now - since);
                self.harm.longest_gap = self.harm.longest_gap.max(gap);
                if shard == writes::SHARD {
                    self.after(0, Event::Write(writes::Event::Begin(fence)));
                }
                if has_failed {
                    self.after(RESTART_AFTER, Event::Process(process, AtProcess::Fail(shard, fence)));
                }
            }
            Order::HandOver(shard) | Order::Abandon(shard) => {
                let work = it.work.get_mut(&shard).unwrap();
                work.is_abandoned = order == Order::Abandon(shard);
                self.harm.abandoned += u64::from(work.is_abandoned);
                self.stopped.entry(shard).or_insert(self.now);
                if let (false, Some(cleanup)) = (std::mem::replace(&mut work.is_stopping, true), it.cleanup) {
                    let (fence, time) = (work.fence, self.rng.below(cleanup));
                    self.after(time, Event::Process(process, AtProcess::Finished(shard, fence)));
                }
            }
        }
        Ok(())
    }
}
