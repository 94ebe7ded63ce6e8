//! Exports show one moment, and users read snapshots of their own keys only.

use super::{fill, signal};
use crate::rig::{Node, Rig, Signal, until};
use crate::tls;
use bytes::Bytes;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use thrifty::client::{Client, ClientConfig};
use thrifty::core::backup::Selection;
use thrifty::core::record::structure::{Entry, Kind, Structure};
use thrifty::core::replica::snapshots::{Priority, SnapshotAnswer, SnapshotAsk};
use thrifty::core::request::question::{Direction, Stretch};
use thrifty::core::tree::{TreeId, page_prefix};
use thrifty::wire::convert;
use thrifty::wire::store::{AskSnapshotRequest, ReadMembersRequest, TakeSnapshotsRequest};
use thrifty::wire::tls::Tls;
use tonic::Code;

/// Checks that these lines are what [`fill`] has stored with this letter.
#[track_caller]
fn assert_only(lines: &str, letter: &str) {
    assert_eq!(lines.lines().count(), 2000);
    assert!(lines.lines().all(|line| line.contains(&letter.repeat(5000))));
}

#[test]
#[ignore = "gate"]
fn export_has_nothing_that_is_written_while_it_runs() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let peer = nodes[0].address();
    fill(&rig, &peer, "a");
    // The tool waits for its reader.
    let mut tool = rig.tool_begun("storectl", &["--peer", &peer, "export"]);
    let mut output = BufReader::new(tool.stdout.take().unwrap());
    let mut lines = String::new();
    output.read_line(&mut lines).unwrap();
    fill(&rig, &peer, "b");
    output.read_to_string(&mut lines).unwrap();
    assert!(tool.wait().unwrap().success());
    assert_only(&lines, "a");
}

#[test]
#[ignore = "gate"]
fn resumed_export_keeps_its_moment_or_begins_again() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let peer = node.address();
    let export = ["--peer", &peer, "export", "--output", "all", "--resume"];
    let interrupt = || {
        let mut tool = rig.tool_begun("storectl", &export);
        while !rig.data("all.resume").exists() {
            assert_eq!(tool.try_wait().unwrap(), None);
        }
        signal(&tool, Signal::KILL);
        tool.wait().unwrap();
    };
    fill(&rig, &peer, "a");
    interrupt();
    fill(&rig, &peer, "b");
    // It shows its progress if it takes a few seconds.
    let resumed = rig.tool("storectl", &export);
    assert!(resumed.stderr.lines().all(|line| line.contains(" keys, ")), "{resumed:?}");
    assert!(resumed.ok().contains("of them earlier"));
    assert_only(&fs::read_to_string(rig.data("all")).unwrap(), "a");

    interrupt();
    let node = node.start_again();
    rig.settled(std::slice::from_ref(&node));
    fill(&rig, &peer, "c");
    let resumed = rig.tool("storectl", &export);
    assert!(resumed.stderr.contains("begins again"), "{resumed:?}");
    assert_eq!(resumed.ok().lines().count(), 1);
    assert_only(&fs::read_to_string(rig.data("all")).unwrap(), "c");
}

#[test]
#[ignore = "gate"]
fn without_snapshots_only_a_flag_allows_a_scan() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let peer = node.address();
    let tool = |arguments: &[&str]| {
        rig.tool("storectl", &[&["--peer", &peer, "--timeout", "1"], arguments].concat())
    };
    tool(&["put", "a", "apple"]).ok();

    // Other tools use all the snapshots that the node keeps.
    let client = rig.client(std::slice::from_ref(&peer));
    let mut store = rig.wait(async { client.store_at(&peer.parse().unwrap()) });
    let mut asks = Vec::new();
    while let Ok(taken) =
        rig.wait(store.take_snapshots(TakeSnapshotsRequest { keys: None, knows_trees: true }))
    {
        let ids = convert::snapshots(taken.into_inner()).unwrap().ids;
        asks.extend(
            ids.into_iter()
                .map(|(node, id)| convert::snapshot_ask_to(node, SnapshotAsk::Digests(id, Bytes::new()))),
        );
    }
    let using = rig.runtime().spawn(async move {
        for ask in asks.iter().cycle() {
            let _may_be_replaced = store.ask_snapshot(ask.clone()).await;
        }
    });

    let line = "{\"key\":\"a\",\"value\":\"apple\"}\n";
    tool(&["export"]).fails(3, &["too many backups", "--allow-scan"]);
    tool(&["backup", "b"]).fails(3, &["too many backups", "--allow-scan"]);
    assert_eq!(tool(&["export", "--consistency", "one"]).silent(), line);
    for (command, printed) in [(&["export"][..], line), (&["backup", "b"], "b has 1 key")] {
        let scanned = tool(&[command, &["--allow-scan"]].concat());
        assert!(scanned.stderr.contains("not of one moment"), "{scanned:?}");
        assert!(scanned.ok().starts_with(printed));
    }
    using.abort();
    assert!(rig.tool("storectl", &["restore", "b", "--check"]).ok().contains("so not as of one moment"));
    let said = rig.tool("storectl", &["--peer", &peer, "backup", "b"]).ok();
    assert!(said.contains("64 of 64 parts"), "no part of a scan is reused: {said}");
}

