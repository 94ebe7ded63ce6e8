//! A change of the ring fills a node once at most, and ends when there is more space.
//!
//! In the other runs a disk is full for a while, whatever it holds. Here it has a size.

use crate::cluster::Cluster;
use crate::env::{Env, Index, Micros, SECOND};
use crate::faults::{CALMED, Plan, Theme};
use crate::node::Process;
use crate::schedule::Schedule;
use bytes::Bytes;
use std::collections::BTreeMap;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::record::{Record, Version};
use thrifty_core::replica::engine::Engine;
use thrifty_core::ring::census::{Census, Vitals};
use thrifty_core::ring::layout::{Layout, Member, Phase, Replicas};
use thrifty_core::ring::node::Liveness;
use thrifty_core::ring::room::size_of;

/// The room on a disk without a size.
const PLENTY: u64 = 1 << 30;

/// The size of a value, and of a page of a copy.
const VALUE_BYTES: usize = 10_000;

/// Without its limit, a node would be filled several times within this time.
const WATCHED: Micros = 40 * SECOND;

impl Process {
    /// The size of all records on its disk.
    fn used(&self) -> u64 {
        self.disk.engine.estimates().iter().map(|(_, stats)| size_of(stats.keys, stats.bytes)).sum()
    }

    /// Checks the free space, as a server does while it stores pages, and regularly. Returns the room.
    pub(crate) fn look_at_disk(&mut self) -> u64 {
        let Some(capacity) = self.disk.capacity else {
            return if self.replica.is_full() { 0 } else { PLENTY };
        };
        let room = capacity.saturating_sub(self.used());
        let was_full = self.replica.set_full(room == 0);
        self.disk.times_full += u32::from(room == 0 && !was_full);
        room
    }

    /// Shows the node's space to its gauge, and returns its vitals.
    pub(crate) fn measure(&mut self, env: &Env) -> Vitals {
        let (room, layout, replica) = (self.look_at_disk(), self.layout(), &self.replica);
        let held = || size_of(replica.totals().keys, replica.totals().bytes);
        self.gauge.observe((self.id, room), &layout, env.moment(), held, || census(&layout, env));
        let (lost, is_full) = (replica.lost_segments().into(), replica.is_full());
        self.gauge.complete(Vitals { lost, is_full, room: Some(room), ..Vitals::default() })
    }

    /// Whether a member would pass this node's request to join on to the claimant.
    pub(crate) fn has_room_to_join(&self, member: &Member, env: &Env) -> bool {
        let (layout, limit) = (self.layout(), env.vitals.get(&self.id).and_then(|vitals| vitals.limit));
        limit.is_none_or(|limit| census(&layout, env).lacks_room_to_join(&layout, member, limit).is_none())
    }
}

fn census(layout: &Layout, env: &Env) -> Census {
    let vitals = layout.ids().filter_map(|id| Some((id, env.vitals.get(&id)?.clone())));
    Census::new(layout, |_| Liveness::Up, BTreeMap::from_iter(vitals))
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Change {
    Replicas,
    Join,
    Leave,
    Removal,
}

impl Cluster {
    fn process_at(&mut self, index: Index) -> &mut Process {
        self.seats[index].process.as_mut().expect("it runs")
    }

    /// Gives each segment the same number of values, on all its owners.
    fn load(&mut self) {
        let layout = self.env.checker.newest().expect("the first ring has a layout").clone();
        let record = Record::value(Version { hlc: 1, node: 1 }, vec![0; VALUE_BYTES]);
        for segment in layout.segments.all() {
            let keys = (0..).map(|number| Bytes::from(format!("load {number}")));
            for key in keys.filter(|key| layout.segment(key) == segment).take(4) {
                for seat in &self.seats {
                    let (engine, slot) =
                        (&seat.any_disk().expect("it has one").engine, layout.slot(seat.member.id, segment));
                    slot.inspect(|slot| engine.replace(*slot, &key, &record).expect("no engine fails here"));
                }
            }
        }
    }

    /// Makes a change in a ring of four nodes with three replicas. The nodes that gain segments have room for one
    /// value.
    fn change_without_room(&mut self, change: Change) -> Result<(), String> {
        self.env.healed = true;
        self.pass(SECOND)?;
        self.load();
        self.pass(2 * SECOND)?;
        let (small, members, replicas) = match change {
            Change::Replicas => (0..4, 4, 4),
            Change::Join => (4..5, 5, 3),
            Change::Leave | Change::Removal => (1..4, 3, 3),
        };
        match change {
            Change::Replicas => self.ask_replicas(1, Replicas::Count(4)),
            Change::Join => self.join(),
            Change::Leave => self.leave(0),
            Change::Removal => self.crash(0),
        }
        self.run_until_checking(1, |cluster| cluster.seats[small.start].process.is_some())?;
        for index in small.clone() {
            let process = self.process_at(index);
            process.disk.capacity = Some(process.used() + 2 * VALUE_BYTES as u64);
        }
        self.pass(WATCHED)?;
        let times = Vec::from_iter(small.clone().map(|index| self.process_at(index).disk.times_full));
        let epoch = self.env.checker.newest().map(|layout| layout.epoch);
        self.pass(WATCHED)?;
        if times.iter().max() != Some(&1) || self.env.checker.newest().map(|layout| layout.epoch) != epoch {
            return Err(format!("the change is tried again, and the nodes were full {times:?} times"));
        }
        small.for_each(|index| self.process_at(index).disk.capacity = Some(PLENTY));
        self.pass(WATCHED)?;
        let layout = self.env.checker.newest().expect("the first ring has a layout");
        let has_ended = layout.phase == Phase::Stable
            && layout.members.len() == members
            && layout.segments.all().all(|segment| layout.current_owners(segment).count() == replicas);
        if has_ended { Ok(()) } else { Err(format!("it doesn't end with more space:\n{}", self.describe())) }
    }
}

fn first_failure(change: Change) -> Option<String> {
    let calm = |seed| Schedule { calm: CALMED.to_vec(), strikes: Some(Vec::new()), ..Schedule::of(seed) };
    let fits = |schedule: &Schedule| {
        let plan = Env::new(schedule, false, |plan| plan).plan;
        (plan.nodes, plan.replicas) == (4, Replicas::Count(3))
            && plan.segments >= 4
            && ![Theme::Veterans, Theme::NoData].contains(&plan.theme)
            && (change != Change::Removal || plan.patience.remove_after.as_secs() < 15)
    };
    let with_small_pages = |mut plan: Plan| {
        plan.limits.page_bytes = VALUE_BYTES;
        plan
    };
    let clusters =
        (0..).map(calm).filter(fits).map(|schedule| Cluster::with_plan(&schedule, false, with_small_pages));
    clusters.take(5).find_map(|mut cluster| {
        let why = cluster.change_without_room(change).err()?;
        Some(format!("{change:?}, seed {}: {why}", cluster.schedule.seed))
    })
}

#[test]
#[ignore = "gate"]
fn a_change_that_has_filled_a_node_waits_for_more_space() {
    for change in [Change::Replicas, Change::Join, Change::Leave, Change::Removal] {
        assert_eq!(first_failure(change), None);
        plant(Some(Mutant::LimitIgnored));
        let failure = first_failure(change);
        plant(None);
        assert!(failure.as_ref().is_some_and(|why| why.contains("tried again")), "{change:?}: {failure:?}");
    }
}
