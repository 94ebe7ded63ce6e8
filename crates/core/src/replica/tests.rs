//! Tests of one replica, mainly with several threads. The simulator tests the rest.

#![allow(clippy::disallowed_methods, reason = "some of these tests need threads")]

use super::*;
use crate::mutants::plant;
use crate::record::{MAX_CONTENT_TYPE_BYTES, Record, Version};
use crate::replica::engine::hooked::FaultyEngine;
use crate::request::question::{Direction, Stretch};
use crate::testing::ring_of;
use std::sync::atomic::Ordering;
use std::sync::{Barrier, mpsc};
use std::time::Duration;

fn alone() -> Replica<FaultyEngine> {
    let layout = Arc::new(ring_of(1, 1, 8));
    Replica::new(NodeId(1), FaultyEngine::default(), layout, Clock::resume(0)).unwrap()
}

fn ask(replica: &Replica<FaultyEngine>, key: &'static str, ask: Ask) -> Handled {
    let request = Question::new(replica.layout().epoch, key, ask);
    replica.handle(&[request]).unwrap().remove(0)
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
fn owners_notice_that_only_one_of_them_has_a_lock() {
    let differ = || {
        let [one, other] = [alone(), alone()];
        ask(&one, "k", Ask::Write(written(5).into()));
        ask(&other, "k", Ask::Write(written(5).into()));
        ask(&other, "k", Ask::Prepare(written(6).version));
        let (epoch, segment) = (one.layout().epoch, one.layout().segment(b"k"));
        one.differs(epoch, segment, other.digest(epoch, segment).unwrap()).unwrap().is_some()
    };
    assert!(differ());
    plant(Some(Mutant::LocksNotCompared));
    assert!(!differ(), "this test would not notice the mistake");
    plant(None);
}

#[test]
fn a_sync_does_not_cover_merges_in_progress() {
    let replica = alone();
    let barrier = Arc::new(Barrier::new(2));
    replica.engine.hook.barrier.set(barrier.clone()).unwrap();
    std::thread::scope(|scope| {
        let merging = scope.spawn(|| absorb(&replica, "k", written(5)));
        barrier.wait();
        replica.sync().unwrap();
        barrier.wait();
        merging.join().unwrap().unwrap();
    });
    assert_eq!(replica.engine.engine.unsynced(), 1);
    let answer = ask(&replica, "k", Ask::Read);
    std::assert_matches!(answer, Handled::AfterSync(Answer::Record(Some(_))));
    replica.sync().unwrap();
    assert_eq!(ask(&replica, "k", Ask::Version), Handled::Now(Answer::Version(written(5).version)));
    assert!(replica.unsynced().keys.is_empty() && replica.unsynced().merging.is_empty());
}

#[test]
fn a_stalled_write_blocks_the_next_layout_but_no_reads() {
    let replica = Arc::new(alone());
    ask(&replica, "read", Ask::Write(written(5).into()));
    replica.sync().unwrap();
    let (old, next) = (replica.layout(), Arc::new(replica.layout().collecting()));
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
        let page = reader.snapshot(reader.layout().epoch, segment, None, 100).unwrap();
        _ = done.send((ask(&reader, "read", Ask::Version), digest != Digest::default(), page.records.len()))
    });
    let read = read.recv_timeout(Duration::from_secs(20)).expect("a read should not block");
    assert_eq!(read, (Handled::Now(Answer::Version(written(5).version)), true, 1));
    assert_eq!(replica.layout().epoch, old.epoch);
    barrier.wait();
    writing.join().unwrap().unwrap();
    installing.join().unwrap();
    assert_eq!(replica.layout().epoch, next.epoch);
}

#[test]
fn a_read_starts_again_if_a_layout_is_installed_meanwhile() {
    let replica = Arc::new(alone());
    ask(&replica, "k", Ask::Write(written(5).into()));
    replica.sync().unwrap();
    let old = replica.layout();
    let next = Arc::new(old.collecting());
    let (installer, installed) = (replica.clone(), next.clone());
    // A node does this when it loses the segment while the read is in progress.
    let slot = old.slot(NodeId(1), old.segment(b"k")).unwrap();
    let during = move || {
        installer.install(installed.clone());
        installer.engine.drop_slot(slot).unwrap();
    };
    *replica.engine.hook.during_read.lock().unwrap() = Some(Box::new(during));
    let request = Question::new(old.epoch, "k", Ask::Read);
    assert_eq!(replica.handle(&[request]).unwrap(), [Handled::Now(Answer::Stale(next.epoch))]);
}

