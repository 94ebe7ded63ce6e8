//! The journal: every change of the engine, in order. It is also the only place of large values.
//!
//! The journal is a series of files, named by numbers. Each file is a series of *frames*, one for each batch of
//! changes:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | the length of the frame |
//! | 4 | the CRC-32 of the rest |
//! | 8 | the number of the batch |
//! | for each change | the length of the key (2 bytes), the length of the record (4 bytes), the key, the record |
//!
//! A change without a record removes the key. A record may point to its value in an earlier frame of the same file.
//! All numbers are big-endian.
//!
//! Disk space is reserved in steps ahead of the frames, because a sync is faster if the file doesn't grow. So the last
//! frame of a file is followed by zeros. The next file is prepared in advance, because creating it may take long.
//! Before the journal goes on with that file, it syncs the old one. So only the end of the last file with frames can be
//! missing or incomplete after a crash. The same end may be only in the kernel's cache, see [`Unsynced`].

pub(super) mod search;

use super::records::{SLOT_BYTES, prefix};
use crate::{StorageError, medium, open_files};
use bytes::BufMut;
use crc32fast::Hasher;
use fs4::FileExt as _;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::record::Record;
use thrifty_core::replica::engine::codec::{self, Apart};
use thrifty_core::ring::token::Slot;

/// So much space is reserved at a time. Each step costs one slower sync.
const STEP_BYTES: u32 = 2 << 20;

/// A read error may pass within this time, such as that of a disk on the network that connects again.
const PASSES_WITHIN: Duration = Duration::from_secs(30);

/// Read errors within this time count as one. Otherwise a disk with many bad sectors would delay its handoff for each.
const SAME_ERROR: Duration = Duration::from_secs(600);

/// The bytes of a frame before its changes.
const FRAME_HEADER: usize = 16;

/// The bytes of a change before its key.
const CHANGE_HEADER: usize = 6;

/// The bytes that a record has instead of a value that is kept apart: its length, and the pointer.
const APART_BYTES: usize = 4 + 16;

/// A position in the journal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Position {
    /// The number of the file.
    pub(super) file: u32,
    /// The byte in the file.
    pub(super) at: u32,
}

impl Position {
    /// The start of the first file.
    pub(super) const START: Position = Position { file: 1, at: 0 };
}

/// Where a value is, and its checksum. The checksum covers the key as well, so that no value is taken for that of
/// another key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ValuePointer {
    /// The position of its first byte.
    pub(super) position: Position,
    /// Its length.
    pub(super) bytes: usize,
    /// The length of the whole change with this value. The cleaner has to write it again.
    pub(super) change_bytes: u32,
    check: u32,
}

impl ValuePointer {
    /// Where the value ends.
    pub(super) fn end(self) -> Position {
        Position { at: self.position.at + self.bytes as u32, ..self.position }
    }

    /// The pointer to a value at the end of a record.
    pub(super) fn new(key: &[u8], record: &[u8], value: &[u8], end: Position) -> Self {
        let position = Position { at: end.at - value.len() as u32, ..end };
        let change_bytes = (CHANGE_HEADER + key.len() + record.len()) as u32;
        ValuePointer { position, bytes: value.len(), change_bytes, check: check(key, value) }
    }

    /// The pointer for a record whose value is a part of this one, with `bytes_after` behind it.
    pub(super) fn part(self, bytes_after: usize, key: &[u8], record: &Record) -> Self {
        let value = record.value.as_deref().unwrap_or_default();
        assert!(value.len() + bytes_after <= self.bytes, "a part is within its whole");
        let position = Position { at: self.end().at - (bytes_after + value.len()) as u32, ..self.position };
        let change_bytes = (CHANGE_HEADER + key.len() + codec::encoded_len(record)) as u32;
        ValuePointer { position, bytes: value.len(), change_bytes, check: check(key, value) }
    }

    /// Reads the value of this key from its file, and checks it.
    pub(super) fn read(self, file: &File, key: &[u8]) -> io::Result<Vec<u8>> {
        let mut value = vec![0; self.bytes];
        file.read_exact_at(&mut value, self.position.at.into())?;
        self.checked(key, value)
    }

