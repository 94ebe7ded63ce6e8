//! The [deferred writes](Deferred) of a node, as its pages show them.

use super::Replica;
use super::engine::{Engine, StorageError, codec};
use super::pages::uncommitted;
use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::request::question::{ScanPage, Stretch};
use crate::ring::token::Segment;
use crate::sets::{Deferred, deferred_slot};

impl<E: Engine> Replica<E> {
    /// Whether this node may have deferred writes for a segment.
    pub(super) fn has_deferred(&self, segment: Segment) -> bool {
        self.logs.deferred().contains(&segment)
    }

    /// The first deferred writes of a stretch; `None` if its segment has none.
    pub(super) fn deferred_page(&self, stretch: &Stretch) -> Result<Option<ScanPage>, StorageError> {
        if !self.has_deferred(stretch.segment) || planted(Mutant::PageIgnoresDeferred) {
            return Ok(None);
        }
        let slot = deferred_slot(stretch.segment);
        let keys = self.engine.page(slot, &Stretch { keys_only: true, ..stretch.clone() })?;
        let (mut records, mut bytes) = (Vec::new(), 0);
        for (key, _) in keys.records {
            if bytes > stretch.max_bytes {
                return Ok(Some(ScanPage { records, last: false }));
            }
            // If it has been settled meanwhile, a tombstone keeps its place in the page.
            let write = self.engine.get(slot, &key)?.and_then(|it| Deferred::from_stored(key.clone(), &it));
            let record =
                write.map_or(Record::tombstone(Version::ABSENT), |write| uncommitted(write.record, stretch));
            bytes += codec::paged_len(&key, &[]) + codec::encoded_len(&record);
            records.push((key, record));
        }
        Ok(Some(ScanPage { records, last: keys.last }))
    }
}
