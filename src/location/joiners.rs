//! Calls the nodes that ask to join, for the core's [`joins`](crate::core::ring::joins), and says why a call fails.

use super::{Location, NodeId};
use crate::core::ring::layout::Member;
use crate::wire::location::ProbeRequest;
use crate::wire::{convert, tls};
use std::error::Error;
use tonic::{Code, Status};

/// The result of a call to the address of a new node.
pub(super) struct Called {
    /// The node that has answered there, if any.
    pub(super) answered_by: Option<NodeId>,
    /// Who could not call which address, why, and what to do; `None` if the new node has answered.
    pub(super) problem: Option<String>,
}

impl Location {
    /// Calls a new node at the address that it advertises. Logs a failure.
    pub(super) async fn call_joiner(&self, joiner: &Member) -> Called {
        let answer = self.peers().probe(&joiner.address, ProbeRequest::default()).await;
        let answered_by = answer.as_ref().ok().and_then(|answer| convert::node_id(&answer.node_id).ok());
        let why = match (answered_by, answer) {
            (Some(id), _) if id == joiner.id => return Called { answered_by, problem: None },
            (Some(id), _) => {
                format!("node {id:.8} answers there. Give the new node its own address with --advertise")
            }
            (None, answer) => format!(
                "{}. Open that port in the firewall, or give the new node the right address with --advertise",
                answer.map_or_else(|status| cause(&status), |_| "the answer is not that of a node".into())
            ),
        };
        let problem =
            format!("{} can't call the new node at {}: {why}", self.name_of(self.me()), joiner.address);
        self.refusals().say(&format!("the node at {}", joiner.address), "", "a join", &problem);
        Called { answered_by, problem: Some(problem) }
    }
}

/// The first cause of a failed call, such as a refused connection.
fn cause(status: &Status) -> String {
    if matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled) {
        return "no answer in time".into();
    }
    let first = std::iter::successors(status.source(), |error| (*error).source()).last();
    tls::why_failed(status).or(first.map(ToString::to_string)).unwrap_or_else(|| status.message().to_owned())
}
