//! A group as others see it: its workers, and the holder of each shard.

use super::WorkerState;
use super::nodes::{Service, error, is_final, service};
use crate::client::calls::{Op, explained, made_here};
use crate::client::{Client, ClientError, no_node};
use std::collections::BTreeMap;
use thrifty_core::group::{GroupName, MAX_SHARDS};
use thrifty_core::ring::token::{SegmentCount, Token};
use thrifty_wire::channel::within;
use thrifty_wire::group as pb;
use tonic::{Code, Request, Response, Status};

/// A worker of a group.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Worker {
    /// Its name.
    pub name: String,
    /// Where others reach it; may be empty.
    pub address: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its weight.
    pub weight: u32,
    /// What it does.
    pub state: WorkerState,
}

/// The holder of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Owner {
    /// The worker.
    pub worker: Worker,
    /// The number of the shard.
    pub shard: u32,
    /// The worker's token for it.
    pub token: u64,
}

/// The size of a group.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub struct GroupSummary {
    /// Its name.
    pub name: String,
    /// The number of its workers that have a lease.
    pub workers: u32,
    /// The number of its shards.
    pub shards: u32,
    /// How many of them have no holder.
    pub without_holder: u32,
    /// How many of them [keep failing](GroupTable::failing).
    pub failing: u32,
    /// A disk has lost its state, so all these numbers are 0. It can only be removed.
    pub is_lost: bool,
}

/// Why the work on a shard has failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("shard {shard} at {worker}: {text}")]
#[non_exhaustive]
pub struct WorkError {
    /// The number of the shard.
    pub shard: u32,
    /// The name of the worker.
    pub worker: String,
    /// The error.
    pub text: String,
}

/// A group at one moment. It has no shards until the first worker has joined.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupTable {
    revision: u64,
    workers: BTreeMap<String, Worker>,
    /// For each shard, the name of its holder and the token.
    holders: Vec<Option<(String, u64)>>,
    failing: Vec<u32>,
    last_error: Option<WorkError>,
}

impl GroupTable {
    /// A number that grows with each change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The number of shards.
    pub fn shards(&self) -> u32 {
        self.holders.len() as u32
    }

    /// All workers, by name.
    pub fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers.values()
    }

    /// The shard of a key.
    pub fn shard(&self, key: impl AsRef<[u8]>) -> Option<u32> {
        Some(SegmentCount::new(self.shards().into()).ok()?.segment(Token::of(key.as_ref())).0.into())
    }

    /// The holder of a key's shard.
    pub fn owner(&self, key: impl AsRef<[u8]>) -> Option<Owner> {
        self.holder(self.shard(key)?)
    }

    /// The holder of a shard.
    pub fn holder(&self, shard: u32) -> Option<Owner> {
        let (name, token) = self.holders.get(shard as usize)?.as_ref()?;
        Some(Owner { worker: self.workers.get(name)?.clone(), shard, token: *token })
    }

    /// The shards of each worker that has any, by its name.
    pub fn shares(&self) -> BTreeMap<&str, Vec<u32>> {
        let mut shares = BTreeMap::<_, Vec<_>>::new();
        for (shard, (name, _)) in
            (0..).zip(&self.holders).filter_map(|(shard, it)| Some((shard, it.as_ref()?)))
        {
            shares.entry(name.as_str()).or_default().push(shard);
        }
        shares
    }

    /// The shards that have failed twice or more, with less than five minutes in between and since.
    pub fn failing(&self) -> &[u32] {
        &self.failing
    }

    /// The last error of any shard, unless it is five minutes old.
    pub fn last_error(&self) -> Option<&WorkError> {
        self.last_error.as_ref()
    }

    pub(super) fn apply(&mut self, changes: pb::Group) {
        (self.revision, self.failing) = (changes.revision, changes.failing);
        self.last_error =
            changes.last_error.map(|pb::WorkError { shard, text, worker }| WorkError { shard, worker, text });
        self.holders.resize((changes.shards as usize).min(MAX_SHARDS), None);
        changes.gone.iter().for_each(|name| _ = self.workers.remove(name));
        self.workers.extend(changes.workers.into_iter().map(|it| (it.name.clone(), worker(it))));
        for pb::Holder { shard, worker, token } in changes.holders {
            if let Some(holder) = self.holders.get_mut(shard as usize) {
                *holder = (!worker.is_empty()).then_some((worker, token));
            }
        }
    }
}

impl From<pb::Group> for GroupTable {
    fn from(whole: pb::Group) -> Self {
        let mut table = GroupTable::default();
        table.apply(whole);
        table
    }
}

