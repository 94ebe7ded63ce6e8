//! Scans and batches, in a quiet ring and during changes.

use crate::rig::http::ask;
use crate::rig::{LONGEST, Node, Rig, addresses, until};
use bytes::Bytes;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use thrifty::client::{Client, ClientConfig, Done, Item, Order, PutOptions, ScanOptions, Scanned};
use thrifty::core::record::MAX_VALUE_BYTES;
use thrifty::core::ring::token::Token;
use thrifty::wire::store::{BatchItem, BatchRequest, ScanRequest};
use tonic::Code;

fn name(number: usize) -> String {
    format!("{}/{number:05}", ["even", "odd"][number % 2])
}

fn names(count: usize) -> BTreeSet<String> {
    (0..count).map(name).collect()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

async fn put_all(client: &Client, count: usize) {
    // All items of a batch share one timeout. On a busy machine, that is enough for a hundred of them.
    const BATCH: usize = 100;
    let put = |n| Item::Put(name(n).into(), format!("value {n}").into(), PutOptions::default());
    for first in (0..count).step_by(BATCH) {
        let puts = (first..count.min(first + BATCH)).map(put);
        for result in client.batch(puts.collect()).await {
            std::assert_matches!(result.unwrap(), Done::Written(_));
        }
    }
}

async fn all(client: &Client, options: ScanOptions) -> Vec<Scanned> {
    let (mut scan, mut found) = (client.scan(options), Vec::new());
    while let Some(item) = scan.next().await {
        found.push(item.unwrap());
    }
    found
}

/// What an ordered scan returns: `KEY`, or `KEY=VALUE`.
async fn in_order(client: &Client, options: ScanOptions, order: Order) -> Vec<String> {
    let (mut scan, mut found) = (client.scan(options).ordered(order), Vec::new());
    while let Some(Scanned { key, value, .. }) = scan.next().await.transpose().unwrap() {
        found.push(if value.is_empty() { text(&key) } else { format!("{}={}", text(&key), text(&value)) });
    }
    found
}

/// The keys that were found. Asserts that there is no duplicate.
fn keys(found: &[Scanned]) -> BTreeSet<String> {
    let keys: BTreeSet<String> = found.iter().map(|item| text(&item.key)).collect();
    assert_eq!(keys.len(), found.len(), "a key was returned twice");
    keys
}

#[test]
#[ignore = "gate"]
fn scan_returns_every_key_once_in_ring_order() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    rig.wait(async {
        assert!(all(&client, ScanOptions::default()).await.is_empty());
        put_all(&client, 2_000).await;
        client.put("large/1", vec![1; MAX_VALUE_BYTES]).await.unwrap();
        client.put("large/2", vec![2; MAX_VALUE_BYTES]).await.unwrap();
        client.delete(name(7)).await.unwrap();
        let found = all(&client, ScanOptions::default()).await;
        let mut expected = names(2_000);
        expected.extend(["large/1".into(), "large/2".into()]);
        expected.remove(&name(7));
        assert_eq!(keys(&found), expected);
        let segments = client.layout().segments;
        assert!(found.is_sorted_by_key(|item| (segments.segment(Token::of(&item.key)), item.key.clone())));
        let value = |key: &str| found.iter().find(|item| item.key == *key).unwrap().value.clone();
        assert_eq!(value(&name(42)), "value 42");
        assert_eq!(value("large/2").len(), MAX_VALUE_BYTES);

        let odd = ScanOptions { prefix: "odd/".into(), keys_only: true, ..ScanOptions::default() };
        let found = all(&client, odd).await;
        assert_eq!(found.len(), 999);
        assert!(found.iter().all(|item| item.key.starts_with(b"odd/") && item.value.is_empty()));
        let none = ScanOptions { prefix: "odd/9".into(), ..ScanOptions::default() };
        assert!(all(&client, none).await.is_empty());
    });
}

#[test]
#[ignore = "gate"]
fn scan_resumes_from_a_page_token() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    rig.wait(async {
        put_all(&client, 300).await;
        let (mut found, mut page_token) = (Vec::new(), Default::default());
        loop {
            let options = ScanOptions { page_token, ..ScanOptions::default() };
            let mut scan = client.scan(options);
            let mut ended = false;
            for _ in 0..7 {
                match scan.next().await {
                    Some(item) => found.push(item.unwrap()),
                    None => ended = true,
                }
            }
            page_token = scan.page_token();
            if ended {
                break;
            }
        }
        assert_eq!(keys(&found), names(300));

        // The same through the gRPC API, page by page.
        let address = nodes[1].address().parse().unwrap();
        let (mut count, mut token) = (0, bytes::Bytes::new());
        loop {
            let request = ScanRequest { limit: 11, page_token: token, ..ScanRequest::default() };
            let mut pages = client.store_at(&address).scan(request).await.unwrap().into_inner();
            let mut last = Default::default();
            while let Some(page) = pages.message().await.unwrap() {
                count += page.items.len();
                last = page.page_token;
            }
            token = last;
            if token.is_empty() {
                break;
            }
        }
        assert_eq!(count, 300);
        for bad in ["", "\u{1}", "\u{1}\0\0not of this segment", "x"].map(|bad| bad.to_owned() + "?") {
            let request = ScanRequest { page_token: bad.into(), ..ScanRequest::default() };
            let refused = client.store_at(&address).scan(request).await.unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        }
    });
}

