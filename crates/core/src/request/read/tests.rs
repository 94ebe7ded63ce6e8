use super::*;
use crate::mutants::{Mutant, plant};
use crate::testing::{member, ring_of};
use std::collections::BTreeSet;

const T0: Moment = Duration::ZERO;
const S: Segment = Segment(0);

fn record(hlc: u64) -> Record {
    Record::value(Version { hlc, node: 1 }, format!("v{hlc}"))
}

fn version(hlc: u64) -> Version {
    record(hlc).version
}

fn start(layout: &Layout, consistency: Consistency, fallback: bool) -> (Box<Read>, Vec<Action>) {
    let mut out = Vec::new();
    let terms = Terms::new(consistency, fallback, T0, Duration::from_secs(2));
    let me = layout.coordinators(S)[0];
    let read = Read::start(me, Arc::new(layout.clone()), S, terms, T0, &|_| Liveness::Up, &mut out);
    (read, out)
}

fn answer(read: &mut Read, from: NodeId, answer: Answer) -> Vec<Action> {
    let mut out = Vec::new();
    read.answered(from, read.epoch(), answer, T0, &mut out);
    out
}

fn done(read: &Read) -> Option<Option<u64>> {
    match read.outcome() {
        Some(Outcome::Done(record, _)) => Some(record.as_ref().map(|r| r.version.hlc)),
        _ => None,
    }
}

#[test]
fn a_key_that_all_owners_agree_on_needs_one_round() {
    let ring = ring_of(3, 3, 4);
    let me = ring.coordinators(S)[0];
    let (mut read, asked) = start(&ring, Consistency::Quorum, false);
    std::assert_matches!(asked[..], [Action::Ask(a, _, Ask::Read), Action::Ask(_, _, Ask::Version)] if a == me);
    let Action::Ask(other, ..) = asked[1] else { panic!() };
    assert_eq!(answer(&mut read, me, Answer::Record(Some(record(5).into()))), []);
    assert_eq!(done(&read), None);
    answer(&mut read, other, Answer::Version(version(5)));
    assert_eq!(done(&read), Some(Some(5)));
}

#[test]
fn a_fallback_fetches_the_record_if_the_coordinators_own_copy_is_silent() {
    let (mut read, asked) = start(&ring_of(3, 3, 4), Consistency::Quorum, true);
    let [Action::Ask(me, ..), Action::Ask(other, epoch, _)] = asked[..] else { panic!() };
    answer(&mut read, me, Answer::Silence);
    answer(&mut read, other, Answer::Version(version(5)));
    let (late, mut out) = (Duration::from_secs(1), Vec::new());
    read.tick(late, &mut out);
    assert!(out.contains(&Action::Ask(other, epoch, Ask::Read)), "{out:?}");
    read.answered(other, epoch, Answer::Record(Some(record(5).into())), late, &mut out);
    assert_eq!(done(&read), Some(Some(5)));
}

#[test]
fn a_locked_copy_does_not_count() {
    let found = || {
        let ring = ring_of(3, 3, 4);
        let (mut read, asked) = start(&ring, Consistency::Quorum, false);
        let [Action::Ask(me, ..), Action::Ask(other, ..)] = asked[..] else { panic!() };
        answer(&mut read, me, Answer::Record(Some(record(5).into())));
        answer(&mut read, other, Answer::Record(Some(record(5).with_lock(Some(version(9))).into())));
        done(&read)
    };
    assert_eq!(found(), None);
    plant(Some(Mutant::LockedCounts));
    assert_eq!(found(), Some(Some(5)), "this test would not notice the mistake");
    plant(None);
}

