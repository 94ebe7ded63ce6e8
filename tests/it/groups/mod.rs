//! Groups through the Rust client, the tools and HTTP.

mod measure;
mod tools;

use crate::rig::{Rig, Signal, addresses, until};
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use thrifty::client::{Group, GroupOptions, GroupTable, Router, Shard, WorkerState};
use thrifty::core::record::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use thrifty::{Client, ClientConfig, ClientError, TransactError, Transaction};
use tokio::sync::mpsc;

fn client(rig: &Rig, nodes: &[String]) -> Arc<Client> {
    Arc::new(
        rig.client_with(nodes, ClientConfig { timeout: Duration::from_secs(20), ..ClientConfig::default() }),
    )
}

/// A worker of a group of four shards, whose lease outlasts a busy machine.
fn worker(name: &str) -> GroupOptions {
    GroupOptions::new(name).address(format!("{name}:80")).shards(4).lease(Duration::from_secs(60))
}

/// Waits for a table of which this is true.
async fn table_with(router: &mut Router, is_true: impl Fn(&GroupTable) -> bool) -> GroupTable {
    loop {
        let table = router.table();
        if is_true(&table) {
            return table;
        }
        tokio::time::timeout(Duration::from_secs(120), router.changed())
            .await
            .unwrap_or_else(|_| panic!("{table:?}"));
    }
}

/// Waits until the workers have so many shards each, by their names.
async fn shares(router: &mut Router, expected: &[usize]) -> GroupTable {
    table_with(router, |table| table.shares().values().map(Vec::len).eq(expected.iter().copied())).await
}

/// Waits until a worker has begun so many shards.
async fn has(group: &Group, count: usize) -> Vec<Shard> {
    while group.shards().len() != count {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    group.shards()
}

/// A key of this shard.
fn key_of(table: &GroupTable, shard: u32) -> String {
    (0..).map(|number| format!("key-{number}")).find(|key| table.shard(key) == Some(shard)).unwrap()
}

#[test]
fn groups_work_on_three_nodes() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = &client(&rig, &addresses(&nodes));
    rig.wait(async {
        let all = async {
            the_next_holder_gets_the_state_and_the_former_one_cannot_write(client).await;
            a_hold_delays_the_handover_and_others_are_told_the_owner(client).await;
            work_that_fails_begins_again_with_a_higher_token(client).await;
            writes_through_a_shard_keep_their_order_and_fail_alone(client).await;
            a_cleanup_that_fails_is_reported(client).await;
            an_election_has_one_leader(client).await;
            instances_of_a_service_are_discovered(client).await;
            wrong_workers_are_refused(client).await;
            the_keys_of_groups_stay_hidden(client).await;
        };
        tokio::time::timeout(crate::rig::LONGEST, all).await.unwrap();
    });
}

async fn the_next_holder_gets_the_state_and_the_former_one_cannot_write(client: &Arc<Client>) {
    let signs = |name: &'static str| {
        worker(name).run(move |shard| async move {
            let state = shard.get("state").await?.map(|found| found.value).unwrap_or_default();
            shard.ending().await;
            shard.put("state", [&state[..], name.as_bytes()].concat()).await?;
            Ok::<_, TransactError>(())
        })
    };
    let a = client.group("state", signs("a")).await.unwrap();
    let former = has(&a, 4).await.remove(0);
    let b = client.group("state", signs("b")).await.unwrap();
    a.leave().await;
    assert!(has(&b, 4).await[0].token() > former.token() && !former.is_held());
    std::assert_matches!(former.put("state", "late").await, Err(TransactError::ConditionNotMet { .. }));
    let fenced = |shard: &Shard| client.commit(Transaction::new().require(shard.held()).put("other", "x"));
    assert!(fenced(&former).await.is_err() && fenced(&b.shards()[0]).await.is_ok());
    b.leave().await;
    for shard in 0..4 {
        assert_eq!(client.get(format!("state/{shard}/state")).await.unwrap().unwrap().value, "ab");
    }
}

