//! Divides the commands of a read into *steps*, and decides whether these run one after the other.
//!
//! A step is a `MULTI`, a script, a command for several keys, or all adjacent commands for one key. It may go on in the
//! next read, because a client doesn't choose where the network divides its commands. Two rules keep all of the order:
//!
//! - While a connection has [few](FEW_STEPS) unanswered steps, each waits for all earlier ones.
//! - If few steps arrive together, each waits for those before it among them, whatever arrives later. This doesn't hold
//!   on a [crowded](CROWD) connection. Its replies leave in order, so each such chain would hold up all its callers.
//!
//! All other steps wait only as their [stages](super::stages) say.

use super::stages::Stage;
use super::{Node, Pipeline, Task};
use crate::action::{Action, Watched};
use crate::reply::Version;
use bytes::Bytes;
use std::hash::BuildHasher;
use thrifty_core::quick::Quick;

/// The most steps that run one after the other. That is enough to store something, to index it, to count it and to
/// release its lock, and costs at most three more round trips.
pub(super) const FEW_STEPS: u64 = 4;

/// A connection with more unanswered steps is *crowded*: it carries a long pipeline, or the commands of many callers.
pub(super) const CROWD: u64 = 2 * FEW_STEPS;

/// It stays crowded for so many further steps. Many callers get their replies at once, and send their next commands one
/// by one.
pub(super) const CROWD_MEMORY: u64 = 4 * CROWD;

/// What has arrived in the present read. The order of a command also depends on those after it, so none has a slot yet.
pub(super) enum Arrived<N: Node> {
    /// A task with its name and its memory.
    One(Task<N::Listing>, &'static str, usize, Version),
    /// The tasks of a `MULTI`, and its watched keys.
    Multi(Vec<(Task<N::Listing>, usize)>, Vec<(Bytes, Watched)>, Version),
    Login(N::User),
}

/// See the module's documentation.
#[derive(Clone, Copy, Default)]
pub(super) struct Step {
    /// Counts the steps of its connection.
    pub(super) number: u64,
    pub(super) stage: Stage,
    /// Its first slot.
    pub(super) start: u64,
    /// It waits for the commands from this slot up to its own.
    pub(super) follows: u64,
}

/// What a connection remembers of its earlier steps.
#[derive(Default)]
pub(super) struct Steps {
    /// The hash of the last step's key, if commands of the next read can join that step. The key itself would keep the
    /// whole buffer of its read.
    open_key: Option<u64>,
    hasher: Quick,
    /// The connection is crowded before the step with this number.
    crowded_until: u64,
}

impl Steps {
    fn hash(&self, key: &[u8]) -> u64 {
        self.hasher.hash_one(key)
    }
}

/// The first step of what has arrived, or else one item that concerns no key.
struct Span<'a> {
    items: usize,
    /// `None` if it is no step.
    stage: Option<Stage>,
    key: Option<&'a Bytes>,
}

impl<L> Task<L> {
    /// `None` unless it is a command for keys.
    #[inline]
    fn stage(&self) -> Option<Stage> {
        let Task::Command(command) = self else { return None };
        Some(command.stage)
    }

    /// The memory that it needs, if its command takes so many bytes.
    #[inline]
    fn memory(&self, bytes: usize) -> usize {
        if let Task::Done(reply) = self { reply.bytes() } else { bytes }
    }
}

impl<N: Node> Arrived<N> {
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        match self {
            Arrived::One(task, _, bytes, _) => task.memory(*bytes),
            Arrived::Multi(tasks, ..) => tasks.iter().map(|(task, bytes)| task.memory(*bytes)).sum(),
            Arrived::Login(_) => 0,
        }
    }

    #[inline]
    fn stage(&self) -> Option<Stage> {
        match self {
            Arrived::One(task, ..) => task.stage(),
            Arrived::Multi(tasks, watched, _) => {
                let lowest = tasks.iter().filter_map(|(task, _)| task.stage()).min();
                let of_watches = (!watched.is_empty()).then_some(Stage::Read);
                lowest.map(|stage| stage.max(Stage::Transaction)).or(of_watches)
            }
            Arrived::Login(_) => None,
        }
    }

    /// Its key, if it is a command that can use no other one.
    #[inline]
    fn only_key(&self) -> Option<&Bytes> {
        let Arrived::One(Task::Command(command), ..) = self else { return None };
        let may_use_others = matches!(command.first.action, Action::Run(_) | Action::Across(_));
        (!may_use_others && command.others.is_empty()).then_some(&command.first.key)
    }

    /// Whether it has its reply already. The commands around it count as adjacent.
    #[inline]
    fn is_done(&self) -> bool {
        matches!(self, Arrived::One(Task::Done(_), ..))
    }
}

