//! Tells the clients of this node, and its log, what its Sentinel has found.

use super::driver::State;
use crate::core::ring::node::{Address, NodeId};
use crate::location::Location;
use bytes::Bytes;
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::broadcast::Subscribers as _;
use thrifty_redis::sentinel::{Event, Master, SwitchCause};
use tokio::sync::watch;

/// The host and the port of a node, as a Sentinel names them.
pub(crate) fn place(address: &Address) -> [String; 2] {
    [address.host().trim_matches(['[', ']']).into(), address.port().to_string()]
}

pub(super) fn announce(event: &Event, state: &mut State, location: &Location, closing: &watch::Sender<()>) {
    match event {
        Event::Down { id, is_down } => announce_down(*id, *is_down, state, location),
        Event::Switch { name, from, to, cause } => {
            log_switch(name, from, to, *cause);
            announce_switch(name, from, to, state);
        }
        Event::Close { reason, is_repeated } => {
            if !is_repeated {
                news!(
                    "this node closes its connections of Redis, because it {reason}; their clients then ask for the \
                     master again"
                );
            }
            closing.send_replace(());
        }
    }
}

fn log_switch(name: &Bytes, from: &Master, to: &Master, cause: SwitchCause) {
    let Master { address: old, .. } = from;
    let Master { address: new, .. } = to;
    let why = match cause {
        SwitchCause::Failed(reason) => format!("{old} {reason}"),
        SwitchCause::Recovered => format!("{new} has had no failure for a minute"),
        SwitchCause::OwnersChanged => "the ring has changed, and the name has other owners".into(),
        SwitchCause::Moved => "the master has a new address".into(),
    };
    news!(
        "the clients of the master {} are sent to {new} instead of {old}, because {why}",
        name.escape_ascii()
    );
}

fn announce_switch(name: &Bytes, from: &Master, to: &Master, state: &mut State) {
    let name = String::from_utf8_lossy(name);
    let old = words(&from.address);
    let new = words(&to.address);
    // node-redis listens only to these.
    let down_or_up = match state.peering.sentinel().is_down(from.id) {
        true => message("+sdown", format!("master {name} {old}")),
        false => message("-sdown", format!("master {name} {new}")),
    };
    state.subscribers.deliver(&down_or_up);
    state.subscribers.deliver(&message("+switch-master", format!("{name} {old} {new}")));
}

/// Each member is a Sentinel of each name.
fn announce_down(id: NodeId, is_down: bool, state: &mut State, location: &Location) {
    if !location.layout().is_some_and(|layout| layout.is_member(id)) {
        return;
    }
    let Some(address) = location.sentinel_address_of(id) else { return };
    let channel = if is_down { "+sdown" } else { "-sdown" };
    for (name, master) in state.peering.sentinel().masters() {
        let name = String::from_utf8_lossy(name);
        let text = format!("sentinel {id} {} @ {name} {}", words(&address), words(&master.address));
        state.subscribers.deliver(&message(channel, text));
    }
}

fn words(address: &Address) -> String {
    place(address).join(" ")
}

fn message(channel: &'static str, text: String) -> Message {
    Message { channel: channel.into(), payload: text.into() }
}
