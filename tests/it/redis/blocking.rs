//! Clients that wait for lists, sorted sets and streams.

use super::transactions::replies;
use crate::rig::redis::{Connection, connect};
use crate::rig::{Node, Rig, until};

/// Waits until a node has so many blocked clients.
fn has_blocked(node: &Node<'_>, count: usize) {
    let (mut redis, line) = (connect(node), format!("blocked_clients:{count}"));
    until("the clients are blocked", || redis.say("INFO clients").lines().any(|it| it == line).then_some(()));
}

/// A connection that has sent these commands, and hasn't read their replies.
fn sent(node: &Node<'_>, commands: &str) -> Connection {
    let mut redis = connect(node);
    redis.send_packed_command(format!("{}\r\n", commands.replace("; ", "\r\n")).as_bytes()).unwrap();
    redis
}

#[test]
fn a_push_at_another_node_ends_each_kind_of_wait() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let mut producer = connect(&nodes[1]);
    for (wait, push, expected) in [
        ("BLPOP none a 0", "RPUSH a 1 2", "a 1"),
        ("BRPOP b none 60", "RPUSH b 1 2", "b 2"),
        ("BLMOVE c taken LEFT RIGHT 0", "RPUSH c 1 2", "1"),
        ("BRPOPLPUSH d taken 0", "RPUSH d 1 2", "2"),
        ("BLMPOP 0 2 none e RIGHT COUNT 2", "RPUSH e 1 2 3", "e 3 2"),
        ("BZPOPMIN none f 0", "ZADD f 1 x 2 y", "f x 1"),
        ("BZPOPMAX g 0", "ZADD g 1 x 2 y", "g y 2"),
        ("BZMPOP 0 1 h MIN", "ZADD h 1 x 2 y", "h x 1"),
        ("XREAD BLOCK 0 STREAMS i 4-0", "XADD i 5-1 field value", "i 5-1 field value"),
    ] {
        let mut worker = sent(&nodes[0], &format!("{wait}; PING"));
        has_blocked(&nodes[0], 1);
        producer.say(push);
        assert_eq!([worker.next(), worker.next()], [expected, "PONG"], "{wait}");
    }
    assert_eq!(producer.say("LRANGE taken 0 -1"), "2 1");
}

#[test]
fn a_wait_ends_with_its_time_and_never_begins_in_a_multi_or_a_script() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    for (commands, expected) in [
        ("BLPOP a 0.01; BZPOPMIN a 0.01; XREAD BLOCK 10 STREAMS a $", "nil; nil; nil"),
        ("MULTI; BLPOP a 0; RPUSH a 1; BLPOP a 0; EXEC", "OK; [nil 1 [a 1]]"),
        ("EVAL return(redis.call('blpop',KEYS[1],0)) 1 a", "nil"),
        ("SET text 1; BLPOP text 0; BLPOP a -1", "OK; WRONGTYPE; ERR"),
        (&format!("BLPOP {}0", "a ".repeat(129)), "ERR"),
    ] {
        assert_eq!(replies(&mut connect(&nodes[0]), commands), expected, "{commands}");
    }
}

#[test]
fn a_reader_of_new_entries_gets_no_old_one() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut producer = connect(&nodes[0]);
    assert_eq!(producer.say("XADD log 1-1 age old"), "1-1");
    let mut reader = sent(&nodes[0], "XREAD COUNT 1 BLOCK 0 STREAMS log $");
    // Entries count as new only once the reader has learnt the last id.
    until("the reader has got an entry", || {
        producer.say("XADD log * age new");
        let has_read = producer.say("CLIENT LIST").contains("cmd=xread");
        (has_read && producer.say("INFO clients").contains("blocked_clients:0")).then_some(())
    });
    assert!(reader.next().ends_with(" age new"));
}

#[test]
fn a_client_that_has_gone_takes_nothing_and_a_node_that_stops_ends_the_wait() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let gone = sent(&nodes[0], "BLPOP jobs 0");
    has_blocked(&nodes[0], 1);
    drop(gone);
    has_blocked(&nodes[0], 0);
    assert_eq!(replies(&mut connect(&nodes[1]), "RPUSH jobs 1; LLEN jobs"), "1; 1");

    let mut worker = sent(&nodes[0], "BLPOP none 0");
    has_blocked(&nodes[0], 1);
    nodes[0].stop();
    assert_eq!(worker.next(), "closed");
    assert_eq!(connect(&nodes[1]).say("LRANGE jobs 0 -1"), "1");
}

#[test]
fn each_job_goes_to_one_of_many_workers() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let mut workers = Vec::from_iter((0..60).map(|at| sent(&nodes[at % 3], "BLPOP jobs 0")));
    nodes.iter().for_each(|node| has_blocked(node, 20));
    let jobs = Vec::from_iter((100..160).map(|job| job.to_string()));
    assert_eq!(connect(&nodes[0]).say(&format!("RPUSH jobs {}", jobs.join(" "))), "60");
    let mut taken = Vec::from_iter(workers.iter_mut().map(|worker| worker.next().replace("jobs ", "")));
    taken.sort();
    assert_eq!(taken, jobs);
}

#[test]
fn many_inserts_at_one_place_of_a_list_keep_their_order() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    assert_eq!(redis.say("RPUSH list first last"), "2");
    let inserted = Vec::from_iter((0..300).map(|number| number.to_string()));
    let inserts = Vec::from_iter(inserted.iter().map(|it| format!("LINSERT list BEFORE last {it}")));
    assert!(replies(&mut redis, &inserts.join("; ")).ends_with("; 302"));
    assert_eq!(redis.say("LRANGE list 0 -1"), format!("first {} last", inserted.join(" ")));
}

#[test]
fn a_command_does_not_wait_if_its_node_could_not_see_its_client_go() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let behind = format!("ECHO {}; BLPOP jobs 0", "x".repeat(200_000));
    let mut redis = connect(&nodes[0]);
    assert!(
        replies(&mut redis, &format!("RPUSH jobs 1 2; BLPOP jobs 0; {behind}")).starts_with("2; [jobs 1]")
    );
    assert!(replies(&mut redis, &format!("BLPOP jobs 0; RPUSH jobs 3; {behind}")).starts_with("OOM; 1"));
    assert_eq!(replies(&mut redis, "XREAD LAST-IDS STREAMS BLOCK 100 $; PING"), "0-0 0-0 0-0; PONG");
}

#[test]
fn a_capped_stream_takes_large_entries() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (mut redis, entry) = (connect(&nodes[0]), "x".repeat(500_000));
    for number in 1..=60 {
        assert_eq!(replies(&mut redis, &format!("XADD log {number}-0 f {entry}")), format!("{number}-0"));
    }
    assert_eq!(replies(&mut redis, "XADD log MAXLEN ~ 60 61-0 f v; XLEN log"), "61-0; 60");
    assert_eq!(replies(&mut redis, "XTRIM log MAXLEN ~ 1 LIMIT 5; XTRIM log MAXLEN ~ 1"), "5; 54");
}
