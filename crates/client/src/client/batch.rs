//! Batches: many requests at once, grouped by the node that coordinates them and sent in parallel.

use super::calls::{Op, after_failure};
use super::{Client, ClientError, Found, PutOptions, Written, found, written};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use prost::Message;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;
use thrifty_core::request::change::Condition;
use thrifty_core::ring::node::Address;
use thrifty_wire::convert;
use thrifty_wire::status;
use thrifty_wire::store::{
    BatchItem, BatchRequest, BatchResult, DeleteRequest, GetRequest, batch_item, batch_result,
};
use tokio::time::Instant;
use tonic::{Code, Status};

/// The most items in one call, which is the limit of a node.
const MAX_ITEMS: usize = 1000;

/// A call is complete once it has this many bytes. Even if its last item is the largest possible, the call is within
/// the limit of a node.
const MAX_BYTES: usize = 2 << 20;

/// The most reads that are repeated on their own at the same time.
const BY_THEMSELVES: usize = 16;

/// The pause before failed items are retried.
const PAUSE: Duration = Duration::from_millis(50);

/// One request of a batch.
#[derive(Clone, Debug)]
pub enum Item {
    /// Stores a value under a key.
    Put(Bytes, Bytes, PutOptions),
    /// The value under a key.
    Get(Bytes),
    /// Deletes a key, if the condition holds.
    Delete(Bytes, Option<Condition>),
}

/// The result of an item that succeeded.
#[derive(Clone, Debug)]
pub enum Done {
    /// A put or delete.
    Written(Written),
    /// A get; `None` if the key doesn't exist.
    Got(Option<Found>),
}

/// An item and its result so far.
struct Sent {
    key: Bytes,
    op: Op,
    item: BatchItem,
    /// Whether the order of this item doesn't matter: no other item has the same key, or none of them writes. Only then
    /// may it be retried, because a retry would come after the others.
    free: bool,
    ended: Result<batch_result::Result, Status>,
}

