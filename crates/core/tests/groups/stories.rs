//! Runs without faults: how many shards move, how fast, and whom a group refuses.

use crate::world::{MS, SECOND, Time, World};
use std::collections::BTreeMap;
use std::time::Duration;
use thrifty_core::group::{DEFAULT_HANDOVER, DEFAULT_LEASE, Ending, FORGOTTEN_AFTER, Profile, WorkerId};
use thrifty_core::ring::token::SegmentCount;

pub(crate) fn profile(name: &str) -> Profile {
    Profile {
        id: WorkerId(0),
        name: name.into(),
        address: String::new(),
        labels: BTreeMap::new(),
        weight: 1,
        lease: DEFAULT_LEASE,
        grace: Duration::ZERO,
        handover: DEFAULT_HANDOVER,
    }
}

/// A settled group of 256 shards.
fn group_of(workers: &[Profile]) -> World {
    let mut world = World::new(0);
    workers.iter().for_each(|worker| _ = world.start(worker, 256));
    world.run_for(SECOND).unwrap();
    world
}

fn five() -> World {
    group_of(&["a", "b", "c", "d", "e"].map(profile))
}

/// How many shards each live worker has.
pub(crate) fn shares(world: &World) -> Vec<usize> {
    world.processes.iter().filter(|it| it.is_alive).map(|it| it.work.len()).collect()
}

/// How many shards are begun within this time.
fn starts(world: &mut World, time: Time) -> usize {
    let before = world.starts();
    world.run_for(time).unwrap();
    world.starts() - before
}

fn holders(world: &World) -> Vec<Option<String>> {
    let table = &world.store.table;
    table.shards().unwrap().all().map(|shard| Some(table.holder(shard)?.0.name.clone())).collect()
}

#[test]
fn a_join_moves_only_the_share_of_the_new_worker() {
    let mut world = five();
    world.start(&profile("f"), 256);
    assert_eq!(starts(&mut world, 100 * MS), 42);
    assert_eq!(starts(&mut world, 60 * SECOND), 0);
    assert!(shares(&world).iter().all(|share| (42..=43).contains(share)), "{:?}", shares(&world));
}

#[test]
fn the_shards_of_a_leaver_move_at_once_and_those_of_a_dead_worker_after_its_lease() {
    let mut world = five();
    let share = shares(&world)[0];
    world.leave(0);
    assert_eq!(starts(&mut world, 50 * MS), share);
    assert_eq!((shares(&world), world.processes[0].ending), (vec![64; 4], Some(Ending::Done)));
    world.kill(1);
    assert_eq!([starts(&mut world, 7 * SECOND), starts(&mut world, 4 * SECOND)], [0, 64]);
}

#[test]
fn restarts_within_the_grace_time_move_no_shard_even_if_they_overlap() {
    let worker = |(name, weight)| Profile { weight, grace: Duration::from_secs(20), ..profile(name) };
    let workers = [("a", 1), ("b", 2), ("c", 3), ("d", 5), ("e", 7), ("f", 11)].map(worker);
    let mut world = group_of(&workers);
    let before = holders(&world);
    for (first, pair) in (0..).step_by(2).zip(workers.chunks(2)) {
        world.leave(first);
        world.kill(first + 1);
        assert_eq!(starts(&mut world, 15 * SECOND), 0);
        for worker in pair {
            let process = world.start(worker, 256);
            assert_eq!(starts(&mut world, SECOND), world.processes[process].work.len());
        }
    }
    assert_eq!(holders(&world), before);
    let share = shares(&world)[0];
    world.leave(workers.len());
    assert_eq!([starts(&mut world, 19 * SECOND), starts(&mut world, 3 * SECOND)], [0, share]);
}

