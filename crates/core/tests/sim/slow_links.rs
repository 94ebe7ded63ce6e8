//! A slow node costs no more than a dead one.
//!
//! Nothing else goes wrong in these runs. Each scene also runs with the planted bug of its rule, and then has to fail.

use crate::backups::{self, Backups};
use crate::client::{Command, Reply, Wish};
use crate::cluster::Cluster;
use crate::counts::Kind;
use crate::env::{Index, MS, Micros, SECOND, index_of};
use crate::links::{Link, Links};
use crate::unnoticed::FAULTY;
use futures_util::FutureExt;
use std::collections::{BTreeMap, BTreeSet};
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::census::Census;
use thrifty_core::ring::layout::Phase;
use thrifty_core::ring::node::{Liveness, NodeId};

/// The time that a ring has to adapt to a link.
const ADAPTS_WITHIN: Micros = 10 * SECOND;

const WRONG_MTU: Link = Link { round_trip: 0, mbit: None, drops_large: true };

/// What the clients have seen.
#[derive(Debug)]
struct Seen {
    errors: usize,
    p90: Micros,
}

impl Cluster {
    /// Gives the ring links that are all quick so far, and values of this size.
    fn with_links(mut self, value_bytes: u64) -> Self {
        (self.env.plan.ask_timeout, self.env.links) = (5 * SECOND, Some(Links::for_values_of(value_bytes)));
        self.env.plan.backup_timeout = 10 * SECOND;
        self
    }

    /// Such a ring whose clients have run for a while.
    fn under_load(seed: u64, nodes: usize, value_bytes: u64) -> Self {
        let mut cluster = Cluster::without_other_faults(seed, nodes).with_links(value_bytes);
        cluster.start_clients();
        cluster.wait(3 * SECOND);
        cluster
    }

    fn links(&mut self) -> &mut Links {
        self.env.links.as_mut().expect("the run has links")
    }

    fn set_all_links(&mut self, link: Link) {
        (0..self.seats.len()).for_each(|node| self.links().surround(node, link));
    }

    fn wait(&mut self, time: Micros) {
        self.run_for(time).expect("no promise is broken");
    }

    /// Lets the ring adapt. Then sends some requests to each of these nodes, one after the other.
    fn observe(&mut self, nodes: &[Index], wishes: &[Wish]) -> Seen {
        self.wait(ADAPTS_WITHIN);
        self.ended.clear();
        let mut times = Vec::new();
        for at in 0..60 {
            let (number, began) = (self.env.fresh(), self.env.now);
            let (key, wish) = (at / nodes.len() % self.env.plan.keys.len(), wishes[at / 10 % wishes.len()]);
            let (consistency, patience) = (Consistency::Quorum, 2 * SECOND);
            let command = Command { number, key, wish, ttl: None, consistency, fallback: false, patience };
            self.submit(nodes[at % nodes.len()], command);
            self.run_until_checking(1, |it| it.ended.contains_key(&number)).expect("no promise is broken");
            times.push(self.env.now - began);
        }
        times.sort_unstable();
        Seen { errors: self.errors(), p90: times[times.len() * 9 / 10] }
    }

    fn passed_over(&self, node: Index) -> BTreeMap<NodeId, usize> {
        let process = self.seats[node].process.as_ref().expect("it runs");
        process.topology.as_ref().map(|it| it.passed_over(&process.layout())).unwrap_or_default()
    }
}

/// Whether the clients of two nodes fare as well with this link to the third one as with the third one dead.
fn costs_no_more_than_a_death(link: Link, wishes: &[Wish]) -> bool {
    (0..3).all(|seed| {
        let [mut slow, mut dead] = [(); 2].map(|()| Cluster::under_load(seed, 3, 1_000));
        slow.links().surround(FAULTY, link);
        dead.crash(FAULTY);
        let [slow, dead] = [slow, dead].map(|mut it| it.observe(&[1, 2], wishes));
        eprintln!("{link:?}, seed {seed}: {slow:?}, and dead {dead:?}");
        slow.errors == 0 && slow.p90 <= 2 * dead.p90 + 20 * MS
    })
}

const WRITES: &[Wish] = &[Wish::Put, Wish::Increment];

