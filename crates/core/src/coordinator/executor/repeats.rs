//! What a round does for writes that may be [repeated](crate::repeat).
//!
//! A write gets a stamp within its window. If its record loses a race, the executor repeats the write itself.

use crate::coordinator::context::{Context, Pending, REACH_MS};
use crate::coordinator::{Failure, Now, Operation};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::{Stamp, wall_ms};
use crate::record::ttl::Ttl;
use crate::record::wall::JUMP_MS;
use crate::repeat::upload_time;
use crate::request::judge::Effect;
use crate::request::update::Updated;
use crate::ring::node::{Liveness, Moment};

/// The stamps that the windows of some writes allow.
#[derive(Clone, Copy, Debug)]
pub(super) struct StampRange {
    pub(super) above: Stamp,
    pub(super) at_most: Stamp,
}

impl StampRange {
    pub(super) const ALL: StampRange = StampRange { above: 0, at_most: Stamp::MAX };

    pub(super) fn intersect(self, other: StampRange) -> StampRange {
        StampRange { above: self.above.max(other.above), at_most: self.at_most.min(other.at_most) }
    }
}

impl<W> Pending<W> {
    /// The stamps that its round may get. A window that this node has opened has no ceiling here, because no other node
    /// has it.
    pub(super) fn stamps(&self) -> StampRange {
        let Some(window) = self.window else { return StampRange::ALL };
        let at_most = if self.request.window.is_some() { window.at_most() } else { Stamp::MAX };
        StampRange { above: window.above(), at_most }
    }

    /// Makes a write a repeat, after the round that has sent its change under this version has failed. Returns whether
    /// the write waits for another round.
    pub(super) fn repeats_here(&mut self, sent: Version, failure: &Failure, now: Moment) -> bool {
        // Owners that are full would refuse it again.
        let may_succeed = matches!(failure, Failure::Owners(_, full) if full.is_empty());
        let Some(window) = self.window.as_mut().filter(|_| may_succeed && failure.is_unknown()) else {
            return false;
        };
        if !window.is_repeat {
            (window.ceiling, window.is_repeat) = (sent.hlc, true);
            if planted(Mutant::SentChangeRepeated) {
                window.is_repeat = false;
            }
        }
        self.executor.losses = self.executor.losses.saturating_add(1);
        now < self.deadline
    }

    /// See [`Change::started_ttl`](crate::request::change::Change::started_ttl).
    pub(super) fn started_ttl(&self) -> Option<Ttl> {
        let Operation::Change(change) = &self.request.operation else { return None };
        change.started_ttl().filter(|_| !planted(Mutant::EarlyExpiryAcknowledged))
    }

    /// Whether a repeat has found its put done, but by a coordinator whose time may have been behind.
    ///
    /// A late repeat looks the same, and storing the value again could bring it back after its expiry. So the outcome
    /// stays unknown.
    pub(super) fn may_expire_early(&self, effect: &Effect, updated: &Updated, now: &Now<'_>) -> bool {
        let Effect::Earlier(Some(earlier)) = effect else { return false };
        // The write that has replaced the record may have found it expired.
        if self.executor.expires_early && !planted(Mutant::ReplacedEarlyExpiryAcknowledged) {
            return true;
        }
        let (Effect::Changed(version, _), Some(ttl)) = (&**earlier, self.started_ttl()) else { return false };
        let record = updated.record.as_ref().filter(|record| record.shown_version() == *version);
        let Some(record) = record else { return false };
        // An owner may have freed the expired value, which leaves a tombstone of the same version.
        let started_ms = record.expires_at_ms.unwrap_or(updated.now_ms).saturating_sub(ttl.as_ms());
        let arrived_ms =
            updated.now_ms.saturating_sub(now.moment.saturating_sub(self.since).as_millis() as u64);
        now.time.date_ms(started_ms) + JUMP_MS.unsigned_abs() < self.sent_ms(now.time.date_ms(arrived_ms))
            && !planted(Mutant::RepeatIgnoresEarlyExpiry)
    }

    /// The date at which the origin sent the first attempt of a repeat. The ceiling of its window shows that.
    /// It comes from another clock, so it counts only as far as the arrival of the repeat makes it likely.
    fn sent_ms(&self, arrived_ms: u64) -> u64 {
        let earliest_ms = arrived_ms.saturating_sub(REACH_MS);
        if planted(Mutant::RepeatForgetsItsAge) {
            return earliest_ms;
        }
        let Some(window) = self.window else { return arrived_ms };
        let reach_ms = REACH_MS + upload_time(self.request.bytes()).as_millis() as u64;
        wall_ms(window.ceiling).saturating_sub(reach_ms).clamp(earliest_ms, arrived_ms)
    }

    /// Makes a plain write a repeat that stores its value again with a later expiry, unless the record of this version
    /// is replaced by then. Returns whether the write waits for that round.
    pub(super) fn rewrites_expiry(&mut self, sent: Version, now: Moment) -> bool {
        let Some(window) = self.window.as_mut().filter(|_| now < self.deadline) else { return false };
        (window.ceiling, window.is_repeat) = (sent.hlc, true);
        (self.executor.expires_early, self.executor.is_alone) = (true, true);
        true
    }

    /// Whether a plain write takes the lock, because an earlier owner may have writes of its key under way. A record
    /// without a base would hide what came of those.
    pub(super) fn stands_in(&self, cx: &Context<W>, now: &Now<'_>) -> bool {
        let has_earlier_owner = || {
            let coordinators = cx.layout.coordinators(cx.layout.segments.segment(self.request.token));
            let mut earlier = coordinators.into_iter().take_while(|id| *id != cx.me);
            earlier.any(|id| (now.liveness)(id) != Liveness::Down)
        };
        let may_lock = self.window.is_some() && !self.executor.is_alone && !self.request.coordinate_here;
        may_lock && has_earlier_owner()
    }
}
