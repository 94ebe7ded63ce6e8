//! This node's time, the ring's time, and the latest stamp that the node accepts from others. [`WallClock`] decides
//! whether the machine's wall clock can be trusted, and what the time of the ring is.

use super::state::{NodeState, save_clock_step, save_expired};
use super::{Location, Sources, resume};
use crate::core::record::clock::{self, Stamp};
use crate::core::record::wall::{Sent, Time, WallClock};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Moment, NodeId};
use crate::storage::StorageError;
use crate::storage::vault::Vault;
use crate::wire::convert;
use crate::wire::location::ProbeResponse;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long this node waits for the clocks of others. A request may have to wait for the end of one such time and then
/// for another one, and this must fit into its timeout. The connections of gossip are open, so one round trip is enough.
pub(crate) const ASK_FOR: Duration = Duration::from_millis(500);

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Clocks {
    sources: Sources,
    wall: Mutex<WallClock>,
    /// Whether the log says that the wall clock is ignored. Any reading of the time may end that, not only a review.
    is_reported: AtomicBool,
    /// The step of the clocks that is saved. Locked while the ring's time is being saved.
    saved_step_ms: Mutex<u64>,
    /// When the last round of questions for other clocks began. Locked while one runs.
    asked: tokio::sync::Mutex<Option<Instant>>,
    /// The clock mark from before the restart; 0 on a new node.
    resumed_at: Stamp,
    accept_ahead: Duration,
}

impl Clocks {
    /// The clocks of a node that starts now with this state.
    pub(super) fn new(state: &NodeState, accept_ahead: Duration, sources: Sources) -> Self {
        let resumed_at = state.clock_mark;
        let wall =
            WallClock::new(sources.wall_ms(), sources.steady(), clock::wall_ms(resumed_at), state.expired_ms)
                .with_step(state.clock_step_ms);
        Clocks {
            sources,
            wall: Mutex::new(wall),
            is_reported: AtomicBool::new(false),
            saved_step_ms: Mutex::new(state.clock_step_ms),
            asked: Default::default(),
            resumed_at,
            accept_ahead,
        }
    }

    fn wall(&self) -> MutexGuard<'_, WallClock> {
        self.wall.lock()
    }

    /// The node's time, in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        self.wall().time_ms(self.sources.wall_ms(), self.sources.steady())
    }

    /// Whether the ring's time has to be saved before this node says that a value has expired that expires at `at_ms`.
    pub(crate) fn must_save(&self, at_ms: u64) -> bool {
        self.wall().must_save(at_ms)
    }

    /// The latest stamp that is accepted from another node.
    pub(crate) fn latest_accepted(&self) -> Stamp {
        clock::latest_accepted(self.now_ms(), self.accept_ahead, self.resumed_at)
    }

    /// Decides whether the wall clock is plausible, and logs each change. Call it about once a second. `last` is this
    /// node's last stamp, and `others` are the other members.
    pub(crate) fn review(&self, last: Stamp, others: &[NodeId]) {
        let mut wall = self.wall();
        let shown = self.sources.wall_ms();
        wall.review(shown, self.sources.steady(), clock::wall_ms(last), others);
        let time_ms = wall.time_ms(shown, self.sources.steady());
        match (self.is_reported.swap(wall.is_ignored(), Ordering::Relaxed), wall.is_ignored()) {
            (false, true) => {
                let off = if shown > time_ms { "ahead of" } else { "behind" };
                tracing::warn!(
                    target: "thrifty::news",
                    "this machine's wall clock is wrong and is ignored: it is {} {off} this node's time. Set the clock; \
                     the node keeps serving meanwhile",
                    length(shown.abs_diff(time_ms))
                );
            }
            (true, false) => tracing::warn!(
                target: "thrifty::news",
                "this machine's wall clock is plausible again, and the node follows it"
            ),
            _ => {}
        }
    }

    /// How far the wall clock is ahead of those of the other members, in milliseconds.
    pub(crate) fn ahead_of_others_ms(&self) -> Option<i64> {
        self.wall().ahead_of_peers_ms(self.sources.wall_ms(), self.sources.steady())
    }

    /// Whether this node ignores its wall clock, because it is wrong.
    pub(super) fn is_wall_ignored(&self) -> bool {
        self.wall().is_ignored()
    }
}

/// A duration of more than an hour, for messages.
fn length(ms: u64) -> String {
    match ms.saturating_add(1_800_000) / 3_600_000 {
        ..2 => "an hour".into(),
        hours @ 2..48 => format!("{hours} hours"),
        hours => format!("{} days", hours / 24),
    }
}

impl Location {
    /// Where this node gets the time and its random numbers.
    pub(crate) fn sources(&self) -> &Sources {
        &self.clocks().sources
    }

    /// This node's time.
    pub(crate) fn clocks(&self) -> &Clocks {
        &self.shared.clocks
    }

