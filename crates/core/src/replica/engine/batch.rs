//! Batches: how the [logs](crate::sets) keep their state in the journal of an engine.
//!
//! That state is **metadata**: values in a slot of their own, which are replaced and removed without regard to
//! versions. So a checkpoint, the cleaner and a scrub treat them like other values. A batch changes metadata and merges
//! records at one moment.
//!
//! A record is in an entry of the log before it is merged. The batch says where its value is in that entry, so that an
//! engine needn't write a large one twice.

use super::{Engine, Entry, Merged, StorageError};
use crate::record::{Record, Version};
use crate::ring::token::{Segment, Slot};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The slot of the metadata. No layout reaches its epoch. An engine that loses it has to give up all other slots, too.
pub const METADATA_SLOT: Slot = Slot { segment: Segment(0), acquired: (1 << 63) - 2 };

/// A smaller value is cheaper to write again than to refer to.
pub const MIN_SHARED_BYTES: usize = 1024;

/// Changes that a crash keeps or loses together.
#[derive(Default, Debug)]
pub struct Batch {
    /// The records to [merge](Engine::merge).
    pub entries: Vec<Entry>,
    /// Where the values of some of these are stored already, by their indexes.
    pub shared: BTreeMap<usize, SharedValue>,
    /// The new metadata; `None` removes a key. Its values have no limit.
    pub metadata: BTreeMap<Bytes, Option<Bytes>>,
}

/// A value that is a part of some metadata, if that exists before the batch.
#[derive(Clone, Debug)]
pub struct SharedValue {
    /// The key of the metadata.
    pub key: Bytes,
    /// How many bytes of that follow the value.
    pub bytes_after: usize,
}

/// An engine that takes batches.
pub trait BatchEngine: Engine {
    /// Writes a batch. It is visible on return, and durable after [`Engine::sync`]. On an error, nothing is stored.
    /// Returns the result for each of its entries.
    fn write(&self, batch: &Batch) -> Result<Vec<Merged>, StorageError>;
}

impl<E: BatchEngine + ?Sized> BatchEngine for Arc<E> {
    fn write(&self, batch: &Batch) -> Result<Vec<Merged>, StorageError> {
        self.as_ref().write(batch)
    }
}

/// The record in which an engine keeps a value of the metadata.
pub fn metadata_record(value: Bytes) -> Record {
    Record::value(Version { hlc: 0, node: 1 }, value)
}
