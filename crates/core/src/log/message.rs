//! What the replicas of a set send each other.

use super::{Checkpoint, Entry, Head, History, Index, Position, Round, Term};

/// A message from one owner to another.
#[derive(Clone, Debug)]
pub struct Message<H: Head> {
    /// The term that the sender has promised. The receiver promises it, too, or refuses the message as stale.
    pub term: Term,
    /// The rest.
    pub body: Body<H>,
}

/// The kinds of messages. Only `Ack` and `Promise` wait for a sync.
#[derive(Clone, Debug)]
pub enum Body<H: Head> {
    /// The leader sends entries, its commit index or a round.
    Append(Append<H>),
    /// A follower has the leader's log on disk.
    Ack {
        /// The end of the follower's log.
        last: Index,
        /// Its commit index.
        commit: Index,
    },
    /// A follower lacks entries that the leader has sent before an append.
    Gap {
        /// The end of the follower's log.
        last: Index,
        /// The [attempt](Append::attempt) of that append.
        attempt: u64,
    },

    /// A follower had promised no higher term when it got this round.
    Confirm(Round),
    /// A follower has reads, which wait for this round of its own.
    Read(Round),
    /// The leader answers that.
    ReadIndex(ReadIndex),
    /// The leader answers that the follower would have to wait too long: too many bytes are on their way to it.
    Behind(Round),

    /// An owner needs the term's leader. That one takes over if it doesn't lead, and otherwise confirms its term.
    Wake {
        /// Whether the sender could lead instead of a leader that reaches no majority.
        reaches_majority: bool,
    },
    /// An owner asks whether it should take over. It changes no term.
    PreVote,
    /// The sender agrees to that takeover.
    Agree,
    /// The sender still trusts the leader, and can relay requests. The receiver may be cut off from the leader, so it
    /// learns the commit index here.
    Disagree(CommitProof),

    /// A candidate asks for a promise.
    Prepare(Prepare),
    /// An owner has promised the term on disk.
    Promise(Promise<H>),

    /// The sender has refused a message of a lower term.
    Stale,
}

impl<H: Head> Body<H> {
    /// Whether its receiver should answer, so that the failure detector has to watch that.
    pub fn needs_answer(&self) -> bool {
        match self {
            Body::Append(append) => append.needs_ack || append.round.is_some(),
            Body::Ack { .. } | Body::Confirm(_) | Body::ReadIndex(_) | Body::Behind(_) => false,
            _ => true,
        }
    }
}

/// The end of a log.
#[derive(Clone, Debug)]
pub struct Suffix<H: Head> {
    /// The terms of the log, at least from the receiver's commit index on.
    pub history: History,
    /// The sender's commit index.
    pub commit: Index,
    /// The sender's checkpoint, if the receiver has to skip to it.
    pub skip: Option<Checkpoint<H>>,
    /// Consecutive entries.
    pub entries: Vec<Entry<H::Command>>,
}

/// See [`Body::Append`].
#[derive(Clone, Debug)]
pub struct Append<H: Head> {
    /// The part of the leader's log that is new for this follower.
    pub suffix: Suffix<H>,
    /// The last index that the leader has sent to this follower, with this message.
    pub sent: Index,
    /// How often the leader has gone back for this follower. All appends behind a lost one report a gap, and the leader
    /// goes back only for the first.
    pub attempt: u64,
    /// All owners have committed this index on disk.
    pub committed_by_all: Index,
    /// Whether the follower should sync and acknowledge. A new commit index alone is not worth a sync.
    pub needs_ack: bool,
    /// A round that the follower should confirm.
    pub round: Option<Round>,
}

/// See [`Body::ReadIndex`].
#[derive(Clone, Copy, Debug)]
pub struct ReadIndex {
    /// The follower's round.
    pub round: Round,
    /// The leader's commit index.
    pub commit: Index,
    /// The end of the leader's log.
    pub last: Position,
}

/// See [`Body::Prepare`]. It describes the candidate's log, so that a promise only carries entries if it has better
/// ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Prepare {
    /// The candidate's commit index.
    pub commit: Index,
    /// The end of its log.
    pub last: Position,
}

/// See [`Body::Promise`].
#[derive(Clone, Debug)]
pub struct Promise<H: Head> {
    /// The request that it answers.
    pub prepare: Prepare,
    /// The condition of the sender's log.
    pub condition: Condition,
    /// The sender's log with its last position, if that is better than the candidate's.
    pub better: Option<(Position, Suffix<H>)>,
}

/// Whether a log has all entries that its replica has acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// It has.
    Whole,
    /// It [is damaged](super::State::is_damaged).
    Damaged,
    /// It is damaged, and an operator [accepts the loss](super::Log::accept_loss).
    Salvaged,
}

/// The proof that a log is committed up to an index. It stays true for ever, so any replica of the set can
/// [learn](super::Log::learn) from it, whatever its term is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommitProof {
    /// The commit index.
    pub index: Index,
    /// The terms of that log.
    pub history: History,
}
