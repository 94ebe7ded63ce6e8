//! Commands of Redis for several keys. The ring has five nodes, so that none owns all keys.

use crate::rig::Rig;
use crate::rig::redis::{Connection, connect};
use redis::{Value, pipe};
use thrifty::core::record::{MAX_VALUE_BYTES, RESERVED_KEY};

/// Sends all commands at once, and returns their replies as text. Each word is an argument.
pub(super) fn replies(redis: &mut Connection, commands: &str) -> String {
    let mut all = pipe();
    commands
        .split("; ")
        .for_each(|it| _ = all.add_command(redis::Cmd::new().arg(Vec::from_iter(it.split(' '))).clone()));
    redis.send_packed_command(&all.get_packed_pipeline()).unwrap();
    let replies = (0..all.len()).map(|_| text(&redis.recv_response().unwrap()));
    replies.filter(|reply| reply != "QUEUED").collect::<Vec<_>>().join("; ")
}

fn text(value: &Value) -> String {
    match value {
        Value::Array(all) => format!("[{}]", all.iter().map(text).collect::<Vec<_>>().join(" ")),
        Value::ServerError(error) => error.code().into(),
        Value::Nil => "nil".into(),
        other => redis::from_redis_value_ref(other).unwrap(),
    }
}

#[test]
fn commands_for_several_keys_reply_as_in_redis() {
    let rig = Rig::new();
    let nodes = rig.ring_of(5);
    let mut redis = connect(&nodes[0]);
    let swap =
        "local\ta=redis.call('getset',KEYS[1],redis.call('get',KEYS[2]));return\tredis.call('set',KEYS[2],a)";
    for (commands, expected) in [
        ("MSET a 1 b 2; MGET a none b a; EXISTS a a none", "OK; [1 nil 2 1]; 2"),
        ("MSETNX c 3 a 0; MSETNX c 3 d 4; MGET a c d", "0; 1; [1 3 4]"),
        ("EXPIREAT c 4000000000; RENAME c d; EXPIRETIME d", "1; OK; 4000000000"),
        ("MGET c d; RENAME c d; RENAME d d", "[nil 3]; ERR; OK"),
        ("RENAMENX d a; RENAMENX d c; RENAMENX c c; MGET c d", "0; 1; 0; [3 nil]"),
        ("COPY a b; COPY a d; COPY b d REPLACE; COPY none e; COPY a a; GET d", "0; 1; 1; 0; ERR; 2"),
        ("DEL c d none c; DBSIZE", "2; 2"),
        (&format!("EVAL {swap} 2 a b; MGET a b"), "OK; [2 1]"),
        ("EVAL redis.call('del',KEYS[1]);redis.call('del') 2 a b; GET a", "ERR; 2"),
        ("MULTI; INCR a; PING; APPEND b x; INCR b; MGET a b; EXEC", "OK; [3 PONG 2 ERR [3 1x]]"),
        ("WATCH a none; MULTI; SET b 1; PING; EXEC", "OK; OK; [OK PONG]"),
        ("WATCH a; INCR a; MULTI; SET b 2; PING; MGET a b; EXEC; GET b", "OK; 4; OK; nil; 1"),
        ("WATCH none; SET none 1; MULTI; EXEC; MULTI; EXEC", "OK; OK; OK; nil; OK; []"),
        ("WATCH a; INCR a; UNWATCH; MULTI; INCR b; EXEC", "OK; 5; OK; OK; [2]"),
        ("WATCH a; INCR a; MULTI; DISCARD; MULTI; WATCH a; INCR b; EXEC", "OK; 6; OK; OK; OK; ERR; [3]"),
        ("WATCH a; MULTI; FLUSHDB; EXEC; GET a", "OK; OK; EXECABORT; 6"),
        (&format!("MSET a 0 {RESERVED_KEY}x 0; GET {RESERVED_KEY}x; GET a"), "ERR; ERR; 6"),
        (&format!("MSET a 0 b {}; GET a", "x".repeat(MAX_VALUE_BYTES + 1)), "ERR; 6"),
    ] {
        assert_eq!(replies(&mut redis, commands), expected, "{commands:.200}");
    }
}

