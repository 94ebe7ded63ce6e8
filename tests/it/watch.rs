//! Watches of keys: from Rust, over HTTP, and with `storectl`.

use crate::rig::http::{ask, connect, metrics};
use crate::rig::{LONGEST, Node, Rig, Signal, addresses, keys_of, until};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use thrifty::client::{ClientError, Event, Scope, Watch, WatchOptions};
use thrifty::{ClientConfig, Condition, PutOptions, Tls};

fn event(rig: &Rig, watch: &mut Watch) -> Result<Event, ClientError> {
    rig.wait(async { tokio::time::timeout(LONGEST, watch.next()).await }).unwrap()
}

/// The next event, in a few words.
fn next(rig: &Rig, watch: &mut Watch) -> String {
    match event(rig, watch).unwrap() {
        Event::Put(key, found) => format!("{}={}", key.escape_ascii(), found.value.escape_ascii()),
        Event::Delete { key, expired_at_ms: Some(_), .. } => format!("{} expired", key.escape_ascii()),
        Event::Delete { key, .. } => format!("{} deleted", key.escape_ascii()),
        other => format!("{other:?}"),
    }
}

/// The events before the next `Synced`, sorted.
fn until_synced(rig: &Rig, watch: &mut Watch) -> Vec<String> {
    let mut all: Vec<_> =
        std::iter::repeat_with(|| next(rig, watch)).take_while(|event| event != "Synced").collect();
    all.sort();
    all.dedup();
    all
}

fn watches(rig: &Rig, node: &Node<'_>, count: u64) {
    let all = || Some(rig.status(&node.address())?.nodes.iter().map(|node| node.watches).sum());
    until(format!("the ring serves {count} watches"), || all().filter(|all: &u64| *all == count));
}

fn for_a_while() -> PutOptions {
    PutOptions { ttl: Some("3s".parse().unwrap()), ..PutOptions::default() }
}

#[test]
#[ignore = "gate"]
fn watch_reports_values_deletes_and_expiry_and_continues_from_its_marker() {
    let rig = Rig::new();
    let mut node = rig.ring_of(1).remove(0);
    let client = rig.client(&[node.address()]);
    let put = |key: &'static str, value: &'static str| rig.wait(client.put(key, value)).unwrap();
    for key in ["f/a", "f/b", "f/c", "g"] {
        put(key, "1");
    }
    let mut watch = client.watch_prefix("f/");
    assert_eq!(until_synced(&rig, &mut watch), ["Reset", "f/a=1", "f/b=1", "f/c=1"]);
    // A write whose condition fails renews the record, which is no change.
    rig.wait(client.put_with(
        "f/a",
        "2",
        PutOptions { condition: Some(Condition::Absent), ..PutOptions::default() },
    ))
    .unwrap_err();
    rig.wait(client.put_with("f/t", "1", for_a_while())).unwrap();
    assert_eq!(next(&rig, &mut watch), "f/t=1");
    let options = WatchOptions { marker: watch.marker().into(), ..WatchOptions::default() };
    assert_eq!(next(&rig, &mut watch), "f/t expired");
    put("f/a", "2");
    assert_eq!(next(&rig, &mut watch), "f/a=2");
    rig.wait(client.delete("f/b")).unwrap();
    assert_eq!(next(&rig, &mut watch), "f/b deleted");

    let mut again = client.watch_with(Scope::Prefix("f/".into()), options.clone());
    assert_eq!(until_synced(&rig, &mut again), ["f/a=2", "f/b deleted", "f/t expired"]);
    let other = event(&rig, &mut client.watch_with(Scope::Prefix("g".into()), options));
    std::assert_matches!(other, Err(ClientError::Invalid(_)));

    // After a restart, the node doesn't remember what has changed.
    node.kill();
    assert!(next(&rig, &mut watch).starts_with("Interrupted"));
    let _node = node.start_again();
    assert_eq!(until_synced(&rig, &mut watch), ["Reset", "f/a=2", "f/c=1"]);
}

