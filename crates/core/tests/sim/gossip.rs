//! Liveness as the nodes see it: the truth, but late, and sometimes wrong.
//!
//! The real server uses SWIM. The rest of the system only relies on one property: liveness steers routing and never
//! changes the ring by itself. So the simulator derives liveness from the truth with a delay, from partitions, and from
//! plain mistakes.

use crate::counts::Kind;
use crate::env::{Index, MS, Micros, index_of};
use check::rng::Rng;
use std::collections::BTreeMap;
use thrifty_core::ring::node::{Liveness, NodeId, RingId};
use thrifty_core::ring::token::Epoch;

#[derive(Clone, Copy, Debug)]
struct Life {
    alive: bool,
    since: Micros,
    /// How long the other state before this one lasted.
    before: Micros,
}

/// Which packets a broken network drops.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Broken {
    /// Packets between these nodes and the others. One bit for each node.
    Between(u32),
    /// Packets from these nodes to the others.
    From(u32),
    /// Packets between nodes that are not neighbours in this circle.
    Across(Vec<Index>),
    /// Packets between these two nodes.
    Link(Index, Index),
}

impl Broken {
    /// The counter for packets that this partition drops.
    fn kind(&self) -> Kind {
        match self {
            Broken::Between(_) | Broken::Link(..) => Kind::Cut,
            Broken::From(_) => Kind::OneWay,
            Broken::Across(_) => Kind::Ring,
        }
    }

    fn swallows(&self, from: Index, to: Index) -> bool {
        match self {
            Broken::Between(side) => (side >> from & 1) != (side >> to & 1),
            Broken::From(side) => side >> from & 1 != 0 && side >> to & 1 == 0,
            Broken::Link(one, other) => [(*one, *other), (*other, *one)].contains(&(from, to)),
            Broken::Across(circle) => {
                let place = |node| circle.iter().position(|other| *other == node);
                let (Some(from), Some(to)) = (place(from), place(to)) else { return false };
                let apart = from.abs_diff(to);
                apart.min(circle.len() - apart) > 1
            }
        }
    }
}

#[derive(Debug)]
struct Cut {
    broken: Broken,
    since: Micros,
    /// Whether nodes that can't hear each other take each other for dead. If not, other nodes vouch for them.
    noticed: bool,
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Gossip {
    lives: Vec<Life>,
    /// The ring of which each node is a member, and since when. Nodes hear no gossip from other rings.
    rings: Vec<(Option<RingId>, Micros)>,
    /// How long it takes to notice a death.
    detect: Micros,
    cut: Option<Cut>,
    /// How many partitions there have been. This is the number of the latest one.
    cuts: u64,
    mistakes: Vec<(Index, Index, Micros)>,
    /// Nodes that receive no layouts, one bit for each, and until when.
    deaf: Vec<(u32, Micros)>,
    /// Nodes that receive no questions and no messages of the sets, and until when.
    numb: (u32, Micros),
    /// How many nodes in a thousand are suspected without a reason. Which ones changes all the time.
    suspicion: u64,
    /// The nodes that each node took for dead while it could vote at an epoch. One bit for each.
    called: BTreeMap<(Index, Epoch), u32>,
    /// The nodes that ever asked to leave. One bit for each.
    leavers: u32,
}

/// What one node believes about the others at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct View {
    up: u32,
    suspect: u32,
}

impl View {
    pub(crate) fn of(self, id: NodeId) -> Liveness {
        let bit = 1u32.checked_shl(index_of(id) as u32).unwrap_or(0);
        if self.up & bit != 0 {
            Liveness::Up
        } else if self.suspect & bit != 0 {
            Liveness::Suspect
        } else {
            Liveness::Down
        }
    }
}

impl Gossip {
    pub(crate) fn new(detect: Micros, suspicion: u64) -> Self {
        Gossip {
            lives: Vec::new(),
            rings: Vec::new(),
            detect,
            cut: None,
            cuts: 0,
            mistakes: Vec::new(),
            deaf: Vec::new(),
            numb: (0, 0),
            suspicion,
            called: BTreeMap::new(),
            leavers: 0,
        }
    }

    /// Records that a node started or stopped.
    pub(crate) fn turned(&mut self, node: Index, alive: bool, now: Micros) {
        if self.lives.len() <= node {
            self.lives.resize(node + 1, Life { alive: false, since: 0, before: 0 });
            self.rings.resize(node + 1, (None, 0));
        }
        let life = &mut self.lives[node];
        if life.alive != alive {
            life.before = now - life.since;
        }
        (life.alive, life.since) = (alive, now);
    }

    /// How long a node has been down. One that has been up for less than `late` may still be thought to be down.
    pub(crate) fn absence(&self, node: Index, now: Micros, late: Micros) -> Micros {
        match self.lives[node] {
            Life { alive: false, since, .. } => now - since,
            Life { since, before, .. } if now - since < late => before,
            _ => 0,
        }
    }

    /// Records that a node became a member of this ring, or of none.
    pub(crate) fn entered(&mut self, node: Index, ring: Option<RingId>, now: Micros) {
        if self.rings[node].0 != ring {
            self.rings[node] = (ring, now);
        }
    }

    /// The ring that a node is a member of.
    pub(crate) fn ring(&self, node: Index) -> Option<RingId> {
        self.rings[node].0
    }

    /// Whether a node runs.
    pub(crate) fn is_alive(&self, node: Index) -> bool {
        self.lives[node].alive
    }

    /// How many nodes there have been.
    pub(crate) fn known(&self) -> usize {
        self.lives.len()
    }

