//! A program for version 0.3.0. It uses what that version added to the crate: transactions, ordered scans, groups, and
//! the ring as a library.

use std::error::Error;
use std::sync::Arc;
use thrifty::cache::{Cache, CacheConfig};
use thrifty::client::{GroupOptions, Order, ScanOptions};
use thrifty::location::Announcement;
use thrifty::node::{self, Extras};
use thrifty::{Client, KeyCondition, LocationConfig, TransactError, Transaction};

pub(crate) async fn run() -> Result<(), Box<dyn Error>> {
    let ring = thrifty::testing::ring(1).await?;
    let client = Arc::new(ring.client().await?);
    transactions(&client).await?;
    groups(&client).await?;
    // This only has to compile, because it would look for a ring on the default ports.
    drop(ring_alone());
    Ok(())
}

async fn transactions(client: &Client) -> Result<(), Box<dyn Error>> {
    let open = || Transaction::new().require(KeyCondition::absent("bank/ann")).put("bank/ann", "100");
    client.commit(open()).await?;
    assert!(Cache::new(CacheConfig::default()).commit(client, open()).await.is_err());
    client
        .transact(async |tx| {
            if tx.get("bank/ann").await?.is_some() {
                tx.increment("bank/ann", -30, None);
                tx.put("bank/bob", "30");
            }
            Ok::<_, TransactError>(())
        })
        .await?;
    let found = client.get_many(["bank/ann", "bank/bob"]).await?;
    assert_eq!(found.into_iter().flatten().map(|found| found.value).collect::<Vec<_>>(), ["70", "30"]);

    let first = async |order| client.scan(ScanOptions::default()).ordered(order).next().await.ok_or("no key");
    assert_eq!(first(Order::descending().first("a").last("c")).await??.key, "bank/bob");
    assert!(first(Order::ascending().delimiter("/")).await??.is_folder());
    Ok(())
}

async fn groups(client: &Arc<Client>) -> Result<(), Box<dyn Error>> {
    let options = GroupOptions::new("pod-7").address("10.0.0.7:80").label("zone", "a").shards(4);
    let group = client.group("billing", options).await?;
    let shard = loop {
        match group.hold("customer-42").await {
            Ok(shard) => break shard,
            Err(_) => tokio::time::sleep(std::time::Duration::from_millis(10)).await,
        }
    };
    shard.put("state", "saved").await?;
    assert_eq!(shard.get("state").await?.ok_or("no state")?.value, "saved");
    let mut router = client.router("billing").await?;
    while router.owner("customer-42").is_none_or(|owner| owner.token != shard.token()) {
        router.changed().await;
    }
    assert_eq!((client.groups().await?.len(), group.shard_count()), (1, 4));
    drop(shard);
    group.leave().await;
    Ok(())
}

async fn ring_alone() -> Result<(), Box<dyn Error>> {
    let announcement = Announcement::default().with_service("10.0.0.7:80")?.with_label("version", "2")?;
    let extras = Extras::default().announce(announcement);
    let (location, _running) =
        node::spawn(node::loopback_listener().await?, LocationConfig::default(), extras)?;
    let change = location.ownership_changes().next().await.ok_or("the node has ended")?;
    assert!(change.gains("billing") && !change.loses("billing") && location.is_mine("billing"));
    assert_eq!(location.owner("billing").ok_or("no owner")?.announcement.service(), Some("10.0.0.7:80"));
    Ok(())
}
