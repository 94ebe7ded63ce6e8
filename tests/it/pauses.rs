//! A node that is paused for a while, and the requests that it receives meanwhile.

use crate::rig::http::{answer, ask, connect};
use crate::rig::{Node, Rig, Signal, addresses, gates, keys_of, redis, until};
use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};
use thrifty::client::ClientConfig;
use thrifty::core::interruption::INTERRUPTION;
use thrifty::core::ring::layout::Layout;
use thrifty::core::ring::node::NodeId;
use thrifty::wire::channel;
use thrifty::wire::store::PutRequest;
use thrifty::wire::store::store_service_client::StoreServiceClient;
use tokio::task::JoinSet;

/// Keys whose first coordinator is this node, or is not.
fn keys(layout: &Layout, first: NodeId, is_first: bool) -> impl Iterator<Item = String> {
    let keys = (0..).map(|number| format!("k{number}"));
    keys.filter(move |key| (layout.coordinators(layout.segment(key.as_bytes()))[0] == first) == is_first)
}

/// Starts a write over HTTP without waiting for the reply. `headers` are whole lines.
fn put_http(node: &Node<'_>, key: &str, headers: &str, value: &str) -> TcpStream {
    let (address, length) = (node.address(), value.len());
    let mut stream = connect(&address).unwrap();
    write!(
        stream,
        "PUT /v1/kv/{key} HTTP/1.1\r\nhost: {address}\r\n{headers}content-length: {length}\r\n\r\n{value}"
    )
    .unwrap();
    stream
}

/// Writes over gRPC through these nodes in turn, of which the first is stopped. The clients give up after `patience`.
fn put_grpc(rig: &Rig, nodes: &[&Node<'_>], keys: &[String], patience: Duration, stopped: impl FnOnce()) {
    rig.wait(async {
        let mut clients = Vec::new();
        for node in nodes {
            let client = StoreServiceClient::new(channel::lazy(&node.address().parse().unwrap(), None));
            // Opens the connection before the node is paused.
            client.clone().put(PutRequest { key: "first".into(), ..PutRequest::default() }).await.unwrap();
            clients.push(client);
        }
        stopped();
        let mut puts = JoinSet::new();
        for (key, (at, client)) in keys.iter().zip(clients.iter().enumerate().cycle()) {
            let (mut client, key) = (client.clone(), key.clone().into());
            puts.spawn(async move {
                let put = PutRequest { key, value: "old".into(), ..PutRequest::default() };
                let mut request = tonic::Request::new(put);
                request.set_timeout(patience);
                (at, tokio::time::timeout(patience, client.put(request)).await)
            });
        }
        while let Some(put) = puts.join_next().await {
            let (at, put) = put.unwrap();
            assert_eq!(matches!(put, Ok(Ok(_))), at > 0, "only the others repeat their writes: {put:?}");
        }
    });
}

#[test]
#[ignore = "gate"]
fn reads_of_a_paused_nodes_keys_succeed_at_once_through_the_others() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let layout = rig.layout(&nodes[0].address()).unwrap();
    let paused = layout.members.iter().find(|member| member.address.as_str() == nodes[2].address());
    let keys: Vec<String> = keys(&layout, paused.unwrap().id, true).take(20).collect();
    for key in &keys {
        let put = ask(&nodes[0].address(), &format!("PUT /v1/kv/{key}"), &[], b"apple").unwrap();
        assert_eq!(put.status, 204);
    }
    nodes[2].signal(Signal::STOP);
    // Before the others have found out that it hangs, each read would take 2 s and end with 504.
    std::thread::scope(|scope| {
        for (key, node) in keys.iter().zip(nodes[..2].iter().cycle()) {
            scope.spawn(move || {
                let got = ask(&node.address(), &format!("GET /v1/kv/{key}"), &[], b"").unwrap();
                assert_eq!((got.status, got.text()), (200, "apple"), "{key}");
            });
        }
    });
    nodes[2].signal(Signal::CONT);
}

