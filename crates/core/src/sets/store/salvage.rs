//! The logs of a node after a salvage, which has copied all that could be read of its damaged engine.
//!
//! An operator asks for that if a set can't heal, and accepts that writes are lost. What becomes of a log depends on its
//! set, and on what is left of it:
//!
//! | set | log | what the node does |
//! | --- | --- | --- |
//! | of one | whatever is left | It applies all entries that can be read, and serves its records as they are. |
//! | larger | its head is whole | The log counts in takeovers as far as it reaches. |
//! | larger | otherwise | It has lost its journal, and gets the log of another owner. |
//!
//! The copies of a larger set are [salvaged](Coverage::Salvaged), and count in fetches. So they reach each owner that is
//! behind this node's log, or has lost its copy. An owner that is complete by its own log fetches nothing. It never gets
//! a record that only this node has.

use super::encoding::{self, MetadataKey, Summary};
use super::{Coverage, Holding, Partition};
use crate::log::{self, Checkpoint, Position, State, Term, Write};
use crate::record::clock::Stamp;
use crate::replica::engine::batch::{Batch, BatchEngine};
use crate::replica::engine::{Entry, Merged, Sender, StorageError};
use crate::ring::node::NodeId;
use crate::ring::token::Segment;
use crate::sets::{Action, Assignment, Command, Floor, Head, Placement, Set, SetId, Tenure, Written};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What could be read of the metadata of an engine. Any value may be missing or outdated.
pub type Metadata = BTreeMap<Bytes, Bytes>;

/// What a node's vault knows for a salvage.
#[derive(Debug)]
pub struct Salvage {
    /// The node.
    pub me: NodeId,
    /// Its last placement.
    pub placement: Placement,
    /// The terms that it has promised.
    pub promises: Vec<(Arc<Set>, Term)>,
    /// The [mark](crate::record::clock) of its clock.
    pub clock_mark: Stamp,
    /// The time by which values have expired.
    pub time_ms: u64,
}

/// What one engine has left of a log.
#[derive(Default)]
struct Remains {
    summary: Option<Summary>,
    tenures: BTreeMap<Segment, Tenure>,
    /// By their indexes and terms. Some may have been committed or truncated.
    entries: BTreeMap<(u64, Term), Option<Arc<Command>>>,
}

impl Salvage {
    /// Writes logs into an engine that has the salvaged records, of which none is above the stamp `newest`. `found` has
    /// the metadata of the damaged engine, and of those that this had replaced. Returns the keys whose last writes it has
    /// found in a log.
    pub fn rebuild(
        &self,
        engine: &impl BatchEngine,
        found: Vec<Metadata>,
        newest: Stamp,
    ) -> Result<BTreeSet<Bytes>, StorageError> {
        let mut remains = BTreeMap::<SetId, Vec<Remains>>::new();
        for (set, log) in found.into_iter().flat_map(read_logs) {
            remains.entry(set).or_default().push(log);
        }
        let mut batch = Batch::default();
        let mut logs = Vec::new();
        for set in self.sets(&remains) {
            let remains = remains.remove(&set.id()).unwrap_or_default();
            if set.nodes().len() == 1 {
                let state = self.begin_again(&set, &remains, newest);
                batch.entries.extend(self.records_in(&set, &remains, &state.checkpoint().head));
                logs.push((set, state));
                continue;
            }
            let usable = remains.iter().filter(|log| log.has_whole_head()).map(Remains::state);
            let state = usable.max_by_key(State::last).unwrap_or_else(|| self.lost_log(&set));
            logs.push((set, state));
        }
        for (set, state) in &logs {
            put_log(set, state, &mut batch);
        }
        for (partition, holding) in self.holdings(&logs) {
            put(MetadataKey::Holding(partition), encoding::encode_holding(holding), &mut batch);
        }
        let merged = batch.entries.iter().zip(engine.write(&batch)?);
        Ok(merged
            .filter(|(_, merged)| *merged == Merged::Newer)
            .map(|(entry, _)| entry.key.clone())
            .collect())
    }

