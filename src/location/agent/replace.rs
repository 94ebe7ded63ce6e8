//! Has the member removed that this node replaces (`--replace`). The vault names that member until this is settled, so
//! a restart doesn't end the replacement.

use super::Agent;
use crate::core::ring::node::{Liveness, NodeId, ShortId};
use crate::location::state::{self, NodeState};
use crate::location::{Location, LocationError};

/// The member that this node has to replace, by its configuration or since an earlier start.
pub(super) async fn wanted(location: &Location, state: &NodeState) -> Result<Option<ShortId>, LocationError> {
    let Some(given) = location.shared.config.replaces.map(ShortId::from) else { return Ok(state.replaces) };
    let vault = state.vault();
    location.at_disk(move || state::save_replaced(&*vault, Some(given))).await?;
    Ok(Some(given))
}

impl Agent {
    /// Finds the member to replace in the ring that this node has just entered.
    pub(super) async fn begin_to_replace(&mut self, wanted: ShortId) -> Result<(), LocationError> {
        let others = self.membership.layout().ids().filter(|id| *id != self.state.id);
        let named: Vec<NodeId> = others.filter(|id| wanted.names(*id)).collect();
        let why = match named[..] {
            [id] => {
                self.replaces = Some(id);
                return Ok(());
            }
            [] => "the ring has no such member. If it is replaced already, leave --replace out",
            _ => {
                "several members have such an id. Give `storectl remove` the whole one, from `storectl status --json`"
            }
        };
        tracing::warn!(target: "thrifty::news", "this node can't replace node {wanted}: {why}");
        self.end_replacement().await
    }

    /// Asks for the removal of the member that this node replaces, once that member is down.
    ///
    /// If the member is alive, the option was a mistake. It is then dropped for good, or the member would be removed
    /// the next time that it is down for a moment. Only a message from the member itself proves that it is alive. What
    /// other nodes say of it may date from before it went down.
    pub(super) async fn replace(&mut self) -> Result<(), LocationError> {
        let Some(id) = self.replaces else { return Ok(()) };
        if !self.membership.layout().is_member(id) {
            self.end_replacement().await?;
        } else if self.members.last_heard(id).is_some() {
            self.end_replacement().await?;
            news!("{} is alive, so it is not replaced: --replace is ignored from now on", self.name_of(id));
        } else if self.members.liveness(id) == Liveness::Down {
            self.membership.ask_removal(id);
        }
        Ok(())
    }

    async fn end_replacement(&mut self) -> Result<(), LocationError> {
        (self.replaces, self.state.replaces) = (None, None);
        let vault = self.state.vault();
        Ok(self.location.at_disk(move || state::save_replaced(&*vault, None)).await?)
    }
}
