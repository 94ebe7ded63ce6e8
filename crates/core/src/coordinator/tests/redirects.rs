//! How a request finds the leader of its set, and which reads need none.

use super::repeats::window;
use super::transactions::{LOCK, step};
use super::*;
use crate::transaction::Step;

impl Rig {
    pub(super) fn redirect_to(&self, node: usize) -> Failure {
        Failure::Declined(Declined::Redirect(self.nodes[node]))
    }
}

#[test]
fn a_follower_answers_a_get_itself_and_sends_a_write_to_the_leader() {
    let mut rig = Rig::at(C);
    assert_eq!(rig.run(get("k")), Err(Failure::NotFound));
    rig.call(A, put("x")).unwrap();
    assert_eq!(rig.text("k").unwrap(), "x");
    rig.submit([put("y")]);
    assert_eq!(rig.away(), [A]);
    rig.reply(A, found(version(1)));
}

#[test]
fn a_follower_passes_a_get_on_if_the_value_has_expired_since_the_last_entry() {
    let mut rig = Rig::at(C);
    rig.call(A, change(None, value("x", Some(50)))).unwrap();
    rig.pass(50);
    rig.submit([get("k")]);
    rig.settle();
    assert_eq!(rig.away(), [A]);
    rig.reply(A, Err(Failure::NotFound));
}

#[test]
fn a_follower_redirects_a_forwarded_write_unless_it_should_relay_that() {
    let mut rig = Rig::at(B);
    rig.submit_as([put("x"), Request { may_relay: true, ..put("y") }], routed);
    rig.settle();
    assert_eq!((rig.failure(0), rig.away()), (rig.redirect_to(A), vec![A]));
    assert!(!rig.forwards[0].2.may_relay, "it is relayed only once");
    rig.reply(A, found(version(1)));
    assert_eq!(rig.ok(1).version, version(1));
}

#[test]
fn the_origin_follows_a_redirect_and_remembers_the_leader() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit([put("x")]);
    rig.reply(A, Err(rig.redirect_to(C)));
    rig.submit([put("y")]);
    assert_eq!(rig.away(), [C, C]);
    (0..2).for_each(|_| rig.reply(C, found(version(1))));
}

#[test]
fn a_follower_notices_by_itself_that_its_leader_hangs_after_a_write() {
    let notices = |after_ms| {
        let mut rig = Rig::at(B);
        rig.pass(500);
        rig.call(A, put("x")).unwrap();
        // The follower has no tail by then.
        rig.pass(after_ms);
        rig.slow = vec![A];
        rig.pass(150);
        rig.coordinator.silent().eq([rig.nodes[A]])
    };
    assert_eq!([10, 40, 200].map(notices), [true, true, false], "an idle set sends nothing");
    plant(Some(Mutant::QuietLeaderUnwatched));
    assert!(!notices(10), "this test would not notice the mistake");
}

/// A read that has gone to A, which answers nothing, and then to B.
fn hedged_read() -> Rig {
    let mut rig = Rig::at(OUTSIDER);
    rig.slow = vec![A];
    rig.submit_as([get("k")], |submitted| submitted.limit = until(TIMEOUT_MS));
    rig.pass(35);
    assert_eq!(rig.away(), [A, B]);
    rig
}

#[test]
fn a_read_follows_a_late_redirect_after_its_second_owner_has_refused_it() {
    let mut rig = hedged_read();
    rig.reply(B, Err(Failure::CoordinatorOverloaded));
    rig.reply(A, Err(rig.redirect_to(C)));
    rig.reply(C, found(version(1)));
    assert_eq!(rig.ok(0).version, version(1));
}

#[test]
fn a_read_goes_to_a_third_owner_if_the_first_hangs_and_the_second_passes_it_back() {
    let mut rig = hedged_read();
    rig.reply(B, Err(Failure::PassedBack(rig.layout.epoch)));
    rig.reply(C, found(version(1)));
    assert_eq!(rig.ok(0).version, version(1));
}

#[test]
fn a_relay_gives_a_request_back_to_its_origin_if_the_leader_dies_or_hangs() {
    let read = || Request { operation: Operation::GetWithWaiters, ..get("k") };
    let lock = || step("k".into(), Step::Lock(LOCK));
    for hangs in [false, true] {
        for request in [read(), Request { window: window(false), ..put("x") }, lock()] {
            let mut rig = Rig::at(B);
            let mut expected = Failure::Declined(Declined::Unfinished);
            if request.reads() {
                expected = Failure::PassedBack(rig.layout.epoch);
            }
            rig.submit_as([Request { may_relay: true, ..request }], |submitted| {
                (submitted.is_routed, submitted.limit) = (true, until(TIMEOUT_MS));
            });
            rig.settle();
            assert_eq!(rig.away(), [A]);
            if hangs {
                rig.slow = vec![A];
                rig.pass(300);
            } else {
                rig.reply(A, Err(Failure::CoordinatorLost(rig.nodes[A])));
            }
            assert_eq!(rig.failure(0), expected);
        }
    }
}

#[test]
fn the_origin_asks_for_a_relay_if_it_does_not_reach_the_leader() {
    let mut rig = Rig::at(OUTSIDER);
    rig.down = vec![A];
    rig.submit([put("x")]);
    rig.reply(B, Err(rig.redirect_to(A)));
    assert_eq!((rig.away(), rig.forwards[0].2.may_relay), (vec![B], true));
    rig.reply(B, found(version(1)));
}

#[test]
fn a_write_that_waits_for_its_key_is_redirected_if_another_owner_has_taken_over() {
    let mut rig = keys::latched();
    rig.submit_as([put("x")], routed);
    rig.settle();
    rig.depose();
    rig.serves_forwards = false;
    rig.call(B, put_of("other", 1)).unwrap();
    rig.judge(append);
    rig.settle();
    assert_eq!((rig.failure(1), rig.away()), (rig.redirect_to(B), vec![B]));
    rig.reply(B, found(version(1)));
    assert_eq!(rig.call(B, get("k")), Err(Failure::NotFound));
}
