//! Checks which commands share a request, and how many requests begin.

use super::*;

#[test]
fn commands_of_one_read_for_one_key_share_a_request_as_far_as_they_fit() {
    let requests = |template: &str, reads: usize, count: usize| {
        let mut connection = Connection::new();
        (0..reads).for_each(|_| connection.read(commands(template, count)));
        connection.begin(false);
        connection.requests()
    };
    assert_eq!(requests("INCR a", 1, 128), 1);
    assert_eq!(requests("INCR a", 1, 129), 2);
    assert_eq!(requests("INCR a", 2, 5), 2);
    assert_eq!(requests("INCR #", 1, 5), 5);
    assert_eq!(requests("SET a # GET", 1, 4), 2, "three values fit into a message");
    assert_eq!(requests("INCR #", 1, 1000), REQUESTS_AT_ONCE);
}

#[test]
fn commands_share_a_request_across_scripts_that_declare_other_keys() {
    let requests = |command: &str, key, declares| {
        let mut connection = Connection::new();
        let script = Sent::Script { source: format!("INCR {key}"), keys: vec![key], declares };
        connection.read((0..10).flat_map(|_| [Sent::Command(command.into()), script.clone()]));
        connection.pipeline.new_requests()
    };
    assert_eq!(requests("INCR a", "b", true), 11);
    assert_eq!([requests("INCR a", "a", true), requests("INCR a", "b", false)], [20, 20]);
    assert_eq!(requests("GET a", "b", true), 12, "a value is not read long before it can leave");
}

#[test]
fn beside_busy_connections_a_pipeline_begins_few_requests_until_there_are_credits() {
    let mut connection = Connection::new();
    let others = connection.pipeline.node.lend_all_credits();
    connection.read(commands("INCR #", 1000));
    connection.begin(false);
    assert_eq!((connection.requests(), connection.pipeline.is_behind()), (OWN_CREDITS, true));
    for mut loan in others {
        connection.pipeline.node.credits.take_back(&mut loan);
    }
    connection.begin(false);
    assert_eq!(connection.requests(), REQUESTS_AT_ONCE);
}

#[test]
fn credits_for_the_commands_after_a_login_are_borrowed_after_it() {
    let mut connection = Connection::new();
    connection.read([Sent::LogIn("first")].into_iter().chain(commands("INCR #", 100)));
    connection.begin(false);
    assert_eq!(connection.requests(), 100);
}

#[test]
fn reads_share_no_request_with_a_write_that_will_be_refused() {
    let mixed = || ["GET a", "STRLEN a", "SET a 1", "GET a"].map(|text| Sent::Command(text.into()));
    let requests_read = |reads: Vec<Vec<Sent>>| {
        let mut connection = Connection::new();
        for read in reads {
            connection.read(read);
            connection.begin(false);
        }
        let work = connection.pipeline.node.work.iter();
        Vec::from_iter(work.map(|it| matches!(it, Work::Request(_, request) if request.reads())))
    };
    let log_in = || vec![Sent::LogIn(READER)];
    assert_eq!(requests_read(vec![mixed().into()]), [false]);
    assert_eq!(requests_read(vec![log_in(), mixed().into()]), [true, false, true]);
    assert_eq!(requests_read(vec![[log_in(), mixed().into()].concat()]), [true, false, true]);
}

#[test]
fn beside_a_full_node_a_write_shares_a_request_only_with_the_same_command() {
    let sizes = |is_full| {
        let mut pipeline = Pipeline::new(Simulated { is_full, ..Simulated::default() }, 1);
        for text in ["GET a", "STRLEN a", "INCR a", "INCR a", "GET a", "DEL a", "HSET a f 1", "HDEL a f"] {
            let name = text.split(' ').next().unwrap();
            pipeline.add(Sent::Command(text.into()).task(), name, COMMAND_BYTES, Version::Two);
        }
        pipeline.end_read();
        let groups = &pipeline.grouping.groups;
        Vec::from_iter((0..groups.end()).map(|at| groups[at].parts.len()))
    };
    assert_eq!((sizes(false), sizes(true)), (vec![8], vec![2, 2, 1, 1, 1, 1]));
}
