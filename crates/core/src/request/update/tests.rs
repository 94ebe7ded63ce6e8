use super::*;
use crate::request::change::{Change, Condition, Edit, Unmet};
use crate::request::machine::LAST_ANSWERS;
use crate::testing::{member, ring_of};
use std::collections::BTreeSet;

const UP: &dyn Fn(NodeId) -> Liveness = &|_| Liveness::Up;
const T0: Moment = Duration::ZERO;
const DEADLINE: Duration = Duration::from_secs(2);
const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

fn at(hlc: u64) -> Version {
    Version { hlc, node: 1 }
}

fn put(value: &'static str) -> Edit {
    Edit::Put { value: value.into(), content_type: String::new(), ttl: None }
}

/// An update of the first segment by node A.
struct Run {
    update: Update,
    epoch: Epoch,
    /// The ring's time and the moment that the update gets when it asks for them.
    clocks: (Time, Moment),
    /// What the last call asked for.
    out: Vec<Action>,
}

impl Run {
    fn of(layout: &Layout, condition: Option<Condition>, edit: Edit) -> Self {
        Run::of_all(layout, vec![Mutation::Change(Change { condition, edit })])
    }

    fn of_all(layout: &Layout, mutations: Vec<Mutation>) -> Self {
        let terms = Terms::new(Consistency::Quorum, false, T0, DEADLINE);
        let (layout, mut out) = (Arc::new(layout.clone()), Vec::new());
        let epoch = layout.epoch;
        let update = Update::start(A, layout, Segment(0), mutations, terms, UP, &mut out);
        Run { update, epoch, clocks: (Time::default(), T0), out }
    }

    fn answer(&mut self, from: NodeId, answer: Answer) -> &mut Self {
        self.out.clear();
        self.update.answered(from, self.epoch, answer, T0, &mut self.out);
        if self.out.pop_if(|action| *action == Action::Judge).is_some()
            && let Some(judging) = self.update.judging("k".into(), self.clocks.0, self.clocks.1)
        {
            self.update.judged(judging.judge(|_, _| None), self.clocks.1, &mut self.out);
        }
        self
    }

    fn stamp(&mut self, hlc: u64) -> &mut Self {
        assert_eq!(self.out, [Action::Stamp]);
        self.out.clear();
        self.update.stamped(at(hlc), Time::default(), &mut self.out);
        assert_eq!(self.asked(&Ask::Read), [1], "it looks at its own copy first");
        self
    }

    /// Gets a version while the key has no record here.
    fn prepare(&mut self, hlc: u64) -> &mut Self {
        self.stamp(hlc).answer(A, Answer::Record(None));
        assert!(self.asked(&Ask::Prepare(at(hlc))).len() >= 3);
        self
    }

    fn tick(&mut self, now: Moment) -> &mut Self {
        self.out.clear();
        self.update.tick(now, &mut self.out);
        self
    }

    /// The owners of which the same was asked.
    fn asked(&self, expected: &Ask) -> Vec<u128> {
        let asked = |action: &Action| match action {
            Action::Ask(id, epoch, ask) if ask == expected && *epoch == self.epoch => id.0,
            other => panic!("{other:?} instead of {expected:?}"),
        };
        self.out.iter().map(asked).collect()
    }

