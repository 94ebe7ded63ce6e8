//! What the scripts of a job queue do when it has fallen behind.

use crate::rig::Rig;
use crate::rig::redis::{Connection, connect};
use redis::{Commands, FromRedisValue, ToRedisArgs};

fn eval<T: FromRedisValue>(
    redis: &mut Connection,
    script: &str,
    keys: &[&str],
    arguments: impl ToRedisArgs,
) -> T {
    redis::cmd("EVAL").arg(script).arg(keys.len()).arg(keys).arg(arguments).query(redis).unwrap()
}

#[test]
#[ignore = "gate"]
fn a_script_moves_and_returns_megabytes_of_due_jobs() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let mut redis = connect(&nodes[0]);
    let jobs = Vec::from_iter((0..600).map(|number| (number, format!("{number:010000}"))));
    for batch in jobs.chunks(50) {
        redis.zadd_multiple::<_, _, _, ()>("due", batch).unwrap();
    }
    let moves = "local due = redis.call('zrange', KEYS[1], 0, -1) \
                 redis.call('rpush', KEYS[2], unpack(due)) redis.call('del', KEYS[1]) return due";
    let moved: Vec<String> = eval(&mut redis, moves, &["due", "ready"], 0);
    assert!(moved.iter().eq(jobs.iter().map(|(_, job)| job)));
    // Another node has none of the pages in its cache.
    let pops = "local last for _ = 1, 599 do last = redis.call('lpop', KEYS[1]) end return last";
    assert_eq!(eval::<String>(&mut connect(&nodes[1]), pops, &["ready", "other"], 0), jobs[598].1);
    assert_eq!(redis.lrange("ready", 0, -1), Ok(vec![jobs[599].1.clone()]));
}

#[test]
#[ignore = "gate"]
fn a_script_deletes_more_undeclared_keys_than_one_message_can_name() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    let names = Vec::from_iter((0..1500).map(|number| format!("{number:02000}")));
    for batch in names.chunks(100) {
        let items = Vec::from_iter(batch.iter().map(|name| (name, "old")));
        redis::pipe().mset(&items).sadd("tag", batch).exec(&mut redis).unwrap();
    }
    let deletes = "local n = 0 for _, name in ipairs(redis.call('smembers', KEYS[1])) do \
                   n = n + redis.call('del', name) end return n";
    assert_eq!(eval::<usize>(&mut redis, deletes, &["tag"], 0), names.len());
    assert_eq!(redis.say("DBSIZE"), "1");
}

#[test]
#[ignore = "gate"]
fn a_multi_has_a_large_script_once_however_often_it_calls_that() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    let script = format!(
        "redis.call('set', 'job:' .. ARGV[1], 1) return redis.call('incr', KEYS[1]) --{}",
        "x".repeat(100_000)
    );
    let hash: String = redis::cmd("SCRIPT").arg("LOAD").arg(script).query(&mut redis).unwrap();
    let mut flow = redis::pipe();
    for child in 0..500 {
        flow.cmd("EVALSHA").arg(&hash).arg(1).arg("children").arg(child);
    }
    assert_eq!(flow.atomic().query(&mut redis), Ok(Vec::from_iter(1..=500)));
    assert_eq!(redis.say("DBSIZE"), "501");
}

#[test]
#[ignore = "gate"]
fn a_multi_may_need_more_memory_than_its_connection_has() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    let mut all = redis::pipe();
    for job in 0..40_000 {
        all.hincr(job % 100, "count", 1).ignore();
    }
    assert_eq!(all.atomic().hget(99, "count").query(&mut redis), Ok((400,)));
}

#[test]
fn xinfo_describes_a_stream_also_after_its_entries_are_gone() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    assert_eq!(redis.say("XINFO STREAM events"), "ERR no such key");
    assert_eq!([redis.say("XADD events 5-1 a 1"), redis.say("XADD events 6-0 b 2")], ["5-1", "6-0"]);
    let full = "length 2 last-generated-id 6-0 groups 0 first-entry 5-1 a 1 last-entry 6-0 b 2";
    assert_eq!(redis.say("XINFO STREAM events"), full);
    assert_eq!(redis.say("XTRIM events MAXLEN 0"), "2");
    let empty = "length 0 last-generated-id 6-0 groups 0 first-entry nil last-entry nil";
    assert_eq!(redis.say("XINFO STREAM events"), empty);
}

#[test]
#[ignore = "gate"]
fn a_script_that_only_reads_stops_when_its_client_gives_up() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    redis.send_packed_command(b"EVAL_RO \"while true do end\" 0\r\n").unwrap();
    // The first script is older than this one, which takes far longer than a client needs to shut its side at once.
    let slow = "EVAL_RO \"for i = 1, 5e7 do end return 1\" 0";
    let mut other = connect(&nodes[0]);
    other.send_packed_command(format!("{slow}\r\n").as_bytes()).unwrap();
    other.shut_sending_side();
    assert_eq!(other.next(), "1");
    redis.shut_sending_side();
    assert!(redis.next().starts_with("TRYAGAIN the client has shut"));
}

#[test]
#[ignore = "gate"]
fn the_long_reads_of_connections_that_have_closed_end_early() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    for first in (0..50_000).step_by(5_000) {
        redis.sadd::<_, _, ()>("set", Vec::from_iter(first..first + 5_000)).unwrap();
    }
    let shut = || {
        let mut reader = connect(&nodes[0]);
        reader.send_packed_command(b"SMEMBERS set\r\n").unwrap();
        reader.shut_sending_side();
        reader
    };
    assert_eq!(shut().next().split(' ').count(), 50_000, "one that is alone gets its reply");
    let mut readers = Vec::from_iter((0..200).map(|_| shut()));
    let refused = readers.iter_mut().map(Connection::next).filter(|reply| reply.starts_with("TRYAGAIN"));
    assert!(refused.count() > 100);
}
