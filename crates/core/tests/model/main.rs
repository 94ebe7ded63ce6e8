//! An exhaustive check of changes of the ring: one segment, one key, and a few requests at the same time.
//!
//! The simulator samples long schedules in which everything happens at once. This explorer goes through *all* schedules
//! of a small scenario. It drives the real layouts, claimant, coordinators and replicas, breadth first, through every
//! order of requests, replies, installs, snapshots and pages. Versions are arbitrary: of two nodes, the one with the
//! lower version may write first or last. In some scenarios a tombstone is collected. There, each version is above what
//! its coordinator's clock has seen.
//!
//! Checked in every state:
//!
//! - A read at `QUORUM` that starts now can't miss an acknowledged or returned write. This holds for every quorum of
//!   the newest layout, and even if all nodes lose their unsynced writes.
//! - A read returns a version at least as new as any that was known when it began. An acknowledged write has a newer
//!   one. As versions are totally ordered, this is linearizability.
//! - Each write is acknowledged with a version of its own, also if it has shared a round.
//! - A read at `ONE` finds what all owners held before the ring began to change.
//! - No other write takes effect between a conditional write and the record that it replaces.
//! - A deleted key whose tombstone was collected reads as absent, and no owner keeps anything older.
//! - No node drops data before it installs a Stable layout.
//!
//! These rules keep the number of states small:
//!
//! - A ballot is one step, taken as soon as the claimant wants it. Nodes then install layouts in any order, and may
//!   skip some. Lost messages, endless delays, slow nodes and dead nodes are all the same: something that is never
//!   delivered. So a removed node may be dead from any moment on.
//! - A reply arrives at once or never, unless [`Bounds::late`] is set. A late reply at the same epoch would say nothing
//!   else, and at another epoch it is ignored.
//! - A coordinator's request to its own replica is handled at once, unless [`Bounds::own_late`] is set.
//! - States whose differences can never matter are merged, see `settle`.
//!
//! `THRIFTY_MODEL_DEPTH=2` adds scenarios that take minutes. With 3, replies may be late in all scenarios. Each planted
//! bug must be found, and the shortest schedule that shows it is printed.
//!
//! | file | contents |
//! | --- | --- |
//! | `scenario`, `scenarios` | what is explored, and how far |
//! | `parts`, `coordinators`, `rank` | the real code as automata whose states can be compared |
//! | `ring`, `world`, `nodes`, `steps` | the ring, what can happen in it, what must hold |
//! | `collection` | the collection of a tombstone |
//! | `order` | which write a conditional write must follow |
//! | `settle` | which states are merged |
//! | `clocks` | a model of its own, of members' clocks and the expiry of values |
//! | `transactions` | a model of its own, of a transaction with two keys |
//! | `explore` | the search, and the schedule of a failure |
//!
//! Votes, writes at `ONE`, requests at `ALL`, timeouts, broken links, sequences, second attempts of conditional writes,
//! expiring records and writes of several keys are left out on purpose. `transactions` has its own bounds.

mod clocks;
mod collection;
mod coordinators;
mod explore;
mod nodes;
mod order;
mod parts;
mod rank;
mod ring;
mod scenario;
mod scenarios;
mod settle;
mod steps;
mod transactions;
mod world;

use explore::{Explored, explore};
use scenario::{Bounds, Scenario};
use scenarios::scenarios;
use std::time::Instant;
use thrifty_core::mutants::{Mutant, plant};

fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).ok().map_or(default, |text| text.parse().expect("a number"))
}

fn depth() -> usize {
    setting("THRIFTY_MODEL_DEPTH", 1)
}

fn bounds(scenario: &Scenario) -> Bounds {
    let late = depth() > 2;
    let states = setting("THRIFTY_MODEL_STATES", 50_000_000);
    Bounds { doubles: 1, late, own_late: scenario.own_late || late, check_drops: true, states }
}

#[test]
fn no_schedule_loses_a_write() {
    let only = std::env::var("THRIFTY_MODEL_ONLY").unwrap_or_default();
    for scenario in scenarios(depth()) {
        if !scenario.name.contains(&only) {
            continue;
        }
        let begun = Instant::now();
        let Explored { states, steps, depth, ends, whole, failure } = explore(&scenario, bounds(&scenario));
        let seconds = begun.elapsed().as_secs_f64();
        eprintln!(
            "{:<55} {states:>8} states, {steps:>9} steps, {ends:>4} ends, depth {depth:>2}, {seconds:.1} s",
            scenario.name
        );
        if let Some(story) = failure {
            panic!("{}: {story}", scenario.name);
        }
        assert!(whole, "{}: the limit of states was reached", scenario.name);
    }
}

