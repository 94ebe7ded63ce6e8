//! What two nodes say when a link opens. It keeps out nodes that are older than 0.7.0.
//!
//! Such a node might carry out a repeated write twice. A pipe sends no question before it has the other end's headers,
//! so all requests for that node count as unsent.

use crate::core::ring::node::{NodeId, RingId};
use crate::core::ring::protocol::OLDEST_RELEASE;
use crate::store::error::StoreError;
use crate::wire::convert::id_bytes;
use crate::wire::pipe::TAKES_WINDOWS;
use crate::wire::store::LinkHello;
use tonic::metadata::MetadataMap;

/// The header that 0.7.0 was the first to send.
const TAKES_REDIS: &str = "thrifty-redis";

/// A node accepts a link with these headers. If one is missing, a node of 0.7.0 uses an encoding that this version
/// can't read.
const HEADERS: [&str; 5] =
    ["thrifty-batches", "thrifty-flat", TAKES_WINDOWS, "thrifty-allowances", TAKES_REDIS];

/// The first message of a link. A node of 0.7.0 needs both flags.
pub(super) fn hello(from: NodeId, to: NodeId, ring: RingId) -> LinkHello {
    LinkHello {
        from: id_bytes(from.0),
        to: id_bytes(to.0),
        ring_id: id_bytes(ring.0),
        takes_flat: true,
        admits: true,
    }
}

/// Fails unless this node can serve the link. Those that 0.5.0 and 0.6.0 open look like current ones, and are safe.
pub(in crate::store) fn check_hello(hello: &LinkHello) -> Result<(), StoreError> {
    if hello.admits {
        return Ok(());
    }
    Err(StoreError::Impossible(format!(
        "this ring needs thrifty {OLDEST_RELEASE} or newer: upgrade this node"
    )))
}

/// Adds the headers with which this node accepts a link.
pub(in crate::store) fn add_headers(headers: &mut MetadataMap) {
    for name in HEADERS {
        headers.insert(name, 1.into());
    }
}

/// Whether the node that has accepted a link with these headers may get requests.
pub(super) fn is_supported(headers: &MetadataMap) -> bool {
    headers.contains_key(TAKES_REDIS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(names: &[&'static str]) -> MetadataMap {
        let mut headers = MetadataMap::new();
        for name in names {
            headers.insert(*name, 1.into());
        }
        headers
    }

    const OF_0_6_0: [&str; 4] = ["thrifty-batches", "thrifty-flat", "thrifty-windows", "thrifty-allowances"];

    #[test]
    fn node_says_all_that_version_0_7_0_looks_for() {
        let mut sent = MetadataMap::new();
        add_headers(&mut sent);
        for name in OF_0_6_0.into_iter().chain(["thrifty-redis"]) {
            assert!(sent.contains_key(name), "{name}");
        }
        assert!(is_supported(&sent));
        let hello = hello(NodeId(1), NodeId(2), RingId(3));
        assert!(hello.takes_flat && hello.admits);
        assert!(check_hello(&hello).is_ok());
    }

    #[test]
    fn older_nodes_are_refused() {
        assert!(!is_supported(&headers(&OF_0_6_0)));
        assert!(check_hello(&LinkHello { takes_flat: true, ..LinkHello::default() }).is_err());
    }
}
