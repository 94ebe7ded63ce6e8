//! Mends values that were damaged on this node's disk: copies them from other owners.
//!
//! The engine checks each value that it reads. It still knows the version of a damaged one, so one good copy is enough.
//! Until then, the value is [lost](crate::core::record::Record::lost) here, and reads get it from the other owners.
//!
//! The good copy may also be this node's own: a read error may pass, and the kernel's cache may have what a scrub
//! didn't find on the disk.

use super::Upkeep;
use super::handoff::PAGE_TIMEOUT;
use crate::core::record::{Record, Version};
use crate::core::request::question::{Answer, Ask, Question};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::Liveness;
use crate::core::ring::token::{Epoch, Slot};
use crate::replica::SnapshotPage;
use crate::store::error::StoreError;
use bytes::Bytes;
use futures_util::future::join_all;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How often this node looks for damaged values.
const LOOK: Duration = Duration::from_secs(1);

/// The pause is also at least so many times as long as the last attempt. Values without a good copy are tried forever.
const PAUSE_SHARE: u32 = 10;

/// So many values are asked for at once. That is up to as many megabytes.
const AT_ONCE: usize = 32;

/// The most keys in the line about values that can't be mended.
const MOST_NAMED: usize = 10;

/// Mends the values that reads have found damaged, for as long as the node runs.
pub(super) async fn run(upkeep: &Upkeep) {
    let (mut took, mut unmended) = (Duration::ZERO, 0);
    loop {
        tokio::time::sleep(LOOK.max(took * PAUSE_SHARE)).await;
        let began = Instant::now();
        let Mended { mended, left, .. } = mend(upkeep, upkeep.owner.engine.damaged()).await;
        took = began.elapsed();
        if mended > 0 {
            let s = if mended == 1 { "" } else { "s" };
            news!("replaced {mended} damaged value{s} with a good copy");
            // Damage seldom comes alone.
            upkeep.scrubber.begin_soon();
        }
        if left.len() > std::mem::replace(&mut unmended, left.len()) {
            let named = left.iter().take(MOST_NAMED).map(|(_, key)| format!("\"{}\"", key.escape_ascii()));
            tracing::error!(
                target: "thrifty::news",
                "no other owner has sent a good copy of some damaged values, {} in all, such as those of {}: if all \
                 owners are up, put these keys again, or delete them with `storectl del`",
                left.len(),
                named.collect::<Vec<_>>().join(", ")
            );
        }
    }
}

/// What came of an attempt to mend some values.
pub(super) struct Mended {
    mended: u64,
    /// Those that are still damaged.
    pub(super) left: Vec<(Slot, Bytes)>,
    /// Whether all owners that are up have said that they have no good copy of these.
    pub(super) all_answered: bool,
}

/// Copies these values from the first owners that have them.
pub(super) async fn mend(upkeep: &Upkeep, damaged: Vec<(Slot, Bytes)>) -> Mended {
    let (mut mended, mut left, mut all_answered) = (0, Vec::new(), true);
    for some in damaged.chunks(AT_ONCE) {
        let Some(layout) = upkeep.ring.location().layout() else { break };
        let copied = join_all(some.iter().map(|(slot, key)| mend_one(upkeep, &layout, *slot, key))).await;
        mended += copied.iter().filter(|copied| **copied == Copied::Mended).count() as u64;
        let is_left = |(_, copied): &(_, &Copied)| matches!(copied, Copied::NoGoodCopy | Copied::Unanswered);
        left.extend(some.iter().zip(&copied).filter(is_left).map(|(it, _)| it.clone()));
        all_answered &= !copied.contains(&Copied::Unanswered);
        if copied.contains(&Copied::Mended) && upkeep.owner.keep_pulled().await.is_err() {
            all_answered = false;
            break;
        }
    }
    upkeep.values_mended.fetch_add(mended, Ordering::Relaxed);
    Mended { mended, left, all_answered }
}

/// Copies good values for the lost ones in a page of another node, before that page is merged. Otherwise a handoff
/// could end before they are mended, and the owner with the last good copy would delete it.
pub(super) async fn copy_lost(
    upkeep: &Upkeep,
    layout: &Layout,
    slot: Slot,
    page: &SnapshotPage,
) -> Result<(), StoreError> {
    let lost: Vec<_> = page.records.iter().filter(|(_, record)| record.is_lost()).collect();
    let is_down = |owner| upkeep.ring.location().liveness(owner) == Liveness::Down;
    for some in lost.chunks(AT_ONCE) {
        let copies = some.iter().map(|(key, record)| copy(upkeep, layout, slot, key, record.version));
        let copied = join_all(copies).await;
        let awaits_one = copied.contains(&Copied::NoGoodCopy) && layout.givers(slot.segment).any(is_down);
        if awaits_one || copied.contains(&Copied::Unanswered) {
            return Err(StoreError::unavailable(
                "a value is lost, and an owner that may have a good copy is down or silent: start it, or remove it",
            ));
        }
    }
    Ok(())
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
async fn mend_one(upkeep: &Upkeep, layout: &Layout, slot: Slot, key: &Bytes) -> Copied {
    if layout.slot(upkeep.ring.me, slot.segment) != Some(slot) {
        return Copied::Unneeded;
    }
    let wanted = key.clone();
    match upkeep.owner.with_replica(move |replica| Ok(replica.engine().get(slot, &wanted)?)).await {
        Ok(Some(own)) if !own.is_lost() => store(upkeep, layout.epoch, slot, key, own).await,
        _ => copy(upkeep, layout, slot, key, Version::ABSENT).await,
    }
}

/// Asks one owner after the other for a key, until this node has a good value of at least this version.
async fn copy(upkeep: &Upkeep, layout: &Layout, slot: Slot, key: &Bytes, version: Version) -> Copied {
    let (me, epoch, mut result) = (upkeep.ring.me, layout.epoch, Copied::NoGoodCopy);
    if layout.slot(me, slot.segment) != Some(slot) {
        return Copied::Unneeded;
    }
    let is_up = |owner: &_| *owner != me && upkeep.ring.location().liveness(*owner) != Liveness::Down;
    for owner in layout.current_owners(slot.segment).filter(is_up) {
        let question = Question { epoch, key: key.clone(), ask: Ask::Read };
        let Answer::Record(record) = upkeep.links.ask_replica(owner, question, PAGE_TIMEOUT).await else {
            result = Copied::Unanswered;
            continue;
        };
        let Some(record) = record.filter(|record| !record.is_lost() && record.version >= version) else {
            continue;
        };
        match store(upkeep, epoch, slot, key, record).await {
            Copied::NoGoodCopy => {}
            Copied::Unanswered => result = Copied::Unanswered,
            copied => return copied,
        }
    }
    result
}

/// Merges a copy that was read at this epoch. It is no good one if it is older than the damaged value.
async fn store(upkeep: &Upkeep, epoch: Epoch, slot: Slot, key: &Bytes, record: Record) -> Copied {
    let key = key.clone();
    let page = SnapshotPage { records: vec![(key.clone(), record)], next: None, clock: 0 };
    let merged = upkeep.owner.with_replica(move |replica| {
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
