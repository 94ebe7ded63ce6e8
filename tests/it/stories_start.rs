//! How a ring starts when its nodes get no flags, and that none starts or grows by accident.

use crate::rig::load::Load;
use crate::rig::{Network, Node, Rig, Signal, addresses, program, until};
use serde_json::json;
use std::collections::BTreeSet;
use thrifty::core::ring::layout::Layout;
use thrifty::wire::channel;

#[test]
fn single_node_keeps_its_data_over_a_restart() {
    let rig = Rig::without_flags();
    let mut node = rig.plain("storeserver", &[]);
    node.says("started ring thrifty");
    assert_eq!(node.address(), "127.0.0.1:9900");
    assert_eq!(rig.tool("storeput", &["a", "apple"]).silent(), "");
    assert_eq!(
        rig.tool("storeget", &["a"]).silent(),
        "apple",
        "without a newline, because stdout is no terminal"
    );
    rig.tool("storeget", &["b"]).fails(1, &["no value under \"b\""]);
    node.interrupt();
    node.ends_well();

    let mut node = rig.plain("storeserver", &[]);
    node.says("resuming as a member of ring thrifty");
    let got = until("the key is there again", || {
        let ran = rig.tool("storeget", &["a"]);
        (ran.code == Some(0)).then_some(ran.stdout)
    });
    assert_eq!(got, b"apple");
    node.interrupt();
    node.ends_well();
}

#[test]
#[cfg(target_os = "linux")]
fn server_turns_huge_pages_off_for_its_process() {
    let rig = Rig::without_flags();
    let mut node = rig.plain("storeserver", &["--memory"]);
    node.says("started ring");
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}

#[track_caller]
fn stops_before_joining(mut node: Node<'_>, why: &str) {
    assert_eq!(node.end(), Some(4), "{}", node.stderr());
    for words in [why, "--peer 127.0.0.1:9900", "--bootstrap"] {
        node.says(words);
    }
}

