//! What a seed stands for: a ring, rounds of conditions and acts, and perhaps a disaster at the end.
//!
//! A schedule stays within what the ring promises to survive. So a round destroys the copies of at most one node, and
//! has at most one wrong clock. Machines are named by their *place* in the network.

use super::group::WORKERS;
use crate::rig::LinkFault;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::fmt;

/// The fewest nodes, and the most. The fewest are also the replicas of a new ring.
pub(super) const FEWEST: usize = 3;
pub(super) const PLACES: usize = 5;

/// The rounds of a schedule. Few, so that a failure is repeated in a minute.
const ROUNDS: usize = 4;

/// The time of a sync on a disk that hangs.
pub(super) const HANGS_MS: i64 = 3_600_000;

/// The seeds that are multiples of this have bad links. The others have none, because such a round takes long.
const BAD_LINKS_EVERY: u64 = 5;

/// The time that the ring has to adapt to a bad link. Its round lasts so much longer.
const ADAPTS_MS: u64 = 10_000;

/// Up to this round trip, gossip keeps a node up. Above it, the node may go down and up again.
const STAYS_UP_MS: u32 = 1_000;

/// What a machine suffers during a round.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    /// The node is stopped, one of its files is damaged, and it starts again. The seed chooses the file and the damage.
    Damaged {
        place: usize,
        seed: u32,
    },
    /// The node loses its disk, and a new one replaces it.
    Reinstalled {
        place: usize,
    },
    /// The node dies, and the operator removes it. It returns with its old data.
    Removed {
        place: usize,
    },
    /// Another program leaves so much of the disks free.
    Full {
        places: Vec<usize>,
        free_mib: u64,
    },
    Slow {
        place: usize,
        sync_ms: i64,
    },
    WrongClock {
        place: usize,
        ahead_s: i64,
    },
    /// The nodes get SIGKILL so many times, with starts in between.
    Killed {
        places: Vec<usize>,
        times: usize,
    },
    Paused {
        places: Vec<usize>,
    },
    /// The packets between these nodes and the `others` are lost, in one direction or in both.
    CutOff {
        places: Vec<usize>,
        others: Vec<usize>,
        outward: bool,
        inward: bool,
    },
    /// So many callers of one program write values of this size, as fast as they can.
    Overloaded {
        callers: usize,
        bytes: usize,
    },
    BadLink(BadLink),
}

/// A fault of all links of a node, or of only one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct BadLink {
    pub(super) place: usize,
    pub(super) only_to: Option<usize>,
    pub(super) fault: LinkFault,
}

/// What the ring is asked to do during a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Act {
    Join {
        place: usize,
    },
    Leave {
        place: usize,
    },
    Replicas {
        count: usize,
    },
    Restart {
        place: usize,
    },
    Scrub,
    /// Many values expire, and are collected.
    Collection,
    Backup {
        one_moment: bool,
    },
    /// The backup of another ring is restored into this one.
    Restore,
    Handover {
        worker: usize,
        how: Handover,
    },
}

/// Why a worker loses its shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Handover {
    Interrupt,
    Kill,
    Pause,
}

/// What no client survives unharmed, but the backups must. It comes after the load has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Disaster {
    /// All nodes but one are lost, and one of their machines makes a new ring.
    SecondRing,
    /// All clocks are days ahead during one backup.
    FastClocks,
}

#[derive(Debug)]
pub(super) struct Round {
    pub(super) conditions: Vec<Condition>,
    pub(super) acts: Vec<Act>,
    /// How long the acts have run when the conditions begin. If it is negative, the conditions come first.
    pub(super) head_start_ms: i64,
    /// The conditions last at least so long.
    pub(super) lasts_ms: u64,
    /// If "may lose N" is tried, the order in which nodes are chosen for that.
    pub(super) trial: Option<Vec<usize>>,
}

#[derive(Debug)]
pub(super) struct Shape {
    /// The first places have a node at the start.
    pub(super) nodes: usize,
    pub(super) segments: u32,
    /// The places take turns in being in one of so many zones.
    pub(super) zones: Option<usize>,
    /// Whether each data directory is the mount point of its disk.
    pub(super) on_mount_points: bool,
}

pub(super) struct Schedule {
    pub(super) shape: Shape,
    pub(super) rounds: Vec<Round>,
    pub(super) disaster: Option<Disaster>,
}

