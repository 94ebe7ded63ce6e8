//! The load: clients that write and read all the time, and read everything back at the end.

use crate::rig::{Rig, until};
use crate::torture::history::{History, Op};
use crate::torture::judge::{Verdict, judge};
use crate::torture::through_redis;
use std::fs::File;
use std::io::BufReader;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use thrifty::client::{Client, ClientConfig, ClientError, Found, Lock, PutOptions};
use thrifty::core::record::ttl::Ttl;
use thrifty::core::request::change::Condition;
use tokio::task::JoinHandle;

/// The number of clients that write unique keys. Some writes are always running.
const WRITERS: usize = 16;

/// The number of keys that several clients write and read at the same time.
pub(super) const CONTENDED_KEYS: u64 = 8;

/// The number of keys that are also deleted again and again.
const DELETED_KEYS: u64 = 32;

/// The number of counters, and of locks.
pub(super) const NUMBERED_KEYS: u64 = 4;

/// How long a lock lasts without being renewed. It is short, because some lose their holders.
const LOCKED_MS: u64 = 2_000;

/// The number of clients for each kind of request for the contended keys, counters and locks. The deleted keys have one
/// client for each kind.
const CONTENDERS: usize = 3;

/// The number of clients that read everything back at the end.
const LAST_READERS: usize = 64;

/// The timeout of a request. It is longer than the ring needs to notice a dead node.
pub(super) const TRY: Duration = Duration::from_secs(2);

/// The time before a client continues after a failed request.
pub(super) const PAUSE: Duration = Duration::from_millis(50);

/// The time between two requests for contended keys, so that they don't fill the history or keep the processors busy.
const BREATH: Duration = Duration::from_millis(25);

/// The longest time between two requests of a client.
const LONGEST_REST: Duration = Duration::from_secs(1);

/// How long a client rests after a request that began then. It rests longer while the ring is slow, because on a busy
/// machine the load would otherwise starve the nodes.
pub(super) fn rest(begun: Instant, has_succeeded: bool) -> Duration {
    (4 * begun.elapsed()).clamp(if has_succeeded { BREATH } else { PAUSE }, LONGEST_REST)
}

pub(super) struct Shared {
    pub(super) history: Arc<History>,
    stop: AtomicBool,
    /// How many unique keys were handed out.
    keys: AtomicU64,
    /// How many unique keys were acknowledged, and how many may be for now.
    acknowledged: AtomicU64,
    wanted: AtomicU64,
    pub(super) processes: AtomicUsize,
}

impl Shared {
    pub(super) fn goes_on(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }
}

/// The running clients.
pub(crate) struct Work {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

pub(super) fn client(rig: &Rig, seeds: &[String]) -> Arc<Client> {
    Arc::new(rig.client_with(seeds, ClientConfig { timeout: TRY, ..ClientConfig::default() }))
}

impl Work {
    /// Starts all clients, through these nodes first. Unique keys are written only up to the number set by
    /// [`Work::wants`].
    pub(crate) fn start(rig: &Rig, seeds: &[String], history: Arc<History>) -> Self {
        let shared = Arc::new(Shared {
            history,
            stop: AtomicBool::new(false),
            keys: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            wanted: AtomicU64::new(0),
            processes: AtomicUsize::new(0),
        });
        let process = || Process {
            number: shared.processes.fetch_add(1, Ordering::Relaxed),
            client: client(rig, seeds),
            shared: shared.clone(),
        };
        let mut tasks = Vec::new();
        for _ in 0..WRITERS {
            tasks.push(rig.runtime().spawn(process().writes_unique_keys()));
        }
        for _ in 0..CONTENDERS {
            for op in [Op::Write, Op::Read, Op::Replace] {
                tasks.push(rig.runtime().spawn(process().contends(op, contended, CONTENDED_KEYS)));
            }
            tasks.push(rig.runtime().spawn(process().contends(Op::Add, counter, NUMBERED_KEYS)));
            tasks.push(rig.runtime().spawn(process().contends(Op::Lock, lock, NUMBERED_KEYS)));
            let (shared, nodes) = (shared.clone(), seeds.to_vec());
            tasks.push(rig.runtime().spawn_blocking(move || through_redis::run(&shared, &nodes)));
        }
        for op in [Op::Write, Op::Read, Op::Replace, Op::Delete] {
            tasks.push(rig.runtime().spawn(process().contends(op, deleted, DELETED_KEYS)));
        }
        tasks.push(rig.runtime().spawn(process().reads_unique_keys()));
        Work { shared, tasks }
    }

