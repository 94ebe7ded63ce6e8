//! Checked conversions between protobuf and core types.

mod census;
mod group;
#[cfg(feature = "store")]
mod replies;
mod ring;
mod scan;
mod snapshots;
mod users;

pub use census::{census, limit, limit_to, sent, sent_to, vitals, vitals_to};
pub use group::Joining;
pub use ring::{
    accepted, accepted_to, announcement, announcement_to, announcements, ballot, ballot_to, kind, kind_to,
    layout, layout_bytes, layout_from_bytes, layout_to, member, member_ids, member_to, phase, phase_to,
    probed, replicas, replicas_to, report, report_to, tls_mode, tls_mode_to, vote_bytes, vote_from_bytes,
};
pub use scan::{
    Cursor, order, order_to, page, page_to, page_token, page_token_to, prefix, stretch, stretch_to,
};
pub use snapshots::{
    refused, selection, selection_to, snapshot_answer, snapshot_answer_to, snapshot_ask, snapshot_ask_to,
    snapshots, snapshots_to,
};

pub use users::{users, users_to};

use super::store as sp;
use bytes::Bytes;
use std::sync::Once;
use thrifty_core::record::clock::{Stamp, wall_ms};
use thrifty_core::record::database::is_internal;
use thrifty_core::record::structure::{Kind, Structure, stream};
use thrifty_core::record::ttl::Ttl;
use thrifty_core::record::{
    MAX_CONTENT_TYPE_BYTES, MAX_KEY_BYTES, MAX_STORED_BYTES, MAX_VALUE_BYTES, RESERVED_CONTENT_TYPE,
    RESERVED_KEY, Record, Version,
};
use thrifty_core::repeat::Window;
use thrifty_core::replica::digest::{Digest, PARTS, Parts};
use thrifty_core::request::change::Condition;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::BadLayout;
use thrifty_core::ring::node::{NodeId, RingId};
use thrifty_core::ring::token::Segment;

