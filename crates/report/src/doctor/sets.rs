//! Names the leaders of the replica sets, and the nodes that are catching up.

use super::name;
use crate::json::{catching_up, replica_sets};
use thrifty_wire::location::{NodeStatus, StatusResponse};
use thrifty_wire::text::counted;

/// How the lead is spread; `None` unless the sets have logs. No spread is a problem, because any owner can take over.
pub(super) fn leaders(status: &StatusResponse) -> Option<String> {
    let led = status.nodes.iter().filter_map(|node| Some((node, replica_sets(node)?.led_segments)));
    let led = Vec::from_iter(led);
    let (busiest, most) = *led.iter().max_by_key(|(_, segments)| *segments)?;
    let all = status.segments;
    let mut text = match led.iter().filter(|(_, segments)| *segments > 0).count() {
        0 => return Some("no node leads a segment now: an owner takes over at the next request".into()),
        1 => format!("{} leads {most} of {all} segments", name(busiest)),
        leaders => {
            format!("{leaders} nodes lead segments, and {} leads the most: {most} of {all}", name(busiest))
        }
    };
    if led.iter().map(|(_, segments)| u64::from(*segments)).sum::<u64>() < all.into() {
        text += "; those without a leader get one at their next request";
    }
    Some(text)
}

/// The hint for a node that is catching up. That is no problem, because its copies count.
pub(super) fn catch_up(node: &NodeStatus) -> Option<String> {
    let left = counted(catching_up(node)?, "segment");
    let when = if node.full { "when it has free space again" } else { "by itself" };
    Some(format!(
        "{} is catching up: it has missed writes in {left}, and copies them {when}. It counts in all quorums meanwhile",
        name(node)
    ))
}
