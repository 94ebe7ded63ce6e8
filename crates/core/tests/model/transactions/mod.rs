//! A transaction that writes two keys, or a write that is repeated, beside a rival, while the owners of the keys change.
//!
//! Node A orchestrates a transaction that adds 1 to `x` and `y`. The rival reads both keys, or adds 10 to `y`. In the
//! end, new coordinators read both keys. These reads and the results of both clients must fit one order. In the
//! scenarios of repeats, A adds 1 only to `y`, and its links may break.
//!
//! There are too many orders of events to try all. So there is a *default order*, and the search visits every schedule
//! with a bounded number of *departures* from it. `world` defines both. `THRIFTY_MODEL_DEPTH=n` allows at
//! least n departures in every scenario. Each further one multiplies the states by 30 to 100.
//!
//! These reductions apply, too:
//!
//! - What one step of a coordinator asks of a replica is one message. So are the requests that it forwards to a node,
//!   and the results that it returns to one. No message arrives twice, and only the links of repeats break.
//! - A replica's answers arrive at once or never. A node's own replica always answers at once, and needs no sync.
//!   Every ping is answered at once, so no node is silent. To a write, a broken link is the same.
//! - A vote is one step. New owners copy their segments in the step that decides the ReadNew. A collection is one step.
//! - Time passes in coarse steps, and only for nodes that have work. Versions follow no wall clock.
//! - Without a departure, no time passes while a message is on its way. Nothing disturbs the final reads.
//! - Only the orchestrator stops, and gossip reports that at once. Nothing sweeps decisions.

mod node;
mod world;

use crate::explore::print;
use crate::parts::Node;
use node::Nodes;
use std::collections::HashSet;
use std::time::Instant;
use thrifty_core::mutants::{Mutant, plant};
use world::{Step, World};

/// A schedule with more steps than this counts as endless.
const MOST_STEPS: usize = 1_000;

