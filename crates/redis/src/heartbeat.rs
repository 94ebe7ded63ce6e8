//! The heartbeat: which members answer this node, and whether it has contact with a majority.
//!
//! A node sends heartbeats to all members while pub/sub or Sentinel needs them. It doesn't wait for one answer before
//! it sends the next heartbeat, so a lost one delays nothing.
//!
//! **A node has contact** while a majority of the voters has answered a recent heartbeat. An answer counts from when its
//! heartbeat was sent. So the same rule covers a cut and a pause of the process.
//!
//! A *round* begins when a part starts to need the answers, and when contact returns. The part waits until that round
//! is complete, because each member may know something that the node has missed.

use crate::members::Members;
use std::cmp::Reverse;
use std::time::Duration;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Moment, NodeId};

/// The time between two heartbeats to a member.
const INTERVAL: Duration = Duration::from_millis(500);

/// The same for a master, because clients wait until its failure is noticed.
const MASTER_INTERVAL: Duration = Duration::from_millis(250);

/// A member is unresponsive while its answers take longer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Contact lasts this long after a heartbeat. The answer to the next one is due by then.
pub const CONTACT_WINDOW: Duration = INTERVAL.saturating_add(ANSWER_TIMEOUT);

/// A node is cut off if no majority has answered a heartbeat of this last time.
pub const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a round waits for the members beyond a majority.
const ROUND_TIMEOUT: Duration = Duration::from_millis(250);

/// How a heartbeat has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Answered,
    /// The member has answered, but the two don't agree that this node is a member.
    AnsweredAsNonMember,
    Failed,
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Heartbeat {
    members: Members<Peer>,
    round_began: Moment,
    /// Earlier heartbeats give no contact.
    counts_from: Moment,
}

/// All its times are those at which a heartbeat was sent.
#[derive(Debug, Default)]
struct Peer {
    /// The last heartbeat; `None` if the next one is due at once.
    sent: Option<Moment>,
    /// The last one that has ended in any way.
    ended: Option<Moment>,
    /// The last one that counts for contact.
    confirmed: Option<Moment>,
    /// The last one that was answered in time, and the first one after that answer.
    answered: Option<Moment>,
    unanswered: Option<Moment>,
    round_trip: Duration,
    /// Whether it has failed while a majority answered. No round waits for it until it answers again.
    is_missing: bool,
}

impl Heartbeat {
    pub(crate) fn new(me: NodeId) -> Self {
        Heartbeat { members: Members::new(me), round_began: Moment::ZERO, counts_from: Moment::ZERO }
    }

    pub(crate) fn install(&mut self, layout: &Layout) {
        self.members.install(layout, Peer::default);
    }

    /// Makes a heartbeat to each member due at once.
    pub(crate) fn begin_round(&mut self, now: Moment) {
        self.round_began = now;
        for peer in self.members.peers.values_mut() {
            peer.sent = None;
        }
    }

    /// Ends the contact until a majority has answered new heartbeats.
    pub(crate) fn drop_contact(&mut self, now: Moment) {
        self.counts_from = now;
        self.begin_round(now);
    }

    /// Returns the members whose heartbeats are due, and the time until the next one is.
    pub(crate) fn send(
        &mut self,
        is_master: impl Fn(NodeId) -> bool,
        now: Moment,
    ) -> (Vec<NodeId>, Duration) {
        let mut due = Vec::new();
        let mut pause = INTERVAL;
        for (id, peer) in &mut self.members.peers {
            let interval = if is_master(*id) { MASTER_INTERVAL } else { INTERVAL };
            let mut next_at = peer.sent.map_or(now, |sent| sent + interval);
            if now >= next_at {
                due.push(*id);
                peer.sent = Some(now);
                peer.unanswered.get_or_insert(now);
                next_at = now + interval;
            }
            pause = pause.min(next_at - now);
        }
        (due, pause)
    }

    /// Takes the end of the heartbeat that was `sent` at this time.
    pub(crate) fn end(&mut self, from: NodeId, sent: Moment, mut outcome: Outcome, now: Moment) {
        if outcome == Outcome::AnsweredAsNonMember && planted(Mutant::StrangerHasContact) {
            outcome = Outcome::Answered;
        }
        let had_contact = self.has_contact(now);
        let Some(peer) = self.members.peers.get_mut(&from) else { return };
        peer.ended = peer.ended.max(Some(sent));
        peer.is_missing = outcome == Outcome::Failed && (peer.is_missing || had_contact);
        if outcome == Outcome::Answered {
            peer.confirmed = peer.confirmed.max(Some(sent));
        }
        if outcome != Outcome::Failed && now <= sent + ANSWER_TIMEOUT {
            peer.answered = peer.answered.max(Some(sent));
            peer.unanswered = None;
            peer.round_trip = now - sent;
        }
        if !had_contact && self.has_contact(now) {
            self.round_began = self.round_began.max(sent);
        }
    }

