//! A state of the whole ring, the steps that can follow, and what must hold.

use crate::collection::Collecting;
use crate::coordinators::{AskerId, Effect, Event, LetterId, OpId};
use crate::order::Order;
use crate::parts::{Found, Id, LayoutId, Node, Reply, SEGMENT, Stimulus};
use crate::rank::{DELETE, Put, Rank, Said, node_id};
use crate::ring::Parts;
use crate::scenario::Request;
use crate::steps::Step;
use std::collections::BTreeSet;
use thrifty_core::request::quorum::majority;
use thrifty_core::ring::layout::Phase;
use thrifty_core::ring::token::Epoch;
use thrifty_core::ring::transition::RingChange;

/// The index of a layout, in the order of decisions.
pub(crate) type At = u8;

/// The asker of questions whose reply is ignored.
pub(crate) const NOBODY: AskerId = AskerId::MAX;

/// A page on its way from a source to a puller.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum PageState {
    Awaited,
    /// The snapshot was taken, and contains this.
    Made(Found),
    Taken,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct NodeState {
    pub(crate) replica: Id,
    pub(crate) coordinator: Id,
    pub(crate) at: At,
    /// One for each source, while there are segments to gather.
    pub(crate) pages: Vec<(Node, PageState)>,
    /// The Dual for which it last reported that it has gathered everything.
    pub(crate) synced: At,
    /// Replies that wait for a sync.
    pub(crate) held: Vec<(AskerId, At, Put, Said)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Op {
    Waiting,
    /// Has the floor at its beginning.
    Running(Rank),
    Over,
}

/// A message in flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Mail {
    Question { asker: AskerId, to: Node, at: At, put: Put },
    Answer { asker: AskerId, from: Node, at: At, put: Put, said: Said },
    Letter(LetterId),
}

/// See the module's documentation.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct World {
    pub(crate) decided: Vec<LayoutId>,
    /// How many transitions were completed.
    pub(crate) done: u8,
    pub(crate) nodes: Vec<NodeState>,
    pub(crate) ops: Vec<Op>,
    pub(crate) mail: Vec<Mail>,
    /// The newest version that was acknowledged or returned.
    pub(crate) floor: Rank,
    /// Whether a request may begin now, see [`World::settle`].
    pub(crate) fresh: bool,
    pub(crate) doubles: u8,
    pub(crate) aborts: u8,
    pub(crate) crashes: u8,
    pub(crate) collecting: Collecting,
    /// Empty unless there are conditional writes or shared rounds.
    pub(crate) order: Order,
}

impl World {
    pub(crate) fn first(parts: &mut Parts) -> Result<World, String> {
        let first = parts.scenario.first();
        let id = parts.learn(first);
        let held = Stimulus::Handle(parts.epoch(id), Put::Write(1));
        let mut replica = |node| {
            let first = parts.replicas.first(node, id, &parts.layouts);
            if !parts.scenario.held.contains(&node) {
                return first;
            }
            let (holds, _) = parts.replicas.give(first, held, &parts.layouts);
            parts.replicas.give(holds, Stimulus::Sync, &parts.layouts).0
        };
        let node = |node| NodeState {
            replica: replica(node),
            coordinator: parts.coordinators.idle(node, id, &parts.layouts),
            at: 0,
            pages: Vec::new(),
            synced: 0,
            held: Vec::new(),
        };
        let mut world = World {
            decided: vec![id],
            done: 0,
            nodes: (0..parts.scenario.nodes).map(node).collect(),
            ops: parts.scenario.requests.iter().map(|_| Op::Waiting).collect(),
            mail: Vec::new(),
            floor: parts.scenario.floor(),
            fresh: true,
            doubles: parts.bounds.doubles,
            aborts: parts.scenario.aborts,
            crashes: u8::from(parts.scenario.disks),
            collecting: Collecting::new(&parts.scenario),
            order: Order::default(),
        };
        world.took_effect(parts, world.floor)?;
        world.settle(parts)?;
        Ok(world)
    }

    pub(crate) fn newest(&self) -> LayoutId {
        self.decided[self.decided.len() - 1]
    }

    pub(crate) fn layout_at(&self, at: At) -> LayoutId {
        self.decided[usize::from(at)]
    }

    pub(crate) fn at_of(&self, parts: &Parts, epoch: Epoch) -> At {
        (epoch - parts.epoch(self.decided[0])) as At
    }

    pub(crate) fn node(&self, node: Node) -> &NodeState {
        &self.nodes[usize::from(node)]
    }

