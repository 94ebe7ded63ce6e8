//! Routing: chooses the node that coordinates a client's request.
//!
//! Any node accepts any request. It sends the request to the key's first owner that is up, over the same links as
//! questions to replicas. If the request was never sent, or if that node does not own the key, the next owner gets it.
//! If it was sent but the answer was lost, a read is retried elsewhere. The outcome of a write is then unknown, so it
//! is not retried.

mod forwarding;

use crate::core::request::change::{Change, Edit};
use crate::core::request::quorum::{Consistency, Owners};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::Liveness;
use crate::core::ring::protocol::CONDITIONAL_WRITES;
use crate::core::ring::token::{Epoch, Segment};
use crate::location::access::Access;
use crate::store::Store;
use crate::store::counters::Ending;
use crate::store::error::StoreError;
use crate::store::requests::request::{Operation, Reply, Request};
use crate::wire::status;
use crate::wire::trace::Trace;
use std::time::Duration;
use tokio::time::Instant;

/// The pause before a request is routed again, because the ring is changing.
const ROUTE_AGAIN: Duration = Duration::from_millis(5);

/// A request with less time left than this is not sent to a node any more, because timeouts travel in milliseconds.
const LEAST_TIME: Duration = Duration::from_millis(1);

/// After this process was suspended, a write waits this long before it begins. If its client has given up, the
/// connection shows it by then, and the request is dropped.
const GONE_BY: Duration = Duration::from_millis(50);

/// What came of asking a node to coordinate a request.
#[derive(Debug)]
pub(in crate::store) enum Attempt {
    /// The node carried it out.
    Done(Reply),
    /// Nothing was done, and another node may coordinate the request. Either that node does not own the key at its
    /// epoch, which is given here. Or the request may be late, because of the network or a suspended process.
    PassedBack(Epoch),
}

fn no_owner_up(segment: Segment, layout: &Layout) -> StoreError {
    StoreError::Unavailable(format!(
        "no owner of segment {segment} is up at epoch {}; nothing was done",
        layout.epoch
    ))
}

fn out_of_time(segment: Segment, layout: &Layout) -> StoreError {
    StoreError::Unavailable(format!(
        "no owner of segment {segment} could be reached in time at epoch {}; nothing was done",
        layout.epoch
    ))
}

impl Store {
    /// Carries out a client's request, through any of the key's owners. The client needs the right to use the key.
    pub(crate) async fn carry_out(
        &self,
        request: Request,
        timeout: Duration,
        access: &Access,
    ) -> Result<Reply, StoreError> {
        access.check(request.level(), &request.key)?;
        match &request.operation {
            Operation::Get if request.consistency == Consistency::One => {
                self.get_at_one(request, timeout).await
            }
            Operation::Get | Operation::GetRecord => self.route(request, timeout).await,
            Operation::GetLocal => self.get_local(request.key, timeout).await,
            Operation::Change(Change { edit, .. }) => {
                let (key, deletes) = (request.key.clone(), *edit == Edit::Delete);
                let reply = self.route(request, timeout).await?;
                self.0.own_writes.remember(&key, reply.version, deletes);
                Ok(reply)
            }
        }
    }

    /// Accepts a request of a client, and has it coordinated.
    pub(super) async fn route(&self, mut request: Request, timeout: Duration) -> Result<Reply, StoreError> {
        request.trace = Trace::current().or(request.trace);
        if let Some(trace) = request.trace {
            trace.say(format_args!("this node got the {} from a client", request.kind().name()));
        }
        let _admitted = self.0.admission.admit()?;
        let deadline = Instant::now() + timeout;
        if !request.reads() && self.follows_a_pause() {
            tokio::time::sleep(GONE_BY).await;
        }
        let _changing = self.changing(&request);
        self.try_owners(&request, deadline).await
    }

    /// Tries the key's owners one after another, until one coordinates the request or the deadline passes. The request
    /// must have been accepted.
    pub(super) async fn try_owners(&self, request: &Request, deadline: Instant) -> Result<Reply, StoreError> {
        let begun = Instant::now();
        let refused = |error| {
            self.count(request, Ending::Refused, begun);
            Err(error)
        };
        loop {
            let layout = self.layout()?;
            if !layout.speaks(CONDITIONAL_WRITES) && request.is_conditional() {
                return Err(StoreError::Unavailable(status::too_old(&layout)));
            }
            let segment = layout.segment(&request.key);
            let mut tried = 0;
            let mut candidates = self.candidates(&layout, segment);
            if request.coordinate_here {
                candidates.sort_by_key(|id| *id != self.location().me());
            }
            let mut candidates = candidates.into_iter();
            let (mut again, mut passed_back) = (None, None);
            while let Some(node) = again.take().or_else(|| candidates.next()) {
                let left = deadline.saturating_duration_since(Instant::now());
                if left < LEAST_TIME {
                    return refused(out_of_time(segment, &layout));
                }
                tried += 1;
                let attempt = if node == self.location().me() {
                    Some((node, self.coordinate(request, left).await))
                } else if request.reads() {
                    self.forward_read(node, &mut candidates, &layout, request, deadline).await
                } else {
                    self.forward(node, &layout, request, deadline).await.map(|attempt| (node, attempt))
                };
                let Some((node, attempt)) = attempt else { continue };
                match attempt {
                    Ok(Attempt::Done(reply)) => return Ok(reply),
                    Err(error) if request.reads() => return Err(error),
                    Err(error) => return Err(error.of_write(request.is_conditional())),
                    // The request was late, or that node has installed this layout while the request waited there. It
                    // gets a second try before the next owner, because two coordinators abort each other's writes.
                    Ok(Attempt::PassedBack(epoch))
                        if node != self.location().me() && epoch <= layout.epoch =>
                    {
                        again = (passed_back.replace(node) != Some(node)).then_some(node);
                    }
                    // That node has a newer layout. This one fetches it and routes the request again.
                    Ok(Attempt::PassedBack(epoch)) if node != self.location().me() => {
                        self.location().catch_up(node, epoch, deadline).await;
                        break;
                    }
                    // This node has installed a newer layout since it chose the candidates.
                    Ok(Attempt::PassedBack(_)) => break,
                }
            }
            if tried == 0 {
                return refused(no_owner_up(segment, &layout));
            }
            if Instant::now() + ROUTE_AGAIN >= deadline {
                return refused(out_of_time(segment, &layout));
            }
            tokio::time::sleep(ROUTE_AGAIN).await;
        }
    }