/// A ring with TLS, three keys, and two users: `jobs` may read `jobs/`, and `first` all of database 0.
fn ring_with_users(rig: &Rig) -> Vec<Node<'_>> {
    let nodes = tls::ring(rig);
    let peer = nodes[0].address();
    let admin = ["--peer", &peer, "--tls", "certs/admin"];
    let lines = r#"{"key":"jobs/1","value":"a"}
{"key":"secret","value":"b"}
{"database":1,"key":"jobs/1","value":"c"}"#;
    rig.tool_fed("storectl", &[&admin[..], &["import"]].concat(), lines.as_bytes()).ok();
    for (name, limit) in [("jobs", ["--prefix", "jobs/"]), ("first", ["--database", "0"])] {
        let add = ["user", "add", name, "--right", "read", "--save", name];
        rig.tool("storectl", &[&admin[..], &add, &limit].concat()).ok();
    }
    nodes
}

#[test]
fn user_exports_the_keys_that_it_may_read() {
    let rig = Rig::new();
    let nodes = ring_with_users(&rig);
    let peer = nodes[0].address();
    let tool = |who: &str, arguments: &[&str]| {
        rig.tool("storectl", &[&["--peer", &peer, "--tls", who], arguments].concat())
    };
    assert_eq!(tool("jobs", &["export", "jobs/"]).silent(), "{\"key\":\"jobs/1\",\"value\":\"a\"}\n");
    assert_eq!(tool("first", &["export", "--database", "0"]).silent().lines().count(), 2);
    assert_eq!(tool("certs/client", &["export"]).silent().lines().count(), 3);
    for who in ["jobs", "first"] {
        for command in [&["export"][..], &["export", "--allow-scan"], &["export", "--database", "1"]] {
            tool(who, command).fails(4, &["may not read"]);
        }
    }
}

#[test]
#[ignore = "gate"]
fn user_gets_nothing_else_from_a_snapshot() {
    let rig = Rig::new();
    let nodes = ring_with_users(&rig);
    let peer = nodes[0].address();
    let config = ClientConfig { tls: Some(Tls::open(rig.data("first")).unwrap()), ..ClientConfig::default() };
    let client = rig.client_with(std::slice::from_ref(&peer), config);
    let mut store = rig.wait(async { client.store_at(&peer.parse().unwrap()) });
    let own = convert::selection_to(&Selection { prefix: Bytes::new(), is_one_database: true });
    let all = rig.wait(store.take_snapshots(TakeSnapshotsRequest::default()));
    assert_eq!(all.unwrap_err().code(), Code::PermissionDenied);
    let taken = until("the nodes take snapshots", || {
        rig.wait(store.take_snapshots(TakeSnapshotsRequest { keys: Some(own.clone()), knows_trees: true }))
            .ok()
    });
    let snapshots = convert::snapshots(taken.into_inner()).unwrap();
    assert!(snapshots.layout.users.all.is_empty());

    // The called node passes most of these requests on.
    for (node, id) in snapshots.ids {
        let mut ask = |ask, keys| {
            let request = AskSnapshotRequest { keys, ..convert::snapshot_ask_to(node, ask) };
            let response = rig.wait(store.ask_snapshot(request)).map_err(|status| status.code())?;
            Ok(convert::snapshot_answer(response.into_inner()).unwrap())
        };
        let raise = SnapshotAsk::Raise(snapshots.layout.ring, snapshots.layout.epoch, Priority::Admin);
        assert_eq!(ask(raise, Some(own.clone())), Err(Code::PermissionDenied));
        for slot in snapshots.layout.slots(node) {
            let stretch = Stretch {
                segment: slot.segment,
                prefix: Bytes::new(),
                after: Bytes::new(),
                direction: Direction::Forward,
                keys_only: false,
                max_bytes: 0,
            };
            let page = SnapshotAsk::Page(id, stretch);
            assert_eq!(ask(page.clone(), None), Err(Code::PermissionDenied));
            let Ok(SnapshotAnswer::Page(page)) = ask(page, Some(own.clone())) else { panic!("no page") };
            assert!(page.records.iter().all(|(key, _)| key == "jobs/1" || key == "secret"), "{page:?}");
        }
    }
}