impl Schedule {
    pub(super) fn of(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let shape = Shape {
            nodes: *[3, 3, 4, 5].choose(&mut rng).unwrap(),
            segments: if rng.random_ratio(1, 5) { 1024 } else { 64 },
            zones: *[None, None, Some(2), Some(3)].choose(&mut rng).unwrap(),
            on_mount_points: rng.random(),
        };
        let disasters = [None, None, Some(Disaster::SecondRing), Some(Disaster::FastClocks)];
        let disaster = *disasters.choose(&mut rng).unwrap();
        let mut draw = Draw { rng, members: (0..shape.nodes).collect(), replicas: FEWEST, free: Vec::new() };
        let (members, mut rounds): (Vec<_>, Vec<_>) =
            (0..ROUNDS).map(|_| (draw.members.clone(), draw.round())).unzip();
        rounds.iter_mut().for_each(|round| round.conditions.extend(draw.overload()));
        if seed.is_multiple_of(BAD_LINKS_EVERY) {
            rounds.iter_mut().zip(members).for_each(|(round, members)| draw.add_bad_link(round, members));
        }
        Schedule { shape, rounds, disaster }
    }

    pub(super) fn has_bad_links(&self) -> bool {
        self.rounds.iter().any(|round| BadLink::among(&round.conditions).is_some())
    }

    pub(super) fn remove_bad_links(&mut self) {
        for round in &mut self.rounds {
            round.conditions.retain(|it| !matches!(it, Condition::BadLink(_)));
        }
    }

    pub(super) fn has(&self, is_meant: impl Fn(&Act) -> bool) -> bool {
        self.rounds.iter().flat_map(|round| &round.acts).any(is_meant)
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:?}", self.shape)?;
        (1..).zip(&self.rounds).try_for_each(|(number, round)| writeln!(f, "{number}. {round:?}"))?;
        self.disaster.iter().try_for_each(|disaster| writeln!(f, "At the end: {disaster:?}"))
    }
}

/// The ring as the rounds so far leave it.
struct Draw {
    rng: StdRng,
    members: Vec<usize>,
    replicas: usize,
    /// The members whose processes nothing in this round stops yet.
    free: Vec<usize>,
}

impl Draw {
    fn round(&mut self) -> Round {
        self.free = self.members.clone();
        let acts = self.one_or_two(Self::act, Act::kind);
        let mut head_start_ms: i64 = self.rng.random_range(-2_000..=1_000);
        let mut new = Vec::new();
        for act in &acts {
            match *act {
                Act::Join { place } => new.push(place),
                Act::Replicas { count } => self.replicas = count,
                _ => {}
            }
        }
        self.members.extend(&new);
        // Only a node that runs can be killed or paused.
        let joiner = new.first().copied().filter(|_| head_start_ms >= 0);
        let mut conditions = self.one_or_two(|draw| draw.condition(joiner), Condition::kind);
        // Those that restart a node come first, so that no other keeps it from stopping.
        conditions.sort_by_key(Condition::kind);
        new.extend(conditions.iter().filter_map(|condition| match condition {
            Condition::Damaged { place, .. } | Condition::Reinstalled { place } => Some(*place),
            _ => None,
        }));
        for condition in &mut conditions {
            // Only a member has to start without any space.
            if let Condition::Full { places, free_mib } = condition
                && places.iter().any(|place| new.contains(place))
            {
                *free_mib = FREE_MIB[0];
            }
        }
        let mut order = self.members.clone();
        order.shuffle(&mut self.rng);
        let is_known = conditions.iter().all(|condition| condition.shows_in_status(self.members.len()));
        let trial = (is_known && self.rng.random()).then_some(order);
        self.members.retain(|place| !acts.contains(&Act::Leave { place: *place }));
        let mut lasts_ms = self.rng.random_range(0..=6_000);
        if acts.contains(&Act::Collection) {
            // The values have to expire, and to be found, while the conditions last.
            (head_start_ms, lasts_ms) = (head_start_ms.max(0), lasts_ms + 7_000);
        }
        Round { conditions, acts, head_start_ms, lasts_ms, trial }
    }

    /// One thing, or two of different kinds.
    fn one_or_two<T>(&mut self, draw: impl Fn(&mut Self) -> Option<T>, kind: fn(&T) -> u8) -> Vec<T> {
        let (count, mut all) = (self.rng.random_range(1..=2), Vec::new());
        while all.len() < count {
            let free = self.free.clone();
            match draw(self).filter(|it| all.iter().all(|other| kind(other) != kind(it))) {
                Some(it) => all.push(it),
                None => self.free = free,
            }
        }
        all
    }

