//! When a node searches for garbage, and how it carries out the tasks of its [`Collector`].
//!
//! [`replica::collection`](crate::replica::collection) explains which records may be removed.

use super::{Driver, Event, Setback, give_way, sleep, throttle};
use crate::coordinator::Operation;
use crate::record::Record;
use crate::replica::collection::{CollectionResult, CollectionTask, Collector, Found};
use crate::replica::engine::SlotStats;
use crate::ring::layout::{Layout, Phase};
use crate::ring::node::Liveness;
use crate::ring::transition::{COLLECTIONS, FIRST_COLLECTION};
use futures_util::future::join_all;
use std::time::Duration;

/// A node whose data has grown by half since the last search doesn't wait for its turn, if that is at least this much.
/// So values that expire soon take little more space than the others.
const LEAST_GROWTH: u64 = 256 << 20;

/// Nor does a node wait that has at least this many new tombstones, if they are a sixteenth of its records. Each scan
/// has to read them.
const MANY_TOMBSTONES: u64 = 10_000;

/// How often a node checks how much its data has grown.
const COMPARE_EVERY: Duration = Duration::from_secs(10);

/// Collects garbage regularly, for as long as the node runs.
pub async fn run(node: &impl Driver) {
    let (replica, settings, mut collector) = (node.replica(), node.settings(), None::<Collector>);
    let every = settings.collect_every;
    let (mut earliest, mut next) = (node.now(), node.now() + every / FIRST_COLLECTION);
    let (mut held_before, mut grown, mut compares) = (replica.totals(), false, node.now());
    loop {
        sleep(node, settings.look_every).await;
        if node.now() >= compares {
            (grown, compares) = (has_grown(&replica.totals(), &held_before), node.now() + COMPARE_EVERY);
        }
        let (layout, is_urgent) = (replica.layout(), grown || replica.is_full());
        let begins = collector.is_none();
        let is_due = node.now() >= if is_urgent { earliest } else { next };
        let all_up = || layout.ids().all(|id| node.liveness(id) == Liveness::Up);
        if begins && !(is_due && layout.phase == Phase::Stable && all_up()) {
            continue;
        }
        let running =
            collector.get_or_insert_with(|| Collector::look(replica.id(), layout, settings.garbage_bytes));
        carry_on(node, running).await;
        if begins {
            (earliest, next) = (node.now() + every / COLLECTIONS, node.now() + every);
        }
        let found = match running.found() {
            Found::All if is_urgent => Found::Full,
            found => found,
        };
        node.report(Event::Found(running.layout().epoch, found));
        if let Some(keys) = running.forgotten() {
            (collector, held_before) = (None, replica.totals());
            node.report(Event::Forgot(keys));
        }
    }
}

/// Whether the node has much more data or many more tombstones than after the last search. The page of a tree counts as
/// a tombstone from the start: it is written once, and the stats don't tell when it is deleted.
fn has_grown(now: &SlotStats, before: &SlotStats) -> bool {
    let tombstones = |held: &SlotStats| held.records - held.keys;
    now.bytes > before.bytes + (before.bytes / 2).max(LEAST_GROWTH)
        || tombstones(now) >= tombstones(before) + (now.records / 16).max(MANY_TOMBSTONES)
}

/// Carries out the collector's tasks, until it has no more for now. It learns of new layouts in between.
async fn carry_on(node: &impl Driver, collector: &mut Collector) {
    loop {
        collector.installed(node.replica().layout());
        let (layout, tasks) = (collector.layout(), collector.tasks());
        if tasks.is_empty() {
            return;
        }
        let results = join_all(tasks.into_iter().map(|task| carry_out(node, layout, task))).await;
        let setback = results.iter().find_map(|result| result.as_ref().err().cloned());
        collector.answered(results.into_iter().map(|it| it.unwrap_or(CollectionResult::Failed)).collect());
        if let Some(setback) = setback {
            node.report(Event::Failed("a question about garbage", &setback));
            sleep(node, node.settings().look_every).await;
        }
    }
}

async fn carry_out(
    node: &impl Driver,
    layout: &Layout,
    task: CollectionTask,
) -> Result<CollectionResult, Setback> {
    match task {
        CollectionTask::Page(segment, after) => {
            let (began, epoch, page_bytes) = (node.now(), layout.epoch, node.settings().page_bytes);
            let page = node.with_replica(move |it| it.outline(epoch, segment, after.as_deref(), page_bytes));
            let records = page.await?.records;
            // The records of a page are read from the tree, together with their small values.
            let read: usize = records.iter().map(|(key, _)| key.len() + size_of::<Record>()).sum();
            give_way(node, began).await;
            throttle(node, began, read as u64).await;
            return Ok(CollectionResult::Page(records, node.time_ms()));
        }
        CollectionTask::Confirm(owner, segment, dead) => {
            return node.confirm(owner, layout, (segment, dead)).await.map(CollectionResult::Held);
        }
        CollectionTask::Unlock(key) => node.clean_up(key, Operation::Unlock).await,
        CollectionTask::Sweep(key) => node.clean_up(key, Operation::Sweep).await,
        CollectionTask::Installed(member) => node.forget(member, layout, None).await?,
        CollectionTask::Forget(owner, segment, dead) => {
            node.forget(owner, layout, Some((segment, dead))).await?
        }
    }
    Ok(CollectionResult::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_deletes_bring_the_collection_forward() {
        let held = |keys, tombstones| SlotStats { keys, records: keys + tombstones, ..SlotStats::default() };
        assert!(has_grown(&held(1, 40_000), &held(40_001, 0)));
        assert!(!has_grown(&held(1, 9_000), &held(9_001, 0)));
        assert!(!has_grown(&held(1, 40_000), &held(1, 39_000)), "the last collection has left them");
        assert!(
            !has_grown(&held(1 << 30, 40_000), &held(1 << 30, 0)),
            "a search would cost more than they do"
        );
    }
}
