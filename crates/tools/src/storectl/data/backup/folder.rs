//! Writes a new backup into a folder, beside the last one.
//!
//! The last backup stays whole until the new one is complete. Meanwhile `backup.json.next` lists the new parts, so that
//! the next run can reuse them if this one is interrupted.

use super::NOT_SAVED;
use super::index::{INDEX, Index, Part, SUFFIX, lock, rescue};
use crate::cli::{Exit, Failure};
use crate::storectl::data::collections::Sequence;
use crate::storectl::data::export::unwritable;
use crate::storectl::data::{line, lost, note, private};
use crate::storectl::shared::progress::Progress;
use bytes::Bytes;
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Instant;
use thrifty_client::client::Scanned;
use thrifty_core::backup::Summary;
use thrifty_core::backup::pieces::{self, Piece};
use thrifty_core::backup::restore::Restores;
use thrifty_core::ring::layout::Layout;
use thrifty_wire::text;

/// The file that lists the parts of a backup that is not complete yet.
const NEXT: &str = "backup.json.next";

/// A part is written in pieces of this size.
const BUFFER_BYTES: usize = 256 << 10;

/// A folder that is locked for a backup.
pub(super) struct Folder {
    path: PathBuf,
    last: Index,
    /// Each part is replaced or confirmed before this becomes the last backup.
    next: Index,
    /// When `next` was saved.
    noted: Instant,
    /// The lost values of each part that was read.
    read: HashMap<usize, u64>,
    /// The keys that were read, and the parts that are done since the backup began again.
    done: (u64, usize),
    progress: Progress,
    _locked: File,
}

/// A part that is being written.
pub(super) struct Writer {
    number: usize,
    file: Option<BufWriter<File>>,
    crc32: crc32fast::Hasher,
    part: Part,
    lost: u64,
    /// Where each key is in this part of the last backup. It is read at the first lost value.
    earlier: Option<HashMap<Bytes, Range<u64>>>,
    sequence: Sequence,
}

/// What a complete backup has done.
pub(super) struct Saved {
    pub(super) index: Index,
    /// The parts that it has read.
    pub(super) read: usize,
    /// The lost values in them.
    pub(super) lost: u64,
}

impl Folder {
    /// Opens a folder that is new, empty, or has a backup of this ring.
    pub(super) fn open(path: &Path, layout: &Layout) -> Result<Self, Failure> {
        private::create_folder(path)
            .map_err(|error| Failure::new(Exit::Usage, unwritable(path, &error).message))?;
        let (_locked, mut next) = (lock(path, File::try_lock)?, Index::empty(layout));
        let last = match Index::read(path)? {
            Some(last) if last.fits(layout) => last,
            Some(last) if last.rings().last().is_some_and(|ring| layout.continues(*ring)) => {
                let path = path.display();
                let message = format!(
                    "{path} has a backup from before a forced removal, and may have the only copy of some keys. `storectl restore {path} --merge` brings them back, and also keys that were deleted since. Choose another directory for new backups"
                );
                return Err(Failure::new(Exit::Conflict, message));
            }
            Some(Index { ring, .. }) => {
                let (path, ring) = (path.display(), text::one_line(&ring));
                let message = format!(
                    "{path} has a backup of another ring, named {ring}; a ring that was restored from it is another one, too. Choose another directory"
                );
                return Err(Failure::new(Exit::Conflict, message));
            }
            None => {
                must_be_empty(path)?;
                note::write(&path.join(INDEX), &next).map_err(|error| unwritable(path, &error))?;
                next.clone()
            }
        };
        // That list only saves time, so a damaged one is ignored.
        if let Ok(Some(interrupted)) = note::read::<Index>(&path.join(NEXT), "")
            && interrupted.fits(layout)
        {
            next.parts = interrupted.parts;
        }
        next.users_as_of_ms = last.users_base64.as_ref().and(last.users_as_of_ms.or(last.as_of_ms));
        next.users_base64.clone_from(&last.users_base64);
        let (noted, progress, (read, done)) =
            (Instant::now(), Progress::new("backup", true), Default::default());
        let folder = Folder { path: path.to_owned(), last, next, noted, read, done, progress, _locked };
        folder.tidy().map_err(|error| unwritable(path, &error))?;
        Ok(folder)
    }

