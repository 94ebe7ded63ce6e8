//! Reads the text files that people save: editors and shells on Windows add a byte order mark, or write UTF-16.

use encoding_rs_io::DecodeReaderBytesBuilder;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The input without its byte order mark, and converted to UTF-8 if the mark is one of UTF-16.
///
/// All other input passes unchanged, so the caller can name the line that is not UTF-8.
pub fn reader(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input)
}

/// The whole text of a file, decoded by [`reader`].
pub fn file(path: &Path) -> io::Result<String> {
    io::read_to_string(reader(File::open(path)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_byte_order_mark_changes_how_bytes_are_read() {
        for (input, expected) in [
            (&b""[..], &b""[..]),
            (b"a", b"a"),
            (b"\xef\xbb\xbf", b""),
            (b"\xef\xbb\xbfa\xe4", b"a\xe4"),
            (b"\xff\xfea\0\xe4\0", "aä".as_bytes()),
            (b"\xfe\xff\0a\0\xe4", "aä".as_bytes()),
            (b"a\0\xe4\0", b"a\0\xe4\0"),
        ] {
            let mut text = Vec::new();
            reader(input).read_to_end(&mut text).unwrap();
            assert_eq!(text, expected, "{input:?}");
        }
    }
}
