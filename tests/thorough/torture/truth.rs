//! What the test knows about a ring, from what it has done to the machines.
//!
//! It takes only the layout from a node, and counts copies without the node's census. Of some nodes it can't know the
//! state: one whose data it has damaged may have healed or not. So each fact has a worst and a best case.

use super::ring::Ring;
use super::schedule::{Act, BadLink, Condition, HANGS_MS};
use std::collections::BTreeSet;
use thrifty::core::ring::layout::{Layout, Member, Replicas};
use thrifty::core::ring::node::NodeId;
use thrifty::core::ring::token::Segment;

/// What one node is worth to another, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum State {
    Unreachable,
    Hangs,
    /// Its copies are readable, but miss new values: its disk is full, or large packets don't reach it.
    Full,
    Good,
}

/// A ring, and what has happened to it since it was last whole.
pub(super) struct Truth<'a, 'r> {
    pub(super) ring: &'a Ring<'r>,
    pub(super) conditions: &'a [Condition],
    pub(super) acts: &'a [Act],
}

impl Truth<'_, '_> {
    /// The places of the nodes that surely answer, and are members that stay.
    pub(super) fn witnesses(&self) -> Vec<usize> {
        let is_witness = |place: &usize| {
            self.states(*place, *place)[0] >= State::Full && !self.acts.contains(&Act::Join { place: *place })
        };
        (0..self.ring.machines.len()).filter(is_witness).collect()
    }

    /// The worst and the best case for the node at a place, which has this layout.
    pub(super) fn cases<'l>(&self, witness: usize, layout: &'l Layout) -> [Case<'l>; 2] {
        let place = |member: &Member| {
            self.ring.machines.iter().position(|it| it.address == member.address.to_string()).unwrap()
        };
        let places: Vec<_> = layout.members.iter().map(place).collect();
        // Only a large write shows that a link is broken, and something else may keep all of those away.
        let worst = self.bad_link().filter(|link| link.drops_large());
        let is_used = |link: &BadLink| {
            let mut ends = self.ring.machines.iter().enumerate().filter(|(place, _)| link.blames(*place));
            link.is_alone(self.conditions, self.acts) && ends.all(|(_, machine)| machine.runs())
        };
        let broken = [worst, worst.filter(is_used)];
        [0, 1].map(|case| {
            let states = places.iter().map(|place| self.states(witness, *place)[case]).collect();
            Case { layout, states, places: places.clone(), broken: broken[case] }
        })
    }

    pub(super) fn bad_link(&self) -> Option<BadLink> {
        BadLink::among(self.conditions)
    }

    /// Whether a node may call a link broken. A link that is only slow must not count as that.
    pub(super) fn may_have_broken_links(&self) -> bool {
        let is_only_slow = |link: BadLink| {
            link.is_alone(self.conditions, self.acts)
                && !link.drops_large()
                && !link.may_look_cut(self.conditions)
        };
        !self.conditions.is_empty() && !self.bad_link().is_some_and(is_only_slow)
    }

    /// How many nodes a witness may be cut off from, although they are not down.
    pub(super) fn partly_cut_off(&self, witness: usize) -> usize {
        let across = |condition: &Condition| match condition {
            Condition::CutOff { places, others, .. } if places.contains(&witness) => others.len(),
            Condition::CutOff { places, others, .. } if others.contains(&witness) => places.len(),
            _ => 0,
        };
        let too_slow = self.bad_link().filter(|link| link.may_look_cut(self.conditions));
        self.conditions.iter().filter(|it| self.is_bridged(it)).map(across).sum::<usize>()
            + too_slow.map_or(0, |link| link.across_from(witness).len())
    }

    /// Whether this is a cut, and some node reaches both of its sides.
    fn is_bridged(&self, condition: &Condition) -> bool {
        let Condition::CutOff { places, others, .. } = condition else { return false };
        let mut machines = self.ring.machines.iter().enumerate();
        machines.any(|(place, it)| it.runs() && !places.contains(&place) && !others.contains(&place))
    }

    /// The worst and the best state that a node may have for a witness.
    fn states(&self, witness: usize, place: usize) -> [State; 2] {
        use State::*;
        const UNKNOWN: [State; 2] = [Unreachable, Good];
        let machine = &self.ring.machines[place];
        let of_condition = |condition: &Condition| match condition {
            Condition::CutOff { .. } if machine.namespace.is_none() || place == witness => [Good; 2],
            Condition::CutOff { places, others, .. } => {
                let is_cut = places.contains(&place) || others.contains(&place);
                // A third node passes on what it hears of both sides, their suspicions included.
                let has_bridge = self.is_bridged(condition);
                match () {
                    () if has_bridge && is_cut => UNKNOWN,
                    () if has_bridge || places.contains(&place) == places.contains(&witness) => [Good; 2],
                    () => [Unreachable; 2],
                }
            }
            Condition::BadLink(link) if link.may_look_cut(self.conditions) => {
                let is_affected = link.blames(place) || link.is_between(witness, place);
                if is_affected && place != witness { UNKNOWN } else { [Good; 2] }
            }
            Condition::BadLink(link) if link.drops_large() && link.place == place => [Full, Good],
            _ if !condition.places().contains(&place) => [Good; 2],
            Condition::Paused { .. } => [Unreachable; 2],
            Condition::Damaged { .. } | Condition::Reinstalled { .. } => UNKNOWN,
            // Only a write shows that a disk hangs, and another condition may keep all writes away.
            Condition::Slow { sync_ms: HANGS_MS, .. } if self.conditions.len() > 1 => UNKNOWN,
            Condition::Slow { sync_ms: HANGS_MS, .. } => [Unreachable, Hangs],
            _ => [Good; 2],
        };
        // A condition may keep a node from ending, or from finding its ring.
        let starts = self.acts.contains(&Act::Join { place }) || self.acts.contains(&Act::Restart { place });
        let suffers = self.conditions.iter().any(|it| it.places().contains(&place));
        let of_machine = match () {
            () if !machine.runs() => [Unreachable; 2],
            () if machine.told.is_some() || starts && suffers => UNKNOWN,
            () if machine.is_filled() => [Full; 2],
            () if machine.may_be_full() => [Full, Good],
            () => [Good; 2],
        };
        self.conditions.iter().map(of_condition).fold(of_machine, |a, b| [a[0].min(b[0]), a[1].min(b[1])])
    }
}

