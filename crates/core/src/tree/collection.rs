//! A structure as the entries of a tree.
//!
//! Each member has an entry whose key is 53 bits of the MD5 of its name, in 7 bytes, and then the name. These bits are
//! the cursor of a scan, which every client can keep as a number. The value is that of the field, or the score.
//!
//! In a list or a stream, the key is only the name, and the cursor of a scan is a rank.
//!
//! A member of a sorted set has a second entry without a value, after all of those. Its key is the byte 255, the score in
//! 8 bytes that sort like it, and the name.

use super::flush::Flushed;
use super::ids::TreeId;
use super::items::{Effect, Item, Items};
use super::pages::{Absent, Pages};
use super::removal::Removal;
use super::root::{Head, Root};
use super::search::shared;
use crate::record::structure::{Entry, FORMAT, Kind, Member, Structure};
use crate::record::{MAX_VALUE_BYTES, Record};
use crate::ring::token::Token;
use bytes::{Bytes, BytesMut};
use std::ops::{ControlFlow, Range};

/// The most members of a collection.
pub const MAX_MEMBERS: usize = 100_000_000;

/// The most [bytes](Collection::bytes) of a collection. A sweep has the ids of all its pages in memory.
pub const MAX_BYTES: usize = 16 << 30;

/// A step of a scan ends after members of this size.
const SCAN_BYTES: usize = MAX_VALUE_BYTES;

/// The names and values that are read share allocations of this size, from so many members on.
const TEXTS_BYTES: usize = 1 << 10;
const MANY_MEMBERS: usize = 16;

const CURSOR_BITS: u32 = 53;
const CURSOR_BYTES: usize = 7;
const BY_SCORE: u8 = 255;

/// The change of one member.
#[derive(Clone, PartialEq, Debug)]
pub struct Replacement {
    /// The member as it is now.
    pub old: Option<Member>,
    /// What it becomes. It has the same name.
    pub new: Option<Member>,
}

/// See the module's documentation.
#[derive(Clone, Debug)]
pub struct Collection {
    kind: Kind,
    pub(super) root: Root,
}

/// A collection after changes that can't fail any more. Until they are committed, the old one is whole.
pub struct Prepared {
    collection: Collection,
    flushed: Flushed,
}

impl Prepared {
    /// The collection. Its pages can't be read yet.
    pub fn collection(&self) -> &Collection {
        &self.collection
    }

    /// Gives `pages` the new pages, and takes away those that only the old collection needs.
    pub fn commit(self, pages: &mut Pages) -> Collection {
        pages.flushed(self.flushed.made, &self.flushed.replaced);
        self.collection
    }
}

/// Makes members of entries. Many small ones share each allocation.
struct Texts {
    free: BytesMut,
    block_bytes: usize,
}

impl Texts {
    /// For about so many members.
    fn new(count: usize) -> Self {
        Texts { free: BytesMut::new(), block_bytes: if count < MANY_MEMBERS { 0 } else { TEXTS_BYTES } }
    }

    /// The entry is a part of these items.
    fn member(&mut self, entry: Entry<'_>, items: &Bytes) -> Member {
        Member {
            name: self.text(entry.name, items),
            value: self.text(entry.value, items),
            score: entry.score,
        }
    }

    fn text(&mut self, text: &[u8], items: &Bytes) -> Bytes {
        if let Some(shared) = shared(items, text) {
            return shared;
        }
        if text.is_empty() || text.len() >= self.block_bytes {
            return Bytes::copy_from_slice(text);
        }
        if self.free.capacity() < text.len() {
            self.free = BytesMut::with_capacity(self.block_bytes);
        }
        self.free.extend_from_slice(text);
        self.free.split().freeze()
    }
}

