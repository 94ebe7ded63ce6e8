//! What all states share: the scenario, the automata, and cached facts about layouts.

use crate::coordinators::Coordinators;
use crate::parts::{LayoutId, Layouts, Node, Replicas, SEGMENT};
use crate::rank::{node_id, node_of};
use crate::scenario::{Bounds, Scenario};
use foldhash::fast::FixedState;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;
use thrifty_core::ring::layout::{Layout, Phase, Pull};
use thrifty_core::ring::node::Liveness;
use thrifty_core::ring::token::Epoch;
use thrifty_core::ring::transition::{ChangePlanner, Patience, Report};

/// For each node, the installed epoch and the Dual for which it has gathered everything.
type Reports = Vec<(Epoch, Epoch)>;

/// Facts about a layout, in a form that is fast to query.
pub(crate) struct Facts {
    pub(crate) epoch: Epoch,
    pub(crate) phase: Phase,
    /// According to the phase, whichever bug is planted.
    pub(crate) read_owners: Vec<Node>,
    pub(crate) coordinators: Vec<Node>,
    pub(crate) members: Vec<Node>,
    pub(crate) owns: Vec<bool>,
    pub(crate) pulls: Vec<Option<Pull>>,
}

/// The automata, and cached facts about layouts.
pub(crate) struct Parts {
    pub(crate) scenario: Scenario,
    pub(crate) bounds: Bounds,
    pub(crate) layouts: Layouts,
    pub(crate) replicas: Replicas,
    pub(crate) coordinators: Coordinators,
    pub(crate) facts: HashMap<LayoutId, Facts, FixedState>,
    changes: HashMap<(LayoutId, Reports), Option<LayoutId>, FixedState>,
}

impl Parts {
    pub(crate) fn new(scenario: Scenario, bounds: Bounds) -> Self {
        Parts {
            replicas: Replicas::new(scenario.disks, scenario.collects > 0),
            coordinators: Coordinators::new(scenario.clone()),
            layouts: Layouts::default(),
            facts: HashMap::default(),
            changes: HashMap::default(),
            scenario,
            bounds,
        }
    }

    pub(crate) fn learn(&mut self, layout: Layout) -> LayoutId {
        let nodes = self.scenario.nodes;
        let id = self.layouts.id(layout);
        let layout = self.layouts.of(id);
        self.facts.entry(id).or_insert_with(|| Facts {
            epoch: layout.epoch,
            phase: layout.phase,
            read_owners: match layout.phase {
                Phase::Stable | Phase::Dual => layout.current_owners(SEGMENT).map(node_of).collect(),
                Phase::ReadNew => layout.next_owners(SEGMENT).map(node_of).collect(),
            },
            coordinators: layout.coordinators(SEGMENT).into_iter().map(node_of).collect(),
            members: layout.ids().map(node_of).collect(),
            owns: (0..nodes).map(|node| layout.slot(node_id(node), SEGMENT).is_some()).collect(),
            pulls: (0..nodes).map(|node| layout.pulls(node_id(node)).pop()).collect(),
        });
        id
    }

    pub(crate) fn phase(&self, id: LayoutId) -> Phase {
        self.facts[&id].phase
    }

    pub(crate) fn epoch(&self, id: LayoutId) -> Epoch {
        self.facts[&id].epoch
    }

    /// What the claimant decides next, given these reports (installed, synced) of all nodes.
    pub(crate) fn next(&mut self, id: LayoutId, reports: Reports) -> Option<LayoutId> {
        let key = (id, reports);
        if let Some(known) = self.changes.get(&key) {
            return *known;
        }
        let mut planner = ChangePlanner::new(Patience::default());
        for (node, (installed, synced)) in key.1.iter().enumerate() {
            let report = Report { installed: *installed, synced: *synced, ..Report::default() };
            planner.hear_report(node_id(node as Node), report, Duration::ZERO);
        }
        let layout = self.layouts.of(id).clone();
        let change = planner.next(&layout, Duration::ZERO, &|_| Liveness::Up);
        let next = change.and_then(|change| change.apply(&layout, &BTreeSet::new()));
        let next = next.map(|layout| self.learn(layout));
        self.changes.insert(key, next);
        next
    }
}
