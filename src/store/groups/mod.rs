//! Groups divide work among clients. [`core::group`](crate::core::group) decides who holds which shard.
//!
//! - `managed`: the task of one group at this node, and the streams of its clients
//! - `messages`: all of it as protobuf messages

mod managed;
pub(crate) mod messages;

use super::calls::{DEFAULT_TIMEOUT, Stage};
use super::error::StoreError;
use super::requests::Requests;
use super::ring::Ring;
use super::watches::Watches;
use crate::core::group::{
    Assignment, Ending, GroupName, Invalid, Lost, NotRemoved, Renewal, Table, Unreadable,
};
use crate::core::record::Record;
use crate::core::ring::users::Level;
use crate::core::transaction::Item;
use crate::location::access::Access;
use crate::text::counted;
use crate::wire::convert::Joining;
use crate::wire::group::GroupSummary;
use crate::wire::status;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use managed::{Managed, Told};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The most groups that have clients at one node. Each has a watch, and reads its leases every second.
const MAX_GROUPS: usize = 1000;

/// The most groups in a list, so that it fits into a message.
const MAX_LISTED: usize = 10_000;

/// The most histories that a listing reads. Each group that was removed has left a small one.
const MAX_HISTORIES: usize = 10 * MAX_LISTED;

/// A client that watches a group gets a message at least this often.
const HEARTBEAT: Duration = Duration::from_secs(5);

/// What the groups of a node share.
pub(crate) struct Groups {
    ring: Arc<Ring>,
    requests: Arc<Requests>,
    watches: Arc<Watches>,
    stage: watch::Sender<Stage>,
    managed: Mutex<BTreeMap<GroupName, Arc<Managed>>>,
}

impl Groups {
    pub(super) fn new(
        ring: Arc<Ring>,
        requests: Arc<Requests>,
        watches: Arc<Watches>,
        stage: watch::Sender<Stage>,
    ) -> Self {
        Groups { ring, requests, watches, stage, managed: Mutex::default() }
    }