async fn a_hold_delays_the_handover_and_others_are_told_the_owner(client: &Arc<Client>) {
    let mut router = client.router("holds").await.unwrap();
    assert_eq!(router.owner("key"), None);
    let a = client.group("holds", worker("a")).await.unwrap();
    let holds: Vec<_> = has(&a, 4).await.iter().map(|shard| shard.hold().unwrap()).collect();
    let b = client.group("holds", worker("b")).await.unwrap();
    let kept: Vec<_> = has(&a, 2).await.iter().map(Shard::number).collect();
    let moving = holds.iter().find(|hold| !kept.contains(&hold.number())).unwrap();
    let key = key_of(&shares(&mut router, &[4]).await, moving.number());
    assert!(moving.revoked().now_or_never().is_some() && moving.ending().now_or_never().is_none());
    moving.put("state", "still mine").await.unwrap();
    assert_eq!(a.hold(&key).await.unwrap_err().owner, None);
    assert_eq!(b.hold(&key).await.unwrap_err().to_string(), "the key belongs to a at a:80");
    drop(holds);
    has(&b, 2).await;
    let owner = shares(&mut router, &[2, 2]).await.owner(&key).unwrap();
    assert_eq!((owner.worker.name.as_str(), owner.token), ("b", b.hold(&key).await.unwrap().token()));
}

async fn work_that_fails_begins_again_with_a_higher_token(client: &Arc<Client>) {
    let (started, mut starts) = mpsc::unbounded_channel();
    let attempts = AtomicU32::new(0);
    let run = move |shard: Shard| {
        started.send(shard.token()).unwrap();
        let attempt = attempts.fetch_add(1, Ordering::Relaxed);
        async move {
            assert_ne!(attempt, 1, "this panic is a part of the test");
            if attempt == 0 { Err("a mistake") } else { Ok(()) }
        }
    };
    let group = client.election("failing", worker("a").run(run)).await.unwrap();
    let tokens = [starts.recv().await, starts.recv().await, starts.recv().await];
    assert!(tokens[0] < tokens[1] && tokens[1] < tokens[2]);
    assert_eq!(
        Some(group.hold("key").await.unwrap().token()),
        tokens[2],
        "work that returns keeps its shard"
    );
}

async fn writes_through_a_shard_keep_their_order_and_fail_alone(client: &Arc<Client>) {
    let group = client.election("order", worker("a")).await.unwrap();
    let shard = has(&group, 1).await.remove(0);
    let value = |at: usize| if at == 7 { "x".repeat(MAX_VALUE_BYTES + 1) } else { at.to_string() };
    let key = |at: usize| if at == 20 { "k".repeat(MAX_KEY_BYTES) } else { (at % 2).to_string() };
    let writes = (0..30).map(|at| shard.put(key(at), value(at)));
    let failed = join_all(writes).await.into_iter().enumerate().filter(|(_, it)| it.is_err());
    assert_eq!(Vec::from_iter(failed.map(|(at, _)| at)), [7, 20]);
    for (key, last) in [("0", "28"), ("1", "29")] {
        assert_eq!(shard.get(key).await.unwrap().unwrap().value, last);
    }
    group.try_leave().await.unwrap();
}

async fn a_cleanup_that_fails_is_reported(client: &Arc<Client>) {
    let run = async |shard: Shard| {
        shard.ending().await;
        if shard.number() < 2 { Err("not saved") } else { Ok(()) }
    };
    let group = client.group("cleanup", worker("a").run(run)).await.unwrap();
    has(&group, 4).await;
    let error = group.try_leave().await.unwrap_err();
    assert_eq!((error.count, error.first.text.as_str()), (2, "not saved"));
}

async fn an_election_has_one_leader(client: &Arc<Client>) {
    let leader = async || client.leader("election").await.unwrap().map(|leader| leader.worker.name);
    assert_eq!(leader().await, None);
    let a = client.election("election", worker("a")).await.unwrap();
    let b = client.election("election", worker("b").weight(9)).await.unwrap();
    assert_eq!((leader().await.as_deref(), b.shards().len()), (Some("a"), 0));
    a.leave().await;
    assert_eq!(leader().await.as_deref(), Some("b"));
}

