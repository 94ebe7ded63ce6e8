//! Which nodes the failure detector has to watch for the sets.
//!
//! One is a node that has not answered a message. The other is a leader that has stopped sending: its clients may have
//! paused, or it hangs. Its followers then find out together, and before the first repeat reaches them. That costs one
//! ping after each burst of writes, and an idle set still sends nothing.

use crate::mutants::{Mutant, planted};
use crate::ring::node::NodeId;
use crate::sets::Message;
use std::collections::BTreeSet;
use std::mem::{replace, take};

#[derive(Default, Debug)]
pub(super) struct Awaited {
    /// The nodes that should send something before the next tick.
    due: BTreeSet<NodeId>,
    /// The leaders that have sent something since the last tick.
    leaders: BTreeSet<NodeId>,
}

impl Awaited {
    pub(super) fn sent(&mut self, to: NodeId, message: &Message) {
        self.due.extend(message.needs_answer().then_some(to));
    }

    pub(super) fn received(&mut self, from: NodeId, message: &Message) {
        self.due.remove(&from);
        if message.append().is_some() && !planted(Mutant::QuietLeaderUnwatched) {
            self.leaders.insert(from);
        }
    }

    /// Returns the nodes that should have sent something since the last tick, and have not.
    pub(super) fn tick(&mut self) -> Vec<NodeId> {
        Vec::from_iter(replace(&mut self.due, take(&mut self.leaders)))
    }
}
