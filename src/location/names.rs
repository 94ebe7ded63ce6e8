//! Keeps the core's [`Names`] of the other members, and saves them.

use super::state::{self, NodeState};
use super::{Layout, Location, NodeId};
use crate::core::ring::names::{Name, Names};
use crate::core::ring::replacement::{Predecessor, Successor};
use parking_lot::MutexGuard;

impl Location {
    /// This node's name.
    pub(super) fn name(&self) -> Option<&Name> {
        self.shared.config.name.as_ref()
    }

    /// The name of a member as the protocol has it: empty if none is known.
    pub(super) fn name_or_empty(&self, id: NodeId) -> String {
        let names = self.names();
        let name = if id == self.me() { self.name() } else { names.all().get(&id) };
        name.map(Name::to_string).unwrap_or_default()
    }

    /// How this node looks for its predecessor while it is new, unless it was given an id.
    pub(super) fn default_predecessor(&self, was_removed: bool) -> Option<Predecessor> {
        Predecessor::by_default(self.name(), self.shared.config.expect, was_removed)
    }

    /// Lets the core decide about the member that this node replaces.
    pub(super) fn as_successor<T>(&self, layout: &Layout, decide: impl FnOnce(Successor) -> T) -> T {
        let (expect, names) = (self.shared.config.expect, &self.names());
        decide(Successor { me: self.me(), name: self.name(), expect, layout, names })
    }

    pub(super) fn names(&self) -> MutexGuard<'_, Names> {
        self.shared.names.lock()
    }

    /// Saves the names of the other members if they have changed. If that fails, the next call tries again.
    pub(super) async fn remember_names(&self, state: &mut NodeState, layout: &Layout) {
        let changed = {
            let mut names = self.names();
            names.retain(layout, self.me());
            (state.names != *names.all()).then(|| names.all().clone())
        };
        let (vault, Some(names)) = (state.vault(), changed) else { return };
        match self.at_disk(move || state::save_names(&*vault, &names).map(|()| names)).await {
            Ok(saved) => state.names = saved,
            Err(error) => tracing::debug!(%error, "the members' names can't be saved"),
        }
    }
}
