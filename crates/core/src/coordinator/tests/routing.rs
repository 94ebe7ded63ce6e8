//! Which owner gets a request.

use super::*;

#[test]
fn a_batch_has_one_message_for_each_node() {
    let mut rig = Rig::at(A);
    rig.submit(gets(20).map(|get| Request { operation: put("x").operation, ..get }));
    rig.work(A);
    let sent = Vec::from_iter(rig.messages.iter().map(|(_, to, message)| (*to, message.appended().count())));
    assert_eq!(sent, [(B, 20), (C, 20)]);
    rig.deliver();
    assert!((0..20).all(|number| rig.ok(number).kind == RequestKind::Put));

    let mut rig = Rig::at(OUTSIDER);
    rig.submit(gets(2));
    assert_eq!((rig.begun.len(), rig.away()), (0, vec![A, A]));
    (0..2).for_each(|_| rig.reply(A, Err(Failure::NotFound)));
}

#[test]
fn a_request_goes_to_the_first_owner_that_is_up() {
    let mut rig = Rig::at(C);
    rig.down = vec![A];
    rig.submit([put("y")]);
    rig.reply(B, found(version(1)));
    assert_eq!(rig.ok(0).version, version(1));

    let mut rig = Rig::at(OUTSIDER);
    rig.submit_as([get("k")], routed);
    rig.settle();
    assert_eq!(rig.failure(0), Failure::PassedBack(rig.layout.epoch));
    rig.down = vec![A, B, C];
    assert_eq!(rig.run(get("k")), Err(Failure::NoOwnerUp));
}

#[test]
fn a_write_that_was_not_sent_goes_to_the_next_owner_until_its_deadline() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit_as([put("x")], |it| it.limit = until(10));
    for _ in 0..2 {
        [A, B, C].into_iter().for_each(|node| rig.reply(node, Err(Failure::Unsent)));
        rig.pass(5);
    }
    assert_eq!(rig.failure(0), Failure::NoOwnerReached);
}

#[test]
fn a_lost_read_is_sent_again_but_a_lost_or_slow_write_at_all_is_not() {
    let mut rig = Rig::at(OUTSIDER);
    let lost = Failure::CoordinatorLost(rig.nodes[A]);
    rig.submit([get("k"), put("x"), put("y")].map(|it| Request { consistency: Consistency::All, ..it }));
    (0..2).for_each(|_| rig.reply(A, Err(lost.clone())));
    rig.reply(B, Err(Failure::NotFound));
    rig.pass(TIMEOUT_MS);
    let silent = Failure::CoordinatorSilent(rig.nodes[A]);
    assert_eq!([0, 1, 2].map(|number| rig.failure(number)), [Failure::NotFound, lost, silent]);
    assert_eq!(rig.away(), [A]);
}

#[test]
fn a_request_that_is_passed_back_goes_to_the_next_owner() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit([put("x")]);
    [A, B].into_iter().for_each(|node| rig.reply(node, Err(Failure::PassedBack(rig.layout.epoch))));
    rig.reply(C, Err(Failure::Crowded));
    assert_eq!(rig.failure(0), Failure::Crowded);
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_and_passes_requests_on() {
    let mut rig = Rig::at(A);
    rig.hanging_disks = vec![A];
    rig.run(put("x")).unwrap();
    rig.pass(400);
    rig.submit_as([put("x"), add(1)], routed);
    rig.submit([put("y")]);
    rig.settle();
    assert_eq!([rig.failure(1), rig.failure(2)], [(); 2].map(|()| rig.redirect_to(B)));
    rig.reply(B, found(version(1)));
}

#[test]
fn a_node_that_is_stalled_is_avoided_for_a_while() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit([put("x")]);
    rig.reply(A, Err(Failure::Declined(Declined::Stalled)));
    rig.submit([put("y")]);
    (0..2).for_each(|_| rig.reply(B, found(version(1))));
    rig.pass(500);
    rig.submit([put("z")]);
    rig.reply(A, found(version(2)));
}

#[test]
fn a_conditional_write_does_without_an_own_copy_that_hangs() {
    let mut rig = Rig::at(A);
    rig.hanging_disks = vec![A];
    assert_eq!(rig.run(add(1)).unwrap().sum, 1);
}

