//! A theme for transactions: one kind of step takes seconds, while the ring sweeps and collects at once. So the step
//! arrives when no owner remembers what has happened meanwhile.

use crate::env::{Env, Index, MS, Micros, Packet, SECOND};
use crate::executor;
use crate::faults::{Fault, Plan, Theme};
use crate::transactions::Sort;
use check::rng::Rng;
use std::time::Duration;
use thrifty_core::coordinator::Operation;
use thrifty_core::record::Record;
use thrifty_core::ring::layout::Replicas;
use thrifty_core::transaction::Step;

/// What takes seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Straggler {
    /// All that an orchestrator forwards after it has sent a commit, and the results.
    Commit,
    /// The record that replaces an intent, on its way to the other owners.
    Replacement,
    /// The reads of a snapshot.
    Look,
    /// Programs, while segments move.
    Program,
}

impl Straggler {
    /// The deals that it can make go wrong, and how often each is sent.
    pub(crate) fn deals(self) -> &'static [(Sort, usize)] {
        match self {
            Straggler::Commit | Straggler::Replacement => {
                &[(Sort::Get, 1), (Sort::Change, 1), (Sort::Program, 1)]
            }
            Straggler::Look => &[(Sort::PairSnapshot, 20), (Sort::Pair, 1)],
            Straggler::Program => &[(Sort::Get, 1), (Sort::Change, 2), (Sort::Program, 1)],
        }
    }
}

impl Plan {
    pub(crate) fn of_stragglers(rng: &mut Rng) -> Self {
        let mut plans = std::iter::repeat_with(|| Plan::random(rng));
        let mut plan = plans.find(|plan| plan.theme == Theme::Collectors).expect("there is no last plan");
        let straggler =
            rng.pick(&[Straggler::Commit, Straggler::Replacement, Straggler::Look, Straggler::Program]);
        plan.theme = Theme::Stragglers(straggler);
        (plan.late, plan.lost, plan.lost_writes, plan.lost_layouts, plan.ambush) = (0, 0, 0, 0, 0);
        (plan.tick, plan.patience.collect_every) = (30 * MS, Duration::from_millis(50));
        (plan.lateness, plan.deadlines, plan.page_bytes) = (1_500 * MS, &[10 * SECOND], 10_000);
        (plan.nodes, plan.replicas, plan.segments) = (5, Replicas::Count(3), 1);
        (plan.clients, plan.think, plan.churn_every, plan.weights) = (6, 200 * MS, 0, Vec::new());
        match straggler {
            Straggler::Commit => {}
            Straggler::Replacement => plan.direct = 700,
            Straggler::Look => plan.clients = 20,
            Straggler::Program => {
                (plan.nodes, plan.replicas, plan.segments) = (3, Replicas::Count(1), 8);
                (plan.churn_every, plan.lateness) = (SECOND, 4 * SECOND);
                plan.weights = vec![(Fault::Join, 1)];
            }
        }
        plan
    }

    pub(crate) fn straggler(&self) -> Option<Straggler> {
        if let Theme::Stragglers(straggler) = self.theme { Some(straggler) } else { None }
    }
}

/// The result of a program looks the same.
fn replaces_an_intent(record: &Record) -> bool {
    record.renews.is_some() && !record.is_intent()
}

impl Env {
    /// How much longer a packet takes because of the plan's straggler.
    pub(crate) fn straggles(&mut self, from: Index, to: Index, packet: &Packet) -> Micros {
        let Some(straggler) = self.plan.straggler().filter(|_| !self.healed) else { return 0 };
        let delay = self.rng.below(2) * self.rng.below(self.plan.lateness);
        let stall = |node| self.stalled.get(&node).map_or(0, |until| until.saturating_sub(self.now));
        match (straggler, packet) {
            (Straggler::Commit, Packet::Done { .. }) => stall(to),
            (Straggler::Commit, Packet::Forward(forward)) => {
                match (&forward.request.operation, stall(from)) {
                    (Operation::Step(_, step), 0) if matches!(**step, Step::Commit(_)) => {
                        self.stalled.insert(from, self.now + delay);
                        0
                    }
                    (_, stall) => stall,
                }
            }
            (Straggler::Replacement, Packet::Sets(message))
                if executor::records(message).any(replaces_an_intent) =>
            {
                self.plan.lateness
            }
            (Straggler::Look, Packet::Forward(it)) if matches!(it.request.operation, Operation::Look(_)) => {
                delay
            }
            _ => 0,
        }
    }
}
