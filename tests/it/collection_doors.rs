//! Collections that are trees, through gRPC, HTTP, watches and the tools. No client gets a root.

use crate::rig::gates::{self, get, post};
use crate::rig::http::ask;
use crate::rig::redis::{Connection, connect};
use crate::rig::{Node, Rig, addresses, until};
use bytes::Bytes;
use redis::Commands;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use thrifty::client::{
    Client, ClientConfig, ClientError, Done, Event, Item, KeyCondition, OperationResult, Order, PutOptions,
    ScanOptions, Scanned, TransactError, Transaction, Watch,
};
use thrifty::core::record::structure::{Entry, Kind, Structure};
use thrifty::core::request::quorum::Consistency;
use thrifty::wire::store::watch_request::Scope;
use thrifty::wire::store::{GetRequest, WatchRequest};
use tonic::Code;

/// So many fields of [`FIELD_BYTES`] are more than a value may have.
const LARGE_FIELDS: usize = 1100;
const FIELD_BYTES: usize = 1000;

/// Makes a hash with so many fields of [`FIELD_BYTES`].
fn fill(redis: &mut Connection, key: &str, fields: usize) {
    let all = Vec::from_iter((0..fields).map(|field| (field, "v".repeat(FIELD_BYTES))));
    for some in all.chunks(200) {
        redis.hset_multiple::<_, _, _, ()>(key, some).unwrap();
    }
}

/// Waits until the ring makes trees. Only those have parts for the page of keys.
fn await_trees(node: &Node<'_>) {
    let mut redis = connect(node);
    until("the ring makes trees", || {
        redis.say("DEL probe");
        fill(&mut redis, "probe", 40);
        (get(&node.address(), "/keys/members?key=probe").status == 200).then_some(())
    });
    redis.say("DEL probe");
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

/// The results of a batch or a transaction over HTTP, which gets these keys.
fn http_gets(at: &str, path: &str, keys: &[&str]) -> Value {
    let items = Vec::from_iter(keys.iter().map(|key| json!({ "get": { "key": key } })));
    parsed(post(at, path, json!({ "items": items }).to_string().as_bytes()).text())["results"].take()
}

fn scanned(rig: &Rig, client: &Client, keys_only: bool, is_ordered: bool) -> Vec<Scanned> {
    let scan = client.scan(ScanOptions { keys_only, ..ScanOptions::default() });
    let mut scan = if is_ordered { scan.ordered(Order::ascending()) } else { scan };
    let mut all = Vec::from_iter(std::iter::from_fn(|| rig.wait(scan.next()).map(Result::unwrap)));
    all.sort_by_key(|found| found.key.clone());
    all
}

/// The content type and the value of the next put.
fn next_put(rig: &Rig, watch: &mut Watch) -> (String, Bytes) {
    loop {
        if let Event::Put(_, found) = rig.wait(watch.next()).unwrap() {
            return (found.content_type, found.value);
        }
    }
}

#[test]
fn a_small_tree_is_one_value_for_all_clients() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&["--tiny-pages", "--cache-ttl=1h"]);
    await_trees(&nodes[0]);
    let (at, client) = (nodes[1].address(), rig.client(&addresses(&nodes)));
    let names = Vec::from_iter((100..200).map(|number| format!("member{number}")));
    let mut redis = connect(&nodes[0]);
    redis.sadd::<_, _, ()>("set", &names).unwrap();
    redis.say("EXPIRE set 3600");
    assert_eq!(parsed(get(&at, "/keys/members?key=set").text())["count"], 100, "it is a tree");
    let entries = names.iter().map(|name| Entry::named(name.as_bytes())).collect();
    let flat = (Kind::Set.content_type().to_owned(), Structure { kind: Kind::Set, entries }.encode());
    let shown = json!({ "set": names }).to_string();

    let found = rig.wait(client.get("set")).unwrap().unwrap();
    let (version, expires_at_ms) = (found.version, found.expires_at_ms);
    assert!(expires_at_ms.is_some());
    let mut all = vec![found];
    all.extend(rig.wait(client.get_many(["set"])).unwrap().into_iter().flatten());
    let Ok(Done::Got(batched)) = rig.wait(client.batch(vec![Item::Get("set".into())])).remove(0) else {
        panic!("the batch has failed")
    };
    all.extend(batched);
    let config = ClientConfig { consistency: Consistency::One, ..ClientConfig::default() };
    rig.identical(&at);
    all.extend(rig.wait(rig.client_with(&addresses(&nodes), config).get("set")).unwrap());
    all.extend(rig.wait(client.get_local(&at.parse().unwrap(), "set")).unwrap());
    assert_eq!(all.len(), 5);
    for found in all {
        assert_eq!((found.version, found.expires_at_ms), (version, expires_at_ms));
        assert_eq!((found.content_type, found.value), flat);
    }
    for node in &nodes {
        // The second read comes from the cache, except at the key's coordinator.
        for query in ["", "?consistency=one", "?consistency=one"] {
            gates::is(&get(&node.address(), &format!("/v1/kv/set{query}")), 200, &shown);
        }
    }
    for path in ["/v1/batch", "/v1/transaction"] {
        assert_eq!(http_gets(&at, path, &["set"])[0]["value"], shown);
    }
    assert_eq!(rig.tool("storeget", &["--peer", &at, "set"]).ok(), shown);

    for is_ordered in [false, true] {
        let [listed] = &scanned(&rig, &client, false, is_ordered)[..] else { panic!("pages are listed") };
        assert_eq!((listed.version, &listed.content_type, &listed.value), (version, &flat.0, &flat.1));
        let [listed] = &scanned(&rig, &client, true, is_ordered)[..] else { panic!("pages are listed") };
        assert_eq!((&listed.content_type, listed.value.len()), (&flat.0, 0));
    }
    let mut watch = rig.wait(async { client.watch("set") });
    assert_eq!(next_put(&rig, &mut watch), flat);

    // The value that a client has read works in a condition, and as a copy.
    let options = PutOptions { content_type: flat.0.clone(), ..PutOptions::default() };
    let moving = Transaction::new().require(KeyCondition::value("set", flat.1.clone())).get("set");
    let moving = moving.put_with("copy", flat.1.clone(), options).touch("set", None);
    let results = rig.wait(client.commit(moving.clone())).unwrap();
    std::assert_matches!(&results[0], OperationResult::Got(Some(found)) if found.value == flat.1);
    assert_eq!(redis.say("SCARD copy"), "100");
    redis.say("SREM set member100");
    let unmet = rig.wait(client.commit(moving));
    std::assert_matches!(unmet, Err(TransactError::ConditionNotMet { position: 0, .. }));
    while next_put(&rig, &mut watch).1.len() != flat.1.len() - 1 - "member100".len() {}
}

