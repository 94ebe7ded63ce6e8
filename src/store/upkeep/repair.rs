//! A round of repair that an operator asks for.

use super::Upkeep;
use crate::core::USES_LOG;
use crate::core::replica::repair::RepairProgress;
use crate::core::ring::layout::Layout;
use crate::location::tasks;
use crate::store::error::StoreError;
use crate::wire::store::RepairResponse;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};

/// How often a node with logs looks whether it has caught up.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Starts a round now, and returns its progress. It ends early when the client stops reading that.
pub(crate) fn on_demand(
    upkeep: Arc<Upkeep>,
) -> impl Stream<Item = Result<RepairResponse, StoreError>> + Send + 'static {
    let (sender, receiver) = watch::channel(None);
    tasks::spawn(async move {
        let mut report = |progress| _ = sender.send_replace(Some(Ok(response(progress, false))));
        let round = async {
            let layout = upkeep.ring.layout()?;
            if USES_LOG {
                return Ok(catch_up(&upkeep, &layout, &mut report).await);
            }
            let ended = upkeep.repair.round(&*upkeep, &mut report).await;
            ended.map_err(|setback| StoreError::Unavailable(setback.to_string()))
        };
        let ended = tokio::select! {
            ended = round => ended,
            () = sender.closed() => return,
        };
        sender.send_replace(Some(ended.map(|progress| response(progress, true))));
    });
    WatchStream::new(receiver).filter_map(|progress| progress)
}

/// Waits until the sets have copied what this node has missed of its segments. They begin that by themselves.
async fn catch_up(
    upkeep: &Upkeep,
    layout: &Layout,
    report: &mut impl FnMut(RepairProgress),
) -> RepairProgress {
    let segments = layout.slots(upkeep.ring.me).len() as u64;
    loop {
        let unreachable = upkeep.ring.location().census(layout).down.len() as u64;
        let incomplete = upkeep.owner.executor.inspect(|executor| executor.incomplete() as u64).await;
        let compared = segments.saturating_sub(incomplete.unwrap_or(segments));
        let progress =
            RepairProgress { compared, to_compare: segments, unreachable, ..RepairProgress::default() };
        if compared == segments || unreachable > 0 {
            return progress;
        }
        report(progress);
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn response(progress: RepairProgress, done: bool) -> RepairResponse {
    let RepairProgress { compared, to_compare, differing, keys, bytes, unreachable } = progress;
    RepairResponse { compared, to_compare, differing, keys, bytes, unreachable, done }
}
