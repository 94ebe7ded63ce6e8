//! Clients of Redis that change, rename, copy and read collections. With `--tiny-pages`, each of these is a tree.
//!
//! A hash and a sorted set each have accounts, so every reader of one must see the same sum. Each transfer also pays 1 to
//! the account [`COUNT`]. A set must have each member whose `SADD` was acknowledged, and none that was removed or refused.

use crate::rig::until;
use crate::torture::through_redis;
use crate::torture::work::rest;
use redis::{Connection, RedisError, RedisResult, cmd};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

/// The key of the sorted set.
pub(super) const SCORES: &str = "t/scores";

/// The hash has one of these keys. Each transfer renames it to the other one.
const FIELDS: [&str; 2] = ["t/fields/0", "t/fields/1"];

const MEMBERS: &str = "t/members";

/// Copies of the sorted set are overwritten here, or expire.
const COPY: &str = "t/copy";

const COUNT: &str = "count";

/// So many accounts fill several levels of tiny pages. Each starts with 0.
const ACCOUNTS: usize = 32;

/// The set keeps about so many members.
const KEPT_MEMBERS: u64 = 40;

const TRANSFER_AND_RENAME: &str = "
    local from, to = KEYS[1], KEYS[2]
    if redis.call('EXISTS', from) == 0 then from, to = to, from end
    for at = 1, #ARGV, 2 do redis.call('HINCRBY', from, ARGV[at], ARGV[at + 1]) end
    return redis.call('RENAME', from, to)";

/// What a client does. There is one client for each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Job {
    Scores,
    Fields,
    Members,
    Copies,
    Sums,
}

type Accounts = BTreeMap<String, i64>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Done,
    NothingDone,
    Unknown,
}

/// How the requests of a client have ended, in order.
struct Outcomes(Vec<Outcome>);

/// The running clients.
pub(super) struct Collections {
    /// Each client ends after its next success.
    closes: Arc<AtomicBool>,
    /// Each client ends at once.
    stop: Arc<AtomicBool>,
    clients: Vec<(Job, JoinHandle<Outcomes>)>,
}

impl Collections {
    /// Creates the accounts, and starts the clients.
    pub(super) fn open(nodes: &[String]) -> Self {
        let mut fill = redis::pipe();
        for name in (0..ACCOUNTS).map(account).chain([COUNT.to_owned()]) {
            fill.hset(FIELDS[0], &name, 0).zadd(SCORES, &name, 0);
        }
        retry("the collections are filled", &nodes[0], |connection| fill.exec(connection));
        let [closes, stop] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
        let start = |job| {
            let (nodes, closes, stop) = (nodes.to_vec(), closes.clone(), stop.clone());
            (job, std::thread::spawn(move || work(job, &nodes, &closes, &stop)))
        };
        let jobs = [Job::Scores, Job::Fields, Job::Members, Job::Copies, Job::Sums];
        Collections { clients: jobs.map(start).into(), closes, stop }
    }

    /// Waits until each client has succeeded once more, checks the collections, and deletes them. Returns a summary.
    pub(super) fn close(mut self, node: &str) -> String {
        self.closes.store(true, Ordering::Relaxed);
        let all_ended = || self.clients.iter().all(|(_, client)| client.is_finished()).then_some(());
        until("each client of the collections succeeds", all_ended);
        let [scores, fields] = check_sums(node, "the ring");
        let mut summary = Vec::new();
        for (job, client) in self.clients.drain(..) {
            let outcomes = client.join().expect("a reader has seen a wrong collection");
            match job {
                Job::Scores => outcomes.check_count(job, scores[COUNT]),
                Job::Fields => outcomes.check_count(job, fields[COUNT]),
                Job::Members => outcomes.check_members(node),
                Job::Copies | Job::Sums => {}
            }
            summary.push(format!("{job:?}: {} of {} done", outcomes.count(Outcome::Done), outcomes.0.len()));
        }
        let keys = [SCORES, FIELDS[0], FIELDS[1], MEMBERS, COPY];
        retry("the collections are deleted", node, |connection| cmd("DEL").arg(&keys).exec(connection));
        summary.join(", ")
    }
}

impl Drop for Collections {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.clients.drain(..).for_each(|(_, client)| drop(client.join()));
    }
}

/// Checks the sorted set and the hash, and returns them.
pub(super) fn check_sums(node: &str, what: &str) -> [Accounts; 2] {
    retry("the collections are read", node, |connection| read_accounts(connection, what))
}

impl Outcomes {
    fn count(&self, outcome: Outcome) -> i64 {
        self.0.iter().filter(|other| **other == outcome).count() as i64
    }

    /// Checks that each acknowledged transfer has happened, and none that has failed.
    fn check_count(&self, job: Job, counted: i64) {
        let (done, unknown) = (self.count(Outcome::Done), self.count(Outcome::Unknown));
        assert!((done..=done + unknown).contains(&counted), "{job:?}: {counted}, not {done} + {unknown}");
    }

