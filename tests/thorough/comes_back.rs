//! Members that return: at other addresses, after a forced removal, or with copied or outdated data.

use crate::rig::{Node, Rig, Signal, addresses, until};
use futures_util::future::join_all;
use std::fs;
use std::net::SocketAddrV4;
use std::path::Path;
use std::time::Duration;
use thrifty::client::ClientConfig;
use thrifty::core::ring::layout::Phase;
use thrifty::core::ring::node::NodeId;
use thrifty::wire::channel;
use thrifty::wire::location::ProbeRequest;

/// Starts the node of this name at a port, with its existing data.
fn at<'r>(rig: &'r Rig, name: &str, port: u16, peers: &[u16]) -> Node<'r> {
    let peers: Vec<String> = peers.iter().map(|port| rig.at(*port)).collect();
    let arguments: Vec<&str> = peers.iter().flat_map(|peer| ["--peer", peer]).collect();
    rig.node(name, &rig.at(port), &arguments)
}

/// Waits until each node of a settled ring has saved the addresses of the others.
fn remember_each_other(rig: &Rig, nodes: &[Node<'_>]) {
    for node in nodes {
        let file = rig.data(node.name()).join("vault").join("addresses.blob");
        let others = addresses(nodes).into_iter().filter(|address| *address != node.address());
        let others: Vec<String> = others.map(|address| format!(" {address}\n")).collect();
        until("the others' addresses are saved", || {
            let saved = String::from_utf8_lossy(&fs::read(&file).ok()?).into_owned();
            others.iter().all(|address| saved.contains(address)).then_some(())
        });
    }
}

#[test]
fn ring_reforms_after_its_nodes_restart_at_other_addresses() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    rig.wait(rig.client(&addresses(&nodes)).put("a", "apple")).unwrap();
    let ring = rig.settled(&nodes).ring_id;

    // All nodes restart at once, and only the options say where the others are.
    drop(nodes);
    nodes = vec![at(&rig, "1", 7001, &[7002]), at(&rig, "2", 7002, &[7003]), at(&rig, "3", 7003, &[7001])];
    assert_eq!(rig.settled(&nodes).ring_id, ring);
    remember_each_other(&rig, &nodes);

    // Two nodes have swapped their addresses, and no option says so.
    drop(nodes);
    nodes = vec![at(&rig, "1", 7002, &[]), at(&rig, "2", 7001, &[]), at(&rig, "3", 7003, &[])];
    rig.settled(&nodes);
    remember_each_other(&rig, &nodes);

    // The nodes move one after the other. In the end all restart where they are.
    for (index, name) in ["1", "2", "3"].into_iter().enumerate() {
        nodes[index].kill();
        nodes[index] = at(&rig, name, 7011 + index as u16, &[]);
        rig.settled(&nodes);
        remember_each_other(&rig, &nodes);
    }
    nodes.iter_mut().for_each(Node::kill);
    let nodes: Vec<Node<'_>> = nodes.into_iter().map(Node::start_again).collect();
    assert_eq!(rig.settled(&nodes).ring_id, ring);
    let found = rig.wait(rig.client(&addresses(&nodes)).get("a")).unwrap().unwrap();
    assert_eq!(found.value, "apple");
}

#[test]
fn new_nodes_wait_for_the_expected_number_before_they_form_a_ring() {
    let rig = Rig::new();
    let node = |port: u16, peer: u16| {
        let arguments = ["--memory", "--expect", "3", "--peer", &rig.at(peer)];
        rig.node(&port.to_string(), &rig.at(port), &arguments)
    };
    // The first node's only peer is itself.
    let mut nodes = vec![node(7001, 7001), node(7002, 7001)];
    nodes[0].says("waiting for more new nodes: 2 of 3 (--expect) know of one another");
    nodes.push(node(7003, 7001));
    rig.settled(&nodes);
}

#[test]
fn forcibly_removed_nodes_acknowledge_no_write_that_is_lost() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(5);
    let mut dead = nodes.split_off(2);
    dead.iter_mut().for_each(Node::kill);
    for node in &nodes {
        dead.iter().for_each(|gone| rig.sees_down(&node.address(), &gone.address()));
    }
    let peer = nodes[0].address();
    rig.tool("storectl", &["--peer", &peer, "remove", &dead[0].id(), "--force"]).ok();

    let back: Vec<Node<'_>> = dead.into_iter().take(2).map(Node::start_again).collect();
    // The writes start at once, because these nodes may serve only for a moment, until they learn of the removal.
    let keys: Vec<String> = (0..300).map(|n| format!("key/{n}")).collect();
    let config = ClientConfig { timeout: Duration::from_secs(2), ..ClientConfig::default() };
    let client = rig.client_with(&addresses(&back), config);
    let puts = rig.wait(join_all(keys.iter().map(|key| client.put(key.clone(), "kept"))));
    let acknowledged: Vec<&String> =
        keys.iter().zip(puts).filter(|(_, put)| put.is_ok()).map(|(key, _)| key).collect();
    nodes.extend(back);
    rig.settled(&nodes);
    let client = rig.client(&addresses(&nodes));
    let lost = |key: &&&String| rig.wait(client.get(key.as_str().to_owned())).unwrap().is_none();
    let lost: Vec<&&String> = acknowledged.iter().filter(lost).collect();
    assert!(lost.is_empty(), "{} of {} are lost: {lost:?}", lost.len(), acknowledged.len());
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let (path, to) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() {
            copy(&path, &to)
        } else if let Err(error) = fs::copy(&path, to) {
            // The node is running, and may have renamed a temporary file.
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{}", path.display());
        }
    }
}

