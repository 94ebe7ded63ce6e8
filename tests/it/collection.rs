//! Deleted and expired records don't take space for ever, and they never come back.

use crate::rig::{Node, Rig, addresses, until};
use std::time::Duration;
use thrifty::client::{Client, ClientConfig, PutOptions};
use thrifty::core::record::ttl::Ttl;
use thrifty::wire::store::DigestsRequest;

/// Starts a node with a very short collection interval.
fn node<'r>(rig: &'r Rig, name: &str, arguments: &[&str]) -> Node<'r> {
    let often = ["--collect-every", "1", "--remove-after", "8s"];
    rig.node(name, &rig.any_port(), &[&often, arguments].concat())
}

fn ring_of_three(rig: &Rig) -> Vec<Node<'_>> {
    let mut nodes = vec![node(rig, "1", &["--bootstrap"])];
    let peer = nodes[0].address();
    nodes.extend(["2", "3"].map(|name| node(rig, name, &["--peer", &peer])));
    rig.settled(&nodes);
    nodes
}

/// The digests of everything that a node holds, tombstones included.
fn digests(rig: &Rig, client: &Client, node: &Node<'_>) -> Option<Vec<Vec<u8>>> {
    let address = node.address().parse().unwrap();
    // The first connection to a node needs the runtime.
    let answer = rig.wait(async { client.store_at(&address).digests(DigestsRequest::default()).await });
    let answer = answer.ok()?.into_inner();
    Some(answer.segments.into_iter().map(|segment| segment.digest.to_vec()).collect())
}

fn client_of(rig: &Rig, nodes: &[Node<'_>]) -> Client {
    rig.client_with(
        &addresses(nodes),
        ClientConfig { timeout: Duration::from_secs(5), ..ClientConfig::default() },
    )
}

fn write(rig: &Rig, client: &Client, name: &str, count: usize) {
    rig.wait(async {
        for at in 0..count {
            client.put(format!("{name} {at}"), "value").await.unwrap();
        }
    });
}

#[test]
fn deleted_and_expired_records_are_collected_and_others_kept() {
    let rig = Rig::new();
    let nodes = ring_of_three(&rig);
    let client = client_of(&rig, &nodes);
    write(&rig, &client, "kept", 20);
    until("all nodes have applied the writes", || {
        rig.status(&nodes[0].address())?.nodes.iter().all(|node| node.keys == Some(20)).then_some(())
    });
    rig.identical(&nodes[0].address());
    let before = digests(&rig, &client, &nodes[0]).unwrap();
    write(&rig, &client, "deleted", 100);
    rig.wait(async {
        let ttl = Some(Ttl::from_ms(1).unwrap());
        for at in 0..50 {
            let options = PutOptions { ttl, ..PutOptions::default() };
            let key = format!("expired {at}");
            client.put_with(key, "value", options).await.unwrap();
        }
        for at in 0..100 {
            client.delete(format!("deleted {at}")).await.unwrap();
        }
    });
    for node in &nodes {
        until("only the kept records are left", || (digests(&rig, &client, node)? == before).then_some(()));
    }
    rig.identical(&nodes[0].address());
    // After a restart the deleted records are still gone, and new versions are above theirs.
    let nodes: Vec<_> = nodes.into_iter().map(Node::start_again).collect();
    rig.settled(&nodes);
    let client = client_of(&rig, &nodes);
    rig.wait(async {
        for key in ["deleted 7", "expired 7"] {
            assert!(client.get(key).await.unwrap().is_none());
            client.put(key, "again").await.unwrap();
            assert_eq!(client.get(key).await.unwrap().unwrap().value, "again");
        }
        assert_eq!(client.get("kept 7").await.unwrap().unwrap().value, "value");
    });
}
