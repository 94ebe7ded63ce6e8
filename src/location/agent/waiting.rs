//! Logs how far a change is that this node asked for, or why it has to wait. Ends the wait of a node that can't leave.

use super::Agent;
use crate::core::ring::census::{Census, Redundancy};
use crate::core::ring::layout::{Phase, Standing};
use crate::core::ring::leave::LeaveTimer;
use crate::core::ring::node::{Liveness, Moment, NodeId};
use crate::core::ring::obstacle::Obstacle;
use crate::core::ring::transition::Wishes;
use std::time::Duration;
use tokio::time::Instant;

/// A change begins within a second if nothing prevents it. After this time the log says so even if the reason is not
/// certain.
const EXPLAIN_AFTER: Duration = Duration::from_secs(5);

/// How often the node then looks for the reason, for which it may have to compute a table.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How often a leaving node logs how far its handoff is.
const LOG_EVERY: Duration = Duration::from_secs(5);

/// The leave of this node.
pub(super) struct Leaving {
    timer: LeaveTimer,
    /// When its progress was last logged.
    logged: Moment,
}

impl Leaving {
    pub(super) fn new(timeout: Duration, now: Moment) -> Self {
        Leaving { timer: LeaveTimer::new(timeout, now), logged: now }
    }
}

/// A change that this node asked for and that has not begun.
pub(super) struct Waiting {
    /// Since when no other change is under way.
    since: Instant,
    /// When this node last looked for members without space.
    looked: Option<Instant>,
    /// The last reason in the log.
    told: String,
}

impl Agent {
    /// Logs why this node can't leave yet, or why the member that it was asked to remove is still there. Each reason is
    /// logged once.
    pub(super) fn explain_waiting(&mut self) {
        let what = match (&self.leaving, self.membership.removals().first()) {
            (Some(_), _) => "this node can't hand over to the others yet".to_owned(),
            (None, Some(id)) => format!("{} can't be removed yet", self.name_of(*id)),
            (None, None) => return self.waiting = None,
        };
        let mut waiting = self.waiting.take().unwrap_or_else(|| Waiting {
            since: Instant::now(),
            looked: None,
            told: String::new(),
        });
        if self.membership.layout().phase != Phase::Stable {
            waiting.since = Instant::now();
        }
        if waiting.looked.is_none_or(|at| at.elapsed() >= LOOK_EVERY)
            && let Some(why) = self.obstacle(waiting.since, &mut waiting.looked)
            && why != waiting.told
        {
            news!("{what}: {why}{}", self.consequence());
            waiting.told = why;
        }
        self.waiting = Some(waiting);
    }

    /// Logs now and then how far the handoff of this node is, if it is leaving.
    pub(super) fn log_handoff(&mut self) {
        let now = self.now();
        let Some(leaving) = self.leaving.as_mut().filter(|it| now >= it.logged + LOG_EVERY) else { return };
        leaving.logged = now;
        match self.host.sent() {
            Some(sent) if sent.all_bytes > 0 => news!("leaving: {sent}"),
            Some(_) => {
                news!("leaving: the others check their copies; `storectl status` shows how far they are")
            }
            None => {}
        }
    }

    /// Names the folders of former nodes while this one is full. A joining node hears that from the member that it asks,
    /// which knows the ring better.
    pub(super) fn advise_on_former_data(&mut self) {
        let layout = self.membership.layout();
        let has_joined = layout.member(self.state.id).is_some_and(|me| me.standing != Standing::Joining);
        let is_due = has_joined && self.host.is_full();
        let advice = if is_due { self.location.advice_on_former_data(layout) } else { Vec::new() };
        for new in advice.iter().filter(|it| !self.advised.contains(it)) {
            tracing::warn!(target: "thrifty::news", "this node is full: {new}");
        }
        self.advised = advice;
    }

    /// Why this node stops now although it has not left, if it does.
    pub(super) fn gives_up_leaving(&mut self) -> Option<String> {
        let now = self.now();
        let timer = &mut self.leaving.as_mut()?.timer;
        let census = self.location.census(self.membership.layout());
        let (phase, misses_layout) = (self.membership.layout().phase, self.membership.misses_layout());
        let late = timer
            .is_over(&census, phase, misses_layout, now)
            .then(|| format!("this node gives up its handoff {timer}"));
        if self.host.keeps_data() {
            let late = late.filter(|_| !self.has_data_in_memory() && !self.has_to_stay())?;
            return Some(format!("{late}. {}. It keeps its data: start it again", self.risk(census)));
        }
        // It has nothing to hand over, so it doesn't wait for members to come back.
        match Obstacle::to(self.membership.layout(), |id| self.is_up(id)) {
            Some(obstacle) => Some(format!("this node can't leave, and stays a member: {obstacle}")),
            None => late.map(|late| format!("{late}. It stays a member")),
        }
    }

