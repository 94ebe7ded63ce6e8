//! Gets the snapshots of one moment from all members: rules 2 and 3.

use super::{Driver, Refused, drop_all};
use crate::mutants::{Mutant, planted};
use crate::replica::snapshots::{BARRIER, Priority, SnapshotAnswer, SnapshotAsk, SnapshotId};
use crate::request::quorum::{Consistency, OwnerSet, Owners, all_meet};
use crate::request::sources;
use crate::ring::layout::Layout;
use crate::ring::node::NodeId;
use futures_util::future::{Either, select};
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

/// How long the slowest members are waited for, if a majority has answered and no barrier is in the way.
const PATIENCE: Duration = Duration::from_millis(200);

/// The pause before the nodes are asked again whether their tails have drained. All writes wait meanwhile.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How often they are asked at most. That takes longer than a node waits for its tails.
const MAX_DRAIN_POLLS: u32 = 500;

/// Makes one attempt. Returns the snapshots that count, which cover all segments.
pub async fn take(
    driver: &impl Driver,
    layout: &Layout,
    priority: Priority,
) -> Result<BTreeMap<NodeId, SnapshotId>, Refused> {
    let sets = owner_sets(layout);
    // This opens the connections, and no barrier has to wait for a member that is down.
    let ready = ask_all(driver, &sets, layout.ids().map(|node| (node, SnapshotAsk::Ping)), PATIENCE).await;
    check(&sets, &ready)?;

    let raise = SnapshotAsk::Raise(layout.ring, layout.epoch, priority);
    let raised = raise_all(driver, &sets, &ready, &raise).await;
    let mut ids = BTreeMap::from_iter(raised.iter().filter_map(|(node, answer)| match answer {
        Ok(SnapshotAnswer::Raised(id)) => Some((*node, *id)),
        _ => None,
    }));

    let asks = ids.iter().map(|(node, id)| (*node, SnapshotAsk::Lift(*id)));
    let mut lifted = ask_all(driver, &sets, asks, PATIENCE).await;
    if planted(Mutant::LateBarrierCounted) {
        for node in layout.ids().filter(|node| !raised.contains_key(node)) {
            if let Ok(SnapshotAnswer::Raised(id)) = driver.ask(node, raise.clone()).await {
                ids.insert(node, id);
                lifted.insert(node, driver.ask(node, SnapshotAsk::Lift(id)).await);
            }
        }
    }
    ids.retain(|node, _| matches!(lifted.get(node), Some(Ok(_))));
    if let Err(why) = check(&sets, &raised).and_then(|()| check(&sets, &lifted)) {
        drop_all(driver, &ids).await;
        return Err(why);
    }
    Ok(ids)
}

/// Raises the barriers of the nodes that are `ready`. Leaves out the answers of those whose tails have not drained.
///
/// Each round asks all nodes. That renews their barriers, and lets them replace a snapshot that a late entry has spoiled.
async fn raise_all(driver: &impl Driver, sets: &[OwnerSet], ready: &Answers, raise: &SnapshotAsk) -> Answers {
    let is_draining = |answer: &Result<_, _>| matches!(answer, Ok(SnapshotAnswer::Done));
    let mut polls = 0;
    let mut enough_since = None;
    loop {
        let asks = agreeing(ready).map(|node| (node, raise.clone()));
        // The other half of a barrier's time is for the next request.
        let mut answers = ask_all(driver, sets, asks, BARRIER / 2).await;
        let may_succeed = check(sets, &answers).is_ok();
        let draining = answers.extract_if(.., |_, answer| is_draining(answer)).count();
        if draining == 0 || !may_succeed || polls == MAX_DRAIN_POLLS {
            return answers;
        }
        // A node that is cut off from its leader never drains.
        let now = driver.now();
        enough_since = check(sets, &answers).is_ok().then(|| enough_since.unwrap_or(now));
        if enough_since.is_some_and(|since| now >= since + BARRIER / 2) {
            return answers;
        }
        polls += 1;
        driver.sleep_until(now + DRAIN_POLL_INTERVAL).await;
    }
}

/// The different owner sets of all segments. There are few, so checking them takes no time from a barrier.
fn owner_sets(layout: &Layout) -> Vec<OwnerSet> {
    let all = layout.segments.all().flat_map(|segment| sources::sets(layout, segment));
    let different = BTreeSet::from_iter(all.map(|set| Owners::from(set.owners())));
    different.into_iter().map(OwnerSet::new).collect()
}

type Answers = BTreeMap<NodeId, Result<SnapshotAnswer, Refused>>;

fn agreeing(answers: &Answers) -> impl Iterator<Item = NodeId> {
    answers.iter().filter(|(_, answer)| answer.is_ok()).map(|(node, _)| *node)
}

/// Asks all at once. Waits for all answers, but after `patience` only until they are enough.
async fn ask_all(
    driver: &impl Driver,
    sets: &[OwnerSet],
    asks: impl Iterator<Item = (NodeId, SnapshotAsk)>,
    patience: Duration,
) -> Answers {
    let ask = |(node, ask)| async move { (node, driver.ask(node, ask).await) };
    let (mut pending, mut answers) = (FuturesUnordered::from_iter(asks.map(ask)), Answers::new());
    let mut timer = pin!(driver.sleep_until(driver.now() + patience));
    while let Either::Left((Some((node, answer)), _)) = select(pending.next(), timer.as_mut()).await {
        answers.insert(node, answer);
    }
    // A barrier that has run out still counts if no write has come.
    while check(sets, &answers).is_err()
        && let Some((node, answer)) = pending.next().await
    {
        answers.insert(node, answer);
    }
    answers
}

/// Fails unless a majority of each owner set has agreed.
fn check(sets: &[OwnerSet], answers: &Answers) -> Result<(), Refused> {
    let are_enough = |counts: &dyn Fn(NodeId) -> bool| all_meet(sets, Consistency::Quorum, counts);
    if are_enough(&|node| matches!(answers.get(&node), Some(Ok(_)))) {
        return Ok(());
    }
    let is_final = !are_enough(&|node| !matches!(answers.get(&node), Some(Err(Refused::ForGood(_)))));
    let refusals = answers.iter().filter_map(|(node, answer)| Some((node, answer.as_ref().err()?)));
    let cause = refusals.max_by_key(|(_, why)| matches!(why, Refused::ForGood(_)) == is_final);
    let cause = cause.map(|(node, why)| format!(" (node {node:.8}: {why})")).unwrap_or_default();
    let why = format!("too few nodes took a snapshot{cause}");
    Err(if is_final { Refused::ForGood(why) } else { Refused::ForNow(why) })
}
