//! Faults whose times the checks know, in a ring in which nothing else goes wrong.

use crate::cluster::Cluster;
use crate::env::{Event, Index, MS, Micros};
use crate::gossip::Broken;
use crate::links::{Link, Links};
use std::ops::Range;
use thrifty_redis::sentinel::Reason;

/// The usual delay of a packet, and the longest round trip that follows from it.
const DELAY: Micros = 2 * MS;
pub(super) const ROUND_TRIP: Micros = 4 * DELAY;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Trouble {
    /// It starts again afterwards.
    Dead,
    Paused,
    CutOff,
    /// It receives, but can't send.
    Mute,
    /// Only its link to this node is cut.
    CutFrom(Index),
    /// Its links have this round trip.
    Distant(Micros),
    /// Its wall clock is off by so many milliseconds.
    WrongClock(i64),
    Unfit(Reason),
    /// It gets no layouts.
    Deaf,
    /// Another node joins meanwhile.
    SeesJoin,
    Leaves,
}

#[derive(Clone, Debug)]
pub(super) struct Fault {
    pub(super) node: Index,
    pub(super) trouble: Trouble,
    pub(super) during: Range<Micros>,
}

/// The faults of a run.
#[derive(Debug, Default)]
pub(super) struct Script {
    pub(super) faults: Vec<Fault>,
    /// The faults have been carried out until before this time.
    done_until: Micros,
}

impl Script {
    pub(super) fn add(&mut self, node: Index, trouble: Trouble, during: Range<Micros>) {
        self.faults.push(Fault { node, trouble, during });
    }

    /// The faults that overlap this time.
    pub(super) fn between(&self, from: Micros, to: Micros) -> impl Iterator<Item = &Fault> {
        self.faults.iter().filter(move |fault| fault.during.start <= to && from <= fault.during.end)
    }

    /// Runs the ring until this time, with the faults that begin and end before it.
    pub(super) fn run_to(&mut self, cluster: &mut Cluster, end: Micros) -> Result<(), String> {
        loop {
            let changes = self.faults.iter().flat_map(|fault| [fault.during.start, fault.during.end]);
            let Some(at) = changes.filter(|at| (self.done_until..end).contains(at)).min() else { break };
            cluster.run_to(at)?;
            for fault in self.faults.iter().filter(|fault| fault.during.end == at) {
                cluster.end_fault(fault);
            }
            for fault in self.faults.iter().filter(|fault| fault.during.start == at) {
                cluster.begin_fault(fault);
            }
            self.done_until = at + 1;
        }
        cluster.run_to(end)
    }
}

impl Cluster {
    /// A ring without clients for keys, and without faults of its own.
    pub(super) fn for_script(seed: u64, nodes: usize) -> Self {
        let mut cluster = Cluster::without_other_faults(seed, nodes);
        cluster.env.plan.delay = DELAY;
        cluster
    }

    fn begin_fault(&mut self, fault: &Fault) {
        let node = fault.node;
        let now = self.env.now;
        self.env.note(|| format!("{fault:?} begins"));
        match fault.trouble {
            Trouble::Dead => self.crash(node),
            Trouble::Paused => {
                self.seats[node].paused_until = fault.during.end;
                self.env.gossip.turned(node, false, now);
            }
            Trouble::CutOff => _ = self.env.gossip.cut(Broken::Between(1 << node), true, now),
            Trouble::Mute => _ = self.env.gossip.cut(Broken::From(1 << node), true, now),
            Trouble::CutFrom(other) => _ = self.env.gossip.cut(Broken::Link(node, other), false, now),
            Trouble::Distant(round_trip) => {
                let links = self.env.links.get_or_insert_with(Links::default);
                links.surround(node, Link { round_trip, ..Link::default() });
            }
            Trouble::WrongClock(skew_ms) => self.set_clock(node, skew_ms),
            Trouble::Unfit(reason) => _ = self.redis_mut().unfit.insert(node, reason),
            Trouble::Deaf => self.env.gossip.deafen(1 << node, fault.during.end),
            Trouble::SeesJoin => self.join(),
            Trouble::Leaves => self.leave(node),
        }
    }

    fn end_fault(&mut self, fault: &Fault) {
        let node = fault.node;
        match fault.trouble {
            Trouble::Dead => self.env.after(0, Event::Restart(node)),
            Trouble::Paused => self.env.after(0, Event::Resume(node)),
            Trouble::CutOff | Trouble::Mute | Trouble::CutFrom(_) => self.env.gossip.heal(),
            Trouble::Distant(_) => self.env.links.as_mut().expect("the fault has made them").heal(),
            Trouble::WrongClock(_) => self.set_clock(node, 0),
            Trouble::Unfit(_) => _ = self.redis_mut().unfit.remove(&node),
            Trouble::Deaf | Trouble::SeesJoin | Trouble::Leaves => {}
        }
    }
}
