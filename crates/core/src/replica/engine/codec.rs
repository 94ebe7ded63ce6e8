//! The encoding of a record, which is the same in memory and on disk.
//!
//! | bytes | content |
//! |---|---|
//! | 16 | version: stamp, then node, big-endian |
//! | 1 | flags: 1 has a value, 2 has an expiry, 4 has a content type, 8 is locked, 16 renews a version, 32 has a value that is kept apart |
//! | 16, if flagged | the version for which it is locked |
//! | 16, if flagged | the renewed version |
//! | 8, if flagged | expiry in milliseconds since 1970, big-endian |
//! | 1 + n, if flagged | content type: length, then UTF-8 |
//! | the rest, if flagged | the value; or its length in 4 bytes and a pointer to it, if it is kept apart |
//!
//! The encoding adds 17 bytes to a plain value. The version comes first because it is needed most: the first 16 bytes
//! mostly decide whether an incoming record is newer.
//!
//! Each record has exactly one encoding: bytes that can be decoded are encoded to the same bytes again. Invalid bytes
//! cause an error and never a panic. But most damage is not detected here, because there is no checksum. Memory needs
//! none, and the disk engine has one for each block.
//!
//! An engine may keep a value apart from its record. The record then has the value's length and a pointer to it, which
//! only that engine understands.
//!
//! Left out on purpose: compression. The disk engine compresses whole blocks, which works better than single records.

use crate::record::clock::Stamp;
use crate::record::{LOST_CONTENT_TYPE, Record, Version};
use crate::replica::engine::StorageError;
use bytes::Bytes;

const HAS_VALUE: u8 = 1;
const HAS_EXPIRY: u8 = 2;
const HAS_CONTENT_TYPE: u8 = 4;
const HAS_LOCK: u8 = 8;
const RENEWS: u8 = 16;
const VALUE_APART: u8 = 32;
const ALL_FLAGS: u8 = HAS_VALUE | HAS_EXPIRY | HAS_CONTENT_TYPE | HAS_LOCK | RENEWS | VALUE_APART;

/// Where the flags are in an encoded record.
const FLAGS_AT: usize = 16;

/// The number of bytes that [`encode`] adds.
#[inline]
pub fn encoded_len(record: &Record) -> usize {
    let expiry = if record.expires_at_ms.is_some() { 8 } else { 0 };
    let content_type = if record.content_type.is_empty() { 0 } else { 1 + record.content_type.len() };
    let versions = 16 * (usize::from(record.promised.is_some()) + usize::from(record.renews.is_some()));
    17 + versions + expiry + content_type + record.value.as_ref().map_or(0, Bytes::len)
}

/// What a record with its key counts towards the size of a page. It is at least the size in the message that carries
/// the page, where fields and lengths take a little more space than here.
pub fn paged_len(key: &[u8], encoded: &[u8]) -> usize {
    const FRAMING: usize = 32;
    FRAMING + key.len() + encoded.len()
}

/// Appends a record to `out`. [`check`](super::check) must have checked the length of its content type.
pub fn encode(record: &Record, out: &mut Vec<u8>) {
    encode_start(record, out);
    if let Some(value) = &record.value {
        out.extend_from_slice(value);
    }
}

/// The same with a pointer to where its value is kept.
pub fn encode_with_pointer(record: &Record, pointer: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    encode_start(record, out);
    add_pointer(start, record.value_bytes(), pointer, out);
}

/// Appends all that comes before the value.
#[inline]
pub(crate) fn encode_start(record: &Record, out: &mut Vec<u8>) {
    let mut flags = 0;
    if record.value.is_some() {
        flags |= HAS_VALUE;
    }
    if record.expires_at_ms.is_some() {
        flags |= HAS_EXPIRY;
    }
    if !record.content_type.is_empty() {
        flags |= HAS_CONTENT_TYPE;
    }
    if record.promised.is_some() {
        flags |= HAS_LOCK;
    }
    if record.renews.is_some() {
        flags |= RENEWS;
    }
    put_version(record.version, out);
    out.push(flags);
    if let Some(promised) = record.promised {
        put_version(promised, out);
    }
    if let Some(renews) = record.renews {
        put_version(renews, out);
    }
    if let Some(at) = record.expires_at_ms {
        out.extend_from_slice(&at.to_be_bytes());
    }
    if !record.content_type.is_empty() {
        assert!(record.content_type.len() <= usize::from(u8::MAX), "engines check this before they encode");
        out.push(record.content_type.len() as u8);
        out.extend_from_slice(record.content_type.as_bytes());
    }
}

/// Replaces the value at the end of an encoded record by a pointer to where it is kept.
pub fn without_value(encoded: &[u8], value: &[u8], pointer: &[u8]) -> Vec<u8> {
    assert!(encoded.ends_with(value), "the value is at the end of its record");
    let mut record = Vec::with_capacity(encoded.len() - value.len() + 4 + pointer.len());
    record.extend_from_slice(&encoded[..encoded.len() - value.len()]);
    add_pointer(0, value.len(), pointer, &mut record);
    record
}

