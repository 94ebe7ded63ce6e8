//! Says whether certificates and users protect the ring.

use std::collections::BTreeSet;
use thrifty_core::ring::tls_mode::TlsMode;
use thrifty_wire::convert;
use thrifty_wire::location::{NodeStatus, StatusResponse};
use thrifty_wire::text::{counted, one_line};

/// `None` if the node has not answered, or an older program was involved.
pub fn tls_mode(node: &NodeStatus) -> Option<TlsMode> {
    convert::tls_mode(node.health.as_ref()?.tls_mode())
}

/// The warning for a ring that is between the first and the last step.
pub fn optional_tls(status: &StatusResponse) -> Option<&'static str> {
    status.nodes.iter().filter_map(tls_mode).any(TlsMode::accepts_both).then_some(
        "this ring is NOT SECURE, because not all nodes require TLS: a client without it may do everything, and users \
         don't count. `storectl tls status` names the next step",
    )
}

/// The hint for certificates that lack the hosts which Sentinel names. A ring may have no clients that ask it.
pub(super) fn uncertified_hosts(status: &StatusResponse) -> Option<String> {
    let healths = status.nodes.iter().filter_map(|node| node.health.as_ref());
    let hosts = BTreeSet::from_iter(healths.flat_map(|health| &health.uncertified_hosts));
    if hosts.is_empty() {
        return None;
    }
    let options = Vec::from_iter(hosts.into_iter().map(|host| format!("--host {}", one_line(host))));
    Some(format!(
        "clients of Redis that use Sentinel can't connect, because it names hosts that the nodes' certificates lack: \
         run `storectl tls init DIR {}` and copy the new files to the nodes, or give each node --advertise-redis with \
         a host that its certificate has",
        options.join(" ")
    ))
}

/// The hint for a ring that has users, and runs without TLS.
pub(super) fn ignored_users(status: &StatusResponse) -> Option<String> {
    let plain = status.nodes.iter().find(|node| tls_mode(node) == Some(TlsMode::Off))?;
    let users = plain.health.as_ref()?.users;
    (users > 0).then(|| {
        format!(
            "this ring has {}, but without TLS users don't count, and every client may do everything: \
             `storectl tls status` says how to turn it on",
            counted(users, "user")
        )
    })
}
