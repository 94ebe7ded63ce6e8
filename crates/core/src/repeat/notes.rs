//! Notes: which records an owner has stored lately, with their [labels](super::label).
//!
//! They are kept in memory, and the oldest are dropped. The notes are complete above a stamp, the *horizon*. After a
//! start that is the owner's clock. A note has a label only if the owner has accepted the record from the coordinator
//! that made it. Repair and write-backs leave notes without labels.
//!
//! A write only appends its note. Each note points to the last one of its bucket, so a search reads few of them.
//!
//! A grant brings an [`Excerpt`]. Nodes of other versions read its format, so it must not change. It has the horizon
//! (8), and for each note the version (16) and the label (4 + n). Numbers are big-endian.

use super::label::take_version;
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::Stamp;
use bytes::{Buf, BufMut, Bytes};
use foldhash::fast::FixedState;
use std::collections::VecDeque;
use std::hash::BuildHasher;

/// The most notes. They take 12 MiB, and reach back a second at 260,000 writes a second.
const MOST: usize = 1 << 18;

/// The most bytes of all labels. Their list may reserve twice as much.
const MOST_LABEL_BYTES: usize = 8 << 20;

/// At either limit, this part of the notes is dropped at once.
const DROPPED_PART: usize = 16;

/// Few enough that their table stays in the processor's cache.
const BUCKETS: usize = 4096;

/// The largest excerpt. It has to fit into a message, together with the largest record.
const MOST_EXCERPT_BYTES: usize = 1 << 20;

#[derive(Debug)]
struct Note {
    /// The [`hash`] of its key.
    key: u64,
    version: Version,
    /// The number of the last note before it in its bucket.
    previous: u64,
    /// Where its label is, among all label bytes so far.
    label: std::ops::Range<u64>,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Notes {
    horizon: Stamp,
    most: usize,
    list: VecDeque<Note>,
    labels: VecDeque<u8>,
    /// The number of the first note in the list. They count from 1.
    first: u64,
    /// How many bytes of labels were dropped.
    dropped_bytes: u64,
    /// The number of the last note of each bucket.
    last: Vec<u64>,
}

/// Tells keys apart. The token alone would not do, because anybody can find two keys with the same MD5.
fn hash(key: &[u8], token: u128) -> u64 {
    FixedState::default().hash_one(key) ^ token as u64
}

impl Notes {
    /// The notes of an owner that has stored nothing above this stamp.
    pub fn new(horizon: Stamp) -> Self {
        let horizon = if planted(Mutant::NoHorizonAfterRestart) { 0 } else { horizon };
        let (list, labels, last) = Default::default();
        Notes { horizon, most: MOST, list, labels, first: 1, dropped_bytes: 0, last }
    }

    /// Keeps at most so many notes from now on, so that a short test sees them dropped.
    #[cfg(any(test, feature = "testing"))]
    pub fn limit(&mut self, most: usize) {
        self.most = most;
    }

    /// The owner may have stored records up to this stamp of which it has no notes.
    pub(crate) fn raise_horizon(&mut self, stamp: Stamp) {
        self.horizon = self.horizon.max(stamp);
    }

    /// The owner has stored this version of a key. The label may be empty.
    pub(crate) fn add(&mut self, (key, token): (&[u8], u128), version: Version, label: &[u8]) {
        if version.hlc <= self.horizon {
            return;
        }
        let label = if label.len() <= MOST_EXCERPT_BYTES { label } else { &[] };
        while self.list.len() >= self.most || self.labels.len() + label.len() > MOST_LABEL_BYTES {
            self.drop_oldest();
        }
        self.last.resize(BUCKETS, 0);
        let (key, start) = (hash(key, token), self.dropped_bytes + self.labels.len() as u64);
        let number = self.first + self.list.len() as u64;
        let previous = std::mem::replace(&mut self.last[key as usize % BUCKETS], number);
        self.list.push_back(Note { key, version, previous, label: start..start + label.len() as u64 });
        self.labels.extend(label);
    }

    fn drop_oldest(&mut self) {
        let (count, before) = (self.list.len().div_ceil(DROPPED_PART), self.dropped_bytes);
        for note in self.list.drain(..count) {
            if !planted(Mutant::NoHorizonAfterDropping) {
                self.horizon = self.horizon.max(note.version.hlc);
            }
            self.dropped_bytes = note.label.end;
        }
        self.first += count as u64;
        self.labels.drain(..(self.dropped_bytes - before) as usize);
    }

