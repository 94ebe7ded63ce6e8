//! Relates decoded lines to the bytes of their file. An import records its progress as an offset in the file, so that
//! `--resume` can seek to it.

use encoding_rs::{Encoding, UTF_8};
use std::io::{self, Cursor, Read, Seek, SeekFrom};

/// The byte order mark of UTF-8, which is the longest one.
const UTF_8_MARK: &[u8] = "\u{feff}".as_bytes();

/// How a file stores its text.
#[derive(Clone, Copy)]
pub(super) struct FileEncoding {
    encoding: &'static Encoding,
    /// The length of its byte order mark.
    mark_bytes: usize,
}

impl FileEncoding {
    /// The encoding of the file that begins with this [`head`].
    pub(super) fn of(head: &[u8]) -> Self {
        let (encoding, mark_bytes) = Encoding::for_bom(head).unwrap_or((UTF_8, 0));
        FileEncoding { encoding, mark_bytes }
    }

    pub(super) fn is_utf_8(self) -> bool {
        self.encoding == UTF_8
    }

    /// The offset of the first line.
    pub(super) fn start(self) -> u64 {
        self.mark_bytes as u64
    }

    /// How many bytes a piece of the decoded text has in the file. The piece may end inside a character.
    pub(super) fn stored_bytes(self, text: &[u8]) -> u64 {
        if self.is_utf_8() {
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

/// Reads as many bytes as a byte order mark can have.
pub(super) fn head(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    input.take(UTF_8_MARK.len() as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// The rest of a file that was just opened. It begins with a byte order mark, so it is decoded as the whole file is.
pub(super) fn rest(mut file: impl Read + Seek, offset: u64) -> io::Result<impl Read> {
    let mut mark = Vec::new();
    if offset > 0 {
        let head = head(&mut file)?;
        mark = match FileEncoding::of(&head).mark_bytes {
            0 => UTF_8_MARK.to_vec(),
            mark_bytes => head[..mark_bytes].to_vec(),
        };
        file.seek(SeekFrom::Start(offset))?;
    }
    Ok(Cursor::new(mark).chain(file))
}