    fn checked(self, key: &[u8], value: Vec<u8>) -> io::Result<Vec<u8>> {
        if value.len() < self.bytes {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        if check(key, &value) == self.check { Ok(value) } else { Err(ErrorKind::InvalidData.into()) }
    }

    pub(super) fn to_bytes(self) -> Vec<u8> {
        [self.position.file, self.position.at, self.change_bytes, self.check].map(u32::to_be_bytes).concat()
    }

    pub(super) fn parse(apart: Apart<'_>) -> Result<Self, StorageError> {
        let (numbers, rest) = apart.pointer.as_chunks::<4>();
        let ([file, at, change_bytes, check], []) = (numbers, rest) else {
            return Err(StorageError::corrupt("the pointer to a value has a wrong length"));
        };
        let [file, at, change_bytes, check] =
            [file, at, change_bytes, check].map(|number| u32::from_be_bytes(*number));
        Ok(ValuePointer { position: Position { file, at }, bytes: apart.bytes, change_bytes, check })
    }
}

/// How much of a journal file is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Usage {
    /// The size of the file; 0 for the last one, which still grows.
    pub(super) bytes: u64,
    /// The size of the changes whose values are still needed.
    pub(super) live: u64,
}

fn check(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// A change for a frame.
#[derive(Clone, Copy)]
pub(super) struct Written<'a> {
    pub(super) slot: Slot,
    pub(super) key: &'a [u8],
    /// `None` removes the key.
    pub(super) record: Option<&'a Record>,
    /// Where the record's value is, if an earlier frame of the file has it.
    pub(super) pointer: Option<&'a ValuePointer>,
}

impl Written<'_> {
    #[inline]
    fn key_bytes(self) -> usize {
        SLOT_BYTES + self.key.len()
    }

    #[inline]
    fn record_bytes(self) -> usize {
        let bytes = self.record.map_or(0, codec::encoded_len);
        self.pointer.map_or(bytes, |pointer| bytes - pointer.bytes + APART_BYTES)
    }
}

/// A frame that is ready to be written.
pub(super) struct Frame(Vec<u8>);

impl Frame {
    /// A frame for the batch with this number, with a change for each key.
    pub(super) fn new<'a>(number: u64, changes: impl Iterator<Item = Written<'a>> + Clone) -> Self {
        let bytes: usize =
            changes.clone().map(|change| CHANGE_HEADER + change.key_bytes() + change.record_bytes()).sum();
        let mut frame = Vec::with_capacity(FRAME_HEADER + bytes);
        frame.put_u32((FRAME_HEADER + bytes) as u32);
        frame.put_u32(0);
        frame.put_u64(number);
        for change in changes {
            frame.extend_from_slice(&(change.key_bytes() as u16).to_be_bytes());
            frame.extend_from_slice(&(change.record_bytes() as u32).to_be_bytes());
            frame.extend_from_slice(&prefix(change.slot));
            frame.extend_from_slice(change.key);
            match (change.record, change.pointer) {
                (Some(record), Some(pointer)) => {
                    codec::encode_with_pointer(record, &pointer.to_bytes(), &mut frame)
                }
                (Some(record), None) => codec::encode(record, &mut frame),
                (None, _) => {}
            }
        }
        let check = crc32fast::hash(&frame[8..]).to_be_bytes();
        frame[4..8].copy_from_slice(&check);
        Frame(frame)
    }

    pub(super) fn bytes(&self) -> u32 {
        self.0.len() as u32
    }

    /// Its changes, if it starts at this position.
    pub(super) fn changes(&self, start: Position) -> Changes<'_> {
        Changes {
            bytes: &self.0[FRAME_HEADER..],
            position: Position { at: start.at + FRAME_HEADER as u32, ..start },
        }
    }
}

/// The last frames of the journal, of which a start doesn't know whether they are on the disk.
///
/// After a failed sync, Linux keeps the pages in its cache and marks them as clean. The next process can read these
/// frames, but no sync writes them. After a reboot they would be a hole in front of acknowledged writes. So a start
/// writes them again.
pub(super) struct Unsynced {
    start: Position,
    /// The frames as they were checked. A second read may find other bytes, if the kernel has evicted a page.
    bytes: Vec<u8>,
}

impl Unsynced {
    /// No frames, at the end of the journal.
    pub(super) fn at(end: Position) -> Self {
        Unsynced { start: end, bytes: Vec::new() }
    }

    /// Adds the frame that was read last.
    pub(super) fn push(&mut self, frames: &Frames) {
        // A file is synced before the next one gets a frame.
        if frames.position.file != self.start.file {
            *self = Unsynced::at(Position { at: 0, ..frames.position });
        }
        self.bytes.extend_from_slice(&frames.header);
        self.bytes.extend_from_slice(&frames.frame);
    }