#[test]
fn a_write_that_is_too_large_gets_no_answer_and_the_others_succeed() {
    let replica = alone();
    let write = |key: &'static str, record| Question {
        annex: Bytes::new(),
        epoch: replica.layout().epoch,
        key: key.into(),
        ask: Ask::Write(record),
    };
    let content_type = "x".repeat(MAX_CONTENT_TYPE_BYTES + 1);
    let long = Record { content_type, ..Record::tombstone(written(7).version) };
    let handled = replica
        .handle(&[write("a", written(5).into()), write("b", long.into()), write("c", written(6).into())])
        .unwrap();
    let accepted = |hlc| Handled::AfterSync(Answer::Accepted(written(hlc).version));
    assert_eq!(handled, [accepted(5), Handled::Now(Answer::Silence), accepted(6)]);
    assert_eq!(ask(&replica, "b", Ask::Read), Handled::Now(Answer::Record(None)));
}

#[test]
fn a_conditional_write_needs_a_higher_stamp_than_its_base() {
    let replica = alone();
    ask(&replica, "k", Ask::Write(written(5).into()));
    let prepare = |hlc| ask(&replica, "k", Ask::Prepare(Version { hlc, node: 2 }));
    assert_eq!(prepare(5), Handled::AfterSync(Answer::Superseded(written(5).version)));
    let higher = Version { hlc: 6, node: 2 };
    assert_eq!(prepare(6), Handled::AfterSync(Answer::Granted(higher, Some(written(5).into()))));
}

#[test]
fn a_full_replica_refuses_pages_and_anchors_but_deletes_them() {
    let replica = alone();
    let tree = crate::tree::TreeId(1);
    for key in [tree.page_prefix() + "0", String::from_utf8(tree.anchor().into()).unwrap()] {
        let key: &str = key.leak();
        replica.set_full(true);
        assert_eq!(ask(&replica, key, Ask::Write(written(5).into())), Handled::Now(Answer::NoSpace));
        replica.set_full(false);
        ask(&replica, key, Ask::Write(written(5).into()));
        replica.set_full(true);
        let deleted = Record::tombstone(written(6).version);
        let accepted = Handled::AfterSync(Answer::Accepted(deleted.version));
        assert_eq!(ask(&replica, key, Ask::Write(deleted.into())), accepted);
    }
}

#[test]
fn a_full_replica_refuses_new_values_but_accepts_deletes() {
    let replica = alone();
    ask(&replica, "old", Ask::Write(written(5).into()));
    ask(&replica, "large", Ask::Write(Record::value(written(5).version, vec![0; WORTH_DELETING]).into()));
    replica.set_full(true);
    std::assert_matches!(absorb(&replica, "k", written(5)), Err(Refusal::Full));
    let deleted = Record::tombstone(written(6).version);
    let accepted = Handled::AfterSync(Answer::Accepted(deleted.version));
    assert_eq!(ask(&replica, "old", Ask::Write(deleted.clone().into())), accepted);
    assert_eq!(absorb(&replica, "pulled", deleted.clone()).unwrap(), 0, "a page of deletes is taken");
    assert_eq!(ask(&replica, "k", Ask::Write(written(5).into())), Handled::Now(Answer::NoSpace));
    let back = ask(&replica, "read", Ask::WriteBack(written(5).into()));
    assert_eq!(back, Handled::AfterSync(Answer::Accepted(written(5).version)), "write-backs are accepted");
    assert_eq!(ask(&replica, "k", Ask::Read), Handled::Now(Answer::Record(None)));
    replica.set_exhausted(true);
    assert_eq!(ask(&replica, "large", Ask::Write(deleted.clone().into())), accepted);
    assert_eq!(ask(&replica, "read", Ask::Write(deleted.clone().into())), Handled::Now(Answer::NoSpace));
    assert_eq!(ask(&replica, "k", Ask::Write(deleted.clone().into())), Handled::Now(Answer::NoSpace));
    assert_eq!(ask(&replica, "k", Ask::WriteBack(written(5).into())), Handled::Now(Answer::NoSpace));
    std::assert_matches!(absorb(&replica, "k", deleted), Err(Refusal::Full));
    assert_eq!(ask(&replica, "k", Ask::Read), Handled::Now(Answer::Record(None)));
    replica.set_exhausted(false);
    assert!(replica.set_full(false));
    let newer = [5, 5, 4].map(|hlc| absorb(&replica, "k", written(hlc)).unwrap());
    assert_eq!(newer, [1, 0, 0]);
    assert_eq!(
        absorb(&replica, "k", Record::tombstone(written(6).version)).unwrap(),
        0,
        "a tombstone is no value"
    );
}

