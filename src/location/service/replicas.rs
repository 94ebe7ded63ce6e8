//! An operator changes the number of replicas.

use super::{AGREE_TIMEOUT, Service};
use crate::core::ring::layout::{Layout, Replicas, Standing};
use crate::core::ring::token::Epoch;
use crate::location::agent::Event;
use crate::text::counted;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// How long a member may take to answer before the change.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

impl Service {
    /// Waits until a layout has this target, and returns its epoch.
    pub(super) async fn change_replicas(&self, replicas: Replicas) -> Result<Epoch, Status> {
        let (mut layout, end) = (self.layout()?, Instant::now() + AGREE_TIMEOUT);
        // If the members choose another layout first, it may have other members. Then they are checked again.
        loop {
            must_have_nodes(&layout, replicas)?;
            if layout.replicas == replicas {
                break;
            }
            if !undoes(&layout, replicas) {
                self.must_all_answer(&layout).await?;
            }
            let (checked, left) = (layout.epoch, end.saturating_duration_since(Instant::now()));
            let (wish, advice) =
                (Event::Replicas(replicas, checked, left), "see `storectl status`, then try again");
            layout = self.agree(wish, left, |next| next.epoch > checked, advice).await?;
        }
        self.let_members_learn(&layout).await;
        Ok(layout.epoch)
    }

    /// Fails unless all members answer.
    async fn must_all_answer(&self, layout: &Layout) -> Result<(), Status> {
        let others = layout.members.iter().filter(|member| member.id != self.location.me());
        let asked = others.map(|member| async move {
            if self.ask_status(member, ANSWER_TIMEOUT).await.is_some() {
                return None;
            }
            let name = self.location.name_of(member.id);
            Some(format!("{name} does not answer: start it, or use `storectl remove`"))
        });
        let reasons: Vec<String> = join_all(asked).await.into_iter().flatten().collect();
        if reasons.is_empty() {
            return Ok(());
        }
        let reasons = reasons.join("; ");
        Err(Status::failed_precondition(format!(
            "nothing was done, because all nodes have to take part; {reasons}"
        )))
    }
}

/// Whether this number takes back a change that has not ended, wholly or in part. The members were checked for that
/// change. One that has failed since then must not keep an operator from saving the copies.
fn undoes(layout: &Layout, replicas: Replicas) -> bool {
    let [target, asked] = [layout.replicas, replicas].map(|it| it.of(layout.members.len()));
    layout.replicas_so_far().is_some_and(|so_far| (so_far.min(target)..=so_far.max(target)).contains(&asked))
}

/// Fails if the ring has fewer members than replicas, because it would only seem to have so many copies.
fn must_have_nodes(layout: &Layout, replicas: Replicas) -> Result<(), Status> {
    let members = layout.members.iter().filter(|member| member.standing != Standing::Leaving).count();
    match replicas {
        Replicas::Count(count) if usize::from(count) > members => Err(Status::failed_precondition(format!(
            "nothing was done, because each replica needs a node of its own, and the ring has {members}: start {} first",
            counted(usize::from(count) - members, "more node")
        ))),
        _ => Ok(()),
    }
}