#[test]
fn copy_of_a_running_nodes_directory_refuses_to_start() {
    let rig = Rig::new();
    let nodes = rig.ring_of(2);
    copy(&rig.data("1"), &rig.data("copy"));
    let mut twin = rig.node("copy", &rig.any_port(), &[]);
    assert_eq!(twin.end(), Some(4), "{}", twin.stderr());
    let why = format!("runs already, at {}: this data directory is a copy", nodes[0].address());
    assert!(twin.stderr().contains(&why), "{}", twin.stderr());

    // The copy doesn't start while the original is paused either.
    nodes[0].signal(Signal::STOP);
    let mut twin = rig.node("copy", &rig.any_port(), &[]);
    twin.says(&format!("waiting for the program at {}", nodes[0].address()));
    nodes[0].signal(Signal::CONT);
    assert_eq!(twin.end(), Some(4), "{}", twin.stderr());
    rig.settled(&nodes);
}

/// Kills a node, and sets its data back to before some writes that `peer` knows of. Returns its id.
fn outdate(rig: &Rig, node: &mut Node<'_>, peer: &str) -> NodeId {
    let (client, data) = (rig.client(&[peer.into()]), rig.data(node.name()));
    let id = client.layout().ids().find(|id| format!("{id:.8}") == node.id()).unwrap();
    let written = || {
        let request =
            ProbeRequest { member_id: id.0.to_be_bytes().to_vec().into(), ..ProbeRequest::default() };
        rig.wait(channel::probe(&peer.parse().unwrap(), None, request)).unwrap().known_written
    };
    copy(&data, &rig.data("backup"));
    let before = written();
    for key in 0..50 {
        rig.wait(client.put(format!("key/{key}"), "new")).unwrap();
    }
    until("the others know that the node has written", || (written() >= before + 25).then_some(()));
    node.kill();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(rig.data("backup"), data).unwrap();
    id
}

#[test]
fn outdated_backup_refuses_to_start_and_can_be_replaced() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let (peer, mut gone) = (nodes[0].address(), nodes.pop().unwrap());
    let id = outdate(&rig, &mut gone, &peer);
    let mut restored = gone.start_again();
    assert_eq!(restored.end(), Some(4), "{}", restored.stderr());
    assert!(restored.stderr().contains("older copy"), "{}", restored.stderr());
    nodes.push(rig.node("3", &rig.any_port(), &["--peer", &peer, &format!("--replace={id}")]));
    rig.settled(&nodes);
}

#[test]
fn outdated_backup_refuses_to_start_although_the_resolver_is_slow() {
    let rig = Rig::new();
    let Some(library) = rig.library("slow resolvers", &["tests/thorough/slow_resolver.c"]) else { return };
    let slow = rig.data("slow");
    rig.give_servers([("LD_PRELOAD", library), ("SLOW_RESOLVER", slow.clone())]);
    // The same address as one hexadecimal number. Only the system's resolver reads that, and it needs no name server.
    let name = format!("{:#x}:7001", rig.at(7001).parse::<SocketAddrV4>().unwrap().ip().to_bits());
    let _first = rig.node("1", &rig.at(7001), &["--bootstrap", "--advertise", &name]);
    let mut second = at(&rig, "2", 7002, &[7001]);
    until("the second node has joined", || {
        rig.layout(&rig.at(7002)).filter(|layout| layout.phase == Phase::Stable && layout.members.len() == 2)
    });
    outdate(&rig, &mut second, &rig.at(7001));
    fs::write(slow, "").unwrap();
    let mut restored = at(&rig, "2", 7002, &[]);
    assert_eq!(restored.end(), Some(4), "{}", restored.stderr());
    assert!(restored.stderr().contains("older copy"), "{}", restored.stderr());
}

#[test]
fn member_restarts_without_the_names_of_its_peers_while_the_resolver_hangs() {
    let rig = Rig::new();
    let Some(library) = rig.library("slow resolvers", &["tests/thorough/slow_resolver.c"]) else { return };
    let (slow, hangs) = (rig.data("slow"), rig.data("hangs"));
    rig.give_servers([("LD_PRELOAD", library), ("SLOW_RESOLVER", slow), ("DEAD_RESOLVER", hangs.clone())]);
    let mut nodes = rig.ring_of(3);
    let address = nodes[2].address();
    nodes[2].stop();
    fs::write(hangs, "").unwrap();
    rig.node("3", &address, &["--peer", "db.test"]).says("resuming as a member");
}
