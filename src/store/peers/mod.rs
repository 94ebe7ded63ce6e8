//! Questions between nodes.
//!
//! A node sends its questions over [`links`]. The other node answers them in `answering`; `inbound_links` limits how
//! many links others may open. `pages` reads parts of segments for scans. `messages` has the conversions from and to
//! protobuf, and `older` translates programs for nodes that can't run them. [`service`] is the gRPC service for all
//! this, and for handoff and repair.

mod answering;
pub(super) mod inbound_links;
pub mod links;
pub(crate) mod messages;
mod older;
mod pages;
pub mod service;

pub(super) use answering::MAX_AHEAD;
pub(super) use pages::MAX_PAGES;
