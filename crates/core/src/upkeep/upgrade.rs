//! A participant's part in an [upgrade](crate::ring::upgrade): it makes its copies equal to those of the others.
//!
//! No client writes meanwhile, and the newer record always wins. So one pull from each other participant is enough: all
//! end with the newest records that any of them has had. A record of a minority takes effect now, or never. The intents
//! and decisions of transactions are records like others, and the sets settle them later.
//!
//! That needs sources which lose nothing that they have sent. So a node syncs before it serves a merge, and one that
//! finds damage asks for a new merge.

use super::obstacles::Obstacles;
use super::pull::{Transfer, differing, pull_all};
use super::{Driver, Event, Progress, Setback, keep_pulled, sleep};
use crate::mutants::{Mutant, planted};
use crate::replica::engine::batch::BatchEngine;
use crate::replica::handoff::{Puller, SEGMENTS_PER_REQUEST};
use crate::ring::layout::{Layout, Pull};
use crate::ring::node::NodeId;
use crate::ring::token::{Segment, Slot};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// Does this node's part in the merge of a layout, and makes it durable. Returns `false` if it needs a new merge.
/// After any other failure it tries again.
pub async fn merge<D>(node: &D, layout: &Layout, progress: &Progress) -> bool
where
    D: Driver<Engine: BatchEngine + Clone>,
{
    let lost = node.replica().lost();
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
    heal(node, layout, progress).await;
    copy_all(node, layout, progress, &mut obstacles).await;
    retry(node, node.replica().id(), &mut obstacles, || finish(node, layout, progress)).await;
    true
}

/// Copies the slots that this node has lost. The others read them only then.
async fn heal(node: &impl Driver, layout: &Layout, progress: &Progress) {
    let me = node.replica().id();
    let pull = |slot: &Slot| {
        let mut pull = layout.pull_again(me, *slot);
        pull.sources.retain(|id| layout.is_participant(*id));
        // The end of a transition has taken this slot from the node.
        if layout.slot(me, slot.segment) != Some(*slot) { Pull { need: 0, ..pull } } else { pull }
    };
    while !node.replica().lost().slots.is_empty() {
        let pulls = node.replica().lost().slots.iter().map(pull).collect();
        pull_all(node, layout, &mut Puller::new(pulls, node.settings().retry_after), progress).await;
        sleep(node, node.settings().retry_after).await;
    }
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
    keep_pulled(node).await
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
        node.report(Event::Failed("merging the copies for the upgrade", &setback));
        if obstacles.failed(source, setback.to_string(), node.now()) {
            node.report(Event::Hindered(Some(source).filter(|id| *id != node.replica().id()), &setback));
        }
        sleep(node, node.settings().retry_after).await;
    }
}
