//! Forwards requests that arrived together to their coordinators.
//!
//! They are queued at once, so those for one coordinator share a frame, and it carries them out together. This is only
//! the first attempt. A request that needs another one goes its own way, through
//! [`routing`](crate::store::requests::routing).

use super::{Ended, Timed};
use crate::core::request::read::HEDGE;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::store::Store;
use crate::store::requests::routing::Attempt;
use futures_util::FutureExt;
use std::future::poll_fn;
use std::task::Poll;
use tokio::time::{Instant, timeout_at};

impl Store {
    /// Forwards the requests at these places, each to its node.
    pub(super) async fn forward_all(
        &self,
        requests: &[Timed],
        places: Vec<(usize, NodeId)>,
        layout: &Layout,
        ends: &impl Fn(usize, Option<Ended>),
    ) {
        let (begun, admitted) = (Instant::now(), self.0.admission.admit_all(places.len()));
        let mut waiting = Vec::with_capacity(places.len());
        for (place, node) in places {
            let (request, deadline) = &requests[place];
            let changing = self.changing(request);
            match admitted.as_ref().and_then(|_| self.send_to(node, layout, request, begun, *deadline)) {
                Some(sent) => waiting.push((place, sent, changing)),
                None => ends(place, None),
            }
        }
        while let Some(first) = waiting.iter().map(|(place, ..)| requests[*place].1).min() {
            let answers = poll_fn(|context| {
                let now = Instant::now();
                waiting.retain_mut(|(place, sent, changing)| {
                    let (request, deadline) = &requests[*place];
                    let node = sent.node;
                    let hangs = || now >= begun + HEDGE && self.0.links.is_silent(node, HEDGE);
                    let attempt = match sent.answer.poll_unpin(context) {
                        Poll::Ready(answer) => self.outcome_of(sent, request, Some(answer)),
                        Poll::Pending if now >= *deadline => self.outcome_of(sent, request, None),
                        Poll::Pending if request.reads() && hangs() => None,
                        Poll::Pending => return true,
                    };
                    // The cache has to forget the key before the client hears of the change.
                    *changing = None;
                    match attempt {
                        Some(Ok(Attempt::Done(reply))) => ends(*place, Some(Ok(reply))),
                        Some(Err(error)) => ends(*place, Some(Err(error))),
                        Some(Ok(Attempt::PassedBack(_))) | None => ends(*place, None),
                    }
                    false
                });
                if waiting.is_empty() { Poll::Ready(()) } else { Poll::Pending }
            });
            let _time_to_look_again = timeout_at(first.min(Instant::now() + HEDGE), answers).await;
        }
    }
}
