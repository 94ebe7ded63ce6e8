//! Lists and streams through HTTP, the tools, backups, exports and imports.

use crate::collection_backups::{new_ring, storectl};
use crate::rig::gates::{self, get};
use crate::rig::redis::{Connection, connect, connect_to};
use crate::rig::{Rig, addresses};
use redis::{Commands, FromRedisValue, cmd, pipe};
use serde_json::{Value, json};
use std::fs;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use thrifty::client::{ClientError, PutOptions, ScanOptions};
use thrifty::core::record::structure::stream::{self, Id};
use thrifty::core::record::structure::{Kind, Member, Structure};
use thrifty::wire::text::bytes::base64;

/// So many [jobs](job) fill three pieces.
const JOBS: u64 = 2_500;

/// The id and the fields of each entry.
type Entries = Vec<(String, Vec<String>)>;

fn job(number: u64) -> String {
    format!("{number:01000}")
}

fn push(redis: &mut Connection, key: &str, numbers: Range<u64>) {
    for some in Vec::from_iter(numbers.map(job)).chunks(500) {
        redis.rpush::<_, _, ()>(key, some).unwrap();
    }
}

fn append(redis: &mut Connection, key: &str, numbers: Range<u64>) {
    for some in Vec::from_iter(numbers).chunks(500) {
        let mut all = pipe();
        for number in some {
            all.cmd("XADD").arg(key).arg(number + 1).arg("job").arg(job(*number)).arg("job").arg("");
        }
        all.exec(redis).unwrap();
    }
}

/// A large and a small list, and a large, a small and an empty stream. No stream has the entry of its last id.
fn fill(redis: &mut Connection) {
    push(redis, "jobs", 0..JOBS);
    pipe().lpush("jobs", &["a", "a"]).linsert_after("jobs", job(7), "").exec(redis).unwrap();
    pipe().rpush("few", &["b", "a", "b"]).expire("few", 3600).exec(redis).unwrap();
    for (key, length) in [("events", JOBS), ("result", 2), ("empty", 0)] {
        append(redis, key, 0..length);
        assert_eq!(redis.say(&format!("XADD {key} 9000-1 a 1")), "9000-1");
        assert_eq!(redis.say(&format!("XDEL {key} 9000-1")), "1");
    }
}

fn query<T: FromRedisValue>(redis: &mut Connection, words: &[&str]) -> T {
    cmd(words[0]).arg(&words[1..]).query(redis).unwrap()
}

fn contents(redis: &mut Connection) -> ([Vec<String>; 2], [Entries; 3]) {
    let lists = ["jobs", "few"].map(|key| query(redis, &["LRANGE", key, "0", "-1"]));
    (lists, ["events", "result", "empty"].map(|key| query(redis, &["XRANGE", key, "-", "+"])))
}

/// Checks that a copy of what [`fill`] has made goes on like the original.
fn check_last_ids_and_expiry(redis: &mut Connection) {
    for key in ["events", "result", "empty"] {
        assert_eq!(redis.say(&format!("XADD {key} 9000-* a 1")), "9000-2", "{key}");
    }
    assert!((3000..=3600).contains(&redis.ttl::<_, i64>("few").unwrap()));
    assert_eq!([redis.say("RPUSH jobs last"), redis.say("LINDEX jobs -1")], ["2504", "last"]);
}

/// Runs `work` while another thread repeats `change`.
fn while_changing<T>(mut change: impl FnMut(u64) + Send, work: impl FnOnce() -> T) -> T {
    struct Ends<'a>(&'a AtomicBool);

    impl Drop for Ends<'_> {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }

    let has_ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| (0..).take_while(|_| !has_ended.load(Relaxed)).for_each(&mut change));
        let _ends = Ends(&has_ended);
        work()
    })
}

