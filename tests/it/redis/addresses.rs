//! The addresses that Sentinel gives to clients, and the certificates for them.

use super::logins::replies;
use crate::rig::redis::connect;
use crate::rig::{Node, Rig, until};
use crate::tls::{certify, lone_node};
use redis::sentinel::{SentinelClientBuilder, SentinelServerType};
use redis::{ClientTlsConfig, Commands, ConnectionAddr, RedisResult, TlsCertificates, TlsMode};
use std::collections::BTreeSet;
use std::fs;

/// Starts a node that advertises `NAME.example:7000` to clients of Redis, and `sentinel` for its Sentinel.
fn published<'r>(rig: &'r Rig, name: &str, sentinel: &str, entry: &str) -> Node<'r> {
    let redis = format!("--advertise-redis={name}.example:7000");
    let sentinel = format!("--advertise-sentinel={sentinel}");
    rig.node(name, &rig.any_port(), &[entry, "--memory", &redis, "--sentinel-port=0", &sentinel])
}

#[test]
fn each_node_names_the_addresses_that_the_others_have_for_clients() {
    let rig = Rig::new();
    let first = published(&rig, "a", "a.example:7001", "--bootstrap");
    let second = published(&rig, "b", "[fd00::2]:7002", &format!("--peer={}", first.address()));
    let nodes = [first, second];
    rig.settled(&nodes);
    for (node, fellow) in nodes.iter().zip(["ip fd00::2 port 7002 ", "ip a.example port 7001 "]) {
        until("it names the other Sentinel", || {
            let said = connect(node).say("SENTINEL sentinels app");
            if said.contains(fellow) { Ok(()) } else { Err(said) }
        });
        // Names spread over the nodes.
        let mut named = BTreeSet::new();
        let mut number = 0;
        until("it has named both nodes", || {
            number += 1;
            let said = connect(node).say(&format!("SENTINEL get-master-addr-by-name app{}", number % 64));
            assert!(!said.starts_with("127."), "{said}");
            named.insert(said);
            (named.contains("a.example 7000") && named.contains("b.example 7000")).then_some(())
        });
    }
}

#[test]
fn an_address_that_no_client_can_use_is_refused() {
    let rig = Rig::new();
    for (option, words) in [
        ("--advertise-redis=db.example", "HOST:PORT"),
        ("--advertise-redis=0.0.0.0:9900", "no client can connect"),
        ("--advertise-redis=db.example:0", "no client can connect"),
        ("--advertise-sentinel=db.example:26379", "add --sentinel-port"),
        ("--sentinel-port=7000", "the node's own port"),
    ] {
        let ran = rig.tool("storeserver", &["--memory", "--listen", &rig.at(7000), option]);
        assert!(ran.code == Some(2) && ran.stderr.contains(words), "{ran:?}");
    }
}

fn doctor(rig: &Rig, node: &Node<'_>) -> String {
    let ran = rig.tool("storectl", &["--peer", &node.address(), "--tls", "certs/admin", "doctor"]);
    String::from_utf8(ran.stdout).unwrap()
}

/// Writes with redis-rs, which checks the hosts of the Sentinel and of the master.
fn write_through_sentinel(rig: &Rig, host: &str, port: u16) -> RedisResult<()> {
    let file = |name: &str| fs::read(rig.data("certs/client").join(name)).unwrap();
    let client_tls = Some(ClientTlsConfig { client_cert: file("tls.crt"), client_key: file("tls.key") });
    let certificates = TlsCertificates { client_tls, root_cert: Some(file("ca.crt")) };
    let sentinel = ConnectionAddr::TcpTls { host: host.into(), port, insecure: false, tls_params: None };
    let mut client = SentinelClientBuilder::new([sentinel], "mymaster", SentinelServerType::Master)?
        .set_client_to_sentinel_certificates(certificates.clone())
        .set_client_to_redis_tls_mode(TlsMode::Secure)
        .set_client_to_redis_certificates(certificates)
        .build()?;
    client.get_connection()?.set("a", "apple")
}

#[test]
fn the_doctor_names_the_host_that_a_certificate_lacks_and_its_remedy_works() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let mut node = lone_node(&rig);
    let address = node.address();
    let (host, _) = address.split_once(':').unwrap();
    let said = doctor(&rig, &node);
    assert!(!said.contains("Sentinel"), "no client has used it: {said}");
    until("the doctor names the host", || {
        replies(&rig, &node, "SENTINEL get-master-addr-by-name mymaster");
        let said = doctor(&rig, &node);
        if said.contains(&format!("`storectl tls init DIR --host {host}`")) { Ok(()) } else { Err(said) }
    });
    node.kill();

    let options = ["--tls=certs/node", "--sentinel-port=26379"];
    rig.tool("storectl", &["tls", "init", "certs", "--host", host]).ok();
    let node = rig.node("1", &address, &options);
    until("the doctor is content", || {
        let said = doctor(&rig, &node);
        assert!(!said.contains("--host"), "{said}");
        said.contains("all nodes answer").then_some(())
    });
    until("a client writes", || write_through_sentinel(&rig, host, 26379).map_err(|why| why.to_string()));
}

#[test]
fn the_doctor_checks_the_hosts_for_clients_and_knows_wildcards() {
    let rig = Rig::new();
    rig.tool("storectl", &["tls", "init", "certs", "--ring", rig.ring(), "--host", "*.db.example"]).ok();
    let options = [
        "--tls=certs/node",
        "--bootstrap",
        "--advertise-redis=one.db.example:9900",
        "--sentinel-port=0",
        "--advertise-sentinel=sentinel.example:26379",
    ];
    let mut node = rig.node("1", &rig.any_port(), &options);
    node.says("started ring");
    let said = doctor(&rig, &node);
    assert!(said.contains("`storectl tls init DIR --host sentinel.example`"), "{said}");
}