/// Plants a bug, and explores the scenario of this name until a check fails.
fn explore_with(mutant: Mutant, name: &str) -> Explored {
    plant(Some(mutant));
    let scenario = scenarios(1).into_iter().find(|scenario| scenario.name == name).expect("a scenario");
    // Data that is dropped too early must be found by its consequences.
    let explored = explore(&scenario, Bounds { check_drops: false, ..bounds(&scenario) });
    plant(None);
    explored
}

fn finds(mutant: Mutant, name: &str) {
    let explored = explore_with(mutant, name);
    let story = explored.failure.unwrap_or_else(|| panic!("{mutant:?} is not found"));
    eprintln!("{mutant:?}, after {} states of {name}: {story}", explored.states);
}

/// A bug that consists of two mistakes is found, but neither mistake alone, because each guard makes up for the other.
fn finds_only_together(mutant: Mutant, name: &str) {
    finds(mutant, name);
    for part in mutant.parts() {
        let Explored { whole, failure, .. } = explore_with(*part, name);
        assert!(whole && failure.is_none(), "{part:?} alone is found: {}", failure.unwrap_or_default());
    }
}

macro_rules! mutants {
    ($($test:ident: $finds:ident $mutant:ident in $scenario:literal,)*) => {
        mod mutants {
            $(#[test]
            fn $test() {
                super::$finds(super::Mutant::$mutant, $scenario);
            })*
        }
    };
}

mutants! {
    unfenced_writes: finds UnfencedWrites in "{A,B,C} to {A,B,D}, two writes",
    unfenced_reads: finds UnfencedReads in "{A,B,C} to {A,B,D}, a write and a read",
    snapshot_before_install: finds SnapshotBeforeInstall in "{A,B,C} to {A,B,D}, two writes",
    dual_writes_old_set_only: finds DualWritesOldSetOnly in "{A,B,C} to {A,B,D}, two writes",
    read_new_before_synced: finds ReadNewBeforeSynced in "{A,B,C} to {A,B,D}, two writes",
    dropped_before_stable: finds DroppedBeforeStable in "{A,B,C} to {A,B}, C slow or dead",
    read_without_write_back: finds ReadWithoutWriteBack in "{A,B} to {A,B,C}, aborted once",
    superseded_counts_as_accepted: finds SupersededCountsAsAccepted in "{A} to {A,B}, aborted once",
    accepts_added_across_epochs: finds AcceptsAddedAcrossEpochs in "{A,B} to {A,B,C}, aborted once",
    unsynced_reported: finds UnsyncedReported in "{A} to {A,B}, a crash",
    newer_epochs_served: finds NewerEpochsServed in "a segment is lost and regained, a write",
    read_knowledge_kept: finds ReadKnowledgeKept in "a segment is lost and regained, a read",
    gathered_unsynced: finds GatheredUnsynced in "{A,B,C} to {A,B,D}, a write, a crash",
    dual_reads_next_owners: finds DualReadsNextOwners in "{A,B,C} to {A,B,D}, aborted once, reads at ONE",
    read_new_left_early_and_absent_by_read_set: finds_only_together ReadNewLeftEarlyAndAbsentByReadSet in "{A,B,C} to {A,B,D}, B writes, A reads",
    dual_reads_next_owners_and_absent_by_read_set: finds_only_together DualReadsNextOwnersAndAbsentByReadSet in "{A,B,C} to {A,B,D}, a write and a read",
    newcomers_always_suffice: finds NewcomersAlwaysSuffice in "three replicas to one, aborted once",
    equal_answered_unsynced: finds EqualAnsweredUnsynced in "{A,B,C} to {A,B,D}, a write, a crash",
    leftovers_merged: finds LeftoversMerged in "{A} to {A,B}, aborted, a delete, collected",
    late_pages_merged: finds LatePagesMerged in "{A,B,C}, a late write and a delete, collected",
    late_after_collection: finds LateAfterCollection in "{A,B,C}, a late write and a delete, collected",
    collected_unconfirmed: finds CollectedUnconfirmed in "{A,B,C}, a late write and a delete, collected",
    collected_before_all_installed: finds_only_together CollectedBeforeAllInstalled in "{A,B,C}, a late write and a delete, collected",
    confirmed_unsynced: finds ConfirmedUnsynced in "{A,B,C}, a delete, a crash, collected",
    writes_ignore_locks: finds WritesIgnoreLocks in "{A,B,C}, a write and a conditional one",
    older_lock_granted: finds OlderLockGranted in "{A,B,C}, two conditional writes and a read",
    lock_of_one: finds LockOfOne in "{A,B,C}, a write and a conditional one",
    judged_by_first_grant: finds JudgedByFirstGrant in "{A,B,C}, a write and a conditional delete",
    locked_collected: finds LockedCollected in "{A,B,C}, a delete, collected, a conditional write",
    stamp_shared: finds StampShared in "{A,B,C}, a write and a shared round",
    senders_clock_ignored: finds SendersClockIgnored in "{A,B,C} to {A,C,D}, a delete, collected, D writes",
}
