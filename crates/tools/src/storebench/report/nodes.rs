//! Samples the nodes during a measurement: how many requests each coordinates, and when one joins, leaves or dies.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use thrifty_client::client::Client;
use thrifty_wire::location::{NodeState, StatusResponse};

/// How often the nodes are asked.
const EVERY: Duration = Duration::from_millis(500);

/// What is known of a node at one moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Node {
    state: NodeState,
    /// The requests that it has coordinated since it started; `None` if it did not answer.
    requests: Option<u64>,
}

/// What happened to the nodes.
#[derive(Default, Debug)]
pub(crate) struct History {
    last: BTreeMap<String, Node>,
    /// How many requests each node has coordinated, by address.
    pub(crate) requests: BTreeMap<String, u64>,
    /// Changes, with the time in seconds since the beginning.
    pub(crate) events: Vec<(f64, String)>,
}

impl History {
    /// Adds the state of all members at this time.
    fn add(&mut self, at: f64, now: BTreeMap<String, Node>) {
        let before = std::mem::replace(&mut self.last, now);
        for (address, node) in &self.last {
            let counted = before.get(address).and_then(|before| before.requests);
            if let Some(requests) = node.requests {
                // A node that has restarted counts from 0 again. At the first look, the count is from before.
                let since = counted.filter(|counted| *counted <= requests).unwrap_or_default();
                let new = if before.is_empty() { 0 } else { requests - since };
                *self.requests.entry(address.clone()).or_default() += new;
            }
            let what = match (before.get(address).map(|before| before.state), node.state) {
                _ if before.is_empty() => continue,
                (None, _) => "joins",
                (Some(before), now) if before == now => continue,
                (Some(NodeState::Down | NodeState::Suspect), NodeState::Up) => "is back",
                (Some(_), NodeState::Suspect) => "doesn't answer",
                (Some(_), NodeState::Down) => "is down",
                (Some(_), NodeState::Leaving) => "leaves",
                (Some(NodeState::Joining), NodeState::Up) => "has joined",
                _ => continue,
            };
            self.events.push((at, format!("{address} {what}")));
        }
        for address in before.keys().filter(|address| !self.last.contains_key(*address)) {
            self.events.push((at, format!("{address} is gone")));
        }
    }
}

fn nodes(status: StatusResponse) -> BTreeMap<String, Node> {
    let node = |node: thrifty_wire::location::NodeStatus| {
        let requests = node.requests.as_ref().map(|requests| requests.took.iter().sum());
        (node.address.clone(), Node { state: node.state(), requests })
    };
    status.nodes.into_iter().map(node).collect()
}

/// Adds the present state of the nodes to the history. If no node answers, the next look shows what has changed.
pub(crate) async fn look(client: &Client, history: &Mutex<History>, began: Instant) {
    if let Ok(status) = client.status().await {
        let mut history = history.lock();
        history.add(began.elapsed().as_secs_f64(), nodes(status));
    }
}

/// Adds to the history until the task is aborted.
pub(crate) async fn sample(client: Arc<Client>, history: Arc<Mutex<History>>, began: Instant) {
    let mut every = tokio::time::interval(EVERY);
    loop {
        every.tick().await;
        look(&client, &history, began).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_nodes_become_events_and_requests_add_up() {
        let mut history = History::default();
        let mut look = |at, nodes: &[(&str, NodeState, Option<u64>)]| {
            let node = |(name, state, requests): &(&str, NodeState, Option<u64>)| {
                (name.to_string(), Node { state: *state, requests: *requests })
            };
            history.add(at, nodes.iter().map(node).collect());
        };
        use NodeState::{Down, Joining, Suspect, Up};
        look(0.0, &[("a", Up, Some(100)), ("b", Up, Some(5))]);
        look(1.0, &[("a", Up, Some(130)), ("b", Suspect, None), ("c", Joining, Some(0))]);
        look(2.0, &[("a", Up, Some(140)), ("b", Down, None), ("c", Up, Some(7))]);
        look(3.0, &[("b", Up, Some(3)), ("c", Up, Some(9))]);
        let events: Vec<_> = history.events.iter().map(|(at, what)| (*at, &what[..])).collect();
        assert_eq!(
            events,
            [
                (1.0, "b doesn't answer"),
                (1.0, "c joins"),
                (2.0, "b is down"),
                (2.0, "c has joined"),
                (3.0, "b is back"),
                (3.0, "a is gone")
            ]
        );
        let requests: Vec<_> = history.requests.into_values().collect();
        assert_eq!(requests, [40, 3, 9]);
    }
}
