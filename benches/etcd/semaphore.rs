//! Workers run short jobs under one semaphore, and then under as many plain locks as it has places. Prints the jobs a
//! second for both. For the semaphore, it adds the longest wait, and the least and the greatest share of a worker.

use super::Store;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use thrifty::Client;
use thrifty::client::LockOptions;
use tokio::task::JoinSet;

/// The average time of a job. Each takes from half of that to half as much again.
const JOB_TIME: Duration = Duration::from_millis(20);

/// What one worker has done.
#[derive(Default)]
struct Work {
    jobs: u64,
    longest_wait: Duration,
}

/// A lock or a semaphore.
struct Guarded {
    key: String,
    holders: usize,
    running: AtomicUsize,
}

impl Guarded {
    fn new(key: String, holders: usize) -> Arc<Self> {
        Arc::new(Guarded { key, holders, running: AtomicUsize::new(0) })
    }
}

pub(super) async fn measure(store: &Store, seconds: u64, holders: usize, workers: usize) {
    let Store::Thrifty(client) = store else { panic!("etcd has no semaphores") };
    let shared = run(client, &[Guarded::new("semaphore".into(), holders)], seconds, workers).await;
    let locks = Vec::from_iter((0..holders).map(|number| Guarded::new(format!("lock{number}"), 1)));
    let plain = run(client, &locks, seconds, workers).await;

    let jobs: u64 = shared.iter().map(|work| work.jobs).sum();
    let plain_jobs: u64 = plain.iter().map(|work| work.jobs).sum();
    let longest_wait = shared.iter().map(|work| work.longest_wait).max().unwrap();
    let percent_of_equal = |work: &Work| 100 * work.jobs * workers as u64 / jobs;
    let least = shared.iter().map(percent_of_equal).min().unwrap();
    let greatest = shared.iter().map(percent_of_equal).max().unwrap();
    let longest_ms = longest_wait.as_millis();
    println!("{} | {} | {longest_ms} ms | {least} to {greatest} %", jobs / seconds, plain_jobs / seconds);
}

/// Spreads the workers over these locks.
async fn run(client: &Arc<Client>, locks: &[Arc<Guarded>], seconds: u64, workers: usize) -> Vec<Work> {
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut all = JoinSet::new();
    for guarded in locks.iter().cycle().take(workers) {
        all.spawn(work(client.clone(), guarded.clone(), end));
    }
    all.join_all().await
}

async fn work(client: Arc<Client>, guarded: Arc<Guarded>, end: Instant) -> Work {
    let mut work = Work::default();
    while Instant::now() < end {
        let asked = Instant::now();
        let options = LockOptions::default().holders(guarded.holders);
        let taken = client.lock_with(guarded.key.clone(), "10s".parse().unwrap(), options).await;
        let lock = taken.unwrap().unwrap();
        work.longest_wait = work.longest_wait.max(asked.elapsed());
        let others = guarded.running.fetch_add(1, Ordering::SeqCst);
        assert!(others < guarded.holders, "{} has too many holders", guarded.key);
        tokio::time::sleep(JOB_TIME.mul_f64(rand::random_range(0.5..1.5))).await;
        work.jobs += u64::from(Instant::now() < end);
        guarded.running.fetch_sub(1, Ordering::SeqCst);
        lock.release().await;
    }
    work
}
