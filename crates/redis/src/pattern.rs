//! Patterns for keys, as in `KEYS user:*`.
//!
//! `*` stands for any bytes, `?` for one, `[a-c]` and `[^a-c]` for one of some, and `\` takes away the meaning of the
//! next byte. Crates for patterns of file names treat `/` as special, or accept only text.
//!
//! The stars divide a pattern into *parts*, each for a fixed number of bytes. The first part has to match at the start of
//! a key, and the last one at its end. Each other part takes the first position at which it matches. So a match takes
//! linear time, unless a part between two stars has `?`, `[` or `\`: that part is tried at each position.

use crate::error::{Code, Error};
use bytes::Bytes;
use memchr::memmem;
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
        first_literal(&self.0).0.into()
    }

    /// The runs of bytes between its wildcards. Every matching key contains each of them, and none is empty.
    pub fn literals(&self) -> Vec<Vec<u8>> {
        let mut literals = Vec::new();
        let mut rest = &self.0[..];
        while !rest.is_empty() {
            let (literal, after) = first_literal(rest);
            if !literal.is_empty() {
                literals.push(literal);
            }
            rest = after_piece(after);
        }
        literals
    }

    /// The most [work](super::action::Action::work) to match keys of so many bytes.
    pub fn work(&self, bytes: usize) -> usize {
        bytes.saturating_mul(1 + self.0.len() / STEPS_PER_BYTE)
    }

    /// Whether a key matches. Takes at most as many steps as the key and the pattern have pairs of places.
    pub fn matches(&self, key: &[u8]) -> bool {
        self.matches_within(key, &mut Steps(usize::MAX)) == Ok(true)
    }

    /// The same, unless it needs more steps than are left.
    pub(crate) fn matches_within(&self, key: &[u8], steps: &mut Steps) -> Result<bool, OutOfSteps> {
        let Some((mut pattern, mut key)) = strip_part(&self.0, key, steps)? else { return Ok(false) };
        while let [b'*', after_star @ ..] = pattern {
            let part = Part::first_of(after_star);
            steps.spend(1 + part.text.len())?;
            pattern = &after_star[part.text.len()..];
            let Some(last_start) = key.len().checked_sub(part.width) else { return Ok(false) };
            if pattern.is_empty() {
                return Ok(strip_part(part.text, &key[last_start..], steps)?.is_some());
            }
            let Some(start) = part.find(key, steps)? else { return Ok(false) };
            key = &key[start + part.width..];
        }
        Ok(key.is_empty())
    }
}

/// The work that matching may still do. A step reads one byte of a pattern or of a key, in about two nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Steps(pub(crate) usize);

/// A match has used up its [`Steps`] before its result was known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OutOfSteps;

impl Steps {
    fn spend(&mut self, steps: usize) -> Result<(), OutOfSteps> {
        if steps > self.0 {
            self.0 = 0;
            return Err(OutOfSteps);
        }
        self.0 -= steps;
        Ok(())
    }
}

/// What a pattern has between two stars, or after the last one.
struct Part<'a> {
    text: &'a [u8],
    /// The number of bytes that it matches.
    width: usize,
}

impl<'a> Part<'a> {
    /// The pattern up to its first star.
    fn first_of(pattern: &'a [u8]) -> Self {
        let mut rest = pattern;
        let mut width = 0;
        while !matches!(rest, [] | [b'*', ..]) {
            rest = after_piece(rest);
            width += 1;
        }
        Part { text: &pattern[..pattern.len() - rest.len()], width }
    }

    /// The first position in a key at which it matches.
    fn find(&self, key: &[u8], steps: &mut Steps) -> Result<Option<usize>, OutOfSteps> {
        let is_plain = !self.text.iter().any(|byte| matches!(byte, b'?' | b'[' | b'\\'));
        if is_plain {
            let found = memmem::find(key, self.text);
            steps.spend(found.unwrap_or(key.len()))?;
            return Ok(found);
        }
        for (start, window) in key.windows(self.width).enumerate() {
            if strip_part(self.text, window, steps)?.is_some() {
                return Ok(Some(start));
            }
        }
        Ok(None)
    }
}

