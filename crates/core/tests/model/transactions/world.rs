//! The state of the ring: its default order of events, the departures from that, and what must hold in the end.

use super::node::{Body, Client, Event, Heard, Message, Nodes, ORCHESTRATOR, State, node_id, node_of};
use super::{Ours, Rival, Scenario};
use crate::parts::{Id, Node};
use crate::steps::name;
use std::collections::BTreeSet;
use thrifty_core::coordinator::{Failure, Forwarded, Operation, RequestId};
use thrifty_core::replica::collection::DeadKeys;
use thrifty_core::ring::token::Epoch;

const DUAL: Epoch = 2;
const READ_NEW: Epoch = 3;
const STABLE: Epoch = 4;
const COLLECTING: Epoch = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// The orchestrator gets the transaction.
    Begin,
    RivalBegins,
    /// This happens to the oldest message.
    Carry(Fate),
    /// The messages that were delayed go on.
    LateMessagesGoOn,
    /// A step of time passes for one node, or for all.
    Tick(Option<Node>),
    /// The ring goes on to this epoch if it hasn't yet, and a node installs it. Others do only if the change needs it.
    Install(Node, Epoch),
    /// All nodes install the last layouts. Unless the orchestrator has stopped, the owners collect their tombstones.
    ChangeEnds,
    OrchestratorStops,
    FinalReads,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    Arrives,
    /// All other messages that are on their way come first.
    Overtaken,
    /// It waits for [`Step::LateMessagesGoOn`].
    Delayed,
    Lost,
    AnswersLost,
    /// The link breaks. Results are lost, and requests are delayed or arrive nevertheless.
    LinkBreaks {
        is_delayed: bool,
    },
}

#[derive(Clone, Hash, Default)]
pub(super) struct World {
    states: Vec<Id>,
    /// The newest epoch that was decided.
    decided: Epoch,
    mail: Vec<Id>,
    late: Vec<Id>,
    has_orchestrator_stopped: bool,
    has_change_ended: bool,
    are_reads_final: bool,
    /// Once the rival has begun: whether the transaction had succeeded by then.
    rival_follows: Option<bool>,
    /// By [`Client`].
    pub(super) heard: [Option<Heard>; 4],
}

impl World {
    pub(super) fn first(nodes: &mut Nodes) -> Self {
        let states = nodes.layout(1).ids().map(|id| nodes.first(node_of(id))).collect();
        World { states, decided: 1, ..World::default() }
    }

    /// The next step of the default order; `None` at the end.
    pub(super) fn default_step(&self, nodes: &Nodes) -> Option<Step> {
        Some(match () {
            () if !self.mail.is_empty() => Step::Carry(Fate::Arrives),
            () if self.rival_follows.is_none() => Step::RivalBegins,
            () if self.heard[Client::Rival as usize].is_none() => Step::Tick(None),
            () if !self.has_change_ended => Step::ChangeEnds,
            () if !self.late.is_empty() => Step::LateMessagesGoOn,
            () if self.busy(nodes).next().is_some() => Step::Tick(None),
            () if !self.are_reads_final => Step::FinalReads,
            () => return None,
        })
    }