impl Client {
    /// Carries out any number of requests, and returns a result for each, in the same order. Requests for the same key
    /// are carried out in order, others in parallel.
    ///
    /// A large batch is sent in several calls, each of which may take up to the
    /// [timeout](super::ClientConfig::timeout).
    pub async fn batch(&self, items: Vec<Item>) -> Vec<Result<Done, ClientError>> {
        let deadline = Instant::now() + self.config.timeout;
        let mut sent: Vec<Sent> = items.into_iter().map(|item| self.to_send(item)).collect();
        let mut of_key: HashMap<Bytes, (usize, bool)> = HashMap::new();
        for sent in &sent {
            let (items, writes) = of_key.entry(sent.key.clone()).or_default();
            (*items, *writes) = (*items + 1, *writes || sent.op == Op::Write);
        }
        for sent in &mut sent {
            let (items, writes) = of_key[&sent.key];
            sent.free = items == 1 || !writes;
        }
        let mut left: Vec<usize> = (0..sent.len()).collect();
        loop {
            let calls = self.by_node(&sent, &left).into_values().map(|some| self.send_all(&sent, some));
            for (at, ended) in join_all(calls).await.into_iter().flatten() {
                sent[at].ended = ended;
            }
            left.retain(|at| sent[*at].may_come_right());
            if left.is_empty() || Instant::now() + PAUSE >= deadline {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        let results = sent.into_iter().map(|sent| async {
            match sent.is_better_read_by_itself() {
                true => self.get(sent.key).await.map(Done::Got),
                false => self.result(sent),
            }
        });
        futures_util::stream::iter(results).buffered(BY_THEMSELVES).collect().await
    }

    fn to_send(&self, item: Item) -> Sent {
        let options = self.options();
        let (key, op, item) = match item {
            Item::Put(key, value, options) => {
                (key.clone(), Op::Write, batch_item::Item::Put(self.put_request(key, value, options)))
            }
            Item::Get(key) => (
                key.clone(),
                Op::Read,
                batch_item::Item::Get(GetRequest { key, options, ..Default::default() }),
            ),
            Item::Delete(key, condition) => {
                let condition = condition.map(convert::condition_to);
                (key.clone(), Op::Write, batch_item::Item::Delete(DeleteRequest { key, options, condition }))
            }
        };
        let ended = Err(Status::unknown("not sent"));
        Sent { key, op, item: BatchItem { item: Some(item) }, free: true, ended }
    }

    /// Groups items by the node that coordinates them.
    fn by_node(&self, sent: &[Sent], items: &[usize]) -> BTreeMap<Address, Vec<usize>> {
        let mut by_node: BTreeMap<Address, Vec<usize>> = BTreeMap::new();
        let op = if items.iter().all(|at| sent[*at].op == Op::Read) { Op::Read } else { Op::Write };
        let nodes = self.ring.firsts(items.iter().map(|at| &sent[*at].key[..]), op);
        for (at, node) in items.iter().zip(nodes) {
            by_node.entry(node.address.clone()).or_default().push(*at);
        }
        by_node
    }

    /// Sends the items of one node, in as many calls as the limits require.
    async fn send_all(
        &self,
        sent: &[Sent],
        items: Vec<usize>,
    ) -> Vec<(usize, Result<batch_result::Result, Status>)> {
        let mut ended = Vec::with_capacity(items.len());
        let mut rest = &items[..];
        while let [first, ..] = rest {
            let (mut count, mut bytes) = (0, 0);
            while count < rest.len().min(MAX_ITEMS) && bytes < MAX_BYTES {
                bytes += sent[rest[count]].item.encoded_len();
                count += 1;
            }
            let (call, others) = rest.split_at(count);
            let reads = call.iter().all(|at| sent[*at].op == Op::Read);
            let op = if reads { Op::Read } else { Op::Write };
            let request = BatchRequest { items: call.iter().map(|at| sent[*at].item.clone()).collect() };
            let answered = self.call(&sent[*first].key, op, request).await;
            ended.extend(match answered {
                Ok(response) => {
                    call.iter().copied().zip(results(response.results, count)).collect::<Vec<_>>()
                }
                Err(status) => call.iter().map(|at| (*at, Err(status.clone()))).collect(),
            });
            rest = others;
        }
        ended
    }

    fn result(&self, Sent { op, ended, .. }: Sent) -> Result<Done, ClientError> {
        match ended {
            Ok(batch_result::Result::Put(put)) => {
                self.seen(put.epoch);
                Ok(Done::Written(written(put.version, put.consistency)))
            }
            Ok(batch_result::Result::Delete(delete)) => {
                self.seen(delete.epoch);
                Ok(Done::Written(written(delete.version, delete.consistency)))
            }
            Ok(batch_result::Result::Get(get)) => {
                self.seen(get.epoch);
                Ok(Done::Got(Some(found(get))))
            }
            Ok(batch_result::Result::Failure(failure)) => match status::of_failure(failure) {
                status if op == Op::Read && status.code() == Code::NotFound => Ok(Done::Got(None)),
                status if op == Op::Read => Err(ClientError::of_read(status)),
                status => Err(status.into()),
            },
            Err(status) if op == Op::Read => Err(ClientError::of_read(status)),
            Err(status) => Err(status.into()),
        }
    }
}

impl Sent {
    /// Whether a retry is safe and may succeed.
    fn may_come_right(&self) -> bool {
        match &self.ended {
            Ok(batch_result::Result::Failure(failure)) if self.free => {
                after_failure(&status::of_failure(failure.clone()), self.op)
            }
            // If the whole call failed, it was already retried.
            _ => false,
        }
    }

    /// Whether this is a read that failed because of other items in its call. Either their values left no room for its
    /// own, or the call failed and contained writes that may not be retried.
    fn is_better_read_by_itself(&self) -> bool {
        let for_others = match &self.ended {
            Ok(batch_result::Result::Failure(failure)) => failure.code == i32::from(Code::OutOfRange),
            Ok(_) => false,
            Err(_) => true,
        };
        self.free && self.op == Op::Read && for_others
    }
}

/// One result per item, even if the node's answer has fewer.
fn results(
    results: Vec<BatchResult>,
    count: usize,
) -> impl Iterator<Item = Result<batch_result::Result, Status>> {
    let missing = || status::unknown(Code::Aborted, "the answer has no result for this request");
    let told = results.into_iter().map(|result| result.result).chain(std::iter::repeat(None));
    told.take(count).map(move |result| result.ok_or_else(missing))
}
