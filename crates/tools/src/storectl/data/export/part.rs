//! The file of an export that is not complete yet.
//!
//! An export to a file writes `FILE.part`. Once a second it makes the lines durable and then records the progress in
//! `FILE.resume`. `--resume` cuts off the lines after that record and continues there. At the end `FILE.part` is
//! renamed to `FILE`, so that `FILE` is always complete.

use super::unwritable;
use crate::cli::options::{Care, Level};
use crate::cli::{Exit, Failure};
use crate::storectl::data::note::{self, START_AGAIN};
use crate::storectl::data::private;
use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use std::fs::{File, TryLockError};
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;
use thrifty_core::backup::Fallback;
use thrifty_core::backup::export::Bookmark;
use thrifty_core::record::database::Database;
use thrifty_core::record::intent::AttemptId;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::Layout;
use thrifty_wire::{convert, text};

/// The content of `FILE.resume`.
#[derive(Serialize, Deserialize, PartialEq, Eq, Debug)]
#[serde(deny_unknown_fields)]
pub(super) struct Note {
    ring: String,
    prefix_base64: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    database: Option<u8>,
    versions: bool,
    page_token_base64: String,
    /// The length of the durable, complete lines in `FILE.part`.
    bytes: u64,
    keys: u64,
    /// The keys that were left out because their values are lost. Earlier versions refuse a record that has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lost: Option<u64>,
    /// The least consistency at which any of them was read.
    consistency: Level,
    /// What all of them were read from; `None` after a scan. Versions up to 0.7.0 refuse a record that has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    one_moment: Option<OneMoment>,
}

/// The [`Bookmark`] of an export, without its last key.
#[derive(Serialize, Deserialize, PartialEq, Eq, Debug)]
struct OneMoment {
    /// As protobuf.
    snapshots_base64: String,
    decisions: Vec<(u128, bool)>,
}

/// How far an export has come.
pub(super) struct Reached {
    /// Continues a scan after the last key.
    pub(super) page_token: Bytes,
    /// Continues with the snapshots, unless a scan has read any key.
    pub(super) bookmark: Option<Bookmark>,
    pub(super) keys: u64,
    pub(super) lost: u64,
    /// The least consistency at which any key was read.
    pub(super) consistency: Consistency,
}

/// `FILE.part` and its progress record.
pub(super) struct Part {
    /// `FILE`, and `FILE.part`.
    pub(super) target: PathBuf,
    pub(super) path: PathBuf,
    file: BufWriter<File>,
    /// The bytes written, including those after the last progress record.
    bytes: u64,
    note: Note,
    note_path: PathBuf,
    noted: Option<Instant>,
}

impl Part {
    /// Starts an export, or continues one if `resume` has the fallback of this run. Fails if another export is at work
    /// or was interrupted. Also returns how far earlier runs have come.
    pub(super) fn open(
        file: &Path,
        fresh: Note,
        resume: Option<Fallback>,
        layout: &Layout,
        care: &Care,
    ) -> Result<(Part, Reached), Failure> {
        let there = std::fs::metadata(file).ok();
        if let Some(other) = there.as_ref().filter(|there| !there.is_file()) {
            let what = if other.is_dir() { "a directory" } else { "not a regular file" };
            let message = format!("{} is {what}: name a file to write, or - for stdout", file.display());
            return Err(Failure::new(Exit::Usage, message));
        }
        let (path, note_path) = (note::beside(file, ".part"), note::beside(file, ".resume"));
        let open = private::file_like(file).read(true).create(true).truncate(false).open(&path);
        let part = open.map_err(|error| Failure::new(Exit::Usage, unwritable(&path, &error).message))?;
        match part.try_lock() {
            Err(TryLockError::WouldBlock) => {
                let message = format!(
                    "another export is writing {}: wait for it, or name another FILE",
                    path.display()
                );
                return Err(Failure::new(Exit::Conflict, message));
            }
            // Another export has renamed the part since it was opened here, so that export is complete.
            _ if !path.exists() => {
                let message = format!("another export to {} has just ended", file.display());
                return Err(Failure::new(Exit::Conflict, message));
            }
            Err(TryLockError::Error(_)) | Ok(()) => {}
        }
        let note = match note::read::<Note>(&note_path, START_AGAIN)? {
            Some(_) if resume.is_none() => {
                let (file, note) = (file.display(), note_path.display());
                let message = format!(
                    "an export to {file} was interrupted: continue it with --resume, or delete {note} to start again"
                );
                return Err(Failure::new(Exit::Usage, message));
            }
            Some(note) => {
                let length = part.metadata().map_err(|error| unwritable(&path, &error))?.len();
                // Such a run begins again, and keeps no key of a scan.
                let is_discarded = resume == Some(Fallback::Fail) && note.one_moment.is_none();
                let care = (!is_discarded).then_some(care);
                note.must_fit(&fresh, layout, length, care).map_err(|why| {
                    let (path, note) = (path.display(), note_path.display());
                    Failure::new(
                        Exit::Conflict,
                        format!("can't continue {path}: {why}; delete {note} to start again"),
                    )
                })?;
                note
            }
            None => fresh,
        };
        // The new file gets the permissions of the one that it replaces.
        if let Some(there) = &there {
            part.set_permissions(there.permissions()).map_err(|error| unwritable(&path, &error))?;
        }
        let mut part = BufWriter::new(part);
        let cut = part.get_ref().set_len(note.bytes).and_then(|()| part.seek(SeekFrom::Start(note.bytes)));
        cut.map_err(|error| unwritable(&path, &error))?;
        let part = Part {
            target: file.to_owned(),
            path,
            file: part,
            bytes: note.bytes,
            note,
            note_path,
            noted: None,
        };
        let reached = part.note.reached(layout).map_err(|why| {
            Failure::new(
                Exit::Conflict,
                format!("can't read {}: {why}; {START_AGAIN}", part.note_path.display()),
            )
        })?;
        Ok((part, reached))
    }

