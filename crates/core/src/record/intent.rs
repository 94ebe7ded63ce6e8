//! Intents and decisions: what a [transaction](crate::transaction) stores while it is in progress.
//!
//! An *intent* stands for two contents of its key, the old one and a new one. It names an attempt. The new content
//! counts if that attempt has a *decision*, a value under a [reserved key](super::RESERVED_KEY) of its own.
//!
//! An intent never expires, because it would then be collected. It is a value with a reserved content type:
//!
//! | bytes | content |
//! | --- | --- |
//! | 16 | the id of the attempt |
//! | 16 | the version that clients know for the old content. The new one has the one that the intent shows |
//! | the rest | the old content, then the new one |
//!
//! A content is the byte 0 if it has no value. Otherwise it is the byte 1, the expiry in 8 bytes (0 = never), the
//! content type after its length in 1 byte, and the value after its length in 4 bytes. Numbers are big-endian.

use super::{RESERVED_KEY, Record, Version};
use bytes::{Buf, BufMut, Bytes};

const CONTENT_TYPE: &str = "x-thrifty-e6015909b65650bfe1dc58a7/intent";

/// Names one attempt to carry out a transaction. It is random, and never used again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct AttemptId(pub u128);

impl AttemptId {
    /// The key of its decision.
    pub fn decision(self) -> Bytes {
        format!("{RESERVED_KEY}decision/{:032x}", self.0).into()
    }
}

/// Whether this is the key of a decision.
pub fn is_decision(key: &[u8]) -> bool {
    key.strip_prefix(RESERVED_KEY.as_bytes()).is_some_and(|rest| rest.starts_with(b"decision/"))
}

/// What replaces the lock of a decision that has no record, so that its attempt can't commit any more. It is a
/// tombstone that renews "no record". So it differs from that of a deleted decision, and is collected like any other.
pub fn aborted(version: Version) -> Record {
    Record { renews: Some(Version::ABSENT), ..Record::tombstone(version) }
}

/// See the module's documentation. Both records have the version that the intent [shows](Record::shown_version).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Intent {
    /// The attempt that has written it.
    pub attempt: AttemptId,
    /// What the key has unless the attempt commits.
    pub old: Record,
    /// What it has if the attempt commits.
    pub new: Record,
}

impl Record {
    /// Whether it is an [`Intent`].
    pub fn is_intent(&self) -> bool {
        self.content_type == CONTENT_TYPE && self.value.is_some()
    }

    /// The intent that it is. One that can't be read stands for a [lost](Record::lost) value.
    pub fn intent(&self) -> Option<Intent> {
        let lost = || Record::tombstone(self.version).lost();
        let unreadable = || Intent { attempt: AttemptId(0), old: lost(), new: lost() };
        let value = self.value.as_ref().filter(|_| self.is_intent())?;
        Some(Intent::decode(value.clone(), self.shown_version()).unwrap_or_else(unreadable))
    }

    /// The same record with an empty value, if it has one. Both values of an intent are then empty.
    pub fn without_value(self) -> Record {
        match self.intent() {
            Some(Intent { attempt, old, new }) => {
                Intent { attempt, old: old.without_value(), new: new.without_value() }.to_record()
            }
            None => Record { value: self.value.map(|_| Bytes::new()), ..self },
        }
    }
}

impl Intent {
    /// What the key has, once it is known whether the attempt has committed.
    pub fn meaning(self, has_committed: bool) -> Record {
        if has_committed { self.new } else { self.old }
    }

    /// The record that stores it.
    pub fn to_record(&self) -> Record {
        let (mut value, shown) = (Vec::new(), self.old.shown_version());
        value.put_u128(self.attempt.0);
        value.put_u64(shown.hlc);
        value.put_u64(shown.node);
        put_content(&self.old, &mut value);
        put_content(&self.new, &mut value);
        Record { content_type: CONTENT_TYPE.into(), ..Record::value(self.new.version, value) }
    }

