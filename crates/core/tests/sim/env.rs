//! What all simulated nodes share: time, the network, the event queue, the checker and the counters.
//!
//! Time is a number of microseconds that jumps from one event to the next. Nodes never touch each other. Each message
//! becomes an event in the queue: after a delay, perhaps never, perhaps twice. Events of the same instant are handled
//! in the order in which they were created, so a seed determines the whole run.

use crate::backups::Backups;
use crate::checker::Checker;
use crate::client::{Command, Reply};
use crate::coordinator::{Forward, Outcome};
use crate::counts::{Counts, Kind};
use crate::executor::{self, ExecutorTimer};
use crate::faults::Plan;
use crate::gossip::Gossip;
use crate::history::History;
use crate::links::Links;
use crate::newcomer::Setup;
use crate::queues::{self, QueueTimer};
use crate::redis::{RedisPacket, RedisTimer};
use crate::schedule::{Schedule, Strike};
use crate::transactions::Deals;
use crate::trees::Trees;
use bytes::Bytes;
use check::rng::Rng;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::fmt::Write as _;
use std::sync::Arc;
use thrifty_core::backup::Refused;
use thrifty_core::coordinator::{MemoryLimits, Need, Request, WorkflowId};
use thrifty_core::record::wall::Sent;
use thrifty_core::record::{Record, Version};
use thrifty_core::replica::snapshots::{SnapshotAnswer, SnapshotAsk, SnapshotId};
use thrifty_core::request::question::{Answer, Question};
use thrifty_core::ring::census::Vitals;
use thrifty_core::ring::joins::Join;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::membership::Message;
use thrifty_core::ring::node::{Moment, NodeId, RingId};
use thrifty_core::ring::segment_set::SegmentSet;
use thrifty_core::ring::token::Epoch;
use thrifty_core::sets;
use thrifty_core::watch::hint::{Hints, Poll};

/// Microseconds since the start of the run.
pub(crate) type Micros = u64;

pub(crate) const MS: Micros = 1_000;
pub(crate) const SECOND: Micros = 1_000_000;
pub(crate) const HOUR: Micros = 3_600 * SECOND;

/// Wall clocks start here: a day in 2027, in milliseconds since 1970.
const WALL_START_MS: u64 = 1_800_000_000_000;

/// The number of a node in the simulation. Its id ends with it, so each can be found from the other.
pub(crate) type Index = usize;

/// An id that ends with the index; the rest is random, and so is the order of ids.
pub(crate) fn node_id(index: Index, random: u64) -> NodeId {
    NodeId(u128::from(random >> 16) << 64 | u128::from(random & 0xffff) << 16 | (index as u128 + 1))
}

/// The index of a node.
pub(crate) fn index_of(id: NodeId) -> Index {
    (id.0 & 0xffff) as Index - 1
}

/// A message between nodes.
#[derive(Clone, Debug)]
pub(crate) enum Packet {
    /// A message of the layout protocol.
    Membership(Message),
    /// A request to join.
    Join(Join),
    /// An operator's order: this is the layout of the survivors, without a majority.
    Forced(Arc<Layout>),
    /// Gossip: the sender's epoch, what its wall clock shows, and its bound of the ring's time.
    Epoch(Epoch, Sent),
    /// Asks for the layout.
    GetLayout,
    /// The reply to `GetLayout`.
    Layout(Arc<Layout>),
    /// A request to a replica.
    Ask { ask_id: u64, question: Question },
    /// Its reply.
    Answer { ask_id: u64, answer: Answer },
    /// A backup asks about a snapshot.
    Snapshot { ask_id: u64, ask: SnapshotAsk, fresh: SnapshotId },
    /// Its reply.
    OfSnapshot { ask_id: u64, answer: Result<SnapshotAnswer, Refused> },
    /// A scan asks an owner for its empty segments.
    FindEmpty { ask_id: u64, epoch: Epoch, prefix: Bytes },
    /// Its reply; `None` for a refusal.
    Empty { ask_id: u64, empty: Option<SegmentSet> },
    /// A watch asks an owner for hints.
    Poll { ask_id: u64, poll: Poll },
    /// Its reply.
    Hints { ask_id: u64, hints: Hints },
    /// Tests a link.
    Probe { ask_id: u64, parts: usize },
    /// Its reply.
    Probed { ask_id: u64 },
    /// Asks the receiver to coordinate a request.
    Forward(Forward),
    /// The outcome of a forwarded request.
    Done { ask_id: u64, result: Outcome },
    /// A message of the replica sets.
    Sets(Box<sets::Message>),
    /// A request or a response of pub/sub and Sentinel.
    Redis(Box<RedisPacket>),
}

