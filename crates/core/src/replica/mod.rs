//! A replica: one node's copies of its segments, and the code that accepts or refuses requests for them.
//!
//! A replica serves only requests of its own epoch. How it ensures that depends on the request:
//!
//! - *Writes* take a shared lock while they check the epoch and write to the engine. [`Replica::install`] takes the
//!   same lock exclusively. So once a layout is installed, no write of an older epoch reaches the engine any more, and
//!   a [snapshot](Replica::snapshot) for a new owner misses none. If the disk stalls during a write, the next layout
//!   has to wait.
//! - *Reads* take no lock, so a stalled disk never delays them. They load the installed layout, read the engine, and
//!   load the layout again. If it has changed, they start again with the new one.
//!
//! This is enough for reads, for two reasons:
//!
//! - A read sees every write of older epochs. The layout that it loaded first was published only after those writes had
//!   ended.
//! - A read sees nothing of a newer epoch. A newer layout's writes, and the removal of segments that it gives to other
//!   nodes, reach the engine only after that layout was published. The engine's own synchronization makes this order
//!   visible to other threads: a read that sees any of these changes also loads the newer layout the second time.
//!
//! So a read that loads the same layout twice returns the engine's content before the next layout was installed. After
//! [`Replica::install`] has returned, no read can use an older layout.
//!
//! A replica also locks keys for conditional writes, see [`Ask::Prepare`]. The locks are stored with the records, so
//! they survive restarts, and new owners copy them. It keeps [notes](crate::repeat::notes) of what it has stored lately.
//!
//! A replica sends nothing before it is durable. If a request reads or writes a record that isn't synced yet, the
//! result is [`Handled::AfterSync`]. The caller then holds the answer back until a [`Replica::sync`] has ended that
//! started later. An engine without durable data needs no sync, and all its answers may be sent at once.
//!
//! Questions arrive in a [`batch`]. An [`engine`] stores the records. [`digest`] summarizes them, so that owners can
//! compare what they hold: in [`repair`] regularly, and in [`handoff`] when a node gets new segments. [`collection`]
//! decides when deleted keys are forgotten. The [`change_log`] tells watches what was stored. [`healing`]
//! replaces segments that the disk has lost. [`leftovers`] saves what a node has copied before its join was aborted.
//! [`snapshots`] serves backups. [`backlog`] decides which writes share a commit. [`bitmaps`] tell scans and watches
//! which segments to skip. `trees` tells sweeps where to look for garbage.
//!
//! With [replica sets](crate::sets), all changes come through the [`store`] instead, and the replica only serves scans,
//! counts, watches, sweeps and backups. `tails` has the records that the sets have yet to commit, and
//! `deferred` those that only this node has. `upgrade` prepares the records of an earlier program for them.
//!
//! This code is synchronous, and both a server and the simulator drive it. Queues, threads and group commit are in
//! `store::commit`. A replica knows nothing about other nodes.

pub mod backlog;
pub mod batch;
pub mod bitmaps;
pub mod change_log;
pub mod collection;
pub mod count;
mod deferred;
pub mod digest;
pub mod engine;
pub mod handoff;
pub mod healing;
mod hints;
pub mod leftovers;
mod pages;
pub mod repair;
pub mod snapshots;
pub mod store;
mod tails;
mod trees;
mod upgrade;

use crate::mutants::{Mutant, planted};
use crate::prefetch::boxed;
use crate::quick::QuickMap;
use crate::record::clock::{Clock, Stamp};
use crate::record::{Record, Version};
use crate::repeat::notes::Notes;
use crate::replica::digest::{Digest, Parts};
use crate::replica::engine::StorageError;
use crate::replica::engine::{Engine, Entry, Merged, Sender, SlotStats};
use crate::request::question::{Answer, Ask, Question};
use crate::ring::layout::{Layout, Phase};
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Segment, Slot, Token};
use crate::ring::transition::RingChange;
use crate::tree::sweep::Roots;
use crate::watch::hint::Hint;
use arc_swap::ArcSwap;
use batch::{Batch, Item, Kind};
use bytes::Bytes;
use change_log::ChangeLog;
use healing::Lost;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard};

