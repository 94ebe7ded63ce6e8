//! Listens to the announcements of nodes on the local network: DNS-SD over multicast (RFC 6763, RFC 6762). Tools and
//! nodes find a ring by them.
//!
//! **Announcements are hints.** Anyone on the network can send them. An address is used only if its announcement has
//! the right ring and kind, and the node there still has to answer a probe over gRPC.
//!
//! **Memory is limited.** The listener keeps up to `MAX_HEARD` announcements. If there are more, it pauses, probes
//! those that it has, and then starts afresh. The mDNS library also keeps records of other services, so it is replaced
//! by a new instance when it has more than `MAX_RECORDS`.

#[cfg(test)]
mod tests;

use crate::client::{ClientError, members_of_one, program};
use mdns_sd::{IfKind, Metrics, Receiver, ServiceDaemon, ServiceEvent, TryRecvError};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use thrifty_core::ring::layout::Kind;
use thrifty_core::ring::node::Address;
use thrifty_wire::location::ProbeRequest;
use thrifty_wire::tls::Tls;
use thrifty_wire::{convert, probe};
use tokio::time::Instant;

/// The service that nodes announce.
pub const SERVICE: &str = "_thrifty._tcp.local.";

/// The property of an announcement that has the ring's name.
pub const RING: &str = "ring";
/// The property that has the kind of node.
pub const KIND: &str = "kind";
/// The property that has the node's address.
pub const ADDRESS: &str = "address";

/// The most announcements of the wanted ring that are kept, and the most addresses that are probed in one round. One
/// node that answers is enough. A node also remembers no more than [`ASK`] other seekers.
const MAX_HEARD: usize = 1024;
const ASK: usize = 64;

/// The most DNS records of all services that the mDNS library may keep.
const MAX_RECORDS: i64 = 10_000;

/// How long a listener pauses after too many announcements. In that time it probes all that it has kept.
const DEAF: Duration = Duration::from_secs(30);

/// The longest time that a tool listens.
const FIND: Duration = Duration::from_secs(2);
/// The shortest time that a tool listens if it was given no ring name, because there may be several rings. It covers
/// two questions, as a node repeats an announcement only after a second.
const FIND_ALL: Duration = Duration::from_millis(1500);
/// The pause between two rounds of probes by a tool.
const FIND_AGAIN: Duration = Duration::from_millis(50);

/// The value of [`KIND`].
pub fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Store => "store",
        Kind::Location => "location",
    }
}

/// Which announcements count.
#[derive(Debug)]
struct Wanted {
    kind: Kind,
    /// The ring's name; `None` for any ring.
    ring: Option<String>,
}

/// The announcements that count, by name.
#[derive(Debug)]
struct Heard {
    wanted: Wanted,
    addresses: BTreeMap<String, Address>,
    /// Whether there were more than [`MAX_HEARD`].
    flooded: bool,
    /// The number of rounds of probes so far.
    turn: usize,
}

impl Heard {
    fn new(wanted: Wanted) -> Self {
        Heard { wanted, addresses: BTreeMap::new(), flooded: false, turn: 0 }
    }

    /// Adds an announcement, or replaces the one with the same name.
    fn says<'a>(&mut self, name: &str, value: impl Fn(&str) -> Option<&'a [u8]>) {
        self.addresses.remove(name);
        let Some(address) = self.wanted.address(value) else { return };
        self.flooded |= self.addresses.len() >= MAX_HEARD;
        if self.addresses.len() < MAX_HEARD {
            self.addresses.insert(name.to_owned(), address);
        }
    }

    fn is_gone(&mut self, name: &str) {
        self.addresses.remove(name);
    }

    fn forget(&mut self) {
        self.addresses.clear();
        self.flooded = false;
    }

    /// The addresses to probe in this round, and whether these are all.
    fn next_round(&mut self) -> (Vec<Address>, bool) {
        let all: BTreeSet<&Address> = self.addresses.values().collect();
        let skip = if all.len() > ASK { self.turn * ASK % all.len() } else { 0 };
        self.turn += 1;
        let addresses = all.iter().cycle().skip(skip).take(ASK.min(all.len()));
        (addresses.map(|address| (*address).clone()).collect(), all.len() <= ASK && !self.flooded)
    }
}

impl Wanted {
    /// The address in an announcement; `None` if the announcement doesn't count.
    fn address<'a>(&self, value: impl Fn(&str) -> Option<&'a [u8]>) -> Option<Address> {
        let ring = value(RING)?;
        let of_ring = self.ring.as_ref().is_none_or(|wanted| wanted.as_bytes() == ring);
        let of_kind = value(KIND)? == kind_name(self.kind).as_bytes();
        let address: Address = str::from_utf8(value(ADDRESS)?).ok()?.parse().ok()?;
        (of_ring && of_kind && is_elsewhere(&address)).then_some(address)
    }
}

/// Whether an announced address can belong to another machine. A loopback address would lead back to this one.
fn is_elsewhere(address: &Address) -> bool {
    let numbers: Option<SocketAddr> = address.as_str().parse().ok();
    let ip = numbers.map(|address| address.ip().to_canonical());
    address.port() != 0 && ip.is_none_or(|ip| !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast())
}

/// The mDNS library. It runs in its own thread, on all networks of this machine, and keeps all records that it
/// receives.
pub struct Daemon {
    /// The handle of the library.
    pub daemon: ServiceDaemon,
    /// The last request for its metrics.
    asked: Option<Receiver<Metrics>>,
}

