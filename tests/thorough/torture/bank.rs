//! Clients that move money between accounts with transactions, through gRPC and the protocol of Redis.
//!
//! Every reader of all accounts must see the same sum. A transfer that is lost as a whole keeps the sum, so each one
//! also counts itself in a key of its client.

use crate::rig::{Rig, until};
use crate::torture::through_redis;
use crate::torture::work::{client, rest};
use redis::{Connection, RedisResult};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;
use thrifty::client::Found;
use thrifty::{Client, ClientError, TransactError, Transaction};

const ACCOUNTS: [&str; 8] = ["a/0", "a/1", "a/2", "a/3", "a/4", "a/5", "a/6", "a/7"];

/// What each account has at the start.
const BALANCE: i64 = 1_000;

/// What all accounts have together.
const SUM: i64 = BALANCE * ACCOUNTS.len() as i64;

/// What a client does. There is one client for each.
#[derive(Clone, Copy, Debug)]
enum Job {
    Transact,
    Increments,
    GetMany,
    Watch,
    Multi,
    Mget,
}

/// How the requests of a client have ended.
#[derive(Debug, Default)]
struct Tally {
    done: i64,
    unknown: i64,
    /// The balances that it has read, where their sum was wrong.
    wrong: Vec<Vec<i64>>,
}

/// The running clients.
pub(super) struct Bank {
    /// Each client ends after its next success.
    closes: Arc<AtomicBool>,
    /// Each client ends at once.
    stop: Arc<AtomicBool>,
    clients: Vec<(Job, JoinHandle<Tally>)>,
}

/// What the clients have seen.
#[derive(Debug)]
pub(super) struct Books(Vec<(Job, Tally)>);

impl Bank {
    /// Fills the accounts, and starts the clients.
    pub(super) fn open(rig: &Rig, seeds: &[String]) -> Self {
        let fill = ACCOUNTS.iter().fold(Transaction::new(), |fill, key| fill.put(*key, BALANCE.to_string()));
        until("the accounts are filled", || rig.wait(client(rig, seeds).commit(fill.clone())));
        let [closes, stop] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
        let start = |job| {
            let (client, nodes, stop) = (client(rig, seeds), seeds.to_vec(), stop.clone());
            let (runtime, closes) = (rig.runtime().handle().clone(), closes.clone());
            let run = move || {
                let (mut tally, mut connection) = (Tally::default(), None);
                let mut nodes = nodes.iter().cycle();
                while !stop.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    let ended = match job {
                        Job::Transact | Job::Increments | Job::GetMany => {
                            runtime.block_on(by_grpc(job, &client))
                        }
                        Job::Watch | Job::Multi | Job::Mget => {
                            by_redis(job, &mut connection, nodes.next().unwrap())
                        }
                    };
                    let succeeded = ended.is_ok();
                    tally.count(ended);
                    if succeeded && closes.load(Ordering::Relaxed) {
                        break;
                    }
                    std::thread::sleep(rest(begun, succeeded));
                }
                tally
            };
            (job, std::thread::spawn(run))
        };
        let jobs = [Job::Transact, Job::Increments, Job::GetMany, Job::Watch, Job::Multi, Job::Mget];
        Bank { clients: jobs.map(start).into(), closes, stop }
    }

    /// Waits until each client has succeeded once more, and checks what they have read.
    pub(super) fn close(mut self) -> Books {
        self.closes.store(true, Ordering::Relaxed);
        let all_ended = || self.clients.iter().all(|(_, client)| client.is_finished()).then_some(());
        until("each client of the bank succeeds", all_ended);
        let books =
            Books(self.clients.drain(..).map(|(job, client)| (job, client.join().unwrap())).collect());
        assert!(
            books.0.iter().all(|(_, tally)| tally.wrong.is_empty()),
            "a reader saw a wrong sum: {books:?}"
        );
        books
    }
}

impl Drop for Bank {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // They must not outlive the runtime.
        self.clients.drain(..).for_each(|(_, client)| drop(client.join()));
    }
}

impl Books {
    /// Checks the sum, and that each acknowledged transfer has happened, and none that has failed.
    pub(super) fn check(&self, rig: &Rig, seeds: &[String]) {
        let client = client(rig, seeds);
        check_sum(rig, &client, "the ring");
        for (job, tally) in self.0.iter().filter(|(job, _)| !matches!(job, Job::GetMany | Job::Mget)) {
            let counted = number(until("a counter is read", || rig.wait(client.get(counter(*job)))));
            assert!(
                (tally.done..=tally.done + tally.unknown).contains(&counted),
                "{job:?}: {counted}, {tally:?}"
            );
        }
    }
}

