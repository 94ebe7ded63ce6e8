//! The upgrade to logs, of a ring of 0.8.0 that `tests/released/crash.py` has killed amid transactions.

use super::{member, unpack, wait_until_ready};
use crate::rig::http::ask;
use crate::rig::redis::connect_to;
use crate::rig::{Node, Ran, Rig, until};
use std::collections::BTreeSet;
use std::fs;
use thrifty::core::ring::layout::{Layout, Member};
use thrifty::core::ring::node::NodeId;
use thrifty::core::testing;
use thrifty::location::state::{installed, save_layout, whose};
use thrifty::storage::data_dir::DataDir;
use thrifty::storage::disk::DiskEngine;
use thrifty::storage::engine::Engine;

const ADVICE: &str = "serves no keys until the ring's data is upgraded";

#[test]
fn transactions_stay_whole_and_a_record_of_a_minority_counts_for_good() {
    let ring = Crashed::new();
    assert!(ring.locks() > 0, "the recording has no lock");
    let mut nodes = ring.start(3);
    wait_until_ready(&ring.ports[..3]);
    let first = ring.state(2);
    assert_eq!(first.written_alone, ["new", "new"]);
    assert_eq!([0, 1, 2].map(|at| ring.format(at)), [3; 3]);

    nodes[2].kill();
    assert_eq!(ring.state(0), first);
    nodes[2] = member(&ring.rig, &ring.ports, 2);
    ring.rig.settled(&nodes);
    nodes[0].kill();
    assert_eq!(ring.state(1), first);
    assert_eq!(connect_to(&ring.ports[1]).say("INCRBY account:0 0"), first.accounts[0].to_string());
    nodes.clear();
    assert_eq!(ring.locks(), 0);
}

#[test]
fn ring_waits_for_a_dead_member_until_an_operator_names_it_and_never_takes_its_records() {
    let ring = Crashed::new();
    let dead = format!("{:.8}", ring.id(2));
    let mut nodes = ring.start(2);
    nodes[0].says(&format!("`storectl finish-upgrade --without {dead}`"));
    nodes[1].says("finish-upgrade --without");

    let answer = |request| ask(&ring.ports[0], request, &[], b"").unwrap();
    assert_eq!([answer("GET /livez").status, answer("GET /readyz").status], [200, 503]);
    for request in ["GET /v1/kv/contested?consistency=one", "PUT /v1/kv/a?consistency=one", "GET /v1/kv"] {
        let refused = answer(request);
        assert!(refused.status == 503 && refused.text().contains(ADVICE), "{request}: {}", refused.text());
    }
    let mut redis = connect_to(&ring.ports[0]);
    for command in ["GET contested", "MSET a 1 b 2", "KEYS *", "PUBLISH news hello"] {
        let reply = redis.say(command);
        assert!(reply.contains(ADVICE), "{command}: {reply}");
    }
    let status = ring.storectl(&["status"]);
    assert!(status.code == Some(3) && String::from_utf8_lossy(&status.stdout).contains(ADVICE));
    ring.storectl(&["finish-upgrade"]).fails(4, &["--without", &dead]);
    ring.storectl(&["finish-upgrade", "--without", &ring.ports[1]]).fails(4, &["is not down"]);
    ring.storectl(&["remove", &dead]).fails(4, &[ADVICE]);
    let mut newcomer = member(&ring.rig, &ring.ports, 3);
    newcomer.says("can't take this node in yet: its data is of an earlier version");
    newcomer.kill();
    assert_eq!([0, 1, 3].map(|at| ring.format(at)), [2; 3], "the way back is open");

    assert!(ring.storectl(&["finish-upgrade", "--without", &dead]).ok().contains("is upgraded"));
    let first = ring.state(0);
    assert_eq!(first.written_alone, ["nil", "old"]);

    nodes.push(member(&ring.rig, &ring.ports, 2));
    nodes[2].says("the ring was upgraded without this node");
    ring.rig.settled(&nodes);
    nodes[0].kill();
    assert_eq!(ring.state(2), first);
    nodes[0] = member(&ring.rig, &ring.ports, 0);
    ring.rig.settled(&nodes);
    ring.rig.identical(&ring.ports[0]);
    assert_eq!(ring.format(2), 3);
    assert!(ring.storectl(&["finish-upgrade"]).ok().contains("waits for no upgrade"));
}

#[test]
fn upgrade_gives_up_a_join_whose_new_owner_has_no_copies_yet() {
    let ring = Crashed::new();
    let joiner = Member { protocols: testing::EARLIER_PROTOCOLS, ..testing::member(4) };
    ring.change_layout(|layout| layout.dual(std::slice::from_ref(&joiner), &BTreeSet::new()).unwrap());
    let mut nodes = ring.start(3);
    wait_until_ready(&ring.ports[..3]);
    ring.rig.settled(&nodes);
    let first = ring.state(0);

    // The upgraded ring takes a new member.
    nodes.push(member(&ring.rig, &ring.ports, 3));
    ring.rig.settled(&nodes);
    nodes[0].kill();
    assert_eq!(ring.state(3), first);
}

