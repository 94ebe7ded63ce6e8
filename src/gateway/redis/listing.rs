//! Carries out [queries](Query). Those for all keys of a database read the ring in the order of its segments.
//!
//! The cursor of `SCAN` is a [position](Position) on the ring, so any node can continue it, and none remembers
//! anything. A call returns whole segments. If a segment is too large for one reply, its keys are divided by their
//! hashes.

use super::flush::flush;
use super::{Client, channels, info, sentinel};
use crate::core::record::Record;
use crate::core::record::database::Database;
use crate::core::ring::layout::Layout;
use crate::core::ring::token::{Segment, Token};
use crate::gateway::offload;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::requests::scan::Scanning;
use crate::wire::budget::Budget;
use crate::wire::convert;
use bytes::Bytes;
use futures_util::TryStreamExt;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use thrifty_redis::action::type_name;
use thrifty_redis::commands::{Query, Scan};
use thrifty_redis::pattern::Pattern;
use thrifty_redis::reply::Reply;
use tokio::time::Instant;

/// How long a listing may take.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The most memory for the reply to `KEYS`.
const MAX_BYTES: usize = 16 << 20;

/// The same for `SCAN`.
const PAGE_BYTES: usize = 2 << 20;

/// A query with the name of its command.
pub(super) struct Listing {
    pub(super) name: &'static str,
    /// It is boxed, because every command's task has space for a listing.
    pub(super) query: Box<Query>,
}

impl Listing {
    pub(super) async fn carry_out(self, client: &Client, access: &Access) -> Reply {
        let lister = Lister { store: &client.store, access, budget: &client.budget };
        let listed = match *self.query {
            Query::Scan(scan) => lister.page(scan).await,
            Query::Keys(database, pattern) => lister.all(database, &pattern).await,
            Query::RandomKey(database) => lister.any(database).await,
            Query::Count(database) => lister.count(database).await.map(|count| Reply::Integer(count as i64)),
            Query::Flush(database) => Ok(flush(database, &client.store, access, TIMEOUT).await),
            Query::Info(sections) => Ok(info::reply_with_keys(&sections, client, access).await),
            Query::Time => Ok(Reply::time(client.store.requests.confirmed_time().await.clock_ms())),
            Query::Channels(query) => channels::reply(query, client, access).await,
            Query::Sentinel(query) => sentinel::reply(query, client).await,
        };
        listed.unwrap_or_else(|error| super::host::outcome(&error).into_error(true))
    }
}

/// The place of a key in the order of `SCAN`: its segment, and 32 other bits of its token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Position(Segment, u32);

/// Is set in a cursor inside a segment. JavaScript knows whole numbers of 53 bits, so a cursor has fewer.
const INSIDE: u64 = 1 << 48;

impl Position {
    fn of_key(key: &[u8], layout: &Layout) -> Self {
        Position(layout.segment(key), Token::of(key).0 as u32)
    }

    fn of_cursor(cursor: u64) -> Self {
        Position(Segment(cursor as u16), if cursor & INSIDE == 0 { 0 } else { (cursor >> 16) as u32 })
    }

    fn cursor(self) -> u64 {
        u64::from(self.0.0) | if self.1 == 0 { 0 } else { INSIDE | u64::from(self.1) << 16 }
    }
}

/// The first keys in the order of `SCAN`, as many as fit into a reply.
#[derive(Default)]
struct Page {
    keys: BTreeSet<(Position, Bytes)>,
    bytes: usize,
    /// The first position whose keys don't fit.
    end: Option<Position>,
}

impl Page {
    fn add(&mut self, position: Position, key: Bytes) {
        self.bytes += reply_bytes(&key);
        self.keys.insert((position, key));
        while let Some((last, key)) = self.keys.last()
            && (self.bytes > PAGE_BYTES || self.end.is_some_and(|end| *last >= end))
        {
            self.bytes -= reply_bytes(key);
            self.end = Some(self.end.map_or(*last, |end| end.min(*last)));
            self.keys.pop_last();
        }
    }
}

fn reply_bytes(key: &[u8]) -> usize {
    key.len() + size_of::<Reply>()
}

/// A stored key as clients know it. It is a copy, so that it doesn't keep a whole page in memory.
fn named(stored: &[u8]) -> Bytes {
    Bytes::copy_from_slice(Database::of(stored).1)
}

/// The items whose keys match. For a long key and a long pattern, that takes millions of steps.
async fn matching(items: Vec<(Bytes, Record)>, pattern: &Pattern) -> impl Iterator<Item = (Bytes, Record)> {
    let (work, pattern) = (pattern.work(items.iter().map(|(key, _)| key.len()).sum()), pattern.clone());
    let matching = move |item: (Bytes, Record)| pattern.matches(Database::of(&item.0).1).then_some(item);
    offload::map(work, items, matching).await.into_iter().flatten()
}

