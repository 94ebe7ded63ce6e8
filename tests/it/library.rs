//! The ring as a library: owners of keys, what members announce, and programs with data of their own.

use crate::rig::http::ask;
use crate::rig::{Node, Rig, until};
use futures_util::FutureExt;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use thrifty::location::{Announcement, Departure, OwnershipChanges, Segment};
use thrifty::node::{self, Extras, NodeError};
use thrifty::wire::channel;
use thrifty::wire::location::LocateRequest;
use thrifty::wire::location::location_service_client::LocationServiceClient;
use thrifty::{Location, LocationConfig};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// A node inside the test, with the segments that its changes add up to.
struct Worker {
    location: Location,
    running: JoinHandle<Result<Departure, NodeError>>,
    changes: OwnershipChanges,
    owned: BTreeSet<Segment>,
    lost: usize,
}

impl Worker {
    /// Starts a node that announces its number as its service. Without others, it makes a ring.
    fn start(rig: &Rig, others: &[Worker]) -> Worker {
        let peers: Vec<_> = others.iter().map(|other| other.location.address().clone()).collect();
        let (ring_name, bootstrap) = (rig.ring().to_owned(), peers.is_empty());
        let config = LocationConfig { ring_name, bootstrap, peers, ..LocationConfig::default() };
        let announcement = Announcement::default().with_service(others.len().to_string()).unwrap();
        let (location, running) = rig.wait(async {
            let listener = TcpListener::bind(rig.any_port()).await.unwrap();
            node::spawn(listener, config, Extras::default().announce(announcement)).unwrap()
        });
        Worker { changes: location.ownership_changes(), location, running, owned: BTreeSet::new(), lost: 0 }
    }

    /// Applies the changes that are there, and returns whether more may come.
    fn follow(&mut self) -> bool {
        while let Some(change) = self.changes.next().now_or_never() {
            let Some(change) = change else { return false };
            assert!(change.gained.iter().all(|segment| self.owned.insert(*segment)));
            assert!(change.lost.iter().all(|segment| self.owned.remove(segment)));
            self.lost += change.lost.len();
        }
        true
    }
}

/// Waits until the workers are a settled ring and agree on all owners. Returns how many segments they have lost since
/// the last call.
fn agree(rig: &Rig, workers: &mut [Worker]) -> usize {
    rig.settled_at(&workers.iter().map(|worker| worker.location.address().to_string()).collect::<Vec<_>>());
    assert!(workers.iter_mut().all(Worker::follow));
    assert_eq!(workers.iter().map(|worker| worker.owned.len()).sum::<usize>(), 1024);
    for key in (0..100).map(|n| format!("job {n}")) {
        let segment = workers[0].location.segment(&key).unwrap();
        let number = workers.iter().position(|worker| worker.owned.contains(&segment)).unwrap();
        for (at, Worker { location, .. }) in workers.iter().enumerate() {
            assert_eq!(location.is_mine(&key), at == number);
            let owner = until("the owner's service is known", || {
                location.owner(&key).filter(|owner| owner.announcement.service().is_some())
            });
            let expected = &workers[number].location;
            assert_eq!((owner.id, &owner.address), (expected.me(), expected.address()));
            assert_eq!(owner.announcement.service(), Some(&*number.to_string()));
        }
    }
    workers.iter_mut().map(|worker| std::mem::take(&mut worker.lost)).sum()
}

#[test]
#[ignore = "gate"]
fn workers_agree_on_owners_and_only_the_share_of_one_moves() {
    let rig = Rig::new();
    let mut workers = Vec::new();
    for lost in [0, 512, 341, 256, 204, 170] {
        workers.push(Worker::start(&rig, &workers));
        assert_eq!(agree(&rig, &mut workers), lost);
    }

    let mut leaver = workers.pop().unwrap();
    rig.wait(leaver.location.leave());
    assert_eq!(rig.wait(&mut leaver.running).unwrap().unwrap(), Departure::Left);
    assert_eq!((leaver.follow(), leaver.owned.len()), (false, 0));
    assert_eq!(agree(&rig, &mut workers), 0);

    // Its last layout still gives it segments.
    let mut crashed = workers.pop().unwrap();
    crashed.running.abort();
    assert!(rig.wait(&mut crashed.running).is_err());
    assert_eq!((crashed.follow(), crashed.owned.len()), (false, 0));
    assert!((0..100).all(|n| !crashed.location.is_mine([n]) && crashed.location.owner([n]).is_none()));
    assert_eq!(agree(&rig, &mut workers), 0);
}

