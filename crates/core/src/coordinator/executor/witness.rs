//! How the only owner of a key learns that a time to live has started too early.
//!
//! If both clocks of a machine have missed a pause, only the [replies](crate::record::wall) of other members show that.
//! A write of a key with one owner gets none. So while its disk syncs, that owner asks another member, the *witness*,
//! and the round ends only after a reply. The question has the epoch 0, which a replica refuses without a look.
//!
//! The orchestrator of a transaction is in the same position if it is the only owner of the keys. So it asks while it
//! writes an intent or a commit that starts a time to live.
//!
//! If no other member is up, the node relies on the clocks that it has heard before. If it has heard none since its
//! start, its own clock may be slow, and the outcome is unknown.

use super::rounds::Round;
use crate::coordinator::context::Context;
use crate::coordinator::{Now, RoundId, Ticket};
use crate::mutants::{Mutant, planted};
use crate::record::wall::JUMP_MS;
use crate::request::question::Ask;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::Epoch;

/// The epoch of the questions to a witness. No layout has it.
pub(super) const EPOCH: Epoch = 0;

/// The upper bound of the ring's time, as this node has known it at some moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeReading {
    pub(super) at: Moment,
    pub(super) latest_ms: u64,
}

impl TimeReading {
    pub(super) fn of(now: &Now<'_>) -> Self {
        TimeReading { at: now.moment, latest_ms: now.time.latest_ms }
    }

    /// Whether the ring's time has since turned out to be far later.
    pub(super) fn was_behind(self, now: &Now<'_>) -> bool {
        let passed_ms = now.moment.saturating_sub(self.at).as_millis() as u64;
        now.time.latest_ms > self.latest_ms.saturating_add(passed_ms + JUMP_MS.unsigned_abs())
    }
}

/// Whether another member has confirmed the time at which a round has started a time to live.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Witness {
    /// The round starts none, or has other owners.
    Needless,
    /// It has asked so many times, each time the next member.
    Awaited(u8),
    /// The time is right, unless it has [jumped](Round::began_behind) since the round began.
    Confirmed,
    /// No member has replied in time, or the node knows no clock but its own.
    Unconfirmed,
}

impl Witness {
    /// Whether a time to live may have started too early, if it was computed at the time of this reading or later.
    pub(super) fn doubts(self, reading: TimeReading, now: &Now<'_>) -> bool {
        match self {
            Witness::Needless => false,
            Witness::Confirmed => reading.was_behind(now),
            Witness::Awaited(_) | Witness::Unconfirmed => true,
        }
    }
}

impl Round {
    /// Asks a witness if the round needs one. It has just sent a record that starts a time to live.
    pub(super) fn call_witness<W>(&mut self, id: RoundId, cx: &mut Context<W>, now: &Now<'_>) {
        if planted(Mutant::NoWitness) {
            return;
        }
        let owners = cx.layout.coordinators(cx.layout.segments.segment(self.token));
        if owners.len() == 1 && cx.layout.members.len() > 1 {
            self.witness = Witness::Awaited(0);
            self.ask_witness(id, cx, now);
        }
    }

    /// Asks the next member that is up, if the round still waits for a witness.
    pub(super) fn ask_witness<W>(&mut self, id: RoundId, cx: &mut Context<W>, now: &Now<'_>) {
        let Witness::Awaited(asked) = self.witness else { return };
        if now.moment >= self.terms.deadline {
            self.witness = Witness::Unconfirmed;
            return;
        }
        let is_up = |member: &NodeId| *member != cx.me && (now.liveness)(*member) == Liveness::Up;
        let members: Vec<NodeId> = cx.layout.ids().filter(is_up).collect();
        if members.is_empty() {
            self.witness = if now.knows_time { Witness::Confirmed } else { Witness::Unconfirmed };
            if planted(Mutant::UnknownTimeTrusted) {
                self.witness = Witness::Confirmed;
            }
            return;
        }
        // The token spreads the questions over the members.
        let to = members[(self.token.0 as usize).wrapping_add(asked.into()) % members.len()];
        let ticket = Ticket { round: id, epoch: EPOCH };
        cx.out.frame(to).questions.push(ticket, EPOCH, (&self.key, self.token), (&Ask::Version, &[]), None);
        self.witness = Witness::Awaited(asked.wrapping_add(1));
    }

    /// Whether the round had to confirm the start of a time to live, and that may have been too early.
    pub(super) fn lacks_witness(&self, now: &Now<'_>) -> bool {
        self.witness.doubts(self.began_at(), now)
    }
}