/// Pauses the third node while clients write `old` through it, or through nodes that forward to it. After they have
/// given up, `new` is written through the first node. Then the third node resumes.
fn newer_write_stays(
    rig: &Rig,
    nodes: &[Node<'_>],
    through: &[&Node<'_>],
    patience: Duration,
    keys: &[String],
) {
    let (by_http, by_grpc) = keys.split_at(keys.len() / 2);
    let mut waiting = Vec::new();
    put_grpc(rig, through, by_grpc, patience, || {
        nodes[2].signal(Signal::STOP);
        let through = through.iter().cycle();
        waiting.extend(by_http.iter().zip(through).map(|(key, node)| put_http(node, key, "", "old")));
    });
    drop(waiting);
    let put = |node: &Node<'_>, key: &str, value: &str| {
        let answer = ask(&node.address(), &format!("PUT /v1/kv/{key}"), &[], value.as_bytes());
        answer.is_ok_and(|answer| answer.status == 204).then_some(())
    };
    for key in keys {
        until("a value is put through another node", || put(&nodes[0], key, "new"));
    }
    nodes[2].signal(Signal::CONT);
    // By then it has handled all requests that were waiting.
    until("the node that was stopped takes writes again", || put(&nodes[2], "last", "value"));
    for key in keys {
        let found = ask(&nodes[0].address(), &format!("GET /v1/kv/{key}"), &[], b"").unwrap();
        assert_eq!(found.text(), "new", "{key} after {patience:?}");
    }
}

#[test]
#[ignore = "gate"]
fn write_delayed_by_a_paused_node_does_not_replace_a_newer_one() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let layout = rig.layout(&nodes[0].address()).unwrap();
    let third = layout.members.iter().find(|m| m.address.as_str() == nodes[2].address()).unwrap().id;
    // These clients give up before the node would. Their closed connections tell it that they are gone.
    let others: Vec<String> = keys(&layout, third, false).take(8).collect();
    newer_write_stays(&rig, &nodes, &[&nodes[2]], Duration::from_millis(400), &others);
    let its: Vec<String> = keys(&layout, third, true).take(16).collect();
    newer_write_stays(&rig, &nodes, &[&nodes[2], &nodes[1]], Duration::from_secs(2), &its);
}

#[test]
#[ignore = "gate"]
fn conditional_writes_succeed_beside_a_paused_node_and_it_cannot_undo_them() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let layout = rig.layout(&nodes[0].address()).unwrap();
    let third = layout.members.iter().find(|m| m.address.as_str() == nodes[2].address()).unwrap().id;
    // The paused node coordinates some of the keys.
    let keys: Vec<String> =
        [true, false].into_iter().flat_map(|first| keys(&layout, third, first).take(4)).collect();
    let put = |node: &Node<'_>, key: &str, condition: &str, value: &str| {
        ask(&node.address(), &format!("PUT /v1/kv/{key}"), &[condition], value.as_bytes())
    };
    let versions: Vec<String> = keys
        .iter()
        .map(|key| put(&nodes[0], key, "if-none-match: *", "old").unwrap().header("etag").unwrap().to_owned())
        .collect();
    nodes[2].signal(Signal::STOP);
    // These requests wait in the paused node until it resumes. Only then does it notice that the clients have gone.
    let late: Vec<TcpStream> = std::iter::zip(&keys, &versions)
        .map(|(key, version)| put_http(&nodes[2], key, &format!("if-match: {version}\r\n"), "late"))
        .collect();
    for (key, version) in std::iter::zip(&keys, &versions) {
        until("a conditional write succeeds", || {
            let answer = put(&nodes[0], key, &format!("if-match: {version}"), "new").ok()?;
            // After an unknown outcome, the value may have been replaced already.
            matches!(answer.status, 204 | 412).then_some(())
        });
    }
    nodes[2].signal(Signal::CONT);
    until("the node that was paused takes writes again", || {
        put(&nodes[2], "last", "accept: */*", "value").is_ok_and(|answer| answer.status == 204).then_some(())
    });
    drop(late);
    for key in &keys {
        let found = ask(&nodes[0].address(), &format!("GET /v1/kv/{key}"), &[], b"").unwrap();
        assert_eq!(found.text(), "new", "{key}");
    }
}

#[test]
#[ignore = "gate"]
fn a_write_is_repeated_right_after_a_rolling_restart() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let config = ClientConfig { timeout: Duration::from_secs(20), ..ClientConfig::default() };
    let client = rig.client_with(&addresses(&nodes), config);
    let key = keys_of(&client, &nodes[0], 1).remove(0);
    // This makes the owners save marks that are ahead of their clocks.
    rig.wait(client.put(key.clone(), "0")).unwrap();
    for _ in 0..2 {
        let mut node = nodes.remove(1);
        node.stop();
        nodes.push(node.start_again());
        rig.settled(&nodes);
    }
    assert_eq!(rig.wait(client.increment(key.clone(), 1, None)).unwrap(), 1);
    nodes[0].signal(Signal::STOP);
    assert_eq!(rig.wait(client.increment(key, 1, None)).unwrap(), 2);
}

