//! `storectl repair`: waits until the sets have copied what this node has missed. They begin that by themselves.

use super::Upkeep;
use crate::location::tasks;
use crate::store::error::StoreError;
use crate::wire::store::RepairResponse;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};

/// How often a node looks whether it has caught up.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Returns the progress. It ends early while a member is down, and when the client stops reading.
pub(crate) fn on_demand(
    upkeep: Arc<Upkeep>,
) -> impl Stream<Item = Result<RepairResponse, StoreError>> + Send + 'static {
    let (sender, receiver) = watch::channel(None);
    tasks::spawn(async move {
        let report = |progress| _ = sender.send_replace(Some(Ok(progress)));
        let ended = tokio::select! {
            ended = catch_up(&upkeep, report) => ended,
            () = sender.closed() => return,
        };
        sender.send_replace(Some(ended));
    });
    WatchStream::new(receiver).filter_map(|progress| progress)
}

async fn catch_up(upkeep: &Upkeep, report: impl Fn(RepairResponse)) -> Result<RepairResponse, StoreError> {
    let layout = upkeep.ring.layout()?;
    let replica = upkeep.owner.replica()?;
    let segments = layout.slots(upkeep.ring.me).len() as u64;
    let keys_before = replica.copied_keys();
    let mut differing = 0;
    loop {
        let unreachable = upkeep.ring.location().census(&layout).down.len() as u64;
        let incomplete = upkeep.owner.executor.inspect(|executor| executor.incomplete() as u64).await;
        let incomplete = incomplete.unwrap_or(segments);
        differing = incomplete.max(differing);
        let progress = RepairResponse {
            compared: segments.saturating_sub(incomplete),
            to_compare: segments,
            differing,
            keys: replica.copied_keys() - keys_before,
            unreachable,
            done: incomplete == 0 || unreachable > 0,
            ..RepairResponse::default()
        };
        if progress.done {
            return Ok(progress);
        }
        report(progress);
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
