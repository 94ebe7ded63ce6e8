//! A request for keys of one set, and what comes of it.

use crate::log::Term;
use crate::record::clock::Stamp;
use crate::record::wall::Time;
use crate::record::{Record, Version};
use crate::repeat::WriteId;
use crate::request::change::{Change, Edit, Unmet};
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::{Epoch, Segment, Token};
use crate::sets::{Deferred, FreeSpace, Placement, Set};
use bytes::Bytes;
use std::sync::Arc;

/// The most keys of a request. The receipts of an entry then fit into one record.
pub const MAX_KEYS: usize = 100_000;

/// The most bytes of values that a request may read, or change.
pub const MAX_READ_BYTES: usize = 16 << 20;

/// A request. All its keys are read or changed at one moment. The caller has checked the limits of its keys and values,
/// because a replica can't refuse a committed record.
#[derive(Clone, Debug)]
pub struct Request {
    /// The set that had the keys when the request was made. A repeat goes there, too, even if they have moved since.
    pub set: Arc<Set>,
    /// The epoch of the placement that had said so.
    pub epoch: Epoch,
    /// The keys. They differ from each other, and there are from 1 to [`MAX_KEYS`].
    pub keys: Vec<Key>,
    /// What to do with them.
    pub operation: Operation,
    /// It doesn't begin after this moment.
    pub deadline: Moment,
    /// Once it is in an entry, it waits for the commit until this moment, if that is later.
    pub commit_deadline: Moment,
    /// Until this moment, it waits for a good copy of a damaged value. A peek or an inspection then shows the value as
    /// [lost](Record::lost), and a write that needs it is refused. That happens sooner if all owners that are up have
    /// answered, unless this is [`Moment::MAX`].
    pub patience: Moment,
    /// Whether the reply to a write waits until every owner has it on disk.
    pub needs_all: bool,
}

/// A key of a request.
#[derive(Clone, Debug)]
pub struct Key {
    /// The key.
    pub name: Bytes,
    /// [`Token::of`] it.
    pub token: Token,
    /// Its segment.
    pub segment: Segment,
    /// The beginning of that segment's stay with the request's set.
    pub since: Epoch,
}

/// See [`Request::operation`].
#[derive(Clone, Debug)]
pub enum Operation {
    /// Reads the keys.
    Read,
    /// Reads the record of the one key, also if it has no value. The number is the size of the largest value to return.
    Inspect(usize),
    /// Shows the leader's latest record of the one key at once, although that may never be committed. No client may see
    /// it before a [`Replace`](Operation::Replace) has confirmed it.
    Peek,
    /// Confirms that the one key is as a peek has shown it, and may replace its record.
    Replace(Box<Replacement>),
    /// Makes one change to each key. If one of them can't be made, none is.
    Write {
        /// The changes.
        changes: Vec<Change>,
        /// Which write and which attempt this is.
        attempt: Attempt,
    },
    /// Offers a deferred write of the one key to the leader. It is unmet if the key may have a later one. The
    /// caller has checked its version like a [floor](Attempt::floor).
    Offer(Deferred, Attempt),
    /// Reads the one key at this owner alone. The value may be stale, or may never be committed.
    ReadAlone,
    /// Puts or deletes the one key at this owner alone, because the set has no majority. The write is lost if the key
    /// has a record that this owner doesn't know of.
    Defer(Edit),
}

/// The state of a leader at a [peek](Operation::Peek).
///
/// It holds for a key while the term lasts, the key stays in its set and gets no record, and its value doesn't expire.
/// So the caller can lock keys in its memory alone: a lock that was lost only makes a replacement fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Basis {
    /// The [stay](Key::since) of the key's segment. The terms of two sets may be equal.
    pub(crate) since: Epoch,
    pub(crate) term: Term,
    /// The set's clock. Each later record has a higher stamp.
    pub clock: Stamp,
    /// The time by which the key's value had expired or not.
    pub time: Time,
}

/// See [`Operation::Replace`].
#[derive(Clone, Debug)]
pub struct Replacement {
    /// That of the peek.
    pub basis: Basis,
    /// The new record, if any. It is stored under a new version, and [renews](Record::renews) the one that it shows.
    pub record: Option<Record>,
    /// The free space that this record needs.
    pub space: FreeSpace,
    /// The writes that have made it, in order. Their ids differ.
    pub writes: Vec<(Attempt, Verdict)>,
}

/// What names a write in all its attempts.
///
/// Its origin sends the first attempt only once, unless that has [done nothing](Outcome::Redirect). After it has sent a
/// repeat, it believes the first attempt only if that has succeeded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Attempt {
    /// A random number.
    pub id: WriteId,
    /// The write gets stamps above this one, so a repeat knows where its receipt can be. It should be about the time.
    /// The caller has checked that it is not [too far ahead](crate::record::clock::latest_accepted).
    pub floor: Stamp,
    /// Whether an earlier attempt may have been carried out.
    pub is_repeat: bool,
}

impl Request {
    /// The size of the values that it brings.
    pub(super) fn value_bytes(&self) -> usize {
        let of_change =
            |change: &Change| if let Edit::Put { value, .. } = &change.edit { value.len() } else { 0 };
        match &self.operation {
            Operation::Write { changes, .. } => changes.iter().map(of_change).sum(),
            Operation::Replace(replacement) => replacement.record.as_ref().map_or(0, Record::value_bytes),
            Operation::Offer(write, _) => write.record.value_bytes(),
            _ => 0,
        }
    }

