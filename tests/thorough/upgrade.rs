//! A rolling upgrade from the last release, the way back, and the refusal of older releases.

use crate::rig::http::ask;
use crate::rig::redis::connect_to;
use crate::rig::{Node, Rig, Signal, until};
use crate::torture::history::History;
use crate::torture::work::Work;
use std::sync::Arc;

/// Replaces the nodes of a ring under load, one by one: all but the last get this version, go back to the last
/// release, and then all get this version.
///
/// The load includes increments. The verdict is wrong unless each counter has counted all that were acknowledged, and
/// besides them only some whose outcome is unknown.
#[test]
#[ignore = "it needs the build of an earlier version: `just upgrade`"]
fn nodes_are_upgraded_and_downgraded_under_load() {
    let earlier = std::env::var("THRIFTY_EARLIER").expect("THRIFTY_EARLIER names an earlier `storeserver`");
    let rig = Rig::new();
    let ports = [7001, 7002, 7003].map(|port| rig.at(port));
    let peers = ports.join(",");
    let start = |program: &str, at: usize, more: &[&str]| {
        let (data, on_term) = (at.to_string(), ["--on-term", "stop"]);
        let place = ["--listen", &ports[at], "--ring", rig.ring(), "--data-dir", &data];
        rig.spawn(program, &[&place[..], &on_term, more].concat())
    };
    let mut nodes = vec![start(&earlier, 0, &["--bootstrap"])];
    nodes[0].says("started ring");
    nodes.extend((1..3).map(|at| start(&earlier, at, &["--peer", &peers])));
    rig.settled(&nodes);
    let work = Work::start(&rig, &ports, Arc::new(History::new("upgrade", "upgrade.jsonl")));
    work.wants(u64::MAX);
    let long_job = "x".repeat(300_000);
    let mut jobs = 0_usize;
    for (program, count) in [("storeserver", 2), (&earlier, 2), ("storeserver", 3)] {
        for (at, node) in nodes.iter_mut().enumerate().take(count) {
            work.reaches(work.acknowledged() + 200);
            node.signal(Signal::TERM);
            node.ends_well();
            *node = start(program, at, &[]);
            rig.settled_at(&ports);
            // Both versions read and change one list, which soon is a tree.
            for port in &ports {
                let mut redis = connect_to(port);
                jobs += 1;
                assert_eq!(redis::cmd("RPUSH").arg("jobs").arg(&long_job).query(&mut redis), Ok(jobs));
                assert!(redis.say("LINDEX jobs 0") == long_job);
            }
            publish_at_every_node(&ports);
            ask_every_sentinel(&ports);
            publish_by_scripts(&ports[0], &ports[at]);
        }
    }
    assert_eq!(connect_to(&ports[0]).say("DEL jobs"), "1");
    work.reaches(work.acknowledged() + 200);
    let verdict = work.judged(&rig, &ports);
    println!("{verdict:#?}");
    assert!(verdict.wrong.is_empty() && verdict.keys == verdict.read_back, "{verdict:#?}");
}

/// Checks that a subscriber at each node gets a message of each node, whichever versions they have.
fn publish_at_every_node(ports: &[String; 3]) {
    let mut subscribers = ports.each_ref().map(|port| connect_to(port));
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.say("SUBSCRIBE all"), "subscribe all 1");
    }
    for port in ports {
        let reply = connect_to(port).say(&format!("PUBLISH all {port}"));
        assert!(reply.parse::<u8>().is_ok(), "{reply}");
        for subscriber in &mut subscribers {
            assert_eq!(subscriber.next(), format!("message all {port}"));
        }
    }
}

/// Checks that the Sentinels name one master, although a node has just stopped and started again.
fn ask_every_sentinel(ports: &[String; 3]) {
    until("all nodes name one master", || {
        let named = ports.each_ref().map(|port| connect_to(port).say("SENTINEL get-master-addr-by-name app"));
        ports.iter().position(|port| named.iter().all(|master| *master == port.replace(':', " ")))
    });
}

/// Checks that scripts publish once, whichever version the coordinators of their keys have.
fn publish_by_scripts(at: &str, to: &str) {
    let (mut publisher, mut subscriber) = (connect_to(at), connect_to(to));
    assert_eq!(subscriber.say("SUBSCRIBE news"), "subscribe news 1");
    let script = "redis.call('publish', 'news', KEYS[1]) return redis.call('incr', KEYS[1])";
    for key in (0..10).map(|number| format!("published/{to}/{number}")) {
        assert_eq!(publisher.say(&format!("EVAL \"{script}\" 1 {key}")), "1");
        assert_eq!(subscriber.next(), format!("message news {key}"));
        assert_eq!(publisher.say(&format!("DEL {key}")), "1");
    }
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
    is_refused(&mut joiner, "Upgrade all members to 0.7.0 first");
    assert_eq!(rig.layout(&ports[0]).unwrap().members.len(), 3);

    stop(&mut nodes[0]);
    nodes[0] = start("storeserver", 0, &[]);
    is_refused(&mut nodes[0], "Upgrade all nodes to 0.7.0 first, or stop all");

    // One outdated member of three stops no other one.
    stop(&mut nodes[1]);
    nodes[0] = start("storeserver", 0, &[]);
    nodes[0].says(&format!("before 0.7.0: {}. This version doesn't work with them", ports[2]));
    nodes[1] = start("storeserver", 1, &[]);
    until("the outdated member has ended, or the doctor names it", || {
        // A node of 0.2.0 ends when the ring gets transactions.
        if nodes[2].stderr().contains("too old or too new") {
            return Some(());
        }
        let doctor = rig.tool("storectl", &["--peer", &ports[0], "doctor"]);
        String::from_utf8_lossy(&doctor.stdout)
            .contains(&format!("{} runs thrifty 0.", ports[2]))
            .then_some(())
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
        "this ring needs thrifty 0.8.0 or newer: upgrade",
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

/// A rolling upgrade to logs stalls at its first node, which the others don't remove. That node can go back. A stop of
/// all nodes then upgrades the ring.
#[test]
#[cfg(feature = "log")]
#[ignore = "it needs the build of an earlier version: `just upgrade`"]
fn rolling_upgrade_stalls_without_harm_and_a_stop_of_all_nodes_upgrades_the_ring() {
    use std::time::{Duration, Instant};
    use thrifty::wire::location::NodeStatus;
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