    /// Serves a worker until it has left. Dropping the result leaves its lease as it is.
    pub(crate) fn work(
        self: &Arc<Self>,
        Joining { group, profile, shards }: Joining,
        first: Renewal,
        renewals: impl Stream<Item = Result<Renewal, StoreError>> + Send + Unpin + 'static,
        access: Access,
    ) -> Result<BoxStream<'static, Result<Assignment, StoreError>>, StoreError> {
        self.check(&group, Level::Write, &access)?;
        let (name, now) = (profile.name.clone(), self.ring.now());
        let client = self
            .manage(&group)?
            .open(|manager, stream| manager.connect(stream, (Arc::new(profile), shards), first, now));
        let worker = Box::new((self.clone(), group, name, access, client, renewals));
        let assignments = stream::try_unfold(worker, async |mut worker| {
            let (groups, group, name, access, client, renewals) = &mut *worker;
            loop {
                tokio::select! {
                    biased;
                    told = client.told() => return match told? {
                        Told::Assignment(assignment) => Ok(Some((assignment, worker))),
                        Told::Ending(ending) => ended(ending, group, name).map(|()| None),
                    },
                    renewal = renewals.next() => {
                        let renewal = renewal.ok_or_else(|| StoreError::unavailable("the worker has ended its call"))??;
                        // The user may have lost the right since the worker joined.
                        groups.check(group, Level::Write, access)?;
                        client.tell(|manager, stream| manager.renew(stream, renewal, groups.ring.now()));
                    }
                }
            }
        });
        Ok(assignments.boxed())
    }

    /// See [`Manager::drain`](crate::core::group::Manager::drain).
    pub(crate) async fn drain(
        self: &Arc<Self>,
        group: &GroupName,
        worker: &str,
        drains: bool,
        access: &Access,
    ) -> Result<(), StoreError> {
        self.check(group, Level::Write, access)?;
        // Otherwise a misspelled name would leave keys behind.
        self.table(group, access).await?;
        let mut client =
            self.manage(group)?.open(|manager, stream| manager.drain(stream, worker.into(), drains));
        match client.told().await {
            Ok(Told::Ending(ending)) => ended(ending, group, worker),
            Ok(Told::Assignment(_)) => Err(StoreError::Internal("an operator got an assignment".into())),
            Err(error) => Err(StoreError::Aborted(format!("{error}; it does no harm to repeat this"))),
        }
    }

    /// See [`GroupName::removal`].
    pub(crate) async fn remove(
        self: &Arc<Self>,
        group: &GroupName,
        forces: bool,
        timeout: Duration,
        access: &Access,
    ) -> Result<(), StoreError> {
        self.check(group, Level::Write, access)?;
        let (mut state, deadline) = ([Ok(None), Ok(None), Ok(None)], Instant::now() + timeout);
        let transact = |items| self.requests.transact(items, deadline - Instant::now());
        for (key, found) in group.state().into_iter().zip(&mut state) {
            *found = match transact(vec![(key, Item::Get)]).await {
                Err(StoreError::ValueLost(_)) => Err(Lost),
                read => Ok(read?.pop().flatten().map(|it| (it.version, it.value))),
            };
        }
        let now_ms = self.ring.location().ring_time().now_ms;
        let items = group.removal(&state, forces, now_ms).map_err(|why| match why {
            NotRemoved::Missing => missing(group),
            NotRemoved::HasWorkers(count) => {
                let _only_to_tidy_up = self.manage(group);
                StoreError::Impossible(format!(
                    "the group \"{group}\" has {}, so nothing was done: stop all of them. One that was killed counts \
                     until its lease ends",
                    counted(count as u64, "worker")
                ))
            }
            NotRemoved::MayHaveWorkers => StoreError::Impossible(format!(
                "a disk has lost the state of the group \"{group}\", which may still have workers, so nothing was \
                 done: stop all of them, and then run `storectl group rm --force {group}`"
            )),
            NotRemoved::Unreadable => Unreadable.into(),
        })?;
        match transact(items).await {
            Err(StoreError::ConditionNotMetAt { .. }) => Err(StoreError::Impossible(format!(
                "the group \"{group}\" has changed meanwhile, so nothing was done: stop its workers, and try again"
            ))),
            removed => removed.map(drop),
        }
    }

    /// The table of a group as it is now.
    pub(crate) async fn table(
        self: &Arc<Self>,
        group: &GroupName,
        access: &Access,
    ) -> Result<Table, StoreError> {
        self.check(group, Level::Read, access)?;
        let gets = vec![(group.table(), Item::Get), (group.history(), Item::Get)];
        let read = self.requests.transact(gets, DEFAULT_TIMEOUT).await;
        let found = read.map_err(|error| if_lost(group, error))?;
        let value = |at: usize| found.get(at)?.as_ref().map(|reply| &reply.value[..]);
        let table = Table::with_history(value(0).ok_or_else(|| missing(group))?, value(1))?;
        // If all its workers have died with their nodes, no manager is left that would notice it.
        let _only_to_tidy_up = self.manage(group);
        Ok(table)
    }

    /// The table of a group, and then each newer one. While nothing changes, it repeats the last one regularly.
    pub(crate) fn watch(
        self: &Arc<Self>,
        group: GroupName,
        access: Access,
    ) -> Result<BoxStream<'static, Result<Arc<Table>, StoreError>>, StoreError> {
        self.check(&group, Level::Read, &access)?;
        let managed = self.manage(&group)?;
        let mut tables = managed.tables();
        tables.mark_changed();
        let watcher = Box::new((self.clone(), group, access, managed, tables));
        let tables = stream::try_unfold(watcher, async |mut watcher| {
            let (groups, group, access, _keeps_it_managed, tables) = &mut *watcher;
            loop {
                let _changed_or_due = timeout(HEARTBEAT, tables.changed()).await;
                groups.check(group, Level::Read, access)?;
                let table = tables.borrow_and_update().clone();
                if let Some(table) = table {
                    return Ok(Some((table?, watcher)));
                }
            }
        });
        Ok(tables.boxed())
    }

    /// All groups that a user may read, by name.
    pub(crate) async fn list(&self, access: &Access) -> Result<Vec<GroupSummary>, StoreError> {
        self.list_as(access, messages::summary).await
    }

    /// Like [`list`](Groups::list), with what `describe` keeps of each table. It gets `None` for one that is lost.
    pub(crate) async fn list_as<T>(
        &self,
        access: &Access,
        describe: fn(&GroupName, Option<&Table>) -> T,
    ) -> Result<Vec<T>, StoreError> {
        let (mut histories, mut all) = (BTreeMap::new(), BTreeMap::new());
        self.each(GroupName::histories(), access, |group, history| {
            histories.insert(group, history);
            Ok(histories.len() < MAX_HISTORIES)
        })
        .await?;
        self.each(GroupName::tables(), access, |group, table| {
            let history = histories.get(&group);
            let is_lost = table.is_lost() || history.is_some_and(Record::is_lost);
            let (table, history) =
                (table.value.unwrap_or_default(), history.and_then(|it| it.value.as_deref()));
            let table = (!is_lost).then(|| Table::with_history(&table, history)).transpose()?;
            all.insert(group.clone(), describe(&group, table.as_ref()));
            Ok(all.len() < MAX_LISTED)
        })
        .await?;
        Ok(all.into_values().collect())
    }

    /// Visits one key of each group that a user may read, as long as `visit` returns `true`.
    async fn each(
        &self,
        prefix: String,
        access: &Access,
        mut visit: impl FnMut(GroupName, Record) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let mut parts =
            self.requests.scan_own(prefix.clone().into(), Instant::now() + 2 * DEFAULT_TIMEOUT).await?;
        while let Some(part) = parts.next().await {
            for (key, record) in part?.items {
                let group: GroupName = String::from_utf8_lossy(&key[prefix.len()..]).parse()?;
                if access.may_read(group.prefix().as_bytes()) && !visit(group, record)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// The groups that have a manager here and that a user may read, each with the number of the workers that are
    /// connected to this node.
    pub(super) fn managed(&self, access: &Access) -> Vec<(GroupSummary, usize)> {
        let summary = |(group, managed): (&GroupName, &Arc<Managed>)| {
            let table = managed.tables().borrow().clone()?.ok()?;
            Some((messages::summary(group, Some(&table)), managed.clients()))
        };
        let managed = self.managed.lock();
        managed
            .iter()
            .filter(|(group, _)| access.may_read(group.prefix().as_bytes()))
            .filter_map(summary)
            .collect()
    }

    fn check(&self, group: &GroupName, level: Level, access: &Access) -> Result<(), StoreError> {
        access.check_prefix(level, group.prefix().as_bytes()).map_err(|status| match status.into() {
            StoreError::Denied(why) => {
                StoreError::Denied(format!("the group needs the keys {}*, and {why}", group.prefix()))
            }
            error => error,
        })?;
        // A node without a ring has no groups.
        self.ring.layout()?;
        Ok(())
    }

    /// The manager of a group. It runs while the result is kept, and a little longer.
    fn manage(self: &Arc<Self>, group: &GroupName) -> Result<Arc<Managed>, StoreError> {
        let mut all = self.managed.lock();
        if *self.stage.borrow() != Stage::Open {
            return Err(managed::stopping());
        }
        if !all.contains_key(group) && all.len() >= MAX_GROUPS {
            return Err(StoreError::Exhausted(format!(
                "this node already serves {MAX_GROUPS} groups: use another node, or fewer groups with more shards"
            )));
        }
        let managed = all.entry(group.clone()).or_insert_with(|| Managed::start(self.clone(), group.clone()));
        managed.used(self.ring.now());
        Ok(managed.clone())
    }
}

fn missing(group: &GroupName) -> StoreError {
    StoreError::Missing(format!("no worker has ever joined a group \"{group}\", or it was removed"))
}

/// Says what to do if an error is about a lost value. The advice for other keys doesn't work for those of a group.
fn if_lost(group: &GroupName, error: StoreError) -> StoreError {
    match error {
        StoreError::ValueLost(_) => StoreError::ValueLost(format!(
            "a disk has lost the state of the group \"{group}\", and no node that is up has a good copy: bring all \
             nodes back, or stop the workers, run `storectl group rm {group}`, and start them again"
        )),
        error => error,
    }
}

/// What an ending means for the client of this worker.
fn ended(ending: Ending, group: &GroupName, worker: &str) -> Result<(), StoreError> {
    let worker = status::quoted(worker.as_bytes());
    Err(match ending {
        Ending::Done => return Ok(()),
        Ending::NoSuchWorker => StoreError::Missing(format!("the group \"{group}\" has no worker {worker}")),
        Ending::OtherShards(shards) => StoreError::Impossible(format!(
            "the group \"{group}\" has {} shards, so ask for as many. To change that number, stop all workers and \
             run `storectl group rm {group}`",
            shards.get()
        )),
        Ending::Removed => StoreError::Impossible(format!(
            "the group \"{group}\" was removed while the worker {worker} had no lease: start that worker again"
        )),
        Ending::NameInUse => StoreError::Impossible(format!(
            "the group \"{group}\" has a live worker that is named {worker}: give each worker a name of its own"
        )),
        Ending::Full => StoreError::Impossible(format!(
            "the group \"{group}\" has no room for another worker: use shorter names and labels, or several groups"
        )),
    })
}

impl From<Invalid> for StoreError {
    fn from(invalid: Invalid) -> Self {
        StoreError::Invalid(invalid.to_string())
    }
}

impl From<Unreadable> for StoreError {
    fn from(unreadable: Unreadable) -> Self {
        StoreError::Impossible(unreadable.to_string())
    }
}