/// The rest of a pattern and the rest of a key.
type Rests<'a> = (&'a [u8], &'a [u8]);

/// Matches the first part of a pattern with the start of a key. Returns what follows in both, if it matches.
fn strip_part<'a>(
    mut pattern: &'a [u8],
    mut key: &'a [u8],
    steps: &mut Steps,
) -> Result<Option<Rests<'a>>, OutOfSteps> {
    while !matches!(pattern, [] | [b'*', ..]) {
        let [byte, after_byte @ ..] = key else { return Ok(None) };
        let (is_match, after) = match_piece(pattern, *byte);
        steps.spend(pattern.len() - after.len())?;
        if !is_match {
            return Ok(None);
        }
        pattern = after;
        key = after_byte;
    }
    Ok(Some((pattern, key)))
}

/// The bytes before the first wildcard of a pattern, and the pattern from there on.
fn first_literal(mut pattern: &[u8]) -> (Vec<u8>, &[u8]) {
    let mut literal = Vec::new();
    while let [b'\\', byte, after @ ..] | [byte, after @ ..] = pattern
        && !b"*?[".contains(&pattern[0])
    {
        literal.push(*byte);
        pattern = after;
    }
    (literal, pattern)
}

/// Whether the first piece of a pattern matches this byte, and what follows that piece.
#[inline]
fn match_piece(pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    match pattern {
        [] => (false, pattern),
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', rest @ ..] => {
            let (is_among, rest) = among(rest, byte);
            (!is_among, rest)
        }
        [b'[', rest @ ..] => among(rest, byte),
        [b'\\', expected, rest @ ..] | [expected, rest @ ..] => (*expected == byte, rest),
    }
}

/// What follows the first piece of a pattern.
fn after_piece(pattern: &[u8]) -> &[u8] {
    match_piece(pattern, 0).1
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
    use proptest::prelude::*;

    /// Tries every way to divide the key among the stars.
    fn naive_matches(pattern: &[u8], key: &[u8]) -> bool {
        match (pattern, key) {
            ([], _) => key.is_empty(),
            ([b'*', rest @ ..], _) => (0..=key.len()).any(|taken| naive_matches(rest, &key[taken..])),
            (_, []) => false,
            (_, [byte, after @ ..]) => {
                let (is_match, rest) = match_piece(pattern, *byte);
                is_match && naive_matches(rest, after)
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]

        #[test]
        fn a_match_agrees_with_trying_every_division(
            pattern in prop::collection::vec(prop::sample::select(&b"aaabb***?[]^-\\"[..]), 0..9),
            key in prop::collection::vec(prop::sample::select(&b"aaaabbb*\\"[..]), 0..8),
        ) {
            let expected = naive_matches(&pattern, &key);
            let pattern = Pattern(pattern.into());
            prop_assert_eq!(pattern.matches(&key), expected);
            let has_literals = pattern.literals().iter().all(|literal| memmem::find(&key, literal).is_some());
            prop_assert!(has_literals || !expected);
        }
    }

    #[test]
    fn text_and_stars_take_linear_time() {
        let run = "a".repeat(2000);
        let key = b"a".repeat(4000);
        for text in [format!("*{run}b"), format!("*{run}b*"), format!("*{run}?b"), "*a".repeat(1000) + "*b*"]
        {
            assert_eq!(Pattern(text.into()).matches_within(&key, &mut Steps(10_000)), Ok(false));
        }
        let costly = Pattern(format!("*{run}?b*").into());
        assert_eq!(costly.matches_within(&key, &mut Steps(10_000)), Err(OutOfSteps));
    }

    #[test]
    fn literals_lie_between_wildcards() {
        let literals = Pattern("*:user:[a-z]?\\*b*".into()).literals();
        assert_eq!(literals, [&b":user:"[..], b"*b"]);
    }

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
