//! Scripted runs. The first ones state what the log costs, and who leads. The last ones hold a message at the worst
//! point.

use crate::cluster::{Cluster, DETECTION_MS, Kind, REPEAT_MS, WRITE};
use crate::world::{Event, Packet, RESEND_MS, ROOMY, World};
use check::rng::Rng;
use std::cell::Cell;
use thrifty_core::log::{Body, Config, Health, Owner, ProposeError, Route, Status};

const A: Owner = 0;
const B: Owner = 1;
const C: Owner = 2;

/// The time of a write at the leader: its turn, the append, the sync, and the acknowledgement.
const WRITE_MS: u64 = 4;

/// The time of a takeover after it has become necessary: a pre-vote, the promises, the first entry, and one gap.
const TAKEOVER_MS: u64 = 12;

/// Makes a test of each scene, and a list of all for the planted bugs.
macro_rules! scenes {
    ($($name:ident,)*) => {
        pub(crate) const ALL: &[(&str, fn())] = &[$((stringify!($name), $name)),*];

        mod scene {
            $(#[test]
            fn $name() {
                super::$name();
            })*
        }
    };
}

scenes! {
    requests_that_arrive_together_share_one_round_trip_and_one_sync_at_each_owner,
    a_read_takes_one_round_trip_and_no_sync_at_each_of_three_owners,
    a_leader_asks_only_the_quicker_follower_until_the_next_tick,
    a_follower_whose_read_waits_learns_of_the_commit_without_a_tick,
    a_write_does_not_wait_for_the_disk_of_the_leader,
    the_death_of_the_leader_of_an_idle_set_causes_no_takeover,
    a_voter_finds_out_that_the_leader_of_an_idle_set_is_dead,
    a_set_with_a_dead_follower_falls_silent,
    an_owner_that_has_missed_everything_counts_at_once,
    an_owner_that_has_missed_little_does_not_skip,
    one_broken_link_starts_no_duel,
    a_node_that_was_cut_off_or_has_restarted_deposes_no_leader,
    a_leader_whose_disk_is_stalled_hands_over,
    a_leader_that_is_far_from_the_others_is_replaced,
    a_leader_that_reaches_no_majority_hands_over_to_an_owner_that_does,
    a_successor_takes_over_without_a_request,
    a_deposed_leader_finds_out_when_something_is_stuck,
    a_write_whose_leader_has_died_after_its_reply_is_applied_without_a_further_request,
    a_follower_whose_disk_hangs_gets_a_bounded_part_of_the_log_and_then_skips,
    a_leader_refuses_commands_while_its_tail_is_full,
    a_set_of_one_or_two_heals_after_damage,
    a_damaged_owner_does_not_help_one_that_is_behind_to_take_over,
    a_damaged_majority_waits_for_a_salvage,
    an_entry_of_an_earlier_term_is_not_committed_alone,
    a_leader_does_not_count_on_what_a_follower_has_lost,
    a_read_at_a_follower_waits_for_a_write_whose_outcome_is_unknown,
    a_late_answer_confirms_no_read_of_a_later_start,
    a_candidate_that_has_lost_entries_in_a_crash_does_not_count_earlier_promises,
    a_candidate_whose_promise_is_not_durable_does_not_lead,
    two_stalled_owners_of_five_leave_the_lead_to_a_third,
    an_owner_that_is_cut_off_from_the_leader_learns_the_commit_from_another_one,
    a_follower_that_knows_of_a_later_commit_ignores_a_deposed_leader,
    a_candidate_that_knows_of_a_later_commit_gives_up,
}

/// A silent set that A leads.
fn led_by_a(config: Config) -> Cluster {
    let mut cluster = Cluster::new(config, Rng::new(0));
    cluster.call(A, WRITE);
    cluster.finish_calls(TAKEOVER_MS + WRITE_MS);
    cluster.fall_silent();
    cluster
}

/// Makes one request, and returns the time that it took.
#[track_caller]
fn time(cluster: &mut Cluster, origin: Owner, kind: Kind) -> u64 {
    cluster.call(origin, kind);
    cluster.finish_calls(200)
}

