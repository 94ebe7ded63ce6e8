//! One watch, as the node drives it that serves its clients: hints and results of reads go in, events come out.
//!
//! The watch asks each owner of its keys for [hints](hint). An owner first lists the records that it has, and then
//! names each one that it stores. A hint is never shown. The watch reads the key at QUORUM, and reports what the read
//! returned if the client doesn't have it. A hint is done when a read has returned its version or a newer one.
//!
//! **The invariant** is about each owner alone: every record that it had at its position in the [`Marker`] was
//! reported, or a newer one. An acknowledged write is on a majority of its owners. So any majority of each segment is
//! *enough*: one of them has a hint of that write.
//!
//! An owner names a record when it [appends or copies](crate::sets) it, and the read waits until
//! that is committed. A write reaches only one set, and the new owners of a segment may have yet to copy it. So in a
//! ReadNew, the watch needs a majority of the old owners, too. An owner that skips entries has not acknowledged them.
//! No tombstone is forgotten before all owners have stored it, and so have named it.
//!
//! A key that the client doesn't have needs no read if all its owners list the same tombstone. No read can then return
//! an older value. So a long listing puts off the reads of tombstones until the other owners have listed them.
//!
//! An owner lists its records again if its log has a gap, or if it gets new segments. The other owners go on meanwhile,
//! and the client only gets what differs.
//!
//! **From a marker**, the watch doesn't know which values the client has. It needs to, for their expiry and for later
//! listings. So the owners list their records here, too. By the invariant, the client has those that are not in the log
//! after the marker. If the logs of too few owners reach back that far, the watch begins with [`Event::Reset`].
//!
//! **Clients share a watch**, as its *subscribers*. Each begins with a watch of its own, so only polls that were sent
//! after its start make it synced. Then it [joins](Watch::adopt) the node's watch of the same keys, which reads the keys
//! again in which the two differ.
//!
//! **A key may come and go** before the watch reads it. A client that keeps the current values needs no event for that.
//! One that waits for removals does, and gets it from a watch [with all removals](Watch::with_all_removals).
//!
//! | module | what it has |
//! | --- | --- |
//! | [`hint`] | the messages between a watch and an owner |
//! | `feed` | the state of one owner |
//! | `keys` | the state of each key |
//! | `horizon` | which removals are too old for an event |
//! | `subscriber` | the state of each client |
//! | `marker` | what a client needs to continue |

mod feed;
pub mod hint;
mod horizon;
mod keys;
mod marker;
mod subscriber;

pub use marker::Marker;

use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::record::wall::Time;
use crate::request::quorum::{Owners, majority};
use crate::ring::layout::Layout;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Epoch;
use bytes::Bytes;
use feed::Feed;
use hint::{Hint, HintKind, Hints, Poll, RING_START, RingKey, Scope};
use horizon::Horizon;
use keys::{Keys, Reason};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use subscriber::{Offer, Subscriber};

/// A watch has stalled if too few owners have answered for this long, or if the reads of a key have failed. Its
/// client should then try another node.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// While so many listed keys wait to be read, the owner that is ahead lists no more. The others stop at twice as many.
const MOST_LISTED: usize = 4096;

/// A listing of one page with at most so many records is short. Reading its deleted keys takes one round trip.
const SHORT_LISTING: usize = 128;

/// How long a tombstone of a long listing waits for those of the other owners.
const TOMBSTONE_DELAY: Duration = Duration::from_millis(250);

/// While so many changed keys wait to be read, further hints stay in the owners' logs.
const MOST_CHANGED: usize = 16_384;

/// A client doesn't join a watch that differs in more keys, or has more to read. That would delay its events.
const MOST_BEHIND: usize = 1024;

/// A new watch sends no poll that waits for this long. Its client has often joined another watch by then, and the owners
/// would keep these polls for seconds.
const FIRST_WAIT_AFTER: Duration = Duration::from_millis(10);

/// The pause before a key is read again whose value a subscriber could not take, although its queue was empty.
const OFFER_AGAIN: Duration = Duration::from_millis(50);

/// Names a client among all those of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SubscriberId(pub u64);