#[test]
#[ignore = "long"]
fn the_owner_that_reaches_a_quorum_soonest_leads() {
    let delays = [0, 7, 15, 30, 100, 300, 700, 2_000, 10_000].map(Link::of_ms);
    for link in delays.into_iter().chain([Link { mbit: Some(1), ..Link::default() }]) {
        assert!(costs_no_more_than_a_death(link, WRITES), "{link:?}");
    }
    plant(Some(Mutant::SlowOwnerCoordinates));
    assert!([100, 700].into_iter().all(|ms| !costs_no_more_than_a_death(Link::of_ms(ms), WRITES)));
    plant(Some(Mutant::BrokenLinkTriedFirst));
    assert!(!costs_no_more_than_a_death(Link::of_ms(10_000), WRITES));
}

#[test]
fn a_distant_node_slows_no_read_down() {
    assert!(costs_no_more_than_a_death(Link::of_ms(100), &[Wish::Get]));
}

/// Five nodes in zones that are 2, 30 and 80 ms apart, and one message in 20 is up to 200 ms late. Returns how many
/// different choices of leaders the nodes make.
fn choices_under_load(seed: u64) -> usize {
    let mut cluster = Cluster::under_load(seed, 5, 100);
    let zones = [0, 0, 1, 1, 2];
    for (one, other) in (0..5).flat_map(|one| (0..one).map(move |other| (one, other))) {
        let ms = if zones[one] == zones[other] { 0 } else { [2, 30, 80][zones[one] + zones[other] - 1] };
        cluster.links().set(one, other, Link::of_ms(ms));
    }
    (cluster.env.plan.late, cluster.env.plan.lateness, cluster.env.plan.think) = (50, 200 * MS, SECOND);
    cluster.wait(2 * ADAPTS_WITHIN);
    let mut choices = BTreeSet::new();
    for _ in 0..1_200 {
        cluster.wait(100 * MS);
        choices.extend((0..5).map(|node| cluster.passed_over(node)));
    }
    choices.len()
}

#[test]
#[ignore = "gate"]
fn all_nodes_choose_the_same_leaders_and_keep_them_under_load() {
    assert_eq!([0, 1, 2].map(choices_under_load), [1; 3]);
    plant(Some(Mutant::LoadCountsAsDistance));
    assert!(choices_under_load(0) > 1);
}

/// How many nodes may fail while one node has this link, and after that has ended.
fn may_lose_with(link: Link, value_bytes: u64) -> [usize; 2] {
    let mut cluster = Cluster::under_load(0, 3, value_bytes);
    [link, Link::default()].map(|link| {
        cluster.links().surround(FAULTY, link);
        assert_eq!(cluster.observe(&[1, 2], WRITES).errors, 0);
        let layout = cluster.env.checker.newest().expect("the first ring has a layout");
        Census::new(layout, |_| Liveness::Up, cluster.env.vitals.clone()).redundancy(layout).may_lose
    })
}

#[test]
fn a_copy_is_good_only_while_data_reaches_it() {
    assert_eq!(may_lose_with(WRONG_MTU, 3_000), [0, 1]);
    plant(Some(Mutant::BrokenLinkIgnored));
    assert_eq!(may_lose_with(WRONG_MTU, 3_000), [1, 1]);
}

#[test]
fn a_copy_is_not_good_while_its_link_is_too_narrow_for_large_values() {
    let narrow = Link { mbit: Some(10), ..Link::default() };
    assert_eq!(may_lose_with(narrow, 300_000), [0, 1]);
    plant(Some(Mutant::OverflowIgnored));
    assert_eq!(may_lose_with(narrow, 300_000), [1, 1]);
}

/// Whether any link counts as broken while all are too narrow for the load.
fn load_breaks_links(seed: u64) -> bool {
    let mut cluster = Cluster::under_load(seed, 3, 300_000);
    cluster.set_all_links(Link { mbit: Some(1), ..Link::default() });
    (0..30).any(|_| {
        cluster.wait(SECOND);
        cluster.env.vitals.values().filter_map(|it| it.links.as_ref()).any(|links| !links.broken.is_empty())
    })
}

