//! Tests with power cuts: the vault, the node's state, the disk engine, the sets and a whole node, on a disk that loses
//! unsynced writes.
//!
//! A killed process loses nothing that it wrote, because the kernel still has it. So a node that never syncs would pass
//! every test with real processes. Here the disk is a small FUSE file system (`mount`) over a model (`disk`) that loses
//! data. A seed determines the operations, the moment of the cut, and which unsynced writes survive. The engine's own
//! threads make runs not quite repeatable.
//!
//! `THRIFTY_FSYNC_SEEDS=N THRIFTY_FSYNC_FIRST_SEED=M cargo test --test fsync` runs other seeds. The tests need
//! `/dev/fuse` and the right to mount (root, or `fusermount3`). Without these they print a note and pass.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "helpers of tests are tests")]

mod aside;
mod disk;
mod facts;
mod full;
mod healing;
mod mount;
mod node;
mod records;
mod sets;
mod upgrade;

use disk::Limit;
use mount::Mount;
use std::fmt::Display;
use std::io::Write;
use thrifty::core::ring::layout::{Kind, Layout, Member, Replicas, Standing};
use thrifty::core::ring::node::{NodeId, RingId};
use thrifty::core::ring::protocol::Protocols;
use thrifty::core::ring::token::SegmentCount;

/// The description of a violation.
type Failure = String;

/// The end of a run without a violation.
#[derive(PartialEq, Eq)]
enum Run {
    /// The run was complete.
    Whole,
    /// The run ended early, because the engine reported damage after a power cut.
    Corrupt,
}

/// A run that a seed determines.
type Check = fn(&Mount, u64) -> Result<Run, Failure>;

/// At most one of this many runs may end as [`Run::Corrupt`].
const CORRUPT_ONE_IN: u64 = 10;

fn must<T, E: Display>(what: &str, result: Result<T, E>) -> Result<T, Failure> {
    result.map_err(|error| format!("{what}: {error}"))
}

/// The only node.
const ME: NodeId = NodeId(1);

/// A ring of one node.
fn layout() -> Layout {
    let member = Member {
        id: ME,
        address: "127.0.0.1:1".parse().expect("an address"),
        zone: String::new(),
        weight: 1,
        durable: true,
        protocols: Protocols::OWN,
        standing: Standing::Staying,
    };
    let segments = SegmentCount::new(8).expect("a power of two");
    Layout::first(RingId(1), "test".into(), Kind::Store, Replicas::Count(1), segments, member)
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |text| text.parse().expect("a number"))
}

/// The first seed that fails, and the reason.
fn first_failure(check: Check, seeds: u64) -> Option<(u64, Failure)> {
    let mount = Mount::new().expect("an earlier mount succeeded");
    let first = setting("THRIFTY_FSYNC_FIRST_SEED", 0);
    let mut corrupt = 0;
    for seed in first..first + seeds {
        match check(&mount, seed) {
            Ok(run) => corrupt += u64::from(run == Run::Corrupt),
            Err(why) => return Some((seed, why)),
        }
    }
    let too_many = corrupt > 1 + seeds / CORRUPT_ONE_IN;
    too_many.then(|| (first + seeds - 1, format!("{corrupt} of {seeds} engines do not open")))
}

/// Whether FUSE works here. If not, prints a note to stderr directly, because the test harness hides other output.
fn can_mount() -> bool {
    let Err(error) = Mount::new() else { return true };
    let note = format!("\nNOT TESTED: power cuts, because FUSE doesn't work here: {error}\n\n");
    std::io::stderr().write_all(note.as_bytes()).expect("stderr");
    false
}

fn holds(check: Check, seeds: u64) {
    if can_mount()
        && let Some((seed, why)) = first_failure(check, setting("THRIFTY_FSYNC_SEEDS", seeds))
    {
        panic!("seed {seed}: {why}\nrepeat it with THRIFTY_FSYNC_FIRST_SEED={seed} THRIFTY_FSYNC_SEEDS=1");
    }
}

#[test]
fn power_cut_leaves_each_blob_old_or_new() {
    holds(facts::vault, 400);
}

