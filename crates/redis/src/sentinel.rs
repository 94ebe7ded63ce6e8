//! Sentinel: which node the clients of a master's name should use.
//!
//! Any node can carry out any command. But clients drop their connections whenever an answer differs from the last
//! one, so all nodes have to name the same node. The name counts as a key. Its *candidates* are its owners, and then
//! the other members. The *master* is the first candidate that has had no failure for a minute.
//!
//! A node that was asked for a name checks its first candidates. One *fails* while it doesn't answer in time, or says
//! that it is unfit. After two seconds of that, the node notes a failure, by the ring's time. Each check and each answer
//! has the latest failure of each member. So the candidates pass it on to all nodes that check them, and these agree.
//!
//! A node that hears from no other one is cut off, or was paused. It then blames only itself.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::layout::{Layout, Standing};
use thrifty_core::ring::node::{Moment, NodeId};

/// The longest time between two steps, while the Sentinel [is in use](Sentinel::is_in_use).
pub const TICK: Duration = Duration::from_millis(100);

/// How often a candidate is checked. It is also the longest wait for the first answers.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// A later answer counts as none.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a member may fail before that is noted.
pub const DOWN_AFTER: Duration = Duration::from_secs(2);

/// For this long after its last failure, a member is the master only if all others have had one, too.
pub const RETURN_AFTER_MS: u64 = 60_000;

/// A member counts as down for this long after its last failure, because the news of the next one may be under way.
const DOWN_FOR_MS: u64 = 1_500;

/// So many candidates that work are checked, so that the successor is known to work, and the news has two ways.
const CHECKED: usize = 3;

/// A node closes its connections so long after it went down, if it still fails. All nodes name another master by then,
/// and the checks of its former process have timed out.
const CLOSE_AFTER: Duration = Duration::from_secs(2);

/// A node takes part for this long after another one has checked it.
const IN_USE_FOR: Duration = Duration::from_secs(10);

/// The most names whose switches a node announces. Those that were asked for last stay.
pub const MOST_NAMES: usize = 256;

/// The longest name.
pub const MAX_NAME_BYTES: usize = 256;

/// Whether a master can have this name. Clients split an announcement at its spaces, so with several words, one client
/// could choose the address that the others read there.
pub fn is_name(name: &[u8]) -> bool {
    // JavaScript takes the last one for a space, too.
    let is_separator = |char: char| char.is_whitespace() || char.is_control() || char == '\u{feff}';
    let is_one_word = str::from_utf8(name).is_ok_and(|text| !text.contains(is_separator));
    is_one_word && (1..=MAX_NAME_BYTES).contains(&name.len())
}

/// The latest failure of each member, in milliseconds of the ring's time.
pub type Failures = BTreeMap<NodeId, u64>;

/// The answer to a check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Health {
    pub is_fit: bool,
    pub failures: Failures,
}

/// What a node knows of itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fitness {
    Fit,
    /// It isn't ready, is far from the others, or its disk hangs.
    Unfit,
    /// It leaves or stops.
    Going,
}

/// The time by a node's steady clock, and the ring's time.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    pub steady: Moment,
    pub ring_ms: u64,
}

/// What the driver has to do after a step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Send the [failures](Sentinel::failures) to a node. [`Sentinel::answered`] has to follow within [`CHECK_TIMEOUT`].
    Check(NodeId),
    /// Announce that a member is down, or no longer.
    Down(NodeId, bool),
    /// Announce that a name has another master.
    Switch { name: Bytes, from: NodeId, to: NodeId },
    /// Close the connections of this node's clients. Some ask for the master only when they connect.
    Close,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Sentinel {
    me: NodeId,
    /// Each with the master that it was last said to have. The one that was asked for last is at the end.
    names: VecDeque<(Bytes, Option<NodeId>)>,
    candidates: BTreeMap<NodeId, Candidate>,
    failures: Failures,
    down: BTreeSet<NodeId>,
    /// When the last check was sent that got an answer.
    heard_at: Option<Moment>,
    /// When it began to check anything.
    began: Option<Moment>,
    checked_at: Option<Moment>,
    unfit_since: Option<Moment>,
    close_at: Option<Moment>,
}

