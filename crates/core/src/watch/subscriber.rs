//! One client of a watch: its events, its marker, and the keys in which it is behind.
//!
//! After its queued events, a subscriber has what the [`Keys`] say, except for the keys that it has *missed*. It misses
//! a change if it is too slow or has no memory for it, and when it joins another watch. Only the key is noted then, and
//! it is read again when the queue is empty. So a slow subscriber skips values, and holds up no other.
//!
//! A subscriber catches up in *passes*. At the end of one it has all that the watch knew at its beginning. So its marker
//! moves on even if it is always behind.

use super::hint::RingKey;
use super::keys::{KEY_BYTES, Keys, Known};
use super::{Event, Marker, STALLED_AFTER};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::ring::node::Moment;
use std::collections::{BTreeMap, VecDeque};

/// A queue of this size only takes the results of reads that began while it was empty, or were requested then.
const QUEUE_BYTES: usize = 32 << 10;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Subscriber {
    events: VecDeque<Event>,
    events_bytes: usize,
    /// The reads up to this number began before the first of these events was queued.
    busy_after: u64,
    /// The reads up to this number began before it joined. They may return older versions than it has.
    joined_after: u64,
    /// The last marker that it got.
    pub(super) marker: Marker,
    pass: Pass,
    /// The missed keys for the next pass, with what it has of them.
    missed: BTreeMap<RingKey, Known>,
    /// The memory for these and those of the pass.
    pub(super) missed_bytes: usize,
    /// A key of the pass whose value it could not take although its queue was empty, and since when.
    refused: Option<(RingKey, Moment)>,
    /// Whether that has lasted too long.
    pub(super) is_starved: bool,
}

#[derive(Debug, Default)]
struct Pass {
    /// The missed keys that are left, with what the subscriber has of them.
    keys: BTreeMap<RingKey, Known>,
    /// The watch reads them up to this one.
    requested: Option<RingKey>,
    /// The marker of the watch when the pass began.
    marker: Option<Marker>,
    /// Whether it ends with [`Event::Synced`].
    syncs: bool,
}

/// The result of a read.
pub(super) struct Offer<'a> {
    pub(super) at: &'a RingKey,
    pub(super) record: &'a Record,
    /// What the watch knew of the key before.
    pub(super) before: Known,
    /// The number of the read, and the highest number so far.
    pub(super) number: u64,
    pub(super) highest: u64,
    pub(super) now: Moment,
}

impl Subscriber {
    pub(super) fn new(marker: Marker) -> Self {
        Subscriber { marker, ..Subscriber::default() }
    }

    pub(super) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub(super) fn is_behind(&self) -> bool {
        self.missed_bytes > 0
    }

    /// Moves to a watch whose reads have come to this number, and which may know something else of these keys.
    pub(super) fn join(&mut self, highest: u64, differing: &[(&RingKey, Known)]) {
        (self.joined_after, self.pass) = (highest, Pass::default());
        if planted(Mutant::JoinedWithoutComparing) {
            return;
        }
        differing.iter().for_each(|&(at, has)| self.miss(at.clone(), has));
    }

    /// Queues the record if the subscriber lacks it. Returns `false` if it has missed it.
    pub(super) fn offer(&mut self, offer: &Offer<'_>, has_memory: impl FnOnce() -> bool) -> bool {
        let &Offer { at, record, before, number, highest, now } = offer;
        let missed = self.pass.keys.get(at).or_else(|| self.missed.get(at)).copied();
        let is_old = number <= self.joined_after && !planted(Mutant::ReadFromBeforeJoining);
        // It may have got a later removal from its own watch, which this one has yet to read.
        let may_be_ahead = is_old && matches!(missed, Some(Known::Removed(_)));
        if may_be_ahead || missed.unwrap_or(before).lacks(record) {
            let is_requested = Some(at) <= self.pass.requested.as_ref() && self.pass.keys.contains_key(at);
            let is_full = self.events_bytes >= QUEUE_BYTES && number > self.busy_after && !is_requested;
            if is_old || is_full || !has_memory() {
                if is_requested {
                    self.request_again(at, now);
                } else if missed.is_none() {
                    // It needs an event even if the key is removed and collected before the next read.
                    let has = if matches!(before, Known::Removed(_)) { Known::Unsure } else { before };
                    self.miss(at.clone(), has);
                }
                return false;
            }
            if self.events.is_empty() {
                self.busy_after = highest;
            }
            self.push(Event::Changed(at.1.clone(), record.clone()));
        }
        if self.pass.keys.remove(at).or_else(|| self.missed.remove(at)).is_some() {
            self.refused.take_if(|(key, _)| key == at);
            self.missed_bytes -= KEY_BYTES + at.1.len();
            self.sync_if_complete();
        }
        true
    }

