//! What clients ask of this node: its busiest keys and clients, and its slow and failed requests.
//!
//! The coordinator's task reports each request that has ended. Only samples and slow ones get further than a comparison.
//! Nothing here has a value, and all of it has a fixed size.
//!
//! `slow` keeps and logs single requests. `report` sums up all nodes, and leaves out what a user may not see. `words`
//! has the texts that the log, the page and `storectl` share.

mod report;
mod slow;
pub(crate) mod words;

pub(crate) use report::visible;
pub(crate) use slow::MOST_SLOW;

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

/// So many keys of a transaction are counted.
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
    /// The size of its keys and values, in both directions.
    pub(super) bytes: u64,
    pub(super) took: Duration,
    pub(super) waits: Option<&'a Waits>,
    pub(super) error: Option<&'a StoreError>,
}

/// A client may have one busy connection, or very many short ones. So both are counted, each with its user.
#[derive(Default)]
struct Sketches {
    all: Sketch<()>,
    keys: Sketch<Bytes>,
    clients: Sketch<(IpAddr, String)>,
    connections: Sketch<(SocketAddr, String)>,
}

fn load(Rate { requests, bytes }: Rate) -> pb::Load {
    pb::Load { requests_per_s: requests, bytes_per_s: bytes, ..pb::Load::default() }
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
            self.slow.lock().keep(it, self.ring.location(), now);
        }
    }

    fn count(&self, Finished { request, client, .. }: &Finished<'_>, sample: Sample, now: Moment) {
        let mut sketches = self.sketches.lock();
        sketches.all.count((), sample, now);
        let of_key = Sample { bytes: sample.bytes / request.keys().count().max(1) as u64, ..sample };
        for (key, ..) in request.keys().take(MOST_KEYS).filter(|(key, ..)| !is_internal(key)) {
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
            now_ms: self.ring.location().ring_time().now_ms,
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
