//! The keys of one watch: which values it has reported, and which keys have to be read, when.
//!
//! One read of a key runs at a time. Reads are linearizable, so the versions that they return never go back.

use super::feed::Unreported;
use super::hint::{Hint, HintKind, Rank, RingKey};
use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::ring::node::Moment;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// The pause before a key is read again. It doubles each time, up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(10);

/// See [`FIRST_PAUSE`].
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// A hint is given up if no read has returned its version for this long. Its entry was probably never committed.
const HINT_TIMEOUT: Duration = Duration::from_secs(30);

/// A key is read this long after its value has expired here, because the clock of its leader may be behind.
const AFTER_EXPIRY: Duration = Duration::from_millis(20);

/// The memory for a key besides its bytes, in trees whose nodes are half full.
pub(super) const KEY_BYTES: usize = 240;

/// The further memory for a key that has to be read.
const PENDING_BYTES: usize = 400;

/// Why a key is read. Changes come first, so that a long listing doesn't delay them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Reason {
    Change,
    Listing,
}

/// What the client has of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Known {
    Nothing,
    /// No value, and it needs no event for a removal up to this version. A watch with a [horizon](super::horizon) has
    /// this instead of `Nothing`.
    Removed(Version),
    /// It may have any value from before its marker.
    Unsure,
    /// The value of this version. `shown` is its version for clients, if this watch has reported it.
    Value {
        version: Version,
        shown: Option<Version>,
        expires_at_ms: Option<u64>,
    },
}

impl Known {
    /// Whether a client that has this has to get the record that a read has returned.
    pub(super) fn lacks(self, record: &Record) -> bool {
        let shown = record.value.as_ref().map(|_| record.shown_version());
        match self {
            Known::Nothing => shown.is_some(),
            Known::Removed(known) => {
                shown.is_some() || (record.shown_version() > known && !record.is_placeholder())
            }
            Known::Unsure => true,
            // A value that expires is confirmed, because by the time of this node it may have expired already.
            Known::Value { version, shown: None, expires_at_ms } => {
                shown.is_none() || version != record.version || expires_at_ms.is_some()
            }
            Known::Value { shown: before, .. } => before != shown,
        }
    }
}

#[derive(Debug)]
struct Key {
    known: Known,
    pending: Option<Box<Pending>>,
}

/// A key that has to be read.
#[derive(Debug, Default)]
struct Pending {
    hints: Vec<OpenHint>,
    /// Its place in a queue.
    queued: Option<(Reason, Moment)>,
    /// The number of the read that is running.
    reading: Option<u64>,
    pause: Duration,
    /// Since when its reads fail.
    failing: Option<Moment>,
    /// See [`Keys::await_pending`].
    is_awaited: bool,
    /// Whether a subscriber has missed the key, and so needs the result of a read.
    is_missed: bool,
}

/// A hint that is not done.
#[derive(Debug)]
struct OpenHint {
    answer: Arc<Unreported>,
    /// What a read has to return at least; `None` if any read will do that begins later.
    rank: Option<Rank>,
    /// When the first read after it began.
    tried: Option<Moment>,
}

