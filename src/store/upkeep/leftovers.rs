//! Compares what this node has copied in an earlier attempt to join, so that it can keep most of it.
//!
//! [`core::replica::leftovers`](crate::core::replica::leftovers) decides what to ask and what to keep.

use super::Upkeep;
use super::handoff::{PAGE_TIMEOUT, RETRY_AFTER};
use crate::core::replica::leftovers::NextStep;
use crate::core::request::question::Answer;
use crate::location::Progress;
use crate::store::error::StoreError;
use crate::store::owner::segments::READ_PAGE_BYTES;

/// Returns only if there is nothing to keep. Otherwise it waits for the layout with the old slots, which ends it.
pub(super) async fn resume(upkeep: &Upkeep, progress: &Progress) -> Result<(), StoreError> {
    let Some(mut leftovers) = upkeep.owner.replica()?.leftovers(READ_PAGE_BYTES) else { return Ok(()) };
    news!("comparing the keys that this node has from an earlier attempt to join");
    let mut answer = None;
    loop {
        let ring = upkeep.ring.clone();
        let step = upkeep.owner.with_replica(move |replica| {
            let next =
                replica.compare_leftovers(&mut leftovers, answer, &|id| ring.location().liveness(id))?;
            Ok((leftovers, next))
        });
        let next;
        (leftovers, next) = step.await?;
        answer = match next {
            NextStep::Again => None,
            NextStep::Ask(owner, question) => {
                Some(upkeep.links.ask_replica(owner, question, PAGE_TIMEOUT).await)
            }
            NextStep::Resume => return std::future::pending().await,
            NextStep::Gather => return Ok(()),
        };
        match answer {
            None | Some(Answer::Page(_)) => progress.step(),
            Some(_) => tokio::time::sleep(RETRY_AFTER).await,
        }
    }
}
