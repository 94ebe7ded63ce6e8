//! Logs when the machine loses the address that its node advertises, as a laptop does in another network.
//!
//! An address that the machine never had is no reason to warn: it may be that of a router or of a container's host.

use super::options::Parsed;
use crate::core::ring::node::Address;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

/// How often the server reads the addresses of the machine. The log should have the cause when an operator looks for it.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Whether the machine has the address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Presence {
    NeverSeen,
    There,
    Lost,
}

impl Presence {
    fn next(self, is_there: bool) -> Self {
        match self {
            _ if is_there => Presence::There,
            Presence::NeverSeen => Presence::NeverSeen,
            Presence::There | Presence::Lost => Presence::Lost,
        }
    }
}

/// Logs each time that the machine loses this address, or gets it back.
pub(super) async fn follow(address: Address, options: &Parsed) -> Infallible {
    let ip = address.as_str().parse().ok().map(|it: SocketAddr| it.ip());
    let Some(ip) = ip.filter(|ip| !ip.is_loopback()) else { return std::future::pending().await };
    let mut presence = Presence::NeverSeen;
    loop {
        if let Ok(Ok(all)) = tokio::task::spawn_blocking(if_addrs::get_if_addrs).await {
            let next = presence.next(all.iter().any(|own| own.ip() == ip));
            match (std::mem::replace(&mut presence, next), next) {
                (Presence::There, Presence::Lost) => tracing::warn!(
                    target: "thrifty::news",
                    "this machine no longer has the address {ip}, so nobody reaches this node at {address}: give the \
                     machine that address again, or {}",
                    restart(options)
                ),
                (Presence::Lost, Presence::There) => news!("this machine has the address {ip} again"),
                _ => {}
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// How a node with these options gets a new address.
fn restart(options: &Parsed) -> String {
    let how = match (&options.advertise, options.host) {
        (Some(_), _) => " with the new one in --advertise",
        (None, None) => " with the new one in --listen",
        (None, Some(_)) => "",
    };
    let loss = if options.memory { "; with --memory, that loses what it holds" } else { "" };
    format!("restart the node{how}{loss}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_that_was_there_can_be_lost() {
        let after = |looks: &[bool]| looks.iter().copied().fold(Presence::NeverSeen, Presence::next);
        assert_eq!(after(&[false, false]), Presence::NeverSeen);
        assert_eq!(after(&[false, true, false, false]), Presence::Lost);
        assert_eq!(after(&[true, false, true]), Presence::There);
    }
}
