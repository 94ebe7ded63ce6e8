//! The policy: whether a request may begin, as a function of what is in progress.
//!
//! | a request | may begin while | so that |
//! | --- | --- | --- |
//! | in its turn | its class is below both limits | the ring stays quick |
//! | within its flow's fair part of the limits | up to a ceiling | requests that hang keep no other flow out |
//! | that is small, new, and its client's only one | the ring keeps up, up to a ceiling | each of hundreds of clients is served, although its part is less than one request |
//! | that reads again, with a known size | all such reads have at most one largest value | a cold queue and the later requests of its sequence don't hold it up |
//! | that was queued when its flow's reads turned out larger | it would fit with a small value, and all reads have at most one largest value | it isn't refused by a cold queue |

use super::MOST_EXTRA;
use super::cost::PER_KEY;
use crate::mutants::{Mutant, planted};
use crate::record::MAX_VALUE_BYTES;

/// The ceilings for the number of requests in progress, in eighths of its limit. Each kind of request finds room above
/// the kind before it: one of a flow that has others in progress, one of a flow that has none, and an extra one.
const BUSY_FLOW_CEILING: u64 = 9;
const IDLE_FLOW_CEILING: u64 = 10;
const EXTRA_CEILING: u64 = 12;

/// Why a request may run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Grant {
    /// It has had its turn, or is within its flow's fair part.
    Regular,
    /// It is the only request of its client. It costs nothing, so that such requests leave the limit to those that wait.
    Extra,
    /// It reads again, with a larger allowance.
    Retry,
}

/// The number and the cost of some requests in progress, or a limit for these.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Load {
    pub(super) requests: u64,
    pub(super) cost: u64,
}

/// What a class has in progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Counts {
    pub(super) all: Load,
    /// The number of [extra](Grant::Extra) requests, and the cost of the [retries](Grant::Retry).
    pub(super) extra: u64,
    pub(super) retried: u64,
}

/// The first request of a flow, while it is not its turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) cost: u64,
    /// What its flow has in progress.
    pub(super) flow: Load,
    /// The limits, divided by this number, are its flow's fair part.
    pub(super) parts: u64,
    /// Whether it is small, has just arrived, and is its client's only request, while the ring keeps up.
    pub(super) may_be_extra: bool,
    /// Whether it is a read that was waiting when another one of its flow exceeded its allowance.
    pub(super) was_underestimated: bool,
}

impl Counts {
    /// Whether the request whose turn it is may begin.
    #[inline]
    pub(super) fn has_room(&self, limit: Load) -> bool {
        self.all.cost < limit.cost && self.all.requests < limit.requests
    }

    /// Whether a request may begin before its turn.
    pub(super) fn grant(&self, limit: Load, request: Candidate) -> Option<Grant> {
        let Candidate { cost, flow, parts, may_be_extra, was_underestimated } = request;
        let is_below = |eighths| self.all.requests < limit.requests * eighths / 8;
        // Requests that wait for keys cost nothing. They may fill the limit of the number, and leave that of the cost.
        let has_fair_cost = flow.cost + cost <= limit.cost / parts || self.all.cost < limit.cost;
        let is_fair = has_fair_cost && flow.requests < limit.requests / parts;
        let ceiling = if flow.requests == 0 { IDLE_FLOW_CEILING } else { BUSY_FLOW_CEILING };
        if is_fair && is_below(ceiling) && !planted(Mutant::FairPartsIgnored) {
            return Some(Grant::Regular);
        }
        let fits_if_small = self.all.requests < limit.requests.min(limit.cost / PER_KEY as u64);
        if was_underestimated && fits_if_small && self.all.cost + cost <= MAX_VALUE_BYTES as u64 {
            return Some(Grant::Regular);
        }
        let is_extra = may_be_extra && self.extra < MOST_EXTRA as u64 && is_below(EXTRA_CEILING);
        (is_extra && !planted(Mutant::IdleClientsWait)).then_some(Grant::Extra)
    }

    /// Whether a read of this cost may ask again before its turn.
    pub(super) fn has_room_for_retry(&self, cost: u64) -> bool {
        self.retried == 0
            || self.retried + cost <= MAX_VALUE_BYTES as u64
            || planted(Mutant::RetriesBeginAtOnce)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Load = Load { requests: 80, cost: 1_000 };

    #[test]
    fn request_begins_before_its_turn_only_within_its_fair_part_or_as_an_extra() {
        let (regular, extra, most) = (Some(Grant::Regular), Some(Grant::Extra), MOST_EXTRA as u64);
        // The class has requests, their cost, and extra ones. The flow has requests and their cost, and a quarter is fair.
        for (case, class, flow, may_be_extra, expected) in [
            ("within its part", (50, 1_000, 0), (5, 150), false, regular),
            ("beyond its part of the cost", (50, 1_000, 0), (5, 151), false, None),
            ("beyond its part of the number", (50, 1_000, 0), (20, 0), false, None),
            ("beside requests that wait for keys", (80, 999, 0), (5, 500), false, regular),
            ("below the ceiling of busy flows", (89, 1_000, 0), (1, 0), false, regular),
            ("at that ceiling", (90, 1_000, 0), (1, 0), false, None),
            ("below the ceiling of idle flows", (99, 1_000, 0), (0, 0), true, regular),
            ("at that ceiling", (100, 1_000, 0), (0, 0), false, None),
            ("below the ceiling of extra requests", (119, 1_000, most - 1), (0, 0), true, extra),
            ("at that ceiling", (120, 1_000, 0), (0, 0), true, None),
            ("beside the most extra requests", (100, 1_000, most), (0, 0), true, None),
        ] {
            let counts =
                Counts { all: Load { requests: class.0, cost: class.1 }, extra: class.2, retried: 0 };
            let flow = Load { requests: flow.0, cost: flow.1 };
            let request = Candidate { cost: 100, flow, parts: 4, may_be_extra, was_underestimated: false };
            assert_eq!(counts.grant(LIMIT, request), expected, "{case}");
        }
    }

    #[test]
    fn underestimated_read_begins_while_its_key_fits_the_limit_and_its_value_the_ceiling() {
        let begins = |requests, cost, was_underestimated| {
            let (all, limit) = (Load { requests, cost }, Load { requests: 80, cost: 32 << 10 });
            let request =
                Candidate { cost: 20_000, flow: all, parts: 1, may_be_extra: false, was_underestimated };
            Counts { all, ..Counts::default() }.grant(limit, request).is_some()
        };
        assert!(begins(31, 620_000, true) && !begins(31, 620_000, false));
        assert!(!begins(32, 640_000, true) && !begins(2, 1_040_000, true));
    }

    #[test]
    fn retries_have_one_largest_value_together_but_one_always_runs() {
        let has_room = |retried, cost| Counts { retried, ..Counts::default() }.has_room_for_retry(cost);
        assert!(has_room(0, 2 << 20) && has_room(600_000, 20_000) && !has_room(600_000, 600_000));
    }
}
