//! Waiters get a lock in order, through each protocol and beside faults. An operator can see it, and break it.

use crate::rig::http::ask;
use crate::rig::{Node, Rig, Signal, addresses, until};
use futures_util::future::join_all;
use serde_json::json;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use thrifty::client::{ClientError, Lock, LockOptions};
use thrifty::core::record::ttl::Ttl;
use thrifty::wire::keepalive;
use thrifty::wire::store::{Condition, PutRequest, condition};
use thrifty::{Client, ClientConfig, Tls};
use tokio::task::JoinHandle;
use tonic::Code;

const KEY: &str = "job";
const FREE: &[&str] = &["If-None-Match: *"];

fn hour() -> Ttl {
    "1h".parse().unwrap()
}

/// A client, which holds the lock.
fn holding(rig: &Rig, nodes: &[Node<'_>]) -> (Arc<Client>, Lock) {
    let client = Arc::new(rig.client(&addresses(nodes)));
    let lock = rig.wait(client.lock(KEY, hour())).unwrap();
    (client, lock)
}

/// Waits until so many puts wait for the lock, which is held.
fn has_waiters(rig: &Rig, client: &Client, count: usize) {
    until(format!("{count} wait for the lock"), || {
        let found = rig.wait(client.inspect_lock(KEY.into()));
        found.ok().flatten().filter(|(_, waiters)| *waiters == Some(count as u32))
    });
}

fn wait(rig: &Rig, client: &Arc<Client>) -> JoinHandle<Result<Lock, ClientError>> {
    let client = client.clone();
    rig.runtime().spawn(async move { client.lock(KEY, hour()).await })
}

#[test]
fn puts_over_http_wait_at_any_node_in_the_order_of_their_arrival() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let (client, lock) = holding(&rig, &nodes);
    let order = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for (number, address) in addresses(&nodes).into_iter().cycle().take(6).enumerate() {
            let order = &order;
            scope.spawn(move || {
                let taken = ask(&address, "PUT /v1/kv/job?ttl=1h&wait=1h", FREE, b"mine").unwrap();
                assert_eq!(taken.status, 204, "{}", taken.text());
                assert!(taken.header("thrifty-waited-ms").unwrap().parse::<u32>().is_ok());
                order.lock().unwrap().push(number);
                let holds = format!("If-Match: {}", taken.header("etag").unwrap());
                assert_eq!(ask(&address, "DELETE /v1/kv/job", &[&holds], b"").unwrap().status, 204);
            });
            has_waiters(&rig, &client, number + 1);
        }
        rig.wait(lock.release());
    });
    assert_eq!(order.into_inner().unwrap(), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn a_wait_ends_with_a_ticket_and_only_a_lock_can_wait() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (_client, _lock) = holding(&rig, &nodes);
    let put = |query: &str, headers| {
        ask(&nodes[0].address(), &format!("PUT /v1/kv/job?{query}"), headers, b"").unwrap()
    };
    let first = put("ttl=50ms&wait=1h", FREE);
    let ticket = first.header("thrifty-ticket").unwrap();
    let second = put(&format!("ttl=1h&wait=50ms&ticket={ticket}"), FREE);
    assert_eq!((first.status, second.status, second.header("thrifty-ticket")), (412, 412, Some(ticket)));
    for (query, headers, word) in [
        ("wait=1s", FREE, "add a ttl"),
        ("ttl=1s&wait=1s", &[], "If-None-Match"),
        ("ttl=1s&ticket=7", FREE, "needs wait"),
        ("ttl=1s&wait=2h", FREE, "1h"),
    ] {
        let refused = put(query, headers);
        assert!(refused.status == 400 && refused.text().contains(word), "{query}: {}", refused.text());
    }
}

