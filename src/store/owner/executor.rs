//! The way to this node's [`Executor`], which `requests::executor` runs.

use super::Owner;
use crate::core::executor::{Executor, Input};
use crate::core::log::Term;
use crate::core::replica::Replica;
use crate::core::replica::store::{Buffer, ReplicaStore};
use crate::core::ring::layout::{Layout, Phase, Standing};
use crate::core::ring::node::NodeId;
use crate::core::sets::{Config, Damage, Message, Placement, Recovered, Set, Signals, Store, founding};
use crate::core::upkeep::Progress;
use crate::location::state::{has_old_data, load_promises, save_upgraded};
use crate::storage::StorageError;
use crate::storage::engine::Engine;
use crate::store::commit::committer::AnyEngine;
use crate::wire::budget::Held;
use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// How often a node looks whether it has copied the segments that it gets, or handed its sets over.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// A node that stops waits at most this long for other leaders. A handover takes one resend interval, unless the disk
/// hangs.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// A node says why it waits if no part of its new segments has arrived for this long.
const WAITS_AFTER: Duration = Duration::from_secs(2);

/// The executor of a running node.
pub(in crate::store) type NodeExecutor = Executor<Arc<Buffer<AnyEngine>>>;

/// The executor, as it was opened at the first layout.
pub(in crate::store) struct Opened {
    pub(in crate::store) executor: NodeExecutor,
    /// Its store.
    pub(in crate::store) buffer: Arc<Buffer<AnyEngine>>,
    /// The promises that it has found.
    pub(in crate::store) promises: Vec<(Arc<Set>, Term)>,
}

/// What the executor's task receives.
pub(in crate::store) enum Event {
    Opened(Box<Opened>),
    Inputs(Vec<Input>),
    /// Messages of another node, with their memory.
    Messages(NodeId, Vec<Message>, Held),
    /// Looks at the executor after the next step.
    Inspect(Inspection),
}

pub(in crate::store) type Inspection = Box<dyn FnOnce(&NodeExecutor) + Send>;

/// Takes events for the executor. The memory budgets of requests and links limit what waits here.
pub(in crate::store) struct Mailbox {
    sender: mpsc::UnboundedSender<Event>,
    /// The task takes it when it starts.
    pub(in crate::store) receiver: Mutex<Option<mpsc::UnboundedReceiver<Event>>>,
    /// Whether a step hangs. The node answers pings with that, so that the others take its sets over.
    pub(in crate::store) hangs: watch::Sender<bool>,
    /// The number of answers to fetches so far.
    pub(in crate::store) fetched: AtomicU64,
    /// The state of the sets a moment ago. So no report waits for a step.
    pub(in crate::store) signals: ArcSwapOption<Signals>,
}

impl Mailbox {
    pub(super) fn new() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Mailbox {
            sender,
            receiver: Mutex::new(Some(receiver)),
            hangs: watch::Sender::default(),
            fetched: AtomicU64::new(0),
            signals: ArcSwapOption::empty(),
        }
    }

    pub(in crate::store) fn send(&self, event: Event) {
        let _node_has_stopped = self.sender.send(event);
    }

    /// The [signals](Mailbox::signals). A node whose step hangs leads nothing, whatever it has published before.
    pub(in crate::store) fn present_signals(&self) -> Option<Arc<Signals>> {
        let signals = self.signals.load_full()?;
        if !*self.hangs.borrow() {
            return Some(signals);
        }
        Some(Arc::new(Signals { led_sets: 0, led_segments: 0, ..Arc::unwrap_or_clone(signals) }))
    }

    /// What `look` finds at the executor; `None` if the node has stopped.
    pub(in crate::store) async fn inspect<T: Send + 'static>(
        &self,
        look: impl FnOnce(&NodeExecutor) -> T + Send + 'static,
    ) -> Option<T> {
        let (done, found) = oneshot::channel();
        self.send(Event::Inspect(Box::new(|executor| _ = done.send(look(executor)))));
        found.await.ok()
    }
}