    /// The end of the journal.
    fn end(&self) -> Position {
        Position { at: self.start.at + self.bytes.len() as u32, ..self.start }
    }

    /// Writes the frames over themselves. They may have been acknowledged, so they must not be cut off first.
    fn write_again(&self, folder: &Path) -> io::Result<()> {
        if self.bytes.is_empty() {
            return Ok(());
        }
        let file = File::options().write(true).open(path(folder, self.start.file))?;
        // ext4 takes the cached pages of a failed sync for initialized. Written again, they would read as zeros later.
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        file.write_all_at(&self.bytes, self.start.at.into())
    }
}

/// The files of the journal. Frames are appended by one thread at a time; everything else may happen at any time.
pub(super) struct Journal {
    folder: PathBuf,
    end: Mutex<End>,
    next: Mutex<Next>,
    /// Why a sync has failed. The kernel reports that only once, so all syncs go one after the other.
    failed: Mutex<Option<ErrorKind>>,
    open: Cache<u32, Arc<File>>,
    /// When the last read error began.
    read_error: Mutex<Option<Instant>>,
}

/// The last file, and the end of its last frame.
struct End {
    file: Arc<File>,
    position: Position,
    /// Up to where its space is reserved.
    reserved: u32,
}

/// The file after the last one.
struct Next {
    number: u32,
    /// `None` until it is prepared.
    file: Option<File>,
}

impl Journal {
    /// Opens the journal to continue after its last frames. Makes them durable, and cuts off everything after them.
    pub(super) fn open(folder: PathBuf, last: &Unsynced) -> io::Result<Self> {
        last.write_again(&folder)?;
        let end = last.end();
        let file = Arc::new(open_at(&folder, end)?);
        let next = Mutex::new(Next { number: end.file + 1, file: None });
        let end = Mutex::new(End { file, position: end, reserved: end.at });
        let (failed, open) = (Mutex::default(), Cache::new(open_files::for_journal()));
        Ok(Journal { folder, end, next, failed, open, read_error: Mutex::default() })
    }

    /// Creates the first file, if there is none.
    pub(super) fn create(folder: &Path) -> io::Result<()> {
        fs::create_dir_all(folder)?;
        File::options().append(true).create(true).open(path(folder, Position::START.file))?.sync_all()
    }