/// Another node that this one checks.
#[derive(Debug)]
struct Candidate {
    /// The check that has no answer yet.
    sent_at: Option<Moment>,
    next_at: Moment,
    /// Since when no check has found it fit.
    failing_since: Option<Moment>,
    /// Whether its last check has got no answer.
    is_silent: bool,
    /// Set until its first check has ended: how long the clients wait for that.
    awaited_until: Option<Moment>,
}

impl Sentinel {
    pub fn new(me: NodeId) -> Self {
        let (names, candidates, failures, down) = Default::default();
        let [heard_at, began, checked_at, unfit_since, close_at] = [None; 5];
        Sentinel { me, names, candidates, failures, down, heard_at, began, checked_at, unfit_since, close_at }
    }

    /// Whether it needs steps. A ring whose clients don't ask for a master pays nothing.
    pub fn is_in_use(&self, now: Moment) -> bool {
        !self.names.is_empty() || self.checked_at.is_some_and(|at| now < at + IN_USE_FOR)
    }

    /// A client asks for a name. Returns its master, unless further steps have to find that, or this node may have missed
    /// a switch.
    pub fn ask(&mut self, name: &Bytes, now: Moment) -> Option<NodeId> {
        let known =
            self.names.iter().position(|(other, _)| other == name).and_then(|at| self.names.remove(at));
        if self.names.len() >= MOST_NAMES {
            self.names.pop_front();
        }
        self.names.push_back(known.unwrap_or_else(|| (Bytes::copy_from_slice(name), None)));
        self.names.back()?.1.filter(|_| self.candidates.is_empty() || is_recent(self.heard_at, now))
    }

    /// The names that have a master.
    pub fn masters(&self) -> impl Iterator<Item = (&Bytes, NodeId)> {
        self.names.iter().filter_map(|(name, master)| Some((name, (*master)?)))
    }

    pub fn is_down(&self, id: NodeId) -> bool {
        self.down.contains(&id)
    }

    pub fn failures(&self) -> &Failures {
        &self.failures
    }

    /// Answers the check of another node.
    pub fn check(&mut self, failures: &Failures, fitness: Fitness, now: Now) -> Health {
        self.checked_at = Some(now.steady);
        self.hear(failures, now);
        if fitness == Fitness::Going {
            self.failures.insert(self.me, now.ring_ms);
        }
        Health { is_fit: fitness == Fitness::Fit, failures: self.failures.clone() }
    }

    fn hear(&mut self, failures: &Failures, now: Now) {
        for (id, at_ms) in failures.iter().filter(|_| !planted(Mutant::FailuresNotShared)) {
            let known = self.failures.entry(*id).or_default();
            *known = now.ring_ms.min(*at_ms).max(*known);
        }
    }

    /// Takes the answer to a check; `None` if there was none.
    pub fn answered(&mut self, from: NodeId, health: Option<Health>, now: Now) {
        health.iter().for_each(|health| self.hear(&health.failures, now));
        let Some(candidate) = self.candidates.get_mut(&from) else { return };
        let Some(sent_at) = candidate.sent_at.take() else { return };
        (candidate.awaited_until, candidate.is_silent) = (None, health.is_none());
        let Some(health) = health else { return };
        self.heard_at = self.heard_at.max(Some(sent_at));
        candidate.failing_since.take_if(|_| health.is_fit);
    }

    /// Does what is due. To be called after each input, and with each [`TICK`]. `is_dead` is what gossip says.
    pub fn step(
        &mut self,
        layout: &Layout,
        fitness: Fitness,
        is_dead: impl Fn(NodeId) -> bool,
        now: Now,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        self.note_failures(fitness, now);
        self.failures.retain(|_, at_ms| now.ring_ms < *at_ms + RETURN_AFTER_MS);
        let is_down = |(id, at_ms): (&NodeId, &u64)| (now.ring_ms < at_ms + DOWN_FOR_MS).then_some(*id);
        let down = BTreeSet::from_iter(self.failures.iter().filter_map(is_down));
        actions.extend(down.symmetric_difference(&self.down).map(|id| Action::Down(*id, down.contains(id))));
        if down.contains(&self.me) != self.down.contains(&self.me) {
            self.close_at = down.contains(&self.me).then_some(now.steady + CLOSE_AFTER);
        }
        self.down = down;
        actions.extend(self.check_candidates(layout, is_dead, now.steady).into_iter().map(Action::Check));
        let is_awaited = |id| self.candidates.get(&id).and_then(|it| it.awaited_until) > Some(now.steady);
        // If all are down, one that answers is best.
        let rank = |id: &NodeId| match self.down.contains(id) {
            true => (Some(&u64::MAX), self.candidates.get(id).is_some_and(|it| it.is_silent)),
            false => (self.failures.get(id), false),
        };
        for (name, master) in &mut self.names {
            if master.is_none() && candidates(layout, name).any(is_awaited) {
                continue;
            }
            let Some(to) = candidates(layout, name).min_by_key(rank) else { continue };
            let from = master.replace(to).filter(|from| *from != to);
            actions.extend(from.map(|from| Action::Switch { name: name.clone(), from, to }));
        }
        // After a restart or a pause, a node hears of a failure that is over.
        let still_fails =
            self.failures.get(&self.me).is_some_and(|at_ms| now.ring_ms < at_ms + DOWN_FOR_MS / 3);
        actions.extend(self.close_at.take_if(|at| now.steady >= *at && still_fails).map(|_| Action::Close));
        actions
    }

