//! The [`Driver`] of a server: tokio's clock, blocking threads for the disk, and gRPC to the other nodes.

use super::{Upkeep, events, scrub};
use crate::core::coordinator::Operation;
use crate::core::repeat::upload_time;
use crate::core::replica::collection::DeadKeys;
use crate::core::replica::digest::{Digest, MAX_FINGERPRINTS, Parts};
use crate::core::replica::handoff::Wanted;
use crate::core::replica::{Refusal, Replica, SnapshotPage};
use crate::core::request::question::{Answer, Question};
use crate::core::ring::census::{Census, Reroutes};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Address, Liveness, Moment, NodeId};
use crate::core::ring::token::{Epoch, Segment, Slot};
use crate::core::upkeep::{Driver, Event, Page, Progress, Setback, Settings};
use crate::location::Location;
use crate::store::commit::committer::{AnyEngine, Committer};
use crate::store::error::StoreError;
use crate::store::links::client;
use crate::store::owner::segments::{self, READ_PAGE_BYTES};
use crate::wire::channel::Channel;
use crate::wire::convert::{self, Malformed, id_bytes};
use crate::wire::status;
use crate::wire::store as pb;
use crate::wire::store::store_peer_service_client::StorePeerServiceClient;
use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt, TryFutureExt, stream};
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Request, Status};

/// How long a call may take, which may include an fsync. For a stream, it is the time until the next page. A large
/// value may take longer, as long as its parts keep arriving.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a node looks whether there is something to do.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The most pages that are merged by one blocking task. Most pages are small, and on a busy machine each task waits long
/// for a thread.
const PAGES_AT_ONCE: usize = 32;

/// How often a page that waits behind the barrier of a backup looks whether that is lifted.
const BARRIER_LOOK: Duration = Duration::from_millis(5);

type Client = StorePeerServiceClient<Channel>;

/// Connections for large messages, one to each node. Votes and gossip use others, so they never wait behind pages.
#[derive(Debug, Default)]
pub(super) struct Clients(Mutex<BTreeMap<NodeId, (Address, Channel)>>);

impl Clients {
    /// Closes the connections to nodes that are down. Such a connection may keep waiting long after the node is back.
    pub(super) async fn run(&self, location: &Location) {
        loop {
            location.pause(LOOK_EVERY).await;
            self.0.lock().retain(|id, _| location.liveness(*id) != Liveness::Down);
        }
    }

    fn of(&self, location: &Location, node: NodeId) -> Result<Client, Setback> {
        let address = location.address_of(node).ok_or("no address")?;
        let connect = |address: Address| (address.clone(), location.connect(&address));
        let mut all = self.0.lock();
        let known = all.entry(node).or_insert_with(|| connect(address.clone()));
        if known.0 != address {
            *known = connect(address);
        }
        Ok(client(known.1.clone()))
    }

    /// Waits for a reply. Unless a failure is the node's refusal, the connection may be its cause, so the next call opens
    /// a new one.
    async fn reply<T>(
        &self,
        node: NodeId,
        reply: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Setback> {
        let last_part = || self.0.lock().get(&node)?.1.received().last();
        let is_arriving = || last_part().is_some_and(|part| part.is_full && part.at.elapsed() < CALL_TIMEOUT);
        let mut reply = std::pin::pin!(reply);
        let ended = loop {
            match tokio::time::timeout(CALL_TIMEOUT, &mut reply).await {
                Ok(ended) => break ended,
                Err(_elapsed) if is_arriving() => {}
                Err(_elapsed) => break Err(Status::deadline_exceeded("no answer came in time")),
            }
        };
        ended.map_err(|status| {
            if status.code() != Code::FailedPrecondition && !status::nothing_done(&status) {
                self.0.lock().remove(&node);
            }
            Setback::Other(status.message().to_owned())
        })
    }
}

/// Tells the other node how long this one waits.
fn in_time<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

impl From<StoreError> for Setback {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Exhausted(_) => Setback::Full(error.to_string()),
            _ => Setback::Other(error.to_string()),
        }
    }
}

