//! Collects the entries of an input into chunks, for the task that sends them.

use super::left_out::LeftOut;
use super::uploads::Upload;
use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::data::collections::Sequence;
use crate::storectl::data::line::Line;
use serde::{Deserialize, Serialize};
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use thrifty_core::backup::pieces::{self, Piece};
use tokio::sync::mpsc::Sender;

/// The most lines in a chunk.
const CHUNK_LINES: usize = 1000;

/// A chunk ends with the line in which it reaches this length.
pub(super) const CHUNK_BYTES: u64 = 1 << 20;

/// A position between two lines, or other entries of an input.
#[derive(Serialize, Deserialize, Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct LinePosition {
    /// The number of lines before it.
    pub(super) lines: u64,
    /// The number of bytes before it.
    pub(super) bytes: u64,
}

/// Lines that are sent to the ring together.
#[derive(Default)]
pub(super) struct Chunk {
    /// The lines with their numbers, which start at 1.
    pub(super) lines: Vec<(u64, Line)>,
    /// The position after the last line.
    pub(super) end: LinePosition,
    /// Whether that position is between the pieces of a collection, where no later run can begin.
    pub(super) ends_inside: bool,
    /// Set if its only line is a piece.
    pub(super) upload: Option<Arc<Upload>>,
    /// The number of entries that were left out.
    pub(super) broken: u64,
    /// Those of them that are keys of another store.
    pub(super) left_out: Vec<LeftOut>,
    /// Why reading stopped before the end of the input.
    pub(super) stop: Option<Failure>,
}

/// What messages call the numbered entries of a file, such as "line". Those of another store are named by their keys.
pub(super) type Unit = Option<&'static str>;

/// See the module's documentation.
pub(super) struct Chunks {
    sender: Sender<Chunk>,
    unit: Unit,
    /// Whether broken entries of a file are left out. Otherwise the first one ends the import. People can't simply mend
    /// those of another store, so these are always left out.
    keep_going: bool,
    chunk: Chunk,
    /// Where the chunk begins.
    begun: LinePosition,
    sequence: Sequence,
    /// That of the last piece.
    upload: Option<Arc<Upload>>,
}

impl Chunks {
    /// Chunks of the entries after `from`.
    pub(super) fn new(sender: Sender<Chunk>, from: LinePosition, unit: Unit, keep_going: bool) -> Self {
        let chunk = Chunk { end: from, ..Chunk::default() };
        Chunks { sender, unit, keep_going, chunk, begun: from, sequence: Sequence::default(), upload: None }
    }

    /// Lets `read` add the entries of an input. Its failure ends the import after the entries before it.
    pub(super) fn fill(mut self, read: impl FnOnce(&mut Self) -> Result<(), Failure>) {
        // After a panic, the channel would close as it does at the end of the input, and the import would succeed.
        let read = panic::catch_unwind(AssertUnwindSafe(|| read(&mut self)));
        let crashed = |_panic| {
            Err(Failure::new(Exit::Unknown, "a bug in storectl has stopped the reading: please report it"))
        };
        let read = read.unwrap_or_else(crashed).and_then(|()| self.check_cut_off(None));
        self.chunk.stop = read.err();
        self.chunk.ends_inside = self.sequence.is_open();
        let _nobody_waits = self.sender.blocking_send(self.chunk);
    }

    /// The position after the last entry.
    pub(super) fn end(&self) -> LinePosition {
        self.chunk.end
    }

    /// Whether the next piece of a collection has to come.
    pub(super) fn is_inside_collection(&self) -> bool {
        self.sequence.is_open()
    }

    /// Whether the import goes on after a broken entry of a file.
    pub(super) fn keeps_going(&self) -> bool {
        self.keep_going
    }

    /// Adds the next entry, which had this length in the input. It is a line, empty, or broken.
    pub(super) fn add(&mut self, entry: Result<Option<Line>, String>, bytes: u64) -> Result<(), Failure> {
        let number = self.end().lines + 1;
        match entry {
            Ok(Some(line)) => self.add_line(number, line)?,
            Ok(None) => {}
            Err(why) => self.skip_broken(number, &why)?,
        }
        self.chunk.end = LinePosition { lines: number, bytes: self.end().bytes + bytes };
        let is_full =
            self.chunk.lines.len() >= CHUNK_LINES || self.end().bytes - self.begun.bytes >= CHUNK_BYTES;
        if is_full || self.chunk.upload.is_some() { self.send() } else { Ok(()) }
    }

