//! Collection of dead records: drives the core's [`Collector`] with packets instead of calls.
//!
//! A crash loses all of this state.

use crate::counts::Kind;
use crate::env::{Env, Index, MS, Micros, Packet, index_of};
use crate::node::Process;
use bytes::Bytes;
use thrifty_core::coordinator::Operation;
use thrifty_core::record::Version;
use thrifty_core::replica::Refusal;
use thrifty_core::replica::collection::{
    CollectionResult, CollectionTask, Collector, DeadKeys, Found, unless_written,
};
use thrifty_core::replica::engine::Engine;
use thrifty_core::ring::layout::Phase;
use thrifty_core::ring::node::Liveness;
use thrifty_core::ring::token::{Epoch, Segment};

/// How long a node waits after a round in which a request failed.
const PAUSE: Micros = 100 * MS;

/// The size of a list of dead records, in pages. Depending on the plan, a page holds one record or all.
const LIST_PAGES: usize = 100;

/// How much larger the list is in runs with transactions, each of which leaves a dead decision. Otherwise hundreds of
/// collecting layouts would follow each other for a minute, and each would end the rounds of repair.
const DECISIONS_BYTES: usize = 8 << 10;

/// The state of a node's collection.
#[derive(Default)]
pub(crate) struct Collecting {
    collector: Option<Collector>,
    /// The current round: the numbers of its requests, and the replies so far.
    round: Vec<(u64, Option<CollectionResult>)>,
    /// When requests without a reply count as failed.
    until: Micros,
    /// It sends no requests until then.
    rests_until: Micros,
    /// When it frees expired values the next time.
    frees_at: Micros,
}

impl Collecting {
    /// What it has found at this epoch and not collected yet.
    pub(crate) fn found(&self, epoch: Epoch) -> Found {
        let collector = self.collector.as_ref().filter(|collector| collector.layout().epoch == epoch);
        collector.map_or(Found::Nothing, Collector::found)
    }

    /// If the round is over, hands the replies to the collector. Returns whether the next round may start at once.
    fn end_round(&mut self, now: Micros) -> bool {
        if self.round.iter().any(|(_, answer)| answer.is_none()) {
            return false;
        }
        let answers: Vec<_> = std::mem::take(&mut self.round).into_iter().filter_map(|(_, a)| a).collect();
        let failed = answers.contains(&CollectionResult::Failed);
        if failed {
            self.rests_until = now + PAUSE;
        }
        self.collector.iter_mut().for_each(|collector| collector.answered(answers.clone()));
        !failed
    }
}

impl Process {
    /// Starts to look for dead records, or continues with those that were found, like the real server.
    pub(crate) fn collect(&mut self, env: &mut Env) {
        if !env.plan.collects {
            return;
        }
        if env.plan.frees && env.now >= self.collecting.frees_at {
            self.collecting.frees_at = env.now + env.plan.patience.collect_every.as_micros() as Micros;
            self.free_expired(env);
        }
        if env.now < self.collecting.rests_until {
            return;
        }
        if !self.collecting.round.is_empty() {
            if env.now < self.collecting.until {
                return;
            }
            self.collecting
                .round
                .iter_mut()
                .for_each(|(_, answer)| _ = answer.get_or_insert(CollectionResult::Failed));
            self.collecting.end_round(env.now);
            return;
        }
        let layout = self.layout();
        if let Some(collector) = &mut self.collecting.collector {
            collector.installed(layout);
        } else {
            let view = env.gossip.view(self.index, env.now);
            if layout.phase != Phase::Stable || layout.ids().any(|id| view.of(id) != Liveness::Up) {
                return;
            }
            let list_bytes =
                LIST_PAGES * env.plan.page_bytes + usize::from(env.plan.transacts) * DECISIONS_BYTES;
            self.collecting.collector = Some(Collector::look(self.id, layout, list_bytes));
        }
        self.ask_rounds(env);
    }

    /// Frees the space of expired values, like a server without room. It need not ask any other node.
    fn free_expired(&mut self, env: &mut Env) {
        let (layout, now_ms) = (self.layout(), self.expired_ms(env));
        for slot in layout.slots(self.id) {
            let keys =
                (0..env.plan.keys.len()).filter(|key| layout.segment(&env.plan.keys[*key]) == slot.segment);
            let keys: Vec<_> = keys.collect();
            let values = |process: &Self| -> Vec<(usize, Version)> {
                let head =
                    |key: usize| Some((key, process.replica.engine().head(slot, &env.plan.keys[key]).ok()??));
                let heads = keys.iter().filter_map(|key| head(*key));
                heads
                    .filter(|(_, head)| head.value_bytes.is_some())
                    .map(|(key, head)| (key, head.version))
                    .collect()
            };
            let before = values(self);
            if self.disk_fails() || self.replica.free_expired(slot, now_ms).is_err() {
                return;
            }
            let left = values(self);
            for (key, version) in before.into_iter().filter(|value| !left.contains(value)) {
                let account = env.checker.account(layout.ring, key);
                env.checker.frees(account, version, now_ms);
                env.count(Kind::FreedExpired);
            }
        }
    }

