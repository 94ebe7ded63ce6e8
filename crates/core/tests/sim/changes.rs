//! Changes of a calm ring: how long they hold up a request, and that they end although members are dead.

use crate::client::{Command, Reply, Wish};
use crate::cluster::Cluster;
use crate::env::{Index, MS, Micros, SECOND, index_of};
use crate::faults::{CALMED, Plan, Theme};
use crate::repeats::Repeats;
use crate::schedule::Schedule;
use std::collections::BTreeMap;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::{Phase, Replicas};

/// The longest that a join or a leave may hold up a request.
const MAX_WAIT: Micros = 250 * MS;

/// The time limit of a change.
const WITHIN: Micros = 120 * SECOND;

/// Rings without faults and clients, whose links and disks are quick.
fn rings(nodes: usize, replicas: u16) -> impl Iterator<Item = Cluster> {
    let calm = |seed| Schedule {
        calm: CALMED.to_vec(),
        strikes: Some(Vec::new()),
        clients: Some(Vec::new()),
        ..Schedule::of(seed)
    };
    let sized = move |plan| Plan {
        nodes,
        replicas: Replicas::Count(replicas),
        segments: 16,
        delay: MS,
        sync_delay: 2 * MS,
        repeats: Repeats { breaks: 0, by_clients: 0 },
        ..plan
    };
    let clusters = (0..).map(move |seed| Cluster::with_plan(&calm(seed), false, sized));
    clusters.filter(|cluster| cluster.env.plan.theme != Theme::Veterans).take(crate::seeds() as usize)
}

impl Cluster {
    fn is_stable_with(&self, members: usize) -> bool {
        let layout = self.newest();
        let has_installed =
            |id| self.seats[index_of(id)].process.as_ref().is_some_and(|it| *it.layout() == *layout);
        layout.phase == Phase::Stable && layout.members.len() == members && layout.ids().all(has_installed)
    }

    fn request(&mut self, node: Index, key: usize, wish: Wish) -> u64 {
        let number = self.env.fresh();
        let consistency = Consistency::Quorum;
        self.submit(
            node,
            Command { number, key, wish, ttl: None, consistency, fallback: false, patience: 5 * SECOND },
        );
        number
    }

    fn write_all_keys(&mut self) -> Result<(), String> {
        for key in 0..self.env.plan.keys.len() {
            let number = self.request(0, key, Wish::Put);
            self.wait_for("a reply", |cluster| cluster.ended.contains_key(&number))?;
        }
        Ok(())
    }

    /// Sends requests to the first two nodes until the ring has so many members. All must succeed in time.
    fn serve_during_change(&mut self, members: usize) -> Result<(), String> {
        let latest = self.env.now + WITHIN;
        let mut open = BTreeMap::new();
        while !self.is_stable_with(members) || !open.is_empty() {
            if !self.is_stable_with(members) {
                let node = self.env.rng.below(2) as Index;
                let key = self.env.rng.below(self.env.plan.keys.len() as u64) as usize;
                let wish = self.env.rng.pick(&[Wish::Put, Wish::Get, Wish::Increment]);
                open.insert(self.request(node, key, wish), (self.env.now, wish));
            }
            self.pass(5 * MS)?;
            for (number, (_, wish)) in open.extract_if(.., |number, _| self.ended.contains_key(number)) {
                if self.ended[&number] != Reply::Done {
                    return Err(format!("{wish:?} {number} ends as {:?}", self.ended[&number]));
                }
            }
            if let Some((number, (_, wish))) = open.iter().find(|(_, (at, _))| self.env.now > at + MAX_WAIT) {
                return Err(format!("{wish:?} {number} waits for too long:\n{}", self.describe()));
            }
            if self.env.now > latest {
                return Err(format!("the change doesn't end:\n{}", self.describe()));
            }
        }
        Ok(())
    }

    fn destroy(&mut self, index: Index) {
        self.crash(index);
        self.seats[index].dead = true;
    }

    /// Lets an operator remove the dead members, by force if that is needed, and reads all keys.
    fn remove_dead_and_end(&mut self) -> Result<(), String> {
        self.env.plan.duration = self.env.now;
        self.end()
    }
}

fn check(nodes: usize, replicas: u16, story: impl Fn(&mut Cluster) -> Result<(), String>) {
    for mut cluster in rings(nodes, replicas) {
        if let Err(why) = cluster.write_all_keys().and_then(|()| story(&mut cluster)) {
            panic!("{nodes} nodes, seed {}: {why}", cluster.schedule.seed);
        }
    }
}

#[test]
fn a_join_and_a_leave_hold_up_no_request_for_long() {
    for nodes in [3, 5] {
        check(nodes, 3, |cluster| {
            cluster.join();
            cluster.serve_during_change(nodes + 1)
        });
        check(nodes, 3, |cluster| {
            cluster.leave(2);
            cluster.serve_during_change(nodes - 1)
        });
    }
}

#[test]
fn the_dead_half_of_an_even_set_is_removed_without_force() {
    for (nodes, replicas) in [(3, 2), (5, 4)] {
        check(nodes, replicas, |cluster| {
            (1..=usize::from(replicas / 2)).for_each(|index| cluster.destroy(index));
            cluster.remove_dead_and_end()
        });
    }
}

#[test]
fn a_read_new_whose_new_set_has_no_majority_ends_by_force() {
    check(3, 2, |cluster| {
        cluster.join();
        cluster.wait_for("a ReadNew", |cluster| cluster.newest().phase == Phase::ReadNew)?;
        cluster.destroy(3);
        cluster.forcing = true;
        cluster.remove_dead_and_end()
    });
}
