//! Disks that rot: a node finds at its start that its records are damaged, and [heals](thrifty_core::sets#damage).
//!
//! The design promises that while the other owners have their data. So one disk rots at a time, and only while each
//! segment has another owner and will keep one.
//!
//! Single values rot, too, on any number of nodes. Those without a good copy stay [lost](Record::lost) until the faults
//! end.

use crate::cluster::{Cluster, Seat};
use crate::counts::Kind;
use crate::disk::{Disk, SharedEngine};
use crate::env::{Index, MS};
use crate::faults::{Fault, Plan, Theme};
use bytes::Bytes;
use check::rng::Rng;
use thrifty_core::record::Record;
use thrifty_core::replica::engine::Engine;
use thrifty_core::replica::engine::batch::METADATA_SLOT;
use thrifty_core::replica::healing::Lost;
use thrifty_core::ring::layout::Replicas;
use thrifty_core::ring::token::{Segment, Slot};
use thrifty_core::sets::Placement;

impl Plan {
    /// A ring with the usual faults, whose disks also rot.
    pub(crate) fn with_rot(rng: &mut Rng) -> Self {
        let fits = |plan: &Plan| {
            !matches!(plan.theme, Theme::Survivors | Theme::Veterans | Theme::Rivals)
                && plan.nodes >= 2
                && plan.replicas != Replicas::Count(1)
        };
        let mut plan =
            std::iter::repeat_with(|| Plan::random(rng)).find(fits).expect("there is no last plan");
        plan.weights.retain(|(fault, _)| *fault != Fault::LeaveAll);
        let others = plan.weights.iter().map(|(_, weight)| weight).sum::<u64>().max(1);
        plan.weights.extend([(Fault::Rot, 2 * others), (Fault::Crash, others / 2)]);
        plan.weights.extend(rng.chance(300).then_some((Fault::RotValues, 2 * others)));
        plan.fault_every = plan.fault_every.min(rng.pick(&[150 * MS, 500 * MS]));
        if rng.chance(500) {
            // A node rots while others copy from it, and while its writes are on their way to the other owners.
            (plan.ambush, plan.ambushes, plan.ambush_within) = (700, &[Fault::Rot], 5 * MS);
            (plan.late, plan.lost_writes) = (300, 400);
        }
        plan
    }

    pub(crate) fn rots_values(&self) -> bool {
        self.weights.iter().any(|(fault, _)| *fault == Fault::RotValues)
    }
}

impl Seat {
    /// Whether its disk has lost segments.
    pub(crate) fn is_healing(&self) -> bool {
        let has_lost_copies = self.process.as_ref().is_some_and(|process| process.replica.is_healing());
        has_lost_copies
            || !self.gone && self.any_disk().is_some_and(|disk| !disk.engine.lost().slots.is_empty())
    }

    /// The same, or one of its logs may lack entries. A set without segments can stay so for ever.
    pub(crate) fn is_damaged(&self) -> bool {
        self.is_healing() || !self.gone && self.any_disk().is_some_and(|disk| disk.has_damaged_logs)
    }

    /// Its disk, whether it runs or not.
    pub(crate) fn any_disk(&self) -> Option<&Disk> {
        self.process.as_ref().map(|process| &process.disk).or(self.disk.as_ref())
    }
}

impl Cluster {
    /// Damages the value of one key on some of the nodes that have it.
    pub(crate) fn rot_values(&mut self) {
        let number = self.env.rng.below(self.env.plan.keys.len() as u64) as usize;
        let (key, share) = (self.env.plan.keys[number].clone(), self.env.rng.pick(&[500, 1000]));
        for (engine, slot, record) in self.copies_of(&key) {
            if record.value.is_some() && self.env.rng.chance(share) {
                self.env.history.damaged(number, record.shown_version());
                engine.replace(slot, &key, &record.lost()).expect("no engine fails here");
            }
        }
    }

    /// Gives all lost values back, as an operator with a backup would.
    pub(crate) fn restore_values(&mut self) {
        for (number, key) in self.env.plan.keys.iter().enumerate() {
            for (engine, slot, lost) in
                self.copies_of(key).into_iter().filter(|(.., record)| record.is_lost())
            {
                let good = self.env.checker.written(number, lost.version).expect("only those rot");
                engine.replace(slot, key, good).expect("no engine fails here");
            }
        }
    }

    pub(crate) fn copies_of(&self, key: &Bytes) -> Vec<(SharedEngine, Slot, Record)> {
        let mut copies = Vec::new();
        for Disk { engine, .. } in self.seats.iter().filter_map(Seat::any_disk) {
            for (slot, _) in engine.slots() {
                let record = engine.get(slot, key).expect("no engine fails here");
                copies.extend(record.map(|record| (engine.clone(), slot, record)));
            }
        }
        copies
    }

    /// Ends a node and takes some or all of its segments, unless the ring can't bear that.
    pub(crate) fn rot(&mut self, index: Index) {
        let (Some(newest), Some(process)) = (self.env.checker.newest(), &self.seats[index].process) else {
            return;
        };
        let members = || self.seats.iter().filter(|seat| newest.is_member(seat.member.id));
        let has_others = |segment| newest.owner_sets(segment).iter().all(|set| set.owners().len() >= 2);
        // The tie-breaker of two may be the only one that has an entry.
        let placement = Placement::new(newest.clone());
        let commits_alone = |segment| {
            let set = &placement.current(segment).set;
            set.nodes().len() == 2
                && placement.tie_breaker(set).is_some_and(|owner| set.nodes()[owner] == process.id)
        };
        let bears = members().filter(|seat| !seat.wants_out).count() >= 2
            && !members().any(|seat| seat.dead || seat.gone)
            && !self.seats.iter().enumerate().any(|(other, seat)| other != index && seat.is_damaged())
            && newest.segments.all().all(|segment| has_others(segment) && !commits_alone(segment));
        let lost = process.disk.layout.as_ref().and_then(|layout| Lost::all(layout, process.id));
        let Some(mut lost) = lost.filter(|_| bears) else { return };
        let count = newest.segments.get() as u64;
        self.env.count(Kind::Rotted);
        let [one, other] = [(); 2].map(|()| Segment(self.env.rng.below(count) as u16));
        let segments = if self.env.rng.chance(250) {
            one.min(other)..=one.max(other)
        } else {
            Segment(0)..=Segment(u16::MAX)
        };
        // The logs are stored with the first segment, and an engine that loses them gives up all.
        let loses_logs = segments.contains(&METADATA_SLOT.segment);
        lost.slots.retain(|slot| loses_logs || segments.contains(&slot.segment));
        self.env.note(|| format!("{index} loses {lost:?}"));
        self.crash(index);
        let disk = self.seats[index].disk.as_mut().expect("no process has it");
        disk.has_damaged_logs |= !lost.slots.is_empty();
        if loses_logs && !lost.slots.is_empty() {
            for (slot, _) in disk.engine.slots() {
                disk.engine.drop_slot(slot).expect("no engine fails here");
            }
        }
        disk.engine.lose(lost);
        // Messages to its former life may still be on their way.
        let within = self.env.rng.pick(&[10 * MS, self.env.plan.down]);
        self.restart_later(index, within);
    }
}
