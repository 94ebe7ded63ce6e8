//! A run with random faults. It has three parts:
//!
//! 1. **A storm**, in which everything fails. Each seed has its own mix of faults, and its own limits.
//! 2. **A calm**, in which one kind of fault stays. All requests must succeed soon, and the leader must then stay.
//! 3. **A recovery**, in which all nodes run. All replicas must catch up, and the set must fall silent.

use crate::cluster::{Cluster, Faults, Kind, WRITE};
use crate::world::{Counts, ROOMY};
use check::rng::Rng;
use thrifty_core::log::{Config, Health, Owner};

const STORM_MS: u64 = 500;

/// The time in which the requests of the storm must succeed. A candidate may have backed off for most of it.
const FIRST_CALLS_MS: u64 = 200;

/// The time in which later requests must succeed.
const LATER_CALLS_MS: u64 = 80;

pub(crate) fn run(seed: u64) -> Counts {
    let mut rng = Rng::new(seed);
    let config = Config {
        owners: rng.pick(&[1, 2, 3, 3, 3, 3, 3, 4, 5, 5]),
        max_tail_bytes: rng.pick(&[300, 1_000, 100_000]),
        max_in_flight_bytes: rng.pick(&[1, 300, 100_000]),
        max_buffer_bytes: rng.pick(&[0, 0, 100, 400, 5_000]),
        ..ROOMY
    };
    let mut cluster = Cluster::new(config, rng);
    storm(&mut cluster);
    calm(&mut cluster);
    recover(&mut cluster);
    cluster.world.counts
}

/// How often things happen in a storm, per thousand milliseconds.
struct Rates {
    crashes: u64,
    damage: u64,
    hangs: u64,
    cuts: u64,
    takeovers: u64,
    isolations: u64,
    handovers: u64,
    wrong_beliefs: u64,
    proofs: u64,
    writes: u64,
    reads: u64,
}

fn storm(cluster: &mut Cluster) {
    // Half of the seeds have fewer faults, so that they get further.
    let divisor = cluster.rng.pick(&[1, 8]);
    let mut rate = |choices: &[u64]| cluster.rng.pick(choices) / divisor;
    let rates = Rates {
        crashes: rate(&[0, 10, 60]),
        damage: rate(&[0, 0, 1_000]),
        hangs: rate(&[0, 0, 20]),
        cuts: rate(&[0, 0, 40]),
        takeovers: rate(&[0, 20, 100]),
        isolations: rate(&[0, 30, 150]),
        handovers: rate(&[0, 0, 40]),
        wrong_beliefs: rate(&[0, 0, 80]),
        proofs: rate(&[0, 80, 800]),
        writes: rate(&[100, 400, 1_000]) * divisor,
        reads: rate(&[0, 200, 1_000]) * divisor,
    };
    let loss = rate(&[0, 16, 200]);
    let delay = rate(&[0, 50, 400]);
    let slow_syncs = cluster.rng.pick(&[0, 0, 800]);
    cluster.faults = Faults { loss, delay, slow_syncs, ..Faults::default() };
    for _ in 0..STORM_MS {
        break_nodes(cluster, &rates);
        break_links(cluster, &rates);
        change_leaders(cluster, &rates);
        make_requests(cluster, &rates);
        cluster.pass(1);
    }
}

fn any_node(cluster: &mut Cluster) -> Owner {
    cluster.rng.below(cluster.world.nodes.len() as u64) as Owner
}

fn is_any_damaged(cluster: &Cluster) -> bool {
    cluster.world.nodes.iter().any(|node| node.disk.is_damaged())
}

fn break_nodes(cluster: &mut Cluster, rates: &Rates) {
    let node = any_node(cluster);
    if !cluster.world.is_up(node) {
        if cluster.rng.chance(300) {
            cluster.world.start(node);
        }
    } else if cluster.rng.chance(rates.crashes) {
        cluster.crash(node);
        // Damage to the only copy of an entry loses it, and so can damage to two journals at once.
        if cluster.rng.chance(rates.damage) && cluster.world.nodes.len() > 1 && !is_any_damaged(cluster) {
            let writes = cluster.rng.pick(&[1, 2, 5, 30, 10_000]);
            cluster.world.nodes[node].disk.damage(writes);
        }
    }
    if cluster.rng.chance(rates.hangs) {
        cluster.faults.hanging.entry(node).or_insert(cluster.world.ms);
    } else if cluster.rng.chance(80) {
        cluster.faults.hanging.remove(&node);
    }
}