/// Starts the program `location` with its state in a folder of this name.
fn location<'r>(rig: &'r Rig, name: &str, listen: &str, options: &[&str]) -> Node<'r> {
    let place = ["--listen", listen, "--ring", rig.ring(), "--data-dir", name, "--remove-after", "1h"];
    rig.spawn("location", &[&place, options].concat())
}

fn get(address: &str, path: &str) -> Value {
    serde_json::from_slice(&ask(address, &format!("GET {path}"), &[], b"").unwrap().body).unwrap()
}

/// Waits until a node says over HTTP that the owner at an address announces this.
#[track_caller]
fn knows(node: &Node<'_>, address: &str, service: &str, labels: &Value) {
    until(format!("{} knows {service}", node.address()), || {
        let located = get(&node.address(), "/v1/locate/a/b");
        let owner = located["owners"].as_array().unwrap().iter().find(|owner| owner["address"] == address);
        let is_known = owner.is_some_and(|owner| owner["service"] == service && owner["labels"] == *labels);
        if is_known { Ok(()) } else { Err(located) }
    });
}

#[test]
fn announcements_are_shown_everywhere_and_follow_restarts() {
    let rig = Rig::new();
    let options = ["--bootstrap", "--segments", "64", "--service", "http://a:80", "--label", "v=1,rack=r=7"];
    let first = location(&rig, "1", &rig.any_port(), &options);
    let peer = first.address();
    let mut nodes = [first, location(&rig, "2", &rig.any_port(), &["--peer", &peer])];
    rig.settled(&nodes);
    let other = nodes[1].address();
    knows(&nodes[1], &peer, "http://a:80", &json!({ "v": "1", "rack": "r=7" }));

    let storectl = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &other], arguments].concat());
    for arguments in [&["locate", "a/b"][..], &["ring"]] {
        let printed = storectl(arguments).silent();
        assert_eq!(printed.matches("http://a:80 rack=r=7 v=1").count(), 1, "{printed}");
    }
    for (path, arguments) in [
        ("/v1/locate/a/b", &["locate", "a/b", "--json"][..]),
        ("/v1/locate?key=a%2Fb", &["locate", "a/b", "--json"]),
        ("/v1/ring", &["ring", "--json"]),
    ] {
        until(path, || (get(&other, path) == storectl(arguments).json()).then_some(()));
    }
    for path in ["/v1/locate", "/v1/locate/", "/v1/locate/a?key=a", "/v1/locate/a?ttl=1", "/v1/locate/%"] {
        assert_eq!(ask(&other, &format!("GET {path}"), &[], b"").unwrap().status, 400, "{path}");
    }
    let located = rig.wait(async {
        let mut client = LocationServiceClient::new(channel::lazy(&other.parse().unwrap(), None));
        client.locate(LocateRequest { key: "a/b".into() }).await.unwrap().into_inner()
    });
    let both = located.owners.iter().zip(&located.announcements);
    let both: BTreeSet<_> =
        both.map(|(owner, its)| (&*owner.address, &*its.service, its.labels.len())).collect();
    assert_eq!(both, BTreeSet::from([(&*peer, "http://a:80", 2), (&*other, "", 0)]));

    // No layout changes here: the member is the same.
    nodes[0].kill();
    nodes[0] = location(&rig, "1", &peer, &["--service", "b:81"]);
    knows(&nodes[1], &peer, "b:81", &json!({}));
    nodes[1].kill();
    nodes[1] = location(&rig, "2", &other, &[]);
    rig.settled(&nodes);
    knows(&nodes[1], &peer, "b:81", &json!({}));
}

#[test]
fn invalid_announcement_is_a_usage_error() {
    let rig = Rig::new();
    let (long, many) = ("x".repeat(1025), (0..17).map(|n| format!("{n}=,")).collect::<String>() + "a=b");
    for (option, value, why) in [
        ("--service", "a\nb", "control character"),
        ("--service", &long, "1024 bytes"),
        ("--label", "a", "NAME=VALUE"),
        ("--label", "a b=c", "not the name of a label"),
        ("--label", "a=b,a=c", "given twice"),
        ("--label", &many, "16 labels"),
    ] {
        let ran = rig.tool("location", &["--print-config", option, value]);
        assert!(ran.code == Some(2) && ran.stderr.contains(why), "{ran:?}");
    }
}
