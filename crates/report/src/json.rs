//! The status and the layout of a ring, and the owners of a key, as JSON. HTTP and `storectl --json` use the same
//! format.

pub mod groups;
pub mod structures;

use serde_json::{Value, json};
use std::collections::BTreeMap;
use thrifty_core::ring::announcement::Announcement;
use thrifty_core::ring::census::Redundancy;
use thrifty_core::ring::layout::{Kind, Layout, Phase, Replicas, Standing, Table};
use thrifty_core::ring::node::{Address, NodeId};
use thrifty_core::ring::token::Token;
use thrifty_wire::convert;
use thrifty_wire::location::{NodeState, NodeStatus, ReplicaSets, StatusResponse};
use thrifty_wire::text::bytes::base64;
use thrifty_wire::text::counted;

/// The state of a ring and of each of its nodes.
pub fn status(status: &StatusResponse, layout: &Layout) -> Value {
    let node = |n: &NodeStatus| {
        let mut object = json!({
            "id": id(n).to_string(), "address": n.address, "state": state(n), "segments": n.segments,
            "keys": n.keys, "bytes": n.bytes, "last_heard_ms": n.last_heard_ms, "name": n.name, "zone": n.zone,
            "weight": n.weight, "durable": n.durable, "pulled": n.pulled, "to_pull": n.to_pull,
            "skew_ms": n.skew_ms, "clock_ignored": n.clock_ignored, "cache_hits": n.cache_hits,
            "cache_misses": n.cache_misses, "full": n.full, "watches": n.watches,
            "backed_up_at_ms": n.health.as_ref().and_then(|health| health.backed_up_at_ms),
            "disk": n.disk().map(|disk| json!({
                "lost_segments": disk.lost_segments, "damaged_values": disk.damaged_values,
                "scrubbed_at_ms": disk.scrubbed_at_ms, "scrub_found": disk.scrub_found,
                "scrubbed_segments": disk.scrubbed_segments, "hangs": disk_hangs(n),
            })),
            "sent": n.sent.map(convert::sent).map(|sent| json!({
                "keys": sent.keys, "all_keys": sent.all_keys, "bytes": sent.bytes, "all_bytes": sent.all_bytes,
                "left_ms": sent.time_left().map(|left| left.as_millis() as u64),
            })),
        });
        if let Some(ReplicaSets { led_sets, led_segments, incomplete_segments }) = replica_sets(n) {
            object["replica_sets"] = json!({
                "led_sets": led_sets, "led_segments": led_segments, "incomplete_segments": incomplete_segments,
            });
        }
        object
    };
    let Redundancy { without_quorum, without_room, lacking, unknown, .. } = redundancy(status, layout);
    json!({
        "ring": status.ring,
        "ring_id": convert::ring_id(&status.ring_id).map(|id| id.to_string()).unwrap_or_default(),
        "epoch": status.epoch,
        "phase": phase(status).name(),
        "replicas": replicas(status.replicas),
        "replicas_so_far": layout.replicas_so_far(),
        "segments": status.segments,
        "may_lose": status.may_lose,
        "may_lose_zone": convert::census(&status.nodes).may_lose_zone(layout),
        "segments_without_quorum": without_quorum,
        "segments_without_room": without_room,
        "segments_without_all_owners": lacking,
        "nodes_unknown": unknown,
        "segments_with_too_few_owners": layout.short(),
        "moving": status.moving,
        "moving_least": status.moving_least,
        // Scripts that have waited for an earlier upgrade still read these two.
        "transactions": layout.kind == Kind::Store,
        "large_collections": layout.kind == Kind::Store,
        "nodes": status.nodes.iter().map(node).collect::<Vec<_>>(),
    })
}

/// The whole layout: the members, and for each segment its owners, as indexes into the members.
pub fn ring(layout: &Layout, announcements: &BTreeMap<NodeId, Announcement>) -> Value {
    let (segments, primaries) = (layout.shares(), primaries(layout));
    let members: Vec<Value> = layout
        .members
        .iter()
        .enumerate()
        .map(|(index, m)| {
            json!({
                "id": m.id.to_string(),
                "address": m.address.as_str(),
                "zone": m.zone,
                "weight": m.weight,
                "durable": m.durable,
                "standing": standing(m.standing),
                "segments": segments[index],
                "primaries": primaries[index],
                "service": announcements.get(&m.id).and_then(Announcement::service),
                "labels": labels(announcements.get(&m.id)),
            })
        })
        .collect();
    let mut object = json!({
        "ring": layout.name,
        "ring_id": layout.ring.to_string(),
        "epoch": layout.epoch,
        "phase": layout.phase.name(),
        "replicas": replicas(convert::replicas_to(layout.replicas)),
        "segments": layout.segments.get(),
        "members": members,
        "rows": rows(&layout.current),
    });
    if let Some(next) = &layout.next {
        object["next_rows"] = rows(next);
    }
    object
}

/// The owners of a key, the primary first. `address_of` gives the present address of a member.
pub fn located(
    key: &[u8],
    layout: &Layout,
    address_of: impl Fn(NodeId) -> Option<Address>,
    announcements: &BTreeMap<NodeId, Announcement>,
) -> Value {
    let owner = |id: NodeId| {
        json!({
            "id": id.to_string(),
            "address": address_of(id).as_ref().map(Address::as_str),
            "service": announcements.get(&id).and_then(Announcement::service),
            "labels": labels(announcements.get(&id)),
        })
    };
    let (name, text) = match std::str::from_utf8(key) {
        Ok(text) => ("key", text.to_owned()),
        Err(_) => ("key_base64", base64(key)),
    };
    let segment = layout.segment(key);
    json!({
        name: text,
        "token": format!("{:?}", Token::of(key)),
        "segment": segment.index(),
        "epoch": layout.epoch,
        "owners": layout.read_owners(segment).into_iter().map(owner).collect::<Vec<_>>(),
    })
}

