//! What a ring has stored comes back from its backup, and a restore that can't do this says so.

mod changed;

use crate::rig::http::{ask, metrics};
use crate::rig::redis::{Connection, connect};
use crate::rig::{Node, Ran, Rig, addresses, setting, until};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use redis::{ConnectionLike, Value, cmd};
use serde_json::json;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;
use thrifty::client::{Client, ClientConfig, ClientError, PutOptions, ScanOptions, Transaction};
use thrifty::core::record::database::{Database, OTHER_DATABASES};
use thrifty::core::record::ttl::Ttl;
use thrifty::core::record::{MAX_CONTENT_TYPE_BYTES, MAX_KEY_BYTES, MAX_VALUE_BYTES, RESERVED_KEY};
use thrifty::text::{escape, now_ms};

/// The backups of one seed, and the random writes before each.
const BACKUPS: usize = 3;
const WRITES: usize = 150;

const DAY_MS: u64 = 86_400_000;

/// The time to live of values that expire during the test. All others live for at least a day.
const SHORT_MS: u64 = 1;

/// `THRIFTY_RESTORE_SEEDS` sets the number of seeds, and `THRIFTY_RESTORE_FIRST_SEED` the first one.
#[test]
#[ignore = "gate"]
fn new_ring_equals_the_old_one_after_random_writes_backups_and_a_restore() {
    let first = setting("RESTORE_FIRST_SEED").unwrap_or(0);
    for seed in first..first + setting("RESTORE_SEEDS").unwrap_or(1) {
        println!("THRIFTY_RESTORE_FIRST_SEED={seed}");
        write_save_and_restore(seed);
    }
}

fn write_save_and_restore(seed: u64) {
    let rig = Rig::new();
    let old = rig.ring_in_memory(&["--collect-every", "1", "--remove-after", "8s"]);
    let mut writer = Writer::new(&rig, &old, seed);
    for round in 1..=BACKUPS {
        (0..WRITES).for_each(|_| writer.write());
        if round < BACKUPS {
            let mut backup = rig.tool_begun("storectl", &["--peer", &old[0].address(), "backup", "b"]);
            (0..WRITES / 5).for_each(|_| writer.write());
            assert!(backup.wait().unwrap().success(), "{:?}", backup.wait_with_output());
        }
    }
    writer.store_edges();
    // Each look adds a tombstone, whose key counts in the bytes.
    let (mut bytes, mut numbers) = (0.0, 0..);
    until("tombstones are collected", || {
        rig.wait(writer.client.delete(format!("garbage {}", numbers.next()?))).unwrap();
        let before = std::mem::replace(&mut bytes, metrics(&old[0])["thrifty_data_bytes"]);
        (bytes < before).then_some(())
    });
    storectl(&rig, &old[0], &["backup", "b"]).ok();
    storectl(&rig, &old[0], &["export", "--output", "all.jsonl"]).ok();
    let (expected, segments) =
        (contents(&rig, &old[0]), *["16", "64", "256"].choose(&mut writer.random).unwrap());
    drop(writer);
    drop(old);

    assert!(rig.tool("storectl", &["restore", "b", "--check"]).silent().contains("complete and undamaged"));
    let new = alone(&rig, "new", &["--segments", segments]);
    storectl(&rig, &new, &["restore", "b"]).ok();
    assert_same("the restore", &contents(&rig, &new), &expected);

    let mut writer = Writer::new(&rig, std::slice::from_ref(&new), !seed);
    (0..WRITES).for_each(|_| writer.write());
    storectl(&rig, &new, &["restore", "b", "--exactly", "--ring", rig.ring()]).ok();
    assert_same("--exactly", &contents(&rig, &new), &expected);

    cmd("FLUSHALL").exec(&mut connect(&new)).unwrap();
    storectl(&rig, &new, &["import", "all.jsonl"]).ok();
    assert_same("the import", &contents(&rig, &new), &expected);
}

