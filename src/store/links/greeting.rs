//! What two nodes say when a link opens. Each names the newest version of the protocol that it speaks, in a header.
//!
//! Nodes of 0.8.0 and older send no such header. A link from one is refused before it is accepted, and a link to one
//! carries nothing. A pipe sends no question before it has the other end's headers, so all those requests count as
//! unsent.
//!
//! A later version may add fields and kinds of questions. This one ignores such a field, and answers such a question
//! with silence. What a node must not ignore has to wait until [all members speak](crate::core::ring::protocol) it.

use crate::core::ring::node::{NodeId, RingId};
use crate::core::ring::protocol::{LOGS, Protocols};
use crate::store::error::StoreError;
use crate::wire::convert::id_bytes;
use crate::wire::pipe::PROTOCOL;
use crate::wire::store::LinkHello;
use tonic::metadata::MetadataMap;

/// The first message of a link.
pub(super) fn hello(from: NodeId, to: NodeId, ring: RingId) -> LinkHello {
    LinkHello { from: id_bytes(from.0), to: id_bytes(to.0), ring_id: id_bytes(ring.0) }
}

/// Adds the header with which this node opens or accepts a link.
pub(in crate::store) fn add_header(headers: &mut MetadataMap) {
    headers.insert(PROTOCOL, Protocols::OWN.newest.into());
}

/// Fails unless this node can serve a link that is opened with these headers.
pub(in crate::store) fn check_headers(headers: &MetadataMap) -> Result<(), StoreError> {
    if is_supported(headers) {
        return Ok(());
    }
    Err(StoreError::Impossible(
        "this node has no links to nodes of thrifty 0.8.0 or older: upgrade all nodes".into(),
    ))
}

/// Whether this node can have a link with the node that has sent these headers.
pub(super) fn is_supported(headers: &MetadataMap) -> bool {
    let version = headers.get(PROTOCOL).and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
    version.is_some_and(|version| version >= LOGS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(name: &'static str, value: u32) -> bool {
        let mut headers = MetadataMap::new();
        headers.insert(name, value.into());
        check_headers(&headers).is_ok()
    }

    #[test]
    fn this_version_and_later_ones_are_accepted() {
        let mut own = MetadataMap::new();
        add_header(&mut own);
        assert!(is_supported(&own));
        assert!(is_accepted(PROTOCOL, Protocols::OWN.newest + 1));
    }

    #[test]
    fn older_versions_are_refused() {
        assert!(!is_accepted("thrifty-redis", 1));
        assert!(!is_accepted(PROTOCOL, LOGS - 1));
    }
}