#[test]
fn scans_with_a_limit_continue_where_the_last_one_ended() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let client = rig.client(&addresses(&nodes));
    rig.wait(async {
        put_all(&client, 500).await;
        let (mut found, mut page_token, mut lengths) = (Vec::new(), Bytes::new(), Vec::new());
        while found.len() < 500 {
            let mut scan = client.scan(ScanOptions { limit: 150, page_token, ..ScanOptions::default() });
            let before = found.len();
            while let Some(item) = scan.next().await {
                found.push(item.unwrap());
            }
            lengths.push(found.len() - before);
            page_token = scan.page_token();
        }
        assert_eq!((lengths, keys(&found)), (vec![150, 150, 150, 50], names(500)));
    });
}

#[test]
#[ignore = "gate"]
fn scan_returns_every_key_once_while_the_ring_changes() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    rig.wait(put_all(&client, 3_000));
    let over = tokio::sync::watch::Sender::new(false);
    let (seeds, ended) = (addresses(&nodes), over.subscribe());
    let scans = rig.runtime().spawn({
        let client = rig.client(&seeds);
        async move {
            let mut scans = 0;
            while !*ended.borrow() {
                assert_eq!(keys(&all(&client, ScanOptions::default()).await), names(3_000));
                let order = if scans % 2 == 0 { Order::ascending() } else { Order::descending() };
                let keys_only = ScanOptions { keys_only: true, ..ScanOptions::default() };
                let mut found = in_order(&client, keys_only, order).await;
                if scans % 2 == 1 {
                    found.reverse();
                }
                assert!(found.into_iter().eq(names(3_000)));
                scans += 1;
            }
            scans
        }
    });
    let peer = nodes[0].address();
    nodes.push(rig.join("4", &peer));
    rig.settled(&nodes);
    nodes.push(rig.join("5", &peer));
    rig.settled(&nodes);
    let mut gone = nodes.remove(1);
    gone.interrupt();
    gone.ends_well();
    rig.settled(&nodes);
    nodes[1].kill();
    rig.sees_down(&peer, &nodes[1].address());
    over.send_replace(true);
    let scans = rig.wait(scans).unwrap();
    assert!(scans > 3, "{scans} scans");
}

#[test]
#[ignore = "gate"]
fn local_reads_return_only_what_the_node_holds() {
    let rig = Rig::new();
    let nodes = rig.ring_of(4);
    let client = rig.client(&addresses(&nodes));
    rig.wait(put_all(&client, 200));
    let held = async |node: &Node<'_>| {
        let local = Some(node.address().parse().unwrap());
        keys(&all(&client, ScanOptions { local, ..ScanOptions::default() }).await)
    };
    // A quorum has each key at once, and the third owner receives it a little later.
    let held = until("all owners hold all keys", || {
        let held: Vec<_> = nodes.iter().map(|node| rig.wait(held(node))).collect();
        (held.iter().map(BTreeSet::len).sum::<usize>() == 600).then_some(held)
    });
    rig.wait(async {
        for (node, held) in nodes.iter().zip(held) {
            let address = node.address().parse().unwrap();
            for number in 0..200 {
                let found = client.get_local(&address, name(number)).await.unwrap();
                assert_eq!(found.is_some(), held.contains(&name(number)), "{number}");
            }
        }
    });
}

#[test]
#[ignore = "gate"]
fn batch_items_succeed_or_fail_independently() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    // All items of a batch share one timeout, and these batches have thousands of items.
    let config = ClientConfig { timeout: LONGEST, ..ClientConfig::default() };
    let client = rig.client_with(&addresses(&nodes), config);
    rig.wait(async {
        let put = |key: &'static str, value: &'static str| {
            Item::Put(key.into(), value.into(), PutOptions::default())
        };
        let large = Item::Put("large".into(), vec![0; MAX_VALUE_BYTES + 1].into(), PutOptions::default());
        let items = vec![
            put("a", "1"),
            Item::Get("a".into()),
            put("a", "2"),
            Item::Get("a".into()),
            Item::Delete("a".into(), None),
            Item::Get("a".into()),
            large,
            Item::Get("nothing".into()),
            put("b", "3"),
            Item::Get("".into()),
        ];
        let ended = client.batch(items).await;
        let told: Vec<String> = ended
            .into_iter()
            .map(|ended| match ended {
                Ok(Done::Written(_)) => "written".into(),
                Ok(Done::Got(found)) => found.map_or("nothing".into(), |found| text(&found.value)),
                Err(error) => error.to_string().split(',').next().unwrap().to_owned(),
            })
            .collect();
        let key = "a key has 1 to 4096 bytes";
        let value = "a value has at most 1048576 bytes";
        assert_eq!(
            told,
            ["written", "1", "written", "2", "written", "nothing", value, "nothing", "written", key]
        );
        assert!(client.get("large").await.unwrap().is_none());

        // More items and bytes than fit into one call. The client splits them.
        let items = (0..12)
            .map(|n| Item::Put(format!("big/{n}").into(), vec![n; 900_000].into(), PutOptions::default()));
        assert!(client.batch(items.collect()).await.iter().all(Result::is_ok));
        let many: Vec<Item> = (0..4_000).map(|n| Item::Get(format!("big/{n}").into())).collect();
        let found = client.batch(many).await;
        let found: Vec<Done> = found.into_iter().collect::<Result<_, _>>().unwrap();
        let there = found
            .iter()
            .filter(|found| matches!(found, Done::Got(Some(found)) if found.value.len() == 900_000));
        assert_eq!(there.count(), 12);

        // The same for a single key.
        let many = client.batch(vec![Item::Get("big/7".into()); 20]).await;
        assert!(many.iter().all(|found| matches!(found, Ok(Done::Got(Some(_))))));

        let mut node = client.store_at(&nodes[0].address().parse().unwrap());
        for items in [vec![BatchItem { item: None }], vec![BatchItem::default(); 1001]] {
            let refused = node.batch(BatchRequest { items }).await.unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
            assert!(refused.message().contains("nothing was done"), "{refused}");
        }
        assert_eq!(node.batch(BatchRequest::default()).await.unwrap().into_inner().results, []);
    });
}

