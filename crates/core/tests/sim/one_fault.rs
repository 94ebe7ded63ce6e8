//! While no more than one node is faulty at a time, no act of the ring itself leaves a key without a quorum.
//!
//! One member after the other fails, also for longer than `--remove-after`. The next one fails at the moment when the
//! last one is back, so a member that was removed has no time to join again. The one exception to the rule is garbage
//! that threatens to fill a node, and simulated disks have no size.

use crate::cluster::Cluster;
use crate::env::{Event, Index, MS, Micros, SECOND, index_of};
use crate::faults::{CALMED, Theme};
use crate::schedule::Schedule;
use check::rng::Rng;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::request::quorum::{Consistency, all_meet};
use thrifty_core::ring::layout::Replicas;

/// The faults of one run.
const FAULTS: usize = 4;

/// Long enough for gossip to notice a fault or its end, and for a new claimant to act.
const REACTS_WITHIN: Micros = 8 * SECOND;

impl Cluster {
    fn has_quorums_without(&self, faulty: Index) -> bool {
        let layout = self.env.checker.newest().expect("the first ring has a layout");
        let works = |id| index_of(id) != faulty;
        layout.has_majority(works)
            && layout.segments.all().all(|at| all_meet(&layout.owner_sets(at), Consistency::Quorum, works))
    }

    fn fail_one_at_a_time(&mut self, luck: &mut Rng) -> Result<(), String> {
        let long = self.env.plan.patience.remove_after.as_micros() as Micros + REACTS_WITHIN;
        self.start_clients();
        for _ in 0..FAULTS {
            let layout = self.env.checker.newest().expect("the first ring has a layout");
            // A member without a disk would not come back with its keys, so its fault would last.
            let mut with_disk: Vec<Index> = layout.voters().into_iter().map(index_of).collect();
            with_disk.retain(|index| self.seats[*index].member.durable);
            if with_disk.is_empty() {
                break;
            }
            let faulty = luck.pick(&with_disk);
            self.crash(faulty);
            let lasts = if luck.chance(600) { long } else { luck.range(100 * MS, long) };
            let until = self.env.now + lasts;
            self.run_until(|cluster| cluster.env.now >= until || !cluster.has_quorums_without(faulty))?;
            if !self.has_quorums_without(faulty) {
                return Err(format!(
                    "keys have no quorum, though only {faulty} is down:\n{}",
                    self.describe()
                ));
            }
            if lasts == long {
                self.read_every_key()?;
            }
            self.env.after(0, Event::Restart(faulty));
            self.run_until_checking(1, |cluster| cluster.seats[faulty].alive || cluster.seats[faulty].gone)?;
        }
        self.env.plan.duration = self.env.now;
        self.end()
    }
}

/// The results of runs whose rings can bear one fault, and remove members within seconds.
fn runs() -> impl Iterator<Item = Result<(), String>> {
    let run = |seed| {
        let calm = Schedule { calm: CALMED.to_vec(), strikes: Some(Vec::new()), ..Schedule::of(seed) };
        let mut cluster = Cluster::new(&Schedule { clients: Some(vec![0]), ..calm }, false);
        let plan = &cluster.env.plan;
        let fits = matches!(plan.replicas, Replicas::All | Replicas::Count(3..))
            && plan.nodes >= 3
            && plan.theme != Theme::Veterans
            && plan.patience.remove_after.as_secs() < 10;
        fits.then(|| {
            cluster.fail_one_at_a_time(&mut Rng::new(seed)).map_err(|why| format!("seed {seed}: {why}"))
        })
    };
    (crate::setting("THRIFTY_SIM_FIRST_SEED", 0)..).filter_map(run)
}

#[test]
fn every_key_has_a_quorum_while_one_node_fails_at_a_time() {
    let many = crate::seeds() as usize / FAULTS;
    assert_eq!(runs().take(many).find_map(Result::err), None);
}

#[test]
fn a_removal_without_a_replacement_costs_the_quorum() {
    plant(Some(Mutant::RemovedUnreplaced));
    let failure = runs().take(100).find_map(Result::err);
    plant(None);
    assert!(failure.as_ref().is_some_and(|why| why.contains("keys have no quorum")), "{failure:?}");
}
