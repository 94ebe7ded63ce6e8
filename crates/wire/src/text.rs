//! Text for people, in reports and in errors. `bytes` has the text forms of keys and values in JSON.

#[cfg(feature = "store")]
pub mod bytes;
pub mod decode;

use std::fmt::Display;
use std::time::{SystemTime, UNIX_EPOCH};

/// The characters that [`excerpt`] keeps at each end.
const EXCERPT: usize = 200;

/// A count with its noun: `1 key`, `2 keys`.
pub fn counted(count: impl Display, what: &str) -> String {
    let count = count.to_string();
    format!("{count} {what}{}", if count == "1" { "" } else { "s" })
}

/// The error of one step of a longer task. It no longer says that nothing was done, which is true only for that step.
pub fn of_step(error: impl ToString) -> String {
    error.to_string().replace("; nothing was done", "")
}

/// Formats milliseconds since 1970 as RFC 3339 in UTC: `2026-11-21T16:00:00.250Z`. Later times than the format can
/// express become its last one.
#[cfg(feature = "store")]
pub fn utc(ms: u64) -> String {
    /// The last millisecond of the year 9999.
    const LAST_MS: u64 = 253_402_300_799_999;
    humantime::format_rfc3339_millis(UNIX_EPOCH + std::time::Duration::from_millis(ms.min(LAST_MS)))
        .to_string()
}

/// Milliseconds since 1970, by this machine's clock.
#[expect(clippy::disallowed_methods, reason = "for the tools; a node may not call this")]
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Whether a terminal shows the character as text. Others move the cursor or change the direction of the text.
pub fn is_printable(char: char) -> bool {
    !char.is_control()
        && !matches!(char, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Text that may contain names from elsewhere, with escapes for all that is not [printable](is_printable).
pub fn one_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for char in text.chars() {
        if is_printable(char) { line.push(char) } else { line.extend(char.escape_default()) }
    }
    line
}

/// An amount of space that is needed, rounded up to whole MiB.
pub fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

/// The error of a parser as one short line. It may quote any amount of input, so this leaves out its middle.
pub fn excerpt(error: impl ToString) -> String {
    let text = error.to_string();
    let mut starts = text.char_indices().map(|(at, _)| at);
    match (starts.nth(EXCERPT), starts.nth_back(EXCERPT - 1)) {
        (Some(head), Some(tail)) => one_line(&format!("{}…{}", &text[..head], &text[tail..])),
        _ => one_line(&text),
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_text_stays_on_one_line_and_a_long_error_keeps_both_ends() {
        assert_eq!(one_line("Äpfel \\ a\nb\x1b[31m\u{202e}"), r"Äpfel \ a\nb\u{1b}[31m\u{202e}");
        assert_eq!(excerpt("ä".repeat(2 * EXCERPT)), "ä".repeat(2 * EXCERPT));
        let long = excerpt(format!("unknown field `{}`, expected `key`", "ä".repeat(100_000)));
        assert!(long.starts_with("unknown field `ää") && long.ends_with("ää`, expected `key`"));
        assert_eq!(long.chars().count(), 2 * EXCERPT + 1);
    }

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
    #[cfg(feature = "store")]
    fn times_match_the_calendar() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399_999, "2000-02-28T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (951_868_800_000, "2000-03-01T00:00:00.000Z"),
            (1_735_689_599_000, "2024-12-31T23:59:59.000Z"),
            (1_735_689_600_001, "2025-01-01T00:00:00.001Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(utc(ms), text);
        }
        assert!(utc(u64::MAX).starts_with("9999-12-"));
    }
}
