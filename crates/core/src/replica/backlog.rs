//! When an owner drops a write that waits for its disk.
//!
//! A write ends as soon as a majority has it. So nothing slows the ring down for one slow owner, and its queue grows. If
//! another owner then fails, each new write would wait behind writes whose clients have long had their answers.
//!
//! A dropped write is like a lost message: a coordinator that still needs it sends it again, and repair brings the
//! others.

use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use std::time::Duration;

/// A write may be dropped when it has waited for this long. It is a node's default timeout.
const LATE: Duration = Duration::from_secs(2);

/// Whether to drop a write that has `arrived` then. That needs a `last_commit` which had no room for it. Otherwise a disk
/// whose syncs take seconds would drop the same write each time it is sent.
pub fn is_late(arrived: Moment, last_commit: Moment, now: Moment) -> bool {
    arrived < last_commit && now >= arrived + LATE && !planted(Mutant::LateWritesKept)
}
