//! Users that have the right to only some of the keys.

use crate::rig::gates::{get, is, post, ready};
use crate::rig::{Rig, until};
use crate::tls::{certify, lone_node, ring};
use std::sync::Arc;
use thrifty::client::{ClientConfig, ClientError, GroupOptions, Item};
use thrifty::wire::tls::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[test]
#[ignore = "gate"]
fn user_may_use_only_its_keys_until_it_is_removed() {
    let rig = Rig::new();
    let mut nodes = ring(&rig);
    let at = nodes[0].address();
    let tool = |at: &str, name, folder: &str, arguments: &[&str]| {
        rig.tool(name, &[&["--peer", at, "--tls", folder], arguments].concat())
    };
    let user = |arguments: &[&str]| tool(&at, "storectl", "certs/admin", &[&["user"], arguments].concat());
    user(&["add", "jobs", "--right", "write", "--prefix", "jobs/", "--save", "certs/jobs"]).ok();
    tool(&at, "storeput", "certs/jobs", &["jobs/1", "waiting"]).silent();
    tool(&at, "storeput", "certs/client", &["a", "apple"]).silent();
    tool(&at, "storeget", "certs/jobs", &["a"]).fails(4, &["jobs may not read this key"]);
    assert_eq!(tool(&at, "storectl", "certs/jobs", &["ls", "jobs/"]).ok(), "jobs/1\n");
    tool(&at, "storectl", "certs/jobs", &["ls"]).fails(4, &["jobs may not read all keys", "prefix"]);
    tool(&at, "storectl", "certs/jobs", &["shutdown"]).fails(4, &["administrators"]);

    // The rights also hold for each request of a stream or a batch, and for a stream that is open already.
    let tls = Tls::open(rig.data("certs/jobs").to_str().unwrap()).unwrap();
    let config = ClientConfig { tls: Some(tls), ..ClientConfig::default() };
    let client = Arc::new(rig.client_with(std::slice::from_ref(&at), config));
    let denied = |key: &'static str| {
        let put = rig.wait(client.put(key, "new"));
        std::assert_matches!(put, Err(ClientError::Denied(_)), "{key}: {put:?}");
    };
    rig.wait(client.put("jobs/2", "done")).unwrap();
    denied("b");
    let items = ["jobs/1", "a"].map(|key| Item::Get(key.into()));
    let both = rig.wait(client.batch(items.into()));
    assert!(both[0].is_ok() && matches!(both[1], Err(ClientError::Denied(_))), "{both:?}");

    // They include a group of that name, with the reserved keys of its shards.
    rig.wait(async {
        let group = client.election("jobs", GroupOptions::new("ann")).await.unwrap();
        group.hold("any").await.unwrap().put("state", "saved").await.unwrap();
        group.leave().await;
        assert!(client.remove_group("jobs", false).await.unwrap());
    });

    // A running program takes in a new token, even when the one that it began with is not valid any more.
    for _ in 0..2 {
        user(&["token", "jobs", "--save", "certs/jobs"]).ok();
    }
    rig.wait(client.put("jobs/2", "again")).unwrap();

    // A member that is down learns that the user was removed when it comes back.
    nodes[2].kill();
    user(&["rm", "jobs"]).ok();
    denied("jobs/3");
    let back = nodes.remove(2).start_again();
    until("the node refuses the user", || {
        let asked = tool(&back.address(), "storeget", "certs/jobs", &["jobs/1"]);
        assert_ne!(asked.code, Some(0));
        asked.stderr.contains("does not know this token").then_some(())
    });
    for node in &mut nodes {
        node.says("user jobs was removed");
    }
    nodes[0].says("refused Shutdown to user jobs");
}

#[test]
#[ignore = "gate"]
fn adding_a_user_again_prints_no_token_and_fails_only_if_none_is_saved() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let node = lone_node(&rig);
    let run = |command: &str| {
        let line = format!("--peer {} --tls certs/admin {command}", node.address());
        rig.tool("storectl", &Vec::from_iter(line.split(' ')))
    };
    let token = || std::fs::read_to_string(rig.data("web/token")).unwrap();
    run("user add web --right read --save web").ok();
    let first = token();
    for again in ["web --right read", "web --right write --save web", "client --right read"] {
        let ran = run(&format!("user add {again}"));
        assert!(ran.stderr.contains("now has this permission"), "{ran:?}");
        assert_eq!(ran.ok(), "");
    }
    assert_eq!((token(), &run("user ls --json").json()[1]["tokens"]), (first, &1.into()));

    let advice = "user token web --save other";
    run("user add web --right read --save other").fails(4, &["other/token can't be read", advice]);
    run(advice).ok();
    run("user add web --right read --save other").ok();
    // The third token makes the first one invalid.
    run(advice).ok();
    run("user add web --right read --save web").fails(4, &["web/token is not a valid token"]);
}

