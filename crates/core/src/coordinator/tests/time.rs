//! Expiry, and what requests need from the node's clocks.

use super::*;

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
    assert_eq!(rig.rounds[4..], [[4], [4]], "the read asks again once it has the time");
    rig.submit([add(1)]);
    rig.pass(TIMEOUT_MS);
    assert_eq!(rig.failure(5), Failure::Late);
}

#[test]
fn nobody_hears_that_a_value_has_expired_before_that_time_is_saved() {
    let touch = change(None, Edit::Touch(None));
    for (request, failure) in [(get("k"), Failure::NotFound), (touch, Failure::Unmet(Unmet::Condition, None))]
    {
        let mut rig = Rig::at(A);
        rig.saved_ms = START_MS;
        rig.submit([put_for(10)]);
        rig.pass(10);
        rig.submit_as([request.clone()], |it| it.limit = until(20));
        rig.pass(10);
        assert_eq!((rig.failure(1), take(&mut rig.needs)), (Failure::SlowDisk, vec![Need::SavedTime]));
        rig.submit([request]);
        rig.settle();
        rig.provide(Need::SavedTime);
        assert_eq!(rig.results[2], None, "the save has failed");
        rig.saved_ms = START_MS + 10;
        rig.provide(Need::SavedTime);
        assert_eq!(rig.failure(2), failure);
    }
}

#[test]
fn no_stamp_is_sent_before_the_mark_covers_it() {
    for request in [put("x"), add(1)] {
        let mut rig = Rig::at(A);
        rig.replicas[A].clock().observe(at_ms(3 * START_MS));
        rig.submit_as([request.clone()], |it| it.limit = until(20));
        rig.pass(20);
        assert_eq!((rig.failure(0), take(&mut rig.needs)), (Failure::SlowDisk, vec![Need::Mark]));
        rig.submit([request]);
        assert!(rig.batches.is_empty() && rig.coordinator.is_written(b"k"));
        rig.replicas[A].clock().marked(u64::MAX);
        rig.provide(Need::Mark);
        assert!(rig.ok(1).version.hlc > at_ms(3 * START_MS));
    }
}

#[test]
fn a_time_to_live_counts_from_the_time_of_the_ring_although_stamps_are_ahead() {
    for condition in [None, Some(Condition::Absent)] {
        let mut rig = Rig::at(A);
        rig.replicas[A].clock().observe(at_ms(START_MS + 60_000));
        rig.run(change(condition, value("x", Some(100)))).unwrap();
        assert_eq!(rig.run(get("k")).unwrap().expires_at_ms, Some(START_MS + 100));
        rig.pass(100);
        assert_eq!(rig.run(get("k")), Err(Failure::NotFound));
    }
}

#[test]
fn a_slow_read_judges_by_the_time_before_it_asked() {
    let mut rig = Rig::at(A);
    rig.run(put_for(50)).unwrap();
    rig.submit([get("k")]);
    rig.ms = 100;
    rig.settle();
    assert_eq!((rig.ok(1).value, rig.ok(1).now_ms), ("x".into(), START_MS + 49));
}
