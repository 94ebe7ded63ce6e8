//! The steps that can follow a state, and their descriptions.

use crate::coordinators::{AskerId, Letter, OpId};
use crate::parts::Node;
use crate::rank::{Held, Put, Said};
use crate::ring::Parts;
use crate::world::{At, Mail, NOBODY, World};

/// A single step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// A client submits the batch that begins with this request.
    Begin(OpId),
    /// A request reaches a replica. `lost`: the reply is lost. `again`: the request will arrive a second time.
    Ask {
        i: u8,
        lost: bool,
        again: bool,
    },
    /// A reply, a forwarded request or its result arrives.
    Deliver(u8),
    /// A node installs a layout.
    Install(Node, At),
    /// A source takes a snapshot for a puller.
    Snapshot(Node, Node),
    /// The puller merges it.
    Page(Node, Node),
    Sync(Node),
    Crash(Node),
    /// The Dual is aborted.
    Abort,
    /// The claimant makes its next decision, where there was an alternative.
    Decide,
    /// An owner is asked whether it holds the tombstone.
    Confirm(Node),
    /// A collecting layout is decided.
    Collect,
    /// An owner gets the request to collect the tombstone.
    Forget(Node),
    /// An owner that repairs itself requests a page from another one.
    Copy(Node, Node),
    /// That page arrives.
    Copied(u8),
}

pub(crate) fn name(node: Node) -> String {
    char::from(b'A' + node).to_string()
}

fn request(parts: &Parts, op: OpId, node: Node) -> String {
    let (request, node) = (parts.scenario.request(op), name(node));
    match request.writes {
        Some(rank) if request.follows => format!("the conditional write of v{rank} by {node}"),
        Some(rank) => format!("the write of v{rank} by {node}"),
        None if request.is_for_other_key => format!("the read of the other key by {node}"),
        None => format!("the read by {node}"),
    }
}

fn round(parts: &Parts, asker: AskerId) -> String {
    if asker == NOBODY {
        return "a request of before".into();
    }
    let asker = parts.coordinators.asker(asker);
    request(parts, asker.op, asker.node)
}

fn letter(parts: &Parts, Letter { op, from, to, result, .. }: &Letter) -> String {
    match result {
        None => format!("{} is forwarded: it reaches {}", request(parts, *op, *from), name(*to)),
        Some(Ok(_)) => format!("{} hears that {} has done it", request(parts, *op, *to), name(*from)),
        Some(Err(why)) => format!("{} hears from {}: {why:?}", request(parts, *op, *to), name(*from)),
    }
}

fn said(said: Said) -> String {
    match said {
        Said::Accepted(rank) => format!("accepts v{rank}"),
        Said::Superseded(rank) => format!("says that it has v{rank}, which is newer"),
        Said::Granted(locked_for, 0) => format!("locks v{locked_for}, and has nothing"),
        Said::Granted(locked_for, rank) => format!("locks v{locked_for}, and sends v{rank}"),
        Said::Locked(rank) => format!("is locked for v{rank}"),
        Said::Record(Held { rank: 0, .. }) | Said::Version(0) => "says that it has nothing".into(),
        Said::Record(Held { rank, locked_for: 0 }) => format!("sends v{rank}"),
        Said::Record(Held { rank, locked_for }) => {
            format!("sends v{rank}, locked for v{locked_for}")
        }
        Said::Version(rank) => format!("says that it has v{rank}"),
    }
}

fn asks(put: Put) -> String {
    match put {
        Put::Write(rank) => format!("sends v{rank}"),
        Put::Prepare(rank) => format!("asks for a lock for v{rank}"),
        Put::Read | Put::ReadOther => "asks for the record".into(),
        Put::Version | Put::VersionOfOther => "asks for the version".into(),
    }
}

impl Step {
    /// The description of a step. `before` is the state in which it is taken.
    pub(crate) fn tell(self, before: &World, parts: &Parts) -> String {
        let epoch = |at: At| parts.epoch(before.layout_at(at));
        match self {
            Step::Begin(op) => {
                let all =
                    parts.scenario.batch(op).map(|op| request(parts, op, parts.scenario.request(op).at));
                format!("a client submits {}", all.collect::<Vec<_>>().join(" and "))
            }
            Step::Ask { i, lost, again } => {
                let Mail::Question { asker, to, at, put } = before.mail[usize::from(i)] else {
                    return "a question".into();
                };
                let end = match (lost, again) {
                    (true, _) => ", and the answer is lost",
                    (_, true) => ", and will come again",
                    _ => "",
                };
                let (who, to, what) = (round(parts, asker), name(to), asks(put));
                format!("{who} {what} at epoch {}: it reaches {to}{end}", epoch(at))
            }
            Step::Deliver(i) => match before.mail[usize::from(i)] {
                Mail::Answer { asker, from, at, said: what, .. } => {
                    let who = round(parts, asker);
                    format!("{who} hears from {} at epoch {}: it {}", name(from), epoch(at), said(what))
                }
                Mail::Letter(id) => letter(parts, parts.coordinators.letter(id)),
                Mail::Question { .. } => "a question".into(),
            },
            Step::Install(node, at) => {
                let phase = parts.phase(before.layout_at(at)).name();
                format!("{} installs epoch {} ({phase})", name(node), epoch(at))
            }
            Step::Snapshot(node, source) => {
                format!("{} makes a snapshot for {}", name(source), name(node))
            }
            Step::Page(node, source) => format!("{} merges the snapshot of {}", name(node), name(source)),
            Step::Sync(node) => format!("{} syncs", name(node)),
            Step::Crash(node) => format!("{} crashes and restarts", name(node)),
            Step::Abort => "the transition is aborted".into(),
            Step::Decide => "the transition continues".into(),
            Step::Confirm(node) => format!("{} confirms that it holds the tombstone", name(node)),
            Step::Collect => "a collecting layout is decided".into(),
            Step::Forget(node) => format!("{} collects the tombstone", name(node)),
            Step::Copy(node, source) => format!("{} requests a page from {}", name(node), name(source)),
            Step::Copied(i) => format!("{} merges the page", name(before.collecting.pages[usize::from(i)].0)),
        }
    }
}

impl World {
    /// The newest layout, and what every node holds, for the end of a schedule.
    pub(crate) fn tell(&self, parts: &Parts) -> String {
        let layout = parts.layouts.of(self.newest());
        let mut text = format!("decided: epoch {} ({});", layout.epoch, layout.phase.name());
        for (i, node) in self.nodes.iter().enumerate() {
            let held = parts.replicas.of(node.replica).holds.iter();
            let held: Vec<_> =
                held.map(|(slot, held)| format!("{} (since {})", held.tell(), slot.acquired)).collect();
            let held = if held.is_empty() { "nothing".into() } else { held.join(", ") };
            let epoch = parts.epoch(self.layout_at(node.at));
            text += &format!(" {} at {epoch} holds {held};", name(i as Node));
        }
        text
    }
}
