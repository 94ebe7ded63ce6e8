//! Callers take one lock in turn, and release it at once. Prints the turns a second, the longest wait, and the CPU time
//! that the servers in `PIDS` need for a turn.
//!
//! For etcd, each caller has a lease, and uses the service `Lock`.

use super::prefix::cpu_micros;
use super::{CONNECTIONS, Store, call};
use prost::Message;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The time before the measurement begins.
const WARM_UP: Duration = Duration::from_secs(2);

/// A lease's time to live in seconds. No caller has to renew it.
const TTL: i64 = 600;

#[derive(Clone, PartialEq, Message)]
struct Grant {
    #[prost(int64, tag = "1")]
    ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Granted {
    #[prost(int64, tag = "2")]
    lease: i64,
}

/// Without a lease, it is the request to unlock the key of a holder.
#[derive(Clone, PartialEq, Message)]
struct Lock {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(int64, tag = "2")]
    lease: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Locked {
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
}

impl Store {
    async fn lease(&self, caller: usize) -> i64 {
        let Store::Etcd(channels) = self else { return 0 };
        let granted =
            call(&channels[caller % CONNECTIONS], "/etcdserverpb.Lease/LeaseGrant", Grant { ttl: TTL });
        granted.await.map(|Granted { lease }| lease).unwrap()
    }

    /// Takes and releases the lock. Returns when it got it.
    async fn turn(&self, caller: usize, lease: i64) -> Instant {
        match self {
            Store::Etcd(channels) => {
                let (channel, name) = (&channels[caller % CONNECTIONS], b"lock".to_vec());
                let Locked { key } =
                    call(channel, "/v3lockpb.Lock/Lock", Lock { name, lease }).await.unwrap();
                let taken = Instant::now();
                let Locked { .. } =
                    call(channel, "/v3lockpb.Lock/Unlock", Lock { name: key, lease: 0 }).await.unwrap();
                taken
            }
            Store::Thrifty(client) => {
                let lock = client.lock("lock", "10s".parse().unwrap()).await.unwrap();
                let taken = Instant::now();
                lock.release().await;
                taken
            }
        }
    }
}

pub(super) async fn measure(store: Arc<Store>, seconds: u64, callers: usize) {
    let leases = futures_util::future::join_all((0..callers).map(|caller| store.lease(caller))).await;
    let begin = Instant::now() + WARM_UP;
    let (end, mut all) = (begin + Duration::from_secs(seconds), JoinSet::new());
    for (caller, lease) in leases.into_iter().enumerate() {
        let store = store.clone();
        all.spawn(async move {
            let (mut turns, mut longest) = (0_u32, Duration::ZERO);
            while Instant::now() < end {
                let asked = Instant::now();
                let taken = store.turn(caller, lease).await;
                turns += u32::from((begin..end).contains(&taken));
                longest = longest.max(taken - asked);
            }
            (turns, longest)
        });
    }
    tokio::time::sleep_until(begin.into()).await;
    let before = cpu_micros();
    tokio::time::sleep_until(end.into()).await;
    let (cpu, ended) = (cpu_micros() - before, all.join_all().await);
    let turns: u32 = ended.iter().map(|(turns, _)| turns).sum();
    let longest = ended.iter().map(|(_, longest)| *longest).max().unwrap_or_default();
    let cpu_ms = cpu as f64 / 1e3 / f64::from(turns);
    println!("{} | {} ms | {cpu_ms:.2} ms", u64::from(turns) / seconds, longest.as_millis());
}
