//! Who should lead. These rules only keep the set available: a takeover is safe at any time.
//!
//! An owner wants to take over when it has a request, and is healthier than the leader. It first holds a **pre-vote**,
//! which changes no term. Another owner agrees if it also finds the asker healthier than the leader. Otherwise it
//! relays the asker's requests. So one broken link starts no duel, and a node that was cut off deposes no leader.
//!
//! A leader **hands over** by promising a term that names its successor. That needs no disk, so a stalled leader can do
//! it. The successor is then in the place of a leader that has restarted: all owners agree to its takeover. A leader
//! that has time [prepares](Log::prepare_handover) that, so that no write ends with an unknown outcome.

use super::candidate::Candidate;
use super::timer::Timer;
use super::{Body, Config, Head, Index, Log, Now, Owner, Role};
use crate::mutants::{Mutant, planted};

/// Where a request for the set has to go.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// This replica leads, and serves it.
    Lead,
    /// To this leader. A read can also stay here.
    Follow(Owner),
    /// To this owner, which reaches the leader although this one doesn't.
    Relay(Owner),
    /// Nowhere yet, because a takeover is under way. The caller asks again after the next step or tick.
    Wait,
}

#[derive(Clone, Debug)]
pub(super) struct Election {
    /// The latest answer of each owner to this replica's pre-votes.
    votes: Vec<Option<bool>>,
    pre_vote: Timer,
    wake: Timer,
    /// Owners that disagree about their health would otherwise hand the lead back and forth without a pause.
    handover: Timer,
    /// The commit index at the last tick, and the time at which a tail behind it counts as stuck.
    commit: Index,
    stuck: Timer,
}

impl Election {
    pub(super) fn new(owners: usize) -> Self {
        let timer = Timer::default();
        Election {
            votes: vec![None; owners],
            pre_vote: timer,
            wake: timer,
            handover: timer,
            commit: 0,
            stuck: timer,
        }
    }

    pub(super) fn forget_votes(&mut self) {
        self.votes.fill(None);
    }
}

impl<H: Head> Log<H> {
    /// The route of a request that waits at this replica. The call starts a takeover if the set needs one.
    pub fn route(&mut self, now: &Now<'_>) -> Route {
        self.leave_to_healthier(now);
        let leader = self.term().leader;
        match self.role {
            _ if self.is_serving() => return Route::Lead,
            Role::Leader(_) | Role::Candidate(_) => return Route::Wait,
            Role::Follower(_) if !self.should_take_over(self.config.me, now) => return Route::Follow(leader),
            Role::Follower(_) => self.hold_pre_vote(now),
        }
        let votes = &self.election.votes;
        match self.config.others().find(|owner| votes[*owner] == Some(false) && now.reaches(*owner)) {
            Some(_) if now.reaches(leader) => Route::Follow(leader),
            Some(relay) => Route::Relay(relay),
            None => Route::Wait,
        }
    }

    /// Reports that something waits for the set, and makes no progress. The set gets a leader if it has none. A leader
    /// confirms its term, so it finds out if it is deposed, and all followers learn its commit index.
    pub fn wake(&mut self, now: &Now<'_>) {
        let route = self.route(now);
        if !self.election.wake.fire(now.moment, self.config.resend_interval) {
            return;
        }
        match route {
            Route::Lead if planted(Mutant::DeposedLeaderWaits) => {}
            Route::Lead => _ = self.rounds.request(),
            Route::Follow(leader) => {
                self.outbox.send(leader, Body::Wake { reaches_majority: self.reaches_majority(now) });
            }
            // The owners that refuse its pre-vote wake the leader.
            Route::Relay(_) | Route::Wait => {}
        }
    }

    /// Asks another owner to take over, if the term names this one. The outcome of uncommitted entries becomes unknown,
    /// so a caller that has time first waits until the tail is empty.
    pub fn hand_over(&mut self, successor: Owner) {
        assert!(
            successor != self.config.me && successor < self.config.owners,
            "a successor is another owner"
        );
        if self.term().leader == self.config.me {
            self.enter(self.term().next(successor));
            self.outbox.send(successor, Body::Wake { reaches_majority: false });
        }
    }

    /// Lets a leader stop appending, so that it can [hand over](Log::finish_handover) with an empty tail. Its successor
    /// is this owner, or else the one that is fittest. It keeps the lead if that is less healthy than itself.
    pub fn prepare_handover(&mut self, successor: Option<Owner>, now: &Now<'_>) {
        let is_ready = self.is_serving() && !self.is_handing_over();
        let (Role::Leader(leader), true) = (&mut self.role, is_ready) else { return };
        let fitness = |owner: &Owner| (now.health[*owner], leader.acknowledged_by(*owner));
        let successor = successor.or_else(|| self.config.others().max_by_key(fitness));
        let is_fit =
            |owner: &Owner| *owner != self.config.me && now.health[*owner] >= now.health[self.config.me];
        if let Some(successor) = successor.filter(is_fit) {
            let mut timeout = Timer::default();
            timeout.restart(now.moment, self.config.resend_interval);
            leader.successor = Some((successor, timeout));
        }
    }

