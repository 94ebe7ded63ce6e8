//! A participant's part in an [upgrade](crate::ring::upgrade): it makes its copies equal to those of the others.
//!
//! No client writes meanwhile, and the newer record always wins. So one pull from each other participant is enough: all
//! end with the newest records that any of them has had. A record of a minority takes effect now, or never. The intents
//! and decisions of transactions are records like others, and the sets settle them later.
//!
//! That needs sources which lose nothing that they have sent. So a node syncs before it serves a merge, and one that
//! finds damage asks for a new merge.

use super::obstacles::Obstacles;
use super::pull::{Transfer, differing};
use super::{Driver, Event, Progress, Setback, sleep};
use crate::mutants::{Mutant, planted};
use crate::replica::digest::PartSet;
use crate::replica::engine::Engine;
use crate::replica::engine::batch::BatchEngine;
use crate::request::quorum::majority;
use crate::ring::layout::Layout;
use crate::ring::node::NodeId;
use crate::ring::token::{Segment, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

/// The most segments in one request.
const SEGMENTS_PER_REQUEST: usize = 64;

/// Does this node's part in the merge of a layout, and makes it durable. Returns `false` if it needs a new merge.
/// After any other failure it tries again.
pub async fn merge<D>(node: &D, layout: &Layout, progress: &Progress) -> bool
where
    D: Driver<Engine: BatchEngine + Clone>,
{
    let lost = node.replica().engine().lost();
    if !lost.slots.is_empty() && lost.epoch >= layout.epoch && !planted(Mutant::MergeOutlivesDamage) {
        return false;
    }
    let (epoch, mut obstacles) = (layout.epoch, Obstacles::default());
    // The ring may count on an earlier report, and begin at any moment. Another pull could bring locks back.
    let has_logs = || node.with_replica(move |replica| Ok(replica.has_first_logs(epoch)?));
    let is_done = retry(node, node.replica().id(), &mut obstacles, has_logs).await;
    if is_done && !planted(Mutant::MergeRepeatedAfterRestart) {
        return true;
    }
    heal(node, layout, progress, &mut obstacles).await;
    copy_all(node, layout, progress, &mut obstacles).await;
    retry(node, node.replica().id(), &mut obstacles, || finish(node, layout, progress)).await;
    true
}

/// Copies the slots that this node has lost. The others read them only then.
///
/// Each write that the node has acknowledged is also on the other owners of its quorum. So it reads enough others to meet
/// every quorum. It asks them in turn, because one may be healing, too.
async fn heal(node: &impl Driver, layout: &Layout, progress: &Progress, obstacles: &mut Obstacles) {
    let me = node.replica().id();
    // For each slot, the owners that have sent it.
    let mut lost = BTreeMap::<Slot, BTreeSet<NodeId>>::new();
    lost.extend(node.replica().engine().lost().slots.into_iter().map(|slot| (slot, BTreeSet::new())));
    let has_healed = |slot: &Slot, senders: &mut BTreeSet<NodeId>| {
        let owners = layout.current_owners(slot.segment).count();
        let needed = owners + 1 - majority(owners);
        if planted(Mutant::HealedFromTooFew) && !senders.is_empty() {
            return true;
        }
        // The end of a transition may have taken this slot from the node.
        senders.len() >= needed || layout.slot(me, slot.segment) != Some(*slot)
    };
    let sources = Vec::from_iter(layout.ids().filter(|id| *id != me && layout.is_participant(*id)));
    while !lost.is_empty() {
        for &source in &sources {
            match copy_lost(node, layout, source, &mut lost, progress).await {
                Ok(()) => obstacles.succeeded(source),
                Err(setback) => report(node, source, obstacles, &setback),
            }
        }
        let healed = Vec::from_iter(lost.extract_if(.., has_healed).map(|(slot, _)| slot));
        if healed.is_empty() {
            sleep(node, node.settings().retry_after).await;
            continue;
        }
        let serve_again = || {
            let healed = healed.clone();
            node.with_replica(move |replica| Ok(replica.healed(&healed)?))
        };
        retry(node, me, obstacles, serve_again).await;
    }
}

/// Copies the lost slots that an owner has yet to send, and adds it to their senders.
async fn copy_lost(
    node: &impl Driver,
    layout: &Layout,
    source: NodeId,
    lost: &mut BTreeMap<Slot, BTreeSet<NodeId>>,
    progress: &Progress,
) -> Result<(), Setback> {
    let mut wanted = Vec::new();
    for (slot, senders) in &*lost {
        let is_shared = layout.slot(node.replica().id(), slot.segment) == Some(*slot)
            && layout.current_owners(slot.segment).any(|id| id == source);
        if is_shared && !senders.contains(&source) {
            wanted.push(slot.segment);
        }
    }
    let mut transfer = Transfer::new(node, layout, source, progress);
    let mut result = Ok(());
    for some in wanted.chunks(SEGMENTS_PER_REQUEST) {
        result = result.and(transfer.copy(some.to_vec(), PartSet::ALL).await);
    }
    for (slot, senders) in lost {
        if transfer.received.contains(&slot.segment) {
            senders.insert(source);
        }
    }
    result
}

/// Copies what this node lacks from all other participants.
async fn copy_all(node: &impl Driver, layout: &Layout, progress: &Progress, obstacles: &mut Obstacles) {
    let me = node.replica().id();
    let mut shared = BTreeMap::<NodeId, Vec<Segment>>::new();
    for Slot { segment, .. } in layout.slots(me) {
        for owner in layout.current_owners(segment).filter(|id| *id != me && layout.is_participant(*id)) {
            shared.entry(owner).or_default().push(segment);
        }
    }
    if planted(Mutant::MergeSkipsSource) {
        shared.pop_last();
    }
    progress.done.store(0, Ordering::Relaxed);
    progress.total.store(shared.values().map(|segments| segments.len() as u64).sum(), Ordering::Relaxed);
    for (source, segments) in shared {
        for some in segments.chunks(SEGMENTS_PER_REQUEST) {
            retry(node, source, obstacles, || copy(node, layout, source, some, progress)).await;
            progress.done.fetch_add(some.len() as u64, Ordering::Relaxed);
        }
    }
}

/// Copies the parts of these segments whose digests differ.
async fn copy(
    node: &impl Driver,
    layout: &Layout,
    source: NodeId,
    segments: &[Segment],
    progress: &Progress,
) -> Result<(), Setback> {
    let epoch = layout.epoch;
    for (segment, theirs) in differing(node, layout, source, segments.to_vec()).await? {
        let own = node.with_replica(move |replica| replica.parts(epoch, segment)).await?;
        Transfer::new(node, layout, source, progress).copy(vec![segment], own.differing(&theirs)).await?;
    }
    Ok(())
}

/// Removes all locks, also those that came with the copies, and writes the first logs.
async fn finish<D>(node: &D, layout: &Layout, progress: &Progress) -> Result<(), Setback>
where
    D: Driver<Engine: BatchEngine + Clone>,
{
    let (epoch, page_bytes) = (layout.epoch, node.settings().page_bytes);
    for Slot { segment, .. } in layout.slots(node.replica().id()) {
        let mut after = None::<bytes::Bytes>;
        loop {
            let page = node.with_replica(move |replica| {
                replica.remove_locks(epoch, segment, after.as_deref(), page_bytes)
            });
            let Some(last) = page.await? else { break };
            after = Some(last);
            progress.step();
        }
    }
    node.with_replica(move |replica| replica.write_first_logs(epoch)).await?;
    if planted(Mutant::MergeReportedUnsynced) {
        return Ok(());
    }
    node.sync().await
}

/// Repeats a step until it succeeds. It needs the member `source`, which may be this node.
async fn retry<T, F: Future<Output = Result<T, Setback>>>(
    node: &impl Driver,
    source: NodeId,
    obstacles: &mut Obstacles,
    step: impl Fn() -> F,
) -> T {
    loop {
        let setback = match step().await {
            Ok(result) => {
                obstacles.succeeded(source);
                return result;
            }
            Err(setback) => setback,
        };
        report(node, source, obstacles, &setback);
        sleep(node, node.settings().retry_after).await;
    }
}

/// Reports a step that has failed at the member `source`.
fn report(node: &impl Driver, source: NodeId, obstacles: &mut Obstacles, setback: &Setback) {
    node.report(Event::Failed("merging the copies for the upgrade", setback));
    if obstacles.failed(source, setback.to_string(), node.now()) {
        node.report(Event::Hindered(Some(source).filter(|id| *id != node.replica().id()), setback));
    }
}
