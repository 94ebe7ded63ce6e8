//! How a participant of an upgrade copies records from another one.
//!
//! The node lists what it has of a segment, and the other one sends the rest, page by page. The replica refuses the pages
//! that arrive after another layout is installed.

use super::{Driver, Page, Progress, Setback};
use crate::mutants::{Mutant, planted};
use crate::replica::digest::{Digest, Fingerprints, PartSet, Parts};
use crate::replica::{Refusal, Wanted};
use crate::ring::layout::Layout;
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Segment};
use futures_util::StreamExt;
use std::collections::BTreeSet;
use std::mem::take;
use std::pin::pin;

/// Pulled records are synced each time they have this many bytes. So no sync takes long.
const SYNCED_BYTES: u64 = 1 << 20;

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
    /// The segments that have arrived completely.
    pub(super) received: BTreeSet<Segment>,
    /// The size of the pages since the last sync.
    unsynced_bytes: u64,
}

impl<'a, D: Driver> Transfer<'a, D> {
    pub(super) fn new(node: &'a D, layout: &'a Layout, source: NodeId, progress: &'a Progress) -> Self {
        Transfer { node, layout, source, progress, received: BTreeSet::new(), unsynced_bytes: 0 }
    }

    /// Copies what this node lacks in these parts of some segments, in as few requests as the fingerprints fit in.
    pub(super) async fn copy(&mut self, segments: Vec<Segment>, parts: PartSet) -> Result<(), Setback> {
        let (mut request, mut listed, most) = (Vec::new(), 0, self.node.settings().max_fingerprints);
        for (segment, digest) in own_digests(self.node, self.layout.epoch, segments).await? {
            let mut batches = self.fingerprints(segment, parts).await?.into_batches(most);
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
        while let Some(some) = pages.next().await {
            let ended = some.iter().find_map(|page| page.as_ref().err().cloned());
            self.merge(some.into_iter().map_while(Result::ok).collect()).await?;
            ended.map_or(Ok(()), Err)?;
            if self.unsynced_bytes >= SYNCED_BYTES {
                self.unsynced_bytes = 0;
                self.node.sync().await?;
            }
        }
        Ok(())
    }

    async fn merge(&mut self, pages: Vec<Page>) -> Result<(), Setback> {
        let heads = Vec::from_iter(pages.iter().map(|page| (page.segment, page.is_last, page.bytes)));
        let epoch = self.layout.epoch;
        let merged = self.node.with_replica(move |replica| {
            for Page { segment, content, .. } in pages {
                let slot = replica.layout().slot(replica.id(), segment).ok_or(Refusal::NotHeld(segment))?;
                replica.absorb(epoch, slot, content)?;
            }
            Ok(())
        });
        merged.await?;
        for (segment, is_last, bytes) in heads {
            self.progress.step();
            self.unsynced_bytes += bytes;
            if is_last {
                self.received.insert(segment);
            }
        }
        Ok(())
    }
}
