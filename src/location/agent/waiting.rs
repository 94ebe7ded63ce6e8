//! Logs why a change that this node asked for has to wait, and ends the wait of a node that can't leave.

use super::Agent;
use crate::core::ring::layout::Phase;
use crate::core::ring::node::{Liveness, NodeId};
use crate::core::ring::obstacle::Obstacle;
use std::time::Duration;
use tokio::time::Instant;

/// A change begins within a second if nothing prevents it. After this time the log says so even if the reason is not
/// certain.
const EXPLAIN_AFTER: Duration = Duration::from_secs(5);

/// A change that this node asked for and that has not begun.
pub(super) struct Waiting {
    /// Since when no other change is under way.
    since: Instant,
    /// The last reason in the log.
    told: String,
}

impl Agent {
    /// Logs why this node can't leave yet, or why the member that it was asked to remove is still there. Each reason is
    /// logged once.
    pub(super) fn explain_waiting(&mut self) {
        let what = match (self.leaving, self.membership.removals().first()) {
            (Some(_), _) => "this node can't hand over to the others yet".to_owned(),
            (None, Some(id)) => format!("{} can't be removed yet", self.name_of(*id)),
            (None, None) => return self.waiting = None,
        };
        let mut waiting =
            self.waiting.take().unwrap_or_else(|| Waiting { since: Instant::now(), told: String::new() });
        if self.membership.layout().phase != Phase::Stable {
            waiting.since = Instant::now();
        }
        if let Some(why) = self.obstacle(waiting.since)
            && why != waiting.told
        {
            news!("{what}: {why}{}", self.consequence());
            waiting.told = why;
        }
        self.waiting = Some(waiting);
    }

    /// Why this node stops now although it has not left, if it does.
    pub(super) fn gives_up_leaving(&self) -> Option<String> {
        let is_late = self.leaving?.elapsed() >= self.location.shared.config.leave_timeout;
        let late =
            "the others did not take over this node's segments within --leave-timeout. It stays a member";
        if self.host.keeps_data() {
            return (is_late && !self.has_data_in_memory()).then(|| format!("{late} and keeps its data"));
        }
        // It has nothing to hand over, so it doesn't wait for members to come back.
        match Obstacle::to(self.membership.layout(), |id| self.is_up(id)) {
            Some(obstacle) => Some(format!("this node can't leave, and stays a member: {obstacle}")),
            None => is_late.then(|| late.to_owned()),
        }
    }

    fn is_up(&self, id: NodeId) -> bool {
        id == self.state.id || self.members.liveness(id) != Liveness::Down
    }

    /// The reason why the change has not begun since then, if one is known or enough time has passed.
    fn obstacle(&self, since: Instant) -> Option<String> {
        let layout = self.membership.layout();
        let up = |id| self.is_up(id);
        if let Some(obstacle) = Obstacle::to(layout, up) {
            return Some(obstacle.to_string());
        }
        if since.elapsed() < EXPLAIN_AFTER {
            return None;
        }
        let full = layout.ids().filter(|id| up(*id) && self.full.contains(id)).map(|id| self.name_of(id));
        let full: Vec<String> = full.collect();
        Some(match full.is_empty() {
            true => "the other nodes have not taken over yet. `storectl status` shows which are slow or down"
                .into(),
            false => format!("no space at {}. Free some space there, or start another node", full.join(", ")),
        })
    }

    /// What happens to this node if it can't leave.
    fn consequence(&self) -> String {
        let config = &self.location.shared.config;
        match (self.leaving, self.location.shared.durable) {
            (None, _) => String::new(),
            (Some(_), _) if !self.host.keeps_data() => format!(
                ". Otherwise this node stops {:?} after it was asked to leave (--leave-timeout), and stays a member",
                config.leave_timeout
            ),
            (Some(_), true) => format!(
                ". Otherwise this node stops {:?} after it was asked to leave (--leave-timeout), stays a member, and \
                 keeps its data",
                config.leave_timeout
            ),
            (Some(_), false) => {
                ". This node keeps serving until then, because its data is in memory only: press Ctrl-C again to stop \
                 it and lose the data"
                    .into()
            }
        }
    }
}
