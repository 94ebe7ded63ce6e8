//! Moves: how a segment goes from one set to another, so that no write ever needs both.
//!
//! In a ReadNew, the old set commits a **release**, and stops serving the segment. The new set's leader asks the old
//! owners for that, and then commits an **adopt**. That has the old set's clock and time, so neither goes back for a
//! key. It also has the proof of the release, with which [fetches](super::catch_up::fetches) ask the old set.

use super::data::Data;
use super::outbox::Outbox;
use super::replica::Replica;
use super::{Action, Adopted, Body, Command, Head, Now, Partition, Placement, Set, SetId, Store};
use crate::log::{CommitProof, Health, Term};
use crate::mutants::{Mutant, planted};
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Segment;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// What a node remembers about the moves of one placement.
#[derive(Debug)]
pub(super) struct Moves {
    resend_interval: Duration,
    /// For each set that it leads: the term in which it has looked at the moves, and when it does so again.
    looked: BTreeMap<SetId, (Term, Moment)>,
    /// The leaders of other sets that wait for the release of each set.
    askers: BTreeMap<SetId, BTreeSet<NodeId>>,
    /// The head of each set that is known to have released its segments, with the proof of that.
    releases: BTreeMap<SetId, (Head, Arc<CommitProof>)>,
}

impl Moves {
    pub(super) fn new(resend_interval: Duration) -> Self {
        Moves { resend_interval, looked: BTreeMap::new(), askers: BTreeMap::new(), releases: BTreeMap::new() }
    }

    /// Notes that another set's leader waits for the release of this one, which then needs a leader, too.
    pub(super) fn add_asker(
        &mut self,
        asker: NodeId,
        replica: &mut Replica,
        placement: &Placement,
        now: &Now<'_>,
    ) {
        self.askers.entry(replica.set.id()).or_default().insert(asker);
        if !has_released_all(&replica.set, &replica.committed, placement) && !planted(Mutant::OldSetSleeps) {
            replica.wake(now);
        }
    }

    /// Notes the answer of an old set. Returns whether that is news to the leaders of this node.
    pub(super) fn add_release(
        &mut self,
        set: &Set,
        head: Head,
        proof: CommitProof,
        placement: &Placement,
    ) -> bool {
        let is_news = !self.releases.contains_key(&set.id()) && has_released_all(set, &head, placement);
        if is_news {
            self.releases.insert(set.id(), (head, Arc::new(proof)));
            self.looked.clear();
        }
        is_news
    }

    /// Lets a leader release the segments that leave its set, and adopt those that arrive. It asks for the releases
    /// that it lacks. If its tail is full, it goes on after the next commit, and before any request does.
    pub(super) fn lead<S: Store>(
        &mut self,
        replica: &mut Replica,
        data: &mut Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) {
        let is_recent = |(term, until): &(Term, Moment)| *term == replica.term() && now.moment < *until;
        if replica.log.next_position().is_err() || self.looked.get(&replica.set.id()).is_some_and(is_recent) {
            return;
        }
        let placement = data.placement().clone();
        let mut has_proposed_all =
            release(replica, &placement).is_none_or(|command| replica.propose(command, data, outbox, now));
        for (old, segments) in arrivals(replica, &placement).into_values() {
            if let Some((head, proof)) = self.releases.get(&old.id()) {
                has_proposed_all &=
                    replica.propose(adopt(replica, &segments, head, proof, &placement), data, outbox, now);
                continue;
            }
            for node in old.nodes().iter().filter(|node| (now.health)(**node) != Health::Unreachable) {
                outbox.send(*node, old, Body::AwaitRelease);
            }
        }
        if has_proposed_all {
            self.looked.insert(replica.set.id(), (replica.term(), now.moment + self.resend_interval));
        }
    }

    /// Answers the askers, if the release is committed.
    pub(super) fn answer(&mut self, replica: &Replica, placement: &Placement, outbox: &mut Outbox) {
        let head = if planted(Mutant::UncommittedReleaseAdopted) { &replica.tip } else { &replica.committed };
        if !self.askers.contains_key(&replica.set.id()) || !has_released_all(&replica.set, head, placement) {
            return;
        }
        for asker in self.askers.remove(&replica.set.id()).into_iter().flatten() {
            outbox.send(
                asker,
                &replica.set,
                Body::Released { head: head.clone(), proof: replica.log.commit_proof() },
            );
        }
    }
}

/// Gives a replica the tie-breaker of its set. It breaks no tie while it has lost a segment that the set releases: the
/// other owner of two could have to skip those entries, and then no copy would be complete.
pub(super) fn update_tie<S: Store>(replica: &mut Replica, data: &Data<S>) {
    let tie_breaker = data.placement().tie_breaker(&replica.set);
    replica.log.set_tie_breaker(tie_breaker);
    if tie_breaker.is_none() || planted(Mutant::LostCopyBreaksTie) {
        return;
    }
    // A copy also counts as lost until its recovery, which needs a leader.
    let is_damaged = |segment| data.is_lost(Partition::Segment(segment)) && !data.awaits_recovery(segment);
    let mut released = data.placement().moves().filter(|(_, from, _)| from.set.id() == replica.set.id());
    let has_lost_any = released.any(|(segment, ..)| is_damaged(segment));
    replica.log.avoid_ties(has_lost_any && replica.set.nodes().len() == 2);
}

fn has_released_all(set: &Set, head: &Head, placement: &Placement) -> bool {
    let mut leaving = placement.moves().filter(|(_, from, _)| from.set.id() == set.id());
    leaving.all(|(segment, from, _)| head.has_released(segment, from.since))
}

/// The release of the segments that a set has to give away, if there are any.
fn release(replica: &Replica, placement: &Placement) -> Option<Command> {
    let served = placement.moves().filter(|(segment, from, _)| {
        from.set.id() == replica.set.id() && replica.tip.serves(*segment, from.since)
    });
    let segments = Vec::from_iter(served.map(|(segment, ..)| segment));
    (!segments.is_empty()).then(|| replica.command(Action::Release(segments)))
}

/// The segments that a set has yet to adopt, by their old sets.
fn arrivals<'a>(
    replica: &Replica,
    placement: &'a Placement,
) -> BTreeMap<SetId, (&'a Arc<Set>, Vec<Segment>)> {
    let mut arrivals = BTreeMap::new();
    for (segment, from, to) in placement.moves() {
        if to.set.id() == replica.set.id() && !replica.tip.has_adopted(segment, to.since) {
            arrivals.entry(from.set.id()).or_insert((&from.set, Vec::new())).1.push(segment);
        }
    }
    arrivals
}

/// The adopt of segments that a set with the head `old` has released.
fn adopt(
    replica: &Replica,
    segments: &[Segment],
    old: &Head,
    proof: &Arc<CommitProof>,
    placement: &Placement,
) -> Command {
    let adopted = |&segment: &Segment| Adopted {
        segment,
        released_since: placement.current(segment).since,
        since: placement.home(segment).since,
        floor: old.floor(segment),
    };
    let mut command = replica
        .command(Action::Adopt { release: proof.clone(), segments: segments.iter().map(adopted).collect() });
    if !planted(Mutant::AdoptedWithoutClock) {
        command.clock = command.clock.max(old.clock);
    }
    if !planted(Mutant::AdoptedWithoutTime) {
        command.time_ms = command.time_ms.max(old.time_ms);
    }
    command
}