#[test]
#[ignore = "gate"]
fn followed_map_is_current_while_nodes_die_pause_join_and_leave() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    let (followed, mut expected, mut round) = (rig.wait(client.follow("k")).unwrap(), BTreeMap::new(), 0);
    // The first node serves this watch.
    let key = keys_of(&client, &nodes[0], 1).remove(0);
    let mut single = client.watch(key.clone());
    until_synced(&rig, &mut single);
    let mut change = || {
        round += 1;
        for name in (round..round + 20).map(|number| format!("k{number}")).chain([key.clone()]) {
            until("a put", || rig.wait(client.put(name.clone(), round.to_string())));
            expected.insert(Bytes::from(name), Bytes::from(round.to_string()));
        }
        let gone = Bytes::from(format!("k{}", round - 1));
        until("a delete", || rig.wait(client.delete(gone.clone())));
        expected.remove(&gone);
        until(format!("the map has round {round}"), || (followed.snapshot() == expected).then_some(()));
        while next(&rig, &mut single) != format!("{key}={round}") {}
    };
    nodes[0].signal(Signal::STOP);
    change();
    nodes[0].signal(Signal::CONT);
    for _ in 0..3 {
        rig.settled(&nodes);
        nodes[0].kill();
        change();
        let back = nodes.remove(0).start_again();
        nodes.push(back);
    }
    nodes.push(rig.join("4", &nodes[0].address()));
    change();
    rig.settled(&nodes);
    nodes[0].interrupt();
    change();
    nodes[0].ends_well();
    change();
    drop((followed, single));
    watches(&rig, &nodes[1], 0);
}

/// The lines of a response that are not empty. HTTP/1.0 has no chunks.
fn lines(node: &Node<'_>, path: &str, headers: &str) -> impl Iterator<Item = String> + use<> {
    let mut stream = connect(&node.address()).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\nhost: {}\r\n{headers}\r\n", node.address()).unwrap();
    BufReader::new(stream).lines().map(Result::unwrap).filter(|line| !line.is_empty())
}

