//! Finds a ring on this machine.

use super::calls::is_denied;
use super::routes::fetch_view;
use super::{ClientError, members_of_one, program};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::time::Duration;
use thrifty_core::ring::layout::Kind;
use thrifty_core::ring::node::Address;
use thrifty_wire::channel::{self, LOOPBACK_PORTS};
use thrifty_wire::convert;
use thrifty_wire::location::{ProbeRequest, ProbeResponse, Stage};
use thrifty_wire::status::is_other_ring;
use thrifty_wire::tls::{self, Tls};
use tonic::Status;

/// After this time without a new answer, the scan checks which open ports still matter. An answer takes a millisecond
/// on loopback, or a hundred on a busy machine.
const SILENCE: Duration = Duration::from_millis(100);

/// Finds the nodes of a ring on this machine. Without a name, there must be only one ring.
///
/// Returns the addresses at which they have answered. Those that they advertise may not work here, or not any more.
#[doc(hidden)]
pub async fn find_on_loopback(
    kind: Kind,
    ring_name: Option<&str>,
    tls: Option<&Tls>,
) -> Result<Vec<Address>, ClientError> {
    let (found, trouble) = scan(kind, ring_name.unwrap_or_default(), tls).await;
    let addresses = members_of_one(&found, kind, ring_name, "this machine")?;
    let mut of_kind = found.iter().filter(|node| node.kind == convert::kind_to(kind));
    if let Some(node) = of_kind.next().filter(|_| addresses.is_empty()) {
        return Err(ClientError::NoNode(match (node.stage(), ring_name) {
            (Stage::Member, Some(name)) => format!("this machine has no node of a ring named {name}"),
            _ => format!("the node at {} is not yet part of a ring: try again in a moment", node.address),
        }));
    }
    if let Some(trouble) = trouble.filter(|_| addresses.is_empty()) {
        return Err(ClientError::NoNode(trouble));
    }
    if addresses.is_empty() {
        let program = program(kind);
        return Err(ClientError::NoNode(format!(
            "no node found on 127.0.0.1, ports {} to {}: start one with `{program}`, or name one with --peer HOST:PORT",
            LOOPBACK_PORTS.start(),
            LOOPBACK_PORTS.end()
        )));
    }
    Ok(addresses)
}

/// Asks every port of the loopback range for its node.
///
/// A port that is open and doesn't answer may belong to a node of another ring, so the scan waits for it. It doesn't
/// wait for a port of a member of a ring that it has found already.
///
/// If TLS kept a node from answering, the text says why.
async fn scan(kind: Kind, ring_name: &str, tls: Option<&Tls>) -> (Vec<ProbeResponse>, Option<String>) {
    let address = |port| Address::from(std::net::SocketAddr::from(([127, 0, 0, 1], port)));
    let mut silent: BTreeSet<Address> = LOOPBACK_PORTS.map(address).collect();
    let probe = |address: Address| async move {
        let (ring_name, kind) = (ring_name.to_owned(), convert::kind_to(kind));
        let request = ProbeRequest { ring_name, kind, ..ProbeRequest::default() };
        let answer = channel::probe(&address, tls, request).await;
        (address, answer)
    };
    let mut probes: FuturesUnordered<_> = silent.iter().cloned().map(probe).collect();
    let (mut found, mut trouble, mut asked) = (Vec::<ProbeResponse>::new(), None, 0);
    while !silent.is_empty() {
        match tokio::time::timeout(SILENCE, probes.next()).await {
            Ok(Some((address, answer))) => {
                silent.remove(&address);
                match answer {
                    Ok(answer) => found.push(ProbeResponse { address: address.to_string(), ..answer }),
                    Err(status) => trouble = trouble.or_else(|| unusable(&address, &status)),
                }
            }
            Ok(None) => break,
            Err(_elapsed) => {
                for member in found[asked..].iter().filter(|found| found.stage() == Stage::Member) {
                    for address in members(member, tls).await {
                        silent.remove(&address);
                    }
                }
                asked = found.len();
            }
        }
    }
    (found, trouble)
}

/// Says why this program can't use a node, if the reason is TLS, a missing right or another ring.
pub(super) fn unusable(address: &Address, status: &Status) -> Option<String> {
    let is_refused = is_denied(status) || is_other_ring(status);
    let why = tls::why_failed(status).or_else(|| is_refused.then(|| status.message().to_owned()))?;
    Some(format!("the node at {address} can't be used: {why}"))
}

/// The addresses of the members of a node's ring.
async fn members(node: &ProbeResponse, tls: Option<&Tls>) -> Vec<Address> {
    let Ok(address) = node.address.parse() else { return Vec::new() };
    let view = fetch_view(&channel::lazy(&address, tls), 0).await;
    let layout = view.ok().and_then(|view| view.layout);
    layout.into_iter().flat_map(|layout| layout.members).map(|member| member.address).collect()
}
