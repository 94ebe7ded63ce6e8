//! Checks when the messages of a connection are sent.

use super::*;

/// The messages of these commands, each with the number of keys that had values then. Later requests end first.
fn messages_of(connection: &mut Connection, all: Vec<Sent>) -> Vec<(u8, usize)> {
    connection.read(all);
    connection.begin(false);
    while connection.pipeline.is_running() {
        connection.work(connection.requests() - 1);
        connection.begin(false);
    }
    connection.pipeline.node.messages.drain(..).map(|(it, keys)| (it.payload[0], keys.len())).collect()
}

#[test]
fn a_message_follows_the_writes_before_it_and_the_rest_of_its_multi() {
    let set = |key: &str| Sent::Command(format!("SET {key} 1"));
    let all = vec![set("a"), set("b"), Sent::Publish(1), Sent::Publish(2)];
    assert_eq!(messages_of(&mut Connection::new(), all), [(1, 2), (2, 2)]);
    let all =
        vec![Sent::Publish(1), Sent::Multi(vec![Sent::Publish(2), set("a"), set("b")]), Sent::Publish(3)];
    assert_eq!(messages_of(&mut Connection::new(), all), [(1, 0), (2, 2), (3, 2)]);
}

#[test]
fn a_script_that_runs_again_publishes_once() {
    let script =
        Sent::Script { source: "PUBLISH news x;SET a 1;SET b 1".into(), keys: vec![], declares: false };
    let mut connection = Connection::new();
    assert_eq!(messages_of(&mut connection, vec![script, Sent::Publish(1)]), [(b'x', 2), (1, 2)]);
    assert_eq!(connection.replies[0], Reply::List(vec![Reply::Null, Reply::OK, Reply::OK]));
}

#[test]
fn a_multi_that_has_done_nothing_publishes_nothing() {
    let set = || Sent::Command("SET a 1".into());
    let all = vec![Sent::Watch("a"), set(), Sent::Multi(vec![Sent::Publish(1)])];
    assert_eq!(messages_of(&mut Connection::new(), all), []);
    for (watched, inside) in
        [(vec![], vec![Sent::Publish(1), set()]), (vec![Sent::Watch("a")], vec![Sent::Publish(1)])]
    {
        let mut connection = Connection::new();
        messages_of(&mut connection, watched);
        connection.replies.clear();
        connection.read([Sent::Multi(inside)]);
        connection.begin(false);
        let Some(Work::Request(number, _)) = connection.pipeline.node.work.pop() else { panic!() };
        connection.pipeline.ended(number, Outcome::Failed(Error::fixed(Code::TryAgain, "no quorum")));
        assert_eq!(messages_of(&mut connection, vec![]), []);
        assert_eq!(connection.replies[1], Reply::Error(Error::fixed(Code::TryAgain, "no quorum")));
    }
}

#[test]
fn a_message_does_not_keep_the_buffer_in_which_it_has_arrived() {
    let buffer = Bytes::from(b"newsx".repeat(1000));
    let message = Message { channel: buffer.slice(..4), payload: buffer.slice(4..5) };
    let mut connection = Connection::new();
    connection.pipeline.add(Task::Publish(message), "", COMMAND_BYTES, Version::Two);
    connection.pipeline.end_read();
    assert_eq!(messages_of(&mut connection, vec![]), [(b'x', 0)]);
    assert!(buffer.is_unique());
}
