//! Commands that list the keys of the ring, in the order of its segments.
//!
//! The cursor of `SCAN` is a number: a segment, and the number of a key in it that this node remembers. A node that
//! does not know it begins again with that segment. So a client may get some keys twice, but misses none.

use super::Client;
use super::commands::number;
use super::pattern::Pattern;
use super::resp::Reply;
use crate::core::coordinator::Operation;
use crate::core::request::change::{Change, Edit};
use crate::core::request::quorum::Consistency;
use crate::core::ring::layout::Layout;
use crate::core::ring::token::Segment;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::calls::checked;
use crate::store::error::StoreError;
use crate::store::requests::scan::{ScanRequest, Scanning};
use crate::wire::convert::{self, Cursor};
use bytes::Bytes;
use futures_util::StreamExt;
use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long a listing may take.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How many keys `SCAN` returns at least if the client does not say it.
const COUNT: u64 = 10;

/// The most bytes of keys in one reply.
const MAX_BYTES: usize = 16 << 20;

/// The beginning of the ring.
const START: Cursor = Cursor { segment: Segment(0), after: Bytes::new() };

/// How many keys `FLUSHDB` deletes at the same time.
const DELETES: usize = 64;

/// See the module's documentation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Listing {
    Scan { from: u64, pattern: Pattern, count: u64, no_strings: bool },
    Keys(Pattern),
    RandomKey,
    Count,
    Flush,
}

impl Listing {
    /// Reads a command; `None` if it is another one.
    pub(super) fn read(name: &str, arguments: &[Bytes]) -> Option<Result<Self, String>> {
        Some(Ok(match (name, arguments) {
            ("scan", [cursor, options @ ..]) => return Some(scan(cursor, options)),
            ("keys", [pattern]) => Listing::Keys(Pattern::new(pattern)),
            ("randomkey", []) => Listing::RandomKey,
            ("dbsize", []) => Listing::Count,
            ("flushdb" | "flushall", []) => Listing::Flush,
            ("flushdb" | "flushall", [how])
                if [&b"async"[..], b"sync"].contains(&&*how.to_ascii_lowercase()) =>
            {
                Listing::Flush
            }
            _ => return None,
        }))
    }

    pub(super) async fn carry_out(self, client: &Client, access: &Access) -> Reply {
        let (store, reads) = (&client.store, self != Listing::Flush);
        let listed = match self {
            Listing::Scan { no_strings: true, .. } => Ok(page(0, Vec::new())),
            Listing::Scan { from, pattern, count, .. } => some(client, access, from, &pattern, count).await,
            Listing::Keys(pattern) => all(store, access, &pattern).await,
            Listing::RandomKey => any(store, access).await,
            Listing::Count => count(store, access).await,
            Listing::Flush => flush(store, access).await,
        };
        listed.unwrap_or_else(|error| super::call::error(&error, reads))
    }
}

fn scan(cursor: &[u8], mut options: &[Bytes]) -> Result<Listing, String> {
    let from = std::str::from_utf8(cursor).ok().and_then(|cursor| cursor.parse().ok());
    let from = from.ok_or("ERR invalid cursor")?;
    let (mut pattern, mut count, mut no_strings) = (Pattern::new(b"*"), COUNT, false);
    while let [option, value, rest @ ..] = options {
        match option.to_ascii_lowercase().as_slice() {
            b"match" => pattern = Pattern::new(value),
            b"count" => {
                count = u64::try_from(number(value)?).ok().filter(|n| *n > 0).ok_or("ERR syntax error")?
            }
            b"type" => no_strings = !value.eq_ignore_ascii_case(b"string"),
            _ => return Err("ERR syntax error".into()),
        }
        options = rest;
    }
    if options.is_empty() {
        Ok(Listing::Scan { from, pattern, count, no_strings })
    } else {
        Err("ERR syntax error".into())
    }
}

/// The most keys at which scans continue that a node remembers.
const PLACES: usize = 4096;

/// The keys at which scans continue, with the number of the first one.
#[derive(Default)]
pub(super) struct Places(Mutex<(u64, VecDeque<Bytes>)>);

impl Places {
    /// The cursor for a position. JavaScript knows whole numbers of 53 bits, so this one has fewer.
    fn cursor(&self, Cursor { segment, after }: Cursor) -> u64 {
        let number = if after.is_empty() { 0 } else { self.add(after) };
        (number & 0xffff_ffff) << 16 | u64::from(segment.0)
    }