#[inline]
fn first_span<N: Node>(arrived: &[Arrived<N>]) -> Option<Span<'_>> {
    let (first, rest) = arrived.split_first()?;
    let mut span = Span { items: 1, stage: first.stage(), key: first.only_key() };
    if span.key.is_none() {
        return Some(span);
    }
    for next in rest {
        if next.only_key() == span.key {
            span.stage = span.stage.min(next.stage());
        } else if !next.is_done() {
            break;
        }
        span.items += 1;
    }
    Some(span)
}

fn has_few_steps<N: Node>(mut arrived: &[Arrived<N>]) -> bool {
    let mut steps = 0;
    while let Some(span) = first_span(arrived) {
        steps += u64::from(span.stage.is_some());
        if steps > FEW_STEPS {
            return false;
        }
        arrived = &arrived[span.items..];
    }
    true
}

impl<N: Node> Pipeline<N> {
    /// Gives all that has arrived its slots and its groups.
    pub(super) fn add_steps(&mut self) {
        let mut arrived = std::mem::take(&mut self.arrived);
        self.arrived_bytes = 0;
        self.replies.slots.reserve(arrived.len());
        self.grouping.groups.reserve(arrived.len());
        let is_short = has_few_steps(&arrived);
        let is_crowded = self.grouping.step.number < self.steps.crowded_until;
        let chain = (is_short && !is_crowded).then_some(self.replies.slots.end());
        let mut rest = arrived.drain(..);
        while let Some(Span { items, stage, key }) = first_span(rest.as_slice()) {
            match stage {
                Some(stage) => {
                    self.begin_step(stage, key, chain);
                    if items == rest.len() {
                        self.steps.open_key = key.map(|key| self.steps.hash(key));
                    }
                }
                None if rest.as_slice()[0].is_done() => {}
                None => self.steps.open_key = None,
            }
            // A command that joined an earlier request would overtake the steps between them.
            if is_short {
                self.grouping.close();
            }
            for item in rest.by_ref().take(items) {
                self.add_arrived(item);
            }
        }
        drop(rest);
        self.arrived = arrived;
        self.note_unanswered_steps();
    }

    /// The next commands are a step of this stage, or go on with the last one. It follows all from the slot `chain` on.
    #[inline]
    fn begin_step(&mut self, stage: Stage, key: Option<&Bytes>, chain: Option<u64>) {
        if let Some(open_key) = self.steps.open_key.take()
            && key.is_some_and(|key| self.steps.hash(key) == open_key)
        {
            return self.continue_step(stage);
        }
        let number = self.grouping.step.number + 1;
        let start = self.replies.slots.end();
        self.grouping.step = Step { number, stage, start, follows: chain.unwrap_or(start) };
    }

    /// Without this, each `DEL k, HSET k` that lies in two reads would add two waves to its pipeline.
    fn continue_step(&mut self, stage: Stage) {
        let step = &mut self.grouping.step;
        if stage >= step.stage {
            return;
        }
        step.stage = stage;
        let groups = &mut self.grouping.groups;
        for number in (groups.start()..groups.end()).rev() {
            if groups[number].wait.step != step.number {
                break;
            }
            groups[number].wait.lower_to(stage);
        }
        self.waiting.look_again();
    }

    fn note_unanswered_steps(&mut self) {
        let groups = &self.grouping.groups;
        let Some(oldest) = groups.get(groups.start()) else { return };
        let last = self.grouping.step.number;
        let unanswered = last + 1 - oldest.wait.step;
        if unanswered > CROWD {
            self.steps.crowded_until = last + CROWD_MEMORY;
        }
        if unanswered > FEW_STEPS {
            self.waiting.allow_overtaking_before(groups.end());
        }
    }
}