#[test]
#[ignore = "gate"]
fn restore_fails_if_it_may_have_kept_values_of_an_older_backup() {
    let rig = Rig::new();
    let old = alone(&rig, "old", &[]);
    for day in ["monday", "tuesday"] {
        storectl(&rig, &old, &["put", "day", day]).ok();
        storectl(&rig, &old, &["backup", day]).ok();
    }
    let day = |node| storectl(&rig, node, &["get", "day"]).ok();
    let new = alone(&rig, "new", &[]);
    // A ring that was set back to Monday is like a new one that has got Monday's backup.
    for (node, first) in [(&new, &["restore", "monday"][..]), (&old, &["restore", "monday", "--exactly"])] {
        storectl(&rig, node, first).ok();
        let later = storectl(&rig, node, &["restore", "tuesday", "--merge"]);
        assert!(later.code == Some(4) && later.stderr.contains("add --exactly --ring"), "{later:?}");
        storectl(&rig, node, &["restore", "tuesday", "--exactly", "--ring", rig.ring()]).ok();
        assert_eq!(day(node), "tuesday");

        // No value of Monday is left. So what programs write stays without a failure.
        storectl(&rig, node, &["put", "day", "wednesday"]).ok();
        for backup in ["tuesday", "monday"] {
            let ran = storectl(&rig, node, &["restore", backup, "--merge"]);
            assert!(
                ran.code == Some(0) && ran.stderr.contains("for 1 key, because they were stored later"),
                "{ran:?}"
            );
        }
        assert_eq!(day(node), "wednesday");
    }

    // Restores don't matter for a backup that was made of this ring after them.
    storectl(&rig, &new, &["backup", "wednesday"]).ok();
    storectl(&rig, &new, &["put", "day", "thursday"]).ok();
    storectl(&rig, &new, &["restore", "wednesday", "--merge"]).ok();
    assert_eq!(day(&new), "thursday");
}

#[test]
fn record_that_no_ring_accepts_fails_the_check_and_costs_no_other_key() {
    let rig = Rig::new();
    let node = alone(&rig, "1", &["--segments", "1"]);
    storectl(&rig, &node, &["put", "a", "apple"]).ok();
    storectl(&rig, &node, &["backup", "b"]).ok();
    storectl(&rig, &node, &["del", "a"]).ok();

    // Version 0.2.0 could store and save such a key.
    let reserved = json!({"key": format!("{RESERVED_KEY}a"), "value": "", "version": "1-1"});
    let mut index: serde_json::Value =
        serde_json::from_slice(&fs::read(rig.data("b/backup.json")).unwrap()).unwrap();
    let part = &mut index["parts"][0];
    let file = rig.data("b").join(part["file"].as_str().unwrap());
    let lines = format!("{reserved}\n{}", fs::read_to_string(&file).unwrap());
    (part["keys"], part["bytes"], part["crc32"]) =
        (2.into(), lines.len().into(), crc32fast::hash(lines.as_bytes()).into());
    fs::write(file, lines).unwrap();
    fs::write(rig.data("b/backup.json"), index.to_string()).unwrap();

    for command in
        [&["restore", "b", "--check"][..], &["restore", "b", "--merge"], &["restore", "b", "--exactly"]]
    {
        let ran = storectl(&rig, &node, command);
        let says = |words| ran.stderr.contains(words);
        assert!(ran.code == Some(4) && says("line 1 of 000.") && says("all but 1 invalid record"), "{ran:?}");
    }
    assert_eq!(storectl(&rig, &node, &["get", "a"]).ok(), "apple");
}

