//! Fetches a newer layout that another node has mentioned. All requests that wait for it share the fetch.

use super::{Location, agent};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Liveness, NodeId};
use crate::core::ring::token::Epoch;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a request waits for a missing layout before it asks again.
const FETCH_AGAIN: Duration = Duration::from_millis(250);

/// The shortest time between two fetches of one layout, over all requests that wait for it. A fetch may bring an
/// older layout than a request needs, so the next one has to follow soon.
const FETCH_APART: Duration = Duration::from_millis(20);

/// The recent fetches, by the node that mentioned the layout.
#[derive(Debug, Default)]
pub(super) struct Fetches(HashMap<NodeId, Fetch>);

#[derive(Debug)]
struct Fetch {
    epoch: Epoch,
    asked: Instant,
    tries: usize,
}

impl Fetches {
    /// The node to ask now for a layout that `from` mentioned. The first try asks `from`; retries alternate between the
    /// `others` and `from`. `None` if another request has just asked.
    fn next(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        now: Instant,
        others: impl Fn() -> Vec<NodeId>,
    ) -> Option<NodeId> {
        self.0.retain(|_, fetch| now < fetch.asked + 2 * FETCH_AGAIN);
        let Some(fetch) = self.0.get_mut(&from).filter(|fetch| fetch.epoch >= epoch) else {
            self.0.insert(from, Fetch { epoch, asked: now, tries: 0 });
            return Some(from);
        };
        if now < fetch.asked + FETCH_APART {
            return None;
        }
        (fetch.asked, fetch.tries) = (now, fetch.tries + 1);
        match (fetch.tries % 2, others()) {
            (1, others) if !others.is_empty() => Some(others[fetch.tries / 2 % others.len()]),
            _ => Some(from),
        }
    }
}

impl Location {
    /// Waits until a layout of at least this epoch is installed here. It is fetched from the node that mentioned the
    /// epoch, and from other members if that one fails. `None` after the deadline.
    #[doc(hidden)]
    pub async fn catch_up(&self, from: NodeId, epoch: Epoch, deadline: Instant) -> Option<Arc<Layout>> {
        let is_other = |id: &NodeId| ![self.me(), from].contains(id) && self.liveness(*id) != Liveness::Down;
        let others = || self.layout().map_or(Vec::new(), |layout| layout.ids().filter(is_other).collect());
        let mut layouts = self.watch();
        while Instant::now() < deadline {
            let is_behind = self.layout().is_none_or(|layout| layout.epoch < epoch);
            let member =
                is_behind.then(|| self.shared.fetches.lock().next(from, epoch, Instant::now(), others));
            if let Some(member) = member.flatten() {
                let ask = self.shared.events.send(agent::Event::Pull(member));
                tokio::time::timeout_at(deadline, ask).await.ok()?.ok()?;
            }
            let there = layouts.wait_for(|layout| layout.as_ref().is_some_and(|l| l.epoch >= epoch));
            let again = deadline.min(Instant::now() + FETCH_AGAIN);
            if let Ok(layout) = tokio::time::timeout_at(again, there).await {
                return layout.ok()?.clone();
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_requests_share_one_layout_fetch_and_retries_ask_other_members() {
        let (mut fetches, start) = (Fetches::default(), Instant::now());
        let mut ask = |at, from, epoch| {
            fetches.next(NodeId(from), epoch, start + at, || vec![NodeId(3)]).map(|id| id.0)
        };
        let at = Duration::ZERO;
        assert_eq!((ask(at, 2, 9), ask(at, 2, 9), ask(at, 2, 8)), (Some(2), None, None));
        assert_eq!((ask(at, 3, 9), ask(at, 2, 10)), (Some(3), Some(2)), "a newer epoch is a new fetch");
        let at = at + FETCH_APART;
        assert_eq!((ask(at, 2, 10), ask(at, 2, 10)), (Some(3), None), "the retry asks another member");
        let at = at + FETCH_AGAIN;
        assert_eq!(ask(at, 2, 10), Some(2));
        let at = at + 2 * FETCH_AGAIN;
        assert_eq!(ask(at, 2, 10), Some(2), "an old fetch does not count");
        assert_eq!(fetches.0.len(), 1, "old fetches are dropped");
    }
}
