//! Runs between distant nodes, with the default settings of a worker. Each story also has to fail with the planted bugs
//! that break its rule.

use crate::network::{Link, WORKERS};
use crate::stories::{profile, shares};
use crate::world::{MS, NODES, SECOND, Time, World};
use std::time::Duration;
use thrifty_core::group::{Profile, State};
use thrifty_core::mutants::{Mutant, plant};

/// The longest round trip that the manual allows.
const FAR: Time = 200 * MS;

type Checked = Result<(), String>;

#[track_caller]
fn story(mutants: &[Mutant], run: impl Fn() -> Checked) {
    assert_eq!(run(), Ok(()));
    for mutant in mutants {
        plant(Some(*mutant));
        let result = run();
        plant(None);
        eprintln!("{mutant:?}: {}", result.err().unwrap_or_else(|| panic!("{mutant:?} was not caught")));
    }
}

fn at_most(what: &str, found: u64, most: u64) -> Checked {
    if found <= most { Ok(()) } else { Err(format!("{what}: {found}, and not at most {most}")) }
}

/// All machines are so far apart, and workers call the first node.
fn distant(seed: u64, round_trip: Time) -> World {
    let mut world = World::new(seed);
    world.network.set_all(Link::of(round_trip));
    (world.network.coordinator, world.first_node) = (seed as usize % NODES, Some(0));
    world
}

/// Moves the machines far apart, and makes them busy, so that large steps are slow.
fn slow_down(world: &mut World) {
    world.network.set_all(Link::of(FAR));
    world.item_time = 10 * MS;
}

/// Runs until the live workers have equal shares, for at most so many seconds. None may lose its lease.
fn settle(world: &mut World, shards: usize, seconds: u64) -> Checked {
    for _ in 0..10 * seconds {
        world.run_for(100 * MS)?;
        at_most("shards that were lost", world.harm.abandoned, 0)?;
        if world.store.table.workers.values().any(|entry| entry.state == State::Evicted) {
            return Err("a worker is evicted".into());
        }
        let shares = shares(world);
        if shares.iter().sum::<usize>() == shards && shares.iter().all(|it| *it >= shards / shares.len()) {
            return Ok(());
        }
    }
    Err(format!("the shares are {:?} after {seconds} s", shares(world)))
}

/// Starts a worker with a new name, and returns its number.
fn start(world: &mut World, shards: usize) -> usize {
    world.start(&profile(&world.processes.len().to_string()), shards as u64)
}

/// Starts a worker, and waits until it has its share.
fn join(world: &mut World, shards: usize, seconds: u64) -> Checked {
    start(world, shards);
    settle(world, shards, seconds)
}

#[test]
fn a_step_shrinks_only_while_that_makes_it_quicker() {
    story(&[Mutant::StepShrunkInVain], || {
        join(&mut distant(1, 100 * MS), 256, 7)?;
        join(&mut distant(1, FAR), 256, 16)
    });
}

#[test]
fn a_step_shrinks_when_the_links_get_longer() {
    story(&[Mutant::StepNeverShrunk], || {
        let mut world = distant(1, 0);
        join(&mut world, 1024, 1)?;
        slow_down(&mut world);
        world.run_for(10 * SECOND)?;
        join(&mut world, 1024, 40)?;
        at_most("reconnects", world.harm.reconnects, 0)
    });
}

#[test]
fn workers_join_and_hand_over_at_their_first_node() {
    story(&[Mutant::JoinCutShort, Mutant::RenewalNotAcknowledged], || {
        let mut world = distant(1, FAR);
        (0..3).try_for_each(|_| join(&mut world, 256, 16))?;
        world.leave(0);
        settle(&mut world, 256, 8)?;
        at_most("reconnects", world.harm.reconnects, 0)
    });
}

#[test]
fn a_shard_runs_until_it_can_be_granted_soon() {
    story(&[Mutant::RevokedAtOnce], || {
        let mut world = distant(1, 0);
        slow_down(&mut world);
        join(&mut world, 1024, 50)?;
        join(&mut world, 1024, 30)?;
        at_most("the longest gap", world.harm.longest_gap, 7 * SECOND)
    });
}

#[test]
fn a_handover_does_not_time_out_behind_those_of_other_workers() {
    story(&[Mutant::MovedInOrder], || {
        let mut world = distant(1, 0);
        for (name, weight) in [("a", 1000), ("b", 1), ("c", 1), ("d", 1)] {
            world.start(&Profile { weight, ..profile(name) }, 1024);
        }
        world.run_for(SECOND)?;
        slow_down(&mut world);
        world.run_for(10 * SECOND)?;
        (0..3).for_each(|process| world.leave(process));
        settle(&mut world, 1024, 80)
    });
}

