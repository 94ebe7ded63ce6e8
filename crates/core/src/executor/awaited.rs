//! Which nodes the failure detector has to watch for the sets.
//!
//! One is a node that has not answered a message. The other is a leader that has just stopped writing: its clients may
//! have paused, or it hangs. Its followers then find out together, before the first repeat reaches them. That costs a
//! ping or two after each burst of writes, and an idle set still sends nothing.

use crate::mutants::{Mutant, planted};
use crate::ring::node::{Moment, NodeId};
use crate::sets::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::{replace, take};
use std::time::Duration;

/// A leader has stopped writing if it has sent no entry for this long.
const QUIET_AFTER: Duration = Duration::from_millis(10);

/// It is watched until this time after its last entry. One ping is too few: its answer may have left just before a hang.
const WATCHED_FOR: Duration = Duration::from_millis(50);

#[derive(Default, Debug)]
pub(super) struct Awaited {
    /// The nodes that have got a message since the last tick, and have not answered.
    asked: BTreeSet<NodeId>,
    /// The same for the tick before.
    due: BTreeSet<NodeId>,
    /// When each watched leader has sent its last entry.
    leaders: BTreeMap<NodeId, Moment>,
}

impl Awaited {
    pub(super) fn sent(&mut self, to: NodeId, message: &Message) {
        self.asked.extend(message.needs_answer().then_some(to));
    }

    pub(super) fn received(&mut self, from: NodeId, message: &Message, now: Moment) {
        self.asked.remove(&from);
        self.due.remove(&from);
        if message.append().is_some_and(|append| append.needs_ack) && !planted(Mutant::QuietLeaderUnwatched) {
            self.leaders.insert(from, now);
        }
    }

    /// Returns the nodes to watch.
    pub(super) fn tick(&mut self, now: Moment) -> Vec<NodeId> {
        let mut nodes = replace(&mut self.due, take(&mut self.asked));
        nodes.extend(self.leaders.iter().filter(|(_, at)| now >= **at + QUIET_AFTER).map(|(node, _)| *node));
        self.leaders.retain(|_, at| now < *at + WATCHED_FOR);
        Vec::from_iter(nodes)
    }
}
