//! A run with random faults. After them, each shard must soon run, although some workers may stay broken. When these
//! are mended, too, the shares must follow the weights.

use crate::network::Link;
use crate::stories::profile;
use crate::world::{MS, NODES, Process, SECOND, Time, World};
use std::time::Duration;
use thrifty_core::group::{FORGOTTEN_AFTER, LONGEST_REST, Profile, State};

/// How long the group may take to settle: a late message, a handover, some leases, and a grace time.
const TO_SETTLE: Time = 40 * SECOND;

/// How long a shard may take to run after that: its rest, and two seconds for each worker at which it fails.
const TO_RUN: Time = (LONGEST_REST.as_secs() + 2 * (NAMES.len() as u64 + 1)) * SECOND;

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

pub(crate) fn run(seed: u64) -> Result<(), String> {
    run_in(&mut World::new(seed))
}

pub(crate) fn run_in(world: &mut World) -> Result<(), String> {
    // Few groups have more shards than one step moves.
    let shards = if world.rng.chance(10) { 512 } else { world.rng.pick(&[1, 4, 16]) };
    let start = |world: &mut World, name: &str| {
        let mut seconds = |some: &[u64]| Duration::from_secs(world.rng.pick(some));
        let (lease, grace, handover) = (seconds(&[1, 2, 3]), seconds(&[0, 0, 2]), seconds(&[1, 3]));
        let weight = world.rng.pick(&[1, 1, 3]);
        let process = world.start(&Profile { lease, grace, handover, weight, ..profile(name) }, shards);
        world.processes[process].cleanup = Some(world.rng.pick(&[0, 20 * MS, 2 * SECOND]));
    };
    world.trouble = world.rng.pick(&[0, 0, 10, 80]);
    NAMES[..3].iter().for_each(|name| start(world, name));
    for _ in 0..world.rng.range(3, 20) {
        let quiet = world.rng.pick(&[5 * MS, 300 * MS, 2 * SECOND]);
        let quiet = world.rng.below(quiet);
        world.run_for(quiet)?;
        strike(world, start)?;
    }
    world.run_for(SECOND)?;
    world.trouble = 0;
    world.network.set_all(Link::default());
    start(world, "last");
    // Workers that always take longer than their handover would evict each other for ever. Work that hangs stays so.
    world
        .processes
        .iter_mut()
        .filter_map(|it| it.cleanup.as_mut())
        .for_each(|time| *time = (*time).min(20 * MS));
    run_until_right(world, TO_SETTLE + TO_RUN, idle)?;
    world.processes.iter_mut().for_each(|it| it.is_broken = false);
    run_until_right(world, FORGOTTEN_AFTER.as_secs() * SECOND + TO_SETTLE, failing)?;
    run_until_right(world, TO_SETTLE, unsettled)
}

fn run_until_right(
    world: &mut World,
    longest: Time,
    wrong: fn(&World) -> Option<String>,
) -> Result<(), String> {
    let end = world.now + longest;
    loop {
        world.run_for(SECOND)?;
        match wrong(world) {
            None => return Ok(()),
            Some(why) if world.now >= end => return Err(why),
            Some(_) => {}
        }
    }
}

fn strike(world: &mut World, start: impl Fn(&mut World, &str)) -> Result<(), String> {
    let World { rng, now, processes, .. } = world;
    let alive: Vec<_> = (0..processes.len()).filter(|at| processes[*at].is_alive).collect();
    let (name, node, until) =
        (rng.pick(&NAMES), rng.below(NODES as u64) as usize, *now + rng.below(5 * SECOND));
    if alive.is_empty() {
        start(world, name);
        return Ok(());
    }
    let process = rng.pick(&alive);
    match rng.below(19) {
        // Its name may be in use.
        0..3 => start(world, name),
        3 => world.leave(process),
        4 => world.kill(process),
        5 => {
            let name = processes[process].profile.name.clone();
            if rng.chance(500) {
                world.kill(process)
            } else {
                world.leave(process)
            }
            start(world, &name);
        }
        6 => alive.into_iter().skip(1).for_each(|process| world.kill(process)),
        7 => processes[process].paused_until = until,
        8 => processes[process].cut_until = until,
        9 => processes[process].cleanup = None,
        10 => world.fail_work(process),
        11 => {
            let drains = rng.chance(600);
            world.drain(name, drains);
        }
        12 => world.restart_node(node),
        13 => world.nodes[node].paused_until = until,
        14 => {
            processes[process].is_broken = rng.chance(300);
            world.fail_work(process);
        }
        15 => {
            if rng.chance(300) {
                alive.into_iter().for_each(|process| world.leave(process));
                world.run_for(3 * SECOND)?;
            }
            world.remove();
        }
        16 | 17 => {
            let link = Link {
                round_trip: rng.pick(&[0, 30 * MS, 200 * MS, 700 * MS]),
                bytes_per_second: rng.pick(&[None, None, Some(2_000), Some(125_000)]),
                largest: rng.pick(&[None, None, None, Some(140), Some(1_400)]),
            };
            match rng.below(3) {
                0 => world.network.set(node, rng.below(NODES as u64 + 1) as usize, link),
                1 => world.network.set_machine(node, link),
                _ => world.network.set_all(link),
            }
        }
        _ => {
            let all = rng.chance(400);
            world
                .nodes
                .iter_mut()
                .enumerate()
                .filter(|(at, _)| all || *at == node)
                .for_each(|(_, it)| it.cut_until = until);
        }
    }
    Ok(())
}

/// Whether a shard is not running.
fn idle(world: &World) -> Option<String> {
    let work = world.processes.iter().filter(|it| it.is_alive).flat_map(|it| it.work.values());
    let running = work.filter(|work| !work.is_stopping && !work.has_failed).count();
    let shards = world.store.table.claims.len().max(1);
    (running != shards).then(|| format!("only {running} of {shards} shards run"))
}

fn failing(world: &World) -> Option<String> {
    world.store.table.history.failing().next().map(|shard| format!("shard {shard} still counts as failing"))
}

/// What is still wrong with the group.
fn unsettled(world: &World) -> Option<String> {
    let table = &world.store.table;
    let is_well =
        |it: &Process| it.is_alive && !it.is_leaving && it.work.values().all(|work| !work.is_stopping);
    let mut active = Vec::new();
    for (id, entry) in &table.workers {
        let process = &world.processes[id.0 as usize];
        match entry.state {
            State::Active if is_well(process) => active.push(process),
            State::Drained if is_well(process) && process.work.is_empty() => {}
            state => {
                return Some(format!("{} stays in the group, and is {}", entry.profile.name, state.name()));
            }
        }
    }
    if let Some(outside) =
        world.processes.iter().find(|it| is_well(it) && table.named(&it.profile.name).is_none())
    {
        return Some(format!("{} doesn't get into the group", outside.profile.name));
    }
    let (shards, weights) =
        (table.claims.len(), active.iter().map(|it| it.profile.weight as usize).sum::<usize>());
    for process in &active {
        let (share, has) = (shards * process.profile.weight as usize, process.work.len());
        if has < share / weights || has > share.div_ceil(weights) {
            return Some(format!(
                "{} has {has} of {shards} shards, which is not its share",
                process.profile.name
            ));
        }
    }
    let held: usize = active.iter().map(|it| it.work.len()).sum();
    (held != shards).then(|| format!("only {held} of {shards} shards have a holder"))
}
