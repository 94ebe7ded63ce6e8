//! The list of a tree's tables, as `lsm-tree` writes it in its format 3. All numbers are little-endian.
//!
//! The crate neither checks this file, nor can it replace a table that it can't read. So this module does both.

use super::{CURRENT, damaged, unreadable};
use crate::StorageError;
use bytes::{Buf, TryGetError};
use lsm_tree::TableId;
use lsm_tree::checksum::ChecksummedWriter;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// A list with a right checksum.
pub(in crate::disk) struct List {
    pub(super) number: u64,
    bytes: Vec<u8>,
}

/// A table in a [`List`].
pub(in crate::disk) struct Listed {
    pub(in crate::disk) id: TableId,
    /// That of its whole file.
    pub(in crate::disk) checksum: u128,
    /// Where the checksum is in the list.
    at: usize,
}

impl List {
    /// Reads the list of the tree in a folder, and checks it.
    pub(in crate::disk) fn read(
        folder: &Path,
        read: fn(&Path) -> io::Result<Vec<u8>>,
    ) -> Result<Self, StorageError> {
        let path = folder.join(CURRENT);
        let current = read(&path).map_err(|error| unreadable(&path, error))?;
        let mut fields = &current[..];
        let (Ok(number), Ok(checksum)) = (fields.try_get_u64_le(), fields.try_get_u128_le()) else {
            return Err(damaged(&path, "it is too short"));
        };
        let path = folder.join(format!("v{number}"));
        let list = List { number, bytes: read(&path).map_err(|error| unreadable(&path, error))? };
        if list.checksum() == checksum { Ok(list) } else { Err(damaged(&path, "its checksum is wrong")) }
    }

    pub(in crate::disk) fn tables(&self) -> Result<Vec<Listed>, StorageError> {
        // The format and the crate's version, as text, come before the kind of the tree, which is 0.
        let mut rest = &self.bytes[self.bytes.iter().take_while(|byte| **byte != 0).count()..];
        let mut parse = || {
            let [_kind, _levels, _kind_of_hash, levels] = rest.try_get_u32()?.to_be_bytes();
            let mut tables = Vec::new();
            for _level in 0..levels {
                for _run in 0..rest.try_get_u8()? {
                    for _table in 0..rest.try_get_u32_le()? {
                        let (id, _kind_of_checksum) = (rest.try_get_u64_le()?, rest.try_get_u8()?);
                        let at = self.bytes.len() - rest.len();
                        let (checksum, _seqno) = (rest.try_get_u128_le()?, rest.try_get_u64_le()?);
                        tables.push(Listed { id, checksum, at });
                    }
                }
            }
            Ok::<_, TryGetError>(tables)
        };
        parse().map_err(|_ends_early| StorageError::corrupt("the list of tables has an unknown format"))
    }

    /// Notes that the file of a table was replaced.
    pub(in crate::disk) fn set_checksum(&mut self, table: &Listed, checksum: u128) {
        self.bytes[table.at..][..size_of::<u128>()].copy_from_slice(&checksum.to_le_bytes());
    }

    /// Writes it into the folder of a new tree. The caller syncs that folder.
    pub(in crate::disk) fn write(&self, folder: &Path) -> io::Result<()> {
        let current = [&self.number.to_le_bytes()[..], &self.checksum().to_le_bytes(), &[0]].concat();
        for (name, bytes) in [(&*format!("v{}", self.number), &self.bytes), (CURRENT, &current)] {
            let mut file = File::create_new(folder.join(name))?;
            file.write_all(bytes)?;
            file.sync_all()?;
        }
        Ok(())
    }

    fn checksum(&self) -> u128 {
        let mut sum = ChecksummedWriter::new(io::sink());
        let _never_fails = sum.write_all(&self.bytes);
        sum.checksum().into_u128()
    }
}
