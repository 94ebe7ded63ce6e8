//! What the scenes of the sets don't reach: each kind of engine, and the bookkeeping that no message shows.

use super::*;
use crate::log::{self, Position, Write};
use crate::record::Version;
use crate::record::clock::Clock;
use crate::replica::engine::Sender;
use crate::replica::engine::batch::METADATA_SLOT;
use crate::replica::engine::memory::MemoryEngine;
use crate::replica::engine::simulated::SimulatedEngine;
use crate::ring::node::NodeId;
use crate::ring::token::Token;
use crate::sets::{Action, Command, Placement, Writes, founding};
use crate::testing::ring_of;
use crate::tree::TreeId;

const ME: NodeId = NodeId(1);

type AnyEngine = Arc<dyn BatchEngine>;

/// The only node of a ring with one segment.
struct Node {
    replica: Arc<Replica<AnyEngine>>,
    store: ReplicaStore<AnyEngine>,
    placement: Placement,
}

impl Node {
    fn new(engine: AnyEngine) -> Self {
        let mut layout = ring_of(1, 1, 1).beginning_logs();
        layout.members[0].durable = engine.needs_sync();
        let layout = Arc::new(layout);
        let replica = Arc::new(Replica::new(ME, engine, layout.clone(), Clock::resume(0)).unwrap());
        let placement = Placement::new(layout);
        let mut store = ReplicaStore::open(replica.clone()).unwrap();
        store.write(founding(ME, &placement)).unwrap();
        Node { replica, store, placement }
    }

    fn of_each_kind() -> [Node; 2] {
        [Node::new(Arc::new(MemoryEngine::new())), Node::new(Arc::new(SimulatedEngine::new()))]
    }

    fn entry(&self, key: Bytes, record: Record) -> Entry {
        let slot = self.placement.layout().slots(ME)[0];
        Entry { slot, token: Token::of(&key), key, record, sender: Sender::Owner }
    }

    /// The changes that append the first entry, commit it, and apply its record.
    fn first_write(&self, key: Bytes, record: Record) -> Vec<Change> {
        let clock = record.version.hlc;
        let written = Written { token: Token::of(&key), key: key.clone(), record: record.clone() };
        let action = Action::Write(Writes { records: vec![written], receipts: Bytes::new(), repeated: 0 });
        let command = Arc::new(Command { clock, time_ms: 0, horizon: 0, action });
        let entry =
            log::Entry { position: Position { index: 2, ..Position::default() }, command: Some(command) };
        let set = &self.placement.home(Segment(0)).set;
        vec![
            Change::Log(set.clone(), Write::Append(entry.clone())),
            Change::Log(set.clone(), Write::Commit(entry)),
            Change::Apply(vec![self.entry(key, record)]),
        ]
    }

    fn count(&self, now_ms: u64) -> u64 {
        self.replica.count(self.placement.epoch(), &[Segment(0)], now_ms).unwrap()[0].1.keys
    }
}

fn value(hlc: Stamp) -> Record {
    Record::value(Version { hlc, node: 1 }, "x")
}

#[test]
fn only_a_durable_engine_keeps_the_logs() {
    let has_logs = Node::of_each_kind().map(|mut node| {
        node.store.write(node.first_write("k".into(), value(5))).unwrap();
        assert_eq!([node.count(0), node.replica.totals().records], [1, 1]);
        assert!(node.store.stored().logs.values().all(|(_, state)| state.commit().index == 2));
        node.replica.engine().stats(METADATA_SLOT).records > 0
    });
    assert_eq!(has_logs, [false, true]);
}

#[test]
fn the_clock_passes_an_appended_record() {
    for mut node in Node::of_each_kind() {
        let append = node.first_write("k".into(), value(5)).remove(0);
        node.store.write(vec![append]).unwrap();
        assert_eq!(node.replica.clock().last(), 5);
    }
}

#[test]
fn a_count_notices_that_a_committed_value_expires() {
    for mut node in Node::of_each_kind() {
        assert_eq!(node.count(0), 0);
        node.store
            .write(node.first_write("k".into(), Record { expires_at_ms: Some(10), ..value(5) }))
            .unwrap();
        assert_eq!([9, 10].map(|now_ms| node.count(now_ms)), [1, 0]);
    }
}

#[test]
fn sweeps_learn_only_of_the_committed_anchors_in_segments() {
    for mut node in Node::of_each_kind() {
        let has_clues = |replica: &Replica<_>| replica.take_clues(0).count() > 0;
        let mut changes = node.first_write(TreeId(1).anchor(), value(5));
        let slot = Slot { segment: Segment(0), acquired: u64::MAX };
        let apart = Change::Merge(vec![Entry { slot, ..node.entry(TreeId(2).anchor(), value(4)) }]);
        node.store.write(vec![changes.remove(0), apart]).unwrap();
        assert!(!has_clues(&node.replica));
        node.store.write(changes).unwrap();
        assert!(has_clues(&node.replica));
    }
}

#[test]
fn of_a_write_with_commits_and_copies_each_new_record_is_one_hint() {
    for mut node in Node::of_each_kind() {
        *node.replica.change_log() = Some(ChangeLog::new(1, 1 << 20));
        let mut changes = node.first_write("k".into(), value(5));
        changes.push(Change::Merge(vec![
            node.entry("k".into(), value(3)),
            node.entry("copied".into(), value(4)),
        ]));
        node.store.write(changes).unwrap();
        assert_eq!(node.replica.change_log().as_ref().unwrap().end().changes, 2);
        assert_eq!(node.replica.copied_keys(), 1);
    }
}

#[test]
fn a_memory_engine_replaces_and_removes_the_metadata_of_batches() {
    let node = Node::new(Arc::new(MemoryEngine::new()));
    let engine = Arc::new(MemoryEngine::new());
    let mut store = DurableStore::open(engine.clone()).unwrap();
    store.write(founding(ME, &node.placement)).unwrap();
    let mut changes = node.first_write("k".into(), value(5));
    store.write(vec![changes.remove(0)]).unwrap();
    store.write(changes).unwrap();
    let (_, state) = DurableStore::open(engine).unwrap().stored().logs.values().next().cloned().unwrap();
    assert_eq!([state.commit().index, state.last().index], [2, 2]);
}
