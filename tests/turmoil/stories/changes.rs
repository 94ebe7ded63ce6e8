//! Several starts, joins and leaves at the same time.

use crate::rig::{Rig, setup, story, until_true};
use futures_util::future::{join, join_all};
use std::cell::Cell;
use std::time::Duration;
use thrifty::client::{ClientConfig, ClientError};
use thrifty::core::ring::layout::Phase;
use thrifty::location::Departure;
use tokio::time::{Instant, sleep};

/// The keys of the load: enough to have some in segments of every owner.
const KEYS: usize = 60;

/// Repeats a request like the tools, for five seconds.
async fn insist<T>(request: impl AsyncFn() -> Result<T, ClientError>) -> T {
    let latest = Instant::now() + Duration::from_secs(5);
    loop {
        match request().await {
            Ok(done) => return done,
            Err(error) => assert!(Instant::now() < latest, "{error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Changes a ring of three under load. The change returns the members that the ring must have in the end.
fn change_under_load(change: impl AsyncFnOnce(&Rig) -> Vec<usize> + 'static) {
    story(async |rig| {
        let config = ClientConfig { timeout: Duration::from_secs(2), ..ClientConfig::default() };
        let (client, has_ended) = (rig.client_with(&rig.ring_of(3).await, config).await, Cell::new(false));
        let load = async |key: usize| {
            for round in 0.. {
                let is_last = has_ended.get();
                insist(async || client.put(key.to_string(), round.to_string()).await).await;
                sleep(Duration::from_millis(500 + key as u64 * 10)).await;
                assert_eq!(
                    insist(async || client.get(key.to_string()).await).await.unwrap().value,
                    round.to_string()
                );
                if is_last {
                    return;
                }
            }
        };
        let changes = async {
            sleep(Duration::from_millis(200)).await;
            let members = change(rig).await;
            rig.settled(&members).await;
            has_ended.set(true);
            rig.node(members[0]).layout().unwrap().shares()
        };
        let (_, shares) = join(join_all((0..KEYS).map(load)), changes).await;
        assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1, "{shares:?}");
    });
}

#[test]
fn two_nodes_join_at_once() {
    change_under_load(async |rig| vec![0, 1, 2, rig.start(setup(&[2])).await, rig.start(setup(&[0])).await]);
}

#[test]
fn one_node_joins_while_another_leaves() {
    change_under_load(async |rig| {
        rig.leave(0);
        let joiner = rig.start(setup(&[1])).await;
        assert_eq!(rig.ended(0).await, Departure::Left);
        vec![1, 2, joiner]
    });
}

#[test]
fn node_that_leaves_during_a_join_leaves_after_it() {
    change_under_load(async |rig| {
        let joiner = rig.start(setup(&[1])).await;
        let changes =
            || rig.node(1).layout().is_some_and(|it| it.members.len() == 4 || it.phase != Phase::Stable);
        until_true("the ring begins to change", changes).await;
        rig.leave(0);
        assert_eq!(rig.ended(0).await, Departure::Left);
        vec![1, 2, joiner]
    });
}

#[test]
fn nodes_that_name_each_other_in_a_circle_or_chain_form_one_ring() {
    // Which hosts each host knows. In a circle, several nodes can be lower than their neighbours.
    let told: [&[&[usize]]; 4] = [
        &[&[2], &[3], &[1], &[0]],
        &[&[1], &[2], &[]],
        &[&[2], &[0], &[1], &[4], &[3, 0]],
        &[&[2], &[2], &[]],
    ];
    for (told, is_reversed) in told.into_iter().flat_map(|told| [(told, false), (told, true)]) {
        story(async move |rig| {
            let mut hosts = Vec::new();
            for peers in told {
                let mut seeker = setup(peers);
                seeker.config.bootstrap = false;
                hosts.push(rig.start(seeker).await);
                rig.crash(hosts.len() - 1).await;
            }
            if is_reversed {
                hosts.reverse();
            }
            for host in &hosts {
                rig.restart(*host).await;
            }
            rig.settled(&hosts).await;
        });
    }
}