#[test]
#[ignore = "gate"]
fn restore_exactly_deletes_more_keys_than_fit_into_a_batch() {
    let rig = Rig::new();
    let node = alone(&rig, "1", &[]);
    storectl(&rig, &node, &["put", "a", "apple"]).ok();
    storectl(&rig, &node, &["backup", "b"]).ok();
    let lines: String = (0..2500).map(|key| format!("{}\n", json!({"key": key, "value": null}))).collect();
    rig.tool_fed("storectl", &["--peer", &node.address(), "import"], lines.as_bytes()).ok();
    let ran = storectl(&rig, &node, &["restore", "b", "--exactly"]);
    assert!(ran.code == Some(0) && ran.stderr.contains("deleted 2500 keys"), "{ran:?}");
    assert_eq!(storectl(&rig, &node, &["export"]).ok(), "{\"key\":\"a\",\"value\":\"apple\"}\n");
}

#[test]
fn list_of_restores_is_not_shown_or_counted() {
    let rig = Rig::new();
    let node = alone(&rig, "1", &[]);
    for key in ["a", "b"] {
        storectl(&rig, &node, &["put", key, ""]).ok();
    }
    storectl(&rig, &node, &["backup", "b"]).ok();
    storectl(&rig, &node, &["restore", "b"]).ok();
    assert!(storectl(&rig, &node, &["backup", "b"]).ok().contains("has 2 keys"));
    for listing in ["ls", "export"] {
        assert_eq!(storectl(&rig, &node, &[listing]).ok().lines().count(), 2, "{listing}");
    }
    let keyspace: String = cmd("INFO").arg("keyspace").query(&mut connect(&node)).unwrap();
    assert!(keyspace.contains("db0:keys=2,"), "{keyspace}");
}

#[test]
#[ignore = "gate"]
fn restore_and_import_judge_expiry_by_the_time_of_the_ring() {
    let rig = Rig::new();
    let Some(clock) = FakeClock::new(&rig, 30) else { return };
    let node = alone(&rig, "1", &[]);
    storectl(&rig, &node, &["put", "a", "apple", "--ttl", "1d"]).ok();
    storectl(&rig, &node, &["backup", "b"]).ok();
    storectl(&rig, &node, &["export", "--output", "all.jsonl"]).ok();
    let expected = contents(&rig, &node);
    let with_clock = |arguments: &[&str]| {
        clock.spawn("storectl", &[&["--peer", &node.address()], arguments].concat()).ends_well();
    };
    for command in
        [&["restore", "b", "--merge"][..], &["restore", "b", "--exactly"], &["import", "all.jsonl"]]
    {
        storectl(&rig, &node, &["del", "a"]).ok();
        with_clock(command);
        assert_same(&command.join(" "), &contents(&rig, &node), &expected);
    }

    // With a slow clock, a value that has expired must not replace one that lasts.
    clock.set(-30);
    let expired = json!({"key": "a", "value": "old", "expires_at_ms": now_ms() - DAY_MS});
    fs::write(rig.data("expired.jsonl"), expired.to_string()).unwrap();
    with_clock(&["import", "expired.jsonl"]);
    assert_same("the import of an expired value", &contents(&rig, &node), &expected);
}

#[test]
#[ignore = "gate"]
fn time_of_the_last_backup_does_not_stay_in_the_future() {
    let rig = Rig::new();
    let Some(clock) = FakeClock::new(&rig, 30) else { return };
    let place = ["--listen", &rig.any_port(), "--ring", rig.ring(), "--bootstrap", "--memory"];
    let node = clock.spawn("storeserver", &place);
    rig.settled(std::slice::from_ref(&node));
    let shown = || rig.status(&node.address())?.nodes[0].health.as_ref()?.backed_up_at_ms;
    storectl(&rig, &node, &["backup", "b"]).ok();
    assert!(shown() > Some(now_ms() + DAY_MS));

    clock.set(0);
    let corrected = until("the time is in the past", || shown().filter(|at_ms| *at_ms < now_ms()));
    assert_eq!(shown(), Some(corrected), "the backup grows older");
    storectl(&rig, &node, &["backup", "c"]).ok();
    assert!(shown().is_some_and(|at_ms| corrected <= at_ms && at_ms < now_ms() + DAY_MS));
}

