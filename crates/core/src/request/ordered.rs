//! Ordered scans: merges the keys of all segments, each of which is in key order already.
//!
//! The [`Merge`] keeps its place in each segment, and the keys that it has read there. The nearest of these places is
//! the *horizon*: no segment has an unread key before it. So all keys up to the horizon can be returned. Then the next
//! round reads the segments that hold the horizon back, and others that will soon do so.
//!
//! Each segment is read [stretch by stretch](super::scan), as in any scan. So a key that exists all the time is
//! returned once, also while the ring changes. Usually only keys are read here, because the first value of each
//! segment could take a gigabyte together.

use super::question::{Direction, ScanPage, Stretch, prefix_end};
use crate::record::{FOLDER_CONTENT_TYPE, MAX_KEY_BYTES, Record, Version};
use crate::ring::segment_set::SegmentSet;
use crate::ring::token::{Segment, SegmentCount};
use bytes::Bytes;
use std::collections::VecDeque;

/// The page token before the first key, because an empty one ends a scan. It is reserved, so no key has this name.
pub const START: &str = "~thrifty-6f99afde733d20c3ac091cb9/start";

/// The memory for the keys of one page of each segment. A merge holds at most half as much again.
const PAGES_BYTES: usize = 12 << 20;

/// The first page of a segment is small, because many callers want only a few keys. Each further one grows by a factor,
/// until it fills its part of [`PAGES_BYTES`] or has [`MOST_PAGE_BYTES`].
const FIRST_PAGE_BYTES: usize = 512;
const GROWTH: usize = 3;
const MOST_PAGE_BYTES: usize = 64 << 10;

/// A merge of at most so many segments may read values, too. It keeps those of up to [`SMALL_VALUE_BYTES`].
const FEW_SEGMENTS: usize = 32;
const SMALL_VALUE_BYTES: usize = 8 << 10;

/// A round reads ahead in at most a quarter of the segments. It begins with fewer, and doubles them with each round.
const SEGMENTS_PER_AHEAD: usize = 4;

/// Added to a text, this gives a key after nearly all others that begin with that text.
const FAR: [u8; 8] = [0xff; 8];

/// Which keys an ordered scan returns, and in which direction. Keys are compared byte by byte.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Order {
    /// The lowest key; empty = none.
    pub first: Bytes,
    /// The highest key; empty = none.
    pub last: Bytes,
    /// Whether the scan begins with the highest key.
    pub backwards: bool,
    /// All keys that have this text after the scan's prefix are folded into a *folder*: their beginning up to and with
    /// that text. Empty = none.
    pub delimiter: Bytes,
}

impl Order {
    /// From the lowest key to the highest.
    pub fn ascending() -> Self {
        Order::default()
    }

    /// From the highest key to the lowest.
    pub fn descending() -> Self {
        Order { backwards: true, ..Order::default() }
    }

    /// Leaves out the keys below this one.
    #[must_use]
    pub fn first(self, first: impl Into<Bytes>) -> Self {
        Order { first: first.into(), ..self }
    }

    /// Leaves out the keys above this one.
    #[must_use]
    pub fn last(self, last: impl Into<Bytes>) -> Self {
        Order { last: last.into(), ..self }
    }

    /// Folds keys into folders at this text.
    #[must_use]
    pub fn delimiter(self, delimiter: impl Into<Bytes>) -> Self {
        Order { delimiter: delimiter.into(), ..self }
    }

    fn direction(&self) -> Direction {
        if self.backwards { Direction::Backward } else { Direction::Forward }
    }

    /// Whether a key is after the end of the range.
    fn is_beyond(&self, key: &[u8]) -> bool {
        let end = if self.backwards { &self.first } else { &self.last };
        !end.is_empty() && self.direction().compare(key, end).is_gt()
    }

    /// A place before the beginning of the range, and close to it.
    fn start(&self) -> Bytes {
        match (self.backwards, self.first.split_last()) {
            (true, _) if self.last.is_empty() => Bytes::new(),
            (true, _) if self.last.len() < MAX_KEY_BYTES => [&self.last[..], &[0]].concat().into(),
            (true, _) => prefix_end(&self.last).unwrap_or_default().into(),
            (false, Some((0, before))) => self.first.slice_ref(before),
            (false, Some((byte, before))) => far(&[before, &[byte - 1]].concat()),
            (false, None) => Bytes::new(),
        }
    }
}

fn far(text: &[u8]) -> Bytes {
    text.iter().chain(&FAR).take(MAX_KEY_BYTES).copied().collect()
}

/// What a merge has of one segment.
struct Source {
    /// The last key that was read or skipped; empty = none.
    after: Bytes,
    has_ended: bool,
    /// The keys that were read and not returned yet, and their memory.
    keys: VecDeque<(Bytes, Record)>,
    bytes: usize,
    page_bytes: usize,
}

