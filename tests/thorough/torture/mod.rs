//! The torture test: nodes of a real ring are killed, paused and cut off from each other, and join and leave, while
//! clients write and read. Then every acknowledged write is read back. Other clients move money between accounts
//! (`bank.rs`), and backups run meanwhile (`backups.rs`).
//!
//! A seed determines the faults and their order, and each run prints its seed. The exact timing also depends on the
//! machine. `THRIFTY_TORTURE_KILLS`, `_KEYS` and `_SEED` set the size and the seed. The history is kept for the judge
//! here and for other checkers (`README.md`).

mod backups;
mod bank;
mod group;
pub(crate) mod history;
pub(crate) mod judge;
mod through_redis;
pub(crate) mod work;

use crate::rig::{Network, Node, Rig, Signal, setting};
use backups::Backups;
use bank::Bank;
use history::History;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};
use work::Work;

/// The number of nodes. With three owners per key, the ring can miss one node of three.
const NODES: RangeInclusive<usize> = 3..=5;

/// How long a killed node stays down, in milliseconds. It may return before the ring notices, or after.
const AWAY_MS: RangeInclusive<u64> = 0..=5_000;

/// How long a node is paused or cut off, in milliseconds.
const HANGS_MS: RangeInclusive<u64> = 1_000..=8_000;

/// How long a change of the ring has run when a node is killed, in milliseconds.
const INTO_A_CHANGE_MS: RangeInclusive<u64> = 0..=400;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Fault {
    /// SIGKILL to one node, or to as many as the ring can miss, and a restart.
    Kill,
    /// SIGKILL to all nodes, and a restart in any order.
    KillAll,
    /// SIGSTOP, and SIGCONT later.
    Hang,
    /// A node joins, or one leaves after Ctrl-C.
    Change,
    /// The same, while another node is killed.
    KillInChange,
    /// Some nodes don't receive packets from others.
    Cut,
}

/// A deck of faults. It is shuffled and used up before it is shuffled again, so that even a short run has every fault.
const DECK: [(Fault, usize); 6] = [
    (Fault::Kill, 13),
    (Fault::KillAll, 1),
    (Fault::Hang, 1),
    (Fault::Change, 1),
    (Fault::KillInChange, 1),
    (Fault::Cut, 2),
];

#[test]
fn torture_loses_no_acknowledged_write() {
    let (kills, keys) = (setting("TORTURE_KILLS").unwrap_or(20), setting("TORTURE_KEYS").unwrap_or(2_000));
    let seed = setting("TORTURE_SEED").unwrap_or_else(|| rand::random_range(0..1_000_000));
    println!("torture: seed {seed}, {kills} kills, {keys} keys");
    let begun = Instant::now();
    let network = Network::make(*NODES.end());
    let rig = Rig::new();
    let history = Arc::new(History::new("torture", &format!("{kills}-kills-{keys}-keys.jsonl")));
    println!("its history: {}", history.path().display());
    history.note(&format!("seed {seed}"));

    let mut torture = Torture::begin(&rig, network.as_ref(), history.clone(), seed);
    let work = Work::start(&rig, &torture.addresses(), history);
    let bank = Bank::open(&rig, &torture.addresses());
    let (mut deck, mut backups) = (Vec::new(), Backups::new(&rig));
    while torture.kills < kills {
        let fault = deck.pop().unwrap_or_else(|| {
            deck = torture.shuffled_deck();
            deck.pop().unwrap()
        });
        // Each kill gets an equal share of the writes, and strikes at a random point of its share.
        let from = work.acknowledged();
        let to = (keys * (torture.kills + 1) / kills).max(from + 10);
        work.wants(to);
        backups.go_on(&torture.addresses());
        work.reaches(torture.rng.random_range(from..to));
        torture.strike(fault);
        work.reaches(to);
    }
    work.wants(keys);
    work.reaches(keys);
    torture.settled();
    let places = torture.addresses();
    backups.finish(&places);
    // The nodes must run until everything has been read.
    let Torture { kills, done, members: _members, .. } = torture;
    let acknowledged = work.acknowledged();
    let books = bank.close();
    let verdict = work.judged(&rig, &places);
    println!(
        "{kills} kills, {acknowledged} unique keys in {} s; {done:?}; {verdict:#?}",
        begun.elapsed().as_secs()
    );
    assert!(verdict.wrong.is_empty(), "seed {seed}: {:#?}", verdict.wrong);
    assert!(verdict.acknowledged >= acknowledged && verdict.read_back >= acknowledged);
    assert!(verdict.deletes > 0 && verdict.replaced > 0 && verdict.numbers > 0);
    bank::nothing_is_left(&rig, &places);
    books.check(&rig, &places);
    backups.check();
}