    /// The sets in which this node has had a log, or may have had one.
    fn sets(&self, remains: &BTreeMap<SetId, Vec<Remains>>) -> Vec<Arc<Set>> {
        let summaries = remains.values().flatten().filter_map(|log| log.summary.as_ref());
        let mut sets = Vec::from_iter(
            summaries.map(|Summary { set, .. }| Arc::new(Set::from_parts(set.id(), set.nodes().to_vec()))),
        );
        sets.extend(self.promises.iter().map(|(set, _)| set.clone()));
        for segment in self.placement.layout().segments.all() {
            sets.push(self.placement.current(segment).set.clone());
            sets.push(self.placement.home(segment).set.clone());
        }
        sets.retain(|set| set.owner(self.me).is_some());
        sets.sort_by_key(|set| set.id());
        sets.dedup_by_key(|set| set.id());
        sets
    }

    /// The log of a set of one. It has no tail, and serves all segments that the set has in the current table.
    fn begin_again(&self, set: &Set, remains: &[Remains], newest: Stamp) -> State<Head> {
        let state = remains.iter().map(Remains::state).max_by_key(State::last);
        let state = state.unwrap_or_else(|| State::new(Head::default()));
        let mut head = state.checkpoint().head.clone();
        for command in state.tail().iter().filter_map(|entry| entry.command.as_ref()) {
            log::Head::apply(&mut head, command);
        }
        let commands = remains.iter().flat_map(|log| log.entries.values().flatten());
        // Any receipt may be missing.
        head.horizon = commands.map(|command| command.clock).fold(head.clock.max(newest), Stamp::max);
        head.clock = head.horizon.max(self.clock_mark);
        head.time_ms = head.time_ms.max(self.time_ms);
        for segment in self.placement.layout().segments.all() {
            let Assignment { set: current, since } = self.placement.current(segment);
            if current.id() == set.id() && !head.has_adopted(segment, *since) {
                let tenure =
                    Tenure { since: *since, is_released: false, floor: Floor::default(), release: None };
                Arc::make_mut(&mut head.tenures).insert(segment, tenure);
            }
        }
        let position = Position { index: state.last().index.max(1), ..state.last() };
        let mut begun = State::new(Head::default());
        begun.apply(&Write::Skip(Checkpoint { position, head }, state.history().clone()));
        begun
    }

    /// The records in the entries of a set of one. An entry is committed as soon as it is on disk there.
    fn records_in(&self, set: &Set, remains: &[Remains], head: &Head) -> Vec<Entry> {
        let layout = self.placement.layout();
        let mut entries = Vec::new();
        for command in remains.iter().flat_map(|log| log.entries.values().flatten()) {
            let Action::Write(writes) = &command.action else { continue };
            for Written { token, key, record } in writes.records.iter().cloned() {
                let segment = layout.segments.segment(token);
                let assignments = [self.placement.current(segment), self.placement.home(segment)];
                let is_served = assignments.iter().any(|assignment| assignment.set.id() == set.id());
                // Below the floor, a later tombstone may be forgotten.
                let is_needed = is_served && record.version.hlc > head.floor(segment).clock;
                if let Some(slot) = layout.slot(self.me, segment).filter(|_| is_needed) {
                    entries.push(Entry { slot, token, key, record, sender: Sender::Owner });
                }
            }
        }
        entries
    }

    /// An empty log that doesn't count in takeovers.
    fn lost_log(&self, set: &Set) -> State<Head> {
        let promise = self.promises.iter().find(|(promised, _)| promised.id() == set.id());
        let mut state = State::new(Head::default());
        state.apply(&Write::Loss(promise.map(|(_, term)| *term).unwrap_or_default()));
        state
    }