    /// The same for the next owner that is as healthy. So the lead reaches each of these if all pass it on.
    pub fn prepare_handover_to_next(&mut self, now: &Now<'_>) {
        let Config { me, owners, resend_interval, .. } = self.config;
        if self.is_serving() && self.election.handover.fire(now.moment, resend_interval) {
            (me + 1..me + owners).for_each(|owner| self.prepare_handover(Some(owner % owners), now));
        }
    }

    /// Whether a handover is prepared, and has not ended.
    pub fn is_handing_over(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.successor.is_some())
    }

    /// Carries out a prepared handover, once all reachable owners have the whole log. After a resend interval, an empty
    /// tail is enough, and a leader without one goes on. The caller has replied to the requests that are committed.
    pub fn finish_handover(&mut self, now: &Now<'_>) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some((successor, timeout)) = leader.successor else { return };
        let state = self.journal.state();
        let has_all = |owner| leader.acknowledged_by(owner) == state.last().index || !now.reaches(owner);
        let is_drained = state.tail().is_empty() && self.config.others().all(has_all);
        if planted(Mutant::HandoverLeavesTail) {
            return self.hand_over(successor);
        }
        if !is_drained && !timeout.is_due(now.moment) {
            return;
        }
        leader.successor = None;
        if state.tail().is_empty() {
            self.hand_over(successor);
        }
    }

    pub(super) fn woken(&mut self, from: Owner, reaches_majority: bool, now: &Now<'_>) {
        // The owners that reach this one would refuse every pre-vote.
        if reaches_majority
            && from != self.config.me
            && !self.reaches_majority(now)
            && !planted(Mutant::IsolatedLeaderStays)
            && self.election.handover.fire(now.moment, self.config.resend_interval)
        {
            return self.hand_over(from);
        }
        self.wake(now);
    }

    pub(super) fn answer_pre_vote(&mut self, from: Owner, now: &Now<'_>) {
        if self.should_take_over(from, now) || planted(Mutant::EveryPreVoteGranted) {
            return self.outbox.send(from, Body::Agree);
        }
        self.outbox.send(from, Body::Disagree(self.commit_proof()));
        // In an idle set, this node may not have noticed that the leader is gone. Its failure detector now finds out.
        if !planted(Mutant::VoterAsksNoLeader) {
            self.wake(now);
        }
    }

    pub(super) fn count_vote(&mut self, from: Owner, is_granted: bool, now: &Now<'_>) {
        if !self.should_take_over(self.config.me, now) {
            return;
        }
        self.election.votes[from] = Some(is_granted);
        if self.config.is_enough(now, |owner| self.election.votes[owner] == Some(true)) {
            self.enter(self.term().next(self.config.me));
            self.role = Role::Candidate(Candidate::begin(&self.config, &self.journal, &mut self.outbox, now));
        }
    }

    pub(super) fn tick_election(&mut self, now: &Now<'_>) {
        if !self.should_take_over(self.config.me, now) {
            self.election.forget_votes();
        }
        // A write in the tail may have been acknowledged by a leader that has died since. No request may come to apply
        // it.
        let has_tail = !self.state().tail().is_empty() && !planted(Mutant::TailWakesNobody);
        let is_waiting = has_tail || self.state().is_damaged();
        let commit = self.state().commit().index;
        if !is_waiting || commit > self.election.commit {
            self.election.commit = commit;
            self.election.stuck.restart(now.moment, self.config.resend_interval);
        } else if self.election.stuck.is_due(now.moment) {
            self.wake(now);
        }
    }

    /// Whether this owner should lead, as far as this replica knows. If the term names the asker, the set has no
    /// leader.
    fn should_take_over(&self, owner: Owner, now: &Now<'_>) -> bool {
        let leader = self.term().leader;
        owner == leader || now.health[owner] > now.health[leader]
    }

    fn hold_pre_vote(&mut self, now: &Now<'_>) {
        if self.election.pre_vote.fire(now.moment, self.config.resend_interval) {
            for owner in self.config.others().filter(|owner| now.reaches(*owner)) {
                self.outbox.send(owner, Body::PreVote);
            }
            self.count_vote(self.config.me, true, now);
        }
    }

    /// Hands over if the term names this replica, and another owner is healthier. The others may not see a stalled
    /// disk. The lead moves on in one direction, so two stalled owners can't pass it back and forth.
    fn leave_to_healthier(&mut self, now: &Now<'_>) {
        let Config { me, owners, .. } = self.config;
        let first = if planted(Mutant::HandoverToFirstOwner) { 0 } else { me + 1 };
        let mut successors = (first..first + owners).map(|owner| owner % owners);
        if self.term().leader == me
            && !planted(Mutant::StalledLeaderStays)
            && let Some(successor) = successors.find(|owner| now.health[*owner] > now.health[me])
            && self.election.handover.fire(now.moment, self.config.resend_interval)
        {
            self.hand_over(successor);
        }
    }

    fn reaches_majority(&self, now: &Now<'_>) -> bool {
        self.config.is_quorum(|owner| now.reaches(owner))
    }
}