#[test]
fn load_breaks_no_link() {
    assert_eq!([0, 1, 2].map(load_breaks_links), [false; 3]);
    plant(Some(Mutant::LoadBreaksLinks));
    assert!((0..3).any(load_breaks_links));
}

/// Whether a join or a leave ends within five seconds, while the member with the lowest id has this link.
fn ends_soon(nodes: usize, link: Link, change: fn(&mut Cluster, Index)) -> bool {
    (0..3).all(|seed| {
        let mut cluster = Cluster::under_load(seed, nodes, 300_000);
        let newest = |it: &Cluster| it.env.checker.newest().expect("the first ring has a layout").clone();
        let first = index_of(newest(&cluster).voters()[0]);
        cluster.links().surround(first, link);
        cluster.wait(2 * ADAPTS_WITHIN);
        change(&mut cluster, (first + 1) % nodes);
        cluster.wait(5 * SECOND);
        let layout = newest(&cluster);
        layout.phase == Phase::Stable && layout.members.len() != nodes
    })
}

#[test]
#[ignore = "gate"]
fn a_join_does_not_wait_for_a_member_with_bad_links() {
    let joins = |link| ends_soon(3, link, |cluster, _| cluster.join());
    assert!(joins(WRONG_MTU) && joins(Link { mbit: Some(1), ..Link::default() }));
    plant(Some(Mutant::IsolatedMemberClaims));
    assert!(!joins(WRONG_MTU));
}

#[test]
#[ignore = "gate"]
fn a_leave_does_not_wait_for_a_member_with_bad_links() {
    let leaves = || ends_soon(5, WRONG_MTU, Cluster::leave);
    assert!(leaves());
    plant(Some(Mutant::IsolatedMemberGathers));
    assert!(!leaves());
}

/// Sends a value of 300 kB to each node, over links of 10 Mbit/s. Returns how many forwarded writes were repeats.
fn repeats_of_large_values(seed: u64) -> u64 {
    let mut cluster = Cluster::without_other_faults(seed, 3).with_links(300_000);
    cluster.set_all_links(Link { mbit: Some(10), ..Link::default() });
    for node in 0..3 {
        cluster.wait(5 * SECOND);
        let (number, consistency, patience) = (cluster.env.fresh(), Consistency::Quorum, 2 * SECOND);
        let put =
            Command { number, key: 0, wish: Wish::Put, ttl: None, consistency, fallback: false, patience };
        cluster.submit(node, put);
        cluster.wait(patience);
        assert!(cluster.ended[&number] == Reply::Done || cluster.env.counts.of(Kind::RepeatForwarded) > 0);
    }
    cluster.env.counts.of(Kind::RepeatForwarded)
}

#[test]
fn a_node_is_not_silent_while_bytes_move() {
    assert_eq!([0, 1, 2].map(repeats_of_large_values), [0; 3]);
    plant(Some(Mutant::MovingBytesIgnored));
    assert!(repeats_of_large_values(0) > 0);
}

/// Takes backups beside writes, with 200 ms between all nodes. Returns how many are completed.
fn backups_between_distant_nodes(seed: u64) -> u64 {
    let mut cluster = Cluster::without_other_faults(seed, 3).with_links(100);
    // Only one node has a tool. At this distance, the barriers of several would keep each other out.
    cluster.env.backups = Some(Backups::default());
    let process = cluster.seats[0].process.as_mut().expect("it runs");
    process.upkeep.spawn(|shell| backups::run(shell, Default::default()).boxed());
    cluster.set_all_links(Link::of_ms(200));
    cluster.start_clients();
    cluster.wait(ADAPTS_WITHIN);
    let before = cluster.env.counts.of(Kind::BackedUp);
    cluster.wait(60 * SECOND);
    cluster.env.counts.of(Kind::BackedUp) - before
}

#[test]
#[ignore = "gate"]
fn timeouts_follow_the_round_trip() {
    let following = [0, 1, 2].map(backups_between_distant_nodes);
    plant(Some(Mutant::TimesAreFixed));
    let fixed = [0, 1, 2].map(backups_between_distant_nodes);
    eprintln!("{following:?} backups, and with fixed times {fixed:?}");
    assert!(following.iter().zip(fixed).all(|(following, fixed)| *following > 2 * fixed));
}
