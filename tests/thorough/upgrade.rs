//! A rolling upgrade from the last release, which stalls, the way back, and the refusal of older releases.

use crate::rig::http::ask;
use crate::rig::redis::connect_to;
use crate::rig::{Node, Rig, Signal, until};
use std::time::{Duration, Instant};
use thrifty::wire::location::NodeStatus;

/// A rolling upgrade to logs stalls at its first node, which the others don't remove. That node can go back. A stop of
/// all nodes then upgrades the ring.
#[test]
#[ignore = "it needs the build of an earlier version: `just upgrade`"]
fn rolling_upgrade_stalls_without_harm_and_a_stop_of_all_nodes_upgrades_the_ring() {
    const REMOVE_AFTER: Duration = Duration::from_secs(10);
    let earlier = std::env::var("THRIFTY_EARLIER").expect("THRIFTY_EARLIER names an earlier `storeserver`");
    let rig = Rig::new();
    let ports = [7001, 7002, 7003, 7004, 7005].map(|port| rig.at(port));
    let (peers, remove_after) = (ports.join(","), format!("--remove-after={}s", REMOVE_AFTER.as_secs()));
    let start = |program: &str, at: usize, more: &[&str]| {
        let data = at.to_string();
        let place = ["--listen", &ports[at], "--ring", rig.ring(), "--data-dir", &data, "--on-term", "stop"];
        rig.spawn(program, &[&place[..], &[&remove_after], more].concat())
    };
    let stop = |node: &mut Node<'_>| {
        node.signal(Signal::TERM);
        node.ends_well();
    };
    let status_of = |at: usize, request: &str| ask(&ports[at], request, &[], b"").map_or(0, |it| it.status);
    let wait_until_ready =
        |at: usize| until("a node is ready", || (status_of(at, "GET /readyz") == 200).then_some(()));
    let mut nodes = vec![start(&earlier, 0, &["--bootstrap", "--segments", "64"])];
    nodes[0].says("started ring");
    nodes.extend((1..5).map(|at| start(&earlier, at, &["--peer", &peers])));
    let members = rig.settled(&nodes).nodes;
    let ids = |nodes: &[NodeStatus]| Vec::from_iter(nodes.iter().map(|node| node.id.clone()));

    // Each round increments all counters at one of these nodes, and must not fail.
    let mut rounds = 0;
    let mut count_at = |all: &[usize]| {
        let mut redis = connect_to(&ports[all[rounds % all.len()]]);
        rounds += 1;
        for key in 0..20 {
            assert_eq!(redis.say(&format!("INCR counter-{key}")), rounds.to_string());
        }
    };
    count_at(&[0]);

    // The member with the lowest id proposes the changes of the ring, and the one with the highest doesn't.
    for member in [&members[0], &members[4]] {
        let first = ports.iter().position(|port| *port == member.address).unwrap();
        let others = Vec::from_iter((0..5).filter(|at| *at != first));
        stop(&mut nodes[first]);
        nodes[first] = start("storeserver", first, &[]);
        nodes[first].says("stop them without a leave");
        let stalled = Instant::now();
        while stalled.elapsed() < 2 * REMOVE_AFTER {
            count_at(&others);
        }
        assert_eq!([status_of(first, "GET /livez"), status_of(first, "GET /readyz")], [200, 503]);
        assert_eq!(ids(&rig.settled(&nodes).nodes), ids(&members));

        // This signal usually makes a node leave.
        nodes[first].interrupt();
        nodes[first].says("stays a member, and keeps its data");
        nodes[first].ends_well();
        nodes[first] = start(&earlier, first, &[]);
        wait_until_ready(first);
        assert_eq!(ids(&rig.settled(&nodes).nodes), ids(&members));
        count_at(&[first]);
    }

    nodes.iter().for_each(|node| node.signal(Signal::TERM));
    nodes.iter_mut().for_each(Node::ends_well);
    nodes = Vec::from_iter((0..5).map(|at| start("storeserver", at, &[])));
    for at in 0..5 {
        wait_until_ready(at);
    }
    count_at(&[0, 1, 2, 3, 4]);
    stop(&mut nodes[0]);
    assert_eq!(start(&earlier, 0, &[]).end(), Some(4), "the way back is closed");
}

/// A ring of a release before 0.7.0 gets no node of this version, until all its nodes are stopped for the upgrade.
#[test]
#[ignore = "it needs the build of an outdated version: `just upgrade`"]
fn outdated_ring_is_refused_until_all_its_nodes_are_stopped() {
    let outdated = outdated_program();
    let rig = Rig::new();
    let ports = [7001, 7002, 7003, 7004].map(|port| rig.at(port));
    let members = &ports[..3];
    let peers = members.join(",");
    let start = |program: &str, at: usize, more: &[&str]| {
        let data = at.to_string();
        let place = ["--listen", &ports[at], "--ring", rig.ring(), "--data-dir", &data, "--on-term", "stop"];
        rig.spawn(program, &[&place[..], more].concat())
    };
    let stop = |node: &mut Node<'_>| {
        node.signal(Signal::TERM);
        node.ends_well();
    };
    let storectl = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &peers], arguments].concat());
    let mut nodes = vec![start(&outdated, 0, &["--bootstrap"])];
    nodes[0].says("started ring");
    nodes.extend((1..3).map(|at| start(&outdated, at, &["--peer", &peers])));
    rig.settled(&nodes);
    assert_eq!(ask(&ports[0], "PUT /v1/kv/a", &[], b"apple").unwrap().status, 204);

    let mut joiner = start("storeserver", 3, &["--peer", &peers]);
    is_refused(&mut joiner, "Stop all members, and start them with this version");
    assert_eq!(rig.layout(&ports[0]).unwrap().members.len(), 3);

    stop(&mut nodes[0]);
    nodes[0] = start("storeserver", 0, &[]);
    is_refused(&mut nodes[0], "Stop all nodes, and start them with this version");

    // One outdated member of three stops no other one.
    stop(&mut nodes[1]);
    nodes[0] = start("storeserver", 0, &[]);
    nodes[0].says(&format!("before 0.7.0: {}. This version doesn't work with them", ports[2]));
    nodes[1] = start("storeserver", 1, &[]);
    until("the doctor names the outdated member", || {
        let doctor = rig.tool("storectl", &["--peer", &ports[0], "doctor"]);
        let named = format!("{} runs thrifty 0.", ports[2]);
        String::from_utf8_lossy(&doctor.stdout).contains(&named).then_some(())
    });

    nodes[2].kill();
    nodes[2] = start("storeserver", 2, &[]);
    rig.settled(&nodes);
    storectl(&["finish-upgrade"]).ok();
    assert_eq!(storectl(&["get", "a"]).ok(), "apple");
}

#[test]
#[ignore = "it needs the build of an outdated version: `just upgrade`"]
fn outdated_node_cannot_join() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let member = nodes[0].address();
    let place = ["--listen", &rig.any_port(), "--ring", rig.ring(), "--data-dir", "old", "--peer", &member];
    is_refused(
        &mut rig.spawn(&outdated_program(), &place),
        "this ring needs a newer version of thrifty: upgrade",
    );
    assert_eq!(rig.layout(&member).unwrap().members.len(), 1);
}

fn outdated_program() -> String {
    std::env::var("THRIFTY_OUTDATED").expect("THRIFTY_OUTDATED names a `storeserver` of 0.2.0 to 0.6.0")
}

#[track_caller]
fn is_refused(node: &mut Node<'_>, advice: &str) {
    node.says(advice);
    assert_eq!(node.end(), Some(4));
}
