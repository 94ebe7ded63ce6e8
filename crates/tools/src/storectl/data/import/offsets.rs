//! Relates decoded lines to the bytes of their file. An import records its progress as an offset in the file, so that
//! `--resume` can seek to it.

use std::io::{self, Cursor, Read, Seek, SeekFrom};
use thrifty_wire::text::decode::{self, Text};

/// How a file stores its text.
#[derive(Clone, Copy)]
pub(super) struct FileEncoding {
    is_utf_16: bool,
    /// The length of its byte order mark.
    mark_bytes: usize,
}

impl FileEncoding {
    pub(super) fn of<R>(text: &Text<R>) -> Self {
        FileEncoding { is_utf_16: text.is_converted(), mark_bytes: text.mark().len() }
    }

    /// The offset of the first line.
    pub(super) fn start(self) -> u64 {
        self.mark_bytes as u64
    }

    /// How many bytes a piece of the decoded text has in the file. The piece may end inside a character.
    pub(super) fn stored_bytes(self, text: &[u8]) -> u64 {
        if !self.is_utf_16 {
            return text.len() as u64;
        }
        // The first byte of a character in UTF-8 shows whether UTF-16 needs a surrogate pair for it.
        let in_utf_16 = |byte: &u8| match byte {
            0x80..0xc0 => 0,
            0xf0.. => 4,
            _ => 2,
        };
        text.iter().map(in_utf_16).sum()
    }
}

/// The rest of a file that was just opened. It begins with a byte order mark, so it is decoded as the whole file is.
pub(super) fn rest(mut file: impl Read + Seek, offset: u64) -> io::Result<impl Read> {
    let mut mark = Vec::new();
    if offset > 0 {
        mark = match decode::reader(&mut file)?.mark() {
            [] => decode::MARK.to_vec(),
            own => own.to_vec(),
        };
        file.seek(SeekFrom::Start(offset))?;
    }
    Ok(Cursor::new(mark).chain(file))
}
