//! Polls: how a watch gets the hints of an owner, which may be this node.

use super::{Watches, messages};
use crate::core::replica::Replica;
use crate::core::replica::change_log::ChangeLog;
use crate::core::ring::node::NodeId;
use crate::core::watch::hint::{Hints, LONG_POLL, Poll, Scope};
use crate::storage::memory_limit::shares;
use crate::store::calls::Stage;
use crate::store::commit::committer::AnyEngine;
use crate::wire::budget::Held;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll::{Pending, Ready};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A node keeps its change log this long after the last poll, for clients that come back with a marker.
const LOG_KEPT: Duration = Duration::from_secs(600);

/// The size of the hints in one answer. Some hundred hints are worth a round trip, and don't delay other answers.
const HINTS_BYTES: usize = 32 << 10;

/// An answer that lists more keys is long: its watch takes a millisecond or more for it.
const FEW_HINTS: usize = 128;

/// The memory of a poll that waits, besides its scope.
const POLL_BYTES: usize = 2 << 10;

/// How long a poll waits for its turn to list. Then it gets only the changes, and its watch asks again.
const LISTING_WAIT: Duration = Duration::from_secs(1);

/// A subscription to the change log, until this is dropped.
struct Subscribed<'a>(&'a Replica<AnyEngine>, u64);

impl Drop for Subscribed<'_> {
    fn drop(&mut self) {
        self.0.change_log().as_mut().and_then(|log| log.unsubscribe(self.1));
    }
}

impl Watches {
    /// Asks an owner for hints; `None` if it gives none. `held` counts a long answer while that waits.
    pub(super) async fn poll(self: Arc<Self>, owner: NodeId, poll: Poll, held: Held) -> Option<Hints> {
        let hints = match owner == self.ring.me {
            true => self.answer_poll(poll).await?,
            false => messages::hints(self.links.poll(owner, messages::poll_to(poll)).await?).ok()?,
        };
        if let Some(listed) = hints.listed.as_ref().filter(|listed| listed.hints.len() > FEW_HINTS) {
            held.grow_beyond(HINTS_BYTES + size_of_val(&listed.hints[..]));
            // All other tasks run between two long answers, however many watches start at once.
            let _turn = self.intake.acquire().await;
            tokio::task::yield_now().await;
        }
        Some(hints)
    }

    /// Answers a poll, at once or after a change; `None` if this node can't.
    pub(in crate::store) async fn answer_poll(&self, mut poll: Poll) -> Option<Hints> {
        let (replica, mut stage) = (self.owner.replica().ok()?, self.stage.subscribe());
        let _held = self.polls.hold(POLL_BYTES + poll.scope.bytes().len()).ok()?;
        *self.last_poll.lock() = Instant::now();
        replica.change_log().get_or_insert_with(|| {
            ChangeLog::new(self.ring.location().sources().random(), shares().change_log)
        });
        let turns = if matches!(poll.scope, Scope::Key(_)) { &self.lookups } else { &self.listings };
        if poll.list_after.is_some()
            && let Ok(_turn) = timeout(LISTING_WAIT, turns.acquire()).await
        {
            return self.owner.with_replica(move |replica| replica.hints(&poll, HINTS_BYTES)).await.ok()?;
        }
        poll.list_after = None;
        let hints = replica.hints(&poll, HINTS_BYTES).ok()??;
        if !poll.holds_back(&hints) {
            return Some(hints);
        }
        let number = replica.change_log().as_mut()?.subscribe(poll.scope.clone(), hints.next);
        let _subscribed = Subscribed(replica, number);
        let changed = poll_fn(|context| {
            let has_changed =
                replica.change_log().as_mut().is_none_or(|log| log.has_changed(number, context.waker()));
            if has_changed { Ready(()) } else { Pending }
        });
        tokio::select! {
            _changed_or_not = timeout(LONG_POLL, changed) => {}
            _ = stage.wait_for(|stage| *stage != Stage::Open) => return None,
        }
        poll.from = Some(replica.change_log().as_mut()?.unsubscribe(number)?);
        replica.hints(&poll, HINTS_BYTES).ok()?
    }

    /// Drops the change log whenever no watch has asked for it lately, for as long as the node runs.
    pub(in crate::store) async fn run(&self) {
        loop {
            tokio::time::sleep(LOG_KEPT / 100).await;
            if let Ok(replica) = self.owner.replica()
                && self.last_poll.lock().elapsed() >= LOG_KEPT
            {
                let unused = replica.change_log().take_if(|log| !log.has_subscriptions());
                // After the lock is released, because it takes a while.
                drop(unused);
            }
        }
    }
}
