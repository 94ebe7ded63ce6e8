//! The top of the page: how the ring is doing, and what needs attention.

use super::sampler::{Group, Sample};
use crate::core::group::FORGOTTEN_AFTER;
use crate::core::ring::census::Redundancy;
use crate::core::ring::layout::Phase;
use crate::gateway::doctor::{examine, hints, shortage, traffic_hints};
use crate::gateway::json::{phase, redundancy};
use crate::text::counted;
use crate::wire::location::{NodeState, NodeStatus};
use crate::wire::store::TrafficResponse;
use maud::{Markup, html};

/// What `storectl doctor` finds in a sample. It is the same for all users, unlike the groups and the traffic.
#[derive(Debug)]
pub(super) struct Health {
    /// The size of the ring, and how many nodes may fail.
    title: String,
    /// How many nodes are down or unreachable, in words; `None` if all answer.
    missing_nodes: Option<String>,
    /// The copies that the ring lacks.
    shortage: Option<String>,
    serves_all_keys: bool,
    is_moving: bool,
    /// All problems but the shortage, which the headline names.
    problems: Vec<String>,
    hints: Vec<String>,
    passed_checks: usize,
}

/// The colour of the headline.
#[derive(Clone, Copy, Debug)]
enum Severity {
    /// Green.
    Healthy,
    /// Blue: nothing has failed, but `doctor` has a finding, such as all nodes on one machine.
    Advice,
    /// Amber: nodes, copies or the work of a group are missing.
    Degraded,
    /// Red: some keys can't be used.
    Outage,
}

impl Severity {
    fn class(self) -> &'static str {
        match self {
            Severity::Healthy => "good",
            Severity::Advice => "advice",
            Severity::Degraded => "fair",
            Severity::Outage => "bad",
        }
    }
}

impl Health {
    pub(super) fn of(sample: &Sample) -> Self {
        let (status, layout) = (&sample.seen.status, &sample.layout);
        let Redundancy { without_quorum, without_room, replicas, .. } = redundancy(status, layout);
        let nodes = status.nodes.len();
        let replicas = layout.replicas_so_far().unwrap_or(replicas.min(nodes));
        let may_fail = match status.may_lose {
            _ if without_quorum > 0 => "keys are unavailable".to_owned(),
            0 => "no further node may fail".to_owned(),
            count => format!("{count} more may fail"),
        };
        let (found, shortage) = (examine(status, layout, sample.wall_ms), shortage(status, layout));
        let (passed, problems): (Vec<_>, Vec<_>) = found.into_iter().partition(|finding| finding.ok);
        let problems = problems.into_iter().map(|problem| problem.text);
        Health {
            title: format!("{}, {}, {may_fail}", counted(nodes, "node"), counted(replicas, "replica")),
            missing_nodes: missing_nodes(&status.nodes),
            problems: problems.filter(|problem| Some(problem) != shortage.as_ref()).collect(),
            shortage,
            serves_all_keys: without_quorum + without_room == 0,
            is_moving: phase(status) != Phase::Stable,
            hints: hints(status, layout),
            passed_checks: passed.len(),
        }
    }

    /// Says in a few words how the ring is doing.
    pub(super) fn headline(&self, groups: &[&Group]) -> Markup {
        let (severity, says) = self.verdict(groups);
        html! { p class={"headline " (severity.class())} {
            @if let Some(missing) = &self.missing_nodes { strong class="missing" { (missing) " " } }
            strong data-key="title" { (self.title) }
            span data-key="verdict" { (says) }
        } }
    }

