//! The store of a node that keeps its data through a restart. Each write is one [batch](crate::replica::engine::batch)
//! of its engine, and the logs are that engine's metadata.

use super::encoding::{self, MetadataKey, Summary};
use super::{Change, Partition, Store, Stored, receipts_slot};
use crate::log::{Checkpoint, Entry, Position, State, Write};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::replica::engine::batch::{Batch, BatchEngine, METADATA_SLOT, MIN_SHARED_BYTES, SharedValue};
use crate::replica::engine::{self, Engine, StorageError};
use crate::ring::token::Segment;
use crate::sets::{Action, Command, Head, SetId, Tenure, Writes};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::ops::Bound;
use std::sync::Arc;

/// The most bytes of metadata that a start reads at once.
const PAGE_BYTES: usize = 1 << 20;

type LogEntry = Entry<Arc<Command>>;
type Tenures = BTreeMap<Segment, Tenure>;

/// See the module's documentation.
pub struct DurableStore<E> {
    engine: Arc<E>,
    /// What its metadata says.
    stored: Stored,
    /// Whether a write has failed, so that `stored` is ahead of the engine.
    has_failed: bool,
}

/// The batch of one write. An entry or a summary is encoded only once, and only if it remains.
#[derive(Default)]
struct Pending {
    batch: Batch,
    appended: BTreeMap<(SetId, Position), LogEntry>,
    /// The sets whose summaries have changed.
    summaries: BTreeSet<SetId>,
    /// The entry that the change before has committed.
    committed: Option<(SetId, LogEntry)>,
}

impl<E: Engine> DurableStore<E> {
    /// Reads the logs of an engine. If they are damaged, it fails with [`StorageError::Corrupt`].
    pub fn open(engine: Arc<E>) -> Result<Self, StorageError> {
        // A log takes its state for durable, and an earlier store may have used this engine.
        engine.sync()?;
        let mut loaded = Loaded::default();
        let mut page = engine.scan(METADATA_SLOT, Bound::Unbounded, PAGE_BYTES)?;
        while let Some((last, _)) = page.last() {
            let next = engine.scan(METADATA_SLOT, Bound::Excluded(last), PAGE_BYTES)?;
            for (key, record) in std::mem::replace(&mut page, next) {
                loaded.add(&key, record)?;
            }
        }
        Ok(DurableStore { stored: loaded.finish()?, engine, has_failed: false })
    }

    /// The result of all its changes.
    pub fn stored(&self) -> &Stored {
        &self.stored
    }

    /// Like [`Store::write`], but `write` gives the batch to the engine. The batch has the records of the changes in
    /// their order.
    pub(crate) fn write_with(
        &mut self,
        changes: Vec<Change>,
        write: impl FnOnce(&E, &Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        assert!(!self.has_failed, "a store is opened again after an error");
        let mut pending = Pending::default();
        for change in changes {
            self.add(change, &mut pending);
        }
        for ((set, position), entry) in take(&mut pending.appended) {
            pending
                .put(MetadataKey::Entry(set, position), encoding::encode_command(entry.command.as_deref()));
        }
        for id in take(&mut pending.summaries) {
            let (set, state) = &self.stored.logs[&id];
            pending.put(MetadataKey::Summary(id), encoding::encode_summary(set, state));
        }
        write(&self.engine, &pending.batch).inspect_err(|_| self.has_failed = true)
    }

    /// Adds a change to a batch, and to `stored`.
    fn add(&mut self, change: Change, pending: &mut Pending) {
        let committed = pending.committed.take();
        match change {
            Change::Log(ref set, ref write) => {
                let id = set.id();
                let tenures = self.tenures(id);
                self.add_log_write(id, write, pending);
                self.stored.apply(&change);
                pending.change_tenures(id, &tenures, &self.tenures(id));
            }
            Change::Apply(entries) => {
                let (set, entry) = committed.expect("an entry is applied right after its commit");
                pending.share_values(set, &entry, &entries);
                pending.batch.entries.extend(entries);
            }
            Change::Merge(entries) => {
                pending.batch.entries.extend(entries);
            }
            Change::Hold(partition, holding) => {
                pending.put(MetadataKey::Holding(partition), encoding::encode_holding(holding));
                self.stored.apply(&change);
            }
            Change::Close(set) => {
                self.remove_entries_after(set, 0, pending);
                for segment in self.tenures(set).keys() {
                    pending.remove(MetadataKey::Tenure(set, *segment));
                }
                pending.remove(MetadataKey::Holding(Partition::Receipts(set)));
                pending.remove(MetadataKey::Summary(set));
                pending.summaries.remove(&set);
                self.stored.apply(&change);
            }
        }
    }

    fn add_log_write(&self, set: SetId, write: &Write<Head>, pending: &mut Pending) {
        match write {
            Write::Append(entry) => {
                pending.appended.insert((set, entry.position), entry.clone());
            }
            Write::Commit(entry) => {
                pending.remove_entry(set, entry.position);
                pending.committed = Some((set, entry.clone()));
            }
            Write::Truncate(_) if planted(Mutant::TruncatedEntriesStored) => {}
            Write::Truncate(last) => self.remove_entries_after(set, *last, pending),
            Write::Promise(_) | Write::Loss(_) | Write::Skip(..) | Write::Trim(_) => {}
        }
        // A start adds the terms of the tail to the history.
        if !matches!(write, Write::Append(_)) || !self.stored.logs.contains_key(&set) {
            pending.summaries.insert(set);
        }
    }

    fn remove_entries_after(&self, set: SetId, index: u64, pending: &mut Pending) {
        let Some((_, state)) = self.stored.logs.get(&set) else { return };
        for entry in state.tail().iter().filter(|entry| entry.position.index > index) {
            pending.remove_entry(set, entry.position);
        }
    }

    fn tenures(&self, set: SetId) -> Arc<Tenures> {
        let head = self.stored.logs.get(&set).map(|(_, state)| &state.checkpoint().head);
        head.map(|head| head.tenures.clone()).unwrap_or_default()
    }
}

impl<E: BatchEngine> Store for DurableStore<E> {
    type Engine = E;

