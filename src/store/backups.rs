//! A node's part in backups. It serves its own snapshots, takes those of the whole ring for a tool, and passes requests
//! on to members that the tool can't reach. The core's [`backup`] has the rules.

use super::error::StoreError;
use super::links::Links;
use super::owner::Owner;
use super::ring::Ring;
use crate::core::backup::{self, Driver, Refused, Snapshots};
use crate::core::replica::snapshots::{SnapshotAnswer, SnapshotAsk};
use crate::core::ring::node::{Moment, NodeId, RingId};
use crate::wire::channel::{Channel, within};
use crate::wire::store as pb;
use crate::wire::store::store_service_client::StoreServiceClient;
use crate::wire::{MAX_MESSAGE_BYTES, convert};
use bytes::Buf;
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Response, Status};

/// How long a member may take to answer while snapshots are taken.
const TAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The name in the vault of the last backup: the id of its ring, and its time.
const SAVED: &str = "backed-up";

/// See the module's documentation.
pub(crate) struct Backups {
    ring: Arc<Ring>,
    owner: Arc<Owner>,
    links: Arc<Links>,
    /// The ring of the last complete backup, and when that began, in milliseconds since 1970.
    last: Mutex<Option<(RingId, u64)>>,
}

impl Backups {
    pub(super) fn new(ring: Arc<Ring>, owner: Arc<Owner>, links: Arc<Links>) -> Self {
        let parse = |mut saved: &[u8]| Some((RingId(saved.try_get_u128().ok()?), saved.try_get_u64().ok()?));
        let last = Mutex::new(owner.vault.load(SAVED).ok().flatten().and_then(|saved| parse(&saved)));
        Backups { ring, owner, links, last }
    }

    /// Makes one attempt to take the snapshots of one moment.
    pub(crate) async fn take(&self) -> Result<Snapshots, StoreError> {
        let (time_ms, layout) = (self.owner.time_for_all().await?, self.ring.layout()?);
        match backup::take(self, &layout).await {
            Ok(ids) => Ok(Snapshots { layout, time_ms, ids }),
            Err(Refused::ForNow(why)) => Err(StoreError::Unavailable(why)),
            Err(Refused::ForGood(why)) => Err(StoreError::Unsupported(why)),
        }
    }

    /// Answers a request, or passes it on to the member that it is for.
    pub(crate) async fn answer(
        &self,
        request: pb::AskSnapshotRequest,
        timeout: Duration,
    ) -> Result<pb::AskSnapshotResponse, Status> {
        let node = convert::node_id(&request.to).map_err(StoreError::from)?;
        if node == self.ring.me {
            let ask = convert::snapshot_ask(&request).map_err(StoreError::from)?;
            return Ok(convert::snapshot_answer_to(self.owner.answer_backup(ask).await?));
        }
        if request.passed_on {
            return Err(StoreError::unavailable("its address now belongs to another node").into());
        }
        let (mut member, request) =
            (self.member(node)?, pb::AskSnapshotRequest { passed_on: true, ..request });
        within(timeout, member.ask_snapshot(request)).await.map(Response::into_inner)
    }

    /// When the last complete backup of this ring began, as far as this node has heard.
    ///
    /// A time in the future comes from clocks that were ahead, and would hide later backups and silence the alert. The
    /// present replaces it. Without any time, the alert would never fire.
    pub(super) fn last_ms(&self) -> Option<u64> {
        let (layout, location) = (self.ring.layout().ok()?, self.ring.location());
        let latest_ms = location.ring_time().latest_ms;
        let latest_ms = if location.knows_time() { latest_ms } else { u64::MAX };
        let mut last = self.last.lock();
        let (ring, at_ms) = last.as_mut()?;
        *at_ms = latest_ms.min(*at_ms);
        (layout.ring == *ring || layout.succeeds(*ring)).then_some(*at_ms)
    }

    /// Saves when a complete backup began, and tells the other members. Those that don't answer are left out.
    pub(crate) async fn note(&self, request: pb::NoteBackupRequest) -> Result<(), StoreError> {
        let layout = self.ring.layout()?;
        let others = layout.ids().filter(|node| *node != self.ring.me && !request.passed_on);
        let passed_on = pb::NoteBackupRequest { passed_on: true, ..request };
        let tell =
            |node| async move { within(TAKE_TIMEOUT, self.member(node)?.note_backup(passed_on)).await };
        join_all(others.map(tell)).await;

        let at_ms = self.ring.location().ring_time().now_ms.saturating_sub(request.age_ms);
        // The restore of an old backup must not hide a newer one.
        let at_ms = at_ms.max(self.last_ms().unwrap_or(0));
        *self.last.lock() = Some((layout.ring, at_ms));
        let save = move |owner: &Owner| {
            let saved =
                owner.vault.save(SAVED, &[&layout.ring.0.to_be_bytes()[..], &at_ms.to_be_bytes()].concat());
            saved.map_err(|error| StoreError::unavailable(error.to_string()))
        };
        self.owner.blocking(save).await
    }

    fn member(&self, node: NodeId) -> Result<StoreServiceClient<Channel>, StoreError> {
        let (channel, _ring_id) = self.links.for_pages(node)?;
        Ok(StoreServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
    }
}

impl Driver for Backups {
    fn now(&self) -> Moment {
        self.ring.now()
    }

    async fn sleep_until(&self, moment: Moment) {
        tokio::time::sleep_until(self.ring.at(moment)).await;
    }

    async fn ask(&self, node: NodeId, ask: SnapshotAsk) -> Result<SnapshotAnswer, Refused> {
        let response = self.answer(convert::snapshot_ask_to(node, ask), TAKE_TIMEOUT);
        // This node's own disk may hang.
        let response = within(TAKE_TIMEOUT, response).await.map_err(|status| convert::refused(&status))?;
        convert::snapshot_answer(response).map_err(|error| Refused::ForNow(error.to_string()))
    }
}
