//! The table of records in memory: a hash table that sorts its keys only when they are listed.
//!
//! Every engine has one for each slot. The memory engine keeps all its records there, and the disk engine those that it
//! has not flushed yet. Reads and writes of single keys are far more frequent than scans, so they pay nothing for the
//! order.
//!
//! A key and its encoded record are one allocation, a *cell*. A cell keeps its position in the table when its record
//! changes. So a list of positions in key order stays valid while writes go on. The next scan only sorts the keys that
//! are new, and merges them into that list.
//!
//! An empty record says that the key is removed. On disk, it hides the record in older files. An engine without such
//! files [purges](Table::purge) these cells.
//!
//! Clients choose the keys, so their [hashes](Hashed) need a secret. No result depends on that secret.

use crate::prefetch::prefetch;
use crate::request::question::Direction;
use hashbrown::HashTable;
use smallvec::SmallVec;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::ops::Bound;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

/// A purge visits all cells, so it waits until one in this many is removed.
const CELLS_PER_REMOVED: usize = 8;

/// So many keys are [warmed](Table::warm) together. Their memory stays in the processor's first cache until it is used.
pub const WARMED: usize = 32;

/// The most bytes of a cell that are warmed. The processor foresees the rest of a long copy by itself.
const WARMED_BYTES: usize = 256;

/// All tables of a process share it, so a key is hashed once for all of them.
static SECRET: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// A key with its hash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hashed<'a> {
    hash: u32,
    key: &'a [u8],
}

impl<'a> Hashed<'a> {
    /// Hashes a key.
    pub fn new(key: &'a [u8]) -> Self {
        let mut hasher = SECRET.build_hasher();
        hasher.write(key);
        Hashed { hash: hasher.finish() as u32, key }
    }

    /// The key.
    #[inline]
    pub fn bytes(self) -> &'a [u8] {
        self.key
    }
}

impl Hash for Hashed<'_> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u32(self.hash);
    }
}

/// See the module's documentation.
#[derive(Default)]
pub struct Table {
    /// In the order of their first writes.
    cells: Vec<Cell>,
    index: HashTable<Indexed>,
    /// The positions of the first `order.len()` cells, in key order. Scans share it without holding the lock.
    order: Mutex<Arc<Vec<u32>>>,
    /// The memory of all cells.
    cell_bytes: u64,
    /// The number of cells with an empty record.
    removed: usize,
}

impl Table {
    /// The encoded record of a key. It is empty if the key was removed.
    #[inline]
    pub fn get(&self, key: Hashed<'_>) -> Option<&[u8]> {
        self.find(key).map(|at| self.cells[at].record())
    }