#[test]
#[ignore = "gate"]
fn restore_into_another_ring_keeps_later_writes_although_the_clock_of_the_backup_was_fast() {
    let rig = Rig::new();
    let Some(clock) = FakeClock::new(&rig, 0) else { return };
    let place = ["--listen", &rig.any_port(), "--ring", rig.ring(), "--bootstrap", "--memory"];
    let (old, new) = (clock.spawn("storeserver", &place), alone(&rig, "new", &[]));
    rig.settled(std::slice::from_ref(&old));
    let get = |key| storectl(&rig, &new, &["get", key]).ok();

    // With right clocks, the later of two rings' values stays.
    storectl(&rig, &new, &["put", "a", "earlier"]).ok();
    storectl(&rig, &old, &["put", "a", "saved"]).ok();
    storectl(&rig, &old, &["backup", "right"]).ok();
    storectl(&rig, &new, &["restore", "right", "--merge"]).ok();
    assert_eq!(get("a"), "saved");

    clock.set(2);
    // A node that runs would take this step only after an hour.
    let old = clock.spawn("storeserver", &place);
    rig.settled(std::slice::from_ref(&old));
    let is_ahead = || {
        storectl(&rig, &old, &["put", "b", "saved"]).ok();
        let found = rig.wait(patient_client(&rig, std::slice::from_ref(&old)).get("b")).unwrap()?;
        (found.version.wall_ms() > now_ms() + DAY_MS).then_some(())
    };
    until("the node follows its clock", is_ahead);
    storectl(&rig, &old, &["backup", "fast"]).ok();
    clock.spawn("storectl", &["--peer", &old.address(), "backup", "all-fast"]).ends_well();
    for backup in ["fast", "all-fast"] {
        let new = alone(&rig, backup, &[]);
        storectl(&rig, &new, &["put", "b", "later"]).ok();
        let ran = storectl(&rig, &new, &["restore", backup, "--merge"]);
        assert!(ran.code == Some(0) && ran.stderr.contains("a clock is wrong"), "{ran:?}");
        assert_eq!(storectl(&rig, &new, &["get", "b"]).ok(), "later");
    }
}

#[test]
#[ignore = "gate"]
fn part_without_the_values_that_a_fast_clock_let_expire_is_read_again() {
    let rig = Rig::new();
    let Some(clock) = FakeClock::new(&rig, 0) else { return };
    let data = rig.data("1");
    let place = ["--listen", &rig.any_port(), "--ring", rig.ring(), "--bootstrap", "--segments", "4"];
    let run = |days, command: &[&str]| {
        clock.set(days);
        let mut node =
            clock.spawn("storeserver", &[&place[..], &["--data-dir", data.to_str().unwrap()]].concat());
        rig.settled(std::slice::from_ref(&node));
        let said = storectl(&rig, &node, command).ok();
        node.stop();
        said
    };
    run(0, &["put", "a", "apple", "--ttl", "1d"]);
    assert_eq!(run(2, &["backup", "b"]), "b has 0 keys; 4 of 4 parts had changed\n");
    assert_eq!(run(0, &["backup", "b"]), "b has 1 key; 1 of 4 parts had changed\n");
}

/// A wall clock for programs, which the test can set.
struct FakeClock<'r>(&'r Rig, PathBuf);

impl<'r> FakeClock<'r> {
    /// A clock that is so many days ahead. Prints a note and returns `None` where that is not possible.
    fn new(rig: &'r Rig, days: i64) -> Option<Self> {
        let library = rig.library("wrong clocks", &["tests/thorough/fake_clock.c"])?;
        fs::write(rig.data("clock"), []).unwrap();
        let clock = FakeClock(rig, library);
        clock.set(days);
        Some(clock)
    }

