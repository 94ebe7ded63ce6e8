//! Merges states whose differences can never matter. Each rule gives the reason why it loses no schedule.

use crate::coordinators::{AskerId, OpId};
use crate::parts::{Node, Reply, SEGMENT};
use crate::rank::{Put, Rank, node_id};
use crate::ring::Parts;
use crate::scenario::Request;
use crate::world::{At, Mail, NOBODY, NodeState, Op, PageState, World};
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::layout::{Phase, Pull};

/// The highest version that is written.
const HIGHEST: Rank = 2;

/// No check depends on when the write of the highest version begins, unless other requests would wait for it.
fn begins_at_once(parts: &Parts, op: OpId) -> bool {
    let request = parts.scenario.request(op);
    let may_meet = |other: &&Request| other.at == request.at || other.is_routed;
    request.writes == Some(HIGHEST) && parts.scenario.requests.iter().filter(may_meet).count() == 1
}

impl World {
    /// See the module's documentation.
    pub(crate) fn settle(&mut self, parts: &mut Parts) -> Result<(), String> {
        loop {
            self.take_idle_pages(parts)?;
            // A decision takes no step away from any node, unless there is an alternative to it.
            while !self.may_also(parts) {
                let Some(next) = self.next(parts) else { break };
                self.done += u8::from(parts.phase(self.newest()) == Phase::ReadNew);
                self.decided.push(next);
            }
            for op in 0..self.ops.len() as OpId {
                if self.may_begin(parts, op) && begins_at_once(parts, op) {
                    self.begin(parts, op)?;
                }
            }
            self.ask_oneself(parts)?;
            self.throw_away(parts);
            let idler = (0..self.nodes.len() as Node).find(|node| self.is_idle(parts, *node));
            let Some(idler) = idler else { break };
            self.install(parts, idler, self.node(idler).at + 1)?;
        }
        self.fresh &= self.ops.contains(&Op::Waiting);
        Ok(())
    }

    /// A page without new records can be merged at once: it only makes more steps possible.
    fn take_idle_pages(&mut self, parts: &mut Parts) -> Result<(), String> {
        for node in 0..self.nodes.len() as Node {
            if self.node(node).pages.is_empty() {
                continue;
            }
            let layout = parts.layouts.of(self.layout_at(self.node(node).at));
            let slot = layout.slot(node_id(node), SEGMENT).expect("a puller owns what it pulls");
            let replica = parts.replicas.of(self.node(node).replica);
            let (has, clock) = (replica.durable_in(slot), replica.clock);
            let idle = |page: &(Node, PageState)| matches!(page.1, PageState::Made(found) if has.covers(found.held) && found.clock <= clock);
            while let Some((source, _)) = self.node(node).pages.iter().copied().find(idle) {
                self.absorb(parts, node, source)?;
            }
        }
        Ok(())
    }

    /// A coordinator's request to its own replica is a direct call, as in the real server.
    fn ask_oneself(&mut self, parts: &mut Parts) -> Result<(), String> {
        while !parts.bounds.own_late {
            let own = |mail: &Mail| match *mail {
                Mail::Question { asker, to, at, .. } => {
                    self.listens(parts, asker, at)
                        && parts.coordinators.asker(asker).node == to
                        && self.node(to).at == at
                }
                _ => false,
            };
            let Some(i) = self.mail.iter().position(own) else { break };
            self.ask(parts, i, false, false)?;
        }
        Ok(())
    }

    /// Whether no further event at its current epoch can concern a node. Then it can install the next layout at once.
    fn is_idle(&self, parts: &Parts, node: Node) -> bool {
        let state = self.node(node);
        let here = state.at;
        let asked = |mail: &Mail| matches!(mail, Mail::Question { to, at, .. } if (*to, *at) == (node, here));
        let may_ask = |(op, request): (&Op, &Request)| {
            *op != Op::Over && (request.is_routed || self.node(request.at).at <= here)
        };
        let pulls = &parts.facts[&self.layout_at(here)].pulls;
        let may_pull = |(pull, other): (&Option<Pull>, &NodeState)| {
            pull.is_some() && other.at <= here && other.synced != here
        };
        usize::from(here) + 1 < self.decided.len()
            && state.pages.is_empty()
            && !self.mail.iter().any(asked)
            && !self.ops.iter().zip(&parts.scenario.requests).any(may_ask)
            && !planted(Mutant::NewerEpochsServed)
            // A node that stays behind can delay a collection, and may be asked to take part in one.
            && parts.scenario.collects == 0
            && !pulls.iter().zip(&self.nodes).any(may_pull)
    }

    /// Removes messages that can have no more effect, and gives questions whose reply will be ignored to `NOBODY`.
    fn throw_away(&mut self, parts: &mut Parts) {
        let mut mail = std::mem::take(&mut self.mail);
        mail.retain_mut(|mail| match mail {
            Mail::Answer { asker, at, .. } => self.listens(parts, *asker, *at),
            Mail::Letter(_) => true,
            Mail::Question { asker, to, at, put } => {
                let mute = !self.listens(parts, *asker, *at)
                    || (matches!(put, Put::Prepare(_)) && self.round(parts, *asker) == Some(true));
                if mute && !put.writes() {
                    return false;
                }
                if mute {
                    *asker = NOBODY;
                }
                // A write that changes nothing now will change nothing later at this epoch. Only a crash or a
                // collection could change that.
                let (then, reply) = self.reply(parts, *to, *at, *put);
                let idle = mute && then == self.node(*to).replica && reply != Reply::Behind;
                reply != Reply::Stale && !(idle && self.crashes == 0 && parts.scenario.collects == 0)
            }
        });
        mail.sort_unstable();
        // Such a question can't do more than an identical one whose reply counts.
        let copies = mail.clone();
        let mut before = None;
        mail.retain(|mail| match *mail {
            Mail::Question { asker: NOBODY, to, at, put } => {
                let twin = |other: &Mail| match *other {
                    Mail::Question { asker, to: t, at: a, put: p } => {
                        asker != NOBODY && (t, a, p) == (to, at, put)
                    }
                    _ => false,
                };
                !copies.iter().any(twin) && before.replace(*mail) != Some(*mail)
            }
            _ => true,
        });
        self.mail = mail;
        for i in 0..self.nodes.len() {
            let mut held = std::mem::take(&mut self.nodes[i].held);
            held.retain(|(asker, at, ..)| self.listens(parts, *asker, *at));
            held.sort_unstable();
            self.nodes[i].held = held;
        }
    }

    /// Whether a round has all the locks that it needs; `None` if it has ended.
    fn round(&self, parts: &Parts, asker: AskerId) -> Option<bool> {
        let asker = parts.coordinators.asker(asker);
        parts.coordinators.of(self.node(asker.node).coordinator).rounds.get(&asker.op).copied()
    }

    /// Whether a round still accepts replies of this epoch.
    pub(crate) fn listens(&self, parts: &Parts, asker: AskerId, at: At) -> bool {
        asker != NOBODY
            && self.round(parts, asker).is_some()
            && (at == self.node(parts.coordinators.asker(asker).node).at
                || planted(Mutant::AcceptsAddedAcrossEpochs))
    }
}