#[test]
fn a_large_collection_is_listed_without_its_members_and_a_get_says_how_to_read_it() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    await_trees(&nodes[0]);
    let (at, client) = (nodes[0].address(), rig.client(&addresses(&nodes)));
    let mut redis = connect(&nodes[0]);
    fill(&mut redis, "large", LARGE_FIELDS);
    redis.say("EXPIRE large 3600");
    let marker = Kind::Hash.tree_type();
    let advice = ["\"large\"", "HSCAN", "storectl export"];
    let advises = |text: &str| advice.iter().all(|words| text.contains(words));

    std::assert_matches!(rig.wait(client.get("large")), Err(ClientError::Refused(why)) if advises(&why));
    let store = || client.store_at(&at.parse().unwrap());
    let refused =
        rig.wait(async { store().get(GetRequest { key: "large".into(), ..Default::default() }).await });
    assert_eq!(refused.unwrap_err().code(), Code::FailedPrecondition);
    let refused = get(&at, "/v1/kv/large");
    assert!(refused.status == 409 && advises(refused.text()), "{}", refused.text());
    let results = http_gets(&at, "/v1/batch", &["large", "none"]);
    assert_eq!([&results[0]["status"], &results[1]["status"]], [409, 404]);
    assert_eq!(results[0]["content_type"], marker);
    rig.tool("storeget", &["--peer", &at, "large"]).fails(4, &advice);
    let storectl = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &at], arguments].concat());
    rig.tool_fed("storectl", &["--peer", &at, "transact"], b"get large\ndel large").fails(4, &advice);
    assert_eq!(redis.say("HLEN large"), LARGE_FIELDS.to_string(), "the transaction has done nothing");
    let (_gate, gate) = gates::before(&rig, "velour", &nodes);
    gates::ready(&gate);
    assert_eq!(get(&gate, "/large").status, 500);

    let item = parsed(get(&at, "/v1/kv?values=true").text())["items"][0].take();
    assert!(item.get("value").is_none() && item["content_type"] == marker, "{item}");
    assert!(advises(item["note"].as_str().unwrap()));
    assert!(storectl(&["ls", "-l"]).ok().ends_with("  large  large\n"));
    let listed = storectl(&["ls", "-l", "--json"]).json();
    assert!(listed.get("bytes").is_none() && advises(listed["note"].as_str().unwrap()), "{listed}");
    storectl(&["locks"]).ok();

    let (mut fields, mut cursor) = (BTreeSet::new(), Some("0".to_owned()));
    while let Some(from) = cursor {
        let part = parsed(get(&at, &format!("/keys/members?key=large&cursor={from}")).text());
        let hash = parsed(part["value"].as_str().unwrap())["hash"].take();
        assert!(hash.as_object().unwrap().len() < LARGE_FIELDS / 2);
        fields.extend(hash.as_object().unwrap().keys().cloned());
        cursor = part["next"].as_str().map(String::from);
    }
    assert_eq!(fields.len(), LARGE_FIELDS);

    let forged = PutOptions { content_type: marker.into(), ..PutOptions::default() };
    std::assert_matches!(rig.wait(client.put_with("large", "", forged)), Err(ClientError::Invalid(_)));
    let refused = post(&at, "/v1/kv/large?increment=1", b"");
    assert!(refused.status == 409 && refused.text().contains("is a hash"), "{}", refused.text());
    let unchanged = format!("if-match: \"{}\"", item["version"].as_str().unwrap());
    assert_eq!(ask(&at, "POST /v1/kv/large?touch=never", &[&unchanged], b"").unwrap().status, 204);
    assert_eq!([redis.say("TTL large"), redis.say("HSTRLEN large 7")], ["-1", "1000"]);
    assert_eq!(ask(&at, "DELETE /v1/kv/large", &[&unchanged], b"").unwrap().status, 412);
    rig.wait(client.put("large", "small")).unwrap();
    assert_eq!(redis.say("GET large"), "small");
}

