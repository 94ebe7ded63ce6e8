//! Keys as the log shows them. A key may be a secret, such as the id of a session, and more people read a log than may
//! read the keys.

use super::database::Database;
use crate::ring::token::Token;
use std::fmt;

/// The longest first word that is shown. A longer one may be random.
const MAX_WORD_BYTES: usize = 16;

/// A stored key, shown as its first word and the first eight hex digits of its MD5: `session:… (MD5 5f4dcc3b)`.
#[derive(Clone, Copy, Debug)]
pub struct Redacted<'a>(pub &'a [u8]);

impl fmt::Display for Redacted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (database, key) = Database::of(self.0);
        let hash = Token::of(key).0 >> 96;
        write!(f, "{}… (MD5 {hash:08x}", first_word(key).escape_ascii())?;
        if database != Database::default() {
            write!(f, ", database {database}")?;
        }
        f.write_str(")")
    }
}

/// The start of a key up to its first `:` or `/`, if that looks like a word and not like an id.
fn first_word(key: &[u8]) -> &[u8] {
    let is_of_word = |byte: &&u8| byte.is_ascii_lowercase() || b"-_.".contains(byte);
    let length = key.iter().take(MAX_WORD_BYTES).take_while(is_of_word).count();
    match key.get(length) {
        Some(b':' | b'/') => &key[..=length],
        _ => &[],
    }
}

/// An error's text without its quotations, which are keys in escaped form.
pub fn without_quotations(text: &str) -> String {
    let mut shown = String::new();
    let mut is_quoted = false;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' if is_quoted => is_quoted = false,
            '"' => {
                is_quoted = true;
                shown.push_str("\"…\"");
            }
            '\\' if is_quoted => _ = characters.next(),
            _ if is_quoted => {}
            _ => shown.push(character),
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_shows_only_its_first_word_and_a_hash() {
        assert_eq!(Redacted(b"a").to_string(), "… (MD5 0cc175b9)");
        for (key, word) in [
            ("session:9f2c", "session:"),
            ("user/secret/cart", "user/"),
            ("9f2c41:cart", ""),
            ("secret", ""),
            ("qwhdnxuetzrbakdls:cart", ""),
        ] {
            let shown = Redacted(key.as_bytes()).to_string();
            assert!(shown.starts_with(&format!("{word}… (MD5 ")), "{shown}");
        }
        let stored = Database::new(3).unwrap().stored("a".into());
        assert_eq!(Redacted(&stored).to_string(), "… (MD5 0cc175b9, database 3)");
    }

    #[test]
    fn error_loses_its_keys_also_if_it_was_cut_short() {
        assert_eq!(without_quotations(r#"for "a\"b\\": too late"#), r#"for "…": too late"#);
        assert_eq!(without_quotations(r#"for "session:9f"#), r#"for "…""#);
    }
}
