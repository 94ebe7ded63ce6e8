//! Waits: where the time of a slow request has gone.
//!
//! Most requests end within a tick or two, and must pay nothing for this. So no request notes when it moves on.
//! Instead, a tick looks at those that have run for a while, like a sampling profiler. It charges each one the time
//! since the last look, for what that request waits for now.

use super::RequestId;
use super::context::{Context, Pending, Place, ReplyTo};
use super::orchestrator::Orchestrator;
use super::scanner::Scanner;
use crate::request::quorum::Owners;
use crate::ring::node::{Moment, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A request is slow if it takes this long.
pub const SLOW: Duration = Duration::from_millis(50);

/// The time between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// A request gets its first look when it has run for this long.
pub(super) const FIRST_LOOK: Duration = Duration::from_millis(20);

/// If a look is due for this long, the time has gone to this process, and not to what the requests wait for.
const LATE: Duration = Duration::from_millis(40);

/// The most causes that one request keeps apart.
const MOST_CAUSES: usize = 8;

/// What a request waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Cause {
    /// For its permit, because the node runs as many requests as it can.
    Queue,
    /// For other requests with the same key.
    Key,
    /// For this node to save the ring's time.
    Disk,
    /// For the answers of these owners, which may include this node.
    Owners(Owners),
    /// For the node to which it was forwarded.
    Coordinator(NodeId),
    /// For a layout, for the ring's time, or for an owner that takes it.
    Ring,
    /// For its program.
    Program,
    /// For the many steps of a transaction, none of which is slow.
    Steps,
    /// For this process, which was busy or suspended.
    Process,
}

/// Where the time of a request has gone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Waits {
    /// The time for each cause, in the order of their first occurrence. The last moments of a request are missing.
    pub causes: Vec<(Cause, Duration)>,
    began: Moment,
    /// Until when its time is counted.
    until: Moment,
}

impl Waits {
    fn new(began: Moment) -> Box<Self> {
        Box::new(Waits { causes: Vec::new(), began, until: began })
    }

    /// The whole time. It includes the earlier attempts of a request under [backpressure](super::Limit::Backpressure).
    pub fn took(&self) -> Duration {
        self.until.saturating_sub(self.began)
    }

    fn charge(&mut self, cause: Cause, now: Moment) {
        let time = now.saturating_sub(std::mem::replace(&mut self.until, now));
        match self.causes.iter().position(|(other, _)| *other == cause) {
            Some(at) => self.causes[at].1 += time,
            None if !time.is_zero() && self.causes.len() < MOST_CAUSES => self.causes.push((cause, time)),
            None => {}
        }
    }

    /// The waits of a request that leaves the queue now, if it has been there for a while.
    #[inline]
    pub(super) fn queued(arrived: Moment, now: Moment) -> Option<Box<Self>> {
        let mut waits = (now >= arrived + FIRST_LOOK).then(|| Waits::new(arrived))?;
        waits.charge(Cause::Queue, now);
        Some(waits)
    }

    /// The waits of a request that ends now, if it has had a look or is slow.
    #[inline]
    pub(super) fn ended(waits: Option<Box<Self>>, since: Moment, now: Moment) -> Option<Box<Self>> {
        let mut waits = waits.or_else(|| (now >= since + SLOW).then(|| Waits::new(since)))?;
        if now >= waits.until + LOOK_EVERY + LATE {
            waits.charge(Cause::Process, now);
        }
        waits.until = now;
        Some(waits)
    }
}

/// The profiler. See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    looked_at: Moment,
    /// The last [causes](super::Input::Causes) of the executor.
    pub(super) in_executor: BTreeMap<RequestId, Cause>,
}

impl Sampler {
    /// Charges each request that has run for a while, if a look is due.
    pub(super) fn look<W>(
        &mut self,
        scanner: &Scanner,
        orchestrator: &Orchestrator,
        cx: &mut Context<W>,
        now: Moment,
    ) {
        let due = self.looked_at + LOOK_EVERY;
        if now < due {
            return;
        }
        self.looked_at = now;
        let needs_look = |pending: &Pending<W>| {
            (pending.waits.is_some() || now >= pending.since + FIRST_LOOK) && !pending.is_wait
        };
        let (mut found, mut orchestrated) = (Vec::<(RequestId, Cause)>::new(), Vec::new());
        for (id, pending) in cx.requests.iter().filter(|(_, pending)| needs_look(pending)) {
            let cause = match pending.place {
                Place::Router(place) => {
                    Some(self.in_executor.get(&id).cloned().unwrap_or_else(|| place.cause(pending, cx)))
                }
                Place::Scanner => Some(Cause::Owners(scanner.awaited(id))),
                Place::Orchestrator(place) => Some(place.cause()),
                Place::Event => None,
            };
            if cause == Some(Cause::Steps) { &mut orchestrated } else { &mut found }
                .extend(cause.map(|cause| (id, cause)));
        }
        // A transaction pays for the first of its steps that is found. Further charges find no time left.
        let mut charged_workflows = BTreeSet::new();
        for (id, cause) in found.into_iter().chain(orchestrated) {
            let payers = match cx.requests[id].reply_to {
                ReplyTo::Waiter(_) => std::slice::from_ref(&id),
                ReplyTo::Workflow { workflow, .. } if charged_workflows.insert(workflow) => {
                    orchestrator.requests_of(workflow)
                }
                ReplyTo::Workflow { .. } | ReplyTo::Executor(_) | ReplyTo::Nobody => &[],
            };
            for payer in payers {
                let pending = &mut cx.requests[*payer];
                let is_late = now >= due.max(pending.since) + LATE;
                let waits = pending.waits.get_or_insert_with(|| Waits::new(pending.since));
                waits.charge(if is_late { Cause::Process } else { cause.clone() }, now);
            }
        }
    }
}
