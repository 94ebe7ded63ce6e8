//! Routers: a copy of a group's table in memory, which a task keeps current.

use super::nodes::Nodes;
use super::{GroupTable, Owner, Worker, WorkerState};
use crate::client::routes::Ring;
use crate::client::{Client, ClientError};
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::group::GroupName;
use thrifty_wire::channel::within;
use thrifty_wire::group::{WatchGroupRequest, WatchGroupResponse};
use thrifty_wire::status;
use tokio::sync::watch;
use tonic::Status;

/// A call has failed after this time without a message, because three heartbeats are missing.
const SILENCE: Duration = Duration::from_secs(15);

type Messages = BoxStream<'static, Result<WatchGroupResponse, Status>>;

/// Knows the workers of a group, and the owner of each key. While no node answers, it keeps what it knew last. Cheap to
/// clone; its task ends with the last clone.
#[derive(Clone, Debug)]
pub struct Router(watch::Receiver<GroupTable>);

impl Client {
    /// Follows a group, which need not exist yet. Returns when it knows the current table.
    pub async fn router(self: &Arc<Self>, group: &str) -> Result<Router, ClientError> {
        Router::start(self.clone(), group.parse()?).await
    }
}

impl Router {
    pub(super) async fn start(client: Arc<Client>, group: GroupName) -> Result<Self, ClientError> {
        let mut calls = Calls { timeout: client.config.timeout, nodes: Nodes::new(client, &group), group };
        let (first, messages) = calls.open().await?;
        let (table, router) = watch::channel(first);
        tokio::spawn(async move {
            tokio::select! {
                () = table.closed() => {}
                () = calls.follow(messages, &table) => {}
            }
        });
        Ok(Router(router))
    }

    /// The worker that has a key; `None` while its shard has no holder.
    pub fn owner(&self, key: impl AsRef<[u8]>) -> Option<Owner> {
        self.0.borrow().owner(key)
    }

    /// The active workers, by name.
    pub fn workers(&self) -> Vec<Worker> {
        active(&self.0.borrow()).cloned().collect()
    }

    /// Waits until the active workers differ from these, and returns them.
    pub async fn workers_after(&mut self, known: &[Worker]) -> Vec<Worker> {
        let _the_task_outlives_this = self.0.wait_for(|table| !active(table).eq(known)).await.is_ok();
        self.workers()
    }

    /// A copy of the table.
    pub fn table(&self) -> GroupTable {
        self.0.borrow().clone()
    }

    /// Waits until the table has changed since this was last called.
    pub async fn changed(&mut self) {
        let _the_task_outlives_this = self.0.changed().await;
    }
}

fn active(table: &GroupTable) -> impl Iterator<Item = &Worker> {
    table.workers().filter(|worker| worker.state == WorkerState::Active)
}

/// The calls of a router.
struct Calls {
    nodes: Nodes,
    group: GroupName,
    timeout: Duration,
}

impl Calls {
    /// Calls one node after the other, until one sends the whole table.
    async fn open(&mut self) -> Result<(GroupTable, Messages), ClientError> {
        loop {
            let request = WatchGroupRequest { group: self.group.to_string() };
            let mut messages = self
                .nodes
                .call(Ring::watch_channel, |mut node| async move { node.watch_group(request).await });
            match next(&mut messages, self.timeout).await {
                Ok(first) => {
                    self.nodes.answered();
                    return Ok((first.changes.unwrap_or_default().into(), messages));
                }
                Err(status) => self.nodes.failed(status).map_or(Ok(()), Err)?,
            }
        }
    }

    /// Keeps a table current. It never returns.
    async fn follow(&mut self, mut messages: Messages, table: &watch::Sender<GroupTable>) {
        loop {
            match next(&mut messages, SILENCE).await {
                Ok(WatchGroupResponse { changes: Some(changes) }) => {
                    table.send_modify(|it| it.apply(changes))
                }
                Ok(_heartbeat) => {}
                Err(status) => {
                    self.nodes.failed(status);
                    let whole;
                    (whole, messages) = self.open_again().await;
                    table.send_if_modified(|table| std::mem::replace(table, whole) != *table);
                }
            }
        }
    }

    async fn open_again(&mut self) -> (GroupTable, Messages) {
        let mut has_warned = false;
        loop {
            match self.open().await {
                Ok(opened) => return opened,
                Err(_) if has_warned => {}
                Err(error) => {
                    tracing::warn!(target: "thrifty::client::group::router", group = %self.group, %error, "a router keeps its last table")
                }
            }
            has_warned = true;
        }
    }
}

async fn next(messages: &mut Messages, time: Duration) -> Result<WatchGroupResponse, Status> {
    within(time, messages.try_next()).await?.ok_or_else(|| status::unavailable("the node has ended the call"))
}
