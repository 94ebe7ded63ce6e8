//! One node fails, and the clients of the others get no error.
//!
//! Nothing else goes wrong in these runs. Their clients write a few keys all the time, half of them with conditions.

use crate::client::Reply;
use crate::cluster::{Cluster, owners_in_order};
use crate::env::{Event, Index, MS, Micros, SECOND};
use crate::faults::{CALMED, Plan};
use crate::gossip::Broken;
use crate::repeats::Repeats;
use crate::schedule::Schedule;
use crate::unconfirmed::check;
use thrifty_core::coordinator::{Failure, Input, RequestId};
use thrifty_core::mutants::Mutant;
use thrifty_core::ring::layout::Replicas;

/// How long the fault lasts.
const LASTS: Micros = 12 * SECOND;

/// The node that fails. No client talks to it.
pub(crate) const FAULTY: Index = 0;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Trouble {
    Killed,
    Hangs,
    DiskHangs,
    LinkCut,
    Restarts,
    Joins,
    Leaves,
}

impl Trouble {
    pub(crate) const ALL: [Trouble; 7] = {
        use Trouble::*;
        [Killed, Hangs, DiskHangs, LinkCut, Restarts, Joins, Leaves]
    };
}

impl Cluster {
    pub(crate) fn without_other_faults(seed: u64, nodes: usize) -> Self {
        Cluster::calm(Schedule::repeating(8 * seed), nodes)
    }

    pub(crate) fn calm(schedule: Schedule, nodes: usize) -> Self {
        Cluster::calm_with_plan(schedule, nodes, |plan| plan)
    }

    /// The same with a change of its plan.
    pub(crate) fn calm_with_plan(
        schedule: Schedule,
        nodes: usize,
        change: impl FnOnce(Plan) -> Plan,
    ) -> Self {
        let schedule = Schedule { calm: CALMED.to_vec(), strikes: Some(Vec::new()), ..schedule };
        let calm = |plan| Plan {
            nodes,
            replicas: Replicas::Count(3),
            segments: 8,
            keys: ["a", "b", "c", "d"].map(Into::into).into(),
            lasting: 4,
            conditional: 500,
            clients: 8,
            think: 40 * MS,
            deadlines: &[2 * SECOND],
            is_plain: true,
            delay: 300,
            sync_delay: MS,
            detect: 2 * SECOND,
            patience: Default::default(),
            repeats: Repeats { breaks: 0, by_clients: 0 },
            ..plan
        };
        let mut cluster = Cluster::with_plan(&schedule, false, |plan| change(calm(plan)));
        cluster.without_clients = Some(FAULTY);
        cluster
    }

    /// Returns how many requests have failed or have no known outcome.
    fn errors_with(&mut self, trouble: Trouble) -> Result<usize, String> {
        self.start_clients();
        self.run_until(|cluster| cluster.env.now >= SECOND)?;
        self.begin_trouble(trouble, FAULTY);
        self.run_until(|cluster| cluster.env.now >= SECOND + LASTS)?;
        Ok(self.errors())
    }

    pub(crate) fn begin_trouble(&mut self, trouble: Trouble, faulty: Index) {
        match trouble {
            Trouble::Killed => self.crash(faulty),
            Trouble::Hangs => {
                self.seats[faulty].paused_until = self.env.now + 3 * SECOND;
                self.env.gossip.turned(faulty, false, self.env.now);
                self.env.after(3 * SECOND, Event::Resume(faulty));
            }
            Trouble::DiskHangs => self.hang_disk(faulty, LASTS),
            Trouble::LinkCut => {
                let next = (faulty + 1) % self.seats.len();
                self.env.gossip.cut(Broken::Link(faulty, next), false, self.env.now);
            }
            Trouble::Restarts => {
                self.crash(faulty);
                self.restart_later(faulty, 4 * SECOND);
            }
            Trouble::Joins => self.join(),
            Trouble::Leaves => self.leave(faulty),
        }
    }

    pub(crate) fn run_for(&mut self, time: Micros) -> Result<(), String> {
        let end = self.env.now + time;
        self.run_until(|cluster| cluster.env.now >= end)
    }

    pub(crate) fn errors(&self) -> usize {
        self.ended.values().filter(|reply| matches!(reply, Reply::Refused | Reply::Unknown)).count()
    }
}

#[test]
#[ignore = "long"]
fn the_clients_of_the_others_get_no_error_in_nine_of_ten_runs() {
    let runs = crate::seeds().max(100) / 10;
    let mut noticed = Vec::new();
    for (trouble, nodes) in Trouble::ALL.into_iter().flat_map(|it| [(it, 3), (it, 5)]) {
        let errors = |seed| Cluster::without_other_faults(seed, nodes).errors_with(trouble).unwrap();
        let with_errors =
            Vec::from_iter((0..runs).map(|seed| (seed, errors(seed))).filter(|(_, errors)| *errors > 0));
        eprintln!(
            "{trouble:?}, {nodes} nodes: errors in {} of {runs} runs {with_errors:?}",
            with_errors.len()
        );
        noticed.extend((10 * with_errors.len() as u64 > runs).then_some((trouble, nodes)));
    }
    assert!(noticed.is_empty(), "{noticed:?}");
}

