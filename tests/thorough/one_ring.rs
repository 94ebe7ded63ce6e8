//! No node starts a second ring beside an existing one, even if the existing nodes are down or hang.

use crate::rig::{Rig, Signal, addresses, until};
use std::fs;
use std::net::TcpListener;

#[test]
fn new_node_waits_for_a_hanging_member() {
    let rig = Rig::without_flags();
    let mut first = rig.plain("storeserver", &["--memory"]);
    first.says("started ring");
    first.signal(Signal::STOP);
    let mut second = rig.plain("storeserver", &["--memory"]);
    second.says("waiting for the program at 127.0.0.1:9900, which accepts connections and does not answer");
    first.signal(Signal::CONT);
    second.says("joined ring thrifty of 2");
}

#[test]
fn node_keeps_its_data_when_its_port_is_taken() {
    let rig = Rig::without_flags();
    let mut node = rig.plain("storeserver", &[]);
    node.says("started ring");
    rig.tool("storeput", &["a", "apple"]).silent();
    let id = node.id();
    node.kill();
    let taken = TcpListener::bind("127.0.0.1:9900").unwrap();
    let mut node = rig.plain("storeserver", &[]);
    node.says("port 9900 is in use by another program");
    assert_eq!((node.id(), node.address()), (id, "127.0.0.1:9901".to_owned()));
    until("the key is there again", || {
        let got = rig.tool("storeget", &["--peer", "127.0.0.1:9901", "a"]);
        (got.stdout == b"apple").then_some(())
    });
    node.kill();
    drop(taken);

    // A node with a new directory doesn't start a second ring beside that data either.
    let mut new = rig.plain("storeserver", &["--port", "9905"]);
    new.says("waiting for the members of ring thrifty");
    let _back = rig.plain("storeserver", &[]);
    new.says("joined ring thrifty of 2");
}

#[test]
fn last_member_hands_over_to_a_joining_node() {
    let rig = Rig::new();
    let mut first = rig.node("1", &rig.any_port(), &["--bootstrap", "--memory"]);
    let peer = first.address();
    rig.wait(rig.client(std::slice::from_ref(&peer)).put("a", "apple")).unwrap();
    let mut second = rig.node("2", &rig.any_port(), &["--memory", "--peer", &peer]);
    second.says("found ring");
    first.interrupt();
    first.ends_well();
    let client = rig.client(&[second.address()]);
    let found = until("the joiner serves", || rig.wait(client.get("a")).ok());
    assert_eq!(found.unwrap().value, "apple");
}

#[test]
fn joining_node_waits_for_the_ring_that_it_found() {
    let rig = Rig::new();
    let mut first = rig.first();
    let mut second = rig.join("2", &first.address());
    second.says("found ring");
    first.kill();
    second.says("waiting for the members of ring");
    let first = first.start_again();
    rig.settled(&[first, second]);
}

#[test]
fn node_listens_at_a_host_name_and_reports_unresolvable_names() {
    let rig = Rig::new();
    let node = rig
        .spawn("storeserver", &["--listen", "localhost:0", "--memory", "--bootstrap", "--ring", rig.ring()]);
    assert!(node.address().starts_with("127.0.0.1:"), "{}", node.address());
    let mut lost = rig.node("2", &rig.any_port(), &["--memory", "--peer", "no.such.host.invalid:9900"]);
    lost.says("no.such.host.invalid:9900 (a name that does not resolve)");
    let mut nowhere = rig.spawn("storeserver", &["--listen", "no.such.host.invalid:9900", "--memory"]);
    assert_eq!(nowhere.end(), Some(2));
    assert!(nowhere.stderr().contains("does not resolve"), "{}", nowhere.stderr());
}

#[test]
fn reinstalled_first_node_stops_and_its_advice_works() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    rig.wait(rig.client(&addresses(&nodes)).put("a", "apple")).unwrap();
    let (address, replace) = (nodes[0].address(), format!("--replace={}", nodes[0].id()));
    drop(nodes.remove(0));
    fs::remove_dir_all(rig.data("1")).unwrap();
    let start = |more: &[&str]| rig.node("1", &address, &[&["--bootstrap"], more].concat());
    let get =
        |key| rig.wait(rig.client(std::slice::from_ref(&address)).get(key)).unwrap().map(|got| got.value);

    // With the option, both rings serve and warn.
    let mut allowed = start(&["--allow-second-ring"]);
    for node in nodes.iter_mut().chain([&mut allowed]) {
        node.says(&format!("two rings use the address {address}"));
    }
    rig.tool("storeput", &["--peer", &address, "b", "banana"]).ok();
    drop(allowed);

    let mut second = start(&[]);
    second.says(&replace);
    assert_eq!(second.end(), Some(4));
    // A service manager starts it again. It doesn't serve for a moment.
    let mut again = start(&[]);
    again.says(&replace);
    assert_eq!(again.end(), Some(4));
    assert!(!again.stderr().contains("resuming"), "{}", again.stderr());
    let allowed = start(&["--allow-second-ring"]);
    assert_eq!(get("b").unwrap(), "banana");
    drop(allowed);

    nodes.push(start(&[&replace]));
    rig.settled(&nodes);
    assert_eq!((get("a"), get("b")), (Some("apple".into()), None));
    assert!(rig.data("1.removed-1").is_dir());
}

#[test]
fn ring_of_one_that_was_made_elsewhere_serves_at_the_address_of_a_member() {
    let rig = Rig::new();
    let mut lone = rig.node("lone", &rig.any_port(), &["--bootstrap"]);
    lone.says("started ring");
    rig.tool("storeput", &["--peer", &lone.address(), "a", "apple"]).ok();
    lone.kill();
    let mut nodes = rig.ring_of(3);
    nodes[2].kill();
    let mut lone = rig.node("lone", &nodes[2].address(), &[]);
    lone.says("takes this node for a member");
    assert!(!lone.stderr().contains("data directories"), "{}", lone.stderr());
    assert_eq!(rig.tool("storeget", &["--peer", &lone.address(), "a"]).ok(), "apple");
}

#[test]
fn node_that_has_given_way_serves_at_another_address() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    nodes[2].kill();
    let mut lone = rig.node("lone", &nodes[2].address(), &["--bootstrap"]);
    lone.says("start it at another address");
    assert_eq!(lone.end(), Some(4));
    rig.settled(&[rig.node("lone", &rig.at(7001), &[])]);
}

#[test]
fn second_ring_warns_until_the_first_has_a_majority() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    nodes[2].signal(Signal::STOP);
    nodes[0].kill();
    let mut first = rig.node("new", &nodes[0].address(), &["--bootstrap", "--memory"]);
    first.says("takes this node for a member");
    nodes[1].says("answers in place of a member");
    first.still_runs();
    nodes[2].signal(Signal::CONT);
    first.says("it has made a second ring");
    assert_eq!(first.end(), Some(4));
}

#[test]
fn reinstalled_node_that_names_all_machines_joins_their_ring() {
    let rig = Rig::new();
    let all = [7001, 7002, 7003].map(|port| rig.at(port));
    let options = ["--peer", &all.join(","), "--expect", "3", "--segments", "64", "--memory"];
    let nodes = all.each_ref().map(|address| rig.node("", address, &options));
    rig.settled(&nodes);
    let [first, _second, _third] = nodes;
    first.start_again().says("joined ring");
}
