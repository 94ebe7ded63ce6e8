//! How a replica reads many records at once: pages for scans, and for the merge of an upgrade.

use super::{Refusal, Replica, SnapshotPage};
use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::replica::digest::{Digest, Fingerprints, PartSet, fingerprint};
use crate::replica::engine::{Engine, StorageError, codec};
use crate::request::question::{Answer, ScanPage, Stretch};
use crate::ring::layout::Layout;
use crate::ring::token::{Epoch, Segment, Slot, Token};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Bound;

/// A sample has the size of a page divided by this. It shows whether another node lacks most of the next records.
const SAMPLE: usize = 128;

/// What a node asks another one to send of a segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Wanted {
    /// Which segment.
    pub segment: Segment,
    /// The digest of what the asking node holds. If the other node holds the same, it sends nothing.
    pub digest: Digest,
    /// If set, only the records in these parts of the segment are wanted, except those with these fingerprints, which
    /// the asking node holds.
    pub missing: Option<(PartSet, BTreeSet<u64>)>,
}

impl Wanted {
    /// Whether a record has to be sent.
    fn includes(&self, key: &[u8], record: &Record) -> bool {
        self.missing.as_ref().is_none_or(|(parts, held)| {
            let token = Token::of(key);
            parts.holds(token) && !held.contains(&fingerprint(token, record))
        })
    }
}

/// An uncommitted record as a page shows it. A scan at ONE lists it like any other. The lock makes a scan at QUORUM read
/// its key through the log.
pub(super) fn uncommitted(record: Record, stretch: &Stretch) -> Record {
    let lock = Version { hlc: record.version.hlc + 1, node: 0 };
    let record = if stretch.keys_only { record.without_value() } else { record };
    record.with_lock((!planted(Mutant::UncommittedUnlocked)).then_some(lock))
}

/// Ends a page at the size of its stretch. It keeps its first record in any case.
pub(super) fn cut_to_size(ScanPage { mut records, last }: ScanPage, stretch: &Stretch) -> ScanPage {
    let mut bytes = 0;
    let fitting = records.iter().take_while(|(key, record)| {
        bytes += codec::paged_len(key, &[]) + codec::encoded_len(record);
        bytes <= stretch.max_bytes
    });
    let count = fitting.count().max(1);
    let last = last && count >= records.len();
    records.truncate(count);
    ScanPage { records, last }
}

impl<E: Engine> Replica<E> {
    /// Reads a page of a part of a segment, for a scan. It also has the uncommitted records, which are those of the
    /// [tails](super::tails) and the [deferred](super::deferred) writes. Only these are locked in it.
    pub(super) fn page(
        &self,
        slot: Slot,
        stretch: &Stretch,
        allowance: usize,
    ) -> Result<Answer, StorageError> {
        let in_tails = self.records_in_tails(stretch).into_page(stretch);
        let mut pages = Vec::from_iter(self.deferred_page(stretch)?.into_iter().chain(in_tails));
        let page = match self.engine.page_within(slot, stretch, allowance)? {
            Ok(page) if pages.is_empty() => Ok(self.for_scan(slot, stretch, page)?),
            Ok(page) => {
                pages.push(self.for_scan(slot, stretch, page)?);
                cut_to_size(ScanPage::merge(pages, stretch.direction), stretch).within(allowance)
            }
            Err(size) => Err(size),
        };
        Ok(page.map_or_else(|size| Answer::OverAllowance(size as u32), Answer::Page))
    }

    /// Reads a page of the committed records, whatever its size. The keys that have a record in a tail are locked in it.
    pub(super) fn scan_page(&self, slot: Slot, stretch: &Stretch) -> Result<ScanPage, StorageError> {
        let in_tails = self.records_in_tails(stretch);
        Ok(in_tails.mark(self.for_scan(slot, stretch, self.engine.page(slot, stretch)?)?, stretch))
    }

    /// Turns a page of the engine into what a scan may see.
    fn for_scan(&self, slot: Slot, stretch: &Stretch, page: ScanPage) -> Result<ScanPage, StorageError> {
        let ScanPage { mut records, last } = page;
        for (key, record) in &mut records {
            // The value of an intent says whether the key has a value.
            if stretch.keys_only && record.is_intent() {
                let whole = self.engine.get(slot, key)?;
                *record = whole.map_or(Record::tombstone(Version::ABSENT), Record::without_value);
            }
            // A listing of keys needs no values, so it shows a lost one like any other.
            if stretch.keys_only && record.is_lost() {
                record.content_type.clear();
            }
        }
        Ok(ScanPage { records, last })
    }

