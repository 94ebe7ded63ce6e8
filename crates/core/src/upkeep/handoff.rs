//! A node's part in a Dual layout: it copies the segments that it gains, and offers records that only it may hold.
//!
//! [`Puller`] decides which owner is asked for which segments, and [`Leaver`] what is offered to whom. The driver drops
//! [`gather`] when another layout is installed.

use super::obstacles::Obstacles;
use super::pull::{Gathered, differing, distant, pull_all};
use super::{Driver, Event, Progress, Setback, keep_pulled, mend, sleep};
use crate::coordinator::Operation;
use crate::mutants::{Mutant, planted};
use crate::replica::handoff::{Leaver, Offer, Puller};
use crate::replica::leftovers::NextStep;
use crate::request::question::{Answer, Question};
use crate::ring::layout::{Layout, Phase, Standing};
use crate::ring::node::{Liveness, NodeId};
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Layout {
    /// Whether the ring waits until this node has [gathered](gather). A ring with logs also waits in a ReadNew, until
    /// the node has its [arrivals](Layout::arrivals) complete on disk.
    pub fn awaits_gathering(&self, me: NodeId) -> bool {
        let gives = || self.is_leaving(me) || self.offers_any(me);
        match self.phase {
            Phase::Stable => self.is_participant(me),
            Phase::Dual => gives() || self.checks(me).next().is_some() || self.all_pullers().contains(&me),
            Phase::ReadNew => self.arrivals(me).next().is_some(),
        }
    }

    fn is_leaving(&self, me: NodeId) -> bool {
        self.member(me).is_some_and(|member| member.standing == Standing::Leaving)
    }
}

/// Gathers the segments that this node gains in the Dual `layout`, offers those of which it is a surplus owner, and
/// checks those that lose a copy. If it leaves, it only offers. Returns `false` if it can't.
pub async fn gather(node: &impl Driver, layout: &Layout, progress: &Arc<Progress>) -> bool {
    let me = node.replica().id();
    if node.replica().is_healing() {
        return false;
    }
    if layout.is_leaving(me) {
        return offer_all(node, layout, progress).await;
    }
    let mut puller = Puller::new(layout.pulls(me), node.settings().retry_after);
    progress.total.store(puller.total() as u64, Ordering::Relaxed);
    if compare_leftovers(node, layout, progress).await.is_err() {
        return false;
    }
    let Gathered { sources, keys } = pull_all(node, layout, &mut puller, progress).await;
    let (slots, mut obstacles) = (puller.completed().collect(), Obstacles::default());
    while let Err(setback) = mend::mend_gathered(node, layout, &slots).await {
        if node.replica().is_full() {
            return false;
        }
        if obstacles.failed(me, setback.to_string(), node.now()) {
            node.report(Event::Hindered(None, &setback));
        }
        sleep(node, node.settings().retry_after).await;
    }
    // If this node is full, the proposer completes the change without giving it more segments.
    let kept = puller.is_complete() && (planted(Mutant::GatheredUnsynced) || keep_pulled(node).await.is_ok());
    if kept {
        node.report(Event::Received { keys, sources: sources.len() });
    }
    kept && offer_all(node, layout, progress).await && check(node, layout, progress).await
}

/// Compares the [leftovers](crate::replica::leftovers) of an earlier attempt to join. Returns only if there is nothing
/// to keep. Otherwise it waits for the layout with the old slots, which ends it.
async fn compare_leftovers(node: &impl Driver, layout: &Layout, progress: &Progress) -> Result<(), Setback> {
    let Some(mut leftovers) = node.replica().leftovers(node.settings().page_bytes) else { return Ok(()) };
    node.report(Event::ComparesLeftovers);
    let mut answer = None;
    loop {
        let down = node.census(layout).down;
        let step = node.with_replica(move |replica| {
            replica.compare_leftovers(&mut leftovers, answer, &down).map(|next| (leftovers, next))
        });
        let next;
        (leftovers, next) = step.await?;
        answer = match next {
            NextStep::Again => None,
            NextStep::Ask(owner, question) => Some(node.ask(owner, question).await),
            NextStep::Resume => {
                node.report(Event::KeepsLeftovers);
                return std::future::pending().await;
            }
            NextStep::Gather => return Ok(()),
        };
        match answer {
            None | Some(Answer::Page(_)) => progress.step(),
            Some(_) => sleep(node, node.settings().retry_after).await,
        }
    }
}