    /// Whether a folder has a backup of this layout's ring.
    pub(super) fn is_of(path: &Path, layout: &Layout) -> bool {
        matches!(Index::read(path), Ok(Some(last)) if last.fits(layout))
    }

    /// The new backup, as far as it has come.
    pub(super) fn next(&self) -> &Index {
        &self.next
    }

    /// Gives the new backup these users instead of those of the last one.
    pub(super) fn set_users(&mut self, protobuf: &[u8]) {
        (self.next.users_base64, self.next.users_as_of_ms) = (Some(text::bytes::base64(protobuf)), None);
    }

    /// Gives the new backup what a restore needs to tell what has happened since.
    pub(super) fn set_origin(&mut self, tool_ms: u64, restores: Option<Restores>) {
        (self.next.tool_ms, self.next.restores) = (Some(tool_ms), restores);
    }

    /// Shows the progress, with the error that is being retried.
    pub(super) fn show(&mut self, trouble: Option<&str>) {
        let (keys, parts) = self.done;
        self.progress.at(keys, Some(parts as f64 / self.next.parts.len() as f64), trouble);
    }

    /// Begins with the first part again.
    pub(super) fn begin_again(&mut self) {
        (self.done, self.progress) = (Default::default(), Progress::new("backup", true));
        // A part with a lost value is never reused, so each is found again.
        self.read.values_mut().for_each(|lost| *lost = 0);
    }

    /// See [`Tool::reuse`](thrifty_core::backup::Tool::reuse).
    pub(super) fn reuse(&mut self, number: usize, is_current: impl Fn(&Summary) -> bool) -> bool {
        let last = self.last.parts[number].as_ref().filter(|_| self.last.of_one_moment);
        let is_same = |part: &&Part| {
            part.summary().is_some_and(|it| is_current(&it)) && part.damage(&self.path).is_none()
        };
        let same = last.into_iter().chain(&self.next.parts[number]).find(is_same).cloned();
        same.map(|part| self.set(number, part)).is_some()
    }

    /// Adds a value to a part. For a lost one, it keeps the lines of the last backup, which may be the last copy.
    pub(super) fn add(&mut self, writer: &mut Writer, found: &Scanned) -> Result<(), Failure> {
        let written = writer.withdraw(&self.path, Some(found)).and_then(|()| match found.is_lost() {
            true => self.keep_earlier(writer, &found.key),
            false => writer.add(&self.path, &line::write(found, true)?, &found.content_type),
        });
        self.done.0 += u64::from(pieces::completes_key(&found.content_type));
        self.show(None);
        written.map_err(|error| self.give_up(&error))
    }

    /// Makes a part durable. With a summary, later backups may reuse it.
    pub(super) fn end(&mut self, writer: Writer, summary: Option<Summary>) -> Result<(), Failure> {
        let number = writer.number;
        self.read.insert(number, writer.lost);
        let part = writer.end(&self.path).map_err(|error| self.give_up(&error))?;
        self.set(number, part.with_summary(summary));
        if note::is_due(Some(self.noted)) {
            self.noted = Instant::now();
            self.write(NEXT, &self.next).map_err(|error| self.give_up(&error))?;
        }
        Ok(())
    }

    /// Replaces the last backup with the new one, and deletes the files that only the last one needed.
    pub(super) fn publish(&mut self, as_of_ms: u64, of_one_moment: bool) -> Result<(), Failure> {
        (self.next.as_of_ms, self.next.of_one_moment) = (Some(as_of_ms), of_one_moment);
        // The users may have been read while the clocks were ahead.
        self.next.users_as_of_ms = self.next.users_as_of_ms.map(|users_ms| users_ms.min(as_of_ms));
        self.last = self.next.clone();
        let published = self.write(INDEX, &self.last).and_then(|()| note::remove(&self.path.join(NEXT)));
        published.and_then(|()| self.tidy()).map_err(|error| unwritable(&self.path, &error))
    }

    /// Ends the display of the progress, and unlocks the folder.
    pub(super) fn close(self) -> Saved {
        Saved { index: self.last, read: self.read.len(), lost: self.read.values().sum() }
    }

