//! Collections above 1 MiB. Files have them as [pieces](thrifty_core::backup::pieces), and nodes take and give their
//! members in steps.

mod fingerprint;
pub(super) mod ring;
mod sequence;

pub(crate) use fingerprint::Fingerprints;
pub(super) use sequence::Sequence;

use thrifty_client::client::Scanned;
use thrifty_core::record::structure::Kind;

/// Whether a scan has left the value out, because it is such a collection.
pub(super) fn is_large(found: &Scanned) -> bool {
    Kind::of_tree(&found.content_type).is_some()
}