#[test]
fn a_worker_moves_away_from_a_node_that_is_too_slow() {
    story(&[Mutant::AcknowledgedAtAnyPace], || {
        let mut world = distant(1, 0);
        join(&mut world, 256, 1)?;
        for round_trip in [FAR, 800 * MS] {
            world.network.set_machine(0, Link::of(round_trip));
            world.run_for(30 * SECOND)?;
        }
        settle(&mut world, 256, 1)?;
        if world.harm.reconnects == 1 { Ok(()) } else { Err("it has not moved once".into()) }
    });
}

#[test]
fn a_worker_moves_away_from_a_node_that_gets_no_large_messages() {
    story(&[], || {
        let mut world = distant(1, 0);
        world.network.set(0, WORKERS, Link { largest: Some(1_400), ..Link::default() });
        join(&mut world, 256, 6)
    });
}

#[test]
fn workers_keep_their_shards_when_their_node_hangs() {
    for seed in 0..20 {
        story(&[], || {
            let mut world = distant(seed, FAR);
            (0..2).try_for_each(|_| join(&mut world, 16, 8))?;
            world.run_for(seed * 100 * MS)?;
            world.nodes[0].paused_until = world.now + 60 * SECOND;
            world.run_for(30 * SECOND)?;
            settle(&mut world, 16, 1)
        });
    }
}

#[test]
fn a_manager_without_workers_recovers_from_a_cut() {
    let mut world = distant(1, FAR);
    join(&mut world, 256, 16).unwrap();
    world.nodes[1].cut_until = world.now + 5 * SECOND;
    for has_stalled in [true, false] {
        world.run_for(5 * SECOND).unwrap();
        assert_eq!(world.nodes[1].manager.has_stalled(), has_stalled);
    }
}

#[test]
fn a_short_lease_at_another_node_does_not_hold_up_a_handover() {
    story(&[], || {
        let mut world = distant(1, 100 * MS);
        world.start(&Profile { lease: Duration::from_secs(60), ..profile("long") }, 256);
        settle(&mut world, 256, 10)?;
        world.first_node = Some(1);
        join(&mut world, 256, 15)
    });
}

/// Workers come and go. `start` starts one, and `stop` ends one.
fn come_and_go(seed: u64, start: fn(&mut World), stop: fn(&mut World, usize)) -> Checked {
    let mut world = distant(seed, [100 * MS, FAR][seed as usize % 2]);
    for workers in 0..5 {
        start(&mut world);
        settle(&mut world, 256, 40)?;
        let quiet = world.rng.below(10 * SECOND);
        world.run_for(quiet)?;
        if workers >= 3 {
            stop(&mut world, workers - 3);
            settle(&mut world, 256, 40)?;
        }
    }
    Ok(())
}

/// One of these runs is as long as fifty with random faults.
fn with_seeds(run: impl Fn(u64) -> Checked) -> Checked {
    (0..crate::seeds().max(1_000) / 50)
        .try_for_each(|seed| run(seed).map_err(|why| format!("seed {seed}: {why}")))
}

/// The worker begins at any node, as after restarts of nodes.
fn start_anywhere(world: &mut World) {
    world.first_node = Some(world.rng.below(NODES as u64) as usize);
    start(world, 256);
}

#[test]
fn workers_at_different_nodes_keep_their_leases() {
    use Mutant::*;
    story(&[StepNeverDeferred, ChangesNeverPostponed, IdleManagerCompetes], || {
        with_seeds(|seed| come_and_go(seed, start_anywhere, World::leave))
    });
}

#[test]
fn workers_keep_their_leases_when_one_at_another_node_dies() {
    story(&[], || with_seeds(|seed| come_and_go(seed, start_anywhere, World::kill)));
}

/// In this run, a manager loses two conflicts in a row, and its third write ends after half of a worker's lease.
#[test]
fn a_worker_stays_at_a_node_that_keeps_acknowledging() {
    story(&[Mutant::LateAcknowledgementIgnored], || come_and_go(1_223, start_anywhere, World::kill));
}

#[test]
fn workers_that_cannot_reach_the_first_node_keep_their_leases() {
    let cut_off_every_second = |world: &mut World| {
        let process = start(world, 256);
        world.processes[process].cut_from = (process % 2 == 1).then_some(0);
    };
    story(&[], || with_seeds(|seed| come_and_go(seed, cut_off_every_second, World::leave)));
}
