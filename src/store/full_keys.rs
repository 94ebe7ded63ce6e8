//! Remembers the hashes, sets and sorted sets that are nearly full. Some applications let one grow for ever, and hide
//! the error when it is full.

use crate::core::record::redacted::Redacted;
use crate::core::record::structure::Kind;
use crate::core::record::{MAX_VALUE_BYTES, Record};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// From this size on, a structure is nearly full.
const NEARLY_FULL: usize = MAX_VALUE_BYTES / 4 * 3;

/// The most keys that are remembered.
const MOST: usize = 64;

/// The keys with their sizes. The one that was [reviewed](FullKeys::next) last is at the end.
#[derive(Default)]
pub(crate) struct FullKeys(Mutex<VecDeque<(Bytes, usize)>>);

#[inline]
fn nearly_full(record: Option<&Record>) -> Option<(Kind, usize)> {
    let bytes = Some(record?.value.as_ref()?.len()).filter(|bytes| *bytes >= NEARLY_FULL)?;
    Some((Kind::of(&record?.content_type)?, bytes))
}

impl FullKeys {
    /// Commands are about to run on a key with this record.
    #[inline]
    pub(super) fn look_at(&self, key: &[u8], record: Option<&Record>) {
        if let Some((kind, bytes)) = nearly_full(record) {
            self.add(key, kind, bytes);
        }
    }

    fn add(&self, key: &[u8], kind: Kind, bytes: usize) {
        let mut all = self.0.lock();
        if let Some((_, known)) = all.iter_mut().find(|(other, _)| other == key) {
            *known = bytes;
        } else if all.len() < MOST {
            all.push_back((Bytes::copy_from_slice(key), bytes));
            tracing::warn!(
                target: "thrifty::news",
                "the {} {} has {} % of the 1 MiB that a value may have, and commands that add to it fail beyond that: \
                 divide it among several keys, or remove entries. `storectl doctor` names it",
                kind.name(),
                Redacted(key),
                100 * bytes / MAX_VALUE_BYTES
            );
        }
    }

    /// The key whose turn it is to be read again. It may have shrunk at another node.
    pub(super) fn next(&self) -> Option<Bytes> {
        let mut all = self.0.lock();
        let key = all.front()?.0.clone();
        all.rotate_left(1);
        Some(key)
    }

    /// Takes what such a read has found.
    pub(super) fn review(&self, key: &[u8], record: Option<&Record>) {
        match nearly_full(record) {
            Some((kind, bytes)) => self.add(key, kind, bytes),
            None => self.0.lock().retain(|(other, _)| other != key),
        }
    }

    pub(super) fn all(&self) -> Vec<(Bytes, usize)> {
        self.0.lock().iter().cloned().collect()
    }
}
