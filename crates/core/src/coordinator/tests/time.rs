//! Expiry, and what requests need from the node's clocks.

use super::transactions::transaction;
use super::*;
use crate::repeat::Window;
use crate::transaction::Item;

fn put_for(ttl_ms: u64) -> Request {
    change(None, value("x", Some(ttl_ms)))
}

#[test]
fn only_a_request_that_depends_on_the_time_waits_for_it() {
    let mut rig = Rig::at(A);
    rig.knows_time = false;
    assert!(rig.run(put("1")).is_ok() && rig.run(get("k")).is_ok());
    for request in [add(1), put_for(1_000), get("k")] {
        rig.submit([request]);
        rig.settle();
        assert_eq!(rig.results.last(), Some(&None));
        rig.provide(Need::Time);
        rig.ok(rig.results.len() - 1);
    }
    assert_eq!(rig.begun[4..], [4, 4], "the read asks again once it has the time");
    rig.submit([add(1)]);
    rig.pass(TIMEOUT_MS);
    assert_eq!(rig.failure(5), Failure::Late);
}

#[test]
fn nobody_hears_that_a_value_has_expired_before_that_time_is_committed() {
    let touch = change(None, Edit::Touch(None));
    for (request, failure) in [(get("k"), Failure::NotFound), (touch, Failure::Unmet(Unmet::Condition, None))]
    {
        let mut rig = Rig::at(A);
        rig.submit([put_for(10)]);
        rig.pass(10);
        rig.hanging_disks = vec![A, B, C];
        rig.submit([request]);
        rig.pass(20);
        assert_eq!(rig.results[1], None);
        rig.hanging_disks.clear();
        rig.settle();
        assert_eq!(rig.failure(1), failure);
    }
}

/// A coordinator whose request 0 is a transaction that finds a value expired, although its leader has not.
fn with_clock_ahead_of_leader() -> Rig {
    let mut rig = Rig::at(OUTSIDER);
    rig.saved_ms = START_MS;
    rig.pass(10);
    rig.submit_as([transaction([("k", Item::Get)])], |it| it.limit = until(20));
    let record = Record { expires_at_ms: Some(START_MS + 10), ..Record::value(version(1), "x") };
    rig.reply(A, Ok(Reply::of_record(record)));
    rig
}

#[test]
fn no_read_at_one_shows_that_a_value_has_expired_before_that_time_is_saved() {
    let mut rig = Rig::at(A);
    rig.saved_ms = START_MS;
    rig.run(put_for(10)).unwrap();
    rig.pass(100);
    rig.submit([Request { consistency: Consistency::One, ..get("k") }]);
    rig.settle();
    assert_eq!((&rig.results[1], &rig.needs), (&None, &vec![Need::SavedTime]));
    rig.saved_ms = START_MS + 100;
    rig.provide(Need::SavedTime);
    assert_eq!(rig.failure(1), Failure::NotFound);
}

#[test]
fn no_transaction_shows_that_a_value_has_expired_before_that_time_is_saved() {
    let mut rig = with_clock_ahead_of_leader();
    rig.pass(10);
    assert_eq!((rig.failure(0), take(&mut rig.needs)), (Failure::SlowDisk, vec![Need::SavedTime]));

    let mut rig = with_clock_ahead_of_leader();
    rig.provide(Need::SavedTime);
    assert_eq!(rig.results[0], None, "the save has failed");
    rig.saved_ms = START_MS + 10;
    rig.provide(Need::SavedTime);
    assert_eq!(rig.ok(0).replies, [None]);
}

#[test]
fn a_time_to_live_counts_from_the_time_of_the_ring_although_stamps_are_ahead() {
    for condition in [None, Some(Condition::Absent)] {
        let mut rig = Rig::at(A);
        let floor = at_ms(START_MS + 60_000);
        let window = Window { id: 1, epoch: rig.layout.epoch, floor, ceiling: floor, is_repeat: false };
        rig.run(Request { window: Some(window), ..put_of("other", 1) }).unwrap();
        assert!(rig.run(change(condition, value("x", Some(100)))).unwrap().version.hlc > floor);
        assert_eq!(rig.run(get("k")).unwrap().expires_at_ms, Some(START_MS + 100));
        rig.pass(100);
        assert_eq!(rig.run(get("k")), Err(Failure::NotFound));
    }
}

#[test]
fn a_slow_read_judges_by_the_time_before_it_asked() {
    let mut rig = Rig::at(A);
    rig.run(put_for(50)).unwrap();
    rig.slow = vec![B, C];
    rig.submit([get("k")]);
    rig.settle();
    rig.ms = 100;
    rig.recover();
    assert_eq!((rig.ok(1).value, rig.ok(1).now_ms), ("x".into(), START_MS + 49));
}