/// Ends syncs and delivers messages until nothing is left to do. Returns the messages that `passes` has held back.
fn settle(world: &mut World, passes: impl Fn(&Packet) -> bool) -> Vec<Packet> {
    settle_while_disk_hangs(world, None, passes)
}

fn settle_while_disk_hangs(
    world: &mut World,
    hanging: Option<Owner>,
    passes: impl Fn(&Packet) -> bool,
) -> Vec<Packet> {
    let mut held = Vec::new();
    loop {
        for node in world.owners() {
            if !world.is_up(node) {
                continue;
            }
            world.flush(node);
            while hanging != Some(node) && world.finish_sync(node) {
                world.flush(node);
            }
        }
        match world.sent.pop_front() {
            Some(packet) if passes(&packet) => world.receive(packet),
            Some(packet) => held.push(packet),
            None => return held,
        }
    }
}

/// Lets a node begin a term above all others, and then settles.
fn take_over(world: &mut World, node: Owner, passes: impl Fn(&Packet) -> bool) -> Vec<Packet> {
    world.learn_term(node);
    world.take_over(node);
    settle(world, passes)
}

fn is_append(packet: &Packet) -> bool {
    matches!(packet.message.body, Body::Append(_))
}

fn learn_from(world: &mut World, node: Owner, source: Owner) {
    let proof = world.with(source, |log, _| log.commit_proof());
    world.learn(node, &proof);
}

fn without(node: Owner) -> impl Fn(&Packet) -> bool {
    move |packet| packet.from != node && packet.to != node
}

fn last_status(world: &World) -> Option<Status> {
    world.ended.last().map(|(.., status)| *status)
}

fn requests_that_arrive_together_share_one_round_trip_and_one_sync_at_each_owner() {
    let mut cluster = led_by_a(ROOMY);
    cluster.world.counts.clear();
    for _ in 0..100 {
        cluster.call(A, WRITE);
        cluster.call(A, Kind::Read);
    }
    assert_eq!(cluster.finish_calls(100), WRITE_MS);
    cluster.fall_silent();
    // Each follower gets the entries and later the commit index. It confirms the round, and acknowledges.
    assert_eq!((cluster.world.count(Event::Sync), cluster.world.count(Event::Message)), (3, 2 * 4));
}

fn a_read_takes_one_round_trip_and_no_sync_at_each_of_three_owners() {
    let mut cluster = led_by_a(ROOMY);
    cluster.world.counts.clear();
    assert_eq!([A, B, C].map(|origin| time(&mut cluster, origin, Kind::Read)), [3; 3]);
    assert_eq!(cluster.world.count(Event::Sync), 0);
}

fn a_leader_asks_only_the_quicker_follower_until_the_next_tick() {
    let mut world = led_by_a(ROOMY).world;
    let asks_c = |world: &mut World, call| {
        world.read(A, call);
        !settle(world, without(C)).is_empty()
    };
    assert!(asks_c(&mut world, 0));
    assert!(!asks_c(&mut world, 1));
    assert_eq!(last_status(&world), Some(Status::Done));
    world.with(A, |log, now| log.tick(now));
    assert!(asks_c(&mut world, 2));
}

fn a_follower_whose_read_waits_learns_of_the_commit_without_a_tick() {
    let mut world = led_by_a(ROOMY).world;
    world.propose(A, 0, 0).unwrap();
    world.read(B, 1);
    let acknowledgements = settle(&mut world, |packet| !matches!(packet.message.body, Body::Ack { .. }));
    world.sent.extend(acknowledgements);
    settle(&mut world, |_| true);
    assert_eq!(world.state(B).commit(), world.state(A).commit());
    assert!(world.state(C).commit() < world.state(A).commit());
}

fn a_write_does_not_wait_for_the_disk_of_the_leader() {
    let mut cluster = led_by_a(ROOMY);
    cluster.faults.hanging.insert(A, cluster.world.ms);
    assert_eq!(time(&mut cluster, A, WRITE), WRITE_MS);
}

