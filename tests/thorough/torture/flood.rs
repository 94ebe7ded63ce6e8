//! A program that sends more writes than the ring can serve, or a few large ones.

use std::sync::Arc;
use std::time::Duration;
use thrifty::Client;
use tokio::runtime::Runtime;

/// The pause of a caller after a failure.
const PAUSE: Duration = Duration::from_millis(100);

/// The size of a value that needs several packets.
pub(super) const SEVERAL_PACKETS: usize = 4_000;

/// The callers of a trickle, and their pause after a success. Their keys are enough to have some on every link.
const TRICKLE_CALLERS: usize = 100;
const TRICKLE_PAUSE: Duration = Duration::from_secs(2);

/// Starts callers that write as fast as they can.
pub(super) fn start(addresses: &[String], callers: usize, bytes: usize) -> Runtime {
    write(addresses, callers, bytes, None)
}

/// Starts a light load of large values. The other clients write small ones, which may never fill a packet.
pub(super) fn trickle(addresses: &[String]) -> Runtime {
    write(addresses, TRICKLE_CALLERS, SEVERAL_PACKETS, Some(TRICKLE_PAUSE))
}

/// Starts the callers on a runtime of their own, so that they delay no other client of the test. They end with it.
fn write(addresses: &[String], callers: usize, bytes: usize, pause: Option<Duration>) -> Runtime {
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
                    } else if let Some(pause) = pause {
                        tokio::time::sleep(pause).await;
                    }
                }
            });
        }
    });
    runtime
}
