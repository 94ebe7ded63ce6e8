//! What all parts of the store know of the ring: the location service, and one steady clock.

use super::error::StoreError;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Moment, NodeId};
use crate::core::ring::token::Epoch;
use crate::location::Location;
use crate::location::interruptions::Interruptions;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// How long a node tries to fetch a newer layout.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Ring {
    pub(super) me: NodeId,
    /// The location service needs the store to start, so it comes later.
    location: OnceLock<Location>,
    interruptions: OnceLock<Interruptions>,
    started: Instant,
}

/// The error of a node that has no layout.
pub(super) fn no_member() -> StoreError {
    StoreError::unavailable("this node is not yet part of a ring")
}

impl Ring {
    pub(super) fn new(me: NodeId) -> Self {
        Ring { me, location: OnceLock::new(), interruptions: OnceLock::new(), started: Instant::now() }
    }

    pub(super) fn attach(&self, location: Location) {
        let _only_once = self.location.set(location);
    }

    pub(crate) fn location(&self) -> &Location {
        match self.location.get() {
            Some(location) => location,
            None => unreachable!("a store is attached to its location before it is asked anything"),
        }
    }

    /// The pauses and cuts of this node.
    pub(crate) fn interruptions(&self) -> &Interruptions {
        self.interruptions.get_or_init(|| Interruptions::of_node(self.location().clone()))
    }

    /// The installed layout. Fails unless this node serves keys at it.
    pub(crate) fn layout(&self) -> Result<Arc<Layout>, StoreError> {
        let layout = self.location().layout().ok_or_else(no_member)?;
        if layout.awaits_upgrade() {
            // Without advice, the upgrade has ended just now.
            return self
                .location()
                .upgrade_advice()
                .map_or_else(|| self.layout(), |why| Err(StoreError::unavailable(why)));
        }
        Ok(layout)
    }

    /// The same for nodes that copy segments. They also do that in the merge of an upgrade.
    pub(super) fn layout_for_copies(&self) -> Result<Arc<Layout>, StoreError> {
        self.location()
            .layout()
            .filter(|layout| layout.is_participant(self.me))
            .map_or_else(|| self.layout(), Ok)
    }

    /// Waits until this node has installed the layout of an epoch or a newer one. Fetches it from the node that named
    /// the epoch.
    pub(super) async fn reach(&self, from: NodeId, epoch: Epoch) -> Result<(), StoreError> {
        let reached = self.location().catch_up(from, epoch, Instant::now() + FETCH_TIMEOUT).await;
        let missed =
            || StoreError::Unavailable(format!("this node could not fetch the layout of epoch {epoch}"));
        reached.map(drop).ok_or_else(missed)
    }

    /// The time since the store's start.
    pub(super) fn now(&self) -> Moment {
        self.started.elapsed()
    }

    pub(super) fn at(&self, moment: Moment) -> Instant {
        self.started + moment
    }

    pub(super) fn moment(&self, at: Instant) -> Moment {
        at.saturating_duration_since(self.started)
    }
}
