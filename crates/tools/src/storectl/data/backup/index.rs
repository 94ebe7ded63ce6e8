//! The format of a backup.
//!
//! A backup consists of parts. Each has the keys of some consecutive segments, as lines of JSON like those of
//! `storectl export`. The file `backup.json` names the files of all parts, with their checksums.

use crate::cli::{Exit, Failure};
use crate::storectl::data::collections::Sequence;
use crate::storectl::data::line::{self, Line};
use crate::storectl::data::note;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fs::{File, TryLockError};
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use thrifty_core::backup::restore::Restores;
use thrifty_core::backup::{self, Summary, pieces};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{NodeId, RingId};
use thrifty_core::ring::token::Segment;
use thrifty_wire::convert;
use thrifty_wire::text;

/// The file that lists the parts.
pub(super) const INDEX: &str = "backup.json";

/// The file of a part is named `NUMBER.RANDOM.jsonl`.
pub(super) const SUFFIX: &str = ".jsonl";

/// The content of `backup.json`.
#[derive(Serialize, Deserialize, Clone)]
pub(super) struct Index {
    /// The ids of the ring: those before forced removals, and then the current one.
    pub(super) ring_ids: Vec<String>,
    pub(super) ring: String,
    /// The number of segments of the ring.
    pub(super) segments: usize,
    /// The time just before the first key was read, in milliseconds since 1970; `None` until a backup is complete.
    pub(super) as_of_ms: Option<u64>,
    /// The time of the tool's machine when the backup began. Versions up to 0.4.0 never write this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tool_ms: Option<u64>,
    /// The restores that the ring had listed by then, if the tool could read them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) restores: Option<Restores>,
    /// Whether it was read from the snapshots of one moment. Versions up to 0.3.0 never write this.
    #[serde(default)]
    pub(super) of_one_moment: bool,
    /// The parts that are complete.
    pub(super) parts: Vec<Option<Part>>,
    /// The ring's users, as protobuf.
    pub(super) users_base64: Option<String>,
    /// The time of the backup that read them, if that was an earlier one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) users_as_of_ms: Option<u64>,
}

/// A part that is complete.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Part {
    /// The name of its file; empty if there are no keys.
    pub(super) file: String,
    pub(super) bytes: u64,
    pub(super) crc32: u32,
    #[serde(flatten)]
    pub(super) keys: Keys,
    /// The digests of its segments, or empty. They stand for its content only in a backup of one moment.
    pub(super) digests_base64: String,
    /// When the last of the values expired that it leaves out, if it has digests. Versions up to 0.4.0 never write this,
    /// so their parts are not reused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) expired_at_ms: Option<u64>,
    /// When the first of its values expires, if it has digests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) expires_at_ms: Option<u64>,
    /// The keys that it lacks, because their values were lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) lost_base64: Vec<String>,
}

/// The number of keys in a part.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Keys {
    #[serde(rename = "keys")]
    Plain(u64),
    /// The part has pieces of collections. Versions up to 0.7.0 refuse a backup that has this. Otherwise their `restore
    /// --exactly` would delete those collections.
    #[serde(rename = "keys_with_pieces")]
    WithPieces(u64),
}

impl Default for Keys {
    fn default() -> Self {
        Keys::Plain(0)
    }
}

impl Keys {
    pub(super) fn count(self) -> u64 {
        let (Keys::Plain(count) | Keys::WithPieces(count)) = self;
        count
    }

    /// Counts a line with this content type.
    pub(super) fn add(&mut self, content_type: &str) {
        let count = self.count() + u64::from(pieces::completes_key(content_type));
        let has_pieces = matches!(self, Keys::WithPieces(_)) || pieces::is_of_pieces(content_type);
        *self = if has_pieces { Keys::WithPieces(count) } else { Keys::Plain(count) };
    }
}

impl Part {
    /// Reads the file. Returns the reason if it can't be used.
    pub(super) fn damage(&self, folder: &Path) -> Option<String> {
        if self.keys.count() == 0 {
            return None;
        }
        let mut crc32 = Checksum(crc32fast::Hasher::new());
        match File::open(folder.join(&self.file)).and_then(|mut file| io::copy(&mut file, &mut crc32)) {
            Err(error) => Some(format!("{} can't be read: {error}", self.file)),
            Ok(bytes) if (bytes, crc32.0.finalize()) != (self.bytes, self.crc32) => {
                Some(format!("{} is damaged", self.file))
            }
            Ok(_) => None,
        }
    }