#[test]
fn upgrade_completes_a_leave_whose_new_owners_answer_reads() {
    let ring = Crashed::new();
    let leaver = ring.id(2);
    ring.change_layout(|layout| layout.dual(&[], &[leaver].into()).unwrap().read_new());
    let nodes = ring.start(2);
    wait_until_ready(&ring.ports[..2]);
    ring.rig.settled(&nodes);
    assert_eq!(ring.state(0), ring.state(1));
}

#[test]
fn upgrade_begins_at_a_layout_that_has_collected_tombstones() {
    let ring = Crashed::new();
    ring.change_layout(|layout| Layout { collected: layout.epoch + 1, ..testing::renewed(layout) });
    let nodes = ring.start(3);
    wait_until_ready(&ring.ports[..3]);
    ring.rig.settled(&nodes);
    assert_eq!(ring.state(0), ring.state(2));
}

/// The recorded directories of three nodes, and the ports of four.
struct Crashed {
    rig: Rig,
    ports: [String; 4],
}

/// What clients see.
#[derive(PartialEq, Eq, Debug)]
struct State {
    accounts: Vec<i64>,
    moves: Vec<u32>,
    /// The two keys that the third node has written last.
    written_alone: [String; 2],
}

impl Crashed {
    fn new() -> Self {
        let rig = Rig::new();
        unpack(&rig, "../released/0.8.0/crash.tgz");
        Crashed { ports: [7001, 7002, 7003, 7004].map(|port| rig.at(port)), rig }
    }

    fn start(&self, count: usize) -> Vec<Node<'_>> {
        (0..count).map(|at| member(&self.rig, &self.ports, at)).collect()
    }

    fn storectl(&self, arguments: &[&str]) -> Ran {
        self.rig.tool("storectl", &[&["--peer", &self.ports[0]], arguments].concat())
    }

    /// The directory of a node that doesn't run.
    fn directory(&self, at: usize) -> DataDir {
        DataDir::open(self.rig.data(&format!("earlier-ring/{}", at + 1))).unwrap()
    }

    fn id(&self, at: usize) -> NodeId {
        whose(&self.directory(at).vault()).unwrap()
    }

    fn format(&self, at: usize) -> u8 {
        let marker = fs::read_to_string(self.rig.data(&format!("earlier-ring/{}/THRIFTY", at + 1))).unwrap();
        marker.strip_prefix("thrifty data ").unwrap().trim().parse().unwrap()
    }

    /// Gives all nodes a later layout, as if they had installed that just before their crash.
    fn change_layout(&self, change: impl Fn(&Layout) -> Layout) {
        for vault in (0..3).map(|at| self.directory(at).vault()) {
            save_layout(&vault, &change(&installed(&vault).unwrap().unwrap())).unwrap();
        }
    }

    /// The number of locks on all disks.
    fn locks(&self) -> usize {
        let mut locks = 0;
        for at in 0..3 {
            let engine = DiskEngine::reopen(self.directory(at).engine_path()).unwrap();
            for (slot, _) in engine.slots() {
                let records = engine.outline(slot, std::ops::Bound::Unbounded, usize::MAX).unwrap();
                locks += records.iter().filter(|(_, record)| record.is_locked()).count();
            }
        }
        locks
    }

    /// Reads all keys at a node. Checks that each move is whole, and that none is lost or doubled.
    fn state(&self, at: usize) -> State {
        let mut redis = connect_to(&self.ports[at]);
        until("the node answers", || (redis.say("EXISTS contested") == "1").then_some(()));
        let balance = |reply: String| if reply == "nil" { 0 } else { reply.parse().expect(&reply) };
        let accounts =
            Vec::from_iter((0..40).map(|number| balance(redis.say(&format!("GET account:{number}")))));
        assert_eq!(accounts.iter().sum::<i64>(), 0, "a move is torn");

        let mut moves = Vec::new();
        for number in 0..8 {
            let reply = redis.say(&format!("LRANGE journal:{number} 0 -1"));
            moves.extend(reply.split(' ').map(|number| number.parse::<u32>().expect(&reply)));
        }
        let distinct = BTreeSet::from_iter(&moves);
        assert_eq!(distinct.len(), moves.len(), "a move is doubled");
        let acknowledged = fs::read_to_string(self.rig.data("earlier-ring/acknowledged")).unwrap();
        assert!(
            acknowledged.lines().all(|number| distinct.contains(&number.parse::<u32>().unwrap())),
            "a move is lost"
        );
        State { accounts, moves, written_alone: ["GET alone", "GET contested"].map(|get| redis.say(get)) }
    }
}
