//! A round of repair that an operator asks for.

use super::Upkeep;
use crate::core::replica::repair::RepairProgress;
use crate::location::tasks;
use crate::store::error::StoreError;
use crate::wire::store::RepairResponse;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};

/// Starts a round now, and returns its progress. It ends early when the client stops reading that.
pub(crate) fn on_demand(
    upkeep: Arc<Upkeep>,
) -> impl Stream<Item = Result<RepairResponse, StoreError>> + Send + 'static {
    let (sender, receiver) = watch::channel(None);
    tasks::spawn(async move {
        let mut report = |progress| _ = sender.send_replace(Some(Ok(response(progress, false))));
        let round = async {
            upkeep.ring.layout()?;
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

fn response(progress: RepairProgress, done: bool) -> RepairResponse {
    let RepairProgress { compared, to_compare, differing, keys, bytes, unreachable } = progress;
    RepairResponse { compared, to_compare, differing, keys, bytes, unreachable, done }
}
