//! The words of a line, and their quoting. The escapes are those of `storectl ls`, and `\"`.

use bytes::Bytes;
use thrifty_wire::text;

/// No condition or operation has nearly as many words, and each word takes memory.
const MAX_WORDS: usize = 1000;

/// Splits a line at spaces and tabs. Quotes count only at the start of a word, so JSON without spaces needs none.
pub(super) fn split(line: &str) -> Result<Vec<Bytes>, String> {
    let (mut words, mut rest) = (Vec::new(), line.trim_ascii_start());
    let is_space = |char: char| char.is_ascii_whitespace();
    while !rest.is_empty() {
        if words.len() == MAX_WORDS {
            return Err(format!(
                "it has more than {MAX_WORDS} words: put quotes around a value that has spaces"
            ));
        }
        let (word, after) = if let Some(inside) = rest.strip_prefix('\'') {
            let (word, after) = inside.split_once('\'').ok_or("the closing ' is missing")?;
            (word.into(), after)
        } else if let Some(inside) = rest.strip_prefix('"') {
            let end = closing_quote(inside).ok_or("the closing \" is missing")?;
            (unescape(&inside[..end])?, &inside[end + 1..])
        } else if rest.starts_with(['“', '„', '‘']) {
            return Err("a word begins with a typographic quote: use \" or '".into());
        } else {
            let (word, after) = rest.split_at(rest.find(is_space).unwrap_or(rest.len()));
            (unescape(word)?, after)
        };
        if !after.is_empty() && !after.starts_with(is_space) {
            return Err(r#"a closing quote needs a space after it; inside double quotes, write \""#.into());
        }
        words.push(word.into());
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

/// Writes bytes as one word, in quotes if it needs them.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    let word = text::escape(bytes);
    match word.is_empty() || word.contains(' ') || word.starts_with(['"', '\'', '“', '„', '‘']) {
        true => format!("\"{}\"", word.replace('"', "\\\"")),
        false => word,
    }
}

/// The position of the first double quote that no backslash escapes.
fn closing_quote(text: &str) -> Option<usize> {
    let mut is_escaped = false;
    text.bytes().position(|byte| {
        let closes = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        closes
    })
}

fn unescape(word: &str) -> Result<Vec<u8>, String> {
    let parts = word.split_inclusive(r"\\").map(|part| part.replace("\\\"", "\""));
    text::unescape(&parts.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn quotes_keep_words_together() {
        let check = |line, words: &[&[u8]]| assert_eq!(split(line).unwrap(), words, "{line}");
        check(" put\ta  b ", &[b"put", b"a", b"b"]);
        check(r#""a b" "" "\"\\" \xff\n"#, &[b"a b", b"", b"\"\\", b"\xff\n"]);
        check(r#"'C:\new "x"' {"a":1} it's #1"#, &[br#"C:\new "x""#, br#"{"a":1}"#, b"it's", b"#1"]);
        for bad in [r#""a"#, "'a", r#""a\""#, r#""a"b"#, r"a\", r"\q", "“a”"] {
            assert!(split(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn any_bytes_can_be_written_as_one_word(bytes: Vec<u8>, text in r#"[\\"' x“]{0,6}"#) {
            let line = format!("{} {}", quoted(&bytes), quoted(text.as_bytes()));
            prop_assert_eq!(split(&line).unwrap(), [&bytes[..], text.as_bytes()]);
        }
    }
}