fn memory((key, record): &(Bytes, Record)) -> usize {
    key.len() + record.value_bytes() + size_of::<(Bytes, Record)>()
}

/// See the module's documentation.
pub struct Merge {
    prefix: Bytes,
    order: Order,
    sources: Vec<Source>,
    /// Nothing up to this place is returned any more; empty = none.
    passed: Bytes,
    /// The last folder that was returned.
    folder: Option<Bytes>,
    /// See [`Merge::page_token`].
    page_token: Bytes,
    /// How many segments the next round reads ahead.
    ahead: usize,
    keys_only: bool,
}

impl Merge {
    /// Begins after a [page token](Merge::page_token), unless that is empty. No text has more bytes than a key.
    pub fn new(segments: SegmentCount, prefix: Bytes, order: Order, page_token: Bytes) -> Self {
        let source = |_| Source {
            after: Bytes::new(),
            has_ended: false,
            keys: VecDeque::new(),
            bytes: 0,
            page_bytes: FIRST_PAGE_BYTES,
        };
        let (sources, passed) = (segments.all().map(source).collect(), order.start());
        let mut merge = Merge {
            prefix,
            order,
            sources,
            passed,
            folder: None,
            page_token: START.into(),
            ahead: 0,
            keys_only: true,
        };
        if !page_token.is_empty() && page_token != START {
            merge.pass(page_token);
        }
        merge
    }

    /// Leaves out the segments that a [survey](super::survey) has found empty. To be called before the first round.
    pub fn skip(&mut self, empty: &SegmentSet) {
        for (index, source) in self.sources.iter_mut().enumerate() {
            source.has_ended = empty.contains(Segment(index as u16));
        }
    }

    /// Says that the caller wants up to so many values. If few segments are left, small values then come with their
    /// keys. The caller has to read those that are empty.
    pub fn want_values(&mut self, count: u64) {
        let left = self.sources.iter().filter(|source| !source.has_ended).count();
        self.keys_only = left > FEW_SEGMENTS
            || left as u64 > count
            || self.order.backwards
            || !self.order.delimiter.is_empty();
    }

    /// The stretches of the next round. Each needs a call of [`Merge::add`], and then [`Merge::take`] follows.
    pub fn wanted(&mut self) -> Vec<Stretch> {
        let (direction, share) = (self.order.direction(), self.share());
        for source in self
            .sources
            .iter_mut()
            .filter(|it| !it.has_ended && direction.compare(&it.after, &self.passed).is_lt())
        {
            // A folder has reached beyond its last page. Larger pages would only be more keys to skip.
            (source.after, source.page_bytes) =
                (self.passed.clone(), FIRST_PAGE_BYTES.max(source.page_bytes / GROWTH));
        }
        let has_room = |(_, source): &(usize, &Source)| !source.has_ended && source.bytes <= share / 2;
        let mut open: Vec<_> = self.sources.iter().enumerate().filter(has_room).collect();
        open.sort_by(|(_, a), (_, b)| direction.compare(&a.after, &b.after));
        let needed = open.iter().take_while(|(_, source)| source.after == open[0].1.after).count();
        let stretch = |(index, source): &(usize, &Source)| Stretch {
            segment: Segment(*index as u16),
            prefix: self.prefix.clone(),
            after: source.after.clone(),
            direction,
            keys_only: self.keys_only,
            max_bytes: source.page_bytes,
        };
        let wanted = open.iter().take(needed.max(self.ahead)).map(stretch).collect();
        self.ahead = (self.ahead * 2).max(4).min(self.sources.len() / SEGMENTS_PER_AHEAD);
        wanted
    }

    /// Takes in the page of a wanted stretch. `now_ms` tells which of its records have expired.
    pub fn add(&mut self, segment: Segment, page: ScanPage, now_ms: u64) {
        let (share, source) = (self.share(), &mut self.sources[segment.index()]);
        let mut bytes = 0;
        for (key, record) in page.records {
            if bytes >= share {
                return;
            }
            if self.order.is_beyond(&key) {
                source.has_ended = true;
                return;
            }
            // A copy, so that a key doesn't keep a whole message in memory.
            source.after = Bytes::copy_from_slice(&key);
            if let Some(value) = record.visible(now_ms) {
                // A larger one is read twice, so the next pages go without.
                self.keys_only |= value.len() > SMALL_VALUE_BYTES;
                let value = if self.keys_only { Bytes::new() } else { Bytes::copy_from_slice(value) };
                let kept = (source.after.clone(), Record { value: Some(value), ..record });
                (bytes, source.bytes) = (bytes + memory(&kept), source.bytes + memory(&kept));
                source.keys.push_back(kept);
            }
        }
        (source.has_ended, source.page_bytes) = (page.last, MOST_PAGE_BYTES.min(source.page_bytes * GROWTH));
    }