    fn note_failures(&mut self, fitness: Fitness, Now { steady: now, ring_ms }: Now) {
        let is_in_contact = is_recent(self.heard_at, now) || planted(Mutant::CutOffSentinelBlamesOthers);
        let is_cut_off = !is_in_contact && !is_recent(self.began, now) && !self.candidates.is_empty();
        for (id, candidate) in &mut self.candidates {
            if is_cut_off {
                candidate.failing_since = candidate.failing_since.map(|_| now);
            } else if is_in_contact && candidate.failing_since.is_some_and(|at| now >= at + DOWN_AFTER) {
                self.failures.insert(*id, ring_ms);
            }
        }
        let is_fit = fitness == Fitness::Fit && !is_cut_off;
        self.unfit_since = (!is_fit).then(|| self.unfit_since.unwrap_or(now));
        if fitness == Fitness::Going || self.unfit_since.is_some_and(|at| now >= at + DOWN_AFTER) {
            self.failures.insert(self.me, ring_ms);
        }
    }

    /// Chooses the candidates to check, and returns those that are due.
    fn check_candidates(
        &mut self,
        layout: &Layout,
        is_dead: impl Fn(NodeId) -> bool,
        now: Moment,
    ) -> Vec<NodeId> {
        let works = |id: &NodeId| {
            !self.failures.contains_key(id) && self.candidates.get(id).is_none_or(|it| !it.is_silent)
        };
        let mut chosen = BTreeSet::new();
        for (name, _) in &self.names {
            let mut working = 0;
            chosen.extend(candidates(layout, name).take_while(|id| {
                let is_wanted = working < CHECKED;
                working += usize::from(works(id));
                is_wanted
            }));
        }
        chosen.remove(&self.me);
        self.candidates.retain(|id, it| chosen.contains(id) || it.sent_at.is_some());
        if self.candidates.is_empty() {
            self.began = Some(now);
        }
        let is_due = |id: &NodeId| {
            let candidate = self.candidates.entry(*id).or_insert_with(|| Candidate {
                sent_at: None,
                next_at: now,
                failing_since: is_dead(*id).then(|| now.saturating_sub(DOWN_AFTER)),
                is_silent: false,
                awaited_until: Some(now + CHECK_EVERY),
            });
            let is_due = candidate.sent_at.is_none() && now >= candidate.next_at;
            if is_due {
                (candidate.sent_at, candidate.next_at) = (Some(now), now + CHECK_EVERY);
                candidate.failing_since.get_or_insert(now);
            }
            is_due
        };
        chosen.into_iter().filter(is_due).collect()
    }
}

/// Whether the check after one from that time could still be answered.
fn is_recent(at: Option<Moment>, now: Moment) -> bool {
    at.is_some_and(|at| now < at + CHECK_EVERY + CHECK_TIMEOUT)
}

/// The candidates for a name, the best one first.
fn candidates(layout: &Layout, name: &[u8]) -> impl Iterator<Item = NodeId> {
    let segment = layout.segment(name);
    let others = layout.members.iter().filter(|it| it.standing == Standing::Staying).map(|it| it.id);
    let others = others.filter(move |id| layout.current_owners(segment).all(|owner| owner != *id));
    layout.current_owners(segment).chain(others)
}
