//! Stalls: a node that answers, but can't coordinate, gives way to the next owner.
//!
//! A coordinator needs its own disk only now and then: to save the mark of its clock, the ring's time, and each layout.
//! If one of these takes long, the node is *stalled*. It then ends its rounds and passes all requests back, as far as
//! their keys have another coordinator that is up. The other nodes avoid it for a while.

use super::{Coordinator, Need, Now, Outputs, Waiter};
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::{Epoch, Token};
use std::time::Duration;

/// How long a node may wait for its disk or for a layout. A busy disk needs a fraction of it.
pub(super) const STALL: Duration = Duration::from_millis(250);

/// For this long, a node believes another one that has named a newer epoch. Then it asks the owners again.
const BELIEVED: Duration = Duration::from_secs(2);

/// What a node waits for, and since when.
#[derive(Debug, Default)]
pub(super) struct Stall {
    needs: Vec<(Need, Moment)>,
    layout: Option<(Epoch, Moment)>,
}

impl Stall {
    /// Looks at what a step has asked for.
    pub(super) fn stepped<W>(&mut self, out: &Outputs<W>, now: Moment) {
        for need in out.needs.iter().filter(|need| **need != Need::Time) {
            if self.needs.iter().all(|(other, _)| other != need) {
                self.needs.push((*need, now));
            }
        }
        self.layout = self.layout.filter(|(_, since)| now < *since + BELIEVED);
        self.layout = self.layout.or(out.fetch.map(|(_, epoch)| (epoch, now)));
    }

    pub(super) fn provided(&mut self, need: Need) {
        self.needs.retain(|(other, _)| *other != need);
    }

    pub(super) fn installed(&mut self, epoch: Epoch) {
        self.layout = self.layout.filter(|(wanted, _)| *wanted > epoch);
    }

    pub(super) fn is_stalled(&self, now: Moment) -> bool {
        let mut all =
            self.needs.iter().map(|(_, since)| since).chain(self.layout.iter().map(|(_, since)| since));
        all.any(|since| now >= *since + STALL)
    }
}

impl<W: Waiter> Coordinator<W> {
    /// Whether this node is stalled, and another one can coordinate the key.
    pub(super) fn gives_way(&self, token: Token, now: &Now<'_>) -> bool {
        self.stall.is_stalled(now.moment) && self.has_stand_in(self.me, token, now)
    }

    /// Whether the key has a coordinator besides this node that seems to work.
    pub(super) fn has_stand_in(&self, node: NodeId, token: Token, now: &Now<'_>) -> bool {
        let liveness = self.contacts.liveness(now);
        let coordinators = self.layout.coordinators(self.layout.segments.segment(token));
        coordinators.into_iter().any(|id| id != node && liveness(id) == Liveness::Up)
    }
}
