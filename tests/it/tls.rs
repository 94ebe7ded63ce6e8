//! Rings that encrypt their traffic.

use crate::rig::http::ask;
use crate::rig::{Node, Rig, until};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::time::{Duration, SystemTime};
use thrifty::wire::channel;
use thrifty::wire::location::GossipRequest;
use thrifty::wire::location::location_peer_service_client::LocationPeerServiceClient;
use thrifty::wire::tls::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

/// Makes the certificates of this story's ring in a folder, or renews them.
pub(crate) fn certify(rig: &Rig, folder: &str) {
    rig.tool("storectl", &["tls", "init", folder, "--ring", rig.ring()]).ok();
}

/// A ring of one node that uses the certificates in `certs`, which have to exist.
pub(crate) fn lone_node(rig: &Rig) -> Node<'_> {
    let mut node = rig.node("1", &rig.any_port(), &["--tls", "certs/node", "--bootstrap"]);
    node.says("started ring");
    node
}

/// A ring of three nodes that use the certificates in `certs`.
pub(crate) fn ring(rig: &Rig) -> Vec<Node<'_>> {
    certify(rig, "certs");
    let tls = ["--tls", "certs/node"];
    let mut nodes = vec![rig.node("1", &rig.any_port(), &[&tls[..], &["--bootstrap"]].concat())];
    let peer = nodes[0].address();
    nodes.extend(
        ["2", "3"].map(|name| rig.node(name, &rig.any_port(), &[&tls[..], &["--peer", &peer]].concat())),
    );
    nodes[1..].iter_mut().for_each(|node| node.says("joined ring"));
    nodes
}

#[test]
fn only_holders_of_the_rings_certificates_are_served() {
    let rig = Rig::new();
    let mut nodes = ring(&rig);
    let at = nodes[0].address();
    let tool = |name, folder: &str, arguments: &[&str]| {
        let tls = if folder.is_empty() { vec![] } else { vec!["--tls", folder] };
        rig.tool(name, &[&["--peer", &at], &tls[..], arguments].concat())
    };
    tool("storeput", "certs/client", &["a", "apple"]).silent();
    assert_eq!(tool("storeget", "certs/client", &["a"]).silent(), "apple");

    // Without a certificate, or with one of another authority.
    certify(&rig, "other");
    tool("storeget", "", &["a"]).fails(3, &["uses TLS", "--tls"]);
    tool("storeget", "other/client", &["a"]).fails(3, &["another CA"]);
    let answer = ask(&at, "GET /v1/kv/a", &[], b"").unwrap();
    assert_eq!((answer.status, answer.text().contains("https://")), (400, true));
    let mut stranger = rig.node("4", &rig.any_port(), &["--peer", &at]);
    stranger.says("uses TLS");
    stranger.still_runs();

    // A client is neither an administrator nor a node.
    tool("storectl", "certs/client", &["shutdown"]).fails(4, &["administrators"]);
    let client = Tls::open(rig.data("certs/client").to_str().unwrap()).unwrap();
    let refused = rig.wait(async {
        let channel = channel::lazy(&at.parse().unwrap(), Some(&client));
        LocationPeerServiceClient::new(channel).gossip(GossipRequest::default()).await.unwrap_err()
    });
    assert_eq!(refused.code(), Code::PermissionDenied);

    // HTTP works with a certificate, and health checks without one.
    let http = rig.wait(async {
        let mut stream = client.connect(TcpStream::connect(&at).await.unwrap()).await.unwrap();
        stream
            .write_all(b"GET /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .await
            .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    });
    assert!(http.starts_with("HTTP/1.1 200") && http.ends_with("apple"), "{http}");

    tool("storectl", "certs/admin", &["shutdown"]).ok();
    nodes[0].ends_well();
}

#[test]
#[ignore = "gate"]
fn renewed_certificates_are_used_without_a_restart() {
    let rig = Rig::new();
    let mut nodes = ring(&rig);
    let at = nodes[0].address();
    let read = || rig.tool("storectl", &["--peer", &at, "--tls", "certs/client", "ls"]).ok();
    read();
    // A key without its certificate changes nothing.
    certify(&rig, "other");
    fs::copy(rig.data("other/node/tls.key"), rig.data("certs/node/tls.key")).unwrap();
    let says = |node: &Node<'_>, text: &str| {
        until(text, || {
            read();
            node.stderr().contains(text).then_some(())
        });
    };
    says(&nodes[0], "the renewed files are not used");
    certify(&rig, "certs");
    says(&nodes[0], "new connections use the renewed files");
    // A member that was killed comes back with it.
    nodes[1].kill();
    let back = nodes.remove(1).start_again();
    until("all are up again", || {
        let status =
            rig.tool("storectl", &["--peer", &at, "--tls", "certs/client", "status", "--json"]).json();
        (status["may_lose"] == 1).then_some(())
    });
    drop(back);
}

