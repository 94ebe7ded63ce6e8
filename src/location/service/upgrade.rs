//! Lets an operator wait for an [upgrade](crate::core::ring::upgrade), or make it go on without members that are down.

use super::{AGREE_TIMEOUT, Service};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::core::ring::upgrade::Wait;
use crate::location::agent::Event;
use crate::wire::status;
use std::collections::BTreeSet;
use tonic::{Code, Status};

impl Service {
    /// Waits until the ring has logs. Fails at once if it needs other members than those `without`, or space.
    pub(super) async fn finish_upgrade_to_logs(
        &self,
        layout: &Layout,
        without: BTreeSet<NodeId>,
    ) -> Result<(), Status> {
        let census = self.location.census(layout);
        for id in &without {
            if !layout.is_member(*id) {
                return Err(Status::not_found(format!("{id:.8} is no member of ring {}", layout.name)));
            }
            if !census.down.contains(id) {
                return Err(Status::failed_precondition(format!(
                    "nothing was done, because {} is not down (it takes some seconds to be sure): start it with this \
                     version, or stop it",
                    self.location.name_of(*id)
                )));
            }
        }
        match Wait::of(layout, &census) {
            Wait::Programs | Wait::Merging => {}
            Wait::Down(down) if down.is_subset(&without) => self.tell(Event::UpgradeWithout(without)).await?,
            wait => {
                let advice = self.location.advise(layout, &wait);
                return Err(Status::failed_precondition(format!(
                    "the ring's data is not upgraded yet. {advice}"
                )));
            }
        }
        match self.wait_for_layout(AGREE_TIMEOUT, Layout::has_logs, "").await {
            Ok(upgraded) => {
                self.let_members_learn(&upgraded).await;
                Ok(())
            }
            Err(late) if late.code() == Code::DeadlineExceeded => Err(self
                .location
                .upgrade_advice()
                .map_or(late, |advice| status::unknown(Code::DeadlineExceeded, advice))),
            Err(stopping) => Err(stopping),
        }
    }

    /// Refuses a change of the ring that this node would not propose before the upgrade has ended.
    pub(super) fn must_be_upgraded(&self) -> Result<(), Status> {
        match self.location.upgrade_advice() {
            Some(advice) => Err(Status::failed_precondition(format!("nothing was done: {advice}"))),
            None => Ok(()),
        }
    }
}
