//! The commands in a set's log, and the state that they leave in each replica, also in one that skips.

use super::{Now, Partition};
use crate::log::{self, CommitProof};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::record::clock::Stamp;
use crate::record::wall::{APART_MS, Time};
use crate::replica::engine::codec;
use crate::ring::token::{Epoch, Segment, Token};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a segment counts against the limits of the log, in a command that names it.
const SEGMENT_BYTES: usize = 40;

/// See the module's documentation.
#[derive(Clone, Default, Debug)]
pub struct Head {
    /// No record of this set has a higher stamp.
    pub clock: Stamp,
    /// The ring's time, in milliseconds since 1970. A value that has expired by then has expired for good, unless
    /// an entry [resets](Head::time) it.
    pub time_ms: u64,
    /// The receipts up to this stamp may be dropped.
    pub horizon: Stamp,
    /// The highest floor among the repeats that have a receipt.
    pub repeated: Stamp,
    /// The latest stay of each segment that the set has ever had.
    pub tenures: Arc<BTreeMap<Segment, Tenure>>,
}

/// What a set's log says about a segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tenure {
    /// See [`Assignment::since`](super::Assignment::since).
    pub since: Epoch,
    /// Whether the set has stopped serving it.
    pub is_released: bool,
    /// Which of its records are forgotten.
    pub floor: Floor,
    /// The proof that the set before has released it, if there was one.
    pub release: Option<Arc<CommitProof>>,
}

/// The records that no owner needs any more, because none has an older one for their keys.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Floor {
    /// Their stamps are at most this one.
    pub clock: Stamp,
    /// They are tombstones, or have expired by this time.
    pub time_ms: u64,
}

impl Floor {
    /// Whether this record is forgotten.
    pub fn covers(self, record: &Record) -> bool {
        // The tombstone of a freed value has its expiry, and is needed as long as that value would be.
        let is_dead = record.expires_at_ms.map_or(record.value.is_none(), |at_ms| at_ms <= self.time_ms);
        record.version.hlc <= self.clock && is_dead
    }
}

/// The content of an entry.
#[derive(Debug)]
pub struct Command {
    /// The set's clock after it.
    pub clock: Stamp,
    /// The set's time after it.
    pub time_ms: u64,
    /// See [`Head::horizon`].
    pub horizon: Stamp,
    /// What it changes beside these.
    pub action: Action,
}

/// See [`Command::action`].
#[derive(Debug)]
pub enum Action {
    /// The results of some requests.
    Write(Writes),
    /// The set stops serving these segments.
    Release(Vec<Segment>),
    /// The set begins to serve segments that another one has released.
    Adopt {
        /// The proof of that.
        release: Arc<CommitProof>,
        /// The segments.
        segments: Vec<Adopted>,
    },
    /// These segments get higher floors.
    Forget(Vec<(Segment, Floor)>),
}

/// See [`Action::Write`].
#[derive(Debug)]
pub struct Writes {
    /// Each key is here at most once.
    pub records: Vec<Written>,
    /// The [receipts](super::serving::receipts::decode) of the requests, in their order. They are stored as one record,
    /// under the command's clock.
    pub receipts: Bytes,
    /// See [`Head::repeated`].
    pub repeated: Stamp,
}

/// The new record of a key.
#[derive(Clone, Debug)]
pub struct Written {
    /// [`Token::of`] the key.
    pub token: Token,
    /// The key.
    pub key: Bytes,
    /// The record.
    pub record: Record,
}

/// One segment of an [`Action::Adopt`].
#[derive(Clone, Copy, Debug)]
pub struct Adopted {
    /// The segment.
    pub segment: Segment,
    /// The beginning of its stay with the other set.
    pub released_since: Epoch,
    /// The beginning of its stay with this one.
    pub since: Epoch,
    /// The floor that it has had there.
    pub floor: Floor,
}

impl Head {
    /// The time for the next entry. It only goes back if the head's is far ahead of the ring's, because the clocks were
    /// wrong and have been corrected. Otherwise no value would expire until they had caught up.
    pub fn time(&self, now: &Now<'_>) -> Time {
        let is_reset =
            now.knows_time && self.time_ms > now.time.latest_ms.saturating_add(APART_MS.unsigned_abs());
        if is_reset && !planted(Mutant::TimeNeverReset) {
            return now.time;
        }
        let now_ms = now.time.now_ms.max(self.time_ms);
        Time { now_ms, latest_ms: now.time.latest_ms.max(now_ms), ..now.time }
    }

    /// The floor of a segment; the lowest one if the set has never had it.
    pub(super) fn floor(&self, segment: Segment) -> Floor {
        self.tenures.get(&segment).map(|tenure| tenure.floor).unwrap_or_default()
    }

    /// The clock of a partition's floor. Receipts hide no older records, so they need none.
    pub(super) fn floor_clock(&self, partition: Partition) -> Stamp {
        match partition {
            Partition::Receipts(_) => 0,
            Partition::Segment(segment) => self.floor(segment).clock,
        }
    }

    /// Whether the set serves a segment, in the stay that has begun at this epoch.
    pub(super) fn serves(&self, segment: Segment, since: Epoch) -> bool {
        self.tenures.get(&segment).is_some_and(|tenure| tenure.since == since && !tenure.is_released)
    }

    /// Whether that stay has begun.
    pub(super) fn has_adopted(&self, segment: Segment, since: Epoch) -> bool {
        self.tenures.get(&segment).is_some_and(|tenure| tenure.since >= since)
    }

    /// Whether that stay has ended. The segment may have come back since.
    pub(super) fn has_released(&self, segment: Segment, since: Epoch) -> bool {
        self.has_adopted(segment, since) && !self.serves(segment, since)
    }

    /// Only the entry of a faulty leader names a segment that the set has never had. That has no effect.
    fn change_tenure(&mut self, segment: Segment, change: impl FnOnce(&mut Tenure)) {
        if let Some(tenure) = Arc::make_mut(&mut self.tenures).get_mut(&segment) {
            change(tenure);
        }
    }
}

impl log::Head for Head {
    type Command = Arc<Command>;

    fn apply(&mut self, command: &Arc<Command>) {
        self.clock = command.clock;
        self.time_ms = command.time_ms;
        self.horizon = command.horizon;
        match &command.action {
            Action::Write(writes) => self.repeated = writes.repeated,
            Action::Release(segments) => {
                for segment in segments {
                    self.change_tenure(*segment, |tenure| tenure.is_released = true);
                }
            }
            Action::Adopt { release, segments } => {
                let release = (!planted(Mutant::AdoptedWithoutProof)).then(|| release.clone());
                for &Adopted { segment, since, floor, .. } in segments {
                    let tenure = Tenure { since, is_released: false, floor, release: release.clone() };
                    Arc::make_mut(&mut self.tenures).insert(segment, tenure);
                }
            }
            Action::Forget(floors) => {
                for (segment, floor) in floors {
                    self.change_tenure(*segment, |tenure| tenure.floor = *floor);
                }
            }
        }
    }

    fn bytes(command: &Arc<Command>) -> usize {
        match &command.action {
            Action::Write(writes) => {
                writes.receipts.len() + writes.records.iter().map(Written::bytes).sum::<usize>()
            }
            Action::Release(segments) => segments.len() * SEGMENT_BYTES,
            Action::Adopt { segments, .. } => segments.len() * SEGMENT_BYTES,
            Action::Forget(floors) => floors.len() * SEGMENT_BYTES,
        }
    }
}

impl Written {
    pub(super) fn bytes(&self) -> usize {
        self.key.len() + codec::encoded_len(&self.record)
    }
}