/// A node has restarted. Then it stops: it hands its set over and the others take it for down, while its clients
/// compete with theirs for busy keys. Returns the number of errors at the stop.
fn errors_at_a_stop(seed: u64) -> usize {
    let mut cluster = Cluster::without_other_faults(seed, 3);
    (cluster.env.plan.conditional, cluster.env.plan.think) = (1000, MS);
    let run_until = |cluster: &mut Cluster, time| {
        cluster.run_until(|it| it.env.now >= time).expect("no promise is broken")
    };
    cluster.start_clients();
    run_until(&mut cluster, SECOND / 2);
    cluster.crash(FAULTY);
    cluster.restart_later(FAULTY, 10 * MS);
    run_until(&mut cluster, 3 * SECOND);
    cluster.ended.clear();
    (1..3).for_each(|other| cluster.env.gossip.mistake(other, FAULTY, LASTS));
    let process = cluster.seats[FAULTY].process.as_mut().expect("it has restarted");
    process.hand_over(&mut cluster.env);
    cluster.without_clients = None;
    run_until(&mut cluster, 3 * SECOND + 300 * MS);
    cluster.without_clients = Some(FAULTY);
    run_until(&mut cluster, 5 * SECOND + 500 * MS);
    cluster.errors()
}

#[test]
#[ignore = "gate"]
fn a_node_that_stops_finishes_its_writes_of_busy_keys() {
    assert_eq!(Vec::from_iter((0..4).map(errors_at_a_stop)), [0; 4]);
}

/// An owner of the only key restarts, and gets no clients. Then the key's leader pauses, so that owner's receipts may
/// have to show what came of the writes. Returns the number of errors.
fn errors_after_a_restart(seed: u64) -> Result<usize, String> {
    let mut cluster = Cluster::without_other_faults(seed, 3);
    let layout = cluster.env.checker.newest().expect("the first ring has a layout");
    let [first, last] = [0, 2].map(|at| owners_in_order(layout, b"a")[at]);
    cluster.env.plan.keys.truncate(1);
    (cluster.env.plan.lasting, cluster.env.plan.conditional) = (1, 1000);
    cluster.without_clients = Some(last);
    cluster.start_clients();
    cluster.run_for(SECOND / 2)?;
    cluster.stop(last);
    cluster.restart_later(last, 10 * MS);
    cluster.run_for(3 * SECOND)?;
    cluster.seats[first].paused_until = cluster.env.now + 300 * MS;
    cluster.run_for(3 * SECOND)?;
    Ok(cluster.errors())
}

#[test]
fn a_node_that_was_just_restarted_knows_what_came_of_a_write() {
    assert_eq!((0..10).map(|seed| errors_after_a_restart(seed).unwrap()).sum::<usize>(), 0);
}

/// The link of the leader to a follower breaks while gossip calls that down. The leader forwards no request to it later.
fn follower_catches_up_after_a_broken_link(seed: u64) -> Result<(), String> {
    let mut cluster = Cluster::without_other_faults(seed, 3);
    let owners = owners_in_order(cluster.env.checker.newest().expect("the first ring has a layout"), b"a");
    let [leader, follower] = [owners[0], owners[1]];
    cluster.start_clients();
    cluster.run_for(SECOND)?;
    cluster.env.gossip.mistake(leader, follower, cluster.env.now + SECOND);
    let id = cluster.seats[follower].member.id;
    let lost = vec![(RequestId::default(), Err(Failure::CoordinatorLost(id)))];
    cluster.seats[leader].process.as_mut().expect("it runs").requests.hand_back(Input::Results(id, lost));
    cluster.run_for(2 * SECOND)?;
    let leader = cluster.seats[leader].process.as_ref().expect("it runs");
    if leader.requests.coordinator.silent().any(|node| node == id) {
        return Err("a follower that is back stays silent for its leader".into());
    }
    Ok(())
}

#[test]
fn a_node_whose_link_broke_while_it_was_down_counts_again_when_it_is_back() {
    check(follower_catches_up_after_a_broken_link, Mutant::CutNodeNeverPinged);
}

/// Two nodes are cut off from each other, and one of the three is full. Returns the errors once the ring knows of both.
fn errors_in_a_partial_partition(seed: u64, full: Index) -> Result<usize, String> {
    let mut cluster = Cluster::without_other_faults(seed, 3);
    cluster.without_clients = None;
    cluster.env.gossip.cut(Broken::Link(0, 1), false, cluster.env.now);
    cluster.seats[full].process.as_ref().expect("it runs").replica.set_full(true);
    cluster.start_clients();
    cluster.run_for(5 * SECOND)?;
    cluster.ended.clear();
    cluster.run_for(3 * SECOND)?;
    assert!(!cluster.ended.is_empty());
    Ok(cluster.errors())
}

#[test]
#[ignore = "gate"]
fn keys_work_in_a_partial_partition_while_an_owner_with_space_reaches_a_quorum() {
    let errors = |full| (0..5).map(|seed| errors_in_a_partial_partition(seed, full).unwrap()).sum::<usize>();
    // Node 2 reaches both others. If that one is full, no leader could store a value on a majority.
    assert_eq!([0, 1].map(errors), [0; 2]);
}