    pub(crate) fn has_contact(&self, now: Moment) -> bool {
        self.has_majority_within(CONTACT_WINDOW, now)
    }

    pub(crate) fn is_cut_off(&self, now: Moment) -> bool {
        !self.has_majority_within(CONTACT_TIMEOUT, now)
    }

    fn has_majority_within(&self, window: Duration, now: Moment) -> bool {
        let is_recent = |sent: Moment| sent >= self.counts_from && now < sent + window;
        self.members.is_majority(|peer| peer.confirmed.is_some_and(is_recent))
    }

    /// Whether the members have answered since the round began, as far as the node waits for them.
    pub(crate) fn is_round_complete(&self, now: Moment) -> bool {
        let began = Some(self.round_began);
        if self.members.peers.values().all(|peer| peer.ended >= began || peer.is_missing) {
            return true;
        }
        let has_majority = self.members.is_majority(|peer| peer.confirmed >= began);
        now >= self.round_began + if has_majority { ROUND_TIMEOUT } else { ANSWER_TIMEOUT }
    }

    /// Whether a member has answered a recent heartbeat in time.
    pub(crate) fn reaches(&self, id: NodeId, now: Moment) -> bool {
        self.members.peers.get(&id).is_some_and(|peer| peer.is_reached(now))
    }

    pub(crate) fn reaches_any(&self, now: Moment) -> bool {
        self.members.peers.values().any(|peer| peer.is_reached(now))
    }

    /// Whether a member has answered any heartbeat in time that was sent from this moment on.
    pub(crate) fn has_reached_since(&self, id: NodeId, since: Moment) -> bool {
        self.members.peers.get(&id).is_some_and(|peer| peer.answered >= Some(since))
    }

    /// The members that owe an answer, each with since when.
    pub(crate) fn unanswered(&self) -> impl Iterator<Item = (NodeId, Moment)> {
        self.members.peers.iter().filter_map(|(id, peer)| Some((*id, peer.unanswered?)))
    }

    /// How long this node needs to hear from a majority.
    pub(crate) fn round_trip_to_majority(&self, now: Moment) -> Duration {
        let round_trip = |peer: &Peer| if peer.is_reached(now) { peer.round_trip } else { Duration::MAX };
        let quickest = self.members.of_majority(Reverse(Duration::ZERO), |peer| Reverse(round_trip(peer)));
        quickest.map_or(Duration::MAX, |Reverse(round_trip)| round_trip)
    }
}

impl Peer {
    fn is_reached(&self, now: Moment) -> bool {
        self.answered.is_some_and(|sent| now < sent + MASTER_INTERVAL + ANSWER_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_core::testing::ring_of;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// The first of three nodes, which has sent its first heartbeats at one second.
    fn started() -> Heartbeat {
        let mut heartbeat = Heartbeat::new(NodeId(1));
        heartbeat.install(&ring_of(3, 3, 4));
        heartbeat.begin_round(ms(1_000));
        assert_eq!(heartbeat.send(|_| false, ms(1_000)), (vec![NodeId(2), NodeId(3)], INTERVAL));
        heartbeat
    }

    #[test]
    fn an_answer_counts_from_when_its_heartbeat_was_sent() {
        let mut heartbeat = started();
        heartbeat.end(NodeId(2), ms(1_000), Outcome::Answered, ms(2_400));
        assert!(heartbeat.has_contact(ms(2_400)) && !heartbeat.has_contact(ms(2_500)));
        assert!(!heartbeat.is_cut_off(ms(3_900)) && heartbeat.is_cut_off(ms(4_000)));
    }

    #[test]
    fn a_round_waits_briefly_for_the_members_beyond_a_majority() {
        let mut heartbeat = started();
        heartbeat.end(NodeId(2), ms(1_000), Outcome::Answered, ms(1_001));
        assert!(!heartbeat.is_round_complete(ms(1_001)) && heartbeat.is_round_complete(ms(1_250)));
        heartbeat.end(NodeId(3), ms(1_000), Outcome::Failed, ms(1_002));
        assert!(heartbeat.is_round_complete(ms(1_002)));
    }

    #[test]
    fn a_round_does_not_wait_for_a_member_that_has_failed_before() {
        let mut heartbeat = started();
        heartbeat.end(NodeId(2), ms(1_000), Outcome::Answered, ms(1_001));
        heartbeat.end(NodeId(3), ms(1_000), Outcome::Failed, ms(1_002));
        heartbeat.begin_round(ms(9_000));
        heartbeat.end(NodeId(2), ms(9_000), Outcome::Answered, ms(9_001));
        assert!(heartbeat.is_round_complete(ms(9_001)));
    }

    #[test]
    fn a_master_gets_heartbeats_twice_as_often() {
        let mut heartbeat = started();
        assert_eq!(heartbeat.send(|id| id == NodeId(3), ms(1_250)), (vec![NodeId(3)], ms(250)));
    }
}