    /// The keys up to the last progress record.
    pub(super) fn noted_keys(&self) -> u64 {
        self.note.keys
    }

    pub(super) fn add(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.file, "{line}")?;
        self.bytes += line.len() as u64 + 1;
        Ok(())
    }

    /// Whether the next progress record is due.
    pub(super) fn is_due(&self) -> bool {
        note::is_due(self.noted)
    }

    /// Makes all lines durable and then records the progress.
    pub(super) fn note_down(&mut self, reached: Reached) -> io::Result<()> {
        self.file.flush()?;
        self.file.get_ref().sync_data()?;
        self.note.page_token_base64 = text::bytes::base64(&reached.page_token);
        self.note.bytes = self.bytes;
        self.note.keys = reached.keys;
        self.note.lost = Some(reached.lost).filter(|lost| *lost > 0);
        self.note.consistency = reached.consistency.into();
        self.note.one_moment = reached.bookmark.map(|Bookmark { snapshots, decisions, .. }| OneMoment {
            snapshots_base64: text::bytes::base64(&convert::snapshots_to(snapshots).encode_to_vec()),
            decisions: decisions
                .into_iter()
                .map(|(attempt, has_committed)| (attempt.0, has_committed))
                .collect(),
        });
        note::write(&self.note_path, &self.note)?;
        self.noted = Some(Instant::now());
        Ok(())
    }

    /// Deletes the progress record, and then all lines.
    pub(super) fn discard(&mut self) -> io::Result<()> {
        note::remove(&self.note_path)?;
        self.file.rewind()?;
        self.file.get_ref().set_len(0)?;
        self.bytes = 0;
        self.note.keys = 0;
        self.noted = None;
        Ok(())
    }

    /// Completes the export: `FILE.part` becomes `FILE`.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.file.flush()?;
        self.file.get_ref().sync_all()?;
        // The progress record goes first: without `FILE.part`, nothing could continue from it.
        note::remove(&self.note_path)?;
        std::fs::rename(&self.path, &self.target)?;
        note::sync_folder_of(&self.target)
    }
}

impl Note {
    /// The progress record of an export that has just begun.
    pub(super) fn fresh(layout: &Layout, prefix: &[u8], database: Option<Database>, versions: bool) -> Self {
        Note {
            ring: layout.ring.to_string(),
            prefix_base64: text::bytes::base64(prefix),
            database: database.map(Database::number),
            versions,
            page_token_base64: String::new(),
            bytes: 0,
            keys: 0,
            lost: None,
            consistency: Level::All,
            one_moment: None,
        }
    }

    fn reached(&self, layout: &Layout) -> Result<Reached, String> {
        let page_token = text::bytes::from_base64(&self.page_token_base64)?;
        let mut bookmark = None;
        if let Some(OneMoment { snapshots_base64, decisions }) = &self.one_moment {
            let snapshots = Message::decode(text::bytes::from_base64(snapshots_base64)?)
                .map_err(|error| error.to_string())?;
            let snapshots = convert::snapshots(snapshots).map_err(|error| error.to_string())?;
            let cursor =
                convert::page_token(&page_token, layout.segments).map_err(|error| error.to_string())?;
            let decisions =
                decisions.iter().map(|(attempt, has_committed)| (AttemptId(*attempt), *has_committed));
            bookmark = Some(Bookmark { snapshots, decisions: decisions.collect(), last_key: cursor.after });
        }
        let lost = self.lost.unwrap_or(0);
        Ok(Reached { page_token, bookmark, keys: self.keys, lost, consistency: self.consistency.into() })
    }

    /// Checks that the progress record belongs to the wanted export, and that `FILE.part` with this length is complete.
    fn must_fit(
        &self,
        wanted: &Note,
        layout: &Layout,
        length: u64,
        care: Option<&Care>,
    ) -> Result<(), String> {
        let of_ring = layout.former.iter().chain([&layout.ring]).any(|ring| ring.to_string() == self.ring);
        match () {
            () if !of_ring => Err(format!("it belongs to another ring, {:.8}", self.ring)),
            () if self.prefix_base64 != wanted.prefix_base64 => Err("it has another PREFIX".into()),
            () if self.database != wanted.database => Err("it has another --database".into()),
            () if self.versions && !wanted.versions => Err("it was started with --versions".into()),
            () if !self.versions && wanted.versions => Err("it was started without --versions".into()),
            () if length < self.bytes => Err(format!("it should have {} bytes and has {length}", self.bytes)),
            () => match care.filter(|care| !care.accepts(self.consistency.into())) {
                Some(care) => Err(care.refusal("read", self.consistency.into())),
                None => Ok(()),
            },
        }
    }
}
