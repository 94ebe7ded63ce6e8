//! Requests of clients, from their arrival to their answer.
//!
//! These are the steps of a `request`:
//!
//! 1. `admission` accepts it. `routing` chooses its coordinator, and sends it there.
//! 2. On that node, `keys` orders the requests for one key. `coordinator` carries this one out, and `driver` asks the
//!    owners.
//! 3. `outcome` turns the result into a reply or an error. `expiry` decides whether a value has expired.
//!
//! `together` does this for requests that arrive together. `batch` and `scan` handle many keys at once, and `at_one`
//! serves reads at ONE. `suspension` keeps writes from being carried out late, after the process was suspended.

pub(super) mod admission;
pub(super) mod at_one;
pub(crate) mod batch;
mod coordinator;
mod driver;
pub(super) mod expiry;
pub(super) mod keys;
mod outcome;
pub(crate) mod request;
pub(super) mod routing;
pub(crate) mod scan;
pub(super) mod suspension;
pub(super) mod together;

use crate::wire::answers::{Answering, Frame};
use request::Request;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout of a request that sets none.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest timeout. Longer ones are cut to it.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// The deadline of a request that has arrived on a pipe; `None` for a write that is too late to begin. A late read does
/// no harm.
pub(super) fn deadline_of<F: Frame>(
    request: &Request,
    pipe: &Answering<F>,
    (timeout, deadline_us): (Duration, u64),
    arrived: Instant,
) -> Option<Instant> {
    let left = if request.reads() { timeout } else { pipe.time_left(timeout, deadline_us, arrived)? };
    Some(arrived + time_limit(Some(left)))
}

/// The time that a request may take. It is 95% of the client's timeout, so that the answer arrives before the client
/// gives up.
pub(super) fn time_limit(timeout: Option<Duration>) -> Duration {
    timeout.unwrap_or(DEFAULT_TIMEOUT).min(MAX_TIMEOUT).mul_f64(0.95)
}
