//! Reachability: which members a node can't call, although they are up.
//!
//! In a *partial partition*, two nodes are cut off from each other, and both reach a third one. That one answers for
//! them in gossip, so neither goes down. Each node therefore follows its own calls, and lists the members that it can't
//! reach in its [`Vitals`](super::census::Vitals).

use super::node::{Liveness, Moment, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A member is unreachable when all calls to it have failed for this long. Gossip usually suspects a dead one sooner.
pub(super) const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);

/// The most members that a node lists as unreachable. Each of its gossip messages has the list.
pub const MOST_UNREACHABLE: usize = 256;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Reachability(BTreeMap<NodeId, Failures>);

/// The calls that have failed since a member has last answered.
#[derive(Debug)]
struct Failures {
    first: Moment,
    last: Moment,
}

impl Reachability {
    /// A call to a member has failed. That says nothing about the network unless gossip calls the member up.
    pub fn failed(&mut self, member: NodeId, liveness: Liveness, now: Moment) {
        if liveness == Liveness::Up {
            self.0.entry(member).or_insert(Failures { first: now, last: now }).last = now;
        }
    }

    /// A member has answered a call.
    pub fn answered(&mut self, member: NodeId) {
        self.0.remove(&member);
    }

    /// Forgets the nodes that are down, or no members any more.
    pub fn forget(&mut self, is_gone: impl Fn(NodeId) -> bool) {
        self.0.retain(|id, _| !is_gone(*id));
    }

    /// The members whose last call has failed. The node has to call them again: gossip alone seldom does in a large ring.
    pub fn failing(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    /// The members that this node can't reach.
    pub fn unreachable(&self) -> BTreeSet<NodeId> {
        let lasting = self.0.iter().filter(|(_, calls)| calls.last >= calls.first + UNREACHABLE_AFTER);
        lasting.map(|(id, _)| *id).take(MOST_UNREACHABLE).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Liveness::{Suspect, Up};

    const MEMBER: NodeId = NodeId(2);

    /// The state after one failed call each second.
    fn after(calls: &[Liveness]) -> Reachability {
        let mut it = Reachability::default();
        calls.iter().zip(0..).for_each(|(seen, at)| it.failed(MEMBER, *seen, Moment::from_secs(at)));
        it
    }

    #[test]
    fn a_member_is_unreachable_if_calls_keep_failing_while_it_is_up() {
        let is_unreachable = |calls| after(calls).unreachable().contains(&MEMBER);
        assert!(!is_unreachable(&[Up; 3]) && is_unreachable(&[Up; 4]));
        assert!(!is_unreachable(&[Up, Up, Suspect, Suspect, Suspect]), "it has died");
        assert!(is_unreachable(&[Up, Up, Up, Up, Suspect]), "a short suspicion ends no alert");
    }

    #[test]
    fn a_member_is_called_until_it_answers_or_is_gone() {
        let (mut answers, mut is_gone) = (after(&[Up; 4]), after(&[Up]));
        assert!(answers.failing().eq([MEMBER]) && is_gone.failing().eq([MEMBER]));
        answers.answered(MEMBER);
        is_gone.forget(|_| true);
        assert_eq!(answers.failing().chain(is_gone.failing()).count(), 0);
    }
}