/// Scrubs and mends if segments have fewer copies after this Dual, while their other owners still have them. It reads
/// all segments, because they share files. Returns `false` if another owner may have a copy that this node needs.
async fn check(node: &impl Driver, dual: &Layout, progress: &Arc<Progress>) -> bool {
    let census = node.census(dual);
    let is_needed = dual.checks(node.replica().id()).any(|segment| dual.loses_live_copy(segment, &census));
    if !is_needed || planted(Mutant::KeptCopiesUnchecked) {
        return true;
    }
    progress.total.fetch_add(dual.segments.get() as u64, Ordering::Relaxed);
    for segment in dual.segments.all() {
        if node.scrub(segment, progress).await.is_err()
            || !mend::mend_segment(node, segment).await.all_answered
        {
            node.report(Event::CheckFailed);
            return false;
        }
        progress.step();
        progress.done.fetch_add(1, Ordering::Relaxed);
    }
    true
}

/// In a ring with logs: scrubs if segments have fewer copies after this Dual, so that the sets can
/// [check](crate::sets::Input::Check) them. It reads all segments, because they share files. Returns `false` if it fails.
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

/// Offers the records that this node gives up to the owners that stay and lack them.
async fn offer_all(node: &impl Driver, layout: &Layout, progress: &Progress) -> bool {
    let (liveness, distant) = (|id| node.liveness(id), distant(node));
    // A distant owner gets offers only for segments that no other one can take.
    let unless_distant = |id| if distant.contains(&id) { Liveness::Down } else { liveness(id) };
    let mut leaver = Leaver::new(layout, node.replica().id(), unless_distant);
    while let Some(offer) = leaver.next_offer(liveness) {
        match carry_out(node, layout, &mut leaver, offer).await {
            Ok(()) => progress.step(),
            Err(setback) => {
                node.report(Event::Failed("offering records to an owner that stays", &setback));
                sleep(node, node.settings().retry_after).await;
            }
        }
    }
    leaver.is_complete()
}

async fn carry_out(
    node: &impl Driver,
    layout: &Layout,
    leaver: &mut Leaver,
    offer: Offer,
) -> Result<(), Setback> {
    let (epoch, page_bytes) = (layout.epoch, node.settings().page_bytes);
    match offer {
        Offer::Compare(heir, segments) => {
            let differing = differing(node, layout, heir, segments).await?;
            leaver.compared(differing.into_iter().map(|(segment, _)| segment).collect());
        }
        Offer::Read(segment, after) => {
            let page = node.with_replica(move |it| it.snapshot(epoch, segment, after.as_deref(), page_bytes));
            let page = page.await?;
            leaver.read(page.records, page.next);
        }
        Offer::Ask(heir, asks) => {
            let asks = asks.into_iter().map(|(key, ask)| async move {
                (key.clone(), node.ask(heir, Question::new(epoch, key, ask)).await)
            });
            let answers = join_all(asks).await;
            answers.iter().for_each(|(key, answer)| leaver.answered(key, answer));
            if answers.iter().any(|(_, answer)| matches!(answer, Answer::Silence | Answer::Unsent)) {
                return Err("no answer".into());
            }
        }
        Offer::Unlock(keys) => {
            join_all(keys.into_iter().map(|key| node.clean_up(key, Operation::Unlock))).await;
        }
    }
    Ok(())
}
