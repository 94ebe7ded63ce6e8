//! Which segments of a replica are *empty* for a prefix: they have no record with it. Scans and watches skip those.
//!
//! Tombstones, intents and lost values count as records, and so does all in the tail of a log. A segment that the
//! replica doesn't have whole is never empty.
//!
//! Finding the empty segments costs a seek in each. So the replica keeps a bitmap of them for the prefixes that were
//! listed lately. A bitmap may lack an empty segment, which only costs a read. It must never have one with a record:
//!
//! - A record takes its segment out of the bitmaps *before* it is merged, because reads may return it from then on.
//! - A new bitmap is registered first. Then the replica waits for the writes in progress, and only then seeks. So each
//!   record finds the bitmap, or a seek finds the record.
//! - All bitmaps are dropped before a layout with other slots is installed.
//!
//! No segment ever returns to a bitmap. Instead, bitmaps expire, and the next listing builds them again.

use super::engine::{Engine, Entry};
use super::{Refusal, Replica};
use crate::mutants::{Mutant, planted};
use crate::ring::layout::{Layout, Phase};
use crate::ring::segment_set::SegmentSet;
use crate::ring::token::{Epoch, Segment, SegmentCount, Slot};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};

/// The memory for all bitmaps. It is enough for 3,500 short prefixes in a ring with 1,024 segments.
const MAX_BYTES: usize = 1 << 20;

/// The memory for a bitmap, besides its bits and its prefix.
const ENTRY_BYTES: usize = 144;

/// A bitmap expires after this many calls of [`Replica::age_bitmaps`], which are ten minutes.
const MAX_AGE: u32 = 600;

/// If so many segments in a row have records, few others can be empty. The replica then saves the other seeks.
const DENSE: usize = 16;

/// The bitmaps of a replica, in the order of their prefixes.
#[derive(Debug, Default)]
pub(super) struct Bitmaps(Vec<Registered>);

#[derive(Debug)]
struct Registered {
    prefix: Box<[u8]>,
    /// The position of the longest other prefix with which this one begins.
    parent: Option<usize>,
    age: u32,
    bitmap: Arc<Bitmap>,
}

#[derive(Debug)]
struct Bitmap {
    empty: Mutex<SegmentSet>,
    built: Once,
}

impl Bitmap {
    fn empty(&self) -> MutexGuard<'_, SegmentSet> {
        self.empty.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Bitmaps {
    /// Notes entries that are about to be merged. Each costs one binary search, however many prefixes there are.
    pub(super) fn note<'a>(&self, entries: impl IntoIterator<Item = &'a Entry>) {
        for Entry { key, slot, .. } in entries {
            if planted(Mutant::BitmapMissesCopies) {
                continue;
            }
            self.note_key(slot.segment, key);
        }
    }

    /// The same for one key.
    pub(super) fn note_key(&self, segment: Segment, key: &[u8]) {
        for at in self.prefixes_of(key, self.0.partition_point(|it| *it.prefix <= *key)) {
            self.0[at].bitmap.empty().remove(segment);
        }
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// The positions of the prefixes of a text that sorts at `place`, the longest first. All texts between a prefix and
    /// this text begin with that prefix, so the one just before the place does.
    fn prefixes_of(&self, text: &[u8], place: usize) -> impl Iterator<Item = usize> {
        let candidates = std::iter::successors(place.checked_sub(1), |at| self.0[*at].parent);
        candidates.skip_while(|at| !text.starts_with(&self.0[*at].prefix))
    }

    fn get(&self, prefix: &[u8]) -> Option<&Arc<Bitmap>> {
        Some(&self.0[self.0.binary_search_by_key(&prefix, |it| &it.prefix).ok()?].bitmap)
    }

    /// The bitmap of a prefix. A new one has all segments, and evicts the oldest ones if it has to.
    fn register(&mut self, prefix: &[u8], segments: SegmentCount) -> Arc<Bitmap> {
        if let Some(bitmap) = self.get(prefix) {
            return bitmap.clone();
        }
        let size = |prefix: &[u8]| ENTRY_BYTES + prefix.len() + segments.get() / 8;
        let mut bytes = size(prefix) + self.0.iter().map(|it| size(&it.prefix)).sum::<usize>();
        while bytes > MAX_BYTES
            && let Some(oldest) = (0..self.0.len()).max_by_key(|at| self.0[*at].age)
        {
            bytes -= size(&self.0.remove(oldest).prefix);
        }
        let bitmap = Arc::new(Bitmap { empty: Mutex::new(segments.all().collect()), built: Once::new() });
        let place = self.0.partition_point(|it| *it.prefix < *prefix);
        self.0.insert(
            place,
            Registered { prefix: prefix.into(), parent: None, age: 0, bitmap: bitmap.clone() },
        );
        self.find_parents();
        bitmap
    }

    fn find_parents(&mut self) {
        for at in 0..self.0.len() {
            let parent = self.prefixes_of(&self.0[at].prefix, at).next();
            self.0[at].parent = parent;
        }
    }
}

impl<E: Engine> Replica<E> {
    /// Segments that had no record with this prefix when the call began. May wait for the disk, and for writes.
    pub fn empty_segments(&self, epoch: Epoch, prefix: &[u8]) -> Result<SegmentSet, Refusal> {
        self.read_at_one_layout(|layout| Self::at_epoch(layout, epoch).map(|()| self.find_empty(prefix)))
    }