    /// The nodes that may coordinate requests for a segment: first those that are up, then those that are suspect.
    /// Those that are down are left out.
    pub(super) fn candidates(&self, layout: &Layout, segment: Segment) -> Owners {
        let (mut candidates, mut suspects) = (Owners::new(), Owners::new());
        for id in layout.coordinators(segment) {
            match self.location().liveness(id) {
                Liveness::Up => candidates.push(id),
                Liveness::Suspect => suspects.push(id),
                Liveness::Down => {}
            }
        }
        candidates.extend(suspects);
        candidates
    }

    /// Coordinates a request that another node forwarded.
    pub(in crate::store) async fn coordinate_forwarded(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Result<Attempt, StoreError> {
        let _admitted = self.0.admission.admit()?;
        let _held = self.0.budget.hold(request.bytes())?;
        if !request.reads() && self.follows_a_pause() {
            // The other node forwards it again if its client still waits.
            tokio::time::sleep(GONE_BY).await;
            return Ok(Attempt::PassedBack(self.location().layout().map_or(0, |layout| layout.epoch)));
        }
        let _changing = self.changing(request);
        self.coordinate(request, timeout).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::clock;
    use crate::core::record::ttl::Ttl;
    use crate::core::testing::ring_of;
    use crate::location::wall_ms;
    use crate::store::requests::suspension::Reading;
    use crate::store::tests::member_of;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn put(ttl: Option<Ttl>) -> Request {
        let edit = Edit::Put { value: "v".into(), content_type: String::new(), ttl };
        let change = Change { condition: None, edit };
        Request::new("k".into(), Operation::Change(change), Consistency::Quorum).unwrap()
    }

    fn get(consistency: Consistency) -> Request {
        Request::new("k".into(), Operation::Get, consistency).unwrap()
    }

    #[tokio::test]
    async fn a_ttl_counts_from_the_time_even_if_stamps_are_ahead_of_it() {
        let store = member_of(ring_of(1, 1, 4)).await;
        let (begun, ttl, day) = (wall_ms(), 60_000, 86_400_000);
        store.replica().unwrap().clock().observe(clock::at_ms(begun + day));
        let put = put(Some(Ttl::from_ms(ttl).unwrap()));
        store.carry_out(put, TIMEOUT, &Access::FULL).await.unwrap();
        let found = store.carry_out(get(Consistency::Quorum), TIMEOUT, &Access::FULL).await.unwrap();
        assert!((begun + ttl..=wall_ms() + ttl).contains(&found.expires_at_ms.unwrap()));
    }

    #[tokio::test]
    async fn a_missing_key_on_one_owner_is_no_answer_if_more_were_asked_for() {
        // The other owners can't be reached.
        let store = member_of(ring_of(3, 3, 4)).await;
        let ended = async |consistency, fallback_to_one| {
            let get = Request { fallback_to_one, coordinate_here: true, ..get(consistency) };
            store.carry_out(get, Duration::from_millis(200), &Access::FULL).await.unwrap_err()
        };
        assert_eq!(ended(Consistency::One, false).await, StoreError::NotFound);
        for more in [Consistency::Quorum, Consistency::All] {
            let error = ended(more, true).await;
            assert!(
                matches!(&error, StoreError::Unavailable(why) if why.contains("too few owners")),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn after_a_pause_a_write_begins_only_if_its_client_still_waits() {
        let store = member_of(ring_of(1, 1, 4)).await;
        let request = put(None);
        assert!(matches!(store.coordinate_forwarded(&request, TIMEOUT).await, Ok(Attempt::Done(_))));
        let now = store.reading();
        store.0.pauses.lock().unwrap().beat(Reading { wall_ms: now.wall_ms - 10_000, ..now });
        let clock = || store.replica().unwrap().clock().last();
        let before = clock();
        // The first client gives up at once. The second request was forwarded by another node.
        let given_up = store.carry_out(put(None), TIMEOUT, &Access::FULL);
        assert!(futures_util::poll!(std::pin::pin!(given_up)).is_pending());
        assert!(matches!(store.coordinate_forwarded(&request, TIMEOUT).await, Ok(Attempt::PassedBack(_))));
        assert_eq!(clock(), before, "no write has begun");
        store.carry_out(put(None), TIMEOUT, &Access::FULL).await.unwrap();
    }

    #[tokio::test]
    async fn a_request_with_no_time_left_fails_with_nothing_done() {
        let store = member_of(ring_of(3, 3, 4)).await;
        for timeout in [Duration::ZERO, LEAST_TIME / 2] {
            let error = store.carry_out(put(None), timeout, &Access::FULL).await.unwrap_err();
            assert!(matches!(&error, StoreError::Unavailable(why) if why.contains("in time")), "{error}");
        }
    }
}
