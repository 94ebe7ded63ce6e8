//! Handoff on the network: this node reads the segments that it gains, and offers what others lack when it leaves.
//!
//! [`core::replica::handoff`](crate::core::replica::handoff) decides which owner is asked for which segments. This
//! module sends the requests, merges the pages that arrive, and makes them durable before the node reports that it is
//! done. When another layout is installed, the task that runs `gather` is dropped, and the replica refuses pages of the
//! older epoch.

use super::obstacles::Obstacles;
use super::{Upkeep, leftovers, mend, scrub};
use crate::core::coordinator::Operation;
use crate::core::replica::digest::{Fingerprints, MAX_FINGERPRINTS, PartSet};
use crate::core::replica::handoff::{Leaver, Offer, PullTask, Puller};
use crate::core::request::question::{Answer, Question};
use crate::core::ring::layout::{Layout, Standing};
use crate::core::ring::node::{Address, NodeId};
use crate::core::ring::token::{Epoch, Segment, Slot};
use crate::location::Progress;
use crate::replica::SnapshotPage;
use crate::store::error::StoreError;
use crate::store::links::client;
use crate::store::owner::Owner;
use crate::store::owner::segments::{READ_PAGE_BYTES, own_digests, snapshot};
use crate::store::ring::Ring;
use crate::wire::channel::Channel;
use crate::wire::convert::{self, id_bytes};
use crate::wire::store::store_peer_service_client::StorePeerServiceClient;
use crate::wire::store::{
    CompareDigestsRequest, KeyedRecord, PullSegmentRequest, PullSegmentResponse, SegmentDigest,
};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long an owner that failed to send a segment is left alone.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The most pages that are merged by one blocking task. Most pages are small, and on a busy machine each task waits
/// long for a thread.
const PAGES_AT_ONCE: usize = 32;

/// Pulled records are synced each time they have this many bytes. Otherwise they would delay the sync of a client's
/// write.
const SYNCED_BYTES: u64 = 1 << 20;

/// How long a call may go without a page before the source is given up.
pub(super) const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long comparing digests may take.
pub(in crate::store) const COMPARE_TIMEOUT: Duration = Duration::from_secs(5);

/// Gathers the segments that this node gains in the Dual `layout`, and checks those that lose a copy. If it leaves, it
/// offers its segments instead. Returns `false` if it can't.
pub(in crate::store) async fn gather(
    upkeep: &Upkeep,
    layout: &Arc<Layout>,
    progress: &Arc<Progress>,
) -> bool {
    let me = upkeep.ring.me;
    if upkeep.owner.replica().is_ok_and(|replica| replica.is_healing()) {
        return false;
    }
    if layout.member(me).is_some_and(|m| m.standing == Standing::Leaving) {
        return offer_all(upkeep, layout, progress).await;
    }
    let mut puller = Puller::new(layout.pulls(me), RETRY_AFTER);
    progress.total.store(puller.total() as u64, Ordering::Relaxed);
    if leftovers::resume(upkeep, progress).await.is_err() {
        return false;
    }
    let Gathered { sources, keys } = pull_all(upkeep, layout, &mut puller, progress).await;
    // Reads may have written lost values back to this node. The old owners are about to delete their copies.
    mend::mend(upkeep, upkeep.owner.engine.damaged()).await;
    // If this node is full, the proposer completes the change without giving it more segments.
    let kept = puller.is_complete() && upkeep.owner.keep_pulled().await.is_ok();
    if kept && !sources.is_empty() {
        let nodes = if sources.len() == 1 { "node" } else { "nodes" };
        let s = if keys == 1 { "" } else { "s" };
        news!("received {keys} key{s} from {} {nodes}", sources.len());
    }
    kept && scrub::check(upkeep, layout, progress).await
}

/// What [`pull_all`] has copied, and from whom.
pub(super) struct Gathered {
    sources: BTreeSet<NodeId>,
    pub(super) keys: u64,
}

