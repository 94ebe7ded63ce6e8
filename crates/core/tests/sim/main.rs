//! The deterministic simulator: a whole ring in one thread, determined by one seed.
//!
//! It runs the real code of the core, the replica and the storage contract over a simulated network, simulated clocks
//! and simulated disks. It injects every failure that the design claims to survive: lost, late and duplicated messages;
//! partitions, also one-way and partial ones; crashes of one node or of all; paused processes; disks that are slow,
//! full, failing or wiped, and that lose unsynced writes; clocks that are off and jump; false suspicions. Nodes join,
//! leave, are removed and return under load meanwhile. Then the faults end, and the simulator checks that the ring
//! recovers and has kept its promises.
//!
//! A seed always gives the same run. If a seed fails, its schedule of faults is shrunk and printed with the end of the
//! trace, and can be kept as a regression test (see `schedule`). To run more seeds:
//!
//! ```text
//! THRIFTY_SIM_SEEDS=20000 THRIFTY_SIM_FIRST_SEED=1000 cargo test --release --test sim
//! ```
//!
//! To repeat a schedule, set `THRIFTY_SIM_SCHEDULE=FILE`. With `THRIFTY_SIM_TRACE=1`, any test prints its whole trace.
//! `THRIFTY_SIM_KEEP_GOING=1` lists all seeds that fail, and shrinks none.
//!
//! | file | contents |
//! | --- | --- |
//! | `cluster`, `rest` | all nodes together, and the phases of a run |
//! | `node`, `coordinator`, `executor`, `scans`, `upkeep`, `disk` | one node with the core |
//! | `env`, `gossip` | time, network and event queue; which nodes are thought to be alive |
//! | `faults`, `strikes`, `forcing`, `client`, `programs` | which faults strike, what they do, and the load |
//! | `changes`, `room` | changes of a calm ring: how long they hold up a request, and when a disk is too small |
//! | `trouble` | changes of the ring while one member is in trouble all the time |
//! | `one_fault` | every key keeps its quorum while one node fails at a time |
//! | `operator`, `newcomer` | nodes that are started wrongly, and machines that are replaced one by one |
//! | `rot`, `last_copy` | disks that lose segments and values |
//! | `long_lived` | what users rely on in a ring that lives for days |
//! | `no_data` | rings that keep no data, and lose members for good |
//! | `locks` | keys as locks while one clock is wrong |
//! | `unconfirmed` | a put that has failed neither replaces a later one, nor is listed unless it stays |
//! | `contenders`, `waiters` | clients that wait for a lock, and their order |
//! | `renewals` | values that are renewed and read in their last moment |
//! | `watches` | clients that watch keys, and what they must get |
//! | `redis` | publishers, subscribers and Sentinels, and what their clients must get |
//! | `transactions`, `serial` | transactions beside plain requests, and the one order that they must have |
//! | `stragglers` | transactions whose steps are slower than collection |
//! | `takeovers` | programs and transactions that are slower than their leaders; the planted bugs of the executor |
//! | `trees` | large collections that are changed, renamed and swept; no page is missing, and none is left |
//! | `queues` | producers and blocked consumers; no element is popped twice, and no wake-up is lost |
//! | `repeats`, `unnoticed` | writes that are sent again; one node fails, and no client of the others gets an error |
//! | `links`, `slow_links` | links with a delay, a bandwidth or a wrong MTU; a slow node costs no more than a dead one |
//! | `overload` | clients that send more than the disks can write, and modest ones beside them |
//! | `backups` | backups of one moment, and what they must have |
//! | `history`, `checker`, `counts` | what must hold, and what must have happened |
//! | `schedule`, `shrink` | a run as text, and the search for a shorter one that still fails |
//!
//! gRPC, files and threads are left out on purpose: other tests cover them with real processes.

mod backups;
mod changes;
mod checker;
mod client;
mod cluster;
mod contenders;
mod coordinator;
mod counts;
mod disk;
mod env;
mod executor;
mod faults;
mod forcing;
mod gossip;
mod history;
mod last_copy;
mod links;
mod locks;
mod long_lived;
mod newcomer;
mod no_data;
mod node;
mod one_fault;
mod operator;
mod overload;
mod programs;
mod queues;
mod redis;
mod renewals;
mod repeats;
mod rest;
mod room;
mod rot;
mod scans;
mod schedule;
mod serial;
mod shrink;
mod slow_links;
mod stragglers;
mod strikes;
mod takeovers;
mod transactions;
mod trees;
mod trouble;
mod unconfirmed;
mod unnoticed;
mod upkeep;
mod waiters;
mod watches;