    fn done(&self) -> (Option<Record>, Result<(), Unmet>) {
        match self.update.outcome() {
            Some(Outcome::Done(updated, _)) => match updated.effects[..] {
                [Effect::Unmet(why, _)] => (updated.record.clone(), Err(why)),
                _ => (updated.record.clone(), Ok(())),
            },
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_change_is_judged_by_the_newest_record_of_a_quorum() {
    let mut run = Run::of(&ring_of(3, 3, 1), Some(Condition::Version(at(5))), put("new"));
    run.stamp(9).answer(A, Answer::Record(Some(Record::value(at(5), "old").into())));
    assert_eq!(run.asked(&Ask::Prepare(at(9))).len(), 3);
    run.answer(A, Answer::Granted(at(9), Some(Record::value(at(5), "old").into())));
    assert_eq!(run.out, []);
    run.answer(C, Answer::Granted(at(9), Some(Record::value(at(6), "newer").into())));
    // The content is written again, and clients still see the old version.
    let kept = Record { renews: Some(at(6)), ..Record::value(at(9), "newer") };
    assert_eq!(run.asked(&Ask::WriteBack(kept.clone().into())).len(), 3);
    run.answer(A, Answer::Accepted(at(9))).answer(B, Answer::Accepted(at(9)));
    assert_eq!(run.done(), (Some(kept), Err(Unmet::Condition)));
}

#[test]
fn a_change_that_can_be_made_is_written_under_the_version_that_locked_the_key() {
    let mut run = Run::of(&ring_of(3, 3, 1), Some(Condition::Absent), put("new"));
    run.prepare(9).answer(A, Answer::Granted(at(9), None)).answer(B, Answer::Granted(at(9), None));
    let new = Record::value(at(9), "new");
    assert_eq!(run.asked(&Ask::Write(new.clone().into())).len(), 3);
    // A late answer to an earlier request does not count.
    run.answer(A, Answer::Accepted(at(5))).answer(B, Answer::Accepted(at(9)));
    assert_eq!(run.update.outcome(), None);
    run.answer(C, Answer::Accepted(at(9)));
    assert_eq!(run.done(), (Some(new), Ok(())));
}

#[test]
fn the_stamps_of_all_mutations_are_above_that_of_the_base() {
    let mutation = Mutation::Change(Change { condition: None, edit: put("new") });
    let mut run = Run::of_all(&ring_of(3, 3, 1), vec![mutation; 3]);
    let base = Some(Box::new(Record::value(Version { hlc: 7, node: 2 }, "old")));
    run.prepare(9).answer(A, Answer::Granted(at(9), None)).answer(B, Answer::Granted(at(9), base.clone()));
    run.prepare(10).answer(A, Answer::Granted(at(10), None)).answer(B, Answer::Granted(at(10), base));
    assert_eq!(run.asked(&Ask::Write(Record::value(at(10), "new").into())).len(), 3);
}

#[test]
fn a_value_that_expires_before_its_key_is_locked_is_not_renewed() {
    let mut run = Run::of(&ring_of(3, 3, 1), None, Edit::Touch(None));
    let there = Some(Box::new(Record { expires_at_ms: Some(500), ..Record::value(at(5), "mine") }));
    run.stamp(9).answer(A, Answer::Record(there.clone())).answer(A, Answer::Granted(at(9), there.clone()));
    run.clocks.0 = Time::new(500, 500);
    run.answer(B, Answer::Granted(at(9), there));
    run.answer(A, Answer::Accepted(at(9))).answer(B, Answer::Accepted(at(9)));
    let (record, made) = run.done();
    assert_eq!((record.unwrap().expires_at_ms, made), (Some(500), Err(Unmet::Condition)));
}

#[test]
fn a_change_whose_key_is_locked_after_the_deadline_is_not_made() {
    let mut run = Run::of(&ring_of(3, 3, 1), None, put("new"));
    run.prepare(9).answer(A, Answer::Granted(at(9), None)).clocks.1 = DEADLINE;
    assert_eq!(run.answer(B, Answer::Granted(at(9), None)).out, []);
    assert_eq!(run.update.outcome(), Some(&Outcome::Unavailable));
}

#[test]
fn a_condition_that_a_quorum_contradicts_leaves_no_lock() {
    let mut run = Run::of(&ring_of(3, 3, 1), Some(Condition::Absent), put("new"));
    let there = Record::value(at(5), "old");
    run.stamp(9).answer(A, Answer::Record(Some(there.clone().into())));
    assert_eq!(run.out.len(), 2, "an ordinary read");
    run.answer(A, Answer::Record(Some(there.clone().into()))).answer(B, Answer::Version(at(5)));
    assert_eq!(run.done(), (Some(there), Err(Unmet::Condition)));
}

#[test]
fn a_refused_request_begins_again_with_a_newer_version_before_it_has_sent_a_record() {
    let mut run = Run::of(&ring_of(3, 3, 1), None, put("new"));
    run.prepare(9).answer(B, Answer::Promised(at(10))).answer(C, Answer::Superseded(at(10)));
    assert_eq!(run.tick(T0).out, []);
    run.tick(MAX_PAUSE * 2).prepare(11);
    // Late answers to the first request don't count.
    run.answer(A, Answer::Granted(at(9), None)).answer(B, Answer::Granted(at(11), None));
    assert!(run.update.writing().is_none());
    run.answer(C, Answer::Granted(at(11), None));
    assert!(run.update.writing().is_some());
    run.answer(A, Answer::Promised(at(10))).answer(C, Answer::Superseded(at(10)));
    assert_eq!(run.update.outcome(), None);
    run.answer(A, Answer::Promised(at(12))).answer(B, Answer::Promised(at(12)));
    assert_eq!(run.update.outcome(), Some(&Outcome::Aborted), "the record was sent");
}

#[test]
fn a_dead_owner_does_not_block_a_key_that_another_coordinator_has_locked() {
    let mut run = Run::of(&ring_of(3, 3, 1), None, put("new"));
    // Node C never answers.
    run.prepare(9).answer(A, Answer::Granted(at(9), None)).answer(B, Answer::Promised(at(10)));
    assert_eq!(run.tick(LAST_ANSWERS / 2).out, []);
    run.tick(LAST_ANSWERS).tick(LAST_ANSWERS + MAX_PAUSE * 2);
    run.prepare(11).answer(A, Answer::Granted(at(11), None)).answer(B, Answer::Granted(at(11), None));
    run.answer(A, Answer::Accepted(at(11))).answer(B, Answer::Promised(at(12)));
    assert_eq!(run.tick(LAST_ANSWERS / 2).update.outcome(), None);
    run.tick(LAST_ANSWERS);
    assert_eq!(run.update.outcome(), Some(&Outcome::Aborted));
}

#[test]
fn locks_of_two_epochs_are_never_added_up() {
    let ring = ring_of(3, 3, 1);
    let dual = Arc::new(ring.dual(&[member(4)], &BTreeSet::new()).unwrap());
    let mut run = Run::of(&ring, None, put("new"));
    run.prepare(9).answer(A, Answer::Granted(at(9), Some(Record::value(at(5), "old").into())));
    run.answer(B, Answer::Stale(dual.epoch));
    assert_eq!(run.out, [Action::Fetch(B, dual.epoch)]);
    run.out.clear();
    run.epoch = dual.epoch;
    run.update.installed(dual, T0, UP, &mut run.out);
    assert!(run.asked(&Ask::Prepare(at(9))).len() >= 3, "the same version again");
    run.answer(B, Answer::Granted(at(9), None));
    assert!(run.update.writing().is_none());
}

#[test]
fn at_a_collecting_layout_a_request_locks_again_or_sends_its_record_again() {
    let ring = ring_of(3, 3, 1);
    let collecting = Arc::new(ring.collecting());
    let mut run = Run::of(&ring, None, put("new"));
    run.prepare(9).out.clear();
    run.update.installed(collecting.clone(), T0, UP, &mut run.out);
    run.epoch = collecting.epoch;
    run.prepare(10).answer(A, Answer::Granted(at(10), None)).answer(B, Answer::Granted(at(10), None));
    run.out.clear();
    run.update.installed(Arc::new(collecting.collecting()), T0, UP, &mut run.out);
    run.epoch += 1;
    assert_eq!(run.asked(&Ask::Write(Record::value(at(10), "new").into())).len(), 3);
}

#[test]
fn a_request_that_runs_out_of_time_before_it_sends_a_record_did_nothing() {
    let mut run = Run::of(&ring_of(3, 3, 1), None, put("new"));
    run.prepare(9).tick(DEADLINE);
    assert_eq!(run.update.outcome(), Some(&Outcome::Unavailable));
}

#[test]
fn a_request_that_waits_in_vain_for_a_dead_owner_names_the_full_one() {
    let mut run = Run::of(&ring_of(3, 3, 1), None, put("new"));
    run.prepare(9).answer(A, Answer::Granted(at(9), None)).answer(B, Answer::NoSpace).tick(DEADLINE);
    assert_eq!((run.update.outcome(), run.update.without_space()), (Some(&Outcome::Unavailable), &[B][..]));
}

#[test]
fn a_request_whose_read_can_not_be_written_back_names_the_full_owner() {
    let mut run = Run::of(&ring_of(3, 3, 1), Some(Condition::Absent), put("new"));
    let there = || Answer::Record(Some(Record::value(at(5), "old").into()));
    run.stamp(9).answer(A, there());
    run.answer(A, there()).answer(B, Answer::Version(at(4))).answer(B, Answer::NoSpace).tick(DEADLINE);
    assert_eq!((run.update.outcome(), run.update.without_space()), (Some(&Outcome::Unavailable), &[B][..]));
}

#[test]
fn a_request_waits_while_other_coordinators_write_the_key() {
    let mut run = Run::of(&ring_of(3, 3, 1), None, put("new"));
    let locked = |hlc| Answer::Record(Some(Record::lock(Version { hlc, node: 2 }).into()));
    let ms = Duration::from_millis;
    let mut look = |now, locked_for| {
        run.stamp(9).out.clear();
        run.update.answered(A, run.epoch, locked(locked_for), now, &mut run.out);
        let asked = run.out.len();
        run.tick(now);
        asked
    };
    assert_eq!([look(ms(0), 5), look(ms(90), 5), look(ms(110), 6), look(ms(200), 6)], [0; 4]);
    assert_eq!(look(ms(220), 6), 3, "this lock has lasted too long");
}

#[test]
fn an_owner_that_may_mean_an_earlier_question_may_still_store_the_record() {
    for late in [Answer::NoSpace, Answer::Unsent] {
        let mut run = Run::of(&ring_of(3, 3, 1), None, put("new"));
        run.prepare(9).answer(A, Answer::Granted(at(9), None)).answer(B, Answer::Granted(at(9), None));
        run.answer(C, late).answer(A, Answer::NoSpace).answer(B, Answer::NoSpace);
        run.tick(DEADLINE);
        assert_eq!(run.update.outcome(), Some(&Outcome::Aborted));
    }
}

#[test]
fn a_node_that_has_lost_the_key_begins_no_further_attempt() {
    let ring = ring_of(3, 3, 1);
    let without = BTreeSet::from([A]);
    let later = ring.dual(&[member(4)], &without).unwrap().read_new().settled();
    assert!(!later.may_coordinate(A, Segment(0)));
    let mut run = Run::of(&ring, None, put("new"));
    run.prepare(9).answer(B, Answer::Promised(at(10))).answer(C, Answer::Promised(at(10)));
    run.update.installed(Arc::new(later), T0, UP, &mut run.out);
    run.tick(MAX_PAUSE * 2);
    run.update.stamped(at(11), Time::default(), &mut Vec::new());
    assert_eq!(run.update.outcome(), Some(&Outcome::Unavailable));
}