/// Carries out the tasks of a puller, until it is complete, this node is full, or another layout is installed. Lost
/// segments are served again as soon as they are complete.
pub(super) async fn pull_all(
    upkeep: &Upkeep,
    layout: &Arc<Layout>,
    puller: &mut Puller,
    progress: &Progress,
) -> Gathered {
    let (mut clients, mut running) = (Clients::default(), FuturesUnordered::new());
    let (mut sources, mut keys, mut obstacles) = (BTreeSet::new(), 0, Obstacles::default());
    let goes_on =
        || upkeep.owner.replica().is_ok_and(|it| !it.is_full() && it.layout().epoch == layout.epoch);
    while upkeep.owner.healed(puller.completed()).await.is_ok() && !puller.is_complete() {
        let tasks = match goes_on() {
            true => puller.tasks(upkeep.ring.now(), |id| upkeep.ring.location().liveness(id)),
            false if running.is_empty() => break,
            false => Vec::new(),
        };
        for PullTask { source, segments } in tasks {
            let client = clients.of(&upkeep.ring, source);
            running.push(async move {
                let mut received = BTreeSet::new();
                let pulled = async {
                    pull_rest(upkeep, layout, (source, client?), segments, progress, &mut received).await
                };
                let result = pulled.await;
                (source, received, result)
            });
        }
        if running.is_empty() {
            tokio::time::sleep(RETRY_AFTER).await;
            continue;
        }
        // A request that takes long must not keep others from being started.
        let Ok(Some(ended)) = tokio::time::timeout(RETRY_AFTER, running.next()).await else { continue };
        let (source, received, result): (NodeId, BTreeSet<Segment>, Result<u64, StoreError>) = ended;
        if !received.is_empty() {
            sources.insert(source);
        }
        received.into_iter().for_each(|segment| puller.received(source, segment));
        puller.ended(source, upkeep.ring.now());
        progress.done.store(puller.complete() as u64, Ordering::Relaxed);
        match result {
            Ok(pulled) => {
                keys += pulled;
                obstacles.succeeded(source);
            }
            Err(error) => {
                tracing::debug!(%source, %error, "could not read segments from their previous owner");
                if obstacles.failed(source, error.to_string(), upkeep.ring.now()) {
                    news!("taking over segments from node {source:.8} has to wait: {error}");
                }
            }
        }
    }
    Gathered { sources, keys }
}

/// Reads what this node lacks of some segments from one owner, in as few requests as the fingerprints fit in. Returns
/// the number of values that were new.
async fn pull_rest(
    upkeep: &Upkeep,
    layout: &Arc<Layout>,
    from: (NodeId, Client),
    segments: Vec<Segment>,
    progress: &Progress,
    received: &mut BTreeSet<Segment>,
) -> Result<u64, StoreError> {
    let (mut request, mut listed, mut keys) = (Vec::new(), 0, 0);
    let digests = own_digests(&upkeep.owner, layout.epoch, segments.clone()).await?;
    for (segment, digest) in segments.into_iter().zip(digests) {
        let mut batches = fingerprints(&upkeep.owner, layout.epoch, segment).await?.into_batches();
        let wanted = |(parts, has): (PartSet, Vec<u64>)| {
            // Earlier versions send a whole segment faster if it is asked for without parts.
            let parts = if parts == PartSet::ALL && has.is_empty() { 0 } else { parts.0 };
            SegmentDigest { parts, has, ..digest.clone() }
        };
        // A segment is complete only with its last parts.
        let last = batches.pop().map(wanted).unwrap_or_default();
        for earlier in batches.into_iter().map(wanted) {
            keys +=
                pull(upkeep, layout, from.clone(), vec![earlier], progress, &mut BTreeSet::new()).await?.keys;
        }
        if listed + last.has.len() > MAX_FINGERPRINTS && !request.is_empty() {
            keys += pull(upkeep, layout, from.clone(), take(&mut request), progress, received).await?.keys;
            listed = 0;
        }
        listed += last.has.len();
        request.push(last);
    }
    Ok(keys + pull(upkeep, layout, from, request, progress, received).await?.keys)
}

/// Lists what this node has of a segment. That is no progress, because each retry does it again.
async fn fingerprints(
    owner: &Arc<Owner>,
    epoch: Epoch,
    segment: Segment,
) -> Result<Fingerprints, StoreError> {
    let mut held = Fingerprints::of(PartSet::ALL);
    loop {
        let list = owner.with_replica(move |replica| {
            replica.list_so_far(epoch, segment, &mut held, READ_PAGE_BYTES).map(|more| (held, more))
        });
        held = match list.await? {
            (held, true) => held,
            (all, false) => return Ok(all),
        };
    }
}

pub(in crate::store) type Client = StorePeerServiceClient<Channel>;

