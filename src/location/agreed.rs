//! Finds out whether the other members have the same layout.
//!
//! The ring agrees on each layout by vote, so they should. But a mistake in one node, or a wrong message, must not make
//! others delete their data. So a node asks before it deletes anything because of a layout.
//!
//! An operator's change of the ring also waits for that, because the next request may go to any node.

use super::Location;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Liveness, NodeId};
use crate::wire::channel::within;
use crate::wire::convert::id_bytes;
use crate::wire::location::GetLayoutRequest;
use crate::wire::location::location_service_client::LocationServiceClient;
use futures_util::StreamExt;
use std::time::Duration;

/// How long a member may take to answer.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Installing a layout takes about this long.
const SHORT_PAUSE: Duration = Duration::from_millis(20);

/// How many members are asked at the same time.
const AT_ONCE: usize = 16;

impl Location {
    /// Waits until a majority of the members reports this layout. Returns `false` if a newer one is installed here
    /// meanwhile.
    #[cfg(feature = "store")]
    pub(crate) async fn is_agreed(&self, layout: &Layout) -> bool {
        /// The longest pause before the members are asked again.
        const MAX_PAUSE: Duration = Duration::from_secs(60);
        /// So many failed rounds are normal, while the others install the layout.
        const QUIET_ROUNDS: u32 = 5;
        let enough = crate::core::request::quorum::majority(layout.members.len());
        let mut pause = Duration::from_millis(250);
        for round in 1.. {
            if self.reporting(layout, enough).await >= enough {
                return true;
            }
            // This layout itself may not be published yet.
            if self.layout().is_some_and(|now| now.ring != layout.ring || now.epoch > layout.epoch) {
                return false;
            }
            if round == QUIET_ROUNDS {
                news!(
                    "this node keeps the keys that others own now, because no majority of the members reports the same \
                     owners (epoch {})",
                    layout.epoch
                );
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
        false
    }

    /// Waits until all members that are up report this layout, or a newer one is installed here.
    pub(crate) async fn is_known_to_all(&self, layout: &Layout) {
        let is_up = |id: &NodeId| *id == self.me() || self.liveness(*id) != Liveness::Down;
        while self.layout().is_some_and(|now| now.epoch == layout.epoch)
            && self.reporting(layout, usize::MAX).await < layout.ids().filter(is_up).count()
        {
            tokio::time::sleep(SHORT_PAUSE).await;
        }
    }

    /// How many members report this layout, this node included. Stops when there are `enough`.
    async fn reporting(&self, layout: &Layout, enough: usize) -> usize {
        let digest = id_bytes(layout.digest());
        let others: Vec<NodeId> = layout.ids().filter(|id| *id != self.me()).collect();
        let asked = others.into_iter().map(|id| self.digest_of(id, layout.epoch));
        let mut answers = futures_util::stream::iter(asked).buffer_unordered(AT_ONCE);
        let mut same = usize::from(layout.is_member(self.me()));
        while same < enough
            && let Some(answer) = answers.next().await
        {
            same += usize::from(answer.is_some_and(|theirs| theirs == digest));
        }
        same
    }

    /// The digest of a member's layout, if it is of this epoch.
    async fn digest_of(&self, id: NodeId, epoch: u64) -> Option<bytes::Bytes> {
        let address = self.address_of(id)?;
        let mut client = LocationServiceClient::new(self.shared.peers.channel(&address));
        // With this epoch, the answer has no layout, which may be large.
        let answer =
            within(ASK_TIMEOUT, client.get_layout(GetLayoutRequest { have_epoch: u64::MAX, digest: true }))
                .await;
        answer.ok().map(tonic::Response::into_inner).filter(|answer| answer.epoch == epoch).map(|a| a.digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{member, ring_of};
    use crate::location::service::location_service;
    use crate::location::state::NodeState;
    use crate::location::{LocationConfig, NoSegments, Sources, agent};
    use crate::storage::vault::MemoryVault;
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    #[tokio::test]
    async fn only_members_with_the_same_owners_count() {
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let mut layout = ring_of(3, 2, 8);
        for other in &mut layout.members[1..] {
            other.address = incoming.local_addr().unwrap().to_string().parse().unwrap();
        }
        let mut state = NodeState::open(Arc::new(MemoryVault::new())).unwrap();
        state.id = NodeId(1);
        let address = "127.0.0.1:1".parse().unwrap();
        let (location, _agent) = agent::start(
            address,
            LocationConfig::default(),
            state,
            false,
            Arc::new(NoSegments),
            Sources::default(),
        );
        location.shared.layout.store(Some(Arc::new(layout.clone())));
        // This very node answers where it looks for the others.
        let server = Server::builder().add_service(location_service(location.clone()));
        tokio::spawn(server.serve_with_incoming(incoming));
        assert_eq!(location.reporting(&layout, 9).await, 3);
        assert!(location.is_agreed(&layout).await);
        // The same epoch, but other owners.
        let changed = layout.dual(&[member(9)], &BTreeSet::new()).unwrap().read_new().settled();
        let wrong = Layout { epoch: layout.epoch, ..changed };
        assert_eq!(location.reporting(&wrong, 9).await, 1);
    }
}