    /// The [`Excerpt`] with the notes of a key above a stamp. If that would be too large, it has no notes and no use.
    pub fn excerpt(&self, (key, token): (&[u8], u128), floor: Stamp) -> Bytes {
        let (key, mut excerpt) = (hash(key, token), self.horizon.to_be_bytes().to_vec());
        let note = |number: u64| self.list.get(number.checked_sub(self.first)? as usize);
        let last = self.last.get(key as usize % BUCKETS).and_then(|last| note(*last));
        let bucket = std::iter::successors(last, |it| note(it.previous));
        for Note { version, label, .. } in bucket.filter(|it| it.key == key && it.version.hlc > floor) {
            let [start, end] = [label.start, label.end].map(|at| (at - self.dropped_bytes) as usize);
            excerpt.put_u64(version.hlc);
            excerpt.put_u64(version.node);
            excerpt.put_u32((end - start) as u32);
            excerpt.extend(self.labels.range(start..end));
            if excerpt.len() > MOST_EXCERPT_BYTES {
                return Bytes::copy_from_slice(&Stamp::MAX.to_be_bytes());
            }
        }
        excerpt.into()
    }
}

/// What one owner has noted of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Excerpt {
    /// Every version above this stamp and above the floor that the owner has ever stored is listed.
    pub horizon: Stamp,
    /// The versions with their labels, which may be empty. A version may be listed several times.
    pub notes: Vec<(Version, Bytes)>,
}

impl Excerpt {
    /// Reads what [`Notes::excerpt`] has written; `None` if it is invalid.
    pub fn read(mut bytes: Bytes) -> Option<Self> {
        let (horizon, mut notes) = (bytes.try_get_u64().ok()?, Vec::new());
        while !bytes.is_empty() {
            let (version, length) = (take_version(&mut bytes)?, bytes.try_get_u32().ok()? as usize);
            notes.push((version, (length <= bytes.len()).then(|| bytes.split_to(length))?));
        }
        Some(Excerpt { horizon, notes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: (&[u8], u128) = (b"k", 1);

    fn at(hlc: u64) -> Version {
        Version { hlc, node: 1 }
    }

    fn read(notes: &Notes, floor: Stamp) -> Excerpt {
        Excerpt::read(notes.excerpt(KEY, floor)).unwrap()
    }

    #[test]
    fn an_excerpt_has_the_notes_of_its_key_above_the_floor() {
        let mut notes = Notes::new(2);
        for (key, hlc, label) in [(KEY, 2, "a"), (KEY, 3, "b"), ((b"same MD5", 1), 4, "c"), (KEY, 5, "")] {
            notes.add(key, at(hlc), label.as_bytes());
        }
        let listed = vec![(at(5), Bytes::new()), (at(3), "b".into())];
        assert_eq!(read(&notes, 0), Excerpt { horizon: 2, notes: listed });
        assert_eq!(read(&notes, 3).notes.len(), 1);
    }

    #[test]
    fn the_notes_stay_within_32_mib_and_are_complete_above_the_horizon() {
        for label_bytes in [10, 70, 100_000] {
            let (mut notes, label) = (Notes::new(0), vec![7; label_bytes]);
            let count = 3 * MOST.min(MOST_LABEL_BYTES / label_bytes) as u64;
            let is_of_key = |hlc: &u64| hlc.is_multiple_of(count / 20);
            for hlc in 1..=count {
                notes.add(if is_of_key(&hlc) { KEY } else { (b"other", hlc.into()) }, at(hlc), &label);
            }
            let bytes = notes.list.capacity() * size_of::<Note>() + notes.labels.capacity() + 8 * BUCKETS;
            assert!(bytes < 32 << 20, "{bytes}");
            let Excerpt { horizon, notes } = read(&notes, 0);
            assert!((count / 2..count * 3 / 4).contains(&horizon), "{horizon} of {count}");
            let expected =
                (horizon + 1..=count).rev().filter(is_of_key).map(|hlc| (at(hlc), label.clone().into()));
            assert!(notes.into_iter().eq(expected));
        }
    }

    #[test]
    fn an_excerpt_that_would_be_too_large_claims_nothing() {
        let mut notes = Notes::new(0);
        (1..=3).for_each(|hlc| notes.add(KEY, at(hlc), &vec![7; MOST_EXCERPT_BYTES / 2]));
        assert_eq!(read(&notes, 0), Excerpt { horizon: Stamp::MAX, notes: Vec::new() });
        assert_eq!(read(&notes, 2).notes.len(), 1);
    }
}
