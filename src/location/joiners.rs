//! Calls the nodes that ask to join, for the core's [`joins`](crate::core::ring::joins), and says why a call fails.

use super::{Location, NodeId};
use crate::core::ring::layout::Member;
use crate::core::ring::protocol::OLDEST_RELEASE;
use crate::wire::location::ProbeRequest;
use crate::wire::{convert, tls};
use futures_util::future::join;
use std::error::Error;
use tonic::{Code, Status};

/// Why a call to the address of a new node doesn't let it join. Each text says what to do.
pub(super) enum CallError {
    /// No node has answered there.
    Unanswered(String),
    /// This other node has answered there.
    OtherNode(NodeId, String),
    /// The new node runs a release before [`OLDEST_RELEASE`].
    Outdated(String),
}

/// The answer to the new node. It asks again after `ABORTED`, and ends after `FAILED_PRECONDITION`.
impl From<CallError> for Status {
    fn from(error: CallError) -> Status {
        match error {
            CallError::Unanswered(problem) | CallError::OtherNode(_, problem) => Status::aborted(problem),
            CallError::Outdated(problem) => Status::failed_precondition(problem),
        }
    }
}

impl Location {
    /// The node that answers at the address of a new one, for the claimant. An outdated node counts as not answering.
    pub(super) async fn who_answers_for(&self, joiner: &Member) -> Option<NodeId> {
        match self.call_joiner(joiner).await {
            Ok(()) => Some(joiner.id),
            Err(CallError::OtherNode(id, _)) => Some(id),
            Err(CallError::Unanswered(_) | CallError::Outdated(_)) => None,
        }
    }

    /// Calls a new node at the address that it advertises. Logs a failure.
    pub(super) async fn call_joiner(&self, joiner: &Member) -> Result<(), CallError> {
        let called = self.check_joiner(joiner).await;
        if let Err(
            CallError::Unanswered(problem) | CallError::OtherNode(_, problem) | CallError::Outdated(problem),
        ) = &called
        {
            self.refusals().say(&format!("the node at {}", joiner.address), "", "a join", problem);
        }
        called
    }

    async fn check_joiner(&self, joiner: &Member) -> Result<(), CallError> {
        let address = &joiner.address;
        let cannot_call =
            |why: String| format!("{} can't call the new node at {address}: {why}", self.name_of(self.me()));
        let unanswered = |cause: String| {
            CallError::Unanswered(cannot_call(format!(
                "{cause}. Open that port in the firewall, or give the new node the right address with --advertise"
            )))
        };
        let probe = self.peers().probe(address, ProbeRequest::default());
        let (answer, is_outdated) = join(probe, self.peers().is_outdated(address)).await;
        let answer = answer.map_err(|status| unanswered(cause(&status)))?;
        let Ok(id) = convert::node_id(&answer.node_id) else {
            return Err(unanswered("the answer is not that of a node".into()));
        };
        if id != joiner.id {
            let why =
                format!("node {id:.8} answers there. Give the new node its own address with --advertise");
            return Err(CallError::OtherNode(id, cannot_call(why)));
        }
        if is_outdated.map_err(|status| unanswered(cause(&status)))? {
            return Err(CallError::Outdated(advise_upgrade(joiner)));
        }
        Ok(())
    }
}

/// The refusal of a new node whose release is too old.
fn advise_upgrade(joiner: &Member) -> String {
    format!(
        "this ring needs thrifty {OLDEST_RELEASE} or newer: upgrade the node at {}; nothing was changed",
        joiner.address
    )
}

/// The first cause of a failed call, such as a refused connection.
fn cause(status: &Status) -> String {
    if matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled) {
        return "no answer in time".into();
    }
    let first = std::iter::successors(status.source(), |error| (*error).source()).last();
    tls::why_failed(status).or(first.map(ToString::to_string)).unwrap_or_else(|| status.message().to_owned())
}