    /// The numbers of the files in a folder, in order.
    pub(super) fn files(folder: &Path) -> Result<Vec<u32>, StorageError> {
        let foreign = || StorageError::Foreign { what: folder.display().to_string() };
        let mut numbers = Vec::new();
        for entry in fs::read_dir(folder).map_err(|error| failed("reading", folder, error))? {
            let name = entry.map_err(|error| failed("reading", folder, error))?.file_name();
            numbers.push(name.to_str().and_then(|name| name.parse().ok()).ok_or_else(foreign)?);
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// The end of the last frame.
    pub(super) fn end(&self) -> Position {
        self.end.lock().position
    }

    /// Appends a frame. Returns where it starts. After an error, a part of it may be in the file until
    /// [`Journal::cut_off`].
    pub(super) fn append(&self, frame: &Frame) -> io::Result<Position> {
        let mut end = self.end.lock();
        let (start, after) = (end.position, end.position.at + frame.bytes());
        if after > end.reserved {
            end.reserved = after.next_multiple_of(STEP_BYTES);
            // If that is not possible, the file grows with each frame.
            let _only_slower = end.file.allocate(end.reserved.into());
        }
        end.file.write_all_at(&frame.0, start.at.into())?;
        end.position.at = after;
        Ok(start)
    }

    /// Removes all that follows the last frame, and syncs the file.
    pub(super) fn cut_off(&self) -> io::Result<()> {
        let mut end = self.end.lock();
        end.file.set_len(end.position.at.into())?;
        end.reserved = end.position.at;
        self.sync_file(&end.file)
    }

    /// Goes on with the next file. The present one must be [cut off](Journal::cut_off). Returns its end.
    pub(super) fn begin_file(&self) -> io::Result<Position> {
        let mut end = self.end.lock();
        let (mut next, former) = (self.next.lock(), end.position);
        self.fill(&mut next)?;
        if let Some(file) = next.file.take() {
            *end = End { file: Arc::new(file), position: Position { file: next.number, at: 0 }, reserved: 0 };
            next.number += 1;
        }
        Ok(former)
    }

    /// Prepares the next file.
    pub(super) fn prepare(&self) -> io::Result<()> {
        self.fill(&mut self.next.lock())
    }

    fn fill(&self, next: &mut Next) -> io::Result<()> {
        if next.file.is_none() {
            let start = Position { file: next.number, at: 0 };
            next.file = Some(open_at(&self.folder, start)?);
        }
        Ok(())
    }

    /// Makes all frames durable that were appended before.
    pub(super) fn sync(&self) -> io::Result<()> {
        let file = self.end.lock().file.clone();
        self.sync_file(&file)
    }

    fn sync_file(&self, file: &File) -> io::Result<()> {
        let mut failed = self.failed.lock();
        if let Some(kind) = *failed {
            return Err(io::Error::new(kind, format!("an earlier sync failed: {kind}")));
        }
        file.sync_data().inspect_err(|error| *failed = Some(error.kind()))
    }

    fn file(&self, number: u32) -> io::Result<Arc<File>> {
        self.open.get_or_insert_with(&number, || File::open(path(&self.folder, number)).map(Arc::new))
    }

    /// Reads a value.
    pub(super) fn read(&self, key: &[u8], pointer: ValuePointer) -> Result<Vec<u8>, StorageError> {
        let read = self.file(pointer.position.file).map(|file| pointer.read(&file, key));
        read.map_err(|error| self.unread(pointer, error))?.map_err(|error| self.damaged(pointer, &error))
    }

    /// The same past the kernel's cache.
    pub(super) fn read_from_disk(&self, key: &[u8], pointer: ValuePointer) -> Result<Vec<u8>, StorageError> {
        let Position { file, at } = pointer.position;
        let read = medium::read_at(&path(&self.folder, file), at.into(), pointer.bytes);
        let value = read.map_err(|error| self.unread(pointer, error))?;
        pointer.checked(key, value).map_err(|error| self.damaged(pointer, &error))
    }

    /// Converts an error that may also have another cause than damage, such as too many open files.
    fn unread(&self, pointer: ValuePointer, error: io::Error) -> StorageError {
        match is_damage(&error) {
            true => self.damaged(pointer, &error),
            false => failed("reading", &path(&self.folder, pointer.position.file), error),
        }
    }

    fn damaged(&self, pointer: ValuePointer, error: &io::Error) -> StorageError {
        let why = match error.kind() {
            ErrorKind::NotFound => "the file is missing",
            ErrorKind::UnexpectedEof => "the file is too short",
            ErrorKind::InvalidData => "its checksum is wrong",
            _ => {
                let mut began = self.read_error.lock();
                *began = began.filter(|at| at.elapsed() < SAME_ERROR).or(Some(Instant::now()));
                &error.to_string()
            }
        };
        let path = path(&self.folder, pointer.position.file);
        StorageError::DamagedValue { what: format!("a value in {} is damaged: {why}", path.display()) }
    }

    /// Whether the disk has refused to read a value so lately that this may still pass.
    pub(super) fn may_recover(&self) -> bool {
        self.read_error.lock().is_some_and(|began| began.elapsed() < PASSES_WITHIN)
    }

    /// Whether a start would fail where it looks for the next frame.
    pub(super) fn is_end_damaged(&self) -> bool {
        let Position { file, at } = self.end();
        medium::read_at(&path(&self.folder, file), at.into(), FRAME_HEADER)
            .is_err_and(|error| is_damage(&error))
    }

    /// Asks the kernel to read a value ahead. Not every system can do that.
    pub(super) fn will_read(&self, pointer: ValuePointer) {
        #[cfg(target_os = "linux")]
        if let Ok(file) = self.file(pointer.position.file) {
            use rustix::fs::{Advice, fadvise};
            let (at, bytes) = (pointer.position.at.into(), std::num::NonZeroU64::new(pointer.bytes as u64));
            let _only_a_hint = fadvise(&file, at, bytes, Advice::WillNeed);
        }
        #[cfg(not(target_os = "linux"))]
        let _read_later = pointer;
    }

    /// Deletes a file, unless it is missing.
    pub(super) fn delete(&self, number: u32) -> io::Result<()> {
        let deleted = fs::remove_file(path(&self.folder, number));
        // An open file would keep its space.
        self.open.remove(&number);
        deleted.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
    }

    /// Reads the frames of a file.
    pub(super) fn frames(&self, number: u32) -> io::Result<Frames> {
        Frames::open(&self.folder, Position { file: number, at: 0 })
    }
}

pub(super) fn path(folder: &Path, number: u32) -> PathBuf {
    folder.join(format!("{number:08}"))
}

/// Whether a read has failed because its file is missing or has a bad sector.
pub(super) fn is_damage(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound || medium::is_bad_sector(error)
}

pub(super) fn failed(doing: &str, path: &Path, error: io::Error) -> StorageError {
    match error.kind() {
        // A file that is missing or ends early is damaged data, not a problem with the device.
        ErrorKind::UnexpectedEof | ErrorKind::NotFound => {
            StorageError::corrupt(format!("{doing} {} failed: {error}", path.display()))
        }
        _ => StorageError::io(format!("{doing} {} failed", path.display()), error),
    }
}

/// Opens or creates the file of a position. Cuts off everything after the position.
fn open_at(folder: &Path, end: Position) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(false).open(path(folder, end.file))?;
    file.set_len(end.at.into())?;
    file.sync_all()?;
    if !planted(Mutant::EngineFoldersNotSynced) {
        File::open(folder)?.sync_all()?;
    }
    Ok(file)
}

/// Reads the frames of one file in order.
pub(super) struct Frames {
    file: BufReader<File>,
    left: u64,
    position: Position,
    /// The length and the checksum of the last frame.
    header: [u8; 8],
    /// The rest of that frame.
    frame: Vec<u8>,
}

impl Frames {
    /// Starts at a position, which must be the start of a frame or the end of the file.
    pub(super) fn open(folder: &Path, position: Position) -> io::Result<Self> {
        let mut file = File::open(path(folder, position.file))?;
        let length = file.seek(SeekFrom::End(0))?;
        file.seek(SeekFrom::Start(position.at.into()))?;
        let left = length.saturating_sub(position.at.into());
        let file = BufReader::with_capacity(1 << 20, file);
        Ok(Frames { file, left, position, header: [0; 8], frame: Vec::new() })
    }

