//! What the nodes of a ring did between two status reports.

use std::time::Duration;
use thrifty_core::request::latency::quantile;
use thrifty_wire::location::{NodeStatus, StatusResponse};
use tokio::time::Instant;

/// If a node's clock disagrees by more than this about the time between two reports, it was set in between.
const CLOCK_OFF: Duration = Duration::from_secs(2);

/// A status and when it was received.
#[derive(Clone, Debug)]
pub struct Seen {
    /// When it was received.
    pub at: Instant,
    /// The status.
    pub status: StatusResponse,
}

/// The activity of one node, or of the whole ring, between two updates.
#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// Requests that ended per second.
    pub requests_per_s: f64,
    /// Those that failed, or whose outcome is unknown.
    pub failed_per_s: f64,
    /// Half of the requests took less than this.
    pub p50: Option<Duration>,
    /// 99 of 100 requests took less than this.
    pub p99: Option<Duration>,
    /// Segments copied in a handoff per second.
    pub pulled_per_s: f64,
}

/// How many requests a node has completed between two updates, by how long they took.
struct Completed {
    took: Vec<u64>,
    failed: u64,
    pulled: u64,
    seconds: f64,
}

/// `None` if one of the two answers lacks the node's counters.
fn completed(before: &Seen, seen: &Seen, node: &NodeStatus) -> Option<Completed> {
    let earlier = before.status.nodes.iter().find(|earlier| earlier.id == node.id)?;
    let (was, is) = (earlier.requests.as_ref()?, node.requests.as_ref()?);
    // A node that was restarted counts from 0 again.
    let again = was.took.iter().sum::<u64>() > is.took.iter().sum();
    let was_at = |bucket: usize| if again { 0 } else { was.took.get(bucket).copied().unwrap_or(0) };
    let took = is.took.iter().enumerate().map(|(bucket, count)| count.saturating_sub(was_at(bucket)));
    // The time between the node's two answers by its own clock, unless that clock was set in between.
    let counted = node.clock_ms.zip(earlier.clock_ms).and_then(|(is, was)| is.checked_sub(was));
    let between = seen.at.duration_since(before.at);
    let counted = counted.map(Duration::from_millis).filter(|time| time.abs_diff(between) < CLOCK_OFF);
    Some(Completed {
        took: took.collect(),
        failed: is.failed.saturating_sub(if again { 0 } else { was.failed }),
        pulled: node.pulled.saturating_sub(earlier.pulled).into(),
        seconds: counted.unwrap_or(between).as_secs_f64().max(0.001),
    })
}

impl Activity {
    /// What one node did. `None` if one of the two answers lacks its counters.
    pub fn of_node(before: &Seen, seen: &Seen, node: &NodeStatus) -> Option<Self> {
        completed(before, seen, node).map(|done| Activity::sum(&[done]))
    }

    /// What all nodes together did, as far as it is known.
    pub fn of_ring(before: &Seen, seen: &Seen) -> Self {
        let all = seen.status.nodes.iter().filter_map(|node| completed(before, seen, node));
        Activity::sum(&all.collect::<Vec<_>>())
    }

    fn sum(all: &[Completed]) -> Self {
        let per_s =
            |count: fn(&Completed) -> u64| all.iter().map(|done| count(done) as f64 / done.seconds).sum();
        let buckets = all.iter().map(|done| done.took.len()).max().unwrap_or(0);
        let at = |bucket| all.iter().filter_map(|done: &Completed| done.took.get(bucket)).sum();
        let took: Vec<u64> = (0..buckets).map(at).collect();
        Activity {
            requests_per_s: per_s(|done| done.took.iter().sum()),
            failed_per_s: per_s(|done| done.failed),
            p50: quantile(&took, 0.5),
            p99: quantile(&took, 0.99),
            pulled_per_s: per_s(|done| done.pulled),
        }
    }
}
