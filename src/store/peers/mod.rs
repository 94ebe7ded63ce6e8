//! What this node does for other nodes.
//!
//! `answering` serves their [links](super::links), and `inbound_links` limits how many they may open. `service` is the
//! gRPC service for links, scans and upgrades. `replication` receives the messages of the replica sets. All work is
//! done by the other parts.

mod answering;
mod inbound_links;
mod replication;
mod service;

use super::owner::Owner;
use super::redis::Redis;
use super::requests::Requests;
use super::ring::Ring;
use super::watches::Watches;
use inbound_links::InboundLinks;
use std::sync::Arc;

/// See the module's documentation. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Peers {
    ring: Arc<Ring>,
    owner: Arc<Owner>,
    requests: Arc<Requests>,
    watches: Arc<Watches>,
    redis: Arc<Redis>,
    inbound_links: InboundLinks,
    replication: replication::Inbound,
}

impl Peers {
    pub(super) fn new(
        ring: Arc<Ring>,
        owner: Arc<Owner>,
        requests: Arc<Requests>,
        watches: Arc<Watches>,
        redis: Arc<Redis>,
        deliver: replication::Deliver,
    ) -> Self {
        Peers {
            ring,
            owner,
            requests,
            watches,
            redis,
            inbound_links: InboundLinks::default(),
            replication: replication::Inbound::new(deliver),
        }
    }

    /// Closes the links from other nodes.
    pub(super) fn close(&self) {
        self.inbound_links.end();
        self.replication.close();
    }
}