use cluster::Cluster;
use counts::{Counts, Kind};
use schedule::Schedule;
use shrink::Shrinker;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

const UNPOISONED: &str = "nothing panics under this lock";

/// Reads a number from the environment.
fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |text| text.parse().expect("a number"))
}

/// How many seeds a test runs. With 200 or more, it also checks that they exercise what they should.
fn seeds() -> u64 {
    setting("THRIFTY_SIM_SEEDS", 10)
}

/// Whether the searches for planted bugs look for this one. `THRIFTY_SIM_MUTANT` may name some, with commas between.
fn is_chosen(mutant: thrifty_core::mutants::Mutant) -> bool {
    let only = std::env::var("THRIFTY_SIM_MUTANT").ok();
    only.is_none_or(|only| only.split(',').any(|name| name == format!("{mutant:?}")))
}

/// Runs one schedule. A panic counts as a failure.
fn run(schedule: &Schedule, traced: bool) -> (Result<(), String>, Cluster) {
    let mut cluster = Cluster::new(schedule, traced);
    let result = catch_unwind(AssertUnwindSafe(|| cluster.run()));
    let result = result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("panic: {}", text.unwrap_or_default()))
    });
    (result, cluster)
}

/// Runs seeds on all cores until one fails. Returns that seed with the reason, and what was counted.
fn run_all(schedule_of: fn(u64) -> Schedule, first: u64, many: u64) -> (Option<(u64, String)>, Counts) {
    let next = AtomicU64::new(first);
    let found = Mutex::new((None::<(u64, String)>, Counts::default()));
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    let keeps_going = setting("THRIFTY_SIM_KEEP_GOING", 0) > 0;
    let work = || {
        let mut counts = Counts::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= first + many || !keeps_going && found.lock().expect(UNPOISONED).0.is_some() {
                break;
            }
            let (result, cluster) = run(&schedule_of(seed), false);
            counts.merge(&cluster.env.counts);
            if let Err(why) = result {
                eprintln!("this schedule fails: {why}\n{}", cluster.schedule);
                found.lock().expect(UNPOISONED).0 = Some((seed, why));
            }
        }
        found.lock().expect(UNPOISONED).1.merge(&counts);
    };
    std::thread::scope(|scope| {
        (0..threads).for_each(|_| drop(scope.spawn(work)));
    });
    found.into_inner().expect(UNPOISONED)
}

/// Shrinks the schedule of a failing seed.
fn shrunk(schedule: Schedule) -> Schedule {
    assert_eq!(setting("THRIFTY_SIM_KEEP_GOING", 0), 0, "some seeds fail");
    // Panics are caught and reported as failures. Their usual output would drown the trace.
    std::panic::set_hook(Box::new(|_| {}));
    let (_, whole) = run(&schedule, false);
    let fails = |schedule: &Schedule| run(schedule, false).0.is_err();
    let happened = whole.happened();
    let short = if fails(&happened) { Shrinker::shrink(happened, fails) } else { schedule };
    let _ = std::panic::take_hook();
    short
}

/// Repeats a schedule with tracing, prints the end of the trace, and returns the reason of the failure.
fn report_failure(schedule: &Schedule) -> String {
    let (result, cluster) = run(schedule, true);
    for line in &cluster.env.trace.tail {
        eprintln!("{line}");
    }
    eprint!("{}", cluster.env.counts);
    let why = result.err().unwrap_or_default();
    format!("{why}\nto repeat this, save it to a file and set THRIFTY_SIM_SCHEDULE=FILE:\n{schedule}")
}

#[test]
fn simulate() {
    if let Ok(file) = std::env::var("THRIFTY_SIM_SCHEDULE") {
        let text = std::fs::read_to_string(file).expect("a file with a schedule");
        let schedule = Schedule::parse(&text).expect("a schedule");
        assert!(run(&schedule, false).0.is_ok(), "{}", report_failure(&schedule));
        return;
    }
    check_seeds(Schedule::of);
}

/// The reads of a watch wake idle sets, which hides some bugs. So each seed runs both without a watch and with one.
#[test]
fn simulate_with_a_watch() {
    check_seeds(Schedule::watched);
}

#[test]
fn simulate_rings_without_data() {
    check_seeds(Schedule::without_data);
}

#[test]
fn simulate_disks_that_rot() {
    check_seeds(Schedule::rotting);
}

