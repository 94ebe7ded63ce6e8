//! A machine that gets another address while its node runs.

use crate::rig::{Network, Rig};

#[test]
#[ignore = "gate"]
fn tools_on_the_machine_keep_working_and_the_log_advises_a_restart() {
    let (Some(network), rig) = (Network::make(1), Rig::new()) else { return };
    let machine = network.namespace(0);
    let start = || rig.node_in(Some(&machine), "1", "0.0.0.0:9900", &["--insecure", "--bootstrap"]);
    let storectl = |arguments: &[&str]| rig.tool_in(Some(&machine), "storectl", arguments, b"");
    let mut node = start();
    node.says("started ring");
    storectl(&["put", "a", "apple"]).ok();

    network.renumber(0, 0, 1);
    assert_eq!(storectl(&["get", "a"]).ok(), "apple");
    storectl(&["put", "b", "banana"]).ok();
    node.says(&format!("no longer has the address {}", network.ip(0)));
    storectl(&["shutdown", &node.id()]).ok();
    node.ends_well();

    let node = start();
    assert_eq!(node.address(), network.address(1));
    rig.settled_at(&[node.address()]);
    assert_eq!(storectl(&["--peer", &node.address(), "get", "b"]).ok(), "banana");
}
