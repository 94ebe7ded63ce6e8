//! Items: the entries of leaves, and the changes in buffers.
//!
//! **Format.** An item is a byte for its [`Effect`], its key and its value. Both begin with their length in LEB128.
//! The items of a page or a root ascend by their keys.

use crate::record::structure::{put_text, take_text, text_bytes};
use bytes::Bytes;
use std::cmp::Ordering;

/// An index begins with space for items of this size. A page beyond the second size has few items, which are large.
const USUAL_ITEM_BYTES: usize = 24;
const MAX_GUESSED_BYTES: usize = 16 << 10;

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

    /// The effect that does the same as this one followed by a newer one; `None` if they cancel each other.
    fn then(self, newer: Effect) -> Option<Effect> {
        match (self, newer) {
            (Effect::Add, Effect::Remove) => None,
            (Effect::Add, _) => Some(Effect::Add),
            (_, Effect::Remove) => Some(Effect::Remove),
            _ => Some(Effect::Replace),
        }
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
                let effect = old.effect.then(new.effect);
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
    /// What each adds to the number of entries.
    deltas: Vec<i8>,
}

impl Items {
    /// `None` if they don't have the format.
    pub(super) fn decode(encoded: Bytes) -> Option<Self> {
        let mut rest = &encoded[..];
        let mut starts = Vec::with_capacity(encoded.len().min(MAX_GUESSED_BYTES) / USUAL_ITEM_BYTES);
        let mut deltas = Vec::with_capacity(starts.capacity());
        while !rest.is_empty() {
            starts.push((encoded.len() - rest.len()) as u32);
            deltas.push(Item::decode(&mut rest)?.effect.delta() as i8);
        }
        Some(Items { encoded, starts, deltas })
    }

    /// The memory of its index.
    pub(super) fn index_bytes(&self) -> usize {
        self.starts.capacity() * size_of::<u32>() + self.deltas.capacity()
    }

    /// All of them.
    pub(super) fn layer(&self) -> Layer<'_> {
        Layer { encoded: &self.encoded, starts: &self.starts, deltas: &self.deltas, end: self.encoded.len() }
    }

    /// The same items, which share its memory.
    pub(super) fn owned(&self) -> impl Iterator<Item = Item<Bytes>> {
        self.starts.iter().map(|start| {
            let Item { effect, key, value } = item_at(&self.encoded, *start);
            Item { effect, key: self.encoded.slice_ref(key), value: self.encoded.slice_ref(value) }
        })
    }

    /// Appends what [`merge`] makes of these changes and itself to a text. Returns that text, and the items in it.
    ///
    /// It copies the items between two changes as one block, and decodes none of them.
    pub(super) fn merged_into(&self, changes: &[Item<Bytes>], mut text: Vec<u8>) -> (Bytes, Items) {
        text.reserve_exact(self.encoded.len() + bytes(changes));
        let most = self.starts.len() + changes.len();
        let mut writer = Writer {
            first: text.len(),
            text,
            starts: Vec::with_capacity(most),
            deltas: Vec::with_capacity(most),
        };
        let mut rest = self.layer();
        for change in changes {
            writer.copy(rest.take_before(&change.key));
            let effect = match rest.take_first(&change.key) {
                Some(old) => old.effect.then(change.effect),
                None => Some(change.effect),
            };
            if let Some(effect) = effect {
                writer.push(Item { effect, key: &change.key, value: &change.value });
            }
        }
        writer.copy(rest);
        let Writer { text, first, starts, deltas } = writer;
        let text = Bytes::from(text);
        let encoded = text.slice(first..);
        (text, Items { encoded, starts, deltas })
    }
}

/// [`Items`] while they are appended to a text.
struct Writer {
    text: Vec<u8>,
    /// Where the first item begins.
    first: usize,
    starts: Vec<u32>,
    deltas: Vec<i8>,
}

impl Writer {
    fn next_start(&self) -> u32 {
        (self.text.len() - self.first) as u32
    }

    fn push(&mut self, item: Item<&[u8]>) {
        self.starts.push(self.next_start());
        self.deltas.push(item.effect.delta() as i8);
        item.encode(&mut self.text);
    }

    fn copy(&mut self, layer: Layer<'_>) {
        let Some(&start) = layer.starts.first() else { return };
        let shift = self.next_start().wrapping_sub(start);
        self.starts.extend(layer.starts.iter().map(|start| start.wrapping_add(shift)));
        self.deltas.extend_from_slice(layer.deltas);
        self.text.extend_from_slice(layer.bytes());
    }
}

/// Consecutive [`Items`]. The entries in a range of keys are the sum of one layer for each level of their tree.
#[derive(Clone, Copy)]
pub(super) struct Layer<'a> {
    /// All items of its page or root.
    pub(super) encoded: &'a Bytes,
    starts: &'a [u32],
    deltas: &'a [i8],
    /// Where its last item ends.
    end: usize,
}

impl<'a> Layer<'a> {
    pub(super) fn len(&self) -> usize {
        self.starts.len()
    }

    pub(super) fn get(&self, at: usize) -> Option<Item<&'a [u8]>> {
        self.starts.get(at).map(|start| item_at(self.encoded, *start))
    }

    /// Its items as they are encoded.
    pub(super) fn bytes(&self) -> &'a [u8] {
        self.starts.first().map_or(&[], |start| &self.encoded[*start as usize..self.end])
    }

    /// What it adds to the number of entries.
    pub(super) fn delta(&self) -> i64 {
        self.deltas.iter().fold(0, |sum: i32, delta| sum.wrapping_add(i32::from(*delta))).into()
    }

    /// Its items before this key, and the others.
    pub(super) fn split(&self, key: &[u8]) -> (Layer<'a>, Layer<'a>) {
        let at = self.starts.partition_point(|start| item_at(self.encoded, *start).key < key);
        let end = self.starts.get(at).map_or(self.end, |start| *start as usize);
        let before = Layer { starts: &self.starts[..at], deltas: &self.deltas[..at], end, ..*self };
        (before, Layer { starts: &self.starts[at..], deltas: &self.deltas[at..], ..*self })
    }

    /// Removes its items before this key, and returns them.
    pub(super) fn take_before(&mut self, key: &[u8]) -> Layer<'a> {
        let (before, rest) = self.split(key);
        *self = rest;
        before
    }

    /// Removes its first item if that has this key, and returns it.
    pub(super) fn take_first(&mut self, key: &[u8]) -> Option<Item<&'a [u8]>> {
        let first = self.get(0).filter(|first| first.key == key)?;
        self.skip(1);
        Some(first)
    }

    /// Removes so many items at its beginning.
    pub(super) fn skip(&mut self, count: usize) {
        self.starts = &self.starts[count..];
        self.deltas = &self.deltas[count..];
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<Item<&'a [u8]>> {
        self.split(key).1.take_first(key)
    }
}

#[inline]
fn item_at(encoded: &[u8], start: u32) -> Item<&[u8]> {
    Item::decode(&mut &encoded[start as usize..])
        .unwrap_or_else(|| unreachable!("the index has only whole items"))
}