fn are_consecutive(jobs: impl IntoIterator<Item = String>) -> bool {
    let numbers = Vec::from_iter(jobs.into_iter().map(|job| job.parse::<u64>().unwrap()));
    numbers.array_windows().all(|[earlier, later]| earlier + 1 == *later)
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

#[test]
fn small_lists_and_streams_are_json_and_large_ones_come_in_parts() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (at, client) = (nodes[0].address(), rig.client(&addresses(&nodes)));
    let mut redis = connect(&nodes[0]);
    fill(&mut redis);
    gates::is(&get(&at, "/v1/kv/few"), 200, r#"{"list":["b","a","b"]}"#);
    gates::is(&get(&at, "/v1/kv/empty"), 200, r#"{"stream":{"entries":[],"last_id":"9000-1"}}"#);
    let result = parsed(&rig.tool("storeget", &["--peer", &at, "result"]).ok());
    assert_eq!(
        result["stream"]["entries"][1],
        json!({ "id": "2-0", "fields": [["job", job(1)], ["job", ""]] })
    );

    rig.tool("storeget", &["--peer", &at, "jobs"]).fails(4, &["the list \"jobs\"", "LRANGE"]);
    rig.tool("storeget", &["--peer", &at, "events"]).fails(4, &["the stream \"events\"", "XRANGE"]);
    let mut scan = client.scan(ScanOptions::default()).include_large();
    let listed = std::iter::from_fn(|| rig.wait(scan.next()).map(Result::unwrap));
    assert_eq!(listed.filter(|found| found.is_large_collection()).count(), 2);

    let parts = |key: &str, count: usize, items: &str| {
        let mut all = Vec::new();
        let mut cursor = Some("0".to_owned());
        while let Some(from) = cursor {
            let part = parsed(get(&at, &format!("/keys/members?key={key}&cursor={from}")).text());
            assert_eq!(part["count"], count);
            let value = parsed(part["value"].as_str().unwrap());
            all.extend(value.pointer(items).unwrap().as_array().unwrap().clone());
            cursor = part["next"].as_str().map(String::from);
        }
        all
    };
    let ([jobs, _], [events, ..]) = contents(&mut redis);
    assert!(parts("jobs", jobs.len(), "/list") == jobs);
    let shown = parts("events", events.len(), "/stream/entries");
    assert!(shown.iter().map(|entry| &entry["id"]).eq(events.iter().map(|(id, _)| id)));
    let beyond = get(&at, &format!("/keys/members?key=jobs&cursor={}", u64::MAX));
    assert_eq!(parsed(beyond.text()), json!({ "count": 2503 }));
}

#[test]
fn backup_restores_lists_in_order_and_streams_with_their_last_ids() {
    let rig = Rig::new();
    let mut node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    fill(&mut redis);
    let saved = contents(&mut redis);
    assert!(storectl(&rig, &node, "backup b").ok().starts_with("b has 5 keys"));
    assert!(storectl(&rig, &node, "restore b").ok().starts_with("stored 0 keys"), "nothing differs");
    assert!(storectl(&rig, &node, "export --consistency one").ok() == storectl(&rig, &node, "export").ok());
    assert_eq!(redis.say("LMOVE jobs jobs LEFT RIGHT"), "a");
    storectl(&rig, &node, "restore b").fails(4, &["has other values than the backup"]);

    node.kill();
    let new = new_ring(&rig, &[]);
    assert_eq!(storectl(&rig, &new, "restore b").ok(), "stored 5 keys\n");
    assert!(contents(&mut connect(&new)) == saved);
    check_last_ids_and_expiry(&mut connect(&new));
}

#[test]
#[ignore = "gate"]
fn export_that_scans_a_busy_queue_has_no_gap_and_no_repetition() {
    const BACKLOG: u64 = 2 * JOBS;
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    push(&mut redis, "jobs", 0..BACKLOG);
    append(&mut redis, "events", 0..BACKLOG);
    let work = |number| {
        push(&mut redis, "jobs", BACKLOG + number..BACKLOG + number + 1);
        append(&mut redis, "events", BACKLOG + number..BACKLOG + number + 1);
        pipe()
            .lpop("jobs", None)
            .cmd("XTRIM")
            .arg("events")
            .arg("MAXLEN")
            .arg(BACKLOG)
            .exec(&mut redis)
            .unwrap();
    };
    while_changing(work, || storectl(&rig, &node, "export --consistency one --output all").ok());

    assert_eq!(storectl(&rig, &node, "import all").ok(), "stored 2 keys\n");
    let ([jobs, _], [events, ..]) = contents(&mut redis);
    assert!(jobs.len() as u64 >= BACKLOG && are_consecutive(jobs));
    assert!(
        events.len() as u64 >= BACKLOG && are_consecutive(events.into_iter().map(|(_, it)| it[1].clone()))
    );
}

#[test]
fn no_client_stores_a_stream_whose_ids_could_repeat() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let client = rig.client(&[node.address()]);
    let header = |ms| stream::header(Id::new(ms, 0));
    let entry = |ms, bytes| Member {
        value: stream::encode(&["field", &"x".repeat(bytes)]),
        ..Member::named(Id::new(ms, 0).name())
    };
    let encode = |members: &[Member]| {
        Structure { kind: Kind::Stream, entries: members.iter().map(Member::entry).collect() }.encode()
    };
    let put = |members: &[Member]| {
        let options =
            PutOptions { content_type: Kind::Stream.content_type().into(), ..PutOptions::default() };
        rig.wait(client.put_with("k", encode(members), options))
    };
    std::assert_matches!(put(&[entry(1, 1)]), Err(ClientError::Invalid(_)));
    std::assert_matches!(put(&[header(1), entry(2, 1)]), Err(ClientError::Invalid(_)));
    put(&[header(2), entry(2, 1)]).unwrap();

    let import = |first: Member, bytes| {
        let lines = [(first, "0..1"), (entry(3, bytes), "1..2;last")].map(|(member, mark)| {
            let content_type = format!("{};members={mark}", Kind::Stream.content_type());
            json!({ "key": "k", "value_base64": base64(&encode(&[member])), "content_type": content_type })
        });
        fs::write(rig.data("file"), format!("{}\n{}\n", lines[0], lines[1])).unwrap();
        storectl(&rig, &node, "import file")
    };
    // The hidden key is one value, or a tree.
    for bytes in [1, (1 << 20) - 40] {
        for first in [header(2), entry(1, 1)] {
            import(first, bytes).fails(2, &["the stream lacks its last id, or has an entry after it"]);
        }
    }
    assert_eq!(connect(&node).say("XRANGE k - +"), "2-0 field x");
    assert_eq!(import(header(3), 100_000).ok(), "stored 1 key\n");
}

#[test]
fn import_from_redis_takes_lists_and_streams_without_groups() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let node = rig.ring_of(1).remove(0);
    let mut theirs = connect_to(&address);
    let mut ours = connect(&node);
    fill(&mut theirs);
    // Only the import logs in as `default`.
    assert_eq!(theirs.say("ACL SETUSER writer on >word ~* +@all"), "OK");
    assert_eq!(theirs.say("AUTH writer word"), "OK");
    assert_eq!(theirs.say("ACL SETUSER default -@all +@read +select +info"), "OK");
    let import = || storectl(&rig, &node, &format!("import --from redis://{address}"));
    assert_eq!(ours.say("RPUSH jobs stale"), "1");
    assert_eq!(import().ok(), "stored 5 keys\n");
    let saved = contents(&mut theirs);
    assert!(contents(&mut ours) == saved);

    assert_eq!(theirs.say("XGROUP CREATE events workers 0"), "OK");
    pipe().lpop("jobs", None).rpush("jobs", vec![b'x'; 1 << 20]).exec(&mut theirs).unwrap();
    let ended = import();
    let named =
        ["\"events\": the stream has consumer groups", "\"jobs\": it has a member of more than 1 MiB"];
    assert!(ended.code == Some(4) && named.iter().all(|words| ended.stderr.contains(words)), "{ended:?}");
    assert!(contents(&mut ours) == saved);
    check_last_ids_and_expiry(&mut ours);
}