/// One node, with a hash above 1 MiB between two strings.
fn ring_with_large_hash(rig: &Rig) -> Vec<Node<'_>> {
    let nodes = rig.ring_of(1);
    await_trees(&nodes[0]);
    let mut redis = connect(&nodes[0]);
    fill(&mut redis, "large", LARGE_FIELDS);
    redis.say("MSET a apple z zebra");
    nodes
}

#[test]
fn no_scan_shows_a_large_collection_as_an_empty_value() {
    let rig = Rig::new();
    let nodes = ring_with_large_hash(&rig);
    let client = rig.client(&addresses(&nodes));
    for is_ordered in [false, true] {
        let scan = || {
            let scan = client.scan(ScanOptions::default());
            if is_ordered { scan.ordered(Order::ascending()) } else { scan }
        };
        let mut plain = scan();
        let refused = std::iter::from_fn(|| rig.wait(plain.next())).find_map(Result::err);
        std::assert_matches!(refused, Some(ClientError::Refused(why)) if why.contains("HSCAN"));

        let mut including = scan().include_large();
        let all = Vec::from_iter(std::iter::from_fn(|| rig.wait(including.next()).map(Result::unwrap)));
        assert!(
            all.len() == 3 && all.iter().all(|found| found.is_large_collection() == (found.key == "large"))
        );
        assert_eq!(scanned(&rig, &client, true, is_ordered).len(), 3);
    }

    let at = nodes[0].address();
    connect(&nodes[0]).say("MSET lake water last end");
    let listed = rig.tool("storeget", &["--peer", &at, "--prefix", "la"]);
    assert!(listed.code == Some(4) && listed.stderr.contains("HSCAN"), "{listed:?}");
    assert_eq!(listed.stdout, b"lake\twater\nlast\tend\n");
    let listed = rig.tool("storeget", &["--peer", &at, "--prefix", "large", "--json"]);
    let object = parsed(str::from_utf8(&listed.stdout).unwrap());
    assert!(
        listed.code == Some(4) && object["key"] == "large" && object.get("value").is_none(),
        "{listed:?}"
    );
}