/// What a watch tells its client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The current values follow. At the next [`Event::Synced`], the client drops the keys that were not among them.
    Reset,
    /// A key has this record. It has no value if the key was deleted or has expired.
    Changed(Bytes, Record),
    /// The client has all writes that were acknowledged before the watch began.
    Synced,
}

impl Event {
    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        match self {
            Event::Changed(key, record) => size_of::<Event>() + key.len() + record.value_bytes(),
            Event::Reset | Event::Synced => size_of::<Event>(),
        }
    }
}

/// What the driver has to do for a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatchAction {
    /// Send this to an owner, and pass the answer to [`Watch::answered`] with this number. The watch no longer waits
    /// for earlier answers of that owner.
    Poll(NodeId, u64, Poll),
    /// Read keys at QUORUM, and pass each result to [`Watch::read`].
    Read {
        /// The number to pass with it.
        number: u64,
        /// The keys.
        keys: Vec<Bytes>,
    },
}

/// How far a watch is with its beginning.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    /// Too few owners have listed their records.
    Listing,
    /// Some of the listed keys were not read yet.
    Reading,
    Synced,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Watch {
    scope: Scope,
    layout: Arc<Layout>,
    /// The owners that answer reads, for each segment of the scope. Many segments have the same ones.
    read_sets: BTreeSet<Owners>,
    feeds: BTreeMap<NodeId, Feed>,
    keys: Keys,
    /// Set if it reports [all removals](Watch::with_all_removals).
    horizon: Option<Horizon>,
    progress: Progress,
    /// When it sent its first polls.
    began: Option<Moment>,
    /// If it continues from a marker: none of the client's values from before expires earlier than this.
    resumed_expiry_ms: Option<u64>,
    /// Whether that time may have come on some node.
    may_have_expired: bool,
    subscribers: BTreeMap<SubscriberId, Subscriber>,
    /// See [`Watch::take_news`].
    has_news: bool,
    /// The most keys that the driver reads at the same time.
    reads_at_once: usize,
    /// The number of the last poll or read.
    number: u64,
    /// Since when too few owners answer.
    polls_fail: Option<Moment>,
    /// Whether the reads of a key have failed for too long.
    is_unreadable: bool,
}

impl Watch {
    /// A watch for one client. It continues from a marker if it can, and otherwise begins with the current values.
    pub fn start(subscriber: SubscriberId, scope: Scope, marker: Marker, layout: Arc<Layout>) -> Self {
        let (read_sets, acquired) = owners(&scope, &layout);
        let feed = |(id, acquired)| {
            let holds = marker.ring == layout.ring.0 as u32 && acquired <= marker.epoch;
            (id, Feed::new(marker.position_of(id).filter(|_| holds)))
        };
        let mut watch = Watch {
            feeds: acquired.into_iter().map(feed).collect(),
            scope,
            layout,
            read_sets,
            keys: Keys::default(),
            horizon: None,
            progress: Progress::Listing,
            began: None,
            resumed_expiry_ms: Some(marker.first_expiry_ms),
            subscribers: [(subscriber, Subscriber::new(marker))].into(),
            may_have_expired: false,
            has_news: false,
            reads_at_once: 1,
            number: 0,
            polls_fail: None,
            is_unreadable: false,
        };
        watch.keys.is_partial = true;
        watch
    }

    /// Lets a new watch also report the delete or expiry of a value that its client has never got.
    pub fn with_all_removals(self) -> Self {
        Watch { horizon: Some(Horizon::default()), ..self }
    }

    /// Does what is due. The driver is `reading` so many keys, and can read so many `at_once`. To be called after
    /// anything has happened, and at the returned moment.
    pub fn advance(
        &mut self,
        now: Moment,
        time: Time,
        reading: usize,
        at_once: usize,
        out: &mut Vec<WatchAction>,
    ) -> Moment {
        let Time { now_ms, latest_ms, .. } = time;
        (self.began, self.reads_at_once) = (self.began.or(Some(now)), at_once);
        let reads = if self.wants_values() { at_once.saturating_sub(reading) } else { 0 };
        self.may_have_expired = self.resumed_expiry_ms.is_some_and(|at_ms| at_ms <= latest_ms);
        self.keys.expire(now, now_ms);
        self.begin(now);
        // The horizon is compared with versions, which are dates.
        self.move_horizon(now, time.clock_ms());
        let next_poll = self.poll(now, out);
        self.number += 1;
        let keys = self.keys.take_due(self.number, reads, now);
        let next_read = self.keys.next_read().filter(|_| keys.len() < reads);
        out.extend((!keys.is_empty()).then_some(WatchAction::Read { number: self.number, keys }));
        let is_blind =
            self.feeds.values().any(Feed::is_failing) && !self.are_enough(|feed| !feed.is_failing());
        self.polls_fail = is_blind.then(|| self.polls_fail.unwrap_or(now));
        let next_expiry = self.keys.next_expiry_ms().map(|at_ms| now + Duration::from_millis(at_ms - now_ms));
        [next_poll, next_read, next_expiry, self.stalls_at()]
            .into_iter()
            .flatten()
            .fold(now + STALLED_AFTER, Moment::min)
    }

