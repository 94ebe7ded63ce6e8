//! The order of a lock's waiters. It depends on their coming back in time, so it can't be checked on a busy machine.

use crate::rig::{Rig, story, until};
use futures_util::future::{join, join_all};
use std::cell::RefCell;
use std::sync::Arc;
use thrifty::client::Client;
use thrifty::core::record::ttl::Ttl;
use tokio::sync::watch;

const WAITERS: usize = 100;

async fn until_waiting(client: &Client, key: &str, count: usize) {
    until("the waiters have their tickets", async || {
        let found = client.inspect_lock(key.to_owned().into()).await;
        match found {
            Ok(Some((_, Some(waiters)))) if waiters as usize == count => Ok(()),
            other => Err(other),
        }
    })
    .await;
}

/// The first node coordinates a lock with many waiters, and meets this fault.
fn waiters_keep_their_order(fault: impl AsyncFnOnce(&Rig) + 'static) {
    story(async |rig| {
        let client = Arc::new(rig.client(&rig.ring_of(4).await).await);
        let key = rig.keys_of(0).next().unwrap();
        let ttl: Ttl = "10s".parse().unwrap();
        let held = client.lock(key.clone(), "1h".parse().unwrap()).await.unwrap();
        let order = RefCell::new(Vec::new());
        let arrived = watch::Sender::new(0);
        let take_turn = async |number: usize| {
            arrived.subscribe().wait_for(|arrived| *arrived > number).await.unwrap();
            let lock = client.lock(key.clone(), ttl).await.unwrap();
            order.borrow_mut().push(number);
            lock.release().await;
        };
        let direct = async {
            for count in 1..=WAITERS {
                arrived.send_replace(count);
                until_waiting(&client, &key, count).await;
            }
            fault(rig).await;
            until_waiting(&client, &key, WAITERS).await;
            held.release().await;
        };
        join(join_all((0..WAITERS).map(take_turn)), direct).await;
        assert_eq!(order.into_inner(), Vec::from_iter(0..WAITERS));
    });
}

#[test]
#[ignore = "gate"]
fn waiters_keep_their_order_when_their_coordinator_is_killed() {
    waiters_keep_their_order(async |rig| rig.crash(0).await);
}

#[test]
#[ignore = "gate"]
fn waiters_keep_their_order_when_their_coordinator_hangs() {
    waiters_keep_their_order(async |rig| rig.pause(0));
}

#[test]
#[ignore = "gate"]
fn waiters_keep_their_order_when_their_coordinator_leaves() {
    waiters_keep_their_order(async |rig| {
        rig.leave(0);
        rig.ended(0).await;
    });
}
