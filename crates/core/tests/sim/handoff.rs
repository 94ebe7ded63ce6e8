//! Handoff: drives the core's [`Puller`] and [`Leaver`] with packets instead of calls.
//!
//! A crash loses all of this state. A node that restarts in the same Dual layout gathers its segments again.

use crate::counts::Kind;
use crate::env::{Env, Index, Micros, Packet, PageRefused, index_of};
use crate::no_data::Host;
use crate::node::Process;
use crate::transfer::{Step, Transfer};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use thrifty_core::coordinator::Operation;
use thrifty_core::replica::SnapshotPage;
use thrifty_core::replica::handoff::{Leaver, Offer, PullTask, Puller};
use thrifty_core::replica::leftovers::{Leftovers, NextStep};
use thrifty_core::request::question::{Answer, Question};
use thrifty_core::ring::layout::{Phase, Standing};
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::token::{Epoch, Segment};

/// How long a puller leaves an owner alone after a failure. It is short, because changes of the ring are what this
/// tests.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(10);

/// What a node does for the Dual layout of an epoch.
pub(crate) struct Handoff {
    epoch: Epoch,
    progress: u64,
    part: Part,
}

enum Part {
    /// It compares its leftovers, and waits for the answer of this number until then.
    Compare(Leftovers, u64, Micros),
    /// It gains segments.
    Pull(Puller, Vec<Transfer>),
    /// It leaves.
    Offer(Offering),
}

/// What a leaving node offers to the owners that stay.
struct Offering {
    leaver: Leaver,
    /// The requests whose replies it waits for, with the key that each is about. Comparisons are about none.
    awaited: BTreeMap<u64, Option<Bytes>>,
    until: Micros,
    /// It gives keys this long to be unlocked.
    rests_until: Micros,
}

impl Process {
    /// Starts what the layout asks of this node. Called when a layout is installed, and when the process starts.
    pub(crate) fn begin_handoff(&mut self, env: &mut Env) {
        // A page that arrives just now may be merged after the layout is installed.
        if let Some(Handoff { part: Part::Pull(_, transfers), .. }) = self.handoff.take() {
            self.overtaken = transfers;
        }
        let layout = self.layout();
        if layout.phase != Phase::Dual {
            return;
        }
        if env.plan.host(self.id) != Host::KeepsData {
            return self.membership.pull_ended(layout.epoch, true);
        }
        if self.replica.is_healing() {
            return self.membership.pull_ended(layout.epoch, false);
        }
        let leaves = layout.member(self.id).is_some_and(|member| member.standing == Standing::Leaving);
        let pulls = layout.pulls(self.id);
        let part = if leaves {
            let view = env.gossip.view(self.index, env.now);
            Part::Offer(Offering {
                leaver: Leaver::new(&layout, self.id, |id| view.of(id)),
                awaited: BTreeMap::new(),
                until: 0,
                rests_until: 0,
            })
        } else if pulls.is_empty() {
            // A simulated engine knows its damage without a check.
            if layout.checks(self.id).next().is_some() {
                self.membership.pull_ended(layout.epoch, true);
            }
            return;
        } else if let Some(leftovers) = self.replica.leftovers(env.plan.page_bytes) {
            Part::Compare(leftovers, 0, 0)
        } else {
            let again = self.disk.gathered_at.replace(layout.epoch) == Some(layout.epoch);
            env.count(if again { Kind::PullAgain } else { Kind::PullBegun });
            Part::Pull(Puller::new(pulls, RETRY_AFTER), Vec::new())
        };
        self.handoff = Some(Handoff { epoch: layout.epoch, progress: 0, part });
        self.continue_handoff(env);
    }

    /// Continues after time has passed or a reply has arrived: drops late transfers and sends the next requests.
    pub(crate) fn continue_handoff(&mut self, env: &mut Env) {
        let Some(mut handoff) = self.handoff.take() else { return };
        let ended = match &mut handoff.part {
            Part::Compare(_, _, until) if env.now < *until => None,
            Part::Compare(..) => return self.compare_leftovers(handoff, Answer::Silence, env),
            Part::Pull(puller, transfers) => self.continue_pull(puller, transfers, env),
            Part::Offer(offering) => self.continue_offer(offering, env),
        };
        match ended {
            None => self.handoff = Some(handoff),
            Some(complete) => {
                env.note(|| format!("{} ends its handoff for {}: {complete}", self.index, handoff.epoch));
                self.membership.pull_ended(handoff.epoch, complete);
            }
        }
    }

