//! The client: some workers send requests of all kinds, and check every result.

mod pubsub;
mod redis;
mod sentinel;
mod tallies;
mod values;
mod watch;

use crate::ring::{Ring, address, wall_ms};
use crate::tally::{Kind, Tally};
use check::key::Key;
use check::rng::Rng;
use futures_util::future::join_all;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use thrifty::client::{Client, ClientConfig, ClientError, Event, PutOptions};
use thrifty::core::record::Version;
use thrifty::core::record::ttl::Ttl;
use tokio::time::Instant;

/// The numbers of keys whose values last, and of keys whose values expire. Keys with low numbers get the most requests,
/// so that deleted and expired values of the others stay absent for a while.
const LASTING: usize = 6;
const EXPIRING: usize = 2;

/// All workers use the keys below this number. Above, each has a key of its own.
const SHARED: usize = LASTING + EXPIRING;
const KEYS: usize = SHARED + WORKERS;

/// The time to live of expiring values.
const TTL_MS: u64 = 2_000;

/// The number of tasks that send requests. Each waits for its results before it sends more.
const WORKERS: usize = 4;

/// The longest pause of a worker, in milliseconds.
const PAUSE_MS: u64 = 500;

/// The timeout of a request, and of a command of Redis.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How far a request may exceed its timeout, because timers are rounded to steps of the simulation.
const SLACK: Duration = Duration::from_millis(100);

/// The counter for writes with unknown outcomes.
pub(crate) const UNKNOWN: &str = "writes with an unknown outcome";

/// How often each of the last reads is tried.
const LAST_TRIES: usize = 10;

/// The counters that a long run must raise.
pub(crate) fn wanted() -> impl Iterator<Item = &'static str> {
    let failures = [Failure::Refused, Failure::Unknown, Failure::Unanswered].map(Failure::name);
    values::WANTED
        .into_iter()
        .chain(tallies::WANTED)
        .chain(watch::WANTED)
        .chain(pubsub::WANTED)
        .chain(sentinel::WANTED)
        .chain(failures)
}

/// What an error says about a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Failure {
    /// Nothing was done.
    Refused,
    /// It may take effect, but it can't begin after its timeout.
    Unknown,
    /// It had no deadline and got no reply, so the network may deliver it at any time.
    Unanswered,
}

impl Failure {
    fn name(self) -> &'static str {
        match self {
            Failure::Refused => "writes refused",
            Failure::Unknown => UNKNOWN,
            Failure::Unanswered => "writes without a reply",
        }
    }
}

struct Load {
    ring: Rc<Ring>,
    client: Client,
    /// Idle connections for commands of Redis.
    connections: RefCell<Vec<crate::redis::Connection>>,
    keys: RefCell<Vec<Key>>,
    tallies: RefCell<Vec<Tally>>,
    watched: RefCell<watch::Watched>,
}

impl Load {
    async fn work(self: Rc<Self>, own: usize, mut rng: Rng) {
        let below = |rng: &mut Rng, end: usize| {
            let most = rng.range(1, end as u64 + 1);
            rng.below(most) as usize
        };
        // Several requests for a shared key and for the worker's own one, and a few for others.
        let some_keys = |rng: &mut Rng, end| -> Vec<usize> {
            let shared = below(rng, end);
            let key = |rng: &mut Rng| [shared, shared, own, own, below(rng, end)][rng.below(5) as usize];
            (0..rng.range(1, 7)).map(|_| key(rng)).collect()
        };
        while !self.ring.over.get() {
            // Requests for one key that begin together compete at its coordinator.
            let count = if rng.chance(300) { rng.range(2, 5) } else { 1 };
            let rivals: Vec<_> = (0..count).map(|_| Rng::new(rng.next())).collect();
            match rng.below(20) {
                0..10 => {
                    let key = below(&mut rng, SHARED);
                    join_all(rivals.into_iter().map(|rng| self.single(rng, key))).await;
                }
                10..12 => self.batch(Rng::new(rng.next()), &some_keys(&mut rng, SHARED)).await,
                // Redis names no versions, without which expiring values can't be checked.
                12..15 => self.pipeline(Rng::new(rng.next()), &some_keys(&mut rng, LASTING)).await,
                _ => {
                    let kind = rng.pick(&[Kind::Counter, Kind::Counter, Kind::Log]);
                    join_all(rivals.into_iter().map(|rng| self.add(rng, kind))).await;
                }
            }
            tokio::time::sleep(Duration::from_millis(rng.range(5, PAUSE_MS))).await;
        }
    }

    /// Reports a violation for a key.
    fn check(&self, key: &str, result: Result<(), String>) {
        if let Err(why) = result {
            self.ring.fail(format!("{key}: {why}"));
        }
    }

    fn timely(&self, what: &str, begun: Instant, timeout: Duration) {
        if begun.elapsed() > timeout + SLACK {
            self.ring.fail(format!("{what} took {:?}", begun.elapsed()));
        }
    }