    /// The number of unique keys acknowledged so far.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits until this many unique keys are acknowledged.
    #[track_caller]
    pub(crate) fn reaches(&self, keys: u64) {
        until(format!("{keys} unique keys are written"), || (self.acknowledged() >= keys).then_some(()));
    }

    /// From now on, allows this many more unique keys per second.
    pub(crate) fn wants_each_second(&mut self, rig: &Rig, keys: u64) {
        let shared = self.shared.clone();
        self.tasks.push(rig.runtime().spawn(async move {
            let mut tenth_of_a_second = tokio::time::interval(Duration::from_millis(100));
            while !shared.stop.load(Ordering::Relaxed) {
                tenth_of_a_second.tick().await;
                shared.wanted.fetch_add(keys / 10, Ordering::Relaxed);
            }
        }));
    }

    /// Stops the load, has all owners compare their segments, reads back every key, and judges the history.
    pub(crate) fn judged(mut self, rig: &Rig, seeds: &[String]) -> Verdict {
        let history = self.shared.history.clone();
        self.end(rig);
        // This must happen before the reads, because they repair differences.
        history.note(rig.identical(&seeds[0]).trim());
        self.read_back(rig, seeds);
        history.flush();
        judge(|| BufReader::new(File::open(history.path()).unwrap()))
    }

