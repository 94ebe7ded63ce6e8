//! A continuous load of writes and reads, which checks every result.
//!
//! Each key is written by one task, and a reader reads all keys meanwhile. [`Key`] judges the results.

use super::{Rig, until};
use check::key::Key;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use thrifty::client::{Client, ClientConfig, ClientError, Found};
use thrifty::core::request::quorum::Consistency;
use tokio::task::JoinHandle;

/// The number of keys: enough to have some in segments of every owner.
const KEYS: usize = 60;

/// The number of writing tasks. Each has its own keys.
const WRITERS: usize = 3;

/// The timeout of one attempt.
const TRY: Duration = Duration::from_secs(2);

/// The time limit of a request with all its retries: the default of the tools.
const DEADLINE: Duration = Duration::from_secs(5);

/// The time between two attempts of a request.
const PAUSE: Duration = Duration::from_millis(20);

/// What is known about the writes.
#[derive(Default)]
pub(crate) struct Ledger {
    keys: Vec<Mutex<Key>>,
    writes: AtomicU64,
    reads: AtomicU64,
    cured: AtomicU64,
    failures: Mutex<Vec<String>>,
}

fn key(at: usize) -> String {
    format!("load/{at}")
}

impl Ledger {
    fn new() -> Self {
        Ledger { keys: (0..KEYS).map(|_| Mutex::default()).collect(), ..Ledger::default() }
    }

    /// How many writes were acknowledged.
    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// How many reads succeeded.
    fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    fn fail(&self, what: String) {
        self.failures.lock().unwrap().push(what);
    }

    /// Asserts that every request succeeded within its deadline, and that every read was correct.
    #[track_caller]
    pub(crate) fn nothing_failed(&self) {
        let failures = self.failures.lock().unwrap();
        let count = failures.len();
        let some: Vec<_> = failures.iter().take(10).collect();
        assert_eq!(count, 0, "after {} writes and {} reads: {some:#?}", self.writes(), self.reads());
    }

    /// Reads a key. The inner error is a wrong result.
    async fn read(&self, client: &Client, at: usize) -> Result<Result<(), String>, ClientError> {
        let begun = self.keys[at].lock().unwrap().begins();
        let found = client.get(key(at)).await?;
        let mut known = self.keys[at].lock().unwrap();
        let Some(Found { value, version, .. }) = found else { return Ok(known.read(None, begun)) };
        let text = String::from_utf8_lossy(&value);
        let number = text.strip_prefix(&format!("{} ", key(at))).and_then(|number| number.parse().ok());
        Ok(known.found(number.unwrap_or(0), version, None, begun))
    }

    /// Writes a key. The inner error is a wrong result.
    async fn write(&self, client: &Client, at: usize) -> Result<Result<(), String>, ClientError> {
        let (write, begun) = self.keys[at].lock().unwrap().writes(false);
        let written = client.put(key(at), format!("{} {}", key(at), write.number)).await;
        let mut known = self.keys[at].lock().unwrap();
        match written {
            Ok(it) if it.consistency < Consistency::Quorum => Ok(Err("written without a quorum".into())),
            Ok(it) => Ok(known.acknowledged(write, begun, Some(it.version))),
            Err(error @ ClientError::OutcomeUnknown(_)) => Err(error),
            Err(error) => known.refused(write).map_or_else(|why| Ok(Err(why)), |()| Err(error)),
        }
    }

    /// Reads all keys, and asserts that each holds the last acknowledged write, or a later one with an unknown outcome.
    #[track_caller]
    pub(crate) fn nothing_missing(&self, rig: &Rig, seeds: &[String]) {
        let client = rig.client(seeds);
        for at in 0..KEYS {
            let judged = until(format!("{} can be read", key(at)), || rig.wait(self.read(&client, at)));
            assert_eq!(judged, Ok(()), "{} after {} acknowledged writes", key(at), self.writes());
        }
    }
}

/// The running writers and the reader.
pub(crate) struct Load {
    ledger: Arc<Ledger>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts writing and reading at `QUORUM`, through these nodes first.
    pub(crate) fn start(rig: &Rig, seeds: &[String]) -> Self {
        let (ledger, stop) = (Arc::new(Ledger::new()), Arc::new(AtomicBool::new(false)));
        let client = || rig.client_with(seeds, ClientConfig { timeout: TRY, ..ClientConfig::default() });
        let start = |writer| rig.runtime().spawn(work(writer, client(), ledger.clone(), stop.clone()));
        let mut tasks: Vec<_> = (0..WRITERS).map(Some).map(start).collect();
        // Until then, a key may have a value of an earlier load.
        let is_written = |key: &Mutex<Key>| key.lock().unwrap().newest().is_some();
        until("each key is written", || ledger.keys.iter().all(is_written).then_some(()));
        tasks.push(start(None));
        let load = Load { ledger, stop, tasks };
        load.goes_on(1);
        load
    }

    /// Waits until this many more writes were acknowledged, and one more read succeeded.
    #[track_caller]
    pub(crate) fn goes_on(&self, writes: u64) {
        let (before, reads) = (self.ledger.writes(), self.ledger.reads());
        until("writes and reads succeed", || {
            (self.ledger.writes() >= before + writes && self.ledger.reads() > reads).then_some(())
        });
    }

    /// Stops the load, and returns what is known about the writes.
    pub(crate) fn finish(mut self, rig: &Rig) -> Arc<Ledger> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            rig.wait(task).unwrap();
        }
        let (writes, reads) = (self.ledger.writes(), self.ledger.reads());
        println!(
            "{writes} writes, {reads} reads, {} succeeded after a retry",
            self.ledger.cured.load(Ordering::Relaxed)
        );
        self.ledger.clone()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Writes the keys of one writer again and again, or reads all keys. Repeats each request until its deadline.
async fn work(writer: Option<usize>, client: Client, ledger: Arc<Ledger>, stop: Arc<AtomicBool>) {
    let keys = writer.map_or((0..KEYS).step_by(1), |first| (first..KEYS).step_by(WRITERS));
    for at in keys.cycle() {
        let end = Instant::now() + DEADLINE;
        for tries in 1.. {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            let (ended, count) = match writer {
                Some(_) => (ledger.write(&client, at).await, &ledger.writes),
                None => (ledger.read(&client, at).await, &ledger.reads),
            };
            match ended {
                Ok(Ok(())) => {
                    count.fetch_add(1, Ordering::Relaxed);
                    ledger.cured.fetch_add(u64::from(tries > 1), Ordering::Relaxed);
                }
                Ok(Err(why)) => ledger.fail(format!("{}: {why}", key(at))),
                Err(error) if Instant::now() >= end => {
                    ledger.fail(format!("{}: failed after {tries} attempts: {error}", key(at)));
                }
                Err(_) => {
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            }
            break;
        }
    }
}