/// Why a node wakes up.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Timer {
    /// The tick of the membership core, and of an idle coordinator.
    Tick,
    /// Writes are made durable.
    Sync,
    /// In a ring that only divides work, the node has pulled its data for the Dual of this epoch.
    Pulled(Epoch),
    /// Requests and upkeep check their deadlines.
    Deadlines,
    /// The round of a survey with this id times out.
    Survey(u64),
    /// The probe with this id times out.
    Probe(u64),
    /// The node has got what requests wait for.
    Provide(Need),
    /// The programs of a batch have run.
    Ran(WorkflowId),
    /// A timer of the executor.
    Executor(ExecutorTimer),
    /// A timer of pub/sub and Sentinel.
    Redis(RedisTimer),
    /// A timer of blocked consumers.
    Queue(QueueTimer),
}

/// Something that happens at a point in time.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Deliver {
        from: Index,
        to: Index,
        /// The ring that the sender belonged to when it sent this.
        ring: Option<RingId>,
        packet: Box<Packet>,
    },
    Wake {
        node: Index,
        life: u32,
        timer: Timer,
    },
    /// A crashed node starts again.
    Restart(Index),
    /// A node is stopped, and starts again soon.
    Stop(Index),
    /// A client sends its next request.
    Client(usize),
    /// A client repeats a write.
    Repeat(Box<(Command, Request)>),
    /// A client that watches keys takes its next step.
    Watcher(usize),
    /// The clients of Redis at all nodes take their next step.
    RedisClients,
    /// A producer pushes, or a consumer connects.
    QueueClients,
    /// The poll with this id fails, unless its owner has answered it.
    PollFailed(NodeId, u64),
    /// A client's request ended.
    Replied {
        command: u64,
        reply: Reply,
    },
    /// A client stops waiting for a reply.
    GivenUp(u64),
    /// A random fault strikes.
    Fault,
    /// A fault of a given schedule strikes.
    Strike(Strike),
    /// A node joins or leaves.
    Churn,
    /// A fault strikes because a layout is new.
    Ambush,
    /// Operators force a removal at these nodes.
    Force(Vec<Index>),
    /// After the faults, an operator finishes what the ring can't do by itself.
    Operator,
    /// Some links become slow, narrow, broken or well.
    LinksChange,
    /// The partition of this number ends.
    CutEnds(u64),
    DiskEmptied(Index),
    Resume(Index),
}

