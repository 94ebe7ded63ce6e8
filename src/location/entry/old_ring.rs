//! Listens for the old ring of a machine that has lost its disk, before a new node makes a ring alone. The core's
//! [`second_ring`](crate::core::ring::second_ring) has the reasons.

use crate::core::ring::node::Address;
use crate::location::agent::second_ring::{ring_at, some_members};
use crate::location::agent::{Event, Stranger};
use crate::location::state::NodeState;
use crate::location::state::founder::GaveWay;
use crate::location::{Location, LocationError, Stage};
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// How long the node listens. Each member calls one that is down every second, and the first call may find a dead
/// connection.
const LISTEN_FOR: Duration = Duration::from_secs(3);

/// Returns when the node may make a ring, or breaks if it is asked to stop. Fails if a ring has a member at its address.
pub(super) async fn listen(
    location: &Location,
    state: &NodeState,
    inbox: &mut mpsc::Receiver<Event>,
) -> Result<ControlFlow<()>, LocationError> {
    if !has_to_listen(location) {
        return Ok(ControlFlow::Continue(()));
    }
    // That ring may have stopped calling since an earlier start.
    let vault = state.vault();
    let earlier = location.at_disk(move || Ok(GaveWay::load(&*vault))).await?;
    if let Some(earlier) = earlier.filter(|earlier| earlier.at == *location.address()) {
        return Err(refusal(location, &earlier));
    }
    // Other new nodes wait for the ring of this one.
    location.shared.search.lock().stage = Stage::Member;
    news!("listening for {LISTEN_FOR:?} before making a ring, in case one has a member at this address");
    let mut end = Instant::now() + LISTEN_FOR;
    let mut has_warned = false;
    loop {
        let caller = match tokio::time::timeout_at(end, inbox.recv()).await {
            Err(_elapsed) => return Ok(ControlFlow::Continue(())),
            Ok(Some(Event::Stop | Event::Leave) | None) => return Ok(ControlFlow::Break(())),
            Ok(Some(Event::Stranger(Stranger::Calls(caller)))) => caller,
            Ok(Some(_)) => continue,
        };
        let Some(ring) = ring_at(location, &caller, true).await else {
            if !std::mem::replace(&mut has_warned, true) {
                news!(
                    "waiting for the node at {caller}, which takes this one for a member and doesn't answer"
                );
            }
            end = Instant::now() + LISTEN_FOR;
            continue;
        };
        let config = &location.shared.config;
        if let Some(member) =
            ring.member_at(location.me(), location.address(), &config.ring_name, config.kind)
        {
            let gave_way = GaveWay { member, ring: ring.layout, at: location.address().clone() };
            let refusal = refusal(location, &gave_way);
            let vault = state.vault();
            location.at_disk(move || gave_way.save(&*vault)).await?;
            return Err(refusal);
        }
        // A ring of another name may keep calling.
        if Instant::now() >= end {
            return Ok(ControlFlow::Continue(()));
        }
    }
}

fn has_to_listen(location: &Location) -> bool {
    let config = &location.shared.config;
    if config.allow_second_ring || is_loopback(location.address()) {
        return false;
    }
    match config.bootstrap {
        true => config.listen_despite_bootstrap,
        // Otherwise the whole ring is new.
        false => config.expect < 2,
    }
}

fn is_loopback(address: &Address) -> bool {
    address.host() == "localhost"
        || address.as_str().parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

fn refusal(location: &Location, GaveWay { member, ring, .. }: &GaveWay) -> LocationError {
    let others = some_members(ring, *member);
    let advice = match location.shared.durable {
        true => format!("start it again and add --replace={member:.8}"),
        false => format!("start it with --peer {others} and without --bootstrap"),
    };
    LocationError::Refused(format!(
        "this node makes no ring, because it is new and has the address of member {member:.8} of ring {}, which has \
         nodes at {others}. To take that member's place, {advice}. To make a second ring anyway, add \
         --allow-second-ring",
        ring.name
    ))
}