    /// Whether the batch that begins with this request may be submitted.
    pub(crate) fn may_begin(&self, parts: &Parts, op: OpId) -> bool {
        let request = parts.scenario.request(op);
        let Request { at, writes, .. } = request;
        let is_earlier_write = |(other, state): (&Request, &Op)| {
            other.at == at && other.writes.is_some() && *state == Op::Waiting
        };
        let is_next = || !parts.scenario.requests.iter().zip(&self.ops).take(op.into()).any(is_earlier_write);
        self.fresh
            && self.ops[usize::from(op)] == Op::Waiting
            && !request.is_batched
            && self.accepts(parts, request)
            // The write's version is above what the coordinator's clock has seen or returned.
            && writes.is_none_or(|rank| rank > parts.replicas.of(self.node(at).replica).clock && is_next())
    }

    /// Whether the node of a request can take it as the scenario wants.
    fn accepts(&self, parts: &Parts, request: Request) -> bool {
        let facts = &parts.facts[&self.layout_at(self.node(request.at).at)];
        (if request.is_routed { &facts.members } else { &facts.coordinators }).contains(&request.at)
    }

    pub(crate) fn begin(&mut self, parts: &mut Parts, op: OpId) -> Result<(), String> {
        parts.scenario.batch(op).for_each(|op| self.ops[usize::from(op)] = Op::Running(self.floor));
        self.feed(parts, parts.scenario.request(op).at, Event::Submitted(op))
    }

    /// The reply that a request would get now.
    pub(crate) fn reply(&self, parts: &mut Parts, to: Node, at: At, put: Put) -> (Id, Reply) {
        let stimulus = Stimulus::Handle(parts.epoch(self.layout_at(at)), put);
        parts.replicas.give(self.node(to).replica, stimulus, &parts.layouts)
    }

    /// Whether a reply would end its round.
    fn would_end(&self, parts: &mut Parts, asker: AskerId, from: Node, said: Said) -> bool {
        let (event, asker) = (Event::Answered(asker, from, said), parts.coordinators.asker(asker));
        let (next, _) = parts.coordinators.give(self.node(asker.node).coordinator, event, &parts.layouts);
        !parts.coordinators.of(next).rounds.contains_key(&asker.op)
    }

    /// All steps that are possible now.
    pub(crate) fn steps(&self, parts: &mut Parts) -> Vec<Step> {
        let mut steps = Vec::new();
        for op in 0..self.ops.len() as u8 {
            if self.may_begin(parts, op) {
                steps.push(Step::Begin(op));
            }
        }
        for (i, mail) in self.mail.iter().enumerate().filter(|(i, m)| !self.mail[..*i].contains(m)) {
            let i = i as u8;
            match *mail {
                Mail::Answer { .. } | Mail::Letter(_) => steps.push(Step::Deliver(i)),
                Mail::Question { asker, to, at, put } => {
                    let (_, reply) = self.reply(parts, to, at, put);
                    if reply == Reply::Behind {
                        continue;
                    }
                    steps.push(Step::Ask { i, lost: false, again: false });
                    if self.doubles > 0 && put.writes() {
                        steps.push(Step::Ask { i, lost: false, again: true });
                    }
                    // For a write, it is enough to lose the reply that would end it. Losing an earlier one only changes
                    // what the last reply has to add.
                    if let Reply::Now(said) = reply
                        && asker != NOBODY
                        && self.answers_at_once(parts)
                        && put.writes()
                        && (matches!(said, Said::Superseded(_) | Said::Granted(..))
                            || self.would_end(parts, asker, to, said))
                    {
                        steps.push(Step::Ask { i, lost: true, again: false });
                    }
                }
            }
        }
        for node in 0..self.nodes.len() as Node {
            let state = self.node(node);
            steps.extend((state.at + 1..self.decided.len() as At).map(|at| Step::Install(node, at)));
            for (source, page) in &state.pages {
                let epoch = parts.epoch(self.layout_at(state.at));
                match page {
                    PageState::Awaited => {
                        let replica = self.node(*source).replica;
                        if parts.replicas.snapshot(replica, epoch, &parts.layouts).is_some() {
                            steps.push(Step::Snapshot(node, *source));
                        }
                    }
                    PageState::Made(_) => steps.push(Step::Page(node, *source)),
                    PageState::Taken => {}
                }
            }
            if parts.replicas.of(state.replica).dirty {
                steps.push(Step::Sync(node));
            }
            if self.crashes > 0 {
                steps.push(Step::Crash(node));
            }
        }
        if parts.phase(self.newest()) == Phase::Dual && self.aborts > 0 {
            steps.push(Step::Abort);
        }
        if self.may_also(parts) && self.next(parts).is_some() {
            steps.push(Step::Decide);
        }
        self.collecting_steps(parts, &mut steps);
        steps
    }

    /// Whether there is an alternative to the claimant's next decision.
    pub(crate) fn may_also(&self, parts: &Parts) -> bool {
        match parts.phase(self.newest()) {
            Phase::Stable => self.collecting.left > 0,
            Phase::Dual => self.aborts > 0,
            Phase::ReadNew => false,
        }
    }

