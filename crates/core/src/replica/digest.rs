//! Digests: a short summary of a set of records, by which two replicas find out whether they hold the same.
//!
//! A digest is the sum of one hash per record. So a replica can update it with each record that it adds or removes, and
//! the order of records does not matter.
//!
//! If two replicas have equal digests, they hold the same keys at the same versions. The probability of an accidental
//! collision is about 2^-128. Digests do not protect against an attacker who searches for collisions, because replicas
//! trust each other.

use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::ring::token::Token;
use bytes::Bytes;
use std::collections::BTreeMap;

/// What a digest covers of a record: its version, and the version for which it is locked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Held {
    /// The record's version.
    pub version: Version,
    /// Its [lock](Record::promised).
    pub promised: Option<Version>,
}

impl From<Version> for Held {
    fn from(version: Version) -> Self {
        Held { version, promised: None }
    }
}

impl From<&Record> for Held {
    fn from(record: &Record) -> Self {
        Held { version: record.version, promised: record.promised }
    }
}

/// The digest of a set of (key, version).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Hash)]
pub struct Digest(pub u128);

impl Digest {
    /// Puts a key at a version into the set.
    pub fn add(&mut self, key: Token, held: impl Into<Held>) {
        self.0 = self.0.wrapping_add(hash(key, held.into()));
    }

    /// Takes it out again.
    pub fn remove(&mut self, key: Token, held: impl Into<Held>) {
        self.0 = self.0.wrapping_sub(hash(key, held.into()));
    }
}

/// The number of parts of a slot, each with its own digest. If two replicas differ, they only need to list the records
/// in the parts that differ.
pub const PARTS: usize = 64;

/// The part that a key belongs to: the lowest bits of its token, which don't decide the segment.
pub fn part_of(key: Token) -> usize {
    (key.0 % PARTS as u128) as usize
}

/// A set of (key, version), digested part by part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Parts(pub [Digest; PARTS]);

impl Default for Parts {
    fn default() -> Self {
        Parts([Digest::default(); PARTS])
    }
}

impl Parts {
    /// Puts a key at a version into the set.
    pub fn add(&mut self, key: Token, held: impl Into<Held>) {
        self.0[part_of(key)].add(key, held);
    }

    /// Takes it out again.
    pub fn remove(&mut self, key: Token, held: impl Into<Held>) {
        self.0[part_of(key)].remove(key, held);
    }

    /// The digest of the whole set.
    pub fn total(&self) -> Digest {
        Digest(self.0.iter().fold(0, |sum, part| sum.wrapping_add(part.0)))
    }

    /// The parts in which two sets differ.
    pub fn differing(&self, other: &Parts) -> PartSet {
        let seen = !planted(Mutant::DifferencesOverlooked);
        let differ = (0..PARTS).filter(|&part| seen && self.0[part] != other.0[part]);
        PartSet(differ.fold(0, |set, part| set | 1 << part))
    }
}

/// A set of parts, with one bit for each of the [`PARTS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartSet(pub u64);

impl PartSet {
    /// A whole segment.
    pub const ALL: PartSet = PartSet(u64::MAX);

    /// The numbers of the parts, in order.
    pub fn iter(self) -> impl Iterator<Item = usize> {
        (0..PARTS).filter(move |part| self.0 >> part & 1 == 1)
    }

    /// Whether a key belongs to one of them.
    pub fn holds(self, key: Token) -> bool {
        self.0 >> part_of(key) & 1 == 1
    }
}

/// A short hash of a key at a version, for long lists. Two different ones collide with a probability of 2^-64. A record
/// that collides is not copied.
pub fn fingerprint(key: Token, held: impl Into<Held>) -> u64 {
    let hash = hash(key, held.into());
    // Only the high word depends on the version's node, and two nodes may write with the same stamp. So both words
    // count.
    (hash >> 64) as u64 ^ hash as u64
}

/// The most segments that are compared in one request: the answer takes a kilobyte for each that differs.
pub const MAX_COMPARED: usize = 1024;

/// The most fingerprints in one request, 8 bytes each.
pub const MAX_FINGERPRINTS: usize = 256 << 10;

/// The fingerprints of a node's records in some parts of a segment. With them, another owner sends only the rest.
#[derive(Debug, Default)]
pub struct Fingerprints {
    by_part: BTreeMap<usize, Vec<u64>>,
    after: Option<Bytes>,
}

impl Fingerprints {
    /// An empty list for these parts.
    pub fn of(parts: PartSet) -> Self {
        Fingerprints { by_part: parts.iter().map(|part| (part, Vec::new())).collect(), after: None }
    }

    /// The last key so far.
    pub fn after(&self) -> Option<Bytes> {
        self.after.clone()
    }

    /// Adds the next records of the segment.
    pub fn add(&mut self, records: &[(Bytes, Record)]) {
        for (key, record) in records {
            let token = Token::of(key);
            if let Some(list) = self.by_part.get_mut(&part_of(token)) {
                list.push(fingerprint(token, record));
            }
        }
        self.after = records.last().map(|(key, _)| key.clone()).or(self.after.take());
    }

