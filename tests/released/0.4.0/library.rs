//! A program for version 0.4.0. It uses what that version added to the crate: the failures of a worker, the removal of
//! a group, and a node with a test's clock.

use std::error::Error;
use std::sync::Arc;
use thrifty::client::{CleanupError, GroupOptions};
use thrifty::node::Extras;

pub(crate) async fn run() -> Result<(), Box<dyn Error>> {
    let ring = thrifty::testing::ring(1).await?;
    let client = Arc::new(ring.client().await?);
    let group = client.group("billing", GroupOptions::new("pod-7").shards(4)).await?;
    let holds = async {
        while group.hold("customer-42").await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = holds => {}
        error = group.failed() => return Err(error.into()),
    }
    assert!(client.remove_group("billing", false).await.is_err(), "it has a worker");
    let left: Result<(), CleanupError> = group.try_leave().await;
    left?;
    assert!(client.remove_group("billing", false).await?);
    assert!(!client.remove_group("billing", false).await?);
    drop(Extras::default().clock(|| 1_800_000_000_000).seed(7));
    Ok(())
}