    /// On a full disk, this deletes the new parts, so that the disk doesn't stay full.
    fn give_up(&mut self, error: &io::Error) -> Failure {
        let Failure { exit, mut message } = unwritable(&self.path, error);
        if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            self.next.parts.fill(None);
            let _or_by_the_next_run = self.tidy();
            message += "; the last backup is as it was. Free some space: the directory needs room for both";
        }
        Failure::new(exit, message)
    }

    fn write(&self, name: &str, index: &Index) -> io::Result<()> {
        note::write(&self.path.join(name), index)
    }

    fn set(&mut self, number: usize, part: Part) {
        self.done.1 += 1;
        let replaced = self.next.parts[number].replace(part);
        let is_used = |file: &String| self.files().any(|used| used == file);
        if let Some(Part { file, .. }) = replaced.filter(|old| is_part(&old.file) && !is_used(&old.file)) {
            let _or_when_the_backup_ends = fs::remove_file(self.path.join(file));
        }
    }

    fn files(&self) -> impl Iterator<Item = &str> {
        self.last.parts.iter().chain(&self.next.parts).flatten().map(|part| &*part.file)
    }

    /// Deletes the files that belong to no part any more.
    fn tidy(&self) -> io::Result<()> {
        let used = BTreeSet::from_iter(self.files());
        for entry in fs::read_dir(&self.path)? {
            let (entry, is_unused) = (entry?, |name: &str| is_part(name) && !used.contains(name));
            if entry.file_name().to_str().is_some_and(is_unused) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Reports a lost value, and copies the lines that the last backup has for its key.
    fn keep_earlier(&self, writer: &mut Writer, key: &Bytes) -> io::Result<()> {
        let earlier = self.last.parts[writer.number].as_ref();
        let open = |part: &Part| File::open(self.path.join(&part.file)).map(BufReader::new);
        let places = match &mut writer.earlier {
            Some(places) => places,
            none => {
                let whole = earlier.filter(|part| part.keys.count() > 0 && part.damage(&self.path).is_none());
                none.insert(whole.map_or(Ok(HashMap::new()), |part| places(open(part)?))?)
            }
        };
        writer.lost += 1;
        let Some((part, place)) = earlier.zip(places.get(key).cloned()) else {
            lost::report(key, NOT_SAVED);
            writer.part.lost_base64.push(text::bytes::base64(key));
            return Ok(());
        };
        lost::report(key, "the backup keeps the value that it had");
        let mut file = open(part)?;
        file.seek(SeekFrom::Start(place.start))?;
        for text in file.take(place.end - place.start).lines() {
            let text = text?;
            let line = line::read(text.as_bytes()).map_err(io::Error::other)?;
            writer.add(&self.path, &text, &line.content_type)?;
        }
        Ok(())
    }
}

impl Writer {
    pub(super) fn new(number: usize) -> Self {
        // Never the name of an existing file: a copy of the folder may share it.
        let part =
            Part { file: format!("{number:03}.{:016x}{SUFFIX}", rand::random::<u64>()), ..Part::default() };
        Writer {
            number,
            file: None,
            crc32: crc32fast::Hasher::new(),
            part,
            lost: 0,
            earlier: None,
            sequence: Sequence::default(),
        }
    }

    /// Ends the pieces of a collection that `next` doesn't continue.
    fn withdraw(&mut self, folder: &Path, next: Option<&Scanned>) -> io::Result<()> {
        let line = self.sequence.withdrawal(next)?;
        line.map_or(Ok(()), |line| self.add(folder, &line, pieces::WITHDRAWN))
    }

    fn add(&mut self, folder: &Path, line: &str, content_type: &str) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => {
                let file = private::file_like(&folder.join(INDEX))
                    .create_new(true)
                    .open(folder.join(&self.part.file))?;
                none.insert(BufWriter::with_capacity(BUFFER_BYTES, file))
            }
        };
        for bytes in [line.as_bytes(), b"\n"] {
            file.write_all(bytes)?;
            self.crc32.update(bytes);
            self.part.bytes += bytes.len() as u64;
        }
        self.part.keys.add(content_type);
        Ok(())
    }

    /// Makes the file durable.
    fn end(mut self, folder: &Path) -> io::Result<Part> {
        self.withdraw(folder, None)?;
        let Some(mut file) = self.file else { return Ok(Part { file: String::new(), ..self.part }) };
        file.flush()?;
        file.get_ref().sync_all()?;
        Ok(Part { crc32: self.crc32.finalize(), ..self.part })
    }
}

