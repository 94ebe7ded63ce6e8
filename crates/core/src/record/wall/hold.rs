//! Holds the ring's time back when all wall clocks step ahead, so that a running time to live follows the steady clock.
//!
//! Other members outvote one clock that jumps. But a ring of one node has no others, and nodes on one machine share
//! their clock. So after a jump of its own wall clock, a node's lower bound only follows the steady clock for a while.
//! It can't do so for ever, because clients also name dates at which values expire.
//!
//! If the machine was paused instead, time has really passed for the other members. Their bounds show that, and the
//! node follows them at once. If all clocks have stepped, all members hold their bounds back.
//!
//! A lone node knows when it will take the step. So it starts a time to live at the old time, and adds the step to one
//! that ends later. Among several nodes, one that restarts takes the step at once, and the others follow it. So they
//! start a time to live at the new time, which makes it last up to [`AMONG_OTHERS`] too long.

use super::{Step, steady_ms};
use crate::ring::node::Moment;
use std::num::NonZeroU64;

/// How long a lone node holds its time back. It is longer than the time to live of almost any lock.
const ALONE: Moment = Moment::from_secs(3_600);

/// How long a node with other members does. It covers the usual locks, and prolongs new ones.
const AMONG_OTHERS: Moment = Moment::from_secs(60);

/// See the module's documentation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    /// When the wall clock last jumped.
    since: Moment,
    /// How far the lower bound may be ahead of the steady clock, in milliseconds.
    pub(super) ahead_ms: i64,
}

impl Hold {
    /// The hold after a jump, before which the lower bound was `lower_ms` ahead of the steady clock.
    pub(super) fn after_jump(earlier: Option<Hold>, lower_ms: i64, now: Moment) -> Self {
        let ahead_ms = earlier.map_or(lower_ms, |earlier| earlier.ahead_ms.min(lower_ms));
        Hold { since: now, ahead_ms }
    }

    pub(super) fn has_ended(&self, now: Moment, alone: bool) -> bool {
        now >= self.since + if alone { ALONE } else { AMONG_OTHERS }
    }

    /// The step of this length that a lone node takes at the end of the hold.
    pub(super) fn lone_step(&self, length_ms: u64) -> Step {
        let due_at_ms = steady_ms(self.since + ALONE).saturating_add(self.ahead_ms);
        Step { length_ms, due_at_ms: u64::try_from(due_at_ms).ok().and_then(NonZeroU64::new) }
    }
}
