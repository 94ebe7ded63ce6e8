//! The simulator of the upgrade to replica sets. It drives the real membership and the real merge, in one thread.
//!
//! A ring begins as a crash of an earlier program has left it: in any phase, with owners that differ, with locks, and
//! with records that aren't durable. Some nodes still run that program. Nodes then stall, lose their power or some
//! records, and stay away until an operator goes on without them. Messages are lost, late or duplicated.
//!
//! `THRIFTY_UPGRADE_SEEDS=1 THRIFTY_UPGRADE_FIRST_SEED=17` repeats the seed 17.
//!
//! | file | contents |
//! | --- | --- |
//! | `past` | the ring and the disks that the earlier program has left |
//! | `driver` | the clock and the network of a merge |
//! | `node` | a node's disk and its process |
//! | `cluster` | a run with random faults |
//! | `checker` | what must hold for each layout, and for each node that has logs |

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod checker;
mod cluster;
mod driver;
mod node;
mod past;

use std::collections::BTreeSet;
use std::panic::catch_unwind;
use thrifty_core::mutants::{Mutant, plant};

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |text| text.parse().expect("a number"))
}

#[test]
fn ring_gets_equal_owners_and_keeps_all_acknowledged_writes() {
    let first = setting("THRIFTY_UPGRADE_FIRST_SEED", 0);
    let seeds = setting("THRIFTY_UPGRADE_SEEDS", 100);
    let mut events = BTreeSet::new();
    for seed in first..first + seeds {
        events
            .extend(catch_unwind(|| cluster::run(seed)).unwrap_or_else(|_| panic!("seed {seed} has failed")));
    }
    if seeds >= 100 {
        assert_eq!(Vec::from_iter(events), checker::Event::ALL, "an event has never happened");
    }
}

#[test]
#[ignore = "long"]
fn every_mutant_of_the_upgrade_is_caught() {
    let mut missed = Vec::new();
    for mutant in Mutant::UPGRADE {
        plant(Some(mutant));
        let seed = (0..setting("THRIFTY_UPGRADE_SEEDS", 20_000))
            .find(|seed| catch_unwind(|| cluster::run(*seed)).is_err());
        plant(None);
        let Some(seed) = seed else {
            missed.push(mutant);
            continue;
        };
        cluster::run(seed);
        eprintln!("{mutant:?}, by seed {seed}");
    }
    assert_eq!(missed, [], "these were not caught");
}