    fn set(&self, days: i64) {
        // Running programs have mapped the file, so it must not be truncated.
        let file = fs::OpenOptions::new().write(true).open(self.0.data("clock")).unwrap();
        file.write_all_at(&(days * 86_400).to_ne_bytes(), 0).unwrap();
    }

    fn spawn(&self, name: &str, arguments: &[&str]) -> Node<'r> {
        let (library, file) = (&self.1, self.0.data("clock"));
        let variables = [("LD_PRELOAD", library.to_str().unwrap()), ("FAKE_CLOCK", file.to_str().unwrap())];
        self.0.spawn_with(&variables, name, arguments)
    }
}

fn storectl(rig: &Rig, node: &Node<'_>, arguments: &[&str]) -> Ran {
    rig.tool("storectl", &[&["--peer", &node.address(), "--timeout", "1m"], arguments].concat())
}

/// A new ring of one node.
fn alone<'r>(rig: &'r Rig, name: &str, options: &[&str]) -> Node<'r> {
    let node = rig.node(name, &rig.any_port(), &[&["--bootstrap", "--memory"], options].concat());
    rig.settled(std::slice::from_ref(&node));
    node
}

fn patient_client(rig: &Rig, nodes: &[Node<'_>]) -> Client {
    rig.client_with(
        &addresses(nodes),
        ClientConfig { timeout: Duration::from_secs(60), ..ClientConfig::default() },
    )
}

/// The value, content type and expiry of each key.
type Contents = BTreeMap<Bytes, (Bytes, String, Option<u64>)>;

/// All keys of a ring, read without the tools. Leaves out the list of restores, and values that are about to expire.
fn contents(rig: &Rig, node: &Node<'_>) -> Contents {
    let (client, mut all) = (patient_client(rig, std::slice::from_ref(node)), Contents::new());
    let mut scan = client.scan(ScanOptions::default()).all_databases();
    while let Some(found) = rig.wait(scan.next()) {
        let found = found.unwrap();
        if found.expires_at_ms.is_none_or(|at| at > now_ms() + DAY_MS / 2) {
            all.insert(found.key, (found.value, found.content_type, found.expires_at_ms));
        }
    }
    all.remove(format!("{OTHER_DATABASES}restores").as_bytes());
    all
}

#[track_caller]
fn assert_same(after: &str, found: &Contents, expected: &Contents) {
    let shown = |contents: &Contents, key| {
        contents.get(key).map(|(value, kind, at)| format!("{} bytes of {kind:.50} until {at:?}", value.len()))
    };
    if let Some(key) = found.keys().chain(expected.keys()).find(|key| found.get(*key) != expected.get(*key)) {
        let (found, expected) = (shown(found, key), shown(expected, key));
        panic!("after {after}, the key {:.100} has {found:?} instead of {expected:?}", escape(key));
    }
}

/// Keys that a tool could mistake, under the names that the ring stores.
fn odd_keys() -> Vec<Bytes> {
    let of = |database: u8, key: &[u8]| Database::new(database).unwrap().stored(key.to_vec().into());
    let longest = |database, byte| of(database, &vec![byte; MAX_KEY_BYTES - of(database, b"").len()]);
    let mut keys = vec![of(1, b""), of(15, b""), of(1, &of(2, b"a")), of(3, RESERVED_KEY.as_bytes())];
    keys.extend([longest(0, b'k'), longest(0, 0), longest(9, 0xff), longest(10, b'"')]);
    keys.extend(["", "1", "0/a", "01/a", "16/a"].map(|rest| format!("{OTHER_DATABASES}{rest}").into()));
    keys.extend(
        [&b"\0"[..], b"\xff\xfe", b" a\r\n", "\u{feff}\u{2028}".as_bytes(), b"null", b"1.0"].map(Bytes::from),
    );
    keys
}

/// Expiries that a tool could mistake: beyond the longest time to live, or like a time in another unit.
fn far_expiries() -> [u64; 6] {
    let (beyond, year_9999) = (now_ms() + Ttl::MOST.as_millis() as u64 + DAY_MS, 253_402_300_799_000);
    [beyond, year_9999, now_ms() * 1_000, now_ms() * 1_000_000, i64::MAX as u64, u64::MAX]
}

/// Writes at random through all front ends. The ring may refuse a write, because some are beyond a limit.
struct Writer<'r> {
    rig: &'r Rig,
    random: StdRng,
    addresses: Vec<String>,
    client: Client,
    redis: Vec<Connection>,
}

