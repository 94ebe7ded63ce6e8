//! The commands from the manuals of the two predecessors, on the ports that they name. Each test has a network of its
//! own, where these ports are free.

use crate::rig::{Network, Node, Ran, Rig, until};
use serde_json::{Value, json};

/// A machine with a network of its own.
struct Machine {
    network: Network,
    rig: Rig,
}

impl Machine {
    fn new() -> Option<Self> {
        Some(Machine { network: Network::make(1)?, rig: Rig::new() })
    }

    fn start(&self, name: &str, arguments: &[&str]) -> Node<'_> {
        self.rig.spawn_in(Some(&self.network.namespace(0)), name, arguments)
    }

    fn types(&self, name: &str, arguments: &[&str]) -> Ran {
        self.rig.tool_in(Some(&self.network.namespace(0)), name, arguments, b"")
    }

    /// Waits until a node reports a settled ring of this many nodes that are all up, and returns that status.
    #[track_caller]
    fn ring_of(&self, count: usize, peer: &str) -> Value {
        until(format!("the node at {peer} shows a ring of {count}"), || {
            let ran = self.types("storectl", &["--peer", peer, "status", "--json"]);
            let status: Value = serde_json::from_slice(&ran.stdout).ok()?;
            let nodes = status["nodes"].as_array()?;
            let settled = status["phase"] == "stable" && nodes.iter().all(|node| node["state"] == "up");
            (settled && nodes.len() == count).then_some(status)
        })
    }
}

#[test]
#[ignore = "gate"]
fn three_nodes_started_in_a_chain_form_one_ring() {
    let Some(machine) = Machine::new() else { return };
    let mut nodes = vec![machine.start("storeserver", &["--port", "1234", "--bootstrap"])];
    nodes[0].says("started ring thrifty");
    for (peer, port) in [("localhost:1234", "1235"), ("localhost:1235", "1236")] {
        nodes.push(machine.start("storeserver", &["--port", port, "--peer", peer]));
        nodes.last_mut().unwrap().says("joined ring thrifty of");
    }
    for (node, port) in nodes.iter().zip(1234..) {
        assert_eq!(node.address(), format!("127.0.0.1:{port}"));
    }

    assert_eq!(machine.types("storeput", &["--peer", "localhost:1234", "colour", "blue"]).silent(), "");
    assert_eq!(machine.types("storeget", &["--peer", "localhost:1235", "colour"]).silent(), "blue");
    assert_eq!(machine.types("storeget", &["--peer", "localhost:1236", "colour"]).silent(), "blue");

    for port in 1234..1237 {
        let peer = format!("localhost:{port}");
        let status = machine.ring_of(3, &peer);
        for node in status["nodes"].as_array().unwrap() {
            assert!(node["last_heard_ms"].as_u64().is_some_and(|ago| ago < 60_000), "{node:#}");
        }
        let table = machine.types("storectl", &["--peer", &peer, "status"]).silent();
        let listed = ["last heard", "127.0.0.1:1234", "127.0.0.1:1235", "127.0.0.1:1236"];
        assert!(listed.iter().all(|word| table.contains(word)), "{table}");
    }
    for (node, port) in nodes.iter_mut().zip(1234..) {
        let ran = machine.types("storectl", &["--peer", &format!("localhost:{port}"), "shutdown"]);
        // The second one takes the quorum.
        assert!(port != 1235 || ran.stderr.contains("no quorum"), "{ran:?}");
        let said = ran.ok();
        assert!(said.contains(&format!("localhost:{port} is stopping")), "{said}");
        node.ends_well();
    }
}

#[test]
#[ignore = "gate"]
fn two_nodes_without_flags_store_locate_and_hand_over_keys() {
    let Some(machine) = Machine::new() else { return };
    let mut first = machine.start("storeserver", &[]);
    first.says("started ring thrifty");
    let mut second = machine.start("storeserver", &[]);
    second.says("joined ring thrifty of 2");
    let both = [first.address(), second.address()];
    assert_eq!(both, ["127.0.0.1:9900", "127.0.0.1:9901"]);
    machine.ring_of(2, &both[0]);

    assert_eq!(machine.types("storeput", &["a", "apple"]).silent(), "");
    assert_eq!(machine.types("storeget", &["a"]).silent(), "apple");
    machine.types("storeget", &["c"]).fails(1, &["no value under \"c\""]);
    machine.types("storectl", &["prime"]).silent();

    // Every key can be located, whether or not it is stored.
    for key in ["a", "Q", "c", "this is not stored"] {
        let located = machine.types("storectl", &["locate", key]).silent();
        assert!(both.iter().all(|address| located.contains(address)), "{located}");
        let located = machine.types("storectl", &["locate", key, "--json"]).json();
        assert_eq!(located["owners"].as_array().map(Vec::len), Some(2), "{located:#}");
    }

    second.interrupt();
    second.says("leaving: handing over to 1 other node");
    second.ends_well();
    let status = machine.ring_of(1, &both[0]);
    assert_eq!(status["nodes"][0]["keys"], json!(27), "{status:#}");
    for (key, value) in [("a", "apple"), ("A", "Alpha"), ("Q", "Quebec"), ("Z", "Zulu")] {
        assert_eq!(machine.types("storeget", &[key]).silent(), value);
    }
    let located = machine.types("storectl", &["locate", "a"]).silent();
    assert!(located.contains(&both[0]) && !located.contains(&both[1]), "{located}");
    first.interrupt();
    first.ends_well();
}
