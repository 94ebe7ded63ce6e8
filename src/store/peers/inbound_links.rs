//! Limits how many links other nodes have to this one.
//!
//! A link lasts as long as both nodes run, so an idle link looks like a dead one. Each member of the ring may have a
//! few links. All other nodes share a larger number, together with links that have not yet sent their first message. At
//! the limit, the newest link replaces the oldest one of the same group.
//!
//! So strangers can only push out each other. A process that pretends to be a member can close that member's links, but
//! can't keep it from connecting again.

use crate::core::ring::node::NodeId;
use crate::store::error::StoreError;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tokio::sync::oneshot;

/// The most links of one member. It has up to four. After they fail, it may open new ones before this node notices
/// that the old ones are gone.
const OF_A_MEMBER: usize = 8;

/// The most links of all other nodes, together with those that have not yet sent their first message. That takes a node
/// some milliseconds. While this node joins a ring, the links of the ring's members count here, too.
const OF_STRANGERS: usize = 192;

/// See the module's documentation. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(in crate::store) struct InboundLinks(Arc<Mutex<Links>>);

#[derive(Debug, Default)]
struct Links {
    next: u64,
    /// The links of each member, the oldest first; `None` has those of strangers. Dropping the sender closes the link.
    open: HashMap<Option<NodeId>, VecDeque<(u64, oneshot::Sender<()>)>>,
}

/// One link, which counts until this is dropped.
#[derive(Debug)]
pub(in crate::store) struct InboundLink {
    inbound_links: InboundLinks,
    of: Option<NodeId>,
    number: u64,
    lost: oneshot::Receiver<()>,
}

impl InboundLinks {
    fn links(&self) -> MutexGuard<'_, Links> {
        self.0.lock()
    }

    /// Registers a link of a member, or of a stranger. Closes the oldest link of the same group if there are too many.
    pub(in crate::store) fn take(&self, of: Option<NodeId>) -> InboundLink {
        let most = if of.is_some() { OF_A_MEMBER } else { OF_STRANGERS };
        let (sender, lost) = oneshot::channel();
        let mut links = self.links();
        let number = links.next;
        links.next += 1;
        let open = links.open.entry(of).or_default();
        open.push_back((number, sender));
        if open.len() > most {
            open.pop_front();
        }
        InboundLink { inbound_links: self.clone(), of, number, lost }
    }

    /// Closes all links.
    pub(in crate::store) fn end(&self) {
        self.links().open.clear();
    }
}

impl InboundLink {
    /// Does the work of a link, and stops if a newer link replaces it.
    pub(in crate::store) async fn keeps<T>(
        &mut self,
        work: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        tokio::select! {
            done = work => done,
            _ = &mut self.lost => Err(StoreError::Aborted("a newer link replaced this one".into())),
        }
    }
}

impl Drop for InboundLink {
    fn drop(&mut self) {
        let mut links = self.inbound_links.links();
        let Some(open) = links.open.get_mut(&self.of) else { return };
        open.retain(|(number, _)| *number != self.number);
        if open.is_empty() {
            links.open.remove(&self.of);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    fn lasts(link: &mut InboundLink) -> bool {
        link.keeps(std::future::pending::<Result<(), _>>()).now_or_never().is_none()
    }

    #[test]
    fn the_newest_link_replaces_the_oldest_of_the_same_group() {
        let inbound_links = InboundLinks::default();
        let mut member = inbound_links.take(Some(NodeId(1)));
        let mut strangers: Vec<_> = (0..=OF_STRANGERS).map(|_| inbound_links.take(None)).collect();
        assert!(!lasts(&mut strangers[0]));
        assert!(strangers[1..].iter_mut().all(lasts) && lasts(&mut member));
        let mut impostors: Vec<_> = (0..OF_A_MEMBER).map(|_| inbound_links.take(Some(NodeId(1)))).collect();
        assert!(!lasts(&mut member));
        let mut again = inbound_links.take(Some(NodeId(1)));
        assert!(lasts(&mut again) && !lasts(&mut impostors[0]));
        drop((member, strangers, impostors));
        assert!(lasts(&mut again));
        drop(again);
        assert!(inbound_links.links().open.is_empty(), "no empty entries are left");
        let mut last = inbound_links.take(Some(NodeId(1)));
        inbound_links.end();
        assert!(!lasts(&mut last));
    }
}
