//! Carries out requests that arrived together.
//!
//! Most of what a small request costs is the work around it: timers, clocks, locks, and questions to the owners. So
//! requests share that work. Those that this node coordinates have the same state machines as all others, and one
//! driver. Those for other coordinators are [`forwarded`] with one timer.
//!
//! Only plain reads and writes at QUORUM that can begin at once take part. A request goes its own way, as if it had
//! come alone, if its key is busy, if its result depends on the record that the key has, or if the node is overloaded.

mod forwarded;

use crate::cache::Changing;
use crate::core::record::Version;
use crate::core::record::wall::Time;
use crate::core::request::change::{Change, Edit};
use crate::core::request::machine::{Action, Machine, Outcome, Terms};
use crate::core::request::question::Answer;
use crate::core::request::quorum::Consistency;
use crate::core::request::read::Read;
use crate::core::request::write::Write;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Liveness, Moment, NodeId};
use crate::core::ring::token::{Epoch, Segment};
use crate::location::access::Access;
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::requests::coordinator::{Coordinated, ending};
use crate::store::requests::driver::Driver;
use crate::store::requests::keys::key_turns::KeyTurn;
use crate::store::requests::request::{Operation, Reply, Request, RequestKind};
use crate::wire::trace::Trace;
use futures_util::StreamExt;
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;

/// The most requests of one group. Each of them is looked at when an answer comes for any of them.
pub(in crate::store) const MOST: usize = 64;

/// A request and its deadline.
pub(in crate::store) type Timed = (Request, Instant);

type Ended = Result<Reply, StoreError>;

/// The sender of requests.
#[derive(Clone, Copy)]
pub(in crate::store) enum Sender<'a> {
    Client(&'a Access),
    /// A node that has accepted them from its clients.
    Node,
}

/// A request that this node coordinates.
struct Part<'a> {
    /// Its place among the requests that arrived.
    place: usize,
    request: &'a Request,
    segment: Segment,
    terms: Terms,
    _turn: KeyTurn<'a>,
    _changing: Option<Changing<'a>>,
}

/// The state machine of a plain request.
enum Plain {
    Write(Box<Write>, Version),
    Read(Box<Read>),
}

impl Plain {
    fn machine(&mut self) -> &mut dyn Machine {
        match self {
            Plain::Write(write, _) => &mut **write,
            Plain::Read(read) => &mut **read,
        }
    }
}

impl Machine for Plain {
    fn has_ended(&self) -> bool {
        match self {
            Plain::Write(write, _) => write.has_ended(),
            Plain::Read(read) => read.has_ended(),
        }
    }

    fn epoch(&self) -> Epoch {
        match self {
            Plain::Write(write, _) => write.epoch(),
            Plain::Read(read) => read.epoch(),
        }
    }

    fn answered(&mut self, from: NodeId, epoch: Epoch, answer: Answer, now: Moment, out: &mut Vec<Action>) {
        self.machine().answered(from, epoch, answer, now, out);
    }

    fn installed(
        &mut self,
        layout: Arc<Layout>,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) {
        self.machine().installed(layout, now, liveness, out);
    }

    fn tick(&mut self, now: Moment, out: &mut Vec<Action>) {
        self.machine().tick(now, out);
    }
}

impl Store {
    /// Carries out a client's requests for different keys at the same time. The results have their order.
    pub(crate) async fn carry_out_all(&self, requests: &[Timed], access: &Access) -> Vec<Ended> {
        let mut results: Vec<Option<Ended>> = requests.iter().map(|_| None).collect();
        let groups = requests.chunks(MOST).zip(results.chunks_mut(MOST));
        join_all(groups.map(|(requests, results)| self.carry_out_some(requests, access, results))).await;
        results.into_iter().flatten().collect()
    }

    async fn carry_out_some(&self, requests: &[Timed], access: &Access, results: &mut [Option<Ended>]) {
        let ((leaves, left), of_group) = (mpsc::unbounded_channel(), &mut *results);
        let ends = move |place: usize, result: Option<Ended>| match result {
            Some(_) => of_group[place] = result,
            None => _ = leaves.send(place),
        };
        let alone = UnboundedReceiverStream::new(left).map(|place: usize| async move {
            let (request, deadline) = &requests[place];
            let timeout = deadline.saturating_duration_since(Instant::now());
            // Boxed, to keep the future of the common case small.
            (place, Box::pin(self.carry_out(request.clone(), timeout, access)).await)
        });
        let together = self.carry_out_together(requests, Sender::Client(access), ends);
        let ((), alone) = tokio::join!(together, alone.buffer_unordered(MOST).collect::<Vec<_>>());
        alone.into_iter().for_each(|(place, ended)| results[place] = Some(ended));
    }