fn the_death_of_the_leader_of_an_idle_set_causes_no_takeover() {
    let mut cluster = led_by_a(ROOMY);
    cluster.crash(A);
    cluster.faults.beliefs.extend([((B, A), Health::Unreachable), ((C, A), Health::Unreachable)]);
    cluster.world.counts.clear();
    cluster.pass(1_000);
    assert_eq!(cluster.world.count(Event::Message), 0);
    assert!(time(&mut cluster, B, WRITE) <= TAKEOVER_MS + WRITE_MS);
}

fn a_voter_finds_out_that_the_leader_of_an_idle_set_is_dead() {
    let mut cluster = led_by_a(ROOMY);
    cluster.crash(A);
    for _ in 0..2 * DETECTION_MS + 2 * RESEND_MS + TAKEOVER_MS {
        cluster.world.with(B, |log, now| log.wake(now));
        cluster.pass(1);
    }
    assert_eq!(cluster.world.count(Event::Takeover), 2);
}

fn a_set_with_a_dead_follower_falls_silent() {
    let mut cluster = led_by_a(ROOMY);
    cluster.crash(C);
    assert_eq!(time(&mut cluster, A, WRITE), WRITE_MS);
    cluster.fall_silent();
}

fn an_owner_that_has_missed_everything_counts_at_once() {
    for origin in [B, C] {
        let mut cluster = led_by_a(Config { max_buffer_bytes: 1_000, ..ROOMY });
        cluster.crash(C);
        for _ in 0..200 {
            time(&mut cluster, A, WRITE);
        }
        cluster.fall_silent();
        cluster.crash(A);
        cluster.world.start(C);
        cluster.faults.beliefs.extend([((B, A), Health::Unreachable), ((C, A), Health::Unreachable)]);
        assert!(time(&mut cluster, origin, WRITE) <= TAKEOVER_MS + WRITE_MS);
        assert!(cluster.world.nodes[C].disk.applied().len() < 10);
    }
}

fn an_owner_that_has_missed_little_does_not_skip() {
    let mut cluster = led_by_a(Config { max_in_flight_bytes: 500, ..ROOMY });
    cluster.crash(C);
    for _ in 0..50 {
        time(&mut cluster, A, WRITE);
    }
    cluster.world.start(C);
    cluster.fall_silent();
    assert_eq!(cluster.world.state(C).commit(), cluster.world.state(A).commit());
    assert_eq!(cluster.world.count(Event::Skip), 0);
}

fn one_broken_link_starts_no_duel() {
    let mut cluster = led_by_a(ROOMY);
    let term = cluster.world.term();
    cluster.cut(A, B);
    assert!(time(&mut cluster, B, WRITE) < 2 * REPEAT_MS);
    for _ in 0..20 {
        assert_eq!(time(&mut cluster, A, WRITE), WRITE_MS);
        assert_eq!(time(&mut cluster, B, WRITE), WRITE_MS + 2);
        cluster.pass(100);
    }
    assert_eq!(cluster.world.term(), term);
}

fn a_node_that_was_cut_off_or_has_restarted_deposes_no_leader() {
    let mut cluster = led_by_a(ROOMY);
    cluster.crash(A);
    time(&mut cluster, B, WRITE);
    let term = cluster.world.term();
    cluster.world.start(A);
    cluster.isolate(&[A]);
    cluster.call(A, WRITE);
    cluster.pass(500);
    cluster.faults.cuts.clear();
    cluster.finish_calls(REPEAT_MS);
    assert_eq!(cluster.world.term(), term);
}

fn a_leader_whose_disk_is_stalled_hands_over() {
    let mut cluster = led_by_a(ROOMY);
    cluster.faults.hanging.insert(A, cluster.world.ms);
    cluster.pass(100);
    assert!(time(&mut cluster, A, WRITE) <= TAKEOVER_MS + WRITE_MS);
    assert_eq!(cluster.world.term().leader, B);
}

