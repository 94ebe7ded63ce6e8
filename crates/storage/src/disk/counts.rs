//! What the engine counts of its records, so that it never has to read them all.

use super::journal::{Usage, ValuePointer};
use crate::StorageError;
use crate::engine::SlotStats;
use crate::engine::codec::{self, Head};
use std::collections::BTreeMap;
use std::sync::Arc;
use thrifty_core::quick::QuickMap;
use thrifty_core::ring::token::{Slot, Token};

/// What is known of a record without its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Known {
    pub(super) head: Head,
    /// Where the value is, if it is in the journal.
    pub(super) pointer: Option<ValuePointer>,
}

impl Known {
    pub(super) fn of(stored: &[u8]) -> Result<Self, StorageError> {
        let parts = codec::parse(stored)?;
        Ok(Known { head: parts.head(), pointer: parts.apart.map(ValuePointer::parse).transpose()? })
    }
}

/// See the module's documentation.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct Counts {
    /// The files of the journal.
    pub(super) files: BTreeMap<u32, Usage>,
    /// The stats of all slots that are not empty. Checkpoints share them until they change, because writes wait while
    /// a memtable is sealed.
    pub(super) stats: QuickMap<Slot, Arc<SlotStats>>,
}

impl Counts {
    /// The stats of a slot; all zero if it is empty.
    pub(super) fn of(&self, slot: Slot) -> SlotStats {
        self.stats.get(&slot).map(|stats| SlotStats::clone(stats)).unwrap_or_default()
    }

    /// Counts one record of a key instead of another.
    pub(super) fn replace(
        &mut self,
        slot: Slot,
        token: Token,
        key: &[u8],
        old: Option<Known>,
        new: Option<Known>,
    ) {
        if let Some(pointer) = old.and_then(|old| old.pointer)
            && let Some(file) = self.files.get_mut(&pointer.position.file)
        {
            file.live = file.live.saturating_sub(pointer.change_bytes.into());
        }
        if let Some(pointer) = new.and_then(|new| new.pointer) {
            self.files.entry(pointer.position.file).or_default().live += u64::from(pointer.change_bytes);
        }
        let stats = Arc::make_mut(self.stats.entry(slot).or_default());
        old.into_iter().for_each(|old| stats.remove(token, key, old.head));
        new.into_iter().for_each(|new| stats.add(token, key, new.head));
        if stats.records == 0 {
            self.stats.remove(&slot);
        }
    }
}