    /// Takes out the keys and folders up to the horizon, in order. A folder has the [`FOLDER_CONTENT_TYPE`].
    pub fn take(&mut self) -> Vec<(Bytes, Record)> {
        let direction = self.order.direction();
        let places = self.sources.iter().filter(|source| !source.has_ended).map(|source| &source.after);
        let horizon = places.min_by(|a, b| direction.compare(a, b)).cloned();
        let mut ready = Vec::new();
        for source in self.sources.iter_mut().filter(|source| !source.keys.is_empty()) {
            let is_ready =
                |(key, _): &(Bytes, _)| horizon.as_ref().is_none_or(|it| direction.compare(key, it).is_le());
            let count = source.keys.partition_point(is_ready);
            ready.extend(source.keys.drain(..count).inspect(|kept| source.bytes -= memory(kept)));
        }
        ready.sort_by(|(a, _), (b, _)| direction.compare(a, b));
        let shown = ready.into_iter().filter_map(|(key, record)| self.show(key, record)).collect();
        // As a token, the name of a folder would say that this folder was returned.
        if let Some(horizon) =
            horizon.filter(|it| self.is_ahead(it) && self.folder_of(it).as_ref() != Some(it))
        {
            self.pass(horizon);
        }
        shown
    }

    /// With this, another merge continues after all that this one has returned. It is the last key or folder, or a key
    /// without a value after that. The name of any key or folder that was returned works, too. [`START`] at first.
    pub fn page_token(&self) -> &Bytes {
        &self.page_token
    }

    /// Whether all keys were returned.
    pub fn has_ended(&self) -> bool {
        self.sources.iter().all(|source| source.has_ended && source.keys.is_empty())
    }

    /// The memory of the keys that it holds.
    pub fn bytes(&self) -> usize {
        self.sources.iter().map(|source| source.bytes).sum()
    }

    /// What the scan returns for the next key that has a value, if anything.
    fn show(&mut self, key: Bytes, record: Record) -> Option<(Bytes, Record)> {
        // The scan may have begun a little before the range.
        if !self.is_ahead(&key) || key < self.order.first {
            return None;
        }
        let folder =
            || Record { content_type: FOLDER_CONTENT_TYPE.into(), ..Record::value(Version::ABSENT, "") };
        let (name, record) = self.folder_of(&key).map_or((key, record), |name| (name, folder()));
        self.pass(name.clone());
        Some((name, record))
    }

    /// Goes on after a key, or after all keys of a folder.
    fn pass(&mut self, name: Bytes) {
        let is_folder = self.folder_of(&name).is_some_and(|folder| folder == name);
        let place = if is_folder && !self.order.backwards { far(&name) } else { name.clone() };
        if self.order.direction().compare(&place, &self.passed).is_gt() {
            self.passed = place;
        }
        (self.folder, self.page_token) = (is_folder.then(|| name.clone()), name);
    }

    /// Whether a key is still to come.
    fn is_ahead(&self, key: &[u8]) -> bool {
        self.order.direction().compare(key, &self.passed).is_gt()
            && self.folder.as_ref().is_none_or(|folder| !key.starts_with(folder))
    }

    fn folder_of(&self, key: &Bytes) -> Option<Bytes> {
        let delimiter = Some(&self.order.delimiter[..]).filter(|delimiter| !delimiter.is_empty())?;
        let at =
            key.strip_prefix(&self.prefix[..])?.windows(delimiter.len()).position(|it| it == delimiter)?;
        Some(key.slice(..self.prefix.len() + at + delimiter.len()))
    }

