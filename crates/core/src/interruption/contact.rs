//! Contact: whether a node is cut off from the majority of the voters.
//!
//! Gossip needs several seconds for that, so a node with clients runs *checks*, one after the other:
//!
//! 1. It pings the next voter in turn. Usually that one answers, and the check has passed. So the cost doesn't grow with
//!    the ring. A voter that has just sent anything needs no ping.
//! 2. Otherwise it pings all voters, and needs a majority.
//! 3. It opens a connection to those that are still silent. Their kernels answer that even under load.
//!
//! A voter that refuses the connection counts as reached: it is dead, so it acknowledges no writes in this node's stead.
//! One that accepts it may be busy, or it may be a proxy in front of a cut. So that counts only for a few seconds.
//!
//! Time passes in ticks, and the driver leaves out those that it has missed. So a node that is too busy to read the
//! answers doesn't blame the others.

use super::INTERRUPTION;
use crate::mutants::{Mutant, planted};
use crate::request::quorum::majority;
use crate::ring::node::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;

/// The time between two [ticks](Contact::tick).
pub const TICK: Duration = Duration::from_millis(100);

/// The ticks after which a check pings all voters.
const PING_ALL_AFTER: u32 = 2;

/// The ticks after which it opens connections. The rest of its time is twice the longest usual round trip.
const CONNECT_AFTER: u32 = 4;

/// The ticks after which it fails. A cut may begin two ticks before the check that finds it.
const FAIL_AFTER: u32 = (INTERRUPTION.as_millis() / TICK.as_millis()) as u32 - 2;

/// The same if a majority accepts connections. Gossip, too, calls a member down that is silent for three seconds.
const FAIL_BUSY_AFTER: u32 = 4 * FAIL_AFTER;

/// What the driver has to send to a voter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Probe {
    /// A question that needs no work. [`Contact::reached`] follows an answer.
    Ping(NodeId),
    /// A new connection. [`Contact::accepted`] follows if it opens, and [`Contact::reached`] if it is refused.
    Connect(NodeId),
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Contact {
    me: NodeId,
    voters: Vec<NodeId>,
    /// The voter with which the last check began.
    sampled: NodeId,
    check: Option<Check>,
    /// Set while the node is cut off: the nodes that the last check has reached.
    minority: Option<BTreeSet<NodeId>>,
}

#[derive(Debug)]
struct Check {
    ticks: u32,
    /// This node is always among them.
    reached: BTreeSet<NodeId>,
    accepted: BTreeSet<NodeId>,
}

impl Check {
    fn new(me: NodeId) -> Self {
        Check { ticks: 0, reached: BTreeSet::from([me]), accepted: BTreeSet::new() }
    }
}

impl Contact {
    /// The contact of a node that is not cut off.
    pub fn new(me: NodeId) -> Self {
        Contact { me, voters: Vec::new(), sampled: me, check: None, minority: None }
    }

    /// The nodes that this one reaches while it is cut off, itself included. `None` while it is not.
    pub fn minority(&self) -> Option<&BTreeSet<NodeId>> {
        self.minority.as_ref()
    }

    /// Returns the probes that are due. `voters` are in order. `has_sent` says whether a node has answered anything
    /// since the last tick.
    pub fn tick(&mut self, voters: Vec<NodeId>, has_sent: impl Fn(NodeId) -> bool) -> Vec<Probe> {
        self.voters = voters;
        let Some(check) = &mut self.check else { return Vec::from_iter(self.begin_check(has_sent)) };
        check.ticks += 1;
        check.reached.extend(self.voters.iter().filter(|id| has_sent(**id)));
        if self.has_passed() {
            self.check = None;
            self.minority = None;
            return Vec::new();
        }
        if self.has_failed() {
            self.minority = self.check.replace(Check::new(self.me)).map(|failed| failed.reached);
        }
        self.due_probes()
    }

    /// Notes that a voter has answered, or has refused a connection. That may end a cut at once.
    pub fn reached(&mut self, voter: NodeId) {
        let Some(check) = &mut self.check else { return };
        check.reached.insert(voter);
        if self.has_passed() {
            self.minority = None;
        }
    }

    /// Notes that a connection to a voter has opened.
    pub fn accepted(&mut self, voter: NodeId) {
        if let Some(check) = &mut self.check {
            check.accepted.insert(voter);
        }
    }

    fn begin_check(&mut self, has_sent: impl Fn(NodeId) -> bool) -> Option<Probe> {
        let mut others = self.voters.iter().copied().filter(|id| *id != self.me);
        self.sampled = others.clone().find(|id| *id > self.sampled).or_else(|| others.next())?;
        if has_sent(self.sampled) {
            return None;
        }
        self.check = Some(Check::new(self.me));
        Some(Probe::Ping(self.sampled))
    }

    fn has_passed(&self) -> bool {
        let Some(check) = &self.check else { return false };
        if self.minority.is_none() && check.reached.contains(&self.sampled) {
            return true;
        }
        self.is_majority(|id| check.reached.contains(id))
    }

