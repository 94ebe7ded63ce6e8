//! What the Rust client does in the background, and how long its callers wait.

use crate::rig::{Node, Rig, Signal, addresses, until};
use futures_util::future::join_all;
use std::net::TcpListener;
use std::pin::pin;
use std::time::{Duration, Instant};
use thrifty::client::{Client, ClientConfig, ClientError, Done, Item, ScanOptions};
use thrifty::wire::location::GetLayoutRequest;

/// Some keys whose first coordinator is this node.
pub(crate) fn keys_of(client: &Client, node: &Node<'_>, count: usize) -> Vec<String> {
    let (layout, address) = (client.layout(), node.address());
    let keys = (0..).map(|n| format!("key {n}")).filter(|key| {
        let first = layout.coordinators(layout.segment(key.as_bytes()))[0];
        layout.member(first).unwrap().address.as_str() == address
    });
    keys.take(count).collect()
}

#[test]
fn client_fetches_newer_layouts_in_the_background() {
    let rig = Rig::new();
    // The client asks this address for layouts first, and never gets a reply.
    let silent = TcpListener::bind(rig.any_port()).unwrap();
    let mut nodes = rig.ring_of(1);
    let seeds = [silent.local_addr().unwrap().to_string(), nodes[0].address()];
    let client = rig.client(&seeds);
    let before = client.layout().epoch;
    nodes.push(rig.join("2", &seeds[1]));
    rig.settled(&nodes);
    rig.wait(client.put("a", "apple")).unwrap();
    // So the request did not wait for the layout. The client fetches it in the background.
    assert_eq!(client.layout().epoch, before);
    until("the client learns the layout", || (client.layout().epoch > before).then_some(()));
}

#[test]
fn request_ends_in_time_if_no_layout_can_be_fetched() {
    let rig = Rig::new();
    let silent = [(); 10].map(|()| TcpListener::bind(rig.any_port()).unwrap());
    let mut nodes = rig.ring_of(2);
    let mut seeds: Vec<String> = silent.iter().map(|at| at.local_addr().unwrap().to_string()).collect();
    seeds.extend(addresses(&nodes));
    let timeout = Duration::from_millis(200);
    let client = rig.client_with(&seeds, ClientConfig { timeout, ..ClientConfig::default() });
    let dead = nodes.pop().unwrap();
    let gone = dead.address();
    drop(dead);
    rig.sees_down(&nodes[0].address(), &gone);
    let node = nodes[0].address().parse().unwrap();
    let asked = GetLayoutRequest { have_epoch: u64::MAX, ..Default::default() };
    let told = rig.wait(async { client.location_at(&node).get_layout(asked).await }).unwrap().into_inner();
    assert_eq!(
        (told.layout, told.unresponsive.len()),
        (None, 1),
        "unresponsive members are listed with or without a layout"
    );
    // One of two owners is down. The other one refuses at once, and says that nothing was done.
    let key = keys_of(&client, &nodes[0], 1).remove(0);
    let began = Instant::now();
    let refused = rig.wait(client.put(key, "value")).unwrap_err();
    // Fetching a layout takes a second for each address that never replies.
    assert!(began.elapsed() < Duration::from_secs(5), "{:?} for {refused}", began.elapsed());
}

#[test]
fn write_that_reached_no_node_is_reported_as_not_done() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(1);
    let timeout = Duration::from_millis(200);
    let client = rig.client_with(&addresses(&nodes), ClientConfig { timeout, ..ClientConfig::default() });
    nodes[0].kill();
    let refused = rig.wait(client.put("a", "apple")).unwrap_err();
    assert!(matches!(refused, ClientError::Unavailable(_)), "{refused:?}");
}

#[test]
fn read_is_retried_on_another_node_when_its_connection_breaks() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    let (keys, elsewhere) = (keys_of(&client, &nodes[0], 40), keys_of(&client, &nodes[1], 1).remove(0));
    rig.wait(join_all(keys.iter().map(|key| client.put(key.clone(), "apple"))));
    // Requests that are sent to this node now are pending when it dies.
    nodes[0].signal(Signal::STOP);
    rig.wait(async {
        let (read, written) = keys.split_at(20);
        let reads = join_all(read.iter().map(|key| client.get(key.clone())));
        let writes = join_all(written.iter().map(|key| client.put(key.clone(), "pear")));
        let mut both = pin!(futures_util::future::join(reads, writes));
        for _ in 0..20 {
            tokio::select! {
                _ = &mut both => panic!("a node that hangs has answered"),
                // When this reply arrives, the earlier requests have been sent.
                found = client.get(elsewhere.clone()) => assert!(found.unwrap().is_none()),
            }
        }
        nodes[0].kill();
        let (reads, writes) = both.await;
        reads.into_iter().for_each(|found| assert_eq!(found.unwrap().unwrap().value, "apple"));
        for written in writes.into_iter().filter_map(Result::err) {
            assert!(matches!(written, ClientError::OutcomeUnknown(_)), "{written:?}");
            assert!(written.to_string().contains("broke"), "{written}");
        }
    });
}

