//! A program for version 0.2.0. It uses what that version added to the crate: watches, and new paths of types.

use bytes::Bytes;
use futures_util::StreamExt;
use std::collections::BTreeMap;
use thrifty::client::{Event, Followed, Scope, Watch, WatchOptions};
use thrifty::core::record::ttl::Ttl;
use thrifty::core::ring::layout::{Layout, Phase, Replicas};
use thrifty::core::ring::node::{Address, NodeId};
use thrifty::{ClientError, Condition, Location, LocationConfig, PutOptions};

pub(crate) async fn run() -> Result<(), Box<dyn std::error::Error>> {
    let config = LocationConfig { replicas: Some(Replicas::Count(1)), ..LocationConfig::default() };
    let ring = thrifty::testing::ring_with(1, config).await?;
    let client = ring.client().await?;
    let options = PutOptions { ttl: Some("1h30m".parse::<Ttl>()?), ..Default::default() };
    client.put_with("config/colour", "green", options).await?;

    let mut watch = client.watch("config/colour");
    assert_eq!(until_synced(&mut watch).await?, ["reset", "put config/colour green"]);
    let mut config: Followed = client.follow("config/").await?;
    assert_eq!((config.get("config/colour"), config.interruption()), (Some("green".into()), None));

    client.delete("config/colour").await?;
    while config.snapshot() != BTreeMap::<Bytes, Bytes>::new() {
        config.changed().await;
    }
    let options = WatchOptions { keys_only: true, marker: watch.marker().to_owned() };
    let mut continued = client.watch_with(Scope::Key("config/colour".into()), options);
    assert_eq!(until_synced(&mut continued).await?, ["delete config/colour"]);
    let first = StreamExt::next(&mut client.watch_prefix("config/")).await;
    assert!(matches!(first, Some(Ok(Event::Reset))));

    // These only have to compile.
    let _: Vec<Address> = ring.addresses();
    let _: Option<Condition> = None;
    let _: fn(&Location) -> NodeId = Location::me;
    let _: fn(&Location) -> bool = Location::is_strict;
    let _: fn(&Location) = Location::always_strict;
    let _: fn(&Layout) -> bool = |layout| layout.phase == Phase::Stable;
    let _: fn(Bytes) -> Scope = Scope::Prefix;
    Ok(())
}

async fn until_synced(watch: &mut Watch) -> Result<Vec<String>, ClientError> {
    let mut seen = Vec::new();
    loop {
        match watch.next().await? {
            Event::Reset => seen.push("reset".to_owned()),
            Event::Put(key, found) => {
                seen.push(format!("put {} {}", key.escape_ascii(), found.value.escape_ascii()))
            }
            Event::Delete { key, version: _, expired_at_ms: _ } => {
                seen.push(format!("delete {}", key.escape_ascii()))
            }
            Event::Interrupted(_) => {}
            Event::Synced => {
                // A watch may report a change twice.
                seen.dedup();
                return Ok(seen);
            }
        }
    }
}
