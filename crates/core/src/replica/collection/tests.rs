use super::*;
use crate::ring::node::{Liveness, RingId};
use crate::ring::transition::{ChangePlanner, Patience, Report};
use crate::testing::{member, ring_of};
use std::collections::BTreeSet;
use std::time::Duration;

#[test]
fn a_collecting_layout_has_the_same_table_and_is_remembered() {
    let ring = ring_of(3, 3, 8);
    let collecting = ring.collecting();
    collecting.validate().unwrap();
    assert!(collecting.collects() && !ring.collects());
    assert_eq!((collecting.epoch, &collecting.current), (ring.epoch + 1, &ring.current));
    let dual = collecting.dual(&[member(4)], &BTreeSet::new()).unwrap();
    for later in [dual.clone(), dual.read_new(), dual.read_new().settled(), dual.aborted()] {
        assert_eq!(later.collected, collecting.epoch);
        assert!(!later.collects());
    }
}

#[test]
fn only_records_that_the_same_owners_held_at_an_earlier_stable_layout_are_dropped() {
    let ring = ring_of(3, 3, 8);
    let collecting = ring.collecting();
    let at = Segment(0);
    assert!(collecting.may_drop(&ring, at));
    assert!(collecting.collecting().may_drop(&ring, at));
    assert!(!collecting.may_drop(&collecting, at), "it was found at this layout, not at an earlier one");
    assert!(!collecting.may_drop(&collecting.collecting(), at));
    assert!(!ring.may_drop(&ring, at), "this is no collecting layout");
    assert!(!collecting.may_drop(&Layout { ring: RingId(99), ..ring.clone() }, at));
    let dual = ring.dual(&[member(4)], &BTreeSet::from([NodeId(1)])).unwrap();
    let settled = dual.read_new().settled();
    assert!(!settled.collecting().may_drop(&ring, at), "another node owns it now");
    assert!(!settled.collecting().may_drop(&dual, at), "that was not Stable");
    assert!(settled.collecting().may_drop(&settled, at));
    // The same nodes own it again, but one of them did not in between.
    let back = settled.dual(&[member(1)], &BTreeSet::from([NodeId(4)])).unwrap().read_new().settled();
    assert!(!back.collecting().may_drop(&ring, at));
    let aborted = ring.dual(&[member(4)], &BTreeSet::new()).unwrap().aborted();
    assert!(aborted.collecting().may_drop(&ring, at), "the owners are the same");
}

const EXPIRES: u64 = 100;
const LIST_BYTES: usize = 1 << 20;

fn version(hlc: u64) -> Version {
    Version { hlc, node: 1 }
}

fn dead(keys: &[&str]) -> DeadKeys {
    keys.iter().map(|key| (Bytes::from((*key).to_owned()), version(7))).collect()
}

/// A collector that has searched a ring of three nodes with one segment at `now_ms`, and the records that it asked
/// about. All owners hold these records, except that node 3 lacks "d".
fn found(ring: &Layout, now_ms: u64) -> (Collector, DeadKeys) {
    let me = ring.current_owners(Segment(0)).next().unwrap();
    let mut collector = Collector::look(me, Arc::new(ring.clone()), LIST_BYTES);
    assert_eq!(collector.tasks(), [CollectionTask::Page(Segment(0), None)]);
    let expiring = Record { expires_at_ms: Some(EXPIRES), ..Record::value(version(7), "v") };
    let [gone, live] = [Record::tombstone(version(7)), Record::value(version(7), "v")];
    let records = [("a", gone.clone()), ("b", live), ("c", expiring), ("d", gone)];
    let records = records.into_iter().map(|(key, record)| (Bytes::from(key), record)).collect();
    collector.answered(vec![CollectionResult::Page(records, now_ms)]);
    let tasks = collector.tasks();
    let Some(CollectionTask::Confirm(_, _, asked)) = tasks.first() else { panic!("{tasks:?}") };
    let asked = asked.clone();
    let owners = ring.current_owners(Segment(0));
    let expected: Vec<_> =
        owners.map(|owner| CollectionTask::Confirm(owner, Segment(0), asked.clone())).collect();
    assert_eq!(tasks, expected);
    let held = |owner: u128| asked.iter().map(|(key, _)| owner != 3 || key != "d").collect();
    collector.answered((1..=3).map(|owner| CollectionResult::Held(held(owner))).collect());
    assert_eq!(collector.tasks(), [CollectionTask::Page(Segment(0), Some("d".into()))]);
    collector.answered(vec![CollectionResult::Page(Vec::new(), now_ms)]);
    assert!(collector.tasks().is_empty());
    assert_eq!(collector.found(), Found::All);
    (collector, asked)
}