    fn decode(mut bytes: Bytes, version: Version) -> Option<Self> {
        let attempt = AttemptId(bytes.try_get_u128().ok()?);
        let shown = Version { hlc: bytes.try_get_u64().ok()?, node: bytes.try_get_u64().ok()? };
        let old = Record { renews: Some(shown), ..take_content(&mut bytes, version)? };
        Some(Intent { attempt, old, new: take_content(&mut bytes, version)? })
    }
}

fn put_content(record: &Record, out: &mut Vec<u8>) {
    out.put_u8(record.value.is_some().into());
    let Some(value) = &record.value else { return };
    out.put_u64(record.expires_at_ms.map_or(0, |at_ms| at_ms.max(1)));
    out.put_u8(record.content_type.len() as u8);
    out.put_slice(record.content_type.as_bytes());
    out.put_u32(value.len() as u32);
    out.put_slice(value);
}

fn take_content(bytes: &mut Bytes, version: Version) -> Option<Record> {
    let take = |bytes: &mut Bytes, length: usize| (length <= bytes.len()).then(|| bytes.split_to(length));
    if bytes.try_get_u8().ok()? == 0 {
        return Some(Record::tombstone(version));
    }
    let expires_at_ms = Some(bytes.try_get_u64().ok()?).filter(|at_ms| *at_ms > 0);
    let length = bytes.try_get_u8().ok()?;
    let content_type = String::from_utf8(take(bytes, length.into())?.to_vec()).ok()?;
    let length = bytes.try_get_u32().ok()?;
    Some(Record { expires_at_ms, content_type, ..Record::value(version, take(bytes, length as usize)?) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{MAX_CONTENT_TYPE_BYTES, MAX_STORED_BYTES, MAX_VALUE_BYTES, RESERVED_CONTENT_TYPE};

    const AT: Version = Version { hlc: 9, node: 1 };

    fn intent(old: Record, new: Record) -> Intent {
        Intent {
            attempt: AttemptId(7),
            old: Record { renews: Some(Version { hlc: 3, node: 2 }), ..old },
            new,
        }
    }

    #[test]
    fn an_intent_keeps_both_contents_and_never_expires() {
        let (content_type, value) = ("t".repeat(MAX_CONTENT_TYPE_BYTES), vec![1; MAX_VALUE_BYTES]);
        let largest = Record { expires_at_ms: Some(5), content_type, ..Record::value(AT, value) };
        let contents = [Record::tombstone(AT), Record::value(AT, ""), largest];
        for (old, new) in contents.iter().flat_map(|old| contents.iter().map(move |new| (old, new))) {
            let intent = intent(old.clone(), new.clone());
            let record = intent.to_record();
            assert!(record.visible(u64::MAX).is_some_and(|value| value.len() <= MAX_STORED_BYTES));
            assert_eq!(record.intent(), Some(intent));
        }
        assert!(CONTENT_TYPE.starts_with(RESERVED_CONTENT_TYPE));
    }

    /// Data directories have intents, so their bytes must stay the same.
    #[test]
    fn the_format_is_fixed() {
        let new = Record { expires_at_ms: Some(5), content_type: "t".into(), ..Record::value(AT, "v") };
        let numbers = [0, 7, 3, 2].map(u64::to_be_bytes).concat();
        let value = [&numbers[..], &[0, 1], &5_u64.to_be_bytes(), b"\x01t\0\0\0\x01v"].concat();
        assert_eq!(intent(Record::tombstone(AT), new).to_record().value, Some(value.into()));
        let key = "~thrifty-6f99afde733d20c3ac091cb9/decision/00000000000000000000000000000007";
        assert!(AttemptId(7).decision() == key && is_decision(key.as_bytes()));
    }

    #[test]
    fn an_intent_that_is_cut_stands_for_a_lost_value() {
        let whole = intent(Record::value(AT, "old"), Record::value(AT, "new")).to_record();
        let value = whole.value.clone().unwrap();
        for length in 0..value.len() {
            let cut = Record { value: Some(value.slice(..length)), ..whole.clone() }.intent().unwrap();
            assert!(cut.old.is_lost() && cut.new.is_lost(), "{length}");
        }
    }
}
