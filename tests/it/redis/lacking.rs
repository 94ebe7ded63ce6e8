//! What `doctor` says about clients that need more than thrifty has.

use crate::rig::redis::connect;
use crate::rig::{Node, Rig};

fn doctor(rig: &Rig, node: &Node<'_>) -> String {
    let ran = rig.tool("storectl", &["--peer", &node.address(), "doctor"]);
    String::from_utf8(ran.stdout).unwrap()
}

#[test]
fn each_kind_of_refusal_reaches_the_doctor() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let (mut redis, large) = (connect(&node), "x".repeat(1_100_000));
    for command in [&["SET", "a", &large][..], &["PUBLISH", "news", &large]] {
        redis::cmd(command[0]).arg(&command[1..]).exec(&mut redis).unwrap_err();
    }
    for command in [
        "CLIENT TRACKING on",
        "CONFIG SET maxmemory 1",
        "SENTINEL failover app",
        "SUBSCRIBE __keyevent@0__:hset",
        "EVAL \"redis.pcall('pfadd', 'a', 1) return 1\" 1 a",
        "EVAL \"while true do end\" 0",
    ] {
        redis.say(command);
    }
    let said = doctor(&rig, &node);
    for what in [
        "values over 1 MiB",
        "messages over 1 MiB",
        "CLIENT TRACKING",
        "CONFIG SET",
        "SENTINEL FAILOVER",
        "notifications that no watch can give",
        "PFADD",
        "scripts beyond the limit on time",
    ] {
        assert!(said.contains(&format!("{what} (1 time")), "{what}: {said}");
    }
}

#[test]
fn the_greetings_of_stock_clients_do_not_reach_the_doctor() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    for probe in [
        "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip",
        "client capa redirect",
        "CLUSTER NODES",
        "COMMAND DOCS",
        "LATENCY LATEST",
        "MODULE LIST",
    ] {
        assert!(redis.say(probe).starts_with("ERR "), "{probe}");
    }
    let said = doctor(&rig, &node);
    assert!(said.contains("all nodes answer") && !said.contains("refused commands"), "{said}");
}