    fn failure(&self, error: &ClientError) -> Failure {
        self.ring.tell(format_args!("failed: {error}"));
        if matches!(error, ClientError::OutcomeUnknown(_)) { Failure::Unknown } else { Failure::Refused }
    }

    /// Reads a key in the settled ring. If there is a watch, it must arrive at the same version.
    async fn read_last(&self, key: &str, watches: bool, get: impl AsyncFn() -> Option<Option<Version>>) {
        let mut why = String::new();
        for _ in 0..LAST_TRIES {
            let (read, watched) = (get().await, self.watched.borrow().values.get(key).copied());
            why = match read {
                Some(read) if !watches || read == watched => return,
                Some(read) => format!("the watch ends with {watched:?}, but the key has {read:?}"),
                None => "it can't be read in a settled ring".into(),
            };
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        self.check(key, Err(why));
    }
}

async fn connect(ring: &Ring) -> Client {
    let seeds: Vec<_> = (0..ring.len()).map(address).collect();
    let config = ClientConfig { timeout: TIMEOUT, ..ClientConfig::default() };
    loop {
        match Client::connect(seeds.clone(), config.clone()).await {
            Ok(client) => return client,
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// The counter that says that [`expired`] has stored its values.
pub(crate) const ALL_STORED: &str = "all values stored";

/// Stores values that expire after this time, and reads them when the faults are over.
pub(crate) async fn expired(ring: Rc<Ring>, ttl: Ttl) -> turmoil::Result {
    const VALUES: u64 = 30;
    let client = connect(&ring).await;
    let options = PutOptions { ttl: Some(ttl), ..PutOptions::default() };
    for key in 0..VALUES {
        client.put_with(key.to_string(), "a", options.clone()).await?;
    }
    ring.count(ALL_STORED);
    while !ring.over.get() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    for key in 0..VALUES {
        if let Some(found) = client.get(key.to_string()).await? {
            ring.fail(format!("key {key} was found, it expired at {:?}", found.expires_at_ms));
        }
    }
    Ok(())
}

/// The counter that says that the watch of [`watched`] has begun.
pub(crate) const SYNCED: &str = "watch synced";

/// Watches a key, changes it when the faults are over, and returns when the watch has reported that.
pub(crate) async fn watched(ring: Rc<Ring>) -> turmoil::Result {
    let (watcher, writer) = (connect(&ring).await, connect(&ring).await);
    let mut watch = watcher.watch("key");
    while !matches!(watch.next().await?, Event::Synced) {}
    // A node refuses a window from before its key has moved. The put would never hear of that.
    while ring.unrest().is_some() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    writer.delete("key").await?;
    ring.count(SYNCED);
    while !ring.over.get() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let reported = async {
        while !matches!(watch.next().await?, Event::Put(..)) {}
        Ok::<_, ClientError>(())
    };
    let (_reply_is_lost, reported) = tokio::join!(writer.put("key", "value"), reported);
    Ok(reported?)
}

/// The whole run of the client.
pub(crate) async fn run(ring: Rc<Ring>, seed: u64) -> turmoil::Result {
    let client = connect(&ring).await;
    let ttl = Ttl::from_ms(TTL_MS)?;
    let key =
        |key| if (LASTING..SHARED).contains(&key) { Key::expiring(ttl, wall_ms) } else { Key::default() };
    let keys = (0..KEYS).map(key).collect();
    let load = Rc::new(Load {
        ring: ring.clone(),
        client,
        connections: RefCell::default(),
        keys: RefCell::new(keys),
        tallies: RefCell::default(),
        watched: RefCell::default(),
    });
    let rng = |number: usize| Rng::new(seed ^ (number as u64 + 1) << 32);
    // A watch reads each key that changes. These reads repair copies and end locks, which could hide mistakes.
    let watches = seed.is_multiple_of(2);
    let watch = watches.then(|| tokio::task::spawn_local(load.clone().watch(rng(WORKERS))));
    // Nodes do less while they have neither subscribers nor masters, so some runs leave these out.
    let mut further = Vec::new();
    if seed % 5 < 3 {
        further.push(tokio::task::spawn_local(pubsub::run(ring.clone(), rng(WORKERS + 1))));
    }
    if seed % 3 < 2 {
        further.push(tokio::task::spawn_local(sentinel::run(ring.clone())));
    }
    let worker = |number| tokio::task::spawn_local(load.clone().work(SHARED + number, rng(number)));
    for worker in (0..WORKERS).map(worker).collect::<Vec<_>>() {
        worker.await?;
    }
    while !ring.agreed.get() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for key in 0..KEYS {
        load.read_last(&values::name(key), watches, async || load.get(key).await).await;
        load.check(&values::name(key), load.known(key, |known| known.judge()));
    }
    for id in load.all_tallies() {
        let get = async || Some(load.get_tally(id).await?.map(|found| found.version));
        load.read_last(&id.name(), watches, get).await;
    }
    watch.inspect(|watch| watch.abort());
    for task in further {
        task.await?;
    }
    Ok(())
}