    /// Queues [`Event::Synced`] as soon as it has all that the watch knows now.
    pub(super) fn sync(&mut self) {
        self.pass.keys.append(&mut self.missed);
        self.pass.syncs = true;
        self.pass.requested = None;
        self.sync_if_complete();
    }

    /// If the queue is empty, has the next missed keys read at the moment `due`, at `most` so many.
    pub(super) fn catch_up(&mut self, keys: &mut Keys, most: usize, due: Moment) {
        if self.has_events() {
            return;
        }
        if self.pass.keys.is_empty() {
            self.begin_pass(None);
        }
        if self.pass.keys.keys().next() > self.pass.requested.as_ref() {
            for at in self.pass.keys.keys().take(most) {
                keys.read_again(at, due);
                self.pass.requested = Some(at.clone());
            }
        }
    }

    /// The next events, until they have `max_bytes`. `current` is the marker for all that the watch knows, if any.
    pub(super) fn take(&mut self, max_bytes: usize, current: Option<Marker>) -> Vec<Event> {
        let (mut events, mut bytes) = (Vec::new(), 0);
        // `Reset` and `Synced` end their message, so that a marker follows them at once.
        while bytes < max_bytes
            && matches!(events.last(), None | Some(Event::Changed(..)))
            && let Some(event) = self.events.pop_front()
        {
            // While the times of two nodes differ, a value may come again after its expiry, which no log records.
            if let Event::Changed(_, Record { value: Some(_), expires_at_ms: Some(at_ms), .. }) = event {
                for marker in self.pass.marker.iter_mut().chain([&mut self.marker]) {
                    marker.first_expiry_ms = marker.first_expiry_ms.min(at_ms);
                }
            }
            bytes += event.bytes();
            events.push(event);
        }
        self.events_bytes -= bytes;
        let is_current = !self.is_behind() || planted(Mutant::MarkerAheadOfSubscriber);
        match current {
            _ if self.has_events() => {}
            Some(current) if is_current => (self.marker, self.pass.marker) = (current, None),
            _ if self.pass.keys.is_empty() => self.begin_pass(current),
            _ => {}
        }
        events
    }

    pub(super) fn push(&mut self, event: Event) {
        self.events_bytes += event.bytes();
        self.events.push_back(event);
    }

    /// The last pass is complete, and its events were taken.
    fn begin_pass(&mut self, marker: Option<Marker>) {
        let next = Pass { keys: std::mem::take(&mut self.missed), marker, ..Pass::default() };
        if let Some(reached) = std::mem::replace(&mut self.pass, next).marker {
            self.marker = reached;
        }
    }

    fn request_again(&mut self, at: &RingKey, now: Moment) {
        self.pass.requested = None;
        if !self.has_events() {
            let (_, since) = self.refused.get_or_insert_with(|| (at.clone(), now));
            self.is_starved |= now >= *since + STALLED_AFTER;
        }
    }

    fn miss(&mut self, at: RingKey, has: Known) {
        self.missed_bytes += KEY_BYTES + at.1.len();
        self.missed.insert(at, has);
    }

    fn sync_if_complete(&mut self) {
        let is_complete = self.pass.keys.is_empty() || planted(Mutant::SyncedWhileBehind);
        if is_complete && std::mem::take(&mut self.pass.syncs) {
            self.push(Event::Synced);
        }
    }
}
