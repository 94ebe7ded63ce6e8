//! Notices that clients have written to the source during an import.
//!
//! Redis has no snapshot for its clients. A job that a worker moves between two lists may arrive in both, or in
//! neither. The source's counter of writes usually shows whether that can have happened. Otherwise the import reads
//! all keys again, and compares them with the digests of the first [`Reading`]. A key that expires is no write.

use super::source::Source;
use crate::cli::{Exit, Failure};
use std::hash::{DefaultHasher, Hash, Hasher};
use thrifty_core::backup::pieces::Piece;
use thrifty_core::record::structure::{Kind, Structure};
use thrifty_wire::text::now_ms;

/// A key may seem to expire so much too early, because the source has another clock.
const EXPIRY_TOLERANCE_MS: u64 = 1000;

/// Whether clients have written to the keys that were imported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Unchanged,
    Changed,
    /// Only a second reading can tell.
    Unknown,
}

/// The failure of an import whose source has changed.
pub(super) fn changed() -> Failure {
    let why = "clients have written to the source during the import, so the copy may lack data or have some twice. \
               Stop its writers and workers, and import again, or accept such a copy with --trial";
    Failure::new(Exit::Conflict, why)
}

/// Compares what the source has said at the start and at the end. `database` is the only one that was imported.
pub(super) fn by_counter(before: &Source, after: &Source, database: Option<u64>) -> Verdict {
    let (Some(first), Some(last)) = (before.writes(), after.writes()) else { return Verdict::Unknown };
    // Each save resets the counter.
    if first.last_save != last.last_save || last.count < first.count {
        return Verdict::Unknown;
    }
    if first.count == last.count {
        return Verdict::Unchanged;
    }
    // The counter is for all databases.
    if database
        .is_some_and(|only| before.may_use_other_databases(only) || after.may_use_other_databases(only))
    {
        return Verdict::Unknown;
    }
    // A master tells its replicas of an expiry with a `DEL`, which they count.
    if !after.is_master() && before.may_have_expiring_keys() {
        return Verdict::Unknown;
    }
    Verdict::Changed
}

/// A hash of a key's content. It depends neither on the order of members nor on where the pieces end.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Digest(u64);

impl Digest {
    /// Adds a string, a collection, or a piece of one.
    pub(super) fn add(&mut self, value: &[u8], content_type: &str) {
        let kind = Piece::of(content_type).map(|piece| piece.kind).or_else(|| Kind::of(content_type));
        let Some(structure) = kind.and_then(|kind| Structure::decode(kind, value)) else {
            self.0 = self.0.wrapping_add(hash(value));
            return;
        };
        for entry in structure.entries {
            let member = hash((structure.kind.name(), entry.name, entry.value, entry.score.to_bits()));
            self.0 = self.0.wrapping_add(member);
        }
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A key as it was read.
pub(super) struct Seen {
    /// A hash of its database and its name.
    name: u64,
    digest: Digest,
    /// From this time on it may be missing. That is `u64::MAX` for a key that never expires.
    needed_until_ms: u64,
}

impl Seen {
    pub(super) fn new(database: u64, key: &[u8], content: Digest, expires_at_ms: Option<u64>) -> Self {
        let digest = Digest(hash((content.0, expires_at_ms.is_some())));
        Seen { name: hash((database, key)), digest, needed_until_ms: expires_at_ms.unwrap_or(u64::MAX) }
    }
}

/// The keys of the first reading.
#[derive(Default)]
pub(super) struct Reading {
    keys: Vec<Seen>,
    /// Whether a key is known to have changed.
    pub(super) has_changed: bool,
}

impl Reading {
    pub(super) fn add(&mut self, key: Seen) {
        self.keys.push(key);
    }

    /// Ends the first reading. A scan may have listed a key twice.
    pub(super) fn finish(&mut self) {
        self.keys.sort_unstable_by_key(|key| key.name);
        self.keys.dedup_by_key(|key| (key.name, key.digest));
        self.has_changed |= self.keys.windows(2).any(|pair| pair[0].name == pair[1].name);
    }

    /// Compares a key of the second reading with the first one.
    pub(super) fn compare(&mut self, again: &Seen) {
        match self.keys.binary_search_by_key(&again.name, |key| key.name) {
            Ok(index) if self.keys[index].digest == again.digest => self.keys[index].needed_until_ms = 0,
            _ => self.has_changed = true,
        }
    }

    /// The result, after the second reading has ended.
    pub(super) fn verdict(&self) -> Verdict {
        let expired_ms = now_ms() + EXPIRY_TOLERANCE_MS;
        let was_deleted = |key: &Seen| key.needed_until_ms > expired_ms;
        if self.has_changed || self.keys.iter().any(was_deleted) {
            Verdict::Changed
        } else {
            Verdict::Unchanged
        }
    }
}