#[test]
#[ignore = "gate"]
fn plain_grpc_waiters_leave_streams_for_other_calls_and_leave_with_their_calls() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (client, _lock) = holding(&rig, &nodes);
    let address = nodes[0].address().parse().unwrap();
    let put = |wait_ms| {
        let condition = Some(Condition { condition: Some(condition::Condition::Exists(false)) });
        let put =
            PutRequest { key: KEY.into(), ttl_ms: Some(3_600_000), condition, wait_ms, ..Default::default() };
        let mut node = client.store_at(&address);
        rig.runtime().spawn(async move { node.put(put).await })
    };
    let timed_out = rig.wait(put(1)).unwrap().unwrap_err();
    assert!(
        timed_out.code() == Code::FailedPrecondition && timed_out.metadata().contains_key("thrifty-ticket")
    );
    let waiters = Vec::from_iter((0..448).map(|_| put(3_600_000)));
    has_waiters(&rig, &client, 448);
    assert_eq!(rig.wait(put(1)).unwrap().unwrap_err().code(), Code::ResourceExhausted);
    waiters.iter().for_each(JoinHandle::abort);
    has_waiters(&rig, &client, 0);
}

#[test]
#[ignore = "gate"]
fn a_call_that_is_kept_alive_outlasts_its_time_to_live_and_ends_when_its_connection_is_silent() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let client = rig.client(&addresses(&nodes));
    rig.tool("storectl", &["--peer", &nodes[0].address(), "put", "--ttl", "1h", KEY, "holder"]).ok();
    let condition = Some(Condition { condition: Some(condition::Condition::Exists(false)) });
    let put =
        PutRequest { key: KEY.into(), ttl_ms: Some(50), condition, wait_ms: 3_600_000, ..Default::default() };
    let mut request = tonic::Request::new(put);
    request.metadata_mut().insert(keepalive::HEADER, 1.into());
    let address = nodes[0].address().parse().unwrap();
    let began = Instant::now();
    let ended = rig.wait(async { client.store_at(&address).put(request).await }).unwrap_err();
    assert!(ended.metadata().contains_key("thrifty-ticket"), "{ended}");
    assert!(began.elapsed() >= Duration::from_secs(3));
}

#[test]
#[ignore = "gate"]
fn busy_workers_never_exceed_a_semaphore_and_leave_nothing_behind() {
    const HOLDERS: usize = 4;
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = Arc::new(rig.client(&addresses(&nodes)));
    let running = AtomicUsize::new(0);
    let work = async |_| {
        for _ in 0..10 {
            let options = LockOptions::default().holders(HOLDERS);
            let lock = client.lock_with(KEY, "10s".parse().unwrap(), options).await.unwrap().unwrap();
            assert!(running.fetch_add(1, SeqCst) < HOLDERS);
            tokio::task::yield_now().await;
            running.fetch_sub(1, SeqCst);
            lock.release().await;
        }
    };
    rig.wait(join_all((0..12).map(work)));
    until("no lock is left", || {
        let locks = rig.tool("storectl", &["--peer", &nodes[0].address(), "locks", "--json"]);
        locks.ok().is_empty().then_some(())
    });
}

#[test]
fn a_caller_that_gives_up_leaves_the_queue_and_a_semaphore_has_its_number_of_holders() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (client, first) = holding(&rig, &nodes);
    let waiter = wait(&rig, &client);
    has_waiters(&rig, &client, 1);
    waiter.abort();
    has_waiters(&rig, &client, 0);
    let take = |wait_ms| {
        let options = LockOptions::default().holders(2).wait(std::time::Duration::from_millis(wait_ms));
        let client = client.clone();
        rig.runtime().spawn(async move { client.lock_with(KEY, hour(), options).await.unwrap() })
    };
    let _second = rig.wait(take(0)).unwrap().unwrap();
    assert!(rig.wait(take(0)).unwrap().is_none() && rig.wait(take(50)).unwrap().is_none());
    let third = take(3_600_000);
    has_waiters(&rig, &client, 1);
    rig.wait(first.release());
    assert!(rig.wait(third).unwrap().is_some());
}