#[test]
fn client_reports_the_nodes_reason_for_a_missing_quorum() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let config = ClientConfig { timeout: Duration::from_secs(2), ..ClientConfig::default() };
    let client = rig.client_with(&addresses(&nodes), config);
    let key = keys_of(&client, &nodes[0], 1).remove(0);
    nodes[1..].iter().for_each(|node| node.signal(Signal::STOP));
    let refused = rig.wait(client.get(key));
    nodes[1..].iter().for_each(|node| node.signal(Signal::CONT));
    let refused = refused.unwrap_err();
    assert!(refused.to_string().contains("too few owners"), "{refused}");
    assert!(matches!(refused, ClientError::Unavailable(_)), "a failed read has no effect: {refused:?}");
}

#[test]
fn read_succeeds_although_its_first_node_hangs() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    let key = keys_of(&client, &nodes[0], 1).remove(0);
    rig.wait(client.put(key.clone(), "apple")).unwrap();
    nodes[0].signal(Signal::STOP);
    assert_eq!(rig.wait(client.get(key)).unwrap().unwrap().value, "apple");
}

#[test]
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
    let began = Instant::now();
    assert_eq!(tool("storectl", &["ls"]), format!("{key}\n"));
    // It took eight seconds when the client waited for the hanging node.
    assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
}

#[test]
fn connecting_waits_for_a_busy_node() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    node.signal(Signal::STOP);
    let config = ClientConfig { timeout: Duration::from_secs(20), ..ClientConfig::default() };
    let connecting = rig.runtime().spawn(Client::connect(vec![node.address().parse().unwrap()], config));
    // Longer than a single question may take.
    std::thread::sleep(Duration::from_millis(2_500));
    assert!(!connecting.is_finished());
    node.signal(Signal::CONT);
    rig.wait(connecting).unwrap().unwrap();
}

#[test]
fn client_avoids_another_ring_at_the_address_of_a_member() {
    let rig = Rig::new();
    let mut nodes = rig.ring_in_memory(&[]);
    let [client, scans, batches] = [(); 3].map(|()| rig.client(&addresses(&nodes)));
    let (ring, keys) = (client.layout().ring, keys_of(&client, &nodes[0], 20));
    rig.wait(client.put(keys[0].clone(), "old")).unwrap();
    nodes[0].kill();
    let other = [rig.node("other", &nodes[0].address(), &["--memory", "--bootstrap", "--allow-second-ring"])];
    rig.settled(&other);

    for key in &keys {
        rig.wait(client.put(key.clone(), "new")).unwrap();
    }
    assert_eq!(count_keys(&rig, &rig.client(&addresses(&other))), 0, "writes went to the other ring");
    let found = rig.wait(batches.batch(vec![Item::Get(keys[0].clone().into())]));
    assert!(matches!(found[..], [Ok(Done::Got(Some(_)))]), "{found:?}");
    // Scans go to the members in turn.
    for _ in &nodes {
        assert_eq!(count_keys(&rig, &scans), keys.len());
    }
    assert_eq!(client.layout().ring, ring);
}

#[test]
fn client_moves_to_a_new_ring_only_when_its_own_is_gone() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let client = rig.client(&addresses(&nodes));
    let config = ClientConfig { timeout: Duration::from_secs(4), ..ClientConfig::default() };
    let impatient = rig.client_with(&addresses(&nodes), config);
    nodes[1].signal(Signal::STOP);
    nodes[0].kill();
    let new = [rig.node("new", &nodes[0].address(), &["--memory", "--bootstrap"])];
    rig.settled(&new);
    let refused = rig.wait(impatient.get("a")).unwrap_err();
    assert!(matches!(refused, ClientError::Unavailable(_)), "{refused:?}");

    nodes[1].kill();
    rig.wait(client.put("a", "apple")).unwrap();
    assert_eq!(client.layout().ring, rig.layout(&new[0].address()).unwrap().ring);
}

fn count_keys(rig: &Rig, client: &Client) -> usize {
    let mut scan = client.scan(ScanOptions::default());
    std::iter::from_fn(|| rig.wait(scan.next())).map(Result::unwrap).count()
}