/// What follows from a read.
#[derive(Default)]
pub(super) struct Finding {
    /// What the client had of the key; `None` if the read has failed or doesn't count.
    pub(super) before: Option<Known>,
    /// The ids of the feeds of which a hint was given up.
    pub(super) given_up: Vec<u64>,
    /// How long the reads of the key have failed.
    pub(super) failing_for: Duration,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Keys {
    /// Whether the client may have values of keys that are not here.
    pub(super) is_partial: bool,
    all: BTreeMap<RingKey, Key>,
    /// The keys to read, for each [`Reason`], by when.
    queues: [BTreeSet<(Moment, RingKey)>; 2],
    /// The client's values that will expire, by when.
    expiring: BTreeSet<(u64, RingKey)>,
    /// Those whose time has come, until they were read.
    expired: BTreeSet<(u64, RingKey)>,
    /// See [`horizon`](super::horizon).
    horizon: Option<Version>,
    /// The keys whose removals are after the horizon, by their versions.
    removed: BTreeSet<(Version, RingKey)>,
    awaited: usize,
    bytes: usize,
}

impl Keys {
    /// Takes a hint of an owner's answer. If the key has to be read, that is `due` then.
    pub(super) fn hinted(
        &mut self,
        at: &RingKey,
        hint: &Hint,
        answer: &Arc<Unreported>,
        reason: Reason,
        due: Moment,
    ) {
        let rank = hint.rank();
        match (self.all.get_mut(at), hint.kind) {
            (Some(Key { known: Known::Value { version, .. }, .. }), _) if (*version, false) >= rank => {}
            (None, HintKind::Collected) if !self.is_partial => {}
            (key, HintKind::Collected) => {
                // All owners have had this removal, and the read will find no trace of it.
                let is_unreported =
                    matches!(key, Some(Key { known: Known::Removed(known), .. }) if *known < hint.version);
                // No read can return this version any more.
                let open = key.and_then(|key| key.pending.as_mut()).into_iter().flat_map(|it| &mut it.hints);
                open.filter(|open| open.rank <= Some(rank))
                    .for_each(|open| (open.rank, open.tried) = (None, None));
                self.open(at, None, answer, reason, due);
                if is_unreported {
                    self.know(at, Known::Unsure);
                }
            }
            _ => self.open(at, Some(rank), answer, reason, due),
        }
    }

    /// Forgets a key without reading it, if all these feeds have listed one tombstone that needs no event.
    pub(super) fn skip_if_deleted(&mut self, at: &RingKey, mut feeds: impl Iterator<Item = Option<u64>>) {
        let Some(Key { known, pending: Some(pending) }) = self.all.get(at) else { return };
        let Pending { ref hints, queued: Some((Reason::Listing, due)), is_missed: false, .. } = **pending
        else {
            return;
        };
        let Some(rank @ Some((version, true))) = hints.first().map(|hint| hint.rank) else { return };
        if known.lacks(&Record::tombstone(version)) {
            return;
        }
        let has_listed = |feed| hints.iter().any(|hint| Some(hint.answer.feed) == feed);
        let have_all_listed = feeds.all(has_listed) || planted(Mutant::TombstoneOfOneTrusted);
        if have_all_listed && hints.iter().all(|hint| hint.rank == rank) {
            self.awaited -= usize::from(pending.is_awaited);
            self.queues[Reason::Listing as usize].remove(&(due, at.clone()));
            self.finish(at);
        }
    }

    /// Reads the keys in a range again that an owner `lacks`. They may have been deleted and collected.
    pub(super) fn doubt(
        &mut self,
        after: &RingKey,
        last: Option<&RingKey>,
        lacks: impl Fn(&RingKey) -> bool,
        answer: &Arc<Unreported>,
        now: Moment,
    ) {
        let later = self.all.range((Bound::Excluded(after), Bound::Unbounded)).map(|(at, _)| at);
        let within = later.take_while(|at| last.is_none_or(|last| *at <= last));
        for at in within.filter(|at| lacks(at)).cloned().collect::<Vec<_>>() {
            self.open(&at, None, answer, Reason::Listing, now);
        }
    }

    /// Notes that the client got this value or a newer one before its marker.
    pub(super) fn had(&mut self, at: &RingKey, version: Version, expires_at_ms: Option<u64>) {
        let key = self.key(at);
        let is_newer = !matches!(key.known, Known::Value { version: known, .. } if known >= version);
        if is_newer && key.pending.is_none() {
            self.know(at, Known::Value { version, shown: None, expires_at_ms });
        }
    }

    /// Queues the keys whose values have expired by the time `now_ms`.
    pub(super) fn expire(&mut self, now: Moment, now_ms: u64) {
        while self.next_expiry_ms().is_some_and(|at_ms| at_ms <= now_ms)
            && let Some((at_ms, at)) = self.expiring.pop_first()
        {
            self.queue(&at, Reason::Change, now + AFTER_EXPIRY);
            self.expired.insert((at_ms, at));
        }
    }

