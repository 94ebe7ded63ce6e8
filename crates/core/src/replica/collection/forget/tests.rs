//! Tests of collection: random steps on three replicas try to bring a deleted value back.

use crate::replica::engine::simulated::SimulatedEngine;
use crate::replica::*;
use crate::testing::{member, ring_of};
use proptest::prelude::*;

type Shared = Arc<dyn Engine>;

const KEY: Bytes = Bytes::from_static(b"k");

fn version(hlc: u64) -> Version {
    Version { hlc, node: 1 }
}

fn replica_of(engine: Shared, me: u128, layout: &Layout) -> Replica<Shared> {
    Replica::new(NodeId(me), engine, Arc::new(layout.clone()), Clock::resume(0)).unwrap()
}

fn write(replica: &Replica<Shared>, epoch: Epoch, record: &Record) -> Answer {
    let request = Question::new(epoch, KEY, Ask::Write(record.clone().into()));
    match replica.handle(&[request]).unwrap().remove(0) {
        Handled::Now(answer) | Handled::AfterSync(answer) => answer,
        Handled::Behind => Answer::Silence,
    }
}

fn held(replica: &Replica<Shared>) -> Option<Record> {
    let layout = replica.layout();
    replica.engine().get(layout.slot(replica.me, layout.segment(&KEY)).unwrap(), &KEY).unwrap()
}

#[test]
fn a_record_is_dropped_only_at_a_collecting_layout_and_if_it_has_not_changed() {
    let ring = ring_of(3, 3, 4);
    let (e, c, at) = (ring.epoch, ring.epoch + 1, ring.segment(&KEY));
    let replica = replica_of(Arc::new(SimulatedEngine::new()), 1, &ring);
    let tombstone = Record::tombstone(version(7));
    write(&replica, e, &tombstone);
    let forget = |epoch, hlc| replica.forget(epoch, at, &[(KEY, version(hlc))]);
    std::assert_matches!(forget(e, 7), Err(Refusal::NotCollecting(_)));
    std::assert_matches!(forget(c, 7), Err(Refusal::Behind(_)));
    std::assert_matches!(replica.collects_at(c), Err(Refusal::Behind(_)));
    replica.install(Arc::new(ring.collecting()));
    std::assert_matches!(forget(e, 7), Err(Refusal::Stale(_)));
    replica.collects_at(c).unwrap();
    forget(c, 6).unwrap();
    forget(c, 8).unwrap();
    assert_eq!(held(&replica), Some(tombstone.clone()));
    forget(c, 7).unwrap();
    assert_eq!(held(&replica), None);
    // Messages of the earlier epoch are refused.
    assert_eq!(write(&replica, e, &Record::value(version(5), "old")), Answer::Stale(c));
    let slot = ring.slot(NodeId(1), at).unwrap();
    let page = SnapshotPage { records: vec![(KEY, Record::value(version(5), "old"))], next: None, clock: 0 };
    std::assert_matches!(replica.absorb(e, slot, page), Err(Refusal::Stale(_)));
    // A request to drop a record comes too late after the next layout.
    write(&replica, c, &tombstone);
    replica.install(Arc::new(ring.collecting().dual(&[member(4)], &BTreeSet::new()).unwrap()));
    std::assert_matches!(forget(c, 7), Err(Refusal::Stale(_)));
    std::assert_matches!(forget(c + 1, 7), Err(Refusal::NotCollecting(_)));
    assert_eq!(held(&replica), Some(tombstone));
}

#[test]
fn only_dead_records_of_the_same_version_are_confirmed_and_made_durable() {
    let ring = ring_of(1, 1, 1);
    let engine = Arc::new(SimulatedEngine::new());
    let replica = replica_of(engine.clone(), 1, &ring);
    let confirm = |hlc, now| replica.confirm(ring.epoch, Segment(0), &[(KEY, version(hlc))], now).unwrap();
    assert_eq!(confirm(5, 100), [false]);
    write(&replica, ring.epoch, &Record { expires_at_ms: Some(100), ..Record::value(version(5), "v") });
    assert_eq!(engine.unsynced(), 1);
    assert_eq!(
        [confirm(5, 99), confirm(5, 100), confirm(4, 100), confirm(6, 100)].concat(),
        [false, true, false, false]
    );
    assert_eq!(engine.unsynced(), 0);
    write(&replica, ring.epoch, &Record::value(version(6), "v"));
    assert_eq!([confirm(5, 1000), confirm(6, 1000)].concat(), [false, false]);
    write(&replica, ring.epoch, &Record::tombstone(version(7)));
    assert_eq!(confirm(7, 0), [true]);
    assert!(replica.confirm(ring.epoch + 1, Segment(0), &[], 0).is_err());
}

/// What happens next. The numbers are owners, if nothing else is said.
#[derive(Clone, Debug)]
enum Step {
    /// A write of the old value arrives, which was sent at the first epoch.
    Late(usize),
    /// A tombstone arrives, at the owner's current epoch.
    Delete(usize),
    /// The owner reads a page of its segment, for a puller or for repair.
    Page(usize),
    /// An earlier page (first number) arrives at an owner, now or much later.
    Arrives(usize, usize),
    /// The owner installs the next layout.
    Install(usize),
    /// All owners are asked to confirm the tombstone.
    Confirm,
    /// The owner is asked to drop the confirmed tombstone.
    Forget(usize),
    Sync(usize),
    /// The owner restarts and keeps this many of its unsynced writes.
    Crash(usize, usize),
}