#[test]
fn a_worker_that_is_restarted_at_once_waits_for_its_old_lease() {
    let worker = |name| Profile { grace: Duration::from_secs(5), ..profile(name) };
    let mut world = group_of(&["a", "b"].map(worker));
    let before = holders(&world);
    world.kill(0);
    world.start(&worker("a"), 256);
    assert_eq!([starts(&mut world, 7 * SECOND), starts(&mut world, 4 * SECOND)], [0, 128]);
    assert_eq!(holders(&world), before);
}

#[test]
fn a_worker_that_returns_in_the_step_that_ends_its_grace_time_gets_shards() {
    let worker = |name, grace| Profile { grace: Duration::from_secs(grace), ..profile(name) };
    let mut world = group_of(&[worker("a", 5), worker("b", 600)]);
    (0..2).for_each(|process| world.leave(process));
    world.run_for(SECOND).unwrap();
    world.nodes[1..].iter_mut().for_each(|node| node.paused_until = world.now + 60 * SECOND);
    // The next read of the first node takes so long that the grace time ends meanwhile.
    (world.item_time, world.first_node) = (6 * SECOND, Some(0));
    world.run_for(5 * SECOND).unwrap();
    world.item_time = 0;
    world.start(&worker("a", 5), 256);
    assert_eq!(starts(&mut world, 10 * SECOND), 128);
}

#[test]
fn workers_keep_their_shards_while_nodes_restart_or_pause() {
    let mut world = five();
    for node in [0, 1, 2, 0] {
        world.restart_node(node);
        world.nodes[(node + 1) % 3].paused_until = world.now + 3 * SECOND;
        assert_eq!(starts(&mut world, 20 * SECOND), 0);
    }
    assert_eq!(shares(&world).iter().sum::<usize>(), 256);
}

#[test]
fn without_a_quorum_workers_stop_and_go_on_afterwards() {
    let mut world = five();
    let end = world.now + 30 * SECOND;
    world.nodes.iter_mut().for_each(|node| node.cut_until = end);
    world.run_for(11 * SECOND).unwrap();
    assert_eq!(shares(&world), [0; 5]);
    world.run_for(24 * SECOND).unwrap();
    assert!(shares(&world).iter().all(|share| (51..=52).contains(share)), "{:?}", shares(&world));
}

#[test]
fn a_shard_whose_work_hangs_moves_after_the_handover_and_one_lease() {
    let mut world = group_of(&["a", "b"].map(profile));
    world.processes[0].cleanup = None;
    world.drain("a", true);
    assert_eq!([starts(&mut world, 37 * SECOND), starts(&mut world, 5 * SECOND)], [0, 128]);
}

#[test]
fn a_worker_that_keeps_handing_shards_over_keeps_its_lease() {
    let mut world = group_of(&["a", "b"].map(profile));
    world.processes[0].cleanup = Some(200 * SECOND);
    world.drain("a", true);
    assert!(starts(&mut world, 60 * SECOND) < 128);
    for _ in 0..15 {
        world.run_for(10 * SECOND).unwrap();
        assert!(world.processes[0].work.values().all(|work| !work.is_abandoned));
    }
    assert_eq!(shares(&world), [0, 256]);
}

#[test]
fn later_handovers_give_work_that_hangs_no_more_time() {
    let mut world = group_of(&["a", "b"].map(profile));
    world.processes[0].cleanup = None;
    world.fail_work(0);
    world.run_for(SECOND).unwrap();
    world.processes[0].cleanup = Some(200 * SECOND);
    world.drain("a", true);
    assert_eq!(starts(&mut world, 41 * SECOND), 128);
}

#[test]
fn failed_work_whose_rest_hangs_has_the_same_limit() {
    let mut world = group_of(&["a", "b"].map(profile));
    world.processes[0].cleanup = None;
    world.fail_work(0);
    assert_eq!([starts(&mut world, 37 * SECOND), starts(&mut world, 5 * SECOND)], [0, 128]);
}

#[test]
fn a_shard_stays_after_one_failure() {
    let mut world = five();
    let before = holders(&world);
    world.fail_work(0);
    assert_eq!((starts(&mut world, 10 * SECOND), holders(&world)), (1, before));
    assert_eq!(world.store.table.history.failing().count(), 0);
}