    /// Takes steps until an owner has to answer, or the comparison has ended.
    fn compare_leftovers(&mut self, mut handoff: Handoff, answer: Answer, env: &mut Env) {
        let Part::Compare(leftovers, ask_id, until) = &mut handoff.part else { return };
        if matches!(answer, Answer::Page(_)) {
            handoff.progress += 1;
            env.progress.entry(self.index).or_default().push(env.now);
            self.membership.pulled(handoff.epoch, handoff.progress);
        }
        let (view, mut answer) = (env.gossip.view(self.index, env.now), Some(answer));
        let mut step = || self.replica.compare_leftovers(leftovers, answer.take(), &|id| view.of(id));
        let next = std::iter::repeat_with(&mut step).find(|next| !matches!(next, Ok(NextStep::Again)));
        match next.expect("there is no last step").expect("the layout is that of the handoff") {
            NextStep::Ask(owner, Question { epoch, key, ask }) => {
                (*ask_id, *until) = (env.fresh(), env.now + env.plan.ask_timeout);
                env.send(self.index, index_of(owner), Packet::Ask { ask_id: *ask_id, epoch, key, ask });
            }
            NextStep::Resume => return env.count(Kind::Resumed),
            NextStep::Again | NextStep::Gather => return self.begin_handoff(env),
        }
        self.handoff = Some(handoff);
    }

    /// Returns `None` while the pull runs, then whether it is complete.
    fn continue_pull(
        &mut self,
        puller: &mut Puller,
        transfers: &mut Vec<Transfer>,
        env: &mut Env,
    ) -> Option<bool> {
        if puller.is_complete() {
            env.count(Kind::PullDone);
            self.sync(env);
            return Some(true);
        }
        if self.replica.is_full() {
            env.count(Kind::NoRoom);
            return Some(false);
        }
        self.start_transfers(puller, transfers, env);
        None
    }

    /// Ends the transfers that are late, and starts those that a puller wants.
    pub(crate) fn start_transfers(
        &mut self,
        puller: &mut Puller,
        transfers: &mut Vec<Transfer>,
        env: &mut Env,
    ) {
        let now = env.now;
        for late in transfers.extract_if(.., |transfer| transfer.is_late(now)) {
            env.count(Kind::PullLate);
            puller.ended(late.source, env.moment());
        }
        let view = env.gossip.view(self.index, env.now);
        for PullTask { source, segments } in puller.tasks(env.moment(), |id| view.of(id)) {
            match self.read_from(source, &segments, None, env.plan.page_timeout, env) {
                Some(transfer) => transfers.push(transfer),
                None => puller.ended(source, env.moment()),
            }
        }
    }

    /// Gives a page to the transfer of a puller that waits for it. Returns whether the page was taken, or `None` if no
    /// transfer waits for it.
    pub(crate) fn page_for_puller(
        &mut self,
        (puller, transfers): (&mut Puller, &mut Vec<Transfer>),
        ask_id: u64,
        page: &Result<SnapshotPage, PageRefused>,
        env: &mut Env,
    ) -> Option<bool> {
        let at = transfers.iter().position(|transfer| transfer.ask_id == ask_id)?;
        let source = transfers[at].source;
        let step = self.take_page(&mut transfers[at], page.as_ref().ok().cloned(), env);
        if let Step::Next(Some(segment)) | Step::Done(segment) = step {
            puller.received(source, segment);
        }
        if let Step::Failed | Step::Done(_) = step {
            transfers.remove(at);
            puller.ended(source, env.moment());
        }
        Some(!matches!(step, Step::Failed))
    }