#[test]
fn metrics_name_only_the_groups_that_the_user_may_read() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let node = lone_node(&rig);
    let at = node.address();
    let add = ["user", "add", "jobs", "--right", "read", "--prefix", "jobs/", "--save", "certs/jobs"];
    rig.tool("storectl", &[&["--peer", &at, "--tls", "certs/admin"], &add[..]].concat()).ok();
    let tls = |folder| Tls::open(rig.data(folder).to_str().unwrap()).unwrap();
    let config = ClientConfig { tls: Some(tls("certs/client")), ..ClientConfig::default() };
    let client = Arc::new(rig.client_with(std::slice::from_ref(&at), config));
    let _groups =
        ["secret", "jobs"].map(|group| rig.wait(client.group(group, GroupOptions::new("ann"))).unwrap());
    let token = std::fs::read_to_string(rig.data("certs/jobs/token")).unwrap();
    let request = format!(
        "GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nauthorization: Bearer {}\r\n\r\n",
        token.trim()
    );
    let metrics = until("the metrics have the user's group", || {
        rig.wait(async {
            let mut stream = tls("certs/jobs").connect(TcpStream::connect(&at).await.unwrap()).await.unwrap();
            let mut answer = String::new();
            stream.write_all(request.as_bytes()).await.unwrap();
            stream.read_to_string(&mut answer).await.unwrap();
            answer.contains("group=\"jobs\"").then_some(answer)
        })
    });
    assert!(!metrics.contains("secret"), "{metrics}");
}

#[test]
#[ignore = "gate"]
fn removing_a_user_grants_nothing() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let gate = rig.at(8000);
    let options = ["--tls", "certs/node", "--bootstrap", "--gate", &format!("velour={gate}")];
    let mut node = rig.node("1", &rig.any_port(), &options);
    let at = node.address();
    let run = |folder: &str, command: &str| {
        let line = format!("--peer {at} --tls certs/{folder} {command}");
        rig.tool("storectl", &Vec::from_iter(line.split(' ')))
    };
    ready(&gate);
    is(&post(&gate, "/secret", b"4711"), 200, "");
    let gate_refuses = || {
        let answer = get(&gate, "/secret");
        assert!(answer.status == 403 && answer.text().contains("--gate-all-keys"), "{}", answer.text());
    };
    run("admin", "user add jobs --right read --prefix jobs/").ok();
    gate_refuses();
    run("admin", "user rm jobs").ok();
    gate_refuses();

    run("admin", "user add client --right read --prefix public/").ok();
    assert!(run("admin", "user rm client").ok().contains("may do nothing"));
    run("client", "get secret").fails(3, &["may not read any key"]);

    node.kill();
    let _open = rig.node("1", &at, &[&options[..], &["--gate-all-keys"]].concat());
    ready(&gate);
    is(&get(&gate, "/secret"), 200, "4711");
}

#[test]
#[ignore = "gate"]
fn restore_keeps_the_gates_closed_and_gives_a_ring_without_tls_only_the_keys() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let run = |at: &str, command: &str| {
        let line = format!("--peer {at} {command}");
        rig.tool("storectl", &Vec::from_iter(line.split(' ')))
    };
    let old = lone_node(&rig);
    for command in
        ["put a apple", "user add jobs --right read", "backup with", "user rm jobs", "backup without"]
    {
        run(&old.address(), &format!("--tls certs/admin {command}")).ok();
    }

    let gate = rig.at(8000);
    let options = ["--tls", "certs/node", "--bootstrap", "--gate", &format!("velour={gate}")];
    let new = rig.node("2", &rig.any_port(), &options);
    ready(&gate);
    run(&new.address(), "--tls certs/admin restore without").ok();
    assert_eq!(get(&gate, "/a").status, 403);

    let mut open = rig.node("3", &rig.any_port(), &["--bootstrap"]);
    open.says("started ring");
    let restored = run(&open.address(), "restore with");
    assert!(restored.code == Some(4) && restored.stderr.contains("but not the users"), "{restored:?}");
    assert_eq!(run(&open.address(), "get a").ok(), "apple");
}