    /// Partitions the network, and ends an earlier partition. Returns the new partition's number.
    pub(crate) fn cut(&mut self, broken: Broken, noticed: bool, now: Micros) -> u64 {
        self.cut = Some(Cut { broken, since: now, noticed });
        self.cuts += 1;
        self.cuts
    }

    /// Ends the partition of this number, unless a later one has replaced it.
    pub(crate) fn mend(&mut self, cut: u64) {
        self.cut.take_if(|_| cut == self.cuts);
    }

    pub(crate) fn is_cut(&self, from: Index, to: Index) -> bool {
        self.cut_between(from, to).is_some()
    }

    /// Whether `observer` has found out that it can't call a node for which others vouch.
    pub(crate) fn is_unreachable(&self, observer: Index, subject: Index, now: Micros) -> bool {
        self.cut.as_ref().is_some_and(|cut| !cut.noticed && now >= cut.since + self.detect)
            && (self.is_cut(observer, subject) || self.is_cut(subject, observer))
    }

    /// The kind of partition that drops packets on this way, if there is one.
    pub(crate) fn cut_between(&self, from: Index, to: Index) -> Option<Kind> {
        self.cut.as_ref().filter(|cut| cut.broken.swallows(from, to)).map(|cut| cut.broken.kind())
    }

    /// Records which nodes the observer takes for dead when it votes at this epoch.
    pub(crate) fn called_down(&mut self, observer: Index, epoch: Epoch, now: Micros) {
        let view = self.view(observer, now);
        *self.called.entry((observer, epoch)).or_default() |= !(view.up | view.suspect);
    }

    /// Records that a node asks to leave.
    pub(crate) fn leaves(&mut self, node: Index) {
        self.leavers |= 1 << node;
    }

    pub(crate) fn asked_to_leave(&self, id: NodeId) -> bool {
        self.leavers >> index_of(id) & 1 != 0
    }

    /// Whether a node may have called another down at this epoch.
    pub(crate) fn did_call(&self, observer: NodeId, subject: NodeId, epoch: Epoch) -> bool {
        let called = self.called.get(&(index_of(observer), epoch)).copied().unwrap_or_default();
        called >> index_of(subject) & 1 != 0
    }

    /// Makes `observer` take `subject` for dead for a while.
    pub(crate) fn mistake(&mut self, observer: Index, subject: Index, until: Micros) {
        self.mistakes.push((observer, subject, until));
    }

    /// Keeps everything about layouts from these nodes for a while.
    pub(crate) fn deafen(&mut self, nodes: u32, until: Micros) {
        self.deaf.push((nodes, until));
    }

    pub(crate) fn is_deaf(&self, node: Index, now: Micros) -> bool {
        self.deaf.iter().any(|(nodes, until)| now < *until && nodes >> node & 1 != 0)
    }

    /// Keeps questions and the messages of the sets from these nodes for a while.
    pub(crate) fn numb(&mut self, nodes: u32, until: Micros) {
        self.numb = (nodes, until);
    }

    pub(crate) fn is_numb(&self, node: Index, now: Micros) -> bool {
        now < self.numb.1 && self.numb.0 >> node & 1 != 0
    }

    pub(crate) fn heal(&mut self) {
        self.cut = None;
        self.mistakes.clear();
        self.deaf.clear();
        self.numb = (0, 0);
        self.suspicion = 0;
    }

    /// What `observer` believes now.
    pub(crate) fn view(&self, observer: Index, now: Micros) -> View {
        let mut view = View { up: 0, suspect: 0 };
        for (subject, life) in self.lives.iter().enumerate() {
            // Not all nodes notice a death at once. It takes up to twice the delay, depending on the pair of nodes.
            let detect = self.detect + self.detect * ((observer * 7 + subject * 3) % 8) as u64 / 8;
            let for_so_long = now - life.since;
            let mut gone_for = if life.alive { 0 } else { for_so_long };
            let apart = || self.is_cut(observer, subject) || self.is_cut(subject, observer);
            if let Some(cut) = self.cut.as_ref().filter(|cut| cut.noticed && apart()) {
                gone_for = gone_for.max(now - cut.since);
            }
            let (ours, theirs) = (self.rings[observer], self.rings[subject]);
            if ours.0.is_some() && theirs.0.is_some() && ours.0 != theirs.0 {
                gone_for = gone_for.max(now - ours.1.max(theirs.1));
            }
            let mistaken = |m: &(Index, Index, Micros)| m.0 == observer && m.1 == subject && now < m.2;
            if self.mistakes.iter().any(mistaken) {
                gone_for = Micros::MAX;
            }
            if self.suspicion > 0 && gone_for < detect {
                let what = (observer as u64) << 40 | (subject as u64) << 32 | (now / (100 * MS));
                if Rng::new(what).chance(self.suspicion) {
                    gone_for = gone_for.max(detect / 2);
                }
            }
            if observer == subject || gone_for < detect / 2 {
                view.up |= 1 << subject;
            } else if gone_for < detect {
                view.suspect |= 1 << subject;
            }
        }
        view
    }
}

#[test]
fn ending_a_partition_keeps_a_later_one() {
    let mut gossip = Gossip::new(MS, 0);
    let first = gossip.cut(Broken::Between(1), true, 0);
    let second = gossip.cut(Broken::From(2), true, 0);
    gossip.mend(first);
    assert_eq!((gossip.cut_between(0, 2), gossip.cut_between(1, 2)), (None, Some(Kind::OneWay)));
    gossip.mend(second);
    assert!(!gossip.is_cut(1, 2));
}
