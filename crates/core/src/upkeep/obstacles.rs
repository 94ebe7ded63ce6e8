//! Which failures of a merge are worth a line in the log.
//!
//! Owners fail for different reasons at the same time, and only one of these may tell the operator what to do. So each
//! reason gets its line, once.

use crate::ring::node::{Moment, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Failures for a shorter time are normal while the owners install the layout.
const PATIENCE: Duration = Duration::from_secs(2);

/// The most lines for one merge. The text of a reason may come from another node.
const MOST_REASONS: usize = 10;

/// The owners that fail to send segments, and the reasons that the log has.
#[derive(Debug, Default)]
pub(super) struct Obstacles {
    failing_since: BTreeMap<NodeId, Moment>,
    logged: BTreeSet<String>,
}

impl Obstacles {
    pub(super) fn succeeded(&mut self, owner: NodeId) {
        self.failing_since.remove(&owner);
    }

    /// Returns whether to log the reason.
    pub(super) fn failed(&mut self, owner: NodeId, reason: String, now: Moment) -> bool {
        let since = *self.failing_since.entry(owner).or_insert(now);
        now >= since + PATIENCE && self.logged.len() < MOST_REASONS && self.logged.insert(reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lasting_reason_is_logged_once() {
        let mut obstacles = Obstacles::default();
        let mut failed = |owner, reason: &str, now| obstacles.failed(NodeId(owner), reason.into(), now);
        let (start, later) = (Moment::default(), Moment::default() + PATIENCE);
        assert!(!failed(1, "lost", start) && !failed(2, "lost", start) && !failed(3, "down", start));
        assert!(failed(3, "down", later) && failed(1, "lost", later));
        assert!(!failed(2, "lost", later) && !failed(3, "down", later));
    }

    #[test]
    fn an_owner_that_has_sent_since_may_fail_again() {
        let mut obstacles = Obstacles::default();
        assert!(!obstacles.failed(NodeId(1), "late".into(), Moment::default()));
        obstacles.succeeded(NodeId(1));
        assert!(!obstacles.failed(NodeId(1), "late".into(), Moment::default() + PATIENCE));
    }
}
