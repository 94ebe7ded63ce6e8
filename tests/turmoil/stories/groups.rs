//! Writes through a shard and the removal of a group, when replies are lost or the ring is slow.

use crate::redis::{Reply, ask, connect};
use crate::rig::{Rig, story, until, until_true};
use crate::ring::{CLIENT, name};
use futures_util::future::join;
use std::sync::Arc;
use std::time::Duration;
use thrifty::client::{Client, ClientConfig, ClientError, Group, GroupOptions};
use thrifty::core::group::GroupName;
use thrifty::core::ring::token::Segment;
use thrifty::core::sets::Placement;
use tokio::time::Instant;

/// A worker that holds all shards of the group "g".
async fn worker(client: &Arc<Client>, shards: u32) -> Group {
    let options = GroupOptions::new("a").shards(shards).lease(Duration::from_secs(3600));
    let group = client.group("g", options).await.unwrap();
    until_true("it has all shards", || group.shards().len() == shards as usize).await;
    group
}

/// Which of three hosts a client asks first for this key.
fn first_host(rig: &Rig, key: &[u8]) -> usize {
    let layout = rig.node(0).layout().unwrap();
    (0..3).find(|host| rig.node(*host).me() == layout.coordinators(layout.segment(key))[0]).unwrap()
}

/// The same for a transaction that writes this key first.
fn leading_host(rig: &Rig, key: &[u8]) -> usize {
    let layout = rig.node(0).layout().unwrap();
    let leader = Placement::new(layout.clone()).home(layout.segment(key)).set.nodes()[0];
    (0..3).find(|host| rig.node(*host).me() == leader).unwrap()
}

#[test]
fn delete_whose_reply_is_lost_does_not_erase_a_later_write() {
    story(async |rig| {
        let client = Arc::new(rig.client(&rig.ring_of(3).await).await);
        let group = worker(&client, 1).await;
        let host = leading_host(rig, &"g".parse::<GroupName>().unwrap().claim(Segment(0)));
        let (shard, mut other) = (group.shards().remove(0), connect((host + 1) % 3).await);
        shard.put("inbox", "job 1").await.unwrap();
        turmoil::partition_oneway(name(host), CLIENT);
        let (began, timeout) = (Instant::now(), ClientConfig::default().timeout);
        let next_job = until("the first job is deleted", async || {
            let reply = ask(&mut other, &["SETNX", "g/0/inbox", "job 2"]).await;
            (reply == Reply::Integer(1)).then(|| began.elapsed()).ok_or(reply)
        });
        let (deleted, put_after) = join(shard.delete("inbox"), next_job).await;
        deleted.unwrap();
        assert!(put_after < timeout && (timeout..2 * timeout).contains(&began.elapsed()));
        assert_eq!(shard.get("inbox").await.unwrap().unwrap().value, "job 2");
    });
}

#[test]
fn removal_whose_reply_is_lost_is_not_repeated() {
    story(async |rig| {
        let client = Arc::new(rig.client(&rig.ring_of(3).await).await);
        worker(&client, 1).await.leave().await;
        client.group_table("g").await.unwrap().unwrap();
        turmoil::partition_oneway(name(first_host(rig, b"g")), CLIENT);
        let removed = client.remove_group("g", false).await;
        std::assert_matches!(removed, Err(ClientError::OutcomeUnknown(_)));
        assert!(client.group_table("g").await.unwrap().is_none());
    });
}

#[test]
#[ignore = "gate"]
fn removal_may_take_as_long_as_its_client_waits() {
    story(async |rig| {
        let config = ClientConfig { timeout: Duration::from_secs(60), ..ClientConfig::default() };
        let client = Arc::new(rig.client_with(&rig.ring_of(3).await, config).await);
        worker(&client, 256).await.leave().await;
        rig.slow_links(&[0, 1, 2], Duration::from_millis(80)).await;
        let began = Instant::now();
        assert!(client.remove_group("g", false).await.unwrap());
        assert!(began.elapsed() > ClientConfig::default().timeout, "{:?}", began.elapsed());
    });
}
