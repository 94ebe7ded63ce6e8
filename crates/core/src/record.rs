//! Records: the value or tombstone that is stored under a key, and the rule that decides which of two records wins.
//!
//! A value that was damaged on a disk is [*lost*](Record::lost) on that owner. Its record keeps the version, so it
//! still hides older values, and a good copy of the same version replaces it.

pub mod clock;
pub mod database;
pub mod intent;
pub mod redacted;
pub mod structure;
pub mod ttl;
pub mod wall;

use crate::mutants::{Mutant, planted};
use crate::record::clock::{Stamp, wall_ms};
use bytes::Bytes;
use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

/// The longest key, in bytes. The shortest is one byte.
pub const MAX_KEY_BYTES: usize = 4096;

/// The longest value, in bytes.
pub const MAX_VALUE_BYTES: usize = 1 << 20;

/// The longest value that a replica stores, in bytes. An [intent] has two values.
pub const MAX_STORED_BYTES: usize = 2 * MAX_VALUE_BYTES + 1024;

/// Keys that begin with this are [thrifty's own](database::is_internal), or belong to another [database] than 0. Scans
/// and watches of other prefixes don't show them. It is random, so that no key of an earlier version has it.
pub const RESERVED_KEY: &str = "~thrifty-6f99afde733d20c3ac091cb9/";

/// Whether a key begins with [`RESERVED_KEY`].
pub fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(RESERVED_KEY.as_bytes())
}

/// The longest content type, in bytes.
pub const MAX_CONTENT_TYPE_BYTES: usize = 255;

/// Content types that begin with this are thrifty's own. Clients can write only those of valid [structure]s. It is
/// random, so that no value of an earlier version has it.
pub const RESERVED_CONTENT_TYPE: &str = "x-thrifty-e6015909b65650bfe1dc58a7/";

/// The content type of a [lost](Record::lost) value.
pub const LOST_CONTENT_TYPE: &str = "x-thrifty-e6015909b65650bfe1dc58a7/lost";

/// The content type of a folder in an [ordered scan](crate::request::ordered). No stored record has it.
pub const FOLDER_CONTENT_TYPE: &str = "x-thrifty-e6015909b65650bfe1dc58a7/folder";

/// When and by which node a record was written. Versions are totally ordered. The default is [`Version::ABSENT`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Version {
    /// The stamp of its writer's hybrid logical clock.
    pub hlc: Stamp,
    /// The low half of its writer's node id.
    pub node: u64,
}

impl Version {
    /// The version of a key without a record. It is lower than every other version.
    pub const ABSENT: Version = Version { hlc: 0, node: 0 };

    /// The time of its writer's clock, in milliseconds since 1970.
    pub fn wall_ms(self) -> u64 {
        wall_ms(self.hlc)
    }

    /// The lowest version with this [time](Version::wall_ms).
    pub fn first_at(wall_ms: u64) -> Version {
        Version { hlc: wall_ms.saturating_mul(1 << 16), node: 0 }
    }
}

/// The text is not a version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "a version is written as two numbers with a hyphen between them, as in 1a28431ca900000-3c9eff6f6d15352c"
)]
pub struct BadVersion;

impl FromStr for Version {
    type Err = BadVersion;

    fn from_str(text: &str) -> Result<Self, BadVersion> {
        let (hlc, node) = text.split_once('-').ok_or(BadVersion)?;
        let number = |digits: &str| match digits.starts_with('+') {
            true => Err(BadVersion),
            false => u64::from_str_radix(digits, 16).map_err(|_error| BadVersion),
        };
        Ok(Version { hlc: number(hlc)?, node: number(node)? })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}", self.hlc, self.node)
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}@{:04x}", self.wall_ms(), self.hlc & 0xffff, self.node & 0xffff)
    }
}

/// One stored unit: a value, or a tombstone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The version of the write.
    pub version: Version,
    /// The version that clients know. It differs from `version` if a later request has only renewed the record, without
    /// a change. A [placeholder](Record::placeholder) has its own version here.
    pub renews: Option<Version>,
    /// When the value expires, in milliseconds since 1970. From then on the key reads as absent.
    pub expires_at_ms: Option<u64>,
    /// The value; `None` is a tombstone, a delete that has a version.
    pub value: Option<Bytes>,
    /// The MIME type of the value, if its writer gave one; otherwise empty.
    pub content_type: String,
    /// Its *lock*, a version that is newer than `version`. In a page of a scan, it marks a record that may not be
    /// committed. Stored records have one only from a conditional write of an earlier program, until the upgrade.
    pub promised: Option<Version>,
}

