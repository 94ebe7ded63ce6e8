//! The requests to join, and which of them the claimant may fulfil.
//!
//! **A majority of the voters has to call a new node first.** A node whose port is closed can still ask to join. As a
//! member it would get a vote and segments, and look like a dead one that can't be removed. With fewer than three
//! replicas each owner is needed, so then no voter may fail to call it.
//!
//! **A [replacement](super::replacement) waits for its predecessor** to be down, or to prove alive by a report. In the
//! first case one transition adds the new node and removes the old one. After a join alone, the death of the new node
//! would leave two dead owners.

use super::layout::{Layout, Member};
use super::node::{Liveness, Moment, NodeId};
use crate::mutants::{Mutant, planted};
use std::collections::BTreeMap;
use std::time::Duration;

/// A request expires if it is not repeated for this long. New nodes repeat it twice a second.
const FORGET: Duration = Duration::from_secs(3);

/// The most requests. Other nodes repeat theirs, and are added once these are members.
const MOST_REQUESTS: usize = 1024;

/// The pause before a voter is asked again after its call has failed.
const CALL_AGAIN: Duration = Duration::from_secs(1);

/// The most calls that begin in one tick, when many nodes join a large ring.
const MOST_CALLS: usize = 64;

/// From this number of replicas on, a segment has a quorum without one of its owners.
const BEARS_ONE_FAILURE: usize = 3;

/// A node asks to join, or a member asks for another zone or weight.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Join {
    /// The node.
    pub member: Member,
    /// The member that it replaces.
    pub predecessor: Option<NodeId>,
}

impl From<Member> for Join {
    fn from(member: Member) -> Self {
        Join { member, predecessor: None }
    }
}

/// What came of asking a voter to call a new node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    /// The node with this id has answered at the new node's address.
    AnsweredBy(NodeId),
    /// No node has answered there.
    Failed,
    /// The voter itself did not answer.
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    Pending,
    Called,
    Failed,
    Unknown,
}

#[derive(Clone, Debug)]
struct Waiting {
    join: Join,
    /// When the request first named this predecessor.
    since: Moment,
    /// When it was last repeated.
    at: Moment,
    /// Whether the predecessor has proved alive.
    is_mistaken: bool,
    /// Whether any call to it has ever failed.
    has_failed: bool,
    /// The call of each voter, and when it began or ended.
    calls: BTreeMap<NodeId, (Progress, Moment)>,
}

impl Waiting {
    fn is_fresh(&self, now: Moment) -> bool {
        now.saturating_sub(self.at) < FORGET
    }

    fn progress(&self, voter: NodeId) -> Option<Progress> {
        self.calls.get(&voter).map(|(progress, _)| *progress)
    }

    fn is_callable(&self, layout: &Layout, liveness: &dyn Fn(NodeId) -> Liveness) -> bool {
        if layout.is_member(self.join.member.id) || planted(Mutant::JoinerNotCalled) {
            return true;
        }
        let may_fail = |voter: NodeId| {
            liveness(voter) != Liveness::Down
                && !matches!(self.progress(voter), Some(Progress::Called | Progress::Unknown))
        };
        let needs_all = layout.replicas.of(layout.members.len() + 1) < BEARS_ONE_FAILURE
            && !planted(Mutant::MajorityOfCallersSuffices);
        layout.has_majority(|voter| self.progress(voter) == Some(Progress::Called))
            && !(needs_all && layout.voters().into_iter().any(may_fail))
    }

    fn predecessor(&self, layout: &Layout) -> Option<NodeId> {
        let counts = !self.is_mistaken && !planted(Mutant::ReplacedInTwoSteps);
        self.join.predecessor.filter(|id| counts && layout.is_member(*id))
    }
}

/// See the module's documentation.
#[derive(Clone, Debug, Default)]
pub struct Joins(BTreeMap<NodeId, Waiting>);

impl Joins {
    /// A request has arrived, for the first time or again.
    pub fn hear(&mut self, join: Join, now: Moment) {
        self.0.retain(|_, waiting| waiting.is_fresh(now));
        let id = join.member.id;
        let before = self.0.remove(&id).filter(|it| it.join.member.address == join.member.address);
        let same = before.as_ref().filter(|it| it.join.predecessor == join.predecessor);
        let (since, is_mistaken) = same.map_or((now, false), |it| (it.since, it.is_mistaken));
        let (has_failed, calls) = before.map(|it| (it.has_failed, it.calls)).unwrap_or_default();
        if self.0.len() < MOST_REQUESTS {
            self.0.insert(id, Waiting { join, since, at: now, is_mistaken, has_failed, calls });
        }
    }

    /// A report of this member has arrived, so it is alive.
    pub fn hear_from(&mut self, member: NodeId, now: Moment) {
        for waiting in self.0.values_mut() {
            waiting.is_mistaken |= waiting.join.predecessor == Some(member) && now > waiting.since;
        }
    }

    /// The voters that have to call a new node now. The driver reports each result with [`Joins::called`].
    pub fn due_calls(
        &mut self,
        layout: &Layout,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
    ) -> Vec<(NodeId, Member)> {
        let mut due = Vec::new();
        for waiting in self.0.values_mut().filter(|it| it.is_fresh(now) && !it.is_callable(layout, liveness))
        {
            for voter in layout.voters() {
                let is_due = waiting.calls.get(&voter).is_none_or(|(progress, at)| {
                    matches!(progress, Progress::Failed | Progress::Unknown) && now >= *at + CALL_AGAIN
                });
                if is_due && due.len() < MOST_CALLS {
                    waiting.calls.insert(voter, (Progress::Pending, now));
                    due.push((voter, waiting.join.member.clone()));
                }
            }
        }
        due
    }