/// A node and its position in the network.
struct Member<'r> {
    node: Node<'r>,
    name: String,
    place: usize,
}

struct Torture<'r> {
    rig: &'r Rig,
    network: Option<&'r Network>,
    history: Arc<History>,
    rng: StdRng,
    members: Vec<Member<'r>>,
    /// How many nodes there have been. It is the next node's name.
    names: usize,
    kills: u64,
    done: BTreeMap<Fault, u64>,
}

fn start<'r>(
    rig: &'r Rig,
    network: Option<&Network>,
    name: usize,
    place: usize,
    arguments: &[&str],
) -> Member<'r> {
    let name = name.to_string();
    // Tombstones are collected often, while the test runs.
    let mut all = [&["--collect-every", "3s"], arguments].concat();
    let node = match network {
        None => rig.node(&name, &rig.any_port(), &all),
        Some(network) => {
            all.push("--insecure");
            rig.node_in(Some(&network.namespace(place)), &name, &network.address(place), &all)
        }
    };
    Member { node, name, place }
}

impl<'r> Torture<'r> {
    /// Starts a ring.
    fn begin(rig: &'r Rig, network: Option<&'r Network>, history: Arc<History>, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let count = rng.random_range(NODES);
        // As many segments as a ring usually has.
        let mut members = vec![start(rig, network, 0, 0, &["--bootstrap", "--segments", "1024"])];
        let peer = members[0].node.address();
        members.extend((1..count).map(|at| start(rig, network, at, at, &["--peer", &peer])));
        let places: Vec<String> = members.iter().map(|member| member.node.address()).collect();
        rig.settled_at(&places);
        Torture { rig, network, history, rng, members, names: count, kills: 0, done: BTreeMap::new() }
    }

    fn shuffled_deck(&mut self) -> Vec<Fault> {
        let mut deck: Vec<Fault> =
            DECK.into_iter().flat_map(|(fault, times)| std::iter::repeat_n(fault, times)).collect();
        if self.network.is_none() {
            deck.retain(|fault| *fault != Fault::Cut);
        }
        deck.shuffle(&mut self.rng);
        deck
    }

    fn addresses(&self) -> Vec<String> {
        self.members.iter().map(|member| member.node.address()).collect()
    }

    fn settled(&self) {
        self.rig.settled_at(&self.addresses());
    }

    fn note(&self, what: &str, whom: &[usize]) {
        let whom: Vec<_> = whom.iter().map(|at| self.members[*at].node.address()).collect();
        self.history.note(&format!("{what} {}", whom.join(", ")));
    }

    /// Sleeps for a random time in this range. Short times are much more likely.
    fn pass(&mut self, milliseconds: RangeInclusive<u64>) {
        let shortest = (0..4).map(|_| self.rng.random_range(milliseconds.clone())).min();
        std::thread::sleep(Duration::from_millis(shortest.unwrap()));
    }

    /// A random minority of the members, as indexes. The others can work without them.
    fn minority(&mut self) -> Vec<usize> {
        let count = self.rng.random_range(1..=(self.members.len() - 1) / 2);
        let all: Vec<usize> = (0..self.members.len()).collect();
        all.sample(&mut self.rng, count).copied().collect()
    }

