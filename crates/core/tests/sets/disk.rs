//! A disk: the real store on a simulated engine, and a vault for the promised terms. A crash may lose whatever was not
//! synced, from each by itself. It also keeps all changes as they are, to check what a start reads.

use check::rng::Rng;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use thrifty_core::log::Term;
use thrifty_core::record::clock::Clock;
use thrifty_core::replica::engine::batch::METADATA_SLOT;
use thrifty_core::replica::engine::simulated::SimulatedEngine;
use thrifty_core::replica::engine::{Engine, StorageError};
use thrifty_core::replica::store::{ReplicaEngine, ReplicaStore};
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::token::Slot;
use thrifty_core::sets::{Change, Damage, DurableStore, Placement, Recovered, Set, Store, Stored};

/// A clone is the same disk.
#[derive(Clone)]
pub(crate) struct Disk {
    /// It is synced only at a start, because a sync of the disk covers only the operations before its beginning.
    engine: Arc<SimulatedEngine>,
    files: Rc<RefCell<Files>>,
}

struct Files {
    /// The result of the journal.
    stored: Stored,
    /// Each write, with the number of the engine's operations after it.
    journal: Vec<(Vec<Change>, usize)>,
    vault: Vec<(Arc<Set>, Term)>,
    synced: Mark,
    damage: Option<Damage>,
    /// The changes that the simulator has not looked at.
    fresh: Vec<Change>,
}

/// How much has been written to a disk.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Mark {
    writes: usize,
    operations: usize,
    promises: usize,
}

/// The read side of a disk.
pub(crate) type Replica = thrifty_core::replica::Replica<Arc<SimulatedEngine>>;

/// A disk while its node runs.
pub(crate) struct Mounted {
    disk: Disk,
    store: ReplicaStore<Arc<SimulatedEngine>>,
}

impl Store for Mounted {
    type Engine = ReplicaEngine<Arc<SimulatedEngine>>;

    fn engine(&self) -> &Self::Engine {
        self.store.engine()
    }

    fn write(&mut self, changes: Vec<Change>) -> Result<(), StorageError> {
        let mut files = self.disk.files.borrow_mut();
        self.store.write(changes.clone())?;
        for change in &changes {
            files.stored.apply(change);
        }
        files.fresh.extend(changes.iter().cloned());
        files.journal.push((changes, self.disk.engine.unsynced()));
        Ok(())
    }
}

impl Disk {
    pub(crate) fn new() -> Self {
        let engine = Arc::new(SimulatedEngine::new());
        let files = Files {
            stored: Stored::default(),
            journal: Vec::new(),
            vault: Vec::new(),
            synced: Mark::default(),
            damage: None,
            fresh: Vec::new(),
        };
        Disk { engine, files: Rc::new(files.into()) }
    }

    /// Opens the store of a node, with a new replica. All on the disk is synced.
    pub(crate) fn mount(&self, me: NodeId, placement: &Placement) -> (Mounted, Arc<Replica>) {
        let replica = Replica::new(me, self.engine.clone(), placement.layout().clone(), Clock::resume(0));
        let replica = Arc::new(replica.unwrap());
        let store = ReplicaStore::open(replica.clone()).unwrap();
        (Mounted { disk: self.clone(), store }, replica)
    }

    pub(crate) fn engine(&self) -> &SimulatedEngine {
        &self.engine
    }

    pub(crate) fn promise(&self, promises: Vec<(Arc<Set>, Term)>) {
        self.files.borrow_mut().vault.extend(promises);
    }

    pub(crate) fn mark(&self) -> Mark {
        let files = self.files.borrow();
        Mark { writes: files.journal.len(), operations: self.engine.unsynced(), promises: files.vault.len() }
    }

    pub(crate) fn sync(&self, mark: Mark) {
        let mut files = self.files.borrow_mut();
        files.synced = mark;
        files.damage = None;
    }

