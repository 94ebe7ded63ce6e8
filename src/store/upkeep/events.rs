//! Logs and counts what upkeep reports.

use super::Upkeep;
use crate::core::record::database::is_tree_part;
use crate::core::record::redacted::Redacted;
use crate::core::upkeep::Event;
use crate::text::counted;
use std::sync::atomic::Ordering;

/// The most keys in the line about values that can't be mended.
const MOST_NAMED: usize = 10;

pub(super) fn report(upkeep: &Upkeep, event: Event<'_>) {
    match event {
        Event::Failed(step, error) => tracing::debug!(%error, "{step} has failed"),
        Event::Hindered(None, why) => news!("taking over segments has to wait: {why}"),
        Event::Hindered(Some(source), why) => {
            news!("taking over segments from node {source:.8} has to wait: {why}")
        }
        Event::CheckFailed => tracing::warn!(
            target: "thrifty::news",
            "a leave has to wait, because this node could not mend its damaged data: see `storectl doctor`"
        ),
        Event::Mended(values) => _ = upkeep.values_mended.fetch_add(values, Ordering::Relaxed),
        Event::MendedAfterReads(values) => {
            news!("replaced {} with a good copy", counted(values, "damaged value"));
            // Damage seldom comes alone.
            upkeep.scrubber.begin_soon();
        }
        Event::Unmended(left) if left.iter().all(|(_, key)| is_tree_part(key)) => tracing::error!(
            target: "thrifty::news",
            "no other owner has sent a good copy of some damaged parts of large collections, {} in all: \
             `storectl doctor` names these collections",
            left.len()
        ),
        Event::Unmended(left) => {
            let keys = left.iter().map(|(_, key)| key).filter(|key| !is_tree_part(key));
            let named = keys.take(MOST_NAMED).map(|key| Redacted(key).to_string());
            tracing::error!(
                target: "thrifty::news",
                "no other owner has sent a good copy of some damaged values, {} in all, such as those of {}: if all \
                 owners are up, put these keys again, or delete them with `storectl del`. `storectl export` names them",
                left.len(),
                named.collect::<Vec<_>>().join(", ")
            );
        }
    }
}
