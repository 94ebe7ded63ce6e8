//! Items: the entries of leaves, and the changes in buffers.
//!
//! **Format.** An item is a byte for its [`Effect`], its key and its value. Both begin with their length in LEB128.
//! The items of a page or a root ascend by their keys.

use crate::record::structure::{put_text, take_text, text_bytes};
use bytes::Bytes;
use std::cmp::Ordering;

/// What an item does to the entry below it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Effect {
    /// There is none. All items of a leaf are such.
    Add = 0,
    Replace = 1,
    Remove = 2,
}

impl Effect {
    fn of(byte: u8) -> Option<Effect> {
        [Effect::Add, Effect::Replace, Effect::Remove].get(usize::from(byte)).copied()
    }

    /// What it adds to the number of entries.
    fn delta(self) -> i64 {
        1 - self as i64
    }
}

/// See the module's documentation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Item<B> {
    pub(super) effect: Effect,
    pub(super) key: B,
    /// Empty if it removes.
    pub(super) value: B,
}

impl<B: AsRef<[u8]>> Item<B> {
    /// The length of its encoded form.
    pub(super) fn bytes(&self) -> usize {
        1 + text_bytes(self.key.as_ref()) + text_bytes(self.value.as_ref())
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.effect as u8);
        put_text(self.key.as_ref(), out);
        put_text(self.value.as_ref(), out);
    }
}

impl<'a> Item<&'a [u8]> {
    #[inline]
    fn decode(rest: &mut &'a [u8]) -> Option<Self> {
        let effect = Effect::of(*rest.split_off_first()?)?;
        Some(Item { effect, key: take_text(rest)?, value: take_text(rest)? })
    }
}

/// What these items add to the number of entries.
pub(super) fn delta<B>(items: &[Item<B>]) -> i64 {
    items.iter().map(|item| item.effect.delta()).sum()
}

/// The length of their encoded form.
pub(super) fn bytes<B: AsRef<[u8]>>(items: &[Item<B>]) -> usize {
    items.iter().map(Item::bytes).sum()
}

/// The items that do the same as the older ones followed by the newer ones.
pub(super) fn merge<B: AsRef<[u8]>>(
    newer: impl IntoIterator<Item = Item<B>>,
    older: impl IntoIterator<Item = Item<B>>,
) -> Vec<Item<B>> {
    let (mut newer, mut older) = (newer.into_iter().peekable(), older.into_iter().peekable());
    let mut merged = Vec::with_capacity(newer.size_hint().0 + older.size_hint().0);
    while let (Some(new), Some(old)) = (newer.peek(), older.peek()) {
        match new.key.as_ref().cmp(old.key.as_ref()) {
            Ordering::Less => merged.extend(newer.next()),
            Ordering::Greater => merged.extend(older.next()),
            Ordering::Equal => {
                let effect = match (old.effect, new.effect) {
                    (Effect::Add, Effect::Remove) => None,
                    (Effect::Add, _) => Some(Effect::Add),
                    (_, Effect::Remove) => Some(Effect::Remove),
                    _ => Some(Effect::Replace),
                };
                older.next();
                merged.extend(newer.next().zip(effect).map(|(new, effect)| Item { effect, ..new }));
            }
        }
    }
    merged.extend(newer.chain(older));
    merged
}

/// Encoded items, with an index.
#[derive(Clone, Debug, Default)]
pub(super) struct Items {
    encoded: Bytes,
    /// Where each begins.
    starts: Vec<u32>,
}

impl Items {
    /// `None` if they don't have the format.
    pub(super) fn decode(encoded: Bytes) -> Option<Self> {
        let (mut rest, mut starts) = (&encoded[..], Vec::with_capacity(encoded.len() / 24));
        while !rest.is_empty() {
            starts.push((encoded.len() - rest.len()) as u32);
            Item::decode(&mut rest)?;
        }
        Some(Items { encoded, starts })
    }

    /// The memory of its index.
    pub(super) fn index_bytes(&self) -> usize {
        self.starts.capacity() * size_of::<u32>()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Item<&[u8]>> {
        self.starts.iter().map(|start| self.at(*start))
    }

    /// The same items, which share its memory.
    pub(super) fn owned(&self) -> impl Iterator<Item = Item<Bytes>> {
        let owned = |text| self.encoded.slice_ref(text);
        self.iter().map(move |Item { effect, key, value }| Item {
            effect,
            key: owned(key),
            value: owned(value),
        })
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<Item<&[u8]>> {
        let at = self.starts.binary_search_by(|start| self.at(*start).key.cmp(key)).ok()?;
        Some(self.at(self.starts[at]))
    }

    /// What the items before this key add to the number of entries.
    pub(super) fn delta_before(&self, key: &[u8]) -> i64 {
        let before = &self.starts[..self.starts.partition_point(|start| self.at(*start).key < key)];
        before.iter().filter_map(|start| Effect::of(self.encoded[*start as usize])).map(Effect::delta).sum()
    }

    #[inline]
    fn at(&self, start: u32) -> Item<&[u8]> {
        Item::decode(&mut &self.encoded[start as usize..])
            .unwrap_or_else(|| unreachable!("the index has only whole items"))
    }
}
