//! A program for version 0.7.0. It uses what that version added to the crate: semaphores, and a limit on the wait.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use thrifty::client::LockOptions;

pub(crate) async fn run() -> Result<(), Box<dyn Error>> {
    let ring = thrifty::testing::ring(1).await?;
    let client = Arc::new(ring.client().await?);
    let options = || LockOptions::default().holders(2).text("ann").wait(Duration::ZERO);
    let first = client.lock_with("slots", "1m".parse()?, options()).await?;
    let second = client.lock_with("slots", "1m".parse()?, options()).await?;
    let third = client.lock_with("slots", "1m".parse()?, options()).await?;
    assert!(first.is_some() && second.is_some() && third.is_none());
    assert_eq!(client.lock_holder("slots").await?.map(|holder| holder.text).as_deref(), Some("ann"));
    Ok(())
}
