//! Structures: the hashes, sets, sorted sets, lists and streams of Redis.
//!
//! A structure is one value with a [reserved content type](super::RESERVED_CONTENT_TYPE). So it has a value's
//! guarantees, expiry, handoff and watches. No string has such a content type, so none is ever taken for a structure.
//!
//! A large one is a [tree](crate::tree) instead, whose root has another such content type.
//!
//! **Format.** The byte 1, and then at least one entry. Each entry begins with its name. In a hash, a
//! [list] and a [stream], the value follows. In a sorted set, the score follows as a big-endian IEEE 754 double. Names and values begin with their length in
//! LEB128. No two entries have the same name, and they are [in order](Structure::sort).

pub mod list;
pub mod stream;

use bytes::Bytes;
use std::cmp::Ordering;

/// The first byte. It is no digit, so no structure is a number.
pub const FORMAT: u8 = 1;

/// The type of a structure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Fields with values.
    Hash,
    /// Members.
    Set,
    /// Members with scores.
    SortedSet,
    /// Elements, whose names are their [positions](list).
    List,
    /// Entries with fields, whose names are their [ids](stream).
    Stream,
}

impl Kind {
    /// All of them.
    pub const ALL: [Kind; 5] = [Kind::Hash, Kind::Set, Kind::SortedSet, Kind::List, Kind::Stream];

    /// Whether its entries are in the order of their names' bytes, also in a tree.
    pub fn is_sequence(self) -> bool {
        matches!(self, Kind::List | Kind::Stream)
    }

    /// The kind of a value with this content type; `None` for a string.
    #[inline]
    pub fn of(content_type: &str) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.content_type() == content_type)
    }

    /// The kind of a [tree](crate::tree) whose root has this content type.
    #[inline]
    pub fn of_tree(content_type: &str) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.tree_type() == content_type)
    }

    /// The kind of a value or a root.
    #[inline]
    pub fn of_any(content_type: &str) -> Option<Kind> {
        Kind::of(content_type).or_else(|| Kind::of_tree(content_type))
    }

    /// The content type of its roots.
    pub fn tree_type(self) -> &'static str {
        match self {
            Kind::Hash => "x-thrifty-e6015909b65650bfe1dc58a7/large-hash",
            Kind::Set => "x-thrifty-e6015909b65650bfe1dc58a7/large-set",
            Kind::SortedSet => "x-thrifty-e6015909b65650bfe1dc58a7/large-zset",
            Kind::List => "x-thrifty-e6015909b65650bfe1dc58a7/large-list",
            Kind::Stream => "x-thrifty-e6015909b65650bfe1dc58a7/large-stream",
        }
    }

    /// The content type of its values.
    pub fn content_type(self) -> &'static str {
        match self {
            Kind::Hash => "x-thrifty-e6015909b65650bfe1dc58a7/hash",
            Kind::Set => "x-thrifty-e6015909b65650bfe1dc58a7/set",
            Kind::SortedSet => "x-thrifty-e6015909b65650bfe1dc58a7/zset",
            Kind::List => "x-thrifty-e6015909b65650bfe1dc58a7/list",
            Kind::Stream => "x-thrifty-e6015909b65650bfe1dc58a7/stream",
        }
    }

    /// Its name in Redis.
    pub fn name(self) -> &'static str {
        &self.content_type()[super::RESERVED_CONTENT_TYPE.len()..]
    }
}

/// A field of a hash, or a member of a set.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Entry<'a> {
    /// The field or the member.
    pub name: &'a [u8],
    /// Empty in a set and in a sorted set.
    pub value: &'a [u8],
    /// 1, except in a sorted set. It is never NaN.
    pub score: f64,
}

impl<'a> Entry<'a> {
    /// A member of a set.
    pub fn named(name: &'a [u8]) -> Self {
        Entry { name, value: &[], score: 1.0 }
    }

    /// Takes an entry from the beginning of `rest`.
    #[inline]
    pub fn decode(kind: Kind, rest: &mut &'a [u8]) -> Option<Self> {
        let mut entry = Entry::named(take_text(rest)?);
        match kind {
            Kind::Hash | Kind::List | Kind::Stream => entry.value = take_text(rest)?,
            Kind::Set => {}
            Kind::SortedSet => {
                let (score, after) = rest.split_first_chunk()?;
                (entry.score, *rest) = (Some(f64::from_be_bytes(*score)).filter(|it| !it.is_nan())?, after);
            }
        }
        Some(entry)
    }

    /// Appends it to the value of a structure of this kind.
    pub fn encode(&self, kind: Kind, out: &mut Vec<u8>) {
        put_text(self.name, out);
        match kind {
            Kind::Hash | Kind::List | Kind::Stream => put_text(self.value, out),
            Kind::Set => {}
            Kind::SortedSet => out.extend(self.score.to_be_bytes()),
        }
    }

    /// The length of its encoded form.
    pub fn bytes(&self, kind: Kind) -> usize {
        match kind {
            Kind::Hash | Kind::List | Kind::Stream => text_bytes(self.name) + text_bytes(self.value),
            Kind::Set => text_bytes(self.name),
            Kind::SortedSet => text_bytes(self.name) + size_of::<f64>(),
        }
    }
}

/// An [`Entry`] that owns its bytes.
#[derive(Clone, PartialEq, Debug)]
pub struct Member {
    /// See [`Entry::name`].
    pub name: Bytes,
    /// See [`Entry::value`].
    pub value: Bytes,
    /// See [`Entry::score`].
    pub score: f64,
}

impl Member {
    /// A member of a set.
    pub fn named(name: Bytes) -> Self {
        Member { name, value: Bytes::new(), score: 1.0 }
    }