    /// Puts the parts into as few requests as they fit in, each with at most `most` fingerprints.
    pub fn into_batches(self, most: usize) -> Vec<(PartSet, Vec<u64>)> {
        let mut batches: Vec<(PartSet, Vec<u64>)> = Vec::new();
        for (part, mut list) in self.by_part {
            // The owner then also sends the records that are left out, which does no harm.
            list.truncate(most);
            match batches.last_mut() {
                Some((parts, last)) if last.len() + list.len() <= most => {
                    parts.0 |= 1 << part;
                    last.append(&mut list);
                }
                _ => batches.push((PartSet(1 << part), list)),
            }
        }
        batches
    }
}

/// A lock counts like a version of its own. Its bits are inverted, so that it differs from a record of that version.
fn hash(key: Token, Held { version, promised }: Held) -> u128 {
    let lock = promised.map(|Version { hlc, node }| Version { hlc: !hlc, node: !node });
    hash_version(key, version).wrapping_add(lock.map_or(0, |lock| hash_version(key, lock)))
}

/// The token is already an MD5, so it only has to be mixed with the version.
fn hash_version(key: Token, version: Version) -> u128 {
    let low = mix(key.0 as u64 ^ mix(version.hlc));
    let high = mix((key.0 >> 64) as u64 ^ mix(version.node ^ version.hlc.rotate_left(32)));
    u128::from(high) << 64 | u128::from(low)
}

/// The finalizer of SplitMix64 (Steele, Lea, Flood 2014): every input bit reaches every output bit.
fn mix(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(hlc: u64) -> Version {
        Version { hlc, node: 9 }
    }

    #[test]
    fn order_does_not_matter_and_what_was_added_can_be_removed() {
        let (a, b) = (Token::of(b"a"), Token::of(b"b"));
        let mut one = Digest::default();
        one.add(a, at(1));
        one.add(b, at(2));
        let mut two = Digest::default();
        two.add(b, at(2));
        two.add(a, at(5));
        assert_ne!(one, two);
        two.remove(a, at(5));
        two.add(a, at(1));
        assert_eq!(one, two);
    }

    #[test]
    fn parts_add_up_and_show_where_sets_differ() {
        let (mut one, mut two) = (Parts::default(), Parts::default());
        for n in 0..1000u32 {
            one.add(Token::of(&n.to_be_bytes()), at(1));
            two.add(Token::of(&n.to_be_bytes()), at(1));
        }
        assert_eq!(one.differing(&two), PartSet(0));
        let changed = Token::of(&7u32.to_be_bytes());
        two.remove(changed, at(1));
        two.add(changed, at(2));
        let differing = one.differing(&two);
        assert_eq!(differing.0.count_ones(), 1);
        assert!(differing.holds(changed));
        assert_ne!(one.total(), two.total());
        assert_ne!(fingerprint(changed, at(1)), fingerprint(changed, at(2)));
    }

    #[test]
    fn records_of_two_nodes_with_the_same_stamp_have_different_fingerprints() {
        let (key, one) = (Token::of(b"a"), at(1));
        let prints = [one, Version { node: 10, ..one }, at(2)].map(|version| fingerprint(key, version));
        assert!(prints[0] != prints[1] && prints[0] != prints[2] && prints[1] != prints[2], "{prints:?}");
        assert_ne!(fingerprint(Token::of(b"b"), one), prints[0]);
    }

    #[test]
    fn many_fingerprints_are_sent_in_several_requests() {
        let by_part = BTreeMap::from([(0, vec![1; 1000]), (3, vec![2; MAX_FINGERPRINTS + 1]), (5, vec![3])]);
        let batches = Fingerprints { by_part, after: None }.into_batches(MAX_FINGERPRINTS);
        let sizes: Vec<_> = batches.iter().map(|(parts, list)| (parts.0, list.len())).collect();
        assert_eq!(sizes, [(1, 1000), (1 << 3, MAX_FINGERPRINTS), (1 << 5, 1)]);
    }

    #[test]
    fn a_lock_makes_a_difference() {
        let (key, version) = (Token::of(b"a"), at(1));
        let prints =
            [None, Some(at(2)), Some(at(3))].map(|promised| fingerprint(key, Held { version, promised }));
        assert!(prints[0] != prints[1] && prints[1] != prints[2] && prints[0] != prints[2], "{prints:?}");
        assert_eq!(prints[0], fingerprint(key, version));
    }

    #[test]
    fn versions_and_keys_cannot_be_swapped() {
        let sum = |pairs: [(&str, u64); 2]| {
            let mut digest = Digest::default();
            pairs.iter().for_each(|(key, hlc)| digest.add(Token::of(key.as_bytes()), at(*hlc)));
            digest
        };
        assert_ne!(sum([("a", 1), ("b", 2)]), sum([("a", 2), ("b", 1)]));
    }
}
