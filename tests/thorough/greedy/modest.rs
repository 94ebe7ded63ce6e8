//! A modest client that uses each feature. It sends its requests without retries, so it notices every refusal.

use crate::rig::{Node, keys_of};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use thrifty::Client;
use thrifty::client::{Group, GroupOptions, Lock, Shard};
use thrifty::core::record::ttl::Ttl;
use thrifty::wire::channel::{self, Channel};
use thrifty::wire::store::store_service_client::StoreServiceClient;
use thrifty::wire::store::{self as pb, transact_operation, watch_request};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tonic::{Request, Status, Streaming};

const PREFIX: &str = "key ";

/// The number of fields in its hash.
const FIELDS: usize = 2_000;

/// What it does again and again.
#[derive(Clone, Copy, Debug)]
pub(super) enum Use {
    Get,
    LargePut,
    Transaction,
    Listing,
    Watch,
    /// It publishes at its node, and subscribes at another one.
    Message,
    /// It reads a large hash, and moves a large job with a script that is too large to be a quick one.
    Collections,
}

impl Use {
    pub(super) const ALL: [Use; 7] =
        [Use::Get, Use::LargePut, Use::Transaction, Use::Listing, Use::Watch, Use::Message, Use::Collections];
}

#[derive(Clone)]
pub(super) struct Modest {
    node: StoreServiceClient<Channel>,
    /// Its node coordinates them.
    keys: Vec<String>,
    large: Bytes,
    pub(super) timeout: Duration,
    lock: Arc<Lock>,
    worker: Arc<(Group, Shard)>,
    /// Its connection for collections.
    worker_of_jobs: Arc<Mutex<BufReader<TcpStream>>>,
    /// Its publisher and its subscriber.
    redis: Arc<Mutex<[BufReader<TcpStream>; 2]>>,
}

fn put(key: &str, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() }
}

/// Sends a command of Redis, and reads so many lines. Fails if one is an error.
async fn exchange(stream: &mut BufReader<TcpStream>, command: &str, lines: usize) -> Result<(), Status> {
    stream.write_all(command.as_bytes()).await?;
    for _ in 0..lines {
        let mut line = String::new();
        if stream.read_line(&mut line).await? == 0 || line.starts_with('-') {
            return Err(Status::aborted(format!("it got {line:?}")));
        }
    }
    Ok(())
}

impl Modest {
    /// Takes its lock and its shard. Each lasts for three timeouts without a renewal.
    pub(super) async fn start(client: Client, nodes: &[Node<'_>], large: Bytes, timeout: Duration) -> Self {
        let node = &nodes[0];
        let connect =
            async |node: &Node<'_>| BufReader::new(TcpStream::connect(node.address()).await.unwrap());
        let mut redis = [connect(node).await, connect(&nodes[1]).await];
        exchange(&mut redis[1], "SUBSCRIBE modest\r\n", 6).await.unwrap();
        let (keys, client) = (keys_of(&client, node, 5), Arc::new(client));
        client.put(keys[0].clone(), "v").await.unwrap();
        let ttl = Ttl::from_ms(3 * timeout.as_millis() as u64).unwrap();
        let lock = client.lock(keys[4].clone(), ttl).await.unwrap();
        let group =
            client.group("modest", GroupOptions::new("worker").shards(1).lease(3 * timeout)).await.unwrap();
        while group.shards().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let shard = group.shards().remove(0);
        let node = StoreServiceClient::new(channel::lazy(&node.address().parse().unwrap(), None));
        Modest {
            node,
            keys,
            large,
            timeout,
            lock: lock.into(),
            worker: (group, shard).into(),
            worker_of_jobs: Arc::new(connect(&nodes[0]).await.into()),
            redis: Arc::new(redis.into()),
        }
    }

    /// Stores its collections.
    pub(super) fn store_collections(node: &Node<'_>) {
        let fields = Vec::from_iter((0..FIELDS).map(|field| (field, "v".repeat(100))));
        let jobs = vec!["j".repeat(20_000); 100];
        redis::pipe()
            .hset_multiple("cart", &fields)
            .rpush("jobs", jobs)
            .exec(&mut crate::rig::redis::connect(node))
            .unwrap();
    }

    /// What it has lost.
    pub(super) fn losses(&self) -> impl Iterator<Item = String> {
        let held = [("lock", self.lock.is_held()), ("shard", self.worker.1.is_held())];
        held.into_iter().filter(|(_, is_held)| !is_held).map(|(what, _)| format!("it has lost its {what}"))
    }

    pub(super) async fn make(&self, what: Use) -> Result<(), Status> {
        let (mut node, keys) = (self.node.clone(), &self.keys);
        match what {
            Use::Get => {
                node.get(self.timed(pb::GetRequest { key: keys[0].clone().into(), ..Default::default() }))
                    .await?;
            }
            Use::LargePut => _ = node.put(self.timed(put("modest", self.large.clone()))).await?,
            Use::Transaction => {
                let operation = |key: &String| pb::TransactOperation {
                    operation: Some(transact_operation::Operation::Put(put(key, "v"))),
                };
                let operations = keys[1..3].iter().map(operation).collect();
                node.transact(self.timed(pb::TransactRequest { operations, ..Default::default() })).await?;
            }
            Use::Listing => {
                let scan = pb::ScanRequest { prefix: PREFIX.into(), ..Default::default() };
                let (mut pages, mut count) = (node.scan(self.timed(scan)).await?.into_inner(), 0);
                while let Some(page) = pages.message().await? {
                    count += page.items.len();
                }
                assert!(count >= 2, "{count} keys");
            }
            Use::Message => {
                let [publisher, subscriber] = &mut *self.redis.lock().await;
                let both = async {
                    exchange(publisher, "PUBLISH modest v\r\n", 1).await?;
                    exchange(subscriber, "", 7).await
                };
                let late = |_elapsed| Status::deadline_exceeded("no message");
                tokio::time::timeout(self.timeout, both).await.map_err(late)??;
            }
            Use::Collections => {
                let redis = &mut *self.worker_of_jobs.lock().await;
                let script = "local large = ('x'):rep(2e6) return redis.call('rpush', KEYS[1], redis.call('lpop', KEYS[1]))";
                let both = async {
                    exchange(redis, "HGETALL cart\r\n", 1 + 4 * FIELDS).await?;
                    exchange(redis, &format!("EVAL \"{script}\" 1 jobs\r\n"), 1).await
                };
                let late = |_elapsed| Status::deadline_exceeded("no reply");
                tokio::time::timeout(self.timeout, both).await.map_err(late)??;
            }
            Use::Watch => {
                let scope = Some(watch_request::Scope::Key(keys[3].clone().into()));
                let mut watch =
                    node.watch(pb::WatchRequest { scope, ..Default::default() }).await?.into_inner();
                self.watch_until(&mut watch, |events| events.synced).await?;
                node.put(self.timed(put(&keys[3], "v"))).await?;
                self.watch_until(&mut watch, |events| !events.changes.is_empty()).await?;
            }
        }
        Ok(())
    }

    fn timed<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    async fn watch_until(
        &self,
        watch: &mut Streaming<pb::WatchResponse>,
        is_wanted: impl Fn(pb::WatchResponse) -> bool,
    ) -> Result<(), Status> {
        let wait = async {
            while !is_wanted(watch.message().await?.ok_or_else(|| Status::aborted("the watch has ended"))?) {}
            Ok(())
        };
        tokio::time::timeout(2 * self.timeout, wait)
            .await
            .map_err(|_elapsed| Status::deadline_exceeded("no event"))?
    }
}
