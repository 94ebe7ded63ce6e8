//! A program that sends more writes than the ring can serve.

use std::sync::Arc;
use std::time::Duration;
use thrifty::Client;
use tokio::runtime::Runtime;

/// The pause of a caller after a failure.
const PAUSE: Duration = Duration::from_millis(100);

/// Starts the callers on a runtime of their own, so that they delay no other client of the test. They end with it.
pub(super) fn start(addresses: &[String], callers: usize, bytes: usize) -> Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let seeds: Vec<_> = addresses.iter().map(|address| address.parse().unwrap()).collect();
    runtime.spawn(async move {
        let client = loop {
            match Client::connect(seeds.clone(), Default::default()).await {
                Ok(client) => break client,
                Err(_all_are_down) => tokio::time::sleep(PAUSE).await,
            }
        };
        let (client, value) = (Arc::new(client), bytes::Bytes::from(vec![b'f'; bytes]));
        for caller in 0..callers {
            let (client, value) = (client.clone(), value.clone());
            tokio::spawn(async move {
                loop {
                    if client.put(format!("f/{caller}"), value.clone()).await.is_err() {
                        tokio::time::sleep(PAUSE).await;
                    }
                }
            });
        }
    });
    runtime
}