#[test]
fn an_operator_lists_a_lock_and_breaks_it_without_a_second_holder() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (address, client) = (nodes[0].address(), Arc::new(rig.client(&addresses(&nodes))));
    let storectl = |words: &[&str]| rig.tool("storectl", &[&["--peer", &address], words].concat());
    storectl(&["unlock", KEY]).fails(1, &["is not held"]);
    storectl(&["put", "--ttl", "1h", "session", "no lock"]).ok();
    storectl(&["unlock", "session"]).fails(4, &["is no lock"]);
    let mut holder =
        rig.spawn("storectl", &["--peer", &address, "lock", KEY, "--ttl", "1h", "--", "sleep", "600"]);
    has_waiters(&rig, &client, 0);
    let next = wait(&rig, &client);
    has_waiters(&rig, &client, 1);
    let listed = storectl(&["locks", "--json"]).json();
    assert_eq!((&listed["key"], &listed["waiters"]), (&json!(KEY), &json!(1)));
    assert!(listed["holder"].as_str().unwrap().ends_with(&format!(", process {}", holder.pid())), "{listed}");
    assert_eq!(storectl(&["locks", "j"]).ok().lines().count(), 2);

    holder.signal(Signal::STOP);
    storectl(&["unlock", KEY]).ok();
    storectl(&["lock", KEY, "--wait", "0", "--", "true"]).fails(4, &["held by broken: "]);
    assert!(!next.is_finished(), "the holder has not stopped yet");
    holder.signal(Signal::CONT);
    assert_eq!(holder.end(), Some(4));
    let _held = rig.wait(next).unwrap().unwrap();
    assert_eq!(storectl(&["locks", "--json"]).json()["key"], KEY);
}

#[test]
fn a_value_that_only_looks_like_a_lock_is_not_listed_and_is_broken_only_by_force() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let address = nodes[0].address();
    let storectl = |words: &[&str]| rig.tool("storectl", &[&["--peer", &address], words].concat());
    let hash = "9e107d9d372bb6826bd81d3542a419d6";
    storectl(&["put", "--ttl", "1h", KEY, hash]).ok();
    assert_eq!(storectl(&["locks", "--json"]).ok(), "");
    storectl(&["unlock", KEY]).fails(4, &["is no lock", "--force"]);
    assert_eq!(storectl(&["get", KEY]).ok(), hash);
    storectl(&["lock", KEY, "--no-wait", "--", "true"]).fails(4, &["holds the lock"]);

    storectl(&["unlock", KEY, "--force"]).ok();
    assert_eq!(storectl(&["locks", "--json"]).json()["holder"], "broken");
}

#[test]
fn the_tool_limits_its_wait_and_keeps_the_lock_of_a_command_that_has_succeeded() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let address = nodes[0].address();
    let lock = |words: &[&str]| rig.tool("storectl", &[&["--peer", &address, "lock", KEY], words].concat());
    assert_eq!(lock(&["--no-wait", "--keep", "1h", "--", "false"]).code, Some(1));
    lock(&["--no-wait", "--keep", "1h", "--ttl", "1m", "--", "true"]).ok();
    let left_ms = rig.tool("storectl", &["--peer", &address, "locks", "--json"]).json()["left_ms"].as_u64();
    assert!(left_ms > Some(600_000), "{left_ms:?}");
    assert_eq!(lock(&["--wait", "50ms", "--", "true"]).code, Some(4));
    assert!(lock(&["--holders", "2", "--", "printenv", "THRIFTY_LOCK_CONDITION"]).ok().contains("job#2"));
}

#[test]
fn a_tool_that_is_stopped_while_it_waits_leaves_no_lock_behind() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (address, (client, lock)) = (nodes[0].address(), holding(&rig, &nodes));
    let _second = rig.wait(client.lock("job#2", hour())).unwrap();
    let waiter = |holders| {
        let words = ["--peer", &address, "lock", KEY, "--ttl", "1h", "--holders", holders, "--", "true"];
        let waiter = rig.spawn("storectl", &words);
        has_waiters(&rig, &client, 1);
        waiter
    };
    let mut first_of_two = waiter("2");
    first_of_two.signal(Signal::TERM);
    assert_eq!(first_of_two.end(), Some(3));
    assert!(rig.wait(client.lock_holder("job#queue")).unwrap().is_none());

    has_waiters(&rig, &client, 0);
    let mut plain = waiter("1");
    plain.signal(Signal::STOP);
    rig.wait(lock.release());
    plain.signal(Signal::TERM);
    plain.signal(Signal::CONT);
    plain.end();
    assert!(rig.wait(client.lock_holder(KEY)).unwrap().is_none());
}

