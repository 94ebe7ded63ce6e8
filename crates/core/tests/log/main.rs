//! The simulator and the model of the replicated log. They drive the real replicas of one set, in one thread.
//!
//! Nodes crash and lose the ends of their journals, and disks hang. Messages are lost, late or duplicated, links break
//! in one direction or both, and failure detectors are wrong. The commands mean nothing, so the checks are about the
//! log itself. The failure detector is a stand-in with fixed times.
//!
//! `just simulate-log` runs more seeds. `just simulate-log 1 17` repeats the seed 17.
//!
//! | file | contents |
//! | --- | --- |
//! | `checker` | what must hold at every step |
//! | `disk` | a journal that keeps only what was synced |
//! | `world` | the replicas with their disks, and the steps that they can take |
//! | `cluster` | time, the network, the failure detector, and requests that find their route |
//! | `faults` | a run with random faults, and what must hold after them |
//! | `scenes` | schedules that chance seldom finds, and what the log may cost |
//! | `model` | every schedule of a few takeovers, with skips |

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod checker;
mod cluster;
mod disk;
mod faults;
mod model;
mod scenes;
mod world;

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
fn replicas_agree_under_all_faults_and_any_majority_serves() {
    let first = setting("THRIFTY_LOG_FIRST_SEED", 0);
    let seeds = setting("THRIFTY_LOG_SEEDS", 200);
    let mut counts = world::Counts::new();
    for seed in first..first + seeds {
        let run = catch_unwind(|| faults::run(seed)).unwrap_or_else(|_| panic!("seed {seed} has failed"));
        for (event, count) in run {
            *counts.entry(event).or_default() += count;
        }
    }
    eprintln!("{counts:#?}");
    if seeds >= 200 {
        assert_eq!(Vec::from_iter(counts.into_keys()), world::Event::ALL, "an event has never happened");
    }
}

/// The first of these seeds that fails with a planted bug, and the reason. It must pass without the bug.
fn catch_by_seed(mutant: Mutant, mut seeds: Range<u64>) -> Option<String> {
    let (seed, why) = seeds.find_map(|seed| Some((seed, failure_with(mutant, || _ = faults::run(seed))?)))?;
    faults::run(seed);
    Some(format!("seed {seed}: {why}"))
}

fn catch_by_scene(mutant: Mutant) -> Option<String> {
    scenes::ALL.iter().find_map(|(name, scene)| Some(format!("{name}: {}", failure_with(mutant, scene)?)))
}

#[test]
#[ignore = "gate"]
fn every_mutant_of_the_log_is_caught() {
    for mutant in Mutant::LOG {
        // Seeds come first, because a scene about costs may fail before the bug has done any harm.
        let caught = catch_by_seed(mutant, 0..100)
            .or_else(|| catch_by_scene(mutant))
            .or_else(|| catch_by_seed(mutant, 100..3_000));
        eprintln!("{mutant:?}, by {}", caught.unwrap_or_else(|| panic!("{mutant:?} was not caught")));
    }
}
