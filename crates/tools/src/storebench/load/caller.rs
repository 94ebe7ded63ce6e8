//! One caller: the loop that sends requests and measures them.

use super::options::Load;
use super::random::Random;
use super::schedule::Schedule;
use super::workload::{Call, CallKind, KEY_PREFIX, Workload};
use crate::storebench::report::tally::{Ended, Tally};
use bytes::Bytes;
use futures_util::future::try_join;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use thrifty_client::client::{Client, ClientError, Found, Item, PutOptions, ScanOptions, Transaction};
use thrifty_core::request::change::Condition;
use thrifty_core::ring::layout::Layout;
use thrifty_wire::channel::Channel;
use thrifty_wire::convert::{self, Cursor};
use thrifty_wire::store::store_service_client::StoreServiceClient;
use thrifty_wire::store::{GetRequest, Options, PutRequest};
use tonic::{Code, Request, Status};

/// Sends requests when the schedule allows it, until the phase ends. All callers share one tally, because its
/// histograms take half a megabyte and there may be very many callers.
pub(crate) async fn call(
    mut caller: Caller,
    workload: Arc<Workload>,
    schedule: Arc<Schedule>,
    seed: u64,
    tally: Arc<Mutex<Tally>>,
) {
    let mut random = Random::new(seed);
    // This reads the clock only once per request: the end of one request is the start of the next.
    let mut now = Instant::now();
    while let Some(turn) = schedule.take(now).await {
        let ended = caller.carry_out(workload.ask(turn.number, &mut random), &workload, &mut random).await;
        now = Instant::now();
        let latency = now.saturating_duration_since(turn.start);
        tally.lock().ended(now, latency, ended);
    }
}

/// Carries out requests.
pub(crate) struct Caller {
    client: Arc<Client>,
    unary: Option<Unary>,
}

impl Caller {
    pub(crate) fn new(client: &Arc<Client>, load: &Load) -> Self {
        Caller { client: client.clone(), unary: load.unary.then(|| Unary::new(client, load)) }
    }

    async fn carry_out(&mut self, ask: Call, workload: &Workload, random: &mut Random) -> Ended {
        let (client, Call { kind, key, value }) = (&self.client, ask);
        match (kind, &mut self.unary) {
            (CallKind::Get, Some(unary)) => Ended::Read(unary.get(key).await),
            (CallKind::Get, None) => Ended::Read(client.get(key).await.map(|found| found.is_some())),
            (CallKind::Scan, _) => Ended::Read(self.scan(key, workload.length()).await),
            (CallKind::Put, Some(unary)) => Ended::Write(unary.put(key, value).await),
            (CallKind::Put | CallKind::Insert, _) => Ended::Write(client.put(key, value).await.map(drop)),
            (CallKind::Delete, _) => Ended::Write(client.delete(key).await.map(drop)),
            (CallKind::Replace, _) => {
                let options = PutOptions { condition: Some(Condition::Present), ..PutOptions::default() };
                Ended::Write(client.put_with(key, value, options).await.map(drop))
            }
            (CallKind::Modify, _) => Ended::Write(match client.get(key.clone()).await {
                Ok(_) => client.put(key, value).await.map(drop),
                Err(error) => Err(error),
            }),
            (CallKind::Transfer, _) => {
                Ended::Write(self.transfer(&key, &workload.other_key(&key, random)).await)
            }
            (CallKind::Increments, _) => {
                let other = workload.other_key(&key, random);
                let transfer = Transaction::new().increment(key, -1, None).increment(other, 1, None);
                Ended::Write(client.commit(transfer).await.map(drop).map_err(ClientError::from))
            }
            (CallKind::Batch, _) => {
                let others = (1..workload.length()).map(|number| workload.ask(number.into(), random));
                let asks = std::iter::once(Call { kind, key, value }).chain(others);
                let items = asks.map(|ask| Item::Put(ask.key, ask.value, PutOptions::default())).collect();
                Ended::Write(client.batch(items).await.into_iter().try_for_each(|result| result.map(drop)))
            }
        }
    }

    /// Moves 1 from one key to another.
    async fn transfer(&self, from: &Bytes, to: &Bytes) -> Result<(), ClientError> {
        self.client
            .transact(async |tx| {
                let (payer, payee) = try_join(tx.get(from.clone()), tx.get(to.clone())).await?;
                tx.put(from.clone(), balance(payer)?.saturating_sub(1).to_string());
                tx.put(to.clone(), balance(payee)?.saturating_add(1).to_string());
                Ok(())
            })
            .await
    }

    /// Reads so many keys after this one. Returns whether there were any.
    async fn scan(&self, after: Bytes, length: u16) -> Result<bool, ClientError> {
        let segment = self.client.layout().segment(&after);
        let page_token = convert::page_token_to(&Cursor { segment, after });
        let limit = length.into();
        let options = ScanOptions { prefix: KEY_PREFIX.into(), page_token, limit, ..ScanOptions::default() };
        let mut scan = self.client.scan(options);
        let mut found = false;
        while let Some(item) = scan.next().await {
            item?;
            found = true;
        }
        Ok(found)
    }
}

/// The number under a key; 0 if it has no value.
fn balance(found: Option<Found>) -> Result<i64, ClientError> {
    let number = found.map_or(Some(0), |found| str::from_utf8(&found.value).ok()?.parse().ok());
    number
        .ok_or_else(|| ClientError::Invalid("a value is not a number: --preload replaces all values".into()))
}

/// Sends each put and get as a gRPC call of its own, to the key's first coordinator.
struct Unary {
    layout: Arc<Layout>,
    /// A client for each member.
    stores: Vec<StoreServiceClient<Channel>>,
    options: Option<Options>,
    timeout: Duration,
}

impl Unary {
    fn new(client: &Client, load: &Load) -> Self {
        let layout = client.layout();
        let stores = layout.members.iter().map(|member| client.store_at(&member.address)).collect();
        let consistency = convert::consistency_to(load.consistency.into());
        let options = Some(Options { consistency, ..Options::default() });
        Unary { layout, stores, options, timeout: load.connect.timeout() }
    }

    fn store(&mut self, key: &[u8]) -> &mut StoreServiceClient<Channel> {
        let first = self.layout.coordinators(self.layout.segment(key)).first().copied();
        let member = self.layout.members.iter().position(|member| Some(member.id) == first);
        &mut self.stores[member.unwrap_or(0)]
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), ClientError> {
        let put = PutRequest { key: key.clone(), value, options: self.options, ..PutRequest::default() };
        let request = self.request(put);
        self.store(&key).put(request).await?;
        Ok(())
    }

    async fn get(&mut self, key: Bytes) -> Result<bool, ClientError> {
        let request =
            self.request(GetRequest { key: key.clone(), options: self.options, ..Default::default() });
        match self.store(&key).get(request).await {
            Ok(_) => Ok(true),
            Err(status) if Status::code(&status) == Code::NotFound => Ok(false),
            Err(status) => Err(status.into()),
        }
    }
}