    /// The call of a voter to a new node has ended.
    pub fn called(&mut self, voter: NodeId, joiner: &Member, call: Call, now: Moment) {
        let progress = match call {
            Call::AnsweredBy(id) if id == joiner.id || planted(Mutant::JoinersIdNotChecked) => {
                Progress::Called
            }
            Call::AnsweredBy(_) | Call::Failed => Progress::Failed,
            Call::Unknown => Progress::Unknown,
        };
        if let Some(waiting) =
            self.0.get_mut(&joiner.id).filter(|it| it.join.member.address == joiner.address)
        {
            waiting.has_failed |= progress == Progress::Failed;
            waiting.calls.insert(voter, (progress, now));
        }
    }

    /// The requests that wait for nothing. Their predecessors are members that are down.
    pub fn admitted(&self, layout: &Layout, now: Moment, liveness: &dyn Fn(NodeId) -> Liveness) -> Vec<Join> {
        let callable = self.0.values().filter(|it| it.is_fresh(now) && it.is_callable(layout, liveness));
        callable
            .map(|it| Join { member: it.join.member.clone(), predecessor: it.predecessor(layout) })
            .filter(|join| join.predecessor.is_none_or(|id| liveness(id) == Liveness::Down))
            .collect()
    }

    /// Whether a new node asks to join, and no call to it has failed or enough have passed.
    pub fn is_any_expected(
        &self,
        layout: &Layout,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
    ) -> bool {
        let has_failed = |it: &Waiting| it.has_failed && !it.is_callable(layout, liveness);
        self.0.iter().any(|(id, it)| it.is_fresh(now) && !layout.is_member(*id) && !has_failed(it))
    }

    /// The member that has to go if this node joins.
    pub fn predecessor_of(&self, joiner: NodeId, layout: &Layout) -> Option<NodeId> {
        self.0.get(&joiner)?.predecessor(layout)
    }

    /// Forgets the requests that a new layout fulfils. A node that asked before the ring used a new version asks again.
    pub fn installed(&mut self, layout: &Layout) {
        self.0.retain(|id, it| !layout.is_member(*id) && layout.understands(it.join.member.protocols));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{member, ring_of};

    const UP: &dyn Fn(NodeId) -> Liveness = &|_| Liveness::Up;
    const CALLED: Call = Call::AnsweredBy(NodeId(9));

    /// The request of node 9 after these calls of the first voters.
    fn after(ring: &Layout, predecessor: Option<NodeId>, calls: &[Call]) -> Joins {
        let mut joins = Joins::default();
        joins.hear(Join { member: member(9), predecessor }, Moment::ZERO);
        for ((voter, joiner), call) in joins.due_calls(ring, Moment::ZERO, UP).into_iter().zip(calls) {
            joins.called(voter, &joiner, *call, Moment::ZERO);
        }
        joins
    }

    fn is_admitted(replicas: u16, calls: &[Call]) -> bool {
        let ring = ring_of(3, replicas, 4);
        !after(&ring, None, calls).admitted(&ring, Moment::ZERO, UP).is_empty()
    }

    #[test]
    fn a_majority_has_to_reach_the_new_node_itself() {
        assert!(is_admitted(3, &[CALLED, CALLED]) && is_admitted(3, &[Call::Failed, CALLED, CALLED]));
        for other in [Call::Failed, Call::Unknown, Call::AnsweredBy(NodeId(2))] {
            assert!(!is_admitted(3, &[CALLED, other, other]), "{other:?}");
        }
    }

    #[test]
    fn with_two_replicas_no_voter_may_fail_to_call_it() {
        assert!(!is_admitted(2, &[CALLED, CALLED]) && !is_admitted(2, &[CALLED, CALLED, Call::Failed]));
        assert!(is_admitted(2, &[CALLED; 3]) && is_admitted(2, &[CALLED, CALLED, Call::Unknown]));
    }

    #[test]
    fn the_last_member_expects_a_new_node_until_its_call_fails() {
        let ring = ring_of(1, 3, 4);
        let is_expected = |calls: &[Call]| after(&ring, None, calls).is_any_expected(&ring, Moment::ZERO, UP);
        assert!(is_expected(&[]) && is_expected(&[CALLED]) && !is_expected(&[Call::Failed]));
    }

    #[test]
    fn only_failed_calls_are_repeated() {
        let ring = ring_of(3, 3, 4);
        let mut joins = after(&ring, None, &[CALLED, Call::Failed]);
        assert_eq!(joins.due_calls(&ring, CALL_AGAIN / 2, UP), []);
        assert_eq!(joins.due_calls(&ring, CALL_AGAIN, UP), [(NodeId(2), member(9))]);
    }

    #[test]
    fn a_replacement_waits_until_its_predecessor_is_down_or_alive() {
        let (ring, third, later) = (ring_of(3, 3, 4), NodeId(3), Moment::from_secs(1));
        let down = &|id| if id == third { Liveness::Down } else { Liveness::Up };
        let mut joins = after(&ring, Some(third), &[CALLED; 2]);
        assert_eq!(joins.admitted(&ring, later, UP), []);
        assert_eq!(
            joins.admitted(&ring, later, down),
            [Join { member: member(9), predecessor: Some(third) }]
        );
        joins.hear_from(third, later);
        joins.hear(Join { member: member(9), predecessor: Some(third) }, later);
        assert_eq!(joins.admitted(&ring, later, down), [member(9).into()]);
    }
}
