//! Runs in which programs and transactions are slower than their leaders: terms end, and keys move to other sets, while
//! calls wait for latches and hold them. These runs have to find the planted bugs of the executor.

mod scenes;

use crate::env::{MS, SECOND};
use crate::executor::Limits;
use crate::faults::{Fault, Plan};
use crate::schedule::Schedule;
use crate::unconfirmed::check;
use crate::{run, setting};
use check::rng::Rng;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::ring::layout::Replicas;

/// The schedule of a seed in one kind of run.
type Kind = fn(u64) -> Schedule;

/// Each planted bug with the kind of run that finds it, and a seed that has done so. After a change of the simulator,
/// the search goes on from there, and prints the new seed.
const FINDERS: &[(Mutant, Kind, u64)] = &[
    (Mutant::RepeatGoesHome, Schedule::with_takeovers, 2),
    (Mutant::MovedWindowAccepted, Schedule::with_takeovers, 102),
    (Mutant::UncommittedWriteUndone, Schedule::repeating, 0),
    (Mutant::UncommittedBatchRunsAgain, Schedule::with_takeovers, 26),
    (Mutant::AttemptsShareBatch, Schedule::with_takeovers, 10),
    (Mutant::ReservedStampsIgnoreSet, Schedule::with_takeovers, 6),
    (Mutant::BasisOutlivesStay, Schedule::with_queues, 158),
    (Mutant::LatchOutlivesMove, Schedule::with_takeovers, 157),
    (Mutant::LeaverDefers, Schedule::of, 65),
    (Mutant::ConditionDeferred, Schedule::repeating, 20),
    (Mutant::RepeatGoesAlone, Schedule::rotting, 146),
    (Mutant::IntentInspectedAsOld, Schedule::with_takeovers, 27),
    (Mutant::UnreadDecisionAborts, Schedule::transacting, 21),
    (Mutant::SilentAttemptAborts, Schedule::transacting, 0),
    (Mutant::ReadKeysUnchecked, Schedule::transacting, 12),
    (Mutant::ReplacementIgnoresReceipts, Schedule::repeating, 3),
    (Mutant::TermUnconfirmed, Schedule::with_takeovers, 21),
    (Mutant::TailShownUncommitted, Schedule::repeating, 0),
    (Mutant::LostWriteForwardedAgain, Schedule::repeating, 0),
    (Mutant::FirstAttemptBelieved, Schedule::repeating, 48),
    (Mutant::RepeatSaysNothingDone, Schedule::repeating, 1),
];

type Scene = fn(u64) -> Result<(), String>;

/// The other planted bugs, each with the scene that finds it.
const SCENES: [(Mutant, Scene); 4] = [
    (Mutant::LostRelayUndone, scenes::crash_behind_a_relay),
    (Mutant::IntentsUnconfirmed, scenes::put_between_two_intents),
    (Mutant::MissingDecisionUnfenced, scenes::get_before_the_commit),
    (Mutant::DoubtForgotten, scenes::fallback_at_a_full_leader),
];

impl Plan {
    /// Changes a plan of [repeaters](Plan::of_repeaters).
    pub(crate) fn unsettle_leaders(&mut self, rng: &mut Rng) {
        (self.nodes, self.replicas) = (rng.range(3, 6) as usize, Replicas::Count(3));
        (self.bursts, self.conditional, self.programs) = (true, 700, 900);
        (self.lost, self.lost_writes, self.lost_layouts) = (0, rng.pick(&[0, 0, 200]), 0);
        (self.late, self.lateness) = (rng.pick(&[10, 50]), rng.pick(&[100 * MS, 600 * MS]));
        (self.delay, self.sync_delay) = (MS, rng.pick(&[MS, 10 * MS]));
        (self.duration, self.deadlines) = (4 * SECOND, &[2 * SECOND]);
        (self.clients, self.think) = (rng.range(3, 7) as usize, rng.pick(&[5 * MS, 20 * MS]));
        self.segments = if self.transacts { 16 } else { 1 };
        self.churn_every = rng.pick(&[0, 200 * MS]);
        (self.fault_every, self.down) = (200 * MS, 50 * MS);
        self.weights =
            [Fault::Crash, Fault::Cut, Fault::CutOneWay, Fault::Doubt, Fault::Mistake, Fault::Pause]
                .map(|fault| (fault, rng.pick(&[1, 4])))
                .into();
        self.limits = Limits::GENEROUS;
    }
}

#[test]
#[ignore = "long"]
fn planted_bugs_of_the_executor_are_found() {
    let many = setting("THRIFTY_SIM_MUTANT_SEEDS", 3_000);
    let mut missed = Vec::new();
    for &(mutant, kind, first) in FINDERS.iter().filter(|(mutant, ..)| crate::is_chosen(*mutant)) {
        plant(Some(mutant));
        let failure = (first..first + many).find_map(|seed| Some((seed, run(&kind(seed), false).0.err()?)));
        plant(None);
        let Some((seed, why)) = failure else {
            missed.push(mutant);
            continue;
        };
        eprintln!("{:<28} seed {seed:>6}  {why:.100}", format!("{mutant:?}"));
        assert_eq!(run(&kind(seed), false).0, Ok(()), "seed {seed} fails without {mutant:?}");
    }
    assert_eq!(missed, []);
    let found = FINDERS.iter().map(|(mutant, ..)| *mutant).chain(SCENES.map(|(mutant, _)| mutant));
    for mutant in Mutant::EXECUTOR {
        assert!(found.clone().any(|known| known == mutant), "no run finds {mutant:?}");
    }
}

#[test]
fn scenes_hold_and_find_their_planted_bugs() {
    for (mutant, scene) in SCENES {
        check(scene, mutant);
    }
}
