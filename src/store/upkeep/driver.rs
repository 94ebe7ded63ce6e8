//! The [`Driver`] of a server: tokio's clock, blocking threads for the disk, and gRPC to the other nodes.

use super::{Upkeep, events, scrub};
use crate::core::replica::digest::{Digest, MAX_FINGERPRINTS, Parts};
use crate::core::replica::{Refusal, Replica, SnapshotPage, Wanted};
use crate::core::ring::census::Census;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Address, Moment, NodeId};
use crate::core::ring::token::{Epoch, Segment};
use crate::core::upkeep::{Driver, Event, Page, Progress, Setback, Settings};
use crate::location::Location;
use crate::store::commit::committer::AnyEngine;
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

type Client = StorePeerServiceClient<Channel>;

/// The connections of an upgrade's merge, one to each node. Votes and gossip use others, so they never wait behind pages.
#[derive(Debug, Default)]
pub(super) struct Clients(Mutex<BTreeMap<NodeId, (Address, Channel)>>);

impl Clients {
    /// Closes all of them, because the upgrade has ended.
    pub(super) fn close(&self) {
        self.0.lock().clear();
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
            page_bytes: READ_PAGE_BYTES,
            max_fingerprints: MAX_FINGERPRINTS,
        }
    }

    fn now(&self) -> Moment {
        self.ring.now()
    }

    fn census(&self, layout: &Layout) -> Census {
        self.ring.location().census(layout)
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
        let space = self.owner.space.clone();
        let done = self.owner.with_replica(move |replica| {
            // The work may store pages.
            space.look(replica);
            work(replica)
        });
        Ok(done.await?)
    }

    async fn sync(&self) -> Result<(), Setback> {
        self.with_replica(|replica| Ok(replica.sync()?)).await
    }

    async fn scrub(&self, segment: Segment, progress: &Arc<Progress>) -> Result<(), Setback> {
        let progress = progress.clone();
        let no_pause = move |_, _| {
            progress.step();
            Duration::ZERO
        };
        Ok(scrub::read(self, segment, no_pause).await.map(drop)?)
    }

    async fn look_up(&self, key: Bytes) {
        self.requests.look_up(key).await;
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    #[tokio::test]
    async fn a_node_that_answers_at_the_address_of_another_is_not_compared() {
        let at_it = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let mut layout = ring_of(3, 3, 4);
        for other in &mut layout.members[1..] {
            other.address = at_it.local_addr().unwrap().to_string().parse().unwrap();
        }
        let store = member_of(layout.clone()).await;
        // This very node answers where it looks for the others.
        let server = Server::builder().add_service(store.peers.service());
        tokio::spawn(server.serve_with_incoming(at_it));
        let compare = |owner| store.upkeep.compare(owner, &layout, Vec::new());
        for other in [NodeId(2), NodeId(3)] {
            let request = pb::CompareDigestsRequest { to: id_bytes(other.0), ..Default::default() };
            let refused = store.upkeep.client(other).unwrap().compare_digests(request).await.unwrap_err();
            assert_eq!(refused.code(), Code::FailedPrecondition);
            assert!(compare(other).await.is_err());
        }
    }
}
