//! How far a node is on its way into a ring. Nodes that probe it get this as the answer.

use crate::core::ring::layout::Layout;
use crate::core::ring::node::Address;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The most other seekers that a seeker remembers: more than the loopback range has ports.
const MAX_SEEKERS: usize = 64;

/// How long a probe by another seeker counts: several of its rounds.
const SEEKER_FORGET: Duration = Duration::from_secs(3);

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Search {
    pub(super) stage: Stage,
    /// The nodes that it asks, at the addresses that they give as their own.
    pub(super) asked: Vec<Address>,
    /// Whether it may make a ring if its address is the lowest. If not, it waits for a ring that it knows.
    pub(super) elects: bool,
}

#[derive(Debug)]
pub(super) enum Stage {
    /// It looks for a ring. The list has other nodes that also look for one and have probed this node, and when.
    Seeking(Vec<(Address, Instant)>),
    /// It has asked to join a ring.
    Waiting,
    /// It was a member with this layout before its restart, and asks the others whether the ring has changed.
    Resuming(Arc<Layout>),
    /// It is a member.
    Member,
}

impl Search {
    /// The search of a node that starts with this layout, if any.
    pub(super) fn new(saved: Option<Arc<Layout>>) -> Self {
        let stage = saved.map_or(Stage::Seeking(Vec::new()), Stage::Resuming);
        Search { stage, asked: Vec::new(), elects: false }
    }

    /// Remembers that another seeker has probed this node, if this one still looks for a ring.
    pub(super) fn probed(&mut self, seeker: Address) {
        if let Stage::Seeking(by) = &mut self.stage {
            by.retain(|(address, _)| *address != seeker);
            if by.len() < MAX_SEEKERS {
                by.push((seeker, Instant::now()));
            }
        }
    }

    /// The other seekers that have probed this node in the last seconds.
    pub(super) fn probed_by(&mut self) -> Vec<Address> {
        let Stage::Seeking(by) = &mut self.stage else { return Vec::new() };
        by.retain(|(_, at)| at.elapsed() < SEEKER_FORGET);
        by.iter().map(|(address, _)| address.clone()).collect()
    }
}
