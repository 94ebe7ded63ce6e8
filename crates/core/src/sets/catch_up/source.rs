//! How an owner answers a [fetch](super::fetches), and how the asker describes what it has.

use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::record::clock::Stamp;
use crate::replica::digest::fingerprint;
use crate::replica::engine::{Engine, StorageError, codec};
use crate::ring::layout::Phase;
use crate::ring::node::NodeId;
use crate::ring::token::{Slot, Token};
use crate::sets::data::Data;
use crate::sets::replica::Replica;
use crate::sets::{Body, Fetch, Fetched, Partition, Reach, Scope, Store};
use bytes::Bytes;
use std::ops::Bound;

type Records = Vec<(Bytes, Record)>;

/// The answer of an owner whose replica `has_reached` the fetch's proof, or has not. `None` if the asker has to catch
/// up first, or to wait for a read error that may pass.
///
/// A node that asks itself needs no records, and only counts.
pub(crate) fn answer<S: Store>(
    fetch: &Fetch,
    asker: NodeId,
    replica: &Replica,
    has_reached: bool,
    data: &mut Data<S>,
    page_bytes: usize,
) -> Result<Option<Body>, StorageError> {
    let is_own = asker == replica.me;
    let no_copy = || (!planted(Mutant::LostCopyIsSilent)).then_some(Body::NoCopy(fetch.id));
    let awaits_recovery = fetch.proof.is_none()
        && matches!(fetch.partition, Partition::Segment(segment) if data.awaits_recovery(segment));
    // A recovery takes whatever is left.
    let is_recovered = awaits_recovery && replica.set.owner(asker).is_some();
    // The set may have no leader for its recovery before the ReadNew. So there is nothing to copy ahead.
    if awaits_recovery
        && !is_recovered
        && data.placement().gets_tie_breaker(&replica.set)
        && !planted(Mutant::UnrecoveredTieBlocksDual)
    {
        let nothing = Fetched { id: fetch.id, is_complete: true, records: Vec::new(), reach: Reach::End };
        return Ok(Some(Body::Fetched(nothing)));
    }
    if data.is_lost(fetch.partition) && !is_recovered && !planted(Mutant::LostCopyAnswers) {
        return Ok(no_copy());
    }
    let has_forgotten_more =
        replica.committed.floor_clock(fetch.partition) > fetch.floor && !planted(Mutant::PurgedSourceAnswers);
    let Some(slot) = data.slot(fetch.partition).filter(|_| !has_forgotten_more) else {
        return Ok(None);
    };
    let has_reached = has_reached || planted(Mutant::LaggingSourceIsComplete);
    let is_complete = has_reached && data.is_complete(replica.set.id(), fetch.partition);
    let engine = data.engine()?;
    let (records, reach) = match &fetch.scope {
        Scope::Key(key) => match engine.get(slot, key)? {
            Some(record) if record.is_lost() => return Ok(no_copy()),
            record => {
                (Vec::from_iter(record.filter(|_| !is_own).map(|record| (key.clone(), record))), Reach::End)
            }
        },
        _ if is_own => (Vec::new(), Reach::End),
        Scope::Digest(digest) if engine.digests(slot)?.total() == *digest => (Vec::new(), Reach::End),
        Scope::Digest(_) => (Vec::new(), Reach::Start),
        Scope::Range { after, until, fingerprints } => {
            missing_records(engine, slot, (after, until), fingerprints, page_bytes)?
        }
    };
    // After the move, this node would delete a value that may be whole.
    if has_damaged_value(&records) && engine.may_recover() && gives_up(fetch.partition, replica.me, data) {
        return Ok(None);
    }
    let is_complete = is_complete && !has_damaged_value(&records);
    Ok(Some(Body::Fetched(Fetched { id: fetch.id, is_complete, records, reach })))
}

/// Whether the present Dual plans to take a partition from this node.
fn gives_up<S: Store>(partition: Partition, me: NodeId, data: &Data<S>) -> bool {
    let Partition::Segment(segment) = partition else { return false };
    let layout = data.placement().layout();
    layout.phase == Phase::Dual && layout.next_owners(segment).all(|owner| owner != me)
}

pub(crate) fn has_damaged_value(records: &[(Bytes, Record)]) -> bool {
    records.iter().any(|(_, record)| record.is_lost()) && !planted(Mutant::DamagedValueCopied)
}

/// The scope of the next fetch of a copy that has got as far as `after`, if it has begun.
pub(crate) fn next_scope<S: Store>(
    partition: Partition,
    after: Option<Reach>,
    data: &mut Data<S>,
    page_bytes: usize,
) -> Result<Scope, StorageError> {
    let slot = data.slot(partition).expect("a node copies only what it owns");
    let engine = data.engine()?;
    let Some(after) = after else { return Ok(Scope::Digest(engine.digests(slot)?.total())) };
    let (own, until) = outline(engine, slot, &after, page_bytes)?;
    let mut fingerprints =
        Vec::from_iter(own.iter().map(|(key, record)| fingerprint(Token::of(key), record)));
    fingerprints.sort_unstable();
    Ok(Scope::Range { after, until, fingerprints: fingerprints.into() })
}

/// The highest stamp among the records of a partition that this node has.
pub(crate) fn highest_stamp<S: Store>(
    partition: Partition,
    data: &mut Data<S>,
    page_bytes: usize,
) -> Result<Stamp, StorageError> {
    let slot = data.slot(partition).expect("a node copies only what it owns");
    let mut highest = 0;
    let mut after = Reach::Start;
    while after != Reach::End {
        let (page, reach) = outline(data.engine()?, slot, &after, page_bytes)?;
        highest = page.iter().map(|(_, record)| record.version.hlc).fold(highest, Stamp::max);
        after = reach;
    }
    Ok(highest)
}

/// A page of the records behind `after`, without their values, and how far it reaches.
pub(crate) fn outline(
    engine: &impl Engine,
    slot: Slot,
    after: &Reach,
    page_bytes: usize,
) -> Result<(Records, Reach), StorageError> {
    let page = match after {
        Reach::Start => engine.outline(slot, Bound::Unbounded, page_bytes)?,
        Reach::Key(key) => engine.outline(slot, Bound::Excluded(key), page_bytes)?,
        Reach::End => Vec::new(),
    };
    let reach = match page.last() {
        Some((last, _)) if !engine.outline(slot, Bound::Excluded(last), 0)?.is_empty() => {
            Reach::Key(last.clone())
        }
        _ => Reach::End,
    };
    Ok((page, reach))
}

/// The first records of a range that have none of these fingerprints, and how far it has looked.
fn missing_records(
    engine: &impl Engine,
    slot: Slot,
    (after, until): (&Reach, &Reach),
    fingerprints: &[u64],
    page_bytes: usize,
) -> Result<(Records, Reach), StorageError> {
    let (page, reach) = outline(engine, slot, after, page_bytes)?;
    let mut records = Vec::new();
    let mut bytes = 0;
    for (key, outlined) in page.into_iter().take_while(|(key, _)| until.includes(key)) {
        if fingerprints.binary_search(&fingerprint(Token::of(&key), &outlined)).is_ok() {
            continue;
        }
        let Some(record) = engine.get(slot, &key)? else { continue };
        bytes += key.len() + codec::encoded_len(&record);
        records.push((key.clone(), record));
        if bytes >= page_bytes {
            return Ok((records, Reach::Key(key)));
        }
    }
    if planted(Mutant::PageEndsCopy) {
        return Ok((records, until.clone()));
    }
    Ok((records, reach.min(until.clone())))
}