/// The result of a question.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Handled {
    /// The answer may be sent now.
    Now(Answer),
    /// The answer may be sent after a successful sync that started later than this result was returned.
    AfterSync(Answer),
    /// The sender's epoch is newer. Install its layout, then try the request again.
    Behind,
}

/// The answer, once it may be sent. A coordinator whose epoch is newer gets none, and asks again.
impl From<Handled> for Answer {
    fn from(handled: Handled) -> Self {
        match handled {
            Handled::Now(answer) | Handled::AfterSync(answer) => answer,
            Handled::Behind => Answer::Silence,
        }
    }
}

/// Why a replica refuses a request that doesn't come from a coordinator. Such requests are part of handoff, repair and
/// garbage collection: another member asks for a snapshot, or this node stores a page that it has pulled.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// This node has installed a newer layout. Nothing was done. The sender should fetch that layout.
    #[error("this node has already installed the layout of epoch {0}")]
    Stale(Epoch),
    /// This node has not installed the sender's layout yet. Nothing was done.
    #[error("this node has not installed the layout of epoch {0} yet")]
    Behind(Epoch),
    /// The layout of this epoch is not a collecting one. Nothing was done.
    #[error("the layout of epoch {0} is not a collecting one")]
    NotCollecting(Epoch),
    /// This node does not hold the segment at this epoch. Nothing was done.
    #[error("this node does not hold segment {0}")]
    NotHeld(Segment),
    /// This node has lost its copy of the segment, and has not [healed](healing) yet. Nothing was done.
    #[error("this node had damaged data, and is still copying segment {0} from the other owners")]
    Lost(Segment),
    /// The disk is too full. Of a pulled page, only tombstones may have been stored. Try again when there is space.
    #[error("this node's disk is too full for more values")]
    Full,
    /// The engine failed.
    #[error(transparent)]
    Storage(StorageError),
}

impl From<StorageError> for Refusal {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::NoSpace { .. } => Refusal::Full,
            error => Refusal::Storage(error),
        }
    }
}

/// A part of a segment, in key order.
#[derive(Clone, Debug)]
pub struct SnapshotPage {
    /// Its records.
    pub records: Vec<(Bytes, Record)>,
    /// The key after which the next page begins; `None` after the last page.
    pub next: Option<Bytes>,
    /// The sender's clock. The receiver raises its own clock above it.
    pub clock: Stamp,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Replica<E> {
    me: NodeId,
    engine: E,
    /// Changes only while `writing` is held exclusively.
    installed: ArcSwap<Layout>,
    /// Taken shared by writes, and exclusively to install a layout or to take a snapshot. A write may hold it for as
    /// long as the disk stalls.
    writing: RwLock<()>,
    clock: Mutex<Clock>,
    unsynced: Mutex<Unsynced>,
    notes: Mutex<Notes>,
    /// Taken shared from a merge to its notes, and exclusively to read the notes or the expiries. So these lack no
    /// visible record.
    noting: RwLock<()>,
    change_log: Mutex<Option<ChangeLog>>,
    bitmaps: Mutex<bitmaps::Bitmaps>,
    expiries: count::Expiries,
    roots: Mutex<Roots>,
    /// What the engine has [lost](Engine::lost).
    lost: ArcSwap<Lost>,
    /// The epoch at which the [leftovers] were compared, and that of their slots.
    kept: Mutex<Option<(Epoch, Epoch)>>,
    shelf: snapshots::Shelf,
    /// Set once a [`store`] is opened on it.
    logs: OnceLock<store::Logs>,
    /// See [`Replica::set_full`].
    full: AtomicBool,
    /// See [`Replica::set_exhausted`].
    exhausted: AtomicBool,
}

/// An exhausted replica on a disk deletes values of at least this size. The space of smaller ones comes back only when
/// the engine rewrites its tables, and their tombstones would take the space that this needs.
pub(crate) const WORTH_DELETING: usize = 1024;

/// The merges that are not durable yet. Several threads merge and sync at the same time, and a sync covers only the
/// merges that ended before it began.
#[derive(Debug, Default)]
struct Unsynced {
    /// Keys (by token) whose newest version isn't durable yet, with the number of the merge that wrote it.
    keys: QuickMap<Token, u64>,
    /// The number of the last merge that began.
    begun: u64,
    /// The numbers of the merges in progress. There are only few at a time.
    merging: BTreeSet<u64>,
}

impl Unsynced {
    /// Adds the keys of a merge that is about to begin. This must happen before the merge is visible, so that no reader
    /// misses them.
    fn begin(&mut self, entries: &[Entry]) -> u64 {
        self.begun += 1;
        self.merging.insert(self.begun);
        self.keys.extend(entries.iter().map(|entry| (entry.token, self.begun)));
        self.begun
    }