impl Record {
    /// A value without expiry or content type.
    pub fn value(version: Version, value: impl Into<Bytes>) -> Self {
        Record { value: Some(value.into()), ..Record::tombstone(version) }
    }

    /// A delete.
    pub fn tombstone(version: Version) -> Self {
        Record {
            version,
            renews: None,
            expires_at_ms: None,
            value: None,
            content_type: String::new(),
            promised: None,
        }
    }

    /// What replaces the lock of a key without a record, if its request has changed nothing. It acts as any tombstone,
    /// but a watch can tell that it has deleted no value.
    pub fn placeholder(version: Version) -> Self {
        Record { renews: Some(version), ..Record::tombstone(version) }
    }

    /// Whether it is a [placeholder](Record::placeholder). A renewal of one is not.
    pub fn is_placeholder(&self) -> bool {
        self.value.is_none() && self.renews == Some(self.version)
    }

    /// How an earlier program has stored the lock of a key without a record.
    #[cfg(any(test, feature = "testing"))]
    pub fn lock(version: Version) -> Self {
        Record { promised: Some(version), ..Record::tombstone(Version::ABSENT) }
    }

    /// What remains of this record if its value is damaged. The value is empty, and no client may get it.
    pub fn lost(self) -> Self {
        Record { value: Some(Bytes::new()), content_type: LOST_CONTENT_TYPE.into(), ..self }
    }

    /// Whether its value is [lost](Record::lost).
    pub fn is_lost(&self) -> bool {
        self.content_type == LOST_CONTENT_TYPE && self.value.is_some()
    }

    /// Whether its value is lost, and has not expired at the time `now_ms`.
    pub fn is_lost_at(&self, now_ms: u64) -> bool {
        self.is_lost() && self.visible(now_ms).is_some()
    }