/// Ends the record that begins at `start` with a pointer instead of its value.
fn add_pointer(start: usize, value_bytes: usize, pointer: &[u8], out: &mut Vec<u8>) {
    out[start + FLAGS_AT] ^= HAS_VALUE | VALUE_APART;
    out.extend_from_slice(&(value_bytes as u32).to_be_bytes());
    out.extend_from_slice(pointer);
}

/// An encoded record with another lock, which is newer than the record. Its value may be kept apart.
pub fn with_lock(encoded: &[u8], promised: Option<Version>) -> Result<Vec<u8>, StorageError> {
    let was_locked = parse(encoded)?.promised.is_some();
    let (start, rest) = encoded.split_at(FLAGS_AT + 1);
    let mut record = start.to_vec();
    record[FLAGS_AT] &= !HAS_LOCK;
    if let Some(version) = promised {
        record[FLAGS_AT] |= HAS_LOCK;
        put_version(version, &mut record);
    }
    record.extend_from_slice(if was_locked { take_version(rest)?.1 } else { rest });
    Ok(record)
}

#[inline]
fn put_version(version: Version, out: &mut Vec<u8>) {
    out.extend_from_slice(&(u128::from(version.hlc) << 64 | u128::from(version.node)).to_be_bytes());
}

#[inline]
fn take_version(bytes: &[u8]) -> Result<(Version, &[u8]), StorageError> {
    let (hlc, rest) = bytes.split_first_chunk::<8>().ok_or_else(short)?;
    let (node, rest) = rest.split_first_chunk::<8>().ok_or_else(short)?;
    Ok((Version { hlc: u64::from_be_bytes(*hlc), node: u64::from_be_bytes(*node) }, rest))
}

/// A parsed record, which borrows the encoded bytes.
#[derive(Clone, Copy)]
pub struct Parts<'a> {
    /// Which write it is.
    pub version: Version,
    /// The value; `None` for a tombstone, and for a value that is kept apart.
    pub value: Option<&'a [u8]>,
    /// The value that is kept apart, if there is one.
    pub apart: Option<Apart<'a>>,
    promised: Option<Version>,
    pub(crate) renews: Option<Version>,
    expires_at_ms: Option<u64>,
    content_type: &'a [u8],
}

/// A value that is kept apart from its record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Apart<'a> {
    /// The size of the value.
    pub bytes: usize,
    /// The pointer to it, as given to [`without_value`].
    pub pointer: &'a [u8],
}

/// The parts of a record that the stats need. They also decide about the next record, except in a tie.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Head {
    /// Which write it is.
    pub version: Version,
    /// Its [lock](Record::promised).
    pub promised: Option<Version>,
    /// The size of the value, `None` for a tombstone.
    pub value_bytes: Option<usize>,
}

impl From<&Record> for Head {
    fn from(record: &Record) -> Self {
        let Record { version, promised, ref value, .. } = *record;
        Head { version, promised, value_bytes: value.as_ref().map(Bytes::len) }
    }
}

impl Head {
    /// The newer stamp of the record and its lock.
    pub fn newest_stamp(&self) -> Stamp {
        self.promised.unwrap_or(self.version).hlc
    }
}

impl<'a> Parts<'a> {
    /// The parts that the engine's stats need.
    #[inline]
    pub fn head(&self) -> Head {
        let Parts { version, promised, value, apart, .. } = *self;
        let value_bytes = value.map(<[u8]>::len).or(apart.map(|apart| apart.bytes));
        Head { version, promised, value_bytes }
    }

    /// Whether its value is [lost](Record::lost).
    pub fn is_lost(&self) -> bool {
        self.content_type == LOST_CONTENT_TYPE.as_bytes()
    }

    /// Adds the value that was kept apart.
    pub fn with_value(self, value: &'a [u8]) -> Self {
        Parts { value: Some(value), apart: None, ..self }
    }

    /// Copies the record, so that the encoded bytes can be freed. Fails if the value is kept apart.
    #[inline]
    pub fn to_record(self) -> Result<Record, StorageError> {
        self.to_record_with(Bytes::copy_from_slice)
    }

    /// The same, but `value` makes the record's value from the encoded one. So it can be a part of a larger buffer.
    #[inline]
    pub fn to_record_with(self, value: impl FnOnce(&[u8]) -> Bytes) -> Result<Record, StorageError> {
        if self.apart.is_some() {
            return Err(bad("its value is elsewhere"));
        }
        let content_type =
            if self.content_type.is_empty() { Ok("") } else { str::from_utf8(self.content_type) };
        Ok(Record {
            version: self.version,
            renews: self.renews,
            expires_at_ms: self.expires_at_ms,
            value: self.value.map(value),
            content_type: content_type.map_err(|error| bad(&error.to_string()))?.to_owned(),
            promised: self.promised,
        })
    }
}

