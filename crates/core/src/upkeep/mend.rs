//! Mends values that were damaged on this node's disk: lets the sets fetch them from other owners.
//!
//! The engine checks each value that it reads. It still knows the version of a damaged one, so one good copy is enough.
//! Until then, the value is [lost](crate::record::Record::lost) here, and reads get it from the other owners.
//!
//! The good copy may also be this node's own: a read error may pass, and the kernel's cache may have what a scrub
//! didn't find on the disk.

use super::{Driver, Event, Progress, sleep};
use crate::mutants::{Mutant, planted};
use crate::replica::engine::Engine;
use crate::replica::{Refusal, Replica, SnapshotPage};
use crate::ring::layout::Layout;
use crate::ring::token::{Segment, Slot};
use bytes::Bytes;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// The pause is at least so many times as long as the last attempt. Values without a good copy are tried forever.
const PAUSE_SHARE: u32 = 10;

/// So many values are asked for at once. That is up to as many megabytes.
const AT_ONCE: usize = 32;

/// How long it waits before it first looks for the good copy. Each further pause is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(4);

/// Mends the values that reads have found damaged, for as long as the node runs.
pub async fn run(node: &impl Driver) {
    let (mut took, mut unmended) = (Duration::ZERO, 0);
    loop {
        sleep(node, node.settings().look_every.max(took * PAUSE_SHARE)).await;
        let began = node.now();
        let Mended { mended, left } = mend(node, node.replica().engine().damaged()).await;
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
}

/// Mends what a scrub has found in a segment.
pub async fn mend_segment(node: &impl Driver, segment: Segment) -> Mended {
    let mut damaged = node.with_replica(|replica| Ok(replica.engine().damaged())).await.unwrap_or_default();
    damaged.retain(|(slot, _)| slot.segment == segment);
    mend(node, damaged).await
}

/// Scrubs if segments have fewer copies after this Dual, so that the sets can [check](crate::sets::Input::Check) them.
/// It reads all segments, because they share files. Returns `false` if it fails.
pub async fn scrub_kept_copies(node: &impl Driver, dual: &Layout, progress: &Arc<Progress>) -> bool {
    let census = node.census(dual);
    let is_needed = dual.checks(node.replica().id()).any(|segment| dual.loses_live_copy(segment, &census));
    if !is_needed || planted(Mutant::KeptCopiesUnchecked) {
        return true;
    }
    for segment in dual.segments.all() {
        if node.scrub(segment, progress).await.is_err() {
            node.report(Event::CheckFailed);
            return false;
        }
        progress.step();
    }
    true
}

async fn mend(node: &impl Driver, damaged: Vec<(Slot, Bytes)>) -> Mended {
    let mut mended = 0;
    let mut left = Vec::new();
    for some in damaged.chunks(AT_ONCE) {
        let outcomes = join_all(some.iter().map(|(slot, key)| mend_one(node, *slot, key))).await;
        for (value, outcome) in some.iter().zip(&outcomes) {
            match outcome {
                Outcome::Mended => mended += 1,
                Outcome::Unneeded => {}
                Outcome::Damaged => left.push(value.clone()),
            }
        }
        if outcomes.contains(&Outcome::Mended) && node.sync().await.is_err() {
            break;
        }
    }
    if mended > 0 {
        node.report(Event::Mended(mended));
    }
    Mended { mended, left }
}

/// What came of the search for a good copy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Mended,
    /// The value was replaced meanwhile, or belongs to other nodes.
    Unneeded,
    /// No good copy has come, or it could not be stored.
    Damaged,
}

/// Stores this node's own copy again if it can be read now, or else that of another owner.
async fn mend_one(node: &impl Driver, slot: Slot, key: &Bytes) -> Outcome {
    let own_key = key.clone();
    let own = node.with_replica(move |replica| store_again(replica, slot, own_key)).await;
    if let Ok(outcome @ (Outcome::Mended | Outcome::Unneeded)) = own {
        return outcome;
    }
    // The sets fetch a damaged value for each read that meets one, also if they pass the read on.
    node.look_up(key.clone()).await;
    let mut pause = FIRST_PAUSE;
    while pause < node.settings().retry_after {
        sleep(node, pause).await;
        pause *= 2;
        let key = key.clone();
        let own = node.with_replica(move |replica| Ok(replica.engine().get(slot, &key)?)).await;
        if own.is_ok_and(|own| own.is_none_or(|own| !own.is_lost())) {
            return Outcome::Mended;
        }
    }
    Outcome::Damaged
}

fn store_again(replica: &Replica<impl Engine>, slot: Slot, key: Bytes) -> Result<Outcome, Refusal> {
    let layout = replica.layout();
    if layout.slot(replica.id(), slot.segment) != Some(slot) {
        return Ok(Outcome::Unneeded);
    }
    let Some(own) = replica.engine().get(slot, &key)? else { return Ok(Outcome::Unneeded) };
    if own.is_lost() {
        return Ok(Outcome::Damaged);
    }
    let page = SnapshotPage { records: vec![(key, own)], next: None, clock: 0 };
    Ok(if replica.absorb(layout.epoch, slot, page)? > 0 { Outcome::Mended } else { Outcome::Unneeded })
}