    /// The end of the last frame that was read.
    pub(super) fn position(&self) -> Position {
        self.position
    }

    /// The number and the changes of the next frame. `None` if no whole frame follows.
    pub(super) fn next(&mut self) -> io::Result<Option<(u64, Changes<'_>)>> {
        if self.left < FRAME_HEADER as u64 {
            return Ok(None);
        }
        self.file.read_exact(&mut self.header)?;
        let header = self.header;
        let [length, check] =
            [[0, 1, 2, 3], [4, 5, 6, 7]].map(|at| u32::from_be_bytes(at.map(|at| header[at])));
        if (length as usize) < FRAME_HEADER || u64::from(length) > self.left {
            self.left = 0;
            return Ok(None);
        }
        self.frame.resize(length as usize - header.len(), 0);
        self.file.read_exact(&mut self.frame)?;
        let Some((number, changes)) =
            self.frame.split_first_chunk::<8>().filter(|_| crc32fast::hash(&self.frame) == check)
        else {
            self.left = 0;
            return Ok(None);
        };
        let at = self.position.at + FRAME_HEADER as u32;
        self.left -= u64::from(length);
        self.position.at += length;
        let changes = Changes { bytes: changes, position: Position { at, ..self.position } };
        Ok(Some((u64::from_be_bytes(*number), changes)))
    }
}

/// The changes of a frame.
pub(super) struct Changes<'a> {
    bytes: &'a [u8],
    position: Position,
}

/// A change as it was read.
pub(super) struct Found<'a> {
    pub(super) key: &'a [u8],
    /// The encoded record; empty if the key was removed.
    pub(super) record: &'a [u8],
    /// Where the record ends.
    pub(super) end: Position,
}

impl<'a> Iterator for Changes<'a> {
    type Item = Result<Found<'a>, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.bytes.is_empty() {
            return None;
        }
        let parsed = (|| {
            let (header, rest) = self.bytes.split_first_chunk::<CHANGE_HEADER>()?;
            let [a, b, c, d, e, f] = *header;
            let (key, rest) = rest.split_at_checked(u16::from_be_bytes([a, b]).into())?;
            let (record, rest) = rest.split_at_checked(u32::from_be_bytes([c, d, e, f]) as usize)?;
            Some((key, record, rest))
        })();
        let Some((key, record, rest)) = parsed else {
            self.bytes = &[];
            return Some(Err(StorageError::corrupt("a frame of the journal ends within a change")));
        };
        self.position.at += (self.bytes.len() - rest.len()) as u32;
        self.bytes = rest;
        Some(Ok(Found { key, record, end: self.position }))
    }
}
