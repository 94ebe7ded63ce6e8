//! Entry: how a new node joins a ring or makes one.
//!
//! The node sends its request to join to one member after another until it is in the layout. If no member answers any
//! more, it looks for the ring again.

mod accident;
mod old_ring;

use super::agent::Event;
use super::discovery::Known;
use super::lan::Lan;
use super::state::NodeState;
use super::{DEFAULT_REPLICAS, Location, LocationError, Stage, discovery};
use crate::core::ring::layout::{Layout, Member, Phase, Standing};
use crate::core::ring::node::{Address, NodeId, RingId, ShortId};
use crate::core::ring::protocol::{LOGS, Protocols};
use crate::core::ring::replacement::Entry;
use crate::core::ring::token::SegmentCount;
use crate::wire::convert::{self, id_bytes};
use crate::wire::location::{JoinRequest, Settings};
use futures_util::{StreamExt, future, stream};
use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// How often a node repeats its request to join. The ring forgets a request after six times that.
const JOIN_AGAIN: Duration = Duration::from_millis(500);

/// A join begins within a second, and a dead member is down within a few. After this time the log gives the likely reason.
const EXPLAIN_AFTER: Duration = Duration::from_secs(15);

/// The most different reasons in the log. Each member words its own.
const MOST_REASONS: usize = 64;

/// The most members that a new node probes at once.
const ASKED_AT_ONCE: usize = 64;

/// Why a new node doesn't ask to join the store of an earlier version.
const NEEDS_UPGRADE: &str = "its data is of an earlier version. Stop all its nodes without a leave, and start them with \
                             this version. Or start this node with theirs";

/// Finds a ring and joins it, or makes a new one. Returns the layout and whether the ring is new; `None` if the node
/// was asked to stop before that.
pub(super) async fn enter_ring(
    location: &Location,
    lan: Option<&Lan>,
    state: &NodeState,
    replaces: Option<ShortId>,
    inbox: &mut mpsc::Receiver<Event>,
) -> Result<Option<(Arc<Layout>, bool)>, LocationError> {
    if let Some(left) = &state.left {
        news!("this node was part of ring {} before: looking for that ring, to join it", left.name);
    }
    let config = &location.shared.config;
    let mut known = state.left.as_deref().or(config.known.as_deref()).map(Known::from);
    let was_told = known.is_some() || !config.peers.is_empty() || config.discover;
    loop {
        let found = tokio::select! {
            found = discovery::seek(location, lan, known.as_ref(), replaces) => found?,
            () = stop_requested(inbox) => return Ok(None),
        };
        let Some(ring) = found else {
            return Ok(match old_ring::listen(location, state, inbox).await? {
                ControlFlow::Continue(()) => Some((make_ring(location), true)),
                ControlFlow::Break(()) => None,
            });
        };
        let joined = tokio::select! {
            joined = join(location, &ring, state, was_told) => joined?,
            () = stop_requested(inbox) => return Ok(None),
        };
        if let Some(layout) = joined {
            return Ok(Some((layout, false)));
        }
        // All members are gone. They may come back, and their ring may have data, so this node makes no other ring.
        known = Some(ring);
        location.shared.search.lock().stage = Stage::Seeking(Vec::new());
    }
}