    /// An owner has answered a poll; `None` if the poll has failed.
    pub fn answered(&mut self, from: NodeId, number: u64, hints: Option<Hints>, now: Moment) {
        let Some(feed) = self.feeds.get_mut(&from).filter(|feed| feed.asked == Some(number)) else { return };
        // With a newer layout, the keys may have owners that this watch doesn't ask.
        let Some(hints) = hints.filter(|hints| hints.epoch <= self.layout.epoch) else {
            return feed.failed(now);
        };
        let (after, answer) = (feed.list_after.clone(), feed.answered(number, &hints));
        let placed = |hint: Hint| {
            // The copy keeps no message in memory.
            let at: RingKey = (self.layout.segment(&hint.key), Bytes::copy_from_slice(&hint.key));
            self.scope.contains(&hint.key).then_some((at, hint))
        };
        for (at, hint) in hints.changed.into_iter().filter_map(placed) {
            if planted(Mutant::HintShown) && hint.kind == HintKind::Tombstone {
                let event = Event::Changed(hint.key.clone(), Record::tombstone(hint.version));
                self.subscribers.values_mut().for_each(|it| it.push(event.clone()));
            }
            self.keys.hinted(&at, &hint, &answer, Reason::Change, now);
        }
        let (Some(after), Some(listed)) = (after, hints.listed) else { return };
        let records: BTreeMap<RingKey, Hint> = listed.hints.into_iter().filter_map(placed).collect();
        let is_long = after != RING_START || listed.next.is_some() || records.len() > SHORT_LISTING;
        for (at, hint) in &records {
            match hint.kind {
                HintKind::Tombstone if !feed.is_resumed && is_long => {
                    self.keys.hinted(at, hint, &answer, Reason::Listing, now + TOMBSTONE_DELAY);
                }
                _ if !feed.is_resumed => self.keys.hinted(at, hint, &answer, Reason::Listing, now),
                HintKind::Value(expiry) if expiry.is_none() || expiry >= self.resumed_expiry_ms => {
                    self.keys.had(at, hint.version, expiry);
                }
                // A full owner replaces an expired value by a tombstone. Another one, whose time was behind, may have
                // returned the value after that was reported.
                HintKind::Tombstone if self.may_have_expired && self.keys.is_partial => {
                    self.keys.hinted(at, hint, &answer, Reason::Listing, now);
                }
                // The client knows that the value is gone.
                _ => {}
            }
        }
        if !feed.is_resumed {
            let lacks = |at: &RingKey| !records.contains_key(at) && self.layout.slot(from, at.0).is_some();
            self.keys.doubt(&after, listed.next.as_ref(), lacks, &answer, now);
        }
        if is_long && self.layout.next.is_none() {
            for (at, _) in records.iter().filter(|(_, hint)| hint.kind == HintKind::Tombstone) {
                let feeds = self.layout.current_owners(at.0).map(|id| self.feeds.get(&id)?.id);
                self.keys.skip_if_deleted(at, feeds);
            }
        }
    }