    /// Carries out up to [`MOST`] requests, and calls `ends` once with the place of each. A request without a result
    /// did nothing, and has to go its own way.
    pub(in crate::store) async fn carry_out_together(
        &self,
        requests: &[Timed],
        sender: Sender<'_>,
        ends: impl FnMut(usize, Option<Ended>),
    ) {
        let ends = Mutex::new(ends);
        let ends = |place: usize, result: Option<Ended>| match sender {
            Sender::Client(_) => ends.lock()(place, result.map(|it| self.of_client(&requests[place].0, it))),
            Sender::Node => ends.lock()(place, result),
        };
        // The requests of a client count against the memory of its connection.
        let bytes = match sender {
            Sender::Client(_) => 0,
            Sender::Node => requests.iter().map(|(request, _)| request.bytes()).sum(),
        };
        let is_usual = Trace::current().is_none() && !self.follows_a_pause();
        let (true, Ok(layout), Ok(_held)) = (is_usual, self.layout(), self.0.budget.hold(bytes)) else {
            return (0..requests.len()).for_each(|place| ends(place, None));
        };
        let (mut here, mut elsewhere, now) = (Vec::with_capacity(requests.len()), Vec::new(), self.now());
        let knows_time = self.time_of_read().is_some();
        for (place, (request, deadline)) in requests.iter().enumerate() {
            let segment = layout.segment(&request.key);
            let coordinator = Self::is_plain(request, knows_time)
                .then(|| self.coordinator(request, &layout, segment, sender));
            match coordinator.flatten() {
                Some(node) if node != self.0.me => elsewhere.push((place, node)),
                Some(_) => match self.0.key_turns.take_now(&request.key, request.reads()) {
                    Some(_turn) => {
                        let terms = Terms::new(Consistency::Quorum, false, now, self.moment(*deadline));
                        let _changing = self.changing(request);
                        here.push(Part { place, request, segment, terms, _turn, _changing });
                    }
                    None => ends(place, None),
                },
                None => ends(place, None),
            }
        }
        tokio::join!(
            self.forward_all(requests, elsewhere, &layout, &ends),
            self.coordinate_all(here, &layout, &ends)
        );
    }

    /// Completes the result of a plain request that this node has accepted from a client.
    fn of_client(&self, request: &Request, ended: Ended) -> Ended {
        match ended {
            Ok(reply) if !request.reads() => {
                let deletes = reply.kind == RequestKind::Delete;
                self.0.own_writes.remember(&request.key, reply.version, deletes);
                Ok(reply)
            }
            Err(error) if !request.reads() => Err(error.of_write(request.is_conditional())),
            ended => ended,
        }
    }

    /// Whether a request only reads its key or replaces its record, at QUORUM, and needs to wait for nothing.
    fn is_plain(request: &Request, knows_time: bool) -> bool {
        let does_nothing_else = match &request.operation {
            Operation::Get | Operation::GetRecord => knows_time,
            Operation::Change(Change { condition: None, edit: Edit::Put { ttl, .. } }) => {
                ttl.is_none() || knows_time
            }
            Operation::Change(Change { condition: None, edit: Edit::Delete }) => true,
            Operation::Change(_) | Operation::GetLocal => false,
        };
        let is_at_quorum = request.consistency == Consistency::Quorum && !request.fallback_to_one;
        does_nothing_else && is_at_quorum && request.trace.is_none()
    }

    /// The node that should coordinate a request, if that one is up and the sender may ask for it.
    fn coordinator(
        &self,
        request: &Request,
        layout: &Layout,
        segment: Segment,
        sender: Sender<'_>,
    ) -> Option<NodeId> {
        let here = || layout.may_coordinate(self.0.me, segment).then_some(self.0.me);
        let Sender::Client(access) = sender else { return here() };
        access.check(request.level(), &request.key).ok()?;
        if request.coordinate_here {
            return here();
        }
        layout.coordinators(segment).iter().copied().find(|id| self.location().liveness(*id) == Liveness::Up)
    }