    /// The highest number up to which all merges have ended.
    fn ended(&self) -> u64 {
        self.merging.first().map_or(self.begun, |first| first - 1)
    }

    /// The merges up to this number are durable. Usually no other one has begun, and no key has to be looked at.
    fn synced(&mut self, number: u64) {
        match self.begun == number {
            true => self.keys.clear(),
            false => self.keys.retain(|_, of| *of > number),
        }
    }
}

impl<E: Engine> Replica<E> {
    /// A replica at `layout`, which is already durable. `clock` comes from [`Clock::resume`].
    pub fn new(me: NodeId, engine: E, layout: Arc<Layout>, mut clock: Clock) -> Result<Self, StorageError> {
        // A record may have become durable just before the mark that covers it.
        clock.observe(engine.newest_at_open());
        if planted(Mutant::LossForgotten) && engine.newest_at_open() > 0 {
            engine.healed(&Vec::from_iter(engine.lost().slots))?;
        }
        Ok(Replica {
            me,
            lost: ArcSwap::from_pointee(engine.lost()),
            engine,
            installed: ArcSwap::new(layout),
            writing: RwLock::default(),
            notes: Mutex::new(Notes::new(clock.last())),
            noting: RwLock::default(),
            clock: Mutex::new(clock),
            unsynced: Mutex::default(),
            change_log: Mutex::default(),
            bitmaps: Mutex::default(),
            expiries: count::Expiries::default(),
            roots: Mutex::default(),
            kept: Mutex::default(),
            shelf: snapshots::Shelf::default(),
            logs: OnceLock::new(),
            full: AtomicBool::new(false),
            exhausted: AtomicBool::new(false),
        })
    }

    /// Its node.
    pub fn id(&self) -> NodeId {
        self.me
    }

    /// The engine.
    pub fn engine(&self) -> &E {
        &self.engine
    }

    /// The installed layout. Never blocks.
    pub fn layout(&self) -> Arc<Layout> {
        self.installed.load_full()
    }

    /// This node's clock.
    pub fn clock(&self) -> MutexGuard<'_, Clock> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The notes of what it has stored lately.
    pub fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets whether the disk is too full for new values, and returns the old setting. A full replica refuses new
    /// values, also in pulled pages. It still accepts deletes and write-backs of reads.
    pub fn set_full(&self, full: bool) -> bool {
        self.full.swap(full, Ordering::Relaxed)
    }

    /// Whether new values are refused because the disk is full.
    pub fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    /// Sets whether the disk is too full for any write, and returns the old setting. An exhausted replica refuses
    /// write-backs too, and deletes that don't free space soon.
    pub fn set_exhausted(&self, exhausted: bool) -> bool {
        self.exhausted.swap(exhausted, Ordering::Relaxed)
    }

    /// Whether there is space for the record that a request would write.
    fn has_room_for(&self, slot: Slot, item: &Item<'_>, record: &Record) -> bool {
        match (item.kind, &record.value) {
            (Kind::Write, Some(_)) if self.is_full() => false,
            (Kind::Write | Kind::WriteBack, None) => {
                !self.is_exhausted() || self.is_worth_deleting(slot, item.key)
            }
            _ => !self.is_exhausted(),
        }
    }

    /// Whether an exhausted replica gains space by deleting the value of a key. In memory, any value is worth it.
    fn is_worth_deleting(&self, slot: Slot, key: &[u8]) -> bool {
        let value_bytes = self.engine.head(slot, key).ok().flatten().and_then(|head| head.value_bytes);
        value_bytes.is_some_and(|bytes| bytes >= WORTH_DELETING || !self.engine.needs_sync())
    }

    /// See [`Replica::set_exhausted`].
    pub fn is_exhausted(&self) -> bool {
        self.exhausted.load(Ordering::Relaxed)
    }

