//! The complete network code of servers and client on a simulated network: tonic, hyper, connections between peers,
//! reconnects, deadlines, and streams that break halfway.
//!
//! `turmoil` runs some nodes and a client in one thread and in simulated time, each on its own runtime. Meanwhile hosts
//! are cut off, delayed, slowed down, crashed, restarted, stopped, made to leave, or lose their disk. Then all faults
//! end, and the ring must settle with every host in it.
//!
//! These rules are checked:
//!
//! - There is one layout per epoch.
//! - A read returns a value that was written. The value is not older than what was acknowledged or returned before the
//!   read began, deletes and expired values included.
//! - Each key is linearizable, with conditions, increments, and the commands, transactions and scripts of Redis.
//! - The requests of a batch or a pipeline for one key take effect in their order.
//! - No version names two values, and a write of which "nothing was done" never shows.
//! - A watch reports only values that were written, never goes back, and ends with the last ones.
//! - A subscriber of Redis gets each acknowledged message in order, or is disconnected.
//! - All Sentinels of a settled ring name one master that serves, and their subscribers have heard of it.
//! - The replicas of a settled ring become equal.
//! - No request takes longer than its timeout.
//! - Nothing panics.
//!
//! A seed determines the faults, and the nodes' ids and random numbers. Hash maps, the runtime and the client's random
//! numbers differ from run to run, so a failure repeats often but not always. The simulator in `tests/sim` is fully deterministic.
//!
//! More seeds: `THRIFTY_TURMOIL_SEEDS=5000 THRIFTY_TURMOIL_FIRST_SEED=1000 cargo test --release --test turmoil`.
//! With `THRIFTY_TURMOIL_MUTANT=PageOfOne`, the nodes have this planted bug, and the test should fail.
//!
//! | file | contents |
//! | --- | --- |
//! | `ring` | the hosts, their disks, the network |
//! | `life` | a disk that a dead node can no longer change |
//! | `rig`, `stories` | scripted runs, each of one behaviour |
//! | `redis` | a client of Redis |
//! | `strikes` | the faults |
//! | `load` | the client: requests for values, for counters and logs, commands of Redis, a watch, pub/sub and Sentinel |
//! | `tally` | what is known about a counter or a log, and which results are allowed |

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod life;
mod load;
mod panics;
mod redis;
mod rig;
mod ring;
mod stories;
mod strikes;
mod tally;

use life::{DELETES_FORGOTTEN, EXPIRED_FORGOTTEN};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use thrifty::core::mutants::{self, Mutant};

/// How often each event has happened, by name.
type Counts = BTreeMap<&'static str, u64>;

/// How many seeds run. Unoptimized code is slow.
const SEEDS: u64 = if cfg!(debug_assertions) { 2 } else { 200 };

/// A run with this many seeds has every fault at least once.
const SEEDS_FOR_ALL: u64 = 100;

const UNPOISONED: &str = "nothing panics under this lock";

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |text| text.parse().expect("a number"))
}

/// The bug to plant, if any.
fn mutant() -> Option<Mutant> {
    let name = std::env::var("THRIFTY_TURMOIL_MUTANT").ok()?;
    let mut all = Mutant::SIMULATED.into_iter().chain(Mutant::WATCHES);
    Some(all.find(|mutant| format!("{mutant:?}") == name).expect("a bug of the simulator or of watches"))
}

/// Runs one seed. Returns what has happened, and the first violation.
fn run(seed: u64) -> (Counts, Result<(), String>) {
    let told = Mutex::new(Counts::new());
    let result = catch_unwind(AssertUnwindSafe(|| strikes::run(seed, &told)));
    let result = result.unwrap_or_else(|_| Err("a panic, see above".into()));
    (told.into_inner().expect(UNPOISONED), result)
}

#[test]
fn rings_recover_from_faults_on_a_simulated_network() {
    let (first, many) = (setting("THRIFTY_TURMOIL_FIRST_SEED", 0), setting("THRIFTY_TURMOIL_SEEDS", SEEDS));
    let begun = Instant::now();
    let next = AtomicU64::new(first);
    let found = Mutex::new((Counts::new(), None::<String>));
    let work = || {
        mutants::plant(mutant());
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= first + many || found.lock().expect(UNPOISONED).1.is_some() {
                break;
            }
            let (counts, result) = run(seed);
            let mut found = found.lock().expect(UNPOISONED);
            for (name, count) in counts {
                *found.0.entry(name).or_default() += count;
            }
            if let Err(why) = result {
                found.1.get_or_insert(format!(
                    "seed {seed}: {why}\ntry it again with THRIFTY_TURMOIL_FIRST_SEED={seed} THRIFTY_TURMOIL_SEEDS=1"
                ));
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    let (mut counts, failed) = found.into_inner().expect(UNPOISONED);
    let forgotten = [("deletes forgotten", &DELETES_FORGOTTEN), ("expired forgotten", &EXPIRED_FORGOTTEN)];
    for (name, count) in forgotten {
        counts.insert(name, count.load(Ordering::Relaxed));
    }
    for (name, count) in &counts {
        eprintln!("{count:>9}  {name}");
    }
    eprintln!("{many} seeds in {:.1} s", begun.elapsed().as_secs_f64());
    if let Some(why) = failed {
        panic!("{why}");
    }
    let strikes = strikes::Strike::ALL.iter().map(|strike| strike.name());
    let wanted = strikes.chain(load::wanted()).chain(forgotten.map(|(name, _)| name));
    let never: Vec<_> = wanted.filter(|name| counts.get(name).is_none_or(|count| *count == 0)).collect();
    assert!(many < SEEDS_FOR_ALL || never.is_empty(), "never happened: {never:?}");
}

/// Requests that wait for a connection to the same silent host queue up, and must still end in time.
#[test]
#[ignore = "gate"]
fn requests_to_silent_hosts_end_in_time() {
    if let Err(why) = strikes::all_silent() {
        panic!("{why}");
    }
}

#[test]
fn watch_notices_a_dead_connection() {
    if let Err(why) = strikes::watch_cut_off() {
        panic!("{why}");
    }
}

/// The client and the other nodes must not keep sending requests to a node that has ended instead of its successor.
#[test]
#[ignore = "gate"]
fn restarted_node_receives_requests_again() {
    if let Err(why) = strikes::all_stopped_in_turn() {
        panic!("{why}");
    }
}

/// Requests wait for the answers of a new member, so it has to know at once that it is one.
#[test]
fn new_member_gets_its_layout_at_once() {
    if let Err(why) = strikes::formed() {
        panic!("{why}");
    }
}

/// A restarted node has to learn the ring's time before it can tell whether values have expired.
#[test]
fn node_that_restarts_alone_finds_no_expired_values() {
    if let Err(why) = strikes::restarted_alone() {
        panic!("{why}");
    }
}