    /// Handles a page or its refusal. Returns false if no handoff asked for it.
    pub(crate) fn page_for_handoff(
        &mut self,
        from: Index,
        ask_id: u64,
        page: &Result<SnapshotPage, PageRefused>,
        env: &mut Env,
    ) -> bool {
        if let Some(at) = self.overtaken.iter().position(|transfer| transfer.ask_id == ask_id) {
            let mut transfer = self.overtaken.remove(at);
            self.take_page(&mut transfer, page.as_ref().ok().cloned(), env);
            return true;
        }
        let Some(mut handoff) = self.handoff.take() else { return false };
        let mut found = false;
        if let Part::Pull(puller, transfers) = &mut handoff.part
            && let Some(is_taken) = self.page_for_puller((puller, transfers), ask_id, page, env)
        {
            found = true;
            if is_taken {
                handoff.progress += 1;
                env.progress.entry(self.index).or_default().push(env.now);
                self.membership.pulled(handoff.epoch, handoff.progress);
            }
        }
        self.handoff = Some(handoff);
        if let (true, Err(PageRefused::Stale(epoch))) = (found, page) {
            self.fetch(from, *epoch, env);
        }
        found
    }

    /// Returns `None` while the offer runs, then whether it is complete.
    fn continue_offer(&mut self, offering: &mut Offering, env: &mut Env) -> Option<bool> {
        if offering.until <= env.now {
            offering.awaited.clear();
        }
        let epoch = self.layout().epoch;
        while offering.awaited.is_empty() && offering.rests_until <= env.now {
            offering.until = env.now + env.plan.ask_timeout;
            let view = env.gossip.view(self.index, env.now);
            match offering.leaver.next_offer(|id| view.of(id)) {
                None => return Some(offering.leaver.is_complete()),
                Some(Offer::Read(segment, after)) => {
                    let Ok(page) =
                        self.replica.snapshot(epoch, segment, after.as_deref(), env.plan.page_bytes)
                    else {
                        return Some(false);
                    };
                    offering.leaver.read(page.records, page.next);
                }
                Some(Offer::Compare(heir, segments)) => {
                    let asked = self.ask_digests(heir, &segments, env);
                    offering.awaited.extend(asked.map(|ask_id| (ask_id, None)));
                }
                Some(Offer::Ask(heir, asks)) => {
                    env.counts.add(Kind::Offered, asks.len() as u64);
                    for (key, ask) in asks {
                        let ask_id = env.fresh();
                        offering.awaited.insert(ask_id, Some(key.clone()));
                        env.send(self.index, index_of(heir), Packet::Ask { ask_id, epoch, key, ask });
                    }
                }
                Some(Offer::Unlock(keys)) => {
                    env.counts.add(Kind::LeaverUnlocked, keys.len() as u64);
                    offering.rests_until = env.now + env.plan.ask_timeout;
                    keys.into_iter().for_each(|key| self.clean_up(key, Operation::Unlock, env));
                }
            }
        }
        None
    }

    /// Handles the list of segments that differ on an owner that stays. Returns false if no handoff asked for it.
    pub(crate) fn compared_for_handoff(&mut self, ask_id: u64, differing: &[Segment]) -> bool {
        let Some(Handoff { part: Part::Offer(offering), .. }) = &mut self.handoff else { return false };
        let found = offering.awaited.remove(&ask_id).is_some();
        if found {
            offering.leaver.compared(differing.to_vec());
        }
        found
    }

    /// Handles the reply of an owner about a key or a page of keys. Returns false if no handoff asked for it.
    pub(crate) fn answer_for_handoff(&mut self, ask_id: u64, answer: &Answer, env: &mut Env) -> bool {
        let is_awaited =
            |it: &mut Handoff| matches!(it.part, Part::Compare(_, awaited, _) if awaited == ask_id);
        if let Some(handoff) = self.handoff.take_if(is_awaited) {
            self.compare_leftovers(handoff, answer.clone(), env);
            return true;
        }
        let Some(Handoff { part: Part::Offer(offering), .. }) = &mut self.handoff else { return false };
        let Some(Some(key)) = offering.awaited.remove(&ask_id) else { return false };
        offering.leaver.answered(&key, answer);
        true
    }

    /// Asks an owner which of these segments differ from this node's. Returns the number of the request.
    pub(crate) fn ask_digests(&self, owner: NodeId, segments: &[Segment], env: &mut Env) -> Option<u64> {
        let epoch = self.layout().epoch;
        let digest = |segment: &Segment| Some((*segment, self.replica.digest(epoch, *segment).ok()?));
        let segments = segments.iter().map(digest).collect::<Option<Vec<_>>>()?;
        let ask_id = env.fresh();
        env.send(self.index, index_of(owner), Packet::Compare { ask_id, epoch, segments });
        Some(ask_id)
    }
}
