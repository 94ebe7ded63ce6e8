//! How a node copies records from other owners. Handoff, healing and repair all do it in this way.
//!
//! The node lists what it has of a segment, and the owner sends the rest, page by page. The replica refuses the pages
//! that arrive after another layout is installed.

use super::obstacles::Obstacles;
use super::{Driver, Event, Page, Progress, Setback, give_way, mend, sleep};
use crate::mutants::{Mutant, planted};
use crate::replica::digest::{Digest, Fingerprints, PartSet, Parts};
use crate::replica::handoff::{PullTask, Puller, Wanted};
use crate::ring::layout::{Layout, Phase};
use crate::ring::node::{Liveness, NodeId};
use crate::ring::token::{Epoch, Segment, Slot};
use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::mem::take;
use std::pin::pin;
use std::sync::atomic::Ordering;

/// Pulled records are synced each time they have this many bytes. Otherwise they would delay the sync of a client's
/// write.
const SYNCED_BYTES: u64 = 1 << 20;

/// What [`pull_all`] has copied, and from whom.
pub(super) struct Gathered {
    pub(super) sources: BTreeSet<NodeId>,
    pub(super) keys: u64,
}

/// Carries out the tasks of a puller, until it is complete, this node is full, or another layout is installed. Lost
/// segments are served again as soon as they are complete.
pub(super) async fn pull_all(
    node: &impl Driver,
    layout: &Layout,
    puller: &mut Puller,
    progress: &Progress,
) -> Gathered {
    let (mut running, mut obstacles) = (FuturesUnordered::new(), Obstacles::default());
    let mut gathered = Gathered { sources: BTreeSet::new(), keys: 0 };
    let goes_on = || !node.replica().is_full() && node.replica().layout().epoch == layout.epoch;
    while serve_again(node, puller).await.is_ok() && !puller.is_complete() {
        let distant = distant(node);
        let liveness = |id| match node.liveness(id) {
            Liveness::Up if distant.contains(&id) => Liveness::Suspect,
            liveness => liveness,
        };
        let tasks = match goes_on() {
            true => puller.tasks(node.now(), liveness),
            false if running.is_empty() => break,
            false => Vec::new(),
        };
        for PullTask { source, segments } in tasks {
            let was_near = !distant.contains(&source);
            running.push(async move {
                let mut transfer = Transfer { was_near, ..Transfer::new(node, layout, source, progress) };
                let result = transfer.copy(segments, PartSet::ALL).await;
                (transfer, result)
            });
        }
        // A request that takes long must not keep others from being started.
        let pause = pin!(sleep(node, node.settings().retry_after));
        if running.is_empty() {
            pause.await;
            continue;
        }
        let Either::Left((Some((transfer, result)), _)) = select(running.next(), pause).await else {
            continue;
        };
        let Transfer { source, received, keys, .. } = transfer;
        gathered.keys += keys;
        gathered.sources.extend((!received.is_empty()).then_some(source));
        received.into_iter().for_each(|segment| puller.received(source, segment));
        puller.ended(source, node.now());
        progress.done.store(puller.complete() as u64, Ordering::Relaxed);
        let Err(setback) = result else {
            obstacles.succeeded(source);
            continue;
        };
        node.report(Event::Failed("reading segments from another owner", &setback));
        if obstacles.failed(source, setback.to_string(), node.now()) {
            node.report(Event::Hindered(Some(source), &setback));
        }
    }
    gathered
}

/// The members whose links are far slower than those of the others, or broken. Handoff avoids them if it can.
pub(super) fn distant(node: &impl Driver) -> BTreeSet<NodeId> {
    let reroutes = (!planted(Mutant::HandoffIgnoresLinks)).then(|| node.reroutes());
    reroutes.filter(|it| it.has_slow_link()).map(|it| it.distant).unwrap_or_default()
}

/// Serves the lost slots again that have been copied completely.
async fn serve_again(node: &impl Driver, puller: &Puller) -> Result<(), Setback> {
    let lost = node.replica().lost();
    let healed: Vec<Slot> = puller.completed().filter(|slot| lost.slots.contains(slot)).collect();
    if !healed.is_empty() {
        node.cover_clock().await?;
        let healed = node.with_replica(move |replica| Ok(replica.healed(&healed).map(|()| healed)?)).await?;
        node.report(Event::Healed(&healed));
    }
    Ok(())
}

/// Asks an owner which of these segments differ from this node's. Returns its digests of these.
pub(super) async fn differing(
    node: &impl Driver,
    layout: &Layout,
    owner: NodeId,
    segments: Vec<Segment>,
) -> Result<Vec<(Segment, Parts)>, Setback> {
    node.compare(owner, layout, own_digests(node, layout.epoch, segments).await?).await
}

/// The digests of what this node has so far of these segments.
async fn own_digests(
    node: &impl Driver,
    epoch: Epoch,
    segments: Vec<Segment>,
) -> Result<Vec<(Segment, Digest)>, Setback> {
    node.with_replica(move |replica| {
        segments.into_iter().map(|segment| Ok((segment, replica.digest_so_far(epoch, segment)?))).collect()
    })
    .await
}

/// Copies records from one owner.
pub(super) struct Transfer<'a, D> {
    node: &'a D,
    layout: &'a Layout,
    source: NodeId,
    progress: &'a Progress,
    /// Whether the source was chosen as one that is not [`distant`]. A joining node learns better only from its first
    /// gossip, so the transfer then ends, and other owners send the rest.
    was_near: bool,
    /// The segments that have arrived completely.
    received: BTreeSet<Segment>,
    /// The values that were newer than what this node held.
    pub(super) keys: u64,
    /// The bytes that were sent and received.
    pub(super) bytes: u64,
}

