//! What `storectl doctor` wants to know of this node.

use crate::core::ring::announcement::RedisAddresses;
use crate::core::ring::protocol::Protocols;
use crate::core::ring::token::Token;
use crate::location::{Holdings, Layout, Location, SegmentHost};
use crate::storage::{memory_limit, open_files};
use crate::wire::convert;
use crate::wire::location as pb;
use std::sync::OnceLock;

/// A number that is the same for all processes on this machine, also in containers; 0 if it is unknown.
fn machine() -> u64 {
    static MACHINE: OnceLock<u64> = OnceLock::new();
    *MACHINE.get_or_init(|| {
        // It changes with each start of the machine, which is enough to compare running nodes.
        let boot = std::fs::read("/proc/sys/kernel/random/boot_id");
        boot.map_or(0, |boot| Token::of(&boot).0 as u64)
    })
}

/// The hosts at which Sentinel sends clients to this node, and for which its certificate is not valid. They matter only
/// if the ring has such clients, or the node has options for them.
fn uncertified_hosts(location: &Location, host: Option<&dyn SegmentHost>) -> Vec<String> {
    let Some((certificate, host)) = location.certificate().zip(host) else { return Vec::new() };
    let own = location.announcement_of(location.me()).unwrap_or_default();
    if !host.is_sentinel_in_use() && *own.redis() == RedisAddresses::default() {
        return Vec::new();
    }
    let addresses = [location.redis_address_of(location.me()), location.sentinel_address_of(location.me())];
    let hosts = addresses.iter().flatten().map(|address| address.host().trim_matches(['[', ']']));
    let mut missing = Vec::from_iter(hosts.filter(|host| !certificate.is_valid_for(host)).map(String::from));
    missing.dedup();
    missing
}

pub(super) fn health(
    location: &Location,
    layout: &Layout,
    holdings: &Holdings,
    host: Option<&dyn SegmentHost>,
) -> pb::Health {
    pb::Health {
        version: env!("CARGO_PKG_VERSION").into(),
        newest_protocol: Protocols::OWN.newest,
        machine: machine(),
        most_files: open_files::limit().unwrap_or(0),
        sync_p99_us: holdings.sync_p99.map(|p99| p99.as_micros() as u64),
        free_bytes: holdings.free_bytes,
        certificate_expires_ms: location.certificate().map(|tls| tls.expires_at().as_millis() as u64),
        uncertified_hosts: uncertified_hosts(location, host),
        backed_up_at_ms: host.and_then(SegmentHost::backed_up_at_ms),
        tls_mode: convert::tls_mode_to(location.tls_mode()),
        clients: location.clients().list(),
        users: layout.users.all.len() as u32,
        memory_limit_bytes: memory_limit::limit(),
        going: location.is_going(),
        former_data: location.advice_on_former_data(layout),
        delayed_joins: location.delayed_joins(layout),
        unsupported: Vec::from_iter(host.into_iter().flat_map(SegmentHost::unsupported_commands).map(|it| {
            let client = it.client.map(|client| client.to_string()).unwrap_or_default();
            pb::UnsupportedCommand { name: it.name, count: it.count, client }
        })),
        damaged_collections: host.map(SegmentHost::damaged_collections).unwrap_or_default(),
        replica_sets: host.and_then(SegmentHost::signals).map(|signals| pb::ReplicaSets {
            led_sets: signals.led_sets as u32,
            led_segments: signals.led_segments as u32,
            incomplete_segments: signals.incomplete_segments as u32,
        }),
        sweeps: host
            .and_then(SegmentHost::sweeps)
            .map(|backlog| pb::Sweeps { backlog: backlog.trees, failing: backlog.failing }),
        disk: host.and_then(SegmentHost::disk).map(|disk| pb::Disk {
            lost_segments: disk.lost_segments,
            damaged_values: disk.damaged_values,
            scrubbed_at_ms: disk.scrubbed_at_ms,
            scrub_found: disk.scrub_found,
            scrubbed_segments: disk.scrubbed_segments,
            scrub_every_ms: location.scrub_every().as_millis() as u64,
        }),
    }
}
