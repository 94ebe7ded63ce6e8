//! The failures of members, which all nodes share.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::node::NodeId;

/// For this long after its last failure, a member is the master only if all others have had one, too.
pub const RETURN_AFTER_MS: u64 = 60_000;

/// A member counts as down for this long after its last failure, because the next one may be under way.
const DOWN_FOR_MS: u64 = 1_500;

/// A failure lasts if it was last noted within this time: a heartbeat's interval, and a margin.
const LASTS_FOR_MS: u64 = 750;

/// Why clients should not use a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// A later version has noted the failure, for a reason that this one doesn't know.
    Unknown,
    Unresponsive,
    CutOff,
    NotReady,
    DiskHangs,
    Far,
    /// It leaves or stops.
    Going,
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Reason::Unknown => "has failed",
            Reason::Unresponsive => "doesn't answer a majority of the members",
            Reason::CutOff => "has lost contact with a majority of the members",
            Reason::NotReady => "is not ready",
            Reason::DiskHangs => "has a disk that hangs",
            Reason::Far => "is far from the other members",
            Reason::Going => "leaves or stops",
        })
    }
}

/// The latest failure of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Failure {
    /// By the ring's time, so passing it on doesn't make it younger.
    pub at_ms: u64,
    pub reason: Reason,
}

/// The members that have failed within the last minute.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Failures(pub BTreeMap<NodeId, Failure>);

impl Failures {
    pub(super) fn get(&self, id: NodeId) -> Option<Failure> {
        self.0.get(&id).copied()
    }

    pub(super) fn note(&mut self, id: NodeId, reason: Reason, at_ms: u64) {
        if self.get(id).is_none_or(|known| known.at_ms < at_ms) {
            self.0.insert(id, Failure { at_ms, reason });
        }
    }

    pub(super) fn merge(&mut self, heard: &Failures, ring_ms: u64) {
        if planted(Mutant::FailuresNotShared) {
            return;
        }
        for (id, failure) in &heard.0 {
            if ring_ms < failure.at_ms.saturating_add(RETURN_AFTER_MS) {
                self.note(*id, failure.reason, failure.at_ms.min(ring_ms));
            }
        }
    }

    /// Forgets the failures that are too old, and returns their members.
    pub(super) fn expire(&mut self, ring_ms: u64) -> BTreeSet<NodeId> {
        let recent = self.within(RETURN_AFTER_MS, ring_ms);
        let expired = self.0.keys().copied().filter(|id| !recent.contains(id)).collect();
        self.0.retain(|id, _| recent.contains(id));
        expired
    }

    pub(super) fn down(&self, ring_ms: u64) -> BTreeSet<NodeId> {
        self.within(DOWN_FOR_MS, ring_ms)
    }

    /// Why a member still fails. After a restart or a pause, it hears of a failure of its own that is over.
    pub(super) fn lasting(&self, id: NodeId, ring_ms: u64) -> Option<Reason> {
        let failure = self.get(id)?;
        (ring_ms < failure.at_ms + LASTS_FOR_MS).then_some(failure.reason)
    }

    fn within(&self, age_ms: u64, ring_ms: u64) -> BTreeSet<NodeId> {
        let recent = self.0.iter().filter(|(_, failure)| ring_ms < failure.at_ms + age_ms);
        recent.map(|(id, _)| *id).collect()
    }
}
