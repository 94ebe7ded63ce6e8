//! Probes addresses at which nodes may listen, and tells a node that is silent from an address that nothing uses.

use super::location::{ProbeRequest, ProbeResponse};
use super::tls::{self, Tls};
use super::{channel, status};
use std::collections::BTreeSet;
use std::time::Duration;
use thrifty_core::ring::node::Address;
use tokio::time::Instant;

/// How long a program may take to answer a probe before it counts as silent. This is shorter than the timeout of the
/// probe itself, because that one would look like a refused connection.
const SILENT_AFTER: Duration = Duration::from_millis(900);

/// An address where a node may listen that did not answer.
pub struct Silent {
    /// Where it may listen.
    pub address: Address,
    /// The reason, if TLS kept the node from answering.
    pub why: Option<String>,
}

/// Probes these addresses.
pub async fn ask(
    addresses: &[Address],
    tls: Option<&Tls>,
    request: &ProbeRequest,
) -> (Vec<ProbeResponse>, Vec<Silent>) {
    let addresses: BTreeSet<&Address> = addresses.iter().collect();
    let probes = addresses.into_iter().map(|address| async move {
        let (probe, began) = (channel::probe(address, tls, request.clone()), Instant::now());
        let why = match tokio::time::timeout(SILENT_AFTER, probe).await {
            Ok(Ok(answer)) => return Ok(answer),
            Err(_elapsed) => None,
            // The node is overloaded.
            Ok(Err(status)) if status.code() == tonic::Code::ResourceExhausted => None,
            Ok(Err(status)) => match tls::why_failed(&status) {
                Some(why) if tls.is_none() || is_node(address, request).await => Some(why),
                // The TLS handshake succeeded, so this is a node of this ring. It may refuse this node's certificate.
                _ if tls.is_some() && !status::never_sent(&status) => None,
                // After a stall of this process, the timeouts of a connection look like refusals.
                _ if channel::hangs_up(address).await || began.elapsed() >= SILENT_AFTER => None,
                _ => return Err(None),
            },
        };
        Err(Some(Silent { address: address.clone(), why }))
    });
    let (mut answers, mut silent) = (Vec::new(), Vec::new());
    for answer in futures_util::future::join_all(probes).await {
        match answer {
            Ok(answer) => answers.push(answer),
            Err(unclear) => silent.extend(unclear),
        }
    }
    (answers, silent)
}

/// Whether a program that this node can't talk to over TLS is a node which may belong to the same ring.
async fn is_node(address: &Address, request: &ProbeRequest) -> bool {
    match channel::probe(address, None, request.clone()).await {
        Ok(answer) => answer.ring_name == request.ring_name,
        Err(status) => tls::why_failed(&status).is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_counts_as_silent_if_the_seeker_was_stalled_during_its_probe() {
        use tokio::io::AsyncWriteExt;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (node, request) = ([listener.local_addr().unwrap().into()], ProbeRequest::default());
        let stall_and_serve = async {
            let mut open = vec![listener.accept().await.unwrap().0];
            tokio::time::pause();
            tokio::time::advance(2 * SILENT_AFTER).await;
            tokio::time::resume();
            loop {
                let mut next = listener.accept().await.unwrap().0;
                next.write_all(&[0]).await.unwrap();
                open.push(next);
            }
        };
        tokio::select! {
            (_, silent) = ask(&node, None, &request) => assert_eq!(silent.len(), 1),
            () = stall_and_serve => unreachable!(),
        }
    }
}