fn labels(announcement: Option<&Announcement>) -> Value {
    announcement.map_or(json!({}), |announcement| json!(announcement.labels()))
}

fn rows(table: &Table) -> Value {
    table
        .rows()
        .map(|row| row.iter().map(|cell| cell.member).collect::<Vec<u16>>())
        .collect::<Vec<_>>()
        .into()
}

/// The number of segments of which each member is the primary. While the ring changes, this uses the new table.
pub fn primaries(layout: &Layout) -> Vec<usize> {
    let mut counts = vec![0; layout.members.len()];
    for row in layout.next.as_ref().unwrap_or(&layout.current).rows() {
        if let Some(first) = row.first() {
            counts[usize::from(first.member)] += 1;
        }
    }
    counts
}

/// The name of a member's standing: whether it stays, joins or leaves.
pub fn standing(standing: Standing) -> &'static str {
    match standing {
        Standing::Staying => "staying",
        Standing::Joining => "joining",
        Standing::Leaving => "leaving",
    }
}

/// The id in a node's status.
pub fn id(node: &NodeStatus) -> NodeId {
    convert::node_id(&node.id).unwrap_or(NodeId(0))
}

/// The name of a node's state.
pub fn state(node: &NodeStatus) -> &'static str {
    match NodeState::try_from(node.state) {
        Ok(NodeState::Up) => "up",
        Ok(NodeState::Suspect) => "suspect",
        Ok(NodeState::Down) => "down",
        Ok(NodeState::Joining) => "joining",
        Ok(NodeState::Leaving) => "leaving",
        Ok(NodeState::Unspecified) | Err(_) => "unknown",
    }
}

/// The phase of the ring's layout, which says whether the ring is changing.
pub fn phase(status: &StatusResponse) -> Phase {
    convert::phase(status.phase).unwrap_or(Phase::Stable)
}

/// The replicas that a ring has, and those that it is about to have.
pub fn replicas_in_words(layout: &Layout) -> String {
    match (layout.replicas_so_far(), layout.replicas) {
        (None, Replicas::All) => "a replica on every node".to_owned(),
        (None, Replicas::Count(count)) => counted(count, "replica"),
        (Some(so_far), target) => {
            format!("{} (changing to {})", counted(so_far, "replica"), target.of(layout.members.len()))
        }
    }
}

/// The number of replicas, or `all`, which is 0 in the protocol.
fn replicas(number: u32) -> Value {
    if number == 0 { "all".into() } else { number.into() }
}

/// Whether a node has lost segments.
pub fn is_healing(node: &NodeStatus) -> bool {
    node.disk().is_some_and(|disk| disk.lost_segments > 0)
}

/// What a node does in its replica sets; `None` if it has not answered, or if these have no logs.
pub fn replica_sets(node: &NodeStatus) -> Option<ReplicaSets> {
    node.health.as_ref()?.replica_sets
}

/// The number of segments in which a node is catching up; `None` if it is not.
pub fn catching_up(node: &NodeStatus) -> Option<u32> {
    replica_sets(node).map(|sets| sets.incomplete_segments).filter(|segments| *segments > 0)
}

/// Whether the disk of a node hangs.
pub fn disk_hangs(node: &NodeStatus) -> bool {
    node.vitals.as_ref().is_some_and(|vitals| vitals.disk_hangs)
}

/// What the ring can spare, by this status.
pub fn redundancy(status: &StatusResponse, layout: &Layout) -> Redundancy {
    convert::census(&status.nodes).redundancy(layout)
}

/// Makes clock differences relative to the median of all known clocks. So the result doesn't depend on which node
/// answers, or on whether its own clock is right. If two clocks differ, each counts as off by half, since either may be
/// wrong.
pub fn from_median(nodes: &mut [NodeStatus]) {
    let mut known: Vec<i64> = nodes.iter().filter_map(|node| node.skew_ms).collect();
    known.sort_unstable();
    let Some(last) = known.len().checked_sub(1) else { return };
    let median = known[last / 2].midpoint(known[last.div_ceil(2)]);
    nodes.iter_mut().for_each(|node| node.skew_ms = node.skew_ms.map(|ms| ms.saturating_sub(median)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_differences_do_not_depend_on_which_node_answers() {
        let counted = |told: &[Option<i64>]| {
            let node = |skew_ms: &Option<i64>| NodeStatus { skew_ms: *skew_ms, ..NodeStatus::default() };
            let mut nodes: Vec<NodeStatus> = told.iter().map(node).collect();
            from_median(&mut nodes);
            nodes.iter().map(|node| node.skew_ms).collect::<Vec<_>>()
        };
        let hour = 3_600_000;
        let seen = [Some(hour - 5), Some(-10), None, Some(0)];
        assert_eq!(counted(&[Some(hour), Some(-5), None, Some(5)]), seen);
        assert_eq!(
            counted(&[Some(0), Some(-5 - hour), None, Some(5 - hour)]),
            seen,
            "the node with the wrong clock answers"
        );
        assert_eq!(counted(&[Some(0), Some(-hour), None]), [Some(hour / 2), Some(-hour / 2), None]);
        assert_eq!(counted(&[Some(0)]), [Some(0)]);
        assert_eq!((counted(&[None]), counted(&[])), (vec![None], vec![]));
        assert_eq!(counted(&[Some(i64::MIN), Some(i64::MAX), Some(i64::MAX)])[0], Some(i64::MIN));
    }
}