fn break_links(cluster: &mut Cluster, rates: &Rates) {
    let one = any_node(cluster);
    let other = any_node(cluster);
    if cluster.rng.chance(rates.cuts) {
        match cluster.rng.below(4) {
            0 if one != other => _ = cluster.faults.cuts.insert((one, other)),
            1 => cluster.isolate(&[one, other]),
            2 => cluster.faults.distant = Some(one),
            _ => cluster.faults.distant = None,
        }
    } else if cluster.rng.chance(20) {
        cluster.faults.cuts.clear();
        cluster.faults.beliefs.clear();
    }
    if cluster.rng.chance(rates.wrong_beliefs) {
        let belief = if one == other {
            Health::Stalled
        } else {
            cluster.rng.pick(&[Health::Distant, Health::Full, Health::Stalled, Health::Unreachable])
        };
        cluster.faults.beliefs.insert((one, other), belief);
    }
}

fn change_leaders(cluster: &mut Cluster, rates: &Rates) {
    let leader = cluster.world.term().leader;
    let successor = any_node(cluster);
    if !cluster.world.is_up(successor) {
        return;
    }
    if cluster.rng.chance(rates.takeovers) {
        cluster.world.take_over(successor);
    } else if successor != leader && cluster.rng.chance(rates.isolations) {
        // In a set of five, a follower stays with the old leader.
        let companion = if cluster.world.nodes.len() == 5 { any_node(cluster) } else { leader };
        cluster.faults.cuts.clear();
        cluster.isolate(&[leader, companion]);
        cluster.world.take_over(successor);
    } else if successor != leader && cluster.world.is_up(leader) && cluster.rng.chance(rates.handovers) {
        cluster.world.with(leader, |log, _| log.hand_over(successor));
    }
}

fn make_requests(cluster: &mut Cluster, rates: &Rates) {
    let write = Kind::Write { bytes: cluster.rng.pick(&[0, 36, 36, 500]) };
    for (kind, rate) in [(write, rates.writes), (Kind::Read, rates.reads)] {
        let origin = any_node(cluster);
        if cluster.world.is_up(origin) && cluster.open_calls() < 12 && cluster.rng.chance(rate) {
            cluster.call(origin, kind);
        }
    }
    let from = any_node(cluster);
    let to = any_node(cluster);
    if from != to && cluster.world.is_up(from) && cluster.rng.chance(rates.proofs) {
        cluster.send_proof(from, to);
    }
}

fn end_faults(cluster: &mut Cluster) {
    cluster.faults = Faults::default();
    for node in cluster.world.owners() {
        if !cluster.world.is_up(node) {
            cluster.world.start(node);
        }
    }
}

fn calm(cluster: &mut Cluster) {
    end_faults(cluster);
    let owners = cluster.world.nodes.len();
    let minority = (owners - 1) / 2;
    // The fault hits the leader, and those who have the most.
    let leader = cluster.world.term().leader;
    let mut victims = Vec::from_iter(cluster.world.owners());
    victims.sort_by_key(|node| (*node != leader, std::cmp::Reverse(cluster.world.state(*node).last())));
    match cluster.rng.below(4) {
        _ if minority == 0 || is_any_damaged(cluster) => {}
        0 => cluster.cut(victims[0], victims[1]),
        1 => cluster.faults.hanging.extend(victims[..minority].iter().map(|node| (*node, cluster.world.ms))),
        2 if owners > 3 => {
            // The leader is left without a majority, but some of those that reach it have one.
            cluster.cut(victims[0], victims[owners - 1]);
            for node in &victims[1..=minority] {
                cluster.crash(*node);
            }
        }
        _ => {
            for node in &victims[..minority] {
                cluster.crash(*node);
            }
        }
    }
    call_everywhere(cluster, FIRST_CALLS_MS);
    // The last messages of the storm arrive.
    cluster.pass(100);
    call_everywhere(cluster, LATER_CALLS_MS);
    call_everywhere(cluster, LATER_CALLS_MS);
    let term = cluster.world.term();
    for _ in 0..4 {
        call_everywhere(cluster, LATER_CALLS_MS);
    }
    assert_eq!(cluster.world.term(), term, "the leader keeps changing");
    if cluster.faults.cuts.is_empty() && cluster.faults.hanging.is_empty() {
        cluster.fall_silent();
    }
}

fn call_everywhere(cluster: &mut Cluster, limit_ms: u64) {
    for node in cluster.world.owners() {
        if cluster.world.is_up(node) {
            cluster.call(node, WRITE);
            cluster.call(node, Kind::Read);
        }
    }
    cluster.finish_calls(limit_ms);
}

fn recover(cluster: &mut Cluster) {
    end_faults(cluster);
    for _ in 0..3 {
        call_everywhere(cluster, LATER_CALLS_MS);
        cluster.fall_silent();
    }
    for node in cluster.world.owners() {
        let state = cluster.world.state(node);
        assert_eq!(state.commit().index, cluster.world.checker.commit_index(), "a replica stays behind");
        assert!(state.tail().is_empty() && !state.is_damaged(), "a replica has not recovered");
        assert_eq!(state.history().starts().len(), 1, "a history keeps growing");
    }
}
