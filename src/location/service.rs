//! The gRPC services `LocationService` and `LocationPeerService`.
//!
//! They check each request. Reads are answered from the published layout and members. Everything that changes the ring
//! goes to the agent as an event.

mod clients;
mod health;
mod peers;
mod replicas;
mod upgrade;
mod users;

use super::Location;
use super::agent::Event;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{NodeId, RingId};
use crate::wire::convert;
use crate::wire::location as pb;
use crate::wire::location::location_peer_service_server::LocationPeerServiceServer;
use crate::wire::location::location_service_server::LocationServiceServer;
use crate::wire::{MAX_MESSAGE_BYTES, status};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tonic::{Code, Status};

/// How long the members may take to agree on what an operator asks for. Usually it takes a few disk writes.
const AGREE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the answer to the operator waits for the members that are slow to learn of it.
const LEARN_TIMEOUT: Duration = Duration::from_secs(2);

/// The service for clients.
pub(crate) fn location_service(location: Location) -> LocationServiceServer<Service> {
    LocationServiceServer::new(Service { location })
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// The service for the ring's own nodes.
pub(crate) fn peer_service(location: Location) -> LocationPeerServiceServer<Service> {
    LocationPeerServiceServer::new(Service { location })
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// See the module's documentation.
#[derive(Debug, Clone)]
pub(crate) struct Service {
    location: Location,
}

impl Service {
    /// The service for callers in the same process.
    #[cfg(feature = "store")]
    pub(crate) fn new(location: Location) -> Self {
        Service { location }
    }

    fn layout(&self) -> Result<Arc<Layout>, Status> {
        self.location.layout().ok_or_else(|| status::unavailable("this node is not yet part of a ring"))
    }

    /// The layout, if the caller is in the same ring. If the caller still uses a former id of the ring, the status is
    /// `OUT_OF_RANGE`, and the caller then fetches the newer layout.
    fn same_ring(&self, ring_id: &[u8]) -> Result<Arc<Layout>, Status> {
        let layout = self.layout()?;
        let theirs: RingId = convert::ring_id(ring_id)?;
        if theirs == layout.ring {
            return Ok(layout);
        }
        if layout.succeeds(theirs) {
            return Err(Status::out_of_range(format!(
                "ring {} has the new id {:.8} since a forced removal that the caller has missed",
                layout.name, layout.ring
            )));
        }
        Err(Status::failed_precondition(format!(
            "this node is in ring {} (id {:.8}), the caller in one of id {theirs:.8}: rings never merge",
            layout.name, layout.ring
        )))
    }

    /// The layout, if the caller gives any id that this ring has or had, or none.
    fn same_or_former_ring(&self, ring_id: &[u8]) -> Result<Arc<Layout>, Status> {
        let layout = self.layout()?;
        match ring_id.is_empty() || layout.succeeds(convert::ring_id(ring_id)?) {
            true => Ok(layout),
            false => self.same_ring(ring_id),
        }
    }

    /// What a member announces, if that is known.
    fn announced(&self, id: NodeId) -> Option<pb::Announcement> {
        self.location.announcement_of(id).as_deref().map(convert::announcement_to)
    }

    /// Sends an event to the agent.
    async fn tell(&self, event: Event) -> Result<(), Status> {
        self.location
            .shared
            .events
            .send(event)
            .await
            .map_err(|_error| status::unavailable("this node is stopping"))
    }

    /// Gives an operator's wish to the agent, and [waits](Service::wait_for_layout) for the layout that `decides` it.
    async fn agree(
        &self,
        wish: Event,
        timeout: Duration,
        decides: impl Fn(&Layout) -> bool,
        advice: &str,
    ) -> Result<Arc<Layout>, Status> {
        self.tell(wish).await?;
        self.wait_for_layout(timeout, decides, advice).await
    }

    /// Returns the first layout that `decides` a change. If none comes within `timeout`, the outcome is unknown, and
    /// the error ends with `advice`.
    async fn wait_for_layout(
        &self,
        timeout: Duration,
        decides: impl Fn(&Layout) -> bool,
        advice: &str,
    ) -> Result<Arc<Layout>, Status> {
        let mut layouts = self.location.watch();
        let decided = layouts.wait_for(|layout| layout.as_deref().is_some_and(&decides));
        let decided = tokio::time::timeout(timeout, decided).await.map_err(|_elapsed| {
            let message = format!("no majority of the nodes has agreed to this in time: {advice}");
            status::unknown(Code::DeadlineExceeded, message)
        })?;
        let layout = decided.ok().and_then(|layout| layout.clone());
        layout.ok_or_else(|| status::unavailable("this node is stopping"))
    }

    /// Waits until all members that are up have this layout, or for [`LEARN_TIMEOUT`].
    async fn let_members_learn(&self, layout: &Layout) {
        let known = self.location.is_known_to_all(layout);
        let _others_learn_later = tokio::time::timeout(LEARN_TIMEOUT, known).await;
    }

    /// Installs the layout of a forced removal on this node.
    async fn tell_forced(&self, layout: Arc<Layout>) -> Result<(), Status> {
        let (reply, installed) = oneshot::channel();
        self.tell(Event::Forced(layout, reply)).await?;
        match installed.await {
            Ok(true) => Ok(()),
            Ok(false) => Err(status::unavailable(
                "nothing was done, because the ring has changed in the meantime: try again in a moment",
            )),
            Err(_) => Err(status::unavailable("this node is stopping")),
        }
    }
}
