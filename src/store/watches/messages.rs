//! Watches, polls and hints as protobuf messages.

use super::{Message, WatchRequest};
use crate::core::record::Version;
use crate::core::watch::Event;
use crate::core::watch::hint::{Extent, Hint, HintKind, Hints, Listed, LogPosition, Poll, RingKey, Scope};
use crate::wire::convert::{self, Malformed};
use crate::wire::store::{self as pb, watch_request};
use bytes::Bytes;

impl TryFrom<pb::WatchRequest> for WatchRequest {
    type Error = Malformed;

    fn try_from(
        pb::WatchRequest { scope, marker, keys_only, .. }: pb::WatchRequest,
    ) -> Result<Self, Malformed> {
        let scope = match scope.ok_or(Malformed::Missing("the key or prefix to watch"))? {
            watch_request::Scope::Key(key) => Scope::Key(key),
            watch_request::Scope::Prefix(prefix) => Scope::Prefix(prefix),
        };
        Ok(WatchRequest { scope, marker, keys_only })
    }
}

impl From<Message> for pb::WatchResponse {
    fn from(Message { events, marker, epoch }: Message) -> Self {
        let mut response = pb::WatchResponse { marker, epoch, ..Default::default() };
        for event in events {
            match event {
                Event::Reset => response.reset = true,
                Event::Synced => response.synced = true,
                Event::Changed(key, record) => response.changes.push(pb::KeyChange {
                    key,
                    version: Some(record.shown_version())
                        .filter(|it| *it != Version::ABSENT)
                        .map(convert::version_to),
                    deleted: record.value.is_none(),
                    value: record.value.unwrap_or_default(),
                    content_type: record.content_type,
                    expires_at_ms: record.expires_at_ms,
                }),
            }
        }
        response
    }
}

/// Checks a scope. The result is a copy, which keeps no message in memory.
pub(super) fn checked(scope: &Scope) -> Result<Scope, Malformed> {
    let bytes = Bytes::copy_from_slice(scope.bytes());
    match scope {
        Scope::Key(key) => convert::key(key).map(|_| Scope::Key(bytes)),
        Scope::Prefix(_) => convert::prefix(bytes).map(Scope::Prefix),
    }
}

pub(crate) fn poll(
    pb::Poll { scope, is_prefix, from, list_after, waits }: pb::Poll,
) -> Result<Poll, Malformed> {
    let scope = checked(&if is_prefix { Scope::Prefix(scope) } else { Scope::Key(scope) })?;
    Ok(Poll { scope, from: from.map(position), list_after: list_after.map(ring_key).transpose()?, waits })
}

pub(crate) fn poll_to(Poll { scope, from, list_after, waits }: Poll) -> pb::Poll {
    let (scope, is_prefix) = (scope.bytes().clone(), matches!(scope, Scope::Prefix(_)));
    pb::Poll { scope, is_prefix, from: from.map(position_to), list_after: list_after.map(ring_key_to), waits }
}

pub(crate) fn hints(
    pb::Hints { epoch, changed, next, more, gap, listed }: pb::Hints,
) -> Result<Hints, Malformed> {
    let all = |hints: Vec<pb::Hint>| hints.into_iter().map(hint).collect::<Result<Vec<_>, _>>();
    let page = |page: pb::Listed| -> Result<_, Malformed> {
        Ok(Listed { hints: all(page.hints)?, next: page.next.map(ring_key).transpose()? })
    };
    let extent = match (gap, more) {
        (true, _) => Extent::Gap,
        (false, true) => Extent::Part,
        (false, false) => Extent::All,
    };
    let next = position(next.ok_or(Malformed::Missing("the position after the hints"))?);
    Ok(Hints { epoch, changed: all(changed)?, next, extent, listed: listed.map(page).transpose()? })
}

pub(crate) fn hints_to(Hints { epoch, changed, next, extent, listed }: Hints) -> pb::Hints {
    let all = |hints: Vec<Hint>| hints.into_iter().map(hint_to).collect();
    let listed = listed.map(|page| pb::Listed { hints: all(page.hints), next: page.next.map(ring_key_to) });
    let (more, gap) = (extent == Extent::Part, extent == Extent::Gap);
    pb::Hints { epoch, changed: all(changed), next: Some(position_to(next)), more, gap, listed }
}

fn hint(pb::Hint { key, version, expires_at_ms, deleted, collected }: pb::Hint) -> Result<Hint, Malformed> {
    convert::key(&key)?;
    let kind = match (collected, deleted) {
        (true, _) => HintKind::Collected,
        (false, true) => HintKind::Tombstone,
        (false, false) => HintKind::Value(expires_at_ms),
    };
    Ok(Hint { key, version: convert::version(version), kind })
}

fn hint_to(Hint { key, version, kind }: Hint) -> pb::Hint {
    let expires_at_ms = if let HintKind::Value(expires_at_ms) = kind { expires_at_ms } else { None };
    let (deleted, collected) = (kind == HintKind::Tombstone, kind == HintKind::Collected);
    pb::Hint { key, version: Some(convert::version_to(version)), expires_at_ms, deleted, collected }
}

fn position(pb::LogPosition { log, changes }: pb::LogPosition) -> LogPosition {
    LogPosition { log, changes }
}

fn position_to(LogPosition { log, changes }: LogPosition) -> pb::LogPosition {
    pb::LogPosition { log, changes }
}

fn ring_key(pb::RingKey { segment, key }: pb::RingKey) -> Result<RingKey, Malformed> {
    Ok((convert::segment(segment)?, convert::prefix(Bytes::copy_from_slice(&key))?))
}

fn ring_key_to((segment, key): RingKey) -> pb::RingKey {
    pb::RingKey { segment: segment.0.into(), key }
}
