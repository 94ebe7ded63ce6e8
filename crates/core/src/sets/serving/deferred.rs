//! Deferred writes: how one owner takes a write while its set has no majority. That is hinted handoff.
//!
//! The owner keeps such a write on disk, apart from its segments, so that these have only committed records. Its own
//! reads and pages show the write meanwhile. When it reaches a majority again, it **offers** the write to the leader.
//!
//! The leader takes an offer only if the owner knew of the key's present record. Any other write of the log may be the
//! later one, and no clock can tell for sure. Only among deferred writes that both follow that record does the higher
//! version win.
//!
//! A forgotten tombstone may be such a later write, too. So an owner reports no segment for a
//! [floor](crate::sets::floors) while it has deferred writes for that.

use crate::mutants::{Mutant, planted};
use crate::record::clock::{Stamp, at_ms};
use crate::record::{Record, Version};
use crate::replica::engine::{Dead, Engine, Entry, Sender, StorageError, codec};
use crate::request::change::{self, Edit};
use crate::ring::node::Moment;
use crate::ring::token::{Segment, Token};
use crate::sets::catch_up::source;
use crate::sets::data::Data;
use crate::sets::outbox::{Outbox, SyncId};
use crate::sets::replica::Replica;
use crate::sets::store::{deferred_slot, is_deferred_slot};
use crate::sets::{Change, Config, Head, Key, Now, Outcome, Partition, Reach, SetId, Store};
use bytes::{Buf, BufMut, Bytes};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Marks the node in the version of a record that an offer has written. The other bits have the stamp of the key's last
/// other write. Clients see the version of the deferred write instead.
pub(crate) const OFFERED: u64 = 1 << 63;

/// An owner goes on with its next offers after this many resend intervals, even if some have had no result.
const TIMEOUT_INTERVALS: u32 = 8;

/// A write that one owner has acknowledged alone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Deferred {
    /// The key.
    pub key: Bytes,
    /// Its new record.
    pub record: Record,
    /// The writes up to this stamp were committed before.
    pub committed: Stamp,
    /// The version that the owner's tail had for the key. That write had begun before, too.
    pub uncommitted: Option<Version>,
}

impl Deferred {
    /// Whether it may replace this record of its key, or none, in a segment whose floor has this clock.
    pub(crate) fn replaces(&self, record: Option<&Record>, floor: Stamp) -> bool {
        let Some(record) = record else {
            return floor <= self.committed || planted(Mutant::OfferIgnoresFloor);
        };
        let follows_known = last_logged(record) <= self.committed || planted(Mutant::OfferPassesThroughOffer);
        let is_rival = (is_offered(record) && follows_known) || planted(Mutant::OfferTrustsClocks);
        record.version.hlc <= self.committed
            || Some(record.version) == self.uncommitted
            || (is_rival && record.shown_version() < self.record.version)
    }

    /// The record with this stamp by which it replaces the given one, or none.
    pub(crate) fn taken(&self, hlc: Stamp, replaced: Option<&Record>, floor: Stamp) -> Record {
        let version = Version { hlc, node: OFFERED | replaced.map_or(floor, last_logged) };
        Record { version, renews: Some(self.record.version), ..self.record.clone() }
    }

    /// The record in which it waits. Its value has three big-endian numbers of 8 bytes, `committed` and `uncommitted`
    /// or zeros, and then the encoded record.
    fn stored(&self) -> Record {
        let uncommitted = self.uncommitted.unwrap_or(Version::ABSENT);
        let mut value = Vec::new();
        for number in [self.committed, uncommitted.hlc, uncommitted.node] {
            value.put_u64(number);
        }
        codec::encode(&self.record, &mut value);
        Record::value(self.record.version, value)
    }

    /// `None` if the record is damaged.
    pub(crate) fn from_stored(key: Bytes, stored: &Record) -> Option<Self> {
        let mut value = stored.value.as_deref()?;
        let committed = value.try_get_u64().ok()?;
        let uncommitted = Version { hlc: value.try_get_u64().ok()?, node: value.try_get_u64().ok()? };
        let record = codec::parse(value).and_then(codec::Parts::to_record).ok()?;
        Some(Deferred {
            key,
            record,
            committed,
            uncommitted: Some(uncommitted).filter(|version| *version != Version::ABSENT),
        })
    }
}

fn is_offered(record: &Record) -> bool {
    record.version.node & OFFERED != 0 && record.renews.is_some()
}

/// The stamp of the last write of a record's key that was no offer.
fn last_logged(record: &Record) -> Stamp {
    if is_offered(record) { record.version.node & !OFFERED } else { record.version.hlc }
}