fn a_leader_that_is_far_from_the_others_is_replaced() {
    let mut cluster = led_by_a(ROOMY);
    cluster.faults.beliefs.insert((B, A), Health::Distant);
    time(&mut cluster, B, WRITE);
    assert_eq!(cluster.world.term().leader, A);
    cluster.faults.beliefs.insert((C, A), Health::Distant);
    cluster.pass(RESEND_MS);
    time(&mut cluster, B, WRITE);
    cluster.fall_silent();
    assert_eq!(cluster.world.term().leader, B);
}

fn a_leader_that_reaches_no_majority_hands_over_to_an_owner_that_does() {
    let mut cluster = led_by_a(Config { owners: 5, ..ROOMY });
    cluster.crash(3);
    cluster.crash(4);
    cluster.cut(A, B);
    time(&mut cluster, B, WRITE);
    assert_eq!(cluster.world.term().leader, C);
}

fn a_successor_takes_over_without_a_request() {
    let mut cluster = led_by_a(ROOMY);
    cluster.world.with(A, |log, _| log.hand_over(C));
    cluster.pass(TAKEOVER_MS);
    assert_eq!(cluster.world.with(C, |log, now| log.route(now)), Route::Lead);
}

fn a_deposed_leader_finds_out_when_something_is_stuck() {
    let mut cluster = led_by_a(ROOMY);
    cluster.isolate(&[A]);
    time(&mut cluster, B, WRITE);
    cluster.crash(B);
    cluster.faults.cuts.clear();
    cluster.pass(1);
    cluster.world.with(A, |log, now| log.wake(now));
    cluster.pass(3);
    assert_ne!(cluster.world.with(A, |log, now| log.route(now)), Route::Lead);
}

fn a_write_whose_leader_has_died_after_its_reply_is_applied_without_a_further_request() {
    let mut cluster = led_by_a(ROOMY);
    time(&mut cluster, A, WRITE);
    let acknowledged = cluster.world.state(A).commit();
    cluster.isolate(&[A]);
    cluster.crash(A);
    cluster.world.crash(B, 0, 0);
    cluster.world.crash(C, 0, 0);
    cluster.pass(1);
    cluster.world.start(B);
    cluster.world.start(C);
    cluster.fall_silent();
    assert!(cluster.world.state(B).commit() > acknowledged && cluster.world.state(C).commit() > acknowledged);
}

fn a_follower_whose_disk_hangs_gets_a_bounded_part_of_the_log_and_then_skips() {
    let mut cluster = led_by_a(Config { max_in_flight_bytes: 1_000, max_buffer_bytes: 2_000, ..ROOMY });
    let before = cluster.world.state(C).last().index;
    cluster.faults.hanging.insert(C, cluster.world.ms);
    for _ in 0..200 {
        assert_eq!(time(&mut cluster, A, WRITE), WRITE_MS);
    }
    assert_eq!(cluster.world.state(C).last().index, before + 10);
    assert!(cluster.world.nodes[C].disk.unsynced_writes() <= 2 * 10 + 1);
    assert_eq!(time(&mut cluster, C, Kind::Read), 6);
    cluster.faults.hanging.clear();
    cluster.fall_silent();
    assert_eq!(cluster.world.state(C).commit(), cluster.world.state(A).commit());
    assert_eq!(cluster.world.count(Event::Skip), 1);
}

fn a_leader_refuses_commands_while_its_tail_is_full() {
    let mut world = led_by_a(Config { max_tail_bytes: 1_000, ..ROOMY }).world;
    assert_eq!(world.propose(B, 0, 0), Err(ProposeError::NotLeader));
    assert_eq!(world.propose(A, 0, 5_000), Ok(()));
    assert_eq!(world.propose(A, 1, 0), Err(ProposeError::TailFull));
    settle(&mut world, |_| true);
    assert_eq!(world.propose(A, 1, 0), Ok(()));
}

fn a_set_of_one_or_two_heals_after_damage() {
    for owners in [1, 2] {
        let mut cluster = led_by_a(Config { owners, ..ROOMY });
        cluster.world.crash(A, 0, 0);
        cluster.world.nodes[A].disk.damage(if owners == 1 { 0 } else { 2 });
        cluster.world.start(A);
        cluster.fall_silent();
        assert!(!cluster.world.state(A).is_damaged());
        time(&mut cluster, A, WRITE);
    }
}

