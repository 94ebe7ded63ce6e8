//! A rolling upgrade from an earlier version, and the way back.

use crate::rig::redis::connect_to;
use crate::rig::{Rig, Signal, until};
use crate::torture::history::History;
use crate::torture::work::Work;
use std::sync::Arc;
use thrifty::core::ring::protocol::TRANSACTIONS;

/// Replaces the nodes of a ring under load, one by one: from an earlier version to this one, and back if that version
/// knows the format of the data directories. The upgrade can't be finished while a node without transactions runs.
///
/// The load includes increments. The verdict is wrong unless each counter has counted all that were acknowledged, and
/// besides them only some whose outcome is unknown.
#[test]
#[ignore = "it needs the build of an earlier version: `just upgrade`"]
fn nodes_are_upgraded_and_downgraded_under_load() {
    let earlier = std::env::var("THRIFTY_EARLIER").expect("THRIFTY_EARLIER names an earlier `storeserver`");
    let rig = Rig::new();
    let ports = [7001, 7002, 7003].map(|port| rig.at(port));
    let peers = ports.join(",");
    let start = |program: &str, at: usize, more: &[&str]| {
        let (data, on_term) = (at.to_string(), ["--on-term", "stop"]);
        let place = ["--listen", &ports[at], "--ring", rig.ring(), "--data-dir", &data];
        rig.spawn(program, &[&place[..], &on_term, more].concat())
    };
    let mut nodes = vec![start(&earlier, 0, &["--bootstrap"])];
    nodes[0].says("started ring");
    nodes.extend((1..3).map(|at| start(&earlier, at, &["--peer", &peers])));
    rig.settled(&nodes);
    let work = Work::start(&rig, &ports, Arc::new(History::new("upgrade", "upgrade.jsonl")));
    work.wants(u64::MAX);
    let there_and_back = ["storeserver", &earlier];
    let has_transactions = rig.layout(&ports[0]).unwrap().speaks(TRANSACTIONS);
    let ways = if has_transactions || knows_the_format(&rig, &earlier) { 2 } else { 1 };
    for program in &there_and_back[..ways] {
        for (at, node) in nodes.iter_mut().enumerate() {
            work.reaches(work.acknowledged() + 200);
            if *program != earlier && !has_transactions {
                let refused = rig.tool("storectl", &["--peer", &peers, "finish-upgrade"]);
                refused.fails(4, &["nothing was done", "upgrade", &ports[at]]);
            }
            node.signal(Signal::TERM);
            node.ends_well();
            *node = start(program, at, &[]);
            rig.settled_at(&ports);
            if *program != earlier {
                publish_by_scripts(&ports[0], &ports[at]);
            }
        }
    }
    work.reaches(work.acknowledged() + 200);
    let verdict = work.judged(&rig, &ports);
    println!("{verdict:#?}");
    assert!(verdict.wrong.is_empty() && verdict.keys == verdict.read_back, "{verdict:#?}");
}

/// Checks that scripts at an upgraded node publish once, whichever version the coordinators of their keys have.
fn publish_by_scripts(at: &str, to: &str) {
    let (mut publisher, mut subscriber) = (connect_to(at), connect_to(to));
    assert_eq!(subscriber.say("SUBSCRIBE news"), "subscribe news 1");
    let script = "redis.call('publish', 'news', KEYS[1]) return redis.call('incr', KEYS[1])";
    for key in (0..10).map(|number| format!("published/{to}/{number}")) {
        assert_eq!(publisher.say(&format!("EVAL \"{script}\" 1 {key}")), "1");
        assert_eq!(subscriber.next(), format!("message news {key}"));
        assert_eq!(publisher.say(&format!("DEL {key}")), "1");
    }
}

/// Whether a program without transactions knows the format of this one's data directories. It refuses the directory of
/// a new ring in any case: if not for the format, then for the version of the protocol.
fn knows_the_format(rig: &Rig, earlier: &str) -> bool {
    let mut new = rig.node("new", &rig.any_port(), &["--bootstrap"]);
    new.says("started ring");
    drop(new);
    let place = ["--listen", &rig.any_port(), "--ring", rig.ring(), "--data-dir", "new"];
    let node = rig.spawn(earlier, &place);
    until("it refuses the directory", || {
        let said = node.stderr();
        let knows = said.contains("too old or too new");
        (knows || said.contains("has data format")).then_some(knows)
    })
}
