//! What a seed determines about a run: its ring, the quality of its network and disks, and how often which fault
//! strikes.
//!
//! Each seed gives every kind of fault its own weight, often zero ("swarm testing", Groce et al. 2012). Runs in which a
//! few kinds of fault pile up find more bugs than runs with a little of everything.

use crate::env::{HOUR, MS, Micros, SECOND};
use crate::executor::Limits;
use crate::no_data::Host;
use crate::repeats::Repeats;
use crate::stragglers::Straggler;
use bytes::Bytes;
use check::rng::Rng;
use std::time::Duration;
use thrifty_core::coordinator::MemoryLimits;
use thrifty_core::ring::layout::Replicas;
use thrifty_core::ring::transition::Patience;

/// A failure, or a change that an operator makes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    Crash,
    CrashAll,
    /// All nodes are restarted one after the other.
    Upgrade,
    /// A node is lost with its disk. Never more nodes than the ring can bear.
    Kill,
    Cut,
    /// Some nodes can receive but not send.
    CutOneWay,
    /// Each node hears only its two neighbours.
    CutToRing,
    /// A process stands still for a while, then continues without noticing.
    Pause,
    /// Some nodes receive no layouts for a while, and keep serving at their old epoch.
    Deaf,
    /// Some nodes receive no questions and no messages of the sets for a while, but everything else.
    Numb,
    Mistake,
    /// All nodes take one node for dead, if possible one that is pulling segments.
    Doubt,
    ClockJump,
    /// A wall clock jumps by up to an hour, or by centuries.
    ClockLeap,
    /// A node's disk is full for a while, if possible of one that is pulling segments.
    DiskFull,
    /// Syncs take long for a while, or the disk hangs.
    DiskSlow,
    /// The disk fails at one of the next durable writes, and the process ends.
    DiskFails,
    /// A node loses its disk, within the same limits as `Kill`, and comes back with a new id.
    Wipe,
    /// A node loses its records, and keeps its id and its votes.
    Rot,
    /// Values are damaged on some nodes, or on all.
    RotValues,
    Join,
    Leave,
    LeaveAll,
    Removal,
    /// An operator changes the ring's users.
    Users,
    /// An operator changes the number of replicas.
    Replicas,
    /// The ring loses its majority, and an operator makes the survivors a new ring.
    ForcedRemoval,
}

/// The faults that strike at the worst moment: just after the first node has installed a new layout.
const AMBUSHES: &[Fault] = &[
    Fault::Deaf,
    Fault::Deaf,
    Fault::Numb,
    Fault::Doubt,
    Fault::Doubt,
    Fault::Cut,
    Fault::DiskFull,
    Fault::Crash,
    Fault::CrashAll,
    Fault::CutOneWay,
    Fault::CutToRing,
    Fault::Pause,
    Fault::DiskFails,
];

/// How often each fault strikes in the long run, relative to the others.
const WEIGHTS: [(Fault, u64); 21] = [
    (Fault::Crash, 6),
    (Fault::CrashAll, 1),
    (Fault::Kill, 3),
    (Fault::Wipe, 6),
    (Fault::Cut, 4),
    (Fault::CutOneWay, 2),
    (Fault::CutToRing, 2),
    (Fault::Pause, 4),
    (Fault::Deaf, 6),
    (Fault::Numb, 3),
    (Fault::Mistake, 2),
    (Fault::Doubt, 1),
    (Fault::ClockJump, 1),
    (Fault::ClockLeap, 1),
    (Fault::DiskFull, 4),
    (Fault::DiskSlow, 2),
    (Fault::DiskFails, 4),
    (Fault::Join, 8),
    (Fault::Leave, 8),
    (Fault::LeaveAll, 1),
    (Fault::Removal, 2),
];

/// The parts of a plan that a schedule can switch off.
pub(crate) const CALMED: &[&str] = &[
    "late",
    "lost",
    "lost-writes",
    "lost-layouts",
    "doubled",
    "direct",
    "suspicion",
    "skew",
    "slow-pages",
    "scans",
    "conditional",
    "collect",
    "bursts",
    "limits",
];