/// A layout with a state and a place for each member.
#[derive(Clone)]
pub(super) struct Case<'l> {
    pub(super) layout: &'l Layout,
    pub(super) states: Vec<State>,
    places: Vec<usize>,
    /// The links that the nodes know to drop large packets.
    broken: Option<BadLink>,
}

impl Case<'_> {
    /// By how many the owners in at least this state exceed a quorum of a segment.
    pub(super) fn spare(&self, segment: Segment, least: State) -> isize {
        let sets = self.layout.owner_sets(segment);
        sets.iter().map(|set| self.beyond_majority(set.owners(), least)).min().unwrap()
    }

    /// The segments without a quorum of owners in at least this state.
    pub(super) fn without_quorum(&self, least: State) -> usize {
        self.layout.segments.all().filter(|segment| self.spare(*segment, least) < 0).count()
    }

    /// The segments with fewer good copies than replicas.
    pub(super) fn lacking(&self) -> usize {
        let Replicas::Count(replicas) = self.layout.replicas else { panic!("no schedule asks for that") };
        let good = |segment| self.count(&self.layout.read_owners(segment), State::Good);
        self.layout.segments.all().filter(|segment| good(*segment) < replicas.into()).count()
    }

    /// Any owner may coordinate, so the one that reaches the fewest good copies counts.
    pub(super) fn may_fail(&self) -> usize {
        let of_member = |(id, place): (NodeId, &usize)| {
            let view =
                self.without(|at| self.broken.is_some_and(|it| it.is_between(*place, self.places[at])));
            let is_owner = |segment: &Segment| self.layout.slot(id, *segment).is_some();
            self.layout.segments.all().filter(is_owner).map(|segment| view.spare(segment, State::Good)).min()
        };
        let spare = self.layout.ids().zip(&self.places).filter_map(of_member);
        spare.min().unwrap().try_into().unwrap_or(0)
    }

    /// Whether each segment keeps a quorum of good copies without any one zone.
    pub(super) fn may_lose_zone(&self) -> bool {
        let zones: BTreeSet<_> = self.layout.members.iter().map(|member| &member.zone).collect();
        zones.into_iter().all(|zone| {
            self.without(|at| self.layout.members[at].zone == *zone).without_quorum(State::Good) == 0
        })
    }

    pub(super) fn reaches_majority(&self) -> bool {
        self.beyond_majority(&self.layout.voters(), State::Hangs) >= 0
    }

    pub(super) fn unreachable(&self) -> usize {
        self.states.iter().filter(|state| **state == State::Unreachable).count()
    }

    /// The same case, in which the members with some indexes are unreachable.
    fn without(&self, is_lost: impl Fn(usize) -> bool) -> Self {
        let mut case = self.clone();
        (0..self.states.len()).filter(|at| is_lost(*at)).for_each(|at| case.states[at] = State::Unreachable);
        case
    }

    fn beyond_majority(&self, nodes: &[NodeId], least: State) -> isize {
        self.count(nodes, least) as isize - (nodes.len() / 2 + 1) as isize
    }

    fn count(&self, nodes: &[NodeId], least: State) -> usize {
        self.layout
            .ids()
            .zip(&self.states)
            .filter(|(id, state)| nodes.contains(id) && **state >= least)
            .count()
    }
}
