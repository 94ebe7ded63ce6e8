//! Mends values that were damaged on this node's disk: copies them from other owners.
//!
//! The engine checks each value that it reads. It still knows the version of a damaged one, so one good copy is enough.
//! Until then, the value is [lost](Record::lost) here, and reads get it from the other owners.
//!
//! The good copy may also be this node's own: a read error may pass, and the kernel's cache may have what a scrub
//! didn't find on the disk.

use super::{Driver, Event, Setback, keep_pulled, sleep};
use crate::USES_LOG;
use crate::coordinator::Operation;
use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::replica::SnapshotPage;
use crate::replica::engine::Engine;
use crate::request::question::{Answer, Ask, Question};
use crate::ring::layout::Layout;
use crate::ring::node::Liveness;
use crate::ring::token::{Epoch, Segment, Slot};
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;

/// The pause is at least so many times as long as the last attempt. Values without a good copy are tried forever.
const PAUSE_SHARE: u32 = 10;

/// So many values are asked for at once. That is up to as many megabytes.
const AT_ONCE: usize = 32;

const AWAITS_COPY: &str =
    "a value is lost, and an owner that may have a good copy is down or silent: start it, or remove it";

/// Mends the values that reads have found damaged, for as long as the node runs.
pub async fn run(node: &impl Driver) {
    let (mut took, mut unmended) = (Duration::ZERO, 0);
    loop {
        sleep(node, node.settings().look_every.max(took * PAUSE_SHARE)).await;
        let began = node.now();
        let Mended { mended, left, .. } = mend(node, node.replica().engine().damaged()).await;
        took = node.now() - began;
        if mended > 0 {
            node.report(Event::MendedAfterReads(mended));
        }
        if left.len() > std::mem::replace(&mut unmended, left.len()) {
            node.report(Event::Unmended(&left));
        }
    }
}

/// What came of an attempt to mend some values.
#[derive(Debug)]
pub struct Mended {
    mended: u64,
    /// Those that are still damaged.
    pub left: Vec<(Slot, Bytes)>,
    /// Whether all owners that are up have said that they have no good copy of these.
    pub(super) all_answered: bool,
}

/// Mends what a scrub has found in a segment.
pub async fn mend_segment(node: &impl Driver, segment: Segment) -> Mended {
    let damaged = node.with_replica(|replica| Ok(replica.engine().damaged())).await;
    let Ok(mut damaged) = damaged else { return Mended { mended: 0, left: Vec::new(), all_answered: false } };
    damaged.retain(|(slot, _)| slot.segment == segment);
    mend(node, damaged).await
}

/// Copies these values from the first owners that have them.
async fn mend(node: &impl Driver, damaged: Vec<(Slot, Bytes)>) -> Mended {
    let (mut mended, mut left, mut all_answered) = (0, Vec::new(), true);
    for some in damaged.chunks(AT_ONCE) {
        let (layout, mut copies) = (node.replica().layout(), Vec::new());
        for (slot, key) in some {
            copies.push(mend_one(node, &layout, *slot, key));
        }
        let copied = join_all(copies).await;
        mended += copied.iter().filter(|copied| **copied == Copied::Mended).count() as u64;
        let is_left = |(_, copied): &(_, &Copied)| matches!(copied, Copied::NoGoodCopy | Copied::Unanswered);
        left.extend(some.iter().zip(&copied).filter(is_left).map(|(it, _)| it.clone()));
        all_answered &= !copied.contains(&Copied::Unanswered);
        if copied.contains(&Copied::Mended) && keep_pulled(node).await.is_err() {
            all_answered = false;
            break;
        }
    }
    if mended > 0 {
        node.report(Event::Mended(mended));
    }
    Mended { mended, left, all_answered }
}

/// Copies good values for lost ones of these versions, which this node has of a segment or is about to get. Otherwise a
/// handoff could end before they are mended, and the owner with the last good copy would delete it.
pub(super) async fn copy_lost(
    node: &impl Driver,
    layout: &Layout,
    slot: Slot,
    lost: &[(Bytes, Version)],
) -> Result<(), Setback> {
    for some in lost.chunks(AT_ONCE) {
        let mut copies = Vec::new();
        for (key, version) in some {
            copies.push(copy(node, layout, slot, key, *version));
        }
        let copied = join_all(copies).await;
        let awaits_one = copied.contains(&Copied::NoGoodCopy) && is_giver_down(node, layout, slot);
        if awaits_one || copied.contains(&Copied::Unanswered) {
            return Err(AWAITS_COPY.into());
        }
    }
    Ok(())
}

