//! Announces this node on the local network, so that tools and other nodes can find it.
//!
//! A node announces itself from the start of its server until it ends, and then withdraws the announcement. It listens
//! to others only while it looks for a ring.
//!
//! **No second ring.** Each node announces itself before it listens. So of two nodes that look for a ring at the same
//! time, the one that listens later hears the other. But multicast packets get lost. So a seeker makes no ring in these
//! cases:
//!
//! - It has listened for less than `LISTEN`, in which it asks three times.
//! - It could not announce itself.
//! - There are more announced nodes than it can probe in one round.

use super::Location;
use mdns_sd::{DaemonEvent, IfKind, Receiver, ServiceInfo};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::OnceLock;
use std::time::Duration;
use thrifty_client::lan::{ADDRESS, Daemon, KIND, RING, SERVICE, kind_name};
use tokio::time::Instant;

/// How often a node checks how many records the mDNS library keeps.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// How long a seeker listens before it may conclude that there is no other node. The library sends its questions at
/// once, after one second and after three.
const LISTEN: Duration = Duration::from_millis(3500);

/// How long a node that ends waits until the withdrawal of its announcement is sent.
const GOODBYE: Duration = Duration::from_millis(500);

/// The address of this machine that others should use, for a node that listens on all interfaces. Fails with the reason
/// if there isn't exactly one.
pub(crate) fn own_address() -> Result<Ipv4Addr, String> {
    let interfaces = if_addrs::get_if_addrs().map_err(|error| format!("can't be read: {error}"))?;
    let up = interfaces.iter().filter(|interface| interface.is_oper_up() && !interface.is_loopback());
    let found = up.filter_map(|interface| match interface.ip() {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    });
    the_only(&found.collect())
}

fn the_only(found: &BTreeSet<Ipv4Addr>) -> Result<Ipv4Addr, String> {
    let mut all = found.iter();
    match (all.next(), all.next()) {
        (Some(ip), None) => Ok(*ip),
        (None, _) => Err("are all of loopback".into()),
        _ => {
            let all: Vec<String> = found.iter().take(8).map(Ipv4Addr::to_string).collect();
            Err(format!("are several ({})", all.join(", ")))
        }
    }
}

/// The announcement of this node. Dropping it withdraws the announcement.
pub(super) struct Lan {
    service: ServiceInfo,
    announcer: Mutex<Daemon>,
    events: Receiver<DaemonEvent>,
    since: OnceLock<Instant>,
}

impl Lan {
    /// Announces a node. Its server must already run.
    pub(super) fn announce(location: &Location) -> Result<Self, mdns_sd::Error> {
        let (config, address) = (&location.shared.config, location.address());
        let id = location.me().to_string();
        let says =
            [(RING, config.ring_name.as_str()), (KIND, kind_name(config.kind)), (ADDRESS, address.as_str())];
        let host = format!("thrifty-{id}.local.");
        let mut service =
            ServiceInfo::new(SERVICE, &id, &host, "", address.port(), &says[..])?.enable_addr_auto();
        // The names contain the node's id, so they are unique.
        service.set_requires_probe(false);
        if let Ok(listens) = address.as_str().parse::<SocketAddr>()
            && if_addrs::get_if_addrs().is_ok_and(|all| all.iter().any(|own| own.ip() == listens.ip()))
        {
            service.set_interfaces(vec![IfKind::Addr(listens.ip())]);
        }
        let announcer = Daemon::start()?;
        let events = announcer.daemon.monitor()?;
        announcer.daemon.register(service.clone())?;
        Ok(Lan { service, announcer: announcer.into(), events, since: OnceLock::new() })
    }

    /// The name of the announcement.
    pub(super) fn name(&self) -> &str {
        self.service.get_fullname()
    }

    /// Limits the memory of the mDNS library: when it has too many records, it is replaced by a new instance, which
    /// announces this node again. If that fails, the node continues and tries again later.
    pub(super) async fn keep_small(&self) -> ! {
        loop {
            tokio::time::sleep(LOOK_AGAIN).await;
            let mut announcer = self.announcer.lock();
            if announcer.is_spent() {
                match self.another() {
                    Ok(another) => *announcer = another,
                    Err(error) => tracing::warn!(%error, "this node is not announced on the LAN for now"),
                }
            }
        }
    }

    fn another(&self) -> Result<Daemon, mdns_sd::Error> {
        let another = Daemon::start()?;
        another.daemon.register(self.service.clone())?;
        Ok(another)
    }

    /// When this node was first announced. A network that appears later also counts, because the library then announces
    /// the node there.
    fn since(&self) -> Option<Instant> {
        let told = |event| matches!(event, DaemonEvent::Announce(..) | DaemonEvent::IpAdd(_));
        if self.since.get().is_none() && self.events.try_iter().any(told) {
            return Some(*self.since.get_or_init(Instant::now));
        }
        self.since.get().copied()
    }

    /// What this node has to wait for before it may conclude that there is no other node; `None` if it has waited long
    /// enough. `listens` is when it began to listen.
    pub(super) fn unheard(&self, listens: Instant) -> Option<&'static str> {
        match self.since() {
            None => Some(
                "a network that takes this node's announcement (multicast on UDP port 5353; or leave --discover out)",
            ),
            Some(since) if since.max(listens).elapsed() < LISTEN => Some("announcements on the LAN"),
            Some(_) => None,
        }
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        let announcer = self.announcer.get_mut();
        if let Ok(ended) = announcer.daemon.shutdown() {
            let _too_late_or_gone = ended.recv_timeout(GOODBYE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_address_fails_on_a_machine_with_several_addresses() {
        let all = |all: &[u8]| the_only(&all.iter().map(|last| Ipv4Addr::new(10, 0, 0, *last)).collect());
        assert_eq!(all(&[5]), Ok(Ipv4Addr::new(10, 0, 0, 5)));
        assert!(all(&[5, 6]).unwrap_err().contains("10.0.0.5, 10.0.0.6"));
        assert!(all(&[]).is_err());
    }
}