    fn add_line(&mut self, number: u64, line: Line) -> Result<(), Failure> {
        self.check_cut_off(Some(&line))?;
        let is_of_pieces = pieces::is_of_pieces(&line.content_type);
        if is_of_pieces {
            self.send()?;
        }
        if let Err(why) = self.sequence.accept(&line) {
            return self.skip_broken(number, &why);
        }
        if is_of_pieces {
            self.upload
                .take_if(|_| Piece::of(&line.content_type).is_some_and(|piece| piece.members.start == 0));
            self.chunk.upload = Some(self.upload.get_or_insert_with(|| Arc::new(Upload::new())).clone());
        }
        self.chunk.lines.push((number, line));
        Ok(())
    }

    /// Treats the last piece as broken if the next one should come, and `next` is something else.
    fn check_cut_off(&mut self, next: Option<&Line>) -> Result<(), Failure> {
        self.sequence.cut_off(next).map_or(Ok(()), |why| self.skip_broken(self.end().lines, &why))
    }

    /// Adds a key of another store that the ring can't have.
    pub(super) fn leave_out(&mut self, key: LeftOut) -> Result<(), Failure> {
        self.chunk.broken += 1;
        self.chunk.left_out.push(key);
        self.add(Ok(None), 0)
    }

    /// Names and counts a broken entry of a file, or fails with it. It is named at once, because `--resume` doesn't
    /// read it again.
    fn skip_broken(&mut self, number: u64, why: &str) -> Result<(), Failure> {
        let unit = self.unit.unwrap_or("entry");
        if !self.keep_going {
            return Err(Failure::new(Exit::Usage, format!("{unit} {number}: {why}")));
        }
        self.chunk.broken += 1;
        notice(TOOL, &format!("{unit} {number} is left out: {why}"));
        Ok(())
    }

    /// Sends the entries that were added so far.
    pub(super) fn send(&mut self) -> Result<(), Failure> {
        let end = self.end();
        if std::mem::replace(&mut self.begun, end) == end {
            return Ok(());
        }
        self.chunk.ends_inside = self.sequence.is_open();
        let chunk = std::mem::replace(&mut self.chunk, Chunk { end, ..Chunk::default() });
        self.sender
            .blocking_send(chunk)
            .map_err(|_gone| Failure::new(Exit::Unavailable, "the import has ended"))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::from::{Certificates, Origin, Purpose};
    use super::*;

    #[test]
    fn a_panic_of_the_reader_is_not_the_end_of_the_input() {
        let all = collect((LinePosition::default(), None, false), |_| panic!("a bug"));
        assert!(all.last().is_some_and(|last| last.stop.is_some()));
    }

    /// All chunks of an input.
    pub(in super::super) fn collect(
        (from, unit, keep_going): (LinePosition, Unit, bool),
        read: impl FnOnce(&mut Chunks) -> Result<(), Failure>,
    ) -> Vec<Chunk> {
        let (sender, mut receiver) = tokio::sync::mpsc::channel(1000);
        Chunks::new(sender, from, unit, keep_going).fill(read);
        std::iter::from_fn(|| receiver.blocking_recv()).collect()
    }

    /// The entries of a file as `KEY=VALUE`, or the message with which it fails.
    pub(in super::super) fn read(origin: Origin, input: &[u8]) -> Result<String, String> {
        let mut all = collect((LinePosition::default(), origin.unit(), false), |chunks| {
            origin.read(input, &Certificates::default(), Purpose::default(), chunks)
        });
        if let Some(stop) = all.last_mut().and_then(|last| last.stop.take()) {
            return Err(stop.message);
        }
        let lines = all.iter().flat_map(|chunk| &chunk.lines);
        let lines: Vec<_> = lines.map(|(_, line)| [&line.key[..], b"=", &line.value].concat()).collect();
        Ok(String::from_utf8(lines.join(&b' ')).unwrap())
    }
}
