//! The anchor of a tree: the keys that may have its root. Without it, nobody could tell that a tree is dead, because a
//! delete or an expiry touches only the root.
//!
//! **Format.** The byte 1, the id of a ring (16 bytes), and then the keys, each with its length in LEB128.

use crate::record::MAX_KEY_BYTES;
use crate::record::structure::{FORMAT, put_text, take_text};
use crate::ring::node::RingId;
use bytes::{Buf, BufMut, Bytes};

/// The most bytes of an anchor. Each sweep leaves only the key that has the root.
const MAX_BYTES: usize = 16 * MAX_KEY_BYTES;

/// See the module's documentation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Anchor {
    /// The ring in which it is known to be complete. A forced removal gives the ring another id, and may lose writes.
    pub ring: RingId,
    /// The keys. The last one was added last.
    pub keys: Vec<Bytes>,
}

impl Anchor {
    /// `None` if the value doesn't have the format.
    pub fn decode(value: &Bytes) -> Option<Anchor> {
        let mut rest = value.strip_prefix(&[FORMAT])?;
        let mut anchor = Anchor { ring: RingId(rest.try_get_u128().ok()?), keys: Vec::new() };
        while !rest.is_empty() {
            anchor.keys.push(value.slice_ref(take_text(&mut rest)?));
        }
        Some(anchor)
    }

    /// Its value.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![FORMAT];
        out.put_u128(self.ring.0);
        self.keys.iter().for_each(|key| put_text(key, &mut out));
        out.into()
    }

    pub(super) fn add(&mut self, key: &Bytes) {
        self.keys.retain(|other| other != key);
        self.keys.push(key.clone());
    }

    pub(super) fn is_too_large(&self) -> bool {
        self.keys.iter().map(Bytes::len).sum::<usize>() > MAX_BYTES
    }
}
