//! Checks which scripts and `MULTI`s become transactions, and which of these are open.

use super::*;

fn script(source: &str, keys: &[&'static str], declares: bool) -> Sent {
    Sent::Script { source: format!("call {source}"), keys: keys.to_vec(), declares }
}

/// A letter for each request in progress: `o` for an open transaction, `t` for another one, and `-` for the rest.
fn kinds(connection: &Connection) -> String {
    let kind = |work: &Work| match work {
        Work::Request(_, Request { operation: Operation::Transact(it), .. }) if it.is_open() => 'o',
        Work::Request(_, Request { operation: Operation::Transact(_), .. }) => 't',
        _ => '-',
    };
    connection.pipeline.node.work.iter().map(kind).collect()
}

/// A connection that has had replies, and has begun what it can of these commands.
fn begun(is_full: bool, all: impl IntoIterator<Item = Sent>) -> Connection {
    let mut connection = Connection::new();
    connection.pipeline.node.is_full = is_full;
    connection.pipeline.limits.observe(1);
    connection.read(all);
    connection.begin(false);
    connection
}

#[test]
fn many_scripts_or_multis_for_one_key_become_transactions() {
    let multi = Sent::Multi(vec![Sent::Command("INCR a".into()), Sent::Command("EXPIRE a 5".into())]);
    for check in [script("INCR a", &["a"], true), multi] {
        assert_eq!(kinds(&begun(false, vec![check.clone(); 7])), "----ttt");
        assert_eq!(
            kinds(&begun(true, vec![check.clone(); 7])),
            "-------",
            "a full node refuses transactions"
        );
        let read = Sent::Command("GET a".into());
        let interrupted = [vec![check.clone(); 4], vec![read], vec![check; 3]].concat();
        assert_eq!(kinds(&begun(false, interrupted)), "--------", "they could share no batch");
    }
}

#[test]
fn enough_scripts_for_one_key_begin_to_fill_a_batch() {
    let running = |is_full| kinds(&begun(is_full, vec![script("INCR a", &["a"], true); 200])).len();
    assert_eq!((running(false), running(true)), (116, 32));
}

#[test]
fn scripts_with_undeclared_keys_follow_each_other_if_they_name_a_common_key() {
    let unknown = |keys| script("SET c 1", keys, false);
    let linked =
        [unknown(&["a", "b"]), unknown(&["b"]), unknown(&["b", "d"]), unknown(&["d"]), unknown(&["b"])];
    assert_eq!(kinds(&begun(false, linked)), "ooo");
    let with_read = [unknown(&["a", "b"]), Sent::Command("GET a".into())].into_iter().cycle().take(6);
    assert_eq!(kinds(&begun(false, with_read)), "o");
}

#[test]
fn a_script_is_not_open_while_an_earlier_command_may_use_its_keys() {
    let all = commands("GET #", 4).chain([script("SET 1 1", &["a", "b"], false)]);
    assert_eq!(kinds(&begun(false, all)), "----t");
}

#[test]
fn a_script_for_one_key_runs_again_as_an_open_transaction() {
    let mut connection = begun(false, vec![script("SET b 1", &["a"], false); 5]);
    assert_eq!(kinds(&connection), "-");
    connection.work(0);
    connection.work(0);
    connection.begin(false);
    assert_eq!(kinds(&connection), "ooooo");
    while connection.pipeline.is_running() {
        connection.work(0);
        connection.begin(false);
    }
    connection.read([script("SET b 1", &["a"], false)]);
    connection.begin(false);
    assert_eq!(kinds(&connection), "o", "the next time, it begins as one");
}

#[test]
fn a_script_that_names_only_reads_takes_no_locks() {
    let reads = |source: &str| {
        let sent = Sent::Script { source: source.into(), keys: vec!["a", "b"], declares: true };
        matches!(&begun(false, [sent]).pipeline.node.work[..], [Work::Request(_, request)] if request.reads())
    };
    assert!(reads("return redis.call('get', KEYS[1]) + redis.pcall ( \"HLEN\", KEYS[2])"));
    for other in
        ["redis.call('get', k) redis.call('del', k)", "redis.call(ARGV[1], k)", "local c = redis.call"]
    {
        assert!(!reads(other), "{other}");
    }
}
