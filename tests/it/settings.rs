//! Settings that can't mean what the user wanted.

use crate::rig::Rig;

/// This address block is reserved for documentation. The nodes here only compare it with their own addresses.
const ELSEWHERE: &str = "192.0.2.1";

#[test]
fn node_names_mistakes_in_its_environment_and_keeps_its_directory() {
    let rig = Rig::new();
    let variables = [("THRIFTY_PEERS", "a"), ("THRIFTY_DATA_DIR", "\"data\""), ("THRIFTY_LOG_LEVEL", "INFO")];
    let arguments = ["--bootstrap", "--listen", &rig.any_port(), "--cache-size", "16Mi"];
    let mut node = rig.spawn_with(&variables, "storeserver", &arguments);
    node.says("THRIFTY_PEERS is no option, and has no effect: did you mean THRIFTY_PEER?");
    node.says("THRIFTY_DATA_DIR has quotes");
    node.says("THRIFTY_DATA_DIR is relative to the working directory");
    node.says("started ring");
    assert!(rig.folder().join("\"data\"").is_dir());
    rig.tool("storectl", &["--peer", &format!("http://{}/", node.address()), "status"]).ok();
}

#[test]
fn new_node_refuses_to_advertise_no_address_to_other_machines() {
    let rig = Rig::new();
    let arguments = ["--memory", "--listen", &rig.any_port(), "--peer", ELSEWHERE];
    let mut node = rig.spawn_with(&[("THRIFTY_ADVERTISE", "0.0.0.0:9900")], "storeserver", &arguments);
    assert_eq!(node.end(), Some(2), "{}", node.stderr());
    node.says("THRIFTY_ADVERTISE is 0.0.0.0:9900");
}

#[test]
fn node_on_loopback_warns_of_peers_on_other_machines() {
    let rig = Rig::new();
    let mut node = rig.node("1", &rig.any_port(), &["--bootstrap", "--peer", ELSEWHERE]);
    node.says("on another machine can't call it: give --listen an IP address");
    node.says("started ring");
}

#[test]
#[ignore = "gate"]
fn log_says_that_a_spare_peer_keeps_a_ring_from_forming() {
    let rig = Rig::new();
    let peers = [7001, 7002, 7003].map(|port| rig.at(port));
    let options = ["--peer", &peers.join(","), "--expect", "2"];
    let (mut first, _second) = (rig.node("1", &peers[0], &options), rig.node("2", &peers[1], &options));
    first.says(&format!(
        "at {}, given with --peer. Each peer has to answer, whatever --expect says",
        peers[2]
    ));
}
