//! Conditional writes, counters and locks are exact, also while other clients write and nodes fail.

use crate::rig::http::ask;
use crate::rig::{Rig, addresses};
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use thrifty::client::{ClientError, Done, Item, PutOptions};
use thrifty::core::request::change::Condition;

/// How many callers write at the same time.
const CALLERS: usize = 32;

/// How many increments must be acknowledged between two changes of the ring.
const BETWEEN: u64 = 2_500;

#[test]
fn one_of_many_callers_gets_a_free_key() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    let free = PutOptions { condition: Some(Condition::Absent), ..PutOptions::default() };
    let put = |caller: usize| client.put_with("job", caller.to_string(), free.clone());
    let ended = rig.wait(join_all((0..CALLERS).map(put)));
    let found = rig.wait(client.get("job")).unwrap().unwrap();
    let mut winners = 0;
    for (caller, ended) in ended.into_iter().enumerate() {
        match ended {
            Ok(written) => {
                winners += 1;
                assert_eq!(
                    (written.version, found.value.clone()),
                    (found.version, caller.to_string().into())
                );
            }
            Err(ClientError::ConditionNotMet(current)) => assert_eq!(current, Some(found.version)),
            Err(error) => panic!("{error}"),
        }
    }
    assert_eq!(winners, 1);
    rig.wait(client.delete_if("job", Condition::Version(found.version))).unwrap();
    let gone = rig.wait(client.delete_if("job", Condition::Version(found.version))).unwrap_err();
    std::assert_matches!(gone, ClientError::ConditionNotMet(None), "{gone}");
}

#[test]
#[ignore = "gate"]
fn items_of_a_batch_have_their_own_conditions() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    let old = rig.wait(client.put("a", "apple")).unwrap().version;
    let if_there = |condition| PutOptions { condition: Some(condition), ..PutOptions::default() };
    let done = rig.wait(client.batch(vec![
        Item::Put("a".into(), "avocado".into(), if_there(Condition::Version(old))),
        Item::Put("b".into(), "bean".into(), if_there(Condition::Present)),
        Item::Delete("a".into(), Some(Condition::Version(old))),
    ]));
    let new = match &done[..] {
        [
            Ok(Done::Written(new)),
            Err(ClientError::ConditionNotMet(None)),
            Err(ClientError::ConditionNotMet(Some(current))),
        ] if *current == new.version => new.version,
        _ => panic!("{done:?}"),
    };
    let batch = format!(
        r#"{{"items":[{{"put":{{"key":"a","value":"ash","if_none_match":"*"}}}},
                     {{"delete":{{"key":"a","if_match":"{new}"}}}},
                     {{"delete":{{"key":"a","if_match":"*"}}}}]}}"#
    );
    let answer = ask(&nodes[0].address(), "POST /v1/batch", &[], batch.as_bytes()).unwrap();
    let results: serde_json::Value = serde_json::from_str(answer.text()).unwrap();
    let statuses = [0, 1, 2].map(|at| results["results"][at]["status"].as_u64());
    assert_eq!(statuses, [Some(412), Some(204), Some(412)], "{results}");
    assert_eq!(results["results"][0]["version"], new.to_string());
}

#[test]
#[ignore = "gate"]
fn increments_are_exact_while_nodes_join_leave_and_are_killed() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let client = Arc::new(rig.client(&addresses(&nodes)));
    let [done, unknown, stop] = [(); 3].map(|()| Arc::new(AtomicU64::new(0)));
    let callers: Vec<_> = (0..CALLERS)
        .map(|_| {
            let (client, done, unknown, stop) = (client.clone(), done.clone(), unknown.clone(), stop.clone());
            rig.runtime().spawn(async move {
                while stop.load(Relaxed) == 0 {
                    match client.increment("visitors", 1, None).await {
                        Ok(_) => done.fetch_add(1, Relaxed),
                        Err(ClientError::OutcomeUnknown(_)) => unknown.fetch_add(1, Relaxed),
                        Err(_nothing_was_done) => 0,
                    };
                }
            })
        })
        .collect();
    let more = |what: &str| {
        let wanted = done.load(Relaxed) + BETWEEN;
        crate::rig::until(what, || (done.load(Relaxed) >= wanted).then_some(()));
    };
    more("increments at the start");
    let peer = nodes[0].address();
    nodes.push(rig.join("joins", &peer));
    more("increments while a node joins");
    nodes[1].kill();
    more("increments without a node that was killed");
    let killed = nodes.remove(1);
    nodes.push(killed.start_again());
    rig.settled(&nodes);
    let mut leaves = nodes.remove(0);
    leaves.interrupt();
    more("increments while a node leaves");
    leaves.ends_well();
    stop.store(1, Relaxed);
    rig.wait(join_all(callers));
    let sum = rig.wait(client.increment("visitors", 0, None)).unwrap();
    let (done, unknown) = (done.load(Relaxed) as i64, unknown.load(Relaxed) as i64);
    println!("{done} increments, and {unknown} with an unknown outcome, make {sum}");
    assert!((done..=done + unknown).contains(&sum), "{done} and up to {unknown} more are not {sum}");
}