struct Scheduled {
    at: Micros,
    number: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// What happened, as text. It is off by default and costs nothing then. Failed runs are repeated with it.
#[derive(Default)]
pub(crate) struct Trace {
    pub(crate) on: bool,
    /// Whether each line is printed at once.
    prints: bool,
    /// The last lines, and how many are kept.
    pub(crate) tail: VecDeque<String>,
    most: usize,
    /// FNV-1a over all lines, also those that are no longer kept.
    pub(crate) hash: u64,
}

impl Trace {
    fn add(&mut self, now: Micros, line: String) {
        let mut text = String::with_capacity(line.len() + 16);
        let _ = write!(text, "{:>9.3} {line}", now as f64 / SECOND as f64);
        for byte in text.bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        if self.prints {
            eprintln!("{text}");
        }
        if self.tail.len() >= self.most {
            self.tail.pop_front();
        }
        self.tail.push_back(text);
    }
}

/// See the module's documentation.
pub(crate) struct Env {
    pub(crate) now: Micros,
    /// How long all machines were suspended. Their wall clocks show that time, and their steady clocks have missed it.
    pub(crate) suspended_ms: u64,
    /// Whether replies have their sender's bound of the ring's time. Only the runs that pause machines need it.
    pub(crate) replies_have_time: bool,
    /// The random numbers of the network, the disks and the nodes.
    pub(crate) rng: Rng,
    /// The random numbers that decide when which fault strikes. They are separate, so that the rest of a run stays the
    /// same when a schedule gives the faults.
    pub(crate) fate: Rng,
    pub(crate) plan: Plan,
    pub(crate) gossip: Gossip,
    /// `None` in a run whose links are all alike.
    pub(crate) links: Option<Links>,
    /// `None` in a run without an [operator](crate::operator).
    pub(crate) setup: Option<Setup>,
    pub(crate) checker: Checker,
    pub(crate) history: History,
    pub(crate) deals: Deals,
    /// `None` in a run without trees.
    pub(crate) trees: Option<Trees>,
    /// `None` in a run without queues.
    pub(crate) queues: Option<queues::Ledger>,
    /// `None` in a run without backups.
    pub(crate) backups: Option<Backups>,
    /// Until when the requests that each node forwards, and their results, are held up.
    pub(crate) stalled: BTreeMap<Index, Micros>,
    /// Which forwarded requests the network keeps until a scene [releases](Env::release) them.
    pub(crate) holds_back: Option<fn(&Request) -> bool>,
    held: Vec<(Index, Index, Packet)>,
    /// When each node has made progress with a handoff.
    pub(crate) progress: BTreeMap<Index, Vec<Micros>>,
    /// The newest epoch that each node has installed.
    pub(crate) reached: BTreeMap<NodeId, Epoch>,
    /// The vitals of each node at its last tick. Its reports carry them.
    pub(crate) vitals: BTreeMap<NodeId, Vitals>,
    /// The writes that were acknowledged at `ONE`. Perhaps only one owner has each of them.
    pub(crate) one_has: BTreeSet<Version>,
    /// The running reads of a watch, and what they have found.
    pub(crate) watched: BTreeMap<u64, Option<Record>>,
    /// The results that [contenders](crate::contenders) have not seen yet, by the numbers of their calls.
    pub(crate) lock_answers: BTreeMap<u64, Outcome>,
    pub(crate) counts: Counts,
    pub(crate) trace: Trace,
    /// Set when the healing phase begins. No faults happen from then on.
    pub(crate) healed: bool,
    queue: BinaryHeap<Reverse<Scheduled>>,
    numbers: u64,
    events: u64,
}

impl Env {
    pub(crate) fn new(schedule: &Schedule, traced: bool, change: impl FnOnce(Plan) -> Plan) -> Self {
        let mut rng = Rng::new(schedule.seed);
        let mut plan = match (schedule.no_data, schedule.rotting) {
            (true, _) => Plan::without_data(&mut rng),
            (_, true) => Plan::with_rot(&mut rng),
            _ if schedule.repeating => Plan::of_repeaters(&mut rng),
            _ if schedule.trees || schedule.queues => Plan::of_seconds(&mut rng),
            _ if schedule.transacts && schedule.seed.is_multiple_of(8) => Plan::of_stragglers(&mut rng),
            _ => Plan::random(&mut rng),
        };
        (plan.transacts, plan.orders_scans) = (schedule.transacts, schedule.ordered);
        if schedule.takeovers {
            plan.unsettle_leaders(&mut rng);
        }
        if schedule.trees {
            plan.make_room_for_trees();
        }
        if schedule.queues {
            plan.make_room_for_queues(schedule.seed);
        }
        if schedule.resizes {
            plan.resize();
        }
        if schedule.surveys {
            plan.survey(&mut rng);
        }
        let fate = Rng::new(rng.next());
        if schedule.transacts && schedule.seed % 8 == 6 {
            // About one value fits into the budget, and a dozen into a node.
            plan.memory = MemoryLimits { budget: 8, total: 100, reads: 16, ..plan.memory };
        }
        if matches!(schedule.seed % 16, 10 | 11) {
            // The values here are small, and would never exceed an allowance.
            plan.memory.least_allowance = 0;
        }
        plan.calm(&schedule.calm);
        plan.duration = schedule.until.unwrap_or(plan.duration);
        let plan = change(plan);
        if schedule.salt > 0 {
            rng = Rng::new(rng.next() ^ schedule.salt);
        }
        let links = schedule.slow_links.then(|| Links::for_values_of(rng.pick(&[10, 10, 3_000, 50_000])));
        let prints = crate::setting("THRIFTY_SIM_TRACE", 0) > 0;
        Env {
            links,
            setup: None,
            now: 0,
            suspended_ms: 0,
            replies_have_time: false,
            gossip: Gossip::new(plan.detect, plan.suspicion),
            checker: Checker::new(plan.keys.len()),
            history: History::default(),
            deals: Deals::default(),
            trees: schedule.trees.then(|| Trees::new(schedule.seed)),
            queues: schedule.queues.then(|| queues::Ledger::new(schedule.seed)),
            backups: schedule.backs_up.then(Backups::default),
            stalled: BTreeMap::new(),
            holds_back: None,
            held: Vec::new(),
            plan,
            rng,
            fate,
            progress: BTreeMap::new(),
            reached: BTreeMap::new(),
            vitals: BTreeMap::new(),
            one_has: BTreeSet::new(),
            watched: BTreeMap::new(),
            lock_answers: BTreeMap::new(),
            counts: Counts::default(),
            trace: Trace {
                on: traced || prints,
                prints,
                most: crate::setting("THRIFTY_SIM_TAIL", 150) as usize,
                ..Trace::default()
            },
            healed: false,
            queue: BinaryHeap::new(),
            numbers: 0,
            events: 0,
        }
    }

    /// Monotonic time in the type that the core expects.
    pub(crate) fn moment(&self) -> Moment {
        Moment::from_micros(self.now)
    }

    /// What a wall clock shows that is off by `skew_ms`.
    pub(crate) fn wall_ms(&self, skew_ms: i64) -> u64 {
        (WALL_START_MS + self.suspended_ms + self.now / MS).saturating_add_signed(skew_ms)
    }

