//! Rings that turn TLS on and off while they run.

use crate::rig::http::{ask, connect};
use crate::rig::{Node, Rig, addresses, until};
use crate::tls::{certify, lone_node};
use rustix::process::Signal;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use thrifty::client::ClientConfig;
use thrifty::wire::tls::Tls;

const ADMIN: &[&str] = &["--tls", "certs/admin"];

/// Starts a node in a mode. SIGTERM stops it, which needs no certificate.
fn start<'a>(rig: &'a Rig, name: &str, listen: &str, mode: &str, ring: &str) -> Node<'a> {
    let tls: &[&str] = match mode {
        "off" => &[],
        "require" => &["--tls", "certs/node", "--insecure"],
        _ => &["--tls", "certs/node", "--tls-mode", mode],
    };
    rig.node(name, listen, &[tls, &["--on-term=stop", ring]].concat())
}

fn restart<'a>(rig: &'a Rig, node: &mut Node<'a>, mode: &str) {
    let (name, address) = (node.name().to_owned(), node.address());
    node.signal(Signal::TERM);
    node.ends_well();
    *node = start(rig, &name, &address, mode, &format!("--peer={address}"));
}

fn ring<'a>(rig: &'a Rig, mode: &str) -> [Node<'a>; 3] {
    certify(rig, "certs");
    let first = start(rig, "1", &rig.any_port(), mode, "--bootstrap");
    let peer = format!("--peer={}", first.address());
    let [second, third] = ["2", "3"].map(|name| start(rig, name, &rig.any_port(), mode, &peer));
    let nodes = [first, second, third];
    rig.settled(&nodes);
    nodes
}

/// Restarts all nodes in turn, while a client counts. None of its requests may fail.
fn roll<'a>(rig: &'a Rig, nodes: &mut [Node<'a>], mode: &str, tls: &[&str]) {
    let (all, done) = (addresses(nodes), Arc::new(AtomicBool::new(false)));
    let certificate = tls.last().map(|folder| Tls::open(rig.data(folder)).unwrap());
    let config =
        ClientConfig { tls: certificate, timeout: Duration::from_secs(20), ..ClientConfig::default() };
    let (client, is_done) = (rig.client_with(&all, config), done.clone());
    let mut count = rig.wait(client.increment("count", 1, None)).unwrap();
    let load = rig.runtime().spawn(async move {
        while !is_done.load(Ordering::Relaxed) {
            count += 1;
            assert_eq!(client.increment("count", 1, None).await.unwrap(), count);
        }
    });
    for node in nodes {
        restart(rig, node, mode);
        for at in &all {
            until("each node reaches all others", || {
                let status = rig.tool("storectl", &[tls, &["--peer", at, "status"]].concat());
                String::from_utf8_lossy(&status.stdout).contains("may lose 1").then_some(())
            });
        }
    }
    done.store(true, Ordering::Relaxed);
    rig.wait(load).unwrap();
}

#[test]
#[ignore = "gate"]
fn a_ring_under_load_turns_tls_on_and_off_again() {
    let rig = Rig::new();
    let mut nodes = ring(&rig, "off");
    let at = nodes[0].address();
    let storectl = |tls: &[&str], line: &str| {
        rig.tool("storectl", &[tls, &["--peer", &at], &Vec::from_iter(line.split(' '))].concat())
    };
    let says = |tls: &[&str], line: &str, words: &[&str]| {
        until(format!("`{line}` says {words:?}"), || {
            let said = String::from_utf8(storectl(tls, line).stdout).unwrap();
            if words.iter().all(|word| said.contains(word)) { Ok(said) } else { Err(said) }
        })
    };
    let plain_get = || ask(&at, "GET /v1/kv/count", &[], b"").unwrap().status;

    says(&[], "tls status", &["--tls-mode accept"]);
    roll(&rig, &mut nodes, "accept", &[]);
    says(ADMIN, "tls status", &["--tls-mode prefer"]);
    says(ADMIN, "doctor", &["PROBLEM this ring is NOT SECURE"]);
    storectl(ADMIN, "user add jobs --right read --prefix jobs/ --save certs/jobs").ok();
    rig.tool("storeget", &["--tls", "certs/jobs", "--peer", &at, "count"]).fails(4, &["may not read"]);

    roll(&rig, &mut nodes, "prefer", ADMIN);
    let (mut redis, mut reply) = (connect(&at).unwrap(), [0; 4]);
    redis.write_all(b"EXISTS count\r\n").and_then(|()| redis.read_exact(&mut reply)).unwrap();
    assert_eq!((&reply, plain_get()), (b":1\r\n", 200));
    says(ADMIN, "tls status", &["Redis", " now ", "HTTP", "s ago", "Review", "jobs", "without --tls-mode"]);
    drop(redis);

    roll(&rig, &mut nodes, "require", ADMIN);
    says(ADMIN, "tls status", &["All nodes require TLS"]);
    assert_eq!(plain_get(), 400);
    assert!(!says(ADMIN, "doctor", &["certificates"]).contains("NOT SECURE"));
    assert!(!nodes[0].stderr().contains("users don't count"));

    says(ADMIN, "tls status --back", &["users stop counting", "--tls-mode prefer"]);
    roll(&rig, &mut nodes, "prefer", ADMIN);
    roll(&rig, &mut nodes, "accept", &[]);
    says(ADMIN, "tls status --back", &["come with TLS", "gRPC", "without --tls and"]);
    roll(&rig, &mut nodes, "off", &[]);
    nodes[0].says("users don't count");
    says(&[], "doctor", &["users don't count"]);
}