    /// Request n has added the member n, and a later one has removed it.
    fn check_members(&self, node: &str) {
        let members: BTreeSet<u64> =
            retry("the set is read", node, |connection| cmd("SMEMBERS").arg(MEMBERS).query(connection));
        for (number, added) in (0..).zip(&self.0) {
            let removed = self.0.get((number + KEPT_MEMBERS) as usize).unwrap_or(&Outcome::NothingDone);
            let is_expected = match (added, removed) {
                (Outcome::Done, Outcome::NothingDone) => true,
                (Outcome::Done, Outcome::Done) | (Outcome::NothingDone, _) => false,
                _ => continue,
            };
            assert_eq!(members.contains(&number), is_expected, "member {number}: {added:?}, {removed:?}");
        }
    }
}

fn account(number: usize) -> String {
    format!("account-{number}")
}

fn retry<T>(what: &str, node: &str, request: impl Fn(&mut Connection) -> RedisResult<T>) -> T {
    until(what, || {
        let mut connection = through_redis::open(node).ok_or_else(|| format!("{node} doesn't answer"))?;
        request(&mut connection).map_err(|why| why.to_string())
    })
}

/// Sends requests, and goes to the next node after each failure.
fn work(job: Job, nodes: &[String], closes: &AtomicBool, stop: &AtomicBool) -> Outcomes {
    let (mut outcomes, mut connection) = (Vec::new(), None);
    let mut nodes = nodes.iter().cycle().skip(job as usize);
    while !stop.load(Ordering::Relaxed) {
        let begun = Instant::now();
        connection = connection.or_else(|| through_redis::open(nodes.next().unwrap()));
        let outcome = match &mut connection {
            Some(open) => {
                request(job, outcomes.len() as u64, open).map_or_else(outcome_of, |()| Outcome::Done)
            }
            None => Outcome::NothingDone,
        };
        outcomes.push(outcome);
        if outcome != Outcome::Done {
            connection = None;
        } else if closes.load(Ordering::Relaxed) {
            break;
        }
        std::thread::sleep(rest(begun, outcome == Outcome::Done));
    }
    Outcomes(outcomes)
}

fn outcome_of(error: RedisError) -> Outcome {
    match error.code() {
        Some("TRYAGAIN" | "LOADING" | "OOM") => Outcome::NothingDone,
        _ => Outcome::Unknown,
    }
}

/// Sends the request of a client that has this number.
fn request(job: Job, number: u64, connection: &mut Connection) -> RedisResult<()> {
    let [from, to] = [(); 2].map(|()| account(rand::random_range(0..ACCOUNTS)));
    let amount = rand::random_range(1..100_i64);
    let transfer = [(from.as_str(), -amount - 1), (to.as_str(), amount), (COUNT, 1)];
    let mut multi = redis::pipe();
    match job {
        Job::Scores => transfer.iter().for_each(|(name, by)| _ = multi.zincr(SCORES, name, by)),
        Job::Fields => {
            return cmd("EVAL").arg(TRANSFER_AND_RENAME).arg(2).arg(&FIELDS).arg(&transfer).exec(connection);
        }
        Job::Members => {
            multi.sadd(MEMBERS, number);
            if let Some(old) = number.checked_sub(KEPT_MEMBERS) {
                multi.srem(MEMBERS, old);
            }
        }
        // Each copy is a new tree, which a sweep has to delete.
        Job::Copies if number.is_multiple_of(16) => {
            multi.cmd("COPY").arg(&[SCORES, COPY, "REPLACE"]).pexpire(COPY, rand::random_range(100..2_000));
        }
        Job::Copies => {
            let copy: Accounts = cmd("ZRANGE").arg(&[COPY, "0", "-1", "WITHSCORES"]).query(connection)?;
            if !copy.is_empty() {
                check_accounts(&copy, "a copy");
            }
            return Ok(());
        }
        Job::Sums => return read_accounts(connection, "a reader's reply").map(drop),
    }
    multi.atomic().exec(connection)
}

/// Reads and checks the sorted set and the hash.
fn read_accounts(connection: &mut Connection, what: &str) -> RedisResult<[Accounts; 2]> {
    let scores: Accounts = cmd("ZRANGE").arg(&[SCORES, "0", "-1", "WITHSCORES"]).query(connection)?;
    let (one, other): (Accounts, Accounts) =
        redis::pipe().atomic().hgetall(FIELDS[0]).hgetall(FIELDS[1]).query(connection)?;
    assert!(one.is_empty() || other.is_empty(), "the hash has both keys in {what}");
    let both = [scores, if one.is_empty() { other } else { one }];
    both.iter().for_each(|accounts| check_accounts(accounts, what));
    Ok(both)
}

fn check_accounts(accounts: &Accounts, what: &str) {
    let is_whole = accounts.len() == ACCOUNTS + 1 && accounts.values().sum::<i64>() == 0;
    assert!(is_whole, "the accounts in {what} are {accounts:?}");
}
