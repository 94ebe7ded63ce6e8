//! A page: a leaf with entries, or an inner page with children and a buffer.
//!
//! **Format.** A byte for the number of children, the children, and then [items](super::items). A child is its pivot, with
//! the length in LEB128, and a pointer: the serial number of its page (16 bytes), its size (4), its level (1), and its
//! number of entries (8). Numbers are big-endian.

use super::ids::{PageId, PageRef, TreeId};
use super::items::{Item, Items};
use crate::record::structure::{put_text, take_text};
use bytes::{Buf, BufMut, Bytes};

/// A subtree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Child {
    /// Its keys are not below this, and those of the earlier children are. That of a first child doesn't count.
    pub(super) pivot: Bytes,
    pub(super) page: PageRef,
    /// Its entries, with what its own buffers add.
    pub(super) count: u64,
}

impl Child {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_text(&self.pivot, out);
        out.put_u128(self.page.id.serial);
        out.put_u32(self.page.bytes);
        out.put_u8(self.page.level);
        out.put_u64(self.count);
    }

    /// Takes a child from the beginning of `rest`, which is a part of `whole`.
    pub(super) fn decode(tree: TreeId, whole: &Bytes, rest: &mut &[u8]) -> Option<Child> {
        let pivot = whole.slice_ref(take_text(rest)?);
        let id = PageId { tree, serial: rest.try_get_u128().ok()? };
        let page = PageRef { id, bytes: rest.try_get_u32().ok()?, level: rest.try_get_u8().ok()? };
        Some(Child { pivot, page, count: rest.try_get_u64().ok()? })
    }
}

/// The position of the child that has this key.
pub(super) fn child_for(children: &[Child], key: &[u8]) -> usize {
    children[1..].partition_point(|child| child.pivot <= key)
}

/// Each child, with those of these items that belong to it.
pub(super) fn divide<'a, B: AsRef<[u8]>>(
    children: &'a [Child],
    mut items: &'a [Item<B>],
) -> impl Iterator<Item = (&'a Child, &'a [Item<B>])> {
    children.iter().enumerate().map(move |(at, child)| {
        let is_own = |item: &Item<B>| children.get(at + 1).is_none_or(|next| next.pivot > item.key.as_ref());
        let own;
        (own, items) = items.split_at(items.partition_point(is_own));
        (child, own)
    })
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Page {
    encoded: Bytes,
    pub(super) children: Vec<Child>,
    pub(super) items: Items,
}

impl Page {
    /// Reads the page to which this pointer leads; `None` if it doesn't have the format.
    pub fn decode(at: PageRef, encoded: Bytes) -> Option<Page> {
        let mut rest = &encoded[..];
        let count = rest.try_get_u8().ok()?;
        let children = (0..count).map(|_| Child::decode(at.id.tree, &encoded, &mut rest));
        let children: Vec<Child> = children.collect::<Option<_>>()?;
        let has_levels = children.iter().all(|child| child.page.level.checked_add(1) == Some(at.level));
        if encoded.len() != at.bytes as usize || children.is_empty() != (at.level == 0) || !has_levels {
            return None;
        }
        Some(Page { items: Items::decode(encoded.slice_ref(rest))?, children, encoded })
    }

    pub(super) fn encode(children: &[Child], items: &[Item<Bytes>]) -> Bytes {
        let mut out = Vec::with_capacity(1 + 48 * children.len() + super::items::bytes(items));
        out.put_u8(children.len() as u8);
        children.iter().for_each(|child| child.encode(&mut out));
        items.iter().for_each(|item| item.encode(&mut out));
        out.into()
    }

    /// Its stored form.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// The memory that it takes.
    pub fn memory(&self) -> usize {
        size_of::<Page>() + self.encoded.len() + size_of_val(&self.children[..]) + self.items.index_bytes()
    }
}
