//! How long a request may take to arrive, in all protocols.
//!
//! An incomplete request holds memory, so its client has to go on sending. A narrow link is no fault, though. So the
//! timeout begins again whenever a large part has arrived.

use std::time::Duration;

/// The time for a request, or for its next 64 KiB.
pub const ARRIVAL: Duration = Duration::from_secs(12);

/// With [`ARRIVAL`], this is 44 kbit/s.
const PART_BYTES: usize = 64 << 10;

/// The cause of the refusal of a request that took longer.
#[derive(Debug, thiserror::Error)]
#[error("the request did not arrive in time; nothing was done")]
pub struct Late;

/// Whether the timeout begins again when a request grows from one size to another.
pub fn renews_timeout(bytes_before: usize, bytes: usize) -> bool {
    bytes / PART_BYTES > bytes_before / PART_BYTES
}
