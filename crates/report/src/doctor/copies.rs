//! Says in words which copies are missing, and what the ring and its operator do about it.

use super::links::broken_ends;
use crate::json::{disk_hangs, id, is_healing, redundancy};
use std::collections::BTreeMap;
use thrifty_core::ring::census::{Census, Redundancy};
use thrifty_core::ring::layout::{Kind, Layout, Phase};
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::obstacle::ADVISE_GIVING_UP_AFTER;
use thrifty_core::ring::transition::Wishes;
use thrifty_wire::convert;
use thrifty_wire::location::{NodeState, NodeStatus, StatusResponse};
use thrifty_wire::text::counted;

/// The reason and the remedy if a member [can't be removed](can_remove).
pub const CANNOT_TAKE_OVER: &str =
    "a node that has to take over is full or in trouble: free some space there, or start another node";

/// What is missing, and the remedy; `None` if every segment has all its copies. `status`, `doctor` and the page all
/// say this.
pub fn shortage(status: &StatusResponse, layout: &Layout) -> Option<String> {
    let Redundancy { without_quorum, without_room, lacking, replicas, unknown, .. } =
        redundancy(status, layout);
    let (nodes, all) = (&status.nodes, status.segments);
    let mut what = match (without_quorum, lacking) {
        (0, 0) => return None,
        (0, _) if without_room > 0 => format!("{without_room} of {all} segments take no new values"),
        (0, _) => format!("{lacking} of {all} segments have fewer than {replicas} good copies"),
        _ => format!("{without_quorum} of {all} segments have no quorum"),
    };
    if unknown > 0 {
        what += &format!(" as seen from here, and the state of {} is unknown", counted(unknown, "node"));
    }
    let cuts = [cuts(status), broken_ends(status)].concat();
    let network =
        cuts.first().map(|(a, b)| format!("repair the network between {} and {}", a.address, b.address));
    let is_away = away(status).any(|node| node.state() != NodeState::Joining);
    let is_long_gone = |node: &NodeStatus| {
        node.silent_ms.is_none_or(|ms| u128::from(ms) >= ADVISE_GIVING_UP_AFTER.as_millis())
    };
    let healing = nodes.iter().filter(|node| is_healing(node)).count();
    let is_full = nodes.iter().any(|node| node.full);
    let remedy = match () {
        () if is_away && is_full => "bring all nodes back, and free some space on those that are full",
        () if is_away && without_quorum > 0 && cuts.is_empty() && away(status).all(is_long_gone) => {
            "bring their nodes back, or, if their data is lost, run `storectl remove ID --force`"
        }
        () if is_away => "bring all nodes back",
        () if nodes.iter().any(disk_hangs) => "repair the disk that hangs",
        () if healing > 1 && without_quorum > 0 => {
            "several owners have lost their data, so start one of the nodes that heal with --salvage"
        }
        () if nodes.iter().any(|node| node.full && is_healing(node)) => {
            "free some space on the node that heals"
        }
        () if healing > 0 => "stop no node until all have healed",
        () if is_full => "free some space on the nodes that are full, or start another node",
        () if nodes.len() < replicas => {
            &format!("start {}", counted((replicas - nodes.len()) as u64, "more node"))
        }
        () if !lacking_room(status, layout).is_empty() => {
            "the new ones have filled a node, so the ring waits for more space; see `storectl doctor`"
        }
        () if network.is_some() => "see `storectl doctor`",
        () => "the ring is making new ones",
    };
    Some(format!("{what}: {}{remedy}", network.map(|it| it + "; ").unwrap_or_default()))
}

/// The nodes that did not answer, unless one of the [`cuts`] or a broken link explains that.
pub(super) fn away(status: &StatusResponse) -> impl Iterator<Item = &NodeStatus> {
    let broken = broken_ends(status).into_iter().flat_map(|(one, other)| [(one, other), (other, one)]);
    let cuts = Vec::from_iter(cuts(status).into_iter().chain(broken));
    status
        .nodes
        .iter()
        .filter(move |node| node.clock_ms.is_none() && cuts.iter().all(|(_, to)| to.id != node.id))
}

/// The pairs of nodes in a partial partition: the first can't reach the second, which is not down.
pub(super) fn cuts(status: &StatusResponse) -> Vec<(&NodeStatus, &NodeStatus)> {
    let mut cuts = Vec::new();
    for from in &status.nodes {
        let ids = from.vitals.iter().flat_map(|vitals| &vitals.unreachable);
        let missed = ids.filter_map(|id| status.nodes.iter().find(|node| node.id == *id));
        cuts.extend(missed.filter(|to| to.state() != NodeState::Down).map(|to| (from, to)));
    }
    cuts
}

/// Whether a store will remove this member by itself, and why; `None` unless it is down.
pub(super) fn fate(node: &NodeStatus, status: &StatusResponse, layout: &Layout) -> Option<String> {
    if node.state() != NodeState::Down || layout.kind != Kind::Store || layout.phase != Phase::Stable {
        return None;
    }
    let (census, wishes) = planned(status, layout);
    let may_remove = |members: &_| wishes.may_remove(layout, &census, members);
    let (alone, has_majority) = ([id(node)].into(), layout.has_majority(|id| !census.down.contains(&id)));
    let can_change = has_majority && layout.segments.all().all(|segment| census.can_copy(layout, segment));
    Some(match can_change.then(|| may_remove(&alone) || may_remove(&census.down)) {
        None => "The ring keeps it, because too few nodes are left to take over".into(),
        Some(true) if census.needs_collection() => {
            "The ring removes it after --remove-after, because deleted keys that wait for it threaten to fill a node"
                .into()
        }
        Some(true) => "The ring removes it after --remove-after".into(),
        Some(false) if !can_remove(id(node), status, layout) => {
            match status.nodes.iter().any(|it| it.full) || !lacking_room(status, layout).is_empty() {
                true => format!("The ring keeps it, because {CANNOT_TAKE_OVER}"),
                false => "The ring keeps it, because a node that has to take over is down or in trouble, too".into(),
            }
        }
        Some(false) => format!(
            "The ring keeps it, because no other node can take its copies. If it is gone for good, start another \
             node, or run `storectl remove {:.8}`",
            id(node)
        ),
    })
}

/// Whether the other members could take over now, if an operator asked for the removal of this one.
pub fn can_remove(member: NodeId, status: &StatusResponse, layout: &Layout) -> bool {
    let (census, wishes) = planned(status, layout);
    layout.phase != Phase::Stable || wishes.dual_without(layout, &census, &[member].into()).is_some()
}

/// The members for which a change of the ring waits, because it would fill them, and the room that each lacks.
pub fn lacking_room(status: &StatusResponse, layout: &Layout) -> BTreeMap<NodeId, u64> {
    if layout.phase != Phase::Stable {
        return BTreeMap::new();
    }
    let (census, wishes) = planned(status, layout);
    let going = status.nodes.iter().filter(|node| node.health.as_ref().is_some_and(|health| health.going));
    let (leaves, removals) = (going.map(id).collect(), census.down.clone());
    Wishes { leaves, removals, ..wishes }.respect_limits(layout, &census)
}

/// What the claimant would plan with.
fn planned(status: &StatusResponse, layout: &Layout) -> (Census, Wishes) {
    let census = convert::census(&status.nodes);
    let wishes = Wishes::none(layout, &census, status.nodes.iter().filter(|it| it.full).map(id).collect());
    (census, wishes)
}
