//! Tells [sweeps](crate::tree::sweep) which trees may have garbage.

use super::Replica;
use super::engine::{Engine, Entry, Merged, StorageError};
use crate::record::Version;
use crate::ring::token::Token;
use crate::tree::TreeId;
use crate::tree::sweep::{Clues, Extent, Roots};
use bytes::Bytes;
use std::sync::{MutexGuard, PoisonError};

impl<E: Engine> Replica<E> {
    /// Takes what the replica has noticed since the last call, and the roots that have expired by this time.
    pub fn take_clues(&self, now_ms: u64) -> Clues {
        self.roots().take_clues(now_ms)
    }

    /// Looks for the root of each tree under a key that its anchor names, if this node owns that key. May wait for the
    /// disk.
    pub fn find_roots(&self, keys: &[(TreeId, Bytes)]) -> Result<(), StorageError> {
        let layout = self.layout();
        for (tree, key) in keys {
            let token = Token::of(key);
            let Some(slot) = layout.slot(self.me, layout.segments.segment(token)) else { continue };
            let record = self.engine.get(slot, key)?;
            self.roots().found(*tree, token, record.as_ref());
            // A write may have replaced the root before the index had it.
            if self.engine.head(slot, key)?.map(|head| head.version) != record.map(|record| record.version) {
                self.roots().found(*tree, token, None);
            }
        }
        Ok(())
    }

    /// Estimates the pages of the ring by those of this node.
    pub fn extent_of_pages(&self) -> Extent {
        let layout = self.layout();
        let totals = self.totals();
        let owned = layout.slots(self.me).len().max(1) as u64;
        let pages_per_segment = totals.records.saturating_sub(totals.keys) / owned;
        Extent { segments: layout.segments.get() as u64, pages_per_segment }
    }

    /// Notes entries that were merged.
    pub(super) fn note_roots<'a>(&self, merged: impl Iterator<Item = (&'a Entry, &'a Merged)>) {
        let mut roots = self.roots();
        for (Entry { key, token, record, .. }, merged) in merged {
            // An intent doesn't say yet what becomes of the key.
            if *merged == Merged::Newer && record.version != Version::ABSENT && !record.is_intent() {
                roots.stored(key, *token, record);
            }
        }
    }

    fn roots(&self) -> MutexGuard<'_, Roots> {
        self.roots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
