//! The ring's time, as a tool learns it from the status of the nodes.
//!
//! The ring decides when a value expires, and the clock of the tool's machine may be wrong. A restore that trusted a
//! fast clock would leave out values that still last.

use crate::cli::{Failure, notice};
use crate::storectl::TOOL;
use std::time::Instant;
use thrifty_client::client::Client;
use thrifty_wire::location::NodeStatus;
use thrifty_wire::text::{now_ms, of_step};

/// The ring's time. It follows the steady clock, so it doesn't matter if someone sets this machine's clock later.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RingClock {
    read_at: Instant,
    /// The ring's time at that moment, in milliseconds since 1970.
    read_ms: u64,
    /// How far the slowest clock of a member was behind the fastest one, or behind that of this machine.
    pub(crate) lag_ms: u64,
}

impl RingClock {
    /// Asks the ring for the clocks of its members. Nodes of all versions report them. An error ends with `undone`.
    pub(crate) async fn read(client: &Client, undone: &str) -> Result<Self, Failure> {
        let asked = Instant::now();
        let status = client.status().await.map_err(|error| {
            let Failure { exit, message } = error.into();
            Failure::new(exit, format!("can't read the ring's time: {}; {undone}", of_step(message)))
        })?;
        let (read_at, own_ms) = (Instant::now(), now_ms());
        let took_ms = (read_at - asked).as_millis() as u64;
        let read_ms = ring_ms(&status.nodes, own_ms, took_ms).unwrap_or_else(|| {
            notice(
                TOOL,
                "warning: all nodes have wrong clocks, so this machine's clock decides what has expired",
            );
            own_ms
        });
        Ok(RingClock { read_at, read_ms, lag_ms: lag_ms(&status.nodes, own_ms, took_ms) })
    }

    /// In milliseconds since 1970.
    pub(crate) fn now_ms(self) -> u64 {
        self.read_ms.saturating_add(self.read_at.elapsed().as_millis() as u64)
    }

    /// The ring's time when this machine's clock shows `own_ms`.
    pub(crate) fn at_own(self, own_ms: u64) -> u64 {
        own_ms.saturating_add(self.now_ms()).saturating_sub(now_ms())
    }
}

/// The ring's time when a status arrives after `took_ms`, while this machine's clock shows `own_ms`.
///
/// Like the nodes, it takes the lower median, so that one fast clock makes no value expire. The nodes have read their
/// clocks at some moment of the request. Within that range, this machine's clock is the best estimate.
fn ring_ms(nodes: &[NodeStatus], own_ms: u64, took_ms: u64) -> Option<u64> {
    let clocks = clocks(nodes);
    let median = clocks[clocks.len().checked_sub(1)? / 2];
    Some(own_ms.clamp(median, median.saturating_add(took_ms)))
}

/// The part of the difference between the clocks that the time of the request doesn't explain.
fn lag_ms(nodes: &[NodeStatus], own_ms: u64, took_ms: u64) -> u64 {
    let clocks = clocks(nodes);
    let (Some(slowest), Some(fastest)) = (clocks.first(), clocks.last()) else { return 0 };
    own_ms.max(*fastest).saturating_sub(slowest.saturating_add(took_ms))
}

/// The clocks that their nodes follow, the slowest first.
fn clocks(nodes: &[NodeStatus]) -> Vec<u64> {
    let mut clocks: Vec<u64> =
        nodes.iter().filter(|node| !node.clock_ignored).filter_map(|node| node.clock_ms).collect();
    clocks.sort_unstable();
    clocks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lower_median_of_the_nodes_limits_the_clock_of_the_tool() {
        let up = |clock_ms| NodeStatus { clock_ms: Some(clock_ms), ..NodeStatus::default() };
        let (down, ignored) = (NodeStatus::default, || NodeStatus { clock_ignored: true, ..up(1) });
        let check = |nodes: &[_], own_ms, expected| assert_eq!(ring_ms(nodes, own_ms, 10), expected);
        check(&[up(500)], 505, Some(505));
        check(&[up(500)], 9_000, Some(510));
        check(&[up(500)], 0, Some(500));
        check(&[up(9_000), up(1), up(500)], 9_000, Some(510));
        check(&[up(9_000), down(), up(500)], 9_000, Some(510));
        check(&[ignored(), up(500)], 0, Some(500));
        check(&[ignored(), down()], 0, None);

        assert_eq!(lag_ms(&[up(500), up(505), ignored(), down()], 510, 10), 0);
        assert_eq!(lag_ms(&[up(500), up(9_000)], 0, 10), 8_490);
        assert_eq!(lag_ms(&[up(500)], 9_000, 10), 8_490);
    }
}
