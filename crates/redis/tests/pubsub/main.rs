//! The simulator of pub/sub and of Sentinel: their state machines on a few nodes, determined by one seed.
//!
//! Nodes crash, restart, pause and join. Links are cut, in one direction or both, and lose or delay messages.
//!
//! More seeds: `THRIFTY_PUBSUB_SEEDS=10000 cargo test --profile simulation --package thrifty-core --test pubsub`.
//!
//! | file | contents |
//! | --- | --- |
//! | `network` | the calls between nodes, and the faults |
//! | `messages` | publishers and subscribers, and what each subscriber must get |
//! | `sentinels` | which master the nodes must name |

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod messages;
mod network;
mod sentinels;

use messages::Scene;
use thrifty_core::mutants::{Mutant, plant};

type Run = fn(u64) -> Result<(), String>;

const SCENES: [Run; 6] = [
    |seed| messages::run(Scene::Calm, seed),
    |seed| messages::run(Scene::Crashes, seed),
    |seed| messages::run(Scene::OneFault, seed),
    |seed| messages::run(Scene::DeathBehindCut, seed),
    |seed| messages::run(Scene::Join, seed),
    |seed| messages::run(Scene::Chaos, seed),
];

fn seeds() -> u64 {
    std::env::var("THRIFTY_PUBSUB_SEEDS").ok().map_or(10, |text| text.parse().expect("a number"))
}

/// The first seed below `seeds` with which one of the `runs` fails, with the reason.
fn first_failure(runs: &[Run], seeds: u64) -> Option<(u64, String)> {
    (0..seeds).find_map(|seed| runs.iter().find_map(|run| Some((seed, run(seed).err()?))))
}

#[test]
fn a_subscriber_gets_each_acknowledged_message_or_is_disconnected() {
    assert_eq!(first_failure(&SCENES, seeds()), None);
}

#[test]
fn all_sentinels_name_one_master_that_works() {
    assert_eq!(first_failure(&[sentinels::run], seeds()), None);
}

#[test]
#[ignore = "gate"]
fn every_mutant_is_caught() {
    let of_sentinels = Mutant::SENTINELS.map(|mutant| (mutant, &[sentinels::run as Run][..]));
    for (mutant, runs) in Mutant::PUBSUB.map(|mutant| (mutant, &SCENES[..])).into_iter().chain(of_sentinels) {
        plant(Some(mutant));
        let (seed, why) = first_failure(runs, 100).unwrap_or_else(|| panic!("{mutant:?} was not caught"));
        plant(None);
        eprintln!("{:<28} {:>3} seeds  {why}", format!("{mutant:?}"), seed + 1);
        assert!(
            runs.iter().all(|run| run(seed).is_ok()),
            "seed {seed} caught {mutant:?}, but fails without it"
        );
    }
}