fn a_damaged_owner_does_not_help_one_that_is_behind_to_take_over() {
    let mut world = led_by_a(ROOMY).world;
    world.propose(A, 0, 0).unwrap();
    settle(&mut world, without(C));
    assert_eq!(last_status(&world), Some(Status::Done));
    world.crash(B, 0, 0);
    world.nodes[B].disk.damage(1);
    world.start(B);
    for candidate in [B, C] {
        take_over(&mut world, candidate, without(A));
        assert_eq!(world.with(candidate, |log, now| log.route(now)), Route::Wait);
    }
}

fn a_damaged_majority_waits_for_a_salvage() {
    // A third owner has missed nothing, but no replica can know that.
    for owners in [2, 3] {
        let mut world = led_by_a(Config { owners, ..ROOMY }).world;
        for node in [A, B] {
            world.crash(node, 0, 0);
            world.nodes[node].disk.damage(1);
            world.start(node);
        }
        take_over(&mut world, owners - 1, |_| true);
        assert_eq!(world.with(owners - 1, |log, now| log.route(now)), Route::Wait);
        world.with(A, |log, _| log.accept_loss());
        take_over(&mut world, A, |_| true);
        assert_eq!(world.with(A, |log, now| log.route(now)), Route::Lead);
    }
}

/// Figure 8 of the paper on Raft.
fn an_entry_of_an_earlier_term_is_not_committed_alone() {
    let mut world = led_by_a(Config { max_in_flight_bytes: 1, ..ROOMY }).world;
    world.propose(A, 0, 0).unwrap();
    settle(&mut world, |_| false);
    let entry = world.state(A).last();
    take_over(&mut world, B, |packet| without(A)(packet) && !is_append(packet));
    // The first append meets a gap, and the second one has only the old entry.
    let appends = Cell::new(0);
    take_over(&mut world, A, |packet| {
        without(B)(packet) && (!is_append(packet) || appends.replace(appends.get() + 1) < 2)
    });
    assert_eq!(world.state(C).last(), entry);
    take_over(&mut world, B, without(A));
    assert!(world.state(B).commit().term > entry.term && world.state(A).commit() < entry);
}

fn a_leader_does_not_count_on_what_a_follower_has_lost() {
    let mut cluster = led_by_a(ROOMY);
    time(&mut cluster, A, WRITE);
    cluster.fall_silent();
    cluster.world.crash(B, 0, 0);
    cluster.world.nodes[B].disk.damage(1);
    cluster.world.start(B);
    cluster.fall_silent();
    assert_eq!(cluster.world.state(B).commit(), cluster.world.state(A).commit());
}

fn a_read_at_a_follower_waits_for_a_write_whose_outcome_is_unknown() {
    let mut world = led_by_a(ROOMY).world;
    world.propose(A, 0, 0).unwrap();
    world.read(B, 1);
    let appends = settle(&mut world, |packet| !is_append(packet));
    world.sent.extend(appends);
    settle(&mut world, |_| true);
    assert_eq!(world.ended.iter().filter(|(.., status)| *status == Status::Done).count(), 2);
}

fn a_late_answer_confirms_no_read_of_a_later_start() {
    let mut world = led_by_a(ROOMY).world;
    world.read(B, 0);
    let answers = settle(&mut world, |packet| packet.to != B);
    world.crash(B, 0, 0);
    world.propose(A, 1, 0).unwrap();
    settle(&mut world, |_| true);
    world.start(B);
    world.read(B, 2);
    world.sent.extend(answers);
    settle(&mut world, |packet| packet.to == B);
    assert_eq!(world.ended.len(), 1);
}