    /// The installed layout, for a write. No other one is installed while the guard is held.
    fn guard(&self) -> (RwLockReadGuard<'_, ()>, Arc<Layout>) {
        let guard = self.writing.read().unwrap_or_else(PoisonError::into_inner);
        self.shelf.count_change();
        (guard, self.layout())
    }

    /// Repeats `read` until the same layout was installed from its beginning to its end. It only runs again if another
    /// layout was installed meanwhile.
    fn read_at_one_layout<T>(&self, read: impl Fn(&Layout) -> T) -> T {
        let mut layout = self.layout();
        loop {
            let found = read(&layout);
            let now = self.layout();
            if Arc::ptr_eq(&layout, &now) {
                return found;
            }
            layout = now;
        }
    }

    fn unsynced(&self) -> MutexGuard<'_, Unsynced> {
        self.unsynced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Installs a layout that is already durable. Blocks until the writes in progress have ended. After it has
    /// returned, no request of an older epoch is served.
    pub fn install(&self, layout: Arc<Layout>) {
        let _no_writes = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        let installed = self.layout();
        if layout.ring != installed.ring || layout.epoch > installed.epoch {
            self.shelf.count_change();
            self.drop_bitmaps_for(&installed, &layout);
            self.installed.store(layout.clone());
            if self.has_logs() {
                self.update_lost();
            }
            // Watches notice by themselves if an owner gets new slots, but not if it gets old ones.
            let is_old = |slot: &Slot| {
                slot.acquired <= installed.epoch && installed.slot(self.me, slot.segment) != Some(*slot)
            };
            if layout.slots(self.me).iter().any(is_old) {
                self.change_log().iter_mut().for_each(ChangeLog::skip);
            }
        }
    }

    /// The change that this node has to propose itself, and the last epoch at which that helps.
    pub fn needs_layout(&self) -> Option<(Epoch, RingChange)> {
        // The sets heal at any layout.
        if self.has_logs() {
            return None;
        }
        let (layout, kept) = (self.layout(), *self.kept.lock().unwrap_or_else(PoisonError::into_inner));
        match kept.filter(|(epoch, _)| *epoch == layout.epoch) {
            Some((epoch, acquired)) => Some((epoch, RingChange::Resume(self.me, acquired))),
            None => self.waits_to_heal(&layout).then(|| (self.lost().epoch, RingChange::Renew)),
        }
    }

    /// If this layout, which was installed, is *Stable*, deletes the slots that this node does not own there: segments
    /// that other nodes own now, and old copies of segments that it lost and gained again. This may take long. It is
    /// safe if another layout is installed meanwhile, because segments that the node gains there use new slots. After
    /// [`StorageError::NoSpace`], the caller tries again later.
    pub fn tidy(&self, layout: &Layout) -> Result<(), StorageError> {
        self.unneeded(layout).into_iter().try_for_each(|slot| self.engine.drop_slot(slot))
    }

    /// The slots that [`Replica::tidy`] would delete.
    pub fn unneeded(&self, layout: &Layout) -> Vec<Slot> {
        // The sets delete their own slots. They answer fetches from them until they have the layout, too.
        if self.has_logs() {
            return Vec::new();
        }
        let early = planted(Mutant::DroppedBeforeStable) && layout.phase == Phase::Dual;
        let keeps: BTreeSet<Slot> = match layout.phase {
            // Its join was aborted, and it will compare its leftovers in the next attempt.
            _ if !layout.is_member(self.me) => return Vec::new(),
            Phase::Stable => layout.slots(self.me).into_iter().collect(),
            _ if early => layout.settled().slots(self.me).into_iter().collect(),
            _ => return Vec::new(),
        };
        let slots = self.engine.estimates().into_iter().map(|(slot, _)| slot);
        slots.filter(|slot| slot.acquired <= layout.epoch && !keeps.contains(slot)).collect()
    }

    /// Answers the questions of coordinators, in order. The reads don't see the writes. These are visible when this
    /// returns, and may block for as long as the disk stalls. An error comes from the engine and is fatal; an invalid
    /// question gets an answer instead.
    pub fn answer(&self, batches: &[Batch]) -> Result<Vec<Handled>, StorageError> {
        self.answer_within(batches, None)
    }