    /// A read has returned this record, see [`Record::as_read`]; `None` if it has failed. `reserve` takes the memory for
    /// its value from a subscriber's budget, and returns whether there was enough.
    pub fn read(
        &mut self,
        number: u64,
        key: Bytes,
        record: Option<Record>,
        now: Moment,
        mut reserve: impl FnMut(SubscriberId) -> bool,
    ) {
        let at = (self.layout.segment(&key), key);
        let finding = self.keys.read(number, &at, record.as_ref(), now);
        self.is_unreadable |= finding.failing_for >= STALLED_AFTER;
        if let (Some(record), Some(before)) = (&record, finding.before) {
            let offer = Offer { at: &at, record, before, number, highest: self.number, now };
            for (id, subscriber) in &mut self.subscribers {
                let due = if subscriber.offer(&offer, || reserve(*id)) { now } else { now + OFFER_AGAIN };
                subscriber.catch_up(&mut self.keys, self.reads_at_once, due);
                self.has_news |= subscriber.has_events() || subscriber.is_behind();
            }
        }
        // The invariant no longer holds for an owner that may still have the record. Its listing shows whether it does.
        let in_doubt = |feed: &&mut Feed| feed.id.is_some_and(|id| finding.given_up.contains(&id));
        self.feeds.values_mut().filter(in_doubt).for_each(|feed| *feed = Feed::new(None));
    }

    /// This is the layout that is installed here now.
    pub fn installed(&mut self, layout: Arc<Layout>) {
        let old = std::mem::replace(&mut self.layout, layout);
        if old.epoch == self.layout.epoch {
            return;
        }
        let (read_sets, acquired) = owners(&self.scope, &self.layout);
        let feed = |(id, acquired)| {
            let mut feed =
                self.feeds.remove(&id).filter(|_| acquired <= old.epoch).unwrap_or_else(|| Feed::new(None));
            // A listing ends with answers of this epoch, and a poll that waits would delay them.
            feed.asked.take_if(|_| self.progress == Progress::Listing);
            (id, feed)
        };
        (self.feeds, self.read_sets) = (acquired.into_iter().map(feed).collect(), read_sets);
        // A forced removal may have lost writes.
        if old.ring != self.layout.ring {
            self.reset();
        }
    }

    /// Takes over the subscribers of another watch of the same keys, which is then of no further use. Returns `false`
    /// if that one [may not join](Watch::may_join) yet, or if this one is too far behind.
    pub fn adopt(&mut self, other: &mut Watch, now: Moment) -> bool {
        assert_eq!(self.scope, other.scope, "only watches of the same keys are shared");
        assert_eq!(self.horizon.is_some(), other.horizon.is_some(), "and only those with the same events");
        if !self.is_current() || !other.may_join() || self.layout.ring != other.layout.ring {
            return false;
        }
        let differing =
            Vec::from_iter(self.keys.differing(&other.keys, other.began >= self.began).take(MOST_BEHIND));
        if differing.len() == MOST_BEHIND {
            return false;
        }
        other.subscribers.values_mut().for_each(|it| it.join(self.number, &differing));
        for (id, mut subscriber) in std::mem::take(&mut other.subscribers) {
            subscriber.catch_up(&mut self.keys, self.reads_at_once, now);
            self.subscribers.insert(id, subscriber);
        }
        true
    }

    /// Whether it is current, and its subscribers have taken all that it knows.
    pub fn may_join(&self) -> bool {
        self.subscribers.values().all(|it| !it.has_events() && !it.is_behind()) && self.is_current()
    }

    /// Forgets a client that is gone.
    pub fn unsubscribe(&mut self, subscriber: SubscriberId) {
        self.subscribers.remove(&subscriber);
    }

    /// Whether subscribers may have got events or missed changes since the last call.
    pub fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    /// Whether a subscriber has events to [take](Watch::take_events).
    pub fn has_events(&self, subscriber: SubscriberId) -> bool {
        self.subscribers[&subscriber].has_events()
    }

    /// The next events of a subscriber, until they have `max_bytes`, and the marker for a client that has them.
    pub fn take_events(
        &mut self,
        subscriber: SubscriberId,
        max_bytes: usize,
        now: Moment,
    ) -> (Vec<Event>, &Marker) {
        let current = self.marker();
        let subscriber = self.subscribers.get_mut(&subscriber).expect("it has not unsubscribed");
        let events = subscriber.take(max_bytes, current);
        subscriber.catch_up(&mut self.keys, self.reads_at_once, now);
        (events, &subscriber.marker)
    }

    /// Whether a subscriber has taken all its events. So the quickest one sets the pace of the reads.
    pub fn wants_values(&self) -> bool {
        !self.subscribers.values().all(Subscriber::has_events)
    }

