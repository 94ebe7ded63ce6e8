//! A replica: one node's copies of its segments, as scans, counts, watches, sweeps and backups read them.
//!
//! The [replica sets](crate::sets) make all changes, through the [`store`]. An [`engine`] keeps the records.
//!
//! A replica serves only requests of its own epoch. How it ensures that depends on the request:
//!
//! - *Writes* hold a shared lock while they write to the engine. [`Replica::install`] takes the same lock exclusively.
//!   If the disk stalls during a write, the next layout has to wait.
//! - *Reads* take no lock, so a stalled disk never delays them. They load the installed layout, read the engine, and
//!   load the layout again. If it has changed, they start again with the new one.
//!
//! This is enough for reads, for two reasons:
//!
//! - A read sees every write that has begun at an older layout. The layout that it loaded first was published only
//!   after those writes had ended.
//! - A read sees nothing of a newer epoch. A newer layout's writes, and the removal of segments that it gives to other
//!   nodes, reach the engine only after that layout was published. The engine's own synchronization makes this order
//!   visible to other threads: a read that sees any of these changes also loads the newer layout the second time.
//!
//! No answer waits for a sync. The engine has only committed records, and a majority has these on disk.
//!
//! | module | what it does |
//! | --- | --- |
//! | `pages`, [`count`] | reads pages and counts keys |
//! | `tails`, `deferred` | shows the records that the sets have yet to commit, and those that only this node has |
//! | [`bitmaps`] | tells scans and watches which segments to skip |
//! | [`change_log`], `hints` | tells watches what was stored |
//! | `trees` | tells sweeps where to look for garbage |
//! | [`snapshots`] | serves backups |
//! | [`digest`] | summarizes records, so that owners can compare what they hold |
//! | [`healing`] | knows the segments that the disk has lost |
//! | `upgrade` | prepares the records of an earlier program for the sets |
//!
//! This code is synchronous, and both a server and the simulator drive it. A replica knows nothing about other nodes.

pub mod bitmaps;
pub mod change_log;
pub mod count;
mod deferred;
pub mod digest;
pub mod engine;
pub mod healing;
mod hints;
mod pages;
pub mod snapshots;
pub mod store;
mod tails;
mod trees;
mod upgrade;

pub use pages::Wanted;

use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::record::clock::{Clock, Stamp};
use crate::replica::digest::{Digest, Parts};
use crate::replica::engine::{Engine, Entry, Merged, Sender, SlotStats, StorageError};
use crate::request::question::{Answer, Question};
use crate::ring::layout::Layout;
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Segment, Slot, Token};
use crate::tree::sweep::Roots;
use arc_swap::ArcSwap;
use bytes::Bytes;
use change_log::ChangeLog;
use healing::Lost;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

/// Why a replica refuses to read or to store a part of a segment.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// This node has installed a newer layout. Nothing was done. The sender should fetch that layout.
    #[error("this node has already installed the layout of epoch {0}")]
    Stale(Epoch),
    /// This node has not installed the sender's layout yet. Nothing was done.
    #[error("this node has not installed the layout of epoch {0} yet")]
    Behind(Epoch),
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
    /// Taken shared from a merge until its expiries are noted, and exclusively to read these. So they lack no visible
    /// record.
    noting: RwLock<()>,
    change_log: Mutex<Option<ChangeLog>>,
    bitmaps: Mutex<bitmaps::Bitmaps>,
    expiries: count::Expiries,
    roots: Mutex<Roots>,
    /// The slots of its layout that the engine has [lost](Engine::lost), or that the sets have yet to heal.
    lost: ArcSwap<Lost>,
    shelf: snapshots::Shelf,
    logs: store::Logs,
    /// See [`Replica::set_full`].
    full: AtomicBool,
    /// See [`Replica::set_exhausted`].
    exhausted: AtomicBool,
}

/// An exhausted replica on a disk deletes values of at least this size. The space of smaller ones comes back only when
/// the engine rewrites its tables, and their tombstones would take the space that this needs.
pub(crate) const WORTH_DELETING: usize = 1024;