#[test]
fn the_shards_of_a_broken_worker_go_to_the_others_and_return_when_it_is_mended() {
    let mut world = group_of(&["a", "b", "c"].map(profile));
    let broken = world.start(&profile("d"), 256);
    world.processes[broken].is_broken = true;
    assert_eq!([starts(&mut world, 3 * SECOND), starts(&mut world, 60 * SECOND)], [3 * 64, 0]);
    assert!(shares(&world)[..broken].iter().all(|share| (70..100).contains(share)), "{:?}", shares(&world));
    let history = &world.store.table.history;
    let (worker, error) = history.last_error.as_ref().unwrap();
    assert_eq!((history.failing().count(), worker.as_str(), error.text()), (64, "d", "broken"));
    world.processes[broken].is_broken = false;
    assert_eq!((starts(&mut world, FORGOTTEN_AFTER.as_secs() * SECOND), shares(&world)), (64, vec![64; 4]));
    assert_eq!(world.store.table.history, Default::default());
}

#[test]
fn a_leader_that_fails_everywhere_backs_off_and_a_healthy_one_stays() {
    let mut world = World::new(0);
    for name in ["a", "b"] {
        let process = world.start(&profile(name), 1);
        world.processes[process].is_broken = true;
    }
    world.run_for(60 * SECOND).unwrap();
    assert!(starts(&mut world, 300 * SECOND) <= 20);
    world.start(&profile("healthy"), 1);
    world.run_for(40 * SECOND).unwrap();
    assert_eq!((starts(&mut world, 900 * SECOND), shares(&world)), (0, vec![0, 0, 1]));
}

#[test]
fn a_group_is_removed_only_without_workers_and_can_then_have_other_shards() {
    let mut world = group_of(&[profile("a")]);
    for (leaves, shards) in [(false, 256), (true, 0)] {
        if leaves {
            world.leave(0);
            world.run_for(SECOND).unwrap();
        }
        world.remove();
        assert_eq!((starts(&mut world, SECOND), world.store.table.claims.len()), (0, shards));
    }
    world.start(&profile("a"), 4);
    assert_eq!(starts(&mut world, SECOND), 4);
}

#[test]
fn a_slow_ring_grants_many_shards_without_letting_the_lease_end() {
    let mut world = World::new(0);
    world.item_time = 10 * MS;
    world.start(&profile("a"), 4096);
    assert_eq!((starts(&mut world, 60 * SECOND), shares(&world)), (4096, vec![4096]));
}

#[test]
fn a_drained_worker_has_no_shards_until_that_is_undone() {
    let mut world = group_of(&["a", "b"].map(profile));
    for (drains, expected) in [(true, [0, 256]), (false, [128, 128])] {
        world.drain("a", drains);
        assert_eq!((starts(&mut world, SECOND), shares(&world)), (128, expected.into()));
    }
}

#[test]
fn a_name_in_use_and_another_number_of_shards_are_refused() {
    let mut world = five();
    let (twin, other) = (world.start(&profile("a"), 256), world.start(&profile("f"), 16));
    assert_eq!(starts(&mut world, 15 * SECOND), 0);
    assert_eq!(world.processes[twin].ending, Some(Ending::NameInUse));
    assert_eq!(world.processes[other].ending, Some(Ending::OtherShards(SegmentCount::new(256).unwrap())));
}

#[test]
fn a_group_refuses_the_worker_for_which_its_table_has_no_room() {
    let large = |number: usize| Profile { address: "a".repeat(2000), ..profile(&format!("{number:04}")) };
    let world = group_of(&(0..470).map(large).collect::<Vec<_>>());
    let refused = world.processes.iter().filter(|it| it.ending == Some(Ending::Full)).count();
    assert_eq!((world.store.table.workers.len(), refused), (465, 5));
}
