//! A node deletes no data that may be the last good copy.
//!
//! Random faults hardly ever strike just when the only good copy is on a node that is about to delete it. So these runs
//! arrange that.

use crate::cluster::Cluster;
use crate::disk::{Disk, SharedEngine};
use crate::env::{Env, Event, Index, MS, Micros, SECOND, index_of};
use crate::faults::{CALMED, Theme};
use crate::node::Process;
use crate::schedule::Schedule;
use crate::upkeep::FEW_FINGERPRINTS;
use bytes::Bytes;
use thrifty_core::USES_LOG;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::record::{Record, Version};
use thrifty_core::replica::engine::Engine;
use thrifty_core::ring::layout::{Layout, Phase, Replicas};
use thrifty_core::ring::node::NodeId;

/// The time limit of each step. A change may be aborted first, and wait for its next attempt.
const WITHIN: Micros = 120 * SECOND;

/// How long a node is down, silent or full.
const TROUBLE: Micros = 20 * SECOND;

/// The node that joins a ring of three.
const JOINER: Index = 3;

const OLDEST: Version = Version { hlc: 1, node: 1 };

#[derive(Clone, Copy, PartialEq, Debug)]
enum Story {
    /// A node joins. The owner with the good copy of the first key is down for a while.
    GiverDown,
    /// The same, but that owner only answers no questions.
    GiverSilent,
    /// The same, and a read has written the lost values back to the joining node before its last restart.
    WrittenBackEarly,
    /// The same for newer values that only that owner has, after the joining node has listed its records.
    WrittenBackLate,
    /// A node joins. Two owners have newer values. One is down for a while, and the other loses segments.
    KeeperRotted,
    /// The node with the good copies leaves.
    Leave,
    /// Each key goes from three replicas to one. An owner that goes has the good copy.
    FewerReplicas,
    /// The same, but only that owner has a newer value.
    NewerAtSurplus,
    /// Each key has one owner. The joining node has old records, whose fingerprints need several requests.
    ManyFingerprints,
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

    /// Stores a record at an owner, whose engine doesn't notice yet if the value is lost.
    fn plant_at(&self, owner: NodeId, key: &Bytes, record: &Record) -> &SharedEngine {
        let engine = &self.seats[index_of(owner)].any_disk().expect("a member has one").engine;
        let slot = self.newest().slot(owner, self.newest().segment(key));
        slot.inspect(|slot| engine.replace(*slot, key, record).expect("no engine fails here"));
        engine
    }

    fn plant_newer_at(&self, owner: NodeId, key: &Bytes, Record { version, .. }: &Record) -> Record {
        let newer = Record::value(Version { hlc: version.hlc + 1, ..*version }, "newer");
        self.plant_at(owner, key, &newer);
        newer
    }

    /// Arranges a story in a Dual that has just begun. `values` has the record of each key that has a value.
    fn arrange(&mut self, story: Story, values: &mut [(Bytes, Record)]) -> Result<(), String> {
        let (dual, mut givers) = (self.newest().clone(), Vec::new());
        let joiner = self.seats.last().expect("a ring has members").member.id;
        if matches!(story, Story::FullInBetween | Story::WrittenBackLate) {
            let has_asked = |it: &Process| it.layout().epoch >= dual.epoch;
            self.wait_for("the pull", |cluster| {
                cluster.seats[JOINER].process.as_ref().is_some_and(has_asked)
            })?;
        }
        for (key, record) in values {
            let segment = dual.segment(key);
            let goes = |id: &_| dual.next_owners(segment).all(|next| next != *id);
            let Some(giver) = dual.current_owners(segment).filter(goes).last() else { continue };
            givers.push(index_of(giver));
            self.env.checker.damaged.insert(record.version);
            match story {
                Story::ManyFingerprints | Story::FullInBetween => {}
                Story::KeeperRotted if givers.last() != givers.first() => {}
                Story::KeeperRotted => {
                    *record = self.plant_newer_at(giver, key, record);
                    self.plant_at(self.seats[(index_of(giver) + 1) % JOINER].member.id, key, record);
                }
                Story::NewerAtSurplus => *record = self.plant_newer_at(giver, key, record),
                Story::WrittenBackLate => {
                    *record = self.plant_newer_at(giver, key, record);
                    let engine = self.plant_at(joiner, key, &record.clone().lost());
                    engine.scrub(segment, &mut |_| true).expect("no engine fails here");
                }
                _ => {
                    let has_it = |id: &NodeId| index_of(*id) != JOINER || story == Story::WrittenBackEarly;
                    for owner in dual.next_owners(segment).filter(has_it) {
                        self.plant_at(owner, key, &record.clone().lost());
                    }
                }
            }
        }
        match (story, givers.first()) {
            (Story::GiverDown | Story::KeeperRotted, Some(&giver)) => {
                if story == Story::KeeperRotted {
                    self.rot((giver + 1) % JOINER);
                }
                self.crash(giver);
                self.env.after(TROUBLE, Event::Restart(giver));
            }
            (Story::GiverSilent | Story::WrittenBackEarly | Story::WrittenBackLate, Some(giver)) => {
                self.env.gossip.numb(1 << giver, self.env.now + TROUBLE);
                self.env.healed = false;
            }
            (Story::ManyFingerprints, _) => {
                for key in (0..50).map(|number| Bytes::from(format!("old {number}"))) {
                    self.plant_at(joiner, &key, &Record::tombstone(OLDEST));
                }
            }
            (Story::FullInBetween, _) => {
                self.seats[JOINER].process.as_ref().expect("it runs").replica.set_full(true);
                self.env.after(TROUBLE, Event::DiskEmptied(JOINER));
            }
            _ => {}
        }
        Ok(())
    }