/// The member that has an entry with this key and value.
pub(super) fn entry_of<'a>(kind: Kind, key: &'a [u8], value: &'a [u8]) -> Entry<'a> {
    if kind.is_sequence() {
        return Entry { value, ..Entry::named(key) };
    }
    if let Some((score, name)) = key.strip_prefix(&[BY_SCORE]).and_then(<[u8]>::split_first_chunk) {
        let sortable = u64::from_be_bytes(*score);
        let bits = if sortable >> 63 == 1 { sortable & !(1 << 63) } else { !sortable };
        return Entry { score: f64::from_bits(bits), ..Entry::named(name) };
    }
    let named = Entry::named(key.get(CURSOR_BYTES..).unwrap_or_default());
    match (kind, value.first_chunk()) {
        (Kind::SortedSet, Some(score)) => Entry { score: f64::from_be_bytes(*score), ..named },
        _ => Entry { value, ..named },
    }
}

fn cursor_key(cursor: u64) -> [u8; CURSOR_BYTES] {
    let [_, key @ ..] = cursor.min(1 << CURSOR_BITS).to_be_bytes();
    key
}

fn cursor_of(key: &[u8]) -> u64 {
    key.iter().take(CURSOR_BYTES).fold(0, |cursor, byte| cursor << 8 | u64::from(*byte))
}

fn name_key(kind: Kind, name: &[u8]) -> Vec<u8> {
    if kind.is_sequence() {
        return name.into();
    }
    [&cursor_key((Token::of(name).0 >> (u128::BITS - CURSOR_BITS)) as u64), name].concat()
}

fn score_key(score: f64, name: &[u8]) -> Vec<u8> {
    // Adding 0 turns -0 into 0.
    let bits = (score + 0.0).to_bits();
    let sortable = if bits >> 63 == 1 { !bits } else { bits | 1 << 63 };
    [&[BY_SCORE], &sortable.to_be_bytes()[..], name].concat()
}

impl Collection {
    /// A new one without members.
    pub fn new(kind: Kind, pages: &mut Pages) -> Self {
        let (id, flat_bytes) = (TreeId(pages.new_ids(1)), size_of_val(&FORMAT) as u64);
        let head = Head { id, entries: 0, flat_bytes, written_bytes: 0, top: None };
        Collection { kind, root: Root::new(head, &Items::default(), &[]) }
    }

    /// The collection whose root is this value; `None` for any other value.
    pub fn of(content_type: &str, value: &Bytes) -> Option<Self> {
        Some(Collection { kind: Kind::of_tree(content_type)?, root: Root::decode(value)? })
    }

    /// The same for a record.
    pub fn of_record(record: &Record) -> Option<Self> {
        Collection::of(&record.content_type, record.value.as_ref()?)
    }

    /// The [id](Collection::id) and the [bytes](Collection::bytes) of that collection. This reads no buffer.
    pub fn peek(record: &Record) -> Option<(TreeId, usize)> {
        let value = Kind::of_tree(&record.content_type).and(record.value.as_ref())?;
        Head::decode(value, &mut &value[..]).map(|head| (head.id, head.flat_bytes as usize))
    }

    /// Its root, as a value with the content type [`Kind::tree_type`].
    pub fn value(&self) -> &Bytes {
        &self.root.encoded
    }

    /// Its type.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// The id of its tree.
    pub fn id(&self) -> TreeId {
        self.root.head.id
    }

    /// Whether both reach the same pages.
    pub fn has_pages_of(&self, other: &Collection) -> bool {
        self.root.head.top == other.root.head.top
    }

    /// The number of its members.
    pub fn len(&self) -> usize {
        self.root.head.entries as usize / if self.kind == Kind::SortedSet { 2 } else { 1 }
    }

    /// Whether it has no members. No key has such a one.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The size that it would have as [one value](crate::record::structure).
    pub fn bytes(&self) -> usize {
        self.root.head.flat_bytes as usize
    }

    /// The member with this name.
    pub fn find(&self, pages: &mut Pages, name: &Bytes) -> Result<Option<Member>, Absent> {
        Ok(self.root.get(pages, &name_key(self.kind, name))?.map(|value| self.member(name.clone(), value)))
    }

    /// The number of members of a sorted set that come before this score and name. A list or a stream has no scores.
    pub fn rank(&self, pages: &mut Pages, score: f64, name: &[u8]) -> Result<usize, Absent> {
        if self.kind.is_sequence() {
            return Ok(self.root.rank(pages, name)? as usize);
        }
        Ok((self.root.rank(pages, &score_key(score, name))? as usize).saturating_sub(self.len()))
    }

