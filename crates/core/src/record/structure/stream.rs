//! The entries of a stream. The name of each is its [`Id`]. Its value is its fields and their values in turn, each with its
//! length in LEB128.
//!
//! A *header* comes before them. Its name is empty, and its value is the last id that the stream has given. So a stream
//! without entries still exists, and never gives an id twice.

use super::{Entry, Member, put_text, take_text};
use bytes::Bytes;
use std::fmt;

/// Milliseconds since 1970 in the high 64 bits, and a sequence number in the low ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Id(pub u128);

impl Id {
    /// The highest one.
    pub const MAX: Id = Id(u128::MAX);

    /// The id with these two parts.
    pub fn new(ms: u64, sequence: u64) -> Id {
        Id(u128::from(ms) << 64 | u128::from(sequence))
    }

    /// Its first part.
    pub fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }

    /// Reads one like `1526919030474-55`. If it has no second part, that is `sequence`.
    pub fn parse(text: &[u8], sequence: u64) -> Option<Id> {
        let text = str::from_utf8(text).ok()?;
        Some(match text.split_once('-') {
            Some((ms, sequence)) => Id::new(ms.parse().ok()?, sequence.parse().ok()?),
            None => Id::new(text.parse().ok()?, sequence),
        })
    }

    /// The id in a name, or in the value of a header.
    pub fn of(bytes: &[u8]) -> Option<Id> {
        bytes.try_into().ok().map(|bytes| Id(u128::from_be_bytes(bytes)))
    }

    /// The name of its entry.
    pub fn name(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_be_bytes())
    }
}

impl fmt::Display for Id {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.ms(), self.0 as u64)
    }
}

/// The header of a stream whose last id is this.
pub fn header(last: Id) -> Member {
    Member { value: last.name(), ..Member::named(Bytes::new()) }
}

/// The value of an entry with these fields and values.
pub fn encode(texts: &[impl AsRef<[u8]>]) -> Bytes {
    let mut out = Vec::new();
    texts.iter().for_each(|text| put_text(text.as_ref(), &mut out));
    out.into()
}

/// The fields and values in the value of an entry; `None` if it doesn't have the format.
pub fn decode(mut value: &[u8]) -> Option<Vec<&[u8]>> {
    let mut texts = Vec::new();
    while !value.is_empty() {
        texts.extend([take_text(&mut value)?, take_text(&mut value)?]);
    }
    Some(texts)
}

/// Whether sorted entries begin with a header, and end at its last id or before. A part of a stream may not.
pub fn is_whole(entries: &[Entry<'_>]) -> bool {
    let ends = entries.first().zip(entries.last());
    ends.is_some_and(|(header, last)| header.name.is_empty() && last.name <= header.value)
}

/// Whether this is a header or an entry.
pub(super) fn is_valid(entry: &Entry<'_>) -> bool {
    match entry.name {
        [] => Id::of(entry.value).is_some(),
        name => Id::of(name).is_some() && decode(entry.value).is_some(),
    }
}
