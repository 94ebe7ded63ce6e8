use super::*;
use crate::record::clock::Clock;
use crate::replica::Replica;
use crate::replica::engine::conformance::{all, dead, entry, slot};
use crate::replica::engine::hooked::{Call, FaultyEngine, Hook, Hooked};
use crate::replica::engine::simulated::SimulatedEngine;
use crate::ring::node::NodeId;
use crate::testing::ring_of;
use proptest::collection::vec;
use proptest::prelude::*;
use std::sync::Barrier;

fn buffer<E: BatchEngine>(engine: E) -> Arc<Buffer<E>> {
    let layout = Arc::new(ring_of(1, 1, 8).beginning_logs());
    let replica = Replica::new(NodeId(1), engine, layout, Clock::resume(0)).unwrap();
    Buffer::new(ReplicaStore::open(Arc::new(replica)).unwrap())
}

fn write<E: BatchEngine>(buffer: &Arc<Buffer<E>>, entry: Entry) {
    Store::write(&mut buffer.clone(), vec![Change::Merge(vec![entry])]).unwrap();
}

proptest! {
    #[test]
    fn reads_find_what_an_engine_without_a_buffer_has(
        writes in vec((1..3u64, 0..6u8, 1..5u64, proptest::option::of("[ab]"), any::<bool>()), 0..20),
        page_bytes in 0..200usize,
    ) {
        let (buffer, plain) = (buffer(SimulatedEngine::new()), SimulatedEngine::new());
        for (acquired, key, hlc, value, flushes) in writes {
            let (entry, slot) = (entry(acquired, [key], hlc, value.as_deref()), slot(acquired));
            plain.merge(std::slice::from_ref(&entry)).unwrap();
            write(&buffer, entry);
            prop_assert_eq!(buffer.get(slot, &[key])?, plain.get(slot, &[key])?);
            prop_assert_eq!(buffer.head(slot, &[key])?, plain.head(slot, &[key])?);
            prop_assert_eq!(all(&*buffer, slot, page_bytes), all(&plain, slot, page_bytes));
            prop_assert!(!buffer.is_empty());
            if flushes {
                prop_assert_eq!(buffer.digests(slot)?, plain.digests(slot)?);
                prop_assert!(buffer.is_empty());
            }
        }
    }
}

#[test]
fn reads_and_writes_go_on_while_a_flush_hangs() {
    let buffer = buffer(FaultyEngine::default());
    let barrier = buffer.engine.inner().hook.barrier.get_or_init(|| Arc::new(Barrier::new(2)));
    write(&buffer, entry(1, "a", 1, Some("first")));
    std::thread::scope(|scope| {
        scope.spawn(|| buffer.flush().unwrap());
        barrier.wait();
        write(&buffer, entry(1, "b", 2, Some("second")));
        let found = ["a", "b"].map(|key| buffer.get(slot(1), key.as_bytes()).unwrap()?.value);
        let outline = buffer.outline(slot(1), Bound::Unbounded, 100).unwrap();
        barrier.wait();
        assert_eq!(found, [Some("first".into()), Some("second".into())]);
        assert_eq!(Vec::from_iter(outline.iter().map(|(_, record)| record.value_bytes())), [0, 0]);
    });
}

#[test]
fn a_queued_record_can_be_forgotten() {
    let buffer = buffer(SimulatedEngine::new());
    write(&buffer, entry(1, "a", 1, None));
    buffer.forget(&[dead(1, "a", 1)]).unwrap();
    buffer.flush().unwrap();
    assert_eq!(buffer.get(slot(1), b"a").unwrap(), None);
}

#[test]
fn only_small_writes_share_a_batch() {
    let buffer = buffer(SimulatedEngine::new());
    for (hlc, bytes) in (1..).zip([1, 1, SHARED_BATCH_BYTES, 1, 1, 1]) {
        write(&buffer, entry(1, "a", hlc, Some(&"x".repeat(bytes))));
    }
    assert_eq!(Vec::from_iter(buffer.queue().batches.iter().map(Vec::len)), [2, 1, 3]);
}

#[derive(Default)]
struct FailingWrites;

impl Hook for FailingWrites {
    fn around<T>(
        &self,
        call: Call<'_>,
        run: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if matches!(call, Call::Merge) { Err(StorageError::corrupt("a block")) } else { run() }
    }
}

#[test]
fn a_flush_that_fails_within_a_read_is_reported_and_fails_all_later_ones() {
    let buffer = buffer(Hooked::<SimulatedEngine, FailingWrites>::default());
    write(&buffer, entry(1, "a", 1, Some("value")));
    buffer.check_flushes().unwrap();
    buffer.digests(slot(1)).unwrap();
    assert!(buffer.check_flushes().is_err() && buffer.flush().is_err());
}