#[test]
fn nodes_in_memory_and_on_disk_are_in_one_ring_only_with_a_peer() {
    for (first, second, why) in
        [(&[][..], &["--memory"][..], "on disk, and"), (&["--memory"], &[], "memory only, and")]
    {
        let rig = Rig::without_flags();
        let mut member = rig.plain("storeserver", &[first, &["--segments=16"]].concat());
        member.says("started ring");
        stops_before_joining(rig.plain("storeserver", second), why);
        assert_eq!(rig.layout(&member.address()).unwrap().epoch, 1);
        rig.plain("storeserver", &[second, &["--peer", "127.0.0.1:9900"]].concat()).says("joined ring");
    }
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "gate"]
fn node_joins_the_ring_of_another_user_only_with_a_peer() {
    const SETPRIV: &str = "/usr/bin/setpriv";
    const AS_NOBODY: [&str; 3] = ["--reuid=65534", "--regid=65534", "--clear-groups"];
    let switched = std::process::Command::new(SETPRIV).args(AS_NOBODY).arg("true").output();
    if !switched.is_ok_and(|ran| ran.status.success()) {
        return crate::rig::not_tested("the ring of another user, which needs root");
    }
    let rig = Rig::without_flags();
    // That user may not be able to enter the directory of the build.
    std::fs::copy(program("storeserver"), rig.data("storeserver")).unwrap();
    std::fs::set_permissions(rig.folder(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let mut theirs =
        rig.plain(SETPRIV, &[&AS_NOBODY[..], &["./storeserver", "--memory", "--segments=16"]].concat());
    theirs.says("started ring");
    stops_before_joining(rig.plain("storeserver", &["--memory"]), "belongs to another user");
    rig.plain("storeserver", &["--memory", "--peer", "127.0.0.1:9900"]).says("joined ring");
}

#[test]
fn last_node_on_disk_lets_the_node_in_memory_leave_first() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(1);
    let peer = nodes[0].address();
    nodes.push(rig.node("2", &rig.any_port(), &["--memory", "--peer", &peer]));
    rig.settled(&nodes);
    rig.tool("storeput", &["--peer", &peer, "a", "apple"]).silent();
    nodes[0].interrupt();
    nodes[0].says("it has the last copy on disk");
    nodes[1].interrupt();
    nodes.iter_mut().for_each(Node::ends_well);
    let again = [nodes.remove(0).start_again()];
    rig.settled(&again);
    assert_eq!(rig.tool("storeget", &["--peer", &peer, "a"]).silent(), "apple");
}

#[test]
#[ignore = "gate"]
fn first_node_that_has_lost_its_disk_makes_no_ring_on_a_network() {
    let Some(network) = Network::make(3) else { return };
    let rig = Rig::new();
    let start = |place: usize, options: &[&str]| {
        let options = [&["--insecure", "--segments", "64"], options].concat();
        rig.node_in(Some(&network.namespace(place)), &place.to_string(), &network.address(place), &options)
    };
    let mut nodes = vec![start(0, &[])];
    nodes.extend([1, 2].map(|place| start(place, &["--peer", &network.address(0)])));
    rig.settled(&nodes);
    rig.wait(rig.client(&addresses(&nodes)).put("a", "apple")).unwrap();
    let replace = format!("--replace={}", nodes[0].id());
    drop(nodes.remove(0));
    let makes_no_ring = |options: &[&str]| {
        let mut node = start(0, options);
        assert_eq!(node.end(), Some(4), "{}", node.stderr());
        node.says(&replace);
        assert!(!node.stderr().contains("started ring"), "{}", node.stderr());
    };
    for options in [&[][..], &["--bootstrap"]] {
        std::fs::remove_dir_all(rig.data("0")).unwrap();
        makes_no_ring(options);
    }

    // Nor at a later start, when the old ring doesn't call.
    nodes.iter().for_each(|node| node.signal(Signal::STOP));
    makes_no_ring(&[]);
    nodes.iter().for_each(|node| node.signal(Signal::CONT));

    nodes.push(start(0, &[&replace]));
    rig.settled(&nodes);
    assert_eq!(rig.tool("storeget", &["--peer", &network.address(0), "a"]).ok(), "apple");
}

/// The number of segment replicas that a change moves, and the lowest number that the new shares allow.
fn moved_and_least(before: &Layout, after: &Layout) -> (usize, usize) {
    let newcomers = |segment| {
        let old: BTreeSet<_> = before.current_owners(segment).collect();
        after.current_owners(segment).filter(|id| !old.contains(id)).count()
    };
    let share = |layout: &Layout, id| {
        layout.segments.all().filter(|s| layout.current_owners(*s).any(|o| o == id)).count()
    };
    let moved = after.segments.all().map(newcomers).sum();
    let least = after.ids().map(|id| share(after, id).saturating_sub(share(before, id))).sum();
    (moved, least)
}

/// Reads all keys that `storectl prime` stores: the letters with their words of the NATO alphabet.
fn reads_the_alphabet(rig: &Rig, node: &str) {
    let client = rig.client(&[node.to_owned()]);
    for letter in 'A'..='Z' {
        let found = rig.wait(client.get(letter.to_string())).unwrap().unwrap();
        assert!(found.value.starts_with(letter.to_string().as_bytes()), "{letter}: {found:?}");
    }
}

#[test]
#[ignore = "gate"]
fn three_nodes_without_flags_form_a_ring_and_a_fourth_joins_under_load() {
    let rig = Rig::without_flags();
    let mut nodes: Vec<Node<'_>> = Vec::new();
    for port in 9900..9903 {
        nodes.push(rig.plain("storeserver", &[]));
        assert_eq!(nodes.last().unwrap().address(), format!("127.0.0.1:{port}"));
    }
    nodes[1].says("joined ring thrifty of");
    nodes[2].says("joined ring thrifty of 3");
    rig.settled(&nodes);

    let status = until("all nodes answer in time", || {
        let status = rig.tool("storectl", &["status", "--json"]).json();
        if status["may_lose"] == 1 { Ok(status) } else { Err(status) }
    });
    let seen = json!([status["ring"], status["phase"], status["replicas"], status["may_lose"]]);
    assert_eq!(seen, json!(["thrifty", "stable", 3, 1]), "{status:#}");
    for node in status["nodes"].as_array().unwrap() {
        assert_eq!((&node["state"], &node["segments"]), (&json!("up"), &json!(1024)), "{node:#}");
    }
    rig.headline_ends_with(&nodes[0].address(), "ring thrifty: 3 nodes, 3 replicas, may lose 1");

    assert_eq!(rig.tool("storectl", &["prime"]).silent(), "stored 26 keys, A = Alpha to Z = Zulu\n");
    assert_eq!(rig.tool("storeget", &["N"]).silent(), "November");
    for node in &nodes {
        assert_eq!(rig.tool("storeget", &["--peer", &node.address(), "Q"]).silent(), "Quebec");
        through_one_node_only(&rig, &node.address());
    }

    let load = Load::start(&rig, &[nodes[0].address()]);
    let before = rig.layout(&nodes[0].address()).unwrap();
    nodes.push(rig.plain("storeserver", &[]));
    nodes[3].says("joined ring thrifty of 4");
    rig.settled(&nodes);
    load.goes_on(100);
    let after = rig.layout(&nodes[0].address()).unwrap();

    let shares = after.shares();
    assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1, "{shares:?}");
    let (moved, least) = moved_and_least(&before, &after);
    println!("the fourth node's join moved {moved} segment replicas, the least possible is {least}");
    assert_eq!(moved, least);

    let ledger = load.finish(&rig);
    ledger.nothing_failed();
    for node in &nodes {
        ledger.nothing_missing(&rig, &[node.address()]);
        reads_the_alphabet(&rig, &node.address());
    }
}

