//! A node deletes no data that may be the last good copy.
//!
//! Random faults hardly ever strike just when the only good copy is on a node that is about to delete it. So these runs
//! arrange that.

use crate::cluster::Cluster;
use crate::disk::Disk;
use crate::env::{Env, Event, Index, MS, Micros, SECOND, index_of};
use crate::faults::{CALMED, Theme};
use crate::node::Process;
use crate::schedule::Schedule;
use bytes::Bytes;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::record::Record;
use thrifty_core::replica::engine::Engine;
use thrifty_core::ring::layout::{Layout, Phase, Replicas};
use thrifty_core::ring::node::NodeId;

/// The time limit of each step. A change may be aborted first, and wait for its next attempt.
const WITHIN: Micros = 120 * SECOND;

/// How long a node is down, silent or full.
const TROUBLE: Micros = 20 * SECOND;

/// The node that joins a ring of three.
const JOINER: Index = 3;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Story {
    /// A node joins. The owner with the good copy of the first key is down for a while.
    GiverDown,
    /// The same, but that owner only answers no questions.
    GiverSilent,
    /// The node with the good copies leaves.
    Leave,
    /// Each key goes from three replicas to one. An owner that goes has the good copy.
    FewerReplicas,
    /// Each key has one owner. The joining node is full while its first pages arrive.
    FullInBetween,
    /// A node that heals is full, and wants to delete its damaged files while another owner is down.
    FullHealer,
}

impl Cluster {
    pub(crate) fn wait_for(&mut self, what: &str, is_done: impl Fn(&Cluster) -> bool) -> Result<(), String> {
        let latest = self.env.now + WITHIN;
        self.run_until_checking(1, |cluster| cluster.env.now >= latest || is_done(cluster))?;
        if is_done(self) { Ok(()) } else { Err(format!("{what} does not come:\n{}", self.describe())) }
    }

    pub(crate) fn newest(&self) -> &Layout {
        self.env.checker.newest().expect("the first ring has a layout")
    }

    /// Lets the clients write, and then the owners become equal.
    pub(crate) fn fill(&mut self) -> Result<(), String> {
        self.start_clients();
        self.pass(SECOND)?;
        (self.env.healed, self.env.plan.duration) = (true, self.env.now);
        self.pass(8 * SECOND)
    }

    /// Damages a value at an owner, whose engine doesn't notice yet.
    fn damage_at(&self, owner: NodeId, key: &Bytes, record: &Record) {
        let engine = &self.seats[index_of(owner)].any_disk().expect("a member has one").engine;
        if let Some(slot) = self.newest().slot(owner, self.newest().segment(key)) {
            engine.replace(slot, key, &record.clone().lost()).expect("no engine fails here");
        }
    }

    /// Arranges a story in a Dual that has just begun. `values` has the record of each key that has a value.
    fn arrange(&mut self, story: Story, values: &[(Bytes, Record)]) -> Result<(), String> {
        let dual = self.newest().clone();
        if story == Story::FullInBetween {
            let has_asked = |process: &Process| process.layout().epoch >= dual.epoch;
            self.wait_for("the copy", |cluster| {
                cluster.seats[JOINER].process.as_ref().is_some_and(has_asked)
            })?;
            self.seats[JOINER].process.as_ref().expect("it runs").replica.set_full(true);
            self.env.after(TROUBLE, Event::DiskEmptied(JOINER));
            return Ok(());
        }
        let mut givers = Vec::new();
        for (key, record) in values {
            let segment = dual.segment(key);
            let goes = |id: &_| dual.next_owners(segment).all(|next| next != *id);
            let Some(giver) = dual.current_owners(segment).filter(goes).last() else { continue };
            givers.push(index_of(giver));
            for owner in dual.next_owners(segment).filter(|id| index_of(*id) != JOINER) {
                self.damage_at(owner, key, record);
            }
        }
        match (story, givers.first()) {
            (Story::GiverDown, Some(&giver)) => {
                self.crash(giver);
                self.env.after(TROUBLE, Event::Restart(giver));
            }
            (Story::GiverSilent, Some(giver)) => {
                self.env.gossip.numb(1 << giver, self.env.now + TROUBLE);
                self.env.healed = false;
            }
            _ => {}
        }
        Ok(())
    }