    /// Whether a reply arrives together with its request, or is lost.
    pub(crate) fn answers_at_once(&self, parts: &Parts) -> bool {
        !parts.bounds.late
    }

    /// Takes a step. Returns an error if an invariant is violated.
    pub(crate) fn take(&mut self, parts: &mut Parts, step: Step) -> Result<(), String> {
        let (floor, waiting) = (self.floor, self.free_to_begin(parts));
        match step {
            Step::Begin(op) => self.begin(parts, op)?,
            Step::Ask { i, lost, again } => self.ask(parts, usize::from(i), lost, again)?,
            Step::Deliver(i) => match self.mail.remove(usize::from(i)) {
                Mail::Answer { asker, from, at, put, said } => {
                    self.answer(parts, asker, from, at, put, said)?
                }
                Mail::Letter(letter) => {
                    self.feed(parts, parts.coordinators.letter(letter).to, Event::Received(letter))?;
                }
                Mail::Question { .. } => unreachable!("a question has a step of its own"),
            },
            Step::Install(node, at) => self.install(parts, node, at)?,
            Step::Snapshot(node, source) => {
                let epoch = parts.epoch(self.layout_at(self.node(node).at));
                let made = parts.replicas.snapshot(self.node(source).replica, epoch, &parts.layouts);
                let pages = &mut self.nodes[usize::from(node)].pages;
                for page in pages.iter_mut().filter(|(of, _)| *of == source) {
                    page.1 = PageState::Made(made.expect("a step that can be taken"));
                }
            }
            Step::Page(node, source) => self.absorb(parts, node, source)?,
            Step::Sync(node) => self.sync(parts, node)?,
            Step::Crash(node) => self.crash(parts, node),
            Step::Abort => {
                let blame = node_id(0);
                let change = RingChange::Abort { blame, why: "" };
                let layout = change.apply(parts.layouts.of(self.newest()), &BTreeSet::new());
                let id = parts.learn(layout.expect("a Dual can be given up"));
                self.decided.push(id);
                self.aborts -= 1;
            }
            Step::Decide => {
                let next = self.next(parts).expect("a step names what can be decided");
                self.decided.push(next);
            }
            Step::Confirm(_) | Step::Collect | Step::Forget(_) | Step::Copy(..) | Step::Copied(_) => {
                self.collecting_step(parts, step)?;
            }
        }
        // If the floor has not changed, a request that begins later can't do more than one that began at once and whose
        // messages are late. Unless that one would have had to wait for its latch.
        self.fresh =
            floor != self.floor || waiting != self.free_to_begin(parts) || matches!(step, Step::Begin(_));
        // After a collection, the time at which a request begins matters.
        self.fresh |= parts.scenario.collects > 0;
        self.settle(parts)?;
        self.check(parts)
    }

    /// For each request that has not begun: whether its node would take it, and how many rounds run there.
    fn free_to_begin(&self, parts: &Parts) -> Vec<(bool, usize)> {
        let waiting = parts.scenario.requests.iter().zip(&self.ops).filter(|(_, op)| **op == Op::Waiting);
        let rounds = |node| parts.coordinators.of(self.node(node).coordinator).rounds.len();
        waiting.map(|(request, _)| (self.accepts(parts, *request), rounds(request.at))).collect()
    }

    pub(crate) fn ask(&mut self, parts: &mut Parts, i: usize, lost: bool, again: bool) -> Result<(), String> {
        let Mail::Question { asker, to, at, put } = self.mail[i] else {
            unreachable!("a step names an existing message")
        };
        if again {
            self.doubles -= 1;
        } else {
            self.mail.remove(i);
        }
        let (replica, reply) = self.reply(parts, to, at, put);
        self.nodes[usize::from(to)].replica = replica;
        if asker == NOBODY || lost {
            return Ok(());
        }
        match reply {
            Reply::Now(said) if self.answers_at_once(parts) => {
                self.answer(parts, asker, to, at, put, said)?;
            }
            Reply::Now(said) => self.mail.push(Mail::Answer { asker, from: to, at, put, said }),
            Reply::Held(said) => self.nodes[usize::from(to)].held.push((asker, at, put, said)),
            Reply::Nothing | Reply::Behind | Reply::Stale => {}
        }
        Ok(())
    }

