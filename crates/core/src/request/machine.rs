//! What the state machines of requests have in common: [`Write`](super::write::Write), [`Read`](super::read::Read),
//! [`Scan`](super::scan::Scan) and [`Update`](super::update::Update).
//!
//! The [coordinator](crate::coordinator) starts one for each round. It carries out the [`Action`]s, and passes on
//! answers, new layouts and the time until the request has ended.

use crate::record::Version;
use crate::record::intent::AttemptId;
use crate::request::question::{Answer, Ask};
use crate::request::quorum::{Consistency, Owners};
use crate::request::read::HEDGE;
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::Epoch;
use std::sync::Arc;
use std::time::Duration;

/// How long after a failed request the coordinator asks the same replica again.
pub const RETRY: Duration = Duration::from_millis(50);

/// Once an owner has refused a conditional write because of a newer version, the others have this long to answer.
/// Without this, a dead owner would block the key until the deadline. Full disks are treated alike. A healthy owner
/// answers much sooner.
pub(super) const LAST_ANSWERS: Duration = Duration::from_millis(100);

/// How long a request waits for a lock to disappear, beyond the two round trips for which a conditional write holds it.
/// If it lasts longer, its coordinator has probably died.
pub(crate) const LOCK_PATIENCE: Duration = Duration::from_millis(100);

/// How long a request waits for locks that follow each other. Their coordinators are alive, and a write fails if
/// another coordinator takes the key away from it.
const LOCKS_PATIENCE: Duration = Duration::from_millis(400);

/// The locks of other coordinators that a request has found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Locks {
    first_at: Moment,
    newest: Version,
    newest_at: Moment,
}

impl Locks {
    /// Adds the lock of a write of this version.
    pub(crate) fn found(before: Option<Self>, locked_for: Version, now: Moment) -> Self {
        match before {
            Some(locks) if locked_for <= locks.newest => locks,
            Some(locks) => Locks { newest: locked_for, newest_at: now, ..locks },
            None => Locks { first_at: now, newest: locked_for, newest_at: now },
        }
    }

    /// Whether to wait until the key is free.
    pub(crate) fn may_end(&self, terms: &Terms, now: Moment) -> bool {
        let held = 2 * terms.round_trip();
        now < self.newest_at + LOCK_PATIENCE + held && now < self.first_at + LOCKS_PATIENCE + 2 * held
    }
}

/// One request of a client, as its coordinator drives it.
pub trait Machine {
    /// Whether it has an outcome. Further calls do nothing then.
    fn has_ended(&self) -> bool;

    /// The epoch at which owners are being asked.
    fn epoch(&self) -> Epoch;

    /// The owners that it has asked, and that have not answered.
    fn awaited(&self) -> Owners;

    /// The [annex](super::question::Question::annex) of a question that it has just asked.
    fn annex(&self, _ask: &Ask) -> &[u8] {
        &[]
    }

    /// `from` answered a request of this `epoch`.
    fn answered(&mut self, from: NodeId, epoch: Epoch, answer: Answer, now: Moment, out: &mut Vec<Action>);

    /// A newer layout is installed here.
    fn installed(
        &mut self,
        layout: Arc<Layout>,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    );

    /// Sends the requests that are due and checks the deadline. To be called regularly.
    fn tick(&mut self, now: Moment, out: &mut Vec<Action>);
}

/// What the driver has to do for a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Send this to a replica, at this epoch.
    Ask(NodeId, Epoch, Ask),
    /// Make stamps above all that this node has seen, for [`Update::stamped`](super::update::Update::stamped).
    Stamp,
    /// Read the ring's time, and judge what [`Update::judging`](super::update::Update::judging) returns.
    Judge,
    /// The key is locked for this version, and has an intent of this attempt. Read its decision, for
    /// [`Update::decided`](super::update::Update::decided).
    Decide(Version, AttemptId),
    /// Fetch a layout of at least this epoch from this node, install it, and pass it to [`Machine::installed`].
    Fetch(NodeId, Epoch),
}

