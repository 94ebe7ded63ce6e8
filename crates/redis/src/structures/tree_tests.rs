//! Commands for trees whose pages are not in memory: their results, their limits, and how much they fetch.

use crate::action::Workspace;
use crate::commands::Spec;
use crate::contents::Contents;
use crate::error::Error;
use crate::reply::Reply;
use crate::staging;
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::task::{Context, Poll, Waker};
use thrifty_core::record::database::Database;
use thrifty_core::record::structure::Kind;
use thrifty_core::record::wall::Time;
use thrifty_core::record::{MAX_VALUE_BYTES, Record, Version};
use thrifty_core::request::change::{Change, Condition};
use thrifty_core::ring::node::RingId;
use thrifty_core::transaction::{Program, Usage};
use thrifty_core::tree::{self, Pages, Sizes};

const KEYS: [&str; 3] = ["a", "b", "c"];

/// The stored pages, and how many bytes of them were read.
#[derive(Default)]
struct Disk(Mutex<(BTreeMap<Bytes, Bytes>, usize)>);

impl tree::Fetch for Disk {
    type Error = !;

    async fn page(&self, key: Bytes, bytes: usize) -> Result<Option<Bytes>, !> {
        let (pages, read) = &mut *self.0.lock().unwrap();
        *read += bytes;
        Ok(pages.get(&key).cloned())
    }
}

impl tree::Driver for Disk {
    fn ring(&self) -> RingId {
        RingId(1)
    }

    async fn get(&self, _: Bytes) -> Result<Record, !> {
        Ok(Record::tombstone(Version::ABSENT))
    }

    async fn write(&self, key: Bytes, value: Option<Bytes>, _: Option<Condition>) -> Result<bool, !> {
        self.0.lock().unwrap().0.extend(value.map(|value| (key, value)));
        Ok(true)
    }
}

/// The result of a future that waits for nothing.
fn finish<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
    }
}

/// Carries out a command, of which each word is an argument.
fn act(contents: &mut Contents, command: &str) -> Result<Reply, Error> {
    let words: Vec<Bytes> = command.split(' ').map(|word| word.to_owned().into()).collect();
    let part = Spec::named(&words[0]).unwrap().command(Database::default(), &words[1..], Bytes::new())?.first;
    contents.act(&part.key, &part.action)
}

fn workspace(sizes: Sizes, nonce: u128) -> Workspace {
    Workspace { pages: Some(Box::new(Pages::new(None, sizes, nonce))), ..Workspace::default() }
}

/// A node with the [`KEYS`], and without a cache.
struct Rig {
    sizes: Sizes,
    records: BTreeMap<Bytes, Option<Record>>,
    disk: Disk,
    changes: u128,
    /// How often the last change has waited for pages, and the size of those.
    fetches: usize,
    fetched_bytes: usize,
}

impl Rig {
    fn new(sizes: Sizes) -> Self {
        let records = KEYS.map(|key| (key.into(), None)).into();
        Rig { sizes, records, disk: Disk::default(), changes: 0, fetches: 0, fetched_bytes: 0 }
    }

    /// Carries out commands as one change. Each runs again until it has its pages.
    fn change(&mut self, commands: &[String]) -> Vec<Result<Reply, Error>> {
        self.changes += 1;
        self.fetches = 0;
        let mut contents =
            Contents::new(self.records.clone(), Time::default(), workspace(self.sizes, self.changes));
        let mut replies = Vec::new();
        for command in commands {
            let mut reply = act(&mut contents, command);
            while contents.misses() > 0 {
                assert!(reply.is_err(), "{command}");
                self.fetches += 1;
                finish(tree::fetch(&self.disk, contents.pages().unwrap())).unwrap();
                reply = act(&mut contents, command);
            }
            contents.pages().unwrap().release();
            replies.push(reply);
        }
        if let Some(unstored) = contents.unstored() {
            finish(tree::store(&self.disk, unstored)).unwrap();
        }
        for (key, record) in &mut self.records {
            let Some(edit) = contents.edit(key) else { continue };
            let next = Change { condition: None, edit }.apply(None, Version::ABSENT, Time::default());
            *record = next.ok().filter(|next| next.value.is_some());
        }
        self.fetched_bytes = std::mem::take(&mut self.disk.0.lock().unwrap().1);
        replies
    }

