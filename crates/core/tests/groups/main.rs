//! The simulator of groups: real managers and workers in one thread, determined by one seed.
//!
//! Workers and nodes crash, pause and have drifting clocks. Work hangs or fails, and streams are slow or die silently.
//! Links may be long or narrow, or drop large messages. The store is one map with atomic transactions, which cost round
//! trips. They may be late, fail, or take effect after they have failed. The simulator in `tests/sim` checks that a
//! ring behaves like that.
//!
//! More seeds: `THRIFTY_GROUPS_SEEDS=100000 cargo test --release --package thrifty-core --test groups`.
//!
//! | file | contents |
//! | --- | --- |
//! | `world` | the nodes, the workers, and the messages between them |
//! | `network` | the links, and the time that a transaction takes on them |
//! | `store` | the keys, and what must hold after each write |
//! | `writes` | the writes through a shard, and what must hold for them |
//! | `faults` | a run with random faults, and what must hold after them |
//! | `stories` | runs without faults: how many shards move, and how fast |
//! | `distant` | the same between distant nodes |
//! | `calls`, `traces` | what a worker does, for the tests of the other clients |

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod calls;
mod distant;
mod faults;
mod network;
mod store;
mod stories;
mod traces;
mod world;
mod writes;

use thrifty_core::mutants::{Mutant, plant};

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |text| text.parse().expect("a number"))
}

fn seeds() -> u64 {
    setting("THRIFTY_GROUPS_SEEDS", 100)
}

/// The first of these seeds that fails, with the reason.
fn first_failure(mut seeds: impl Iterator<Item = u64>) -> Option<(u64, String)> {
    seeds.find_map(|seed| Some((seed, faults::run(seed).err()?)))
}

#[test]
fn no_shard_has_two_holders_and_all_run_in_the_end() {
    let (first, many) = (setting("THRIFTY_GROUPS_FIRST_SEED", 0), seeds());
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    let failures: Vec<_> = std::thread::scope(|scope| {
        let part = |part| scope.spawn(move || first_failure((first + part..first + many).step_by(threads)));
        let parts: Vec<_> = (0..threads as u64).map(part).collect();
        parts.into_iter().filter_map(|part| part.join().unwrap()).collect()
    });
    assert_eq!(failures, []);
}

#[test]
#[ignore = "gate"]
fn every_mutant_of_groups_is_caught() {
    for mutant in Mutant::GROUPS {
        plant(Some(mutant));
        let (seed, why) = first_failure(0..3_000).unwrap_or_else(|| panic!("{mutant:?} was not caught"));
        plant(None);
        eprintln!("{:<24} {:>5} seeds  {why}", format!("{mutant:?}"), seed + 1);
        assert_eq!(faults::run(seed), Ok(()), "seed {seed} caught {mutant:?}, but fails without it");
    }
}