    /// Each copy belongs to the last stay that any of the logs has begun.
    fn holdings(&self, logs: &[(Arc<Set>, State<Head>)]) -> BTreeMap<Partition, Holding> {
        let mut holdings = BTreeMap::<Partition, Holding>::new();
        for (set, state) in logs {
            let coverage = if set.nodes().len() == 1 { Coverage::Complete } else { Coverage::Salvaged };
            holdings
                .insert(Partition::Receipts(set.id()), Holding { since: 0, is_released: false, coverage });
            for (segment, &Tenure { since, is_released, .. }) in state.checkpoint().head.tenures.iter() {
                let partition = Partition::Segment(*segment);
                if holdings.get(&partition).is_none_or(|holding| holding.since < since) {
                    holdings.insert(partition, Holding { since, is_released, coverage });
                }
            }
        }
        // The log of the set that has a segment now may lack the beginning of that stay.
        for segment in self.placement.layout().segments.all() {
            let set = &self.placement.current(segment).set;
            if set.nodes().len() > 1 && set.owner(self.me).is_some() {
                let salvaged = Holding { since: 0, is_released: false, coverage: Coverage::Salvaged };
                holdings.entry(Partition::Segment(segment)).or_insert(salvaged).coverage = salvaged.coverage;
            }
        }
        holdings
    }
}

impl Remains {
    /// Whether its head can be given to other owners. A log that has begun again after damage has none yet.
    fn has_whole_head(&self) -> bool {
        self.summary.as_ref().is_some_and(|summary| {
            let has_begun_again = summary.loss.is_some() && summary.commit == Position::default();
            summary.tenure_count == self.tenures.len() && !has_begun_again
        })
    }

    /// The log up to its first gap.
    fn state(&self) -> State<Head> {
        let mut state = State::new(Head::default());
        let Some(Summary { commit, head, history, .. }) = &self.summary else { return state };
        if *commit > Position::default() {
            let head = Head { tenures: self.tenures.clone().into(), ..head.clone() };
            state.apply(&Write::Skip(Checkpoint { position: *commit, head }, history.clone()));
        }
        loop {
            let index = state.last().index + 1;
            let mut candidates = self.entries.range((index, state.last().term)..(index + 1, Term::default()));
            let Some(((_, term), command)) = candidates.next_back() else { return state };
            let position = Position { term: *term, index };
            state.apply(&Write::Append(log::Entry { position, command: command.clone() }));
        }
    }
}

/// Leaves out what can't be decoded.
fn read_logs(metadata: Metadata) -> BTreeMap<SetId, Remains> {
    let mut logs = BTreeMap::<SetId, Remains>::new();
    for (key, value) in metadata {
        match MetadataKey::decode(&key) {
            Ok(MetadataKey::Summary(set)) => {
                logs.entry(set).or_default().summary = encoding::decode_summary(set, value).ok();
            }
            Ok(MetadataKey::Tenure(set, segment)) => {
                if let Ok(tenure) = encoding::decode_tenure(value) {
                    logs.entry(set).or_default().tenures.insert(segment, tenure);
                }
            }
            Ok(MetadataKey::Entry(set, Position { term, index })) => {
                if let Ok(command) = encoding::decode_command(value) {
                    logs.entry(set).or_default().entries.insert((index, term), command.map(Arc::new));
                }
            }
            Ok(MetadataKey::Holding(_)) | Err(_) => {}
        }
    }
    logs
}

fn put_log(set: &Set, state: &State<Head>, batch: &mut Batch) {
    put(MetadataKey::Summary(set.id()), encoding::encode_summary(set, state), batch);
    for (segment, tenure) in state.checkpoint().head.tenures.iter() {
        put(MetadataKey::Tenure(set.id(), *segment), encoding::encode_tenure(tenure), batch);
    }
    for entry in state.tail() {
        let command = encoding::encode_command(entry.command.as_deref());
        put(MetadataKey::Entry(set.id(), entry.position), command, batch);
    }
}