    /// Calls `each` with the number of every line, and with its record or the reason why it is invalid.
    pub(super) fn read(
        &self,
        folder: &Path,
        mut each: impl FnMut(u64, Result<Line, String>),
    ) -> Result<(), Failure> {
        if self.keys.count() == 0 {
            return Ok(());
        }
        let unreadable = |error: io::Error| {
            Failure::new(
                Exit::Conflict,
                format!("{}: {} can't be read: {error}", folder.display(), self.file),
            )
        };
        let file = File::open(folder.join(&self.file)).map_err(unreadable)?;
        let mut sequence = Sequence::default();
        let mut number = 0;
        for text in BufReader::new(file).split(b'\n') {
            number += 1;
            let line = line::read(&text.map_err(unreadable)?);
            if let Some(why) = line.as_ref().ok().and_then(|line| sequence.cut_off(Some(line))) {
                each(number - 1, Err(why));
            }
            each(number, line.and_then(|line| sequence.accept(&line).map(|()| line)));
        }
        if let Some(why) = sequence.cut_off(None) {
            each(number, Err(why));
        }
        Ok(())
    }

    /// What tells a later backup whether it can reuse the part.
    pub(super) fn summary(&self) -> Option<Summary> {
        let bytes = text::bytes::from_base64(&self.digests_base64).ok()?;
        let digests = bytes.chunks(size_of::<u128>()).map(|digest| convert::digest(digest).ok());
        let (expired_at_ms, expires_at_ms) = (self.expired_at_ms?, self.expires_at_ms);
        Some(Summary { digests: digests.collect::<Option<_>>()?, expired_at_ms, expires_at_ms })
    }

    pub(super) fn with_summary(self, summary: Option<Summary>) -> Part {
        let Some(Summary { digests, expired_at_ms, expires_at_ms }) = summary else { return self };
        let bytes = Vec::from_iter(digests.iter().flat_map(|digest| convert::id_bytes(digest.0)));
        Part {
            digests_base64: text::bytes::base64(&bytes),
            expired_at_ms: Some(expired_at_ms),
            expires_at_ms,
            ..self
        }
    }

    pub(super) fn lost(&self) -> impl Iterator<Item = Bytes> {
        self.lost_base64.iter().filter_map(|key| text::bytes::from_base64(key).ok())
    }
}

impl Index {
    /// A backup of a ring, without any part so far.
    pub(super) fn empty(layout: &Layout) -> Self {
        Index {
            ring_ids: layout.former.iter().chain([&layout.ring]).map(ToString::to_string).collect(),
            ring: layout.name.clone(),
            segments: layout.segments.get(),
            as_of_ms: None,
            tool_ms: None,
            restores: None,
            of_one_moment: false,
            parts: vec![None; backup::parts(layout.segments)],
            users_base64: None,
            users_as_of_ms: None,
        }
    }

    /// The backup in a folder, if there is one.
    pub(super) fn read(folder: &Path) -> Result<Option<Self>, Failure> {
        note::read(&folder.join(INDEX), &format!("choose another directory. {}", rescue(folder)))
    }

    pub(super) fn rings(&self) -> Vec<RingId> {
        self.ring_ids.iter().filter_map(|id| id.parse().ok()).map(|NodeId(id)| RingId(id)).collect()
    }

    /// Whether a backup of this layout's ring may replace it, and reuse its parts.
    pub(super) fn fits(&self, layout: &Layout) -> bool {
        self.rings().last().is_some_and(|ring| backup::may_replace(layout, *ring))
            && (self.segments, self.parts.len()) == (layout.segments.get(), backup::parts(layout.segments))
    }

    /// The part to which a segment belongs.
    pub(super) fn part_of(&self, segment: Segment) -> usize {
        segment.index() * self.parts.len() / self.segments
    }

    pub(super) fn keys(&self) -> u64 {
        self.parts.iter().flatten().map(|part| part.keys.count()).sum()
    }
}

/// How to save the keys of a backup without its list of parts.
pub(super) fn rescue(folder: &Path) -> String {
    format!("`cat {}/*{SUFFIX} | storectl import --only-newer` stores the keys in a ring", folder.display())
}

/// Locks a folder, so that no other backup or restore changes or reads it meanwhile. The lock is on the folder itself,
/// because a copy of it may share its files.
pub(super) fn lock(folder: &Path, lock: fn(&File) -> Result<(), TryLockError>) -> Result<File, Failure> {
    let opened = File::open(folder)
        .map_err(|error| Failure::new(Exit::Usage, format!("can't open {}: {error}", folder.display())))?;
    match lock(&opened) {
        Err(TryLockError::WouldBlock) => {
            let message = format!("another backup or restore uses {}: wait for it", folder.display());
            Err(Failure::new(Exit::Conflict, message))
        }
        // Some file systems can't lock.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(opened),
    }
}

/// Computes the checksum of what is written to it.
struct Checksum(crc32fast::Hasher);

impl Write for Checksum {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