    /// The same, but stops when it has read values of `bytes` in all. The other questions get no answer and
    /// have no effect. A batch of short questions can ask for a hundred megabytes.
    pub fn answer_within(
        &self,
        batches: &[Batch],
        bytes: Option<usize>,
    ) -> Result<Vec<Handled>, StorageError> {
        if batches.iter().any(Batch::writes) {
            let (_guard, layout) = self.guard();
            return self.answer_at(&layout, batches, bytes);
        }
        self.read_at_one_layout(|layout| {
            batches.iter().filter(|batch| batch.count() > 1).for_each(|batch| self.warm(layout, batch));
            self.answer_at(layout, batches, bytes)
        })
    }

    /// About how many bytes a batch of writes makes the engine store. A lock is stored with the value that its key has.
    pub fn bytes_to_store(&self, batch: &Batch) -> usize {
        if !batch.has(|kind| kind == Kind::Prepare) {
            return batch.bytes();
        }
        let layout = self.layout();
        let value_bytes = |item: Item<'_>| {
            let slot = layout.slot(self.me, layout.segments.segment(item.token))?;
            self.engine.head(slot, item.key).ok()??.value_bytes
        };
        batch.bytes()
            + batch.items().filter(|item| item.kind == Kind::Prepare).filter_map(value_bytes).sum::<usize>()
    }

    fn warm(&self, layout: &Layout, batch: &Batch) {
        let slot_of = layout.slot_finder(self.me);
        let slot = |item: &Item<'_>| slot_of(layout.segments.segment(item.token));
        let mut keys = Vec::with_capacity(batch.count());
        keys.extend(batch.items().filter_map(|item| Some((slot(&item)?, item.key))));
        self.engine.warm(&keys);
    }

    /// [Answers](Replica::answer) each question as a batch of one.
    pub fn handle(&self, questions: &[Question]) -> Result<Vec<Handled>, StorageError> {
        self.answer(&questions.iter().map(Batch::from).collect::<Vec<_>>())
    }