/// Reads all letters through one node, whichever nodes own them.
fn through_one_node_only(rig: &Rig, node: &str) {
    use thrifty::wire::store::{GetRequest, store_service_client::StoreServiceClient};
    rig.wait(async {
        let mut client = StoreServiceClient::new(channel::lazy(&node.parse().unwrap(), None));
        for letter in 'A'..='Z' {
            let request = GetRequest { key: letter.to_string().into(), ..GetRequest::default() };
            let got = client.get(request).await.unwrap().into_inner();
            assert!(
                got.value.starts_with(letter.to_string().as_bytes()),
                "{letter} by way of {node}: {got:?}"
            );
        }
    });
}

#[test]
#[ignore = "gate"]
fn location_nodes_started_like_the_predecessor_form_one_ring() {
    let rig = Rig::without_flags();
    let mut nodes = vec![rig.plain("location", &[])];
    assert_eq!(nodes[0].address(), "127.0.0.1:9900");
    nodes.push(rig.plain("location", &["localhost:9900", "9901"]));
    nodes.push(rig.plain("location", &["localhost:9901", "9902"]));
    assert_eq!(nodes[1].address(), "127.0.0.1:9901");
    assert_eq!(nodes[2].address(), "127.0.0.1:9902");
    rig.settled(&nodes);
    let status = rig.tool("storectl", &["--kind", "location", "status", "--json"]).json();
    assert_eq!(
        (status["nodes"].as_array().unwrap().len(), &status["phase"]),
        (3, &json!("stable")),
        "{status:#}"
    );
    let located = rig.tool("storectl", &["--kind", "location", "locate", "apple"]).silent();
    assert!(located.contains("127.0.0.1:99"), "{located}");
    rig.tool("storeget", &["a"]).fails(3, &["no node found", "storeserver"]);
    rig.tool("storeput", &["--peer", "127.0.0.1:9900", "a", "apple"]).fails(4, &["stores no keys"]);
    for node in &mut nodes {
        node.interrupt();
        node.ends_well();
    }
}

#[test]
#[ignore = "gate"]
fn a_node_whose_working_directory_was_deleted_opens_its_data() {
    let rig = Rig::new();
    let script = r#"mkdir gone && cd gone && rmdir ../gone && exec "$@""#;
    let (listen, data) = (rig.any_port(), rig.data("1").display().to_string());
    let server = [
        program("storeserver"),
        "--bootstrap",
        "--ring",
        rig.ring(),
        "--listen",
        &listen,
        "--data-dir",
        &data,
    ];
    rig.spawn("/bin/sh", &[&["-c", script, "sh"], &server[..]].concat()).says("started ring");
}