    fn has_to_stay(&self) -> bool {
        let (layout, me) = (self.membership.layout(), self.state.id);
        self.leaving
            .as_ref()
            .is_some_and(|it| it.timer.has_to_stay(&self.location.census(layout), layout, me))
    }

    /// What it costs the ring if this node stops now.
    fn risk(&self, census: Census) -> String {
        let layout = self.membership.layout();
        let Redundancy { may_lose, without_quorum, lacking, .. } =
            census.without([self.state.id]).redundancy(layout);
        let all = layout.segments.get();
        let cost = match without_quorum {
            0 => format!("{lacking} of {all} segments lack a copy, the ring may lose {may_lose} more"),
            _ => format!("{without_quorum} of {all} segments have no quorum"),
        };
        format!("Without it, {cost}, and writes at ONE may be missing")
    }

    fn is_up(&self, id: NodeId) -> bool {
        id == self.state.id || self.members.liveness(id) != Liveness::Down
    }

    /// The reason why the change has not begun since then, if one is known or enough time has passed.
    fn obstacle(&self, since: Instant, looked: &mut Option<Instant>) -> Option<String> {
        let layout = self.membership.layout();
        let up = |id| self.is_up(id);
        if let Some(obstacle) = Obstacle::to(layout, up) {
            return Some(obstacle.to_string());
        }
        if self.membership.has_last_disk() {
            return Some(
                "it has the last copy on disk of some keys, and nodes with --memory would get them. Let those leave \
                 first, or start another node with a disk"
                    .into(),
            );
        }
        if since.elapsed() < EXPLAIN_AFTER {
            return None;
        }
        *looked = Some(Instant::now());
        let census = self.location.census(layout);
        if let Some((id, _)) = census.vitals.iter().find(|(id, vitals)| up(**id) && !vitals.lost.is_empty()) {
            return Some(format!(
                "{} has to heal first. `storectl status` shows how far it is",
                self.name_of(*id)
            ));
        }
        if let Some((id, _)) = census.vitals.iter().find(|(id, vitals)| up(**id) && vitals.disk_hangs) {
            return Some(format!(
                "the disk of {} hangs. Repair it, or start another node",
                self.name_of(*id)
            ));
        }
        let leaves = self.leaving.iter().map(|_| self.state.id).collect();
        let removals = self.membership.removals().clone();
        let full = census.vitals.iter().filter(|(id, vitals)| up(**id) && vitals.is_full).map(|(id, _)| *id);
        let mut wishes = Wishes { leaves, removals, ..Wishes::none(layout, &census, full.collect()) };
        wishes.respect_limits(layout, &census);
        let others = wishes.full.iter().filter(|id| !wishes.leaves.contains(id));
        let full: Vec<String> = others.map(|id| self.name_of(*id)).collect();
        Some(match full.is_empty() {
            true => "the other nodes have not taken over yet. `storectl status` shows which are slow or down"
                .into(),
            false => format!("no space at {}. Free some space there, or start another node", full.join(", ")),
        })
    }

    /// What happens to this node if it can't leave.
    fn consequence(&self) -> String {
        match &self.leaving {
            None => String::new(),
            Some(_) if self.has_data_in_memory() => {
                ". This node keeps serving until then, because its data is in memory only: press Ctrl-C again to stop \
                 it and lose the data"
                    .into()
            }
            Some(_) if self.has_to_stay() => {
                ". This node keeps serving until then, because keys would lose their quorum: press Ctrl-C again or run \
                 `storectl shutdown` to stop it all the same"
                    .into()
            }
            Some(Leaving { timer, .. }) if self.host.keeps_data() => {
                format!(". Otherwise this node stops {timer}, stays a member, and keeps its data")
            }
            Some(Leaving { timer, .. }) => format!(". Otherwise this node stops {timer}, and stays a member"),
        }
    }
}
