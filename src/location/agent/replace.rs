//! Has the member removed that this node replaces, as the core's [`replacement`](crate::core::ring::replacement)
//! decides. The vault names that member until this is settled, so a restart doesn't end the replacement.

use super::Agent;
use crate::core::ring::node::{Liveness, NodeId, ShortId};
use crate::core::ring::replacement::{Contact, Predecessor, Step};
use crate::location::state::{self, NodeState};
use crate::location::{Location, LocationError};
use crate::text::counted;
use std::sync::atomic::Ordering;

/// Sets and saves which member this node replaces.
async fn set(
    location: &Location,
    state: &mut NodeState,
    predecessor: Option<Predecessor>,
) -> Result<(), LocationError> {
    if std::mem::replace(&mut state.replaces, predecessor) != predecessor {
        let vault = state.vault();
        location.at_disk(move || state::save_predecessor(&*vault, predecessor)).await?;
    }
    location.shared.replaces.store(predecessor.is_some(), Ordering::Relaxed);
    Ok(())
}

/// The id of the member that this node has to replace, by its configuration or since an earlier start.
pub(super) async fn wanted(
    location: &Location,
    state: &mut NodeState,
) -> Result<Option<ShortId>, LocationError> {
    let given = location.shared.config.replaces.map(|id| Predecessor::Id(id.into()));
    set(location, state, given.or(state.replaces)).await?;
    Ok(state.replaces.and_then(Predecessor::id))
}

/// Lets a node look for its predecessor in the ring that it joins. This has to be saved before the layout, because the
/// node is not new after that.
pub(super) async fn expect_predecessor(
    location: &Location,
    state: &mut NodeState,
) -> Result<(), LocationError> {
    set(location, state, state.replaces.or(location.default_predecessor(state.was_removed))).await
}

impl Agent {
    /// Takes the next step of the replacement, if there is one.
    pub(super) async fn replace(&mut self) -> Result<(), LocationError> {
        let has_joined = || self.membership.layout().voters().contains(&self.state.id);
        if self.state.was_removed && has_joined() {
            let vault = self.state.vault();
            self.location.at_disk(move || state::save_was_removed(&*vault, false)).await?;
            self.state.was_removed = false;
        }
        let Some(predecessor) = self.state.replaces else { return Ok(()) };
        let layout = self.membership.layout();
        let step = self.location.as_successor(layout, |me| me.step(predecessor, |id| self.contact(id)));
        if self.replacement != Some(step) {
            self.log_replacement(predecessor, step);
            self.replacement = Some(step);
        }
        match step {
            Step::Remove(id) => _ = self.membership.ask_removal(id),
            step if step.ends() => set(&self.location, &mut self.state, None).await?,
            _ => {}
        }
        Ok(())
    }

    fn contact(&self, id: NodeId) -> Contact {
        let calls_fail = self.location.shared.unreachable.load().contains(&id);
        Contact {
            was_heard: self.members.last_heard(id).is_some(),
            is_down: self.members.liveness(id) == Liveness::Down,
            is_unreachable: calls_fail && self.gossip.has_answered_indirectly(id),
        }
    }

    fn log_replacement(&self, predecessor: Predecessor, step: Step) {
        let warning = match (predecessor, step) {
            (Predecessor::Namesake, Step::Remove(id)) => {
                return news!("this node replaces {}, which has the same name and is down", self.name_of(id));
            }
            (Predecessor::Missing, Step::Remove(id)) => {
                return news!(
                    "this node replaces {}, which is down: the ring had as many members as --expect",
                    self.name_of(id)
                );
            }
            (_, Step::Incomplete(count)) => format!(
                "this node is not ready while the ring has {} down, because it can't tell that it replaces any. Start them \
                 again, or remove them with `storectl remove`",
                counted(count, "member")
            ),
            (Predecessor::Id(_), Step::Alive(id)) => {
                return news!(
                    "{} is alive, so it is not replaced: --replace is ignored from now on",
                    self.name_of(id)
                );
            }
            (Predecessor::Namesake, Step::Alive(id)) => format!(
                "{} has the same name and is alive, so it is not replaced. If this node is its successor, let it leave. \
                 Otherwise give each node a --name of its own",
                self.name_of(id)
            ),
            (Predecessor::Id(id), Step::Gone) if self.replacement.is_none() => format!(
                "this node can't replace node {id}: the ring has no such member. If it is replaced already, leave \
                 --replace out"
            ),
            (_, Step::Ambiguous(count)) => format!(
                "this node is not ready, because {count} members could be the one that it replaces. Start them again, \
                 or give `storectl remove` their whole ids, from `storectl status --json`"
            ),
            _ => return,
        };
        tracing::warn!(target: "thrifty::news", "{warning}");
    }
}
