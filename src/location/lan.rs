//! Finds nodes by their announcements on the local network: DNS-SD over multicast (RFC 6763, RFC 6762).
//!
//! A node announces itself from the start of its server until it ends, and then withdraws the announcement. It listens
//! to others only while it looks for a ring.
//!
//! **Announcements are hints.** Anyone on the network can send them. An address is used only if its announcement has
//! the right ring and kind, and the node there still has to answer a probe over gRPC.
//!
//! **Memory is limited.** The listener keeps up to `MAX_HEARD` announcements. If there are more, it pauses, probes
//! those that it has, and then starts afresh. The mDNS library also keeps records of other services, so it is replaced
//! by a new instance when it has more than `MAX_RECORDS`.
//!
//! **No second ring.** Each node announces itself before it listens. So of two nodes that look for a ring at the same
//! time, the one that listens later hears the other. But multicast packets get lost. So a seeker makes no ring in these
//! cases:
//!
//! - It has listened for less than `LISTEN`, in which it asks three times.
//! - It could not announce itself.
//! - There are more announced nodes than it can probe in one round.

#[cfg(test)]
mod tests;

use super::{Location, discovery};
use crate::client::{ClientError, members_of_one, program};
use crate::core::ring::layout::Kind;
use crate::core::ring::node::Address;
use crate::wire::convert;
use crate::wire::location::ProbeRequest;
use crate::wire::tls::Tls;
use mdns_sd::{
    DaemonEvent, IfKind, Metrics, Receiver, ServiceDaemon, ServiceEvent, ServiceInfo, TryRecvError,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;

/// The service that nodes announce.
const SERVICE: &str = "_thrifty._tcp.local.";

/// The properties of an announcement: the ring's name, the kind of node, and its address.
const RING: &str = "ring";
const KIND: &str = "kind";
const ADDRESS: &str = "address";

/// The most announcements of the wanted ring that are kept, and the most addresses that are probed in one round. One
/// node that answers is enough. A node also remembers no more than [`ASK`] other seekers.
const MAX_HEARD: usize = 1024;
const ASK: usize = 64;

/// The most DNS records of all services that the mDNS library may keep, and how often that is checked.
const MAX_RECORDS: i64 = 10_000;
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// How long a listener pauses after too many announcements. In that time it probes all that it has kept.
const DEAF: Duration = Duration::from_secs(30);

/// How long a seeker listens before it may conclude that there is no other node. The library sends its questions at
/// once, after one second and after three.
const LISTEN: Duration = Duration::from_millis(3500);

/// The longest time that a tool listens.
const FIND: Duration = Duration::from_secs(2);
/// The shortest time that a tool listens if it was given no ring name, because there may be several rings. It covers
/// two questions, as a node repeats an announcement only after a second.
const FIND_ALL: Duration = Duration::from_millis(1500);
/// The pause between two rounds of probes by a tool.
const FIND_AGAIN: Duration = Duration::from_millis(50);

/// How long a node that ends waits until the withdrawal of its announcement is sent.
const GOODBYE: Duration = Duration::from_millis(500);

fn kind_name(kind: Kind) -> &'static str {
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

/// The address of this machine that others should use, for a node that listens on all interfaces. Fails with the reason
/// if there isn't exactly one.
pub fn own_address() -> Result<Ipv4Addr, String> {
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

/// The mDNS library. It runs in its own thread, on all networks of this machine, and keeps all records that it
/// receives.
struct Daemon {
    daemon: ServiceDaemon,
    /// The last request for its metrics.
    asked: Option<Receiver<Metrics>>,
}

impl Daemon {
    fn start() -> Result<Self, mdns_sd::Error> {
        let daemon = ServiceDaemon::new()?;
        daemon.disable_interface(vec![IfKind::LoopbackV4, IfKind::LoopbackV6])?;
        Ok(Daemon { daemon, asked: None })
    }

    /// Whether it has to be replaced: it had more than [`MAX_RECORDS`] at the last check, or has ended.
    fn is_spent(&mut self) -> bool {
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

    /// Limits the memory of the mDNS library: when it has too many records, it is replaced by a new instance, which
    /// announces this node again. If that fails, the node continues and tries again later.
    pub(super) async fn keep_small(&self) -> Infallible {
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
    fn unheard(&self, listens: Instant) -> Option<&'static str> {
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

/// Collects the announcements of other nodes.
pub(super) struct Listener<'a> {
    /// This node's own announcement, if there is one.
    lan: Option<&'a Lan>,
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

impl<'a> Listener<'a> {
    pub(super) fn new(lan: Option<&'a Lan>, kind: Kind, ring: Option<&str>) -> Result<Self, mdns_sd::Error> {
        let heard = Heard::new(Wanted { kind, ring: ring.map(str::to_owned) });
        Ok(Listener { lan, heard, since: Instant::now(), ear: Some(Ear::open()?) })
    }

    /// The addresses to probe now, and what this node has to wait for before it may conclude that there is no other
    /// node.
    pub(super) fn hear(&mut self) -> Result<(Vec<Address>, Option<&'static str>), mdns_sd::Error> {
        let unheard = self.lan.and_then(|lan| lan.unheard(self.since));
        if self.ear.is_none() && self.since.elapsed() > DEAF {
            self.heard.forget();
            (self.ear, self.since) = (Some(Ear::open()?), Instant::now());
        }
        if let Some(ear) = &mut self.ear {
            ear.listen(self.lan.map_or("", |lan| lan.service.get_fullname()), &mut self.heard);
            self.heard.flooded |= ear.daemon.is_spent();
            if self.heard.flooded {
                (self.ear, self.since) = (None, Instant::now());
            }
        }
        let (addresses, all) = self.heard.next_round();
        let more = "an answer: more nodes are announced on the LAN than can be asked at once (give --peer)";
        Ok((addresses, unheard.or((!all).then_some(more))))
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
    let mut listener = Listener::new(None, kind, ring_name).map_err(failed)?;
    let request = ProbeRequest {
        ring_name: ring_name.unwrap_or_default().to_owned(),
        kind: convert::kind_to(kind),
        ..ProbeRequest::default()
    };
    let start = Instant::now();
    loop {
        tokio::time::sleep(FIND_AGAIN).await;
        let (addresses, _) = listener.hear().map_err(failed)?;
        let (answers, _silent) = discovery::ask(&addresses, tls, &request).await;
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
            "no node is announced on the LAN: start one with `{program} --discover --listen 0.0.0.0:9900 --insecure`, \
             or say where one is with --peer HOST:PORT"
        ),
        Some(first) => format!(
            "{} announced on the LAN, as {first}, but none answers as a member of a ring: try again in a moment, or \
             say where one is with --peer HOST:PORT",
            if heard.len() == 1 { "one node is".to_owned() } else { format!("{} nodes are", heard.len()) }
        ),
    })
}
