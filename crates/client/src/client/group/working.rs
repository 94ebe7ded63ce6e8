//! The task of a worker: it carries the messages of the [`Worker`], and starts and stops shards as that says.

use super::failures::Failures;
use super::nodes::{Nodes, is_final};
use super::shard::Stage;
use super::writes::MOST_TRANSACTIONS;
use super::{CleanupError, Run, Shard};
use crate::client::connection::wrong_answer;
use crate::client::routes::Ring;
use crate::client::{Client, ClientError};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use parking_lot::{Mutex, RwLock};
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use thrifty_core::group::{Assignment, Grant, GroupName, Order, Renewal, WorkError, Worker};
use thrifty_core::ring::node::Moment;
use thrifty_core::ring::token::{Segment, SegmentCount, Token};
use thrifty_wire::group::{self as pb, Join, WorkRequest, WorkResponse};
use thrifty_wire::{convert, status};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tonic::Status;

/// The longest sleep. Timers stand still while the machine is suspended, so the task looks at its clock this often.
const LONGEST_SLEEP: Duration = Duration::from_secs(1);

/// A steady clock that goes on while the machine is suspended, in whole milliseconds as in the protocol.
#[doc(hidden)]
pub fn now() -> Moment {
    #[cfg(target_os = "linux")]
    let time = clock_gettime(ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    let time = clock_gettime(ClockId::Monotonic);
    Duration::from_millis(time.tv_sec as u64 * 1000 + time.tv_nsec as u64 / 1_000_000)
}

/// What the task shares with its group and its shards.
pub(super) struct Shared {
    pub(super) client: Arc<Client>,
    pub(super) group: GroupName,
    /// The worker's name.
    pub(super) name: String,
    pub(super) count: OnceLock<SegmentCount>,
    /// [`Worker::until`], in milliseconds.
    until_ms: AtomicU64,
    shards: RwLock<BTreeMap<u32, Shard>>,
    /// Limits the writes through all shards.
    pub(super) transactions: Semaphore,
    pub(super) cleanups: Mutex<Option<CleanupError>>,
    pub(super) failures: Mutex<Failures>,
    /// Why the ring refuses the worker a lease for good.
    pub(super) refusal: watch::Sender<Option<ClientError>>,
}

impl Shared {
    pub(super) fn has_lease(&self) -> bool {
        !self.lease_left().is_zero()
    }

    pub(super) fn lease_left(&self) -> Duration {
        Duration::from_millis(self.until_ms.load(Ordering::Acquire)).saturating_sub(now())
    }

    pub(super) fn shard_of(&self, key: &[u8]) -> Option<Shard> {
        self.shard(self.count.get()?.segment(Token::of(key)))
    }

    pub(super) fn shards(&self) -> Vec<Shard> {
        let all = self.shards.read();
        all.values().filter(|shard| shard.is_kept()).cloned().collect()
    }

    /// Waits until all shards but this one are lost or released.
    pub(super) async fn others_have_ended(&self, own: u32) {
        let another = || self.shards.read().values().find(|it| it.number() != own && it.is_held()).cloned();
        while let Some(shard) = another() {
            shard.lost().await;
        }
    }

    fn shard(&self, number: Segment) -> Option<Shard> {
        self.shards.read().get(&number.0.into()).cloned()
    }
}

struct Working {
    shared: Arc<Shared>,
    join: Join,
    run: Option<Run>,
    worker: Worker,
    orders: Vec<Order>,
    nodes: Nodes,
    /// The two directions of the current call.
    renewals: watch::Sender<Renewal>,
    responses: BoxStream<'static, Result<WorkResponse, Status>>,
    /// [`WorkResponse::claims`].
    claims: Arc<str>,
    running: JoinSet<(Shard, Option<String>)>,
    /// Gets the first lease, or the reason why there is none.
    joined: Option<oneshot::Sender<Result<(), ClientError>>>,
    /// Until when the worker tries to join a ring that is unavailable.
    join_by: Moment,
    /// Whether the log has said that no node renews the lease.
    has_warned: bool,
}

/// Starts the task, and waits for the first lease. The worker leaves when `left` ends.
pub(super) async fn start(
    client: Arc<Client>,
    group: GroupName,
    join: Join,
    run: Option<Run>,
    left: oneshot::Receiver<()>,
) -> Result<(Arc<Shared>, JoinHandle<()>), ClientError> {
    let (nodes, (joined, has_joined)) = (Nodes::new(client.clone(), &group), oneshot::channel());
    let (count, until_ms, shards, cleanups, failures, refusal) = Default::default();
    let (name, transactions) = (join.name.clone(), Semaphore::new(MOST_TRANSACTIONS));
    let shared = Arc::new(Shared {
        client,
        group,
        name,
        count,
        until_ms,
        shards,
        transactions,
        cleanups,
        failures,
        refusal,
    });
    let working = Working {
        shared: shared.clone(),
        worker: Worker::new(Duration::from_millis(join.lease_ms.into())),
        join,
        run,
        orders: Vec::new(),
        nodes,
        renewals: watch::Sender::default(),
        responses: stream::pending().boxed(),
        claims: Arc::default(),
        running: JoinSet::new(),
        joined: Some(joined),
        join_by: now() + shared.client.config.timeout,
        has_warned: false,
    };
    let task = tokio::spawn(working.run(left));
    has_joined.await.unwrap_or_else(|_| Err(ClientError::Unavailable("the runtime is ending".into())))?;
    Ok((shared, task))
}

impl Working {
    async fn run(mut self, mut left: oneshot::Receiver<()>) {
        let mut is_leaving = false;
        self.call();
        loop {
            let due = self.advance();
            self.log_omitted_failures(now());
            if is_leaving && self.worker.is_idle() && !self.shared.has_lease() {
                break;
            }
            tokio::select! {
                _ = &mut left, if !is_leaving => {
                    is_leaving = true;
                    self.worker.leave(&mut self.orders);
                }
                Some(Ok(ended)) = self.running.join_next() => {
                    self.ended(ended);
                    // Shards that end together are released together.
                    tokio::task::yield_now().await;
                    while let Some(Ok(ended)) = self.running.try_join_next() {
                        self.ended(ended);
                    }
                }
                response = self.responses.next() => match response {
                    None if is_leaving && self.worker.is_idle() => break,
                    None => self.failed(status::unavailable("the node has ended the call")),
                    Some(response) => response.and_then(|it| self.assigned(it)).unwrap_or_else(|why| self.failed(why)),
                },
                () = tokio::time::sleep(due.saturating_sub(now()).min(LONGEST_SLEEP)) => {}
            }
        }
        self.log_omitted_failures(Moment::MAX);
    }

    fn log_omitted_failures(&self, now: Moment) {
        let count = self.shared.failures.lock().take_omitted(now);
        if count > 0 {
            tracing::warn!(target: "thrifty::client::group::working", group = %self.shared.group, "the work on shards has failed {count} more times");
        }
    }

    /// Carries out all orders. Returns when the next ones are due.
    fn advance(&mut self) -> Moment {
        loop {
            let due = self.worker.advance(now(), &mut self.orders);
            if self.orders.is_empty() {
                return due;
            }
            std::mem::take(&mut self.orders).into_iter().for_each(|order| self.carry_out(order));
        }
    }

    fn carry_out(&mut self, order: Order) {
        match order {
            Order::Send(renewal) => _ = self.renewals.send_replace(renewal),
            Order::Reconnect => {
                let error = self.nodes.is_silent();
                self.call_again(error);
            }
            Order::HandOver(number) => _ = self.shared.shard(number).map(|shard| shard.reach(Stage::Revoked)),
            Order::Abandon(number) => _ = self.shared.shard(number).map(|shard| shard.reach(Stage::Gone)),
            Order::Start(number, token) => {
                let shard = Shard::new(self.shared.clone(), number.0.into(), token, self.claims.clone());
                self.shared.shards.write().insert(shard.number(), shard.clone());
                self.running.spawn(shard.work(self.run.clone()));
            }
        }
    }

    /// Calls the next node.
    fn call(&mut self) {
        self.renewals = watch::Sender::default();
        let unsent = (self.renewals.subscribe(), Some(self.join.clone()));
        let requests = stream::unfold(unsent, |(mut renewals, join)| async move {
            renewals.changed().await.ok()?;
            let request = request(&renewals.borrow_and_update(), join);
            Some((request, (renewals, None)))
        });
        self.responses = self
            .nodes
            .call(Ring::worker_channel, |mut node| async move { node.work(requests).await }.boxed());
        self.worker.connected(now());
    }

    fn failed(&mut self, status: Status) {
        let error = self.nodes.failed(status);
        self.call_again(error);
    }

    /// Reports why all nodes have failed, if they have, and calls the next one.
    fn call_again(&mut self, error: Option<ClientError>) {
        if error.as_ref().is_some_and(is_final) && !self.shared.has_lease() {
            self.shared.refusal.send_replace(error.clone());
        }
        match (error, self.joined.take()) {
            (Some(error), Some(joined)) if is_final(&error) || now() >= self.join_by => {
                _ = joined.send(Err(error))
            }
            (Some(error), None) if !std::mem::replace(&mut self.has_warned, true) => {
                tracing::warn!(target: "thrifty::client::group::working", group = %self.shared.group, %error, "no node renews this worker's lease");
            }
            (_, joined) => self.joined = joined,
        }
        self.call();
    }

    fn assigned(&mut self, response: WorkResponse) -> Result<(), Status> {
        let grant = |it: &pb::Grant| {
            let shard = convert::segment(it.shard).map_err(|_no_shard| wrong_answer())?;
            Ok(Grant { shard, fence: it.token, is_revoked: it.revoked })
        };
        let assignment = Assignment {
            answers: Duration::from_millis(response.answers_ms),
            is_renewed: response.renewed,
            revision: response.revision,
            shards: SegmentCount::new(response.shards.into()).map_err(|_no_count| wrong_answer())?,
            grants: response.grants.iter().map(grant).collect::<Result<_, Status>>()?,
        };
        self.nodes.answered();
        self.claims = response.claims.into();
        // The group may be made again, as in a new ring. Its keys must stay in their shards then.
        self.join.shards = Some(self.shared.count.get_or_init(|| assignment.shards).get() as u32);
        self.worker.assigned(&assignment, now(), &mut self.orders);
        // Shards that were lost are marked before the new lease counts, and new ones begin after that.
        let (starts, others) =
            self.orders.drain(..).partition::<Vec<_>, _>(|order| matches!(order, Order::Start(..)));
        others.into_iter().for_each(|order| self.carry_out(order));
        self.shared.until_ms.store(self.worker.until().as_millis() as u64, Ordering::Release);
        starts.into_iter().for_each(|order| self.carry_out(order));
        if self.shared.has_lease() {
            self.has_warned = false;
            self.shared.refusal.send_if_modified(|refusal| refusal.take().is_some());
            self.joined.take().map(|joined| joined.send(Ok(())));
        }
        Ok(())
    }

    /// [`Shard::work`] has returned.
    fn ended(&mut self, (shard, error): (Shard, Option<String>)) {
        let number = Segment(shard.number() as u16);
        if let Some(error) = error {
            self.worker.give_back(WorkError::new(number, &error));
        }
        if shard.has_holds() {
            self.running.spawn(shard.work(None));
        } else {
            shard.reach(Stage::Gone);
            self.shared.shards.write().remove(&shard.number());
            self.worker.finished(number);
        }
    }
}

fn request(renewal: &Renewal, join: Option<Join>) -> WorkRequest {
    WorkRequest {
        join,
        sent_ms: renewal.sent.as_millis() as u64,
        revision: renewal.revision,
        holding: renewal.holding.iter().map(|shard| shard.0.into()).collect(),
        returning: renewal.returning.iter().map(|shard| shard.0.into()).collect(),
        error: renewal.error.as_ref().map(|it| pb::WorkError {
            shard: it.shard.0.into(),
            text: it.text().into(),
            worker: String::new(),
        }),
        leaving: renewal.is_leaving,
    }
}