#[test]
fn a_read_does_not_wait_for_the_dead_coordinator_whose_lock_one_owner_has() {
    let ring = ring_of(3, 3, 4);
    let [me, other, _dead] = ring.coordinators(S)[..] else { panic!() };
    let (free, locked) = (record(5), record(5).with_lock(Some(version(9))));
    let ended = |copies: &[(NodeId, &Record)]| {
        let (mut read, _) = start(&ring, Consistency::Quorum, true);
        for now in (0..4).map(|round| RETRY * round) {
            read.tick(now, &mut Vec::new());
            for (id, copy) in copies {
                read.answered(
                    *id,
                    ring.epoch,
                    Answer::Record(Some((*copy).clone().into())),
                    now,
                    &mut Vec::new(),
                );
            }
        }
        read.outcome().map(|outcome| outcome.map(Option::<&_>::cloned))
    };
    assert_eq!(ended(&[(me, &locked), (other, &free)]), Some(Outcome::Locked));
    assert_eq!(ended(&[(me, &free), (other, &locked)]), Some(Outcome::Locked));
    assert_eq!(
        ended(&[(me, &locked)]),
        None,
        "one owner can't unlock the key, and may still serve it at ONE"
    );
}

#[test]
fn a_key_is_absent_if_a_quorum_says_so() {
    let ring = ring_of(3, 3, 4);
    let (mut read, asked) = start(&ring, Consistency::Quorum, false);
    for action in asked {
        let Action::Ask(id, _, ask) = action else { panic!() };
        let nothing = if ask == Ask::Read { Answer::Record(None) } else { Answer::Version(Version::ABSENT) };
        answer(&mut read, id, nothing);
    }
    assert_eq!(done(&read), Some(None));
}

#[test]
fn a_newer_version_elsewhere_is_fetched_and_written_back_before_it_is_returned() {
    let ring = ring_of(3, 3, 4);
    let (mut read, asked) = start(&ring, Consistency::Quorum, false);
    let [Action::Ask(me, ..), Action::Ask(other, ..)] = asked[..] else { panic!() };
    answer(&mut read, me, Answer::Record(Some(record(3).into())));
    let fetch = answer(&mut read, other, Answer::Version(version(8)));
    assert_eq!(fetch, [Action::Ask(other, ring.epoch, Ask::Read)]);
    let back = answer(&mut read, other, Answer::Record(Some(record(8).into())));
    assert!(back.contains(&Action::Ask(me, ring.epoch, Ask::WriteBack(record(8).into()))), "{back:?}");
    assert_eq!(done(&read), None);
    answer(&mut read, me, Answer::Accepted(version(8)));
    assert_eq!(done(&read), Some(Some(8)));
}

#[test]
fn a_newer_copy_never_counts_as_a_write_back_of_the_older() {
    let ring = ring_of(3, 3, 4);
    let (mut read, asked) = start(&ring, Consistency::Quorum, false);
    let [Action::Ask(me, ..), Action::Ask(other, ..)] = asked[..] else { panic!() };
    answer(&mut read, me, Answer::Record(Some(record(8).into())));
    answer(&mut read, other, Answer::Version(version(3)));
    answer(&mut read, other, Answer::Superseded(version(9)));
    assert_eq!(done(&read), None, "one owner holds 8 and one holds 9, so neither has a quorum");
    let back = answer(&mut read, other, Answer::Record(Some(record(9).into())));
    assert!(back.contains(&Action::Ask(me, ring.epoch, Ask::WriteBack(record(9).into()))), "{back:?}");
    answer(&mut read, me, Answer::Accepted(version(9)));
    assert_eq!(done(&read), Some(Some(9)));
}

#[test]
fn in_a_transition_a_quorum_of_both_sets_must_hold_the_record() {
    let dual = ring_of(1, 3, 4).dual(&[member(2)], &BTreeSet::new()).unwrap();
    let (mut read, asked) = start(&dual, Consistency::Quorum, false);
    assert_eq!(asked.len(), 2);
    answer(&mut read, NodeId(1), Answer::Record(Some(record(5).into())));
    assert_eq!(done(&read), None);
    let back = answer(&mut read, NodeId(2), Answer::Version(Version::ABSENT));
    assert_eq!(back, [Action::Ask(NodeId(2), dual.epoch, Ask::WriteBack(record(5).into()))]);
    answer(&mut read, NodeId(2), Answer::Accepted(version(5)));
    assert_eq!(done(&read), Some(Some(5)));
}

