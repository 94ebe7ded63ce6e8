//! Changes of the ring while one member is in trouble from beginning to end.
//!
//! In the other runs faults come and go, so a change that waits for a member in trouble is only late. Here it would
//! never end.

use crate::cluster::{Cluster, Seat};
use crate::env::{Index, Micros, SECOND};
use crate::faults::{CALMED, Theme};
use crate::schedule::Schedule;
use std::collections::BTreeSet;
use thrifty_core::ring::layout::{Phase, Replicas};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Trouble {
    Down,
    Paused,
    Full,
    SlowDisk,
}

/// The time limit of a change. The trouble has to be noticed first, and the first attempt may fail because of it.
const CHANGE_WITHIN: Micros = 30 * SECOND;

impl Cluster {
    fn strike_for_good(&mut self, index: Index, trouble: Trouble) {
        match trouble {
            Trouble::Down => self.crash(index),
            Trouble::Paused => {
                self.seats[index].paused_until = Micros::MAX / 2;
                self.env.gossip.turned(index, false, self.env.now);
            }
            Trouble::Full | Trouble::SlowDisk => {
                let process = self.seats[index].process.as_mut().expect("it runs");
                match trouble {
                    Trouble::Full => _ = process.replica.set_full(true),
                    _ => process.slow = (50, Micros::MAX),
                }
            }
        }
    }

    fn changes(&mut self, what: &str, done: impl Fn(&Cluster) -> bool) -> Result<(), String> {
        self.change_ends(what, done)?;
        self.read_every_key()
    }

    pub(crate) fn read_every_key(&mut self) -> Result<(), String> {
        (0..self.env.plan.keys.len()).try_for_each(|key| self.read_at_last(key))
    }

    fn change_ends(&mut self, what: &str, done: impl Fn(&Cluster) -> bool) -> Result<(), String> {
        let latest = self.env.now + CHANGE_WITHIN;
        let stable =
            |cluster: &Cluster| cluster.env.checker.newest().is_some_and(|l| l.phase == Phase::Stable);
        self.run_until(|cluster| cluster.env.now >= latest || done(cluster) && stable(cluster))?;
        match done(self) {
            true => Ok(()),
            false => Err(format!("{what} does not end:\n{}", self.describe())),
        }
    }

    /// Nodes leave and join while `victim` is in trouble. Then the ring heals and everything is checked.
    fn change_around(&mut self, victim: Index, trouble: Trouble) -> Result<(), String> {
        self.start_clients();
        self.run_until(|cluster| cluster.env.now >= SECOND)?;
        self.strike_for_good(victim, trouble);
        for leaver in (0..self.env.plan.nodes).filter(|index| *index != victim).take(2) {
            self.leave(leaver);
            self.changes("a leave", |cluster| cluster.seats[leaver].gone)?;
            self.join();
            let joined = |seat: &Seat| seat.process.as_ref().is_some_and(|process| process.disk.settled);
            self.changes("a join", |cluster| cluster.seats.last().is_some_and(joined))?;
        }
        // Anything that waits for a paused process would only arrive after its pause.
        if trouble == Trouble::Paused {
            self.crash(victim);
        }
        self.env.plan.duration = self.env.now;
        self.end()
    }

    /// One of four nodes leaves while another is down and a third is full. The leave may wait for disk space only if
    /// every segment has a quorum without the leaving node.
    fn leave_beside(&mut self, down: Index, full: Index) -> Result<(), String> {
        self.start_clients();
        self.run_until(|cluster| cluster.env.now >= SECOND)?;
        self.strike_for_good(down, Trouble::Down);
        self.strike_for_good(full, Trouble::Full);
        let leaver = (0..4).find(|index| ![down, full].contains(index)).expect("two are well");
        self.leave(leaver);
        let without = BTreeSet::from([leaver, down].map(|index| self.seats[index].member.id));
        self.change_ends("the leave", |cluster| {
            let serves = cluster.env.checker.newest().is_some_and(|layout| layout.serves_without(&without));
            cluster.seats[leaver].gone || serves
        })?;
        // Stops the clients, because reads queue behind writes that the full node refuses.
        self.env.healed = true;
        self.env.plan.duration = self.env.now;
        let is_idle = |seat: &Seat| seat.process.as_ref().is_none_or(|process| process.requests.is_idle());
        self.run_until(|cluster| cluster.seats.iter().all(is_idle))?;
        self.read_every_key()?;
        self.end()
    }
}

#[test]
fn nodes_leave_and_join_while_a_member_is_in_trouble() {
    let (mut runs, seeds) = (0, crate::seeds().min(200));
    for seed in 0..seeds {
        let schedule = Schedule { calm: CALMED.to_vec(), strikes: Some(Vec::new()), ..Schedule::of(seed) };
        for trouble in [Trouble::Down, Trouble::Paused, Trouble::Full, Trouble::SlowDisk] {
            let mut cluster = Cluster::new(&schedule, false);
            // After a leave, two of three nodes can't serve the keys of three owners if one can't take over any.
            let fewest = if matches!(trouble, Trouble::Down | Trouble::Paused) { 3 } else { 4 };
            let plan = &cluster.env.plan;
            if plan.replicas != Replicas::Count(3) || plan.nodes < fewest || plan.theme == Theme::Veterans {
                continue;
            }
            runs += 1;
            let victim = seed as usize % cluster.env.plan.nodes;
            let result = cluster.change_around(victim, trouble);
            assert_eq!(result, Ok(()), "seed {seed}, {victim} is {trouble:?}");
        }
    }
    assert!(runs > seeds / 4, "{runs}");
}

#[test]
#[ignore = "gate"]
fn one_of_four_nodes_leaves_while_another_is_down_and_a_third_is_full() {
    let mut runs = 0;
    for seed in 0..25 * crate::seeds().clamp(50, 200) {
        let schedule = Schedule { calm: CALMED.to_vec(), strikes: Some(Vec::new()), ..Schedule::of(seed) };
        let mut cluster = Cluster::new(&schedule, false);
        let plan = &cluster.env.plan;
        if plan.replicas != Replicas::Count(3) || plan.nodes != 4 || plan.theme == Theme::Veterans {
            continue;
        }
        let (down, full) = (runs % 4, (runs % 4 + 1 + runs / 4 % 3) % 4);
        runs += 1;
        assert_eq!(
            cluster.leave_beside(down, full),
            Ok(()),
            "seed {seed}, {down} is down and {full} is full"
        );
    }
    assert!(runs > 10, "{runs}");
}
