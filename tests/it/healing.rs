//! Nodes that were down catch up by themselves, and `storectl` can verify it.

use crate::rig::http::metrics;
use crate::rig::{Node, Rig, addresses, until};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use thrifty::client::ClientConfig;
use thrifty::core::request::quorum::Consistency;

/// Stores keys with this prefix, and deletes every tenth again.
fn write(rig: &Rig, nodes: &[Node<'_>], name: &str, count: usize) {
    let config = ClientConfig { fallback_to_one: true, ..ClientConfig::default() };
    let client = rig.client_with(&addresses(nodes), config);
    rig.wait(async {
        for at in 0..count {
            client.put(format!("{name}-{at}"), format!("value {at}")).await.unwrap();
            if at % 10 == 0 {
                client.delete(format!("{name}-{at}")).await.unwrap();
            }
        }
    });
}

/// Changes the first place at which the journal of a node has this text.
fn damage(rig: &Rig, node: &str, text: &str) {
    let journal = rig.data(node).join("engine/journal/00000001");
    let stored = fs::read(&journal).unwrap();
    let at = stored.windows(text.len()).position(|bytes| bytes == text.as_bytes()).unwrap();
    File::options().write(true).open(&journal).unwrap().write_all_at(b"THE", at as u64).unwrap();
}

#[test]
#[ignore = "gate"]
fn restarted_node_catches_up_by_itself() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let peer = nodes[0].address();
    write(&rig, &nodes, "before", 100);
    rig.tool("storectl", &["--peer", &peer, "verify"]).silent();
    let mut away = nodes.pop().unwrap();
    away.kill();
    nodes.iter().for_each(|node| rig.sees_down(&node.address(), &away.address()));
    let partly = rig.tool("storectl", &["--peer", &peer, "repair", "--json"]);
    let told: serde_json::Value = serde_json::from_slice(&partly.stdout).unwrap();
    assert_eq!((partly.code, &told["nodes"], &told["unreachable"]), (Some(3), &2.into(), &2.into()));
    write(&rig, &nodes, "meanwhile", 300);
    rig.tool("storectl", &["--peer", &peer, "verify", "--wait", "0.1"]).fails(3, &["could not be compared"]);
    nodes.push(away.start_again());
    rig.settled(&nodes);
    rig.identical(&peer);
    let verified = rig.tool("storectl", &["--peer", &peer, "verify", "--json"]).json();
    assert_eq!(verified["identical"], true);
    let repaired = rig.tool("storectl", &["--peer", &peer, "repair", "--json"]).json();
    assert_eq!((&repaired["nodes"], &repaired["keys"]), (&3.into(), &0.into()));
    assert_eq!(repaired["unreachable"], 0);
    // The restarted node can answer alone.
    let config = ClientConfig { consistency: Consistency::One, ..ClientConfig::default() };
    nodes.iter_mut().take(2).for_each(Node::kill);
    let client = rig.client_with(&[nodes[2].address()], config);
    rig.wait(async {
        let found = client.get("meanwhile-7").await.unwrap().unwrap();
        assert_eq!(found.value, "value 7");
        assert!(client.get("meanwhile-10").await.unwrap().is_none());
    });
}

#[test]
fn damaged_value_is_copied_from_another_owner() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let value = "the bytes of this value change on the disk ".repeat(100);
    rig.wait(rig.client(&addresses(&nodes)).put("k", value.clone())).unwrap();
    // Until then, a read gets the value from memory.
    until("the engine has the value", || (metrics(&nodes[1])["thrifty_keys"] == 1.0).then_some(()));
    damage(&rig, "2", &value);
    // A scan reads the value from both owners.
    let peer = nodes[0].address();
    let scanned = rig.tool("storectl", &["--peer", &peer, "get", "--prefix", "k"]).ok();
    assert!(scanned.contains(&value), "{scanned}");
    nodes[1].says("replaced 1 damaged value with a good copy");
    rig.tool("storectl", &["--peer", &peer, "scrub"]).ok();
    nodes[0].kill();
    let config = ClientConfig { consistency: Consistency::One, ..ClientConfig::default() };
    let found = rig.wait(rig.client_with(&[nodes[1].address()], config).get("k")).unwrap().unwrap();
    assert_eq!(found.value, value);
}

#[test]
fn salvaged_node_serves_its_keys_and_its_last_write() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(1);
    let address = nodes[0].address();
    let client = rig.client(std::slice::from_ref(&address));
    let values = [("a", "the damaged entry"), ("b", "banana"), ("c", "cherry")];
    for (key, value) in values {
        rig.wait(client.put(key, value)).unwrap();
    }
    // The commit of the last write may not be in the journal yet.
    nodes[0].kill();
    damage(&rig, "1", "the damaged entry");
    let mut node = rig.node("1", &address, &["--salvage"]);
    node.says("salvaged 3 keys");
    rig.settled(std::slice::from_ref(&node));
    let client = rig.client(&[address]);
    for (key, value) in values {
        assert_eq!(rig.wait(client.get(key)).unwrap().unwrap().value, value);
    }
    rig.wait(client.put("c", "cranberry")).unwrap();
    assert_eq!(rig.wait(client.get("c")).unwrap().unwrap().value, "cranberry");
}
