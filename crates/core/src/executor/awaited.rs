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
    /// The nodes that have got a message since the last tick, and have not answered.
    asked: BTreeSet<NodeId>,
    /// The leaders that have written since the last tick.
    leaders: BTreeSet<NodeId>,
    /// Those of both kinds from before that tick, until they send something.
    due: BTreeSet<NodeId>,
}

impl Awaited {
    pub(super) fn sent(&mut self, to: NodeId, message: &Message) {
        self.asked.extend(message.needs_answer().then_some(to));
    }

    pub(super) fn received(&mut self, from: NodeId, message: &Message) {
        self.asked.remove(&from);
        let was_due = self.due.remove(&from);
        // The commit index follows the last entry in a message of its own.
        let is_writing = message.append().is_some_and(|append| append.needs_ack || was_due);
        if is_writing && !planted(Mutant::QuietLeaderUnwatched) {
            self.leaders.insert(from);
        }
    }

    /// Returns the nodes that have sent nothing since the last tick, although they were due.
    pub(super) fn tick(&mut self) -> Vec<NodeId> {
        self.asked.append(&mut self.leaders);
        Vec::from_iter(replace(&mut self.due, take(&mut self.asked)))
    }
}
