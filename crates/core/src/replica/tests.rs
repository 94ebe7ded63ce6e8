//! Tests of one replica, mainly with several threads. The simulator tests the rest.

#![allow(clippy::disallowed_methods, reason = "some of these tests need threads")]

use super::*;
use crate::record::{Record, Version};
use crate::replica::engine::hooked::FaultyEngine;
use crate::request::question::{Direction, ScanPage, Stretch};
use crate::testing::ring_of;
use std::sync::atomic::Ordering;
use std::sync::{Barrier, mpsc};
use std::time::Duration;

fn alone() -> Replica<FaultyEngine> {
    let layout = Arc::new(ring_of(1, 1, 8));
    Replica::new(NodeId(1), FaultyEngine::default(), layout, Clock::resume(0)).unwrap()
}

/// The keys of a segment with a prefix, without their values.
fn keys_of(segment: Segment, prefix: &'static str) -> Stretch {
    let direction = Direction::Forward;
    Stretch {
        segment,
        prefix: prefix.into(),
        after: Bytes::new(),
        direction,
        keys_only: true,
        max_bytes: 1 << 16,
    }
}

fn ask(replica: &Replica<FaultyEngine>, epoch: Epoch, stretch: Stretch) -> Answer {
    replica.answer(&Question::Page { epoch, stretch, allowance: None }).unwrap()
}

fn page(replica: &Replica<FaultyEngine>, stretch: Stretch) -> ScanPage {
    match ask(replica, replica.layout().epoch, stretch) {
        Answer::Page(page) => page,
        other => panic!("{other:?}"),
    }
}

fn next_layout(layout: &Layout) -> Arc<Layout> {
    Arc::new(Layout { epoch: layout.epoch + 1, ..layout.clone() })
}

fn written(hlc: u64) -> Record {
    Record::value(Version { hlc, node: 1 }, "v")
}

/// The replica receives a pulled page with one record.
fn absorb(replica: &Replica<FaultyEngine>, key: &'static str, record: Record) -> Result<u64, Refusal> {
    let layout = replica.layout();
    let slot = layout.slot(NodeId(1), layout.segment(key.as_bytes())).unwrap();
    let page = SnapshotPage { records: vec![(key.into(), record)], next: None, clock: 0 };
    replica.absorb(layout.epoch, slot, page)
}

#[test]
fn a_stalled_write_blocks_the_next_layout_but_no_reads() {
    let replica = Arc::new(alone());
    absorb(&replica, "read", written(5)).unwrap();
    let old = replica.layout();
    let next = next_layout(&old);
    let barrier = Arc::new(Barrier::new(2));
    replica.engine.hook.barrier.set(barrier.clone()).unwrap();
    let writer = replica.clone();
    let writing = std::thread::spawn(move || absorb(&writer, "k", written(5)));
    barrier.wait();
    let (installer, installed) = (replica.clone(), next.clone());
    let installing = std::thread::spawn(move || installer.install(installed));
    while replica.writing.try_read().is_ok() {
        std::thread::yield_now();
    }
    // In another thread, so that the test fails instead of hanging if a read blocks.
    let (done, read) = mpsc::channel();
    let reader = replica.clone();
    std::thread::spawn(move || {
        let segment = reader.layout().segment(b"read");
        let digest = reader.digest(reader.layout().epoch, segment).unwrap();
        _ = done.send((digest != Digest::default(), page(&reader, keys_of(segment, "read")).records.len()))
    });
    let read = read.recv_timeout(Duration::from_secs(20)).expect("a read should not block");
    assert_eq!(read, (true, 1));
    assert_eq!(replica.layout().epoch, old.epoch);
    barrier.wait();
    writing.join().unwrap().unwrap();
    installing.join().unwrap();
    assert_eq!(replica.layout().epoch, next.epoch);
}

#[test]
fn a_read_starts_again_if_a_layout_is_installed_meanwhile() {
    let replica = Arc::new(alone());
    absorb(&replica, "k", written(5)).unwrap();
    let old = replica.layout();
    let next = next_layout(&old);
    let (installer, installed) = (replica.clone(), next.clone());
    // A node does this when it loses the segment while the read is in progress.
    let slot = old.slot(NodeId(1), old.segment(b"k")).unwrap();
    let during = move || {
        installer.install(installed.clone());
        installer.engine.drop_slot(slot).unwrap();
    };
    *replica.engine.hook.during_read.lock().unwrap() = Some(Box::new(during));
    assert_eq!(ask(&replica, old.epoch, keys_of(slot.segment, "")), Answer::Stale(next.epoch));
}