    /// `None` if the ring can't do the act that was drawn.
    fn act(&mut self) -> Option<Act> {
        Some(match self.rng.random_range(0..12) {
            0 | 1 => Act::Join { place: (0..PLACES).find(|place| !self.members.contains(place))? },
            2 | 3 => Act::Leave { place: self.take_one().filter(|_| self.members.len() > FEWEST)? },
            4 | 5 => {
                let count = self.rng.random_range(FEWEST..=self.members.len());
                (count != self.replicas).then_some(Act::Replicas { count })?
            }
            6 => Act::Restart { place: self.take_one()? },
            7 => Act::Scrub,
            8 => Act::Collection,
            9 => Act::Backup { one_moment: self.rng.random_ratio(2, 3) },
            10 => Act::Restore,
            _ => Act::Handover {
                worker: self.rng.random_range(0..WORKERS),
                how: self.any(&[Handover::Interrupt, Handover::Kill, Handover::Pause]),
            },
        })
    }

    fn condition(&mut self, joiner: Option<usize>) -> Option<Condition> {
        let place = *self.members.choose(&mut self.rng)?;
        let minority = self.rng.random_range(1..=(self.members.len() - 1) / 2);
        Some(match self.rng.random_range(0..12) {
            0 => Condition::Damaged { place: self.take_one()?, seed: self.rng.random() },
            1 => Condition::Reinstalled { place: self.take_one()? },
            2 => Condition::Removed { place: self.take_one()? },
            3 | 4 => Condition::Full {
                places: if self.rng.random() { vec![place] } else { self.members.clone() },
                free_mib: self.any(&FREE_MIB),
            },
            5 => Condition::Slow { place, sync_ms: self.any(&[40, 400, HANGS_MS]) },
            6 => Condition::WrongClock {
                place,
                ahead_s: self.any(&[20, 1_800, 2 * 86_400]) * self.any(&[1, -1]),
            },
            7 | 8 => {
                let count = if self.rng.random_ratio(1, 5) { PLACES } else { minority };
                Condition::Killed { places: self.take(count, joiner)?, times: self.rng.random_range(1..=4) }
            }
            9 => Condition::Paused { places: self.take(minority, joiner)? },
            _ => {
                let mut others = self.members.clone();
                others.shuffle(&mut self.rng);
                let places = others.split_off(others.len() - minority);
                if self.rng.random_ratio(1, 3) {
                    others.truncate(1);
                }
                let (outward, inward) = self.any(&[(true, true), (true, false), (false, true)]);
                Condition::CutOff { places, others, outward, inward }
            }
        })
    }

    /// It fits any other condition, so it comes on top of them.
    fn overload(&mut self) -> Option<Condition> {
        let (callers, bytes) = self.any(&[(5_000, 100), (100, 100_000)]);
        self.rng.random_ratio(1, 6).then_some(Condition::Overloaded { callers, bytes })
    }

    /// In half of the rounds, a link between these members is bad. It replaces the other conditions in half of those,
    /// because the checks are strictest for a link alone.
    fn add_bad_link(&mut self, round: &mut Round, mut members: Vec<usize>) {
        if self.rng.random() {
            return;
        }
        members.shuffle(&mut self.rng);
        let fault = match self.rng.random_range(0..4) {
            0 | 1 => LinkFault::Delayed { round_trip_ms: self.any(&[30, 100, 300, 700, 2_000, 10_000]) },
            2 => LinkFault::Narrow { kbit_per_second: self.any(&[1_000, 10_000]) },
            _ => LinkFault::DropsLarge { above: 1_400 },
        };
        let only_to = self.rng.random_ratio(1, 3).then_some(members[1]);
        let link = BadLink { place: members[0], only_to, fault };
        // The truth about a cut assumes that all other links are good.
        if self.rng.random() || round.conditions.iter().any(|it| matches!(it, Condition::CutOff { .. })) {
            round.conditions.clear();
        }
        round.conditions.push(Condition::BadLink(link));
        round.lasts_ms += ADAPTS_MS;
        if link.may_look_cut(&round.conditions)
            || link.drops_large() && !link.is_alone(&round.conditions, &round.acts)
        {
            round.trial = None;
        }
    }

    fn take_one(&mut self) -> Option<usize> {
        Some(self.take(1, None)?[0])
    }

