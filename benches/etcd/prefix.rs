//! Measures what it costs the servers to read or watch ten keys under one prefix, one request at a time.

use super::{Put, RangeResponse, Store, call};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use std::future::ready;
use std::time::{Duration, Instant};
use thrifty::client::ScanOptions;

const KEYS: usize = 10;

/// The number of watches that see each put.
const WATCHES: usize = 100;

/// The number of prefixes whose first listing is measured.
const NEW_PREFIXES: usize = 100;

impl Store {
    /// Reads a key, or a prefix that ends in `/`. Returns the number of values.
    async fn read(&self, key: String) -> usize {
        match self {
            Store::Etcd(channels) => {
                let read = call::<_, RangeResponse>(&channels[0], "/etcdserverpb.KV/Range", Put::range(key));
                read.await.unwrap().found.len()
            }
            Store::Thrifty(client) if key.ends_with('/') => {
                let (mut scan, mut count) =
                    (client.scan(ScanOptions { prefix: key.into(), ..ScanOptions::default() }), 0);
                while scan.next().await.transpose().unwrap().is_some() {
                    count += 1;
                }
                count
            }
            Store::Thrifty(client) => client.get(key).await.unwrap().iter().count(),
        }
    }

    pub(super) async fn fill(&self, keys: impl Iterator<Item = String>) {
        let put =
            |(caller, key): (_, String)| self.put(caller, Put { key: key.into(), value: vec![b'x'; 100] });
        assert!(
            stream::iter(keys.enumerate()).map(put).buffer_unordered(256).all(ready).await,
            "a put failed"
        );
    }
}

/// Prints the CPU time in microseconds that the processes in `$PIDS` take for one of these:
///
/// | what | request |
/// | --- | --- |
/// | `get` | reads one of the keys |
/// | `list`, `first` | lists them again, or for the first time |
/// | `watch` | gets their values and begins to watch them, which are two calls in etcd |
/// | `put` | writes one, and waits until all watches have reported that |
pub(super) async fn measure(store: &Store, what: &str, seconds: u64) {
    let count = if what == "first" { NEW_PREFIXES } else { 1 };
    let prefixes = Vec::from_iter((0..count).map(|_| format!("services/{:08x}/", rand::random::<u32>())));
    let (prefix, mut watches) = (&prefixes[0], Vec::new());
    store.fill(prefixes.iter().flat_map(|prefix| (0..KEYS).map(move |key| format!("{prefix}{key}")))).await;
    if what == "put" {
        watches = join_all((0..WATCHES).map(|caller| store.watch(caller, prefix.clone()))).await;
    }
    let (end, before, mut done) = (Instant::now() + Duration::from_secs(seconds), cpu_micros(), 0);
    while Instant::now() < end && (what != "first" || done < count) {
        let key = format!("{prefix}{}", done % KEYS);
        match what {
            "get" => assert_eq!(store.read(key).await, 1),
            "list" | "first" => assert_eq!(store.read(prefixes[done % count].clone()).await, KEYS),
            "watch" => {
                if matches!(store, Store::Etcd(_)) {
                    assert_eq!(store.read(prefix.clone()).await, KEYS);
                }
                watches.truncate(WATCHES);
                watches.push(store.watch(done, prefix.clone()).await);
            }
            "put" => {
                let value = format!("{done:0100}").into_bytes();
                assert!(store.put(0, Put { key: key.into(), value: value.clone() }).await, "a put failed");
                let seen = join_all(watches.iter_mut().map(StreamExt::next)).await;
                assert!(seen.iter().all(|it| it.as_ref() == Some(&value)), "a watch reported something else");
            }
            _ => panic!("there is no load prefix-{what}: see benches/etcd/prefix.rs"),
        }
        done += 1;
    }
    println!("{}", (cpu_micros() - before) / done);
}

pub(super) fn cpu_micros() -> usize {
    let ticks = |pid| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        let user_and_system = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2);
        user_and_system.map(|ticks| ticks.parse::<usize>().unwrap()).sum::<usize>()
    };
    std::env::var("PIDS").expect("PIDS names the servers").split_whitespace().map(ticks).sum::<usize>()
        * 10_000
}
