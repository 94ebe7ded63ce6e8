//! What the death of one node of three does to the requests of clients.
//!
//! Requests start on a fixed schedule, so a stalled ring can't hide its latency by receiving fewer requests. Each
//! request counts in the time window in which it was due. `THRIFTY_KILLED_SECONDS` sets how long the test measures
//! before and after the kill, and `THRIFTY_KILLED_RATE` the number of requests per second (`just killed`). If the first
//! is set, the test also enforces the promised latencies.

use crate::rig::{Rig, addresses, setting};
use futures_util::StreamExt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use thrifty::client::{Client, ClientConfig, ClientError};

/// The timeout of a request.
const DEADLINE: Duration = Duration::from_secs(2);

/// How much a busy machine may delay a request beyond its timeout.
const GRACE: Duration = Duration::from_millis(250);

/// The number of keys.
const KEYS: u64 = 1_000;

/// The size of a value.
const VALUE_BYTES: usize = 100;

/// The length of a time window for latencies.
const WINDOW: Duration = Duration::from_millis(500);

/// From `SOON` after the kill on, requests may take at most this many times as long as before.
const TIMES_NORMAL: u32 = 2;
const SOON: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    Well,
    /// The client reported that the outcome is unknown.
    Unknown,
    Failed,
}

/// A finished request.
#[derive(Debug)]
#[allow(dead_code, reason = "all fields are printed")]
struct Asked {
    read: bool,
    /// When it was due, since the start.
    due: Duration,
    /// Its duration since it was due, and since it was sent. A busy test may send it late.
    took: Duration,
    kept: Duration,
    end: End,
    said: String,
}

fn key(number: u64) -> String {
    format!("killed/{number:08}")
}

async fn ask(client: Arc<Client>, begin: Instant, due: Duration) -> Asked {
    let sent = Instant::now();
    let (read, key) = (rand::random(), key(rand::random_range(0..KEYS)));
    let result = match read {
        true => client.get(key).await.map(|found| assert!(found.is_some(), "all keys are there")),
        false => client.put(key, vec![b'x'; VALUE_BYTES]).await.map(|_| ()),
    };
    let (took, kept) = (begin.elapsed().saturating_sub(due), sent.elapsed());
    let end = match &result {
        Ok(()) => End::Well,
        Err(ClientError::OutcomeUnknown(_)) if !read => End::Unknown,
        Err(_) => End::Failed,
    };
    Asked {
        read,
        due,
        took,
        kept,
        end,
        said: result.err().map(|error| error.to_string()).unwrap_or_default(),
    }
}

/// Sends requests at this rate for this time, whether or not replies arrive.
async fn load(client: Arc<Client>, begin: Instant, rate: u64, time: Duration) -> Vec<Asked> {
    let done = Arc::new(Mutex::new(Vec::new()));
    let mut asking = tokio::task::JoinSet::new();
    let mut tick = tokio::time::interval(Duration::from_millis(1));
    let mut started = 0;
    let total = (time.as_secs_f64() * rate as f64) as u64;
    while started < total {
        tick.tick().await;
        let due = ((begin.elapsed().as_secs_f64() * rate as f64) as u64).min(total);
        for number in started..due {
            let due = Duration::from_secs_f64(number as f64 / rate as f64);
            let (client, done) = (client.clone(), done.clone());
            asking.spawn(async move {
                let asked = ask(client, begin, due).await;
                done.lock().unwrap().push(asked);
            });
        }
        started = due;
        while let Some(ended) = asking.try_join_next() {
            ended.unwrap();
        }
    }
    while let Some(ended) = asking.join_next().await {
        ended.unwrap();
    }
    std::mem::take(&mut *done.lock().unwrap())
}

/// The 99th percentile of the latency of requests that were due in this interval.
fn p99<'a>(asked: impl IntoIterator<Item = &'a Asked>, from: Duration, to: Duration) -> Duration {
    let due = asked.into_iter().filter(|asked| (from..to).contains(&asked.due));
    let mut took: Vec<_> = due.map(|asked| asked.took).collect();
    took.sort_unstable();
    took.get(took.len() * 99 / 100).copied().unwrap_or_default()
}

/// The results of all reads, or of all writes.
struct Found<'a> {
    asked: Vec<&'a Asked>,
    killed: Duration,
    end: Duration,
}

