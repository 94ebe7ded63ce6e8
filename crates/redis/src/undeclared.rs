//! Keys that scripts use without declaring them.
//!
//! A run that meets such a key takes it for empty, and goes on to find further ones. Then its whole program changes
//! nothing, and [returns](Undeclared::output) these keys instead of replies. The node that has the client runs it again
//! as a transaction that also locks them. An [open](thrifty_core::transaction::Transaction::is_open) one does so itself.

use crate::error::{Code, Error, Unsupported};
use crate::structures::MAX_REPLY_BYTES;
use bytes::{Buf, BufMut, Bytes};
use std::collections::BTreeMap;
use thrifty_core::transaction::{MAX_KEYS, Usage};

/// The most bytes of all undeclared keys of a program, as they are encoded. One reply may name them all.
const MAX_BYTES: usize = MAX_REPLY_BYTES;

/// The most keys in an output, and their most bytes. They have to fit into a message, and into the memory of a
/// connection. The next run finds the others.
const MAX_OUTPUT_KEYS: usize = 1 << 15;
const MAX_OUTPUT_BYTES: usize = 2 << 20;

pub(crate) const TOO_MANY_KEYS: Error = Error::fixed(
    Code::Err,
    "the script still used new keys after 32 runs, or it uses more than 262144 keys or 24 MiB of their names; nothing \
    was done: declare its keys, or use fewer at once",
)
.because(Unsupported::ManyUndeclaredKeys);

/// How an output with undeclared keys begins. No reply begins with a zero, so no script can forge it.
const OUTPUT: &[u8] =
    b"-ERR a script can only use the keys that it declares: EVAL script numkeys key...\r\n\0";

/// The bytes of an encoded key beside the key: its flags and its length.
const HEADER_BYTES: usize = 3;
const WRITES: u8 = 1;
const NEEDS_VALUE: u8 = 2;

/// Stored keys, each with what scripts do with it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Undeclared {
    keys: BTreeMap<Bytes, Usage>,
    bytes: usize,
}

impl Undeclared {
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Their size when they are encoded.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn iter(&self) -> impl Iterator<Item = (Bytes, Usage)> {
        self.keys.iter().map(|(key, usage)| (key.clone(), *usage))
    }

    pub(super) fn usage(&self, key: &[u8]) -> Option<Usage> {
        self.keys.get(key).copied()
    }

    /// Whether it has this key, or could take it.
    pub(super) fn has_room_for(&self, key: &[u8]) -> bool {
        (self.keys.len() < MAX_KEYS && self.bytes + HEADER_BYTES + key.len() <= MAX_BYTES)
            || self.keys.contains_key(key)
    }

    /// Adds a key or another use of it, unless there are too many. Returns whether that has changed anything.
    pub(super) fn add(&mut self, key: Bytes, usage: Usage) -> bool {
        let before = self.usage(&key);
        let usage = usage.with(before.unwrap_or_default());
        if before == Some(usage) || !self.has_room_for(&key) {
            return false;
        }
        if before.is_none() {
            self.bytes += HEADER_BYTES + key.len();
        }
        self.keys.insert(key, usage);
        true
    }

    /// Adds the keys of another run. Returns whether that has changed anything.
    pub fn merge(&mut self, other: Undeclared) -> bool {
        other.keys.into_iter().fold(false, |has_changed, (key, usage)| self.add(key, usage) | has_changed)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.bytes.min(MAX_OUTPUT_BYTES));
        for (key, usage) in self.keys.iter().take(MAX_OUTPUT_KEYS) {
            if bytes.len() + HEADER_BYTES + key.len() > MAX_OUTPUT_BYTES {
                break;
            }
            bytes.put_u8((u8::from(usage.writes) * WRITES) | (u8::from(usage.needs_value) * NEEDS_VALUE));
            bytes.put_u16(key.len() as u16);
            bytes.put_slice(key);
        }
        bytes
    }

    fn decode(mut bytes: Bytes) -> Option<Self> {
        let mut all = Undeclared::default();
        while let Ok(flags) = bytes.try_get_u8() {
            let length = bytes.try_get_u16().ok().map(usize::from).filter(|length| *length <= bytes.len())?;
            let usage = Usage { writes: flags & WRITES != 0, needs_value: flags & NEEDS_VALUE != 0 };
            all.add(bytes.split_to(length), usage);
        }
        Some(all)
    }

    /// The output of a program that has missed these keys.
    pub fn output(&self) -> Bytes {
        [OUTPUT, &self.encode()].concat().into()
    }

    /// The keys that a program has missed; `None` if its output has replies.
    pub fn of_output(output: &Bytes) -> Option<Self> {
        Undeclared::decode(output.slice_ref(output.strip_prefix(OUTPUT)?))
    }
}

impl FromIterator<(Bytes, Usage)> for Undeclared {
    fn from_iter<I: IntoIterator<Item = (Bytes, Usage)>>(keys: I) -> Self {
        let mut all = Undeclared::default();
        for (key, usage) in keys {
            all.add(key, usage);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reply::{Reply, Version};

    const READ: Usage = Usage { writes: false, needs_value: true };
    const DELETED: Usage = Usage { writes: true, needs_value: false };

    #[test]
    fn keys_travel_in_an_output_with_all_their_uses() {
        let mut keys = Undeclared::default();
        let added = [("a", READ), ("b", DELETED), ("a", READ), ("a", DELETED)]
            .map(|(key, it)| keys.add(key.into(), it));
        assert_eq!(added, [true, true, false, true]);
        assert_eq!(keys.encode(), b"\x03\0\x01a\x01\0\x01b");
        assert_eq!(Undeclared::of_output(&keys.output()), Some(keys.clone()));
        assert_eq!(Undeclared::of_output(&keys.output().slice(..OUTPUT.len() + 3)), None);
        assert!(!keys.merge(keys.clone()));
    }

    #[test]
    fn no_reply_looks_like_such_an_output() {
        let mut output = bytes::BytesMut::new();
        Reply::Error(Error::parse(&String::from_utf8_lossy(&OUTPUT[1..])))
            .encode(Version::Internal, &mut output);
        assert_eq!(Undeclared::of_output(&output.freeze()), None);
    }

    #[test]
    fn their_size_is_limited() {
        let mut keys = Undeclared::default();
        let added = (0..30_000).filter(|at| keys.add(format!("{at:1021}").into(), READ)).count();
        assert_eq!((added, keys.encode().len()), (24 << 10, MAX_OUTPUT_BYTES));
    }
}