/// Connections for large messages, one to each node. Votes and gossip use others, so they never wait behind pages.
#[derive(Debug, Default)]
pub(in crate::store) struct Clients(BTreeMap<NodeId, (Address, Client)>);

impl Clients {
    /// Closes the connections to all others.
    pub(in crate::store) fn retain(&mut self, wanted: impl Fn(NodeId) -> bool) {
        self.0.retain(|id, _| wanted(*id));
    }

    pub(in crate::store) fn of(&mut self, ring: &Ring, node: NodeId) -> Result<Client, StoreError> {
        let address =
            ring.location().address_of(node).ok_or_else(|| StoreError::unavailable("no address"))?;
        let connect = |address: Address| (address.clone(), client(ring.location().connect(&address)));
        let known = self.0.entry(node).or_insert_with(|| connect(address.clone()));
        if known.0 != address {
            *known = connect(address);
        }
        Ok(known.1.clone())
    }
}

/// What a request for segments brought.
#[derive(Debug, Default, Clone, Copy)]
pub(in crate::store) struct Pulled {
    /// Values that were newer than what this node held.
    pub(in crate::store) keys: u64,
    /// Bytes received.
    pub(in crate::store) bytes: u64,
}

/// Reads segments from one of their owners and merges them. Adds each segment that has arrived completely to
/// `received`.
pub(in crate::store) async fn pull(
    upkeep: &Upkeep,
    layout: &Arc<Layout>,
    (source, mut client): (NodeId, Client),
    segments: Vec<SegmentDigest>,
    progress: &Progress,
    received: &mut BTreeSet<Segment>,
) -> Result<Pulled, StoreError> {
    let request = PullSegmentRequest {
        epoch: layout.epoch,
        ring_id: id_bytes(layout.ring.0),
        from: id_bytes(upkeep.ring.me.0),
        segments,
        to: id_bytes(source.0),
    };
    let late = |_| StoreError::TimedOut("no page came in time".into());
    let pages = tokio::time::timeout(PAGE_TIMEOUT, client.pull_segment(request)).await.map_err(late)??;
    let pages = pages.into_inner().map(|page| page.map_err(StoreError::from));
    let mut pages = pages.ready_chunks(PAGES_AT_ONCE);
    let (mut pulled, mut full, mut synced) = (Pulled::default(), None, 0);
    while let Some(some) = tokio::time::timeout(PAGE_TIMEOUT, pages.next()).await.map_err(late)? {
        for merged in merge(upkeep, layout, some).await? {
            match merged {
                Ok(Merged { segment, is_last, keys, bytes }) => {
                    // Refused pages don't count as progress.
                    progress.step();
                    pulled.keys += keys;
                    pulled.bytes += bytes;
                    if is_last && full.is_none() {
                        received.insert(segment);
                    }
                }
                // A full node refuses values, but takes the deletes in the pages that follow.
                Err(error) if matches!(error, StoreError::Exhausted(_)) => full = Some(error),
                Err(error) => return Err(error),
            }
        }
        if pulled.bytes >= synced + SYNCED_BYTES {
            synced = pulled.bytes;
            upkeep.owner.sync_pulled().await?;
        }
    }
    full.map_or(Ok(pulled), Err)
}

/// A page that has arrived.
struct Arrived {
    slot: Slot,
    page: SnapshotPage,
    is_last: bool,
    bytes: u64,
}

impl Arrived {
    fn new(ring: &Ring, layout: &Layout, response: PullSegmentResponse) -> Result<Self, StoreError> {
        let latest = ring.location().clocks().latest_accepted();
        let (segment, bytes) = (convert::segment(response.segment)?, response.encoded_len() as u64);
        let record = |keyed: KeyedRecord| {
            convert::key(&keyed.key)?;
            let record = keyed.record.ok_or(convert::Malformed::Missing("a record"))?;
            Ok((keyed.key, convert::record(record, latest)?))
        };
        let records = response.records.into_iter().map(record);
        let records = records.collect::<Result<Vec<_>, convert::Malformed>>()?;
        let page = SnapshotPage { records, next: None, clock: convert::stamp(response.clock, latest)? };
        let slot = layout.slot(ring.me, segment);
        let slot = slot.ok_or_else(|| StoreError::Internal("a segment that wasn't asked for".into()))?;
        Ok(Arrived { slot, page, is_last: response.done, bytes })
    }
}

