//! Checks when a script that has missed a key runs again.

use super::*;

/// The replies if a script that has always declared its keys misses one. All later requests end before its first run,
/// because further reads make the pipeline a long one.
fn replies_after_a_late_miss(watched: &'static str, all: Vec<Sent>) -> Vec<Reply> {
    let mut connection = Connection::new();
    let finish = |connection: &mut Connection| {
        connection.begin(false);
        while connection.pipeline.is_running() {
            connection.work(connection.requests() - 1);
            connection.begin(false);
        }
    };
    connection.read([Sent::Watch(watched)]);
    finish(&mut connection);
    connection.read(all.into_iter().chain(commands("GET #", 4)));
    finish(&mut connection);
    connection.replies.into_iter().skip(1).collect()
}

#[test]
fn a_program_that_is_too_slow_for_its_coordinator_runs_again_as_a_transaction() {
    let mut connection = Connection::new();
    connection.read([Sent::Command("APPEND a x".into())]);
    connection.begin(false);
    let Some(Work::Request(number, first)) = connection.pipeline.node.work.pop() else {
        panic!("no request")
    };
    assert!(matches!(first.operation, Operation::Run(_)));
    connection.pipeline.ran(number, crate::program::too_slow().0);
    connection.begin(false);
    let work = &connection.pipeline.node.work[..];
    assert!(matches!(work, [Work::Request(_, Request { operation: Operation::Transact(_), .. })]));
    while connection.pipeline.is_running() {
        connection.work(0);
        connection.begin(false);
    }
    assert_eq!(connection.replies, [Reply::Integer(1)]);
}

#[test]
fn a_script_runs_again_unless_that_would_change_what_a_later_request_has_done() {
    let script = || Sent::Script { source: "SET a 1".into(), keys: vec!["b"], declares: true };
    let command = |text: &str| Sent::Command(text.into());
    let is_overtaken = |watched, all| {
        let replies = replies_after_a_late_miss(watched, all);
        replies.iter().any(|reply| matches!(reply, Reply::Error(why) if why.code() == Code::TryAgain))
    };
    assert!(is_overtaken("d", vec![script(), command("GET a")]));
    assert!(is_overtaken("a", vec![script(), Sent::Multi(vec![command("SET c 1")])]));
    assert!(is_overtaken("d", vec![Sent::Multi(vec![script()]), command("SET d 1")]));
    assert!(!is_overtaken("d", vec![Sent::Multi(vec![script()]), command("GET d")]));
    assert!(!is_overtaken("d", vec![script(), command("SET c 1")]));
    assert!(is_overtaken("d", vec![command("INCR a"), script(), command("INCR a")]));
    assert!(!is_overtaken("d", vec![command("INCR a"), command("INCR a"), script()]));
}
