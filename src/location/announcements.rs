//! Asks the other members what they announce, and for their names. The core's [`Announcements`] decides whom to ask, and when.

use super::{Address, Announcement, Liveness, Location, NodeId};
use crate::core::ring::announcement::{Announcements, Inquiry};
use crate::wire::channel::within;
use crate::wire::convert;
use crate::wire::location::StatusRequest;
use crate::wire::location::location_service_client::LocationServiceClient;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::MutexGuard;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often a node looks whether a member has restarted: as often as gossip spreads such news.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// How long a third member may take to pass on what it knows.
const RELAY_TIMEOUT: Duration = Duration::from_secs(1);

impl Location {
    /// What a member announces. `None` if it has not answered this node yet.
    pub fn announcement_of(&self, id: NodeId) -> Option<Arc<Announcement>> {
        match id == self.me() {
            true => Some(self.shared.announcement.get().cloned().unwrap_or_default()),
            false => self.announcements().of(id),
        }
    }

    /// The address at which clients of Redis reach a member.
    ///
    /// Until the member has said that, this node assumes that it is set up like itself. So the address is unknown if
    /// this node has a special one for clients, and otherwise it is the member's address in the ring.
    pub(crate) fn redis_address_of(&self, id: NodeId) -> Option<Address> {
        if let Some(announcement) = self.announcement_of(id) {
            return announcement.redis().node.clone().or_else(|| self.address_of(id));
        }
        if self.announcement_of(self.me())?.redis().node.is_some() {
            return None;
        }
        self.address_of(id)
    }

    /// The address at which they reach a member as a Sentinel: its port that is only that, or else its usual one.
    pub(crate) fn sentinel_address_of(&self, id: NodeId) -> Option<Address> {
        self.sentinel_port_of(id).or_else(|| self.redis_address_of(id))
    }

    /// The address of a member's port that is only a Sentinel, if it is known to have one.
    pub(crate) fn sentinel_port_of(&self, id: NodeId) -> Option<Address> {
        self.announcement_of(id)?.redis().sentinel.clone()
    }

    /// Sets what this node announces. This has to happen before it serves, because the others ask only once.
    pub(crate) fn announce(&self, announcement: Announcement) {
        self.shared.announcement.get_or_init(|| Arc::new(announcement));
    }

    fn announcements(&self) -> MutexGuard<'_, Announcements> {
        self.shared.announcements.lock()
    }
}

/// Keeps the announcements up to date while this is polled. It asks a new member as soon as that is in the layout, so
/// the answer usually arrives before the member takes over its segments.
pub(super) async fn follow(location: &Location) -> ! {
    let (mut layouts, mut calls) = (location.watch(), FuturesUnordered::new());
    let (started, mut tick) = (Instant::now(), location.every(LOOK_AGAIN));
    // An earlier membership of this node has counted the time from another start.
    *location.announcements() = Announcements::default();
    loop {
        tokio::select! {
            Some(()) = calls.next() => continue,
            _ = layouts.changed() => {}
            _ = tick.tick() => {}
        }
        let Some(layout) = location.layout() else { continue };
        let members = location.shared.members.load();
        let gossip = |id| (members.liveness(id), members.seen.get(&id).map(|seen| seen.generation));
        let due = location.announcements().due(&layout, location.me(), started.elapsed(), gossip);
        calls.extend(due.into_iter().map(|inquiry| ask(location, inquiry)));
    }
}

async fn ask(location: &Location, inquiry: Inquiry) {
    let Some(address) = location.address_of(inquiry.member) else { return };
    match location.peers().announcement(inquiry.member, &address, location.name()).await {
        Ok((announcement, names)) => {
            location.announcements().hear(inquiry, announcement);
            location.names().hear(inquiry.member, names, location.name());
        }
        Err(status) => {
            tracing::debug!(%address, %status, "an announcement could not be fetched");
            // A member behind one broken link stays a master, so Sentinel needs its address.
            if location.redis_address_of(inquiry.member).is_none()
                && let Some(relayed) = ask_third_member(location, inquiry.member).await
            {
                location.announcements().hear_relayed(inquiry.member, relayed);
            }
        }
    }
}

/// What a member announces, as far as a random one knows that has answered this node.
async fn ask_third_member(location: &Location, about: NodeId) -> Option<Announcement> {
    let layout = location.layout()?;
    let has_answered =
        |id: &NodeId| location.liveness(*id) == Liveness::Up && location.announcement_of(*id).is_some();
    let others = Vec::from_iter(layout.ids().filter(|id| *id != location.me()).filter(has_answered));
    let chosen = (location.sources().random::<u32>() as usize).checked_rem(others.len())?;
    let address = location.address_of(others[chosen])?;
    let mut client = LocationServiceClient::new(location.channel_for_answers(others[chosen], &address));
    let status = within(RELAY_TIMEOUT, client.status(StatusRequest { local: true })).await.ok()?;
    convert::announcements(status.into_inner()).ok()?.remove(&about)
}
