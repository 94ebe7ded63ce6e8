//! Every schedule of a few terms in a set of three.
//!
//! Any owner begins each term. Its messages and their answers are then delivered in every order that keeps the order on
//! each link, and the leader may append a command at any point. After any step, the term may end: all messages are
//! lost, and all nodes restart. The limits are the smallest ones. So each append has one entry, and a replica that
//! lacks a committed entry has to skip.
//!
//! Beside the usual checks, the best log of each majority must have all committed entries in every state. That shows
//! the loss of an entry one term before it happens. Syncs end at once. Crashes before a sync, proofs, reads, and
//! messages of earlier terms are left to the simulator.

use crate::world::{Event, ROOMY, World};
use crate::{failure_with, setting};
use std::collections::HashSet;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash, Hasher};
use thrifty_core::log::{Config, Owner};
use thrifty_core::mutants::Mutant;

const TIGHT: Config = Config { max_in_flight_bytes: 1, max_buffer_bytes: 0, ..ROOMY };

#[derive(Default, Debug)]
struct Explored {
    states: usize,
    /// The different durable states with which each term can end.
    ends: Vec<usize>,
    has_skipped: bool,
    has_skipped_to_lead: bool,
}

/// Explores this many terms, with a command in the first `terms_with_commands` of them.
fn explore(terms: u64, terms_with_commands: u64) -> Explored {
    let mut explored = Explored::default();
    let mut starts = vec![World::new(TIGHT)];
    for term in 0..terms {
        let mut ends = Vec::new();
        let mut seen_ends = HashSet::new();
        for start in &starts {
            // In the first term, all owners are alike.
            for candidate in 0..if term == 0 { 1 } else { TIGHT.owners } {
                explore_term(start, candidate, term < terms_with_commands, |world| {
                    explored.states += 1;
                    explored.has_skipped |= world.count(Event::Skip) > 0;
                    explored.has_skipped_to_lead |= world.count(Event::TakeoverWithSkip) > 0;
                    if seen_ends.insert(durable_fingerprint(world)) && term + 1 < terms {
                        ends.push(restarted(world));
                    }
                });
            }
        }
        explored.ends.push(seen_ends.len());
        starts = ends;
    }
    explored
}

/// Visits each state that a term of this candidate can reach.
fn explore_term(start: &World, candidate: Owner, has_command: bool, mut visit: impl FnMut(&World)) {
    let mut first = start.clone();
    first.take_over(candidate);
    finish(&mut first, candidate);
    let mut seen = HashSet::new();
    let mut stack = vec![(first, has_command)];
    while let Some((world, has_command)) = stack.pop() {
        if !seen.insert((fingerprint(&world), has_command)) {
            continue;
        }
        check_takeovers(&world);
        visit(&world);
        for (at, packet) in world.sent.iter().enumerate() {
            let is_first_of_link =
                world.sent.iter().take(at).all(|it| (it.from, it.to) != (packet.from, packet.to));
            if is_first_of_link {
                let mut next = world.clone();
                let packet = next.sent.remove(at).unwrap();
                let receiver = packet.to;
                next.receive(packet);
                finish(&mut next, receiver);
                stack.push((next, has_command));
            }
        }
        let mut next = world;
        if has_command && next.propose(candidate, 0, 0).is_ok() {
            finish(&mut next, candidate);
            stack.push((next, false));
        }
    }
}

/// Lets a node do all that it can do alone.
fn finish(world: &mut World, node: Owner) {
    world.with(node, |log, now| log.tick(now));
    world.flush(node);
    while world.finish_sync(node) {
        world.flush(node);
    }
    world.sent.make_contiguous().sort_by_key(|packet| (packet.from, packet.to));
}

fn check_takeovers(world: &World) {
    for absent in world.owners() {
        let majority =
            Vec::from_iter(world.owners().filter(|node| *node != absent).map(|node| world.state(node)));
        world.checker.check_takeover(&majority);
    }
}

/// The world after all nodes have stopped and started. All know the highest term, so that the next takeover can
/// succeed.
fn restarted(world: &World) -> World {
    let mut world = world.clone();
    for node in world.owners() {
        world.learn_term(node);
        world.flush(node);
        world.crash(node, usize::MAX, usize::MAX);
        world.start(node);
    }
    world.sent.clear();
    world.counts.clear();
    world
}

fn fingerprint(world: &World) -> u64 {
    let mut text = format!("{:?}", world.sent);
    for node in &world.nodes {
        write!(text, "{:?}{:?}", node.log, node.disk.applied()).unwrap();
    }
    hash(&text)
}

fn durable_fingerprint(world: &World) -> u64 {
    let mut text = format!("{:?}", world.term());
    for node in world.owners() {
        let state = world.state(node);
        let applied = world.nodes[node].disk.applied();
        write!(text, "{:?}{:?}{:?}{applied:?}", state.checkpoint(), state.tail(), state.history()).unwrap();
    }
    hash(&text)
}

fn hash(text: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

#[test]
#[ignore = "long"]
fn no_schedule_of_takeovers_and_skips_loses_an_entry() {
    let explored = explore(setting("THRIFTY_LOG_TERMS", 3), setting("THRIFTY_LOG_COMMANDS", 1));
    eprintln!("{explored:?}");
    assert!(explored.has_skipped && explored.has_skipped_to_lead);
}

#[test]
#[ignore = "long"]
fn the_model_finds_the_bugs_of_takeovers_and_skips() {
    use Mutant::*;
    for mutant in [
        UncommittedApplied,
        ContradictedEntriesKept,
        EarlierTermCommitted,
        LongestLogAdopted,
        SkipDropsTail,
        SkipKeepsHead,
        HistoryTrimmedEarly,
    ] {
        let why =
            failure_with(mutant, || _ = explore(3, 1)).unwrap_or_else(|| panic!("{mutant:?} was not found"));
        eprintln!("{mutant:?}: {why}");
    }
}