fn a_candidate_that_has_lost_entries_in_a_crash_does_not_count_earlier_promises() {
    let mut world = led_by_a(ROOMY).world;
    world.propose(A, 0, 0).unwrap();
    let appends = settle(&mut world, without(B));
    assert_eq!(last_status(&world), Some(Status::Done));
    // B has the entry only in memory, so the promise of C doesn't carry it.
    for append in appends {
        world.receive(append);
    }
    world.take_over(B);
    world.flush(B);
    world.crash(B, 0, 0);
    let promises = settle(&mut world, |packet| packet.to == C);
    world.start(B);
    world.take_over(B);
    world.sent.extend(promises);
    settle(&mut world, |packet| without(A)(packet) && !matches!(packet.message.body, Body::Prepare(_)));
    assert_eq!(world.with(B, |log, now| log.route(now)), Route::Wait);
}

fn a_candidate_whose_promise_is_not_durable_does_not_lead() {
    let mut world = led_by_a(ROOMY).world;
    world.take_over(B);
    settle_while_disk_hangs(&mut world, Some(B), |_| true);
    // If it led, it would now append another command at the same position in each of its two starts.
    let first = world.propose(B, 0, 0);
    settle_while_disk_hangs(&mut world, Some(B), without(A));
    world.crash(B, 0, 0);
    world.start(B);
    world.take_over(B);
    settle(&mut world, without(C));
    assert_eq!(world.propose(B, 1, 0), Ok(()));
    settle(&mut world, |_| true);
    assert_eq!(first, Err(ProposeError::NotLeader));
}

fn two_stalled_owners_of_five_leave_the_lead_to_a_third() {
    let mut cluster = led_by_a(Config { owners: 5, ..ROOMY });
    cluster.faults.hanging.extend([A, B].map(|node| (node, cluster.world.ms)));
    cluster.pass(100);
    time(&mut cluster, C, WRITE);
    assert_eq!(cluster.world.term().leader, C);
}

fn an_owner_that_is_cut_off_from_the_leader_learns_the_commit_from_another_one() {
    let mut cluster = led_by_a(ROOMY);
    cluster.call(A, WRITE);
    cluster.pass(1);
    cluster.cut(A, B);
    cluster.fall_silent();
    assert_eq!(cluster.world.state(B).commit(), cluster.world.state(A).commit());
    assert_eq!((cluster.open_calls(), cluster.world.count(Event::Takeover)), (0, 1));
}

fn a_follower_that_knows_of_a_later_commit_ignores_a_deposed_leader() {
    let mut world = led_by_a(Config { owners: 5, ..ROOMY }).world;
    for call in 0..2 {
        world.propose(A, call, 0).unwrap();
    }
    settle(&mut world, |packet| packet.to == B);
    // C leads for a moment without these entries. A then commits them, and B hears of that but of neither term.
    let appends =
        take_over(&mut world, C, |packet| without(A)(packet) && without(B)(packet) && !is_append(packet));
    take_over(&mut world, A, |packet| without(B)(packet) && without(C)(packet));
    learn_from(&mut world, B, A);
    world.sent.extend(appends.into_iter().filter(is_append));
    settle(&mut world, |packet| matches!((packet.from, packet.to), (B, C) | (C, B)));
    assert_eq!(world.state(B).commit().index, world.state(A).commit().index - 1);
}

fn a_candidate_that_knows_of_a_later_commit_gives_up() {
    let mut world = led_by_a(ROOMY).world;
    world.propose(A, 0, 0).unwrap();
    settle(&mut world, |_| false);
    // B begins a term without that entry, and C then begins one with it. Their own entries reach no other owner.
    take_over(&mut world, B, |packet| without(A)(packet) && !is_append(packet));
    take_over(&mut world, C, |packet| without(B)(packet) && !is_append(packet));
    // The promise of B has a better log than A. It arrives when A knows that C has committed the entry.
    let held = take_over(&mut world, A, |packet| packet.to == B);
    take_over(&mut world, C, without(A));
    learn_from(&mut world, A, C);
    world.sent.extend(held.into_iter().filter(|packet| packet.to == A));
    settle(&mut world, |packet| packet.to == A);
    assert_eq!(world.state(A).last().index, world.state(C).commit().index - 2);
    assert!(world.state(A).tail().is_empty());
}