#[test]
fn records_that_all_owners_confirm_are_dropped_once_all_members_have_installed() {
    let ring = ring_of(3, 3, 1);
    assert_eq!(found(&ring, EXPIRES - 1).1, dead(&["a", "d"]));
    let (mut collector, asked) = found(&ring, EXPIRES);
    assert_eq!(asked, dead(&["a", "c", "d"]));
    collector.installed(Arc::new(ring.clone()));
    assert_eq!(collector.found(), Found::All, "this layout is not new");
    collector.installed(Arc::new(ring.collecting()));
    assert_eq!(collector.layout().epoch, ring.epoch + 1);
    let installed: Vec<_> = ring.ids().map(CollectionTask::Installed).collect();
    assert_eq!(collector.tasks(), installed);
    collector.answered(vec![CollectionResult::Done, CollectionResult::Failed, CollectionResult::Done]);
    assert_eq!(collector.tasks(), installed, "one member has not installed it");
    collector.answered(vec![CollectionResult::Done; 3]);
    let owners = ring.current_owners(Segment(0));
    let forget: Vec<_> = owners.map(|id| CollectionTask::Forget(id, Segment(0), dead(&["a", "c"]))).collect();
    assert_eq!(collector.tasks(), forget);
    assert_eq!(collector.forgotten(), None);
    collector.answered(vec![CollectionResult::Done; 3]);
    assert_eq!((collector.tasks(), collector.forgotten()), (Vec::new(), Some(2)));
}

/// A new collector of node 1, the only member.
fn alone(segments: u64, list_bytes: usize) -> (Layout, Collector) {
    let ring = ring_of(1, 1, segments);
    let collector = Collector::look(NodeId(1), Arc::new(ring.clone()), list_bytes);
    (ring, collector)
}

/// The collector reads the next page of a segment, with a tombstone of `key`, and its owner confirms it.
fn finds(collector: &mut Collector, segment: u16, after: Option<&str>, key: &str) {
    let after = after.map(|after| Bytes::from(after.to_owned()));
    assert_eq!(collector.tasks(), [CollectionTask::Page(Segment(segment), after)]);
    let record = (Bytes::from(key.to_owned()), Record::tombstone(version(7)));
    collector.answered(vec![CollectionResult::Page(vec![record], 0)]);
    assert_eq!(collector.tasks(), [CollectionTask::Confirm(NodeId(1), Segment(segment), dead(&[key]))]);
    collector.answered(vec![CollectionResult::Held(vec![true])]);
}

fn forgets(collector: &mut Collector, segment: u16, keys: &[&str]) {
    assert_eq!(collector.tasks(), [CollectionTask::Installed(NodeId(1))]);
    collector.answered(vec![CollectionResult::Done]);
    assert_eq!(collector.tasks(), [CollectionTask::Forget(NodeId(1), Segment(segment), dead(keys))]);
}

#[test]
fn a_search_continues_at_a_collecting_layout_and_drops_its_records_at_the_next() {
    let (ring, mut collector) = alone(2, LIST_BYTES);
    finds(&mut collector, 0, None, "a");
    collector.answered(vec![CollectionResult::Failed]);
    let collecting = ring.collecting();
    collector.installed(Arc::new(collecting.clone()));
    assert_eq!((collector.layout(), collector.found()), (&collecting, Found::Nothing));
    finds(&mut collector, 0, Some("a"), "b");
    collector.answered(vec![CollectionResult::Page(Vec::new(), 0)]);
    assert_eq!(collector.tasks(), [CollectionTask::Page(Segment(1), None)]);
    collector.answered(vec![CollectionResult::Page(Vec::new(), 0)]);
    assert_eq!((collector.tasks(), collector.found()), (Vec::new(), Found::All));
    // These were found before the first collecting layout and at it.
    collector.installed(Arc::new(collecting.collecting()));
    forgets(&mut collector, 0, &["a", "b"]);
    // The owners may not all have dropped them at that layout, so they are asked again at the next one.
    collector.installed(Arc::new(collecting.collecting().collecting()));
    forgets(&mut collector, 0, &["a", "b"]);
    collector.answered(vec![CollectionResult::Done]);
    assert_eq!(collector.forgotten(), Some(2));
}