    /// Moves the horizon forward, and forgets the removals up to it.
    pub(super) fn set_horizon(&mut self, horizon: Version) {
        self.horizon = Some(horizon);
        while self.removed.first().is_some_and(|(version, _)| *version <= horizon)
            && let Some((_, at)) = self.removed.pop_first()
        {
            self.forget_if_unused(&at);
        }
    }

    /// Takes up to `most` keys that are due, for the read with this number.
    pub(super) fn take_due(&mut self, number: u64, most: usize, now: Moment) -> Vec<Bytes> {
        let mut keys = Vec::new();
        // A listing gets a part, so that it ends even if changes never do.
        for (reason, most) in [(Reason::Listing, most / 4), (Reason::Change, most), (Reason::Listing, most)] {
            while keys.len() < most
                && self.queues[reason as usize].first().is_some_and(|(due, _)| *due <= now)
                && let Some((_, at)) = self.queues[reason as usize].pop_first()
            {
                let pending = self.pending(&at);
                (pending.queued, pending.reading) = (None, Some(number));
                pending.hints.iter_mut().for_each(|hint| _ = hint.tried.get_or_insert(now));
                keys.push(at.1);
            }
        }
        keys
    }

    /// Takes the result of the read with this number; `None` if it failed.
    pub(super) fn read(
        &mut self,
        number: u64,
        at: &RingKey,
        record: Option<&Record>,
        now: Moment,
    ) -> Finding {
        let Some(Key { known, pending: Some(pending) }) = self.all.get_mut(at) else {
            return Finding::default();
        };
        if pending.reading.take_if(|reading| *reading == number).is_none() {
            return Finding::default();
        }
        let Some(record) = record else {
            pending.hints.iter_mut().for_each(|hint| hint.tried = None);
            let (again, failing_for) = (now + pending.back_off(), now - *pending.failing.get_or_insert(now));
            self.queue(at, Reason::Change, again);
            return Finding { failing_for, ..Finding::default() };
        };
        pending.failing = None;
        let Record { version, expires_at_ms, .. } = *record;
        let shown = record.value.as_ref().map(|_| record.shown_version());
        let before = *known;
        self.awaited -= usize::from(std::mem::take(&mut pending.is_awaited));
        let (given_up, again) = (pending.close((version, shown.is_none()), now), pending.next_read(now));
        let after = match (shown, before, self.horizon) {
            (Some(_), _, _) => Known::Value { version, shown, expires_at_ms },
            (None, _, None) => Known::Nothing,
            (None, Known::Removed(known), Some(_)) => Known::Removed(version.max(known)),
            (None, _, Some(horizon)) => Known::Removed(version.max(horizon)),
        };
        self.know(at, after);
        match again {
            Some(again) => self.queue(at, Reason::Change, again),
            None => self.finish(at),
        }
        Finding { before: Some(before), given_up, ..Finding::default() }
    }

    /// Queues a key for a subscriber that has missed it, unless it is being read.
    pub(super) fn read_again(&mut self, at: &RingKey, due: Moment) {
        self.pending(at).is_missed = true;
        self.queue(at, Reason::Listing, due);
    }

    /// The keys of which the client of another watch may have something else, with what it has.
    ///
    /// A value that this watch has only seen in an owner's listing may have been deleted before its marker. The other
    /// client is only sure to know that if it `began_later`.
    pub(super) fn differing<'a>(
        &'a self,
        other: &'a Keys,
        began_later: bool,
    ) -> impl Iterator<Item = (&'a RingKey, Known)> {
        let mut both = [self, other].map(|keys| keys.all.iter().peekable());
        let horizon = self.horizon.max(other.horizon);
        let all = std::iter::from_fn(move || {
            let at = both.iter_mut().filter_map(|keys| Some(keys.peek()?.0)).min()?;
            let [ours, theirs] = both.each_mut().map(|keys| keys.next_if(|(next, _)| *next == at));
            let ours = ours.map_or(self.absent(), |(_, key)| key.known);
            let theirs = theirs.map_or(other.absent(), |(_, key)| key.known);
            Some((at, [ours, theirs]))
        });
        all.filter_map(move |(at, known)| match known {
            [Known::Nothing, Known::Nothing] => None,
            [Known::Removed(ours), Known::Removed(theirs)]
                if ours == theirs || Some(ours.max(theirs)) <= horizon =>
            {
                None
            }
            [Known::Value { version, shown, .. }, Known::Value { version: theirs, .. }]
                if version == theirs && (shown.is_some() || began_later) =>
            {
                None
            }
            [_, theirs] => Some((at, theirs)),
        })
    }

