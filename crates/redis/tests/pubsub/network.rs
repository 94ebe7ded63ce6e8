//! The calls between nodes, and the faults. Nodes have the ids from 1 on.

use check::rng::Rng;
use std::ops::Range;
use std::time::Duration;
use thrifty_core::ring::node::{Moment, NodeId};

/// Time passes in such steps.
pub(crate) const STEP: Duration = Duration::from_millis(5);

pub(crate) const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// The kind of a node's fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Trouble {
    /// Its process has ended, so calls to it fail at once. It starts again afterwards.
    Killed,
    /// The same, but calls to it get no answer.
    Vanished,
    Paused,
    CutOff,
    /// Nothing passes from it to this node.
    CutFrom(NodeId),
    /// Its messages take so much longer.
    Slow(Duration),
    /// A third of its calls fail, before or after they have arrived.
    Lossy,
}

#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) node: NodeId,
    pub(crate) trouble: Trouble,
    pub(crate) during: Range<Moment>,
}

/// A call with the question `Q` and the answer `A`.
struct Call<Q, A> {
    from: NodeId,
    to: NodeId,
    sent_at: Moment,
    /// Whether its caller still waits.
    is_awaited: bool,
    due: Moment,
    state: State<Q, A>,
}

enum State<Q, A> {
    Asking(Q),
    Answering(Option<A>),
    Ended,
}

/// The end of a call: its caller, the node that was called, when that was, and the answer.
pub(crate) type Ended<A> = (NodeId, NodeId, Moment, Option<A>);

pub(crate) struct Network<Q, A> {
    pub(crate) now: Moment,
    pub(crate) rng: Rng,
    pub(crate) faults: Vec<Fault>,
    timeout: Duration,
    calls: Vec<Call<Q, A>>,
}

impl Fault {
    pub(crate) fn ends_process(&self) -> bool {
        matches!(self.trouble, Trouble::Killed | Trouble::Vanished)
    }
}

impl<Q, A> Network<Q, A> {
    pub(crate) fn new(seed: u64, timeout: Duration) -> Self {
        Network { now: ms(10_000), rng: Rng::new(seed), faults: Vec::new(), timeout, calls: Vec::new() }
    }

    /// Its faults as text.
    pub(crate) fn history(&self) -> String {
        Vec::from_iter(self.faults.iter().map(|it| format!("{} {:?} {:?}", it.node.0, it.trouble, it.during)))
            .join(", ")
    }

    /// A random id from 1 to `nodes`.
    pub(crate) fn any_of(&mut self, nodes: u128) -> NodeId {
        NodeId(1 + u128::from(self.rng.below(nodes as u64)))
    }

    /// A time in this range of milliseconds.
    pub(crate) fn time(&mut self, range: Range<u64>) -> Duration {
        STEP * (self.rng.range(range.start, range.end) / STEP.as_millis() as u64) as u32
    }

    /// The present troubles of a node.
    pub(crate) fn troubles(&self, node: NodeId) -> impl Iterator<Item = Trouble> {
        self.faults
            .iter()
            .filter(move |it| it.node == node && it.during.contains(&self.now))
            .map(|it| it.trouble)
    }

    pub(crate) fn is_dead(&self, node: NodeId) -> bool {
        self.troubles(node).any(|it| matches!(it, Trouble::Killed | Trouble::Vanished))
    }

    pub(crate) fn runs(&self, node: NodeId) -> bool {
        !self.is_dead(node) && self.troubles(node).all(|it| it != Trouble::Paused)
    }

    fn passes(&self, from: NodeId, to: NodeId) -> bool {
        let is_cut = |it| it == Trouble::CutOff || it == Trouble::CutFrom(to);
        self.runs(to) && !self.troubles(from).any(is_cut) && self.troubles(to).all(|it| it != Trouble::CutOff)
    }

    fn delay(&mut self, ends: [NodeId; 2]) -> Duration {
        let slow = |it| if let Trouble::Slow(by) = it { by } else { Duration::ZERO };
        self.time(0..15) + ends.into_iter().flat_map(|node| self.troubles(node)).map(slow).sum::<Duration>()
    }

    fn loses(&mut self, ends: [NodeId; 2]) -> bool {
        ends.into_iter().flat_map(|node| self.troubles(node)).any(|it| it == Trouble::Lossy)
            && self.rng.below(6) == 0
    }

    pub(crate) fn call(&mut self, from: NodeId, to: NodeId, question: Q) {
        let is_refused = self.loses([from, to]) || self.troubles(to).any(|it| it == Trouble::Killed);
        let state = if is_refused { State::Answering(None) } else { State::Asking(question) };
        let due = self.now + self.delay([from, to]);
        self.calls.push(Call { from, to, sent_at: self.now, is_awaited: true, due, state });
    }

    /// Lets a step of time pass. As with TCP, a question may still arrive after its caller has given up.
    pub(crate) fn step(
        &mut self,
        mut answer: impl FnMut(NodeId, NodeId, Q, Moment) -> Option<A>,
    ) -> Vec<Ended<A>> {
        self.now += STEP;
        let mut ended = Vec::new();
        for mut call in std::mem::take(&mut self.calls) {
            let Call { from, to, sent_at, .. } = call;
            call.is_awaited &= !self.is_dead(from);
            call.state = match call.state {
                State::Asking(_) if self.is_dead(to) => State::Ended,
                State::Asking(question) if self.now >= call.due && self.passes(from, to) => {
                    call.due = self.now + self.delay([from, to]);
                    State::Answering(answer(from, to, question, self.now).filter(|_| !self.loses([from, to])))
                }
                State::Answering(answer) if self.now >= call.due && self.passes(to, from) => {
                    ended.extend(std::mem::take(&mut call.is_awaited).then_some((from, to, sent_at, answer)));
                    State::Ended
                }
                waiting => waiting,
            };
            if self.now >= sent_at + self.timeout && self.runs(from) && std::mem::take(&mut call.is_awaited) {
                ended.push((from, to, sent_at, None));
            }
            let may_arrive = matches!(call.state, State::Asking(_)) && self.now < sent_at + 3 * self.timeout;
            self.calls.extend((call.is_awaited || may_arrive).then_some(call));
        }
        ended
    }
}
