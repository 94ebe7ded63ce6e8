//! The times that the manual promises to subscribers, and to the clients of Sentinel.

use crate::redis::{Reply, Subscriber, as_master, ask, connect, master};
use crate::rig::{Rig, setup, story, until};
use crate::ring::name;
use std::time::Duration;
use thrifty::core::ring::announcement::{Announcement, RedisAddresses};
use tokio::time::{Instant, sleep};

/// Two seconds of failure, and one for the last heartbeat and for the news to spread.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until these hosts name the same master, and returns that.
async fn common_master(hosts: &[usize], candidates: &[usize]) -> usize {
    until("the nodes agree", async || {
        let mut named = Vec::new();
        for host in hosts {
            named.push(master(*host, "app").await.map_err(|why| why.to_string())?);
        }
        let is_common = |host: &usize| named.iter().all(|master| *master == as_master(*host));
        candidates.iter().copied().find(is_common).ok_or(format!("{named:?}"))
    })
    .await
}

/// The switches of the name `app` since the last call.
async fn switches(subscriber: &mut Subscriber) -> Vec<String> {
    let mut switches = Vec::new();
    subscriber.catch_up(|event| switches.extend(event.strip_prefix("app ").map(String::from))).await.unwrap();
    switches
}

/// Lets the master fail and recover. Clients have to be sent away soon, and back after a minute.
async fn check_failover(rig: &Rig, fail: impl AsyncFn(usize), recover: impl AsyncFn(usize)) {
    let hosts = rig.ring_of(3).await;
    let first = common_master(&hosts, &hosts).await;
    let others = [(first + 1) % 3, (first + 2) % 3];
    let mut subscriber = Subscriber::open(others[0], "+switch-master").await.unwrap();

    let failed_at = Instant::now();
    fail(first).await;
    let second = common_master(&others, &others).await;
    assert!(failed_at.elapsed() < SWITCH_TIMEOUT, "{:?}", failed_at.elapsed());
    assert_eq!(switches(&mut subscriber).await, [format!("{} {}", as_master(first), as_master(second))]);

    recover(first).await;
    sleep(Duration::from_secs(55)).await;
    assert_eq!(common_master(&hosts, &hosts).await, second);
    assert_eq!(switches(&mut subscriber).await, [""; 0]);
    sleep(Duration::from_secs(15)).await;
    assert_eq!(switches(&mut subscriber).await, [format!("{} {}", as_master(second), as_master(first))]);
    assert_eq!(common_master(&hosts, &hosts).await, first);
}

#[test]
#[ignore = "gate"]
fn clients_leave_a_master_that_crashes_and_return_after_a_minute() {
    story(async |rig| {
        check_failover(rig, async |host| rig.crash(host).await, async |host| rig.restart(host).await).await;
    });
}

#[test]
#[ignore = "gate"]
fn clients_leave_a_master_that_hangs_and_return_after_a_minute() {
    story(async |rig| check_failover(rig, async |host| rig.pause(host), async |host| rig.resume(host)).await);
}

#[test]
#[ignore = "gate"]
fn a_restarted_node_names_the_published_address_of_a_master_behind_a_broken_link() {
    story(async |rig| {
        for host in 0..3 {
            let mut setup = setup(if host == 0 { &[] } else { &[0] });
            let node = Some(format!("published:700{host}").parse().unwrap());
            setup.announcement = Announcement::default().with_redis(RedisAddresses { node, sentinel: None });
            rig.start(setup).await;
        }
        rig.settled(&[0, 1, 2]).await;
        // Names spread over the nodes.
        let mut names = (0..).map(|number| format!("app{number}"));
        turmoil::hold(name(0), name(2));
        rig.restart(2).await;
        until("it names the first node", async || match master(2, &names.next().unwrap()).await {
            Ok(named) if named == "published 7000" => Ok(()),
            other => Err(other),
        })
        .await;
    });
}

#[test]
fn only_the_subscribers_of_a_node_that_is_cut_off_are_disconnected() {
    story(async |rig| {
        rig.ring_of(3).await;
        let mut staying = Subscriber::open(1, "news").await.unwrap();
        let mut cut_off = Subscriber::open(2, "news").await.unwrap();
        for other in [0, 1] {
            turmoil::hold(name(2), name(other));
        }
        assert_eq!(ask(&mut connect(0).await, &["PUBLISH", "news", "first"]).await, Reply::Integer(1));
        sleep(Duration::from_millis(3_500)).await;
        assert!(cut_off.catch_up(|payload| panic!("it got {payload}")).await.is_err());
        assert!(Subscriber::open(2, "news").await.is_err());

        assert_eq!(ask(&mut connect(0).await, &["PUBLISH", "news", "second"]).await, Reply::Integer(1));
        let mut received = Vec::new();
        staying.catch_up(|payload| received.push(payload.to_owned())).await.unwrap();
        assert_eq!(received, ["first", "second"]);
    });
}