#[test]
fn full_lists_are_dropped_one_after_the_other() {
    let (mut ring, mut collector) = alone(1, 1);
    let mut after = None;
    for key in ["a", "b", "c"] {
        finds(&mut collector, 0, after.replace(key), key);
        assert_eq!((collector.tasks(), collector.found()), (Vec::new(), Found::Full));
        ring = ring.collecting();
        collector.installed(Arc::new(ring.clone()));
        forgets(&mut collector, 0, &[key]);
        collector.answered(vec![CollectionResult::Done]);
    }
    assert_eq!((collector.layout(), collector.forgotten()), (&ring, None));
    collector.answered(vec![CollectionResult::Page(Vec::new(), 0)]);
    assert_eq!((collector.tasks(), collector.forgotten()), (Vec::new(), Some(3)));
}

#[test]
fn repeated_failures_and_other_changes_of_the_ring_end_a_collection() {
    let ring = ring_of(3, 3, 1);
    let me = ring.current_owners(Segment(0)).next().unwrap();
    let look = || Collector::look(me, Arc::new(ring.clone()), LIST_BYTES);
    let page = || CollectionResult::Page(vec![("k".into(), Record::tombstone(version(7)))], 0);
    let failing = || {
        vec![CollectionResult::Held(vec![true]), CollectionResult::Failed, CollectionResult::Held(vec![true])]
    };
    let fails = |mut collector: Collector| {
        let (tasks, forgotten) = (collector.tasks(), collector.forgotten);
        for tries in 1..=TRIES {
            assert_eq!((collector.tasks(), collector.forgotten()), (tasks.clone(), None), "{tries}");
            collector.answered(failing());
        }
        assert_eq!((collector.tasks(), collector.forgotten()), (Vec::new(), Some(forgotten)));
    };
    fails(look());
    let mut confirms = look();
    confirms.answered(failing());
    confirms.answered(vec![page()]);
    fails(confirms);
    let (mut waits, _) = found(&ring, EXPIRES);
    waits.installed(Arc::new(ring.collecting()));
    fails(waits);
    let (mut forgets, _) = found(&ring, EXPIRES);
    forgets.installed(Arc::new(ring.collecting()));
    forgets.answered(vec![CollectionResult::Done; 3]);
    fails(forgets);
    let mut misled = look();
    misled.answered(vec![page()]);
    misled.answered(vec![CollectionResult::Held(vec![true, true]); 3]);
    assert_eq!(misled.forgotten(), Some(0), "an answer that does not fit the request");
    let dual = ring.dual(&[member(4)], &BTreeSet::from([NodeId(3)])).unwrap();
    for changed in [
        dual.clone(),
        dual.read_new().settled().collecting(),
        Layout { ring: RingId(9), ..ring.collecting() },
    ] {
        for mut collector in [look(), found(&ring, 0).0] {
            collector.installed(Arc::new(changed.clone()));
            assert_eq!(collector.forgotten(), Some(0), "{changed:?}");
        }
    }
    let (mut back, _) = found(&ring, 0);
    back.installed(Arc::new(ring.dual(&[member(4)], &BTreeSet::new()).unwrap().aborted()));
    assert_eq!(back.found(), Found::All, "the members are the same");
}

#[test]
fn lists_are_split_to_fit_requests() {
    let dead: DeadKeys = (0..20_000).map(|i| (Bytes::from(format!("{i}")), Version::ABSENT)).collect();
    let batches = batches(dead.clone());
    assert!(batches.len() > 1 && batches.iter().all(|b| b.iter().map(cost).sum::<usize>() <= CALL_BYTES));
    assert!(batches.iter().all(|batch| batch.len() <= MAX_LISTED));
    assert_eq!(batches.concat(), dead);
}