    fn run(&mut self, command: &str) -> Result<Reply, Error> {
        self.change(&[command.into()]).remove(0)
    }

    fn count(&mut self, command: &str) -> i64 {
        match self.run(command) {
            Ok(Reply::Integer(count)) => count,
            other => panic!("{command:.50}: {other:?}"),
        }
    }

    /// Sends a command with the arguments for each of these numbers, in parts.
    fn fill(&mut self, command: &str, numbers: Range<usize>, arguments: impl Fn(usize) -> String) {
        for part in Vec::from_iter(numbers.map(arguments)).chunks(50_000) {
            self.run(&format!("{command} {}", part.join(" "))).unwrap();
        }
    }

    fn is_tree(&self, key: &str) -> bool {
        Kind::of_tree(&self.records[key.as_bytes()].as_ref().unwrap().content_type).is_some()
    }
}

/// In each, `k` and `l` stand for keys, `n` and `m` for numbers, and `e` and `s` for many elements without and with scores.
const COMMANDS: [&str; 4] = [
    "RPUSH k e,LPUSH k e,LPUSH k n,LPOP k,RPOP k n,LTRIM k n -m,LTRIM k n m,RPOPLPUSH k l,LMOVE k k LEFT RIGHT,\
     LMOVE k k LEFT LEFT,LREM k 0 n,LREM k -1 n,LPOS k n RANK -2 COUNT 2,LSET k n m,LINSERT k AFTER n m,LRANGE k 0 -1",
    "ZADD k s,ZADD k s,ZADD k n m,ZREM k n m,ZREMRANGEBYRANK k n -m,ZREMRANGEBYSCORE k -inf n,ZREMRANGEBYSCORE k n m,\
     ZPOPMAX k n,ZINTERSTORE c 2 k l WEIGHTS 2 3,ZDIFF 2 k l,ZUNION 2 k c WITHSCORES,ZSCORE k n,ZRANGE k 0 -1",
    "SADD k e,SADD k n,SREM k e,SMOVE k l n,SINTER k l c,SDIFF k l c,SINTERCARD 2 k l,SDIFFSTORE c k l,SUNION k",
    "XADD k * f n,XADD k * f eeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeee,\
     XADD k * f n,XADD k MAXLEN n * f m,XTRIM k MINID 0-n,XDEL k 0-n,XREAD STREAMS k l 0-n 0,XRANGE k - +",
];

fn filled(template: &str, is_swapped: bool, n: usize, m: usize) -> String {
    let many = || (0..40).map(move |at| (n + at * (m + 1)) % 101);
    let word = |word: &str| match word {
        "k" => KEYS[usize::from(is_swapped)].to_owned(),
        "l" => KEYS[usize::from(!is_swapped)].to_owned(),
        "e" => Vec::from_iter(many().map(|number| number.to_string())).join(" "),
        "s" => Vec::from_iter(many().map(|number| format!("{} {number}", (number + m) % 37))).join(" "),
        "n" | "m" | "-m" | "0-n" => word.replace('n', &n.to_string()).replace('m', &(m + 1).to_string()),
        _ => word.to_owned(),
    };
    Vec::from_iter(template.split(' ').map(word)).join(" ")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// A command that has changed something before it lacked a page would do that twice.
    #[test]
    fn trees_give_the_replies_of_flat_structures(
        commands in prop::sample::select(&COMMANDS[..]),
        changes in prop::collection::vec(
            prop::collection::vec((any::<prop::sample::Index>(), any::<bool>(), 0..30_usize, 0..30_usize), 1..5),
            1..40,
        ),
    ) {
        let templates = Vec::from_iter(commands.split(','));
        let mut trees = Rig::new(Sizes::TINY);
        let mut flat = Rig::new(Sizes { flat: MAX_VALUE_BYTES, ..Sizes::USUAL });
        for change in changes {
            let fill = |(which, is_swapped, n, m): (prop::sample::Index, _, _, _)| {
                filled(which.get(&templates), is_swapped, n, m)
            };
            let mut change = Vec::from_iter(change.into_iter().map(fill));
            change.extend([false, true].map(|is_swapped| filled(templates[templates.len() - 1], is_swapped, 0, 0)));
            prop_assert_eq!(trees.change(&change), flat.change(&change), "{:?}", change);
        }
    }
}

