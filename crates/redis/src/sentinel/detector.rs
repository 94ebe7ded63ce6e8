//! Decides which members fail, by the heartbeat and by what this node knows of itself.
//!
//! A switch closes the connections of all clients of a name, so it has to be worth that. A member fails only if a majority
//! doesn't reach it, or if it finds itself unfit for a while. A node without contact blames only itself.

use super::failures::Reason;
use super::{DOWN_AFTER, Host};
use crate::heartbeat::{CONTACT_TIMEOUT, CONTACT_WINDOW, Heartbeat};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Moment, NodeId};

/// A node is cut off after this time without contact. Only the time counts in which it runs, so a pause of all machines
/// causes no switch.
const CUT_OFF_AFTER: Duration = CONTACT_TIMEOUT.saturating_sub(CONTACT_WINDOW);

/// A node asks the others about a member that has owed it an answer for this long.
const SUSPECT_AFTER: Duration = Duration::from_millis(500);

/// A node is far if it needs this round trip to reach a majority. Below that, clients lose more by a switch.
const FAR_ROUND_TRIP: Duration = Duration::from_millis(100);

/// How long a node has to be far before it is unfit. A busy neighbour can slow a link for some seconds.
const FAR_AFTER: Duration = Duration::from_secs(8);

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Detector {
    me: NodeId,
    began: Moment,
    contact: Contact,
    /// The suspects of this node that each member still reaches, by its last answer.
    reached_by: BTreeMap<NodeId, Vec<NodeId>>,
    far_since: Option<Moment>,
    unfit_since: Option<Moment>,
    /// Why this node is unfit, however briefly.
    pub(super) unfit: Option<Reason>,
}

#[derive(Clone, Copy, Debug)]
enum Contact {
    Since(Moment),
    MissingSince(Moment),
}

impl Detector {
    pub(super) fn new(me: NodeId, now: Moment) -> Self {
        Detector {
            me,
            began: now,
            contact: Contact::MissingSince(now),
            reached_by: BTreeMap::new(),
            far_since: None,
            unfit_since: None,
            unfit: None,
        }
    }

    pub(super) fn has_contact(&self) -> bool {
        matches!(self.contact, Contact::Since(_))
    }

    pub(super) fn hear(&mut self, from: NodeId, reached: Vec<NodeId>) {
        if reached.is_empty() {
            self.reached_by.remove(&from);
        } else {
            self.reached_by.insert(from, reached);
        }
    }

    /// Returns the members that fail now.
    pub(super) fn step(
        &mut self,
        layout: &Layout,
        heartbeat: &Heartbeat,
        host: &impl Host,
        now: Moment,
    ) -> Vec<(NodeId, Reason)> {
        self.contact = match (self.contact, self.finds_contact(layout, heartbeat, now)) {
            (Contact::MissingSince(_), true) => Contact::Since(now),
            (Contact::Since(_), false) => Contact::MissingSince(now),
            (unchanged, _) => unchanged,
        };
        self.reached_by.retain(|id, _| heartbeat.reaches(*id, now));
        let mut failing = Vec::new();
        for (id, since) in heartbeat.unanswered() {
            if self.is_unresponsive(id, since, heartbeat, host, now) && !self.majority_reaches(id, layout) {
                failing.push((id, Reason::Unresponsive));
            }
        }
        if let Some(reason) = self.own_failure(heartbeat, host, now) {
            failing.push((self.me, reason));
        }
        failing
    }

    fn finds_contact(&self, layout: &Layout, heartbeat: &Heartbeat, now: Moment) -> bool {
        if heartbeat.has_contact(now) || planted(Mutant::CutOffSentinelBlamesOthers) {
            return true;
        }
        // Clients still need a master where no other part of the ring can be better: in one half of it, or in a minority
        // that serves all keys after the loss of a large zone.
        let unreached: BTreeSet<_> =
            layout.ids().filter(|id| *id != self.me && !heartbeat.reaches(*id, now)).collect();
        let is_half = heartbeat.reaches_any(now) && !layout.has_majority(|id| unreached.contains(&id));
        is_half || layout.serves_without(&unreached)
    }

    /// Whether a member has failed to answer this node, which it has owed an answer `since` then.
    fn is_unresponsive(
        &self,
        id: NodeId,
        since: Moment,
        heartbeat: &Heartbeat,
        host: &impl Host,
        now: Moment,
    ) -> bool {
        let Contact::Since(contact_since) = self.contact else { return false };
        if now >= since.max(contact_since) + DOWN_AFTER {
            return true;
        }
        // The first client need not wait for a member that was dead before it asked. After a cut, gossip is outdated.
        let trusts_gossip = contact_since < self.began + CUT_OFF_AFTER && heartbeat.is_round_complete(now);
        trusts_gossip && !heartbeat.has_reached_since(id, self.began) && host.is_dead(id)
    }

    /// Whether only the link between this node and a member is broken.
    fn majority_reaches(&self, id: NodeId, layout: &Layout) -> bool {
        if planted(Mutant::BrokenLinkSwitches) {
            return false;
        }
        let reaches = |voter| self.reached_by.get(&voter).is_some_and(|reached| reached.contains(&id));
        layout.has_majority(|voter| voter == id || reaches(voter))
    }

    fn own_failure(&mut self, heartbeat: &Heartbeat, host: &impl Host, now: Moment) -> Option<Reason> {
        let mut unfit = host.unfitness();
        let is_far = unfit == Some(Reason::Far) && heartbeat.round_trip_to_majority(now) >= FAR_ROUND_TRIP;
        self.far_since = is_far.then(|| self.far_since.unwrap_or(now));
        if unfit == Some(Reason::Far) && !self.is_far_for_long(now) {
            unfit = None;
        }
        if matches!(self.contact, Contact::MissingSince(since) if now >= since + CUT_OFF_AFTER) {
            unfit = Some(Reason::CutOff);
        }
        self.unfit = unfit;
        self.unfit_since = unfit.map(|_| self.unfit_since.unwrap_or(now));
        let has_lasted = self.unfit_since.is_some_and(|since| now >= since + DOWN_AFTER);
        unfit.filter(|reason| has_lasted || matches!(reason, Reason::CutOff | Reason::Going))
    }

    fn is_far_for_long(&self, now: Moment) -> bool {
        if planted(Mutant::AnyDistanceSwitches) {
            return true;
        }
        self.far_since.is_some_and(|since| now >= since + FAR_AFTER)
    }
}

/// The members about which a node asks the others.
pub(super) fn suspects(heartbeat: &Heartbeat, now: Moment) -> Vec<NodeId> {
    let overdue = heartbeat.unanswered().filter(|(_, since)| now >= *since + SUSPECT_AFTER);
    overdue.map(|(id, _)| id).collect()
}