fn malformed(error: Malformed) -> Setback {
    StoreError::from(error).into()
}

impl Upkeep {
    /// The epoch, the ring, the sender and the receiver, which each request names.
    fn envelope(&self, layout: &Layout, to: NodeId) -> (Epoch, Bytes, Bytes, Bytes) {
        (layout.epoch, id_bytes(layout.ring.0), id_bytes(self.ring.me.0), id_bytes(to.0))
    }

    fn client(&self, node: NodeId) -> Result<Client, Setback> {
        self.clients.of(self.ring.location(), node)
    }

    fn page(&self, response: pb::PullSegmentResponse) -> Result<Page, Malformed> {
        let latest = self.ring.location().clocks().latest_accepted();
        let (segment, bytes) = (convert::segment(response.segment)?, response.encoded_len() as u64);
        let record = |keyed: pb::KeyedRecord| {
            convert::key(&keyed.key)?;
            Ok((keyed.key, convert::record(keyed.record.ok_or(Malformed::Missing("a record"))?, latest)?))
        };
        let records = response.records.into_iter().map(record).collect::<Result<_, Malformed>>()?;
        let content = SnapshotPage { records, next: None, clock: convert::stamp(response.clock, latest)? };
        Ok(Page { segment, content, is_last: response.done, bytes })
    }
}

impl Driver for Upkeep {
    type Engine = AnyEngine;

    fn replica(&self) -> &Replica<AnyEngine> {
        match self.owner.replica() {
            Ok(replica) => replica,
            Err(_) => unreachable!("upkeep begins after the first layout is installed"),
        }
    }

    fn settings(&self) -> Settings {
        Settings {
            retry_after: Duration::from_millis(200),
            look_every: LOOK_EVERY,
            repair_every: Duration::from_secs(10),
            collect_every: self.ring.location().collect_every(),
            page_bytes: READ_PAGE_BYTES,
            max_fingerprints: MAX_FINGERPRINTS,
            // With keys of 20 bytes, a node can remove 13,000 a second.
            garbage_bytes: 64 << 20,
        }
    }

    fn now(&self) -> Moment {
        self.ring.now()
    }

    fn time_ms(&self) -> u64 {
        self.ring.location().ring_time().now_ms
    }

    fn is_busy(&self) -> bool {
        self.owner.is_busy()
    }

    fn liveness(&self, node: NodeId) -> Liveness {
        self.ring.location().liveness(node)
    }

    fn census(&self, layout: &Layout) -> Census {
        self.ring.location().census(layout)
    }

    fn reroutes(&self) -> Reroutes {
        self.ring.location().reroutes().clone()
    }

    fn report(&self, event: Event<'_>) {
        events::report(self, event);
    }

    async fn sleep_until(&self, moment: Moment) {
        let (at, is_long) = (self.ring.at(moment), moment >= self.ring.now() + LOOK_EVERY * 9 / 10);
        tokio::time::sleep_until(if is_long { self.ring.location().on_beat(at) } else { at }).await;
    }