    fn end(&mut self, rig: &Rig) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            rig.wait(task).unwrap();
        }
    }

    /// Reads every key that was ever written at `QUORUM`.
    fn read_back(self, rig: &Rig, seeds: &[String]) {
        let shared = &self.shared;
        shared.history.note("healed");
        let names: Arc<Vec<String>> = Arc::new(
            (0..shared.keys.load(Ordering::Relaxed))
                .map(unique)
                .chain((0..CONTENDED_KEYS).map(contended))
                .chain((0..DELETED_KEYS).map(deleted))
                .chain((0..NUMBERED_KEYS).map(counter))
                .collect(),
        );
        let next = Arc::new(AtomicUsize::new(0));
        let readers: Vec<_> = (0..LAST_READERS)
            .map(|_| {
                let process = Process {
                    number: shared.processes.fetch_add(1, Ordering::Relaxed),
                    client: client(rig, seeds),
                    shared: shared.clone(),
                };
                let (names, next) = (names.clone(), next.clone());
                rig.runtime().spawn(async move {
                    while let Some(key) = names.get(next.fetch_add(1, Ordering::Relaxed)) {
                        while !process.read(key).await {
                            tokio::time::sleep(PAUSE).await;
                        }
                    }
                })
            })
            .collect();
        until("all keys are read", || readers.iter().all(JoinHandle::is_finished).then_some(()));
        for reader in readers {
            rig.wait(reader).unwrap();
        }
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

fn unique(number: u64) -> String {
    format!("u/{number}")
}

pub(super) fn contended(number: u64) -> String {
    format!("c/{number}")
}

fn deleted(number: u64) -> String {
    format!("d/{number}")
}

pub(super) fn counter(number: u64) -> String {
    format!("n/{number}")
}

fn lock(number: u64) -> String {
    format!("l/{number}")
}

/// A client that sends one request at a time.
struct Process {
    number: usize,
    client: Arc<Client>,
    shared: Arc<Shared>,
}

impl Process {
    async fn write(&self, key: &str) -> bool {
        let call = self.shared.history.invoke(self.number, Op::Write, key);
        let result = self.client.put(key.to_owned(), call.value()).await;
        self.shared.history.wrote(call, &result);
        result.is_ok()
    }

    /// Reads a key, and writes it if it has not changed since.
    async fn replace(&self, key: &str) -> bool {
        let Ok(found) = self.get(key).await else { return false };
        let version = found.map(|found| found.version);
        let condition = Some(version.map_or(Condition::Absent, Condition::Version));
        let call = self.shared.history.replaces(self.number, key, version);
        let options = PutOptions { condition, ..PutOptions::default() };
        let result = self.client.put_with(key.to_owned(), call.value(), options).await;
        self.shared.history.wrote(call, &result);
        matches!(result, Ok(_) | Err(ClientError::ConditionNotMet(_)))
    }

    async fn add(&self, key: &str) -> bool {
        let call = self.shared.history.invoke(self.number, Op::Add, key);
        let sum = self.client.increment(key.to_owned(), 1, None).await;
        self.shared.history.numbered(call, sum.as_ref().map(|sum| sum.unsigned_abs()));
        sum.is_ok()
    }

    /// Takes a lock, and gives it back after a moment.
    async fn lock(&self, key: &str) -> bool {
        let call = self.shared.history.invoke(self.number, Op::Lock, key);
        let lock = self.client.lock(key.to_owned(), Ttl::from_ms(LOCKED_MS).unwrap()).await;
        self.shared.history.numbered(call, lock.as_ref().map(Lock::token));
        let Ok(lock) = lock else { return false };
        tokio::time::sleep(BREATH).await;
        lock.release().await;
        true
    }

    async fn delete(&self, key: &str) -> bool {
        let call = self.shared.history.invoke(self.number, Op::Delete, key);
        let result = self.client.delete(key.to_owned()).await;
        self.shared.history.wrote(call, &result);
        result.is_ok()
    }

    async fn read(&self, key: &str) -> bool {
        self.get(key).await.is_ok()
    }

    async fn get(&self, key: &str) -> Result<Option<Found>, ClientError> {
        let call = self.shared.history.invoke(self.number, Op::Read, key);
        let result = self.client.get(key.to_owned()).await;
        self.shared.history.read(call, &result);
        result
    }

    async fn writes_unique_keys(self) {
        let shared = &self.shared;
        while self.shared.goes_on() {
            let wanted = shared.wanted.load(Ordering::Relaxed);
            if shared.acknowledged.load(Ordering::Relaxed) >= wanted {
                tokio::time::sleep(BREATH).await;
                continue;
            }
            // A unique key is never written twice, because a refused write must never appear.
            let begun = Instant::now();
            let fine = self.write(&unique(shared.keys.fetch_add(1, Ordering::Relaxed))).await;
            shared.acknowledged.fetch_add(fine.into(), Ordering::Relaxed);
            tokio::time::sleep(rest(begun, fine)).await;
        }
    }

    async fn reads_unique_keys(self) {
        while self.shared.goes_on() {
            let (keys, begun) = (self.shared.keys.load(Ordering::Relaxed), Instant::now());
            let fine = keys == 0 || self.read(&unique(rand::random_range(0..keys))).await;
            tokio::time::sleep(rest(begun, fine)).await;
        }
    }

    async fn contends(self, op: Op, name: fn(u64) -> String, keys: u64) {
        while self.shared.goes_on() {
            let (key, begun) = (name(rand::random_range(0..keys)), Instant::now());
            let fine = match op {
                Op::Write => self.write(&key).await,
                Op::Read => self.read(&key).await,
                Op::Replace => self.replace(&key).await,
                Op::Delete => self.delete(&key).await,
                Op::Add => self.add(&key).await,
                Op::Lock => self.lock(&key).await,
            };
            tokio::time::sleep(rest(begun, fine)).await;
        }
    }
}