#[derive(Clone, Copy, Debug)]
struct Scenario {
    /// The owners of `x` and of `y` before the change. Decisions lie in the same two segments.
    before: [&'static str; 2],
    after: [&'static str; 2],
    ours: Ours,
    rival: Rival,
    /// The node that has the rival's client.
    rival_at: Node,
    /// The most departures of a schedule, unless the depth is higher.
    departures: usize,
}

/// What the client of node A asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ours {
    /// A transaction that adds 1 to both keys.
    Both,
    /// An increment of `y`.
    Increment,
    /// The same as an internal transaction, whose commit has no decision.
    Commit,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Rival {
    /// A transaction that reads both keys.
    Reader,
    /// An increment of `y`. Its node coordinates it if it is an owner.
    Writer,
}

/// Two owners swap the keys, and the orchestrator owns nothing.
const SWAP: Scenario = Scenario {
    before: ["B", "C"],
    after: ["C", "B"],
    ours: Ours::Both,
    rival: Rival::Reader,
    rival_at: 1,
    departures: 2,
};

/// Both keys move to another owner.
const MOVE: Scenario = Scenario { before: ["B", "B"], after: ["C", "C"], rival: Rival::Writer, ..SWAP };

/// Each key has three owners, and D replaces the orchestrator.
const REPLACE: Scenario =
    Scenario { before: ["ABC", "BCA"], after: ["DBC", "BCD"], rival_at: 2, departures: 1, ..SWAP };

/// Node A owns nothing, and E replaces its coordinator.
const REPEAT: Scenario = Scenario {
    before: ["BCD", "BCD"],
    after: ["ECD", "ECD"],
    ours: Ours::Increment,
    rival: Rival::Writer,
    rival_at: 2,
    departures: 2,
};

/// The only owner of the key changes.
const REPEAT_ALONE: Scenario = Scenario { ours: Ours::Increment, departures: 3, ..MOVE };

const SCENARIOS: [Scenario; 8] = [
    REPEAT,
    REPEAT_ALONE,
    Scenario { ours: Ours::Commit, departures: 2, ..REPEAT_ALONE },
    MOVE,
    SWAP,
    Scenario { rival: Rival::Writer, ..SWAP },
    REPLACE,
    Scenario { rival: Rival::Writer, ..REPLACE },
];

/// Visits the states with the fewest departures first. Returns the number of states, and the first failure.
fn explore(scenario: Scenario, departures: usize) -> (usize, Option<String>) {
    let mut nodes = Nodes::new(scenario);
    let mut seen = HashSet::new();
    let mut level = vec![(World::first(&mut nodes), Vec::new())];
    for taken in 0..=departures {
        for (start, before) in std::mem::take(&mut level) {
            for first in if taken == 0 { vec![Step::Begin] } else { start.departures(&nodes) } {
                let (mut world, mut steps, mut next) = (start.clone(), before.clone(), Some(first));
                while let Some(step) = next {
                    world.take(&mut nodes, step);
                    steps.push(step);
                    if !seen.insert(print(&world)) {
                        break;
                    }
                    next = world.default_step(&nodes);
                    if steps.len() > MOST_STEPS || (next.is_none() && !world.fits_one_order(scenario)) {
                        return (seen.len(), Some(story(&mut nodes, &steps)));
                    }
                    level.extend((taken < departures).then(|| (world.clone(), steps.clone())));
                }
            }
        }
    }
    (seen.len(), None)
}

/// Describes a schedule. A star marks each departure.
fn story(nodes: &mut Nodes, steps: &[Step]) -> String {
    let (mut world, mut text) = (World::first(nodes), String::new());
    for (i, &step) in steps.iter().enumerate() {
        let star = if i == 0 || world.default_step(nodes) == Some(step) { ' ' } else { '*' };
        text += &format!("  {star}{:>3}. {}\n", i + 1, world.tell(nodes, step));
        world.take(nodes, step);
    }
    let heard = world.heard;
    format!(
        "the transaction, the rival and the reads of x and y end with {heard:?} (~ is a decision)\n{text}"
    )
}

#[test]
fn a_request_takes_effect_wholly_and_once_or_not_at_all() {
    for scenario in SCENARIOS {
        let (begun, departures) = (Instant::now(), scenario.departures.max(crate::depth()));
        let (states, failure) = explore(scenario, departures);
        let (Scenario { before, after, ours, rival, .. }, seconds) =
            (scenario, begun.elapsed().as_secs_f64());
        eprintln!(
            "{before:?} to {after:?}, {ours:?}, {rival:?}, {departures} departures: {states} states, {seconds:.1} s"
        );
        assert!(failure.is_none(), "{}", failure.unwrap_or_default());
    }
}

#[test]
fn mistakes_in_transactions_and_repeats_are_found() {
    for (mutant, scenario) in [
        (Mutant::DecisionUnlocked, MOVE),
        (Mutant::SilenceTakenAsAbort, MOVE),
        (Mutant::UnknownCommitTakenAsAbort, MOVE),
        (Mutant::DecisionDeletedEarly, MOVE),
        (Mutant::RefusedIntentLeftAlone, MOVE),
        (Mutant::HeldPastCollection, MOVE),
        (Mutant::SnapshotReadsOnce, SWAP),
        (Mutant::IntentReadAsOld, REPLACE),
        (Mutant::LostWriteForwardedAgain, REPEAT),
        (Mutant::RepeatBelowCeiling, REPEAT),
        (Mutant::CeilingIgnored, REPEAT),
        (Mutant::UnlabelledIsHarmless, REPEAT_ALONE),
        (Mutant::CommitLeavesNoReceipt, Scenario { ours: Ours::Commit, ..REPEAT_ALONE }),
    ] {
        plant(Some(mutant));
        let (states, failure) = explore(scenario, scenario.departures);
        plant(None);
        let story = failure.unwrap_or_else(|| panic!("{mutant:?} is not found"));
        eprintln!("{mutant:?}, after {states} states: {story}");
    }
}