#[test]
fn a_request_that_is_passed_back_at_a_newer_epoch_waits_for_that_layout() {
    let mut rig = Rig::at(OUTSIDER);
    let newer = rig.layout.epoch + 1;
    rig.submit([put("x")]);
    rig.reply(A, Err(Failure::PassedBack(newer)));
    rig.pass(20);
    assert_eq!((rig.away(), rig.fetch), (vec![], Some((rig.nodes[A], newer))));
    rig.install_next();
    rig.reply(A, found(version(1)));
}

#[test]
fn a_read_also_goes_to_the_next_owner_if_the_first_answers_nothing() {
    let mut rig = Rig::at(OUTSIDER);
    rig.slow = vec![A];
    rig.submit(gets(2));
    rig.pass(25);
    rig.reply(A, Err(Failure::NotFound));
    rig.pass(25);
    assert_eq!(rig.away(), [A], "it has answered another request");
    rig.pass(5);
    assert_eq!(rig.away(), [A, B]);
    rig.reply(A, Err(Failure::Overloaded));
    rig.reply(B, found(version(1)));
    assert_eq!(rig.ok(1).version, version(1));
}

#[test]
fn a_read_that_is_put_off_does_not_wait_for_its_other_coordinator() {
    let mut rig = Rig::at(OUTSIDER);
    rig.slow = vec![A];
    rig.submit_as([get("k")], |submitted| submitted.limit = until(TIMEOUT_MS));
    rig.pass(35);
    assert_eq!(rig.away(), [A, B]);
    rig.reply(A, Err(Failure::PutOff));
    assert_eq!(rig.failure(0), Failure::PutOff);
}

#[test]
fn a_request_that_has_failed_on_the_way_is_no_sign_of_life() {
    let mut rig = Rig::at(OUTSIDER);
    rig.slow = vec![A];
    rig.submit([Request { consistency: Consistency::All, ..put("x") }, get("k")]);
    rig.pass(25);
    rig.reply(A, Err(Failure::CoordinatorLost(rig.nodes[A])));
    let ticket = Ticket { scan: RequestId::default(), epoch: rig.layout.epoch };
    rig.step(Input::Answers(rig.nodes[A], vec![(ticket, Answer::Silence)]));
    rig.pass(5);
    assert_eq!(rig.away(), [A, B]);
    rig.reply(B, Err(Failure::NotFound));
}

#[test]
fn a_read_at_one_that_misses_an_own_write_asks_a_quorum() {
    let mut rig = Rig::at(C);
    let at_one = Request { consistency: Consistency::One, ..get("k") };
    rig.serves_forwards = true;
    rig.submit([put("x")]);
    rig.work(A);
    rig.messages.retain(|(_, to, _)| *to != C);
    rig.settle();
    rig.ok(0);
    rig.submit([at_one.clone()]);
    rig.pass(100);
    assert_eq!((rig.ok(1).value, rig.ok(1).consistency), ("x".into(), Consistency::Quorum));
    assert_eq!(rig.run(at_one).unwrap().consistency, Consistency::One, "the own copy has caught up");
}

#[test]
fn if_that_quorum_fails_the_first_result_counts_and_the_sequence_goes_on() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit([put("x")]);
    rig.reply(A, found(version(2)));
    rig.submit_as([Request { consistency: Consistency::One, ..get("k") }], |it| it.sequence = Some(1));
    rig.reply(A, found(version(1)));
    rig.submit_as([get("k")], |it| it.sequence = Some(1));
    assert_eq!((rig.away(), rig.forwards[0].2.consistency), (vec![A], Consistency::Quorum));
    rig.reply(A, Err(Failure::TimedOut));
    assert_eq!(rig.ok(1).version, version(1));
    rig.reply(A, found(version(2)));
}

#[test]
fn a_read_that_falls_back_to_one_owner_is_not_sure_that_a_key_is_absent() {
    let mut rig = Rig::at(A);
    rig.down = vec![B, C];
    assert_eq!(rig.run(Request { fallback_to_one: true, ..get("k") }), Err(Failure::PerhapsNotFound));
    assert_eq!(rig.run(Request { consistency: Consistency::One, ..get("k") }), Err(Failure::NotFound));
    assert_eq!(rig.run(Request { operation: Operation::GetLocal, ..get("k") }), Err(Failure::NotFound));
}