    /// Brings the memory for these lookups into the processor's cache.
    ///
    /// A lookup follows five pointers, and waits for the main memory at each. Here each loop takes one step for all
    /// keys, so the processor waits for all of them at once.
    pub fn warm<'a>(lookups: impl Iterator<Item = (Option<&'a Self>, Hashed<'a>)>) {
        let mut lookups = lookups.filter_map(|(table, key)| Some((table?, key.hash)));
        loop {
            let mut tables = SmallVec::<_, WARMED>::new();
            tables.extend(lookups.by_ref().take(WARMED).inspect(|(table, _)| prefetch(*table)));
            let (mut entries, mut cells) = ([None; WARMED], [None; WARMED]);
            for (entry, (table, hash)) in entries.iter_mut().zip(&tables) {
                *entry = table.index.iter_hash(spread(*hash)).next().inspect(|it| prefetch(*it));
            }
            for ((cell, entry), (table, hash)) in cells.iter_mut().zip(entries).zip(&tables) {
                let entry = entry.filter(|entry| entry.hash == *hash);
                *cell = entry.and_then(|it| table.cells.get(it.at as usize)).inspect(|it| prefetch(*it));
            }
            for Cell(bytes) in cells.into_iter().flatten() {
                prefetch(&bytes[..bytes.len().min(WARMED_BYTES)]);
            }
            if tables.len() < WARMED {
                return;
            }
        }
    }

    /// Looks up a key once, to read its record and then to replace it.
    #[inline]
    pub fn place<'a>(&'a mut self, key: Hashed<'a>) -> Place<'a> {
        Place { at: self.find(key), table: self, key }
    }

    /// The keys and records in key order, with the removed ones.
    pub fn sorted<'a>(
        &'a self,
        direction: Direction,
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let (order, is_forward) = (self.order(), direction == Direction::Forward);
        // The number of keys below the place where the walk begins.
        let below = order.partition_point(|at| match (from, is_forward) {
            (Bound::Included(key), true) | (Bound::Excluded(key), false) => self.key(*at) < key,
            (Bound::Included(key), false) | (Bound::Excluded(key), true) => self.key(*at) <= key,
            (Bound::Unbounded, _) => !is_forward,
        });
        let steps = 0..if is_forward { order.len() - below } else { below };
        let rank = move |step| if is_forward { below + step } else { below - 1 - step };
        steps.map(move |step| self.cells[order[rank(step)] as usize].parts())
    }

    /// The same for several tables together. Of equal keys, that of the first table counts.
    pub fn merged<'a>(
        tables: impl Iterator<Item = &'a Self>,
        direction: Direction,
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let mut tables: Vec<_> = tables.map(|table| table.sorted(direction, from).peekable()).collect();
        std::iter::from_fn(move || {
            let heads = tables.iter_mut().filter_map(|table| table.peek().copied());
            let (key, record) = heads.min_by(|a, b| direction.compare(a.0, b.0))?;
            tables.iter_mut().for_each(|table| _ = table.next_if(|(other, _)| *other == key));
            Some((key, record))
        })
    }

    /// Frees the cells of removed keys, if there are enough of them. The others stay sorted.
    pub fn purge(&mut self) {
        if self.removed * CELLS_PER_REMOVED <= self.cells.len() {
            return;
        }
        let mut positions = 0..;
        let stays = |cell: &Cell| !cell.record().is_empty();
        let moved: Vec<Option<u32>> =
            self.cells.iter().map(|cell| if stays(cell) { positions.next() } else { None }).collect();
        let follow = |at: &mut u32| moved[*at as usize].map(|to| *at = to).is_some();
        let order = Arc::make_mut(self.order.get_mut().unwrap_or_else(PoisonError::into_inner));
        order.retain_mut(follow);
        self.index.retain(|indexed| follow(&mut indexed.at));
        self.cells.retain(stays);
        // With an exact fit, the next new key would double the capacity.
        self.cells.shrink_to(self.cells.len().next_power_of_two());
        order.shrink_to(self.cells.capacity());
        self.index.shrink_to_fit(|indexed| spread(indexed.hash));
        (self.cell_bytes, self.removed) = (self.cells.iter().map(|cell| footprint(cell.0.len())).sum(), 0);
    }

    /// The memory that the table takes, in bytes. It includes the order, so a scan adds nothing.
    #[inline]
    pub fn bytes(&self) -> u64 {
        let lists = self.cells.capacity() * (size_of::<Cell>() + size_of::<u32>());
        self.cell_bytes + (lists + self.index.allocation_size()) as u64
    }

    fn find(&self, Hashed { hash, key }: Hashed<'_>) -> Option<usize> {
        let found =
            self.index.find(spread(hash), |indexed| indexed.hash == hash && self.key(indexed.at) == key);
        found.map(|indexed| indexed.at as usize)
    }

    fn key(&self, at: u32) -> &[u8] {
        self.cells[at as usize].parts().0
    }

    /// The positions of all cells in key order.
    fn order(&self) -> Arc<Vec<u32>> {
        let mut shared = self.order.lock().unwrap_or_else(PoisonError::into_inner);
        let mut unmoved = shared.len();
        if unmoved < self.cells.len() {
            let mut new: Vec<u32> = (unmoved as u32..self.cells.len() as u32).collect();
            new.sort_unstable_by_key(|at| self.key(*at));
            let order = Arc::make_mut(&mut shared);
            order.reserve_exact(self.cells.capacity() - unmoved);
            order.resize(self.cells.len(), 0);
            // From the last new key to the first, so that each old position moves only once.
            for (lower, at) in new.into_iter().enumerate().rev() {
                let rank = order[..unmoved].partition_point(|old| self.key(*old) < self.key(at));
                order.copy_within(rank..unmoved, rank + lower + 1);
                order[rank + lower] = at;
                unmoved = rank;
            }
        }
        shared.clone()
    }
}

/// The place of one key in a table, whether the key is there or not.
pub struct Place<'a> {
    table: &'a mut Table,
    key: Hashed<'a>,
    at: Option<usize>,
}

impl Place<'_> {
    /// See [`Table::get`].
    pub fn record(&self) -> Option<&[u8]> {
        self.at.map(|at| self.table.cells[at].record())
    }

    /// Stores an encoded record.
    pub fn put(self, record: &[u8]) {
        self.write(record.len(), |cell| cell.extend_from_slice(record));
    }

    /// Stores the record of `bytes` bytes that `encode` appends. If the old one is as long, nothing is allocated.
    pub(super) fn write(self, bytes: usize, encode: impl FnOnce(&mut Vec<u8>)) {
        let Place { table, key: Hashed { hash, key }, at } = self;
        let key_bytes = u16::try_from(key.len()).expect("engines check the lengths of keys");
        let at = at.unwrap_or_else(|| {
            let at = u32::try_from(table.cells.len()).expect("a slot has fewer than 2^32 keys");
            table.index.insert_unique(spread(hash), Indexed { hash, at }, |indexed| spread(indexed.hash));
            table.cells.push(Cell::default());
            at as usize
        });
        let (old, length) = (std::mem::take(&mut table.cells[at]), KEY_AT + key.len() + bytes);
        let mut cell = if old.0.len() == length {
            let mut cell = old.0.into_vec();
            cell.truncate(KEY_AT + key.len());
            cell
        } else {
            if !old.0.is_empty() {
                table.cell_bytes -= footprint(old.0.len());
                table.removed -= usize::from(old.record().is_empty());
            }
            table.cell_bytes += footprint(length);
            table.removed += usize::from(bytes == 0);
            let mut cell = Vec::with_capacity(length);
            cell.extend_from_slice(&key_bytes.to_be_bytes());
            cell.extend_from_slice(key);
            cell
        };
        encode(&mut cell);
        debug_assert_eq!(cell.len(), length);
        table.cells[at] = Cell(cell.into_boxed_slice());
    }
}