fn put(key: MetadataKey, value: Vec<u8>, batch: &mut Batch) {
    batch.metadata.insert(key.encode(), Some(value.into()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Record, Version};
    use crate::replica::engine::Engine;
    use crate::replica::engine::batch::METADATA_SLOT;
    use crate::replica::engine::memory::MemoryEngine;
    use crate::ring::token::Token;
    use crate::sets::{Change, DurableStore, Store, Stored, Writes, founding};
    use crate::testing::ring_of;
    use std::ops::Bound;

    const ME: NodeId = NodeId(1);
    const MARK: Stamp = 90;

    /// Salvages a node that has one uncommitted write. `is_lost` says which of its metadata can't be read. Returns the
    /// new logs, and whether the engine has the record.
    fn salvage(nodes: u128, is_lost: impl Fn(MetadataKey) -> bool) -> (Stored, bool) {
        let placement = Placement::new(ring_of(nodes, 3, 2).into());
        let damaged = Arc::new(MemoryEngine::new());
        let record = Record::value(Version { hlc: 7, node: 1 }, "v");
        let records = vec![Written { token: Token::of(b"k"), key: "k".into(), record }];
        let action = Action::Write(Writes { records, receipts: Bytes::new(), repeated: 0 });
        let command = Some(Arc::new(Command { clock: 7, time_ms: 0, horizon: 0, action }));
        let entry = log::Entry { position: Position { index: 2, ..Position::default() }, command };
        let mut changes = founding(ME, &placement);
        changes.push(Change::Log(placement.home(Segment(0)).set.clone(), Write::Append(entry)));
        DurableStore::open(damaged.clone()).unwrap().write(changes).unwrap();

        let mut found = Metadata::new();
        for (key, record) in damaged.scan(METADATA_SLOT, Bound::Unbounded, usize::MAX).unwrap() {
            if !is_lost(MetadataKey::decode(&key).unwrap()) {
                found.insert(key, record.value.unwrap());
            }
        }
        let engine = Arc::new(MemoryEngine::new());
        let salvage = Salvage { me: ME, placement, promises: Vec::new(), clock_mark: MARK, time_ms: 0 };
        let applied = salvage.rebuild(&engine, vec![found], 0).unwrap();
        (DurableStore::open(engine).unwrap().stored().clone(), applied.contains(&b"k"[..]))
    }

    fn only_log(stored: &Stored) -> &State<Head> {
        assert_eq!(stored.logs.len(), 1);
        &stored.logs.values().next().unwrap().1
    }

    fn coverage(stored: &Stored) -> Coverage {
        stored.holdings[&Partition::Segment(Segment(1))].coverage
    }

    #[test]
    fn a_set_of_one_applies_its_tail_and_serves_whatever_else_is_lost() {
        let losses: [fn(MetadataKey) -> bool; 3] = [
            |_| false,
            |key| matches!(key, MetadataKey::Tenure(..)),
            |key| !matches!(key, MetadataKey::Entry(..)),
        ];
        for is_lost in losses {
            let (stored, is_applied) = salvage(1, is_lost);
            let log = only_log(&stored);
            let head = &log.checkpoint().head;
            assert!(is_applied && log.tail().is_empty() && !log.is_damaged());
            assert_eq!((head.tenures.len(), head.horizon, head.clock), (2, 7, MARK));
            assert_eq!(coverage(&stored), Coverage::Complete);
        }
    }

    #[test]
    fn a_larger_set_keeps_its_tail_uncommitted() {
        let (stored, is_applied) = salvage(3, |key| matches!(key, MetadataKey::Holding(_)));
        let log = only_log(&stored);
        assert!(!is_applied && !log.is_damaged());
        assert_eq!((log.commit().index, log.last().index, coverage(&stored)), (1, 2, Coverage::Salvaged));
    }

    #[test]
    fn a_larger_set_without_a_whole_head_has_lost_its_journal() {
        let (stored, is_applied) = salvage(3, |key| matches!(key, MetadataKey::Tenure(_, Segment(0))));
        assert!(!is_applied && only_log(&stored).is_damaged());
        assert_eq!(coverage(&stored), Coverage::Salvaged);
    }
}
