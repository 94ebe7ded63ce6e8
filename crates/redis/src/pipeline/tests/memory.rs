//! Checks how reads and their replies share the memory of a connection.

use super::*;

#[test]
fn reads_wait_until_the_size_of_their_values_is_known_and_there_is_memory_for_them() {
    let mut connection = Connection::new();
    connection.read(commands("GET #", 1000));
    connection.begin(false);
    assert_eq!(connection.requests(), FIRST_VALUES);
    connection.work(0);
    connection.work(FIRST_VALUES - 1);
    connection.begin(true);
    assert_eq!(connection.requests(), FIRST_VALUES - 1);
    connection.begin(false);
    assert_eq!(connection.requests(), VALUES_AT_ONCE);
}

#[test]
fn later_reads_leave_memory_to_those_that_began_before_the_size_was_known() {
    assert_eq!(served(&[500_000; 120], commands("GET #", 120)), [true; 120]);
}

#[test]
fn values_that_are_read_twice_do_not_wait_in_memory_for_their_second_turn() {
    let twice = commands("GET #", 40).chain(commands("GET #", 40));
    assert_eq!(served(&[1_000_000; 40], twice), [true; 80]);
}

#[test]
fn later_replies_give_way_to_older_ones_that_are_larger_than_expected() {
    // The first ones to arrive are small, so all the others begin. Then the last ones arrive.
    let sizes = [[1_000_000; FIRST_VALUES - 1].as_slice(), &[1], &[1_000_000; 60]].concat();
    let served = served(&sizes, commands("GET #", sizes.len()));
    assert!(served[..32].iter().all(|it| *it) && served.contains(&false), "{served:?}");
}

#[test]
fn later_replies_do_not_give_way_in_vain() {
    assert_eq!(served(&[33 << 20, 5_000, 5_000], commands("GET #", 3)), [false, true, true]);
}

#[test]
fn without_memory_a_read_fails_and_a_change_still_gets_its_reply() {
    let mut connection = Connection::new();
    for (text, is_refused) in [("SETRANGE a 1500 x", false), ("GET a", true), ("SET a b GET", false)] {
        connection.read([Sent::Command(text.into())]);
        connection.begin(true);
        connection.pipeline.node.lacks_memory = true;
        (0..2).for_each(|_| connection.work(0));
        connection.begin(true);
        let reply = connection.replies.pop_front().unwrap();
        assert_eq!(reply == Reply::Error(Error::parse("OOM no memory")), is_refused, "{text}");
    }
}
