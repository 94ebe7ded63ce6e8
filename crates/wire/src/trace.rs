//! Following one request through the logs of all nodes.
//!
//! A client sends the header `traceparent` (W3C Trace Context) with the flag *sampled*. Then every node that works on
//! the request logs what it does, together with the id in this header. Nodes pass the id on in their own messages.

use parking_lot::Mutex;
use std::fmt;
use std::time::Duration;
use thrifty_core::coordinator::TraceId;
use tokio::time::Instant;
use tonic::codegen::http::HeaderMap;

/// The name of the header.
pub const TRACEPARENT: &str = "traceparent";

/// The most lines that a node logs in a second for this. Clients must not be able to fill its disk.
const LINES_PER_SECOND: u32 = 200;

/// The id of a request that is followed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trace(TraceId);

impl From<TraceId> for Trace {
    fn from(id: TraceId) -> Self {
        Trace(id)
    }
}

tokio::task_local! {
    static CURRENT: Trace;
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl Trace {
    /// The id of a request with these headers, if it is to be followed.
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let mut parts = headers.get(TRACEPARENT)?.to_str().ok()?.split('-');
        let (version, id, _parent, flags) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
        let is_sampled = u8::from_str_radix(flags, 16).ok()? & 1 == 1;
        let valid = version.len() == 2 && version != "ff" && id.len() == 32 && is_sampled;
        Trace::new(u128::from_str_radix(id, 16).ok().filter(|_| valid)?)
    }

    fn new(id: u128) -> Option<Self> {
        TraceId::new(id).map(Trace)
    }

    /// The id, as a request has it.
    pub fn id(self) -> TraceId {
        self.0
    }

    /// The id from its two halves in a message.
    pub fn from_halves(high: u64, low: u64) -> Option<Self> {
        Trace::new(u128::from(high) << 64 | u128::from(low))
    }

    /// The two halves of an id for a message; 0 if there is none.
    pub fn halves(trace: Option<Self>) -> (u64, u64) {
        let id = trace.map_or(0, |trace| trace.0.get());
        ((id >> 64) as u64, id as u64)
    }

    /// The request on which this task works, if it is to be followed.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|trace| *trace).ok()
    }

    /// Does a part of the work for a request.
    pub async fn follow<T>(trace: Option<Self>, work: impl Future<Output = T>) -> T {
        match trace {
            // Boxed, so that it costs other requests nothing.
            Some(trace) => CURRENT.scope(trace, Box::pin(work)).await,
            None => work.await,
        }
    }

    /// Logs what this node does for a request.
    pub fn say(self, what: impl fmt::Display) {
        static LINES: Mutex<Option<(Instant, u32)>> = Mutex::new(None);
        let mut lines = LINES.lock();
        let (since, count) = lines.get_or_insert_with(|| (Instant::now(), 0));
        if since.elapsed() >= Duration::from_secs(1) {
            (*since, *count) = (Instant::now(), 0);
        }
        *count += 1;
        let fits = *count <= LINES_PER_SECOND;
        drop(lines);
        if fits {
            tracing::info!(target: "thrifty::news", "trace {self}: {what}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_is_followed_if_its_client_asks_for_it() {
        let of = |header: &str| {
            let headers = HeaderMap::from_iter([(TRACEPARENT.parse().unwrap(), header.parse().unwrap())]);
            Trace::of(&headers)
        };
        let (id, parent) = ("4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7");
        let trace = of(&format!("00-{id}-{parent}-01")).unwrap();
        let (high, low) = Trace::halves(Some(trace));
        assert_eq!((trace.to_string().as_str(), Trace::from_halves(high, low)), (id, Some(trace)));
        for header in [
            format!("00-{id}-{parent}-00"),
            format!("ff-{id}-{parent}-01"),
            format!("00-{}-{parent}-01", "0".repeat(32)),
            format!("00-{}-{parent}-01", &id[1..]),
            id.to_owned(),
        ] {
            assert_eq!(of(&header), None, "{header}");
        }
        assert_eq!(Trace::follow(Some(trace), async { Trace::current() }).await, Some(trace));
        assert_eq!((Trace::current(), Trace::from_halves(0, 0)), (None, None));
    }
}