    /// Takes in what another node has sent of the time, if it is a member.
    pub(super) fn hear_clock(&self, layout: &Layout, node: NodeId, sent: Sent) {
        if node != self.me() && layout.is_member(node) {
            self.clocks().wall().heard(node, sent, self.sources().wall_ms(), self.sources().steady());
        }
    }

    /// Takes in the clocks of the members that answered a probe, which was sent after `asked` by the steady clock.
    pub(super) fn hear_clocks<'a>(
        &self,
        layout: &Layout,
        answers: impl IntoIterator<Item = &'a ProbeResponse>,
        asked: Moment,
    ) {
        for answer in answers {
            if let (Ok(id), Some(wall_ms)) = (convert::node_id(&answer.node_id), answer.clock_ms) {
                let sent = Sent {
                    wall_ms,
                    bound_ms: answer.time_bound_ms,
                    step_ms: answer.clock_step_ms,
                    limit_ms: answer.time_limit_ms,
                    asked: Some(asked),
                };
                self.hear_clock(layout, id, sent);
            }
        }
    }

    /// The ring's time, as far as this node knows it.
    pub(crate) fn ring_time(&self) -> Time {
        self.read_time().0
    }

    /// The same, and whether it is [known](WallClock::knows_time).
    pub(crate) fn read_time(&self) -> (Time, bool) {
        let (alone, mut wall) = (self.is_only_member(), self.clocks().wall());
        (wall.time(self.sources().wall_ms(), self.sources().steady(), alone), wall.knows_time())
    }

    /// The ring's time, if it is known.
    pub(crate) fn known_time(&self) -> Option<Time> {
        let (time, is_known) = self.read_time();
        is_known.then_some(time)
    }

    /// What this node sends of the time with its gossip, and with its answers to probes.
    pub(super) fn clock_to_send(&self) -> Sent {
        let alone = self.is_only_member();
        self.clocks().wall().to_send(self.sources().wall_ms(), self.sources().steady(), alone)
    }

    /// The lower bound of the ring's time that this node sends with its replies.
    pub(crate) fn time_bound_ms(&self) -> Option<u64> {
        let alone = self.is_only_member();
        self.clocks().wall().bound_ms(self.sources().wall_ms(), self.sources().steady(), alone)
    }

    /// Takes in the bound that an owner has sent with a reply.
    pub(crate) fn hear_time_bound(&self, bound_ms: u64) {
        let alone = self.is_only_member();
        self.clocks().wall().heard_bound(bound_ms, self.sources().wall_ms(), self.sources().steady(), alone);
    }

    fn is_only_member(&self) -> bool {
        self.layout().is_some_and(|layout| layout.ids().all(|id| id == self.me()))
    }

    /// The ring's time. A new member doesn't know it yet. Nor does one that has restarted while it was cut off, or that
    /// may have been suspended. These ask all members first.
    pub(crate) async fn learn_time(&self) -> Time {
        if let Some(time) = self.known_time() {
            return time;
        }
        self.ask_time().await;
        self.ring_time()
    }

    /// Asks the other members for their clocks, until this node knows the time.
    fn ask_time(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let arrived = Instant::now();
            let mut asked = self.clocks().asked.lock().await;
            // Requests that waited for the lock share the next round.
            if asked.is_some_and(|asked| asked >= arrived) {
                return;
            }
            let Some(layout) = self.layout() else { return };
            let (begun, moment) = (Instant::now(), self.sources().steady());
            let others = layout.ids().filter(|id| *id != self.me()).filter_map(|id| self.address_of(id));
            let ask = |address| async move { self.peers().probe(&address, resume::question(self)).await };
            let mut answers: FuturesUnordered<_> = others.map(ask).collect();
            while self.known_time().is_none()
                && let Ok(Some(answer)) = timeout_at(begun + ASK_FOR, answers.next()).await
            {
                self.hear_clocks(&layout, &answer, moment);
            }
            self.clocks().wall().stopped_asking(moment);
            // Not before, because this request may be cancelled.
            *asked = Some(begun);
        })
    }

    /// Saves the ring's time, if the saved one is earlier than `at_ms` or has another step. Blocks.
    pub(crate) fn save_expired(&self, at_ms: u64, vault: &dyn Vault) -> Result<(), StorageError> {
        let clocks = self.clocks();
        let mut saved_step_ms = clocks.saved_step_ms.lock();
        // Another thread may have saved it while this one waited for the lock.
        if clocks.must_save(at_ms) {
            let time = self.ring_time();
            if time.step_ms != *saved_step_ms {
                save_clock_step(vault, time.step_ms)?;
                *saved_step_ms = time.step_ms;
            }
            save_expired(vault, time.now_ms)?;
            clocks.wall().saved(time);
        }
        Ok(())
    }
}