    /// The other steps that may come next. Nothing disturbs the final reads.
    pub(super) fn departures(&self, nodes: &Nodes) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.are_reads_final {
            return steps;
        }
        if let Some(&oldest) = self.mail.first() {
            let asks = matches!(nodes.messages[oldest as usize].body, Body::Questions(_));
            steps.extend([Fate::Overtaken, Fate::Delayed, Fate::Lost].map(Step::Carry));
            steps.extend(asks.then_some(Step::Carry(Fate::AnswersLost)));
            let delays: &[bool] = match nodes.messages[oldest as usize].body {
                _ if nodes.scenario.ours == Ours::Both => &[],
                Body::Forwards(_) => &[false, true],
                Body::Results(_) => &[false],
                _ => &[],
            };
            steps.extend(delays.iter().map(|&is_delayed| Step::Carry(Fate::LinkBreaks { is_delayed })));
        }
        steps.extend(self.rival_follows.is_none().then_some(Step::RivalBegins));
        steps.extend((!self.late.is_empty()).then_some(Step::LateMessagesGoOn));
        steps.extend((!self.has_orchestrator_stopped).then_some(Step::OrchestratorStops));
        steps.extend((!self.has_change_ended).then_some(Step::ChangeEnds));
        steps.extend(self.busy(nodes).map(|node| Step::Tick(Some(node))));
        for node in self.alive() {
            steps
                .extend((self.state(nodes, node).epoch + 1..=STABLE).map(|epoch| Step::Install(node, epoch)));
        }
        steps
    }

    pub(super) fn take(&mut self, nodes: &mut Nodes, step: Step) {
        let rival_at = nodes.scenario.rival_at;
        match step {
            Step::Begin => self.feed(nodes, ORCHESTRATOR, Event::Submit(Client::Transaction)),
            Step::RivalBegins => {
                self.rival_follows = Some(matches!(self.heard[0], Some(Heard::Done(..))));
                self.feed(nodes, rival_at, Event::Submit(Client::Rival));
            }
            Step::Carry(fate) => match (self.mail.remove(0), fate) {
                (id, Fate::Arrives | Fate::AnswersLost) => self.deliver(nodes, id, fate),
                (id, Fate::Overtaken) => self.mail.push(id),
                (id, Fate::Delayed) => self.late.push(id),
                (_, Fate::Lost) => {}
                (id, Fate::LinkBreaks { is_delayed }) => self.break_link(nodes, id, is_delayed),
            },
            Step::LateMessagesGoOn => self.mail.append(&mut self.late),
            Step::Tick(Some(node)) => self.feed(nodes, node, Event::Tick),
            Step::Tick(None) => {
                Vec::from_iter(self.busy(nodes))
                    .into_iter()
                    .for_each(|node| self.feed(nodes, node, Event::Tick));
            }
            Step::Install(node, epoch) => self.install(nodes, node, epoch),
            Step::ChangeEnds => {
                self.has_change_ended = true;
                self.alive().for_each(|node| self.install(nodes, node, STABLE));
                if !self.has_orchestrator_stopped {
                    self.collect(nodes);
                }
            }
            Step::OrchestratorStops => {
                (self.has_orchestrator_stopped, self.states[usize::from(ORCHESTRATOR)]) = (true, Id::MAX);
                self.alive().for_each(|node| self.feed(nodes, node, Event::OrchestratorIsDown));
            }
            Step::FinalReads => {
                self.are_reads_final = true;
                self.alive().for_each(|node| self.feed(nodes, node, Event::Restart));
                self.feed(nodes, rival_at, Event::Submit(Client::ReadX));
                self.feed(nodes, rival_at, Event::Submit(Client::ReadY));
            }
        }
        let may_arrive =
            |id: &Id| !self.has_orchestrator_stopped || nodes.messages[*id as usize].to != ORCHESTRATOR;
        self.mail.retain(may_arrive);
        self.late.retain(may_arrive);
    }

    /// Whether some order of the transaction and the rival explains all results. The final reads must succeed.
    pub(super) fn fits_one_order(&self, Scenario { ours: kind, rival, .. }: Scenario) -> bool {
        let (ours, theirs) = (Client::Transaction, Client::Rival);
        let heard = |client: Client| self.heard[client as usize].unwrap_or(Heard::Unknown);
        let fits = |order: &[Client]| {
            let (mut x, mut y) = (0, 0);
            let are_results_right = order.iter().all(|&client| {
                let writes_one = if client == ours { kind != Ours::Both } else { rival == Rival::Writer };
                (x, y) = if client == ours {
                    (x + i64::from(!writes_one), y + 1)
                } else {
                    (x, y + 10 * i64::from(writes_one))
                };
                let result = if writes_one { Heard::Done(y, None) } else { Heard::Done(x, Some(y)) };
                [result, Heard::Unknown].contains(&heard(client))
            });
            let is_missing = |client| !order.contains(&client) && matches!(heard(client), Heard::Done(..));
            are_results_right
                && !(is_missing(ours) || is_missing(theirs))
                && !(self.rival_follows == Some(true) && order == [theirs, ours])
                && [heard(Client::ReadX), heard(Client::ReadY)]
                    == [Heard::Done(x, None), Heard::Done(y, None)]
        };
        [&[][..], &[ours], &[theirs], &[ours, theirs], &[theirs, ours]].into_iter().any(fits)
    }

    fn state(&self, nodes: &Nodes, node: Node) -> State {
        nodes.states[self.states[usize::from(node)] as usize]
    }

    fn alive(&self) -> std::ops::Range<Node> {
        ORCHESTRATOR + Node::from(self.has_orchestrator_stopped)..self.states.len() as Node
    }

    fn busy(&self, nodes: &Nodes) -> impl Iterator<Item = Node> {
        self.alive().filter(|node| !self.state(nodes, *node).is_idle)
    }

    /// Gives a node an event, and returns what it sends.
    fn give(&mut self, nodes: &mut Nodes, node: Node, event: Event) -> std::rc::Rc<[Id]> {
        let (next, sent) = nodes.give(self.states[usize::from(node)], event);
        self.states[usize::from(node)] = next;
        sent
    }

    /// Gives a node an event, and sends its messages on their way.
    fn feed(&mut self, nodes: &mut Nodes, node: Node, event: Event) {
        for &id in self.give(nodes, node, event).iter() {
            match nodes.messages[id as usize].body {
                Body::Ended(client, heard) => self.heard[client as usize] = Some(heard),
                Body::Answers(_) | Body::Page(..) => self.deliver(nodes, id, Fate::Arrives),
                _ => self.mail.push(id),
            }
        }
    }

    fn deliver(&mut self, nodes: &mut Nodes, id: Id, fate: Fate) {
        let Message { to, ref body, .. } = nodes.messages[id as usize];
        if !self.alive().contains(&to) {
            return;
        }
        if let Body::Questions(questions) = body {
            // A replica that is behind fetches the layout first.
            let epoch = questions.iter().map(|(_, question)| question.epoch).max();
            self.install(nodes, to, epoch.unwrap_or_default());
        }
        match fate {
            Fate::AnswersLost => _ = self.give(nodes, to, Event::Receive(id)),
            _ => self.feed(nodes, to, Event::Receive(id)),
        }
    }

    /// The node that has forwarded the requests of a message hears that their results are lost.
    fn break_link(&mut self, nodes: &mut Nodes, id: Id, is_delayed: bool) {
        let Message { from, to, ref body } = nodes.messages[id as usize];
        let (origin, coordinator, lost): (_, _, Vec<RequestId>) = match body.clone() {
            Body::Results(all) => (to, from, all.into_iter().map(|(id, _)| id).collect()),
            Body::Forwards(mut all) => {
                // No request has the default id, so the later results answer no client.
                let lost = all.iter_mut().map(|it| std::mem::take(&mut it.id)).collect();
                let orphans = nodes.post(Message { from, to, body: Body::Forwards(all) });
                if is_delayed { &mut self.late } else { &mut self.mail }.push(orphans);
                (from, to, lost)
            }
            _ => unreachable!("only links of requests break"),
        };
        let results = lost.into_iter().map(|id| (id, Err(Failure::CoordinatorLost(node_id(coordinator)))));
        let news =
            nodes.post(Message { from: coordinator, to: origin, body: Body::Results(results.collect()) });
        self.deliver(nodes, news, Fate::Arrives);
    }

    fn install(&mut self, nodes: &mut Nodes, node: Node, epoch: Epoch) {
        while self.decided < epoch {
            match self.decided {
                DUAL => self.hand_off(nodes),
                READ_NEW => self.end_old_reads(nodes),
                _ => {}
            }
            self.decided += 1;
        }
        if self.state(nodes, node).epoch < epoch {
            self.feed(nodes, node, Event::Install(epoch));
        }
    }

    /// Each new owner copies its segments from as few old owners as it needs.
    fn hand_off(&mut self, nodes: &mut Nodes) {
        let (dual, alive) = (nodes.layout(DUAL), self.alive());
        for node in self.alive() {
            for pull in dual.pulls(node_id(node)) {
                let sources = pull.sources.iter().map(|id| node_of(*id)).filter(|it| alive.contains(it));
                for source in sources.take(pull.need) {
                    self.install(nodes, node, DUAL);
                    self.install(nodes, source, DUAL);
                    self.feed(nodes, source, Event::Give(pull.slot.segment, node));
                }
            }
        }
    }

    /// Nodes install the ReadNew until no read at the old table can succeed. The orchestrator comes last.
    fn end_old_reads(&mut self, nodes: &mut Nodes) {
        for node in self.alive().rev() {
            let installed = self.alive().filter(|it| self.state(nodes, *it).epoch == READ_NEW);
            if !nodes.layout(READ_NEW).old_reads_are_over(&BTreeSet::from_iter(installed.map(node_id))) {
                self.install(nodes, node, READ_NEW);
            }
        }
    }

    /// The owners forget the tombstones that all of them confirm.
    fn collect(&mut self, nodes: &mut Nodes) {
        let (stable, mut orders) = (nodes.layout(STABLE), Vec::<Id>::new());
        for segment in stable.segments.all() {
            let mut by_all: Option<DeadKeys> = None;
            for owner in stable.current_owners(segment).map(node_of) {
                let id = self.give(nodes, owner, Event::Confirm(segment))[0];
                let Body::Dead(_, dead) = &nodes.messages[id as usize].body else { unreachable!("a list") };
                by_all.get_or_insert_with(|| dead.clone()).retain(|it| dead.contains(it));
            }
            let Some(dead) = by_all.filter(|dead| !dead.is_empty()) else { continue };
            let order = |to| Message { from: to, to, body: Body::Dead(segment, dead.clone()) };
            orders.extend(stable.current_owners(segment).map(|to| nodes.post(order(node_of(to)))));
        }
        self.alive().for_each(|node| self.install(nodes, node, COLLECTING));
        orders.into_iter().for_each(|id| self.deliver(nodes, id, Fate::Arrives));
    }

    /// The description of a step that comes next.
    pub(super) fn tell(&self, nodes: &Nodes, step: Step) -> String {
        let fate = match step {
            Step::Carry(fate) => fate,
            Step::Install(node, epoch) => return format!("{} installs epoch {epoch}", name(node)),
            Step::Tick(Some(node)) => return format!("Tick at {}", name(node)),
            Step::Tick(None) => return "Tick".into(),
            _ => return format!("{step:?}"),
        };
        let word = |it: &dyn std::fmt::Debug| {
            format!("{it:?}").chars().take_while(char::is_ascii_alphabetic).collect::<String>()
        };
        let about = |word: String, key: &[u8]| {
            format!("{word} {}", if key.len() == 1 { char::from(key[0]) } else { '~' })
        };
        let Message { from, to, body } = &nodes.messages[self.mail[0] as usize];
        let parts: Vec<String> = match body {
            Body::Questions(all) => all.iter().map(|(_, it)| about(word(&it.ask), &it.key)).collect(),
            Body::Forwards(all) => {
                Vec::from_iter(all.iter().map(|Forwarded { request, .. }| match &request.operation {
                    Operation::Step(_, step) => about(word(step), &request.key),
                    operation => about(word(operation), &request.key),
                }))
            }
            Body::Results(all) => {
                all.iter().map(|(_, it)| it.as_ref().map_or_else(|why| word(why), |_| "Ok".into())).collect()
            }
            _ => unreachable!("the others arrive at once"),
        };
        format!("{} to {}: {}: {fate:?}", name(*from), name(*to), parts.join(", "))
    }
}