    /// A number that is never given twice.
    pub(crate) fn fresh(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// How long the programs of a key or a batch take, if that is less than `longest`.
    pub(crate) fn program_time(&mut self, longest: Micros) -> Micros {
        if self.queues.as_ref().is_some_and(|ledger| ledger.is_scripted) {
            return 0;
        }
        self.rng.below(longest)
    }

    /// Adds a line to the trace.
    pub(crate) fn note(&mut self, line: impl FnOnce() -> String) {
        if self.trace.on {
            self.trace.add(self.now, line());
        }
    }

    pub(crate) fn count(&mut self, kind: Kind) {
        self.counts.add(kind, 1);
    }

    /// Calls a function with another source of random numbers than the network's.
    pub(crate) fn with_luck<T>(&mut self, luck: &mut Rng, does: impl FnOnce(&mut Env) -> T) -> T {
        std::mem::swap(&mut self.rng, luck);
        let done = does(self);
        std::mem::swap(&mut self.rng, luck);
        done
    }

    /// Schedules an event after a delay.
    pub(crate) fn after(&mut self, delay: Micros, event: Event) {
        self.events += 1;
        let number = self.events;
        self.queue.push(Reverse(Scheduled { at: self.now + delay, number, event }));
    }

    /// Takes the next event and sets the time to it.
    pub(crate) fn next(&mut self) -> Option<Event> {
        let Reverse(scheduled) = self.queue.pop()?;
        self.now = scheduled.at;
        Some(scheduled.event)
    }

    /// Sends a packet. The network decides when it arrives, and how often.
    pub(crate) fn send(&mut self, from: Index, to: Index, packet: Packet) {
        // Only packets that are safe to receive twice are duplicated. A forwarded request that ran twice would have two
        // versions.
        let once = matches!(packet, Packet::Forward(_) | Packet::Done { .. });
        if !self.healed && !once && self.rng.chance(self.plan.doubled) {
            self.count(Kind::Doubled);
            self.transmit(from, to, packet.clone());
        }
        self.transmit(from, to, packet);
    }

    /// Sends the requests on that were held back.
    pub(crate) fn release(&mut self) {
        self.holds_back = None;
        for (from, to, packet) in std::mem::take(&mut self.held) {
            self.transmit(from, to, packet);
        }
    }

    fn transmit(&mut self, from: Index, to: Index, packet: Packet) {
        if let (Packet::Forward(forward), Some(is_held)) = (&packet, self.holds_back)
            && is_held(&forward.request)
        {
            return self.held.push((from, to, packet));
        }
        let of_layouts = matches!(
            packet,
            Packet::Membership(_)
                | Packet::Join(_)
                | Packet::Layout(_)
                | Packet::Epoch(..)
                | Packet::Forced(_)
        );
        let asks = matches!(packet, Packet::Ask { .. } | Packet::Sets(_));
        let unheard = match self.gossip.cut_between(from, to) {
            None if of_layouts && self.gossip.is_deaf(to, self.now) => Some(Kind::Deaf),
            None if asks && self.gossip.is_numb(to, self.now) => Some(Kind::Numb),
            None if !self.can_call(from, to) && !packet.is_reply() => Some(Kind::Cut),
            cut => cut,
        };
        let writes = matches!(&packet, Packet::Sets(message) if executor::has_commands(message));
        let brings =
            matches!(packet, Packet::Membership(Message::Install(_)) | Packet::Layout(_) | Packet::Forced(_));
        let lost = match () {
            () if writes => self.plan.lost + self.plan.lost_writes,
            () if brings => self.plan.lost + self.plan.lost_layouts,
            () => self.plan.lost,
        };
        if !self.healed
            && let Some(cause) = unheard.or_else(|| self.rng.chance(lost).then_some(Kind::Lost))
        {
            self.count(cause);
            self.note(|| format!("lost ({cause:?}) {from} -> {to} {packet:?}"));
            return;
        }
        let mut delay = self.rng.range(self.plan.delay / 4, self.plan.delay * 2);
        if !self.healed && self.rng.chance(self.plan.late) {
            self.count(Kind::Late);
            delay += self.rng.below(self.plan.lateness);
        }
        delay += self.straggles(from, to, &packet);
        if let Some(links) = &mut self.links {
            let Some(on_link) = links.carry(from, to, &packet, self.now) else {
                return self.count(Kind::LostOnLink);
            };
            delay += on_link;
        }
        let is_page = matches!(&packet, Packet::Sets(message) if executor::is_page(message));
        if !self.healed && self.plan.page_delay > 0 && is_page {
            delay += self.rng.below(self.plan.page_delay);
        }
        let ring = self.gossip.ring(from);
        self.after(delay, Event::Deliver { from, to, ring, packet: Box::new(packet) });
    }
}