    /// A page of the engine's records of a segment.
    pub fn snapshot(
        &self,
        epoch: Epoch,
        segment: Segment,
        after: Option<&[u8]>,
        max_bytes: usize,
    ) -> Result<SnapshotPage, Refusal> {
        self.read_page(epoch, segment, after, |slot, from| self.engine.scan(slot, from, max_bytes))
    }

    /// The same with empty values, which is much faster.
    pub fn outline(
        &self,
        epoch: Epoch,
        segment: Segment,
        after: Option<&[u8]>,
        max_bytes: usize,
    ) -> Result<SnapshotPage, Refusal> {
        self.read_page(epoch, segment, after, |slot, from| self.engine.outline(slot, from, max_bytes))
    }

    /// Adds the next page of what this node has so far of a segment that it copies, even if that is lost. Returns
    /// whether there was one.
    pub fn list_so_far(
        &self,
        epoch: Epoch,
        segment: Segment,
        held: &mut Fingerprints,
        max_bytes: usize,
    ) -> Result<bool, Refusal> {
        let after = held.after();
        let records = self.read_at_one_layout(|layout| {
            let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            Ok::<_, Refusal>(self.engine.outline(
                self.any_slot_at(layout, epoch, segment)?,
                from,
                max_bytes,
            )?)
        })?;
        held.add(&records);
        Ok(!records.is_empty())
    }

    fn read_page(
        &self,
        epoch: Epoch,
        segment: Segment,
        after: Option<&[u8]>,
        read: impl Fn(Slot, Bound<&[u8]>) -> Result<Vec<(Bytes, Record)>, StorageError>,
    ) -> Result<SnapshotPage, Refusal> {
        self.read_at_one_layout(|layout| {
            let slot = self.slot_at(layout, epoch, segment)?;
            let records = read(slot, after.map_or(Bound::Unbounded, Bound::Excluded))?;
            let next = records.last().map(|(key, _)| key.clone());
            Ok(SnapshotPage { records, next, clock: self.clock().last() })
        })
    }

    /// A [snapshot](Replica::snapshot) page without the records that the other node holds already. It may be empty
    /// without being the last one.
    pub fn page_for(
        &self,
        epoch: Epoch,
        wanted: &Wanted,
        after: Option<&[u8]>,
        max_bytes: usize,
    ) -> Result<SnapshotPage, Refusal> {
        if after.is_none() && self.digest(epoch, wanted.segment)? == wanted.digest {
            return Ok(SnapshotPage { records: Vec::new(), next: None, clock: self.clock().last() });
        }
        let is_wanted = |(key, record): &(Bytes, Record)| wanted.includes(key, record);
        let are_most = |next: &[_]| 2 * next.iter().filter(|it| is_wanted(it)).count() > next.len();
        let sample = || self.outline(epoch, wanted.segment, after, max_bytes / SAMPLE);
        if wanted.missing.is_none() || are_most(&sample()?.records) {
            let mut page = self.snapshot(epoch, wanted.segment, after, max_bytes)?;
            page.records.retain(is_wanted);
            return Ok(page);
        }
        // Most records are there already, so only the values of the others are read.
        let mut page = self.outline(epoch, wanted.segment, after, max_bytes)?;
        let mut left = max_bytes;
        for (key, record) in std::mem::take(&mut page.records) {
            if !wanted.includes(&key, &record) {
                continue;
            }
            let read = |layout: &Layout| {
                Ok::<_, Refusal>(self.engine.get(self.slot_at(layout, epoch, wanted.segment)?, &key)?)
            };
            let Some(record) = self.read_at_one_layout(read)? else { continue };
            let size = key.len() + record.value.as_ref().map_or(0, Bytes::len);
            if size > left
                && let Some((last, _)) = page.records.last()
            {
                page.next = Some(last.clone());
                break;
            }
            left = left.saturating_sub(size);
            page.records.push((key, record));
        }
        Ok(page)
    }
}