/// The deferred writes of a node.
#[derive(Debug)]
pub(crate) struct Backlog<T> {
    config: Config,
    /// How many there are for each segment that has any.
    counts: BTreeMap<Segment, usize>,
    /// The highest stamp among them, or among those since the start.
    clock: Stamp,
    /// The callers that wait for a sync, with their deadlines.
    unsynced: VecDeque<(SyncId, T, Moment, Version)>,
    /// How far the offers have got. They go round, a page at a time.
    offered: (Segment, Reach),
    /// The keys of the last page that have had no result, and when the next page is due in any case.
    unsettled: BTreeSet<Bytes>,
    next_page_at: Moment,
}

impl<T> Backlog<T> {
    pub(crate) fn open<S: Store>(config: Config, data: &mut Data<S>) -> Result<Self, StorageError> {
        let mut backlog = Backlog {
            config,
            counts: BTreeMap::new(),
            clock: 0,
            unsynced: VecDeque::new(),
            offered: (Segment(0), Reach::Start),
            unsettled: BTreeSet::new(),
            next_page_at: Moment::ZERO,
        };
        let engine = data.engine()?;
        for (slot, _) in engine.estimates().into_iter().filter(|(slot, _)| is_deferred_slot(*slot)) {
            let mut after = Reach::Start;
            while after != Reach::End {
                let (page, reach) = source::outline(engine, slot, &after, config.page_bytes)?;
                for (_, record) in page {
                    *backlog.counts.entry(slot.segment).or_default() += 1;
                    backlog.clock = backlog.clock.max(record.version.hlc);
                }
                after = reach;
            }
        }
        Ok(backlog)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    pub(crate) fn has(&self, segment: Segment) -> bool {
        self.counts.contains_key(&segment)
    }

    /// Stores a put or a delete, and returns its version.
    pub(crate) fn defer<S: Store>(
        &mut self,
        key: &Key,
        edit: &Edit,
        replicas: &BTreeMap<SetId, Replica>,
        data: &mut Data<S>,
        now: &Now<'_>,
    ) -> Result<Version, StorageError> {
        let replica = followed_replica(key.segment, replicas, data);
        // After a release, the old set's clock says nothing about the key.
        let is_released = data.holding(Partition::Segment(key.segment)).is_released;
        let known = |head: &Head| if is_released { head.floor(key.segment).clock } else { head.clock };
        let stored = own_record(key, data)?.map(|record| record.version.hlc);
        let committed = replica.map(|replica| known(&replica.committed)).max(stored).unwrap_or(0);
        let uncommitted =
            replica.and_then(|replica| replica.tail.get(&key.name)).map(|(_, record)| record.version);
        let latest = committed.max(uncommitted.map_or(0, |version| version.hlc));
        self.clock = (self.clock.max(latest) + 1).max(at_ms(now.time.clock_ms()));
        let version = Version { hlc: self.clock, node: self.config.me.0 as u64 };
        let record = change::Change { condition: None, edit: edit.clone() }
            .apply(None, version, now.time)
            .expect("it needs no record");
        let uncommitted = uncommitted.filter(|_| !planted(Mutant::DeferredIgnoresTail));
        let write = Deferred { key: key.name.clone(), record, committed, uncommitted };
        let slot = deferred_slot(key.segment);
        if data.engine()?.head(slot, &key.name)?.is_none() {
            *self.counts.entry(key.segment).or_default() += 1;
        }
        let entry =
            Entry { slot, token: key.token, record: write.stored(), key: write.key, sender: Sender::Owner };
        data.change(Change::Merge(vec![entry]));
        Ok(version)
    }

    pub(crate) fn reply_after_sync(
        &mut self,
        caller: T,
        version: Version,
        deadline: Moment,
        outbox: &mut Outbox,
    ) {
        let sync =
            if planted(Mutant::DeferredBeforeSync) { SyncId::default() } else { outbox.request_sync() };
        self.unsynced.push_back((sync, caller, deadline, version));
    }

    /// The value of a key as this node has it, without asking any other. That includes its tail, because a write that
    /// all owners have acknowledged may still be there.
    pub(crate) fn read<S: Store>(
        &self,
        key: &Key,
        replicas: &BTreeMap<SetId, Replica>,
        data: &mut Data<S>,
        now: &Now<'_>,
    ) -> Result<Outcome, StorageError> {
        let replica =
            followed_replica(key.segment, replicas, data).filter(|_| !planted(Mutant::ReadAloneSkipsTail));
        let mut record = match replica.and_then(|replica| replica.tail.get(&key.name)) {
            Some((_, record)) => Some(record.clone()),
            None => own_record(key, data)?,
        };
        if self.has(key.segment)
            && let Some(stored) = data.engine()?.get(deferred_slot(key.segment), &key.name)?
            && let Some(write) = Deferred::from_stored(key.name.clone(), &stored)
            && write.replaces(record.as_ref(), 0)
        {
            record = Some(write.record);
        }
        if let Some(at_ms) = record.as_ref().and_then(|record| record.expired_at(now.time.now_ms)) {
            return Ok(Outcome::Expired(at_ms));
        }
        let value = record.filter(|record| record.value.is_some());
        Ok(if value.as_ref().is_some_and(Record::is_lost) {
            Outcome::Damaged
        } else {
            Outcome::Read(vec![value])
        })
    }

    /// Replies to the writes that are on disk, or whose time is over.
    pub(crate) fn reply(&mut self, outbox: &Outbox, results: &mut Vec<(T, Outcome)>, now: &Now<'_>) {
        while let Some((_, caller, _, version)) =
            self.unsynced.pop_front_if(|(sync, ..)| outbox.is_synced(*sync))
        {
            results.push((caller, Outcome::Deferred(version)));
        }
        while let Some(late) = self.unsynced.iter().position(|(_, _, deadline, _)| now.moment >= *deadline) {
            results.extend(self.unsynced.remove(late).map(|(_, caller, ..)| (caller, Outcome::Unknown)));
        }
    }

    /// The next writes to offer, if the earlier ones have had their results or their time.
    pub(crate) fn offers<S: Store>(
        &mut self,
        data: &mut Data<S>,
        now: &Now<'_>,
    ) -> Result<Vec<Deferred>, StorageError> {
        if self.is_empty() || now.moment < self.next_page_at {
            return Ok(Vec::new());
        }
        let placement = data.placement().clone();
        let (first, after) = self.offered.clone();
        let segments =
            self.counts.range(first..).chain(self.counts.range(..first)).map(|(segment, _)| *segment);
        let can_commit = |segment: &Segment| placement.home(*segment).set.has_reachable_majority(now);
        let (mut offers, mut bytes) = (Vec::new(), 0);
        'page: for segment in Vec::from_iter(segments.filter(can_commit)) {
            let (slot, after) =
                (deferred_slot(segment), if segment == first { &after } else { &Reach::Start });
            let (keys, reach) = source::outline(data.engine()?, slot, after, self.config.page_bytes)?;
            for (key, _) in keys {
                let Some(stored) = data.engine()?.get(slot, &key)? else { continue };
                match Deferred::from_stored(key.clone(), &stored) {
                    Some(write) => offers.push(write),
                    None => self.settle(&key, stored.version, data)?,
                }
                bytes += key.len() + stored.value_bytes();
                if bytes >= self.config.page_bytes {
                    self.offered = (segment, Reach::Key(key));
                    break 'page;
                }
            }
            if reach != Reach::End {
                self.offered = (segment, reach);
                break;
            }
            self.offered = (Segment(segment.0.wrapping_add(1)), Reach::Start);
        }
        self.unsettled = offers.iter().map(|write| write.key.clone()).collect();
        if !offers.is_empty() {
            self.next_page_at = now.moment + self.config.resend_interval * TIMEOUT_INTERVALS;
        }
        Ok(offers)
    }

