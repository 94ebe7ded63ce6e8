//! Entry: how a new node joins a ring or makes one.
//!
//! The node sends its request to join to one member after another until it is in the layout. If no member answers any
//! more, it looks for the ring again.

use super::agent::{Event, Input};
use super::discovery::Known;
use super::lan::Lan;
use super::state::NodeState;
use super::{DEFAULT_REPLICAS, Location, LocationError, Stage, discovery};
use crate::core::ring::layout::{Kind, Layout, Member, Standing};
use crate::core::ring::node::{Address, RingId, ShortId};
use crate::core::ring::protocol::Protocols;
use crate::core::ring::token::SegmentCount;
use crate::wire::convert;
use crate::wire::location::{JoinRequest, Settings};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// How often a node repeats its request to join. The ring forgets a request after six times that.
const JOIN_AGAIN: Duration = Duration::from_millis(500);

/// Finds a ring and joins it, or makes a new one. Returns the layout and whether the ring is new; `None` if the node
/// was asked to stop before that.
pub(super) async fn enter_ring(
    location: &Location,
    lan: Option<&Lan>,
    state: &NodeState,
    replaces: Option<ShortId>,
    inbox: &mut mpsc::Receiver<Input>,
) -> Result<Option<(Arc<Layout>, bool)>, LocationError> {
    if let Some(left) = &state.left {
        news!("this node was part of ring {} before: looking for that ring, to join it", left.name);
    }
    let mut known = state.left.as_deref().or(location.shared.config.known.as_deref()).map(Known::from);
    loop {
        let found = tokio::select! {
            found = discovery::seek(location, lan, known.as_ref(), replaces) => found?,
            () = stop_requested(inbox) => return Ok(None),
        };
        let Some(ring) = found else { return Ok(Some((make_ring(location), true))) };
        let joined = tokio::select! {
            joined = join(location, &ring, state.left.as_deref()) => joined?,
            () = stop_requested(inbox) => return Ok(None),
        };
        if let Some(layout) = joined {
            warn_if_joined_by_accident(location, &layout);
            return Ok(Some((layout, false)));
        }
        // All members are gone. They may come back, and their ring may have data, so this node makes no other ring.
        known = Some(ring);
        location.shared.search.lock().stage = Stage::Seeking(Vec::new());
    }
}

/// A test suite that starts a node in memory expects an empty store, and may delete all keys.
fn warn_if_joined_by_accident(location: &Location, layout: &Layout) {
    let config = &location.shared.config;
    let has_disks = layout.kind == Kind::Store && layout.members.iter().any(|member| member.durable);
    if has_disks && !location.shared.durable && config.peers.is_empty() {
        tracing::warn!(
            target: "thrifty::news",
            "this node in memory joins ring {}, which has its data on disk, so its clients can read and delete that \
             data. For an empty store, as in tests, stop this node and start it with --bootstrap. To join without \
             this warning, give --peer",
            layout.name
        );
    }
}

/// Waits until the node is asked to stop or to leave, while it isn't a member yet.
pub(super) async fn stop_requested(inbox: &mut mpsc::Receiver<Input>) {
    loop {
        match inbox.recv().await {
            Some(Input::Event(Event::Stop | Event::Leave)) | None => return,
            // All other events concern members only.
            Some(_) => {}
        }
    }
}

fn make_ring(location: &Location) -> Arc<Layout> {
    let config = &location.shared.config;
    Arc::new(Layout::first(
        RingId(location.sources().random()),
        config.ring_name.clone(),
        config.kind,
        config.replicas.unwrap_or(DEFAULT_REPLICAS),
        config.segments.unwrap_or(SegmentCount::DEFAULT),
        myself(location),
    ))
}

/// This node's entry in the layout, as it should be.
pub(super) fn myself(location: &Location) -> Member {
    let shared = &location.shared;
    Member {
        id: shared.me,
        address: shared.address.clone(),
        zone: shared.config.zone.clone(),
        weight: shared.config.weight,
        durable: shared.durable,
        protocols: Protocols::OWN,
        standing: Standing::Joining,
    }
}

/// Repeats the request to join until this node is in the layout. `None` if no member answers any more.
async fn join(
    location: &Location,
    ring: &Known,
    left: Option<&Layout>,
) -> Result<Option<Arc<Layout>>, LocationError> {
    let config = &location.shared.config;
    let join = JoinRequest {
        ring_name: config.ring_name.clone(),
        kind: convert::kind_to(config.kind),
        ring_id: ring.id.clone(),
        member: Some(convert::member_to(&myself(location))),
        settings: Some(Settings {
            replicas: config.replicas.map(convert::replicas_to),
            segments: config.segments.map(|count| count.get() as u32),
        }),
        ..JoinRequest::default()
    };
    let (mut said, mut explained) = (false, String::new());
    let mut addresses: VecDeque<Address> = ring.members.iter().cloned().collect();
    let (mut silent, mut reached) = (0, None);
    while silent < 2 * addresses.len() + 4 {
        let Some(address) = addresses.front().cloned() else { break };
        let limit = location.vitals().limit.map(convert::limit_to);
        let request = JoinRequest { limit, former_data: location.former_data(), ..join.clone() };
        let answer = async {
            // Requests wait for this node as soon as the ring takes it in. So it asks no member whose layouts are lost.
            if reached.as_ref() != Some(&address) {
                location.shared.peers.current_layout(&address).await?;
                reached = Some(address.clone());
            }
            location.shared.peers.join(&address, request).await
        };
        match answer.await {
            Ok((layout, _)) if layout.takes_in(location.me(), left) => return Ok(Some(Arc::new(layout))),
            Ok((layout, obstacle)) => {
                silent = 0;
                for member in layout.members.iter().filter(|member| member.id != location.me()) {
                    if !addresses.contains(&member.address) {
                        addresses.push_back(member.address.clone());
                    }
                }
                if layout.is_member(location.me()) {
                    // This member lags behind, and may be cut off from the others.
                    addresses.rotate_left(1);
                    tokio::time::sleep(JOIN_AGAIN).await;
                    continue;
                }
                if !said {
                    said = true;
                    news!("found ring {} of {}, asking to join", layout.name, layout.members.len());
                }
                // The figures in it may change with each answer.
                let reason = obstacle.replace(|char: char| char.is_ascii_digit(), "");
                if !reason.is_empty() && reason != explained {
                    tracing::warn!(target: "thrifty::news", "ring {} can't take this node in yet: {obstacle}", layout.name);
                    explained = reason;
                }
            }
            Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                return Err(LocationError::Refused(status.message().to_owned()));
            }
            Err(status) => {
                tracing::debug!(%address, %status, "a request to join failed");
                silent += 1;
                addresses.rotate_left(1);
                tokio::time::sleep(JOIN_AGAIN).await;
                continue;
            }
        }
        // When the ring takes this node in, requests begin to wait for its answers, until it has the new layout. So it
        // does not only ask again later, but also lets the member say when that happens.
        let again = Instant::now() + JOIN_AGAIN;
        let taken_in = location.shared.peers.counts_as_member(&address, location.me());
        if !matches!(tokio::time::timeout_at(again, taken_in).await, Ok(Ok(()))) {
            tokio::time::sleep_until(again).await;
        }
    }
    Ok(None)
}