    /// From now on, [`Keys::awaits_any`] is true until each key that is pending now was read.
    pub(super) fn await_pending(&mut self) {
        for pending in self.all.values_mut().filter_map(|key| key.pending.as_mut()) {
            pending.is_awaited = true;
            self.awaited += 1;
        }
    }

    pub(super) fn awaits_any(&self) -> bool {
        self.awaited > 0
    }

    /// How many keys wait to be read for this reason.
    pub(super) fn queued(&self, reason: Reason) -> usize {
        self.queues[reason as usize].len()
    }

    /// When the next read is due.
    pub(super) fn next_read(&self) -> Option<Moment> {
        self.queues.iter().filter_map(|queue| Some(queue.first()?.0)).min()
    }

    /// When [`Keys::expire`] has something to do.
    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        self.expiring.first().map(|(at_ms, _)| *at_ms).filter(|_| !planted(Mutant::ExpiryUnwatched))
    }

    /// When the first of the client's values expires, or has expired.
    pub(super) fn first_expiry_ms(&self) -> u64 {
        let first = self.expired.first().into_iter().chain(self.expiring.first());
        first.map(|(at_ms, _)| *at_ms).min().unwrap_or(u64::MAX)
    }

    /// The memory for all keys.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn open(
        &mut self,
        at: &RingKey,
        rank: Option<Rank>,
        answer: &Arc<Unreported>,
        reason: Reason,
        now: Moment,
    ) {
        let hints = &mut self.pending(at).hints;
        let is_alike = |open: &&mut OpenHint| {
            open.tried.is_none() && open.answer.feed == answer.feed && open.rank.is_some() == rank.is_some()
        };
        match hints.iter_mut().find(is_alike) {
            Some(open) => open.rank = open.rank.max(rank),
            None => hints.push(OpenHint { answer: answer.clone(), rank, tried: None }),
        }
        self.queue(at, reason, now);
    }

    /// Queues a key, unless it is being read or has a better place already.
    fn queue(&mut self, at: &RingKey, reason: Reason, due: Moment) {
        let pending = self.pending(at);
        if pending.reading.is_some() || pending.queued.is_some_and(|queued| queued <= (reason, due)) {
            return;
        }
        if let Some((reason, due)) = pending.queued.replace((reason, due)) {
            self.queues[reason as usize].remove(&(due, at.clone()));
        }
        self.queues[reason as usize].insert((due, at.clone()));
    }

    fn know(&mut self, at: &RingKey, known: Known) {
        let expiry = |known| match known {
            Known::Value { expires_at_ms, .. } => expires_at_ms.map(|at_ms| (at_ms, at.clone())),
            Known::Nothing | Known::Removed(_) | Known::Unsure => None,
        };
        let before = std::mem::replace(&mut self.key(at).known, known);
        if let Some(old) = expiry(before) {
            self.expiring.remove(&old);
            self.expired.remove(&old);
        }
        self.expiring.extend(expiry(known));
        if let Some(version) = self.recent_removal(before) {
            self.removed.remove(&(version, at.clone()));
        }
        if let Some(version) = self.recent_removal(known) {
            self.removed.insert((version, at.clone()));
        }
    }

    /// The version of a removal that is after the horizon.
    fn recent_removal(&self, known: Known) -> Option<Version> {
        let Known::Removed(version) = known else { return None };
        (Some(version) > self.horizon).then_some(version)
    }

    /// What a client with all its values has of a key that is not here.
    fn absent(&self) -> Known {
        self.horizon.map_or(Known::Nothing, Known::Removed)
    }

    /// Ends the reads of a key.
    fn finish(&mut self, at: &RingKey) {
        self.bytes -= PENDING_BYTES;
        self.key(at).pending = None;
        self.forget_if_unused(at);
    }

    /// Forgets a key that has no value, no recent removal and no read to come. So deleted keys take no memory.
    fn forget_if_unused(&mut self, at: &RingKey) {
        let Some(&Key { known: known @ (Known::Nothing | Known::Removed(_)), pending: None }) =
            self.all.get(at)
        else {
            return;
        };
        if self.recent_removal(known).is_none() {
            self.all.remove(at);
            self.bytes -= KEY_BYTES + at.1.len();
        }
    }

    fn key(&mut self, at: &RingKey) -> &mut Key {
        self.key_and_bytes(at).0
    }

    fn pending(&mut self, at: &RingKey) -> &mut Pending {
        let (key, bytes) = self.key_and_bytes(at);
        key.pending.get_or_insert_with(|| {
            *bytes += PENDING_BYTES;
            Box::default()
        })
    }

    /// A key, which is added if it is new, and the count of the memory.
    fn key_and_bytes(&mut self, at: &RingKey) -> (&mut Key, &mut usize) {
        let known = if self.is_partial { Known::Unsure } else { self.absent() };
        let key = self.all.entry(at.clone()).or_insert_with(|| {
            self.bytes += KEY_BYTES + at.1.len();
            Key { known, pending: None }
        });
        (key, &mut self.bytes)
    }
}

