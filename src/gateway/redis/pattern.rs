//! Patterns for keys, as in `KEYS user:*`.
//!
//! `*` stands for any bytes, `?` for one, `[a-c]` and `[^a-c]` for one of some, and `\` takes away the meaning of the
//! next byte. Crates for patterns of file names treat `/` as special, or accept only text.

use bytes::Bytes;

/// See the module's documentation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Pattern(Vec<Piece>);

#[derive(Clone, PartialEq, Eq, Debug)]
enum Piece {
    Byte(u8),
    One,
    Any,
    Among { ranges: Vec<(u8, u8)>, is_negated: bool },
}

impl Pattern {
    pub(super) fn new(text: &[u8]) -> Self {
        let (mut pieces, mut rest) = (Vec::new(), text);
        while let [first, after @ ..] = rest {
            rest = after;
            pieces.push(match (first, after) {
                (b'*', _) => Piece::Any,
                (b'?', _) => Piece::One,
                (b'\\', [escaped, after @ ..]) => {
                    rest = after;
                    Piece::Byte(*escaped)
                }
                (b'[', _) => {
                    let (piece, after) = among(after);
                    rest = after;
                    piece
                }
                (byte, _) => Piece::Byte(*byte),
            });
        }
        Pattern(pieces)
    }

    /// The bytes with which all matching keys begin.
    pub(super) fn prefix(&self) -> Bytes {
        let byte = |piece: &Piece| if let Piece::Byte(byte) = piece { Some(*byte) } else { None };
        self.0.iter().map_while(byte).collect()
    }

    /// Whether a key matches. Takes at most as many steps as the key and the pattern have pairs of places.
    pub(super) fn matches(&self, key: &[u8]) -> bool {
        let (mut at, mut in_key) = (0, 0);
        // Where the last `*` was, and up to which byte it reaches.
        let mut last_any: Option<(usize, usize)> = None;
        while in_key < key.len() {
            match self.0.get(at) {
                Some(Piece::Any) => {
                    last_any = Some((at, in_key));
                    at += 1;
                }
                Some(piece) if piece.fits(key[in_key]) => {
                    at += 1;
                    in_key += 1;
                }
                _ => {
                    // The last `*` has to take one more byte.
                    let Some((any, reached)) = last_any else { return false };
                    last_any = Some((any, reached + 1));
                    (at, in_key) = (any + 1, reached + 1);
                }
            }
        }
        self.0[at..].iter().all(|piece| *piece == Piece::Any)
    }
}

impl Piece {
    fn fits(&self, byte: u8) -> bool {
        match self {
            Piece::Byte(expected) => *expected == byte,
            Piece::One | Piece::Any => true,
            Piece::Among { ranges, is_negated } => {
                ranges.iter().any(|(low, high)| (*low..=*high).contains(&byte)) != *is_negated
            }
        }
    }
}

/// The bytes in brackets, and what follows. A missing `]` is at the end.
fn among(text: &[u8]) -> (Piece, &[u8]) {
    let (is_negated, mut rest) = match text {
        [b'^', rest @ ..] => (true, rest),
        _ => (false, text),
    };
    let mut ranges = Vec::new();
    loop {
        rest = match rest {
            [] => break,
            [b']', after @ ..] => {
                rest = after;
                break;
            }
            [b'\\', byte, after @ ..] => {
                ranges.push((*byte, *byte));
                after
            }
            [low, b'-', high, after @ ..] => {
                ranges.push((*low.min(high), *low.max(high)));
                after
            }
            [byte, after @ ..] => {
                ranges.push((*byte, *byte));
                after
            }
        };
    }
    (Piece::Among { ranges, is_negated }, rest)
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
                assert!(Pattern::new(pattern.as_bytes()).matches(key.as_bytes()), "{pattern} {key:?}");
            }
            for key in others {
                assert!(!Pattern::new(pattern.as_bytes()).matches(key.as_bytes()), "{pattern} {key:?}");
            }
        }
        let many = Pattern::new(&[&b"*a".repeat(500)[..], b"b"].concat());
        assert!(!many.matches(&b"a".repeat(4000)), "and it ends soon");
    }

    #[test]
    fn the_prefix_ends_at_the_first_special_byte() {
        for (pattern, prefix) in [("user:*", "user:"), ("a\\*b?", "a*b"), ("[a]", ""), ("abc", "abc")] {
            assert_eq!(Pattern::new(pattern.as_bytes()).prefix(), prefix);
        }
    }
}
