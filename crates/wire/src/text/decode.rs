//! Reads the text files that people save: editors and shells on Windows add a byte order mark, or write UTF-16.
//!
//! All programs read such files here. No character is ever replaced: damaged UTF-16 is an error.

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Chain, Cursor, ErrorKind, Read};
use std::path::Path;

/// The byte order mark in UTF-8, which is its longest form.
pub const MARK: &[u8] = "\u{feff}".as_bytes();

/// How much UTF-16 is converted at once.
const STEP_BYTES: usize = 4 << 10;

const DAMAGED: &str = "its UTF-16 has half of a character: repair the file, or save it as UTF-8";

/// The input without its byte order mark, and converted to UTF-8 if the mark is one of UTF-16.
///
/// All other input passes unchanged, so the caller can name the line that is not UTF-8.
pub fn reader<R: Read>(mut input: R) -> io::Result<Text<R>> {
    let mut mark = Vec::new();
    input.by_ref().take(MARK.len() as u64).read_to_end(&mut mark)?;
    let (encoding, mark_bytes) = Encoding::for_bom(&mark).unwrap_or((UTF_8, 0));
    let input = Cursor::new(mark.split_off(mark_bytes)).chain(input);
    let decoder = (encoding != UTF_8).then(|| encoding.new_decoder_without_bom_handling());
    Ok(Text { input, mark, decoder, converted: VecDeque::new(), state: State::Reading })
}

/// The whole text of a file, decoded by [`reader`].
pub fn file(path: &Path) -> io::Result<String> {
    io::read_to_string(reader(File::open(path)?)?)
}

/// The result of [`reader`]. It returns all text before a damaged character, and then fails.
pub struct Text<R> {
    input: Chain<Cursor<Vec<u8>>, R>,
    mark: Vec<u8>,
    /// Only for UTF-16.
    decoder: Option<Decoder>,
    /// What the decoder has written, and the caller has not read yet.
    converted: VecDeque<u8>,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Reading,
    Ended,
    Damaged,
}

impl<R> Text<R> {
    /// The byte order mark as the input has it. It may be empty.
    pub fn mark(&self) -> &[u8] {
        &self.mark
    }

    /// Whether the input is UTF-16.
    pub fn is_converted(&self) -> bool {
        self.decoder.is_some()
    }
}

impl<R: Read> Read for Text<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(decoder) = &mut self.decoder else { return self.input.read(buffer) };
        while self.converted.is_empty() && self.state == State::Reading {
            let mut stored = [0; STEP_BYTES];
            let count = self.input.read(&mut stored)?;
            let is_last = count == 0;
            // Two bytes of UTF-16 become at most three of UTF-8, so this is never full.
            let mut text = [0; 2 * STEP_BYTES];
            let (result, _, written) =
                decoder.decode_to_utf8_without_replacement(&stored[..count], &mut text, is_last);
            self.converted.extend(&text[..written]);
            if result != DecoderResult::InputEmpty {
                self.state = State::Damaged;
            } else if is_last {
                self.state = State::Ended;
            }
        }
        if self.converted.is_empty() && self.state == State::Damaged {
            return Err(io::Error::new(ErrorKind::InvalidData, DAMAGED));
        }
        self.converted.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An input that returns one byte at a time, as a slow pipe may.
    struct Trickle<'a>(&'a [u8]);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.by_ref().take(1).read(buffer)
        }
    }

    #[track_caller]
    fn check(input: &[u8], expected: &[u8], error: Option<&str>) {
        let inputs: [Box<dyn Read>; 2] = [Box::new(input), Box::new(Trickle(input))];
        for input in inputs {
            let mut text = Vec::new();
            let read = reader(input).unwrap().read_to_end(&mut text);
            assert_eq!(text, expected);
            assert_eq!(read.err().map(|error| error.to_string()).as_deref(), error);
        }
    }

    #[test]
    fn only_a_byte_order_mark_changes_how_bytes_are_read() {
        check(b"", b"", None);
        check(b"a", b"a", None);
        check(b"\xef\xbb\xbf", b"", None);
        check(b"\xef\xbb\xbfa\xe4", b"a\xe4", None);
        check(b"\xff\xfea\0\xe4\0", "aä".as_bytes(), None);
        check(b"\xfe\xff\0a\0\xe4", "aä".as_bytes(), None);
        check(b"a\0\xe4\0", b"a\0\xe4\0", None);
    }

    #[test]
    fn every_whole_character_of_utf_16_is_kept() {
        let text = "日本\u{fffd}🍏\u{feff}".repeat(STEP_BYTES) + &"日".repeat(STEP_BYTES);
        let stored = Vec::from_iter(format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes));
        check(&stored, text.as_bytes(), None);
    }

    #[test]
    fn half_of_a_character_ends_the_text_with_an_error() {
        for rest in [&b"\x3c\xd8b\0"[..], b"\x4f\xdfb\0", b"\x3c\xd8", b"b"] {
            check(&[b"\xff\xfea\0", rest].concat(), b"a", Some(DAMAGED));
        }
    }
}