#[test]
fn simulate_transactions() {
    check_seeds(Schedule::transacting);
}

#[test]
fn simulate_trees() {
    check_seeds(Schedule::with_trees);
}

#[test]
fn simulate_queues() {
    check_seeds(Schedule::with_queues);
}

#[test]
fn simulate_backups() {
    check_seeds(Schedule::backing_up);
}

#[test]
fn simulate_repeats() {
    check_seeds(Schedule::repeating);
}

#[test]
fn simulate_takeovers() {
    let (first, many) = (setting("THRIFTY_SIM_FIRST_SEED", 0), seeds());
    if let (Some((seed, why)), _) = run_all(Schedule::with_takeovers, first, many) {
        panic!("seed {seed}: {why}\nshrunk: {}", report_failure(&shrunk(Schedule::with_takeovers(seed))));
    }
}

#[test]
fn simulate_other_numbers_of_replicas() {
    check_seeds(Schedule::resizing);
}

#[test]
fn simulate_surveys_and_shared_watches() {
    check_seeds(Schedule::listing);
}

#[test]
fn simulate_slow_links() {
    check_seeds(Schedule::on_slow_links);
}

fn check_seeds(schedule_of: fn(u64) -> Schedule) {
    let (first, many) = (setting("THRIFTY_SIM_FIRST_SEED", 0), seeds());
    let begun = Instant::now();
    let (failed, counts) = run_all(schedule_of, first, many);
    let seconds = begun.elapsed().as_secs_f64();
    eprint!("{counts}");
    eprintln!("{many} seeds in {seconds:.1} s: {:.0} seeds/s", many as f64 / seconds);
    if let Some((seed, why)) = failed {
        panic!("seed {seed}: {why}\nshrunk: {}", report_failure(&shrunk(schedule_of(seed))));
    }
    let Schedule {
        watched,
        no_data,
        rotting,
        transacts,
        backs_up,
        repeating,
        resizes,
        surveys,
        shares,
        trees,
        queues,
        ..
    } = schedule_of(first);
    let slow_links = (first..first + many).any(|seed| schedule_of(seed).slow_links);
    let fits = |kind: &&Kind| {
        if queues || Kind::OF_QUEUES.contains(kind) {
            return queues && Kind::OF_QUEUES.contains(kind);
        }
        if trees || Kind::OF_TREES.contains(kind) {
            return trees && Kind::OF_TREES.contains(kind);
        }
        if slow_links || Kind::OF_LINKS.contains(kind) {
            return slow_links && Kind::OF_LINKS.contains(kind);
        }
        if surveys || shares || Kind::OF_LISTINGS.contains(kind) {
            return (surveys || shares) && Kind::OF_LISTINGS.contains(kind);
        }
        if resizes || Kind::OF_RESIZING.contains(kind) {
            return resizes && Kind::OF_RESIZING.contains(kind);
        }
        if repeating || Kind::OF_REPEATS.contains(kind) {
            return repeating && Kind::OF_REPEATS.contains(kind);
        }
        if backs_up || Kind::OF_BACKUPS.contains(kind) {
            return backs_up && Kind::OF_BACKUPS.contains(kind);
        }
        if transacts || Kind::OF_TRANSACTIONS.contains(kind) {
            return transacts && Kind::OF_TRANSACTIONS.contains(kind);
        }
        Kind::OF_ROT.contains(kind) == rotting
            && (rotting || Kind::OF_WATCHES.contains(kind) == watched)
            && Kind::WITHOUT_DATA.contains(kind) == no_data
    };
    let expected = Kind::ALL.iter().filter(fits);
    let never = expected.filter(|kind| counts.of(**kind) == 0 && many >= kind.expected_within());
    let never: Vec<_> = never.map(|kind| kind.name()).collect();
    assert!(never.is_empty(), "never happened: {never:?}");
}

#[test]
fn same_seed_gives_same_trace() {
    for seed in 0..seeds().min(200).div_ceil(10) {
        let [one, two] = [(); 2].map(|()| run(&Schedule::watched(seed), true).1.env);
        assert_eq!(one.trace.hash, two.trace.hash, "seed {seed}");
        assert_eq!(one.trace.tail, two.trace.tail, "seed {seed}");
        assert_eq!(one.counts, two.counts, "seed {seed}");
    }
}