    /// The same if that needs no waiting.
    pub fn cached_empty_segments(&self, epoch: Epoch, prefix: &[u8]) -> Option<SegmentSet> {
        self.read_at_one_layout(|layout| {
            let bitmap = self.bitmaps().get(prefix)?.clone();
            (layout.epoch == epoch && bitmap.built.is_completed()).then(|| bitmap.empty().clone())
        })
    }

    /// Drops the bitmaps that have expired. To be called once a second.
    pub fn age_bitmaps(&self) {
        let mut bitmaps = self.bitmaps();
        bitmaps.0.iter_mut().for_each(|it| it.age += 1);
        bitmaps.0.retain(|it| it.age < MAX_AGE);
        bitmaps.find_parents();
    }

    /// The result is only valid if one layout was installed during the whole call.
    pub(super) fn find_empty(&self, prefix: &[u8]) -> SegmentSet {
        let bitmap = self.bitmaps().register(prefix, self.layout().segments);
        bitmap.built.call_once_force(|_| self.build(&bitmap, prefix));
        bitmap.empty().clone()
    }

    fn build(&self, bitmap: &Bitmap, prefix: &[u8]) {
        // This also waits for a layout that is being installed.
        drop(self.writing.write());
        let mut in_tails = self.segments_in_tails(prefix);
        if planted(Mutant::BitmapIgnoresTail) {
            in_tails = SegmentSet::default();
        }
        let (layout, mut in_a_row) = (self.layout(), 0);
        for segment in layout.segments.all() {
            match self.whole_slot(&layout, segment).filter(|_| in_a_row < DENSE) {
                Some(slot)
                    if !in_tails.contains(segment)
                        && !self.has_deferred(segment)
                        && self.lacks(slot, prefix) =>
                {
                    in_a_row = 0
                }
                sought => {
                    in_a_row += usize::from(sought.is_some());
                    bitmap.empty().remove(segment);
                }
            }
        }
    }

    /// Whether a slot certainly has no record with a prefix. If the engine fails, the read of the page will say so.
    fn lacks(&self, slot: Slot, prefix: &[u8]) -> bool {
        let next = self.engine.outline(slot, Bound::Included(prefix), 0);
        next.is_ok_and(|next| next.first().is_none_or(|(key, _)| !key.starts_with(prefix)))
    }

    /// The slot of a segment, unless this node has lost it or is still copying it.
    fn whole_slot(&self, layout: &Layout, segment: Segment) -> Option<Slot> {
        let is_copying =
            layout.phase == Phase::Dual && layout.current_owners(segment).all(|id| id != self.me);
        let slot = layout.slot(self.me, segment).filter(|_| !is_copying)?;
        if planted(Mutant::LostSegmentEmpty) {
            return Some(slot);
        }
        self.check_whole(slot).ok()
    }

    /// Drops the bitmaps unless they hold at the next layout, too. The caller keeps writes out until it is installed.
    pub(super) fn drop_bitmaps_for(&self, installed: &Layout, next: &Layout) {
        if planted(Mutant::BitmapOfOtherSlots) {
            return;
        }
        let slots = |layout| Vec::from_iter(next.segments.all().map(|it| self.whole_slot(layout, it)));
        if installed.ring != next.ring || slots(installed) != slots(next) {
            self.bitmaps().clear();
        }
    }

    pub(super) fn bitmaps(&self) -> MutexGuard<'_, Bitmaps> {
        self.bitmaps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