#[test]
#[ignore = "gate"]
fn tools_work_around_a_hanging_node() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    // Scans start at the member with the lowest id.
    let hangs = nodes.iter().min_by_key(|node| node.id()).unwrap();
    let peer = nodes.iter().find(|node| node.id() != hangs.id()).unwrap().address();
    let key = keys_of(&client, hangs, 1).remove(0);
    hangs.signal(Signal::STOP);
    let tool = |name, arguments: &[&str]| rig.tool(name, &[&["--peer", &peer], arguments].concat()).silent();
    tool("storeput", &[&key, "apple"]);
    assert_eq!(tool("storeget", &[&key]), "apple");
    assert_eq!(tool("storectl", &["ls"]), format!("{key}\n"));
}

/// Pauses a process for so long that this is an interruption, and runs `meanwhile` first.
fn interrupt<T>(process: &Node<'_>, meanwhile: impl FnOnce() -> T) -> T {
    process.signal(Signal::STOP);
    let stopped = Instant::now();
    let result = meanwhile();
    until("the pause is long enough", || (stopped.elapsed() >= INTERRUPTION).then_some(()));
    process.signal(Signal::CONT);
    result
}

#[test]
#[ignore = "gate"]
fn a_node_that_wakes_carries_out_no_command_that_was_sent_to_it_before() {
    let rig = Rig::new();
    let gate = rig.at(6379);
    let mut nodes = rig.ring_of(2);
    nodes.push(rig.node(
        "3",
        &rig.any_port(),
        &["--peer", &nodes[0].address(), "--gate", &format!("redis={gate}")],
    ));
    rig.settled(&nodes);
    let mut other = redis::connect(&nodes[0]);
    let mut used = redis::connect(&nodes[2]);
    let mut idle = redis::connect(&nodes[2]);
    let mut unused = redis::connect(&nodes[2]);
    assert_eq!([used.say("PING"), idle.say("PING")], ["PONG"; 2]);
    let senders = interrupt(&nodes[2], || {
        let mut senders = [used, redis::connect(&nodes[2]), redis::connect_to(&gate)];
        for sender in &mut senders {
            sender.send_packed_command(b"SET cart old\r\nSET session old\r\nFLUSHALL\r\n").unwrap();
        }
        until("a newer value is written", || (other.say("SET cart new") == "OK").then_some(()));
        senders
    });
    for mut sender in senders {
        assert_eq!(sender.next(), "closed");
    }
    assert_eq!([idle.next(), unused.next()], ["closed"; 2]);
    assert_eq!(redis::connect(&nodes[2]).say("PING"), "PONG");
    until("it has the newer value", || (other.say("MGET cart session") == "new nil").then_some(()));
}

#[test]
#[ignore = "gate"]
fn a_lone_node_keeps_its_connections_after_a_pause() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = redis::connect(&nodes[0]);
    interrupt(&nodes[0], || redis.send_packed_command(b"INCR n\r\n").unwrap());
    assert_eq!([redis.next(), redis.say("INCR n")], ["1", "2"]);
}

#[test]
#[ignore = "gate"]
fn a_gate_that_wakes_serves_only_the_clients_that_still_wait() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (gate, address) = gates::before(&rig, "simplestore", &nodes);
    gates::ready(&address);
    let set = |mut stream: TcpStream, key: &str, count: usize| {
        let close = if count == 1 { "connection: close\r\n" } else { "" };
        let request = format!("GET /set?{key}=old HTTP/1.1\r\nhost: {address}\r\n{close}\r\n");
        stream.write_all(request.repeat(count).as_bytes()).unwrap();
        stream
    };
    let accepted = [1, 2].map(|count| (connect(&address).unwrap(), count));
    gates::ready(&address);
    let waits = interrupt(&gate, || {
        let queued = [1, 2].map(|count| (connect(&address).unwrap(), count));
        for (stream, count) in accepted.into_iter().chain(queued) {
            drop(set(stream, "gone", count));
        }
        set(connect(&address).unwrap(), "waits", 1)
    });
    assert_eq!(answer(waits).unwrap().status, 200);
    assert_eq!(gates::get(&address, "/get/gone").status, 404);
}
