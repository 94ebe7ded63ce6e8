//! Logs the steps of an [upgrade](crate::core::ring::upgrade), and what it waits for.

use super::Agent;
use crate::core::ring::layout::Layout;
use crate::core::ring::protocol::LOGS;

impl Agent {
    /// Logs the advice whenever it changes.
    pub(super) fn advise_on_upgrade(&mut self) {
        let advice = self.location.upgrade_advice();
        if let Some(new) = advice.as_ref().filter(|_| advice != self.upgrade_advice) {
            tracing::warn!(target: "thrifty::news", "{new}");
        }
        self.upgrade_advice = advice;
    }

    /// Logs what a new layout means for the upgrade.
    pub(super) fn log_upgrade(&self, old: &Layout, new: &Layout) {
        if !old.awaits_upgrade() {
            return;
        }
        if !old.speaks(LOGS) && new.speaks(LOGS) {
            news!(
                "the upgrade of ring {} has begun: version 0.8.0 and older can never run in it again",
                new.name
            );
        }
        if new.merge().is_some() && new.merge() != old.merge() {
            for id in new.ids().filter(|id| !new.is_participant(*id)) {
                news!("the upgrade goes on without {}, which copies its keys again later", self.name_of(id));
            }
        }
        if new.has_logs() {
            news!("ring {} is upgraded, and serves again", new.name);
        }
    }
}
