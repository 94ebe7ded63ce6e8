//! The answers for programs that divide work: which member owns a key, and which segments this node gains and loses.
//!
//! The owner here is the [primary](Layout::primary) in the layout that this node has installed. No answer needs the
//! network.

use super::{Address, Announcement, Layout, Location, NodeId, OwnershipChange, Segment};
use crate::core::ring::ownership::Ownership;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// The first owner of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Owner {
    /// Its id.
    pub id: NodeId,
    /// The address of its node.
    pub address: Address,
    /// The address of its own service, and its labels. It is empty until the owner has answered this node.
    pub announcement: Arc<Announcement>,
}

impl Location {
    /// The first owner of a key. `None` until this node is in a ring, and after it has ended.
    ///
    /// The owner may be down: its keys move only when the ring has removed it. [`Location::liveness`] tells earlier.
    pub fn owner(&self, key: impl AsRef<[u8]>) -> Option<Owner> {
        let id = self.primary(key.as_ref())?;
        let announcement = self.announcement_of(id).unwrap_or_default();
        Some(Owner { id, address: self.address_of(id)?, announcement })
    }

    /// Whether this node is the [owner](Location::owner) of a key.
    ///
    /// This is no lock. While the ring changes, or while a node is cut off or paused, two nodes may both get `true`.
    pub fn is_mine(&self, key: impl AsRef<[u8]>) -> bool {
        self.primary(key.as_ref()) == Some(self.me())
    }

    /// The segment of a key, which never changes. `None` until this node is in a ring.
    pub fn segment(&self, key: impl AsRef<[u8]>) -> Option<Segment> {
        Some(self.layout()?.segment(key.as_ref()))
    }

    /// Subscribes to the segments of which this node is the first owner. The first change gains all that it owns by
    /// then. When the node ends, a last change loses all that it still owns, and the stream ends.
    pub fn ownership_changes(&self) -> OwnershipChanges {
        let state = (Ownership::new(self.me()), self.clone());
        let changes = stream::unfold(state, async |(mut ownership, location)| {
            let change = location.next_change(&mut ownership).await?;
            Some((change, (ownership, location)))
        });
        OwnershipChanges(changes.fuse().boxed())
    }

    fn primary(&self, key: &[u8]) -> Option<NodeId> {
        let layout: Arc<Layout> = self.layout().filter(|_| !*self.shared.ended.borrow())?;
        layout.primary(layout.segment(key))
    }

    async fn next_change(&self, ownership: &mut Ownership) -> Option<OwnershipChange> {
        let (mut layouts, mut ended) = (self.watch(), self.shared.ended.subscribe());
        while !*ended.borrow() {
            if let Some(change) = ownership.update(self.layout().as_deref()) {
                return Some(change);
            }
            tokio::select! {
                _ = layouts.changed() => {}
                _ = ended.changed() => {}
            }
        }
        ownership.update(None)
    }
}

/// The segments that a node gains and loses, see [`Location::ownership_changes`]. It is also a [`Stream`].
///
/// Nothing is queued: each change is the difference between the previous one and now. So a slow reader doesn't see a
/// segment that went away and came back in the meantime.
pub struct OwnershipChanges(BoxStream<'static, OwnershipChange>);

impl OwnershipChanges {
    /// Waits for the next change; `None` after the node has ended. No change is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<OwnershipChange> {
        self.0.next().await
    }
}

impl Stream for OwnershipChanges {
    type Item = OwnershipChange;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<OwnershipChange>> {
        self.0.poll_next_unpin(context)
    }
}

impl std::fmt::Debug for OwnershipChanges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OwnershipChanges").finish_non_exhaustive()
    }
}