    /// Whether any key waits to be read. If not, taking events needs no call of [`Watch::advance`].
    pub fn has_queued_reads(&self) -> bool {
        self.keys.next_read().is_some()
    }

    /// Whether a subscriber has lacked the memory for a value for too long. Its client should then try another node.
    pub fn is_starved(&self, subscriber: SubscriberId) -> bool {
        self.subscribers[&subscriber].is_starved
    }

    /// Whether this node can't keep the watch current.
    pub fn has_stalled(&self, now: Moment) -> bool {
        self.is_unreadable || self.stalls_at().is_some_and(|at| now >= at)
    }

    /// The memory that it takes, without its subscribers.
    pub fn bytes(&self) -> usize {
        self.keys.bytes() + self.read_sets.len() * size_of::<Owners>() + self.feeds.len() * size_of::<Feed>()
    }

    /// The memory for the keys that a subscriber has missed.
    pub fn missed_bytes(&self, subscriber: SubscriberId) -> usize {
        self.subscribers[&subscriber].missed_bytes
    }

    /// The marker for a client that has all that was read; `None` between a reset and the end of its listing.
    fn marker(&self) -> Option<Marker> {
        let earlier = if self.progress == Progress::Synced { u64::MAX } else { self.resumed_expiry_ms? };
        let position = |(id, feed): (&NodeId, &Feed)| Some((id.0 as u32, feed.reported()?));
        Some(Marker {
            ring: self.layout.ring.0 as u32,
            epoch: self.layout.epoch,
            first_expiry_ms: self.keys.first_expiry_ms().min(earlier),
            positions: self.feeds.iter().filter_map(position).collect(),
        })
    }

    fn is_current(&self) -> bool {
        self.progress == Progress::Synced
            && !self.is_unreadable
            && self.keys.queued(Reason::Change) < MOST_BEHIND
            && self.are_enough(|feed| feed.complete_at.is_some() && !feed.is_failing())
    }

    fn stalls_at(&self) -> Option<Moment> {
        self.polls_fail.map(|since| since + STALLED_AFTER)
    }

    /// Takes the next steps from the start to [`Event::Synced`].
    fn begin(&mut self, now: Moment) {
        if self.keys.is_partial && !self.can_resume() {
            self.reset();
        }
        // Answers of one epoch prove that no write of a later one was acknowledged before the watch began.
        let is_complete = |feed: &Feed| {
            feed.complete_at == Some(self.layout.epoch) && (feed.is_resumed || !self.keys.is_partial)
        };
        if self.progress == Progress::Listing && self.are_enough(is_complete) {
            (self.progress, self.keys.is_partial) = (Progress::Reading, false);
            self.keys.await_pending();
        }
        if self.progress == Progress::Reading && !self.keys.awaits_any() {
            (self.progress, self.has_news) = (Progress::Synced, true);
            for subscriber in self.subscribers.values_mut() {
                subscriber.sync();
                subscriber.catch_up(&mut self.keys, self.reads_at_once, now);
            }
        }
    }

    fn move_horizon(&mut self, now: Moment, now_ms: u64) {
        let Some(horizon) = self.horizon else { return };
        let has_hints_until = |moment| self.are_enough(|feed| feed.complete_until >= Some(moment));
        let horizon = horizon.moved(now, now_ms, has_hints_until);
        self.keys.set_horizon(horizon.version());
        self.horizon = Some(horizon);
    }

    /// Whether to go on from the marker. The watch waits for owners that fail only if a listing would need them, too.
    fn can_resume(&self) -> bool {
        let could_list = self.are_enough(|feed| feed.id.is_some() && !feed.is_failing());
        self.are_enough(|feed| feed.is_resumed && !(could_list && feed.is_failing()))
    }

    fn reset(&mut self) {
        self.feeds.values_mut().for_each(|feed| *feed = Feed::new(None));
        (self.keys, self.progress) = (Keys::default(), Progress::Listing);
        (self.resumed_expiry_ms, self.has_news) = (None, true);
        for subscriber in self.subscribers.values_mut() {
            *subscriber = Subscriber::default();
            subscriber.push(Event::Reset);
        }
    }