#[test]
#[ignore = "gate"]
fn certificates_are_renewed_although_a_folder_on_the_way_was_deleted() {
    let rig = Rig::new();
    certify(&rig, "certs");
    fs::create_dir(rig.data("gone")).unwrap();
    let mut node = rig.node("1", &rig.any_port(), &["--tls", "gone/../certs/node", "--bootstrap"]);
    node.says("started ring");
    fs::remove_dir(rig.data("gone")).unwrap();
    certify(&rig, "certs");
    until("the node has the renewed files", || {
        rig.tool("storectl", &["--peer", &node.address(), "--tls", "certs/client", "ls"]).ok();
        node.stderr().contains("new connections use the renewed files").then_some(())
    });
}

#[test]
#[ignore = "gate"]
fn certificates_are_only_renewed_with_the_key_of_their_authority() {
    let rig = Rig::new();
    let init = |folder: &str, more: &[&str]| rig.tool("storectl", &[&["tls", "init", folder], more].concat());
    let authority = || fs::read(rig.data("certs/ca.crt")).unwrap();
    init("certs", &["--ring", "fruit"]).ok();
    let first = authority();
    // The ring's name is known from then on.
    init("certs", &[]).ok();
    let client = Tls::open(rig.data("certs/client").to_str().unwrap()).unwrap();
    assert_eq!(client.ring(), "fruit");
    init("certs", &["--ring", "nuts"]).fails(4, &["certificates of ring fruit"]);
    fs::rename(rig.data("certs/ca.key"), rig.data("safe")).unwrap();
    init("certs", &[]).fails(3, &["ca.key is missing"]);
    assert_eq!(authority(), first);
    // Without its certificate, the authority gets a new one. The old certificates of nodes and clients stay valid.
    fs::rename(rig.data("safe"), rig.data("certs/ca.key")).unwrap();
    fs::copy(rig.data("certs/client/tls.crt"), rig.data("old.crt")).unwrap();
    fs::copy(rig.data("certs/client/tls.key"), rig.data("old.key")).unwrap();
    fs::remove_file(rig.data("certs/ca.crt")).unwrap();
    init("certs", &["--host", "db.example"]).ok();
    fs::rename(rig.data("old.crt"), rig.data("certs/client/tls.crt")).unwrap();
    fs::rename(rig.data("old.key"), rig.data("certs/client/tls.key")).unwrap();
    Tls::open(rig.data("certs/client").to_str().unwrap()).unwrap();
    // A renewal keeps the hosts.
    init("certs", &[]).ok();
    assert_eq!(fs::read_to_string(rig.data("certs/hosts")).unwrap(), "db.example\n");
    // The key of another authority changes nothing.
    let client = fs::read(rig.data("certs/client/tls.crt")).unwrap();
    init("another", &["--ring", "fruit"]).ok();
    fs::copy(rig.data("another/ca.key"), rig.data("certs/ca.key")).unwrap();
    init("certs", &[]).fails(3, &["can't be used"]);
    assert_eq!(fs::read(rig.data("certs/client/tls.crt")).unwrap(), client);
    for wrong in ["db.example:9900", "https://db.example", ""] {
        assert_eq!(init("certs", &["--host", wrong]).code, Some(2), "{wrong}");
    }
    init("other", &["--ring", "two words"]).fails(2, &["letters"]);
}

/// A certificate for the key in `certs/ca.key`, with this name. It is valid for five more days.
fn old_authority(rig: &Rig, name: &str) -> String {
    let key = KeyPair::from_pem(&fs::read_to_string(rig.data("certs/ca.key")).unwrap()).unwrap();
    let mut wanted = CertificateParams::default();
    wanted.distinguished_name.push(DnType::CommonName, name);
    wanted.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    wanted.not_after = (SystemTime::now() + Duration::from_secs(5 * 86_400 + 3_600)).into();
    wanted.self_signed(&key).unwrap().pem()
}

