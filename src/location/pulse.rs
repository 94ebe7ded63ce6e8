//! What a node is doing, whether its event loop runs (liveness), and whether it takes requests (readiness). Process
//! supervisors and load balancers ask for these.

use super::agent::Event;
use super::{Location, Shared, Stage};
use crate::core::ring::layout::Standing;
use crate::core::ring::node::Liveness;
use crate::core::ring::readiness::{NotReady, readiness, unfinished_work};
use crate::location::tasks;
use crate::storage::StorageError;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// How often the liveness check looks whether the event loop waits for the disk.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// What a node is doing. If it copies segments from other owners, the pair has how many it has copied and how many
/// there are in all.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Doing {
    /// It looks for a ring.
    Seeking,
    /// It has asked to join a ring.
    Waiting,
    /// It joins a ring, and copies its segments.
    Joining(Option<(u64, u64)>),
    /// It is a member. While the ring changes, it may get further segments.
    Serving(Option<(u64, u64)>),
    /// It hands its segments over to other nodes.
    Leaving,
}

impl Location {
    /// What this node is doing.
    #[doc(hidden)]
    pub fn doing(&self) -> Doing {
        let Shared { me, search, .. } = &*self.shared;
        if let Stage::Seeking(_) = search.lock().stage {
            return Doing::Seeking;
        }
        let member = self.layout().and_then(|layout| layout.member(*me).map(|member| member.standing));
        let gathered =
            self.shared.progress.load_full().map(|progress| {
                (progress.done.load(Ordering::Relaxed), progress.total.load(Ordering::Relaxed))
            });
        match member {
            None => Doing::Waiting,
            Some(Standing::Joining) => Doing::Joining(gathered),
            Some(Standing::Staying) => Doing::Serving(gathered),
            Some(Standing::Leaving) => Doing::Leaving,
        }
    }

    /// Whether this node was asked to leave or to stop.
    pub(crate) fn is_going(&self) -> bool {
        self.shared.going.get().is_some()
    }

    /// Whether this node is ready for requests. HTTP's `/readyz` and gRPC's health service say the same.
    pub fn readiness(&self) -> Result<(), NotReady> {
        if self.is_going() {
            return Err(NotReady::Leaving);
        }
        if self.layout().is_some_and(|layout| layout.awaits_upgrade()) {
            return Err(NotReady::Upgrades);
        }
        let members = self.shared.members.load();
        // `Members::liveness` would count new members as up before gossip has reached them.
        let in_contact = |id| members.seen.get(&id).is_some_and(|seen| seen.liveness != Liveness::Down);
        readiness(self.layout().as_deref(), self.me(), in_contact, |layout| self.census(layout).vitals)?;
        self.unfinished().map_or(Ok(()), Err)
    }

    /// What this member has to finish before another one may stop.
    pub(crate) fn unfinished(&self) -> Option<NotReady> {
        let layout = self.layout()?;
        if layout.awaits_upgrade() {
            return Some(NotReady::Upgrades);
        }
        let standing = layout.member(self.me())?.standing;
        let replaces = self.shared.replaces.load(Ordering::Relaxed);
        let lag = self.shared.misses_layout.load(Ordering::Relaxed).then_some(NotReady::MissesLayout);
        lag.or_else(|| {
            unfinished_work(standing, &self.vitals(), self.default_predecessor(false).is_some(), replaces)
        })
    }

    /// Makes this node leave or stop. It reports at once that it is not ready. A member first keeps serving for
    /// `drain_for`, so that load balancers notice.
    pub(super) async fn go(&self, how: Event) {
        let since = *self.shared.going.get_or_init(Instant::now);
        let drain_for = self.shared.config.drain_for.saturating_sub(since.elapsed());
        let events = self.shared.events.clone();
        let tell = async move { _ = events.send(how).await };
        if drain_for.is_zero() || self.layout().is_none() {
            return tell.await;
        }
        news!("not ready from now on, and still serving for {drain_for:.1?}, so that load balancers notice");
        tasks::spawn(async move {
            tokio::time::sleep(drain_for).await;
            tell.await;
        });
    }

