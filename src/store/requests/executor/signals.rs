//! Publishes the [signals](crate::core::sets::Signals) of the sets, and logs when the node catches up or a member is
//! faulty.

use crate::core::ring::layout::Phase;
use crate::core::ring::node::{Moment, NodeId};
use crate::store::owner::executor::{Mailbox, NodeExecutor};
use crate::text::counted;
use std::collections::BTreeSet;
use std::time::Duration;

/// A change of the sets shows after this time. Each update looks at all segments, so an idle node makes none.
const DELAY: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Publisher {
    /// `None` while the published signals are up to date.
    due_at: Option<Moment>,
    /// When the log has said that the node is catching up.
    catches_up_since: Option<Moment>,
    /// The members that the log has called faulty.
    faulty: BTreeSet<NodeId>,
}

impl Publisher {
    pub(super) fn end_step(
        &mut self,
        has_worked: bool,
        executor: &NodeExecutor,
        mailbox: &Mailbox,
        now: Moment,
    ) {
        if has_worked {
            self.due_at.get_or_insert(now + DELAY);
        }
        if self.due_at.take_if(|due_at| now >= *due_at).is_none() {
            return;
        }
        let signals = executor.sets().signals();
        for node in signals.counts.faulty_messages.keys().filter(|node| self.faulty.insert(**node)) {
            tracing::warn!(
                "node {node:.8} has sent a message that no correct owner sends, and this node drops those: check its \
                 memory and its disk, or replace it"
            );
        }
        // The new owners of a transition have missed nothing.
        let is_stable = executor.sets().placement().layout().phase == Phase::Stable;
        let segments = signals.incomplete_segments;
        mailbox.signals.store(Some(signals.into()));
        match (self.catches_up_since, segments) {
            (None, 1..) if is_stable => {
                self.catches_up_since = Some(now);
                news!("this node has missed writes, and is catching up in {}", counted(segments, "segment"));
            }
            (Some(since), 0) => {
                self.catches_up_since = None;
                news!("caught up in {:.1?}", now.saturating_sub(since));
            }
            _ => {}
        }
    }
}