/// The conditions of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Terms {
    /// How many owners must answer.
    pub consistency: Consistency,
    /// Whether one owner is enough if no quorum is up or answers in time.
    pub fallback_to_one: bool,
    /// When the request times out.
    pub deadline: Moment,
    /// From this moment on a conditional write is not judged any more. It is the deadline, unless the write stands for
    /// several requests: then it is the earliest of theirs.
    pub judge_by: Moment,
    /// From this moment on one owner is enough, if `fallback_to_one`. A conditional write no longer waits for the locks
    /// of others, and no request waits for silent owners that may have a good copy of a lost value.
    pub patience: Moment,
    /// See [`Terms::round_trip`]. A `Duration` would make each round larger.
    pub round_trip_ms: u16,
}

impl Terms {
    /// The terms of a request that starts `now`. The fallback applies after half of the time until the deadline.
    #[inline]
    pub fn new(consistency: Consistency, fallback_to_one: bool, now: Moment, deadline: Moment) -> Self {
        let patience = now + deadline.saturating_sub(now) / 2;
        Terms { consistency, fallback_to_one, deadline, judge_by: deadline, patience, round_trip_ms: 0 }
    }

    /// How long the coordinator needs to hear from a quorum; zero unless the links are slow.
    pub fn round_trip(&self) -> Duration {
        Duration::from_millis(self.round_trip_ms.into())
    }

    /// When a read that begins `now` asks the owners that it has left out at first.
    pub(crate) fn hedge_at(&self, now: Moment) -> Moment {
        now + HEDGE + 2 * self.round_trip()
    }

    /// See [`LAST_ANSWERS`].
    pub(crate) fn last_answers(&self) -> Duration {
        LAST_ANSWERS + self.round_trip()
    }

    /// The consistency for which enough owners are up: the requested one, or `One` if these terms allow it.
    #[inline]
    pub(crate) fn achievable(&self, are_enough_up: impl Fn(Consistency) -> bool) -> Option<Consistency> {
        if are_enough_up(self.consistency) {
            Some(self.consistency)
        } else {
            (self.fallback_to_one && are_enough_up(Consistency::One)).then_some(Consistency::One)
        }
    }
}

/// How a request ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome<T> {
    /// It succeeded at this consistency: the requested one, or `One` after a fallback.
    Done(T, Consistency),
    /// Too few owners are up. Nothing was written.
    Unavailable,
    /// The owners' disks are full. Nothing was written.
    NoSpace,
    /// A quorum became impossible, or a read kept finding newer versions. The outcome of a write is unknown.
    Aborted,
    /// Since this write began, its coordinator has lost the key and the ring has collected tombstones. So the write
    /// must not be sent again, and its outcome is unknown.
    Collected,
    /// The deadline passed. The outcome of a write is unknown.
    TimedOut,
    /// Conditional writes got in the way: too many owners have locked the key for a newer version. Nothing was written.
    Locked,
    /// The key's value is [lost](crate::record::Record::lost), and no change replaces it. Nothing was written.
    ValueLost,
    /// An owner has a value or a page of this size, which exceeds the allowance of the read.
    OverAllowance(u32),
}

impl<T> Outcome<T> {
    /// The same outcome with a reference to its value.
    pub fn as_ref(&self) -> Outcome<&T> {
        match self {
            Outcome::Done(value, consistency) => Outcome::Done(value, *consistency),
            Outcome::Unavailable => Outcome::Unavailable,
            Outcome::NoSpace => Outcome::NoSpace,
            Outcome::Aborted => Outcome::Aborted,
            Outcome::Collected => Outcome::Collected,
            Outcome::TimedOut => Outcome::TimedOut,
            Outcome::Locked => Outcome::Locked,
            Outcome::ValueLost => Outcome::ValueLost,
            Outcome::OverAllowance(size) => Outcome::OverAllowance(*size),
        }
    }

    /// The same outcome with another value.
    pub fn map<U>(self, to: impl FnOnce(T) -> U) -> Outcome<U> {
        match self {
            Outcome::Done(value, consistency) => Outcome::Done(to(value), consistency),
            Outcome::Unavailable => Outcome::Unavailable,
            Outcome::NoSpace => Outcome::NoSpace,
            Outcome::Aborted => Outcome::Aborted,
            Outcome::Collected => Outcome::Collected,
            Outcome::TimedOut => Outcome::TimedOut,
            Outcome::Locked => Outcome::Locked,
            Outcome::ValueLost => Outcome::ValueLost,
            Outcome::OverAllowance(size) => Outcome::OverAllowance(size),
        }
    }
}
