//! The simulator of the replica sets. It drives the real sets of several nodes, with real layouts, in one thread.
//!
//! Nodes join and leave, crash, and lose their stores or single values. Disks hang or are full, and clocks differ.
//! Messages are lost, late or duplicated, also only those of one set or of one kind. Clients read and change several
//! keys at once, and repeat their writes. The failure detector and the vote on layouts are stand-ins.
//!
//! `just simulate-sets` runs more seeds. `just simulate-sets 1 17` repeats the seed 17.
//!
//! | file | contents |
//! | --- | --- |
//! | `checker` | the true history, which all replies and all complete copies have to fit |
//! | `disk` | the real store, on an engine that keeps only what was synced |
//! | `node` | a node's sets with its disk, and what its copies must be like |
//! | `network` | packets on their way, and what happens to them |
//! | `clients` | calls, their repeats, and which replies a client believes |
//! | `cluster` | time, the nodes, their layouts and their failure detectors |
//! | `scans` | scans of the replicas, which have to fit the true history, too |
//! | `faults` | a run with random faults, and what must hold after them |
//! | `scenes` | schedules that chance seldom finds, and what a request may cost |

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod checker;
mod clients;
mod cluster;
mod disk;
mod faults;
mod network;
mod node;
mod scans;
mod scenes;

use std::ops::Range;
use std::panic::{UnwindSafe, catch_unwind};
use thrifty_core::mutants::{Mutant, plant};

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |text| text.parse().expect("a number"))
}

/// The message of the check or the assertion that fails in a run with this bug, if any.
fn failure_with(mutant: Mutant, run: impl FnOnce() + UnwindSafe) -> Option<String> {
    plant(Some(mutant));
    let result = catch_unwind(run);
    plant(None);
    let panic = result.err()?;
    let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
    Some(text?.lines().next()?.to_owned())
}

#[test]
fn sets_are_strictly_serializable_under_all_faults_and_any_majority_serves() {
    let first = setting("THRIFTY_SETS_FIRST_SEED", 0);
    let seeds = setting("THRIFTY_SETS_SEEDS", 100);
    let mut counts = cluster::Counts::new();
    for seed in first..first + seeds {
        let run = catch_unwind(|| faults::run(seed)).unwrap_or_else(|_| panic!("seed {seed} has failed"));
        for (event, count) in run {
            *counts.entry(event).or_default() += count;
        }
    }
    eprintln!("{counts:#?}");
    if seeds >= 100 {
        assert_eq!(Vec::from_iter(counts.into_keys()), cluster::Event::ALL, "an event has never happened");
    }
}

/// The first of these seeds that fails with a planted bug, and the reason. It must pass without the bug.
fn catch_by_seed(mutant: Mutant, mut seeds: Range<u64>) -> Option<String> {
    let (seed, why) = seeds.find_map(|seed| Some((seed, failure_with(mutant, || _ = faults::run(seed))?)))?;
    faults::run(seed);
    Some(format!("seed {seed}: {why}"))
}

fn catch_by_scene(mutant: Mutant) -> Option<String> {
    scenes::all().find_map(|(name, scene)| Some(format!("{name}: {}", failure_with(mutant, scene)?)))
}

/// `THRIFTY_SETS_MUTANT` may name some, with commas between.
#[test]
#[ignore = "long"]
fn every_mutant_of_the_sets_is_caught() {
    let only = std::env::var("THRIFTY_SETS_MUTANT").ok();
    let mut missed = Vec::new();
    for mutant in Mutant::SETS
        .into_iter()
        .filter(|it| only.as_ref().is_none_or(|only| only.split(',').any(|name| name == format!("{it:?}"))))
    {
        let seeds = 0..setting("THRIFTY_SETS_MUTANT_SEEDS", 3_000);
        match catch_by_scene(mutant).or_else(|| catch_by_seed(mutant, seeds)) {
            Some(why) => eprintln!("{mutant:?}, by {why}"),
            None => missed.push(mutant),
        }
    }
    assert_eq!(missed, [], "these were not caught");
}
