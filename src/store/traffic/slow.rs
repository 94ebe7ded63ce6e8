//! The last slow requests of this node, and the last failed ones. The two are kept apart, so that neither kind pushes
//! the other out.

use super::Finished;
use crate::core::coordinator::Cause;
use crate::core::ring::node::{Moment, NodeId};
use crate::location::Location;
use crate::location::access::Access;
use crate::text::excerpt;
use crate::wire::MOST_SLOW;
use crate::wire::store as pb;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use thrifty_report::words;

/// The most of each kind that it takes in a second. An overloaded node has no time for more.
const MOST_A_SECOND: u32 = 20;

/// The log gets at most one of each kind in this time.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// It gets a slow request only if that took this long.
const LOGGED: Duration = Duration::from_millis(500);

/// The requests of one kind.
#[derive(Default)]
struct Kept {
    last: VecDeque<pb::SlowRequest>,
    /// The present second, and how many were taken in it.
    taken: (u64, u32),
    /// When the next one may be logged, and how many were not since the last one.
    logged: (Moment, u64),
}

/// See the module's documentation.
#[derive(Default)]
pub(super) struct SlowLog {
    kinds: [Kept; 2],
    next_id: u64,
}

impl SlowLog {
    /// Calls `entry` only if the request is kept.
    pub(super) fn keep(
        &mut self,
        took: Duration,
        has_failed: bool,
        now: Moment,
        entry: impl FnOnce() -> pb::SlowRequest,
    ) {
        let Kept { last, taken, logged } = &mut self.kinds[usize::from(has_failed)];
        *taken = (now.as_secs(), if taken.0 == now.as_secs() { taken.1.saturating_add(1) } else { 1 });
        let is_for_log = has_failed || took >= LOGGED;
        let is_logged = is_for_log && now >= logged.0;
        logged.1 += u64::from(is_for_log && !is_logged);
        if taken.1 > MOST_A_SECOND && !is_logged {
            return;
        }
        let entry = pb::SlowRequest { id: self.next_id, ..entry() };
        self.next_id += 1;
        if is_logged {
            match std::mem::replace(logged, (now + LOG_EVERY, 0)).1 {
                0 => news!("{}", words::line(&entry)),
                more => news!("{} ({more} more since the last such line)", words::line(&entry)),
            }
        }
        last.truncate(MOST_SLOW / 2 - 1);
        last.push_front(entry);
    }

    /// The newest first.
    pub(super) fn all(&self) -> Vec<pb::SlowRequest> {
        let mut all: Vec<_> = self.kinds.iter().flat_map(|kept| kept.last.iter().cloned()).collect();
        all.sort_by_key(|it| Reverse(it.id));
        all
    }

    pub(super) fn forget(&mut self) {
        self.kinds.iter_mut().for_each(|kept| kept.last.clear());
    }
}

fn address(location: &Location, id: NodeId) -> String {
    location.address_of(id).map_or(format!("{id:.8}"), |it| it.to_string())
}

/// The part of an entry that all kinds of requests have.
pub(super) fn ended_now(client: &Access, took: Duration, location: &Location) -> pb::SlowRequest {
    pb::SlowRequest {
        node: address(location, location.me()),
        at_ms: location.ring_time().clock_ms(),
        took_us: took.as_micros() as u64,
        client: client.origin().map(|origin| origin.to_string()).unwrap_or_default(),
        user: client.user().into(),
        ..pb::SlowRequest::default()
    }
}

/// The entry of a request of the coordinator.
pub(super) fn entry(finished: &Finished<'_>, location: &Location) -> pb::SlowRequest {
    let Finished { request, client, is_forwarded, name, bytes, took, waits, error, .. } = *finished;
    let address = |id: &NodeId| address(location, *id);
    let wait = |(cause, time): &(Cause, Duration)| {
        let (cause, nodes) = match cause {
            Cause::Queue => (pb::Cause::Queue, Vec::new()),
            Cause::Key => (pb::Cause::Key, Vec::new()),
            Cause::Disk => (pb::Cause::Disk, Vec::new()),
            Cause::Owners(owners) => {
                (pb::Cause::Owners, Vec::from_iter(BTreeSet::from_iter(owners.iter().map(address))))
            }
            Cause::Coordinator(node) => (pb::Cause::Coordinator, vec![address(node)]),
            Cause::Ring => (pb::Cause::Ring, Vec::new()),
            Cause::Program => (pb::Cause::Script, Vec::new()),
            Cause::Steps => (pb::Cause::Steps, Vec::new()),
            Cause::Process => (pb::Cause::Process, Vec::new()),
        };
        pb::Wait { cause: cause.into(), nodes, took_us: time.as_micros() as u64 }
    };
    let mut waits: Vec<_> = waits.iter().flat_map(|waits| &waits.causes).map(wait).collect();
    waits.sort_by_key(|wait| Reverse(wait.took_us));
    pb::SlowRequest {
        kind: request.kind().name().into(),
        command: name.to_ascii_uppercase(),
        key: request.keys().next().map(|(key, ..)| Bytes::copy_from_slice(key)).unwrap_or_default(),
        keys: request.keys().count() as u32,
        bytes,
        forwarded: is_forwarded,
        error: error.map(excerpt).unwrap_or_default(),
        waits,
        ..ended_now(client, took, location)
    }
}