/// Carries out listings for a user.
struct Lister<'a> {
    store: &'a Store,
    access: &'a Access,
    /// The memory of the connection, which counts a reply while it is collected.
    budget: &'a Arc<Budget>,
}

impl Lister<'_> {
    async fn keys(&self, prefix: Bytes, from: Segment, at_least: u64) -> Result<Scanning, StoreError> {
        self.store.requests.scan_keys(prefix, from, at_least, Instant::now() + TIMEOUT, self.access).await
    }

    /// The next keys. Those that don't match count as well, so that the call ends soon.
    async fn page(
        &self,
        Scan { database, cursor, pattern, count, only_type }: Scan,
    ) -> Result<Reply, StoreError> {
        let from = Position::of_cursor(cursor);
        let (layout, mut page, mut next) = (self.store.ring.layout()?, Page::default(), 0);
        let mut parts = self.keys(database.stored(pattern.prefix()), from.0, count).await?;
        let held = self.budget.nothing();
        while page.end.is_none_or(|end| next <= u64::from(end.0.0))
            && let Some(part) = parts.try_next().await?
        {
            for (key, record) in matching(part.items, &pattern).await {
                let has_type = |name: &Bytes| name.eq_ignore_ascii_case(type_name(&record).as_bytes());
                let position = Position::of_key(&key, &layout);
                if position >= from && only_type.as_ref().is_none_or(has_type) {
                    page.add(position, named(&key));
                }
            }
            held.grow(page.bytes.saturating_sub(held.bytes()))?;
            next = match part.next.is_empty() {
                true => 0,
                false => convert::page_token(&part.next, layout.segments)?.segment.0.into(),
            };
        }
        let keys = page.keys.into_iter().map(|(_, key)| Reply::Text(key)).collect();
        Ok(Reply::List(vec![
            Reply::text(page.end.map_or(next, Position::cursor).to_string()),
            Reply::List(keys),
        ]))
    }

    async fn all(&self, database: Database, pattern: &Pattern) -> Result<Reply, StoreError> {
        let mut parts = self.keys(database.stored(pattern.prefix()), Segment(0), u64::MAX).await?;
        let (mut keys, mut bytes, held) = (Vec::new(), 0, self.budget.nothing());
        while let Some(part) = parts.try_next().await? {
            for key in matching(part.items, pattern).await.map(|(key, _)| named(&key)) {
                bytes += reply_bytes(&key);
                keys.push(Reply::Text(key));
            }
            if bytes > MAX_BYTES {
                return Err(StoreError::TooLarge("the reply to KEYS has at most 16 MiB: use SCAN".into()));
            }
            held.grow(bytes - held.bytes())?;
        }
        Ok(Reply::List(keys))
    }

    /// A key of the first segment that has any, after a random place.
    async fn any(&self, database: Database) -> Result<Reply, StoreError> {
        let segments = self.store.ring.layout()?.segments.get();
        let below = |end: usize| self.store.ring.location().sources().random::<u32>() as usize % end;
        for segment in [below(segments) as u16, 0] {
            let mut parts = self.keys(database.prefix().into(), Segment(segment), 1).await?;
            while let Some(part) = parts.try_next().await? {
                if !part.items.is_empty() {
                    return Ok(Reply::Text(named(&part.items[below(part.items.len())].0)));
                }
            }
        }
        Ok(Reply::Null)
    }

    async fn count(&self, database: Database) -> Result<u64, StoreError> {
        if database == Database::default() {
            return self.store.requests.count(Instant::now() + TIMEOUT, self.access).await;
        }
        let parts = self.keys(database.prefix().into(), Segment(0), u64::MAX).await?;
        parts.try_fold(0, async |count, part| Ok(count + part.items.len() as u64)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_that_exceeds_a_reply_is_divided_without_gaps_or_repeats() {
        // Three keys share each position, and they arrive in another order.
        let key =
            |number: u32| (Position(Segment(7), number * 919 % 500), Bytes::from(format!("{number:4000}")));
        let (mut from, mut listed) = (Some(Position(Segment(7), 0)), Vec::new());
        while let Some(position) = from {
            let mut page = Page::default();
            (0..1_500).map(key).filter(|(at, _)| *at >= position).for_each(|(at, key)| page.add(at, key));
            assert!(!page.keys.is_empty() && page.bytes <= PAGE_BYTES);
            from = page.end.map(|end| Position::of_cursor(end.cursor()));
            listed.extend(page.keys);
        }
        assert!(listed.into_iter().eq((0..1_500).map(key).collect::<BTreeSet<_>>()));
    }

    #[test]
    fn a_cursor_that_is_not_inside_a_segment_begins_that_segment() {
        assert_eq!(Position::of_cursor(0xffff_ffff << 16 | 7), Position(Segment(7), 0));
    }
}