    /// The memory for one page.
    fn share(&self) -> usize {
        PAGES_BYTES / self.sources.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::database::OTHER_DATABASES;
    use crate::record::is_reserved;
    use crate::ring::token::Token;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// Keys, and whether each has a value.
    type Ring = BTreeMap<Bytes, bool>;

    /// Runs a round, in which each page has at most this many records.
    fn round(merge: &mut Merge, ring: &Ring, most: usize) -> Vec<Bytes> {
        let segments = SegmentCount::new(merge.sources.len() as u64).unwrap();
        for stretch in merge.wanted() {
            let is_next = |key: &Bytes| {
                segments.segment(Token::of(key)) == stretch.segment
                    && key.starts_with(&stretch.prefix)
                    && stretch.direction.compare(key, &stretch.after).is_gt()
            };
            let record = |has_value: bool| Record {
                value: has_value.then(Bytes::new),
                ..Record::tombstone(Version::ABSENT)
            };
            let mut records: Vec<_> = ring
                .iter()
                .filter(|(key, _)| is_next(key))
                .map(|(key, it)| (key.clone(), record(*it)))
                .collect();
            records.sort_by(|a, b| stretch.direction.compare(&a.0, &b.0));
            let last = records.len() < most;
            records.truncate(most);
            let mut page = ScanPage { records, last };
            page.skip_reserved(stretch.direction);
            merge.add(stretch.segment, page, 0);
        }
        merge.take().into_iter().map(|(key, _)| key).collect()
    }

    /// Looks at each key.
    fn naive(ring: &Ring, prefix: &[u8], Order { first, last, backwards, delimiter }: &Order) -> Vec<Bytes> {
        let is_shown = |key: &&Bytes| {
            ring[*key] && key.starts_with(prefix) && *key >= first && (last.is_empty() || *key <= last)
        };
        let fold = |key: &Bytes| {
            let is_folder =
                |end: &usize| !delimiter.is_empty() && key[prefix.len()..*end].ends_with(delimiter);
            key.slice(..(prefix.len()..=key.len()).find(is_folder).unwrap_or(key.len()))
        };
        let mut all: Vec<_> =
            ring.keys().filter(|key| !is_reserved(key)).filter(is_shown).map(fold).collect();
        all.dedup();
        if *backwards {
            all.reverse();
        }
        all
    }

    fn text(pieces: std::ops::Range<usize>) -> impl Strategy<Value = Bytes> {
        let piece = prop::sample::select(vec![&b"\0"[..], b"/", b"0", b"a", b"\xff", &[0xff; 9]]);
        prop::collection::vec(piece, pieces).prop_map(|pieces| pieces.concat().into())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(3000))]
        #[test]
        #[ignore = "gate"]
        fn any_range_is_returned_in_order_and_goes_on_from_any_token(
            mut ring in prop::collection::btree_map(text(1..5), prop::bool::weighted(0.7), 0..60),
            hidden in prop::collection::vec(text(1..3), 0..8),
            (prefix, first, last, delimiter) in (text(0..2), text(0..3), text(0..3), text(0..3)),
            (backwards, most, segments) in (any::<bool>(), 1..4_usize, prop::sample::select(vec![1, 2, 16])),
        ) {
            ring.extend(hidden.iter().map(|key| ([OTHER_DATABASES.as_bytes(), key].concat().into(), true)));
            let order = Order { first, last, backwards, delimiter };
            let begin = |after| Merge::new(SegmentCount::new(segments).unwrap(), prefix.clone(), order.clone(), after);
            let rest = |page_token| {
                let (mut merge, mut all) = (begin(page_token), Vec::new());
                while !merge.has_ended() {
                    all.extend(round(&mut merge, &ring, most));
                }
                all
            };
            let (expected, mut merge, mut returned) = (naive(&ring, &prefix, &order), begin(Bytes::new()), 0);
            prop_assert_eq!(&rest(Bytes::new()), &expected);
            for (at, name) in expected.iter().enumerate() {
                prop_assert_eq!(&rest(name.clone())[..], &expected[at + 1..]);
            }
            while !merge.has_ended() {
                returned += round(&mut merge, &ring, most).len();
                prop_assert!(!merge.page_token().starts_with(OTHER_DATABASES.as_bytes()));
                prop_assert_eq!(&rest(merge.page_token().clone())[..], &expected[returned..]);
            }
        }
    }

    #[test]
    fn pages_stay_small_while_each_ends_in_its_folder() {
        let ring: Ring = (0..200).map(|number| (format!("{}/{number}", number % 10).into(), true)).collect();
        let order = Order::ascending().delimiter("/");
        let mut merge = Merge::new(SegmentCount::new(2).unwrap(), Bytes::new(), order, Bytes::new());
        for folder in 0..10 {
            assert_eq!(round(&mut merge, &ring, 1), [format!("{folder}/")]);
            assert!(merge.sources.iter().all(|source| source.page_bytes <= FIRST_PAGE_BYTES * GROWTH));
        }
    }

    #[test]
    #[ignore = "gate"]
    fn memory_does_not_grow_with_the_listing_and_a_large_folder_is_skipped() {
        let ring: Ring = (0..12_000).map(|number| (format!("a/{number:04000}").into(), true)).collect();
        let run = |order| {
            let mut merge = Merge::new(SegmentCount::new(2).unwrap(), Bytes::new(), order, Bytes::new());
            let (mut rounds, mut keys) = (0, 0);
            while !merge.has_ended() {
                (rounds, keys) = (rounds + 1, keys + round(&mut merge, &ring, 5_000).len());
                assert!(merge.bytes() <= PAGES_BYTES * 3 / 2);
            }
            (rounds, keys)
        };
        assert_eq!(run(Order::ascending()).1, ring.len());
        assert_eq!(run(Order::descending().delimiter("/")), (2, 1));
    }
}
