//! Says whether the ring would survive the loss of a zone, and what to change if not.

use std::collections::BTreeSet;
use thrifty_core::ring::census::Census;
use thrifty_core::ring::layout::{Layout, Phase};
use thrifty_wire::convert;
use thrifty_wire::location::StatusResponse;
use thrifty_wire::text::{counted, one_line};

/// What `status` and `doctor` say if there is no [problem](zone_problems).
pub const SURVIVES_ZONE: &str = "any one zone may fail without any effect on requests";

/// The problems with their remedies; `None` if the ring has no zones.
pub fn zone_problems(status: &StatusResponse, layout: &Layout) -> Option<Vec<String>> {
    let needed = convert::census(&status.nodes).needed_zones(layout)?;
    let without: Vec<_> =
        status.nodes.iter().filter(|it| it.zone.is_empty()).map(|it| &*it.address).collect();
    let mut problems = Vec::new();
    if !without.is_empty() {
        problems.push(format!(
            "copies may not be spread over the zones until every node has one: give --zone to {}",
            without.join(", ")
        ));
    }
    if let Some((zone, segments)) = needed.iter().max_by_key(|(_, segments)| **segments) {
        let lost = if zone.is_empty() {
            "the nodes that have no zone".into()
        } else {
            format!("zone {}", one_line(zone))
        };
        let others = match needed.len() - 1 {
            0 => String::new(),
            more => format!(", and the ring can't spare {} either", counted(more, "other zone")),
        };
        let remedy = if without.is_empty() { remedy(layout) } else { "give every node a zone" };
        problems.push(format!(
            "without {lost}, {segments} of {} segments would have no quorum{others}: {remedy}",
            status.segments
        ));
    }
    Some(problems)
}

fn remedy(layout: &Layout) -> &'static str {
    let zones: BTreeSet<_> = layout.members.iter().map(|member| member.zone.to_lowercase()).collect();
    let replicas = layout.replicas.of(layout.members.len());
    match () {
        () if zones.len() < 3 => "run nodes in at least three zones",
        () if Census::default().may_lose_zone(layout) == Some(true) => {
            "first restore the copies that are missing"
        }
        () if layout.phase != Phase::Stable => "wait until the ring has moved its copies",
        () if replicas != 3 => "run `storectl replicas 3`",
        () => "the ring spreads its copies when all nodes are up and have room",
    }
}