async fn instances_of_a_service_are_discovered(client: &Arc<Client>) {
    let mut service = client.discover("api").await.unwrap();
    let instance = client.register("api", worker("a").label("zone", "east")).await.unwrap();
    let found = service.workers_after(&[]).await;
    assert_eq!(
        (found.len(), found[0].address.as_str(), found[0].labels["zone"].as_str()),
        (1, "a:80", "east")
    );
    drop(instance);
    assert_eq!(service.workers_after(&found).await, []);
}

async fn wrong_workers_are_refused(client: &Arc<Client>) {
    let refusal = async |group, options| client.group(group, options).await.unwrap_err().to_string();
    assert!(refusal("state", worker("a").shards(8)).await.contains("has 4 shards"));
    assert!(refusal("a/b", worker("a")).await.contains("the name of a group"));
    assert!(refusal("state", worker("a").shards(100)).await.contains("a power of two"));
    assert!(refusal("state", worker("a\n")).await.contains("control characters"));
    assert!(refusal("state", worker("a").lease(Duration::ZERO)).await.contains("a lease lasts"));
    assert!(refusal("state", worker("a").label("", "east")).await.contains("a label needs a key"));
    assert!(client.leader("state").await.unwrap_err().to_string().contains("it is no election"));
}

async fn the_keys_of_groups_stay_hidden(client: &Arc<Client>) {
    let name: thrifty::core::group::GroupName = "state".parse().unwrap();
    let claim = name.claim(thrifty::core::ring::token::Segment(0));
    let compared = || Transaction::new().require(thrifty::KeyCondition::value(claim.clone(), ""));
    client.commit(compared().get("other")).await.unwrap();
    for refused in [compared().get(claim.clone()), compared().put(claim.clone(), "1")] {
        std::assert_matches!(
            client.commit(refused).await,
            Err(TransactError::Client(ClientError::Invalid(_)))
        );
    }
    std::assert_matches!(client.get(name.table()).await, Err(ClientError::Invalid(_)));
    std::assert_matches!(client.watch(name.table()).next().await, Err(ClientError::Invalid(_)));
}

#[test]
#[ignore = "gate"]
fn workers_keep_their_shards_when_a_node_dies_and_stop_without_a_quorum() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let client = client(&rig, &addresses(&nodes));
    let join = |name| rig.wait(client.group("work", worker(name).lease(Duration::from_secs(8)))).unwrap();
    let (a, b, mut router) = (join("a"), join("b"), rig.wait(client.router("work")).unwrap());
    rig.wait(shares(&mut router, &[2, 2]));
    let held = [rig.wait(has(&a, 2)), rig.wait(has(&b, 2))].concat();

    let layout = client.layout();
    let first = layout.member(layout.coordinators(layout.segment(b"work"))[0]).unwrap().address.to_string();
    let mut used = nodes.remove(nodes.iter().position(|node| node.address() == first).unwrap());
    used.kill();
    // This worker dies at once, so the end of its lease shows that more than a lease has passed.
    let run = ["group", "run", "clock", "--name", "c", "--shards", "1", "--", "sh", "-c", "kill -9 $PPID"];
    let mut clock = rig.spawn("storectl", &[&["--peer", &nodes[0].address()], &run[..]].concat());
    assert_eq!(clock.end(), None);
    until("a lease has passed", || rig.wait(client.leader("clock")).ok()?.is_none().then_some(()));
    assert!(held.iter().all(Shard::is_held));

    nodes[0].signal(Signal::STOP);
    held.iter().for_each(|shard| rig.wait(shard.lost()));
    nodes[0].signal(Signal::CONT);
    let highest = held.iter().map(Shard::token).max().unwrap();
    let again = [rig.wait(has(&a, 2)), rig.wait(has(&b, 2))].concat();
    assert!(again.iter().all(|shard| shard.token() > highest));
}

