//! What a new node goes through before it is ready: the voters call it, and it looks for the member that it replaces.
//!
//! These calls take no time here. Without an [operator](crate::operator), each call reaches the new node.

use crate::env::{Env, Index, Packet, index_of};
use crate::gossip::View;
use crate::node::Process;
use std::collections::BTreeMap;
use thrifty_core::ring::joins::{Call, Join};
use thrifty_core::ring::layout::Member;
use thrifty_core::ring::membership::Message;
use thrifty_core::ring::names::{Answer, Name, Names};
use thrifty_core::ring::node::{Liveness, NodeId};
use thrifty_core::ring::readiness::{readiness, unfinished_work};
use thrifty_core::ring::replacement::{Contact, Entry, Predecessor, Step, Successor};

/// How an operator has set the nodes up.
#[derive(Default)]
pub(crate) struct Setup {
    pub(crate) names: BTreeMap<Index, Name>,
    /// The size of the ring that nodes expect.
    pub(crate) expect: usize,
    pub(crate) mistake: Option<Mistake>,
}

/// Some nodes can't call a new one, until the faults end. It can call all of them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mistake {
    pub(crate) node: Index,
    /// Those nodes, one bit for each.
    pub(crate) callers: u32,
    /// The node that they reach instead.
    pub(crate) answers: Option<NodeId>,
}

/// What a process knows about its predecessor.
#[derive(Default)]
pub(crate) struct Newcomer {
    /// `None` when nobody is left to replace.
    predecessor: Option<Predecessor>,
    may_replace: bool,
    names: Names,
}

impl Newcomer {
    pub(crate) fn of(index: Index, env: &Env) -> Self {
        let setup = env.setup.as_ref().filter(|_| index >= env.plan.nodes);
        let predecessor =
            setup.and_then(|it| Predecessor::by_default(it.names.get(&index), it.expect, false));
        Newcomer { predecessor, may_replace: predecessor.is_some(), names: Names::default() }
    }
}

impl Packet {
    /// Whether it comes back on a connection that its receiver has opened.
    pub(crate) fn is_reply(&self) -> bool {
        matches!(
            self,
            Packet::Membership(Message::Promise { .. } | Message::Accepted { .. } | Message::Refused { .. })
                | Packet::Layout(_)
                | Packet::Answer { .. }
                | Packet::Empty { .. }
                | Packet::OfSnapshot { .. }
                | Packet::Done { .. }
        )
    }
}

impl Env {
    pub(crate) fn can_call(&self, from: Index, to: Index) -> bool {
        let mistake = self.setup.as_ref().and_then(|it| it.mistake).filter(|_| !self.healed);
        mistake.is_none_or(|it| to != it.node || from == to || it.callers >> from & 1 == 0)
    }

    fn call(&self, voter: Index, joiner: NodeId) -> Call {
        let Some(setup) = &self.setup else { return Call::AnsweredBy(joiner) };
        match () {
            () if !self.gossip.is_alive(voter) => Call::Unknown,
            () if !self.gossip.is_alive(index_of(joiner)) => Call::Failed,
            () if self.can_call(voter, index_of(joiner)) => Call::AnsweredBy(joiner),
            () => setup.mistake.and_then(|it| it.answers).map_or(Call::Failed, Call::AnsweredBy),
        }
    }
}

impl Process {
    /// Lets the voters call the nodes that ask to join, if this node is the claimant.
    pub(crate) fn call_joiners(&mut self, view: View, env: &Env) {
        for (voter, joiner) in self.membership.due_calls(env.moment(), &|id| view.of(id)) {
            self.membership.called(voter, &joiner, env.call(index_of(voter), joiner.id), env.moment());
        }
    }

    /// Asks the members that run for their names.
    fn ask_names(&mut self, setup: &Setup, env: &Env) {
        let (layout, own) = (self.layout(), setup.names.get(&self.index));
        let name = |id| setup.names.get(&index_of(id));
        for id in layout.ids().filter(|id| *id != self.id && env.gossip.is_alive(index_of(*id))) {
            let namesakes = layout.ids().filter(|other| *other != id && name(*other) == own).collect();
            self.newcomer.names.hear(id, Answer { name: name(id).cloned(), namesakes }, own);
        }
    }

    fn successor<'a>(&'a self, setup: &'a Setup) -> Successor<'a> {
        let (layout, names) = (self.membership.layout(), &self.newcomer.names);
        Successor { me: self.id, name: setup.names.get(&self.index), expect: setup.expect, layout, names }
    }

    /// The request that this node sends now, if any.
    pub(crate) fn request_to_join(&mut self, member: Member, env: &Env) -> Option<Join> {
        let Some((setup, predecessor)) = env.setup.as_ref().zip(self.newcomer.predecessor) else {
            return Some(member.into());
        };
        self.ask_names(setup, env);
        match self.successor(setup).entry(predecessor, false) {
            Entry::Join(predecessor) => Some(Join { member, predecessor }),
            Entry::Wait | Entry::Superseded(_) => None,
        }
    }

    /// Takes the next step of the replacement, if this node is a member.
    pub(crate) fn replace(&mut self, view: View, env: &Env) {
        let predecessor = self.newcomer.predecessor.filter(|_| self.membership.is_member());
        let Some((setup, predecessor)) = env.setup.as_ref().zip(predecessor) else { return };
        self.ask_names(setup, env);
        let contact =
            |id| Contact { was_heard: false, is_down: view.of(id) == Liveness::Down, is_unreachable: false };
        match self.successor(setup).step(predecessor, contact) {
            Step::Remove(id) => _ = self.membership.ask_removal(id),
            step if step.ends() => self.newcomer.predecessor = None,
            _ => {}
        }
    }

    pub(crate) fn is_ready(&self, env: &Env) -> bool {
        let (layout, view) = (self.layout(), env.gossip.view(self.index, env.now));
        let Some((me, vitals)) = layout.member(self.id).zip(env.vitals.get(&self.id)) else { return false };
        let Newcomer { predecessor, may_replace, .. } = self.newcomer;
        readiness(Some(&layout), self.id, |id| view.of(id) != Liveness::Down, |_| env.vitals.clone()).is_ok()
            && unfinished_work(me.standing, vitals, may_replace, predecessor.is_some()).is_none()
    }
}
