//! Reads the values that are in the journal, and finds those that are damaged. These read as [lost](Record::lost).

use super::journal::ValuePointer;
use super::records::{Keyed, stored_key};
use super::{DiskEngine, Known};
use crate::StorageError;
use crate::engine::codec;
use crate::engine::table::Hashed;
use bytes::Bytes;
use thrifty_core::record::Record;
use thrifty_core::record::redacted::Redacted;
use thrifty_core::ring::token::Slot;

/// The most damaged values that are listed. The others are found again later.
pub(super) const MOST_DAMAGED: usize = 100_000;

/// The most of them that are in the log.
const MOST_LOGGED: usize = 10;

/// Decodes a stored record. If its value is in the journal, it reads as empty, and the pointer says where it is.
pub(super) fn decode(stored: &[u8]) -> Result<(Record, Option<ValuePointer>), StorageError> {
    let parts = codec::parse(stored)?;
    let pointer = parts.apart.map(ValuePointer::parse).transpose()?;
    Ok((if pointer.is_some() { parts.with_value(&[]) } else { parts }.to_record()?, pointer))
}

/// The size of a stored record in a message, with its value.
pub(super) fn size(key: &[u8], stored: &[u8]) -> usize {
    let apart = codec::parse(stored).ok().and_then(|parts| parts.apart);
    codec::paged_len(key, stored) + apart.map_or(0, |apart| apart.bytes)
}

impl DiskEngine {
    /// Adds the value from the journal to a [decoded](decode) record. `None` if the record has to be read again,
    /// because it has moved or was replaced.
    fn complete(
        &self,
        slot: Slot,
        key: &[u8],
        decoded: (Record, Option<ValuePointer>),
    ) -> Result<Option<Record>, StorageError> {
        self.complete_with(slot, key, decoded, |pointer| {
            self.data.journal.read(&stored_key(slot, key), pointer)
        })
    }

    /// The same with the value that `read` finds.
    pub(super) fn complete_with(
        &self,
        slot: Slot,
        key: &[u8],
        decoded: (Record, Option<ValuePointer>),
        read: impl FnOnce(ValuePointer) -> Result<Vec<u8>, StorageError>,
    ) -> Result<Option<Record>, StorageError> {
        let why = match decoded.1.map(read) {
            None if decoded.0.is_lost() => "it was damaged earlier, here or on another node".to_owned(),
            None => return Ok(Some(decoded.0)),
            Some(Ok(value)) => return Ok(Some(Record { value: Some(value.into()), ..decoded.0 })),
            Some(Err(StorageError::DamagedValue { what })) => what,
            Some(Err(error)) => return Err(error),
        };
        // Locked first, because a write that replaces the value removes it from the list afterwards.
        let mut damaged = self.data.damaged.lock();
        // The cleaner deletes a file after it has moved its values.
        if self.data.records.read(slot, Hashed::new(key), decode)?.as_ref() != Some(&decoded) {
            return Ok(None);
        }
        let mut damaged_at = self.data.damaged_at.lock();
        *damaged_at = damaged_at.max(decoded.1.map(|pointer| pointer.position));
        if damaged.len() < MOST_DAMAGED
            && damaged.insert(stored_key(slot, key))
            && damaged.len() <= MOST_LOGGED
        {
            let key = Redacted(key);
            tracing::error!(target: "thrifty::news", "the value of the key {key} can't be read: {why}");
        }
        Ok(Some(decoded.0.lost()))
    }

    /// Reads a record with its value.
    pub(super) fn record(&self, slot: Slot, key: &[u8]) -> Result<Option<Record>, StorageError> {
        loop {
            let Some(decoded) = self.data.records.read(slot, Hashed::new(key), decode)? else {
                return Ok(None);
            };
            if let Some(record) = self.complete(slot, key, decoded)? {
                return Ok(Some(record));
            }
        }
    }

    /// Reads the values of a page of a slot.
    pub(super) fn with_values(
        &self,
        slot: Slot,
        page: Vec<Keyed>,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        for (_, stored) in &page {
            Known::of(stored)?.pointer.into_iter().for_each(|pointer| self.data.journal.will_read(pointer));
        }
        let mut found = Vec::with_capacity(page.len());
        for (key, stored) in page {
            let record = match self.complete(slot, &key, decode(&stored)?)? {
                Some(record) => Some(record),
                None => self.record(slot, &key)?,
            };
            found.extend(record.map(|record| (key, record)));
        }
        Ok(found)
    }
}

/// The records of a page with empty values.
pub(super) fn without_values(page: Vec<Keyed>) -> Result<Vec<(Bytes, Record)>, StorageError> {
    let empty = |(key, stored): Keyed| {
        let parts = codec::parse(&stored)?;
        let has_value = parts.value.is_some() || parts.apart.is_some();
        Ok((key, if has_value { parts.with_value(&[]) } else { parts }.to_record()?))
    };
    page.into_iter().map(empty).collect()
}
