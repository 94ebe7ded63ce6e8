//! The port that is only a Sentinel.

use super::logins::user;
use crate::rig::redis::{connect, connect_to};
use crate::rig::{Node, Rig, Signal, until};
use crate::tls::certify;
use redis::Commands;
use redis::sentinel::{SentinelClient, SentinelServerType};
use std::net::TcpListener;
use thrifty::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The address of a node's Sentinel, from its log.
fn sentinel_of(node: &Node<'_>) -> String {
    until("it names the port", || {
        let log = node.stderr();
        Some(log.split_once("its Sentinel listens on ")?.1.split_once('\n')?.0.to_owned())
    })
}

fn lone_node<'r>(rig: &'r Rig, options: &[&str]) -> Node<'r> {
    let mut node = rig.node("1", &rig.any_port(), &[&["--bootstrap", "--sentinel-port=0"], options].concat());
    node.says("started ring");
    node
}

#[test]
fn the_port_says_that_it_is_a_sentinel_and_serves_no_keys() {
    let rig = Rig::new();
    let node = lone_node(&rig, &[]);
    let mut sentinel = connect_to(&sentinel_of(&node));
    let role = sentinel.say("ROLE");
    assert!(role.starts_with("sentinel ") && role.contains("mymaster"), "{role}");
    assert!(sentinel.say("HELLO 2").contains("mode sentinel"));
    let info = sentinel.say("INFO");
    assert!(info.contains("redis_mode:sentinel\r\n") && !info.contains("role:"), "{info}");
    assert_eq!(sentinel.say("INFO keyspace"), "");
    assert_eq!(sentinel.say("CLIENT SETNAME app"), "OK");
    assert_eq!(sentinel.say("SENTINEL get-master-addr-by-name app"), node.address().replace(':', " "));
    for command in [
        "SET a 1",
        "GET a",
        "KEYS *",
        "MULTI",
        "EVAL return 0",
        "PUBLISH news x",
        "PSUBSCRIBE __keyspace@0__:*",
    ] {
        assert!(sentinel.say(command).contains("only a Sentinel"), "{command}");
    }
    assert_eq!(connect(&node).say("ROLE"), "master 0 ");
}

#[test]
fn its_subscribers_get_none_of_the_rings_messages() {
    let rig = Rig::new();
    let node = lone_node(&rig, &[]);
    let mut sentinel = connect_to(&sentinel_of(&node));
    assert_eq!(sentinel.say("SUBSCRIBE news"), "subscribe news 1");
    assert_eq!(sentinel.say("PSUBSCRIBE *"), "psubscribe * 2");
    let mut ordinary = connect(&node);
    assert_eq!(ordinary.say("SUBSCRIBE news"), "subscribe news 1");
    connect(&node).say("PUBLISH news x");
    assert_eq!(ordinary.next(), "message news x");
    // A confirmation follows the messages that have arrived.
    assert_eq!(sentinel.say("UNSUBSCRIBE news"), "unsubscribe news 1");
}

#[test]
fn it_lists_only_the_members_that_have_such_a_port() {
    let rig = Rig::new();
    let first = lone_node(&rig, &["--memory"]);
    let peer = format!("--peer={}", first.address());
    let with_port = rig.node("2", &rig.any_port(), &[&peer, "--memory", "--sentinel-port=0"]);
    let without_port = rig.node("3", &rig.any_port(), &[&peer, "--memory"]);
    let nodes = [first, with_port, without_port];
    rig.settled(&nodes);
    let entry = |address: String| format!("ip {} ", address.replace(':', " port "));
    let fellow = entry(sentinel_of(&nodes[1]));
    until("the usual port lists all", || {
        let said = connect(&nodes[0]).say("SENTINEL sentinels app");
        if said.contains(&fellow) && said.contains(&entry(nodes[2].address())) { Ok(()) } else { Err(said) }
    });
    let said = connect_to(&sentinel_of(&nodes[0])).say("SENTINEL sentinels app");
    assert!(said.contains(&fellow) && said.matches("runid").count() == 1, "{said}");
}

#[test]
fn it_has_the_encryption_and_the_users_of_the_node() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let node = lone_node(&rig, &["--tls=certs/node"]);
    let address = sentinel_of(&node);
    let refusal = redis::cmd("ROLE").exec(&mut connect_to(&address)).unwrap_err();
    assert!(refusal.to_string().contains("only accepts connections with TLS"), "{refusal}");

    // This directory has no certificate, and the connection doesn't send its token by itself.
    let add = ["--peer", &node.address(), "--tls", "certs/admin", "user", "add", "bob", "--right", "read"];
    rig.tool("storectl", &[&add[..], &["--save", "certs/bob"]].concat()).ok();
    let tls = Tls::open(rig.data("certs/bob")).unwrap();
    let ann = user(&rig, &node, "ann", "ann/");
    let replies = rig.wait(async {
        let mut stream = tls.connect(TcpStream::connect(address).await.unwrap()).await.unwrap();
        stream.write_all(format!("ROLE\r\nAUTH {ann}\r\nROLE\r\nQUIT\r\n").as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        let mut replies = String::new();
        stream.read_to_string(&mut replies).await.unwrap();
        replies.replace("\r\n", " ")
    });
    assert!(replies.starts_with("-NOAUTH") && replies.contains(" +OK *2 $8 sentinel "), "{replies}");
}

#[test]
fn a_port_that_is_in_use_ends_the_start() {
    let rig = Rig::new();
    let taken = TcpListener::bind(rig.any_port()).unwrap();
    let port = format!("--sentinel-port={}", taken.local_addr().unwrap().port());
    let ran = rig.tool("storeserver", &["--memory", "--listen", &rig.any_port(), &port]);
    ran.fails(3, &["choose another --sentinel-port"]);
}

#[test]
#[ignore = "gate"]
fn redis_rs_finds_its_master_and_then_the_successor() {
    let rig = Rig::new();
    let mut nodes = rig.ring_in_memory(&["--sentinel-port=0", "--on-term=stop"]);
    let urls = Vec::from_iter(nodes.iter().map(|node| format!("redis://{}", sentinel_of(node))));
    let mut client = SentinelClient::build(urls, "mymaster", None, SentinelServerType::Master).unwrap();
    let mut write = || {
        let master = client.get_client()?;
        master.get_connection()?.set::<_, _, ()>("a", "apple")?;
        Ok::<_, redis::RedisError>(master.get_connection_info().addr().to_string())
    };
    let first = until("it writes", || write().map_err(|why| why.to_string()));
    let master = nodes.iter_mut().find(|node| node.address() == first).unwrap();
    master.signal(Signal::TERM);
    master.ends_well();
    assert_ne!(until("it writes again", || write().map_err(|why| why.to_string())), first);
}
