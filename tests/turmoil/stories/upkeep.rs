//! Owners catch up by themselves. Deleted records don't take space for ever, and they never come back.

use crate::rig::{Rig, setup, story, until_true};
use crate::ring::name;
use futures_util::future::join_all;
use std::cell::Cell;
use std::time::Duration;
use thrifty::client::{Client, ClientConfig};
use thrifty::location::Departure;
use tokio::time::Instant;

async fn write(client: &Client) {
    join_all((0..100).map(async |key| client.put(key.to_string(), "value").await.unwrap())).await;
}

/// A ring that collects every second, and removes a member after eight.
async fn collecting_ring(rig: &Rig, count: usize) -> Vec<usize> {
    rig.ring_with(count, |setup| {
        let patience = &mut setup.config.patience;
        (patience.collect_every, patience.remove_after) = (Duration::from_secs(1), Duration::from_secs(8));
    })
    .await
}

#[test]
fn writes_accepted_by_one_owner_alone_reach_the_others() {
    story(async |rig| {
        let hosts = rig.ring_of(3).await;
        for away in [1, 2] {
            rig.crash(away).await;
            rig.sees_down(0, away).await;
        }
        write(
            &rig.client_with(&[0], ClientConfig { fallback_to_one: true, ..ClientConfig::default() }).await,
        )
        .await;
        join_all([1, 2].map(|away| rig.restart(away))).await;
        until_true("the last one has them", || rig.records(2) == 100).await;
        rig.identical(&hosts).await;
    });
}

#[test]
fn node_that_was_cut_off_catches_up_as_soon_as_it_reaches_the_others() {
    story(async |rig| {
        let hosts = rig.ring_of(3).await;
        let client = rig.client(&[0, 1]).await;
        [0, 1].into_iter().for_each(|other| turmoil::partition(name(2), name(other)));
        join_all([(0, 2), (1, 2), (2, 0), (2, 1)].map(|(host, gone)| rig.sees_down(host, gone))).await;
        for key in rig.keys_of(0).take(20) {
            client.put(key, "value").await.unwrap();
        }
        [0, 1].into_iter().for_each(|other| turmoil::repair(name(2), name(other)));
        rig.settled(&hosts).await;
        let whole = Instant::now();
        rig.identical(&hosts).await;
        assert!(rig.records(2) == 20 && whole.elapsed() < Duration::from_secs(2), "{:?}", whole.elapsed());
    });
}

#[test]
#[ignore = "gate"]
fn no_request_fails_while_the_ring_collects() {
    story(async |rig| {
        let client = rig.client(&collecting_ring(rig, 3).await).await;
        // Only a collection makes the records fewer.
        let (records, collections) = (Cell::new(0), Cell::new(0));
        let has_collected_enough = || {
            let has_shrunk = records.replace(rig.records(0)) > records.get();
            collections.update(|count| count + usize::from(has_shrunk));
            collections.get() >= 3
        };
        let work = async |worker: usize| {
            for round in (1..).take_while(|_| !has_collected_enough()) {
                let key = format!("{worker} {round}");
                client.put(key.clone(), "value").await.unwrap();
                assert_eq!(client.increment(format!("count {worker}"), 1, None).await.unwrap(), round);
                client.delete(key).await.unwrap();
            }
        };
        join_all((0..8).map(work)).await;
    });
}

#[test]
#[ignore = "gate"]
fn keys_deleted_while_a_member_is_down_are_collected_and_do_not_come_back() {
    story(async |rig| {
        let hosts = collecting_ring(rig, 4).await;
        let (client, away) = (rig.client(&hosts).await, rig.node(3).me());
        write(&client).await;
        rig.crash(3).await;
        rig.sees_down(0, 3).await;
        join_all((0..100).map(async |key| client.delete(key.to_string()).await.unwrap())).await;
        // Its removal takes several times as long as a collection.
        until_true("it is removed, and the tombstones are collected", || {
            !rig.node(0).layout().unwrap().is_member(away) && (0..3).all(|host| rig.records(host) == 0)
        })
        .await;
        // The node still has all old values, but it can only come back as a new node.
        rig.restart(3).await;
        assert_eq!(rig.ended(3).await, Departure::Removed);
        rig.replace(3, setup(&[0])).await;
        rig.identical(&hosts).await;
        assert!(hosts.iter().all(|host| rig.records(*host) == 0));
    });
}