/// Checks what all accounts have together.
pub(super) fn check_sum(rig: &Rig, client: &Client, what: &str) {
    let balances = until("the accounts are read", || rig.wait(client.get_many(ACCOUNTS)));
    assert_eq!(balances.into_iter().map(number).sum::<i64>(), SUM, "the sum of the accounts in {what}");
}

/// How a request has failed.
enum Failed {
    NothingDone,
    OutcomeUnknown,
}

/// The balances of all accounts after a read; `None` after a transfer.
type Ended = Result<Option<Vec<i64>>, Failed>;

impl Tally {
    fn count(&mut self, ended: Ended) {
        match ended {
            Ok(Some(balances)) if balances.iter().sum::<i64>() != SUM => self.wrong.push(balances),
            Ok(_) => self.done += 1,
            Err(Failed::OutcomeUnknown) => self.unknown += 1,
            Err(Failed::NothingDone) => {}
        }
    }
}

/// Two different accounts, and an amount.
fn transfer() -> (&'static str, &'static str, i64) {
    let from = rand::random_range(0..ACCOUNTS.len());
    let to = (from + rand::random_range(1..ACCOUNTS.len())) % ACCOUNTS.len();
    (ACCOUNTS[from], ACCOUNTS[to], rand::random_range(1..100))
}

fn counter(job: Job) -> String {
    format!("transfers/{job:?}")
}

fn number(found: Option<Found>) -> i64 {
    found.map_or(0, |found| str::from_utf8(&found.value).unwrap().parse().unwrap())
}

async fn by_grpc(job: Job, client: &Client) -> Ended {
    let (from, to, amount) = transfer();
    let ended = match job {
        Job::Transact => {
            let function = client.transact(async |tx| {
                tx.put(from, (number(tx.get(from).await?) - amount).to_string());
                tx.put(to, (number(tx.get(to).await?) + amount).to_string());
                tx.increment(counter(job), 1, None);
                Ok(None)
            });
            function.await
        }
        Job::Increments => {
            let both = Transaction::new().increment(from, -amount, None).increment(to, amount, None);
            client.commit(both.increment(counter(job), 1, None)).await.map(|_| None)
        }
        _ => client
            .get_many(ACCOUNTS)
            .await
            .map(|all| Some(all.into_iter().map(number).collect()))
            .map_err(Into::into),
    };
    ended.map_err(|error| match error {
        TransactError::Client(ClientError::OutcomeUnknown(_)) => Failed::OutcomeUnknown,
        _ => Failed::NothingDone,
    })
}

/// Connects to `node` if there is no connection. After an error, it closes the connection.
fn by_redis(job: Job, connection: &mut Option<Connection>, node: &str) -> Ended {
    let mut open = connection.take().or_else(|| through_redis::open(node)).ok_or(Failed::NothingDone)?;
    let ended = commands(job, &mut open).map_err(|error| match error.code() {
        Some("TRYAGAIN" | "LOADING" | "OOM") => Failed::NothingDone,
        _ => Failed::OutcomeUnknown,
    })?;
    *connection = Some(open);
    ended
}

fn commands(job: Job, connection: &mut Connection) -> RedisResult<Ended> {
    let ((from, to, amount), mut multi) = (transfer(), redis::pipe());
    match job {
        Job::Watch => {
            redis::cmd("WATCH").arg(&[from, to]).exec(connection)?;
            let (payer, payee): (i64, i64) = redis::cmd("MGET").arg(&[from, to]).query(connection)?;
            multi.set(from, payer - amount).set(to, payee + amount)
        }
        Job::Multi => multi.decr(from, amount).incr(to, amount),
        _ => {
            let all: Vec<Option<i64>> = redis::cmd("MGET").arg(&ACCOUNTS).query(connection)?;
            return Ok(Ok(Some(all.into_iter().flatten().collect())));
        }
    };
    // `EXEC` returns nil if a watched key has changed.
    let replies: Option<Vec<redis::Value>> = multi.incr(counter(job), 1).atomic().query(connection)?;
    Ok(replies.map(|_| None).ok_or(Failed::NothingDone))
}
