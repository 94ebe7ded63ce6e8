//! The task of one group at this node: it carries out the transactions of the [`Manager`], and tells its clients.

use super::{Groups, if_lost};
use crate::core::coordinator::Reply;
use crate::core::group::{Action, Assignment, Ending, GroupName, Manager, Outcome, StreamId, Table};
use crate::core::ring::node::Moment;
use crate::core::transaction::Item;
use crate::location::tasks;
use crate::store::calls::Stage;
use crate::store::error::StoreError;
use bytes::Bytes;
use futures_util::future::{BoxFuture, Fuse};
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, sleep_until};

/// The pause after the watch of a table has failed.
const WATCH_AGAIN: Duration = Duration::from_secs(1);

/// The last thing that a client has to hear, once there is one. An error ends its stream.
type Latest<T> = Option<Result<T, StoreError>>;

/// A transaction, its result, and one in progress.
type Items = Vec<(Bytes, Item)>;
type Transacted = Result<Vec<Option<Reply>>, StoreError>;
type Transacting = BoxFuture<'static, Transacted>;

/// What the manager tells a worker or an operator.
#[derive(Clone)]
pub(super) enum Told {
    Assignment(Assignment),
    Ending(Ending),
}

/// A group that has a manager at this node.
pub(super) struct Managed {
    state: Mutex<State>,
    /// Wakes the task after the manager has got an input.
    wake: Notify,
    tables: watch::Sender<Latest<Arc<Table>>>,
}

struct State {
    manager: Manager,
    clients: HashMap<StreamId, watch::Sender<Latest<Told>>>,
    last_stream: StreamId,
    /// When it last had a client.
    used: Moment,
    /// The last table that the manager has published.
    table: Option<Arc<Table>>,
}

impl State {
    fn tell(&self, stream: StreamId, told: Told) {
        self.clients.get(&stream).map(|client| client.send_replace(Some(Ok(told))));
    }
}

/// The stream of a worker or an operator. Dropping it disconnects that client.
pub(super) struct Client {
    managed: Arc<Managed>,
    stream: StreamId,
    told: watch::Receiver<Latest<Told>>,
}

pub(super) fn stopping() -> StoreError {
    StoreError::unavailable("this node is stopping: go on at another node")
}

impl Managed {
    pub(super) fn start(groups: Arc<Groups>, group: GroupName) -> Arc<Self> {
        let manager = Manager::new(group.clone());
        let state =
            State { manager, clients: HashMap::new(), last_stream: 0, used: groups.ring.now(), table: None };
        let managed = Arc::new(Managed {
            state: Mutex::new(state),
            wake: Notify::new(),
            tables: watch::Sender::new(None),
        });
        tasks::spawn(managed.clone().run(groups, group));
        managed
    }

    /// Opens a stream, and tells the manager of it.
    pub(super) fn open(self: Arc<Self>, input: impl FnOnce(&mut Manager, StreamId)) -> Client {
        let ((sender, told), mut state) = (watch::channel(None), self.state.lock());
        state.last_stream += 1;
        let stream = state.last_stream;
        state.clients.insert(stream, sender);
        drop(state);
        let client = Client { managed: self, stream, told };
        client.tell(input);
        client
    }

    pub(super) fn tables(&self) -> watch::Receiver<Latest<Arc<Table>>> {
        self.tables.subscribe()
    }

    pub(super) fn clients(&self) -> usize {
        self.state.lock().clients.len()
    }

    pub(super) fn used(&self, now: Moment) {
        self.state.lock().used = now;
    }

    async fn run(self: Arc<Self>, groups: Arc<Groups>, group: GroupName) {
        let mut stage = groups.stage.subscribe();
        let why = tokio::select! {
            _ = stage.wait_for(|stage| *stage != Stage::Open) => stopping(),
            never = self.pass_hints(&groups, &group) => match never {},
            ended = self.drive(&groups, &group) => match ended {
                Ok(()) => return,
                Err(why) => why,
            },
        };
        groups.managed.lock().remove(&group);
        self.fail(&mut self.state.lock(), &why);
    }

    /// Runs the manager until it has had no client for a while.
    async fn drive(self: &Arc<Self>, groups: &Arc<Groups>, group: &GroupName) -> Result<(), StoreError> {
        let (mut transaction, mut ended) = (Fuse::<Transacting>::terminated(), None);
        while !self.remove_if_unused(groups, group) {
            let (due, items) = self.advance(groups, group, ended.take())?;
            if let Some(items) = items {
                let (requests, timeout) = (groups.requests.clone(), self.state.lock().manager.timeout());
                transaction = async move { requests.transact(items, timeout).await }.boxed().fuse();
            }
            tokio::select! {
                result = &mut transaction => ended = Some(result),
                () = self.wake.notified() => {}
                () = sleep_until(groups.ring.at(due.unwrap_or_default())), if due.is_some() => {}
            }
        }
        Ok(())
    }

