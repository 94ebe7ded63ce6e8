//! The end of an upgrade: an operator turns transactions on in a ring that an earlier version has founded.

use super::{AGREE_TIMEOUT, SPEAKS_TIMEOUT, Service};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::core::ring::protocol::{NotReady, Protocols, TRANSACTIONS};
use crate::location::agent::Input;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use tokio::time::Instant;
use tonic::Status;

impl Service {
    /// Waits until the ring has transactions. Returns `false` if there was nothing to do.
    pub(super) async fn turn_transactions_on(&self) -> Result<bool, Status> {
        let (mut layout, end) = (self.layout()?, Instant::now() + AGREE_TIMEOUT);
        let changes = layout.lacks_transactions();
        // If the members choose another layout first, it may have other members. Then they are asked again.
        while layout.lacks_transactions() {
            self.must_know_transactions(&layout).await?;
            let (checked, left) = (layout.epoch, end.saturating_duration_since(Instant::now()));
            let wish = Input::Version(TRANSACTIONS, checked, left);
            let advice = "see `storectl status`, then try again";
            layout = self.agree(wish, left, |next| next.epoch > checked, advice).await?;
        }
        // The operator's next request may be a transaction, at any node.
        self.let_members_learn(&layout).await;
        Ok(changes)
    }

    /// Asks all members what their programs speak, and fails with the names of those that are not ready.
    async fn must_know_transactions(&self, layout: &Layout) -> Result<(), Status> {
        let asked = layout.members.iter().map(|member| async move {
            if member.id == self.location.me() {
                return Some((member.id, Protocols::OWN.newest));
            }
            let health = self.ask_status(member, SPEAKS_TIMEOUT).await?.health.unwrap_or_default();
            Some((member.id, health.newest_protocol))
        });
        let said: BTreeMap<NodeId, u32> = join_all(asked).await.into_iter().flatten().collect();
        let Err(NotReady { older, silent }) = layout.may_speak(TRANSACTIONS, |id| said.get(&id).copied())
        else {
            return Ok(());
        };
        let name = |id| self.location.name_of(id);
        let older = older.into_iter().map(|id| format!("{} runs an older version: upgrade it", name(id)));
        let silent = silent.into_iter().map(|id| {
            format!("{} does not answer: start it with the new version, or use `storectl remove`", name(id))
        });
        let reasons: Vec<String> = older.chain(silent).collect();
        Err(Status::failed_precondition(format!(
            "nothing was done, because all nodes have to know transactions; {}",
            reasons.join("; ")
        )))
    }
}