#[test]
fn a_page_contains_only_keys_with_the_prefix_and_says_whether_it_is_the_last() {
    let layout = Arc::new(ring_of(1, 1, 1));
    let replica = Replica::new(NodeId(1), FaultyEngine::default(), layout.clone(), Clock::resume(0)).unwrap();
    for key in ["a", "b", "ba", "bb", "bc", "c"] {
        ask(&replica, key, Ask::Write(written(5).into()));
    }
    let page = |prefix: &'static str, after: &'static str, max_bytes, keys_only| {
        let (prefix, after) = (prefix.into(), after.into());
        let stretch = Stretch {
            segment: Segment(0),
            prefix,
            after,
            direction: Direction::Forward,
            keys_only,
            max_bytes,
        };
        let (page, now) = match ask(&replica, "", Ask::Page(stretch.clone())) {
            Handled::Now(Answer::Page(page)) => (page, true),
            Handled::AfterSync(Answer::Page(page)) => (page, false),
            other => panic!("{other:?}"),
        };
        assert!(page.is_of(&stretch), "{page:?}");
        let keys: Vec<String> =
            page.records.iter().map(|(key, _)| String::from_utf8(key.to_vec()).unwrap()).collect();
        (keys.join(" "), page.last, now, page.bytes() - keys.concat().len())
    };
    assert_eq!(page("", "", 1 << 20, false), ("a b ba bb bc c".into(), true, false, 6));
    replica.sync().unwrap();
    assert_eq!(page("b", "", 1 << 20, false), ("b ba bb bc".into(), true, true, 4));
    assert_eq!(page("b", "", 0, true), ("b".into(), false, true, 0));
    assert_eq!(page("b", "bb", 0, true), ("bc".into(), true, true, 0));
    assert_eq!(page("b", "bc", 0, true), (String::new(), true, true, 0));
    assert_eq!(page("b", "a", 0, true), ("b".into(), false, true, 0));
    assert_eq!(page("bd", "", 1 << 20, true), (String::new(), true, true, 0));
    assert_eq!(page("", "c", 1 << 20, true), (String::new(), true, true, 0));
    ask(&replica, "bb", Ask::Write(written(6).into()));
    assert!(!page("b", "ba", 1 << 20, true).2, "it contains a record that isn't durable");
    assert!(page("c", "", 1 << 20, true).2, "this doesn't");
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
        let (prefix, after) = (Bytes::from(prefix), Bytes::new());
        let stretch = Stretch {
            segment: Segment(0),
            prefix,
            after,
            direction: Direction::Forward,
            keys_only: true,
            max_bytes: 1 << 16,
        };
        let request = Question::new(layout.epoch, Bytes::new(), Ask::Page(stretch));
        replica.handle(&[request]).unwrap();
        replica.engine.hook.scanned.swap(0, Ordering::Relaxed)
    };
    // A scan of no bytes returns one record.
    assert_eq!([ask("a"), ask("z"), ask("m")], [0, 0, 1 << 16]);
}

#[test]
fn a_record_that_repair_has_copied_leaves_a_note() {
    let noted = || {
        let layout = Arc::new(crate::testing::ring_of(1, 1, 1));
        let engine = engine::memory::MemoryEngine::new();
        let replica = Replica::new(NodeId(1), engine, layout.clone(), Clock::resume(0)).unwrap();
        let records = vec![("k".into(), Record::value(Version { hlc: 1, node: 2 }, "v"))];
        replica
            .absorb(layout.epoch, layout.slots(NodeId(1))[0], SnapshotPage { records, next: None, clock: 1 })
            .unwrap();
        let excerpt = replica.notes().excerpt((b"k", Token::of(b"k").0), 0);
        crate::repeat::notes::Excerpt::read(excerpt).unwrap().notes
    };
    assert_eq!(noted(), [(Version { hlc: 1, node: 2 }, Bytes::new())]);
    crate::mutants::plant(Some(Mutant::RepairLeavesNoNote));
    assert_eq!(noted(), []);
}