    /// Sends requests until another node has to reply, or there is nothing left to ask.
    fn ask_rounds(&mut self, env: &mut Env) {
        loop {
            let Some(collector) = &self.collecting.collector else { return };
            let (epoch, tasks) = (collector.layout().epoch, collector.tasks());
            if collector.forgotten().is_some() {
                self.collecting.collector = None;
                self.collecting.rests_until = env.now + env.plan.patience.collect_every.as_micros() as Micros;
            }
            if tasks.is_empty() {
                return;
            }
            self.collecting.until = env.now + 2 * env.plan.ask_timeout;
            for ask in tasks {
                let ask_id = env.fresh();
                env.note(|| format!("{} collects at {epoch} #{ask_id}: {ask:?}", self.index));
                let to = match &ask {
                    CollectionTask::Confirm(to, ..)
                    | CollectionTask::Installed(to)
                    | CollectionTask::Forget(to, ..) => *to,
                    CollectionTask::Page(..) | CollectionTask::Unlock(_) | CollectionTask::Sweep(_) => {
                        self.id
                    }
                };
                let answer = (to == self.id).then(|| self.answer_collector(epoch, ask.clone(), env));
                if answer.is_none() {
                    env.send(self.index, index_of(to), Packet::Collect { ask_id, epoch, ask });
                }
                self.collecting.round.push((ask_id, answer));
            }
            if !self.collecting.end_round(env.now) {
                return;
            }
        }
    }

    /// Handles a reply.
    pub(crate) fn collected(&mut self, ask_id: u64, answer: CollectionResult, env: &mut Env) {
        let Some(asked) = self.collecting.round.iter_mut().find(|(id, _)| *id == ask_id) else { return };
        asked.1 = Some(answer);
        if self.collecting.end_round(env.now) {
            self.ask_rounds(env);
        }
    }

    /// Handles a request of a node that collects.
    pub(crate) fn serve_collector(
        &mut self,
        from: Index,
        ask_id: u64,
        epoch: Epoch,
        ask: CollectionTask,
        env: &mut Env,
    ) {
        let answer = self.answer_collector(epoch, ask, env);
        if !self.has_failed() {
            env.send(self.index, from, Packet::Collected { ask_id, answer });
        }
    }

    fn answer_collector(&mut self, epoch: Epoch, ask: CollectionTask, env: &mut Env) -> CollectionResult {
        let now_ms = self.expired_ms(env);
        let answer = match ask {
            CollectionTask::Page(segment, after) => {
                let page = self.replica.snapshot(epoch, segment, after.as_deref(), env.plan.page_bytes);
                page.map(|page| CollectionResult::Page(page.records, now_ms))
            }
            CollectionTask::Unlock(key) => {
                env.count(Kind::CollectorUnlocked);
                self.clean_up(key, Operation::Unlock, env);
                Ok(CollectionResult::Done)
            }
            CollectionTask::Sweep(key) => {
                self.clean_up(key, Operation::Sweep, env);
                Ok(CollectionResult::Done)
            }
            CollectionTask::Confirm(..) | CollectionTask::Forget(..) if self.disk_fails() => {
                return CollectionResult::Failed;
            }
            CollectionTask::Confirm(_, segment, dead) => {
                let is_written = |key: &Bytes| self.requests.coordinator.is_written(key);
                let held = self.replica.confirm(epoch, segment, &dead, now_ms);
                held.map(|held| CollectionResult::Held(unless_written(&dead, held, is_written)))
            }
            CollectionTask::Installed(_) => self.replica.collects_at(epoch).map(|()| CollectionResult::Done),
            CollectionTask::Forget(_, segment, dead) => {
                self.forget(epoch, segment, &dead, env).map(|()| CollectionResult::Done)
            }
        };
        answer.unwrap_or(CollectionResult::Failed)
    }

    fn forget(
        &mut self,
        epoch: Epoch,
        segment: Segment,
        dead: &DeadKeys,
        env: &mut Env,
    ) -> Result<(), Refusal> {
        self.keep_mark();
        let layout = self.layout();
        let slot = layout.slot(self.id, segment).ok_or(Refusal::NotHeld(segment))?;
        let held = |(key, version): &&(Bytes, Version)| {
            let held = self.replica.engine().head(slot, key).expect("no engine fails here");
            held.is_some_and(|held| held.version == *version && held.promised.is_none())
        };
        let held: DeadKeys = dead.iter().filter(held).cloned().collect();
        self.replica.forget(epoch, segment, dead)?;
        env.note(|| format!("{} collected {held:?}", self.index));
        let owners: Vec<Index> = layout.current_owners(segment).map(index_of).collect();
        for (key, version) in held {
            let Some(key) = env.plan.keys.iter().position(|known| *known == key) else { continue };
            let account = env.checker.account(layout.ring, key);
            let expired = env.checker.forgets(account, version, &owners);
            env.count(if expired { Kind::ForgotExpired } else { Kind::Forgot });
        }
        Ok(())
    }
}
