//! What this node does for other nodes.
//!
//! `answering` serves their [links](super::links), and `inbound_links` limits how many they may open. `service` is the
//! gRPC service for links, and for handoff, repair and garbage collection. All work is done by the other parts.
//! `replication` receives the messages of the replica sets.

mod answering;
mod inbound_links;
mod replication;
mod service;

use super::owner::Owner;
use super::redis::Redis;
use super::requests::Requests;
use super::ring::Ring;
use super::upkeep::Upkeep;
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
    upkeep: Arc<Upkeep>,
    inbound_links: InboundLinks,
    /// `None` unless the replica sets have logs.
    replication: Option<replication::Inbound>,
}

impl Peers {
    pub(super) fn new(
        ring: Arc<Ring>,
        owner: Arc<Owner>,
        requests: Arc<Requests>,
        watches: Arc<Watches>,
        redis: Arc<Redis>,
        upkeep: Arc<Upkeep>,
        deliver: replication::Deliver,
    ) -> Self {
        let replication = crate::core::USES_LOG.then(|| replication::Inbound::new(deliver));
        Peers {
            ring,
            owner,
            requests,
            watches,
            redis,
            upkeep,
            inbound_links: InboundLinks::default(),
            replication,
        }
    }

    /// Closes the links from other nodes.
    pub(super) fn close(&self) {
        self.inbound_links.end();
        if let Some(replication) = &self.replication {
            replication.close();
        }
    }
}