    fn engine(&self) -> &E {
        &self.engine
    }

    fn write(&mut self, changes: Vec<Change>) -> Result<(), StorageError> {
        self.write_with(changes, |engine, batch| engine.write(batch).map(drop))
    }
}

impl Pending {
    fn put(&mut self, key: MetadataKey, value: Vec<u8>) {
        self.batch.metadata.insert(key.encode(), Some(value.into()));
    }

    fn remove(&mut self, key: MetadataKey) {
        self.batch.metadata.insert(key.encode(), None);
    }

    fn remove_entry(&mut self, set: SetId, position: Position) {
        self.appended.remove(&(set, position));
        self.remove(MetadataKey::Entry(set, position));
    }

    /// Most entries change no tenure.
    fn change_tenures(&mut self, set: SetId, before: &Arc<Tenures>, after: &Arc<Tenures>) {
        if Arc::ptr_eq(before, after) {
            return;
        }
        for (segment, tenure) in after.iter().filter(|(segment, tenure)| before.get(segment) != Some(tenure))
        {
            self.put(MetadataKey::Tenure(set, *segment), encoding::encode_tenure(tenure));
        }
        // Only the skip of a faulty owner loses one.
        for segment in before.keys().filter(|segment| !after.contains_key(segment)) {
            self.remove(MetadataKey::Tenure(set, *segment));
        }
    }

    /// Says where the large values of the next records are in their entry. They are some of its records, in their
    /// order, and then its receipts.
    fn share_values(&mut self, set: SetId, entry: &LogEntry, records: &[engine::Entry]) {
        let Some(writes) = writes_of(entry) else { return };
        let mut stored = encoding::value_ends(writes);
        for (at, record) in records.iter().enumerate() {
            if record.record.value_bytes() < MIN_SHARED_BYTES {
                continue;
            }
            let bytes_after = if record.slot == receipts_slot(set) {
                0
            } else {
                stored.find(|(key, _)| **key == record.key).expect("the record is from this entry").1
            };
            let key = MetadataKey::Entry(set, entry.position).encode();
            self.batch.shared.insert(self.batch.entries.len() + at, SharedValue { key, bytes_after });
        }
    }
}

fn writes_of(entry: &LogEntry) -> Option<&Writes> {
    let Action::Write(writes) = &entry.command.as_ref()?.action else { return None };
    Some(writes)
}

/// The metadata that a start has read.
#[derive(Default)]
struct Loaded {
    stored: Stored,
    summaries: BTreeMap<SetId, Summary>,
    tenures: BTreeMap<SetId, Tenures>,
    tails: BTreeMap<SetId, Vec<LogEntry>>,
}

impl Loaded {
    fn add(&mut self, key: &[u8], record: Record) -> Result<(), StorageError> {
        if record.is_lost() {
            return Err(StorageError::corrupt("the log of a replica set is damaged"));
        }
        let value = record.value.unwrap_or_default();
        match MetadataKey::decode(key)? {
            MetadataKey::Entry(set, position) => {
                let command = encoding::decode_command(value)?.map(Arc::new);
                self.tails.entry(set).or_default().push(Entry { position, command });
            }
            MetadataKey::Holding(partition) => {
                self.stored.holdings.insert(partition, encoding::decode_holding(value)?);
            }
            MetadataKey::Summary(set) => {
                self.summaries.insert(set, encoding::decode_summary(set, value)?);
            }
            MetadataKey::Tenure(set, segment) => {
                self.tenures.entry(set).or_default().insert(segment, encoding::decode_tenure(value)?);
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Result<Stored, StorageError> {
        let incomplete = || StorageError::corrupt("a part of the log of a replica set is missing");
        for (id, Summary { set, commit, head, tenure_count, loss, history }) in self.summaries {
            let mut state = State::new(Head::default());
            let tenures = self.tenures.remove(&id).unwrap_or_default();
            if tenures.len() != tenure_count {
                return Err(incomplete());
            }
            if commit > Position::default() {
                let head = Head { tenures: tenures.into(), ..head };
                state.apply(&Write::Skip(Checkpoint { position: commit, head }, history));
            }
            for entry in self.tails.remove(&id).unwrap_or_default() {
                if entry.position.index != state.last().index + 1 || entry.position.term < state.last().term {
                    return Err(incomplete());
                }
                state.apply(&Write::Append(entry));
            }
            if let Some(term) = loss {
                state.apply(&Write::Loss(term));
            }
            self.stored.logs.insert(id, (Arc::new(set), state));
        }
        if self.tenures.is_empty() && self.tails.is_empty() { Ok(self.stored) } else { Err(incomplete()) }
    }
}