#[test]
fn a_few_jobs_stay_one_value_but_a_queue_of_them_does_not() {
    let mut rig = Rig::new(Sizes::USUAL);
    let large = "x".repeat(500_000);
    rig.fill("HSET a", 0..10, |field| format!("{field} {}", if field == 3 { &large } else { "small" }));
    rig.run("HINCRBY a attempts 1").unwrap();
    assert!(!rig.is_tree("a"));
    rig.fill("HSET a", 10..40, |field| format!("{field} small"));
    assert!(rig.is_tree("a"));
    for (key, job, most_flat) in [("b", &large[..], 1), ("c", &large[..17_000], 4)] {
        for count in 1..=most_flat + 1 {
            assert_eq!(rig.count(&format!("LPUSH {key} {job}")), count);
            assert_eq!(rig.is_tree(key), count > most_flat, "{count} of {}", job.len());
        }
    }
}

#[test]
fn a_tree_that_loses_its_large_members_is_one_value_again() {
    let mut rig = Rig::new(Sizes::USUAL);
    rig.fill("HSET a stays 1", 0..5, |field| format!("{field} {}", "x".repeat(500_000)));
    assert_eq!(rig.count("HDEL a 0 1 2 3 4"), 5);
    assert_eq!(rig.records[&b"a"[..]].as_ref().unwrap().value, Some("\x01\x05stays\x011".into()));
}

#[test]
fn the_largest_job_of_a_list_fits_into_a_sorted_set_and_a_hash_and_back() {
    let mut rig = Rig::new(Sizes::USUAL);
    let job = "x".repeat(1_044_480);
    for command in ["RPUSH a", "ZADD b 1"] {
        assert_eq!(rig.count(&format!("{command} {job}")), 1);
    }
    assert_eq!(rig.count(&format!("HSET c {:036} {job}{:04000}", 0, 0)), 1);
    for command in ["RPUSH a", "LPUSHX a", "LSET a 0", "LINSERT a AFTER x", "ZADD b 1", "ZINCRBY b 1"] {
        let refusal = rig.run(&format!("{command} {job}x")).unwrap_err();
        assert!(Error::from_node(&refusal.to_string()).is_limit(), "{command}");
    }
    let restored = ["b".into(), "ZADD".into(), "1".into(), format!("{job}x").into()];
    assert!(staging::part(&restored, Bytes::new()).is_some());
}

#[test]
fn an_intersection_and_a_difference_fetch_only_what_their_small_set_needs() {
    let mut rig = Rig::new(Sizes::USUAL);
    let member = |number: usize| format!("{number:0200}");
    rig.fill("SADD a", 0..30_000, member);
    rig.fill("SADD b", 0..20, |number| member(number * 2_000));
    for (command, count) in [
        ("SINTERSTORE c a b", 15),
        ("SINTERCARD 2 b a", 15),
        ("ZINTERSTORE c 2 a b", 15),
        ("SDIFFSTORE c b a", 5),
    ] {
        assert_eq!(rig.count(command), count, "{command}");
        assert!(rig.fetched_bytes < 500_000 && rig.fetches <= 4, "{command}: {}", rig.fetched_bytes);
    }
}