    async fn with_replica<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Replica<AnyEngine>) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Setback> {
        Ok(self.owner.with_replica(work).await?)
    }

    /// The records move this node's clock. Its mark is saved before the clock gives a stamp above it.
    async fn absorb(
        &self,
        epoch: Epoch,
        pages: Vec<(Slot, SnapshotPage)>,
    ) -> Result<Vec<Result<u64, Setback>>, Setback> {
        let (committer, mut pages, mut results) = (self.owner.committer()?, pages.into_iter(), Vec::new());
        let barrier = |committer: &Committer| committer.replica().copies_wait_until(committer.now());
        while pages.len() > 0 {
            // No page waits for a second barrier.
            let met = barrier(committer);
            while met.is_some() && barrier(committer) == met {
                tokio::time::sleep(BARRIER_LOOK).await;
            }
            let absorbed = self.owner.blocking(move |owner| {
                let (replica, committer) = (owner.replica()?, owner.committer()?);
                // A barrier may be raised while this waits for its thread, or between two pages.
                let mut has_waited = met.is_some();
                while (std::mem::take(&mut has_waited) || barrier(committer).is_none())
                    && let Some((slot, page)) = pages.next()
                {
                    owner.space.look(replica);
                    results.push(replica.absorb(epoch, slot, page).map_err(|why| owner.refused(&why).into()));
                }
                Ok((pages, results))
            });
            (pages, results) = absorbed.await?;
        }
        Ok(results)
    }

    async fn sync(&self) -> Result<(), Setback> {
        self.with_replica(|replica| Ok(replica.sync()?)).await
    }

    async fn cover_clock(&self) -> Result<(), Setback> {
        Ok(self.owner.cover_clock().await?)
    }

    async fn scrub(&self, segment: Segment, progress: &Arc<Progress>) -> Result<(), Setback> {
        let progress = progress.clone();
        let no_pause = move |_, _| {
            progress.step();
            Duration::ZERO
        };
        Ok(scrub::read(self, segment, no_pause).await.map(drop)?)
    }

    async fn clean_up(&self, key: Bytes, operation: Operation) {
        self.requests.clean_up(key, operation).await;
    }

    async fn ask(&self, owner: NodeId, question: Question) -> Answer {
        // A record may wait behind the rest of its page.
        let value = question.ask.record().and_then(|record| record.value.as_ref());
        let bytes = value.map_or(0, |value| READ_PAGE_BYTES + value.len());
        self.links.ask_replica(owner, question, CALL_TIMEOUT + upload_time(bytes)).await
    }

    async fn compare(
        &self,
        owner: NodeId,
        layout: &Layout,
        digests: Vec<(Segment, Digest)>,
    ) -> Result<Vec<(Segment, Parts)>, Setback> {
        let (epoch, ring_id, from, to) = self.envelope(layout, owner);
        let segments =
            digests.into_iter().map(|(segment, digest)| segments::digest_to(segment, digest)).collect();
        let request = pb::CompareDigestsRequest { epoch, ring_id, from, to, segments, in_parts: true };
        let response =
            self.clients.reply(owner, self.client(owner)?.compare_digests(in_time(request))).await?;
        let pb::CompareDigestsResponse { differing, parts } = response.into_inner();
        if differing.len() != parts.len() {
            return Err(malformed(Malformed::Missing("the parts of a segment")));
        }
        let both = |(segment, parts): (u32, Bytes)| Ok((convert::segment(segment)?, convert::parts(&parts)?));
        differing.into_iter().zip(parts).map(both).collect::<Result<_, _>>().map_err(malformed)
    }

    fn pull(
        &self,
        owner: NodeId,
        layout: &Layout,
        wanted: Vec<Wanted>,
    ) -> impl Stream<Item = Vec<Result<Page, Setback>>> + Send {
        let (epoch, ring_id, from, to) = self.envelope(layout, owner);
        let segments = wanted.into_iter().map(segments::wanted_to).collect();
        let request = pb::PullSegmentRequest { epoch, ring_id, from, to, segments };
        let opened = async move {
            let pages = self.clients.reply(owner, self.client(owner)?.pull_segment(request)).await?;
            let pages = pages.into_inner().ready_chunks(PAGES_AT_ONCE);
            // The time for the next pages begins when the last ones are merged.
            Ok(stream::try_unfold(pages, move |mut pages| async move {
                Ok(self.clients.reply(owner, pages.next().map(Ok)).await?.map(|some| (some, pages)))
            }))
        };
        let checked = |page: Result<_, Status>| self.page(page.map_err(StoreError::from)?).map_err(malformed);
        opened.try_flatten_stream().map(move |some| match some {
            Ok(some) => some.into_iter().map(checked).collect(),
            Err(setback) => vec![Err(setback)],
        })
    }

    async fn confirm(
        &self,
        owner: NodeId,
        layout: &Layout,
        (segment, dead): (Segment, DeadKeys),
    ) -> Result<Vec<bool>, Setback> {
        let (epoch, ring_id, from, to) = self.envelope(layout, owner);
        if owner == self.ring.me {
            return Ok(self.confirm_garbage(epoch, segment, dead).await?);
        }
        let garbage = Some(convert::garbage_to(segment, &dead));
        let request = in_time(pb::ConfirmGarbageRequest { epoch, ring_id, from, to, garbage });
        Ok(self.clients.reply(owner, self.client(owner)?.confirm_garbage(request)).await?.into_inner().held)
    }

    async fn forget(
        &self,
        member: NodeId,
        layout: &Layout,
        garbage: Option<(Segment, DeadKeys)>,
    ) -> Result<(), Setback> {
        let (epoch, ring_id, from, to) = self.envelope(layout, member);
        if member == self.ring.me {
            return Ok(self.forget_garbage(epoch, garbage).await?);
        }
        let garbage = garbage.map(|(segment, dead)| convert::garbage_to(segment, &dead));
        let request = in_time(pb::ForgetGarbageRequest { epoch, ring_id, from, to, garbage });
        self.clients.reply(member, self.client(member)?.forget_garbage(request)).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::replica::snapshots::{BARRIER, Priority, SnapshotAnswer, SnapshotAsk, SnapshotId};
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    #[tokio::test(start_paused = true)]
    async fn copied_pages_wait_for_a_barrier_that_is_lifted_late() {
        let layout = ring_of(1, 1, 4);
        let store = member_of(layout.clone()).await;
        let ask = |ask| store.owner.answer_backup(ask, SnapshotId(1));
        let Ok(SnapshotAnswer::Raised(id)) =
            ask(SnapshotAsk::Raise(layout.ring, layout.epoch, Priority::Admin)).await
        else {
            panic!("no barrier")
        };
        let page = (layout.slots(NodeId(1))[0], SnapshotPage { records: Vec::new(), next: None, clock: 0 });
        let lift = async {
            tokio::time::sleep(4 * BARRIER).await;
            ask(SnapshotAsk::Lift(id)).await
        };
        let (absorbed, lifted) = tokio::join!(store.upkeep.absorb(layout.epoch, vec![page; 3]), lift);
        assert!(lifted.is_ok(), "{lifted:?}");
        std::assert_matches!(absorbed.as_deref(), Ok([Ok(0), Ok(0), Ok(0)]));
    }

    #[tokio::test]
    async fn an_owner_whose_address_is_wrong_leaves_out_no_other() {
        let at_it = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let mut layout = ring_of(3, 3, 4);
        for other in &mut layout.members[1..] {
            other.address = at_it.local_addr().unwrap().to_string().parse().unwrap();
        }
        let store = member_of(layout).await;
        // This very node answers where it looks for the others.
        let server = Server::builder().add_service(store.peers.service());
        tokio::spawn(server.serve_with_incoming(at_it));
        let (upkeep, mut refused) = (&*store.upkeep, Vec::new());
        for id in [NodeId(2), NodeId(3)] {
            assert_ne!(upkeep.liveness(id), Liveness::Down);
            let request = pb::CompareDigestsRequest { to: id_bytes(id.0), ..Default::default() };
            refused.push(upkeep.client(id).unwrap().compare_digests(request).await.unwrap_err().code());
        }
        assert_eq!(refused, [tonic::Code::FailedPrecondition; 2]);
        assert_eq!(upkeep.repair.round(upkeep, &mut |_| ()).await.unwrap().unreachable, 2);
    }
}