impl Fault {
    /// The fault of that name.
    pub(crate) fn named(name: &str) -> Option<Fault> {
        WEIGHTS
            .iter()
            .map(|(fault, _)| *fault)
            .chain([
                Fault::ForcedRemoval,
                Fault::Users,
                Fault::Upgrade,
                Fault::Rot,
                Fault::RotValues,
                Fault::Replicas,
            ])
            .find(|fault| format!("{fault:?}") == name)
    }
}

/// What the faults of a run have in common.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Theme {
    Mixed,
    Laggards,
    Newcomers,
    Survivors,
    Blackouts,
    Shrinkers,
    Collectors,
    Rivals,
    Veterans,
    NoData,
    Repeaters,
    Stragglers(Straggler),
}

/// Everything that is fixed at the start of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Members of the first ring.
    pub(crate) nodes: usize,
    /// Each node is one of these, by chance.
    pub(crate) hosts: &'static [Host],
    pub(crate) replicas: Replicas,
    pub(crate) segments: u64,
    pub(crate) keys: Vec<Bytes>,
    /// How many of the keys, the first ones, never expire. Values under the other keys do.
    pub(crate) lasting: usize,
    /// How many requests in ten are deletes.
    pub(crate) deletes: u64,
    /// How many reads in a thousand are scans of the key's segment instead.
    pub(crate) scans: u64,
    /// Whether they merge all segments in key order.
    pub(crate) orders_scans: bool,
    /// Whether they begin with a survey.
    pub(crate) surveys: bool,
    /// How many writes in a thousand have a condition.
    pub(crate) conditional: u64,
    /// Whether tombstones and expired records are collected.
    pub(crate) collects: bool,
    /// Whether clients also send transactions.
    pub(crate) transacts: bool,
    pub(crate) memory: MemoryLimits,
    pub(crate) clients: usize,
    /// A client's pause between two requests.
    pub(crate) think: Micros,
    /// The longest time that a coordinator works on a request. Most are short, so that clients don't only wait; long
    /// ones outlive whole transitions.
    pub(crate) deadlines: &'static [Micros],
    /// Whether all requests are at QUORUM, and have the longest of these times.
    pub(crate) is_plain: bool,
    /// When the faults end.
    pub(crate) duration: Micros,

    /// The usual delay of a packet.
    pub(crate) delay: Micros,
    /// How many packets in a thousand are late, by up to `lateness`.
    pub(crate) late: u64,
    pub(crate) lateness: Micros,
    /// How many packets in a thousand are lost.
    pub(crate) lost: u64,
    /// How many messages with entries in a thousand are lost in addition, so that replicas differ.
    pub(crate) lost_writes: u64,
    /// The same for packets that carry a layout, so that nodes are at different epochs.
    pub(crate) lost_layouts: u64,
    /// How many packets in a thousand arrive twice.
    pub(crate) doubled: u64,

    /// The time from a write to the next sync.
    pub(crate) sync_delay: Micros,
    pub(crate) ask_timeout: Micros,
    /// How long a backup waits for an answer.
    pub(crate) backup_timeout: Micros,
    /// The size of a page of a scan or a backup.
    pub(crate) page_bytes: usize,
    /// The usual time between two ticks of a node.
    pub(crate) tick: Micros,
    /// How much longer than other packets those with a page of a copy take at most, until the faults end.
    pub(crate) page_delay: Micros,
    /// How long it takes to notice that a node died.
    pub(crate) detect: Micros,
    pub(crate) patience: Patience,
    /// How far wall clocks are off at most.
    pub(crate) skew_ms: u64,
    /// The longest time that a crashed node stays down.
    pub(crate) down: Micros,
    /// Whether clients send several requests for one key at once, and programs.
    pub(crate) bursts: bool,
    /// How many of the conditional puts in a thousand are programs then.
    pub(crate) programs: u64,
    /// How many requests in a thousand go straight to an owner of their key.
    pub(crate) direct: u64,
    pub(crate) repeats: Repeats,
    pub(crate) limits: Limits,

    pub(crate) theme: Theme,
    /// The time between two faults.
    pub(crate) fault_every: Micros,
    /// The time between two joins or leaves, in addition to those that are faults; 0 for none.
    pub(crate) churn_every: Micros,
    /// How many new layouts in a thousand bring a fault with them.
    pub(crate) ambush: u64,
    /// The kinds of these faults.
    pub(crate) ambushes: &'static [Fault],
    /// They strike at most this long after the layout was installed.
    pub(crate) ambush_within: Micros,
    /// How many nodes in a thousand are suspected without a reason.
    pub(crate) suspicion: u64,
    /// The longest time that a node takes a live one for dead.
    pub(crate) mistaken: Micros,
    pub(crate) weights: Vec<(Fault, u64)>,
}

