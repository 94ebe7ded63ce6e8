//! Writes keys in turn at a fixed rate, and measures when watches report each write or a later one of its key.

use super::{CONNECTIONS, Put, Store};
use futures_util::stream::{self, BoxStream, StreamExt};
use prost::Message;
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use thrifty::client::Event;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;

/// A write is missing if no watch has reported it this long after the last one.
const MISSING_AFTER: Duration = Duration::from_secs(15);

#[derive(Clone, PartialEq, Message)]
struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    create: Option<Put>,
}

#[derive(Clone, PartialEq, Message)]
struct WatchResponse {
    #[prost(message, repeated, tag = "11")]
    events: Vec<Changed>,
}

#[derive(Clone, PartialEq, Message)]
struct Changed {
    #[prost(message, optional, tag = "2")]
    to: Option<Value>,
}

#[derive(Clone, PartialEq, Message)]
struct Value {
    #[prost(bytes = "vec", tag = "5")]
    value: Vec<u8>,
}

impl Store {
    /// The new values of a key, or of a prefix that ends in `/`.
    pub(super) async fn watch(&self, caller: usize, key: String) -> BoxStream<'static, Vec<u8>> {
        match self {
            Store::Etcd(channels) => {
                let request = WatchRequest { create: Some(Put::range(key)) };
                let requests = tonic::Request::new(stream::iter([request]).chain(stream::pending()));
                let mut client = Grpc::new(channels[caller % CONNECTIONS].clone());
                client.ready().await.unwrap();
                let codec = tonic_prost::ProstCodec::<WatchRequest, WatchResponse>::default();
                let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
                let mut messages = client.streaming(requests, path, codec).await.unwrap().into_inner();
                let _created = messages.message().await.unwrap();
                let events = messages.flat_map(|message| stream::iter(message.unwrap().events));
                events.map(|event| event.to.unwrap().value).boxed()
            }
            Store::Thrifty(client) => {
                let mut watch = if key.ends_with('/') { client.watch_prefix(key) } else { client.watch(key) };
                while !matches!(watch.next().await.unwrap(), Event::Synced) {}
                let value =
                    |event| if let Event::Put(_, found) = event { Some(found.value.to_vec()) } else { None };
                watch.filter_map(move |event| ready(value(event.unwrap()))).boxed()
            }
        }
    }
}

/// Prints the cells of a row for `benches/watch.sh`. `what` is `keys`, `prefix` or `nothing`.
pub(super) async fn measure(store: Arc<Store>, what: &str, seconds: usize, keys: usize, rate: usize) {
    let prefix = format!("{:08x}/", rand::random::<u32>());
    let key = |number: usize| format!("{prefix}{:07}", number % keys);
    let put = |number: usize| Put { key: key(number).into(), value: format!("{number:0100}").into() };
    let stored = stream::iter(0..keys).map(|number| store.put(number, put(number))).buffer_unordered(256);
    assert!(stored.all(ready).await, "a put failed");
    let (begun, reported) = (Instant::now(), Arc::new(Mutex::new(vec![Vec::new(); keys])));
    let watched = match what {
        "keys" => (0..keys).map(key).collect(),
        "prefix" => vec![prefix.clone()],
        _ => Vec::new(),
    };
    for (caller, key) in watched.iter().enumerate() {
        let reported = reported.clone();
        tokio::spawn(store.watch(caller, key.clone()).await.for_each(move |value| {
            let number: usize = String::from_utf8(value).unwrap().parse().unwrap();
            reported.lock().unwrap()[number % keys].push((number, Instant::now()));
            ready(())
        }));
    }
    eprintln!("watching after {:.1?}", begun.elapsed());
    let (begun, mut puts) = (Instant::now(), JoinSet::new());
    for count in 0..seconds * rate {
        sleep_until(begun + Duration::from_secs(count as u64) / rate as u32).await;
        let (store, number, put) = (store.clone(), keys + count, put(keys + count));
        puts.spawn(async move {
            let sent = Instant::now();
            store.put(number, put).await.then(|| (number, sent, Instant::now()))
        });
    }
    let puts: Vec<_> = puts.join_all().await.into_iter().flatten().collect();
    let (ended, took) =
        (Instant::now(), puts.iter().map(|(_, sent, acknowledged)| *acknowledged - *sent).collect());
    print!("{:.0} | {:.2} | ", puts.len() as f64 / (ended - begun).as_secs_f64(), quantiles(took)[0]);
    if watched.is_empty() {
        return println!("– | – | – | –");
    }
    let delay = |(number, _, acknowledged): &(usize, Instant, Instant)| {
        let (_, at) =
            *reported.lock().unwrap()[number % keys].iter().find(|(reported, _)| reported >= number)?;
        Some(at.saturating_duration_since(*acknowledged))
    };
    while ended.elapsed() < MISSING_AFTER && puts.iter().rev().any(|put| delay(put).is_none()) {
        sleep(Duration::from_millis(100)).await;
    }
    let delays: Vec<_> = puts.iter().filter_map(delay).collect();
    let (missing, [median, p99, longest]) = (puts.len() - delays.len(), quantiles(delays));
    println!("{median:.2} | {p99:.1} | {longest:.0} | {missing}");
}

/// The median, the p99 and the longest of these times, in milliseconds.
fn quantiles(mut times: Vec<Duration>) -> [f64; 3] {
    times.sort_unstable();
    [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100].as_secs_f64() * 1e3)
}