/// What a run did can be written as a schedule, and that schedule gives the same run.
#[test]
#[ignore = "gate"]
fn run_repeats_from_its_schedule() {
    for seed in 0..10 {
        let whole = run(&Schedule::of(seed), false).1;
        let schedule = Schedule::parse(&whole.happened().to_string()).expect("a schedule");
        let again = run(&schedule, false).1;
        assert_eq!(again.happened(), schedule, "seed {seed}");
        assert_eq!(again.env.counts, whole.env.counts, "seed {seed}");
    }
}

/// Schedules that failed in the past.
#[test]
fn schedules_that_failed_once_pass() {
    for kept in [
        include_str!("kept/one_stamp.txt"),
        include_str!("kept/short_rows.txt"),
        include_str!("kept/parted.txt"),
        include_str!("kept/scan_of_two_rings.txt"),
        include_str!("kept/removal_repeated.txt"),
        include_str!("kept/freed_and_renewed.txt"),
        include_str!("kept/freed_by_one_owner.txt"),
        include_str!("kept/freed_by_first_owner.txt"),
        include_str!("kept/freed_and_not_collected.txt"),
        include_str!("kept/unheard_leaver.txt"),
        include_str!("kept/certain_in_one_set.txt"),
        include_str!("kept/refuted_commit.txt"),
        include_str!("kept/older_write_in_one_record.txt"),
        include_str!("kept/recalled_by_the_new_ring.txt"),
        include_str!("kept/full_while_down.txt"),
        include_str!("kept/accepted_in_another_slot.txt"),
        include_str!("kept/read_after_it_was_freed.txt"),
        include_str!("kept/reported_after_its_expiry.txt"),
        include_str!("kept/links_of_a_former_member.txt"),
        include_str!("kept/time_jumps_at_a_join.txt"),
        include_str!("kept/expiry_rewritten_after_a_repeat.txt"),
    ] {
        let schedule = Schedule::parse(kept).expect("a schedule");
        assert!(run(&schedule, false).0.is_ok(), "{}", report_failure(&schedule));
    }
}

#[test]
#[ignore = "long"]
fn shrunk_schedule_fails_only_with_the_planted_bug() {
    use thrifty_core::mutants::{Mutant, plant};
    plant(Some(Mutant::ServedBeforeAdopt));
    let runs = (0..20).map(|seed| run(&Schedule::of(seed), false));
    let failed = runs.filter(|(result, whole)| result.is_err() && whole.struck.len() >= 4);
    let (_, whole) = failed.min_by_key(|(_, whole)| whole.env.now).expect("one of 20 seeds fails");
    let fails = |schedule: &Schedule| run(schedule, false).0.is_err();
    let short = Shrinker::shrink(whole.happened(), fails);
    let kept = Schedule::parse(&short.to_string()).expect("a schedule");
    assert!(run(&kept, false).0.is_err(), "{kept}");
    let strikes = |schedule: &Schedule| schedule.strikes.as_ref().map_or(0, Vec::len);
    assert!(strikes(&kept) <= strikes(&whole.happened()) / 2, "{}{kept}", whole.happened());
    plant(None);
    assert!(run(&kept, false).0.is_ok(), "{kept}");
}

#[test]
fn ordered_scans_fail_with_the_planted_bugs_of_scans() {
    use thrifty_core::mutants::{Mutant, plant};
    for mutant in [Mutant::PageOfOne, Mutant::ShortPagesTrusted] {
        plant(Some(mutant));
        let schedules = (0..3_000).map(|seed| Schedule { ordered: true, ..Schedule::of(seed) });
        let mut scanning = schedules.filter(|schedule| Cluster::new(schedule, false).env.plan.scans > 0);
        let failing = scanning.find(|schedule| run(schedule, false).0.is_err());
        plant(None);
        assert_eq!(failing.map(|schedule| run(&schedule, false).0), Some(Ok(())), "{mutant:?}");
    }
}

/// The theme whose schedules can expose a mutant that other themes hardly ever expose.
fn theme_of(mutant: thrifty_core::mutants::Mutant) -> Option<faults::Theme> {
    use faults::Theme;
    use stragglers::Straggler;
    use thrifty_core::mutants::Mutant;
    match mutant {
        Mutant::VotesNotDurable | Mutant::PromiseForgotten | Mutant::WonWithoutMajority => {
            Some(Theme::Rivals)
        }
        Mutant::MissingDecisionTakenAsAbort => Some(Theme::Stragglers(Straggler::Commit)),
        Mutant::RowsLeftShort => Some(Theme::Survivors),
        Mutant::SnapshotIgnoresCollection => Some(Theme::Stragglers(Straggler::Look)),
        Mutant::OutagesAddedUp | Mutant::ClaimantUninformed => Some(Theme::Veterans),
        _ => None,
    }
}

