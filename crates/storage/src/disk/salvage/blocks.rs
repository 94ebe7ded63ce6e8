//! Reads the blocks of a table one after the other, without its index, and skips what is damaged.

use super::sectors;
use lsm_tree::coding::Decode;
use lsm_tree::file::MAGIC_BYTES;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, DataBlock};
use lsm_tree::{CompressionType, InternalValue};
use std::cell::Cell;
use std::fs;
use std::path::PathBuf;

/// After damage, the next block is searched in pieces of this size.
const SEARCHED: usize = 4096;

/// A table counts as compressed if one of its first blocks is. A single one may keep its size by chance.
const SAMPLED: usize = 16;

/// The items of a table, in order. The file is opened for each read, because there may be thousands of tables.
pub(super) struct Blocks<'a> {
    path: PathBuf,
    length: u64,
    at: u64,
    compression: CompressionType,
    items: std::vec::IntoIter<InternalValue>,
    /// Counts the parts that are skipped.
    gaps: &'a Cell<u64>,
}

impl<'a> Blocks<'a> {
    pub(super) fn new(path: PathBuf, gaps: &'a Cell<u64>) -> Self {
        let (length, items) = (fs::metadata(&path).map_or(0, |it| it.len()), Vec::new().into_iter());
        let mut blocks = Blocks { path, length, at: 0, compression: CompressionType::None, items, gaps };
        let mut first = std::iter::from_fn(|| blocks.next_header().map(|(_, header)| header)).take(SAMPLED);
        if first.any(|header| header.data_length != header.uncompressed_length) {
            blocks.compression = CompressionType::Lz4;
        }
        Blocks { at: 0, ..blocks }
    }

    /// Finds the next block with a right header, and moves to its end. Returns where it begins.
    fn next_header(&mut self) -> Option<(u64, Header)> {
        while self.at < self.length {
            let (start, piece) = (self.at, sectors::read(&self.path, self.at, SEARCHED));
            if let Ok(header) = Header::decode_from(&mut &*piece) {
                self.at += (Header::serialized_len() + header.data_length as usize) as u64;
                return Some((start, header));
            }
            let next = piece.windows(MAGIC_BYTES.len()).skip(1).position(|it| it == MAGIC_BYTES);
            self.at += next.map_or(SEARCHED - MAGIC_BYTES.len(), |next| next + 1) as u64;
        }
        None
    }

    /// The items of the next block that is whole.
    fn next_block(&mut self) -> Option<Vec<InternalValue>> {
        let expected = self.at;
        loop {
            let found = self.next_header();
            // The index follows the last block with data.
            let data = found.filter(|(_, header)| header.block_type == BlockType::Data);
            let block = data.map(|(start, _)| sectors::read(&self.path, start, (self.at - start) as usize));
            let block = block.and_then(|bytes| Block::from_reader(&mut &*bytes, self.compression).ok());
            if data.is_some() && block.is_none() {
                continue;
            }
            self.gaps.set(self.gaps.get() + u64::from(found.is_none_or(|(start, _)| start != expected)));
            let block = DataBlock::new(block?);
            return Some(block.iter().map(|item| item.materialize(block.as_slice())).collect());
        }
    }
}

impl Iterator for Blocks<'_> {
    type Item = InternalValue;

    fn next(&mut self) -> Option<InternalValue> {
        loop {
            if let Some(item) = self.items.next() {
                return Some(item);
            }
            self.items = self.next_block()?.into_iter();
        }
    }
}