/// Where the lines of each key are in the file of a part.
fn places(file: impl BufRead) -> io::Result<HashMap<Bytes, Range<u64>>> {
    let (mut places, mut start, mut at) = (HashMap::new(), 0, 0);
    for text in file.split(b'\n') {
        let text = text?;
        let end = at + text.len() as u64 + 1;
        if let Ok(line) = line::read(&text) {
            if Piece::of(&line.content_type).is_none_or(|piece| piece.members.start == 0) {
                start = at;
            }
            if pieces::completes_key(&line.content_type) {
                places.insert(line.key, start..end);
            }
        }
        at = end;
    }
    Ok(places)
}

/// Whether a file of this name belongs to a backup.
fn is_part(name: &str) -> bool {
    let mut name = name.strip_suffix(SUFFIX).unwrap_or_default().split('.');
    let mut is_hex = |len| {
        name.next().is_some_and(|part| part.len() == len && part.bytes().all(|b| b.is_ascii_hexdigit()))
    };
    is_hex(3) && is_hex(16) && name.next().is_none()
}

/// Fails if a folder without a backup has other files.
fn must_be_empty(folder: &Path) -> Result<(), Failure> {
    let names = fs::read_dir(folder)
        .and_then(|all| all.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>());
    let names = names.map_err(|error| unwritable(folder, &error))?;
    let why = match names.iter().find(|name| !name.to_string_lossy().starts_with(INDEX)) {
        None => return Ok(()),
        Some(name) if name.to_str().is_some_and(is_part) => {
            format!("has parts of a backup, but no {INDEX}. {}", rescue(folder))
        }
        Some(_) => "has other files, but no backup: choose a new or empty directory".into(),
    };
    Err(Failure::new(Exit::Usage, format!("{} {why}", folder.display())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_core::record::structure::Kind;
    use thrifty_core::record::{LOST_CONTENT_TYPE, Version};
    use thrifty_core::testing::ring_of;

    /// Makes a backup whose first part has these content types for one key. Returns those in its file.
    fn back_up(path: &Path, content_types: &[&str]) -> Vec<String> {
        let mut folder = Folder::open(path, &ring_of(1, 1, 8)).unwrap();
        let mut writer = Writer::new(0);
        for content_type in content_types {
            let (version, content_type) = (Version { hlc: 1, node: 1 }, content_type.to_string());
            let found = Scanned {
                key: "k".into(),
                value: "\x01\x01a".into(),
                version,
                content_type,
                expires_at_ms: None,
            };
            folder.add(&mut writer, &found).unwrap();
        }
        folder.end(writer, None).unwrap();
        folder.publish(0, true).unwrap();
        drop(folder);
        let index = Index::read(path).unwrap().unwrap();
        assert_eq!(index.keys(), 1);
        let mut saved = Vec::new();
        index.parts[0]
            .as_ref()
            .unwrap()
            .read(path, |_, line| saved.push(line.unwrap().content_type))
            .unwrap();
        saved
    }

    #[test]
    fn a_collection_that_loses_a_page_keeps_all_its_pieces_of_the_last_backup() {
        let folder = tempfile::tempdir().unwrap();
        let piece = |members, is_last| Piece { kind: Kind::Set, members, is_last }.content_type();
        let (first, last) = (&*piece(0..1, false), &*piece(1..2, true));
        assert_eq!(back_up(folder.path(), &[first, last]), [first, last]);
        assert_eq!(
            back_up(folder.path(), &[first, LOST_CONTENT_TYPE]),
            [first, pieces::WITHDRAWN, first, last]
        );
        assert_eq!(back_up(folder.path(), &[LOST_CONTENT_TYPE]), [first, last]);
    }
}
