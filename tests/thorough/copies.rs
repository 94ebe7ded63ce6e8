//! Everyday acts cost no copy that the ring can't spare, and all reports agree on the copies that it has.

use crate::damage::flip_text;
use crate::rig::http::ask;
use crate::rig::http::metrics;
use crate::rig::{Node, Ran, Rig, Signal, addresses, not_tested, until};
use futures_util::future::join_all;
use serde_json::Value;
use std::fs;
use thrifty::wire::store::ScrubRequest;

fn ctl(rig: &Rig, node: &Node<'_>, arguments: &[&str]) -> Ran {
    rig.tool("storectl", &[&["--peer", &node.address()], arguments].concat())
}

fn printed(ran: Ran) -> String {
    String::from_utf8(ran.stdout).unwrap()
}

/// Waits until the metrics and the status have these numbers: may lose, segments that lack a copy, segments without a
/// quorum. `status`, `doctor` and the page have to say these words.
#[track_caller]
fn all_agree(rig: &Rig, node: &Node<'_>, numbers: [u32; 3], words: &str) {
    until(format!("all reports say {numbers:?} and {words:?}"), || {
        let (metrics, status) = (metrics(node), printed(ctl(rig, node, &["status", "--json"])));
        let status: Value = serde_json::from_str(&status).unwrap_or_default();
        let counted = [
            ["nodes_may_fail", "segments_without_all_owners", "segments_without_quorum"]
                .map(|name| metrics.get(&format!("thrifty_{name}")).copied()),
            ["may_lose", "segments_without_all_owners", "segments_without_quorum"]
                .map(|name| status[name].as_f64()),
        ];
        let page = ask(&node.address(), "GET /", &["Accept: text/html"], b"").unwrap().text().to_owned();
        let texts = [printed(ctl(rig, node, &["status"])), printed(ctl(rig, node, &["doctor"])), page];
        let agree =
            counted == [numbers.map(|it| Some(it.into())); 2] && texts.iter().all(|it| it.contains(words));
        if agree { Ok(()) } else { Err(format!("{counted:?} {texts:?}")) }
    });
}

#[test]
fn all_reports_agree_while_nodes_stop_and_are_removed() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    nodes[2].kill();
    rig.sees_down(&nodes[0].address(), &nodes[2].address());
    all_agree(&rig, &nodes[0], [0, 64, 0], "64 of 64 segments have fewer than 3 good copies: bring all");
    until("doctor explains why the node stays", || {
        printed(ctl(&rig, &nodes[0], &["doctor"])).contains("no other node can take its copies").then_some(())
    });
    ctl(&rig, &nodes[0], &["remove", &nodes[2].id()]).ok();
    rig.settled(&nodes[..2]);
    all_agree(&rig, &nodes[0], [0, 64, 0], "fewer than 3 good copies: start 1 more node");
    let stopped = ctl(&rig, &nodes[1], &["shutdown"]);
    assert!(
        stopped.code == Some(0) && stopped.stderr.contains("64 of 64 segments have no quorum"),
        "{stopped:?}"
    );
    nodes[1].ends_well();
    all_agree(
        &rig,
        &nodes[0],
        [0, 64, 64],
        "no quorum as seen from here, and the state of 1 node is unknown",
    );
}

#[test]
fn a_leave_does_not_take_the_last_good_copy_of_a_value() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let value = "precious".repeat(256);
    rig.wait(rig.client(&addresses(&nodes)).put("cold", value.clone())).unwrap();
    ctl(&rig, &nodes[0], &["scrub"]).ok();
    flip_text(&rig, "1", &value);
    nodes[1].interrupt();
    nodes[1].says("\nleft\n");
    rig.settled(&nodes[..1]);
    assert_eq!(rig.tool("storeget", &["--peer", &nodes[0].address(), "cold"]).ok().trim(), value);
}

#[test]
fn a_node_that_gives_up_its_leave_says_what_is_at_risk() {
    let rig = Rig::new();
    let mut first = rig.first();
    let mut second = rig.node("2", &rig.any_port(), &["--peer", &first.address(), "--leave-timeout", "0"]);
    rig.settled_at(&[first.address(), second.address()]);
    second.interrupt();
    second.ends_well();
    second.says("(--leave-timeout). Without it, 64 of 64 segments have no quorum");
    first.still_runs();
}

#[test]
fn a_node_is_not_ready_while_it_heals_unless_that_cannot_finish() {
    let rig = Rig::new();
    if fs4::available_space(rig.folder()).unwrap() > 1000 << 30 {
        return not_tested("a node that heals without space, because the disk is larger than any reserve");
    }
    let mut nodes = rig.ring_of(3);
    ctl(&rig, &nodes[0], &["prime"]).ok();
    ctl(&rig, &nodes[0], &["scrub"]).ok();
    let mut damaged = nodes.pop().unwrap();
    damaged.stop();
    fs::remove_file(rig.data("3").join("engine/tree/current")).unwrap();
    // Without space it copies nothing, and it takes a minute to call that stuck.
    let mut damaged = rig.node("3", &damaged.address(), &["--disk-reserve", "1024GiB"]);
    let says = |node: &Node<'_>, status, words: &str| {
        until(format!("/readyz says {words:?}"), || {
            let answer = ask(&node.address(), "GET /readyz", &[], b"").ok()?;
            (answer.status == status && answer.text().contains(words)).then_some(())
        })
    };
    says(&damaged, 503, "this node heals");
    says(&nodes[0], 200, "ok");
    all_agree(&rig, &nodes[0], [0, 64, 0], "free some space on the node that heals");

    let mut store = rig.client(&addresses(&nodes)).store_at(&nodes[0].address().parse().unwrap());
    let scrub = rig.wait(async { store.scrub(ScrubRequest {}).await?.into_inner().message().await });
    assert_eq!(scrub.unwrap().map(|said| (said.waits, said.scrubbed)), Some((true, 0)));

    nodes[1].signal(Signal::STOP);
    damaged.says("can't go on");
    says(&damaged, 200, "ok");
    assert_eq!(metrics(&damaged)["thrifty_healing_stuck"], 1.0);
}

#[test]
fn a_ring_of_three_removes_a_member_before_garbage_fills_a_node() {
    let rig = Rig::new();
    let soon = ["--remove-after", "5s", "--collect-every", "1"];
    let node = |name, options: &[&str]| rig.node(name, &rig.any_port(), &[&soon, options].concat());
    let mut nodes = vec![node("1", &["--bootstrap", "--memory", "--max-memory", "4MiB"])];
    let peer = nodes[0].address();
    nodes.extend(["2", "3"].map(|name| node(name, &["--peer", &peer])));
    rig.settled(&nodes);
    nodes[2].kill();
    rig.sees_down(&peer, &nodes[2].address());
    let client = rig.client(&addresses(&nodes[..2]));
    let delete = async |worker: usize| {
        for at in 0..200 {
            client.delete(format!("{worker}{at:01000}")).await.unwrap();
        }
    };
    rig.wait(join_all((0..8).map(delete)));
    nodes[0].says("deleted keys threaten to fill this node");
    nodes[0].says("was removed, as it is down");
    until("it forgets the deleted keys", || (metrics(&nodes[0])["thrifty_data_bytes"] == 0.0).then_some(()));
    assert!(!nodes[0].stderr().contains("nearly full"), "{}", nodes[0].stderr());
}
