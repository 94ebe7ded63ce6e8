//! A memtable: the records that were written between two checkpoints, in a [`Table`] for each slot.

use super::records::stored_key;
use crate::core::request::question::Direction;
use crate::core::ring::token::Slot;
use crate::storage::engine::table::Table;
use lsm_tree::{InternalValue, SeqNo, ValueType};
use std::collections::BTreeMap;
use std::hash::RandomState;
use std::ops::Bound;

/// A memtable is also full when it has received this many times its size. Records that replace each other take no more
/// memory, but a start has to repeat all of them.
const REWRITES: u64 = 4;

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Memtable {
    tables: BTreeMap<Slot, Table<RandomState>>,
    /// The memory of the tables.
    bytes: u64,
    /// The size of all keys and records that it has received.
    received: u64,
}

impl Memtable {
    /// The table of a slot, if anything was written there.
    pub(super) fn table(&self, slot: Slot) -> Option<&Table<RandomState>> {
        self.tables.get(&slot)
    }

    /// Stores an encoded record. An empty one removes the key.
    pub(super) fn put(&mut self, slot: Slot, key: &[u8], record: &[u8]) {
        let table = self.tables.entry(slot).or_default();
        self.bytes -= table.bytes();
        table.place(key).put(record);
        self.bytes += table.bytes();
        self.received += (key.len() + record.len()) as u64;
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn is_full(&self, most_bytes: u64) -> bool {
        self.bytes >= most_bytes || self.received >= REWRITES * most_bytes
    }

    pub(super) fn stored_keys(&self) -> impl Iterator<Item = Vec<u8>> {
        self.tables.iter().flat_map(|(slot, table)| {
            table.sorted(Direction::Forward, Bound::Unbounded).map(|(key, _)| stored_key(*slot, key))
        })
    }

    /// All records as the tree takes them, in the order of their stored keys.
    pub(super) fn sorted(&self, seqno: SeqNo) -> impl Iterator<Item = InternalValue> {
        self.tables.iter().flat_map(move |(slot, table)| {
            table.sorted(Direction::Forward, Bound::Unbounded).map(move |(key, record)| {
                let kind = if record.is_empty() { ValueType::Tombstone } else { ValueType::Value };
                InternalValue::from_components(stored_key(*slot, key), record, seqno, kind)
            })
        })
    }
}