#[test]
#[ignore = "gate"]
fn import_from_redis_has_a_busy_list_as_it_was_at_one_moment_or_not_at_all() {
    const LONG: u64 = 8 * JOBS;
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let node = rig.ring_of(1).remove(0);
    let mut theirs = connect_to(&address);
    let mut ours = connect(&node);
    let import = || storectl(&rig, &node, &format!("import --from redis://{address}"));
    push(&mut theirs, "short", 0..JOBS);
    push(&mut theirs, "long", 0..LONG);
    let work = |number| {
        let mut both = pipe();
        for (key, length) in [("short", JOBS), ("long", LONG)] {
            both.atomic().rpush(key, job(length + number)).lpop(key, None);
        }
        both.exec(&mut theirs).unwrap();
    };
    let ended = while_changing(work, import);
    assert!(ended.code == Some(4) && ended.stderr.contains("\"long\": the list has changed"), "{ended:?}");
    let short: Vec<String> = ours.lrange("short", 0, -1).unwrap();
    assert!(short.len() as u64 == JOBS && are_consecutive(short));
    assert_eq!(ours.say("EXISTS long"), "0");

    assert_eq!(import().ok(), "stored 2 keys\n");
    let long = ["LRANGE", "long", "0", "-1"];
    assert!(query::<Vec<String>>(&mut ours, &long) == query::<Vec<String>>(&mut theirs, &long));
}
