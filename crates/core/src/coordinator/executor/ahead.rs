//! Plain writes while the node's versions are ahead of the time.
//!
//! A plain write that fails may leave its record at a single owner. A later write replaces that only if its version is
//! higher. Its coordinator may never have heard of the record, so only the time orders the two.
//!
//! But versions are ahead of the time after a crash, which makes a node continue at its [mark](crate::record::clock),
//! and beside a fast clock. They are then also ahead on all nodes that have seen them. So a plain write takes the lock
//! meanwhile. It sends its record only after a quorum has promised its version, and any later write meets that promise.

use crate::coordinator::context::{Context, Pending};
use crate::coordinator::{Now, Operation};
use crate::mutants::{Mutant, planted};
use crate::record::clock::wall_ms;
use crate::request::change::Edit;
use std::time::Duration;

/// How far a version may be ahead without a lock, if the write's timeout is even longer. A client waits for the timeout
/// before it relies on a later write. It is less than the default one, and more than a repeat puts the versions ahead.
const MAX_AHEAD: Duration = Duration::from_millis(1_500);

impl<W> Pending<W> {
    /// Whether a plain write takes the lock, because its version would be later than its end.
    pub(super) fn is_ahead(&self, cx: &Context<W>, now: &Now<'_>) -> bool {
        if planted(Mutant::AheadWithoutLock) {
            return false;
        }
        let stamp = (now.clock)().last().max(self.stamps().above);
        let ahead_ms = wall_ms(stamp).max(now.node_ms).saturating_sub(now.time.clock_ms());
        if Duration::from_millis(ahead_ms) <= self.deadline.saturating_sub(now.moment).min(MAX_AHEAD) {
            return false;
        }
        // A lock needs a quorum, and gives no more than that.
        if !self.is_repeatable() {
            return false;
        }
        // Full owners refuse a lock, and only deletes can give them space.
        let deletes =
            matches!(&self.request.operation, Operation::Change(change) if change.edit == Edit::Delete);
        if deletes && self.executor.is_alone {
            return false;
        }
        // The only owner of a key sees all its versions.
        cx.layout.coordinators(cx.layout.segments.segment(self.request.token)).len() > 1
    }
}