impl<'r> Writer<'r> {
    fn new(rig: &'r Rig, nodes: &[Node<'_>], seed: u64) -> Self {
        let (client, redis) = (patient_client(rig, nodes), nodes.iter().map(connect).collect());
        Writer { rig, random: StdRng::seed_from_u64(seed), addresses: addresses(nodes), client, redis }
    }

    /// Stores each edge once, whatever the seed has chosen. The ring has to accept them.
    fn store_edges(&mut self) {
        let put = |key: Bytes, value: Vec<u8>, options| {
            self.rig.wait(self.client.put_with(key, value, options)).unwrap()
        };
        for key in odd_keys() {
            put(key, b"odd".into(), PutOptions::default());
        }
        for (number, at) in far_expiries().into_iter().enumerate() {
            let ttl = Some(Ttl::from_ms(DAY_MS).unwrap().ending_at(Some(at)));
            put(format!("far {number}").into(), Vec::new(), PutOptions { ttl, ..PutOptions::default() });
        }
        // In JSON, each of these bytes takes six.
        let options =
            PutOptions { content_type: "\0".repeat(MAX_CONTENT_TYPE_BYTES), ..PutOptions::default() };
        put(vec![1; MAX_KEY_BYTES].into(), vec![0; MAX_VALUE_BYTES], options);
        // The format, the field and the two lengths take six bytes.
        cmd("HSET")
            .arg("largest hash")
            .arg("f")
            .arg(vec![0xff_u8; MAX_VALUE_BYTES - 6])
            .exec(&mut self.redis[0])
            .unwrap();
    }

    fn write(&mut self) {
        match self.random.random_range(0..4) {
            0 => self.through_grpc(),
            1 => self.through_http(),
            _ => self.through_redis(),
        }
    }

    fn through_grpc(&mut self) {
        let (key, other, value, ttl) = (self.key(), self.key(), self.value(), self.ttl());
        let options = PutOptions { ttl, content_type: self.content_type(), ..PutOptions::default() };
        let (client, kind) = (&self.client, self.random.random_range(0..8));
        let ended = self.rig.wait(async {
            match kind {
                0 | 1 => client.delete(key).await.map(drop),
                2 => client.increment(key, -7, ttl).await.map(drop),
                3 => client.touch(key, ttl).await.map(drop),
                4 => {
                    let _may_be_refused =
                        client.commit(Transaction::new().delete(other).put_with(key, value, options)).await;
                    Ok(())
                }
                _ => client.put_with(key, value, options).await.map(drop),
            }
        });
        assert!(!matches!(ended, Err(ClientError::NoNode(_))), "{ended:?}");
    }

    fn through_http(&mut self) {
        let key: String = self.key().iter().map(|byte| format!("%{byte:02x}")).collect();
        let expiry = self.ttl().map_or(String::new(), |ttl| match ttl.ends_at_ms() {
            Some(at) => format!("&ttl={ttl}&expires_at_ms={at}"),
            None => format!("&ttl={ttl}"),
        });
        let (request, body) = match self.random.random_range(0..6) {
            0 | 1 => (format!("DELETE /v1/kv?key={key}"), Bytes::new()),
            2 => (format!("POST /v1/kv?key={key}&increment=3"), Bytes::new()),
            _ => (format!("PUT /v1/kv?key={key}{expiry}"), self.value()),
        };
        let header = format!("content-type: {}", self.content_type().escape_default());
        // A node that refuses a large body may close the connection before its answer is read.
        let _may_be_refused =
            ask(self.addresses.choose(&mut self.random).unwrap(), &request, &[&header], &body);
    }

    fn through_redis(&mut self) {
        const COMMANDS: [&str; 18] = [
            "SET key value",
            "SET key value PXAT time",
            "MSET key value key value",
            "APPEND key value",
            "SETRANGE key 1048575 x",
            "INCRBYFLOAT key 0.1",
            "PEXPIREAT key time",
            "EXPIREAT key 253402300799",
            "PERSIST key",
            "DEL key key",
            "RENAME key key",
            "COPY key key DB 15 REPLACE",
            "HSET key value value",
            "SADD key value value",
            "SPOP key",
            "ZADD key score value score value",
            "SUNIONSTORE key key key",
            "ZUNIONSTORE key 2 key key WEIGHTS score score",
        ];
        let (database, mut command) =
            (*[0, 0, 1, 10, 15].choose(&mut self.random).unwrap(), redis::Cmd::new());
        for word in COMMANDS.choose(&mut self.random).unwrap().split(' ') {
            match word {
                "key" => command.arg(Database::of(&self.key()).1),
                "value" => command.arg(&self.value()[..]),
                "time" => command.arg(self.expiry()),
                "score" => command.arg(["-inf", "-0", "0.1", "5e-324", "inf"].choose(&mut self.random)),
                word => command.arg(word),
            };
        }
        let node = self.random.random_range(0..self.redis.len());
        let redis = &mut self.redis[node];
        assert_eq!(redis.req_command(cmd("SELECT").arg(database)).unwrap(), Value::Okay);
        // A refusal is a reply, too.
        redis.req_command(&command).unwrap();
    }

    fn key(&mut self) -> Bytes {
        match self.random.random_range(0..20) {
            0..4 => odd_keys().choose(&mut self.random).unwrap().clone(),
            4 => [Bytes::new(), vec![b'k'; MAX_KEY_BYTES + 1].into(), RESERVED_KEY.into()]
                .choose(&mut self.random)
                .unwrap()
                .clone(),
            _ => format!("k/{}", self.random.random_range(0..60)).into(),
        }
    }

    fn value(&mut self) -> Bytes {
        match self.random.random_range(0..100) {
            0 => vec![
                *b"x\xff".choose(&mut self.random).unwrap();
                MAX_VALUE_BYTES + self.random.random_range(0..2)
            ]
            .into(),
            1..40 => (0..self.random.random_range(0..40)).map(|_| self.random.random::<u8>()).collect(),
            _ => (*["", "1", "1.0", "null", "\"\\\n\0/", "Ä\u{1f34e}"].choose(&mut self.random).unwrap())
                .into(),
        }
    }

    fn content_type(&mut self) -> String {
        match self.random.random_range(0..10) {
            0 => "t".repeat(MAX_CONTENT_TYPE_BYTES + self.random.random_range(0..2)),
            1 => " \"Ä\n".into(),
            2..5 => "text/plain".into(),
            _ => String::new(),
        }
    }

    fn ttl(&mut self) -> Option<Ttl> {
        let ttl = |ms| Ttl::from_ms(ms).unwrap();
        match self.random.random_range(0..6) {
            0 => {
                Some(ttl(*[SHORT_MS, DAY_MS, Ttl::MOST.as_millis() as u64].choose(&mut self.random).unwrap()))
            }
            1 => Some(ttl(DAY_MS).ending_at(Some(self.expiry()))),
            _ => None,
        }
    }

    fn expiry(&mut self) -> u64 {
        match self.random.random_range(0..5) {
            0 => now_ms() / 1_000,
            1 => now_ms() + DAY_MS,
            _ => *far_expiries().choose(&mut self.random).unwrap(),
        }
    }
}