    /// The members with these ranks; `None` if their names and values exceed `most_bytes`. Those of a hash or a set are
    /// in the order of a scan.
    pub fn members(
        &self,
        pages: &mut Pages,
        ranks: Range<usize>,
        most_bytes: usize,
    ) -> Result<Option<Vec<Member>>, Absent> {
        let mut texts = Texts::new(ranks.len());
        let mut members = Vec::new();
        let mut bytes = 0;
        self.root.visit(pages, self.entry_ranks(&ranks), most_bytes, &mut |item, items| {
            let entry = entry_of(self.kind, item.key, item.value);
            bytes += entry.name.len() + entry.value.len();
            if bytes > most_bytes {
                return ControlFlow::Break(());
            }
            members.push(texts.member(entry, items));
            ControlFlow::Continue(())
        })?;
        Ok((bytes <= most_bytes).then_some(members))
    }

    /// Gives `each` the members with these ranks until it breaks, and copies none. If pages are absent, about `ahead`
    /// bytes of them become [missing](Pages::take_missing).
    pub fn visit(
        &self,
        pages: &mut Pages,
        ranks: Range<usize>,
        ahead: usize,
        mut each: impl FnMut(Entry<'_>) -> ControlFlow<()>,
    ) -> Result<(), Absent> {
        let ranks = self.entry_ranks(&ranks);
        self.root.visit(pages, ranks, ahead, &mut |item, _| each(entry_of(self.kind, item.key, item.value)))
    }

    /// Those of these ranks at which a list has this element, and about the size of all; `None` if that exceeds
    /// `most_bytes`.
    pub fn find_element(
        &self,
        pages: &mut Pages,
        ranks: Range<usize>,
        element: &[u8],
        most_bytes: usize,
    ) -> Result<Option<(Vec<usize>, usize)>, Absent> {
        let found = self.root.find_value(pages, self.entry_ranks(&ranks), element, most_bytes)?;
        Ok(found.map(|(ranks, bytes)| (ranks.into_iter().map(|rank| rank as usize).collect(), bytes)))
    }

    /// The ranks of the entries that are in the order of the members with these ranks.
    fn entry_ranks(&self, ranks: &Range<usize>) -> Range<u64> {
        let first = if self.kind == Kind::SortedSet { self.len() } else { 0 };
        (first + ranks.start) as u64..(first + ranks.end) as u64
    }

    /// About `count` members from a cursor on, but little more than 1 MiB, and the next cursor. A scan begins and ends with
    /// the cursor 0. It returns each member once that exists all the time, whatever else changes. For a list or a
    /// stream, that holds only while nothing changes.
    pub fn scan(&self, pages: &mut Pages, cursor: u64, count: usize) -> Result<(Vec<Member>, u64), Absent> {
        let is_sequence = self.kind.is_sequence();
        let first = if is_sequence { cursor } else { self.root.rank(pages, &cursor_key(cursor))? };
        let ahead = count.saturating_mul(2 * self.bytes() / self.len().max(1) + 16).min(SCAN_BYTES);
        let (mut members, mut bytes, mut last, mut next) = (Vec::new(), 0, None, 0);
        let mut texts = Texts::new(count);
        self.root.visit(pages, first..self.len() as u64, ahead, &mut |Item { key, value, .. }, items| {
            let cursor = if is_sequence { first + members.len() as u64 } else { cursor_of(key) };
            // Members with one cursor stay together.
            if last.replace(cursor).is_some_and(|last| last != cursor)
                && (members.len() >= count || bytes >= SCAN_BYTES)
            {
                next = cursor;
                return ControlFlow::Break(());
            }
            bytes += key.len() + value.len();
            members.push(texts.member(entry_of(self.kind, key, value), items));
            ControlFlow::Continue(())
        })?;
        Ok((members, next))
    }

    /// All of it as one value. The caller has checked its [size](Collection::bytes).
    pub fn flat(&self, pages: &mut Pages) -> Result<Bytes, Absent> {
        let members = self.members(pages, 0..self.len(), usize::MAX)?.unwrap_or_default();
        Ok(Structure { kind: self.kind, entries: members.iter().map(Member::entry).collect() }.encode())
    }

    /// Makes changes, each of which concerns another name.
    pub fn edit(&mut self, pages: &mut Pages, replacements: &[Replacement]) -> Result<(), Absent> {
        *self = self.prepare(pages, replacements, &[])?.commit(pages);
        Ok(())
    }

    /// Prepares such changes, and then the removal of the members with these ranks, whose subtrees it drops.
    /// A sorted set takes one range without other changes, and a hash or a set none.
    pub fn prepare(
        &self,
        pages: &mut Pages,
        replacements: &[Replacement],
        removed: &[Range<usize>],
    ) -> Result<Prepared, Absent> {
        let removal = match removed {
            [] => None,
            _ if self.kind.is_sequence() => {
                Some(Removal::Sequence(removed.iter().map(|ranks| self.entry_ranks(ranks)).collect()))
            }
            [ranks] if self.kind == Kind::SortedSet && replacements.is_empty() => {
                self.removal_by_scores(pages, ranks)?
            }
            _ => unreachable!("a {} has no such removal", self.kind.name()),
        };
        let (changes, bytes) = self.items_for(replacements);
        let (root, flushed) = self.root.changed(pages, changes, bytes as u64, removal.as_ref())?;
        Ok(Prepared { collection: Collection { kind: self.kind, root }, flushed })
    }

    /// `None` if the range is empty.
    fn removal_by_scores(&self, pages: &mut Pages, ranks: &Range<usize>) -> Result<Option<Removal>, Absent> {
        if ranks.is_empty() {
            return Ok(None);
        }
        // The pages for the names and for both ends are fetched together.
        let names = self.len() as u64;
        let read = self.root.visit(pages, 0..names, usize::MAX, &mut |_, _| ControlFlow::Continue(()));
        let [first, last] =
            [ranks.start, ranks.end - 1].map(|at| self.members(pages, at..at + 1, usize::MAX));
        read?;
        let ends = first?.into_iter().flatten().zip(last?.into_iter().flatten()).next();
        Ok(ends.map(|(first, last)| Removal::SortedSet {
            names,
            ranks: self.entry_ranks(ranks),
            first,
            last,
        }))
    }

    /// The items that make these changes, and its size after them.
    fn items_for(&self, replacements: &[Replacement]) -> (Vec<Item<Bytes>>, usize) {
        let mut changes = Vec::new();
        let mut bytes = self.bytes();
        let size = |member: &Option<Member>| member.as_ref().map_or(0, |it| it.entry().bytes(self.kind));
        for Replacement { old, new } in replacements.iter().filter(|it| it.old != it.new) {
            bytes = (bytes + size(new)).saturating_sub(size(old));
            let (effect, member, value) = match (old, new) {
                (None, Some(new)) => (Effect::Add, new, self.stored(new)),
                (Some(_), Some(new)) => (Effect::Replace, new, self.stored(new)),
                (Some(old), None) => (Effect::Remove, old, Bytes::new()),
                (None, None) => continue,
            };
            changes.push(Item { effect, key: name_key(self.kind, &member.name).into(), value });
            for (effect, member) in [(Effect::Remove, old), (Effect::Add, new)] {
                if let (Kind::SortedSet, Some(Member { score, name, .. })) = (self.kind, member) {
                    changes.push(Item { effect, key: score_key(*score, name).into(), value: Bytes::new() });
                }
            }
        }
        changes.sort_unstable_by(|one: &Item<Bytes>, other| one.key.cmp(&other.key));
        (changes, bytes)
    }

    /// The value of a member's first entry.
    fn stored(&self, member: &Member) -> Bytes {
        match self.kind {
            Kind::SortedSet => Bytes::copy_from_slice(&member.score.to_be_bytes()),
            Kind::Hash | Kind::Set | Kind::List | Kind::Stream => member.value.clone(),
        }
    }

    /// The member whose first entry has this value.
    fn member(&self, name: Bytes, value: Bytes) -> Member {
        match (self.kind, value.first_chunk()) {
            (Kind::SortedSet, Some(score)) => {
                Member { score: f64::from_be_bytes(*score), ..Member::named(name) }
            }
            _ => Member { value, ..Member::named(name) },
        }
    }
}