/// The position of a cell, with the hash of its key. So the index can grow without reading any cell.
struct Indexed {
    hash: u32,
    at: u32,
}

/// The index uses the lowest and the highest bits of 64.
fn spread(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

/// Where the key begins in a cell.
const KEY_AT: usize = size_of::<u16>();

/// The length of a key, the key, and its encoded record.
#[derive(Default)]
struct Cell(Box<[u8]>);

impl Cell {
    #[inline]
    fn parts(&self) -> (&[u8], &[u8]) {
        self.0[KEY_AT..].split_at(u16::from_be_bytes([self.0[0], self.0[1]]).into())
    }

    #[inline]
    fn record(&self) -> &[u8] {
        self.parts().1
    }
}

/// The memory of a cell of this length. The allocator rounds sizes up to a multiple of 16 bytes, or to one of four sizes
/// between two powers of two, whichever is more. In measurements, a process grows by up to a tenth more than this.
fn footprint(length: usize) -> u64 {
    length.next_multiple_of((length.next_power_of_two() / 8).max(16)) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// Each step writes a record, may purge the table, and may scan it from the key.
    fn check(steps: &[(String, String, bool, Option<bool>)], hashed: fn(&[u8]) -> Hashed<'_>) {
        let (mut table, mut oracle) = (Table::default(), BTreeMap::new());
        for (key, record, purges, scan) in steps {
            let (key, record) = (key.as_bytes(), record.as_bytes());
            let old = oracle.insert(key, record).unwrap_or_default();
            assert_eq!(table.place(hashed(key)).record().unwrap_or_default(), old);
            table.place(hashed(key)).put(record);
            assert_eq!(table.get(hashed(key)), Some(record));
            if *purges {
                table.purge();
            }
            if let Some(included) = scan {
                let from = if *included { Bound::Included(key) } else { Bound::Excluded(key) };
                let there = |(_, record): &(&[u8], &[u8])| !record.is_empty();
                let all =
                    oracle.range::<[u8], _>((from, Bound::Unbounded)).map(|(key, record)| (*key, *record));
                assert!(table.sorted(Direction::Forward, from).filter(there).eq(all.filter(there)));
            }
            assert_eq!(table.cell_bytes, table.cells.iter().map(|cell| footprint(cell.0.len())).sum::<u64>());
            assert_eq!(table.removed, table.cells.iter().filter(|cell| cell.record().is_empty()).count());
        }
    }

    proptest! {
        #[test]
        fn a_table_is_an_ordered_map_whatever_the_hashes(
            steps in proptest::collection::vec(
                ("[a-d]{0,3}", "(x{1,20})?", any::<bool>(), proptest::option::weighted(0.2, any::<bool>())),
                0..80,
            ),
        ) {
            check(&steps, |key| Hashed::new(key));
            check(&steps, |key| Hashed { hash: 0, key });
        }
    }

    fn filled(keys: u128, record: &[u8]) -> Table {
        let mut table = Table::default();
        (0..keys).for_each(|key| table.place(Hashed::new(&key.to_le_bytes())).put(record));
        table
    }

    #[test]
    fn writes_and_purges_keep_what_is_sorted() {
        let mut table = filled(1000, b"old");
        let sorted = |table: &Table| table.order.lock().unwrap().len();
        assert_eq!(sorted(&table), 0);
        assert_eq!(table.sorted(Direction::Forward, Bound::Unbounded).count(), 1000);
        (500..1500_u128).for_each(|key| table.place(Hashed::new(&key.to_le_bytes())).put(b"longer"));
        assert_eq!(sorted(&table), 1000);
        (0..300_u128).for_each(|key| table.place(Hashed::new(&key.to_le_bytes())).put(b""));
        table.purge();
        assert_eq!((sorted(&table), table.cells.len()), (700, 1200));
    }

    /// A million keys give each of 1,024 slots about a thousand. Just above 1,024, the lists are emptiest.
    #[test]
    fn a_key_of_16_bytes_with_a_value_of_100_takes_at_most_220_bytes() {
        for keys in [900, 1000, 1025] {
            let bytes = filled(keys, &[0; 117]).bytes() / keys as u64;
            assert!((160..=220).contains(&bytes), "{bytes} with {keys} keys");
        }
    }

    #[test]
    fn a_purge_frees_the_lists_too() {
        let mut table = filled(1000, b"record");
        (10..1000_u128).for_each(|key| table.place(Hashed::new(&key.to_le_bytes())).put(b""));
        table.purge();
        assert_eq!(table.bytes(), filled(10, b"record").bytes());
    }
}