    fn add(&self, key: Bytes) -> u64 {
        let (first, keys) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if keys.is_empty() {
            // The numbers of an earlier process must not look valid.
            *first = rand::random_range(1..1 << 31);
        } else if keys.len() >= PLACES {
            keys.pop_front();
            *first += 1;
        }
        keys.push_back(Bytes::copy_from_slice(&key));
        *first + keys.len() as u64 - 1
    }

    fn position(&self, cursor: u64, layout: &Layout) -> Cursor {
        let (first, keys) = &*self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let at = (cursor >> 16).checked_sub(*first).and_then(|at| usize::try_from(at).ok());
        let segment = Segment(cursor as u16);
        // Another node may have given this number to another key.
        let after = at.and_then(|at| keys.get(at)).filter(|key| layout.segment(key) == segment);
        Cursor { segment, after: after.cloned().unwrap_or_default() }
    }
}

fn page(next: u64, keys: Vec<Bytes>) -> Reply {
    let keys = keys.into_iter().map(Reply::Text).collect();
    Reply::List(vec![Reply::text(next.to_string()), Reply::List(keys)])
}

fn keys_from(
    store: &Store,
    access: &Access,
    from: &Cursor,
    prefix: Bytes,
    limit: u64,
) -> Result<Scanning, StoreError> {
    let is_start = from.segment == Segment(0) && from.after.is_empty();
    let request = ScanRequest {
        prefix,
        page_token: if is_start { Bytes::new() } else { convert::page_token_to(from) },
        limit,
        keys_only: true,
        include_lost: false,
        local: false,
        consistency: Consistency::Quorum,
        fallback_to_one: false,
    };
    store.requests.scan(request, Some(Instant::now() + TIMEOUT), None, access)
}

/// The next keys. Those that don't match count as well, so that the call ends soon.
async fn some(
    client: &Client,
    access: &Access,
    from: u64,
    pattern: &Pattern,
    count: u64,
) -> Result<Reply, StoreError> {
    let layout = client.store.ring.layout()?;
    let from = client.memory.places.position(from, &layout);
    let (mut parts, mut keys) =
        (keys_from(&client.store, access, &from, pattern.prefix(), count)?, Vec::new());
    let mut next = Bytes::new();
    while let Some(part) = parts.next().await {
        let part = part?;
        keys.extend(part.items.into_iter().map(|(key, _)| key).filter(|key| pattern.matches(key)));
        next = part.next;
    }
    let next = if next.is_empty() {
        0
    } else {
        client.memory.places.cursor(convert::page_token(&next, layout.segments)?)
    };
    Ok(page(next, keys))
}

async fn all(store: &Store, access: &Access, pattern: &Pattern) -> Result<Reply, StoreError> {
    let (mut parts, mut keys, mut bytes) =
        (keys_from(store, access, &START, pattern.prefix(), 0)?, Vec::new(), 0);
    while let Some(part) = parts.next().await {
        for (key, _) in part?.items {
            if pattern.matches(&key) {
                bytes += key.len() + size_of::<Reply>();
                keys.push(Reply::Text(key));
            }
        }
        if bytes > MAX_BYTES {
            return Err(StoreError::TooLarge("there are too many keys for one reply: use SCAN".into()));
        }
    }
    Ok(Reply::List(keys))
}

/// The first key after a random place.
async fn any(store: &Store, access: &Access) -> Result<Reply, StoreError> {
    let segments = store.ring.layout()?.segments.get();
    for segment in [rand::random_range(0..segments) as u16, 0] {
        let from = Cursor { segment: Segment(segment), after: Bytes::new() };
        let mut parts = keys_from(store, access, &from, Bytes::new(), 1)?;
        while let Some(part) = parts.next().await {
            if let Some((key, _)) = part?.items.into_iter().next() {
                return Ok(Reply::Text(key));
            }
        }
    }
    Ok(Reply::Null)
}

async fn count(store: &Store, access: &Access) -> Result<Reply, StoreError> {
    Ok(Reply::Integer(store.requests.count(Instant::now() + TIMEOUT, access).await? as i64))
}

/// Deletes the keys that are there.
async fn flush(store: &Store, access: &Access) -> Result<Reply, StoreError> {
    let mut parts = keys_from(store, access, &START, Bytes::new(), 0)?;
    while let Some(part) = parts.next().await {
        let delete = |(key, _)| async {
            let change = Change { condition: None, edit: Edit::Delete };
            let request = checked(key, Operation::Change(change), Consistency::Quorum)?;
            store.requests.carry_out(request, TIMEOUT, access).await
        };
        let mut deleted =
            futures_util::stream::iter(part?.items.into_iter().map(delete)).buffer_unordered(DELETES);
        while let Some(deleted) = deleted.next().await {
            deleted?;
        }
    }
    Ok(Reply::OK)
}
