//! Decodes the input of an import. It fails instead of storing a value in an altered form.

use super::offsets::{self, FileEncoding};
use std::io::{self, Cursor, ErrorKind, Read};
use thrifty_wire::text::decode;

/// What the decoder writes for a part of UTF-16 that is no character.
const REPLACEMENT: &[u8] = "\u{fffd}".as_bytes();

const DAMAGED: &str = "the UTF-16 has an invalid character or U+FFFD, here or a little later: repair the file, or \
                       save it as UTF-8";

/// An input as UTF-8, without its byte order mark.
pub(super) struct Text<R> {
    decoded: R,
    pub(super) encoding: FileEncoding,
    /// How many bytes of a [`REPLACEMENT`] the text so far ends with.
    matched: usize,
}

/// Begins to read an input.
pub(super) fn open(mut input: impl Read) -> io::Result<Text<impl Read>> {
    let head = offsets::head(&mut input)?;
    let encoding = FileEncoding::of(&head);
    Ok(Text { decoded: decode::reader(Cursor::new(head).chain(input)), encoding, matched: 0 })
}

impl<R: Read> Read for Text<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.decoded.read(buffer)?;
        if self.encoding.is_utf_8() {
            return Ok(count);
        }
        for byte in &buffer[..count] {
            if *byte != REPLACEMENT[self.matched] {
                self.matched = 0;
            } else if self.matched + 1 < REPLACEMENT.len() {
                self.matched += 1;
            } else {
                return Err(io::Error::new(ErrorKind::InvalidData, DAMAGED));
            }
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(input: &[u8]) -> io::Result<String> {
        io::read_to_string(open(input)?)
    }

    #[test]
    fn half_of_a_surrogate_pair_is_refused() {
        assert_eq!(read(b"\xff\xfe\x3c\xd8\x4f\xdf\xfc\xff").unwrap(), "🍏\u{fffc}");
        assert_eq!(read(b"\xff\xfe\x3c\xd8a\0").unwrap_err().to_string(), DAMAGED);
        assert_eq!(read(REPLACEMENT).unwrap(), "\u{fffd}");
    }
}