    /// Coordinates requests that have their turns.
    async fn coordinate_all(
        &self,
        parts: Vec<Part<'_>>,
        layout: &Arc<Layout>,
        ends: &impl Fn(usize, Option<Ended>),
    ) {
        let Some(deadline) = parts.iter().map(|part| part.terms.deadline).max() else { return };
        let (begun, accepted) = (Instant::now(), self.0.admission.start_all(parts.len()));
        let writes = parts.iter().filter(|part| !part.request.reads()).count();
        let (Some(_accepted), Ok(versions)) = (accepted, self.new_versions(writes).await) else {
            return parts.into_iter().map(|part| part.place).for_each(|place| ends(place, None));
        };
        let (mut versions, clocks) = (versions.into_iter(), (self.now(), self.location().ring_time()));
        let (mut driver, mut running) =
            (Driver::new(self, deadline, parts.len()), Vec::with_capacity(parts.len()));
        for part in parts {
            match self.start(&part, layout, &mut versions, clocks, driver.actions()) {
                Some(machine) => {
                    driver.add(part.request.key.clone(), machine);
                    running.push(Some(part));
                }
                None => ends(part.place, None),
            }
        }
        loop {
            let ended = driver.next_ended().await;
            if ended.is_empty() {
                return;
            }
            let took = begun.elapsed();
            for (at, machine) in ended {
                let Some(Part { place, request, segment, terms, .. }) = running[at].take() else { continue };
                let result = match machine {
                    Plain::Write(write, version) => {
                        self.wrote(request, Coordinated::of_write(&write, version), segment, terms)
                    }
                    Plain::Read(read) if read.outcome() == Some(&Outcome::Locked) => {
                        ends(place, None);
                        continue;
                    }
                    Plain::Read(read) => {
                        let read = Coordinated::of_read(&read, Some(clocks.1.now_ms));
                        self.has_read(request, read, segment, terms).await
                    }
                };
                self.0.counters.ended(request.kind(), request.consistency, ending(request, &result), took);
                ends(place, Some(result));
            }
        }
    }

    /// Starts the state machine of a request. The next version is for the next write.
    fn start(
        &self,
        part: &Part<'_>,
        layout: &Arc<Layout>,
        versions: &mut impl Iterator<Item = Version>,
        (now, time): (Moment, Time),
        actions: &mut Vec<Action>,
    ) -> Option<Plain> {
        // The client of a late write may have written something else meanwhile.
        if now >= part.terms.deadline {
            return None;
        }
        let liveness = |id| self.location().liveness(id);
        let (layout, segment, terms) = (layout.clone(), part.segment, part.terms);
        if let Operation::Change(change) = &part.request.operation {
            let version = versions.next()?;
            let record = change.apply(None, version, time).ok()?;
            let write = Write::start(self.0.me, layout, segment, record, terms, &liveness, actions);
            return Some(Plain::Write(Box::new(write), version));
        }
        Some(Plain::Read(Box::new(Read::start(self.0.me, layout, segment, terms, now, &liveness, actions))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::request::change::Condition;
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;
    use futures_util::FutureExt;
    use std::time::Duration;

    fn timed(key: &'static str, operation: Operation) -> Timed {
        let request = Request::new(key.into(), operation, Consistency::Quorum).unwrap();
        (request, Instant::now() + Duration::from_secs(60))
    }

    /// The places of the requests that leave their group.
    async fn leaving(store: &Store, requests: &[Timed]) -> Vec<usize> {
        let mut left = Vec::new();
        let ends = |place, result: Option<Ended>| left.extend(result.is_none().then_some(place));
        store.carry_out_together(requests, Sender::Client(&Access::FULL), ends).await;
        left
    }

    fn put(condition: Option<Condition>) -> Operation {
        let edit = Edit::Put { value: "value".into(), content_type: String::new(), ttl: None };
        Operation::Change(Change { condition, edit })
    }

    #[tokio::test]
    async fn requests_that_have_to_wait_go_their_own_way() {
        let store = member_of(ring_of(1, 1, 4)).await;
        let requests = [
            timed("a", put(None)),
            timed("b", put(Some(Condition::Present))),
            timed("c", Operation::Get),
            timed("busy", put(None)),
        ];
        let busy = store.0.key_turns.take_now(&"busy".into(), false).unwrap();
        assert_eq!(leaving(&store, &requests).await, [1, 3]);
        let mut all = Box::pin(store.carry_out_all(&requests, &Access::FULL));
        assert!(all.as_mut().now_or_never().is_none(), "the key is still busy");
        drop(busy);
        let results = all.await;
        assert!(matches!(
            &results[..],
            [Ok(_), Err(StoreError::ConditionNotMet(_)), Err(StoreError::NotFound), Ok(_)]
        ));
        assert_eq!(store.in_flight(), 0);
        assert!(leaving(&store, &requests[..1]).await.is_empty(), "all turns and permits are free again");
    }

    #[tokio::test]
    async fn a_write_does_not_begin_after_its_deadline() {
        let store = member_of(ring_of(1, 1, 4)).await;
        let late = store.carry_out_all(&[(timed("a", put(None)).0, Instant::now())], &Access::FULL).await;
        assert!(matches!(&late[..], [Err(StoreError::Unavailable(_))]), "{late:?}");
        let read = store.carry_out_all(&[timed("a", Operation::Get)], &Access::FULL).await;
        assert_eq!(read, [Err(StoreError::NotFound)]);
    }
}