#[test]
fn a_multi_that_meets_a_limit_does_nothing() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    let long = "x".repeat(MAX_VALUE_BYTES + 1);
    assert_eq!(replies(&mut redis, "HSET full a 1"), "1");
    for (commands, reply) in [
        (format!("SET job 1; HSET full b {long}"), "[ERR ERR]"),
        (format!("HSET full c 1; HSET full b {long}"), "[ERR ERR]"),
        (
            format!("SET job 1; EVAL return(redis.call('hset',KEYS[1],'b',ARGV[1])) 1 full {long}"),
            "[ERR ERR]",
        ),
        (format!("SET job 1; SET other {long}"), "[ERR ERR]"),
        (format!("SET job 1; MSET other {long}"), "EXECABORT"),
        (format!("SET job 1; SELECT 1; SET {} 1", &long[..4090]), "EXECABORT"),
        (format!("SET job 1; PUBLISH jobs {long}"), "EXECABORT"),
    ] {
        let told = replies(&mut redis, &format!("MULTI; {commands}; EXEC; EXISTS job; HLEN full"));
        assert_eq!(told, format!("OK; {reply}; 0; 1"), "{}", &commands[..30]);
    }
    let in_pipeline = replies(&mut redis, &format!("HSET full c 1; HSET full b {long}; HLEN full"));
    assert_eq!(in_pipeline, "1; ERR; 2");
    assert_eq!(replies(&mut redis, "MULTI; SET job 1; INCR full; EXEC"), "OK; [OK WRONGTYPE]");
}

#[test]
fn a_command_for_all_keys_keeps_its_place_or_its_multi_is_refused() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    for (commands, expected) in [
        ("MULTI; DBSIZE; SET a 1; SET b 1; DBSIZE; EXEC", "OK; [0 OK OK 2]"),
        ("MULTI; GET a; DBSIZE; SET c 1; EXEC", "OK; [1 2 OK]"),
        ("MULTI; DEL c; DBSIZE; GET a; EXEC", "OK; [1 2 1]"),
        ("MULTI; SET x 1; KEYS y*; KEYS x*; PUBSUB NUMPAT; SET y 1; EXEC", "OK; [OK [] [x] 0 OK]"),
        ("MULTI; DEL x y; DBSIZE; SELECT 1; SET a 1; SELECT 0; EXEC", "OK; [2 2 OK OK OK]"),
        ("MULTI; DECR a; DBSIZE; INCR b; EXEC; MGET a b", "OK; EXECABORT; [1 1]"),
        ("MULTI; SELECT 2; FLUSHALL; SET a 2; EXEC; GET a", "OK; EXECABORT; 1"),
        ("WATCH a; MULTI; DBSIZE; SET c 1; DBSIZE; EXEC", "OK; OK; [2 OK 3]"),
        ("WATCH a; INCR a; MULTI; DBSIZE; DEL c; DBSIZE; EXEC; GET c", "OK; 2; OK; nil; 1"),
        ("WATCH a; INCR a; MULTI; SELECT 1; EXEC; GET a", "OK; 3; OK; EXECABORT; 3"),
        ("WATCH a; MULTI; SELECT 1; INCR a; SELECT 0; EXEC", "OK; OK; [OK 2 OK]"),
        ("MULTI; GET a; DBSIZE; FLUSHDB; DBSIZE; EXEC", "OK; [3 3 OK 0]"),
    ] {
        assert_eq!(replies(&mut redis, commands), expected, "{commands}");
    }
}

#[test]
fn no_reader_sees_half_of_a_multi_that_has_a_query() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut writer = connect(&node);
    let mut reader = connect(&node);
    assert_eq!(writer.say("MSET ann 0 bob 0"), "OK");
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            for sum in 1..=20 {
                let all = replies(&mut writer, "MULTI; INCR ann; KEYS other*; PUBSUB NUMPAT; INCR bob; EXEC");
                assert_eq!(all, format!("OK; [{sum} [] 0 {sum}]"));
            }
        });
        while !writing.is_finished() {
            let both = reader.say("MGET ann bob");
            assert!(both.split_once(' ').is_some_and(|(ann, bob)| ann == bob), "{both}");
        }
    });
}