/// The lines that import a hash of 1.2 MB.
fn lines_of_large_hash(key: &str) -> String {
    let value = vec![b'x'; 600_000];
    let line = |name: &str, mark: &str| {
        let entries = vec![Entry { value: &value, ..Entry::named(name.as_bytes()) }];
        let value = thrifty::wire::text::bytes::base64(&Structure { kind: Kind::Hash, entries }.encode());
        let content_type = format!("{};members={mark}", Kind::Hash.content_type());
        serde_json::json!({ "key": key, "value_base64": value, "content_type": content_type })
    };
    format!("{}\n{}\n", line("a", "0..1"), line("b", "1..2;last"))
}

#[test]
#[ignore = "gate"]
fn user_gains_nothing_by_the_key_of_a_page_or_the_id_of_a_snapshot() {
    let rig = Rig::new();
    let nodes = ring_with_users(&rig);
    let peer = nodes[0].address();
    let lines = lines_of_large_hash("jobs/large") + &lines_of_large_hash("salaries");
    rig.tool_fed("storectl", &["--peer", &peer, "--tls", "certs/admin", "import"], lines.as_bytes()).ok();
    let clients = ["certs/admin", "jobs", "first"].map(|who| {
        let config = ClientConfig { tls: Some(Tls::open(rig.data(who)).unwrap()), ..ClientConfig::default() };
        rig.client_with(std::slice::from_ref(&peer), config)
    });
    let [admin, jobs, first] = &clients;
    let keys = Some(convert::selection_to(&Selection { prefix: "jobs/".into(), is_one_database: true }));
    let store = |client: &Client| rig.wait(async { client.store_at(&peer.parse().unwrap()) });
    let take = |client| {
        let request = TakeSnapshotsRequest { keys: keys.clone(), knows_trees: true };
        let taken = until("the nodes take snapshots", || {
            rig.wait(store(client).take_snapshots(request.clone())).ok()
        });
        convert::snapshots(taken.into_inner()).unwrap()
    };
    let ask = |client, node, ask| {
        let request = AskSnapshotRequest { keys: keys.clone(), ..convert::snapshot_ask_to(node, ask) };
        let response = rig.wait(store(client).ask_snapshot(request)).map_err(|status| status.code())?;
        Ok::<_, Code>(convert::snapshot_answer(response.into_inner()).unwrap())
    };
    let head = ReadMembersRequest { key: "jobs/large".into(), head_only: true, ..Default::default() };
    let own_tree = rig.wait(store(jobs).read_members(head)).unwrap().into_inner().tree;

    // An administrator lists all pages, and tells the user their keys.
    let snapshots = until("no late entry of the import has spoiled a segment of a snapshot", || {
        let taken = take(jobs);
        let are_whole = taken.ids.iter().all(|(&node, &id)| {
            let digests = ask(admin, node, SnapshotAsk::Digests(id, Bytes::new()));
            matches!(digests, Ok(SnapshotAnswer::Digests(all)) if all.len() == taken.layout.slots(node).len())
        });
        are_whole.then_some(taken)
    });
    let mut served = 0;
    let mut refused = 0;
    for (&node, &id) in &snapshots.ids {
        for slot in snapshots.layout.slots(node) {
            let page = |prefix| {
                let stretch = Stretch {
                    segment: slot.segment,
                    prefix,
                    after: Bytes::new(),
                    direction: Direction::Forward,
                    keys_only: false,
                    max_bytes: 1 << 20,
                };
                SnapshotAsk::Page(id, stretch)
            };
            let Ok(SnapshotAnswer::Page(all)) = ask(admin, node, page(page_prefix().into())) else {
                panic!("no page")
            };
            for (key, _) in all.records {
                let is_own = convert::id_bytes(TreeId::of_key(&key).unwrap().0) == own_tree;
                let answer = ask(jobs, node, page(key)).map(drop);
                assert_eq!(answer, if is_own { Ok(()) } else { Err(Code::PermissionDenied) });
                served += usize::from(is_own);
                refused += usize::from(!is_own);
            }
        }
    }
    assert!(served > 0 && refused > 0);

    for other in [admin, first] {
        let (node, id) = take(other).ids.pop_first().unwrap();
        assert_eq!(ask(jobs, node, SnapshotAsk::Drop(id)), Err(Code::PermissionDenied));
        assert_eq!(ask(other, node, SnapshotAsk::Drop(id)), Ok(SnapshotAnswer::Done));
    }
}