    fn answer_at(
        &self,
        layout: &Layout,
        batches: &[Batch],
        mut bytes_left: Option<usize>,
    ) -> Result<Vec<Handled>, StorageError> {
        let count = batches.iter().map(Batch::count).sum();
        let (read_count, write_count) =
            if batches.iter().any(Batch::writes) { (0, count) } else { (count, 0) };
        let (mut handled, mut entries) = (Vec::with_capacity(count), Vec::with_capacity(write_count));
        // The annex of each entry, and where in `handled` its answer belongs. That is known after the merge.
        let mut writers = Vec::with_capacity(write_count);
        // Where in `handled` the answer of each read is, and its key.
        let mut reads = Vec::with_capacity(read_count);
        let (lost, slot_of) = (self.lost.load(), layout.slot_finder(self.me));
        let is_lost = |slot| lost.slots.contains(&slot) && !planted(Mutant::LostSegmentCounted);
        for item in batches.iter().flat_map(Batch::items) {
            if bytes_left == Some(0) {
                break;
            }
            let unfenced =
                planted(if item.kind.writes() { Mutant::UnfencedWrites } else { Mutant::UnfencedReads });
            if item.epoch() > layout.epoch && !unfenced && !planted(Mutant::NewerEpochsServed) {
                handled.push(Handled::Behind);
                continue;
            }
            if item.epoch() < layout.epoch && !unfenced {
                handled.push(Handled::Now(Answer::Stale(layout.epoch)));
                continue;
            }
            let page = (item.kind == Kind::Page).then(|| item.ask());
            let segment = match &page {
                Some(Some(Ask::Page(stretch))) => Some(stretch.segment),
                Some(_) => None,
                None => Some(layout.segments.segment(item.token)),
            };
            // A correct coordinator asks only valid questions, and only about segments that this node owns.
            let slot = segment.and_then(&slot_of);
            let stores = matches!(item.kind, Kind::Write | Kind::WriteBack);
            let Some(slot) = slot.filter(|slot| stores || !is_lost(*slot)) else {
                handled.push(Handled::Now(Answer::Silence));
                continue;
            };
            if let Some(Some(Ask::Page(stretch))) = page {
                handled.push(self.page(slot, &stretch, item.allowance())?);
                continue;
            }
            if !item.kind.writes() {
                let answer = self.read(slot, &item)?;
                bytes_left = bytes_left.map(|left| left.saturating_sub(answer.bytes()));
                reads.push((handled.len(), item.token));
                handled.push(Handled::Now(answer));
                continue;
            }
            let Some(mut record) = item.record() else {
                handled.push(Handled::Now(Answer::Silence));
                continue;
            };
            if !self.has_room_for(slot, &item, &record) {
                handled.push(Handled::Now(Answer::NoSpace));
                continue;
            }
            if stores {
                record.promised = None;
            } else {
                // A grant has the value.
                let value_bytes = || self.engine.head(slot, item.key).ok()??.value_bytes;
                bytes_left = bytes_left.map(|left| left.saturating_sub(value_bytes().unwrap_or(0)));
            }
            let (token, key) = (item.token, item.shared_key());
            let entry = Entry { slot, token, key, record, sender: Sender::Coordinator };
            if entry.check().is_ok() {
                entries.push(entry);
                writers.push((handled.len(), item.annex));
            }
            handled.push(Handled::Now(Answer::Silence));
        }
        self.hold_back_unsynced(&reads, &mut handled);
        let merged = match self.merge_labelled(&entries, |at| writers[at].1) {
            Err(StorageError::NoSpace { .. }) => {
                writers.iter().for_each(|(at, _)| handled[*at] = Handled::Now(Answer::NoSpace));
                return Ok(handled);
            }
            merged => merged?,
        };
        for (((at, annex), entry), merged) in writers.into_iter().zip(&entries).zip(merged) {
            if is_lost(entry.slot) {
                continue;
            }
            let answer = match (merged, entry.record.promised) {
                (Merged::Newer | Merged::Equal, Some(version)) => self.granted(entry, version, annex)?,
                (Merged::Newer | Merged::Equal, None) => Answer::Accepted(entry.record.version),
                (Merged::Older(version), _) => Answer::Superseded(version),
                (Merged::Promised(version), _) => Answer::Promised(version),
            };
            // This merge has just made the key unsynced.
            if merged == Merged::Newer && self.waits_for_syncs() {
                handled[at] = Handled::AfterSync(answer);
                continue;
            }
            handled[at] = Handled::Now(answer);
            if !(merged == Merged::Equal && planted(Mutant::EqualAnsweredUnsynced)) {
                self.hold_back_unsynced(&[(at, entry.token)], &mut handled);
            }
        }
        Ok(handled)
    }

    /// The answer to [`Ask::Read`] or [`Ask::Version`].
    fn read(&self, slot: Slot, item: &Item<'_>) -> Result<Answer, StorageError> {
        if item.kind == Kind::Version {
            let head = self.engine.head(slot, item.key)?;
            if head.is_none_or(|head| head.promised.is_none()) {
                return Ok(Answer::Version(head.map_or(Version::ABSENT, |head| head.version)));
            }
        }
        Ok(match self.engine.get_within(slot, item.key, item.allowance())? {
            Ok(record) => Answer::Record(record.map(boxed)),
            Err(size) => Answer::OverAllowance(size as u32),
        })
    }

    /// The answer to a request for whose version the key is locked.
    fn granted(&self, entry: &Entry, version: Version, annex: &[u8]) -> Result<Answer, StorageError> {
        let record = match self.engine.get(entry.slot, &entry.key) {
            // This must not fail the writes of the batch.
            Err(error) if !error.is_fatal() => return Ok(Answer::Silence),
            record => record?.and_then(Record::unlocked),
        };
        Ok(match (record, annex.try_into().map(Stamp::from_be_bytes)) {
            // Another thread has written it since.
            (Some(newer), _) if newer.version.hlc >= version.hlc => Answer::Superseded(newer.version),
            (record, Ok(floor)) => {
                let _all_are_noted = self.noting.write().unwrap_or_else(PoisonError::into_inner);
                let excerpt = self.notes().excerpt((&entry.key, entry.token.0), floor);
                Answer::GrantedWithNotes(version, Box::new((record.map(Box::new), excerpt)))
            }
            (record, Err(_)) => Answer::Granted(version, record.map(Box::new)),
        })
    }

