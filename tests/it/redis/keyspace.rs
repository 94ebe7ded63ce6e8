//! Databases, listings and `INFO`, and structures as values of the ring.

use crate::rig::redis::{Connection, connect};
use crate::rig::{Node, Rig, addresses, until};
use crate::tls;
use redis::{Commands, InfoDict, cmd, pipe};
use std::collections::BTreeMap;
use thrifty::client::ScanOptions;

fn database(node: &Node<'_>, number: u8) -> Connection {
    let mut redis = connect(node);
    cmd("SELECT").arg(number).exec(&mut redis).unwrap();
    redis
}

#[test]
fn databases_are_apart_from_each_other_and_from_the_keys_of_the_ring() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&[]);
    let mut all = [(0, 0), (1, 1), (2, 10)].map(|(node, number)| database(&nodes[node], number));
    for (number, redis) in all.iter_mut().enumerate() {
        (0..=number).for_each(|key| redis.set::<_, _, ()>(key, number).unwrap());
    }
    all[2].expire::<_, ()>(0, 1_000).unwrap();
    let sizes =
        |all: &mut [Connection; 3]| all.each_mut().map(|redis| cmd("DBSIZE").query::<u64>(redis).unwrap());
    assert_eq!(sizes(&mut all), [1, 2, 3]);
    assert_eq!(all.each_mut().map(|redis| redis.get::<_, u8>(0).unwrap()), [0, 1, 2]);
    let client = rig.client(&addresses(&nodes));
    let mut scan = client.scan(ScanOptions::default());
    assert_eq!(rig.wait(scan.next()).unwrap().unwrap().key, "0");
    assert!(rig.wait(scan.next()).is_none());

    let info = until("INFO has counted all databases", || {
        let info: InfoDict = cmd("INFO").query(&mut all[0]).unwrap();
        (info.contains_key(&"db0") && info.contains_key(&"db10")).then_some(info)
    });
    let line = |name| info.get::<String>(name).unwrap();
    assert_eq!([line("db0"), line("db1")], ["keys=1,expires=0,avg_ttl=0", "keys=2,expires=0,avg_ttl=0"]);
    assert!(line("db10").starts_with("keys=3,expires=1,avg_ttl="), "{}", line("db10"));
    assert_eq!([line("connected_clients"), line("total_connections_received")], ["1", "1"]);
    assert!(info.get::<u64>("used_memory").unwrap() > 1 << 20);
    assert_eq!(
        cmd("INFO").arg("cluster").query(&mut all[0]),
        Ok("# Cluster\r\ncluster_enabled:0\r\n".to_owned())
    );

    cmd("FLUSHDB").exec(&mut all[1]).unwrap();
    assert_eq!(sizes(&mut all), [1, 0, 3]);
    cmd("FLUSHDB").exec(&mut all[0]).unwrap();
    assert_eq!(sizes(&mut all), [0, 0, 3]);
    cmd("FLUSHALL").exec(&mut all[1]).unwrap();
    assert_eq!(sizes(&mut all), [0, 0, 0]);
}

#[test]
#[ignore = "gate"]
fn any_node_continues_a_scan_and_each_key_comes_once() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let (mut all, mut load) = (nodes.iter().map(|node| database(node, 3)).collect::<Vec<_>>(), pipe());
    (0..1_000)
        .for_each(|key| _ = if key % 10 == 0 { load.sadd(key, "member") } else { load.set(key, "text") });
    load.exec(&mut all[0]).unwrap();
    let mut scan = |options: &[&str]| {
        let (mut cursor, mut found) = (0, Vec::new());
        for call in 0.. {
            let (next, keys): (u64, Vec<u32>) =
                cmd("SCAN").arg(cursor).arg(options).query(&mut all[call % 3]).unwrap();
            found.extend(keys);
            if next == 0 {
                break;
            }
            assert!(next > cursor, "each call gets further");
            cursor = next;
        }
        found.sort_unstable();
        found
    };
    assert_eq!(scan(&["COUNT", "5"]), Vec::from_iter(0..1_000));
    assert_eq!(scan(&["TYPE", "set", "MATCH", "?0", "COUNT", "300"]), Vec::from_iter((10..100).step_by(10)));
}

#[test]
#[ignore = "gate"]
fn more_clients_may_list_keys_than_a_node_runs_scans() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    connect(&nodes[0]).set::<_, _, ()>("a", 1).unwrap();
    let replies = crate::rig::redis::at_once(&nodes, 200, |_| pipe().keys("*").clone());
    assert!(replies.into_iter().all(|keys| redis::from_redis_value(keys) == Ok(vec!["a".to_owned()])));
}

#[test]
#[ignore = "gate"]
fn a_hash_keeps_the_changes_of_all_clients_through_a_crash_of_all_nodes() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    crate::rig::redis::at_once(&nodes, 60, |client| {
        pipe().hincr("hash", client % 3, 1).zincr("ranking", "all", 0.5).clone()
    });
    nodes.iter_mut().for_each(Node::kill);
    let nodes: Vec<_> = nodes.into_iter().map(Node::start_again).collect();
    let mut redis = connect(&nodes[0]);
    let fields: BTreeMap<u8, u8> = until("the ring is back", || redis.hgetall("hash"));
    assert_eq!(fields, [(0, 20), (1, 20), (2, 20)].into());
    assert_eq!(until("the ring is back", || redis.zscore::<_, _, f64>("ranking", "all")), 30.0);
}

#[test]
#[ignore = "gate"]
fn work_that_is_refused_for_some_keys_deletes_none_or_says_what_it_has_done() {
    let rig = Rig::new();
    let nodes = tls::ring(&rig);
    let at = nodes[0].address();
    let run = |user: &str, command: &str| {
        let line = format!("--peer {at} --tls certs/{user} {command}");
        rig.tool("storectl", &Vec::from_iter(line.split(' ')))
    };
    run("admin", "user add zero --right write --database 0 --save certs/zero").ok();
    run("admin", "user add jobs --right write --prefix job/ --save certs/jobs").ok();
    run("admin", "user add jobs --right read").ok();
    let [mut zero, mut jobs] = ["zero", "jobs"].map(|user| {
        let token = std::fs::read_to_string(rig.data(&format!("certs/{user}/token"))).unwrap();
        let client = redis::Client::open(format!("rediss://{user}:{}@{at}/#insecure", token.trim())).unwrap();
        until("the node knows the user", || client.get_connection())
    });
    zero.mset::<_, _, ()>(&[("job/1", 1), ("job/2", 2), ("job/3", 3), ("jobless", 0)]).unwrap();
    until("the node knows the right", || jobs.get::<_, u8>("jobless"));
    for (redis, command) in [(&mut zero, "FLUSHALL"), (&mut jobs, "FLUSHDB")] {
        assert_eq!(cmd(command).exec(redis).unwrap_err().code(), Some("NOPERM"));
        assert_eq!(cmd("DBSIZE").query(redis), Ok(4));
    }
    std::fs::write(rig.data("keys.jsonl"), run("admin", "export").ok()).unwrap();
    let stopped = run("jobs", "del --prefix --yes job");
    let deleted = 4 - cmd("DBSIZE").query::<u8>(&mut jobs).unwrap();
    stopped.fails(4, &[&format!("may not write this key; {deleted} key"), "deleted so far:"]);
    run("jobs", "import keys.jsonl").fails(4, &["may not write this key; some keys may be stored"]);
}