/// Waits until the node is asked to stop or to leave, while it isn't a member yet.
pub(super) async fn stop_requested(inbox: &mut mpsc::Receiver<Event>) {
    loop {
        match inbox.recv().await {
            Some(Event::Stop | Event::Leave) | None => return,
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

/// Repeats the request to join until this node is in the layout. `None` if no member answers any more. Unless the
/// node `was_told` of this ring, it first checks that the join is no accident.
async fn join(
    location: &Location,
    ring: &Known,
    state: &NodeState,
    was_told: bool,
) -> Result<Option<Arc<Layout>>, LocationError> {
    let (config, me) = (&location.shared.config, location.me());
    let predecessor = state.replaces.or(location.default_predecessor(state.was_removed));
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
    let mut log = JoinLog::new();
    let mut addresses: VecDeque<Address> = ring.members.iter().cloned().collect();
    // The layout of the member that this node asks.
    let (mut silent, mut known) = (0, None::<Layout>);
    while silent < 2 * addresses.len() + 4 {
        let Some(address) = addresses.front().cloned() else { break };
        let entry = known.as_ref().map(|layout| match predecessor {
            Some(predecessor) => location.as_successor(layout, |me| me.entry(predecessor, state.was_removed)),
            None => Entry::Join(None),
        });
        let answer = match (entry, &known) {
            (Some(Entry::Superseded(id)), Some(layout)) => return Err(superseded(location, layout, id)),
            (Some(Entry::Join(predecessor)), _) => {
                let request = JoinRequest {
                    limit: location.vitals().limit.map(convert::limit_to),
                    former_data: location.former_data(),
                    predecessor: predecessor.map(|id| id_bytes(id.0)).unwrap_or_default(),
                    ..join.clone()
                };
                location.peers().join(&address, request).await
            }
            // Requests wait for this node as soon as the ring takes it in. So it asks no member whose layouts are lost.
            _ => location.peers().current_layout(&address).await.map(|layout| (layout, String::new())),
        };
        let (layout, obstacle) = match answer {
            Ok(answer) => answer,
            Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                return Err(LocationError::Refused(status.message().to_owned()));
            }
            Err(status) => {
                tracing::debug!(%address, %status, "a request to join failed");
                silent += 1;
                // That member can't call this node. Others may be able to.
                if let Some((layout, entry)) =
                    known.take().zip(entry).filter(|_| status.code() == tonic::Code::Aborted)
                {
                    silent = 0;
                    log.waits(location, &layout, entry, status.message());
                }
                addresses.rotate_left(1);
                tokio::time::sleep(JOIN_AGAIN).await;
                continue;
            }
        };
        if entry.is_none() {
            if !was_told {
                accident::check(location, &layout, &address).await?;
            }
            location.check_releases_before_join(&layout).await?;
            // A member with an earlier program would take this node in.
            if layout.awaits_upgrade() && !layout.speaks(LOGS) {
                log.waits(location, &layout, Entry::Wait, NEEDS_UPGRADE);
                silent = 0;
                tokio::time::sleep(JOIN_AGAIN).await;
                continue;
            }
        }
        for member in layout.members.iter().filter(|member| member.id != me) {
            if !addresses.contains(&member.address) && member.address != *location.address() {
                addresses.push_back(member.address.clone());
            }
        }
        let silent_members =
            layout.ids().filter(|id| predecessor.is_some() && !location.names().has_answered(*id));
        let ask_names = ask_names(location, &address, silent_members.filter(|id| *id != me).collect());
        match entry {
            None => ask_names.await,
            Some(Entry::Join(_)) if layout.takes_in(me, state.left.as_deref()) => {
                return Ok(Some(Arc::new(layout)));
            }
            Some(Entry::Join(_)) if layout.is_member(me) => {
                // This member lags behind, and may be cut off from the others.
                (silent, known) = (0, None);
                addresses.rotate_left(1);
                tokio::time::sleep(JOIN_AGAIN).await;
                continue;
            }
            Some(entry) => {
                silent = 0;
                log.waits(location, &layout, entry, &obstacle);
                // When the ring takes this node in, requests begin to wait for its answers, until it has the new
                // layout. So it does not only ask again later, but also lets the member say when that happens.
                tokio::select! {
                    Ok(()) = location.peers().counts_as_member(&address, me), if !layout.is_member(me) => {}
                    _ = future::join(tokio::time::sleep(JOIN_AGAIN), ask_names) => {}
                }
            }
        }
        known = Some(layout);
    }
    Ok(None)
}

/// Asks these members for their names. An answer also proves that they are alive.
async fn ask_names(location: &Location, asked: &Address, silent: Vec<NodeId>) {
    if silent.is_empty() {
        return;
    }
    // The ring's own layout has the addresses at which the members have joined.
    let Ok(current) = location.peers().current_layout(asked).await else { return };
    let members = stream::iter(current.members.into_iter().filter(|member| silent.contains(&member.id)));
    let ask = |member: Member| async move {
        if let Ok((_, names)) =
            location.peers().announcement(member.id, &member.address, location.name()).await
        {
            location.names().hear(member.id, names, location.name());
        }
    };
    members.for_each_concurrent(ASKED_AT_ONCE, ask).await;
}

fn superseded(location: &Location, layout: &Layout, successor: NodeId) -> LocationError {
    LocationError::Refused(format!(
        "ring {} has removed this node, and node {successor:.8} now has its name {}. Leave this one stopped, or give it \
         another --name",
        layout.name,
        location.name_or_empty(location.me())
    ))
}

/// Logs why a node is not yet a member.
struct JoinLog {
    has_begun: bool,
    /// The reasons so far, without their figures, which may change with each answer.
    reasons: BTreeSet<String>,
    /// Since when no reason is known.
    unexplained: Instant,
}

impl JoinLog {
    fn new() -> Self {
        JoinLog { has_begun: false, reasons: BTreeSet::new(), unexplained: Instant::now() }
    }

    fn waits(&mut self, location: &Location, layout: &Layout, entry: Entry, obstacle: &str) {
        if !std::mem::replace(&mut self.has_begun, true) {
            news!("found ring {} of {}, asking to join", layout.name, layout.members.len());
        }
        if !obstacle.is_empty() || layout.phase != Phase::Stable && entry != Entry::Wait {
            self.unexplained = Instant::now();
        }
        let is_late = self.unexplained.elapsed() >= EXPLAIN_AFTER;
        let why = match entry {
            Entry::Join(None) if is_late => format!(
                "most members have to call it at {} first. Their logs say if they can't",
                location.address()
            ),
            Entry::Join(Some(id)) if is_late => format!(
                "it replaces node {id:.8}. Most members have to see that one down, and to call this one at {}. Their \
                 logs say if they can't",
                location.address()
            ),
            Entry::Wait if is_late => {
                "the ring is changing, and some members don't answer: see `storectl status`".into()
            }
            _ => obstacle.to_owned(),
        };
        let reason = why.replace(|char: char| char.is_ascii_digit(), "");
        if !reason.is_empty() && self.reasons.len() < MOST_REASONS && self.reasons.insert(reason) {
            tracing::warn!(target: "thrifty::news", "ring {} can't take this node in yet: {why}", layout.name);
        }
    }
}
