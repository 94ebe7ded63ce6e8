//! What users rely on in a ring that lives for long:
//!
//! 1. A member is removed only if it was down without a break for `--remove-after`, unless an operator asked for its
//!    removal, or another node joined or left.
//! 2. A change of the ring that makes progress is not aborted.
//! 3. When a node has left, the others have all its records that were acknowledged, also those at `ONE`.
//! 4. A rolling upgrade copies no keys.

use crate::cluster::Cluster;
use crate::counts::Kind;
use crate::env::{Env, Event, HOUR, Index, Micros, SECOND, index_of};
use crate::faults::{CALMED, Theme};
use crate::node::Process;
use crate::schedule::Schedule;
use bytes::Bytes;
use check::rng::Rng;
use thrifty_core::record::Version;
use thrifty_core::replica::engine::Engine;
use thrifty_core::ring::layout::{Layout, Phase, Standing};
use thrifty_core::ring::node::NodeId;

/// Votes and reports are late by up to this, so a member may be back, or a copy may have moved on, for as long.
const LATE: Micros = 5 * SECOND;

/// Checks the first rule for a new layout.
pub(crate) fn check_removals(layout: &Layout, env: &mut Env) {
    if env.plan.theme != Theme::Veterans || layout.phase != Phase::Dual {
        return;
    }
    let asked = |standing, id| standing == Standing::Joining || env.gossip.asked_to_leave(id);
    let mut changed = layout.members.iter().filter(|member| member.standing != Standing::Staying);
    if changed.clone().any(|member| asked(member.standing, member.id)) {
        return;
    }
    let longest = env.plan.patience.remove_after.as_micros() as Micros;
    let absence = |id| env.gossip.absence(index_of(id), env.now, LATE);
    if let Some(member) = changed.find(|member| absence(member.id) < longest) {
        let (epoch, id, seconds) = (layout.epoch, member.id, absence(member.id) / SECOND);
        env.checker.fail(format!("epoch {epoch} removes {id:?}, which was down for only {seconds} s"));
    }
}

/// Checks the second rule when a node proposes to abort `dual` because `blame` makes no progress.
pub(crate) fn check_abort(dual: &Layout, blame: NodeId, env: &mut Env) {
    // A node that was down may not know yet that the Dual has ended. Its proposal aborts nothing.
    let ended = env.checker.newest().is_some_and(|newest| newest.epoch > dual.epoch);
    if env.plan.theme != Theme::Veterans || ended {
        return;
    }
    let timeout = env.plan.patience.pull_timeout.as_micros() as Micros;
    let known = env.now.saturating_sub(timeout - LATE)..env.now.saturating_sub(LATE);
    if env.progress.get(&index_of(blame)).is_some_and(|moved| moved.iter().any(|at| known.contains(at))) {
        env.checker.fail(format!("a change is aborted, though {blame:?} made progress"));
    }
}

impl Process {
    /// The records of this node that were acknowledged at `ONE`.
    pub(crate) fn legacy(&self, env: &Env) -> Vec<(Bytes, Version)> {
        let layout = self.layout();
        let held = |segment| self.replica.snapshot(layout.epoch, segment, None, usize::MAX).ok();
        let records = layout.segments.all().filter_map(held).flat_map(|page| page.records);
        let records = records.map(|(key, record)| (key, record.version));
        records.filter(|(_, version)| env.one_has.contains(version)).collect()
    }
}

impl Cluster {
    /// Checks the third rule for a node that has left, and had these records.
    pub(crate) fn check_legacy(&mut self, leaver: Index, records: &[(Bytes, Version)]) {
        // A forced removal may lose writes, and leaves two rings. So may a disk that rots. Collected records are gone
        // on purpose.
        if self.forcing || self.env.counts.of(Kind::Rotted) > 0 || self.env.plan.collects {
            return;
        }
        let Some(layout) = self.env.checker.newest().cloned() else { return };
        let lacks = |(key, version): &&(Bytes, Version)| {
            let segment = layout.segment(key);
            let held = |id: NodeId| {
                let process = self.seats[index_of(id)].process.as_ref()?;
                let head = process.replica.engine().head(layout.slot(id, segment)?, key);
                Some(head.expect("no engine fails here").map_or(Version::ABSENT, |head| head.version))
            };
            // The others can't have what an owner lacks that is down.
            let held: Option<Vec<_>> = layout.current_owners(segment).map(held).collect();
            held.is_some_and(|held| held.iter().all(|held| held < version))
        };
        if let Some((key, version)) = records.iter().find(lacks) {
            self.env.checker.fail(format!("{leaver} left, and no other node has {version:?} of {key:?}"));
        }
    }
}

#[test]
#[ignore = "gate"]
fn a_rolling_upgrade_copies_no_keys() {
    let calm = |seed| Schedule { calm: CALMED.to_vec(), strikes: Some(Vec::new()), ..Schedule::of(seed) };
    let clusters = (0..).map(|seed| (seed, Cluster::new(&calm(seed), false)));
    let veterans = clusters.filter(|(_, cluster)| cluster.env.plan.theme == Theme::Veterans);
    for (seed, mut cluster) in veterans.take(5) {
        let (before, luck) = (cluster.env.checker.newest().cloned(), &mut Rng::new(seed));
        // Each node restarts several times, minutes or hours after the last restart.
        for _ in 0..4 * cluster.env.plan.nodes {
            let node = luck.below(cluster.seats.len() as u64) as Index;
            cluster.env.after(0, Event::Stop(node));
            let next = cluster.env.now + luck.pick(&[70 * SECOND, 300 * SECOND, HOUR]);
            assert_eq!(cluster.run_until(|cluster| cluster.env.now >= next), Ok(()), "seed {seed}");
        }
        assert_eq!(cluster.env.checker.newest(), before.as_ref(), "seed {seed}");
    }
}
