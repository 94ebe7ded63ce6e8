//! How connections begin and end, and bursts of commands.

mod order;

use crate::rig::redis::{connect, connect_to};
use crate::rig::{Rig, resumed, until};
use redis::{Commands, pipe};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

/// Sends a text as `nc -N` does, and returns all that comes back.
fn answer(address: &str, sent: &str) -> String {
    let (mut stream, mut answer) = (TcpStream::connect(address).unwrap(), Vec::new());
    stream.write_all(sent.as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let _may_be_reset = resumed(|| stream.read_to_end(&mut answer));
    String::from_utf8(answer).unwrap()
}

#[test]
#[ignore = "gate"]
fn a_full_node_refuses_only_the_commands_of_a_pipeline_that_need_space() {
    let rig = Rig::new();
    let node = rig.node("1", &rig.any_port(), &["--bootstrap", "--memory", "--max-memory", "4MiB"]);
    rig.settled(std::slice::from_ref(&node));
    let mut redis = connect(&node);
    redis.set::<_, _, ()>("a", "apple").unwrap();
    let refused = (0..1000).find_map(|key| redis.set::<_, _, ()>(key, vec![b'v'; 10_000]).err());
    assert_eq!(refused.unwrap().code(), Some("OOM"));
    let replies = answer(&node.address(), "GET a\r\nSET a b\r\nGET a\r\nDEL a\r\nGET a\r\n");
    let words = Vec::from_iter(replies.lines().filter_map(|line| line.split(' ').next()));
    assert_eq!(words, ["$5", "apple", "-OOM", "$5", "apple", ":1", "$-1"]);
}

#[test]
fn inline_commands_work_at_the_port_and_the_gate_but_not_from_web_pages() {
    let rig = Rig::new();
    let gate = rig.at(6379);
    let node = rig.node("1", &rig.any_port(), &["--bootstrap", "--gate", &format!("redis={gate}")]);
    let port = node.address();
    until("the gate serves", || connect_to(&gate).set::<_, _, ()>("a", "apple"));
    for address in [&port, &gate] {
        assert_eq!(answer(address, "PING\r\n"), "+PONG\r\n");
        assert_eq!(
            answer(address, "set b \"x y\"\nGET b\r\n*1\r\n$4\r\nPING\r\nGET"),
            "+OK\r\n$3\r\nx y\r\n+PONG\r\n"
        );
        for method in ["GET", "POST", "DEL"] {
            let answer = answer(address, &format!("{method} /a HTTP/1.1\r\nHost: a\r\n\r\nDEL a\r\n"));
            assert!(answer.is_empty() || (address == &port && answer.starts_with("HTTP/1.1 ")), "{answer}");
        }
    }
    assert_eq!(connect(&node).get("a"), Ok("apple".to_owned()));
}

#[test]
#[ignore = "gate"]
fn a_large_reply_leaves_memory_for_the_next_transaction() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (mut redis, mut sets) = (connect(&nodes[0]), pipe());
    redis.set::<_, _, ()>("page", vec![b'x'; 500_000]).unwrap();
    (0..1_000).for_each(|key| _ = sets.set(key, "x"));
    assert_eq!(redis.get::<_, Vec<u8>>("page").unwrap().len(), 500_000);
    sets.atomic().exec(&mut redis).unwrap();
}
