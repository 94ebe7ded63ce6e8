//! Compares thrifty with an etcd cluster, with the default sizes of `storebench put`:
//!
//! ```text
//! cargo bench --bench etcd -- put etcd HOST:PORT SECONDS KEYS CALLERS
//! cargo bench --bench etcd -- replace etcd HOST:PORT SECONDS KEYS CALLERS    a transaction for each conditional put
//! cargo bench --bench etcd -- replace thrifty HOST:PORT SECONDS KEYS CALLERS
//! cargo bench --bench etcd -- transfer|transfer-at-once etcd HOST:PORT SECONDS KEYS CALLERS
//! cargo bench --bench etcd -- watch-keys|watch-prefix|watch-nothing etcd|thrifty HOST:PORT SECONDS KEYS RATE
//! cargo bench --bench etcd -- fill etcd|thrifty HOST:PORT 0 KEYS 0
//! PIDS=SERVERS cargo bench --bench etcd -- prefix-WHAT etcd|thrifty HOST:PORT SECONDS 0 0    see prefix.rs
//! PIDS=SERVERS cargo bench --bench etcd -- lock etcd|thrifty HOST:PORT SECONDS 1 CALLERS
//! cargo bench --bench etcd -- semaphore thrifty HOST:PORT SECONDS PLACES WORKERS
//! ```
//!
//! `replace` puts a value only if the key still has the version that the caller knows. It prints how many puts
//! succeeded each second. It implements only the part of etcd's protocol that it needs, so that no file of etcd has to
//! be shipped.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a benchmark that is run by hand")]

mod lock;
mod prefix;
mod semaphore;
mod transfer;
mod watch;

use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use thrifty::client::{ClientError, PutOptions};
use thrifty::core::record::Version;
use thrifty::core::request::change::Condition;
use thrifty::{Client, ClientConfig};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};

const CONNECTIONS: usize = 4;

#[derive(Clone, PartialEq, Message)]
struct Put {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

impl Put {
    /// The range of a key, or of a prefix that ends in `/`. Its two ends have the numbers of the fields of a put.
    fn range(key: String) -> Self {
        let end = key.strip_suffix('/').map(|name| format!("{name}0")).unwrap_or_default();
        Put { key: key.into(), value: end.into() }
    }
}

/// The fields of the reply are ignored.
#[derive(Clone, PartialEq, Message)]
struct PutResponse {}

/// Runs the operations of `success` if all comparisons hold, and otherwise those of `failure`.
#[derive(Clone, PartialEq, Message)]
struct Transaction {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<Operation>,
    #[prost(message, repeated, tag = "3")]
    failure: Vec<Operation>,
}

#[derive(Clone, PartialEq, Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "vec", tag = "3")]
    key: Vec<u8>,
    #[prost(int64, optional, tag = "6")]
    revision: Option<i64>,
}

/// The target of [`Compare`]: the revision of the last change.
const MODIFIED: i32 = 2;

#[derive(Clone, PartialEq, Message)]
struct Operation {
    #[prost(message, optional, tag = "1")]
    range: Option<Range>,
    #[prost(message, optional, tag = "2")]
    put: Option<Put>,
}

#[derive(Clone, PartialEq, Message)]
struct Range {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct TransactionResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    results: Vec<OperationResult>,
}

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Clone, PartialEq, Message)]
struct OperationResult {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeResponse>,
}

#[derive(Clone, PartialEq, Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    found: Vec<Found>,
}

#[derive(Clone, PartialEq, Message)]
struct Found {
    #[prost(int64, tag = "3")]
    revision: i64,
    #[prost(bytes = "vec", tag = "5")]
    value: Vec<u8>,
}

async fn call<Q, A>(channel: &Channel, path: &'static str, request: Q) -> Option<A>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let mut client = Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<Q, A>::default();
    let path = PathAndQuery::from_static(path);
    client.unary(tonic::Request::new(request), path, codec).await.ok().map(tonic::Response::into_inner)
}

/// One of the two stores.
enum Store {
    Etcd(Vec<Channel>),
    Thrifty(Arc<Client>),
}