    /// Sends the polls that are due. Returns when the next one is.
    fn poll(&mut self, now: Moment, out: &mut Vec<WatchAction>) -> Option<Moment> {
        if self.keys.queued(Reason::Change) >= MOST_CHANGED {
            return None;
        }
        // The owners that are behind go on, because the keys that wait may need their tombstones.
        let listed = self.keys.queued(Reason::Listing);
        let place = |feed: &Feed| (feed.list_after.is_none(), feed.list_after.clone());
        let furthest = self.feeds.values().filter(|_| listed >= MOST_LISTED).map(place).max();
        let first_wait = self.began.unwrap_or(now) + FIRST_WAIT_AFTER;
        let poll = |(id, feed): (&NodeId, &mut Feed)| {
            let may_list = furthest.as_ref().is_none_or(|it| listed < 2 * MOST_LISTED && place(feed) < *it);
            let list_after =
                feed.list_after.clone().filter(|_| may_list && (feed.is_resumed || !self.keys.is_partial));
            let is_complete = |at| at == self.layout.epoch || self.progress != Progress::Listing;
            let waits = feed.complete_at.is_some_and(is_complete) && !feed.is_failing();
            if waits && now < first_wait {
                return first_wait;
            }
            let at_once = waits || list_after.is_some();
            match (now >= feed.due(at_once), feed.asked) {
                (true, Some(_)) => feed.failed(now),
                (true, None) => {
                    self.number += 1;
                    feed.asks(self.number, now);
                    let poll = Poll { scope: self.scope.clone(), from: feed.next, list_after, waits };
                    out.push(WatchAction::Poll(*id, self.number, poll));
                }
                (false, _) => {}
            }
            feed.due(at_once)
        };
        self.feeds.iter_mut().map(poll).min()
    }

    /// Whether a majority of each read set has such a feed. Half of an even number would meet each quorum, too. But the
    /// other half can complete a transition, and the new owners then take writes that this half never sees.
    fn are_enough(&self, is_such: impl Fn(&Feed) -> bool) -> bool {
        self.read_sets.iter().all(|owners| {
            let such = owners.iter().filter(|id| self.feeds.get(id).is_some_and(&is_such)).count();
            let missed = usize::from(such > 0 && planted(Mutant::OneFeedTooFew));
            such + missed >= majority(owners.len())
        })
    }
}

/// The read sets of a scope's segments. Also all their owners, old and new, each with the last epoch at which it
/// acquired one of them. The old owners remain a read set until the layout is Stable.
fn owners(scope: &Scope, layout: &Layout) -> (BTreeSet<Owners>, BTreeMap<NodeId, Epoch>) {
    let readable = layout.next.as_ref().filter(|_| layout.reads_next()).unwrap_or(&layout.current);
    let mut old = layout.reads_next().then_some(&layout.current);
    if planted(Mutant::WatchIgnoresOldSet) {
        old = None;
    }
    // Each start of a watch runs this for all segments, so it works with the positions of the members.
    let (mut read_sets, mut read_set, mut acquired) =
        (BTreeSet::new(), Vec::new(), vec![None; layout.members.len()]);
    for segment in scope.segments(layout) {
        for table in std::iter::once(readable).chain(old) {
            read_set.clear();
            read_set.extend(table.row(segment).iter().map(|cell| usize::from(cell.member)));
            read_set.sort_unstable();
            if !read_sets.contains(&read_set) {
                read_sets.insert(read_set.clone());
            }
        }
        for cell in
            layout.current.row(segment).iter().chain(layout.next.iter().flat_map(|it| it.row(segment)))
        {
            let last = &mut acquired[usize::from(cell.member)];
            *last = Some(cell.acquired).max(*last);
        }
    }
    let ids = |set: Vec<usize>| set.into_iter().map(|at| layout.members[at].id).collect();
    let acquired = layout.ids().zip(acquired).filter_map(|(id, last)| Some((id, last?)));
    (read_sets.into_iter().map(ids).collect(), acquired.collect())
}

#[cfg(any(test, feature = "testing"))]
impl Watch {
    /// Returns the first invariant that doesn't hold. It looks at all keys, so servers don't call it.
    pub fn check(&self) -> Result<(), &'static str> {
        self.keys.check()
    }
}

#[cfg(test)]
mod tests;