#[test]
fn a_page_of_a_newer_epoch_or_of_an_unknown_segment_gets_no_answer() {
    let replica = alone();
    let epoch = replica.layout().epoch;
    assert_eq!(ask(&replica, epoch + 1, keys_of(Segment(0), "")), Answer::Silence);
    assert_eq!(ask(&replica, epoch, keys_of(Segment(8), "")), Answer::Silence);
}

#[test]
fn a_full_replica_absorbs_only_deletes_and_an_exhausted_one_nothing() {
    let replica = alone();
    let deleted = Record::tombstone(written(6).version);
    replica.set_full(true);
    std::assert_matches!(absorb(&replica, "k", written(5)), Err(Refusal::Full));
    assert_eq!(absorb(&replica, "deleted", deleted.clone()).unwrap(), 0, "a tombstone is no value");
    replica.set_exhausted(true);
    std::assert_matches!(absorb(&replica, "k", deleted), Err(Refusal::Full));
    assert_eq!(replica.totals().records, 1);
    replica.set_exhausted(false);
    assert!(replica.set_full(false));
    assert_eq!([5, 5, 4].map(|hlc| absorb(&replica, "k", written(hlc)).unwrap()), [1, 0, 0]);
}

#[test]
fn a_page_contains_only_keys_with_the_prefix_and_says_whether_it_is_the_last() {
    let layout = Arc::new(ring_of(1, 1, 1));
    let replica = Replica::new(NodeId(1), FaultyEngine::default(), layout, Clock::resume(0)).unwrap();
    for key in ["a", "b", "ba", "bb", "bc", "c"] {
        absorb(&replica, key, written(5)).unwrap();
    }
    let page = |prefix: &'static str, after: &'static str, max_bytes, keys_only| {
        let stretch = Stretch { after: after.into(), keys_only, max_bytes, ..keys_of(Segment(0), prefix) };
        let page = page(&replica, stretch.clone());
        assert!(page.is_of(&stretch), "{page:?}");
        let keys: Vec<String> =
            page.records.iter().map(|(key, _)| String::from_utf8(key.to_vec()).unwrap()).collect();
        (keys.join(" "), page.last, page.bytes() - keys.concat().len())
    };
    assert_eq!(page("", "", 1 << 20, false), ("a b ba bb bc c".into(), true, 6));
    assert_eq!(page("b", "", 1 << 20, false), ("b ba bb bc".into(), true, 4));
    assert_eq!(page("b", "", 0, true), ("b".into(), false, 0));
    assert_eq!(page("b", "bb", 0, true), ("bc".into(), true, 0));
    assert_eq!(page("b", "bc", 0, true), (String::new(), true, 0));
    assert_eq!(page("b", "a", 0, true), ("b".into(), false, 0));
    assert_eq!(page("bd", "", 1 << 20, true), (String::new(), true, 0));
    assert_eq!(page("", "c", 1 << 20, true), (String::new(), true, 0));
}

#[test]
fn a_page_without_matching_keys_reads_almost_nothing() {
    let replica = alone();
    let layout = replica.layout();
    let slot = layout.slot(NodeId(1), Segment(0)).unwrap();
    let keys = (0..).map(|n| Bytes::from(format!("m{n}"))).filter(|key| layout.segment(key) == Segment(0));
    let mut records: Vec<_> = keys.take(50).map(|key| (key, written(5))).collect();
    records.sort_by(|(a, _), (b, _)| a.cmp(b));
    replica.absorb(layout.epoch, slot, SnapshotPage { records, next: None, clock: 0 }).unwrap();
    let ask = |prefix: &'static str| {
        page(&replica, keys_of(Segment(0), prefix));
        replica.engine.hook.scanned.swap(0, Ordering::Relaxed)
    };
    // A scan of no bytes returns one record.
    assert_eq!([ask("a"), ask("z"), ask("m")], [0, 0, 1 << 16]);
}