impl Found<'_> {
    fn ends(&self, end: End) -> usize {
        self.asked.iter().filter(|asked| asked.end == end).count()
    }

    /// The 99th percentile before the kill, and after the ring should have recovered.
    fn normal_and_later(&self) -> (Duration, Duration) {
        let p99 = |from, to| p99(self.asked.iter().copied(), from, to);
        (p99(Duration::ZERO, self.killed - WINDOW), p99(self.killed + SOON, self.end))
    }

    /// The windows whose 99th percentile was above the limit, as times since `from`.
    fn slow(&self, from: Duration, to: Duration, limit: Duration) -> Vec<Duration> {
        let windows = (0..).map(|n| from + n * WINDOW).take_while(|begin| *begin + WINDOW <= to);
        windows
            .filter(|begin| p99(self.asked.iter().copied(), *begin, *begin + WINDOW) > limit)
            .map(|b| b - from)
            .collect()
    }

    fn tell(&self, name: &str) {
        let (normal, later) = self.normal_and_later();
        let limit = TIMES_NORMAL * normal;
        let (before, after) =
            (self.slow(Duration::ZERO, self.killed, limit), self.slow(self.killed, self.end, limit));
        println!(
            "{name}: {} well, {} failed, {} of unknown outcome",
            self.ends(End::Well),
            self.ends(End::Failed),
            self.ends(End::Unknown)
        );
        println!(
            "  p99 {normal:.1?} before the kill, {later:.1?} from {SOON:?} after it on; more than {limit:.1?} in \
             {} windows of {WINDOW:?} before, and after it in those that began {after:.1?} after",
            before.len()
        );
    }
}

#[test]
fn no_request_fails_when_one_of_three_nodes_is_killed() {
    let (seconds, rate) = (setting("KILLED_SECONDS"), setting("KILLED_RATE").unwrap_or(50));
    let half = Duration::from_secs(seconds.unwrap_or(2));
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let client =
        rig.client_with(&addresses(&nodes), ClientConfig { timeout: DEADLINE, ..ClientConfig::default() });
    let client = Arc::new(client);
    // This client has a longer timeout, because all these writes start at once.
    let patient = rig.client(&addresses(&nodes));
    rig.wait(async {
        let puts = (0..KEYS).map(|number| patient.put(key(number), vec![b'x'; VALUE_BYTES]));
        let mut stored = futures_util::stream::iter(puts).buffer_unordered(8);
        while let Some(one) = stored.next().await {
            one.unwrap();
        }
    });
    let warm = rig.runtime().spawn(load(client.clone(), Instant::now(), rate, half / 4));
    rig.wait(warm).unwrap();

    assert!(
        seconds.is_none() || half > SOON + WINDOW,
        "THRIFTY_KILLED_SECONDS is too short to measure the time after the recovery"
    );
    let begin = Instant::now();
    let asking = rig.runtime().spawn(load(client, begin, rate, 2 * half));
    std::thread::sleep(half);
    // The client knows this node best, so it must also look for other nodes.
    nodes[0].kill();
    let killed = begin.elapsed();
    let asked = rig.wait(asking).unwrap();

    let end = 2 * half;
    for from in (0..).map(|n| n * WINDOW).take_while(|from| *from < end) {
        let of = |read| p99(asked.iter().filter(|a| a.read == read), from, from + WINDOW);
        println!("{from:>6.1?}: p99 of reads {:>8.1?}, of writes {:>8.1?}", of(true), of(false));
    }
    for bad in asked.iter().filter(|asked| asked.end != End::Well).take(5) {
        println!("{bad:?}");
    }
    let slowest = asked.iter().map(|asked| asked.kept).max().unwrap();
    println!("killed after {killed:.2?} at {rate} requests/s; the slowest took {slowest:.1?}");
    for (name, read) in [("reads", true), ("writes", false)] {
        let found = Found { asked: asked.iter().filter(|a| a.read == read).collect(), killed, end };
        found.tell(name);
        assert_eq!(found.ends(End::Failed), 0, "of {name}");
        let (normal, later) = found.normal_and_later();
        assert!(seconds.is_none() || later <= TIMES_NORMAL * normal, "{name}: {later:?}, usually {normal:?}");
    }
    assert!(slowest <= DEADLINE + GRACE, "{slowest:?}");
    // Outcomes may be unknown only for requests on the broken connections, around the time of the kill.
    for unknown in asked.iter().filter(|asked| asked.end == End::Unknown) {
        assert!(unknown.due <= killed + GRACE && killed <= unknown.due + DEADLINE, "{unknown:?}");
    }
}
