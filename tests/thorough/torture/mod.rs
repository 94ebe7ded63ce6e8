//! The torture test: a real ring has to do something while something is wrong with it.
//!
//! Most faults need two things at once. So a seed draws rounds, each with one or two *conditions*, such as a full disk,
//! and one or two *acts*, such as a join (`schedule.rs`). Meanwhile clients write and read (`work.rs`), move money
//! between accounts (`bank.rs`), change large collections (`collections.rs`), and work on shards (`group.rs`). `run.rs`
//! carries a schedule out, and checks:
//!
//! - Each key is linearizable, and no acknowledged write is lost (`judge.rs`). No shard has two holders.
//! - A collection is read whole, and has each acknowledged change, also in a backup of one moment.
//! - A subscriber of Redis gets each acknowledged message in order, or is disconnected (`pubsub.rs`).
//! - A whole ring names one master that serves. So does a majority whose other nodes are dead or paused (`masters.rs`).
//! - No node ends unless the test stops it.
//! - "May lose N" is true: without N more nodes, all keys can be written and read.
//! - Ten seconds after a link has become slow or broken, the other nodes fail no write, unless more is wrong.
//! - `/readyz`, the metrics, `doctor` and the page (`signals.rs`) agree with what the test has done (`truth.rs`), and
//!   with what clients can do.
//! - A backup that exits with 0 restores to the truth, and one that fails keeps the last (`backups.rs`).
//! - After the conditions end, the ring finishes all acts and is whole within two minutes.
//!
//! The seed determines the schedule, but the timing also depends on the machine. So a failure may need a few attempts
//! to show again. Its folder keeps the schedule, the history (`README.md`), and one log of all programs.
//!
//! | `THRIFTY_`… | what `seeds_on_request` runs |
//! | --- | --- |
//! | `TORTURE_SECONDS` | new seeds, until this time is over |
//! | `TORTURE_WITH` | of these, only those with a round that has all these words, such as `full backup` |
//! | `TORTURE_SEEDS` | these seeds instead, separated by spaces |
//! | `PROGRAMS` | the programs in this folder, such as those of a release |

mod backups;
mod bank;
mod cold;
mod collections;
mod flood;
mod group;
pub(crate) mod history;
pub(crate) mod judge;
mod machine;
mod masters;
mod pubsub;
mod ring;
mod run;
mod schedule;
mod signals;
mod through_redis;
mod truth;
pub(crate) mod work;

use crate::rig::{Network, Rig, setting};
use history::History;
use schedule::{PLACES, Schedule};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

/// The seeds of `.ci/long`.
const FIXED: [u64; 3] = [272, 1422, 1639];

/// Its clients keep two processors busy, so `.ci/long` runs it alone.
#[test]
#[ignore = "long"]
fn fixed_seeds_find_nothing() {
    torture(FIXED);
}

#[test]
#[ignore = "it runs for as long as it is asked to: `just torture`"]
fn seeds_on_request() {
    let words = |name| std::env::var(format!("THRIFTY_TORTURE_{name}")).unwrap_or_default();
    if !words("SEEDS").is_empty() {
        return torture(words("SEEDS").split_whitespace().map(|seed| seed.parse().unwrap()));
    }
    let (begun, seconds) = (Instant::now(), setting("TORTURE_SECONDS").unwrap_or(600));
    let seeds = std::iter::repeat_with(|| rand::random_range(0..1_000_000_000));
    let in_time = seeds.take_while(|_| begun.elapsed().as_secs() < seconds);
    torture(in_time.filter(|seed| has_line_with(*seed, &words("WITH"))));
}

/// Whether one line of a schedule has all these words.
fn has_line_with(seed: u64, words: &str) -> bool {
    let (schedule, words) = (Schedule::of(seed).to_string().to_lowercase(), words.to_lowercase());
    schedule.lines().any(|line| words.split_whitespace().all(|word| line.contains(word)))
}

/// Runs all seeds, also after one has failed. Only the folders of those that fail are kept.
fn torture(seeds: impl IntoIterator<Item = u64>) {
    let network = Network::make(PLACES);
    let (mut passed, mut failures) = (0, Vec::new());
    for seed in seeds {
        let (mut schedule, begun) = (Schedule::of(seed), Instant::now());
        if schedule.has_bad_links() && !network.as_ref().is_some_and(Network::can_impair) {
            schedule.remove_bad_links();
        }
        let name = format!("torture/seed-{seed}-{}-{}", std::process::id(), passed + failures.len());
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(&name);
        let history = Arc::new(History::new(&name, "history.jsonl"));
        fs::write(folder.join("schedule"), schedule.to_string()).unwrap();
        let run = || {
            let rig = Rig::new();
            rig.transcribe(&folder.join("log"));
            run::run(&rig, network.as_ref(), &history, &schedule)
        };
        match std::thread::scope(|scope| scope.spawn(run).join()) {
            Ok(slowest) => {
                println!(
                    "seed {seed} passed in {:.0?}; the ring was whole within {slowest:.1?}",
                    begun.elapsed()
                );
                fs::remove_dir_all(folder).unwrap();
                passed += 1;
            }
            Err(panic) => {
                let why = panic.downcast_ref::<String>().map_or("see above", String::as_str);
                let repeat =
                    format!("`just torture-seeds {seed}` repeats it; its log is in {}", folder.display());
                failures.push(format!("seed {seed} FAILED: {why}\n{schedule}{repeat}\n"));
                println!("{}", failures.last().unwrap());
                history.flush();
                network.iter().for_each(Network::heal);
            }
        }
    }
    println!("{passed} seeds have passed, {} have failed", failures.len());
    assert!(passed > 0 && failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn fixed_seeds_have_every_condition_and_act() {
    let conditions = "Damaged Reinstalled Removed Full Slow WrongClock Killed Paused CutOff Overloaded";
    let acts = "Join Leave Replicas Restart Scrub Collection Backup Restore Handover SecondRing FastClocks";
    for word in conditions.split(' ').chain(acts.split(' ')) {
        assert!(FIXED.iter().any(|seed| has_line_with(*seed, word)), "{word}");
    }
}