    /// Cuts the power. Half of the time, that loses all that was not synced.
    pub(crate) fn crash(&self, rng: &mut Rng) {
        let written = self.mark();
        let synced = self.files.borrow().synced;
        let is_lucky = rng.chance(500);
        let mut kept = |least: usize, most: usize| {
            if is_lucky { rng.range(least as u64, most as u64 + 1) as usize } else { least }
        };
        self.truncate(kept(synced.writes, written.writes), kept(synced.promises, written.promises));
    }

    /// Cuts the power, and loses all that was not synced.
    pub(crate) fn lose_unsynced(&self) {
        let synced = self.files.borrow().synced;
        self.truncate(synced.writes, synced.promises);
    }

    /// Loses records, and this many writes at the end of the journal. The node has crashed.
    pub(crate) fn damage(&self, damage: Damage, writes: usize) {
        let files = &mut *self.files.borrow_mut();
        if damage == Damage::Journal {
            files.journal.truncate(files.journal.len().saturating_sub(writes));
            files.synced.writes = files.journal.len();
            self.engine.drop_slot(METADATA_SLOT).unwrap();
            let mut store = DurableStore::open(self.engine.clone()).unwrap();
            for (changes, _) in &files.journal {
                store.write(changes.clone()).unwrap();
            }
            files.stored = store.stored().clone();
        }
        files.damage = Some(damage);
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.files.borrow().damage.is_some()
    }

    /// What a start finds.
    pub(crate) fn recover(&self, placement: Arc<Placement>) -> Recovered {
        let files = &mut *self.files.borrow_mut();
        for slot in self.slots() {
            match &files.damage {
                Some(Damage::Slots(slots)) if !slots.contains(&slot) => {}
                Some(_) => self.engine.drop_slot(slot).unwrap(),
                None => {}
            }
        }
        self.engine.sync().unwrap();
        files.note_all_synced();
        Recovered {
            placement,
            stored: files.stored.clone(),
            promises: files.vault.clone(),
            damage: files.damage.clone(),
        }
    }

    pub(crate) fn stored(&self) -> std::cell::Ref<'_, Stored> {
        std::cell::Ref::map(self.files.borrow(), |files| &files.stored)
    }

    /// The result of the part of the journal that a crash would keep.
    pub(crate) fn synced(&self) -> Stored {
        let files = self.files.borrow();
        replay(&files.journal[..files.synced.writes])
    }

    /// The slots that have records, apart from the logs.
    pub(crate) fn slots(&self) -> Vec<Slot> {
        self.engine.slots().into_iter().map(|(slot, _)| slot).filter(|slot| *slot != METADATA_SLOT).collect()
    }

    pub(crate) fn take_fresh(&self) -> Vec<Change> {
        std::mem::take(&mut self.files.borrow_mut().fresh)
    }

    fn truncate(&self, writes: usize, promises: usize) {
        let files = &mut *self.files.borrow_mut();
        files.journal.truncate(writes);
        files.vault.truncate(promises);
        let operations = files.journal.last().map_or(0, |(_, operations)| *operations);
        self.engine.crash(operations.max(files.synced.operations)).unwrap();
        files.note_all_synced();
        files.stored = DurableStore::open(self.engine.clone()).unwrap().stored().clone();
        assert_eq!(described(&files.stored), described(&replay(&files.journal)), "a start reads other logs");
    }
}

impl Files {
    /// The engine counts its operations from 0 again.
    fn note_all_synced(&mut self) {
        self.synced = Mark { writes: self.journal.len(), operations: 0, promises: self.vault.len() };
        for (_, operations) in &mut self.journal {
            *operations = 0;
        }
    }
}

/// All that a store has to keep. The promised terms are in the vault.
fn described(stored: &Stored) -> String {
    let logs = stored
        .logs
        .values()
        .map(|(set, state)| (set, state.checkpoint(), state.tail(), state.history(), state.loss()));
    format!("{:?} {:?}", Vec::from_iter(logs), stored.holdings)
}

fn replay(journal: &[(Vec<Change>, usize)]) -> Stored {
    let mut stored = Stored::default();
    for change in journal.iter().flat_map(|(changes, _)| changes) {
        stored.apply(change);
    }
    stored
}
