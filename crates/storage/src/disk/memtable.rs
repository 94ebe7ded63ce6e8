//! A memtable: the records that were written between two checkpoints, in a [`Table`] for each slot.

use super::records::stored_key;
use crate::engine::table::{Hashed, Table};
use lsm_tree::{InternalValue, SeqNo, ValueType};
use std::ops::Bound;
use thrifty_core::quick::QuickMap;
use thrifty_core::request::question::Direction;
use thrifty_core::ring::token::Slot;

/// A memtable is also full when it has received this many times its size. Records that replace each other take no more
/// memory, but a start has to repeat all of them.
const REWRITES: u64 = 4;

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Memtable {
    tables: QuickMap<Slot, Table>,
    /// The memory of the tables.
    bytes: u64,
    /// The size of all keys and records that it has received.
    received: u64,
}

impl Memtable {
    /// The table of a slot, if anything was written there.
    pub(super) fn table(&self, slot: Slot) -> Option<&Table> {
        self.tables.get(&slot)
    }

    /// See [`Table::get`].
    pub(super) fn get(&self, slot: Slot, key: Hashed<'_>) -> Option<&[u8]> {
        self.table(slot)?.get(key)
    }

    /// [Warms](Table::warm) these keys.
    pub(super) fn warm<'a>(&self, keys: impl Iterator<Item = (Slot, Hashed<'a>)>) {
        Table::warm(keys.map(|(slot, key)| (self.table(slot), key)));
    }

    /// Stores an encoded record. An empty one removes the key.
    pub(super) fn put(&mut self, slot: Slot, key: Hashed<'_>, record: &[u8]) {
        let table = self.tables.entry(slot).or_default();
        self.bytes -= table.bytes();
        table.place(key).put(record);
        self.bytes += table.bytes();
        self.received += (key.bytes().len() + record.len()) as u64;
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn is_full(&self, most_bytes: u64) -> bool {
        self.bytes >= most_bytes || self.received >= REWRITES * most_bytes
    }

    /// Drops all records of a slot.
    pub(super) fn remove(&mut self, slot: Slot) {
        self.bytes -= self.tables.remove(&slot).map_or(0, |table| table.bytes());
    }

    /// All encoded records with their slots and keys, in the order of these.
    pub(super) fn records(&self) -> impl Iterator<Item = (Slot, &[u8], &[u8])> {
        let mut tables = Vec::from_iter(&self.tables);
        tables.sort_unstable_by_key(|(slot, _)| **slot);
        tables.into_iter().flat_map(|(slot, table)| {
            table.sorted(Direction::Forward, Bound::Unbounded).map(|(key, record)| (*slot, key, record))
        })
    }

    /// The same as the tree takes them.
    pub(super) fn sorted(&self, seqno: SeqNo) -> impl Iterator<Item = InternalValue> {
        self.records().map(move |(slot, key, record)| {
            let kind = if record.is_empty() { ValueType::Tombstone } else { ValueType::Value };
            InternalValue::from_components(stored_key(slot, key), record, seqno, kind)
        })
    }
}