impl Store {
    async fn connect(name: &str, address: &str) -> Self {
        if name == "thrifty" {
            let seeds = vec![address.parse().unwrap()];
            return Store::Thrifty(Client::connect(seeds, ClientConfig::default()).await.unwrap().into());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap().tcp_nodelay(true);
        Store::Etcd((0..CONNECTIONS).map(|_| endpoint.connect_lazy()).collect())
    }

    /// Returns whether the put was acknowledged.
    async fn put(&self, caller: usize, put: Put) -> bool {
        match self {
            Store::Etcd(channels) => {
                call::<_, PutResponse>(&channels[caller % CONNECTIONS], "/etcdserverpb.KV/Put", put)
                    .await
                    .is_some()
            }
            Store::Thrifty(client) => client.put(put.key, put.value).await.is_ok(),
        }
    }

    /// Puts a value if the key still has this version, 0 for none. Returns whether it did, and the current version.
    async fn replace(&self, caller: usize, put: Put, known: Version) -> (bool, Version) {
        match self {
            Store::Etcd(channels) => {
                let key = put.key.clone();
                let revision = Some(known.hlc.cast_signed());
                let transaction = Transaction {
                    compare: vec![Compare { target: MODIFIED, key: key.clone(), revision }],
                    success: vec![Operation { put: Some(put), range: None }],
                    failure: vec![Operation { put: None, range: Some(Range { key }) }],
                };
                let channel = &channels[caller % CONNECTIONS];
                let done: TransactionResponse =
                    call(channel, "/etcdserverpb.KV/Txn", transaction).await.unwrap();
                let read = done
                    .results
                    .first()
                    .and_then(|result| Some(result.range.as_ref()?.found.first()?.revision));
                let revision = if done.succeeded { done.header.map(|header| header.revision) } else { read };
                (done.succeeded, Version { hlc: revision.unwrap_or(0).cast_unsigned(), node: 0 })
            }
            Store::Thrifty(client) => {
                let absent = known == Version::ABSENT;
                let condition = Some(if absent { Condition::Absent } else { Condition::Version(known) });
                let options = PutOptions { condition, ..PutOptions::default() };
                match client.put_with(put.key, put.value, options).await {
                    Ok(written) => (true, written.version),
                    Err(ClientError::ConditionNotMet(current)) => (false, current.unwrap_or_default()),
                    Err(error) => panic!("{error}"),
                }
            }
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let [operation, name, address, seconds, keys, callers] = &arguments[..] else {
        return println!("usage: put|replace|transfer etcd|thrifty HOST:PORT SECONDS KEYS CALLERS");
    };
    let (keys, callers): (u64, usize) = (keys.parse().unwrap(), callers.parse().unwrap());
    let (seconds, replaces): (u64, _) = (seconds.parse().unwrap(), operation == "replace");
    let store = Arc::new(Store::connect(name, address).await);
    if operation == "fill" {
        return store.fill((0..keys).map(|key| format!("{key:016}"))).await;
    }
    if operation == "lock" {
        return lock::measure(store, seconds, callers).await;
    }
    if operation == "semaphore" {
        return semaphore::measure(&store, seconds, keys as usize, callers).await;
    }
    if let Some(what) = operation.strip_prefix("prefix-") {
        return prefix::measure(&store, what, seconds).await;
    }
    if let Some(what) = operation.strip_prefix("watch-") {
        return watch::measure(store, what, seconds as usize, keys as usize, callers).await;
    }
    if let (Some(how), Store::Etcd(channels)) = (operation.strip_prefix("transfer"), &*store) {
        return transfer::measure(channels, how == "-at-once", seconds, keys, callers).await;
    }
    assert!(
        replaces || operation == "put",
        "{name} has no load {operation}: see the top of benches/etcd/main.rs"
    );
    let (done, counting) = (Arc::new(AtomicU64::new(0)), Instant::now() + Duration::from_secs(1));
    let end = counting + Duration::from_secs(seconds);
    let callers = (0..callers).map(|caller| {
        let (store, done) = (store.clone(), done.clone());
        tokio::spawn(async move {
            let mut key = caller as u64 * 7919;
            let mut known = Version::ABSENT;
            let mut succeeded = true;
            while Instant::now() < end {
                if succeeded && keys > 1 {
                    (key, known) = ((key * 31_337 + 1_442_695) % keys, Version::ABSENT);
                }
                let put = Put { key: format!("{:016}", key % keys).into_bytes(), value: vec![b'x'; 100] };
                if replaces {
                    (succeeded, known) = store.replace(caller, put, known).await;
                } else {
                    assert!(store.put(caller, put).await, "a put failed");
                }
                if succeeded && Instant::now() >= counting {
                    done.fetch_add(1, Ordering::Relaxed);
                }
            }
        })
    });
    for caller in callers.collect::<Vec<_>>() {
        caller.await.unwrap();
    }
    println!("{} puts/s", done.load(Ordering::Relaxed) / seconds);
}
