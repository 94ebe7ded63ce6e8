//! Names the links that are slow or broken, by the node that is at fault.

use super::name;
use crate::json::id;
use std::collections::{BTreeMap, BTreeSet};
use thrifty_core::ring::census::{Census, Topology};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::NodeId;
use thrifty_wire::convert;
use thrifty_wire::location::{NodeStatus, StatusResponse};
use thrifty_wire::text::counted;

/// One problem for each node whose links are broken. Those of a partial partition have their own.
pub(super) fn broken(status: &StatusResponse) -> Vec<String> {
    let problem = |(at_fault, others): (NodeId, Vec<NodeId>)| {
        let others: Vec<_> = others.into_iter().filter_map(|id| node(status, id)).map(name).collect();
        Some(format!(
            "{}: gossip passes its link to {}, but records don't, so its copies miss new values. Check the MTU and \
             the bandwidth of that link",
            name(node(status, at_fault)?),
            others.join(" and ")
        ))
    };
    by_fault(status).into_iter().filter_map(problem).collect()
}

/// The two ends of each broken link.
pub(super) fn broken_ends(status: &StatusResponse) -> Vec<(&NodeStatus, &NodeStatus)> {
    let ends =
        by_fault(status).into_iter().flat_map(|(one, others)| others.into_iter().map(move |it| (one, it)));
    ends.filter_map(|(one, other)| node(status, one).zip(node(status, other))).collect()
}

/// A node's answer to a status is too large for a broken link, so that it is silent says nothing here.
fn by_fault(status: &StatusResponse) -> BTreeMap<NodeId, Vec<NodeId>> {
    Census { silent: BTreeSet::new(), ..convert::census(&status.nodes) }.broken_links()
}

/// One hint for each node that doesn't coordinate because of its links. A distant zone may be on purpose.
pub(super) fn slow(status: &StatusResponse, layout: &Layout) -> Vec<String> {
    let census = convert::census(&status.nodes);
    let (broken, Some(topology)) = (by_fault(status), Topology::of(census)) else { return Vec::new() };
    let hint = |(slow, segments): (NodeId, usize)| {
        let times = layout
            .ids()
            .map(|other| topology.distance(slow, other).as_millis())
            .filter(|ms| *ms > 0)
            .collect::<BTreeSet<_>>();
        let (least, most) = (*times.first()?, *times.last()?);
        let range = if least == most { most.to_string() } else { format!("{least} to {most}") };
        Some(format!(
            "{} has slow links, with round trips of {range} ms, so nearer owners coordinate {} in its place. Unless \
             it is meant to be far away, check its network",
            name(node(status, slow)?),
            counted(segments, "segment")
        ))
    };
    topology
        .passed_over(layout)
        .into_iter()
        .filter(|(id, _)| !broken.contains_key(id))
        .filter_map(hint)
        .collect()
}

fn node(status: &StatusResponse, wanted: NodeId) -> Option<&NodeStatus> {
    status.nodes.iter().find(|node| id(node) == wanted)
}