    /// Merges entries into the engine. The caller has checked their epoch and still holds the guard.
    fn merge(&self, entries: &[Entry]) -> Result<Vec<Merged>, StorageError> {
        self.merge_labelled(entries, |_| &[])
    }

    /// The same for entries that may have labels. `label` gives that of the entry at a position.
    fn merge_labelled<'a>(
        &self,
        entries: &[Entry],
        label: impl Fn(usize) -> &'a [u8],
    ) -> Result<Vec<Merged>, StorageError> {
        let stamp = |entry: &Entry| entry.record.promised.unwrap_or(entry.record.version).hlc;
        let Some(newest) = entries.iter().map(stamp).max() else {
            return Ok(Vec::new());
        };
        self.clock().observe(newest);
        self.bitmaps().note(entries);
        let number = self.engine.needs_sync().then(|| self.unsynced().begin(entries));
        let noting = self.noting.read().unwrap_or_else(PoisonError::into_inner);
        let merged = self.engine.merge(entries);
        match &merged {
            Ok(merged) => self.note(entries, merged, label),
            Err(StorageError::NoSpace { .. }) => {}
            // Some of them may have been stored.
            Err(_) => self.notes().raise_horizon(newest),
        }
        self.expiries.note(entries);
        drop(noting);
        if let Some(number) = number {
            self.unsynced().merging.remove(&number);
        }
        if let Ok(merged) = &merged {
            self.note_roots(entries.iter().zip(merged));
        }
        let stored =
            entries.iter().zip(merged.iter().flatten()).filter(|(_, merged)| **merged == Merged::Newer);
        self.log(stored.map(|(entry, _)| Hint::of(entry.key.clone(), &entry.record)));
        merged
    }

    fn note<'a>(&self, entries: &[Entry], merged: &[Merged], label: impl Fn(usize) -> &'a [u8]) {
        let mut notes = self.notes();
        for (at, (Entry { key, token, record, sender, .. }, merged)) in entries.iter().zip(merged).enumerate()
        {
            let is_noted = match (merged, label(at).is_empty()) {
                (Merged::Newer, true) if *sender == Sender::Owner => !planted(Mutant::RepairLeavesNoNote),
                (Merged::Newer, true) => !planted(Mutant::WriteBackLeavesNoNote),
                (Merged::Newer | Merged::Equal, false) => true,
                (_, is_unlabelled) => !is_unlabelled && planted(Mutant::RefusedCountsAsAccepted),
            };
            if is_noted {
                notes.add((key, token.0), record.version, label(at));
            }
        }
    }

    fn waits_for_syncs(&self) -> bool {
        self.engine.needs_sync() && !planted(Mutant::UnsyncedReported)
    }

    /// Lets the answers at these positions wait for a sync, if the newest versions of their keys are not durable.
    fn hold_back_unsynced(&self, answers: &[(usize, Token)], handled: &mut [Handled]) {
        if answers.is_empty() || !self.waits_for_syncs() {
            return;
        }
        let unsynced = self.unsynced();
        for (at, _) in answers.iter().filter(|(_, key)| unsynced.keys.contains_key(key)) {
            handled[*at] = Handled::AfterSync(std::mem::replace(&mut handled[*at], Handled::Behind).into());
        }
    }

    /// Makes everything durable that was merged before the call.
    pub fn sync(&self) -> Result<(), StorageError> {
        // Merges that are still in progress may not be covered by this sync.
        let number = self.unsynced().ended();
        self.engine.sync().map_err(StorageError::with_unknown_effect)?;
        self.unsynced().synced(number);
        Ok(())
    }

    fn at_epoch(layout: &Layout, epoch: Epoch) -> Result<(), Refusal> {
        let unfenced = planted(Mutant::SnapshotBeforeInstall);
        if epoch < layout.epoch {
            return Err(Refusal::Stale(layout.epoch));
        }
        if epoch > layout.epoch && !unfenced {
            return Err(Refusal::Behind(epoch));
        }
        Ok(())
    }

    /// The slot of a segment at exactly this epoch, unless it is lost.
    fn slot_at(&self, layout: &Layout, epoch: Epoch, segment: Segment) -> Result<Slot, Refusal> {
        self.check_whole(self.any_slot_at(layout, epoch, segment)?)
    }

    fn any_slot_at(&self, layout: &Layout, epoch: Epoch, segment: Segment) -> Result<Slot, Refusal> {
        Self::at_epoch(layout, epoch)?;
        layout.slot(self.me, segment).ok_or(Refusal::NotHeld(segment))
    }

    /// The [digest](Replica::digest) of what this node has so far of a segment that it copies, even if that is lost.
    pub fn digest_so_far(&self, epoch: Epoch, segment: Segment) -> Result<Digest, Refusal> {
        self.read_at_one_layout(|layout| {
            Ok(self.engine.digests(self.any_slot_at(layout, epoch, segment)?)?.total())
        })
    }

    /// The digest of a segment at this epoch. May wait for the disk.
    pub fn digest(&self, epoch: Epoch, segment: Segment) -> Result<Digest, Refusal> {
        self.parts(epoch, segment).map(|parts| parts.total())
    }

    /// The digests of the segment's parts. May wait for the disk.
    pub fn parts(&self, epoch: Epoch, segment: Segment) -> Result<Parts, Refusal> {
        self.read_at_one_layout(|layout| Ok(self.engine.digests(self.slot_at(layout, epoch, segment)?)?))
    }

    /// Compares a segment with what another owner holds. Returns the digests of its parts if it differs.
    pub fn differs(&self, epoch: Epoch, segment: Segment, theirs: Digest) -> Result<Option<Parts>, Refusal> {
        Ok(Some(self.parts(epoch, segment)?).filter(|own| own.total() != theirs))
    }

    /// Merges records that this node has pulled. They are durable after the next [`Replica::sync`]. Returns the number
    /// of values that were newer than the ones here.
    pub fn absorb(&self, epoch: Epoch, slot: Slot, page: SnapshotPage) -> Result<u64, Refusal> {
        let (_guard, layout) = self.guard();
        let late = epoch != layout.epoch && !planted(Mutant::LatePagesMerged);
        if late || layout.slot(self.me, slot.segment) != Some(slot) {
            return Err(Refusal::Stale(layout.epoch));
        }
        if self.is_exhausted() {
            return Err(Refusal::Full);
        }
        let clock = if planted(Mutant::SendersClockIgnored) { 0 } else { page.clock };
        self.clock().observe(clock);
        let sender = Sender::Owner;
        let entry =
            |(key, record): (Bytes, Record)| Entry { slot, token: Token::of(&key), key, record, sender };
        let mut entries: Vec<Entry> = page.records.into_iter().map(entry).collect();
        if planted(Mutant::LocksNotPulled) {
            entries.iter_mut().for_each(|entry| entry.record.promised = None);
        }
        entries.retain(|entry| entry.record.version != Version::ABSENT || entry.record.is_locked());
        entries.retain(|entry| entry.record.value.is_some() || !planted(Mutant::TombstonesNotPulled));
        // Even a full replica stores tombstones, because deletes free space.
        let pulled = entries.len();
        entries.retain(|entry| entry.record.value.is_none() || !self.is_full());
        let refused = entries.len() < pulled;
        if planted(Mutant::ExpiryDropped) {
            entries.iter_mut().for_each(|entry| entry.record.expires_at_ms = None);
        }
        let merged = self.merge(&entries)?;
        if refused {
            return Err(Refusal::Full);
        }
        let values = entries
            .iter()
            .zip(merged)
            .filter(|(entry, merged)| entry.record.value.is_some() && *merged == Merged::Newer);
        Ok(values.count() as u64)
    }

    /// The totals of all segments that this node owns at its epoch. They are [estimates](Engine::estimates).
    pub fn totals(&self) -> SlotStats {
        let layout = self.layout();
        let mut totals = SlotStats::default();
        let owned: BTreeSet<Slot> = layout.slots(self.me).into_iter().collect();
        for (_, stats) in self.engine.estimates().iter().filter(|(slot, _)| owned.contains(slot)) {
            totals.keys += stats.keys;
            totals.records += stats.records;
            totals.bytes += stats.bytes;
        }
        totals
    }
}

#[cfg(test)]
mod tests;
