//! Replica sets on real disks, and what operators see of them: the leaders, and the nodes that catch up.

use crate::rig::http::{ask, metrics};
use crate::rig::redis::connect;
use crate::rig::{Node, Rig, Signal, addresses, until};
use std::fs;

/// A leader's buffer has fewer values of a megabyte, so a follower that misses them has to skip.
const MORE_THAN_BUFFERED: usize = 20;

fn metric(node: &Node<'_>, name: &str) -> f64 {
    metrics(node)[&format!("thrifty_{name}")]
}

/// Waits until one of three or two nodes leads their only set, and returns its place.
fn leader(nodes: &[Node<'_>]) -> usize {
    until("one node leads", || {
        let led = Vec::from_iter(nodes.iter().map(|node| metric(node, "segments_led")));
        let leader = led.iter().position(|segments| *segments == 64.0);
        leader.filter(|_| led.iter().sum::<f64>() == 64.0).ok_or(led)
    })
}

/// What `status`, `doctor` and the page say at a node.
fn reports(rig: &Rig, node: &Node<'_>) -> [String; 3] {
    let storectl =
        |command| String::from_utf8(rig.tool("storectl", &["--peer", &node.address(), command]).stdout);
    let page = ask(&node.address(), "GET /", &[], b"").unwrap();
    [storectl("status").unwrap(), storectl("doctor").unwrap(), page.text().to_owned()]
}

#[test]
fn reports_name_the_leader_and_follow_a_takeover() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    assert!(client.layout().has_logs(), "the client could not find the leaders");
    rig.wait(client.put("a", "apple")).unwrap();
    // The lead may move at any time: after a slow sync, or back to the preferred owner.
    let at = until("all reports name the leader", || {
        let at = leader(&nodes);
        let address = nodes[at].address();
        let [status, doctor, page] = reports(&rig, &nodes[(at + 1) % 3]);
        let is_named = status.contains("leads")
            && status.lines().any(|row| row.contains(&address) && row.contains("64 segments"))
            && doctor.contains(&format!("{address} leads 64 of 64 segments"))
            && page.contains("<td data-label=\"leads\">64 segments</td>")
            && metric(&nodes[at], "sets_led") == 1.0;
        if is_named { Ok(at) } else { Err([status, doctor, page]) }
    });
    let mut first = nodes.remove(at);

    let sum = |name| nodes.iter().map(|node| metric(node, name)).sum::<f64>();
    let counts = || ["takeovers_total", "commit_duration_seconds_count"].map(sum);
    let before = counts();
    first.kill();
    rig.wait(client.put("a", "almond")).unwrap();
    until("the takeover and the commit are counted", || {
        let now = counts();
        if now[0] > before[0] && now[1] > before[1] { Ok(()) } else { Err(now) }
    });

    // Alone, it can append, but not commit. Until the first leader is down, another owner would relay its writes.
    nodes.iter().for_each(|node| rig.sees_down(&node.address(), &first.address()));
    let put =
        |node: &Node<'_>, value: &[u8]| ask(&node.address(), "PUT /v1/kv/a", &[], value).unwrap().status;
    let [_, commits] = counts();
    nodes.iter().for_each(|node| assert_eq!(put(node, b"apricot"), 204));
    until("all is committed", || (counts()[1] > commits && sum("uncommitted_bytes") == 0.0).then_some(()));
    let second = leader(&nodes);
    nodes[1 - second].signal(Signal::STOP);
    assert_ne!(put(&nodes[second], &[b'v'; 1000]), 204);
    until("the tail shows", || (metric(&nodes[second], "uncommitted_bytes") > 1000.0).then_some(()));
}

#[test]
fn full_node_that_has_missed_writes_counts_in_quorums_and_catches_up_when_it_has_room() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let (client, address) = (rig.client(&addresses(&nodes[..2])), nodes[2].address());
    let reserve = format!("--disk-reserve={}MiB", (metric(&nodes[2], "free_bytes") * 1.5) as u64 >> 20);
    nodes[2].kill();
    rig.sees_down(&nodes[0].address(), &address);
    for key in 0..MORE_THAN_BUFFERED {
        rig.wait(client.put(key.to_string(), vec![b'v'; 1_000_000])).unwrap();
    }

    // A full node copies nothing. It gets entries only if the set needs it for a majority.
    nodes[1].kill();
    nodes[2] = rig.node("3", &address, &[&reserve]);
    let found = until("the two nodes serve a read", || rig.wait(client.get("7")));
    assert_eq!(found.unwrap().value.len(), 1_000_000);
    nodes[2].says("has missed writes, and is catching up");
    let skips =
        until("the skip shows", || Some(metric(&nodes[2], "skips_total")).filter(|skips| *skips > 0.0));
    assert_eq!(skips, 1.0);
    assert!(metric(&nodes[2], "segments_incomplete") > 0.0);
    until("status and doctor show it", || {
        let [status, doctor, _] = reports(&rig, &nodes[0]);
        let shows = status.contains("1 node is catching up")
            && status.contains("segments left")
            && doctor.contains(&format!("{address} is catching up"));
        if shows { Ok(()) } else { Err([status, doctor]) }
    });
    until("the page shows it", || reports(&rig, &nodes[0])[2].contains("full, catching up").then_some(()));

    nodes[2].kill();
    nodes[2] = rig.node("3", &address, &[]);
    nodes[1] = rig.node("2", &nodes[1].address(), &[]);
    rig.settled(&nodes);
    until("it has caught up", || (metric(&nodes[2], "segments_incomplete") == 0.0).then_some(()));
    rig.identical(&address);
    until("no node is catching up", || (!reports(&rig, &nodes[0])[0].contains("catching up")).then_some(()));
}

#[test]
fn leader_whose_writes_hang_hands_over_and_keeps_serving_its_clients() {
    let rig = Rig::new();
    let Some(library) = rig.library("writes that hang", &["tests/it/sets/hung_writes.c"]) else { return };
    rig.give_servers([("LD_PRELOAD", library)]);
    let mut nodes = rig.ring_of(3);
    let mut redis = Vec::from_iter(nodes.iter().map(connect));
    assert_eq!(redis[0].say("SET count 0"), "OK");
    let first = leader(&nodes);
    let hangs = rig.folder().join(format!("hangs-{}", nodes[first].pid()));
    fs::write(&hangs, "").unwrap();
    let mut count = 0;
    until("the node has noticed it", || {
        count += 1;
        assert_eq!(redis[first].say("INCR count"), count.to_string());
        assert_eq!(redis[first].say("GET count"), count.to_string());
        (metric(&nodes[first], "disk_hangs") == 1.0).then_some(())
    });
    until("another node leads", || (leader(&nodes) != first).then_some(()));
    fs::remove_file(hangs).unwrap();
    nodes[first].says("the disk responds again");
    rig.identical(&nodes[first].address());
    leader(&nodes);
}
