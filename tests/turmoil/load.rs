//! The client: it writes unique values, deletes, reads, and checks every result.

use crate::key::Key;
use crate::ring::{Ring, address};
use crate::rng::Rng;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use thrifty::client::{Client, ClientConfig, ClientError, PutOptions};
use thrifty::core::record::ttl::Ttl;
use tokio::time::Instant;

/// The numbers of keys whose values last, and of keys whose values expire. Keys with low numbers get the most requests,
/// so that deleted and expired values of the others stay absent for a while.
const LASTING: u64 = 6;
const EXPIRING: u64 = 2;

/// The time to live of expiring values. It is real time, which corresponds to a few simulated seconds.
const TTL_MS: u64 = 20;

/// The number of concurrent requests.
const WORKERS: u64 = 4;

/// The timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How far a request may exceed its timeout, because timers are rounded to steps of the simulation.
const SLACK: Duration = Duration::from_millis(100);

/// The size of large values. They fill many packets, so that a fault can interrupt them.
const LARGE: usize = 300 << 10;

/// The counter for writes with unknown outcomes.
pub(crate) const UNKNOWN: &str = "writes with an unknown outcome";

/// How often each of the last reads is tried.
const LAST_TRIES: usize = 10;

struct Load {
    ring: Rc<Ring>,
    client: Client,
    keys: RefCell<Vec<Key>>,
}

/// The number at the start of a value; `None` if the value is incomplete.
fn number(value: &[u8]) -> Option<u64> {
    let number = u64::from_be_bytes(*value.first_chunk()?);
    (value.len() == length(number) && value[8..].iter().all(|byte| *byte == number as u8)).then_some(number)
}

fn length(number: u64) -> usize {
    if number.is_multiple_of(16) { LARGE } else { 16 }
}

fn value(number: u64) -> Vec<u8> {
    let mut value = number.to_be_bytes().to_vec();
    value.resize(length(number), number as u8);
    value
}

impl Load {
    fn known<T>(&self, key: u64, tell: impl FnOnce(&mut Key) -> T) -> T {
        tell(&mut self.keys.borrow_mut()[key as usize])
    }

    /// Records a result for a key, and reports a violation.
    fn judge(&self, key: u64, tell: impl FnOnce(&mut Key) -> Result<(), String>) {
        if let Err(why) = self.known(key, tell) {
            self.ring.fail(format!("key {key}: {why}"));
        }
    }

    async fn write(&self, key: u64, deletes: bool) {
        let (write, begun) = self.known(key, |known| known.writes(deletes));
        let (name, start) = (format!("key {key}"), Instant::now());
        let result = if deletes {
            self.client.delete(name).await
        } else {
            let options = PutOptions { ttl: self.known(key, |known| known.ttl()), ..PutOptions::default() };
            self.client.put_with(name, value(write.number), options).await
        };
        self.timely("write", start);
        self.ring.tell(format_args!("key {key}: {write:?} {}", said(&result)));
        match result {
            Ok(written) => {
                self.ring.count(if deletes { "deletes acknowledged" } else { "puts acknowledged" });
                self.judge(key, |known| known.acknowledged(write, begun, written.version));
            }
            Err(ClientError::OutcomeUnknown(_)) => {
                self.ring.count(UNKNOWN);
                self.known(key, |known| known.unknown(write, begun));
            }
            Err(_) => {
                self.ring.count("writes refused");
                self.judge(key, |known| known.refused(write));
            }
        }
    }

    async fn get(&self, key: u64) -> bool {
        let begun = self.known(key, Key::begins);
        let start = Instant::now();
        let result = self.client.get(format!("key {key}")).await;
        self.timely("get", start);
        self.ring.tell(format_args!("key {key}: get {}", said(&result)));
        match result {
            Ok(Some(found)) => match number(&found.value) {
                Some(number) => self.judge(key, |known| known.found(number, &found, begun)),
                None => self.ring.fail(format!("key {key}: a value of {} bytes is torn", found.value.len())),
            },
            Ok(None) => self.judge(key, |known| known.nothing(begun)),
            Err(_) => {
                self.ring.count("gets failed");
                return false;
            }
        }
        self.ring.count("gets answered");
        true
    }

    fn timely(&self, what: &str, begun: Instant) {
        if begun.elapsed() > TIMEOUT + SLACK {
            self.ring.fail(format!("a {what} took {:?}", begun.elapsed()));
        }
    }

    async fn work(self: Rc<Self>, mut rng: Rng) {
        while !self.ring.over.get() {
            let most = rng.range(1, LASTING + EXPIRING + 1);
            let key = rng.below(most);
            if rng.chance(500) {
                self.write(key, key < LASTING && rng.chance(300)).await;
            } else {
                self.get(key).await;
            }
            tokio::time::sleep(Duration::from_millis(rng.range(5, 200))).await;
        }
    }
}

fn said<T: std::fmt::Debug>(result: &Result<T, ClientError>) -> String {
    match result {
        Ok(_) => "done".into(),
        Err(error) => format!("failed: {error}"),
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
    const KEYS: u64 = 30;
    let client = connect(&ring).await;
    let options = PutOptions { ttl: Some(ttl), ..PutOptions::default() };
    for key in 0..KEYS {
        client.put_with(key.to_string(), "a", options.clone()).await?;
    }
    ring.count(ALL_STORED);
    while !ring.over.get() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    for key in 0..KEYS {
        if let Some(found) = client.get(key.to_string()).await? {
            ring.fail(format!("key {key} was found, it expired at {:?}", found.expires_at_ms));
        }
    }
    Ok(())
}

/// The whole run of the client.
pub(crate) async fn run(ring: Rc<Ring>, seed: u64) -> turmoil::Result {
    let client = connect(&ring).await;
    let ttl = |key| (key >= LASTING).then(|| Ttl::from_ms(TTL_MS)).transpose();
    let keys = (0..LASTING + EXPIRING).map(|key| ttl(key).map(Key::new)).collect::<Result<_, _>>()?;
    let keys = RefCell::new(keys);
    let load = Rc::new(Load { ring: ring.clone(), client, keys });
    let worker = |number| tokio::task::spawn_local(load.clone().work(Rng::new(seed ^ (number + 1) << 32)));
    for worker in (0..WORKERS).map(worker).collect::<Vec<_>>() {
        worker.await?;
    }
    while !ring.agreed.get() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for key in 0..LASTING + EXPIRING {
        let mut tries = 0;
        while !load.get(key).await {
            tries += 1;
            if tries == LAST_TRIES {
                load.ring.fail(format!("key {key} can't be read in a settled ring"));
                break;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        load.judge(key, |known| known.judge());
    }
    Ok(())
}