impl Daemon {
    /// Starts its thread.
    pub fn start() -> Result<Self, mdns_sd::Error> {
        let daemon = ServiceDaemon::new()?;
        daemon.disable_interface(vec![IfKind::LoopbackV4, IfKind::LoopbackV6])?;
        Ok(Daemon { daemon, asked: None })
    }

    /// Whether it has to be replaced: it had more than `MAX_RECORDS` at the last check, or has ended.
    pub fn is_spent(&mut self) -> bool {
        let told = match self.asked.as_ref().map(Receiver::try_recv) {
            None => Metrics::new(),
            Some(Ok(told)) => told,
            Some(Err(TryRecvError::Empty)) => return false,
            Some(Err(TryRecvError::Disconnected)) => return true,
        };
        self.asked = match self.daemon.get_metrics() {
            Err(mdns_sd::Error::DaemonShutdown) => return true,
            asked => asked.ok(),
        };
        let kept = told.iter().filter(|(what, _)| what.starts_with("cached-"));
        kept.map(|(_, count)| *count).sum::<i64>() > MAX_RECORDS
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ended_already = self.daemon.shutdown();
    }
}

/// Collects the announcements of other nodes.
pub struct Listener {
    /// The name of this node's own announcement; empty for a tool.
    own: String,
    heard: Heard,
    /// When it began to listen, or to pause.
    since: Instant,
    /// `None` while it pauses after too many announcements.
    ear: Option<Ear>,
}

/// One search by the mDNS library. Dropping it frees all records that it has received.
struct Ear {
    daemon: Daemon,
    events: Receiver<ServiceEvent>,
}

impl Ear {
    fn open() -> Result<Self, mdns_sd::Error> {
        let daemon = Daemon::start()?;
        let events = daemon.daemon.browse(SERVICE)?;
        Ok(Ear { daemon, events })
    }

    /// Takes in the new announcements, except the one named `own`. It reads only as many as are in the queue at the
    /// start, because someone may send faster than this reads.
    fn listen(&self, own: &str, heard: &mut Heard) {
        for _ in 0..=self.events.len() {
            match self.events.try_recv() {
                Ok(ServiceEvent::ServiceResolved(service)) if service.fullname != own => {
                    let says = &service.txt_properties;
                    heard.says(&service.fullname, |key| says.get(key)?.val());
                }
                Ok(ServiceEvent::ServiceRemoved(_, name)) => heard.is_gone(&name),
                Ok(_) => {}
                Err(TryRecvError::Empty) => return,
                // More came than the queue holds.
                Err(TryRecvError::Disconnected) => return heard.flooded = true,
            }
        }
    }
}

impl Listener {
    /// Begins to listen for nodes of this kind and ring, or of any ring. Ignores the announcement named `own`.
    pub fn new(own: &str, kind: Kind, ring: Option<&str>) -> Result<Self, mdns_sd::Error> {
        let heard = Heard::new(Wanted { kind, ring: ring.map(str::to_owned) });
        Ok(Listener { own: own.to_owned(), heard, since: Instant::now(), ear: Some(Ear::open()?) })
    }

    /// When it began to listen, or to pause.
    pub fn since(&self) -> Instant {
        self.since
    }

    /// The addresses to probe now, and whether these are all that are announced.
    pub fn hear(&mut self) -> Result<(Vec<Address>, bool), mdns_sd::Error> {
        if self.ear.is_none() && self.since.elapsed() > DEAF {
            self.heard.forget();
            (self.ear, self.since) = (Some(Ear::open()?), Instant::now());
        }
        if let Some(ear) = &mut self.ear {
            ear.listen(&self.own, &mut self.heard);
            self.heard.flooded |= ear.daemon.is_spent();
            if self.heard.flooded {
                (self.ear, self.since) = (None, Instant::now());
            }
        }
        Ok(self.heard.next_round())
    }
}

/// Finds the nodes of a ring that are announced on the local network, in about two seconds. Without a ring name, it
/// fails if there are several rings.
pub async fn find(
    kind: Kind,
    ring_name: Option<&str>,
    tls: Option<&Tls>,
) -> Result<Vec<Address>, ClientError> {
    let failed = |error| {
        ClientError::NoNode(format!(
            "can't listen on the LAN ({error}): say where a node is with --peer HOST:PORT"
        ))
    };
    let mut listener = Listener::new("", kind, ring_name).map_err(failed)?;
    let request = ProbeRequest {
        ring_name: ring_name.unwrap_or_default().to_owned(),
        kind: convert::kind_to(kind),
        ..ProbeRequest::default()
    };
    let start = Instant::now();
    loop {
        tokio::time::sleep(FIND_AGAIN).await;
        let (addresses, _) = listener.hear().map_err(failed)?;
        let (answers, _silent) = probe::ask(&addresses, tls, &request).await;
        let members = members_of_one(&answers, kind, ring_name, "the LAN")?;
        if !members.is_empty() && (ring_name.is_some() || start.elapsed() >= FIND_ALL) {
            return Ok(members);
        }
        if start.elapsed() >= FIND {
            return Err(nobody(kind, &addresses));
        }
    }
}

fn nobody(kind: Kind, heard: &[Address]) -> ClientError {
    let program = program(kind);
    ClientError::NoNode(match heard.first() {
        None => format!(
            "no node is announced on the LAN: start one with `{program} --discover --expect 1 --listen 0.0.0.0:9900 --insecure`, \
             or say where one is with --peer HOST:PORT"
        ),
        Some(first) => format!(
            "{} announced on the LAN, as {first}, but none answers as a member of a ring: try again in a moment, or \
             say where one is with --peer HOST:PORT",
            if heard.len() == 1 { "one node is".to_owned() } else { format!("{} nodes are", heard.len()) }
        ),
    })
}
