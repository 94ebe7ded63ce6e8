//! The names of trees and pages, and the internal keys under which pages and anchors are stored.

use crate::record::{MAX_VALUE_BYTES, RESERVED_KEY};
use bytes::Bytes;

/// Names a tree for as long as it lives, also through renames. It is random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TreeId(pub u128);

/// Names a page. No two pages ever have the same id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PageId {
    /// Its tree.
    pub tree: TreeId,
    /// A random number of the change that has made it, and then 32 bits of a count.
    pub serial: u128,
}

/// A pointer to a page.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PageRef {
    /// The page.
    pub id: PageId,
    /// Its size.
    pub bytes: u32,
    /// Its height above the leaves.
    pub level: u8,
}

/// How the keys of all pages begin.
pub fn page_prefix() -> String {
    format!("{RESERVED_KEY}page/")
}

/// How the keys of all anchors begin.
pub fn anchor_prefix() -> String {
    format!("{RESERVED_KEY}anchor/")
}

fn number(digits: &[u8]) -> Option<u128> {
    u128::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

impl TreeId {
    /// The tree to which the page or the anchor with this key belongs.
    pub fn of_key(key: &[u8]) -> Option<TreeId> {
        let rest = key.strip_prefix(RESERVED_KEY.as_bytes())?;
        let rest = rest.strip_prefix(b"page/").or_else(|| rest.strip_prefix(b"anchor/"))?;
        number(rest.get(..32)?).map(TreeId)
    }

    /// The tree whose anchor has this key.
    #[inline]
    pub fn of_anchor(key: &[u8]) -> Option<TreeId> {
        let digits = key.strip_prefix(RESERVED_KEY.as_bytes())?.strip_prefix(b"anchor/")?;
        number(digits).map(TreeId)
    }

    /// The key of its anchor.
    pub fn anchor(self) -> Bytes {
        format!("{RESERVED_KEY}anchor/{:032x}", self.0).into()
    }

    /// How the keys of its pages begin.
    pub fn page_prefix(self) -> String {
        format!("{RESERVED_KEY}page/{:032x}/", self.0)
    }

    /// A key that never has a value. A fence deletes it, because only a transaction that writes takes locks.
    pub(super) fn fence(self) -> Bytes {
        format!("{RESERVED_KEY}fence/{:032x}", self.0).into()
    }
}

impl PageId {
    /// The page with this key.
    pub fn of_key(key: &[u8]) -> Option<PageId> {
        let tree = TreeId::of_key(key)?;
        let serial = number(key.strip_prefix(tree.page_prefix().as_bytes())?)?;
        Some(PageId { tree, serial })
    }

    /// Its key.
    pub fn key(self) -> Bytes {
        format!("{RESERVED_KEY}page/{:032x}/{:032x}", self.tree.0, self.serial).into()
    }
}

impl PageRef {
    /// The ids under which it is stored, each with its part of the bytes. A page that exceeds a value takes the next ids,
    /// too.
    pub fn parts(self) -> impl Iterator<Item = (PageId, std::ops::Range<usize>)> {
        let bytes = self.bytes as usize;
        (0..bytes.div_ceil(MAX_VALUE_BYTES)).map(move |at| {
            let id = PageId { serial: self.id.serial.wrapping_add(at as u128), ..self.id };
            (id, at * MAX_VALUE_BYTES..bytes.min((at + 1) * MAX_VALUE_BYTES))
        })
    }
}