    fn change_with_one_good_copy(&mut self, story: Story) -> Result<(), String> {
        let value =
            |key: &Bytes| Some((key.clone(), self.copies_of(key).pop()?.2)).filter(|it| it.1.value.is_some());
        let values: Vec<_> = self.env.plan.keys.iter().filter_map(value).collect();
        let members = match story {
            Story::Leave => {
                self.leave(0);
                2
            }
            Story::FewerReplicas => {
                self.ask_replicas(0, Replicas::Count(1));
                3
            }
            _ => {
                self.join();
                4
            }
        };
        self.wait_for("a Dual", |cluster| cluster.newest().phase == Phase::Dual)?;
        self.arrange(story, &values)?;
        let has_ended = |layout: &Layout| {
            layout.phase == Phase::Stable
                && layout.members.len() == members
                && layout.replicas_so_far().is_none()
        };
        self.wait_for("the end of the change", |cluster| has_ended(cluster.newest()))?;
        let layout = self.newest();
        for (key, value) in &values {
            let segment = layout.segment(key);
            let has_it = |id| {
                let engine = &self.seats[index_of(id)].any_disk().expect("a member has one").engine;
                let record = engine.get(layout.slot(id, segment).expect("an owner has one"), key);
                record.expect("no engine fails here").is_some_and(|record| record.value == value.value)
            };
            if !layout.current_owners(segment).any(has_it) {
                return Err(format!("no owner has a good copy of {key:?}"));
            }
        }
        Ok(())
    }

    fn heal_without_space(&mut self) -> Result<(), String> {
        // An engine deletes them by itself when no slot is lost any more.
        let keeps_files =
            |disk: &Disk| disk.engine.has_damaged_files() && !disk.engine.lost().slots.is_empty();
        let has_files = |cluster: &Cluster| cluster.seats[0].any_disk().is_some_and(keeps_files);
        self.rot(0);
        self.crash(1);
        self.env.after(MS, Event::Restart(0));
        self.wait_for("the start", |cluster| cluster.seats[0].alive)?;
        self.seats[0].process.as_ref().expect("it runs").replica.set_full(true);
        self.pass(TROUBLE)?;
        if !has_files(self) {
            return Err("the damaged files are deleted, though no good copy of some keys may be left".into());
        }
        self.env.after(0, Event::Restart(1));
        self.wait_for("the deletion", |cluster| !has_files(cluster))
    }
}

/// The first failure of a story in calm rings of three nodes that remove no member by themselves.
fn first_failure(story: Story) -> Option<String> {
    let calm = |seed| Schedule { calm: CALMED.to_vec(), strikes: Some(Vec::new()), ..Schedule::of(seed) };
    let fits = |schedule: &Schedule| {
        let plan = Env::new(schedule, false, |plan| plan).plan;
        let replicas = if story == Story::FullInBetween { 1 } else { 3 };
        (plan.nodes, plan.replicas) == (3, Replicas::Count(replicas))
            && (replicas == 3 || plan.segments >= 4)
            && plan.theme != Theme::Veterans
            && plan.patience.remove_after.as_secs() > 200
    };
    let clusters = (0..).map(calm).filter(fits).map(|schedule| Cluster::new(&schedule, false));
    clusters.take(40).find_map(|mut cluster| {
        let result = cluster.fill().and_then(|()| match story {
            Story::FullHealer => cluster.heal_without_space(),
            _ => cluster.change_with_one_good_copy(story),
        });
        result.err().map(|why| format!("seed {}: {why}", cluster.schedule.seed))
    })
}

fn check(story: Story, mutant: Mutant) {
    assert_eq!(first_failure(story), None);
    plant(Some(mutant));
    let failure = first_failure(story);
    plant(None);
    assert!(failure.as_ref().is_some_and(|why| why.contains("good copy")), "{mutant:?}: {failure:?}");
}

#[test]
#[ignore = "gate"]
fn a_new_owner_gets_the_last_good_copy() {
    check(Story::GiverSilent, Mutant::DamagedValueCopied);
}

#[test]
#[ignore = "gate"]
fn a_join_waits_for_an_owner_that_may_have_the_last_good_copy() {
    check(Story::GiverDown, Mutant::DownGiverSkipped);
}

#[test]
fn the_owners_that_stay_get_the_last_good_copy_from_a_leaving_node() {
    check(Story::Leave, Mutant::KeptCopiesUnchecked);
}

#[test]
#[ignore = "gate"]
fn with_fewer_replicas_the_owners_that_stay_get_what_only_the_others_have() {
    check(Story::FewerReplicas, Mutant::KeptCopiesUnchecked);
}

#[test]
#[ignore = "gate"]
fn a_segment_is_complete_only_with_all_its_pages() {
    assert_eq!(first_failure(Story::FullInBetween), None);
}

#[test]
fn damaged_files_stay_until_the_other_owners_have_answered() {
    check(Story::FullHealer, Mutant::DamagedFilesDeletedEarly);
    check(Story::FullHealer, Mutant::HealedAtFirstSync);
}