#[test]
#[ignore = "gate"]
fn a_node_that_skips_a_step_does_not_serve_and_names_the_step() {
    for (others, own, between) in
        [("off", "prefer", "accept"), ("accept", "require", "prefer"), ("prefer", "off", "accept")]
    {
        let rig = Rig::new();
        let [first, _second, mut third] = ring(&rig, others);
        restart(&rig, &mut third, own);
        third.says(&format!("--tls-mode {between}"));
        assert!(!third.stderr().contains("resuming as a member"));
        let status = rig.tool("storectl", &["--peer", &first.address(), "tls", "status"]);
        assert!(status.code == Some(3) && status.stderr.contains("no step is safe"), "{status:?}");
        restart(&rig, &mut third, between);
        third.says("resuming as a member");

        let mut new = start(&rig, "4", &rig.any_port(), own, &format!("--peer={}", first.address()));
        new.says(if others == "off" { "doesn't use TLS" } else { "one can't call the other" });
    }
}

#[test]
#[ignore = "gate"]
fn a_node_that_skips_a_step_while_the_others_hang_names_the_step_later() {
    let rig = Rig::new();
    let [first, second, mut third] = ring(&rig, "accept");
    first.signal(Signal::STOP);
    second.signal(Signal::STOP);
    restart(&rig, &mut third, "require");
    third.says("resuming as a member");
    first.signal(Signal::CONT);
    second.signal(Signal::CONT);
    third.says("--tls-mode prefer");
}

#[test]
#[ignore = "gate"]
fn a_new_node_is_refused_for_a_member_that_it_was_not_given() {
    let rig = Rig::new();
    let mut nodes = ring(&rig, "off");
    restart(&rig, &mut nodes[0], "accept");
    rig.settled(&nodes);
    start(&rig, "4", &rig.any_port(), "prefer", &format!("--peer={}", nodes[0].address()))
        .says("has the TLS mode off");
}

#[test]
#[ignore = "gate"]
fn a_second_ring_gives_way_also_if_it_skips_a_step() {
    let rig = Rig::new();
    let mut nodes = ring(&rig, "off");
    let address = nodes[0].address();
    nodes[0].kill();
    start(&rig, "empty", &address, "prefer", "--bootstrap").says("it has made a second ring");
}

#[test]
fn a_certificate_of_another_ca_shows_before_nodes_depend_on_it() {
    let rig = Rig::new();
    certify(&rig, "certs");
    certify(&rig, "other");
    let first = start(&rig, "1", &rig.any_port(), "accept", "--bootstrap");
    let peer = format!("--peer={}", first.address());
    let says = |code, words: &str| {
        until(words.to_owned(), || {
            let ran = rig.tool("storectl", &[ADMIN, &[&peer, "tls", "status"]].concat());
            let said = format!("{}{}", String::from_utf8_lossy(&ran.stdout), ran.stderr);
            if ran.code == Some(code) && said.contains(words) { Ok(said) } else { Err(said) }
        })
    };
    let second = start(&rig, "2", &rig.any_port(), "accept", &peer);
    assert!(says(0, &second.address()).contains("No client has come without TLS"), "nodes are no clients");
    says(0, "requests can fail during a restart");

    let third = rig.node("3", &rig.any_port(), &["--tls=other/node", "--tls-mode=accept", &peer]);
    says(3, &format!("{} can't be called with TLS", third.address()));
}

#[test]
fn a_node_that_has_required_tls_starts_without_it_only_if_told_to() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let serves = |options: &[&str]| rig.node("1", &rig.any_port(), options).says("resuming as a member");
    let refuses = |options: &[&str]| {
        let mut node = rig.node("1", &rig.any_port(), options);
        assert_eq!(node.end(), Some(4), "{}", node.stderr());
        node.says("has required TLS");
    };
    drop(lone_node(&rig));
    refuses(&[]);
    serves(&["--insecure"]);
    serves(&[]);

    // This option was there all the time.
    serves(&["--tls=certs/node", "--insecure"]);
    refuses(&["--insecure"]);
    serves(&["--tls=certs/node", "--tls-mode=accept"]);
    serves(&[]);
}

#[test]
fn a_directory_of_an_earlier_version_with_users_needs_tls() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let node = lone_node(&rig);
    rig.tool(
        "storectl",
        &[ADMIN, &["--peer", &node.address(), "user", "add", "jobs", "--right", "read"]].concat(),
    )
    .ok();
    drop(node);
    std::fs::remove_file(rig.data("1/vault/protection.blob")).unwrap();
    assert_eq!(rig.node("1", &rig.any_port(), &[]).end(), Some(4));
}

#[test]
fn a_mode_needs_a_certificate_and_is_insecure() {
    let rig = Rig::new();
    certify(&rig, "certs");
    for (more, advice) in
        [(&[][..], "add --tls DIR"), (&["--tls=certs/node", "--listen=192.0.2.1:0"], "add --insecure")]
    {
        let ran = rig.tool("storeserver", &[&["--ring", rig.ring(), "--tls-mode=prefer"], more].concat());
        assert!(ran.code == Some(2) && ran.stderr.contains(advice), "{ran:?}");
    }
}