/// Random steps. In half of the cases they start after all owners had the old value, each read a page of it, and all
/// received the tombstone.
fn steps() -> impl Strategy<Value = Vec<Step>> {
    let who = || 0..3usize;
    let step = prop_oneof![
        3 => who().prop_map(Step::Late),
        6 => who().prop_map(Step::Delete),
        2 => who().prop_map(Step::Page),
        3 => (0..6usize, who()).prop_map(|(page, to)| Step::Arrives(page, to)),
        6 => who().prop_map(Step::Install),
        5 => Just(Step::Confirm),
        8 => who().prop_map(Step::Forget),
        1 => who().prop_map(Step::Sync),
        2 => (who(), 0..3usize).prop_map(|(at, keep)| Step::Crash(at, keep)),
    ];
    let before = (0..3).map(Step::Late).chain((0..3).map(Step::Page)).chain((0..3).map(Step::Delete));
    let before: Vec<Step> = before.collect();
    (any::<bool>(), proptest::collection::vec(step, 20..60))
        .prop_map(move |(deleted, steps)| if deleted { [before.clone(), steps].concat() } else { steps })
}

/// Carries out the steps, and returns how often a tombstone was dropped.
fn run(steps: Vec<Step>) -> Result<usize, TestCaseError> {
    // An ordinary epoch, then two collecting ones.
    let ring = ring_of(3, 3, 1);
    let layouts = [ring.clone(), ring.collecting(), ring.collecting().collecting()];
    let (first, slot) = (ring.epoch, |id| ring.slot(NodeId(id as u128 + 1), Segment(0)).unwrap());
    let engines: Vec<Arc<SimulatedEngine>> = (0..3).map(|_| Arc::default()).collect();
    let start = |at: usize, layout: &Layout| replica_of(engines[at].clone(), at as u128 + 1, layout);
    let mut owners: Vec<_> = (0..3).map(|at| start(at, &ring)).collect();
    let (old, tombstone) = (Record::value(version(5), "old"), Record::tombstone(version(7)));
    let dead = [(KEY, tombstone.version)];
    let (mut pages, mut found, mut forgotten): (Vec<(Epoch, SnapshotPage)>, Option<Layout>, _) =
        (vec![], None, 0);
    for step in steps {
        match step {
            // This is always sent at the first epoch, because coordinators never send a write again at a collecting
            // layout.
            Step::Late(at) => _ = write(&owners[at], first, &old),
            Step::Delete(at) if found.is_none() => {
                _ = write(&owners[at], owners[at].layout().epoch, &tombstone);
            }
            Step::Delete(_) => {}
            Step::Page(at) => {
                let epoch = owners[at].layout().epoch;
                pages.push((epoch, owners[at].snapshot(epoch, Segment(0), None, 100).unwrap()));
            }
            Step::Arrives(page, to) => {
                if let Some((epoch, page)) = pages.get(page) {
                    let _refused = owners[to].absorb(*epoch, slot(to), page.clone());
                }
            }
            Step::Install(at) => {
                let next = (owners[at].layout().epoch + 1 - first) as usize;
                layouts.get(next).into_iter().for_each(|next| owners[at].install(Arc::new(next.clone())));
            }
            Step::Confirm => {
                let layout = owners[0].layout();
                let held = |owner: &Replica<Shared>| {
                    owner.confirm(layout.epoch, Segment(0), &dead, 0).is_ok_and(|held| held == [true])
                };
                if found.is_none() && owners.iter().all(held) {
                    found = Some((*layout).clone());
                }
            }
            Step::Forget(at) => {
                let layout = owners[at].layout();
                let may = found.as_ref().is_some_and(|found| layout.may_drop(found, Segment(0)));
                if may && owners.iter().all(|owner| owner.layout().epoch >= layout.epoch) {
                    owners[at].forget(layout.epoch, Segment(0), &dead).unwrap();
                    forgotten += usize::from(held(&owners[at]).is_none());
                }
            }
            Step::Sync(at) => owners[at].sync().unwrap(),
            Step::Crash(at, keep) => {
                let layout = owners[at].layout();
                engines[at].crash(keep).unwrap();
                owners[at] = start(at, &layout);
            }
        }
        if found.is_some() {
            for owner in &owners {
                prop_assert!(held(owner).is_none_or(|record| record == tombstone), "the old value is back");
            }
        }
    }
    Ok(forgotten)
}

#[test]
fn a_deleted_value_never_comes_back() {
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig {
        cases: 400,
        failure_persistence: None,
        ..ProptestConfig::default()
    });
    let forgotten = std::cell::Cell::new(0);
    let ran = runner.run(&steps(), |steps| {
        forgotten.set(forgotten.get() + run(steps)?);
        Ok(())
    });
    ran.unwrap();
    assert!(forgotten.get() > 20, "too few tombstones were dropped: {}", forgotten.get());
}