    /// Lets the manager act, and tells its clients. Returns when it is due again, and the transaction to begin.
    fn advance(
        &self,
        groups: &Groups,
        group: &GroupName,
        ended: Option<Transacted>,
    ) -> Result<(Option<Moment>, Option<Items>), StoreError> {
        let (now, state, mut actions) = (groups.ring.now(), &mut *self.state.lock(), Vec::new());
        let error = ended.as_ref().and_then(|ended| ended.as_ref().err().cloned());
        if let Some(ended) = ended {
            state.manager.done(outcome(ended), now, &mut actions)?;
        }
        let due = state.manager.advance(now, groups.ring.location().ring_time().now_ms, &mut actions);
        let (mut items, mut is_new) = (None, false);
        for action in actions {
            match action {
                Action::Assign(stream, assignment) => state.tell(stream, Told::Assignment(assignment)),
                Action::End(stream, ending) => state.tell(stream, Told::Ending(ending)),
                Action::Publish(table) => (state.table, is_new) = (Some(table), true),
                Action::Transact(next) => items = Some(next),
            }
        }
        match (state.manager.has_stalled(), error) {
            (true, Some(error)) => self.fail(state, &stalled(group, &if_lost(group, error))),
            (false, _) if is_new || matches!(*self.tables.borrow(), Some(Err(_))) => {
                self.tables.send_replace(state.table.clone().map(Ok));
            }
            _ => {}
        }
        Ok((due, items))
    }

    fn remove_if_unused(self: &Arc<Self>, groups: &Groups, group: &GroupName) -> bool {
        // Without clients, only the list and the task have it. A new client needs the lock of the list.
        let (mut all, now) = (groups.managed.lock(), groups.ring.now());
        let mut state = self.state.lock();
        if Arc::strong_count(self) > 2 {
            state.used = now;
            return false;
        }
        now >= state.used + state.manager.lingers() && all.remove(group).is_some()
    }

    /// Ends the streams of all clients.
    fn fail(&self, state: &mut State, why: &StoreError) {
        for (stream, client) in state.clients.drain() {
            state.manager.disconnect(stream);
            client.send_replace(Some(Err(why.clone())));
        }
        self.tables.send_replace(Some(Err(why.clone())));
    }

    /// Tells the manager when the table has changed.
    async fn pass_hints(&self, groups: &Groups, group: &GroupName) -> ! {
        loop {
            if let Ok(mut messages) = groups.watches.start_own(group.table()) {
                while let Some(Ok(message)) = messages.next().await {
                    if !message.events.is_empty() {
                        self.state.lock().manager.look_again();
                        self.wake.notify_one();
                    }
                }
            }
            sleep(WATCH_AGAIN).await;
        }
    }
}

fn outcome(ended: Transacted) -> Outcome {
    match ended {
        Ok(replies) => {
            Outcome::Done(replies.into_iter().map(|it| it.map(|it| (it.version, it.value))).collect())
        }
        Err(StoreError::ConditionNotMetAt { .. }) => Outcome::Conflict,
        Err(_) => Outcome::Failed,
    }
}

fn stalled(group: &GroupName, error: &StoreError) -> StoreError {
    StoreError::Unavailable(format!("this node can't read or write the group \"{group}\": {error}"))
}

impl Client {
    /// Gives the manager an input for this stream.
    pub(super) fn tell(&self, input: impl FnOnce(&mut Manager, StreamId)) {
        let manager = &mut self.managed.state.lock().manager;
        let before = manager.next_step();
        input(manager, self.stream);
        // Most renewals only join a step that is planned already.
        if manager.next_step() < before || manager.has_unacknowledged() {
            self.managed.wake.notify_one();
        }
    }

    /// The next thing to tell the client. It skips assignments that have been replaced.
    pub(super) async fn told(&mut self) -> Result<Told, StoreError> {
        let _the_last_one_stays = self.told.changed().await;
        self.told.borrow_and_update().clone().unwrap_or_else(|| Err(stopping()))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let state = &mut *self.managed.state.lock();
        state.clients.remove(&self.stream);
        state.manager.disconnect(self.stream);
    }
}
