//! Sends a request to the node that should coordinate it.
//!
//! A node that hangs is found to be down only after a second or more. So if a read gets no answer soon, and neither
//! does any other request to that node, the next owner gets the read as well. The first answer counts. A write can't be
//! sent twice, because it might happen twice.

use crate::core::request::read::HEDGE;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Address, NodeId};
use crate::store::Store;
use crate::store::counters::Ending;
use crate::store::error::StoreError;
use crate::store::peers::links::Link;
use crate::store::peers::messages;
use crate::store::requests::request::Request;
use crate::store::requests::routing::{Attempt, LEAST_TIME};
use crate::wire::pipe::{PendingAnswer, Unanswered};
use crate::wire::store::answer::Answer;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::pin::{Pin, pin};
use tokio::time::{Instant, timeout};

/// Whether no other node could have a better answer to a read.
fn is_good(attempt: &Result<Attempt, StoreError>) -> bool {
    matches!(attempt, Ok(Attempt::Done(_)) | Err(StoreError::NotFound))
}

/// The outcome of a request that was forwarded; `None` if another node may be tried.
type Forwarded = Option<Result<Attempt, StoreError>>;

/// A request on its way to its coordinator.
pub(in crate::store::requests) struct Sent {
    pub(in crate::store::requests) node: NodeId,
    pub(in crate::store::requests) answer: PendingAnswer<Link>,
    address: Address,
    begun: Instant,
}

impl Store {
    /// Sends a request to another node to coordinate. Returns `None` if another node may be tried: the request was not
    /// sent, or it only reads.
    pub(super) async fn forward(
        &self,
        node: NodeId,
        layout: &Layout,
        request: &Request,
        deadline: Instant,
    ) -> Forwarded {
        let mut sent = self.send_to(node, layout, request, Instant::now(), deadline)?;
        let answer = tokio::time::timeout_at(deadline, &mut sent.answer).await;
        self.outcome_of(&sent, request, answer.ok())
    }

    /// Queues a request for its coordinator. Returns `None` if the node has no address or the request has no time left.
    pub(in crate::store::requests) fn send_to(
        &self,
        node: NodeId,
        layout: &Layout,
        request: &Request,
        begun: Instant,
        deadline: Instant,
    ) -> Option<Sent> {
        let left = deadline.checked_duration_since(begun).filter(|left| *left >= LEAST_TIME)?;
        let address = self.location().address_of(node)?;
        if let Some(trace) = request.trace {
            trace.say(format_args!("this node forwards the {} to node {node:.8}", request.kind().name()));
        }
        let answer = self.0.links.forward(self.location(), node, &address, layout.ring, request, left);
        Some(Sent { node, answer, address, begun })
    }

    /// What the coordinator's answer means. There is none if the deadline has passed.
    pub(in crate::store::requests) fn outcome_of(
        &self,
        Sent { node, address, begun, .. }: &Sent,
        request: &Request,
        answer: Option<Result<Answer, Unanswered>>,
    ) -> Forwarded {
        let error = match answer {
            Some(Ok(answer)) => return Some(messages::attempt(answer, request.kind())),
            Some(Err(Unanswered::NeverSent)) => return None,
            Some(Err(Unanswered::Lost)) if request.reads() => return None,
            Some(Err(Unanswered::Lost)) => {
                StoreError::Aborted(format!("the connection to the coordinator {node:.8} at {address} broke"))
            }
            None => {
                StoreError::TimedOut(format!("the coordinator {node:.8} at {address} did not answer in time"))
            }
        };
        // The other node may never have seen the request, so this one counts it.
        self.count(request, if request.reads() { Ending::Refused } else { Ending::Unknown }, *begun);
        Some(Err(error))
    }

    /// Sends a read to another node to coordinate. If that node hangs, the `others` get it as well, one after another.
    /// Returns the first outcome, and whose it is.
    pub(super) async fn forward_read(
        &self,
        node: NodeId,
        others: &mut (dyn Iterator<Item = NodeId> + Send),
        layout: &Layout,
        request: &Request,
        deadline: Instant,
    ) -> Option<(NodeId, Result<Attempt, StoreError>)> {
        let mut first = pin!(self.forward(node, layout, request, deadline));
        if let Ok(attempt) = timeout(HEDGE, &mut first).await {
            return attempt.map(|attempt| (node, attempt));
        }
        // Boxed, to keep the future of the common case small.
        Box::pin(self.forward_to_others((node, first), others, layout, request, deadline)).await
    }

    async fn forward_to_others(
        &self,
        (mut last, first): (NodeId, Pin<&mut (dyn Future<Output = Forwarded> + Send)>),
        others: &mut (dyn Iterator<Item = NodeId> + Send),
        layout: &Layout,
        request: &Request,
        deadline: Instant,
    ) -> Option<(NodeId, Result<Attempt, StoreError>)> {
        let mut asked = FuturesUnordered::<BoxFuture<'_, (NodeId, Forwarded)>>::new();
        asked.push(Box::pin(async move { (last, first.await) }));
        let mut worse = None;
        loop {
            if self.0.links.is_silent(last, HEDGE)
                && let Some(next) = others.next()
            {
                last = next;
                asked.push(Box::pin(async move {
                    let left = deadline.saturating_duration_since(Instant::now());
                    let here = next == self.location().me();
                    let attempt = match here {
                        true => Some(self.coordinate(request, left).await),
                        false => self.forward(next, layout, request, deadline).await,
                    };
                    (next, attempt)
                }));
            }
            match timeout(HEDGE, asked.next()).await {
                Ok(Some((node, Some(attempt)))) if is_good(&attempt) || asked.is_empty() => {
                    return Some((node, attempt));
                }
                Ok(Some((node, Some(attempt)))) => worse = Some((node, attempt)),
                Ok(_) if asked.is_empty() => return worse,
                Ok(_) | Err(_) => {}
            }
        }
    }
}