#[test]
fn http_sends_events_and_waits_for_another_value() {
    let rig = Rig::new();
    let mut node = rig.ring_of(1).remove(0);
    let at = node.address();
    let put = |value: &str| ask(&at, "PUT /v1/kv/a", &[], value.as_bytes()).unwrap();
    put("one\n\nevent: delete");
    let mut events = lines(&node, "/v1/kv/a?watch", "");
    let first: Vec<_> = events.by_ref().take_while(|line| line != "event: synced").collect();
    assert!(first.iter().any(|line| line.contains(r#""value":"one\n\nevent: delete""#)), "{first:?}");
    let marker = events.find_map(|line| line.strip_prefix("id: ").map(str::to_owned)).unwrap();
    let has_it = format!("if-none-match: {}", put("two").header("etag").unwrap());
    let again = lines(&node, "/v1/kv/a?watch&from=older", &format!("last-event-id: {marker}\r\n"));
    let again: Vec<_> = again.filter(|line| line.starts_with("event")).take(2).collect();
    assert_eq!(again, ["event: put", "event: synced"]);

    let get = |path: &str, headers: &[&str]| ask(&at, &format!("GET /v1/kv/{path}"), headers, b"").unwrap();
    assert_eq!((get("a?wait=50ms", &[&has_it]).status, get("b?wait=50ms", &[]).status), (304, 404));
    for bad in ["a?wait=soon", "a?watch&from=x", "a?watch&prefix=b", "?watch", "a?watch=false"] {
        assert_eq!(get(bad, &[]).status, 400, "{bad}");
    }
    watches(&rig, &node, 1);
    let waiting = lines(&node, "/v1/kv/a?wait=1h", &format!("{has_it}\r\n"));
    watches(&rig, &node, 2);
    put("three");
    assert_eq!(waiting.last().unwrap(), "three");
    watches(&rig, &node, 1);
    let as_curl = lines(&node, "/v1/kv/b?wait=1h", "if-none-match: \"\"\r\n");
    watches(&rig, &node, 2);
    ask(&at, "PUT /v1/kv/b", &[], b"new").unwrap();
    assert_eq!(as_curl.last().unwrap(), "new");
    node.stop();
    assert!(events.last().unwrap().contains("this node is stopping"));
}

#[test]
#[ignore = "gate"]
fn client_that_reads_nothing_is_cut_off_and_told_why() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let client = rig.client(&[node.address()]);
    (0..24).for_each(|key| _ = rig.wait(client.put(key.to_string(), vec![b'x'; 1 << 20])).unwrap());
    let events = lines(&node, "/v1/kv?watch", "");
    watches(&rig, &node, 1);
    watches(&rig, &node, 0);
    assert!(events.last().unwrap().contains("has read nothing"));
}

#[test]
fn storectl_prints_changes_or_runs_a_command() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let (at, client) = (node.address(), rig.client(&[node.address()]));
    rig.wait(client.put("c/a", "one\t$(two)")).unwrap();
    let watch = ["--peer", &at, "watch", "--prefix", "c/", "--count"];
    assert_eq!(rig.tool("storectl", &[&watch[..], &["1"]].concat()).ok(), "put\tc/a\tone\\t$(two)\n");
    let script = r#"echo "$THRIFTY_WATCH_EVENT $THRIFTY_WATCH_KEY $THRIFTY_WATCH_VALUE $(cat)"; false"#;
    let mut tool = rig.tool_begun("storectl", &[&watch[..], &["2", "--", "sh", "-c", script]].concat());
    let mut printed = BufReader::new(tool.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(printed.next().unwrap(), "put c/a one\t$(two) one\t$(two)");
    rig.wait(client.delete("c/a")).unwrap();
    assert_eq!(printed.next().unwrap(), "delete c/a  ");
    assert!(tool.wait().unwrap().success());
}

#[test]
#[ignore = "gate"]
fn user_watches_only_its_keys_until_it_is_removed() {
    let rig = Rig::new();
    let nodes = crate::tls::ring(&rig);
    let at = nodes[0].address();
    let user = |words: &[&str]| {
        rig.tool("storectl", &[&["--peer", &at, "--tls", "certs/admin", "user"], words].concat()).ok()
    };
    user(&["add", "jobs", "--right", "write", "--prefix", "jobs/", "--save", "certs/jobs"]);
    let tls = Some(Tls::open(rig.data("certs/jobs").to_str().unwrap()).unwrap());
    let client = rig.client_with(&addresses(&nodes), ClientConfig { tls, ..ClientConfig::default() });
    let is_denied = |watch: &mut Watch| matches!(event(&rig, watch), Err(ClientError::Denied(_)));
    assert!(is_denied(&mut client.watch("a")) && is_denied(&mut client.watch_prefix("job")));
    rig.wait(client.put("jobs/1", "new")).unwrap();
    let mut watch = client.watch_prefix("jobs/");
    assert_eq!(until_synced(&rig, &mut watch), ["Reset", "jobs/1=new"]);
    user(&["rm", "jobs"]);
    assert!(is_denied(&mut watch));
}

#[test]
#[ignore = "gate"]
fn watches_of_one_prefix_share_their_memory_and_keep_their_own_pace_and_markers() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let [client, slow_client] = [(); 2].map(|()| rig.client(&[node.address()]));
    let put = |key: &str, value: String| rig.wait(client.put(key.to_owned(), value)).unwrap();
    let memory = || metrics(&node)["thrifty_watch_memory_bytes"] as u64;
    (0..20).for_each(|key| _ = put(&format!("f/{key}"), "1".into()));
    let mut first = client.watch_prefix("f/");
    let (listed, of_one) = (until_synced(&rig, &mut first), memory());
    let mut others = [&client, &client, &slow_client].map(|client| client.watch_prefix("f/"));
    others.iter_mut().for_each(|watch| assert_eq!(until_synced(&rig, watch), listed));
    until("the node remembers each key once", || (memory() <= of_one).then_some(()));

    let [mut quick, gone, mut slow] = others;
    let options = WatchOptions { marker: gone.marker().into(), ..WatchOptions::default() };
    drop((first, gone));
    // This is more than the buffers of a connection hold.
    for _ in 0..40 {
        put("f/0", "x".repeat(1 << 20));
        std::assert_matches!(event(&rig, &mut quick), Ok(Event::Put(..)));
    }
    put("f/0", "last".into());
    assert_eq!(next(&rig, &mut quick), "f/0=last");
    let earlier = std::iter::repeat_with(|| event(&rig, &mut slow).unwrap())
        .take_while(|event| !matches!(event, Event::Put(_, found) if found.value == "last"));
    assert!(earlier.count() < 40);
    let mut again = client.watch_with(Scope::Prefix("f/".into()), options);
    assert_eq!(until_synced(&rig, &mut again), ["f/0=last"]);
    drop((quick, slow, again));
    until("the node has forgotten the keys", || (memory() == 0).then_some(()));
}