    /// Up to so many of the free members and the joiner.
    fn take(&mut self, count: usize, joiner: Option<usize>) -> Option<Vec<usize>> {
        let mut places: Vec<usize> = self.free.iter().copied().chain(joiner).collect();
        places.shuffle(&mut self.rng);
        places.truncate(count);
        self.free.retain(|place| !places.contains(place));
        (!places.is_empty()).then_some(places)
    }

    fn any<T: Copy>(&mut self, all: &[T]) -> T {
        *all.choose(&mut self.rng).unwrap()
    }
}

/// With this much free space a node refuses values, then also deletes, and then its disk refuses everything.
const FREE_MIB: [u64; 4] = [48, 20, 0, 0];

impl Act {
    fn kind(&self) -> u8 {
        match self {
            // One of these could make another impossible.
            Act::Join { .. } | Act::Leave { .. } | Act::Replicas { .. } => 0,
            Act::Restart { .. } => 1,
            Act::Scrub => 2,
            Act::Collection => 3,
            Act::Backup { .. } => 4,
            Act::Restore => 5,
            Act::Handover { .. } => 6,
        }
    }
}

impl BadLink {
    /// A round has at most one.
    pub(super) fn among(conditions: &[Condition]) -> Option<Self> {
        conditions.iter().find_map(|condition| match condition {
            Condition::BadLink(link) => Some(*link),
            _ => None,
        })
    }

    /// Whether the link between these machines has the fault.
    pub(super) fn is_between(self, one: usize, other: usize) -> bool {
        let leads = |from: usize, to: usize| from == self.place && self.only_to.is_none_or(|it| it == to);
        one != other && (leads(one, other) || leads(other, one))
    }

    /// The machines that this one reaches only over a bad link.
    pub(super) fn across_from(self, place: usize) -> Vec<usize> {
        (0..PLACES).filter(|other| self.is_between(place, *other)).collect()
    }

    /// Whether a machine is at fault. With only one bad link, no node can tell which end that is.
    pub(super) fn blames(self, place: usize) -> bool {
        place == self.place || Some(place) == self.only_to
    }

    pub(super) fn drops_large(self) -> bool {
        matches!(self.fault, LinkFault::DropsLarge { .. })
    }

    /// Whether gossip may fail on this link: because of its delay, or because a flood fills it.
    pub(super) fn may_look_cut(self, conditions: &[Condition]) -> bool {
        matches!(self.fault, LinkFault::Delayed { round_trip_ms } if round_trip_ms > STAYS_UP_MS)
            || conditions.iter().any(|it| matches!(it, Condition::Overloaded { .. }))
    }

    /// Whether nothing else is wrong in its round, and no node stops or gets other segments.
    pub(super) fn is_alone(self, conditions: &[Condition], acts: &[Act]) -> bool {
        let changes_nodes = |act: &Act| {
            matches!(act, Act::Join { .. } | Act::Leave { .. } | Act::Replicas { .. } | Act::Restart { .. })
        };
        conditions == [Condition::BadLink(self)] && !acts.iter().any(changes_nodes)
    }
}

impl Condition {
    /// The machines that suffer it.
    pub(super) fn places(&self) -> &[usize] {
        use Condition::*;
        match self {
            Damaged { place, .. }
            | Reinstalled { place }
            | Removed { place }
            | Slow { place, .. }
            | WrongClock { place, .. } => std::slice::from_ref(place),
            Full { places, .. } | Killed { places, .. } | Paused { places } | CutOff { places, .. } => places,
            Overloaded { .. } => &[],
            Condition::BadLink(link) => std::slice::from_ref(&link.place),
        }
    }

    fn kind(&self) -> u8 {
        match self {
            // Each of these costs a copy.
            Condition::Damaged { .. } | Condition::Reinstalled { .. } | Condition::Removed { .. } => 0,
            Condition::Full { .. } => 1,
            Condition::Slow { .. } => 2,
            Condition::WrongClock { .. } => 3,
            Condition::Killed { .. } => 4,
            Condition::Paused { .. } => 5,
            Condition::CutOff { .. } => 6,
            Condition::Overloaded { .. } => 7,
            Condition::BadLink(_) => 8,
        }
    }

    /// A node knows nothing of damage that nobody has read yet, or of a cut between two others.
    fn shows_in_status(&self, members: usize) -> bool {
        match self {
            Condition::Damaged { .. } => false,
            Condition::CutOff { places, others, .. } => places.len() + others.len() == members,
            _ => true,
        }
    }
}