    /// The worst thing that can be said about the ring.
    fn verdict(&self, groups: &[&Group]) -> (Severity, String) {
        let usable_but = |but: &str| format!("all keys can be used, but {but}");
        if let Some(shortage) = &self.shortage {
            if !self.serves_all_keys {
                return (Severity::Outage, shortage.clone());
            }
            return (Severity::Degraded, usable_but(shortage));
        }
        let failing: u32 = groups.iter().map(|group| group.summary.failing).sum();
        if failing > 0 {
            let failures = format!("{} failed repeatedly", counted(failing, "shard"));
            return (Severity::Degraded, usable_but(&failures));
        }
        if self.missing_nodes.is_some() || groups.iter().any(|group| group.summary.lost) {
            return (Severity::Degraded, usable_but("something needs attention"));
        }
        if self.is_moving {
            return (Severity::Healthy, "all keys can be used, and some are moving".into());
        }
        if !self.problems.is_empty() {
            return (
                Severity::Advice,
                "all nodes are up and all keys can be used; see the advice below".into(),
            );
        }
        (Severity::Healthy, "all is well".into())
    }

    /// The problems and the hints; nothing if there are none.
    pub(super) fn attention(&self, groups: &[&Group], traffic: TrafficResponse) -> Markup {
        // A sample has too few of the slow requests to sum them up. They have their own table.
        let of_traffic = traffic_hints(&TrafficResponse { slow: Vec::new(), ..traffic });
        let (problems, hints) = (self.problems(groups), [&self.hints[..], &of_traffic].concat());
        html! { @if !(problems.is_empty() && hints.is_empty()) { section class="card" {
            h2 {
                "What needs attention "
                small { (counted(self.passed_checks, "check")) " passed; " code { "storectl doctor" } " lists them" }
            }
            ul {
                @for problem in problems { li class="problem" data-key=(problem.0.as_str()) { (problem) } }
                @for hint in hints { li class="hint" { "hint: " (hint) } }
            }
        } } }
    }

    fn problems(&self, groups: &[&Group]) -> Vec<Markup> {
        let of_ring = self.problems.iter().map(|problem| html! { (problem) });
        of_ring.chain(groups.iter().copied().filter_map(problem_of)).collect()
    }
}

/// A node that doesn't answer is only *unreachable* until gossip calls it down, because it may still serve others.
fn missing_nodes(nodes: &[NodeStatus]) -> Option<String> {
    let unanswered = nodes.iter().filter(|node| node.clock_ms.is_none());
    let down = unanswered.clone().filter(|node| node.state() == NodeState::Down).count();
    let unreachable = unanswered.count() - down;
    match (down, unreachable) {
        (0, 0) => None,
        (_, 0) => Some(format!("{} down", counted(down, "node"))),
        (0, _) => Some(format!("{} unreachable", counted(unreachable, "node"))),
        _ => Some(format!("{} down, {unreachable} unreachable", counted(down, "node"))),
    }
}

fn problem_of(Group { summary: group, .. }: &Group) -> Option<Markup> {
    let problem = match group.failing {
        _ if group.lost => "a disk has lost its state".into(),
        0 => return None,
        shards => {
            let minutes = FORGOTTEN_AFTER.as_secs() / 60;
            format!("{} failed repeatedly in the last {minutes} minutes", counted(shards, "shard"))
        }
    };
    Some(html! { "group " a href={ "group?name=" (group.name) } { (group.name) } ": " (problem) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_gossip_calls_a_node_down() {
        let up = NodeStatus { state: NodeState::Up.into(), clock_ms: Some(1), ..NodeStatus::default() };
        let down = NodeStatus { state: NodeState::Down.into(), ..NodeStatus::default() };
        let unknown = NodeStatus::default();
        let said = |nodes: [&NodeStatus; 3]| missing_nodes(&nodes.map(NodeStatus::clone));
        assert_eq!(said([&up, &up, &up]), None);
        assert_eq!(said([&up, &up, &down]).unwrap(), "1 node down");
        assert_eq!(said([&up, &unknown, &unknown]).unwrap(), "2 nodes unreachable");
        assert_eq!(said([&up, &down, &unknown]).unwrap(), "1 node down, 1 unreachable");
    }
}