impl Owner {
    /// Opens the executor at the node's first layout with logs. Blocks.
    pub(super) fn open_executor(&self, replica: &Arc<Replica<AnyEngine>>) -> Result<(), StorageError> {
        let placement = Arc::new(Placement::new(replica.layout()));
        if has_old_data(&*self.vault)? {
            if replica.discard_unmerged()? {
                news!(
                    "the ring was upgraded without this node: it has deleted its keys, and copies those of the others"
                );
            }
            save_upgraded(&*self.vault)?;
        }
        let mut store = ReplicaStore::open(replica.clone())?;
        let has_logs = !store.stored().logs.is_empty();
        if placement.epoch() == 1 && !has_logs {
            store.write(founding(self.ring.me, &placement))?;
            self.engine.sync()?;
        }
        let damage = Damage::of(self.engine.lost().slots, store.stored());
        let promises = load_promises(&*self.vault)?;
        let recovered =
            Recovered { placement, stored: store.stored().clone(), promises: promises.clone(), damage };
        let buffer = Buffer::new(store);
        let secret = self.ring.me.low() ^ self.generation;
        let executor = Executor::open(self.sets_config(), buffer.clone(), recovered, secret)?;
        self.executor.signals.store(Some(executor.sets().signals().into()));
        self.executor.send(Event::Opened(Box::new(Opened { executor, buffer, promises })));
        Ok(())
    }

    /// Whether a backup has raised a barrier.
    pub(in crate::store) fn pauses_writes(&self) -> bool {
        self.committer().is_ok_and(|committer| committer.replica().pauses_writes(committer.now()))
    }

    fn sets_config(&self) -> Config {
        Config {
            me: self.ring.me,
            generation: self.generation,
            resend_interval: Duration::from_millis(50),
            // A disk writes that in some tens of milliseconds, and a small write waits for all of it.
            max_tail_bytes: 8 << 20,
            max_in_flight_bytes: 8 << 20,
            max_buffer_bytes: 16 << 20,
            page_bytes: 1 << 20,
            // No request has a longer timeout.
            max_receipt_age: Duration::from_secs(60),
            max_receipt_bytes: 8 << 20,
        }
    }

    /// Hands over the sets that this node leads, because it stops.
    pub(in crate::store) async fn hand_over(&self) {
        if self.committer().is_err() {
            return;
        }
        self.executor.send(Event::Inputs(vec![Input::Stop]));
        let handed_over = async {
            while self.executor.inspect(NodeExecutor::is_handing_over).await == Some(true) {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let _or_the_others_take_over = tokio::time::timeout(HANDOVER_TIMEOUT, handed_over).await;
    }

    /// Deletes the files of a damaged engine if this node is full, and other owners have all that it has lost.
    pub(super) async fn make_space_to_heal(self: &Arc<Self>) {
        if self.engine.lost().slots.is_empty()
            || self.executor.inspect(NodeExecutor::may_delete_damaged_files).await != Some(true)
        {
            return;
        }
        match self.blocking(|owner| Ok(owner.engine.delete_damaged_files())).await {
            Ok(Ok(true)) => {
                news!("deleted the damaged files to free space: the other owners have all their keys")
            }
            Ok(Err(error)) => tracing::warn!(%error, "could not delete the damaged files"),
            Ok(Ok(false)) | Err(_) => {}
        }
    }

    /// Waits until this node has done its part in the present transition. If it leaves, it has to get rid of its
    /// deferred writes. Returns `false` if it can't.
    pub(in crate::store) async fn gather(&self, layout: &Layout, progress: &Progress) -> bool {
        let is_leaving =
            layout.member(self.ring.me).is_some_and(|member| member.standing == Standing::Leaving);
        // The scrub before has counted its own steps.
        let scrubbed = progress.steps.load(Ordering::Relaxed);
        let mut moved = self.ring.now();
        let mut has_logged = false;
        self.executor.send(Event::Inputs(vec![Input::Check(layout.epoch)]));
        let look = |executor: &NodeExecutor| {
            (executor.gathered(), executor.has_checked(), executor.has_deferred_writes())
        };
        while let Some(((done, total), has_checked, has_deferred_writes)) = self.executor.inspect(look).await
        {
            progress.done.store(done as u64, Ordering::Relaxed);
            progress.total.store(total as u64, Ordering::Relaxed);
            let steps = scrubbed + self.executor.fetched.load(Ordering::Relaxed);
            if progress.steps.swap(steps, Ordering::Relaxed) < steps {
                moved = self.ring.now();
            }
            if done == total && has_checked && !(is_leaving && has_deferred_writes) {
                return true;
            }
            // The proposer then gives it no segments. A ReadNew can't be given up.
            if done < total && self.is_full() && layout.phase == Phase::Dual {
                return false;
            }
            let waits = done < total && self.ring.now() >= moved + WAITS_AFTER;
            if waits && !has_logged && !self.ring.location().census(layout).down.is_empty() {
                has_logged = true;
                news!(
                    "taking over segments has to wait: an owner that may have a good copy is down: start it, or remove it"
                );
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        false
    }
}
