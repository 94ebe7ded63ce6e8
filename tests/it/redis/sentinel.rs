//! Nodes as Sentinels.

use crate::rig::redis::{Connection, connect};
use crate::rig::{Node, Rig, Signal, until};

/// A node as a Sentinel names it.
fn place(node: &Node<'_>) -> String {
    node.address().replace(':', " ")
}

/// The position of the master that all of these name.
fn master(nodes: &[Node<'_>], asked: &[usize]) -> usize {
    until("the nodes agree", || {
        let named = asked.iter().map(|at| connect(&nodes[*at]).say("SENTINEL get-master-addr-by-name app"));
        let named = Vec::from_iter(named);
        nodes.iter().position(|node| named.iter().all(|it| *it == place(node)))
    })
}

fn listener(node: &Node<'_>) -> Connection {
    let mut redis = connect(node);
    assert_eq!(redis.say("SUBSCRIBE +switch-master"), "subscribe +switch-master 1");
    redis
}

/// The next switch of the name `app`.
fn switch(listener: &mut Connection) -> String {
    until("a switch", || {
        let message = listener.next();
        assert_ne!(message, "closed");
        message.strip_prefix("message +switch-master app ").map(String::from)
    })
}

#[test]
fn a_node_lists_the_usual_names_and_those_of_its_option() {
    let rig = Rig::new();
    let mut node = rig.node("1", &rig.any_port(), &["--bootstrap", "--sentinel-name", "cache,jobs"]);
    node.says("started ring");
    let mut redis = connect(&node);
    let (all, address) = (redis.say("SENTINEL MASTERS"), node.address().replace(':', " port "));
    for name in ["mymaster", rig.ring(), "cache", "jobs"] {
        assert!(all.contains(&format!("name {name} ip {address} ")), "{all}");
    }
    assert_eq!(
        ["ROLE", "SENTINEL replicas any", "SENTINEL sentinels any"].map(|it| redis.say(it)),
        ["master 0 ", "", ""]
    );
    assert!(redis.say("PUBLISH +switch-master x").contains("reserved"));
}

#[test]
fn a_name_that_would_be_several_words_of_an_announcement_is_refused() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    for command in ["get-master-addr-by-name", "master"] {
        for name in ["mymaster x 1 127.0.0.1 1", r"a\tb", r"a\r\nb", r"a\xc2\xa0b", r"a\xa0b", ""] {
            assert!(
                redis.say(&format!("SENTINEL {command} \"{name}\"")).contains("without spaces"),
                "{name}"
            );
        }
    }
    assert_eq!(redis.say("SENTINEL get-master-addr-by-name größe:1"), place(&node));
}

#[test]
fn a_pipeline_gets_more_masters_than_a_node_remembers() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut clients: Vec<_> = (0..8).map(|_| connect(&node)).collect();
    for (client, redis) in clients.iter_mut().enumerate() {
        let ask = |number| format!("SENTINEL get-master-addr-by-name app-{client}-{number}\r\n");
        redis.send_packed_command((0..50).map(ask).collect::<String>().as_bytes()).unwrap();
    }
    for redis in &mut clients {
        for _ in 0..50 {
            assert_eq!(redis.next(), place(&node));
        }
    }
}

#[test]
#[ignore = "gate"]
fn a_pattern_hears_the_switch_of_a_name_that_another_node_was_asked_for() {
    let rig = Rig::new();
    let mut nodes = rig.ring_in_memory(&[]);
    let mut listener = connect(&nodes[1]);
    assert_eq!(listener.say("PSUBSCRIBE +s*"), "psubscribe +s* 1");
    let old = place(&nodes[2]);
    let mut names = (0..).map(|number| format!("app{number}"));
    let name = until("a name whose master is the last node", || {
        let name = names.next()?;
        (connect(&nodes[0]).say(&format!("SENTINEL get-master-addr-by-name {name}")) == old).then_some(name)
    });
    let reason = format!("because {} doesn't answer", nodes[2].address());
    nodes[2].kill();
    let switch = format!("pmessage +s* +switch-master {name} {old} ");
    until("the switch", || listener.next().starts_with(&switch).then_some(()));
    nodes[1].says(&reason);
}

#[test]
#[ignore = "gate"]
fn a_node_without_a_majority_sends_away_every_client_that_comes_back() {
    let rig = Rig::new();
    let mut nodes = rig.ring_in_memory(&[]);
    master(&nodes, &[0]);
    nodes[1].kill();
    nodes[2].kill();
    for (command, start) in [
        ("SENTINEL masters", "LOADING"),
        ("SENTINEL get-master-addr-by-name app", "IDONTKNOW"),
        ("ROLE", "slave"),
    ] {
        until(command, || connect(&nodes[0]).say(command).starts_with(start).then_some(()));
    }
    for _ in 0..2 {
        let mut redis = connect(&nodes[0]);
        until("it closes the connection", || (redis.say("PING") == "closed").then_some(()));
    }
    nodes[0].says("closes its connections of Redis, because it has lost contact");
}

#[test]
#[ignore = "gate"]
fn clients_are_sent_away_from_a_node_that_hangs_and_not_back() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&[]);
    let first = master(&nodes, &[0, 1, 2]);
    let others = [(first + 1) % 3, (first + 2) % 3];
    let mut listeners = others.map(|at| listener(&nodes[at]));
    nodes[first].signal(Signal::STOP);
    let switches = listeners.each_mut().map(switch);
    let second = master(&nodes, &others);
    assert_eq!(switches, [0, 1].map(|_| format!("{} {}", place(&nodes[first]), place(&nodes[second]))));
    nodes[first].signal(Signal::CONT);
    assert_ne!(master(&nodes, &[0, 1, 2]), first);
}

#[test]
#[ignore = "gate"]
fn a_node_that_stops_announces_its_successor_before_it_closes_its_connections() {
    let rig = Rig::new();
    let mut nodes = rig.ring_in_memory(&["--on-term", "stop"]);
    let first = master(&nodes, &[0, 1, 2]);
    let mut own = listener(&nodes[first]);
    nodes[first].signal(Signal::TERM);
    let switch = switch(&mut own);
    nodes[first].ends_well();
    let second = master(&nodes, &[(first + 1) % 3, (first + 2) % 3]);
    assert_eq!(switch, format!("{} {}", place(&nodes[first]), place(&nodes[second])));
}

#[test]
#[ignore = "gate"]
fn a_master_that_is_back_at_a_new_address_is_announced() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let first = master(&nodes, &[0, 1, 2]);
    let (old, other) = (place(&nodes[first]), (first + 1) % 3);
    let mut listener = listener(&nodes[other]);
    nodes[first].kill();
    let _moved = rig.node(&(first + 1).to_string(), &rig.at(7001), &["--peer", &nodes[other].address()]);
    assert!(switch(&mut listener).starts_with(&format!("{old} ")));
}
