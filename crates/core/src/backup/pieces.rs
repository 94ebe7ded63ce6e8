//! How backups and exports save a collection that exceeds one value: as consecutive *pieces* under its key.
//!
//! A piece has the format of a small collection. Its content type says which members it has, and whether they are the
//! last ones. No ring stores a value of such a type, so a tool that doesn't know pieces refuses them.
//!
//! A writer that can't complete a collection ends its pieces with a [withdrawal](WITHDRAWN). So pieces that just stop
//! always mean a damaged file.

use crate::record::MAX_VALUE_BYTES;
use crate::record::structure::{FORMAT, Kind, Member, Structure};
use bytes::Bytes;
use std::ops::Range;

/// The content type of an empty value which says that the pieces before it don't count.
pub const WITHDRAWN: &str = "x-thrifty-e6015909b65650bfe1dc58a7/withdrawn";

/// What the content type of a piece says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Piece {
    /// The type of the collection.
    pub kind: Kind,
    /// The positions of its members among those of all pieces.
    pub members: Range<u64>,
    /// Whether it completes the collection.
    pub is_last: bool,
}

impl Piece {
    /// The piece with this content type.
    pub fn of(content_type: &str) -> Option<Piece> {
        let (kind, rest) = content_type.split_once(";members=")?;
        let range = rest.strip_suffix(";last");
        let (start, end) = range.unwrap_or(rest).split_once("..")?;
        let members = start.parse().ok()?..end.parse().ok()?;
        Some(Piece { kind: Kind::of(kind)?, members, is_last: range.is_some() })
    }

    /// Its content type.
    pub fn content_type(&self) -> String {
        let last = if self.is_last { ";last" } else { "" };
        format!("{};members={:?}{last}", self.kind.content_type(), self.members)
    }

    /// Whether a value has as many members as the piece says.
    pub fn fits(&self, value: &[u8]) -> bool {
        let count = Structure::decode(self.kind, value).map(|structure| structure.entries.len() as u64);
        count.is_some() && count == self.members.end.checked_sub(self.members.start)
    }

    /// Whether it is the next one after `earlier`.
    pub fn follows(&self, earlier: &Piece) -> bool {
        !earlier.is_last && self.kind == earlier.kind && self.members.start == earlier.members.end
    }
}

/// Whether this is the content type of a piece or a withdrawal.
pub fn is_of_pieces(content_type: &str) -> bool {
    content_type == WITHDRAWN || Piece::of(content_type).is_some()
}

/// Whether the key of a value with this content type is complete with it.
pub fn completes_key(content_type: &str) -> bool {
    content_type != WITHDRAWN && Piece::of(content_type).is_none_or(|piece| piece.is_last)
}

/// A piece, or a whole collection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cut {
    /// Its members.
    pub value: Bytes,
    /// Its content type.
    pub content_type: String,
}

/// Makes values of the members of one collection: an ordinary one if they fit, and otherwise pieces.
#[derive(Debug)]
pub struct Cutter {
    kind: Kind,
    /// The number of members in the pieces so far.
    cut: u64,
    members: Vec<Member>,
    /// The size of the value with these.
    bytes: usize,
}

impl Cutter {
    /// One without members.
    pub fn new(kind: Kind) -> Self {
        Cutter { kind, cut: 0, members: Vec::new(), bytes: size_of_val(&FORMAT) }
    }

    /// The number of members that it has got.
    pub fn count(&self) -> u64 {
        self.cut + self.members.len() as u64
    }

    /// Adds a member. Returns the piece before it, if that is full.
    pub fn push(&mut self, member: Member) -> Option<Cut> {
        let bytes = member.entry().bytes(self.kind);
        let is_full = !self.members.is_empty() && self.bytes + bytes > MAX_VALUE_BYTES;
        let full = is_full.then(|| self.take(false));
        self.members.push(member);
        self.bytes += bytes;
        full
    }

    /// The last piece or the whole collection; `None` if there are no members.
    pub fn finish(mut self) -> Option<Cut> {
        (!self.members.is_empty()).then(|| self.take(true))
    }

    fn take(&mut self, is_last: bool) -> Cut {
        let piece = Piece { kind: self.kind, members: self.cut..self.count(), is_last };
        let is_whole = is_last && self.cut == 0;
        let content_type = if is_whole { self.kind.content_type().into() } else { piece.content_type() };
        let value = Structure { kind: self.kind, entries: self.members.iter().map(Member::entry).collect() };
        let cut = Cut { value: value.encode(), content_type };
        *self = Cutter { cut: piece.members.end, ..Cutter::new(self.kind) };
        cut
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::RESERVED_CONTENT_TYPE;

    /// The values for a hash with so many fields of 300 KB.
    fn cut(fields: u8) -> Vec<Cut> {
        let mut cutter = Cutter::new(Kind::Hash);
        let field = |name| Member { value: vec![0; 300_000].into(), ..Member::named(vec![name].into()) };
        let mut all = Vec::from_iter((0..fields).filter_map(|name| cutter.push(field(name))));
        all.extend(cutter.finish());
        all
    }

    #[test]
    fn only_a_collection_that_exceeds_a_value_has_pieces() {
        assert_eq!(cut(0), []);
        std::assert_matches!(&cut(3)[..], [whole] if whole.content_type == Kind::Hash.content_type());
        let all = cut(7);
        let marks = all.iter().map(|cut| cut.content_type.strip_prefix(RESERVED_CONTENT_TYPE).unwrap());
        assert_eq!(
            Vec::from_iter(marks),
            ["hash;members=0..3", "hash;members=3..6", "hash;members=6..7;last"]
        );

        let pieces = Vec::from_iter(all.iter().map(|cut| Piece::of(&cut.content_type).unwrap()));
        assert!(pieces[1].follows(&pieces[0]) && !pieces[2].follows(&pieces[0]));
        assert!(pieces[2].fits(&all[2].value) && !pieces[2].fits(&all[1].value));
    }
}
