//! Stalls: a node that waits for its disk or for a layout sends its requests to the other owners first.
//!
//! A coordinator needs its own disk only now and then: to save the ring's time, and each layout. If one of these takes
//! long, the node is *stalled*.

use crate::coordinator::{Need, Outputs};
use crate::ring::node::Moment;
use crate::ring::token::Epoch;
use std::time::Duration;

/// How long a node may wait for its disk or for a layout. A busy disk needs a fraction of it.
const STALL: Duration = Duration::from_millis(250);

/// For this long, a node believes another one that has named a newer epoch. Then it asks the owners again.
const BELIEVED: Duration = Duration::from_secs(2);

/// What a node waits for.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    needs: Vec<Awaited<Need>>,
    layout: Option<Awaited<Epoch>>,
    pub(super) round_trip: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Awaited<T> {
    what: T,
    since: Moment,
}

impl Stall {
    /// Looks at what a step has asked for.
    pub(super) fn stepped<W>(&mut self, out: &Outputs<W>, now: Moment) {
        for need in out.needs.iter().filter(|need| **need != Need::Time) {
            if self.needs.iter().all(|other| other.what != *need) {
                self.needs.push(Awaited { what: *need, since: now });
            }
        }
        self.layout = self.layout.filter(|layout| now < layout.since + BELIEVED);
        self.layout = self.layout.or(out.fetch.map(|(_, epoch)| Awaited { what: epoch, since: now }));
    }

    pub(crate) fn provided(&mut self, need: Need) {
        self.needs.retain(|other| other.what != need);
    }

    pub(super) fn installed(&mut self, epoch: Epoch) {
        self.layout = self.layout.filter(|layout| layout.what > epoch);
    }

    pub(crate) fn is_stalled(&self, now: Moment) -> bool {
        self.needs.iter().any(|need| now >= need.since + STALL)
            || self.layout.is_some_and(|layout| now >= layout.since + self.time_to_fetch())
    }

    /// How long a node may wait for a layout. A large one takes more than one round trip.
    pub(crate) fn time_to_fetch(&self) -> Duration {
        STALL + 2 * self.round_trip
    }
}