    fn change_with_one_good_copy(&mut self, story: Story) -> Result<(), String> {
        let value =
            |key: &Bytes| Some((key.clone(), self.copies_of(key).pop()?.2)).filter(|it| it.1.value.is_some());
        let mut values: Vec<_> = self.env.plan.keys.iter().filter_map(value).collect();
        let members = match story {
            Story::Leave => {
                self.leave(0);
                2
            }
            Story::FewerReplicas | Story::NewerAtSurplus => {
                self.ask_replicas(0, Replicas::Count(1));
                3
            }
            _ => {
                self.join();
                4
            }
        };
        self.wait_for("a Dual", |cluster| cluster.newest().phase == Phase::Dual)?;
        self.arrange(story, &mut values)?;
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
        let replicas = match story {
            Story::ManyFingerprints | Story::FullInBetween => 1,
            // The joining node reads only one owner, so it lists its records once.
            Story::WrittenBackLate => 2,
            _ => 3,
        };
        (plan.nodes, plan.replicas) == (3, Replicas::Count(replicas))
            && (story != Story::ManyFingerprints || plan.page_bytes == FEW_FINGERPRINTS)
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
    if USES_LOG {
        return check(Story::GiverSilent, Mutant::DamagedValueCopied);
    }
    check(Story::GiverSilent, Mutant::LostValuesHandedOver);
    check(Story::WrittenBackEarly, Mutant::ListedLossKept);
    check(Story::WrittenBackLate, Mutant::WrittenBackLossKept);
}

#[test]
#[ignore = "gate"]
fn a_join_waits_for_an_owner_that_may_have_the_last_good_copy() {
    if USES_LOG {
        return check(Story::GiverDown, Mutant::DownGiverSkipped);
    }
    check(Story::GiverDown, Mutant::GiverNotAwaited);
    check(Story::KeeperRotted, Mutant::LostSegmentSent);
}

#[test]
fn the_owners_that_stay_get_the_last_good_copy_from_a_leaving_node() {
    check(Story::Leave, Mutant::KeptCopiesUnchecked);
}

#[test]
#[ignore = "gate"]
fn with_fewer_replicas_the_owners_that_stay_get_what_only_the_others_have() {
    check(Story::FewerReplicas, Mutant::KeptCopiesUnchecked);
    // With logs, no owner has a record that is not committed.
    if !USES_LOG {
        check(Story::NewerAtSurplus, Mutant::SurplusNotOffered);
    }
}

#[test]
#[ignore = "gate"]
fn a_segment_is_complete_only_with_all_its_pages() {
    check(Story::ManyFingerprints, Mutant::OnlyLastPartsPulled);
    check(Story::FullInBetween, Mutant::RefusedPagesOverlooked);
}

#[test]
fn damaged_files_stay_until_the_other_owners_have_answered() {
    check(Story::FullHealer, Mutant::DamagedFilesDeletedEarly);
    if USES_LOG {
        check(Story::FullHealer, Mutant::HealedAtFirstSync);
    }
}