    /// Causes a fault and ends it again. The ring may still be recovering on return.
    fn strike(&mut self, fault: Fault) {
        self.members.iter_mut().for_each(|member| member.node.still_runs());
        *self.done.entry(fault).or_default() += 1;
        match fault {
            Fault::Kill => {
                let victims = self.minority();
                self.kill(&victims);
            }
            Fault::KillAll => self.kill(&(0..self.members.len()).collect::<Vec<_>>()),
            Fault::Hang => {
                let victims = self.minority();
                self.note("stop", &victims);
                victims.iter().for_each(|at| self.members[*at].node.signal(Signal::STOP));
                self.pass(HANGS_MS);
                self.note("continue", &victims);
                victims.iter().for_each(|at| self.members[*at].node.signal(Signal::CONT));
            }
            Fault::Change => self.change(false),
            Fault::KillInChange => self.change(true),
            Fault::Cut => self.cut(),
        }
        // Half of the time, the next fault strikes before the ring has recovered from this one.
        if self.rng.random_bool(0.5) {
            self.settled();
        }
    }

    fn kill(&mut self, victims: &[usize]) {
        self.note("kill", victims);
        victims.iter().for_each(|at| self.members[*at].node.signal(Signal::KILL));
        victims.iter().for_each(|at| assert_eq!(self.members[*at].node.end(), None, "it was killed"));
        self.kills += victims.len() as u64;
        self.pass(AWAY_MS);
        let mut order = victims.to_vec();
        order.shuffle(&mut self.rng);
        for at in order {
            let Member { node, name, place } = self.members.remove(at);
            self.members.insert(at, Member { node: node.start_again(), name, place });
        }
        self.note("started", victims);
    }

    fn change(&mut self, and_kill: bool) {
        // Only one change at a time, because a leaving node waits until all others have ended.
        self.settled();
        let count = self.members.len();
        let joins = count == *NODES.start() || count < *NODES.end() && self.rng.random_bool(0.5);
        let victim = self.rng.random_range(0..count);
        if joins {
            let peer = self.members[victim].node.address();
            let place = (0..).find(|place| self.members.iter().all(|m| m.place != *place)).unwrap();
            let joiner = start(self.rig, self.network, self.names, place, &["--peer", &peer]);
            self.names += 1;
            self.history.note(&format!("join {}", joiner.node.address()));
            if and_kill {
                self.pass(INTO_A_CHANGE_MS);
                self.kill(&[victim]);
            }
            self.members.push(joiner);
            self.settled();
        } else {
            let mut leaver = self.members.swap_remove(victim);
            self.history.note(&format!("leave {}", leaver.node.address()));
            leaver.node.interrupt();
            if and_kill {
                let victim = self.rng.random_range(0..self.members.len());
                self.pass(INTO_A_CHANGE_MS);
                self.kill(&[victim]);
            }
            leaver.node.ends_well();
            fs::remove_dir_all(self.rig.data(&leaver.name)).unwrap();
        }
    }

    /// Cuts off either a minority from all others, or two nodes from each other while the rest reaches both. Each cut
    /// works in one direction or in both.
    fn cut(&mut self) {
        let network = self.network.unwrap();
        let (some, others): (Vec<usize>, Vec<usize>) = if self.rng.random_bool(0.7) {
            let some = self.minority();
            let others = (0..self.members.len()).filter(|at| !some.contains(at)).collect();
            (some, others)
        } else {
            let all: Vec<usize> = (0..self.members.len()).collect();
            let two: Vec<usize> = all.sample(&mut self.rng, 2).copied().collect();
            (vec![two[0]], vec![two[1]])
        };
        let [outward, inward] = *[[true, true], [true, false], [false, true]].choose(&mut self.rng).unwrap();
        for (one, other) in some.iter().flat_map(|one| others.iter().map(move |other| (one, other))) {
            let (one, other) = (self.members[*one].place, self.members[*other].place);
            if outward {
                network.cut(one, other);
            }
            if inward {
                network.cut(other, one);
            }
        }
        self.note(if outward { "can't be heard:" } else { "can be heard:" }, &some);
        self.note(if inward { "and by them can't be heard:" } else { "and by them can be heard:" }, &others);
        self.pass(HANGS_MS);
        network.heal();
        self.history.note("the network is whole");
    }
}