    /// The same as an entry.
    pub fn entry(&self) -> Entry<'_> {
        Entry { name: &self.name, value: &self.value, score: self.score }
    }
}

/// See the module's documentation.
#[derive(Clone, PartialEq, Debug)]
pub struct Structure<'a> {
    /// Its type.
    pub kind: Kind,
    /// Its entries.
    pub entries: Vec<Entry<'a>>,
}

impl<'a> Structure<'a> {
    /// Reads a value; `None` if it doesn't have the format. This doesn't check the order, or that the names differ.
    pub fn decode(kind: Kind, value: &'a [u8]) -> Option<Self> {
        let (mut rest, mut entries) = (value.strip_prefix(&[FORMAT])?, Vec::new());
        while !rest.is_empty() {
            entries.push(Entry::decode(kind, &mut rest)?);
        }
        Some(Structure { kind, entries })
    }

    /// Whether a value keeps all rules of the format.
    pub fn is_valid(kind: Kind, value: &[u8]) -> bool {
        Structure::decode(kind, value).is_some_and(|Structure { mut entries, .. }| {
            let is_sorted = entries.is_sorted_by(|a, b| order(kind, a, b).is_le());
            let has_its_names = match kind {
                Kind::List => entries.iter().all(|entry| list::position(entry.name).is_some()),
                Kind::Stream => entries.iter().all(stream::is_valid),
                Kind::Hash | Kind::Set | Kind::SortedSet => true,
            };
            entries.sort_unstable_by_key(|entry| entry.name);
            is_sorted
                && has_its_names
                && !entries.is_empty()
                && entries.windows(2).all(|two| two[0].name != two[1].name)
        })
    }

    /// Puts the entries in order. A hash keeps the order in which its fields were added. A set has shorter members
    /// first, so that numbers ascend. A sorted set is ordered by scores, and then by members. A list and a stream
    /// are ordered by names.
    pub fn sort(&mut self) {
        let kind = self.kind;
        self.entries.sort_by(|a, b| order(kind, a, b));
    }

    /// Its value, with the entries in order. Their names have to differ.
    pub fn encode(mut self) -> Bytes {
        self.sort();
        let bytes: usize = self.entries.iter().map(|entry| entry.bytes(self.kind)).sum();
        let mut out = Vec::with_capacity(1 + bytes);
        out.push(FORMAT);
        self.entries.iter().for_each(|entry| entry.encode(self.kind, &mut out));
        out.into()
    }
}

/// See [`Structure::sort`].
pub fn order(kind: Kind, a: &Entry<'_>, b: &Entry<'_>) -> Ordering {
    match kind {
        Kind::Hash => Ordering::Equal,
        Kind::List | Kind::Stream => a.name.cmp(b.name),
        Kind::Set => (a.name.len(), a.name).cmp(&(b.name.len(), b.name)),
        // Adding 0 turns -0 into 0.
        Kind::SortedSet => (a.score + 0.0).total_cmp(&(b.score + 0.0)).then_with(|| a.name.cmp(b.name)),
    }
}

/// The size of a text with its length.
#[inline]
pub(crate) fn text_bytes(text: &[u8]) -> usize {
    text.len().max(1).ilog2() as usize / 7 + 1 + text.len()
}

#[inline]
pub(crate) fn put_text(text: &[u8], out: &mut Vec<u8>) {
    let mut length = text.len();
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
    out.extend_from_slice(text);
}

#[inline]
pub(crate) fn take_text<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    // Four bytes are enough for 256 MiB.
    let last = rest.iter().take(4).position(|byte| *byte < 0x80)?;
    let length = rest[..=last].iter().rfold(0, |length, byte| length << 7 | usize::from(byte & 0x7f));
    let text;
    (text, *rest) = rest[last + 1..].split_at_checked(length)?;
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn stored_structures_keep_their_format() {
        let entries = vec![Entry { name: b"bb", value: b"x", score: 2.0 }, Entry::named(b"c")];
        let encode = |kind| Structure { kind, entries: entries.clone() }.encode();
        assert_eq!(encode(Kind::Hash), &b"\x01\x02bb\x01x\x01c\x00"[..]);
        assert_eq!(encode(Kind::Set), &b"\x01\x01c\x02bb"[..]);
        assert_eq!(encode(Kind::SortedSet), &b"\x01\x01c\x3f\xf0\0\0\0\0\0\0\x02bb\x40\0\0\0\0\0\0\0"[..]);
        let long = Structure { kind: Kind::Set, entries: vec![Entry::named(&[0; 300])] }.encode();
        assert_eq!(long[..3], [1, 0xac, 2]);
        assert_eq!(Kind::ALL.map(Kind::name), ["hash", "set", "zset", "list", "stream"]);
    }

    #[test]
    fn values_that_break_a_rule_are_invalid() {
        assert!(Structure::is_valid(Kind::Set, b"\x01\x01a\x01b"));
        for value in [&b""[..], b"\x01", b"\x02\x01a", b"\x01\x02a", b"\x01\x01b\x01a", b"\x01\x01a\x01a"] {
            assert!(!Structure::is_valid(Kind::Set, value), "{value:?}");
        }
        assert!(!Structure::is_valid(Kind::SortedSet, b"\x01\x01a\x7f\xf8\0\0\0\0\0\0"), "NaN");
    }

    proptest! {
        #[test]
        fn any_bytes_are_refused_or_read_back(kind in 0..3_usize, rest in prop::collection::vec(0..4_u8, 0..30)) {
            let (kind, value) = (Kind::ALL[kind], [&[FORMAT], &rest[..]].concat());
            if Structure::is_valid(kind, &value) {
                prop_assert_eq!(Structure::decode(kind, &value).unwrap().encode(), value);
            }
        }
    }
}
