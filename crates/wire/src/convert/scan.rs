//! Pages of segments, and the page tokens of scans.

use super::{Malformed, key, record, record_to, segment};
use crate::store as sp;
use bytes::Bytes;
use thrifty_core::record::clock::Stamp;
use thrifty_core::record::{MAX_KEY_BYTES, MAX_VALUE_BYTES, Record, Version};
use thrifty_core::request::ordered::Order;
use thrifty_core::request::question::{Direction, ScanPage, Stretch};
use thrifty_core::ring::token::{Epoch, Segment, SegmentCount, Token};

/// The first byte of a page token: the version of its format.
const FORMAT: u8 = 1;

/// The part of a segment that a question asks for, and the epoch of the question.
pub fn stretch(asked: sp::PageQuestion) -> Result<(Epoch, Stretch), Malformed> {
    let stretch = Stretch {
        segment: segment(asked.segment)?,
        prefix: prefix(asked.prefix)?,
        after: if asked.after.is_empty() { asked.after } else { checked(asked.after)? },
        direction: if asked.backwards { Direction::Backward } else { Direction::Forward },
        keys_only: asked.keys_only || asked.backwards,
        max_bytes: (asked.max_bytes as usize).min(MAX_VALUE_BYTES),
    };
    Ok((asked.epoch, stretch))
}

fn checked(bytes: Bytes) -> Result<Bytes, Malformed> {
    key(&bytes).map(|()| bytes)
}

/// The prefix of a scan's keys; empty = all keys.
pub fn prefix(prefix: Bytes) -> Result<Bytes, Malformed> {
    if prefix.len() > MAX_KEY_BYTES { Err(Malformed::Key(prefix.len())) } else { Ok(prefix) }
}

/// The protobuf form.
pub fn stretch_to(epoch: Epoch, stretch: Stretch) -> sp::PageQuestion {
    sp::PageQuestion {
        epoch,
        segment: stretch.segment.0.into(),
        prefix: stretch.prefix,
        after: stretch.after,
        backwards: stretch.direction == Direction::Backward,
        keys_only: stretch.keys_only,
        max_bytes: stretch.max_bytes as u32,
    }
}

/// The records that a replica holds in a part of a segment.
pub fn page(page: sp::Page, latest: Stamp) -> Result<ScanPage, Malformed> {
    let keyed = |keyed: sp::KeyedRecord| -> Result<_, Malformed> {
        let found = keyed.record.ok_or(Malformed::Missing("a record"))?;
        // Pages have no locks. So of a key that is only locked, nothing is left but this.
        let blank = Record::tombstone(Version::ABSENT);
        let found = if found == record_to(blank.clone()) { blank } else { record(found, latest)? };
        Ok((checked(keyed.key)?, found))
    };
    Ok(ScanPage { records: page.records.into_iter().map(keyed).collect::<Result<_, _>>()?, last: page.last })
}

/// The protobuf form.
pub fn page_to(page: ScanPage) -> sp::Page {
    let keyed = |(key, record)| sp::KeyedRecord { key, record: Some(record_to(record)) };
    sp::Page { records: page.records.into_iter().map(keyed).collect(), last: page.last }
}

/// The order of a scan. The scan itself checks the lengths.
pub fn order(sp::ScanOrder { first, last, backwards, delimiter }: sp::ScanOrder) -> Order {
    let order = if backwards { Order::descending() } else { Order::ascending() };
    order.first(first).last(last).delimiter(delimiter)
}

/// The protobuf form.
pub fn order_to(Order { first, last, backwards, delimiter, .. }: Order) -> sp::ScanOrder {
    sp::ScanOrder { first, last, backwards, delimiter }
}

/// The position at which a scan continues.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cursor {
    /// The segment.
    pub segment: Segment,
    /// The last key that was read in it; empty = none.
    pub after: Bytes,
}

/// Reads a page token in a ring with this number of segments.
pub fn page_token(bytes: &Bytes, segments: SegmentCount) -> Result<Cursor, Malformed> {
    let Some((&FORMAT, rest)) = bytes.split_first() else { return Err(Malformed::PageToken) };
    let (number, after) = rest.split_first_chunk().ok_or(Malformed::PageToken)?;
    let cursor = Cursor {
        segment: Segment(u16::from_be_bytes(*number)),
        after: bytes.slice(bytes.len() - after.len()..),
    };
    let fits = match cursor.after.is_empty() {
        true => cursor.segment.index() < segments.get(),
        false => segments.segment(Token::of(&cursor.after)) == cursor.segment,
    };
    if fits && cursor.after.len() <= MAX_KEY_BYTES { Ok(cursor) } else { Err(Malformed::PageToken) }
}

/// The protobuf form.
pub fn page_token_to(cursor: &Cursor) -> Bytes {
    [&[FORMAT], &cursor.segment.0.to_be_bytes()[..], &cursor.after].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_token_can_only_be_read_in_its_own_ring() {
        let segments = SegmentCount::new(64).unwrap();
        let after = Bytes::from("a key");
        let cursor = Cursor { segment: segments.segment(Token::of(&after)), after };
        let bytes = page_token_to(&cursor);
        assert_eq!(page_token(&bytes, segments), Ok(cursor.clone()));
        assert_eq!(page_token(&bytes, SegmentCount::new(1024).unwrap()), Err(Malformed::PageToken));
        let begin = Cursor { segment: Segment(63), after: Bytes::new() };
        assert_eq!(page_token(&page_token_to(&begin), segments), Ok(begin));
        let too_long = Cursor { after: vec![0; MAX_KEY_BYTES + 1].into(), ..cursor };
        let foreign = Cursor { segment: Segment(64), after: Bytes::new() };
        for bad in [
            page_token_to(&too_long),
            page_token_to(&foreign),
            Bytes::new(),
            "\x01\0".into(),
            "\x02\0\0".into(),
        ] {
            assert_eq!(page_token(&bad, segments), Err(Malformed::PageToken), "{bad:?}");
        }
    }
}