    pub(crate) fn answer(
        &mut self,
        parts: &mut Parts,
        asker: AskerId,
        from: Node,
        at: At,
        put: Put,
        said: Said,
    ) -> Result<(), String> {
        // Only one reply counts for each request to a replica. Other copies of the request are carried out, but their
        // replies are ignored.
        self.mail.retain_mut(|mail| match mail {
            Mail::Question { asker: of, to, at: when, put: what } => {
                if (*of, *to, *when, *what) == (asker, from, at, put) {
                    *of = NOBODY;
                }
                true
            }
            Mail::Answer { asker: a, from: f, at: t, put: p, .. } => {
                (*a, *f, *t, *p) != (asker, from, at, put)
            }
            Mail::Letter(_) => true,
        });
        // The round may have ended in this step, and a coordinator that counts as new gives out the same tickets again.
        if !self.listens(parts, asker, at) {
            return Ok(());
        }
        self.feed(parts, parts.coordinators.asker(asker).node, Event::Answered(asker, from, said))
    }

    /// Gives an event to the coordinator of a node.
    pub(crate) fn feed(&mut self, parts: &mut Parts, node: Node, event: Event) -> Result<(), String> {
        let (next, effects) = parts.coordinators.give(self.node(node).coordinator, event, &parts.layouts);
        self.nodes[usize::from(node)].coordinator = next;
        for effect in effects.iter() {
            match *effect {
                Effect::Asks(asker, to, epoch, put) => {
                    self.mail.push(Mail::Question { asker, to, at: self.at_of(parts, epoch), put });
                }
                Effect::Sends(letter) => self.mail.push(Mail::Letter(letter)),
                Effect::Replaces { base, first, last } => {
                    let base = if self.is_forgotten(base) { DELETE } else { base };
                    self.order.replaces(base, first, last)?;
                }
                Effect::Ends(op, heard) => self.ended(parts, op, heard)?,
            }
        }
        Ok(())
    }

    /// Checks the version that the client of a request hears.
    fn ended(&mut self, parts: &Parts, op: OpId, heard: Option<Rank>) -> Result<(), String> {
        let Op::Running(floor) = std::mem::replace(&mut self.ops[usize::from(op)], Op::Over) else {
            return Err("a request ends twice".into());
        };
        let (request, Some(rank)) = (parts.scenario.request(op), heard) else { return Ok(()) };
        match request.writes {
            Some(written) if rank != written => {
                Err(format!("the write of v{written} is acknowledged as v{rank}"))
            }
            Some(_) if rank <= floor => {
                Err(format!("v{rank} is acknowledged, though v{floor} was there when it began"))
            }
            None if request.is_for_other_key && rank == 0 => Ok(()),
            None if request.is_for_other_key => Err(format!("the read of the other key returns v{rank}")),
            None if rank < floor && !self.is_forgotten(rank) => {
                Err(format!("the read returns v{rank}, though v{floor} was there when it began"))
            }
            _ => {
                self.floor = self.floor.max(rank);
                self.took_effect(parts, rank)
            }
        }
    }

    /// A write was acknowledged or returned.
    fn took_effect(&mut self, parts: &Parts, rank: Rank) -> Result<(), String> {
        let may_lock =
            |request: &Request| request.follows || (request.is_batched && request.writes.is_some());
        let conditional = parts.scenario.requests.iter().any(may_lock);
        if conditional { self.order.took_effect(rank) } else { Ok(()) }
    }

    /// What the claimant would decide if it knew the current state of all nodes. Late reports would only delay the
    /// decision.
    pub(crate) fn next(&self, parts: &mut Parts) -> Option<LayoutId> {
        let newest = self.newest();
        if parts.phase(newest) == Phase::Stable {
            let change = parts.scenario.changes.get(usize::from(self.done))?;
            let layout = parts.scenario.change(*change, parts.layouts.of(newest));
            return Some(parts.learn(layout));
        }
        let epoch = |at: At| parts.epoch(self.layout_at(at));
        let report =
            |node: &NodeState| (epoch(node.at), if node.synced == 0 { 0 } else { epoch(node.synced) });
        let reports = self.nodes.iter().map(report).collect();
        parts.next(newest, reports)
    }

    /// Checks that every quorum of a read that begins now durably has the newest version that was acknowledged or
    /// returned.
    fn check(&self, parts: &Parts) -> Result<(), String> {
        let layout = parts.layouts.of(self.newest());
        let owners = &parts.facts[&self.newest()].read_owners;
        let has = |node: Node| {
            let slot = layout.slot(node_id(node), SEGMENT);
            slot.map_or(0, |slot| parts.replicas.of(self.node(node).replica).durable_in(slot).rank)
        };
        let without: Vec<Node> = owners.iter().copied().filter(|node| has(*node) < self.floor).collect();
        let forgotten = without.iter().all(|node| self.is_forgotten(has(*node)));
        if without.len() < majority(owners.len()) || forgotten {
            return Ok(());
        }
        let names: Vec<_> = without.iter().map(|node| crate::steps::name(*node)).collect();
        Err(format!(
            "v{} is acknowledged or was returned, and a read at epoch {} that asks {} would miss it",
            self.floor,
            layout.epoch,
            names.join(" and ")
        ))
    }
}