    /// A request for the set that has these keys at this placement. `None` unless they are all in one set.
    pub fn new(
        placement: &Placement,
        names: impl IntoIterator<Item = Bytes>,
        operation: Operation,
        deadline: Moment,
    ) -> Option<Self> {
        let mut set = None;
        let mut keys = Vec::new();
        for name in names {
            let token = Token::of(&name);
            let segment = placement.layout().segments.segment(token);
            let home = placement.home(segment);
            if *set.get_or_insert(&home.set) != &home.set {
                return None;
            }
            keys.push(Key { name, token, segment, since: home.since });
        }
        let fits = match &operation {
            Operation::Read => true,
            Operation::Write { changes, .. } => changes.len() == keys.len(),
            Operation::Inspect(_)
            | Operation::Peek
            | Operation::Replace(_)
            | Operation::Offer(..)
            | Operation::ReadAlone => keys.len() == 1,
            Operation::Defer(edit) => keys.len() == 1 && matches!(edit, Edit::Put { .. } | Edit::Delete),
        };
        assert!(fits, "an operation fits its keys");
        assert!(keys.len() <= MAX_KEYS, "the caller has checked the number of keys");
        Some(Request {
            set: set?.clone(),
            epoch: placement.epoch(),
            keys,
            operation,
            deadline,
            commit_deadline: Moment::ZERO,
            patience: Moment::MAX,
            needs_all: false,
        })
    }

    pub(crate) fn is_repeat(&self) -> bool {
        matches!(self.operation, Operation::Write { attempt, .. } | Operation::Offer(_, attempt) if attempt.is_repeat)
    }

    /// What comes of it if it has done nothing, and its set is gone for good.
    pub(crate) fn outcome_without_set(&self) -> Outcome {
        if self.is_repeat() { Outcome::Forgotten } else { Outcome::Moved }
    }

    /// Whether the requests for one of its keys go elsewhere by now.
    pub(crate) fn is_outdated(&self, placement: &Placement) -> bool {
        self.keys.iter().any(|key| placement.home(key.segment).since != key.since)
    }
}

/// What comes of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The record of each key, unless it has no value.
    Read(Vec<Option<Record>>),
    /// The record of the key, as [a read shows it](Record::as_read), and the clock of its segment's floor. While that
    /// stays the same, no record of the key is forgotten.
    Inspected(Option<Box<Record>>, Stamp),
    /// The value that this owner has read [alone](Operation::ReadAlone) has expired at this time.
    Expired(u64),
    /// The value has this size, which is more than the inspection wants.
    OverAllowance(usize),
    /// The record of the key, which may have expired, and the basis for its replacement.
    Peeked(Option<Box<Record>>, Basis),
    /// The replacement is committed. Has the basis for a further one.
    Replaced(Basis),
    /// The replacement has done nothing, because its basis doesn't hold any more.
    Conflict,
    /// The replacement has done nothing, because the writes at these positions have other outcomes: they were evaluated
    /// before, or may have been.
    Preempted(Vec<(usize, Outcome)>),
    /// This attempt has done nothing, because it needs the value of a key that has an
    /// [intent](crate::record::intent).
    Unsettled,
    /// The write was evaluated, by this attempt or by an earlier one.
    Evaluated(Verdict),
    /// The write is on this owner's disk, with this version.
    Deferred(Version),
    /// This attempt has done nothing, because this owner has no good copy of a value.
    Damaged,
    /// This attempt has done nothing. Send it to that node, which may be the same one.
    Redirect(NodeId),
    /// A key has left the set. This attempt has done nothing, and if it is a repeat, no attempt ever will. Make a new
    /// request at a newer placement.
    Moved,
    /// This first attempt has done nothing, because a repeat with its floor might not find the receipt. Has a better
    /// floor.
    FloorTooLow(Stamp),
    /// This attempt has done nothing, because the values of its keys have more than [`MAX_READ_BYTES`].
    TooLarge,
    /// This attempt has done nothing, because the owners' disks are too [full](crate::sets::FreeSpace) for it.
    NoSpace,
    /// This attempt has done nothing, because large writes now take too long for its deadline.
    Overloaded,
    /// This attempt has done nothing before its deadline.
    Late,
    /// The write may have taken effect, or may still do so. A repeat finds out, unless it was deferred.
    Unknown,
    /// This repeat has done nothing. The receipts of the earlier attempts may be gone, so no repeat can find out.
    Forgotten,
}

/// The result of a write, which its receipt keeps.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// All changes were made.
    Written {
        /// The version of all new records.
        version: Version,
        /// The result of each increment.
        sums: Vec<i64>,
        /// See [`Verdict::ttl_start_ms`].
        ttl_start_ms: Option<u64>,
    },
    /// No change was made.
    Unmet {
        /// The first one that could not be.
        at: usize,
        /// The reason.
        why: Unmet,
        /// The version of that key's value, if it has one.
        version: Option<Version>,
    },
    /// A program has run.
    Ran {
        /// The version of its change; `None` if it has changed nothing.
        version: Option<Version>,
        /// What it has returned; `None` if that is not kept.
        output: Option<Bytes>,
        /// See [`Verdict::ttl_start_ms`].
        ttl_start_ms: Option<u64>,
    },
}

impl Verdict {
    /// The time at which the write has started a time to live, if it has.
    pub fn ttl_start_ms(&self) -> Option<u64> {
        match self {
            Verdict::Written { ttl_start_ms, .. } | Verdict::Ran { ttl_start_ms, .. } => *ttl_start_ms,
            Verdict::Unmet { .. } => None,
        }
    }

    /// Whether the write has changed a key.
    pub fn has_changed(&self) -> bool {
        matches!(self, Verdict::Written { .. } | Verdict::Ran { version: Some(_), .. })
    }
}