#[test]
#[ignore = "gate"]
fn an_authority_that_expires_soon_is_noticed_and_renewed_as_advised() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let old = old_authority(&rig, &format!("authority of ring {}", rig.ring()));
    for folder in ["certs", "certs/node", "certs/admin"] {
        fs::write(rig.data(folder).join("ca.crt"), &old).unwrap();
    }
    let mut node = lone_node(&rig);
    node.says("certs/node/ca.crt expires in 5 days");
    let run = |user: &str, command: &str| {
        let line = format!("--peer {} --tls certs/{user} {command}", node.address());
        rig.tool("storectl", &Vec::from_iter(line.split(' ')))
    };
    let doctor = || String::from_utf8(run("client", "doctor").stdout).unwrap();
    let metric = || {
        let (tls, at) = (Tls::open(rig.data("certs/client")).unwrap(), node.address());
        let metrics = rig.wait(async {
            let mut stream = tls.connect(TcpStream::connect(at).await.unwrap()).await.unwrap();
            let (request, mut answer) = (b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n", String::new());
            stream.write_all(request).await.unwrap();
            stream.read_to_string(&mut answer).await.unwrap();
            answer
        });
        metrics
            .lines()
            .find_map(|it| it.strip_prefix("thrifty_certificate_expires_soon "))
            .unwrap()
            .to_owned()
    };
    assert!(doctor().contains("its ca.crt expires in 5 days"), "{}", doctor());
    assert_eq!(metric(), "1");
    run("admin", "user add web --right read --save certs/web").ok();
    let warning = run("web", "ls").stderr;
    assert!(warning.contains("certs/web/ca.crt expires in 5 days"), "{warning}");

    let advice = Vec::from_iter(warning.split('`').nth(1).unwrap().split(' '));
    let renewed = rig.tool(advice[0], &advice[1..]);
    assert!(renewed.stderr.contains("ca.crt is renewed"), "{renewed:?}");
    run("web", "ls").silent();
    until("the node has the new authority", || (metric() == "0").then_some(()));
    assert!(!doctor().contains("expires"), "{}", doctor());
    // A program that still has the old one goes on working.
    fs::write(rig.data("certs/web/ca.crt"), &old).unwrap();
    run("web", "ls").ok();
}

#[test]
#[ignore = "gate"]
fn an_authority_from_elsewhere_is_never_replaced() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let foreign = old_authority(&rig, "company");
    fs::write(rig.data("certs/ca.crt"), &foreign).unwrap();
    let ran = rig.tool("storectl", &["tls", "init", "certs"]);
    assert!(ran.stderr.contains("get a new one from its issuer"), "{ran:?}");
    ran.ok();
    assert_eq!(fs::read_to_string(rig.data("certs/ca.crt")).unwrap(), foreign);
}

#[test]
#[ignore = "gate"]
fn tools_and_nodes_warn_of_a_client_certificate_that_expires_soon() {
    let rig = Rig::new();
    rig.tool("storectl", &["tls", "init", "certs", "--ring", rig.ring(), "--days", "10"]).ok();
    fs::rename(rig.data("certs/client"), rig.data("forgotten")).unwrap();
    certify(&rig, "certs");
    let mut node = lone_node(&rig);
    for _ in 0..2 {
        let put = rig.tool("storeput", &["--peer", &node.address(), "--tls", "forgotten", "a", "apple"]);
        assert!(put.stderr.contains("forgotten/tls.crt expires in 9 days"), "{put:?}");
        assert_eq!(put.ok(), "");
    }
    rig.tool("storectl", &["--peer", &node.address(), "--tls", "certs/admin", "shutdown"]).silent();
    node.ends_well();
    assert_eq!(node.stderr().matches("certificate of a connection").count(), 1, "{}", node.stderr());
}

#[test]
#[ignore = "gate"]
fn renewed_files_keep_their_owner_and_mode() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let files = [("node/tls.key", 0o440), ("node/tls.crt", 0o640), ("client/tls.key", 0o644)];
    let paths = files.map(|(name, mode)| {
        let path = rig.data("certs").join(name);
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        let _only_as_root = chown(&path, Some(1234), Some(5678));
        path
    });
    let all = || paths.each_ref().map(|path| fs::metadata(path).unwrap());
    let owners = all().map(|it| (it.uid(), it.gid()));
    certify(&rig, "certs");
    assert_eq!(all().map(|it| (it.uid(), it.gid())), owners);
    assert_eq!(all().map(|it| it.mode() & 0o777), [0o440, 0o640, 0o640], "no key is for everybody");
}
