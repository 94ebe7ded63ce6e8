//! Text formats for bytes, numbers and times.

use crate::gateway::text::is_printable;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

pub use crate::gateway::text::{counted, excerpt, now_ms, one_line, utc};

/// Writes bytes as readable text on one line. Printable UTF-8 stays as it is. A backslash becomes `\\`; newline, return
/// and tab become `\n`, `\r` and `\t`; every other byte becomes `\x` and two digits. [`unescape`] reverses this.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '\\' => text.push_str("\\\\"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\t' => text.push_str("\\t"),
                char if is_printable(char) => text.push(char),
                char => push_hex(&mut text, char.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        push_hex(&mut text, chunk.invalid());
    }
    text
}

fn push_hex(text: &mut String, bytes: &[u8]) {
    bytes.iter().for_each(|byte| text.push_str(&format!("\\x{byte:02x}")));
}

/// Reverses [`escape`].
pub fn unescape(text: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((plain, escaped)) = rest.split_once('\\') {
        bytes.extend_from_slice(plain.as_bytes());
        let (byte, length) = match escaped.as_bytes() {
            [b'\\', ..] => (b'\\', 1),
            [b'n', ..] => (b'\n', 1),
            [b'r', ..] => (b'\r', 1),
            [b't', ..] => (b'\t', 1),
            [b'x', a, b, ..] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit() => {
                (u8::from_str_radix(&escaped[1..3], 16).unwrap_or(0), 3)
            }
            _ => {
                return Err(
                    r"after a backslash comes \, n, r, t or x and two digits, as in a\\b or \xff".into()
                );
            }
        };
        bytes.push(byte);
        rest = &escaped[length..];
    }
    bytes.extend_from_slice(rest.as_bytes());
    Ok(bytes)
}

/// Returns bytes as text if they are UTF-8, and otherwise as base64 (RFC 4648 section 4, with padding).
pub fn text_or_base64(bytes: &[u8]) -> Result<&str, String> {
    std::str::from_utf8(bytes).map_err(|_binary| STANDARD.encode(bytes))
}

/// Adds bytes to a JSON object: as the string `name` if they are UTF-8, otherwise as `name` with the suffix `_base64`.
pub fn insert(object: &mut serde_json::Value, name: &str, bytes: &[u8]) {
    match text_or_base64(bytes) {
        Ok(text) => object[name] = text.into(),
        Err(base64) => object[format!("{name}_base64")] = base64.into(),
    }
}

/// Encodes bytes as base64.
pub fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Decodes base64.
pub fn from_base64(text: &str) -> Result<Bytes, String> {
    STANDARD.decode(text).map(Bytes::from).map_err(|error| format!("not base64 with padding: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_readable_and_can_be_undone() {
        for (bytes, text) in [
            (&b"plain key/1"[..], "plain key/1"),
            ("Äpfel 🍏".as_bytes(), "Äpfel 🍏"),
            (b"a\\b\nc\td\re", r"a\\b\nc\td\re"),
            (b"\0\x1b[31m\xff\x7f", r"\x00\x1b[31m\xff\x7f"),
            ("a\u{202e}b\u{85}".as_bytes(), r"a\xe2\x80\xaeb\xc2\x85"),
            (b"", ""),
        ] {
            assert_eq!(escape(bytes), text);
            assert_eq!(unescape(text).unwrap(), bytes);
        }
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(unescape(&escape(&all)).unwrap(), all);
        assert_eq!(unescape(r"\xFF").unwrap(), [255]);
        for bad in [r"\", r"a\", r"\x", r"\xf", r"\xfg", r"\q", r"\xé", r"\u{41}"] {
            assert!(unescape(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn bytes_that_are_not_utf8_become_base64_in_json() {
        let mut object = serde_json::json!({});
        insert(&mut object, "key", b"a\n");
        insert(&mut object, "value", &[0xff, 0xfe, 0xfb]);
        assert_eq!(object.to_string(), r#"{"key":"a\n","value_base64":"//77"}"#);
        assert_eq!(from_base64("//77").unwrap(), [0xff, 0xfe, 0xfb][..]);
        assert!(from_base64("//7").is_err() && from_base64("a b=").is_err());
    }
}
