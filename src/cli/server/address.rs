//! Checks that other machines can reach the address that a node advertises.
//!
//! It also logs when the machine loses that address, as a laptop does in another network. An address that the machine
//! never had is no reason to warn: it may be that of a router or of a container's host.

use super::options::Parsed;
use crate::core::ring::node::Address;
use crate::wire::channel;
use futures_util::future::join_all;
use std::net::{IpAddr, SocketAddr};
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

/// The options give a new node an address at which its peers can never call it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unreachable(String);

/// Fails for a new node that advertises 0.0.0.0 to other machines. On one machine that works.
pub(super) async fn check_new_node(options: &Parsed) -> Result<(), Unreachable> {
    let Some(address) = options.advertise.as_ref().filter(|it| is_unspecified(it)) else { return Ok(()) };
    match peer_elsewhere(&resolved(&options.peers).await).await {
        Some(_) => Err(Unreachable(unspecified(address, options))),
        None => Ok(()),
    }
}

fn ip_of(address: &Address) -> Option<IpAddr> {
    address.as_str().parse().ok().map(|it: SocketAddr| it.ip())
}

fn is_unspecified(address: &Address) -> bool {
    ip_of(address).is_some_and(|ip| ip.is_unspecified())
}

/// Whether it says by itself that it means loopback.
fn is_loopback(address: &Address) -> bool {
    address.host() == "localhost" || ip_of(address).is_some_and(|ip| ip.is_loopback())
}

fn unspecified(address: &Address, options: &Parsed) -> String {
    format!(
        "{} is {address}, at which each machine calls itself: give the address at which other machines reach this one, \
         or leave the option out",
        options.name_of("advertise")
    )
}

/// The peers whose names resolve, with their addresses.
async fn resolved(peers: &[Address]) -> Vec<(&Address, Vec<IpAddr>)> {
    let found = join_all(peers.iter().map(channel::resolve)).await;
    let ips = found.into_iter().map(|all| Vec::from_iter(all.unwrap_or_default().iter().filter_map(ip_of)));
    peers.iter().zip(ips).filter(|(_, ips)| !ips.is_empty()).collect()
}

/// A peer that is on another machine.
async fn peer_elsewhere<'a>(peers: &[(&'a Address, Vec<IpAddr>)]) -> Option<&'a Address> {
    let own = tokio::task::spawn_blocking(if_addrs::get_if_addrs).await.ok()?.ok()?;
    let is_here =
        |ip: &IpAddr| ip.is_loopback() || ip.is_unspecified() || own.iter().any(|it| it.ip() == *ip);
    peers.iter().find(|(_, ips)| !ips.iter().all(is_here)).map(|(peer, _)| *peer)
}

/// Why no ring can form with these addresses, if they show that.
async fn mistake(address: &Address, bound: SocketAddr, options: &Parsed) -> Option<String> {
    if is_unspecified(address) && !bound.ip().is_loopback() {
        return Some(unspecified(address, options));
    }
    let peers = resolved(&options.peers).await;
    let elsewhere = peer_elsewhere(&peers).await?;
    if is_loopback(address) || is_unspecified(address) {
        let (option, advice) = match options.advertise {
            Some(_) => ("advertise", ""),
            None => ("listen", ". If it has a name, /etc/hosts may give that name the loopback address"),
        };
        return Some(format!(
            "this node's address {address} is loopback, so {elsewhere} on another machine can't call it: give {} an IP \
             address that others reach{advice}",
            options.name_of(option)
        ));
    }
    let misses_this_node = |(peer, ips): &&(&Address, Vec<IpAddr>)| {
        let is_served = bound.ip().is_unspecified() || ips.contains(&bound.ip());
        peer.port() == bound.port() && !is_loopback(peer) && ips.iter().all(IpAddr::is_loopback) && !is_served
    };
    peers.iter().find(misses_this_node).map(|(peer, _)| {
        format!(
            "{} has {peer}, which means loopback here, but this node listens on {bound}: correct /etc/hosts, or give \
             IP addresses",
            options.name_of("peer")
        )
    })
}

/// Logs why others can't reach this address, and then each time that the machine loses it or gets it back.
pub(super) async fn follow(address: Address, bound: SocketAddr, options: &Parsed) -> ! {
    if let Some(mistake) = mistake(&address, bound, options).await {
        tracing::warn!(target: "thrifty::news", "{mistake}");
    }
    let Some(ip) = ip_of(&address).filter(|ip| !ip.is_loopback()) else {
        std::future::pending::<!>().await;
    };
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