/// Parses an encoded record. Inlined, it skips the parts that its caller ignores.
#[inline(always)]
pub fn parse(bytes: &[u8]) -> Result<Parts<'_>, StorageError> {
    let (version, rest) = take_version(bytes)?;
    let (&flags, mut rest) = rest.split_first().ok_or_else(short)?;
    if flags & !ALL_FLAGS != 0 {
        return Err(bad("it has flags that this program does not know"));
    }
    let mut flagged = |flag| -> Result<Option<Version>, StorageError> {
        if flags & flag == 0 {
            return Ok(None);
        }
        let (version, tail) = take_version(rest)?;
        rest = tail;
        Ok(Some(version))
    };
    let (promised, renews) = (flagged(HAS_LOCK)?, flagged(RENEWS)?);
    if promised.is_some_and(|promised| promised <= version) {
        return Err(bad("its lock is older than itself"));
    }
    let mut expires_at_ms = None;
    if flags & HAS_EXPIRY != 0 {
        let (at, tail) = rest.split_first_chunk::<8>().ok_or_else(short)?;
        expires_at_ms = Some(u64::from_be_bytes(*at));
        rest = tail;
    }
    let mut content_type: &[u8] = &[];
    if flags & HAS_CONTENT_TYPE != 0 {
        let (&len, tail) = rest.split_first().ok_or_else(short)?;
        (content_type, rest) = tail.split_at_checked(usize::from(len)).ok_or_else(short)?;
        if content_type.is_empty() {
            return Err(bad("its content type is flagged but empty"));
        }
    }
    let (value, apart) = match (flags & HAS_VALUE != 0, flags & VALUE_APART != 0) {
        (true, true) => return Err(bad("its value is in two places")),
        (true, false) => (Some(rest), None),
        (false, true) => {
            let (bytes, pointer) = rest.split_first_chunk::<4>().ok_or_else(short)?;
            (None, Some(Apart { bytes: u32::from_be_bytes(*bytes) as usize, pointer }))
        }
        (false, false) if rest.is_empty() => (None, None),
        (false, false) => return Err(bad("bytes follow a tombstone")),
    };
    Ok(Parts { version, value, apart, promised, renews, expires_at_ms, content_type })
}

#[cold]
fn short() -> StorageError {
    bad("it ends early")
}

#[cold]
fn bad(why: &str) -> StorageError {
    StorageError::corrupt(format!("a stored record can't be read: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn records() -> impl Strategy<Value = Record> {
        let value = proptest::option::of(proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from));
        let version = || (any::<u64>(), any::<u64>()).prop_map(|(hlc, node)| Version { hlc, node });
        let versions = (version(), proptest::option::of(version()), proptest::option::of(version()));
        let rest = (proptest::option::of(any::<u64>()), "[a-zü/]{0,20}");
        (versions, value, rest).prop_map(
            |((version, renews, promised), value, (expires_at_ms, content_type))| {
                let record =
                    Record { renews, expires_at_ms, value, content_type, ..Record::tombstone(version) };
                record.with_lock(promised)
            },
        )
    }

    fn decode(bytes: &[u8]) -> Result<Record, StorageError> {
        parse(bytes)?.to_record()
    }

    fn encoded(record: &Record) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(record, &mut bytes);
        bytes
    }

    proptest! {
        #[test]
        fn records_are_the_same_after_encoding_and_decoding(record in records()) {
            let bytes = encoded(&record);
            prop_assert_eq!(bytes.len(), encoded_len(&record));
            prop_assert_eq!(decode(&bytes).unwrap(), record);
        }

        #[test]
        fn random_bytes_are_an_error_or_the_only_encoding_of_a_record(
            mut bytes in proptest::collection::vec(any::<u8>(), 0..64),
            flags in proptest::option::of(0..64u8),
        ) {
            // Random flags are mostly unknown. Known ones also test the code that follows.
            if let (Some(flags), Some(at)) = (flags, bytes.get_mut(16)) {
                *at = flags;
            }
            match decode(&bytes) {
                Ok(record) => prop_assert_eq!(encoded(&record), bytes),
                Err(error) => {
                    let corrupt = matches!(error, StorageError::Corrupt { .. });
                    prop_assert!(corrupt, "{}", error);
                }
            }
        }

        #[test]
        fn a_value_can_be_kept_apart(record in records(), pointer in "[a-z]{0,9}") {
            let whole = encoded(&record);
            let Some(value) = &record.value else { return Ok(()) };
            let stored = without_value(&whole, value, pointer.as_bytes());
            let parts = parse(&stored).unwrap();
            prop_assert_eq!(parts.head(), parse(&whole).unwrap().head());
            prop_assert_eq!(parts.apart, Some(Apart { bytes: value.len(), pointer: pointer.as_bytes() }));
            prop_assert!(parts.to_record().is_err());
            prop_assert_eq!(parts.with_value(value).to_record().unwrap(), record);
        }

        #[test]
        fn a_cut_record_never_panics(record in records(), cut in 0..80usize) {
            let bytes = encoded(&record);
            let _ = decode(&bytes[..cut.min(bytes.len())]);
        }
    }

    #[test]
    fn a_plain_value_costs_17_bytes() {
        let record = Record::value(Version { hlc: 1, node: 2 }, "x");
        assert_eq!(encoded(&record), [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 1, b'x']);
        assert_eq!(encoded(&Record::tombstone(record.version)).len(), 17);
    }
}