#[test]
fn a_long_search_starts_over_only_a_few_times() {
    let mut rig = Rig::new(Sizes::USUAL);
    rig.fill("RPUSH a", 0..300_000, |number| number.to_string());
    for command in ["LREM a 1 299999", "LREM a -1 0"] {
        assert_eq!(rig.count(command), 1);
        assert!(rig.fetches < 25, "{command}: {}", rig.fetches);
    }
    assert_eq!(rig.count("LPOS a 7"), 6);
    assert!(rig.fetched_bytes < 100_000, "{}", rig.fetched_bytes);
}

#[test]
#[ignore = "gate"]
fn a_cleanup_works_however_many_members_it_removes_and_keeps() {
    let mut rig = Rig::new(Sizes::USUAL);
    rig.fill("ZADD a", 0..400_000, |number| format!("{number} {number}"));
    assert_eq!(rig.count("ZREMRANGEBYSCORE a -inf (150000"), 150_000);
    assert!(rig.fetches < 12, "{}", rig.fetches);
    assert!(rig.run("ZPOPMAX a 110000").is_ok());
    assert_eq!(rig.count("ZREMRANGEBYRANK a 0 -101"), 139_900);
    assert_eq!(rig.run("ZRANGE a 0 0"), Ok(Reply::List(vec![Reply::text("289900")])));

    rig.fill("RPUSH b", 0..250_000, |number| number.to_string());
    assert_eq!(rig.run("LTRIM b 125000 -1"), Ok(Reply::OK));
    assert_eq!(rig.run("LINDEX b 0"), Ok(Reply::text("125000")));

    let entry = format!("XADD c * job {}", "x".repeat(500_000));
    rig.change(&vec![entry; 120]);
    assert_eq!(rig.count("XTRIM c MAXLEN 60"), 60);
    assert!(rig.fetched_bytes < 3_000_000, "{}", rig.fetched_bytes);
}

#[test]
#[ignore = "gate"]
fn each_refusal_names_a_command_for_its_type() {
    let large = "x".repeat(1_000_000);
    for (add, read, advice) in [
        ("HSET a N V", "HGETALL a", "HSCAN"),
        ("HSET a N V", &format!("HMGET a{}", " 1".repeat(1_000)), "HSCAN"),
        ("SADD a NV", "SUNION a b", "SSCAN"),
        ("ZADD a 1 NV", "ZRANGE a 0 -1", "ZSCAN"),
        ("RPUSH a V", "LRANGE a 0 -1", "LRANGE"),
        ("XADD a * job V", "XREAD STREAMS a 0", "XRANGE"),
    ] {
        let mut rig = Rig::new(Sizes::USUAL);
        let with_number = |number: usize| add.replace('N', &number.to_string()).replace('V', &large);
        rig.change(&Vec::from_iter((0..26).map(with_number)));
        for command in [read, "COPY a b"] {
            let refusal = rig.run(command).unwrap_err();
            assert!(refusal.is_limit() && refusal.message().contains(advice), "{command:.20}: {refusal}");
        }
    }
}

/// If each move copied all keys, this would take hours.
#[test]
fn a_move_does_not_depend_on_the_other_keys_of_its_script() {
    const COUNT: usize = 50_000;
    let keys = || (0..COUNT).map(|number| Bytes::from(number.to_string()));
    let program = Program {
        text: Bytes::new(),
        keys: keys().map(|key| (key, None)).collect(),
        undeclared: keys().map(|key| (key, Usage { writes: true, needs_value: true })).collect(),
        time: Time::default(),
        shown_time: Time::default(),
        seed: 1,
    };
    let (_, _, mut contents) = Contents::of_program(program, workspace(Sizes::USUAL, 1));
    act(&mut contents, "RPUSH 0 job").unwrap();
    for next in 1..COUNT {
        assert_eq!(act(&mut contents, &format!("RPOPLPUSH {} {next}", next - 1)), Ok(Reply::text("job")));
    }
}