    /// Waits until the event loop has handled a new event. It never returns if a bug blocks the loop.
    ///
    /// A loop that waits for the disk counts as alive, because a restart of the process would not help. So does a loop
    /// that has ended.
    #[doc(hidden)]
    pub async fn alive(&self) {
        let answer = async {
            let (ask, answered) = oneshot::channel::<!>();
            drop(self.shared.events.send(Event::Alive(ask)).await);
            let _dropped = answered.await;
        };
        let mut answer = std::pin::pin!(answer);
        while !self.shared.at_disk.load(Ordering::Relaxed) {
            if tokio::time::timeout(LOOK_AGAIN, &mut answer).await.is_ok() {
                return;
            }
        }
    }

    /// Runs disk work on a thread that may block. The liveness check knows that the loop waits for it.
    pub(super) async fn at_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        self.shared.at_disk.store(true, Ordering::Relaxed);
        let done = tasks::blocking(work).await;
        self.shared.at_disk.store(false, Ordering::Relaxed);
        match done {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic.into_panic()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::location::state::NodeState;
    use crate::location::{LocationConfig, NoSegments, Sources, agent};
    use crate::storage::vault::MemoryVault;
    use std::sync::{Arc, mpsc};

    fn node(config: LocationConfig) -> (Location, impl Future<Output = ()>) {
        let state = NodeState::open(Arc::new(MemoryVault::new())).unwrap();
        let address = "127.0.0.1:1".parse().unwrap();
        let (location, agent) =
            agent::start(address, config, state, false, Arc::new(NoSegments), Sources::default());
        (location, async { _ = agent.await.unwrap() })
    }

    async fn lives(location: &Location) -> bool {
        tokio::time::timeout(LOOK_AGAIN * 4, location.alive()).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_is_alive_while_its_event_loop_runs() {
        let peers = vec!["127.0.0.1:2".parse().unwrap()];
        for (config, doing) in [
            (LocationConfig { bootstrap: true, ..LocationConfig::default() }, Doing::Serving(None)),
            (LocationConfig { peers, ..LocationConfig::default() }, Doing::Seeking),
        ] {
            let (location, agent) = node(config);
            assert!(!lives(&location).await, "its loop hangs");
            let agent = tokio::spawn(agent);
            assert!(lives(&location).await, "its loop runs");
            while location.doing() != doing {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
            assert!(lives(&location).await, "{doing:?}");
            location.stop().await;
            agent.await.unwrap();
            assert!(lives(&location).await, "its loop has ended");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_was_asked_to_leave_is_not_ready_and_keeps_serving_for_a_while() {
        let drain_for = Duration::from_secs(10);
        let (location, agent) =
            node(LocationConfig { bootstrap: true, drain_for, ..LocationConfig::default() });
        let agent = tokio::spawn(agent);
        location.watch().wait_for(Option::is_some).await.unwrap();
        assert_eq!(location.readiness(), Ok(()));
        let told = Instant::now();
        location.leave().await;
        location.stop().await;
        assert_eq!(location.readiness(), Err(NotReady::Leaving));
        agent.await.unwrap();
        assert!((drain_for..drain_for * 2).contains(&told.elapsed()), "{:?}", told.elapsed());
    }

    #[tokio::test]
    async fn a_node_that_waits_for_its_disk_is_alive() {
        let (location, _agent_hangs) = node(LocationConfig::default());
        let (over, disk) = mpsc::channel();
        let waits = location.clone();
        let work = tokio::spawn(async move { waits.at_disk(move || Ok(disk.recv().is_ok())).await });
        assert!(lives(&location).await, "its disk hangs");
        over.send(()).unwrap();
        assert!(work.await.unwrap().unwrap());
        assert!(!lives(&location).await, "the disk works again, but the loop does not run");
    }
}