/// Why a message or saved data is invalid. Nothing was changed. The sender has to correct it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// An id, digest or ring id of the wrong length.
    #[error("{0} must have 16 bytes")]
    Id(&'static str),
    /// A required part is missing.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// An enum or number outside its range.
    #[error("{0} is out of range")]
    Range(&'static str),
    /// An empty key, or one that is too long.
    #[error("a key has 1 to {MAX_KEY_BYTES} bytes, this one has {0}")]
    Key(usize),
    /// A key that only nodes may use.
    #[error("keys that begin with {RESERVED_KEY} are reserved: choose another one")]
    ReservedKey,
    /// A value that is too long.
    #[error("a value has at most {MAX_VALUE_BYTES} bytes, this one has {0}")]
    Value(usize),
    /// A content type that is too long.
    #[error("a content type has at most {MAX_CONTENT_TYPE_BYTES} bytes, this one has {0}")]
    ContentType(usize),
    /// A content type that only nodes may write.
    #[error("content types that begin with {RESERVED_CONTENT_TYPE} are reserved: choose another one")]
    ReservedContentType,
    /// A time to live of zero, or of more than a hundred years.
    #[error("ttl_ms must be from 1 to {}, which is a hundred years", Ttl::MOST.as_millis())]
    Ttl,
    /// A stamp that is later than this node accepts.
    #[error("the stamp {0:x} is further ahead of this node's clock than --accept-ahead allows")]
    Stamp(Stamp),
    /// A layout that contradicts itself.
    #[error(transparent)]
    Layout(#[from] BadLayout),
    /// A page token that is malformed, or of another ring.
    #[error("the page token is not one of this ring")]
    PageToken,
    /// Bytes that can't be decoded as protobuf.
    #[error("not a protobuf message of this kind")]
    Protobuf,
}

impl From<Malformed> for tonic::Status {
    fn from(error: Malformed) -> Self {
        tonic::Status::invalid_argument(error.to_string())
    }
}

fn sixteen(bytes: &[u8], what: &'static str) -> Result<u128, Malformed> {
    bytes.try_into().map(u128::from_be_bytes).map_err(|_error| Malformed::Id(what))
}

/// An id as 16 bytes, big-endian.
pub fn id_bytes(id: u128) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}

/// A node's id.
pub fn node_id(bytes: &[u8]) -> Result<NodeId, Malformed> {
    sixteen(bytes, "a node id").map(NodeId)
}

/// A ring's id.
pub fn ring_id(bytes: &[u8]) -> Result<RingId, Malformed> {
    sixteen(bytes, "a ring id").map(RingId)
}

/// The id of an upload of members.
pub fn upload(bytes: &[u8]) -> Result<u128, Malformed> {
    sixteen(bytes, "the id of an upload")
}

/// A segment's digest.
pub fn digest(bytes: &[u8]) -> Result<Digest, Malformed> {
    sixteen(bytes, "a digest").map(Digest)
}

/// The digests of a segment's parts.
pub fn parts(bytes: &[u8]) -> Result<Parts, Malformed> {
    let (digests, rest) = bytes.as_chunks::<16>();
    match <[[u8; 16]; PARTS]>::try_from(digests) {
        Ok(digests) if rest.is_empty() => Ok(Parts(digests.map(|d| Digest(u128::from_be_bytes(d))))),
        _ => Err(Malformed::Range("the number of a segment's parts")),
    }
}

/// The protobuf form.
pub fn parts_to(parts: &Parts) -> Bytes {
    parts.0.iter().flat_map(|part| part.0.to_be_bytes()).collect()
}

/// A segment's number. The replica checks whether the ring has this segment.
pub fn segment(number: u32) -> Result<Segment, Malformed> {
    u16::try_from(number).map(Segment).map_err(|_error| Malformed::Range("a segment"))
}

/// Checks all that a client stores under a key. A node makes the same checks for every front end, so a tool can tell
/// without a ring whether a put will be accepted. Every expiry is valid.
pub fn storable(stored_key: &Bytes, its_value: &Bytes, content_type: &str) -> Result<(), Malformed> {
    key(stored_key)?;
    unreserved(stored_key)?;
    value(its_value, content_type)
}

/// Checks that clients may use a key or a prefix.
pub fn unreserved(key: &[u8]) -> Result<(), Malformed> {
    if is_internal(key) { Err(Malformed::ReservedKey) } else { Ok(()) }
}

/// Checks a key's length.
pub fn key(key: &Bytes) -> Result<(), Malformed> {
    if (1..=MAX_KEY_BYTES).contains(&key.len()) { Ok(()) } else { Err(Malformed::Key(key.len())) }
}

/// Checks the value and the content type that a client wants to store.
pub fn value(value: &Bytes, content_type: &str) -> Result<(), Malformed> {
    members(value, content_type)?;
    let is_whole =
        || Structure::decode(Kind::Stream, value).is_some_and(|all| stream::is_whole(&all.entries));
    if content_type == Kind::Stream.content_type() && !is_whole() {
        return Err(Malformed::ReservedContentType);
    }
    Ok(())
}

/// Checks the same for a value that may be only a part of a collection.
pub fn members(value: &Bytes, content_type: &str) -> Result<(), Malformed> {
    lengths(value, MAX_VALUE_BYTES, content_type)?;
    let is_structure = || Kind::of(content_type).is_some_and(|kind| Structure::is_valid(kind, value));
    if content_type.starts_with(RESERVED_CONTENT_TYPE) && !is_structure() {
        return Err(Malformed::ReservedContentType);
    }
    Ok(())
}

fn lengths(value: &Bytes, most_bytes: usize, content_type: &str) -> Result<(), Malformed> {
    if value.len() > most_bytes {
        return Err(Malformed::Value(value.len()));
    }
    if content_type.len() > MAX_CONTENT_TYPE_BYTES {
        return Err(Malformed::ContentType(content_type.len()));
    }
    Ok(())
}

/// A value's time to live, if it has one.
pub fn ttl(ttl_ms: Option<u64>) -> Result<Option<Ttl>, Malformed> {
    ttl_ms.map(Ttl::from_ms).transpose().map_err(|_bad| Malformed::Ttl)
}

/// The time to live of the value in a put.
pub fn ttl_of(put: &sp::PutRequest) -> Result<Option<Ttl>, Malformed> {
    match (ttl(put.ttl_ms)?, put.expires_at_ms) {
        (None, Some(_)) => Err(Malformed::Ttl),
        (ttl, ends_at_ms) => Ok(ttl.map(|ttl| ttl.ending_at(ends_at_ms))),
    }
}

/// The requested consistency; unspecified is QUORUM.
pub fn consistency(number: i32) -> Result<Consistency, Malformed> {
    match sp::Consistency::try_from(number) {
        Ok(sp::Consistency::One) => Ok(Consistency::One),
        Ok(sp::Consistency::Quorum | sp::Consistency::Unspecified) => Ok(Consistency::Quorum),
        Ok(sp::Consistency::All) => Ok(Consistency::All),
        Err(_) => Err(Malformed::Range("the consistency")),
    }
}

/// The protobuf form.
pub fn consistency_to(consistency: Consistency) -> i32 {
    (match consistency {
        Consistency::One => sp::Consistency::One,
        Consistency::Quorum => sp::Consistency::Quorum,
        Consistency::All => sp::Consistency::All,
    })
    .into()
}

/// A version; if it is absent, there is no record.
pub fn version(version: Option<sp::Version>) -> Version {
    version.map_or(Version::ABSENT, |v| Version { hlc: v.hlc, node: v.node })
}

/// The protobuf form.
pub fn version_to(version: Version) -> sp::Version {
    sp::Version { hlc: version.hlc, node: version.node }
}

/// Checks that a stamp of another node is not later than `latest`. The log explains the problem the first time that one
/// is.
pub fn stamp(stamp: Stamp, latest: Stamp) -> Result<Stamp, Malformed> {
    static TOLD: Once = Once::new();
    if stamp <= latest {
        return Ok(stamp);
    }
    TOLD.call_once(|| {
        tracing::warn!(
            target: "thrifty::news",
            "another node sent a version that is {} days later than this node accepts, so its key can't be used: it was \
             written with a wrong clock. Start all nodes again with a larger --accept-ahead to use such keys again",
            (wall_ms(stamp) - wall_ms(latest)) / 86_400_000 + 1
        );
    });
    Err(Malformed::Stamp(stamp))
}

/// Checks the lengths and the stamps of a record.
fn check_record(record: &Record, latest: Stamp) -> Result<(), Malformed> {
    // A tombstone needs no content type, but its sender may have set one.
    lengths(record.value.as_ref().unwrap_or(&Bytes::new()), MAX_STORED_BYTES, &record.content_type)?;
    let only_locked = record.value.is_none() && record.promised.is_some();
    if record.version.hlc == 0 && !only_locked {
        return Err(Malformed::Missing("a record's version"));
    }
    let stamps = [Some(record.version), record.renews, record.promised].map(|it| it.map_or(0, |it| it.hlc));
    stamp(stamps.into_iter().fold(0, Stamp::max), latest).map(drop)
}

/// A record that another node has sent. Its lengths and stamps are checked.
pub fn record(record: sp::Record, latest: Stamp) -> Result<Record, Malformed> {
    let is_lost = record.lost.is_some();
    let written = record.lost.or(record.version).ok_or(Malformed::Missing("a record's version"))?;
    let some = |it: Option<sp::Version>| it.map(|it| version(Some(it)));
    let (renews, promised) = (some(record.renews), some(record.promised));
    let record = Record {
        version: version(Some(written)),
        renews,
        expires_at_ms: record.expires_at_ms,
        value: record.value,
        content_type: record.content_type,
        promised,
    };
    check_record(&record, latest)?;
    Ok(if is_lost { record.lost() } else { record }.with_lock(promised))
}

/// The protobuf form.
pub fn record_to(record: Record) -> sp::Record {
    let lost = record.is_lost().then(|| version_to(record.version));
    sp::Record {
        version: Some(version_to(if lost.is_some() { Version::ABSENT } else { record.version })),
        lost,
        expires_at_ms: record.expires_at_ms,
        value: record.value,
        content_type: record.content_type,
        renews: record.renews.map(version_to),
        promised: record.promised.map(version_to),
    }
}

/// The condition of a write, if it has one.
pub fn condition(condition: Option<sp::Condition>) -> Result<Option<Condition>, Malformed> {
    use sp::condition::Condition as Wire;
    let Some(condition) = condition else { return Ok(None) };
    Ok(Some(
        match condition
            .condition
            .ok_or(Malformed::Missing("the kind of the condition (exists or version)"))?
        {
            Wire::Exists(false) => Condition::Absent,
            Wire::Exists(true) => Condition::Present,
            Wire::Version(of) => Condition::Version(version(Some(of))),
        },
    ))
}

/// The protobuf form.
pub fn condition_to(condition: Condition) -> sp::Condition {
    use sp::condition::Condition as Wire;
    let condition = match condition {
        Condition::Absent => Wire::Exists(false),
        Condition::Present => Wire::Exists(true),
        Condition::Version(version) => Wire::Version(version_to(version)),
    };
    sp::Condition { condition: Some(condition) }
}

/// The window of a write. Its stamps are checked where they would move a clock.
pub fn window(sp::Window { id, epoch, floor, ceiling, is_repeat }: sp::Window) -> Window {
    Window { id, epoch, floor, ceiling, is_repeat }
}

/// The reverse of [`window`].
pub fn window_to(Window { id, epoch, floor, ceiling, is_repeat }: Window) -> sp::Window {
    sp::Window { id, epoch, floor, ceiling, is_repeat }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_that_know_lost_values_accept_them() {
        let at = |hlc| Version { hlc, node: 1 };
        let lost = Record::value(at(1), "x").lost().with_lock(Some(at(2)));
        assert_eq!(value(&Bytes::new(), &lost.content_type), Err(Malformed::ReservedContentType));
        let sent = record_to(lost.clone());
        assert_eq!(record(sent.clone(), Stamp::MAX), Ok(lost));
        let as_older_nodes_read_it = sp::Record { lost: None, ..sent };
        assert_eq!(record(as_older_nodes_read_it, Stamp::MAX), Err(Malformed::Missing("a record's version")));
    }

    #[test]
    fn a_page_may_have_a_key_that_is_only_locked() {
        let records = vec![("locked".into(), Record::tombstone(Version::ABSENT))];
        let sent = thrifty_core::request::question::ScanPage { records, last: true };
        assert_eq!(page(page_to(sent.clone()), Stamp::MAX), Ok(sent));
    }

    #[test]
    fn lengths_are_checked() {
        let check = |len, good| assert_eq!(key(&Bytes::from(vec![0; len])).is_ok(), good, "{len}");
        check(0, false);
        check(1, true);
        check(4096, true);
        check(4097, false);
        assert!(value(&Bytes::from(vec![0; (1 << 20) + 1]), "").is_err());
        assert!(value(&Bytes::new(), &"x".repeat(256)).is_err());
        let tombstone = |hlc, content_type: String| {
            let version = Some(sp::Version { hlc, node: 1 });
            record(sp::Record { version, content_type, ..sp::Record::default() }, u64::MAX / 2)
        };
        assert!(tombstone(1, "x".repeat(255)).is_ok());
        assert_eq!(tombstone(1, "x".repeat(256)), Err(Malformed::ContentType(256)));
        assert_eq!(tombstone(u64::MAX, String::new()), Err(Malformed::Stamp(u64::MAX)));
        assert!(consistency(9).is_err());
        assert_eq!(ttl(None), Ok(None));
        assert_eq!(ttl(Some(0)), Err(Malformed::Ttl));
        assert_eq!(ttl(Some(u64::MAX)), Err(Malformed::Ttl));
        assert!(node_id(b"short").is_err());
    }
}
