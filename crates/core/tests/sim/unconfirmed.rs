//! A put has failed, and has perhaps left its entry in the tail of one owner, which was cut off.
//!
//! It must not replace a later put when that owner returns, whatever the clocks show. And a scan at that owner shows no
//! record that it alone has.

use crate::client::{Command, Reply, Wish};
use crate::cluster::Cluster;
use crate::env::{Index, MS, Micros, SECOND, index_of};
use crate::gossip::Broken;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::request::quorum::Consistency;

/// The node at which the puts fail.
const CUT_OFF: Index = 0;

const TIMEOUT: Micros = 2 * SECOND;

/// Why the version of the failed put may be higher than that of a later one.
#[derive(Clone, Copy, Debug)]
enum Cause {
    Restart,
    FastClock,
    /// The node that is cut off has seen the versions of a restarted one.
    RestartOfAnother,
    SlowClockOfTheLater,
}

impl Cluster {
    /// Sends a put of each of the first keys to a node, and waits for the timeout. Returns their numbers.
    fn put_keys(&mut self, node: Index, keys: usize) -> Result<Vec<u64>, String> {
        let mut numbers = Vec::new();
        for key in 0..keys {
            let number = self.env.fresh();
            let wish = Wish::Put;
            let consistency = Consistency::Quorum;
            self.submit(
                node,
                Command { number, key, wish, ttl: None, consistency, fallback: false, patience: TIMEOUT },
            );
            numbers.push(number);
        }
        self.pass(TIMEOUT)?;
        Ok(numbers)
    }

    /// An owner of the first key that is not cut off.
    fn stand_in(&self) -> Index {
        let layout = self.env.checker.newest().expect("a ring has a layout");
        let owners = layout.coordinators(layout.segment(&self.env.plan.keys[0]));
        owners.into_iter().map(index_of).find(|owner| *owner != CUT_OFF).expect("a key has three owners")
    }

    fn are_done(&self, numbers: &[u64]) -> bool {
        numbers.iter().all(|number| self.ended.get(number) == Some(&Reply::Done))
    }

    fn restart_now(&mut self, node: Index) -> Result<(), String> {
        self.crash(node);
        self.restart_later(node, 10 * MS);
        self.pass(100 * MS)
    }

    /// Cuts a node off, and lets a put of each of the first keys fail there.
    fn fail_puts(&mut self, keys: usize) -> Result<(), String> {
        self.env.gossip.cut(Broken::Between(1 << CUT_OFF), true, self.env.now);
        self.put_keys(CUT_OFF, keys).map(drop)
    }
}

fn later_put_stays(seed: u64, cause: Cause) -> Result<(), String> {
    let mut ring = Cluster::without_other_faults(seed, 3);
    // The versions of other keys would move a slow clock on.
    let keys = if matches!(cause, Cause::SlowClockOfTheLater) { 1 } else { ring.env.plan.keys.len() };
    let other = ring.stand_in();
    ring.pass(SECOND)?;
    ring.put_keys(other, keys)?;
    match cause {
        Cause::Restart => ring.restart_now(CUT_OFF)?,
        Cause::FastClock => ring.set_clock(CUT_OFF, 300_000),
        Cause::RestartOfAnother => {
            ring.restart_now(other)?;
            ring.put_keys(other, keys)?;
        }
        Cause::SlowClockOfTheLater => ring.set_clock(other, -300_000),
    }
    ring.fail_puts(keys)?;
    ring.pass(SECOND)?;
    let later = ring.put_keys(other, keys)?;
    if !ring.are_done(&later) {
        return Err("a majority refuses a put".into());
    }
    for (key, number) in later.into_iter().enumerate() {
        let records = ring.running().into_iter().filter_map(|node| ring.record_at(node, key));
        let newest = records.max_by_key(|record| record.version);
        if newest.and_then(|record| record.value).is_none_or(|value| value != number.to_string()) {
            return Err(format!("key {key}: a put that has failed wins over a later one"));
        }
    }
    Ok(())
}

fn listed_record_stays(seed: u64) -> Result<(), String> {
    let mut ring = Cluster::without_other_faults(seed, 3);
    let keys = ring.env.plan.keys.len();
    ring.pass(SECOND)?;
    ring.put_keys(ring.stand_in(), keys)?;
    ring.fail_puts(keys)?;
    ring.pass(100 * MS)?;
    ring.env.gossip.heal();
    for key in 0..keys {
        let listed = ring.record_at(CUT_OFF, key).map(|record| record.version);
        let number = ring.env.fresh();
        let consistency = Consistency::Quorum;
        let scan = Command {
            number,
            key,
            wish: Wish::Scan,
            ttl: None,
            consistency,
            fallback: false,
            patience: TIMEOUT,
        };
        ring.submit(CUT_OFF, scan);
        ring.run_until_checking(1, |ring| ring.ended.contains_key(&number))?;
        if !ring.are_done(&[number]) {
            return Err("a scan fails although all owners are up".into());
        }
        let has_it = |node: &Index| ring.record_at(*node, key).map(|record| record.version) >= listed;
        if ring.running().into_iter().filter(has_it).count() < 2 {
            return Err(format!("key {key}: a scan shows a record that only one owner has"));
        }
    }
    Ok(())
}

fn first_failure(scene: impl Fn(u64) -> Result<(), String>, seeds: u64) -> Option<(u64, String)> {
    (0..seeds).find_map(|seed| Some((seed, scene(seed).err()?)))
}

/// Checks that a scene holds, and fails with a planted bug.
#[track_caller]
pub(crate) fn check(scene: impl Fn(u64) -> Result<(), String>, mutant: Mutant) {
    /// Most seeds show each of these bugs.
    const SEEDS_FOR_A_BUG: u64 = 50;
    assert_eq!(first_failure(&scene, crate::seeds()), None);
    plant(Some(mutant));
    let failure = first_failure(&scene, SEEDS_FOR_A_BUG);
    plant(None);
    eprintln!("{mutant:?}: {failure:?}");
    assert!(failure.is_some(), "{mutant:?} was not caught");
}

#[test]
fn failed_put_does_not_replace_a_later_one_although_versions_are_ahead() {
    for cause in [Cause::Restart, Cause::FastClock, Cause::RestartOfAnother] {
        assert_eq!(first_failure(|seed| later_put_stays(seed, cause), crate::seeds()), None, "{cause:?}");
    }
}

#[test]
fn failed_put_does_not_replace_a_later_one_from_a_slow_clock() {
    let scene = |seed| later_put_stays(seed, Cause::SlowClockOfTheLater);
    assert_eq!(first_failure(scene, crate::seeds()), None);
}

#[test]
fn scan_shows_only_records_that_a_quorum_has() {
    assert_eq!(first_failure(listed_record_stays, crate::seeds()), None);
}
