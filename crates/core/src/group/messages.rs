//! What workers and managers tell each other.
//!
//! Each message has its sender's whole state. So it may be lost or repeated, and a worker can go on at another node.

use super::{MAX_NAME_BYTES, MAX_SHARDS, Shard, WorkError};
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use crate::ring::token::SegmentCount;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The shortest lease. It has to outlast a few slow writes.
pub const LEAST_LEASE: Duration = Duration::from_secs(1);

/// The longest lease, grace time and handover.
pub const LONGEST_TIME: Duration = Duration::from_secs(3600);

/// The highest weight.
const MAX_WEIGHT: u32 = 1_000_000;

/// The most bytes of a worker's name, address and labels together.
const MAX_TEXT_BYTES: usize = 2048;

/// The most labels of a worker.
const MAX_LABELS: usize = 64;

/// One run of a worker. It is random, so a worker that is restarted under its name has another one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WorkerId(pub u64);

/// What a worker says about itself when it joins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Profile {
    /// Its id.
    pub id: WorkerId,
    /// Its name. A group has one worker of each name.
    pub name: String,
    /// Where others reach it; may be empty. The ring only passes it on.
    pub address: String,
    /// Whatever else others should know.
    pub labels: BTreeMap<String, String>,
    /// Its share of the shards, relative to the other workers.
    pub weight: u32,
    /// How long it keeps its shards without a renewal.
    pub lease: Duration,
    /// How long its shards wait for it after it has left or died.
    pub grace: Duration,
    /// How long it may take to give a shard away. Then its renewals are refused.
    pub handover: Duration,
}

/// Why a group or a worker is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Invalid {
    /// The name of the group.
    #[error(
        "the name of a group has 1 to {MAX_NAME_BYTES} ASCII letters, digits and the signs - _ . : and begins with a \
         letter or a digit"
    )]
    GroupName,
    /// The number of shards.
    #[error("a group can't have {0} shards: choose a power of two from 1 to {MAX_SHARDS}")]
    Shards(u32),
    /// The worker has no name.
    #[error("a worker needs a name, such as the name of its host or pod")]
    NoName,
    /// The worker's texts are too long.
    #[error("a worker has at most {MAX_LABELS} labels, and {MAX_TEXT_BYTES} bytes with its name and address")]
    TooLong,
    /// One of the worker's texts would break lines in tables and logs.
    #[error("the name, address and labels of a worker can't have control characters, such as line breaks")]
    Control,
    /// A label has no key.
    #[error("a label needs a key")]
    NoKey,
    /// The weight.
    #[error("the weight of a worker is from 1 to {MAX_WEIGHT}, not {0}")]
    Weight(u32),
    /// The lease.
    #[error("a lease lasts from {LEAST_LEASE:?} to {LONGEST_TIME:?}, not {0:?}")]
    Lease(Duration),
    /// The grace time or the time for a handover.
    #[error("the grace time and the time for a handover are at most {LONGEST_TIME:?}, not {0:?}")]
    Time(Duration),
}

impl Profile {
    /// Checks a worker, and the number of shards that it asks for, if it does.
    pub fn check(&self, shards: Option<u32>) -> Result<Option<SegmentCount>, Invalid> {
        if self.name.is_empty() {
            return Err(Invalid::NoName);
        }
        if self.labels.len() > MAX_LABELS || self.texts().map(String::len).sum::<usize>() > MAX_TEXT_BYTES {
            return Err(Invalid::TooLong);
        }
        if self.texts().any(|text| text.contains(char::is_control)) {
            return Err(Invalid::Control);
        }
        if self.labels.contains_key("") {
            return Err(Invalid::NoKey);
        }
        if !(1..=MAX_WEIGHT).contains(&self.weight) {
            return Err(Invalid::Weight(self.weight));
        }
        if !(LEAST_LEASE..=LONGEST_TIME).contains(&self.lease) {
            return Err(Invalid::Lease(self.lease));
        }
        if self.grace.max(self.handover) > LONGEST_TIME {
            return Err(Invalid::Time(self.grace.max(self.handover)));
        }
        let count = |shards: u32| {
            let count = SegmentCount::new(shards.into()).ok();
            count.filter(|count| count.get() <= MAX_SHARDS).ok_or(Invalid::Shards(shards))
        };
        shards.map(count).transpose()
    }

    /// The name, the address, and the key and value of each label.
    pub(super) fn texts(&self) -> impl Iterator<Item = &String> {
        [&self.name, &self.address]
            .into_iter()
            .chain(self.labels.iter().flat_map(|(key, value)| [key, value]))
    }
}

/// A worker asks for a lease, or to keep it, and says which shards it still holds.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Renewal {
    /// The worker's clock before it sent this. A manager only sends it back.
    pub sent: Moment,
    /// The revision of the last assignment that the worker has followed.
    pub revision: u64,
    /// The shards on which it works, also those that it is giving away.
    pub holding: BTreeSet<Shard>,
    /// The shards whose work has failed, as long as it sees their claims. It may have released them.
    pub returning: BTreeSet<Shard>,
    /// Why the last of these has failed.
    pub error: Option<WorkError>,
    /// It leaves the group, and will never begin a shard again.
    pub is_leaving: bool,
}

impl Renewal {
    /// Whether the worker doesn't work on a shard under this token, and never will.
    pub(super) fn releases(&self, shard: Shard, fence: u64) -> bool {
        let is_past = fence <= self.revision || self.is_leaving || planted(Mutant::UnseenClaimReleased);
        is_past && !self.holding.contains(&shard)
    }

    /// Whether the work under this token has failed.
    pub(super) fn returns(&self, shard: Shard, fence: u64) -> bool {
        fence <= self.revision && self.returning.contains(&shard) && !planted(Mutant::ReturnUnlimited)
    }
}

/// A manager answers a renewal, or tells a worker that its claims have changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Assignment {
    /// [`Renewal::sent`] of the last renewal that was answered.
    pub answers: Moment,
    /// Whether that one has renewed the lease.
    pub is_renewed: bool,
    /// The revision of the table.
    pub revision: u64,
    /// The number of the group's shards.
    pub shards: SegmentCount,
    /// The claims that name the worker.
    pub grants: Vec<Grant>,
}

/// A claim, as its holder sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    /// The shard.
    pub shard: Shard,
    /// The fencing token.
    pub fence: u64,
    /// The worker has to finish its work and release the shard.
    pub is_revoked: bool,
}
