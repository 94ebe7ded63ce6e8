//! Patterns for keys, as in `KEYS user:*`.
//!
//! `*` stands for any bytes, `?` for one, `[a-c]` and `[^a-c]` for one of some, and `\` takes away the meaning of the
//! next byte. Crates for patterns of file names treat `/` as special, or accept only text.

use crate::error::{Code, Error};
use bytes::Bytes;
use thrifty_core::record::MAX_KEY_BYTES;

/// The longest pattern: the longest key, with each byte escaped.
pub const MAX_PATTERN_BYTES: usize = 2 * MAX_KEY_BYTES;

/// So many steps of a match take about as long as a command takes for a byte of a structure.
const STEPS_PER_BYTE: usize = 8;

/// See the module's documentation. It is read while it is matched, so it needs no memory besides its text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Pattern(Bytes);

impl Pattern {
    /// Matches everything.
    pub const ANY: Pattern = Pattern(Bytes::from_static(b"*"));

    /// A pattern of at most so many bytes.
    pub fn new(text: Bytes, most: usize) -> Result<Self, Error> {
        match text.len() > most {
            true => Err(Error::new(Code::Err, format!("a pattern of this command has at most {most} bytes"))),
            false => Ok(Pattern(text)),
        }
    }

    pub fn text(&self) -> &Bytes {
        &self.0
    }

    /// The bytes with which all matching keys begin.
    pub fn prefix(&self) -> Bytes {
        let (mut prefix, mut rest) = (Vec::new(), &self.0[..]);
        while let [b'\\', byte, after @ ..] | [byte, after @ ..] = rest
            && !b"*?[".contains(&rest[0])
        {
            prefix.push(*byte);
            rest = after;
        }
        prefix.into()
    }

    /// The most [work](super::action::Action::work) to match keys of so many bytes.
    pub fn work(&self, bytes: usize) -> usize {
        bytes.saturating_mul(1 + self.0.len() / STEPS_PER_BYTE)
    }

    /// Whether a key matches. Takes at most as many steps as the key and the pattern have pairs of places.
    pub fn matches(&self, key: &[u8]) -> bool {
        self.matches_while(key, || true) == Some(true)
    }

    /// The same, or `None` as soon as it may not take another step.
    #[inline]
    pub(super) fn matches_while(&self, mut key: &[u8], mut may_go_on: impl FnMut() -> bool) -> Option<bool> {
        let mut rest = &self.0[..];
        // What follows the last `*`, in the pattern and in the key.
        let mut after_any = None;
        while let [byte, others @ ..] = key {
            may_go_on().then_some(())?;
            if let [b'*', after @ ..] = rest {
                (rest, after_any) = (after, Some((after, key)));
            } else if let Some(after) = after_match(rest, *byte) {
                (rest, key) = (after, others);
            } else {
                // The last `*` has to take one more byte.
                let Some((after, [_, shorter @ ..])) = after_any else { return Some(false) };
                (rest, key, after_any) = (after, shorter, Some((after, shorter)));
            }
        }
        Some(rest.iter().all(|byte| *byte == b'*'))
    }
}

/// The rest of a pattern, if its first piece matches this byte.
fn after_match(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_match, rest) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', rest @ ..] => {
            let (is_among, rest) = among(rest, byte);
            (!is_among, rest)
        }
        [b'[', rest @ ..] => among(rest, byte),
        [b'\\', expected, rest @ ..] | [expected, rest @ ..] => (*expected == byte, rest),
    };
    is_match.then_some(rest)
}

/// Whether a byte is among those in brackets, and what follows them. A missing `]` is at the end.
fn among(mut rest: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_among = false;
    loop {
        let (one, other, after) = match rest {
            [] => return (is_among, rest),
            [b']', after @ ..] => return (is_among, after),
            [b'\\', only, after @ ..] => (only, only, after),
            [one, b'-', other, after @ ..] => (one, other, after),
            [only, after @ ..] => (only, only, after),
        };
        is_among |= (*one.min(other)..=*one.max(other)).contains(&byte);
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_keys() {
        for (pattern, matching, others) in [
            ("*", &["", "a", "a/b"][..], &[][..]),
            ("a*c", &["ac", "abc", "abcbc"], &["a", "abcd", "xac"]),
            ("h?llo", &["hello", "h\nllo"], &["hllo", "heello"]),
            ("h[ae]llo", &["hello", "hallo"], &["hillo"]),
            ("h[^e]llo", &["hallo"], &["hello"]),
            ("h[a-c]", &["ha", "hb", "hc"], &["hd", "h-"]),
            ("h[c-a", &["hb"], &["h"]),
            ("a\\*b", &["a*b"], &["aab"]),
            ("[\\]]", &["]"], &["\\"]),
            ("*a*b*", &["ab", "xaxxbx"], &["ba", ""]),
            ("", &[""], &["a"]),
        ] {
            for key in matching {
                assert!(Pattern(pattern.into()).matches(key.as_bytes()), "{pattern} {key:?}");
            }
            for key in others {
                assert!(!Pattern(pattern.into()).matches(key.as_bytes()), "{pattern} {key:?}");
            }
        }
        let many = Pattern(("*a".repeat(500) + "b").into());
        assert!(!many.matches(&b"a".repeat(4000)), "and it ends soon");
    }

    #[test]
    fn the_prefix_ends_at_the_first_special_byte() {
        for (pattern, prefix) in [("user:*", "user:"), ("a\\*b?", "a*b"), ("[a]", ""), ("abc", "abc")] {
            assert_eq!(Pattern(pattern.into()).prefix(), prefix);
        }
    }
}