    /// Removes a write that the leader has taken or refused, unless this node has a later one for its key.
    pub(crate) fn settle<S: Store>(
        &mut self,
        key: &Bytes,
        version: Version,
        data: &mut Data<S>,
    ) -> Result<(), StorageError> {
        if self.unsettled.remove(key) && self.unsettled.is_empty() {
            self.next_page_at = Moment::ZERO;
        }
        let segment = data.placement().layout().segment(key);
        let (slot, engine) = (deferred_slot(segment), data.engine()?);
        if engine.head(slot, key)?.is_some_and(|head| head.version == version) {
            engine.forget(&[Dead { slot, token: Token::of(key), key: key.clone(), version }])?;
            if let Some(count) = self.counts.remove(&segment).filter(|count| *count > 1) {
                self.counts.insert(segment, count - 1);
            }
        }
        Ok(())
    }
}

/// The replica whose log this node's copy of a segment follows. Before an adopt, that is not the one of its home.
fn followed_replica<'a, S: Store>(
    segment: Segment,
    replicas: &'a BTreeMap<SetId, Replica>,
    data: &Data<S>,
) -> Option<&'a Replica> {
    if planted(Mutant::DeferredBeforeAdopt) {
        return replicas.get(&data.placement().home(segment).set.id());
    }
    let since = data.holding(Partition::Segment(segment)).since;
    replicas.get(&data.placement().assignment(segment, since)?.set.id())
}

fn own_record<S: Store>(key: &Key, data: &mut Data<S>) -> Result<Option<Record>, StorageError> {
    let slot = data.slot(Partition::Segment(key.segment)).expect("the node is in the key's home");
    data.engine()?.get(slot, &key.name)
}