#[test]
fn keys_come_in_order_over_grpc_and_http_and_in_the_tools() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let (client, at) = (rig.client(&addresses(&nodes)), nodes[0].address());
    rig.wait(async {
        put_all(&client, 1_000).await;
        client.put("leaf", "green\n").await.unwrap();
        client.delete(name(997)).await.unwrap();
        let newest = ScanOptions { prefix: "odd/".into(), limit: 2, ..ScanOptions::default() };
        let found = in_order(&client, newest.clone(), Order::descending()).await;
        assert_eq!(found, ["odd/00999=value 999", "odd/00995=value 995"]);
        let next = ScanOptions { page_token: name(995).into(), keys_only: true, ..newest };
        assert_eq!(in_order(&client, next, Order::descending()).await, [name(993), name(991)]);
    });

    let get = |query: &str| ask(&at, &format!("GET /v1/kv?{query}"), &[], b"").unwrap();
    let page = |query: &str| serde_json::from_slice::<Value>(&get(query).body).unwrap();
    let first = page("delimiter=/&limit=1");
    assert_eq!(first["items"], json!([{ "key": "even/", "folder": true }]));
    let rest = page(&format!("delimiter=/&values=true&page_token={}", first["next"].as_str().unwrap()));
    assert_eq!((&rest["items"][0]["value"], &rest["items"][1]["key"]), (&json!("green\n"), &json!("odd/")));
    assert_eq!((rest.get("next"), get("order=random").status), (None, 400));

    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &at], arguments].concat());
    assert_eq!(tool(&["ls", "-r", "-d", "/"]).ok(), "odd/\nleaf\neven/\n");
    assert_eq!(
        tool(&["ls", "--first", "even/00998", "--last", "odd/00001"]).ok(),
        "even/00998\nleaf\nodd/00001\n"
    );
    tool(&["ls", "--first", "b", "--last", "a"]).fails(2, &["swap them"]);
    assert_eq!(tool(&["get", "--prefix", "le"]).ok(), "leaf\tgreen\\n\n");
    tool(&["del", "--prefix", "", "--yes"]).fails(2, &["would mean all keys"]);
    tool(&["del", "--prefix", "odd/"]).fails(2, &["deletes 499 keys", "--yes"]);
    assert_eq!(tool(&["del", "--prefix", "odd/", "--yes"]).ok(), "deleted 499 keys\n");
    tool(&["get", "--prefix", "odd/"]).fails(1, &["no key begins with"]);
    assert_eq!(tool(&["ls", "-d", "/"]).ok(), "even/\nleaf\n");
}

#[test]
#[ignore = "gate"]
fn repeated_listing_of_few_keys_has_each_new_one_while_nodes_fail_join_and_leave() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let (client, mut written) = (rig.client(&addresses(&nodes)), BTreeSet::new());
    let options = || ScanOptions { prefix: "few/".into(), ..ScanOptions::default() };
    let mut write_and_list = || {
        for _ in 0..3 {
            assert_eq!(keys(&rig.wait(all(&client, options()))), written);
            let key = format!("few/{}", written.len());
            rig.wait(client.put(key.clone(), "")).unwrap();
            written.insert(key);
            assert_eq!(
                rig.wait(in_order(&client, options(), Order::ascending())),
                Vec::from_iter(written.clone())
            );
        }
    };
    write_and_list();
    nodes[2].kill();
    write_and_list();
    let restarted = nodes.pop().unwrap().start_again();
    write_and_list();
    nodes.extend([rig.join("4", &restarted.address()), restarted]);
    write_and_list();
    rig.settled(&nodes);
    nodes[1].interrupt();
    write_and_list();
    nodes[1].ends_well();
    write_and_list();
}