/// The seed at which the search for a mutant begins. For a rare one, it is a seed that has caught it, which saves
/// minutes. After a change of the simulator, the search just goes on from there, and prints the new seed.
fn first_seed_of(mutant: thrifty_core::mutants::Mutant) -> u64 {
    use thrifty_core::mutants::Mutant;
    match mutant {
        Mutant::VotesNotDurable => 4_875,
        Mutant::ClaimantUninformed => 9_126,
        Mutant::SnapshotIgnoresCollection => 624,
        Mutant::PagesOfTwoEpochs => 217,
        Mutant::LeaverNotAwaited => 209,
        Mutant::ExpiryUnwatched => 207,
        Mutant::LostSegmentEmpty => 195,
        Mutant::ReadNewBeforeSynced => 153,
        _ => 0,
    }
}

/// Plants each deliberate bug and tries seeds until a check fails. If the simulator missed one, it would also miss
/// a similar bug made by accident.
#[test]
#[ignore = "long"]
fn every_mutant_is_caught() {
    use thrifty_core::mutants::{Mutant, plant};
    let many = setting("THRIFTY_SIM_MUTANT_SEEDS", 3_000);
    let mutants = Mutant::SIMULATED
        .into_iter()
        .chain(Mutant::WATCHES)
        .chain(Mutant::SURVEYS)
        .chain(Mutant::SHARED_WATCHES)
        .chain(Mutant::WITHOUT_DATA)
        .chain(Mutant::ROTTING)
        .chain(Mutant::TRANSACTIONS)
        .chain(Mutant::BACKUPS)
        .filter(|mutant| is_chosen(*mutant));
    let mutants: Vec<Mutant> = mutants.collect();
    let schedule = |mutant, seed| match () {
        () if Mutant::BACKUPS.contains(&mutant) => Schedule::backing_up(seed),
        () if Mutant::SURVEYS.contains(&mutant) => Schedule::listing(2 * seed),
        () if Mutant::SHARED_WATCHES.contains(&mutant) => Schedule::listing(2 * seed + 1),
        () => Schedule {
            watched: Mutant::WATCHES.contains(&mutant),
            no_data: Mutant::WITHOUT_DATA.contains(&mutant),
            rotting: Mutant::ROTTING.contains(&mutant),
            transacts: Mutant::TRANSACTIONS.contains(&mutant),
            ..Schedule::of(seed)
        },
    };
    // Panics are caught and reported as failures. Their usual output would drown the table.
    std::panic::set_hook(Box::new(|_| {}));
    let next = AtomicU64::new(0);
    let caught = Mutex::new(vec![None::<(u64, String)>; mutants.len()]);
    let work = || {
        while let Some(&mutant) = mutants.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
            plant(Some(mutant));
            let theme = theme_of(mutant);
            let fits = |seed: &u64| {
                theme
                    .is_none_or(|theme| Cluster::new(&schedule(mutant, *seed), false).env.plan.theme == theme)
            };
            let mut failures = (setting("THRIFTY_SIM_FIRST_SEED", first_seed_of(mutant))..)
                .filter(fits)
                .take(many as usize)
                .filter_map(|seed| run(&schedule(mutant, seed), false).0.err().map(|why| (seed, why)));
            let failure = failures.next();
            match &failure {
                Some((seed, why)) => {
                    let why: String = why.lines().next().unwrap_or_default().chars().take(110).collect();
                    eprintln!("{:<28} seed {seed:>6}  {why}", format!("{mutant:?}"));
                }
                None => eprintln!("{:<28} not within {many} seeds", format!("{mutant:?}")),
            }
            plant(None);
            let at = mutants.iter().position(|known| *known == mutant).unwrap();
            caught.lock().expect(UNPOISONED)[at] = failure;
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    std::thread::scope(|scope| {
        (0..threads).for_each(|_| drop(scope.spawn(work)));
    });
    let _ = std::panic::take_hook();
    let caught = caught.into_inner().expect(UNPOISONED);
    assert!(caught.iter().all(Option::is_some), "some mutants were not caught");
    // A seed that also fails without the mutant has caught nothing.
    for (mutant, (seed, _)) in mutants.iter().zip(caught.iter().flatten()) {
        let (control, _) = run(&schedule(*mutant, *seed), false);
        assert_eq!(control, Ok(()), "seed {seed} caught {mutant:?}, but fails without it");
    }
}
