//! Clients that send more than the disks can write. The simulator has the limits, and `just overload` the figures.

use crate::rig::http::metrics;
use crate::rig::redis::connect;
use crate::rig::{Node, Rig, addresses, until};
use bytes::Bytes;
use futures_util::future::join_all;
use redis::Commands;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use thrifty::core::record::ttl::Ttl;

/// Three nodes whose disks write 5 MB a second.
fn slow_ring(rig: &Rig) -> Option<Vec<Node<'_>>> {
    let library = rig.library("disks of a limited speed", &["benches/overload/slow_disk.c"])?;
    rig.give_servers([("LD_PRELOAD", library)]);
    Some(rig.ring_of(3))
}

/// A value that can't be compressed.
fn noise(bytes: usize) -> Vec<u8> {
    rand::random_iter().take(bytes).collect()
}

#[test]
fn bulk_writer_keeps_its_lock_and_another_client_gets_no_error() {
    let rig = Rig::new();
    let Some(nodes) = slow_ring(&rig) else { return };
    let client = Arc::new(rig.client(&addresses(&nodes)));
    let lock = rig.wait(client.lock("lock", Ttl::from_ms(10_000).unwrap())).unwrap();
    let value = Bytes::from(noise(250_000));
    for caller in 0..200 {
        let (client, value) = (client.clone(), value.clone());
        rig.runtime().spawn(async move {
            loop {
                let _may_be_refused = client.put(format!("bulk/{caller}"), value.clone()).await;
            }
        });
    }

    let (mut modest, reader, mut versions) =
        (connect(&nodes[1]), rig.client(&addresses(&nodes)), BTreeSet::new());
    until("the lock is renewed three times", || {
        modest.set::<_, _, ()>("small", "v").unwrap();
        versions.insert(rig.wait(reader.get("lock")).unwrap().expect("the lock has expired").version);
        (versions.len() > 3).then_some(())
    });
    assert!(lock.is_held());
    let refused = |node| metrics(node)["thrifty_requests_rejected_total"];
    assert!(nodes.iter().map(refused).sum::<f64>() > 0.0, "this was no overload");
}

#[test]
fn pipeline_that_rewrites_large_values_is_slowed_down_and_nothing_fails() {
    let rig = Rig::new();
    let Some(nodes) = slow_ring(&rig) else { return };
    let (mut redis, value, keys) = (connect(&nodes[0]), noise(200_000), 0..100);
    let mut all = redis::pipe();
    keys.clone().for_each(|key| _ = all.set(key, &value).ignore());
    keys.clone().for_each(|key| _ = all.append(key, "x"));
    assert_eq!(all.query(&mut redis), Ok(vec![value.len() + 1; keys.len()]));
}

#[test]
#[ignore = "long"]
fn thousands_of_waiters_of_one_client_leave_it_room_to_release() {
    const WAITERS: u32 = 3_000;
    let rig = Rig::new();
    let nodes = rig.ring_of(4);
    let client = Arc::new(rig.client(&addresses(&nodes)));
    let lock = rig.wait(client.lock("job", "1h".parse().unwrap())).unwrap();
    let is_held = Arc::new(AtomicBool::new(false));
    let waiters = Vec::from_iter((0..WAITERS).map(|_| {
        let client = client.clone();
        let is_held = is_held.clone();
        rig.runtime().spawn(async move {
            let lock = client.lock("job", "10s".parse().unwrap()).await.unwrap();
            assert!(!is_held.swap(true, SeqCst), "two hold the lock");
            tokio::task::yield_now().await;
            is_held.store(false, SeqCst);
            lock.release().await;
        })
    }));
    until("all wait for the lock", || {
        let found = rig.wait(client.inspect_lock("job".into()));
        found.ok().flatten().filter(|(_, waiters)| *waiters == Some(WAITERS))
    });
    rig.wait(lock.release());
    for waiter in rig.wait(join_all(waiters)) {
        waiter.unwrap();
    }
}