#[test]
#[ignore = "gate"]
fn a_worker_that_does_not_hand_over_in_time_loses_its_lease() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let client = client(&rig, &[node.address()]);
    rig.wait(async {
        let hangs = worker("a").run(|_| std::future::pending::<Result<(), !>>());
        let a =
            client.group("work", hangs.lease(Duration::from_secs(3)).handover(Duration::ZERO)).await.unwrap();
        let (holds, mut router) =
            (has(&a, 4).await.remove(0).hold().unwrap(), client.router("work").await.unwrap());
        let b = client.group("work", worker("b")).await.unwrap();
        table_with(&mut router, |table| table.workers().any(|it| it.state == WorkerState::Evicted)).await;
        has(&b, 4).await;
        assert!(!holds.is_held() && holds.put("state", "late").await.is_err());
        drop(holds);
        has(&a, 2).await;
    });
}

#[test]
#[ignore = "gate"]
fn a_hold_that_outlasts_failed_work_has_the_limit_of_a_handover() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let client = client(&rig, &[node.address()]);
    let (held, mut holds) = mpsc::unbounded_channel();
    let fails = worker("a").lease(Duration::from_secs(3)).handover(Duration::ZERO).run(move |shard| {
        held.send(shard.hold()).unwrap();
        std::future::ready(Err("a mistake"))
    });
    rig.wait(async {
        let _a = client.election("work", fails).await.unwrap();
        let hold = holds.recv().await.unwrap().unwrap();
        let b = client.election("work", worker("b")).await.unwrap();
        tokio::time::timeout(crate::rig::LONGEST, has(&b, 1)).await.unwrap();
        assert!(!hold.is_held());
    });
}

#[test]
#[ignore = "gate"]
fn each_shard_saves_its_state_while_a_node_hangs() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = Arc::new(rig.client_with(&addresses(&nodes), ClientConfig::default()));
    let saves = worker("a").shards(16).handover(Duration::from_secs(120)).run(async |shard| {
        shard.ending().await;
        shard.put("state", "saved").await.map(drop)
    });
    // The group's own node goes on, because its worker would wait for a fifth of its long lease.
    let first = client.layout().coordinators(client.layout().segment(b"work"))[0];
    let first = client.layout().member(first).unwrap().address.to_string();
    rig.wait(async {
        let group = client.group("work", saves).await.unwrap();
        let keys = Vec::from_iter(has(&group, 16).await.iter().map(|shard| shard.key("state")));
        // The client trusts nodes that have just answered.
        join_all(keys.iter().map(|key| client.get(key.clone()))).await;
        nodes.iter().find(|node| node.address() != first).unwrap().signal(Signal::STOP);
        group.try_leave().await.unwrap();
        for key in keys {
            assert_eq!(client.get(key).await.unwrap().unwrap().value, "saved");
        }
    });
}

#[test]
#[ignore = "gate"]
fn a_shard_deletes_a_large_value_on_a_full_node() {
    let rig = Rig::new();
    let node = rig.node("1", &rig.any_port(), &["--bootstrap", "--memory", "--max-memory", "4MiB"]);
    rig.settled(std::slice::from_ref(&node));
    let client = client(&rig, &[node.address()]);
    rig.wait(async {
        let group = client.election("work", worker("a")).await.unwrap();
        let (shard, large) = (has(&group, 1).await.remove(0), vec![0; 10_000]);
        shard.put("state", large.clone()).await.unwrap();
        for key in 0.. {
            if let Err(refused) = client.put(key.to_string(), large.clone()).await {
                std::assert_matches!(refused, ClientError::Exhausted(_), "{refused}");
                break;
            }
        }
        let others = (0..300).map(|key| shard.delete(key.to_string()));
        assert!(join_all(others).await.iter().all(Result::is_ok));
        shard.delete("state").await.unwrap();
        assert!(shard.get("state").await.unwrap().is_none());
    });
}

#[test]
#[ignore = "gate"]
fn a_worker_whose_name_was_taken_learns_that() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    let run = [
        "--peer", &at, "group", "run", "work", "--name", "a", "--shards", "4", "--lease", "3", "--", "sleep",
        "600",
    ];
    let mut paused = rig.spawn("storectl", &run);
    paused.says("a holds 4 shards");
    paused.signal(Signal::STOP);
    let _twin = rig
        .wait(client(&rig, &addresses(&nodes)).group("work", worker("a").lease(Duration::from_secs(5))))
        .unwrap();
    paused.signal(Signal::CONT);
    paused.says("has a live worker");
    assert_eq!(paused.end(), Some(4));
}