#[test]
fn a_wait_that_ends_in_an_outage_does_not_say_that_the_lock_is_held() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(1);
    let (client, _lock) = holding(&rig, &nodes);
    let (own, options) = (client.clone(), LockOptions::default().wait(Duration::from_secs(5)));
    let waiter = rig.runtime().spawn(async move { own.lock_with(KEY, hour(), options).await });
    has_waiters(&rig, &client, 1);
    nodes[0].kill();
    let ended = rig.wait(waiter).unwrap();
    assert!(ended.is_err(), "{ended:?}");
}

#[test]
#[ignore = "gate"]
fn a_user_who_is_removed_while_waiting_does_not_get_the_lock() {
    let rig = Rig::new();
    let nodes = crate::tls::ring(&rig);
    let at = nodes[0].address();
    let user = |words: &[&str]| {
        rig.tool("storectl", &[&["--peer", &at, "--tls", "certs/admin", "user"], words].concat())
    };
    user(&["add", "jobs", "--right", "write", "--save", "certs/jobs"]).ok();
    let [admin, jobs] = ["certs/admin", "certs/jobs"].map(|folder| {
        let tls = Some(Tls::open(rig.data(folder).to_str().unwrap()).unwrap());
        Arc::new(rig.client_with(&addresses(&nodes), ClientConfig { tls, ..ClientConfig::default() }))
    });
    let (lock, waiter) = (rig.wait(admin.lock(KEY, hour())).unwrap(), wait(&rig, &jobs));
    has_waiters(&rig, &admin, 1);
    user(&["rm", "jobs"]).ok();
    rig.wait(lock.release());
    std::assert_matches!(rig.wait(waiter).unwrap(), Err(ClientError::Denied(_)));
}

/// So many callers wait while the coordinator of the lock meets a fault. Returns how many have had a turn.
fn turns_after(callers: usize, fault: impl FnOnce(&mut Node<'_>)) -> usize {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(4);
    let (client, lock) = holding(&rig, &nodes);
    let is_held = Arc::new(AtomicBool::new(false));
    let turns = Vec::from_iter((0..callers).map(|_| {
        let own = client.clone();
        let is_held = is_held.clone();
        rig.runtime().spawn(async move {
            let lock = own.lock(KEY, "10s".parse().unwrap()).await.unwrap();
            assert!(!is_held.swap(true, SeqCst), "two hold the lock");
            tokio::task::yield_now().await;
            is_held.store(false, SeqCst);
            lock.release().await;
        })
    }));
    has_waiters(&rig, &client, callers);
    let layout = client.layout();
    let first =
        layout.member(layout.coordinators(layout.segment(KEY.as_bytes()))[0]).unwrap().address.to_string();
    fault(nodes.iter_mut().find(|node| node.address() == first).unwrap());
    has_waiters(&rig, &client, callers);
    rig.wait(lock.release());
    rig.wait(join_all(turns)).into_iter().filter(Result::is_ok).count()
}

/// `tests/turmoil/stories/locks.rs` checks their order, which depends on a timeout.
#[test]
#[ignore = "gate"]
fn a_hundred_waiters_get_their_turns_when_their_coordinator_is_killed_hangs_or_leaves() {
    let faults: [fn(&mut Node<'_>); 3] = [
        |node| node.kill(),
        |node| node.signal(Signal::STOP),
        |node| {
            node.interrupt();
            node.ends_well();
        },
    ];
    for fault in faults {
        assert_eq!(turns_after(100, fault), 100);
    }
}