impl Pending {
    /// Removes the hints that are done after a read of this rank, and those that are given up. Returns the feeds of
    /// the latter.
    fn close(&mut self, read: Rank, now: Moment) -> Vec<u64> {
        self.hints.retain(|hint| hint.rank.map_or(hint.tried.is_none(), |rank| rank > read));
        let is_old = |hint: &mut OpenHint| hint.tried.is_some_and(|tried| now >= tried + HINT_TIMEOUT);
        self.hints.extract_if(.., is_old).map(|hint| hint.answer.feed).collect()
    }

    /// When to read the key again, if any hints are left.
    fn next_read(&mut self, now: Moment) -> Option<Moment> {
        let has_new = self.hints.iter().any(|hint| hint.tried.is_none());
        (!self.hints.is_empty()).then(|| if has_new { now } else { now + self.back_off() })
    }

    fn back_off(&mut self) -> Duration {
        self.pause = (self.pause * 2).clamp(FIRST_PAUSE, LONGEST_PAUSE);
        self.pause
    }
}

#[cfg(any(test, feature = "testing"))]
impl Keys {
    /// See [`Watch::check`](super::Watch::check).
    pub(super) fn check(&self) -> Result<(), &'static str> {
        use crate::testing::ensure;
        let (mut queues, mut expiries) = (<[BTreeSet<_>; 2]>::default(), BTreeSet::new());
        let (mut awaited, mut bytes) = (0, 0);
        let mut removed = BTreeSet::new();
        for (at, Key { known, pending }) in &self.all {
            bytes += KEY_BYTES + at.1.len() + pending.as_ref().map_or(0, |_| PENDING_BYTES);
            if let Known::Value { expires_at_ms: Some(at_ms), .. } = known {
                expiries.insert((*at_ms, at.clone()));
            }
            removed.extend(self.recent_removal(*known).map(|version| (version, at.clone())));
            let Some(pending) = pending else { continue };
            ensure(
                pending.queued.is_some() != pending.reading.is_some(),
                "a pending key is queued or being read",
            )?;
            pending.queued.inspect(|(reason, due)| _ = queues[*reason as usize].insert((*due, at.clone())));
            awaited += usize::from(pending.is_awaited);
        }
        ensure(queues == self.queues, "the queues have the keys that know their places")?;
        ensure(expiries == &self.expiring | &self.expired, "each value that expires is listed")?;
        ensure(removed == self.removed, "each removal after the horizon is listed")?;
        ensure((awaited, bytes) == (self.awaited, self.bytes), "the counts are those of the keys")
    }
}