impl From<pb::GroupSummary> for GroupSummary {
    fn from(
        pb::GroupSummary { name, workers, shards, without_holder, failing, lost }: pb::GroupSummary,
    ) -> Self {
        GroupSummary { name, workers, shards, without_holder, failing, is_lost: lost }
    }
}

fn worker(worker: pb::Worker) -> Worker {
    let state = match worker.state() {
        pb::WorkerState::Active => WorkerState::Active,
        pb::WorkerState::Drained => WorkerState::Drained,
        pb::WorkerState::Leaving => WorkerState::Leaving,
        pb::WorkerState::Evicted => WorkerState::Evicted,
        pb::WorkerState::Away | pb::WorkerState::Unspecified => WorkerState::Away,
    };
    let pb::Worker { name, address, labels, weight, .. } = worker;
    Worker { name, address, labels: labels.into_iter().collect(), weight, state }
}

impl Client {
    /// A group as it is now; `None` if no worker has ever joined it, or if it was removed.
    #[doc(hidden)]
    pub async fn group_table(&self, group: &str) -> Result<Option<GroupTable>, ClientError> {
        let request = &pb::GetGroupRequest { group: group.parse::<GroupName>()?.to_string() };
        let found = self
            .ask_for_group(group, Op::Read, |mut node| async move { node.get_group(request.clone()).await })
            .await?;
        Ok(found.and_then(|found| found.group).map(GroupTable::from))
    }

    /// The groups that this client may read, by name.
    #[doc(hidden)]
    pub async fn groups(&self) -> Result<Vec<GroupSummary>, ClientError> {
        let found = self
            .ask_for_group("", Op::Read, |mut node| async move {
                node.list_groups(pb::ListGroupsRequest {}).await
            })
            .await?;
        Ok(found.into_iter().flat_map(|found| found.groups).map(GroupSummary::from).collect())
    }

    /// Makes a worker give all its shards away until it is restarted, or takes that back. It returns before the shards
    /// have moved, and says whether there is such a worker.
    #[doc(hidden)]
    pub async fn drain(&self, group: &str, worker: &str, drains: bool) -> Result<bool, ClientError> {
        let request = &pb::DrainWorkerRequest { group: group.into(), worker: worker.into(), undo: !drains };
        Ok(self
            .ask_for_group(
                group,
                Op::Read,
                |mut node| async move { node.drain_worker(request.clone()).await },
            )
            .await?
            .is_some())
    }

    /// Removes a group that has no workers, but not the keys that they have written. Says whether there was such a
    /// group. If a disk has lost its state, the ring can't tell whether its workers live: `forces` says that none does.
    ///
    /// It is one transaction with two keys for each shard, so a large group on slow disks needs a long timeout.
    #[doc(hidden)]
    pub async fn remove_group(&self, group: &str, forces: bool) -> Result<bool, ClientError> {
        let remove = |mut node: Service| async move {
            let mut request = Request::new(pb::RemoveGroupRequest { group: group.into(), force: forces });
            request.set_timeout(self.config.timeout);
            node.remove_group(request).await
        };
        Ok(self.ask_for_group(group, Op::Write, remove).await?.is_some())
    }

    /// Asks one node after the other, each within the client's timeout. `None` stands for NOT_FOUND. A write goes to
    /// the next node only if nothing was done.
    async fn ask_for_group<T, F>(
        &self,
        group: &str,
        op: Op,
        ask: impl Fn(Service) -> F,
    ) -> Result<Option<T>, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (mut tried, mut last, mut reason) = (Vec::new(), no_node(), None);
        while let Some(node) = self.ring.another(group.as_bytes(), &tried) {
            let mut is_sent = false;
            let answer = async {
                self.ring.must_answer(&node, self.config.timeout).await?;
                is_sent = true;
                within(self.config.timeout, ask(service(node.channel().for_ring(node.ring)))).await
            };
            let status = match answer.await {
                Ok(response) => return Ok(Some(response.into_inner())),
                Err(status) if status.code() == Code::NotFound => return Ok(None),
                Err(status) => status,
            };
            if let (Op::Write, true, unknown @ ClientError::OutcomeUnknown(_)) =
                (op, is_sent, explained(status.clone(), &node.address).into())
            {
                return Err(unknown);
            }
            // A node's own reason says more than a connection to another one that has failed.
            match (made_here(&status), error(status, &node.address)) {
                (_, error) if is_final(&error) => return Err(error),
                (true, error) => last = error,
                (false, error) => reason = Some(error),
            }
            tried.push(node.address.clone());
        }
        Err(reason.unwrap_or(last))
    }
}