impl<E: Engine> Replica<E> {
    /// A replica at `layout`, which is already durable. `clock` comes from [`Clock::resume`].
    pub fn new(me: NodeId, engine: E, layout: Arc<Layout>, mut clock: Clock) -> Result<Self, StorageError> {
        // A record may have become durable just before the mark that covers it.
        clock.observe(engine.newest_at_open());
        if planted(Mutant::LossForgotten) && engine.newest_at_open() > 0 {
            engine.healed(&Vec::from_iter(engine.lost().slots))?;
        }
        let replica = Replica {
            me,
            lost: ArcSwap::default(),
            engine,
            installed: ArcSwap::new(layout),
            writing: RwLock::default(),
            noting: RwLock::default(),
            clock: Mutex::new(clock),
            change_log: Mutex::default(),
            bitmaps: Mutex::default(),
            expiries: count::Expiries::default(),
            roots: Mutex::default(),
            shelf: snapshots::Shelf::default(),
            logs: store::Logs::default(),
            full: AtomicBool::new(false),
            exhausted: AtomicBool::new(false),
        };
        replica.update_lost();
        Ok(replica)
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

    /// The highest stamp that this node has seen.
    pub fn clock(&self) -> MutexGuard<'_, Clock> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets whether the disk is too full for new values, and returns the old setting.
    pub fn set_full(&self, full: bool) -> bool {
        self.full.swap(full, Ordering::Relaxed)
    }

    /// Whether new values are refused because the disk is full.
    pub fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    /// Sets whether the disk is too full for any write that doesn't free space soon, and returns the old setting.
    pub fn set_exhausted(&self, exhausted: bool) -> bool {
        self.exhausted.swap(exhausted, Ordering::Relaxed)
    }

    /// See [`Replica::set_exhausted`].
    pub fn is_exhausted(&self) -> bool {
        self.exhausted.load(Ordering::Relaxed)
    }

    /// The installed layout, for a write. No other one is installed while the guard is held.
    fn guard(&self) -> (RwLockReadGuard<'_, ()>, Arc<Layout>) {
        let guard = self.writing.read().unwrap_or_else(PoisonError::into_inner);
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

    /// Installs a layout that is already durable. Blocks until the writes in progress have ended. After it has
    /// returned, no request of an older epoch is served.
    pub fn install(&self, layout: Arc<Layout>) {
        let _no_writes = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        let installed = self.layout();
        if layout.ring != installed.ring || layout.epoch > installed.epoch {
            self.shelf.count_change();
            self.drop_bitmaps_for(&installed, &layout);
            self.installed.store(layout.clone());
            self.update_lost();
            // Watches notice by themselves if an owner gets new slots, but not if it gets old ones.
            let is_old = |slot: &Slot| {
                slot.acquired <= installed.epoch && installed.slot(self.me, slot.segment) != Some(*slot)
            };
            if layout.slots(self.me).iter().any(is_old) {
                self.change_log().iter_mut().for_each(ChangeLog::skip);
            }
        }
    }

    /// Answers a coordinator. A page may wait for the disk. A question of a newer epoch gets no answer, so the caller
    /// installs that layout first.
    pub fn answer(&self, question: &Question) -> Result<Answer, StorageError> {
        let Question::Page { epoch, stretch, allowance } = question else { return Ok(Answer::Pong) };
        self.read_at_one_layout(|layout| {
            let is_fenced = !planted(Mutant::UnfencedReads);
            if *epoch > layout.epoch && is_fenced {
                return Ok(Answer::Silence);
            }
            if *epoch < layout.epoch && is_fenced {
                return Ok(Answer::Stale(layout.epoch));
            }
            // A correct coordinator asks only about segments that this node owns.
            let Some(slot) = layout.slot(self.me, stretch.segment) else { return Ok(Answer::Silence) };
            if self.lost.load().slots.contains(&slot) && !planted(Mutant::LostSegmentCounted) {
                return Ok(Answer::Silence);
            }
            self.page(slot, stretch, allowance.map_or(usize::MAX, |bytes| bytes as usize))
        })
    }

    /// Makes everything durable that was merged before the call.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.engine.sync().map_err(StorageError::with_unknown_effect)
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

    /// Merges records without the sets: those that an upgrade has pulled, and values that can be read again. They are
    /// durable after the next [`Replica::sync`]. Returns the number of values that were newer than the ones here.
    pub fn absorb(&self, epoch: Epoch, slot: Slot, page: SnapshotPage) -> Result<u64, Refusal> {
        let (_guard, layout) = self.guard();
        if epoch != layout.epoch || layout.slot(self.me, slot.segment) != Some(slot) {
            return Err(Refusal::Stale(layout.epoch));
        }
        if self.is_exhausted() {
            return Err(Refusal::Full);
        }
        self.clock().observe(page.clock);
        let sender = Sender::Owner;
        let entry =
            |(key, record): (Bytes, Record)| Entry { slot, token: Token::of(&key), key, record, sender };
        let mut entries: Vec<Entry> = page.records.into_iter().map(entry).collect();
        entries.retain(|entry| entry.record.value.is_some() || !planted(Mutant::TombstonesNotPulled));
        // Even a full replica stores tombstones, because deletes free space.
        let pulled = entries.len();
        entries.retain(|entry| entry.record.value.is_none() || !self.is_full());
        let refused = entries.len() < pulled;
        let merged = self.merge_copies(&entries)?;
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
