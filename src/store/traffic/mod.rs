//! What clients ask of this node: its busiest keys and clients, and its slow and failed requests.
//!
//! The coordinator's task reports each request that has ended. Only samples and slow ones get further than a comparison.
//! Nothing here has a value, and all of it has a fixed size.
//!
//! `slow` keeps and logs single requests. `report` sums up all nodes, and leaves out what a user may not see.

mod report;
mod slow;

pub(crate) use report::visible;

use super::error::StoreError;
use super::ring::Ring;
use crate::core::coordinator::{Request, SLOW, Waits};
use crate::core::record::database::is_internal;
use crate::core::request::sketch::{Rate, Sample, Sampler, Sketch};
use crate::core::ring::node::Moment;
use crate::location::access::Access;
use crate::wire::store as pb;
use bytes::Bytes;
use parking_lot::Mutex;
use slow::SlowLog;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// A sample of a transaction counts for at most this number of its keys, which stand for all.
const MOST_KEYS: usize = 16;

/// See the module's documentation.
pub(crate) struct Traffic {
    ring: Arc<Ring>,
    sketches: Mutex<Sketches>,
    slow: Mutex<SlowLog>,
}

/// A request that has ended.
#[derive(Clone, Copy)]
pub(super) struct Finished<'a> {
    pub(super) request: &'a Request,
    pub(super) client: &'a Access,
    /// Whether another node has sent it.
    pub(super) is_forwarded: bool,
    /// See [`Call::commands`](super::calls::Call::commands).
    pub(super) commands: u32,
    /// See [`Call::name`](super::calls::Call::name).
    pub(super) name: &'static str,
    /// The size of its keys and values, in both directions.
    pub(super) bytes: u64,
    pub(super) took: Duration,
    pub(super) waits: Option<&'a Waits>,
    /// See [`Ended::has_waited`](crate::core::coordinator::Ended::has_waited).
    pub(super) has_waited: bool,
    pub(super) error: Option<&'a StoreError>,
}

/// What a client of Redis asks for beside the coordinator.
pub(crate) enum Work<'a> {
    /// The command with this name, whose script only reads this key. Without a key, it is empty.
    Script(&'static str, &'a [u8]),
    /// The command with this name, which concerns all keys.
    Listing(&'static str),
}

/// A client may have one busy connection, or very many short ones. So both are counted, each with its user.
#[derive(Default)]
struct Sketches {
    all: Sketch<()>,
    keys: Sketch<Bytes>,
    clients: Sketch<(IpAddr, String)>,
    connections: Sketch<(SocketAddr, String)>,
}

fn load(Rate { requests, bytes, waited, refused }: Rate) -> pb::Load {
    let (requests_per_s, bytes_per_s, waited_per_s, refused_per_s) = (requests, bytes, waited, refused);
    pb::Load { requests_per_s, bytes_per_s, waited_per_s, refused_per_s, ..pb::Load::default() }
}

/// The reverse of [`load`].
fn rate(load: &pb::Load) -> Rate {
    Rate {
        requests: load.requests_per_s,
        bytes: load.bytes_per_s,
        waited: load.waited_per_s,
        refused: load.refused_per_s,
    }
}

fn of_client(client: &impl ToString, user: String, rate: Rate) -> pb::Load {
    pb::Load { client: client.to_string(), user, ..load(rate) }
}

impl Traffic {
    pub(super) fn new(ring: Arc<Ring>) -> Self {
        Traffic { ring, sketches: Mutex::default(), slow: Mutex::default() }
    }

    /// Looks at a request. The caller has the sampler, so that most requests take no lock.
    #[inline]
    pub(super) fn ended(&self, it: &Finished<'_>, sampler: &mut Sampler, now: Moment) {
        if let Some(sample) = (!it.is_forwarded).then(|| sampler.pick(it.bytes, now)).flatten() {
            self.count(it, sample, now);
        }
        if it.took >= SLOW || it.error.is_some() {
            let entry = || slow::entry(it, self.ring.location());
            self.slow.lock().keep(it.took, it.error.is_some(), now, entry);
        }
    }

    /// Does work for a client that is no request of the coordinator, and keeps it if it is slow.
    pub(crate) async fn timed<T>(&self, what: Work<'_>, client: &Access, work: impl Future<Output = T>) -> T {
        let began = self.ring.now();
        let (done, now) = (work.await, self.ring.now());
        let took = now - began;
        if took >= SLOW {
            let (kind, name, key, cause) = match what {
                Work::Script(name, key) => ("script", name, key, pb::Cause::Script),
                Work::Listing(name) => (name, name, &[][..], pb::Cause::Steps),
            };
            self.slow.lock().keep(took, false, now, || pb::SlowRequest {
                kind: kind.into(),
                command: name.to_ascii_uppercase(),
                key: Bytes::copy_from_slice(key),
                keys: u32::from(!key.is_empty()),
                waits: vec![pb::Wait {
                    cause: cause.into(),
                    nodes: Vec::new(),
                    took_us: took.as_micros() as u64,
                }],
                ..slow::ended_now(client, took, self.ring.location())
            });
        }
        done
    }

    fn count(
        &self,
        Finished { request, client, commands, has_waited, error, .. }: &Finished<'_>,
        sample: Sample,
        now: Moment,
    ) {
        let sample = Sample {
            weight: sample.weight * f64::from(*commands),
            bytes: sample.bytes / u64::from(*commands),
            has_waited: *has_waited,
            was_refused: matches!(error, Some(StoreError::Overloaded)),
        };
        let keys = request.keys().count().max(1);
        let step = keys.div_ceil(MOST_KEYS);
        let first = if step > 1 { self.ring.location().sources().random::<u32>() as usize % step } else { 0 };
        let of_key =
            Sample { weight: sample.weight * step as f64, bytes: sample.bytes / keys as u64, ..sample };
        let mut sketches = self.sketches.lock();
        sketches.all.count((), sample, now);
        for (key, ..) in request.keys().skip(first).step_by(step).filter(|(key, ..)| !is_internal(key)) {
            // The key itself may keep a large buffer alive.
            sketches.keys.count(Bytes::copy_from_slice(key), of_key, now);
        }
        if let Some(origin) = client.origin() {
            sketches.clients.count((origin.ip(), client.user().to_owned()), sample, now);
            sketches.connections.count((origin, client.user().to_owned()), sample, now);
        }
    }

    /// Forgets the slow and failed requests.
    pub(crate) fn forget_slow(&self) {
        self.slow.lock().forget();
    }

    /// All that this node knows.
    pub(crate) fn own(&self) -> pb::TrafficResponse {
        let (now, slow) = (self.ring.now(), self.slow.lock().all());
        let Sketches { all, keys, clients, connections } = &mut *self.sketches.lock();
        pb::TrafficResponse {
            now_ms: self.ring.location().ring_time().clock_ms(),
            slow,
            all: Some(load(all.rates(now).pop().unwrap_or_default().1)),
            keys: keys.rates(now).into_iter().map(|(key, rate)| pb::Load { key, ..load(rate) }).collect(),
            clients: clients
                .rates(now)
                .into_iter()
                .map(|((at, user), it)| of_client(&at, user, it))
                .collect(),
            connections: connections
                .rates(now)
                .into_iter()
                .map(|((at, user), it)| of_client(&at, user, it))
                .collect(),
            silent: Vec::new(),
        }
    }
}