    fn has_failed(&self) -> bool {
        let Some(check) = &self.check else { return false };
        if planted(Mutant::CutUnnoticed) {
            return false;
        }
        let may_be_busy = self.minority.is_none()
            && self.is_majority(|id| check.reached.contains(id) || check.accepted.contains(id));
        check.ticks >= if may_be_busy { FAIL_BUSY_AFTER } else { FAIL_AFTER }
    }

    fn is_majority(&self, counts: impl Fn(&NodeId) -> bool) -> bool {
        self.voters.iter().filter(|id| counts(id)).count() >= majority(self.voters.len())
    }

    fn due_probes(&self) -> Vec<Probe> {
        let Some(check) = &self.check else { return Vec::new() };
        let silent = self.voters.iter().copied().filter(|id| !check.reached.contains(id));
        match check.ticks % FAIL_AFTER {
            PING_ALL_AFTER => silent.map(Probe::Ping).collect(),
            CONNECT_AFTER => silent.map(Probe::Connect).collect(),
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, PartialEq)]
    enum Voter {
        Up,
        /// It answers other questions all the time.
        Sending,
        /// Only its kernel answers.
        Busy,
        Dead,
        Unreachable,
    }

    use Voter::{Busy, Dead, Sending, Unreachable, Up};

    /// Lets node 0 tick beside the nodes from 1 on. Returns the number of its probes.
    fn tick(contact: &mut Contact, others: &[Voter]) -> usize {
        let state = |id: NodeId| if id.0 == 0 { Up } else { others[id.0 as usize - 1] };
        let voters = (0..=others.len() as u128).map(NodeId).collect();
        let probes = contact.tick(voters, |id| state(id) == Sending);
        for probe in &probes {
            match *probe {
                Probe::Ping(id) if state(id) == Up => contact.reached(id),
                Probe::Connect(id) if state(id) == Dead => contact.reached(id),
                Probe::Connect(id) if state(id) != Unreachable => contact.accepted(id),
                Probe::Ping(_) | Probe::Connect(_) => {}
            }
        }
        probes.len()
    }

    /// How long it takes until the node is cut off, or no longer. `None` if nothing changes for a minute.
    fn time_to_change(contact: &mut Contact, others: &[Voter]) -> Option<Duration> {
        let was_cut_off = contact.minority().is_some();
        let ticks = (1..=600).find(|_| {
            tick(contact, others);
            contact.minority().is_some() != was_cut_off
        });
        ticks.map(|ticks| TICK * ticks)
    }

    fn time_to_cut(others: &[Voter]) -> Option<Duration> {
        time_to_change(&mut Contact::new(NodeId(0)), others)
    }

    #[test]
    fn a_cut_of_a_second_is_noticed_whenever_it_begins() {
        for ticks_before in 0..4 {
            let mut contact = Contact::new(NodeId(0));
            for _ in 0..ticks_before {
                tick(&mut contact, &[Up, Up]);
            }
            assert!(time_to_change(&mut contact, &[Unreachable; 2]).unwrap() <= INTERRUPTION);
        }
    }

    #[test]
    fn a_node_that_reaches_a_majority_is_not_cut_off() {
        for others in [&[][..], &[Up], &[Unreachable, Up], &[Busy, Sending, Unreachable, Up]] {
            assert_eq!(time_to_cut(others), None);
        }
    }

    #[test]
    fn the_death_of_the_others_is_no_cut() {
        assert_eq!(time_to_cut(&[Dead]), None);
        assert_eq!(time_to_cut(&[Dead, Unreachable]), None);
    }

    #[test]
    fn busy_voters_have_three_seconds() {
        let time = time_to_cut(&[Busy, Unreachable]).unwrap();
        assert!((3..4).contains(&time.as_secs()), "{time:?}");
    }

    #[test]
    fn a_minority_is_cut_off_until_a_majority_answers() {
        let mut contact = Contact::new(NodeId(0));
        assert!(time_to_change(&mut contact, &[Up, Unreachable, Unreachable, Unreachable]).is_some());
        assert_eq!(contact.minority(), Some(&BTreeSet::from([NodeId(0), NodeId(1)])));
        assert_eq!(time_to_change(&mut contact, &[Unreachable, Up, Busy, Busy]), None);
        assert_eq!(contact.minority(), Some(&BTreeSet::from([NodeId(0), NodeId(2)])));
        assert!(time_to_change(&mut contact, &[Up, Up, Unreachable, Unreachable]).unwrap() <= INTERRUPTION);
    }

    #[test]
    fn checks_cost_five_pings_a_second_and_none_beside_other_traffic() {
        for (state, pings) in [(Up, 5), (Sending, 0)] {
            let mut contact = Contact::new(NodeId(0));
            assert_eq!((0..10).map(|_| tick(&mut contact, &[state; 99])).sum::<usize>(), pings);
        }
    }
}
