//! What a node keeps on disk for its sets. One journal orders all of it, together with the records of its engine.

mod durable;
pub(super) mod encoding;
pub(super) mod parts;
mod salvage;

pub use durable::DurableStore;
pub use salvage::{Metadata, Salvage};

use super::{Assignment, Floor, Head, Placement, Set, SetId, Tenure};
use crate::log::{Checkpoint, History, Position, State, Write};
use crate::replica::engine::batch::METADATA_SLOT;
use crate::replica::engine::{Engine, Entry, StorageError};
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Segment, Slot};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An engine whose journal also has the logs.
pub trait Store {
    /// The kind of its engine.
    type Engine: Engine;

    /// The records. What this engine forgets or drops is in the same journal.
    fn engine(&self) -> &Self::Engine;

    /// Makes these changes, in order. They are visible on return, and durable after the engine's next sync. A crash
    /// keeps all of them or none, and keeps none unless it keeps all that came before.
    fn write(&mut self, changes: Vec<Change>) -> Result<(), StorageError>;
}

/// A change of a [`Store`].
#[derive(Clone, Debug)]
pub enum Change {
    /// A write of a set's log. It is never a promise, because those go to the vault.
    Log(Arc<Set>, Write<Head>),
    /// Merges the records of the entry that the change before has committed. The journal has their values already.
    Apply(Vec<Entry>),
    /// Merges records that are in no entry: those that other nodes have sent, and deferred writes.
    Merge(Vec<Entry>),
    /// Says what the node's copy of a partition is worth.
    Hold(Partition, Holding),
    /// Forgets a set that can never be needed again.
    Close(SetId),
}

/// The first changes of a node that founds a ring with this placement. Its sets begin with their segments, at the index
/// 1. Any later set begins with an empty log, and adopts its segments.
pub fn founding(me: NodeId, placement: &Placement) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut heads = BTreeMap::new();
    for slot in placement.layout().slots(me) {
        let Assignment { set, since } = placement.home(slot.segment).clone();
        let (_, head) = heads.entry(set.id()).or_insert_with(|| (set, Head::default()));
        let tenure = Tenure { since, is_released: false, floor: Floor::default(), release: None };
        Arc::make_mut(&mut head.tenures).insert(slot.segment, tenure);
        let holding = Holding { since, is_released: false, coverage: Coverage::Complete };
        changes.push(Change::Hold(Partition::Segment(slot.segment), holding));
    }
    for (set, head) in heads.into_values() {
        let checkpoint = Checkpoint { position: Position { index: 1, ..Position::default() }, head };
        changes.push(Change::Log(set, Write::Skip(checkpoint, History::default())));
    }
    changes
}

/// The records that are copied as one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Partition {
    /// The receipts of a set. They never move. They are copied first, because repeats wait for all of them.
    Receipts(SetId),
    /// The keys of a segment.
    Segment(Segment),
}

/// The slot of a node's deferred writes for a segment. No layout reaches its epoch.
pub(crate) fn deferred_slot(segment: Segment) -> Slot {
    Slot { segment, acquired: (1 << 63) - 1 }
}

pub(crate) fn is_deferred_slot(slot: Slot) -> bool {
    slot == deferred_slot(slot.segment)
}

/// The same for a set's receipts.
pub(super) fn receipts_slot(set: SetId) -> Slot {
    Slot { segment: Segment(0), acquired: set.0 as u64 | 1 << 63 }
}

/// Whether a slot has the keys of a segment, and no metadata, deferred writes or receipts.
pub fn is_segment_slot(slot: Slot) -> bool {
    slot.acquired < METADATA_SLOT.acquired
}

/// The state of a node's copy of a partition.
///
/// A node has one copy of a segment, even while it is in both the old set and the new one. The copy belongs to the last
/// stay that the node has seen begin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Holding {
    /// The beginning of that stay; 0 for receipts, and before the first one.
    pub since: Epoch,
    /// Whether the node has seen that stay end.
    pub is_released: bool,
    /// Which records it has.
    pub coverage: Coverage,
}

/// Which of the committed records a copy has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coverage {
    /// All, up to the replica's commit index.
    Complete,
    /// Those of all entries that the replica has acknowledged. It may have skipped others.
    Incomplete,
    /// Damage may have taken any from this slot. It counts for nothing until it is complete again. If the node has
    /// another slot by now, that is only incomplete.
    Lost(Slot),
    /// Those that a [salvage](Salvage) could read. It counts as incomplete, but this node's own fetches wait for the
    /// other owners.
    Salvaged,
}

/// The result of all changes, apart from the records. A start reads it from the journal.
#[derive(Clone, Default, Debug)]
pub struct Stored {
    /// The sets whose logs have any write.
    pub logs: BTreeMap<SetId, (Arc<Set>, State<Head>)>,
    /// The partitions that have ever been held.
    pub holdings: BTreeMap<Partition, Holding>,
}

impl Stored {
    /// Takes the next change into account.
    pub fn apply(&mut self, change: &Change) {
        match change {
            Change::Log(set, write) => {
                let empty = || (set.clone(), State::new(Head::default()));
                self.logs.entry(set.id()).or_insert_with(empty).1.apply(write);
            }
            Change::Apply(_) | Change::Merge(_) => {}
            Change::Hold(partition, holding) => _ = self.holdings.insert(*partition, *holding),
            Change::Close(set) => {
                self.logs.remove(set);
                self.holdings.remove(&Partition::Receipts(*set));
            }
        }
    }
}
