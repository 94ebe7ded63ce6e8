//! How a replica answers the polls of [watches](crate::watch). Hints need not be durable, since no client sees them.

use super::change_log::ChangeLog;
use super::{Refusal, Replica};
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::replica::engine::Engine;
use crate::request::question::{Direction, Stretch};
use crate::ring::segment_set::SegmentSet;
use crate::watch::hint::{Extent, Hint, HintKind, Hints, Listed, Poll, RingKey, Scope};
use bytes::Bytes;
use std::sync::{MutexGuard, PoisonError};

/// The most segments that one page of a listing reads. Each may need the disk, even if it has no such key.
const SEGMENTS: usize = 256;

impl<E: Engine> Replica<E> {
    /// The change log. The driver puts one here at the first poll, and removes it some time after the last.
    pub fn change_log(&self) -> MutexGuard<'_, Option<ChangeLog>> {
        self.change_log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Logs changes that are visible already. The caller still holds the guard of its write.
    pub(super) fn log(&self, hints: impl Iterator<Item = Hint>) {
        if let Some(log) = &mut *self.change_log() {
            hints.filter(|hint| hint.version != Version::ABSENT).for_each(|hint| log.push(hint));
        }
    }

    /// Answers a poll at once, with about `max_bytes` of changes and as many of listed records; `None` without a log.
    /// Blocks only if the poll asks for a listing.
    pub fn hints(&self, poll: &Poll, max_bytes: usize) -> Result<Option<Hints>, Refusal> {
        // The position comes before the listing and its bitmap, so that no record is missing from both.
        let Some(from) = poll.from.or_else(|| self.change_log().as_ref().map(ChangeLog::end)) else {
            return Ok(None);
        };
        let mut uncommitted = Vec::new();
        let list = |after| self.list(&poll.scope, after, max_bytes, &mut uncommitted);
        let listed = poll.list_after.as_ref().map(list).transpose()?;
        if planted(Mutant::ListingIgnoresTail) {
            uncommitted.clear();
        }
        if listed.is_some() {
            // A write in progress may be in the listing, and not yet in the log.
            drop(self.writing.write());
        }
        let epoch = self.layout().epoch;
        Ok(self.change_log().as_ref().map(|log| {
            let (mut changed, next, extent) = log.read(&poll.scope, from, max_bytes);
            changed.extend(uncommitted);
            Hints { epoch, changed, next, extent, listed: listed.filter(|_| extent == Extent::All) }
        }))
    }

    /// Lists the records of the engine. Those in the tails of logs go to `uncommitted`. They count as changes, because a
    /// watch takes some listed records as final.
    fn list(
        &self,
        scope: &Scope,
        (first, after): &RingKey,
        max_bytes: usize,
        uncommitted: &mut Vec<Hint>,
    ) -> Result<Listed, Refusal> {
        let (layout, empty) = self.read_at_one_layout(|_| match scope {
            Scope::Key(_) => (self.layout(), SegmentSet::default()),
            Scope::Prefix(prefix) => (self.layout(), self.find_empty(prefix)),
        });
        let is_key = matches!(scope, Scope::Key(_));
        let segments =
            scope.segments(&layout).filter(|segment| segment >= first && !empty.contains(*segment));
        let (mut hints, mut bytes) = (Vec::new(), 0);
        for (count, slot) in segments.filter_map(|segment| layout.slot(self.me, segment)).enumerate() {
            let segment = self.check_whole(slot)?.segment;
            if count == SEGMENTS || bytes > max_bytes {
                return Ok(Listed { hints, next: Some((segment, Bytes::new())) });
            }
            let after = if segment == *first { after.clone() } else { Bytes::new() };
            // A key is the first one with itself as prefix.
            let (prefix, max_bytes) = (scope.bytes().clone(), if is_key { 0 } else { max_bytes });
            let page = self.scan_page(
                slot,
                &Stretch {
                    segment,
                    prefix,
                    after,
                    direction: Direction::Forward,
                    keys_only: true,
                    max_bytes,
                },
            )?;
            let next =
                page.records.last().filter(|_| !page.last && !is_key).map(|(key, _)| (segment, key.clone()));
            for (key, record) in page.records.into_iter().filter(|(key, _)| scope.contains(key)) {
                if let Some(version) = record.promised {
                    // A read of a tombstone with this version ends this hint, too.
                    let hint = Hint { key: key.clone(), version, kind: HintKind::Value(None) };
                    bytes += hint.bytes();
                    uncommitted.push(hint);
                }
                if record.version != Version::ABSENT {
                    let hint = Hint::of(key, &record);
                    bytes += hint.bytes();
                    hints.push(hint);
                }
            }
            if next.is_some() {
                return Ok(Listed { hints, next });
            }
        }
        Ok(Listed { hints, next: None })
    }
}