/// The same for lost values that reads have written back to slots which this node gathers, after it listed them.
pub(super) async fn mend_gathered(
    node: &impl Driver,
    layout: &Layout,
    slots: &BTreeSet<Slot>,
) -> Result<(), Setback> {
    let mut damaged = node.with_replica(|replica| Ok(replica.engine().damaged())).await?;
    damaged.retain(|(slot, _)| slots.contains(slot));
    let Mended { left, all_answered, .. } = mend(node, damaged).await;
    let awaits_one = !all_answered || left.iter().any(|(slot, _)| is_giver_down(node, layout, *slot));
    if awaits_one && !planted(Mutant::WrittenBackLossKept) { Err(AWAITS_COPY.into()) } else { Ok(()) }
}

/// Whether an owner is down that will delete its copy of this segment.
fn is_giver_down(node: &impl Driver, layout: &Layout, slot: Slot) -> bool {
    layout.givers(slot.segment).any(|id| node.liveness(id) == Liveness::Down)
        && !planted(Mutant::GiverNotAwaited)
}

/// What came of the search for a good copy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Copied {
    Mended,
    /// The value was replaced meanwhile, or belongs to other nodes.
    Unneeded,
    /// No owner that is up has one.
    NoGoodCopy,
    Unanswered,
}

/// Stores this node's own copy again if it can be read now, or else that of another owner.
async fn mend_one(node: &impl Driver, layout: &Layout, slot: Slot, key: &Bytes) -> Copied {
    if layout.slot(node.replica().id(), slot.segment) != Some(slot) {
        return Copied::Unneeded;
    }
    let wanted = key.clone();
    match node.with_replica(move |replica| Ok(replica.engine().get(slot, &wanted)?)).await {
        Ok(Some(own)) if !own.is_lost() => store(node, layout.epoch, slot, key, own).await,
        _ if USES_LOG => fetch(node, slot, key).await,
        _ => copy(node, layout, slot, key, Version::ABSENT).await,
    }
}

/// Lets the sets fetch a damaged value. They do that for each read that meets one, also if they pass the read on.
async fn fetch(node: &impl Driver, slot: Slot, key: &Bytes) -> Copied {
    node.clean_up(key.clone(), Operation::Look(false)).await;
    sleep(node, node.settings().retry_after).await;
    let key = key.clone();
    match node.with_replica(move |replica| Ok(replica.engine().get(slot, &key)?)).await {
        Ok(Some(own)) if own.is_lost() => Copied::NoGoodCopy,
        Ok(_) => Copied::Mended,
        Err(_) => Copied::Unanswered,
    }
}

/// Asks one owner after the other for a key, until this node has a good value of at least this version.
async fn copy(node: &impl Driver, layout: &Layout, slot: Slot, key: &Bytes, version: Version) -> Copied {
    let (epoch, mut result) = (layout.epoch, Copied::NoGoodCopy);
    for owner in layout.current_owners(slot.segment) {
        if owner == node.replica().id() || node.liveness(owner) == Liveness::Down {
            continue;
        }
        let question = Question::new(epoch, key.clone(), Ask::Read);
        let Answer::Record(record) = node.ask(owner, question).await else {
            result = Copied::Unanswered;
            continue;
        };
        let Some(record) = record.filter(|record| !record.is_lost() && record.version >= version) else {
            continue;
        };
        match store(node, epoch, slot, key, *record).await {
            Copied::NoGoodCopy => {}
            Copied::Unanswered => result = Copied::Unanswered,
            copied => return copied,
        }
    }
    result
}

/// Merges a copy that was read at this epoch. It is no good one if it is older than the damaged value.
async fn store(node: &impl Driver, epoch: Epoch, slot: Slot, key: &Bytes, record: Record) -> Copied {
    let key = key.clone();
    let page = SnapshotPage { records: vec![(key.clone(), record)], next: None, clock: 0 };
    let merged = node.with_replica(move |replica| {
        let is_new = replica.absorb(epoch, slot, page)? > 0;
        Ok(match replica.engine().get(slot, &key)? {
            Some(own) if own.is_lost() => Copied::NoGoodCopy,
            _ if is_new => Copied::Mended,
            _ => Copied::Unneeded,
        })
    });
    // The disk is full, or the layout has changed.
    merged.await.unwrap_or(Copied::Unanswered)
}