#[test]
fn watch_reports_a_large_collection_as_no_put_and_goes_on() {
    let rig = Rig::new();
    let nodes = ring_with_large_hash(&rig);
    let at = nodes[0].address();
    let client = rig.client(&addresses(&nodes));

    let followed = rig.wait(client.follow("")).unwrap();
    assert_eq!(Vec::from_iter(followed.snapshot().into_keys()), ["a", "z"]);
    assert_eq!(followed.large_collections(), ["large"]);
    assert_eq!(followed.get("large"), None);

    let mut stream = crate::rig::http::connect(&at).unwrap();
    stream.write_all(b"GET /v1/kv/large?watch HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let lines = Vec::from_iter(lines.take_while(|line| line != "event: synced"));
    let event = lines.iter().position(|line| line == "event: large").unwrap();
    assert!(parsed(lines[event + 1].strip_prefix("data: ").unwrap()).get("value").is_none(), "{lines:?}");

    let watch = |arguments: &[&str]| {
        let ran =
            rig.tool("storectl", &[&["--peer", &at, "watch", "--prefix=", "--count=3"], arguments].concat());
        let mut lines = Vec::from_iter(str::from_utf8(&ran.stdout).unwrap().lines().map(String::from));
        lines.sort();
        (ran.code, lines.join(", "))
    };
    assert_eq!(watch(&[]), (Some(4), "large\tlarge, put\ta\tapple, put\tz\tzebra".into()));
    assert_eq!(watch(&["--", "printenv", "THRIFTY_WATCH_KEY"]), (Some(4), "a, z".into()));
    assert_eq!(watch(&["--keys-only"]), (Some(0), "put\ta, put\tlarge, put\tz".into()));
    assert_eq!(watch(&["--json"]).1.matches("\"value\":").count(), 2);

    // This client doesn't say that it knows such collections.
    let request = WatchRequest { scope: Some(Scope::Key("large".into())), ..WatchRequest::default() };
    let refused = rig.wait(async {
        let mut messages = client.store_at(&at.parse().unwrap()).watch(request).await?.into_inner();
        while let Some(message) = messages.message().await? {
            assert!(message.changes.is_empty() && !message.synced);
        }
        Ok::<_, tonic::Status>(())
    });
    let refused = refused.unwrap_err();
    assert!(refused.code() == Code::InvalidArgument && refused.message().contains("HSCAN"), "{refused}");

    let mut watch = rig.wait(async { client.watch("large") });
    while !matches!(rig.wait(watch.next()).unwrap(), Event::Large { .. }) {}
    rig.wait(client.put("large", "small")).unwrap();
    assert_eq!(next_put(&rig, &mut watch).1, "small");
}

#[test]
fn the_values_of_trees_count_against_the_limits_of_answers() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    await_trees(&nodes[0]);
    let config = ClientConfig { timeout: crate::rig::LONGEST, ..ClientConfig::default() };
    let (at, client) = (nodes[0].address(), rig.client_with(&addresses(&nodes), config));
    let mut redis = connect(&nodes[0]);
    let keys = ["a", "b", "c", "d", "e"];
    for key in keys {
        fill(&mut redis, key, 1000);
    }

    let results = http_gets(&at, "/v1/batch", &keys);
    let mut statuses =
        Vec::from_iter(results.as_array().unwrap().iter().map(|result| result["status"].as_u64()));
    statuses.sort();
    assert_eq!(statuses, [200, 200, 200, 200, 413].map(Some));
    let too_much = keys.into_iter().fold(Transaction::new().put("done", "yes"), Transaction::get);
    let refused = rig.wait(client.commit(too_much)).unwrap_err().to_string();
    assert!(refused.contains("the results of a transaction have at most"), "{refused}");
    assert_eq!(redis.say("EXISTS done"), "0");
    for is_ordered in [false, true] {
        let sizes =
            Vec::from_iter(scanned(&rig, &client, false, is_ordered).iter().map(|found| found.value.len()));
        assert!(
            sizes.len() == keys.len() && sizes.iter().all(|size| *size > 1000 * FIELD_BYTES),
            "{sizes:?}"
        );
    }
    let mut watch = rig.wait(async { client.watch("a") });
    assert!(next_put(&rig, &mut watch).1.len() > 1000 * FIELD_BYTES);
}