#[test]
#[ignore = "gate"]
fn an_update_starts_again_if_the_value_has_changed() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    let add = |word: usize| {
        client.update("list", move |found| {
            let old = found.map(|found| found.value.clone()).unwrap_or_default();
            format!("{}{word},", String::from_utf8_lossy(&old)).into()
        })
    };
    let ended = rig.wait(join_all((0..8).map(add)));
    assert!(ended.iter().all(Result::is_ok), "{ended:?}");
    let found = rig.wait(client.get("list")).unwrap().unwrap();
    let mut words: Vec<_> = std::str::from_utf8(&found.value).unwrap().split_terminator(',').collect();
    words.sort_unstable();
    assert_eq!(words, ["0", "1", "2", "3", "4", "5", "6", "7"]);
}

#[test]
fn the_tools_write_under_conditions() {
    let rig = Rig::new();
    let node = &rig.ring_of(1)[0];
    let address = node.address();
    let put = |arguments: &[&str]| rig.tool("storeput", &[&["--peer", &address], arguments].concat());
    let version = put(&["--json", "--if-absent", "job", "me"]).json()["version"].as_str().unwrap().to_owned();
    put(&["--if-absent", "job", "you"]).fails(4, &[&version, "nothing was done"]);
    put(&["--if-version", &version, "job", "you"]).silent();
    put(&["--if-version", &version, "job", "me"]).fails(4, &["nothing was done"]);
    put(&["--if-present", "nothing", "me"]).fails(4, &["the key has no value"]);
    put(&["--if-present", "--consistency", "all", "job", "me"]).fails(2, &["needs a quorum"]);
    let incr =
        |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &address, "incr"], arguments].concat());
    assert_eq!(incr(&["visitors"]).ok(), "1\n");
    assert_eq!(incr(&["visitors", "-3"]).ok(), "-2\n");
    incr(&["job"]).fails(4, &["not a whole number"]);
    let storectl = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &address], arguments].concat());
    storectl(&["touch", "job", "1h"]).silent();
    storectl(&["touch", "nothing", "1h"]).fails(1, &["no value under"]);
    let found = storectl(&["get", "--json", "job"]).json();
    assert!(found["expires_at_ms"].is_u64(), "{found}");
    storectl(&["del", "--if-version", &version, "job"]).fails(4, &["nothing was done"]);
    storectl(&["del", "--if-version", found["version"].as_str().unwrap(), "job"]).silent();
    storectl(&["get", "job"]).fails(1, &["no value under"]);
}

#[test]
fn a_command_runs_while_the_tool_holds_the_lock() {
    let rig = Rig::new();
    let node = &rig.ring_of(1)[0];
    let address = node.address();
    let locked =
        |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &address, "lock"], arguments].concat());
    let lock = |command: &[&str]| locked(&[&["job", "--"], command].concat());
    let tokens = [(); 2].map(|()| lock(&["sh", "-c", "echo $THRIFTY_LOCK_TOKEN"]).ok());
    let [first, second] = tokens.map(|token| token.trim().parse::<u64>().unwrap());
    assert!(first < second);
    lock(&["sh", "-c", "echo no >&2; exit 7"]).fails(7, &["no"]);
    lock(&["no-such-program"]).fails(2, &["there is no program"]);
    let hung_up =
        "trap 'kill $! 2>/dev/null; echo hung up >&2; exit 7' HUP; sleep 300 & kill -HUP $PPID; wait";
    lock(&["sh", "-c", hung_up]).fails(7, &["hung up"]);
    let client = Arc::new(rig.client(std::slice::from_ref(&address)));
    assert!(rig.wait(client.get("job")).unwrap().is_none(), "each of them gave the lock back");

    let held = rig.wait(client.lock("job", "10s".parse().unwrap())).unwrap();
    locked(&["--no-wait", "job", "--", "true"]).fails(4, &["another one holds the lock"]);
    rig.wait(held.release());
    rig.wait(client.put("value", "no lock")).unwrap();
    locked(&["value", "--", "true"]).fails(4, &["never expires, so it is no lock"]);
    locked(&["--ttl", "10ms", "job", "--", "true"]).fails(2, &["at least 500ms"]);
}
