//! Writes a table again without its damaged blocks, and finds out which keys these may have had.
//!
//! The index has the place and the last key of each block. If the index is damaged itself, the header of each block
//! says where the next one begins. Unlike a salvage, this never searches for blocks: a value may look like one.

use crate::disk::checkpoint;
use crate::disk::records::SLOT_BYTES;
use lsm_tree::coding::Decode;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, BlockHandle, BlockOffset, DataBlock, IndexBlock, KeyedBlockHandle, Writer};
use lsm_tree::{Cache, Checksum, CompressionType, Error, InternalValue, Result, Slice, Table, TableId};
use std::fs::File;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

/// No record has a lower key.
const FIRST_KEY: [u8; SLOT_BYTES] = [0; SLOT_BYTES];

/// A key of the last segment that a ring can have.
const LAST_KEY: [u8; SLOT_BYTES] = [0xff; SLOT_BYTES];

/// A table that was written again.
pub(super) struct Rewritten {
    pub(super) checksum: u128,
    /// The stored keys between which records are missing.
    pub(super) gaps: Vec<RangeInclusive<Slice>>,
}

/// Copies the whole blocks of a table into a new file, durably. Fails if nothing is known of its keys.
pub(super) fn rewrite(id: TableId, from: &Path, to: &Path) -> Result<Rewritten> {
    let file = File::open(from)?;
    let no_cache = Arc::new(Cache::with_capacity_bytes(0));
    let table = Table::recover(from.into(), Checksum::from_raw(0), 0, 0, no_cache, None, false, false).ok();
    if table.as_ref().is_some_and(|table| table.id() != id) {
        return Err(Error::Unrecoverable);
    }
    let writer = Writer::new(to.into(), id, 0)?.use_data_block_compression(CompressionType::Lz4);
    let writer = writer.use_partitioned_index().use_partitioned_filter();
    let first = table.as_ref().map_or(checkpoint::KEY.into(), |table| table.metadata.key_range.min().clone());
    let mut copy = Copying { file: &file, writer, reached: first, gaps: Vec::new() };
    match table.as_ref().map(|table| (table, index(&file, table))) {
        Some((table, Ok(index))) => copy.by_index(table, &index)?,
        _ => copy.by_headers(table.as_ref())?,
    }
    let (_, checksum) = copy.writer.finish()?.ok_or(Error::Unrecoverable)?;
    Ok(Rewritten { checksum: checksum.into_u128(), gaps: copy.gaps })
}

/// The entry of each block with data.
fn index(file: &File, table: &Table) -> Result<Vec<KeyedBlockHandle>> {
    let entries = |handle| -> Result<Vec<KeyedBlockHandle>> {
        let block = read(file, handle, BlockType::Index, table.metadata.index_block_compression)?;
        let block = IndexBlock::new(block);
        Ok(block.iter().map(|entry| entry.materialize(block.as_slice())).collect())
    };
    let top = entries(table.regions.tli)?;
    if table.regions.index.is_none() {
        return Ok(top);
    }
    Ok(top.into_iter().map(|part| entries(part.into_inner())).collect::<Result<Vec<_>>>()?.concat())
}

fn read(file: &File, handle: BlockHandle, kind: BlockType, compression: CompressionType) -> Result<Block> {
    let block = Block::from_file(file, handle, compression)?;
    if block.header.block_type == kind { Ok(block) } else { Err(Error::Unrecoverable) }
}

/// A rewrite in progress.
struct Copying<'a> {
    file: &'a File,
    writer: Writer,
    /// No key of the next block is lower.
    reached: Slice,
    gaps: Vec<RangeInclusive<Slice>>,
}

impl Copying<'_> {
    fn by_index(&mut self, table: &Table, index: &[KeyedBlockHandle]) -> Result<()> {
        for entry in index {
            let is_last =
                |it: &InternalValue| it.key.user_key == entry.end_key() && it.key.seqno == entry.seqno();
            let items = self.items(*entry.as_ref(), table.metadata.data_block_compression);
            let items = items.filter(|items| items.last().is_some_and(is_last)).unwrap_or_else(|| {
                self.gaps.push(self.reached.clone()..=entry.end_key().clone());
                // A table can't be empty.
                vec![InternalValue::new_tombstone(entry.end_key().clone(), entry.seqno())]
            });
            self.write(items)?;
        }
        Ok(())
    }

    /// Copies the blocks up to the first damaged one. `table` is `None` if its metadata can't be read either.
    fn by_headers(&mut self, table: Option<&Table>) -> Result<()> {
        let (mut blocks, mut at, mut compression) = (Vec::new(), 0, CompressionType::None);
        let mut is_complete = loop {
            match self.header(at) {
                Some(Header { block_type: BlockType::Data, data_length, uncompressed_length, .. }) => {
                    if data_length != uncompressed_length {
                        compression = CompressionType::Lz4;
                    }
                    let size = Header::serialized_len() as u32 + data_length;
                    blocks.push(BlockHandle::new(BlockOffset(at), size));
                    at += u64::from(size);
                }
                // The index follows the data, whose size the metadata calls that of the file.
                other => break table.map_or(other.is_some(), |table| table.metadata.file_size == at),
            }
        };
        for handle in blocks {
            let compression = table.map_or(compression, |table| table.metadata.data_block_compression);
            let Some(items) = self.items(handle, compression) else {
                is_complete = false;
                break;
            };
            self.write(items)?;
        }
        if !is_complete {
            let last = table.map_or(LAST_KEY.into(), |table| table.metadata.key_range.max().clone());
            self.gaps.push(self.reached.clone()..=last);
        }
        Ok(())
    }

    fn header(&self, at: u64) -> Option<Header> {
        let mut bytes = [0; Header::serialized_len()];
        self.file.read_exact_at(&mut bytes, at).ok()?;
        Header::decode_from(&mut &bytes[..]).ok()
    }

    /// The items of the next block, unless it is damaged.
    fn items(&self, handle: BlockHandle, compression: CompressionType) -> Option<Vec<InternalValue>> {
        let block = DataBlock::new(read(self.file, handle, BlockType::Data, compression).ok()?);
        let items: Vec<_> = block.iter().map(|item| item.materialize(block.as_slice())).collect();
        (items.first()?.key.user_key >= self.reached).then_some(items)
    }

    fn write(&mut self, items: Vec<InternalValue>) -> Result<()> {
        items.into_iter().try_for_each(|item| {
            // A gap after the checkpoint must not seem to include it.
            let is_checkpoint = *item.key.user_key == checkpoint::KEY;
            self.reached = if is_checkpoint { FIRST_KEY.into() } else { item.key.user_key.clone() };
            self.writer.write(item)
        })
    }
}