#[test]
fn blob_that_was_loaded_survives_a_power_cut() {
    holds(facts::vault_after_a_restart, 48);
}

#[test]
fn blobs_can_be_replaced_on_a_full_disk() {
    holds(facts::vault_on_a_full_disk, 200);
}

#[test]
fn blobs_can_be_replaced_while_another_program_takes_all_free_space() {
    holds(full::vault_beside_a_greedy_program, 1);
}

#[test]
fn node_state_survives_kills_and_power_cuts() {
    holds(facts::node_state, 150);
}

#[test]
fn data_is_set_aside_wholly_or_not_at_all() {
    holds(aside::start_over, 240);
}

#[test]
fn engine_keeps_synced_records_through_kills_and_power_cuts() {
    holds(records::engine, 64);
}

#[test]
fn engine_keeps_the_writes_after_a_failed_sync() {
    holds(records::failed_sync, 32);
}

#[test]
fn engine_deletes_no_tables_that_a_power_cut_makes_needed_again() {
    holds(records::unsynced_tables, 24);
}

#[test]
fn engine_flushes_no_pointer_to_a_value_that_a_power_cut_removes() {
    holds(records::early_flush, 12);
}

/// Fills the disk at each write in turn.
fn holds_at_each_write(limit: Limit) {
    if !can_mount() {
        return;
    }
    let mount = Mount::new().expect("an earlier mount succeeded");
    let is_reached = |write: &u64| {
        full::from_write(&mount, *write, limit).unwrap_or_else(|why| panic!("full from write {write}: {why}"))
    };
    let writes = (0..).take_while(is_reached).count();
    assert!(writes > 40, "only {writes} writes");
}

#[test]
fn engine_goes_on_whichever_write_finds_the_disk_full() {
    holds_at_each_write(Limit::Disk);
}

#[test]
fn engine_goes_on_whichever_write_exceeds_the_quota() {
    holds_at_each_write(Limit::Quota);
}

#[test]
fn engine_never_retries_a_sync_that_found_the_disk_full() {
    holds(full::at_a_sync, 8);
}

#[test]
fn engine_frees_no_space_that_a_power_cut_makes_needed_again() {
    holds(records::garbage, 12);
}

#[test]
fn engine_opens_after_an_interrupted_creation() {
    holds(records::creation, 48);
}

#[test]
fn damaged_block_costs_only_its_segments_wherever_the_power_is_cut() {
    holds(healing::damaged_block, 24);
}

#[test]
fn writes_that_a_node_has_acknowledged_survive_kills_and_power_cuts() {
    holds(node::only_node, 20);
}

#[test]
fn writes_that_a_set_has_acknowledged_survive_kills_and_power_cuts() {
    holds(sets::only_owner, 40);
}

#[test]
fn upgrade_goes_on_wherever_the_power_is_cut() {
    holds(upgrade::upgrade, 24);
}

/// Skips each sync in turn, and counts the seeds until a check fails.
#[test]
fn every_build_that_skips_a_sync_is_caught() {
    use thrifty::core::mutants::{Mutant, plant};
    if !can_mount() {
        return;
    }
    let catches: [(Mutant, Check); Mutant::SYNCS.len()] = Mutant::SYNCS.map(|mutant| {
        let check: Check = match mutant {
            Mutant::VaultFileNotSynced | Mutant::VaultFolderNotSynced => facts::vault,
            Mutant::AnsweredUnsynced => node::only_node,
            Mutant::EngineSealedUnsynced => records::early_flush,
            Mutant::EngineDeletedUnsynced => records::garbage,
            _ => records::engine,
        };
        (mutant, check)
    });
    for (mutant, check) in catches {
        plant(Some(mutant));
        let failure = first_failure(check, setting("THRIFTY_FSYNC_SEEDS", 200));
        plant(None);
        let (seed, why) = failure.unwrap_or_else(|| panic!("{mutant:?} was not caught"));
        eprintln!("{:<28} {:>6} seeds  {why}", format!("{mutant:?}"), seed + 1);
    }
}
