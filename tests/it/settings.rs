//! Settings that can't mean what the user wanted.

use crate::rig::Rig;
use std::fs;

/// This address block is reserved for documentation. The nodes here only compare it with their own addresses.
const ELSEWHERE: &str = "192.0.2.1";

#[test]
fn member_names_mistakes_in_its_environment_and_keeps_its_directory() {
    let rig = Rig::new();
    drop(rig.ring_of(1));
    fs::rename(rig.data("1"), rig.data("\"data\"")).unwrap();
    let variables = [("THRIFTY_PEERS", "a"), ("THRIFTY_DATA_DIR", "\"data\""), ("THRIFTY_LOG_LEVEL", "INFO")];
    let arguments = ["--ring", rig.ring(), "--listen", &rig.any_port(), "--cache-size", "16Mi"];
    let mut node = rig.spawn_with(&variables, "storeserver", &arguments);
    node.says("THRIFTY_PEERS is no option, and has no effect: did you mean THRIFTY_PEER?");
    node.says("THRIFTY_DATA_DIR has quotes");
    node.says("resuming as a member");
    rig.tool("storectl", &["--peer", &format!("http://{}/", node.address()), "status"]).ok();
}

#[test]
fn misspelt_or_quoted_variable_ends_a_new_node_or_a_tool() {
    let rig = Rig::new();
    let listen = rig.any_port();
    let nobody = rig.at(1);
    let node = ["--bootstrap", "--listen", &listen];
    let tool = ["--peer", &nobody, "a", "apple"];
    for (program, arguments, variable, words) in [
        ("storeserver", &node[..], ("THRIFTY_PEERS", "a"), "did you mean THRIFTY_PEER?"),
        (
            "storeserver",
            &["--memory", "--bootstrap", "--listen", &listen],
            ("THRIFTY_PEERS", "a"),
            "THRIFTY_PEER?",
        ),
        ("storeserver", &node, ("THRIFTY_DATADIR", "data"), "did you mean THRIFTY_DATA_DIR?"),
        ("storeserver", &node, ("THRIFTY_DATA_DIR", "\"data\""), "THRIFTY_DATA_DIR has quotes"),
        ("location", &node, ("THRIFTY_ZONE", "'a'"), "THRIFTY_ZONE has quotes"),
        ("storeput", &tool, ("THRIFTY_PEERS", "a"), "did you mean THRIFTY_PEER?"),
        ("storeput", &tool, ("THRIFTY_RING", "\"a\""), "THRIFTY_RING has quotes"),
        (
            "storectl",
            &["--peer", &nobody, "status"],
            ("THRIFTY_RING_NAME", "a"),
            "did you mean THRIFTY_RING?",
        ),
    ] {
        let mut ran = rig.spawn_with(&[variable], program, arguments);
        assert_eq!(ran.end(), Some(2), "{program} with {variable:?}: {}", ran.stderr());
        ran.says(words);
    }
    assert_eq!(fs::read_dir(rig.folder()).unwrap().count(), 0, "nothing was created");
}

#[test]
fn variables_of_other_programs_end_no_node_and_no_tool() {
    let rig = Rig::new();
    let variables = [
        ("THRIFTY_LOCK_TOKEN", "1"),
        ("THRIFTY_SERVICE_HOST", "10.0.0.1"),
        ("THRIFTY_PEER_PORT", "tcp://10.0.0.1:9900"),
        ("THRIFTY_DATA_DIR", "data"),
    ];
    let mut node = rig.spawn_with(&variables, "storeserver", &["--bootstrap", "--listen", &rig.any_port()]);
    node.says("THRIFTY_DATA_DIR is relative to the working directory");
    node.says("started ring");
    rig.spawn_with(&variables, "storeput", &["--peer", &node.address(), "a", "apple"]).ends_well();
}

#[test]
fn relative_data_directory_in_a_file_starts_at_that_file() {
    let rig = Rig::new();
    fs::create_dir(rig.data("etc")).unwrap();
    fs::write(rig.data("etc/node.toml"), "data-dir = '1'\n").unwrap();
    let arguments = ["--config", "etc/node.toml", "--ring", rig.ring(), "--listen", &rig.any_port()];

    // Up to version 0.7.0, it started at the working directory.
    drop(rig.ring_of(1));
    let mut node = rig.spawn("storeserver", &arguments);
    assert_eq!(node.end(), Some(2), "{}", node.stderr());
    node.says("has no data, but");
    assert!(!rig.data("etc/1").exists());

    fs::rename(rig.data("1"), rig.data("etc/1")).unwrap();
    rig.spawn("storeserver", &arguments).says("resuming as a member");
    assert!(!rig.data("1").exists());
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
