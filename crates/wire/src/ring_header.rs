//! The header by which a call names the ring that it is meant for.
//!
//! A node of another ring may take the address of a member, and gRPC reconnects without telling its caller. Without
//! this header, that node would acknowledge writes that the client's ring never gets.

use super::status;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{NodeId, RingId};
use tonic::Status;
use tonic::codegen::http::{HeaderName, HeaderValue};

/// The header's name. Its value is the ring's id, as 32 hexadecimal digits.
pub const NAME: HeaderName = HeaderName::from_static("thrifty-ring-id");

/// Checks that a node with this layout may serve a call with this header.
pub fn check(value: &HeaderValue, layout: Option<&Layout>) -> Result<(), Status> {
    let Some(ring) = value.to_str().ok().and_then(|text| text.parse().ok()).map(|NodeId(id)| RingId(id))
    else {
        return Err(Status::invalid_argument(format!(
            "{NAME} must be the ring's id as 32 hexadecimal digits"
        )));
    };
    match layout {
        Some(layout) if layout.continues(ring) => Ok(()),
        Some(layout) => Err(status::other_ring(layout)),
        // The node may join another ring while a stream is still open.
        None => Err(status::unavailable("this node is not yet part of a ring")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_core::testing::ring_of;

    #[test]
    fn a_node_serves_calls_for_its_ring_and_for_its_former_ids() {
        let layout = Layout { ring: RingId(2), former: vec![RingId(1)], ..ring_of(1, 1, 4) };
        let [former, own, other] = [1, 2, 3].map(|id| RingId(id).to_string().parse().unwrap());
        assert!(check(&own, Some(&layout)).is_ok() && check(&former, Some(&layout)).is_ok());
        let refused = check(&other, Some(&layout)).unwrap_err();
        assert!(status::is_other_ring(&refused) && status::nothing_done(&refused));
        assert!(status::nothing_done(&check(&own, None).unwrap_err()));
        let name = HeaderValue::from_static("default");
        assert_eq!(check(&name, Some(&layout)).unwrap_err().code(), tonic::Code::InvalidArgument);
    }
}