impl<'a, D: Driver> Transfer<'a, D> {
    pub(super) fn new(node: &'a D, layout: &'a Layout, source: NodeId, progress: &'a Progress) -> Self {
        Transfer {
            node,
            layout,
            source,
            progress,
            was_near: false,
            received: BTreeSet::new(),
            keys: 0,
            bytes: 0,
        }
    }

    /// Copies what this node lacks in these parts of some segments, in as few requests as the fingerprints fit in.
    pub(super) async fn copy(&mut self, segments: Vec<Segment>, parts: PartSet) -> Result<(), Setback> {
        let (mut request, mut listed, most) = (Vec::new(), 0, self.node.settings().max_fingerprints);
        for (segment, digest) in own_digests(self.node, self.layout.epoch, segments).await? {
            let held = self.fingerprints(segment, parts).await?;
            // No page will have these keys, and the engine may have forgotten in a restart that they are damaged.
            if self.layout.phase == Phase::Dual && !planted(Mutant::ListedLossKept) {
                mend::copy_lost(self.node, self.layout, self.slot(segment)?, &held.lost).await?;
            }
            let mut batches = held.into_batches(most);
            self.bytes += batches.iter().map(|(_, held)| size_of_val(&held[..]) as u64).sum::<u64>();
            let wanted = |(parts, held): (PartSet, Vec<u64>)| {
                // Without parts, the source need not hash each key.
                let is_whole = parts == PartSet::ALL && held.is_empty();
                Wanted { segment, digest, missing: (!is_whole).then(|| (parts, held.into_iter().collect())) }
            };
            let Some(last) = batches.pop() else { continue };
            for earlier in batches.into_iter().filter(|_| !planted(Mutant::OnlyLastPartsPulled)) {
                let requested = self.request(vec![wanted(earlier)]).await;
                // A segment is complete only with its last parts.
                self.received.remove(&segment);
                requested?;
            }
            if listed + last.1.len() > most && !request.is_empty() {
                self.request(take(&mut request)).await?;
                listed = 0;
            }
            listed += last.1.len();
            request.push(wanted(last));
        }
        self.request(request).await
    }

    /// Lists what this node has of a segment. That is no progress, because each retry does it again.
    async fn fingerprints(&self, segment: Segment, parts: PartSet) -> Result<Fingerprints, Setback> {
        let (mut held, epoch, page_bytes) =
            (Fingerprints::of(parts), self.layout.epoch, self.node.settings().page_bytes);
        loop {
            let list = self.node.with_replica(move |replica| {
                replica.list_so_far(epoch, segment, &mut held, page_bytes).map(|more| (held, more))
            });
            held = match list.await? {
                (held, true) => held,
                (all, false) => return Ok(all),
            };
        }
    }

    /// Sends one request, and merges its pages.
    async fn request(&mut self, wanted: Vec<Wanted>) -> Result<(), Setback> {
        let mut pages = pin!(self.node.pull(self.source, self.layout, wanted));
        let (mut full, mut synced) = (None, self.bytes);
        while let Some(some) = pages.next().await {
            let began = self.node.now();
            let ended = some.iter().find_map(|page| page.as_ref().err().cloned());
            let some: Vec<Page> = some.into_iter().map_while(Result::ok).collect();
            let heads: Vec<_> = some.iter().map(|page| (page.segment, page.is_last, page.bytes)).collect();
            for ((segment, is_last, bytes), merged) in heads.into_iter().zip(self.merge(some).await?) {
                match merged {
                    Ok(keys) => {
                        // Refused pages don't count as progress.
                        self.progress.step();
                        (self.keys, self.bytes) = (self.keys + keys, self.bytes + bytes);
                        if is_last && (full.is_none() || planted(Mutant::RefusedPagesOverlooked)) {
                            self.received.insert(segment);
                        }
                    }
                    // A full node refuses values, but takes the deletes in the pages that follow.
                    Err(setback @ Setback::Full(_)) => full = Some(setback),
                    Err(setback) => return Err(setback),
                }
            }
            ended.map_or(Ok(()), Err)?;
            if self.was_near && distant(self.node).contains(&self.source) {
                return Err("its links are slow".into());
            }
            if self.bytes >= synced + SYNCED_BYTES {
                synced = self.bytes;
                self.node.sync().await?;
            }
            give_way(self.node, began).await;
        }
        full.map_or(Ok(()), Err)
    }

    fn slot(&self, segment: Segment) -> Result<Slot, Setback> {
        self.layout
            .slot(self.node.replica().id(), segment)
            .ok_or_else(|| "this node doesn't own the segment".into())
    }

    async fn merge(&self, pages: Vec<Page>) -> Result<Vec<Result<u64, Setback>>, Setback> {
        let mut checked = Vec::with_capacity(pages.len());
        for Page { segment, content, .. } in pages {
            let lost = content
                .records
                .iter()
                .filter(|(_, it)| it.is_lost() && !planted(Mutant::LostValuesHandedOver));
            let (slot, lost) =
                (self.slot(segment)?, Vec::from_iter(lost.map(|(key, it)| (key.clone(), it.version))));
            // In a merge, no owner gives its copy up, and the sets fetch a good one later.
            if self.layout.merge().is_none() {
                mend::copy_lost(self.node, self.layout, slot, &lost).await?;
            }
            checked.push((slot, content));
        }
        self.node.absorb(self.layout.epoch, checked).await
    }
}