/// How many pages the segment of each of three nodes has.
const PAGES: [u64; 3] = [2, 5, 30];

/// A round takes a second, and a collecting layout comes every ten seconds.
#[test]
fn a_node_with_a_long_search_collects_too_while_others_start_again_and_again() {
    let mut layout = Arc::new(ring_of(3, 3, 8));
    let patience = Patience { collect_every: Duration::from_secs(10), ..Patience::default() };
    let mut planner = ChangePlanner::new(patience);
    let look = |id: u128, layout: &Arc<Layout>| Collector::look(NodeId(id), layout.clone(), LIST_BYTES);
    let mut collectors: Vec<Collector> = (1..=3).map(|id| look(id, &layout)).collect();
    let (mut forgotten, mut pages) = ([0; 3], [0; 3]);
    for second in 0..1_000 {
        let now = Duration::from_secs(second);
        for (at, collector) in collectors.iter_mut().enumerate() {
            let (id, stale) = (NodeId(at as u128 + 1), collector.layout().epoch < layout.epoch);
            let answers = collector.tasks().into_iter().map(|ask| match ask {
                // The others have installed the next layout just before this node.
                _ if stale => CollectionResult::Failed,
                CollectionTask::Page(..) => {
                    pages[at] += 1;
                    let record = (Bytes::from(format!("{}", pages[at])), Record::tombstone(version(7)));
                    CollectionResult::Page(
                        (pages[at] % PAGES[at] != 0).then_some(record).into_iter().collect(),
                        0,
                    )
                }
                CollectionTask::Confirm(_, _, dead) => CollectionResult::Held(vec![true; dead.len()]),
                CollectionTask::Installed(_)
                | CollectionTask::Forget(..)
                | CollectionTask::Unlock(_)
                | CollectionTask::Sweep(_) => CollectionResult::Done,
            });
            let answers: Vec<CollectionResult> = answers.collect();
            if !answers.is_empty() {
                collector.answered(answers);
            }
            collector.installed(layout.clone());
            if let Some(keys) = collector.forgotten() {
                forgotten[at] += keys;
                *collector = look(id.0, &layout);
            }
            let report = Report { installed: layout.epoch, found: collector.found(), ..Report::default() };
            planner.hear_report(id, report, now);
        }
        if let Some(change) = planner.next(&layout, now, &|_| Liveness::Up) {
            let next = Arc::new(change.apply(&layout, &BTreeSet::new()).unwrap());
            planner.installed(&layout, &next, now);
            layout = next;
        }
    }
    assert!(forgotten.iter().all(|keys| *keys > 0), "{forgotten:?}");
}

#[test]
fn locked_records_are_unlocked_and_not_collected() {
    let ring = Arc::new(ring_of(1, 1, 1));
    let mut collector = Collector::look(NodeId(1), ring, usize::MAX);
    let tombstone = |hlc| Record::tombstone(version(hlc));
    let locked = tombstone(7).with_lock(Some(version(9)));
    let records =
        vec![("a".into(), locked), ("b".into(), tombstone(8)), ("c".into(), Record::lock(version(5)))];
    collector.answered(vec![CollectionResult::Page(records, 0)]);
    assert_eq!(collector.tasks(), [CollectionTask::Unlock("a".into()), CollectionTask::Unlock("c".into())]);
    collector.answered(vec![CollectionResult::Done; 2]);
    assert_eq!(
        collector.tasks(),
        [CollectionTask::Confirm(NodeId(1), Segment(0), vec![("b".into(), version(8))])]
    );
}

#[test]
fn garbage_is_a_threat_well_before_it_fills_a_node_but_not_if_values_do() {
    let threatens =
        |garbage: u64, held: u64, room: u64| threatens_to_fill(garbage << 20, held << 20, room << 20);
    assert!(!threatens(300, 1_000_000, 700) && threatens(340, 1_000_000, 660));
    assert!(!threatens(2, 1_000, 0) && !threatens(0, 0, 0) && threatens(2, 3, 4));
}