impl Plan {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        let replicas = match rng.below(20) {
            0 => Replicas::All,
            1..3 => Replicas::Count(1),
            3..6 => Replicas::Count(2),
            6..8 => Replicas::Count(5),
            8..10 => Replicas::Count(4),
            _ => Replicas::Count(3),
        };
        let keys = rng.range(1, 7);
        let mut weights = WEIGHTS.to_vec();
        for (_, weight) in &mut weights {
            *weight *= rng.pick(&[0, 0, 1, 1, 4]);
        }
        if !rng.chance(100) {
            weights.retain(|(fault, _)| *fault != Fault::LeaveAll);
        }
        // Drawn from a generator of its own, so that these don't change the rest of a seed's run.
        weights.push((Fault::Users, Rng::new(rng.clone().next() ^ 8).pick(&[0, 0, 4, 16])));
        let remove_after = match rng.below(3) {
            0 => Duration::from_millis(rng.range(800, 3_000)),
            _ => Duration::from_secs(300),
        };
        // Nodes report progress twice a second. With a shorter timeout no transition would ever finish.
        let pull_timeout = Duration::from_millis(rng.range(1_100, 3_000));
        let mut plan = Plan {
            nodes: rng.range(1, 7) as usize,
            hosts: &[Host::KeepsData],
            replicas,
            segments: rng.pick(&[1, 1, 1, 2, 2, 4, 8, 16]),
            keys: (0..keys).map(|key| Bytes::from(format!("k{key}"))).collect(),
            lasting: 0,
            deletes: 1,
            // Drawn from a generator of its own, so that scans don't change the rest of a seed's run.
            scans: Rng::new(rng.clone().next() ^ 5).pick(&[0, 0, 0, 200, 800]),
            orders_scans: false,
            surveys: false,
            conditional: Rng::new(rng.clone().next() ^ 7).pick(&[0, 0, 300, 800]),
            collects: false,
            transacts: false,
            memory: MemoryLimits::default(),
            clients: rng.range(2, 10) as usize,
            think: rng.range(2 * MS, 40 * MS),
            deadlines: &[300 * MS, 300 * MS, 300 * MS, 1_000 * MS, 5_000 * MS],
            is_plain: false,
            duration: rng.range(5 * SECOND, 16 * SECOND),
            delay: rng.pick(&[300, 1_000, 1_000, 3_000, 10_000]),
            late: rng.pick(&[0, 10, 30, 100]),
            lateness: rng.range(20 * MS, 800 * MS),
            lost: rng.pick(&[0, 5, 20, 100, 200]),
            lost_writes: rng.pick(&[0, 0, 200, 400]),
            lost_layouts: rng.pick(&[0, 0, 300, 600]),
            doubled: rng.pick(&[0, 0, 10, 50]),
            sync_delay: rng.pick(&[MS, 3 * MS, 10 * MS, 30 * MS]),
            ask_timeout: rng.range(60 * MS, 250 * MS),
            backup_timeout: rng.range(120 * MS, 500 * MS),
            page_bytes: rng.pick(&[1, 100, 10_000]),
            tick: 100 * MS,
            detect: rng.range(100 * MS, 800 * MS),
            patience: Patience { pull_timeout, remove_after, ..Patience::default() },
            skew_ms: rng.pick(&[0, 5, 500, 20_000]),
            down: rng.pick(&[100 * MS, 500 * MS, SECOND, 3 * SECOND]),
            bursts: rng.chance(500),
            programs: 300,
            direct: rng.pick(&[0, 50, 300, 700]),
            repeats: Repeats::random(&mut Rng::new(rng.clone().next() ^ 11)),
            limits: Limits::random(&mut Rng::new(rng.clone().next() ^ 12)),
            page_delay: rng.pick(&[0, 0, 0, 30 * MS, 300 * MS]),
            fault_every: rng.range(100 * MS, 900 * MS),
            churn_every: rng.pick(&[0, 500 * MS, 1_000 * MS, 2_000 * MS]),
            ambushes: AMBUSHES,
            ambush_within: 150 * MS,
            theme: Theme::Mixed,
            ambush: rng.pick(&[0, 300, 700]),
            suspicion: rng.pick(&[0, 0, 100, 400]),
            mistaken: 2 * SECOND,
            weights,
        };
        let theme = rng.below(10);
        match theme {
            0..4 => plan.of_laggards(rng),
            4..7 => plan.of_newcomers(rng),
            7 => plan.of_rivals(rng),
            _ => {}
        }
        if Rng::new(rng.clone().next() ^ 1).chance(140) {
            plan.of_survivors(&mut Rng::new(rng.clone().next() ^ 2));
            return plan;
        }
        if Rng::new(rng.clone().next() ^ 3).chance(30) {
            plan.of_blackouts(&mut Rng::new(rng.clone().next() ^ 4));
            return plan;
        }
        if Rng::new(rng.clone().next() ^ 6).chance(30) {
            plan.of_shrinkers(&mut Rng::new(rng.clone().next() ^ 7));
            return plan;
        }
        if Rng::new(rng.clone().next() ^ 9).chance(10) {
            plan.of_veterans(&mut Rng::new(rng.clone().next() ^ 10));
            return plan;
        }
        // Drawn from a generator of its own, so that collection doesn't change the rest of a seed's run.
        let mut luck = Rng::new(rng.clone().next());
        plan.lasting = plan.keys.len();
        match theme {
            ..=6 if luck.chance(100) => plan.collect(&mut luck),
            8.. if luck.chance(700) => plan.of_collectors(&mut luck),
            8.. if luck.chance(500) => plan.collect(&mut luck),
            _ => {}
        }
        plan
    }

    /// A ring that only divides work. It has the usual faults, and many of its members die for good.
    pub(crate) fn without_data(rng: &mut Rng) -> Self {
        use Host::{KeepsData, KeepsNoData};
        let mut plans = std::iter::repeat_with(|| Plan::random(rng));
        let mut plan = plans.find(|plan| plan.theme == Theme::Mixed).expect("there is no last plan");
        plan.theme = Theme::NoData;
        plan.hosts = match rng.below(4) {
            0 | 1 => &[KeepsNoData, KeepsNoData, KeepsNoData, KeepsNoData, KeepsData],
            _ => &[KeepsNoData],
        };
        plan.nodes = rng.range(3, 7) as usize;
        plan.replicas = Replicas::Count(rng.pick(&[1, 3]));
        (plan.keys, plan.lasting, plan.clients, plan.collects) = (Vec::new(), 0, 0, false);
        if rng.chance(700) {
            plan.patience.remove_after = Patience::default().remove_after;
        } else {
            plan.patience.remove_after = Duration::from_millis(rng.range(800, 3_000));
        }
        plan.ambushes = &[Fault::Kill, Fault::Kill, Fault::Crash, Fault::Deaf, Fault::Doubt, Fault::Cut];
        plan.weights.extend([(Fault::Kill, 10), (Fault::Wipe, 10), (Fault::Join, 10)]);
        plan
    }

    /// Collects tombstones and expired records often, and adds some keys whose values expire.
    fn collect(&mut self, rng: &mut Rng) {
        self.collects = true;
        self.patience.collect_every = Duration::from_millis(rng.range(50, 1_500));
        self.deletes = rng.pick(&[1, 2, 3]);
        self.keys.extend((0..rng.below(3)).map(|key| Bytes::from(format!("x{key}"))));
    }

    /// A theme: tombstones are collected at once, and old messages arrive when no owner remembers the tombstone that
    /// should supersede them.
    fn of_collectors(&mut self, rng: &mut Rng) {
        self.theme = Theme::Collectors;
        self.keys.truncate(rng.pick(&[1, 2, 6]));
        self.lasting = self.keys.len();
        self.collect(rng);
        self.patience.collect_every = Duration::from_millis(rng.range(50, 300));
        self.nodes = rng.range(3, 6) as usize;
        self.replicas = Replicas::Count(rng.pick(&[2, 3, 3]));
        self.segments = rng.pick(&[1, 2, 8]);
        self.clients = rng.range(2, 6) as usize;
        self.think = rng.pick(&[10 * MS, 40 * MS, 200 * MS, 500 * MS]);
        self.delay = 1_000;
        self.sync_delay = MS;
        self.suspicion = 0;
        // The bugs that are hardest to find here are found by reads. Other seeds scan deleted keys.
        self.scans = 0;
        self.conditional = if self.conditional == 800 { 800 } else { 0 };
        self.detect = 100 * MS;
        self.skew_ms = rng.pick(&[0, 20_000]);
        self.lost = rng.pick(&[0, 5]);
        self.lost_writes = rng.pick(&[0, 800, 800]);
        self.late = rng.pick(&[30, 100, 300]);
        self.lateness = rng.range(500 * MS, 4 * SECOND);
        self.deadlines = &[5_000 * MS];
        self.direct = rng.pick(&[0, 300, 700]);
        self.fault_every = 1_500 * MS;
        self.churn_every = rng.pick(&[0, 1_000 * MS, 2_000 * MS]);
        self.down = 100 * MS;
        self.ambush = rng.pick(&[0, 300]);
        if rng.chance(300) {
            // Nothing disturbs the ring, except that segments move back and forth between owners.
            (self.nodes, self.replicas, self.segments) = (3, Replicas::Count(2), 8);
            (self.late, self.lost, self.lost_writes, self.lost_layouts, self.ambush) = (0, 0, 0, 0, 0);
            (self.deletes, self.think, self.clients) = (3, 200 * MS, 4);
            // New nodes with slow clocks soon write keys that were deleted and collected.
            (self.skew_ms, self.direct) = (20_000, 700);
            self.churn_every = 1_800 * MS;
            self.weights = vec![(Fault::Leave, 1), (Fault::Join, 1)];
        }
    }

    /// A theme: owners miss whole transitions and keep serving at an old epoch, while others miss writes.
    fn of_laggards(&mut self, rng: &mut Rng) {
        self.theme = Theme::Laggards;
        self.nodes = rng.range(4, 7) as usize;
        self.replicas = Replicas::Count(3);
        self.segments = rng.pick(&[1, 1, 2]);
        self.keys.truncate(2);
        self.clients = rng.range(5, 9) as usize;
        self.delay = 1_000;
        self.lost = rng.pick(&[0, 5]);
        self.lost_writes = rng.pick(&[200, 400]);
        self.lost_layouts = rng.pick(&[300, 600, 800]);
        self.sync_delay = MS;
        self.ask_timeout = 60 * MS;
        self.direct = 700;
        self.suspicion = rng.pick(&[100, 400]);
        self.churn_every = 500 * MS;
        self.ambush = 0;
        self.fault_every = 1_500 * MS;
        self.weights = vec![(Fault::Deaf, 8), (Fault::Join, 2), (Fault::Wipe, rng.pick(&[0, 0, 1]))];
    }

    /// A theme: all owners of a segment are replaced. New owners with slow clocks lead, and the old owners don't
    /// answer them.
    fn of_newcomers(&mut self, rng: &mut Rng) {
        self.theme = Theme::Newcomers;
        self.nodes = rng.range(2, 6) as usize;
        self.replicas = Replicas::Count(rng.pick(&[1, 1, 2, 3]));
        self.segments = rng.pick(&[1, 2]);
        self.keys.truncate(3);
        self.skew_ms = 20_000;
        self.lost_writes = rng.pick(&[0, 300, 600]);
        self.lost_layouts = rng.pick(&[0, 300, 600]);
        self.direct = 700;
        self.sync_delay = MS;
        self.churn_every = 500 * MS;
        self.clients = rng.range(5, 9) as usize;
        self.lost = rng.pick(&[20, 100]);
        self.deadlines = &[1_000 * MS, 5_000 * MS];
        self.ambush = rng.pick(&[0, 700]);
        self.ambushes = &[Fault::Numb, Fault::Numb, Fault::Deaf];
    }

    /// A theme: a ring loses its majority, and an operator makes the survivors a new ring.
    fn of_survivors(&mut self, rng: &mut Rng) {
        self.theme = Theme::Survivors;
        self.lasting = self.keys.len();
        self.nodes = rng.range(3, 8) as usize;
        self.replicas = Replicas::Count(rng.pick(&[1, 2, 3, 3, 3, 5, 7]));
        self.segments = rng.pick(&[1, 2, 4]);
        self.detect = rng.range(100 * MS, 300 * MS);
        self.suspicion = 0;
        self.delay = 1_000;
        self.lost = rng.pick(&[0, 20, 200]);
        self.lost_layouts = rng.pick(&[0, 300, 600]);
        self.down = 500 * MS;
        self.ambush = rng.pick(&[0, 300]);
        self.ambushes = &[Fault::ForcedRemoval];
        self.churn_every = rng.pick(&[300 * MS, 500 * MS, 1_000 * MS]);
        self.fault_every = 700 * MS;
        self.weights = vec![(Fault::ForcedRemoval, 3), (Fault::Crash, 1), (Fault::Join, 1), (Fault::Deaf, 1)];
        if rng.chance(250) {
            // No new nodes join, so segments that have too few owners left can't get others.
            (self.nodes, self.replicas) = (rng.range(5, 8) as usize, Replicas::Count(3));
            (self.churn_every, self.ambush, self.weights) = (0, 0, vec![(Fault::ForcedRemoval, 1)]);
        }
    }

    /// A theme: disks are slow, and the power fails while segments move.
    fn of_blackouts(&mut self, rng: &mut Rng) {
        self.theme = Theme::Blackouts;
        self.lasting = self.keys.len();
        self.nodes = rng.range(2, 5) as usize;
        self.replicas = Replicas::Count(rng.pick(&[1, 1, 2, 3]));
        self.segments = rng.pick(&[1, 2]);
        self.clients = rng.range(5, 9) as usize;
        self.think = 10 * MS;
        self.delay = 1_000;
        self.lost = 0;
        self.lost_layouts = 0;
        self.suspicion = 0;
        self.sync_delay = rng.pick(&[30 * MS, 100 * MS]);
        self.deadlines = &[1_000 * MS, 5_000 * MS];
        self.down = 100 * MS;
        self.churn_every = 500 * MS;
        self.fault_every = SECOND;
        self.ambush = 700;
        self.ambushes = &[Fault::CrashAll, Fault::Crash];
        self.weights = vec![(Fault::Join, 1), (Fault::Crash, 1)];
    }

    /// A theme: replicas differ, and the ring shrinks and grows again before they have caught up.
    fn of_shrinkers(&mut self, rng: &mut Rng) {
        self.theme = Theme::Shrinkers;
        // So many keys that few are fetched for a request.
        self.keys = (0..30).map(|key| Bytes::from(format!("k{key}"))).collect();
        self.lasting = self.keys.len();
        self.nodes = rng.pick(&[3, 3, 5]);
        self.replicas = Replicas::Count(self.nodes as u16);
        self.segments = 1;
        self.clients = 3;
        self.think = 50 * MS;
        self.delay = 1_000;
        (self.lost, self.late, self.lost_layouts, self.suspicion, self.scans) = (0, 0, 0, 0, 0);
        self.lost_writes = 400;
        self.ambush = 0;
        self.fault_every = 2 * SECOND;
        self.churn_every = rng.pick(&[300 * MS, 600 * MS]);
        self.weights = vec![(Fault::Leave, 1), (Fault::Join, 1)];
    }

    /// A theme: the ring lives for days. Nodes restart minutes and hours apart, stay away for longer than the ring
    /// waits for them, and are replaced. To copy a segment takes minutes. The network is good.
    pub(crate) fn of_veterans(&mut self, rng: &mut Rng) {
        self.theme = Theme::Veterans;
        self.keys = (0..30).map(|key| Bytes::from(format!("k{key}"))).collect();
        self.lasting = self.keys.len();
        self.nodes = rng.range(3, 6) as usize;
        self.replicas = Replicas::Count(3);
        self.segments = rng.pick(&[1, 4]);
        self.duration = rng.range(12 * HOUR, 48 * HOUR);
        self.patience = Patience::default();
        self.tick = 1_500 * MS;
        self.clients = 2;
        self.think = 600 * SECOND;
        self.deadlines = &[1_000 * MS];
        (self.late, self.lost, self.lost_writes, self.lost_layouts, self.doubled) = (0, 0, 0, 0, 0);
        (self.suspicion, self.scans) = (0, 0);
        self.detect = 2 * SECOND;
        self.limits.page_bytes = 100;
        self.page_delay = 4 * SECOND;
        self.down = rng.pick(&[60 * SECOND, 280 * SECOND, 280 * SECOND, 900 * SECOND]);
        self.fault_every = rng.pick(&[600 * SECOND, HOUR, 4 * HOUR]);
        self.churn_every = rng.pick(&[0, 8 * HOUR]);
        self.ambush = 700;
        self.ambushes = &[Fault::Crash];
        self.ambush_within = 120 * SECOND;
        self.weights = vec![(Fault::Crash, 20), (Fault::Upgrade, 2), (Fault::Leave, 1), (Fault::Join, 1)];
    }

    /// A theme: several nodes take themselves for the claimant. Their proposals arrive late, and they keep crashing
    /// while they propose.
    fn of_rivals(&mut self, rng: &mut Rng) {
        self.theme = Theme::Rivals;
        self.nodes = rng.range(3, 6) as usize;
        self.segments = 1;
        self.keys.truncate(2);
        self.clients = 2;
        self.delay = rng.pick(&[10 * MS, 30 * MS]);
        self.ask_timeout = 250 * MS;
        self.lost = rng.pick(&[0, 100]);
        self.late = 300;
        self.lateness = SECOND;
        self.lost_layouts = rng.pick(&[300, 800]);
        self.suspicion = 0;
        self.patience.remove_after = Duration::from_millis(rng.range(300, 1_000));
        self.down = rng.pick(&[20 * MS, 100 * MS]);
        self.churn_every = 200 * MS;
        self.fault_every = 60 * MS;
        // A new claimant listens for three seconds before it proposes anything but other users.
        self.mistaken = 8 * SECOND;
        self.ambush = 0;
        self.weights = vec![
            (Fault::Mistake, 8),
            (Fault::Users, 8),
            (Fault::Crash, rng.pick(&[0, 2, 8])),
            (Fault::DiskFails, rng.pick(&[0, 2])),
        ];
    }

    /// Lets an operator change the number of replicas about as often as a third of the other faults strike.
    pub(crate) fn resize(&mut self) {
        let others = self.weights.iter().map(|(_, weight)| weight).sum::<u64>();
        self.weights.push((Fault::Replicas, 1 + others / 3));
    }

    /// Switches some parts of the plan off, by the names in [`CALMED`].
    pub(crate) fn calm(&mut self, names: &[&str]) {
        for name in names {
            match *name {
                "late" => self.late = 0,
                "lost" => self.lost = 0,
                "lost-writes" => self.lost_writes = 0,
                "lost-layouts" => self.lost_layouts = 0,
                "doubled" => self.doubled = 0,
                "direct" => self.direct = 0,
                "suspicion" => self.suspicion = 0,
                "skew" => self.skew_ms = 0,
                "slow-pages" => self.page_delay = 0,
                "scans" => self.scans = 0,
                "conditional" => self.conditional = 0,
                "collect" => self.collects = false,
                "bursts" => self.bursts = false,
                "limits" => self.limits = Limits::GENEROUS,
                _ => unreachable!("named in CALMED"),
            }
        }
    }

    /// Draws the next fault; `None` if all weights are zero.
    pub(crate) fn fault(&self, rng: &mut Rng) -> Option<Fault> {
        let sum = self.weights.iter().map(|(_, weight)| weight).sum();
        let mut at = rng.below(sum);
        for (fault, weight) in &self.weights {
            if at < *weight {
                return Some(*fault);
            }
            at -= weight;
        }
        None
    }
}