/// A page that was merged.
struct Merged {
    segment: Segment,
    is_last: bool,
    keys: u64,
    bytes: u64,
}

/// Merges pages into the replica. Each succeeds or fails by itself.
async fn merge(
    upkeep: &Upkeep,
    layout: &Arc<Layout>,
    pages: Vec<Result<PullSegmentResponse, StoreError>>,
) -> Result<Vec<Result<Merged, StoreError>>, StoreError> {
    let mut arrived = Vec::with_capacity(pages.len());
    for page in pages {
        let page = page.and_then(|page| Arrived::new(&upkeep.ring, layout, page));
        if let Ok(Arrived { slot, page, .. }) = &page {
            mend::copy_lost(upkeep, layout, *slot, page).await?;
        }
        arrived.push(page);
    }
    let epoch = layout.epoch;
    // The records move this node's clock. Its mark is saved before the clock gives a stamp above it.
    upkeep
        .owner
        .blocking(move |owner: &Owner| {
            let replica = owner.replica()?;
            let merge = |page: Result<Arrived, StoreError>| {
                let Arrived { slot, page, is_last, bytes } = page?;
                owner.space.look(replica);
                let keys = replica.absorb(epoch, slot, page).map_err(|refusal| owner.refused(&refusal))?;
                Ok(Merged { segment: slot.segment, is_last, keys, bytes })
            };
            Ok(arrived.into_iter().map(merge).collect())
        })
        .await
}

/// Offers the records that this leaving node holds to the owners that stay and lack them.
async fn offer_all(upkeep: &Upkeep, layout: &Layout, progress: &Progress) -> bool {
    let liveness = |id| upkeep.ring.location().liveness(id);
    let (mut leaver, mut clients) = (Leaver::new(layout, upkeep.ring.me, liveness), Clients::default());
    while let Some(offer) = leaver.next_offer(liveness) {
        match carry_out(upkeep, layout, &mut leaver, &mut clients, offer).await {
            Ok(()) => progress.step(),
            Err(error) => {
                tracing::debug!(%error, "could not offer records to an owner that stays");
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }
    leaver.is_complete()
}

async fn carry_out(
    upkeep: &Upkeep,
    layout: &Layout,
    leaver: &mut Leaver,
    clients: &mut Clients,
    offer: Offer,
) -> Result<(), StoreError> {
    match offer {
        Offer::Compare(heir, segments) => {
            leaver.compared(differing(upkeep, layout, clients, heir, segments).await?)
        }
        Offer::Read(segment, after) => {
            let page = snapshot(&upkeep.owner, layout.epoch, segment, after).await?;
            leaver.read(page.records, page.next);
        }
        Offer::Ask(heir, asks) => {
            let asks = asks.into_iter().map(|(key, ask)| async move {
                let question = Question { epoch: layout.epoch, key: key.clone(), ask };
                (key, upkeep.links.ask_replica(heir, question, PAGE_TIMEOUT).await)
            });
            let answers = futures_util::future::join_all(asks).await;
            answers.iter().for_each(|(key, answer)| leaver.answered(key, answer));
            if answers.iter().any(|(_, answer)| matches!(answer, Answer::Silence | Answer::Unsent)) {
                return Err(StoreError::unavailable("no answer"));
            }
        }
        Offer::Unlock(keys) => {
            let unlock = |key| upkeep.requests.clean_up(key, Operation::Unlock);
            futures_util::future::join_all(keys.into_iter().map(unlock)).await;
        }
    }
    Ok(())
}

/// Asks an owner which of these segments differ from this node's.
pub(super) async fn differing(
    upkeep: &Upkeep,
    layout: &Layout,
    clients: &mut Clients,
    owner: NodeId,
    segments: Vec<Segment>,
) -> Result<Vec<Segment>, StoreError> {
    let mut request = tonic::Request::new(CompareDigestsRequest {
        epoch: layout.epoch,
        ring_id: id_bytes(layout.ring.0),
        from: id_bytes(upkeep.ring.me.0),
        segments: own_digests(&upkeep.owner, layout.epoch, segments).await?,
        to: id_bytes(owner.0),
        in_parts: false,
    });
    request.set_timeout(COMPARE_TIMEOUT);
    let response = clients.of(&upkeep.ring, owner)?.compare_digests(request).await?.into_inner();
    Ok(response.differing.into_iter().map(convert::segment).collect::<Result<_, _>>()?)
}
