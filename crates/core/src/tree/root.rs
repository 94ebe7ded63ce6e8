//! The root of a tree.
//!
//! **Format.** The byte 1, the tree's id (16 bytes), and three numbers of 8 bytes: its entries, its size as one value, and
//! the size of all pages that it has ever made or dropped. Then the number of top pages, 0 or 1, that [child](super::page), and the
//! [items](super::items) of the buffer.

use super::ids::TreeId;
use super::items::{Item, Items};
use super::page::Child;
use crate::record::structure::FORMAT;
use bytes::{Buf, BufMut, Bytes};

/// All of a root except its buffer.
#[derive(Clone, Debug)]
pub(super) struct Head {
    pub(super) id: TreeId,
    pub(super) entries: u64,
    pub(super) flat_bytes: u64,
    /// A sweep tells by this how much garbage there is.
    pub(super) written_bytes: u64,
    pub(super) top: Option<Child>,
}

/// See the module's documentation.
#[derive(Clone, Debug)]
pub(super) struct Root {
    pub(super) head: Head,
    pub(super) buffer: Items,
    pub(super) encoded: Bytes,
}

impl Head {
    /// Takes it from the beginning of `rest`, which is all of `whole`.
    pub(super) fn decode(whole: &Bytes, rest: &mut &[u8]) -> Option<Head> {
        *rest = rest.strip_prefix(&[FORMAT])?;
        let id = TreeId(rest.try_get_u128().ok()?);
        let mut number = || rest.try_get_u64().ok();
        let (entries, flat_bytes, written_bytes) = (number()?, number()?, number()?);
        let top = match rest.try_get_u8().ok()? {
            0 => None,
            _ => Some(Child::decode(id, whole, rest)?),
        };
        Some(Head { id, entries, flat_bytes, written_bytes, top })
    }
}

impl Root {
    /// The most bytes of a root without its buffer.
    pub(super) const HEAD_BYTES: usize = 72;

    /// One whose buffer has these items, after these changes.
    pub(super) fn new(head: Head, items: &Items, changes: &[Item<Bytes>]) -> Root {
        let mut out = Vec::with_capacity(Root::HEAD_BYTES);
        out.put_u8(FORMAT);
        out.put_u128(head.id.0);
        for number in [head.entries, head.flat_bytes, head.written_bytes] {
            out.put_u64(number);
        }
        out.put_u8(head.top.is_some().into());
        if let Some(top) = &head.top {
            top.encode(&mut out);
        }
        let (encoded, buffer) = items.merged_into(changes, out);
        Root { head, buffer, encoded }
    }

    /// `None` if it doesn't have the format.
    pub(super) fn decode(encoded: &Bytes) -> Option<Root> {
        let mut rest = &encoded[..];
        let head = Head::decode(encoded, &mut rest)?;
        Some(Root { head, buffer: Items::decode(encoded.slice_ref(rest))?, encoded: encoded.clone() })
    }
}