    /// The size of its value.
    pub fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }

    /// The version to show to clients.
    pub fn shown_version(&self) -> Version {
        self.renews.unwrap_or(self.version)
    }

    /// Whether the key is locked for a newer version.
    pub fn is_locked(&self) -> bool {
        self.promised.is_some()
    }

    /// The same record with a lock for this version, unless that version is not newer than the record.
    pub fn with_lock(self, version: Option<Version>) -> Record {
        Record { promised: version.filter(|version| *version > self.version), ..self }
    }

    /// The value at the time `now_ms`; `None` if it is deleted or expired.
    pub fn visible(&self, now_ms: u64) -> Option<&Bytes> {
        self.value.as_ref().filter(|_| self.expired_at(now_ms).is_none())
    }

    /// When its value has expired, if that is over at the time `now_ms`.
    pub fn expired_at(&self, now_ms: u64) -> Option<u64> {
        self.expires_at_ms.filter(|at_ms| *at_ms <= now_ms)
    }

    /// Whether it expires, and at another time than the value that it has replaced.
    pub fn has_new_expiry(&self, replaced_at_ms: Option<u64>) -> bool {
        self.expires_at_ms.is_some() && self.expires_at_ms != replaced_at_ms
    }

    /// What a read has found at the time `now_ms`, for a watch. A key without a record has a tombstone of version
    /// [`Version::ABSENT`]. A record that has expired has no value, but keeps its time.
    pub fn as_read(found: Option<Record>, now_ms: u64) -> Record {
        let record = found.unwrap_or(Record::tombstone(Version::ABSENT));
        Record { value: record.visible(now_ms).cloned(), ..record }
    }

    /// The order that decides which record wins: the one with the newer version. Two records with the same version
    /// should be equal. If they are not, all nodes must still agree, so a tombstone wins and a lost value loses. Then
    /// the greater value, expiry, content type and renewed version win. Locks don't count.
    pub fn precedence(&self, other: &Record) -> Ordering {
        let is_good = |r: &Record| if planted(Mutant::LostValueWins) { r.is_lost() } else { !r.is_lost() };
        let rank = |r: &Record| (r.value.is_none(), is_good(r));
        self.version
            .cmp(&other.version)
            .then_with(|| rank(self).cmp(&rank(other)))
            .then_with(|| self.value.cmp(&other.value))
            .then_with(|| self.expires_at_ms.cmp(&other.expires_at_ms))
            .then_with(|| self.content_type.cmp(&other.content_type))
            .then_with(|| self.renews.cmp(&other.renews))
    }

    /// The winner of two records of one key, with the newer lock of both. Commutative, associative, idempotent.
    pub fn merge(self, other: Record) -> Record {
        let promised = self.promised.max(other.promised);
        let winner = if self.precedence(&other) == Ordering::Less { other } else { self };
        winner.with_lock(promised)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn records() -> impl Strategy<Value = Record> {
        let version = (0..3u64, 0..2u64).prop_map(|(hlc, node)| Version { hlc, node });
        let value = proptest::option::of(proptest::collection::vec(0..3u8, 0..2).prop_map(Bytes::from));
        let promised = proptest::option::of((0..4u64).prop_map(|hlc| Version { hlc, node: 0 }));
        (version, value, proptest::option::of(0..3u64), promised).prop_map(
            |(version, value, expires_at_ms, promised)| {
                Record { expires_at_ms, value, ..Record::tombstone(version) }.with_lock(promised)
            },
        )
    }

    proptest! {
        #[test]
        fn merge_is_commutative_associative_and_idempotent(a in records(), b in records(), c in records()) {
            prop_assert_eq!(a.clone().merge(b.clone()), b.clone().merge(a.clone()));
            prop_assert_eq!(
                a.clone().merge(b.clone()).merge(c.clone()),
                a.clone().merge(b.merge(c))
            );
            prop_assert_eq!(a.clone().merge(a.clone()), a);
        }
    }

    #[test]
    fn a_version_can_be_written_and_read() {
        let version = Version { hlc: 0x1a2, node: u64::MAX };
        assert_eq!(version.to_string().parse(), Ok(version));
        for bad in ["", "-", "1", "1-", "1-g", "+1-1", "1-1-1", " 1-1", "10000000000000000-1"] {
            assert_eq!(bad.parse::<Version>(), Err(BadVersion), "{bad}");
        }
    }

    #[test]
    fn ties_go_to_the_tombstone_and_then_to_the_greater_value() {
        let at = Version { hlc: 7, node: 1 };
        let (a, b, gone) = (Record::value(at, "a"), Record::value(at, "b"), Record::tombstone(at));
        assert_eq!(a.clone().merge(b.clone()), b);
        assert_eq!(gone.clone().merge(b.clone()), gone);
        let newer = Record::value(Version { hlc: 8, node: 0 }, "");
        assert_eq!(newer.clone().merge(gone), newer);
    }

    #[test]
    fn a_lost_value_hides_older_ones_and_loses_to_a_good_copy() {
        let value = |hlc| Record::value(Version { hlc, node: 1 }, "");
        let winners = || [6, 7].map(|hlc| value(7).lost().merge(value(hlc)));
        assert_eq!(winners(), [value(7).lost(), value(7)]);
        assert!(LOST_CONTENT_TYPE.starts_with(RESERVED_CONTENT_TYPE));
        crate::mutants::plant(Some(Mutant::LostValueWins));
        assert!(winners()[1].is_lost(), "this test would not notice the mistake");
    }

    #[test]
    fn a_lock_ends_with_a_record_that_is_as_new() {
        let at = |hlc| Version { hlc, node: 1 };
        let locked = Record::lock(at(5)).merge(Record::value(at(3), "x"));
        assert_eq!((locked.promised, locked.version), (Some(at(5)), at(3)));
        assert!(!locked.merge(Record::value(at(5), "y")).is_locked());
    }

    #[test]
    fn an_expired_record_reads_as_absent() {
        let record = Record { expires_at_ms: Some(100), ..Record::value(Version { hlc: 1, node: 1 }, "x") };
        assert!(record.visible(99).is_some());
        assert!(record.visible(100).is_none());
    }
}
