//! The web page about the ring.

use super::ends;
use super::hostile::unharmed;
use crate::rig::http::connect;
use crate::rig::{Node, Rig, until};
use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;
use thrifty::client::GroupOptions;

/// The events of an open page.
fn open(node: &Node<'_>) -> Lines<BufReader<TcpStream>> {
    let mut stream = connect(&node.address()).unwrap();
    write!(stream, "GET /events HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    BufReader::new(stream).lines()
}

/// Waits until the page shows this.
fn shows(node: &Node<'_>, what: &str) {
    until(what, || ends(node, "GET /", &[], "", 200).text().contains(what).then_some(()));
}

#[test]
#[ignore = "gate"]
fn page_follows_a_join_a_crash_and_a_lost_quorum() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    shows(&nodes[0], "2 nodes, 2 replicas, no further node may fail");
    let page = ends(&nodes[0], "GET /", &[], "", 200);
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.starts_with("default-src 'none'; script-src 'self';"), "{policy}");
    for file in ["/scripts/ring.js", "/scripts/dom.js", "/page.css"] {
        ends(&nodes[0], &format!("GET {file}"), &[], "", 200);
    }
    let events = open(&nodes[0]);
    shows(&nodes[0], "fewer than 3 good copies: start 1 more node");
    let third = rig.node("3", &rig.any_port(), &["--peer", &nodes[0].address()]);
    shows(&nodes[0], &format!("{} joins the ring", third.address()));
    shows(&nodes[0], "3 nodes, 3 replicas, 1 more may fail");
    let killed = nodes[1].address();
    nodes[1].kill();
    shows(&nodes[0], "all keys can be used, but 64 of 64 segments have fewer than 3 good copies");
    shows(&nodes[0], &format!("{killed} does not answer"));
    shows(&nodes[0], "1 node down");
    let address = third.address();
    drop(third);
    shows(&nodes[0], "segments have no quorum");
    shows(&nodes[0], &format!("{address} is down"));
    let told = events.map_while(Result::ok).any(|line| line.contains("segments have no quorum"));
    assert!(told, "an open page follows, too");
}

#[test]
#[ignore = "gate"]
fn holders_are_unknown_without_a_quorum() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let client = Arc::new(rig.client(&[nodes[0].address()]));
    let _worker = rig.wait(client.election("work", GroupOptions::new("worker1"))).unwrap();
    let _stays_open = open(&nodes[0]);
    shows(&nodes[0], "worker1");
    nodes[1].kill();
    shows(&nodes[0], "The groups and their holders are unknown");
    assert!(!ends(&nodes[0], "GET /", &[], "", 200).text().contains("worker1"));
}

#[test]
#[ignore = "gate"]
fn a_worker_that_was_lost_with_its_node_stops_being_a_holder() {
    let rig = Rig::new();
    let mut node = rig.first();
    let client = Arc::new(rig.client(&[node.address()]));
    let options = GroupOptions::new("worker1").lease(Duration::from_secs(1));
    let worker = rig.wait(client.election("work", options)).unwrap();
    until("it leads", || worker.shards().pop());
    node.kill();
    // The worker doesn't know the new address.
    shows(&rig.node("1", &rig.any_port(), &[]), "\"without a holder\">1<");
}

#[test]
#[ignore = "gate"]
fn failing_shards_and_hints_stand_under_the_headline() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = Arc::new(rig.client(&[nodes[0].address()]));
    let broken = GroupOptions::new("a").run(|_| std::future::ready(Err("no database")));
    let _worker = rig.wait(client.election("work", broken)).unwrap();
    assert!(redis::cmd("PFADD").arg("seen").exec(&mut crate::rig::redis::connect(&nodes[0])).is_err());
    let expected = ["but 1 shard failed repeatedly", "work</a>: 1 shard failed", "PFADD (1 time"];
    until("all are above the circle", || {
        let page = ends(&nodes[0], "GET /", &[], "", 200);
        let top = page.text().split_once("id=\"circle\"").unwrap().0;
        if expected.iter().all(|it| top.contains(it)) { Ok(()) } else { Err(top.to_owned()) }
    });
}

#[test]
fn page_names_the_zones_of_nodes() {
    let rig = Rig::new();
    shows(&rig.node("1", &rig.any_port(), &["--bootstrap", "--zone", "west"]), "<bdi>west</bdi>");
}

#[test]
fn page_unlocks_only_the_lock_that_its_user_has_seen() {
    let rig = Rig::new();
    let node = &rig.ring_of(1)[0];
    let id = "0123456789abcdef0123456789abcdef";
    let of_lock = ["content-type: application/vnd.thrifty.lock"];
    let unlock = |query: &str, status| ends(node, &format!("POST /keys/unlock?{query}"), &[], "", status);
    let get = |key: &str| ends(node, &format!("GET /v1/kv/{key}"), &[], "", 200);
    ends(node, "PUT /v1/kv/session?ttl=1h", &[], id, 204);
    ends(node, "PUT /v1/kv/endless", &of_lock, id, 204);
    for key in ["session", "endless"] {
        unlock(&format!("key={key}&id={id}"), 412);
        assert_eq!(get(key).text(), id);
    }
    unlock(&format!("key=free&id={id}"), 412);

    ends(node, "PUT /v1/kv/job?ttl=1h", &of_lock, format!("{id} Ann"), 204);
    unlock("key=job", 400);
    unlock(&format!("key=job&id={}", &id[..16]), 412);
    unlock(&format!("key=job&id={}", "f".repeat(32)), 412);
    ends(node, "POST /v1/kv/job?touch=2h", &[], "", 204);
    let renewed = get("job");
    unlock(&format!("key=job&id={id}"), 204);
    let broken = get("job");
    assert_eq!(broken.text(), "0123456789abcdef0000000000000000 broken: Ann");
    for kept in ["thrifty-expires-at-ms", "content-type"] {
        assert_eq!(broken.header(kept), renewed.header(kept));
    }
}

#[test]
fn any_key_can_be_looked_up() {
    let rig = Rig::new();
    let node = &rig.ring_of(1)[0];
    let long = "k".repeat(4096);
    for (key, shown) in [
        ("apple", "1f3870be274f6c49b3e31a0c6728957f"),
        ("%3Cscript%3E%22", "value=\"&lt;script&gt;&quot;\""),
        ("%00%1b%ff", "\\x00\\x1b\\xff"),
        (&long, "Its token"),
        ("", "Find"),
    ] {
        let page = ends(node, &format!("GET /?key={key}"), &[], "", 200);
        assert!(
            page.text().contains(shown) && !page.text().contains("<script>"),
            "{key:.20}: {}",
            page.text()
        );
    }
    ends(node, &format!("GET /?key={long}k"), &[], "", 400);
    // Another page may link to this one, but not embed or read it.
    for (target, status) in [("document", 200), ("iframe", 403)] {
        let target = format!("sec-fetch-dest: {target}");
        ends(node, "GET /", &["sec-fetch-site: cross-site", "sec-fetch-mode: navigate", &target], "", status);
    }
    unharmed(node);
}

#[test]
#[ignore = "gate"]
fn many_open_pages_do_not_lock_anybody_out() {
    let rig = Rig::new();
    let node = &rig.ring_of(1)[0];
    let pages: Vec<_> = (0..1000).map(|_| open(node)).collect();
    shows(node, "all keys can be used");
    ends(node, "PUT /v1/kv/a", &[], "apple", 204);
    drop(pages);
    until("the node serves a new page", || open(node).next()?.ok().filter(|line| line.contains("200")));
    assert_eq!(ends(node, "GET /v1/kv/a", &[], "", 200).text(), "apple");
}