#[test]
fn a_new_layout_restarts_the_read() {
    let ring = ring_of(3, 3, 4);
    let (mut read, asked) = start(&ring, Consistency::Quorum, false);
    let Action::Ask(me, old, _) = asked[0] else { panic!() };
    answer(&mut read, me, Answer::Record(Some(record(5).into())));
    let dual = ring.dual(&[], &BTreeSet::from([NodeId(3)])).unwrap();
    let mut out = Vec::new();
    read.installed(Arc::new(dual.clone()), T0, &|_| Liveness::Up, &mut out);
    assert!(out.iter().all(|a| matches!(a, Action::Ask(_, e, _) if *e == dual.epoch)));
    read.answered(NodeId(2), old, Answer::Version(version(5)), T0, &mut out);
    assert_eq!(done(&read), None);
}

#[test]
fn the_other_owners_are_asked_when_one_does_not_answer() {
    let ring = ring_of(3, 3, 4);
    let (mut read, asked) = start(&ring, Consistency::Quorum, false);
    let [Action::Ask(me, ..), Action::Ask(other, ..)] = asked[..] else { panic!() };
    answer(&mut read, me, Answer::Record(Some(record(5).into())));
    let more = answer(&mut read, other, Answer::Silence);
    let [Action::Ask(third, _, Ask::Version)] = more[..] else { panic!("{more:?}") };
    answer(&mut read, third, Answer::Version(version(5)));
    assert_eq!(done(&read), Some(Some(5)));
}

#[test]
fn a_record_is_written_back_even_if_its_owner_stops_answering() {
    let ring = ring_of(3, 3, 4);
    let (mut read, asked) = start(&ring, Consistency::Quorum, false);
    let [Action::Ask(me, ..), Action::Ask(other, ..)] = asked[..] else { panic!() };
    answer(&mut read, me, Answer::Record(Some(record(5).into())));
    answer(&mut read, me, Answer::Silence);
    let third = read.answers.those(|_| true).into_iter().find(|id| *id != me && *id != other).unwrap();
    answer(&mut read, other, Answer::Version(version(3)));
    answer(&mut read, third, Answer::Version(version(3)));
    for id in [other, third] {
        answer(&mut read, id, Answer::Accepted(version(5)));
    }
    assert_eq!(done(&read), Some(Some(5)));
}

#[test]
fn a_read_at_one_returns_the_first_answer_of_the_read_set() {
    let dual = ring_of(1, 3, 4).dual(&[member(2)], &BTreeSet::new()).unwrap();
    let (mut read, asked) = start(&dual, Consistency::One, false);
    assert_eq!(asked, [Action::Ask(NodeId(1), dual.epoch, Ask::Read)]);
    answer(&mut read, NodeId(1), Answer::Record(Some(record(5).into())));
    assert_eq!(done(&read), Some(Some(5)));
}

#[test]
fn without_answers_of_a_quorum_a_read_falls_back_or_times_out() {
    for (fallback, expected) in [(true, Some(Some(5))), (false, None)] {
        let (mut read, asked) = start(&ring_of(3, 3, 4), Consistency::Quorum, fallback);
        let Action::Ask(me, ..) = asked[0] else { panic!() };
        answer(&mut read, me, Answer::Record(Some(record(5).into())));
        read.tick(Duration::from_secs(1), &mut Vec::new());
        assert_eq!(done(&read), expected);
        read.tick(Duration::from_secs(2), &mut Vec::new());
        assert!(fallback || read.outcome() == Some(Outcome::TimedOut));
    }
}
