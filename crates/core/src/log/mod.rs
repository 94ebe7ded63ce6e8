//! The replicated log of one replica set: its owners agree on a sequence of commands.
//!
//! This is Raft (Ongaro and Ousterhout, 2014) with the view change of Viewstamped Replication. One owner, the
//! **leader**, appends **entries**. An entry is **committed** when a majority has it on disk, and each replica then
//! applies it. The log doesn't know what a command means, and uses no other part of the core.
//!
//! It differs from Raft in three ways:
//!
//! - **A replica may have gaps.** The log is only a short **tail** of uncommitted entries, and a bounded buffer of
//!   committed ones. A replica that is further behind **skips** to the present, and counts for the next commit. So any
//!   majority can go on at once, whatever it has missed. The caller copies the data of the gap later.
//! - **Any owner can lead.** A candidate doesn't need the best log. It takes that from the promises of a majority.
//! - **An idle set sends nothing.** There are no heartbeats and no election timers, because a node is in up to 100
//!   sets. A request starts a takeover if the node's failure detector says that the leader can't serve it. A set is
//!   idle when it has no requests, and each reachable replica has an empty tail on a working disk.
//!
//! # Terms and takeovers
//!
//! A [`Term`] names its leader, so there are no split votes. A replica keeps the highest term that it has seen, and
//! refuses messages of lower ones. To take over, a candidate asks all owners to **promise** a new term. When a majority
//! has done that on disk, the candidate follows the log whose last entry has the highest term and index. It then
//! appends an empty entry, and serves requests once that is committed.
//!
//! A committed entry is on a majority, so one of the promises has it. By induction over the terms, the best log has it,
//! too. As in Raft, a leader commits entries of earlier terms only together with one of its own.
//!
//! # Skips
//!
//! A replica that skips gets the sender's [`History`], which has the first index of each term. That tells it which
//! entries of its tail are committed. It applies those before it jumps, so **each committed entry stays on a
//! majority**, in a tail or applied. A replica with a gap can therefore ask a majority for any data. It sends a
//! [`CommitProof`] with its request, so that the others first [apply](Log::learn) their tails as far as it has.
//!
//! Some state must be exact on each replica, also after a skip. That is the [`Head`], which a skip carries.
//!
//! # Reads
//!
//! A [read](Log::read) uses no clock and no lease. After it has arrived, a majority confirms the leader's term, without
//! a sync. All reads that wait share that **round**. A follower asks the leader instead, and waits until it has the
//! leader's log. With up to three owners, those two are the majority. A follower that is behind passes its reads on.
//!
//! The caller then reads its data, and looks at the [tail](Log::tail). If an entry there changes the result, the reply
//! waits until that is committed. Otherwise a write with an unknown outcome could take effect after a read has missed
//! it.
//!
//! # Damage
//!
//! A replica that has [lost the end of its journal](Log::report_loss) may have acknowledged entries that it no longer
//! has. It ends the present term, so that no leader counts on these. Until it has an entry of a later term, it is
//! **damaged**. A takeover needs undamaged promises that intersect every majority, or the promises of all owners. A
//! damaged log is still a true earlier log, so the candidate adopts it if it is the best. The replica may lack any
//! committed entry, so it counts for no data until the caller has copied that again.
//!
//! If a majority is damaged, the remaining logs may lack committed entries without any sign. The set then has no
//! leader until an operator [accepts that loss](Log::accept_loss).
//!
//! # Ties
//!
//! Half of an even set has each committed entry, but is no majority. A set that is about to end may get a
//! [tie-breaker](Log::set_tie_breaker), so that it can commit its last entries without a dead owner. The half with that
//! owner then counts as a majority. Such a half intersects every majority, and every other such half.
//!
//! # The caller's loop
//!
//! The log has no clock and no I/O. For each batch of events, the caller does this:
//!
//! 1. It passes on messages with [`step`](Log::step), finished syncs with [`synced`](Log::synced), and the time with
//!    [`tick`](Log::tick).
//! 2. It asks for the [`route`](Log::route) of its requests, and then calls [`propose`](Log::propose) or
//!    [`read`](Log::read). If a request is stuck, it calls [`wake`](Log::wake).
//! 3. It calls [`flush`](Log::flush), and carries out the [`Outputs`].
//! 4. It replies to the requests whose [`Status`] is no longer pending.
//!
//! Messages may be lost, late, reordered or duplicated. Times and the failure detector affect only progress, never
//! safety.
//!
//! | file | contents |
//! | --- | --- |
//! | `position`, `history` | terms, indexes, and how two logs are compared |
//! | `state`, `journal` | what a replica keeps on disk, and the rules by which that changes |
//! | `message`, `outbox` | what replicas send, and which messages wait for a sync |
//! | `leader`, `follower` | replication, flow control and reads |
//! | `candidate` | a takeover |
//! | `election` | who should lead: the pre-vote, relays and handovers |
//! | `rounds`, `timer` | the numbers of reads; the time between two resends |
//!
//! `crates/core/tests/log` has the simulator and the exhaustive model. They find a planted bug for each rule.

mod candidate;
mod election;
mod follower;
mod history;
mod journal;
mod leader;
mod message;
mod outbox;
mod position;
mod rounds;
mod state;
mod timer;

pub use election::Route;
pub use history::History;
pub use message::{Append, Body, CommitProof, Condition, Message, Prepare, Promise, ReadIndex, Suffix};
pub use position::{Index, Owner, Position, Term};
pub use rounds::{ReadId, Round};
pub use state::{Checkpoint, Entry, Head, State, Write};

use crate::mutants::{Mutant, planted};
use crate::ring::node::{Generation, Moment};
use candidate::Candidate;
use election::Election;
use follower::Follower;
use journal::Journal;
use leader::Leader;
use outbox::Outbox;
use rounds::Rounds;
use std::time::Duration;

/// One replica of the log. See the module's documentation.
#[derive(Clone, Debug)]
pub struct Log<H: Head> {
    config: Config,
    journal: Journal<H>,
    role: Role<H>,
    election: Election,
    rounds: Rounds,
    outbox: Outbox<H>,
}

/// What a replica does in its present term.
#[derive(Clone, Debug)]
enum Role<H: Head> {
    /// It follows the term's leader. If the term names this replica, the set has no leader: the replica has restarted,
    /// or has been asked to take over.
    Follower(Follower),
    Candidate(Candidate<H>),
    Leader(Leader),
}

/// The set, and the limits of one replica.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The number of owners. It never changes: other owners are another set, with another log.
    pub owners: usize,
    /// The owner that has this replica.
    pub me: Owner,
    /// It must be higher at each start, so that no late answer confirms a read of a later start.
    pub generation: Generation,
    /// How long a replica waits for an answer before it asks again.
    pub resend_interval: Duration,
    /// A leader refuses commands while this many bytes are uncommitted.
    pub max_tail_bytes: usize,
    /// A leader sends a follower no entries while this many bytes are unacknowledged.
    pub max_in_flight_bytes: usize,
    /// The most bytes of committed entries that a replica keeps for others.
    pub max_buffer_bytes: usize,
    /// See [`Log::set_tie_breaker`].
    pub tie_breaker: Option<Owner>,
    /// See [`Log::avoid_ties`].
    pub avoids_ties: bool,
    /// See [`Log::accept_loss`].
    pub accepts_loss: bool,
}

impl Config {
    fn majority(&self) -> usize {
        self.owners / 2 + 1
    }

    /// Whether these owners could commit an entry.
    fn is_quorum(&self, is_among: impl Fn(Owner) -> bool) -> bool {
        let count = (0..self.owners).filter(|owner| is_among(*owner)).count();
        let breaks_tie =
            self.tie_breaker.is_some_and(|owner| is_among(owner) || planted(Mutant::AnyHalfCommits));
        count >= self.majority() || (2 * count == self.owners && breaks_tie)
    }

    /// How many owners have to agree now. Half of them suffice only while the others are unreachable.
    fn quorum(&self, now: &Now<'_>) -> Quorum {
        let reaches = |owner| now.reaches(owner);
        let is_tie = self.tie_breaker.is_some()
            && !self.avoids_ties
            && 2 * (0..self.owners).filter(|owner| reaches(*owner)).count() == self.owners;
        if is_tie && self.is_quorum(reaches) { Quorum::AllReachable } else { Quorum::Majority }
    }

    /// Whether the agreement of these owners is enough now.
    fn is_enough(&self, now: &Now<'_>, has_agreed: impl Fn(Owner) -> bool) -> bool {
        let agreed = (0..self.owners).filter(|owner| has_agreed(*owner)).count();
        agreed >= self.majority()
            || (self.quorum(now) == Quorum::AllReachable
                && (0..self.owners).all(|owner| has_agreed(owner) || !now.reaches(owner)))
    }

    fn others(&self) -> impl Iterator<Item = Owner> + use<> {
        let me = self.me;
        (0..self.owners).filter(move |owner| *owner != me)
    }
}

/// See [`Config::quorum`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Quorum {
    Majority,
    /// They are half of the owners, and the tie-breaker is among them.
    AllReachable,
}

/// The time, and what the node knows about the owners.
#[derive(Clone, Copy, Debug)]
pub struct Now<'a> {
    /// The time by a clock that never goes back.
    pub moment: Moment,
    /// The health of each owner, this one included. The failure detector has to watch each owner that gets a message
    /// which [needs an answer](Body::needs_answer), and has to notice by itself when an unreachable one is back.
    pub health: &'a [Health],
    /// The time that an answer may take beyond the [resend interval](Config::resend_interval).
    pub round_trip: Duration,
}

impl Now<'_> {
    fn reaches(&self, owner: Owner) -> bool {
        self.health[owner] != Health::Unreachable
    }
}

/// How fit an owner is to lead. A greater value is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Health {
    /// It doesn't answer this node.
    Unreachable,
    /// Its disk hangs, or falls behind. The followers of such a leader go on committing, so only its handover bounds
    /// the writes that wait for its disk.
    Stalled,
    /// It is [full](Health::Full), and has hardly any space left.
    Exhausted,
    /// Its disk has no free space for new data. A leader sends it no entries while a majority is healthier.
    Full,
    /// It is far from the others.
    Distant,
    /// Nothing is known against it.
    Healthy,
}

/// What the caller has to do after a [flush](Log::flush).
#[derive(Debug)]
pub struct Outputs<H: Head> {
    /// The changes of the replica's [`State`], in order. The caller adds them to its journal, and applies the committed
    /// commands to its data.
    pub writes: Vec<Write<H>>,
    /// If it is set, a message waits for the disk. The caller makes all writes so far durable, and then passes this to
    /// [`Log::synced`].
    pub sync: Option<SyncPoint>,
    /// The messages with their receivers. They don't wait for `writes`.
    pub messages: Vec<(Owner, Message<H>)>,
    /// The sender of each message that was dropped because no correct owner sends it. The caller tells an operator.
    pub faulty: Vec<Owner>,
}

/// The number of writes since the log was opened.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct SyncPoint(u64);

/// The state of a proposal or a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Status {
    /// It needs more answers.
    Pending,
    /// The entry is committed, or the read is confirmed.
    Done,
    /// The read is at a follower that is behind. The caller passes it on to the leader.
    Behind,
    /// The term has ended. An entry may still be committed by another leader. A read has to begin again.
    Unknown,
}

/// Why a command was not appended. It has no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// The caller asks for the [route](Log::route) again.
    #[error("this replica does not lead its set")]
    NotLeader,
    /// The caller tries again after the next commit.
    #[error("too many bytes of the log are uncommitted")]
    TailFull,
    /// The caller asks for the route again after the next step or tick.
    #[error("this replica is about to hand its set over")]
    HandingOver,
}

impl<H: Head> Log<H> {
    /// Opens a replica, whose state must be durable. It starts as a follower, and sends nothing until it is needed.
    pub fn open(config: Config, state: State<H>) -> Self {
        assert!(config.me < config.owners, "a replica belongs to an owner of its set");
        Log {
            config,
            role: Role::Follower(Follower::default()),
            election: Election::new(config.owners),
            rounds: Rounds::new(config.generation),
            outbox: Outbox::new(state.promised()),
            journal: Journal::new(state, config.max_buffer_bytes),
        }
    }

    /// Reports that the journal has lost writes that were synced, before any other call. The promised term must have
    /// survived. The caller reports the loss at each start, until it has synced the writes that follow from this call.
    pub fn report_loss(&mut self) {
        let term = self.term();
        if !planted(Mutant::LossTrusted) {
            self.journal.note_loss(term);
        }
        if !planted(Mutant::LossKeepsTerm) {
            self.revoke_acknowledgements();
        }
    }

    /// Reports that an operator has salvaged this replica, and accepts that committed entries are lost. The caller does
    /// that at each start, before any message, until the replica has copied the set's data.
    pub fn accept_loss(&mut self) {
        self.config.accepts_loss = true;
        self.revoke_acknowledgements();
    }

    /// Names the owner that breaks [ties](self#ties), for the rest of the set's life. All replicas get the same one. A
    /// replica that has none yet must get no message from one that has.
    pub fn set_tie_breaker(&mut self, owner: Option<Owner>) {
        self.config.tie_breaker = owner;
    }

    /// Lets this replica wait for a real majority, although its set has a tie-breaker. That is always safe.
    pub fn avoid_ties(&mut self, avoids: bool) {
        self.config.avoids_ties = avoids;
    }

    /// Changes [`Config::max_tail_bytes`]. A leader with an empty tail takes a command in any case.
    pub fn limit_tail(&mut self, bytes: usize) {
        self.config.max_tail_bytes = bytes.max(1);
    }

    /// Drops the oldest committed entries, until the buffer has at most this many bytes.
    pub fn shrink_buffer(&mut self, bytes: usize) {
        self.journal.shrink_buffer(bytes);
    }

    /// The size of the entries in the tail.
    pub fn tail_bytes(&self) -> usize {
        self.journal.tail_bytes()
    }

    /// The size of the committed entries that it keeps for others.
    pub fn buffer_bytes(&self) -> usize {
        self.journal.buffer_bytes()
    }

    /// Handles a message of another owner. The caller has checked that its terms name owners of this set. A message
    /// that doesn't fit this log is dropped, and its sender is [reported](Outputs::faulty).
    pub fn step(&mut self, from: Owner, Message { term, body }: Message<H>, now: &Now<'_>) {
        let is_of_leader = matches!(body, Body::Append(_) | Body::Prepare(_));
        if is_of_leader && from != term.leader {
            return self.outbox.faulty.push(from);
        }
        if term > self.term() {
            self.enter(term);
        }
        if planted(Mutant::LowerTermAccepted) && matches!(body, Body::Append(_)) {
            return self.handle(from, body, now);
        }
        if term < self.term() {
            return self.outbox.send(from, Body::Stale);
        }
        self.handle(from, body, now);
    }

    /// Notes that the writes up to this point are durable.
    pub fn synced(&mut self, point: SyncPoint) {
        self.outbox.synced(point);
    }

    /// Lets time pass. The caller does this several times in each [`Config::resend_interval`]. Followers learn the
    /// commit index with the next entries or at a tick, unless their reads wait for it.
    pub fn tick(&mut self, now: &Now<'_>) {
        self.tick_election(now);
        // The health of the owners may have caused a tie.
        self.lead_if_won(now);
        match &mut self.role {
            Role::Follower(_) => {}
            Role::Candidate(candidate) => candidate.ask(&self.config, &mut self.outbox, now),
            Role::Leader(leader) => leader.tick(&self.config, &mut self.journal, now),
        }
    }

    /// Appends a command at the leader. It is committed when its [status](Log::entry_status) is done.
    pub fn propose(&mut self, command: H::Command) -> Result<Position, ProposeError> {
        self.next_position()?;
        Ok(self.journal.append(Some(command)))
    }

    /// What [`propose`](Log::propose) would return now.
    pub fn next_position(&self) -> Result<Position, ProposeError> {
        if !self.is_serving() {
            return Err(ProposeError::NotLeader);
        }
        if self.is_handing_over() {
            return Err(ProposeError::HandingOver);
        }
        if self.journal.tail_bytes() >= self.config.max_tail_bytes && !planted(Mutant::TailUnbounded) {
            return Err(ProposeError::TailFull);
        }
        Ok(Position { term: self.term(), index: self.state().last().index + 1 })
    }

    /// Begins a read, at the leader or at a follower that reaches it. When its [status](Log::read_status) is done, this
    /// replica has applied or skipped every entry that was committed before this call. Every other entry that was
    /// proposed before is committed here, is in the [tail](Log::tail), or will never be committed. The caller checks
    /// for gaps only then.
    pub fn read(&mut self) -> ReadId {
        ReadId { term: self.term(), round: self.rounds.request() }
    }

    /// Applies the entries of the tail that another replica knows to be committed. Returns whether this replica has
    /// reached the commit index of that one.
    pub fn learn(&mut self, proof: &CommitProof) -> bool {
        self.journal.learn(proof);
        self.state().commit().index >= proof.index
    }

    /// Ends a batch of calls. All proposals since the last flush share one message to each follower, and one sync. All
    /// reads share one round.
    pub fn flush(&mut self, now: &Now<'_>) -> Outputs<H> {
        match self.outbox.take_synced() {
            Some(body) if self.term().leader == self.config.me => self.handle(self.config.me, body, now),
            Some(body) => self.outbox.send_to_leader(body),
            None => {}
        }
        let Log { config, journal, role, rounds, outbox, .. } = self;
        match role {
            Role::Follower(follower) => follower.flush(config, journal, rounds, outbox, now),
            Role::Candidate(_) => {}
            Role::Leader(leader) => leader.flush(config, journal, rounds, outbox, now),
        }
        Outputs {
            writes: journal.take_writes(),
            sync: outbox.request_sync(),
            messages: outbox.take_messages(),
            faulty: std::mem::take(&mut outbox.faulty),
        }
    }

    /// Whether an entry of the present term is committed: one that was proposed here, or one in the tail after a read.
    pub fn entry_status(&self, position: Position) -> Status {
        if position.term != self.term() && !planted(Mutant::ReplyOutlivesTerm) {
            return Status::Unknown;
        }
        if position.index <= self.state().commit().index { Status::Done } else { Status::Pending }
    }

    /// The same, but it is pending until every owner has the entry on disk, or has skipped it.
    pub fn entry_status_at_all(&self, position: Position) -> Status {
        match (self.entry_status(position), &self.role) {
            (Status::Done, Role::Leader(leader)) if leader.acknowledged_by_all() < position.index => {
                Status::Pending
            }
            (status, _) => status,
        }
    }

    /// Whether a [read](Log::read) is confirmed.
    pub fn read_status(&self, read: ReadId) -> Status {
        if read.term == self.term() { self.rounds.status(read.round) } else { Status::Unknown }
    }

    /// The replica's state with all writes so far, also those that are not durable yet.
    pub fn state(&self) -> &State<H> {
        self.journal.state()
    }

    /// The entries that are not known to be committed, oldest first.
    pub fn tail(&self) -> impl DoubleEndedIterator<Item = &Entry<H::Command>> {
        self.state().tail().iter()
    }

    /// What another replica needs to [learn](Log::learn) this one's commit index.
    pub fn commit_proof(&self) -> CommitProof {
        CommitProof { index: self.state().commit().index, history: self.state().history().clone() }
    }

    /// Whether this replica leads, and has committed an entry of its term. It may have been deposed since.
    pub fn is_serving(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.is_serving(self.state()))
    }

    fn term(&self) -> Term {
        self.state().promised()
    }

    /// Makes the leader take over again, because it may count on entries that this replica has lost.
    fn revoke_acknowledgements(&mut self) {
        let term = self.term();
        self.enter(term.next(term.leader));
    }

    /// Promises a higher term, and forgets all that belongs to the earlier one.
    fn enter(&mut self, term: Term) {
        self.journal.promise(term);
        self.role = Role::Follower(Follower::default());
        self.election.forget_votes();
        self.rounds.forget_requests();
        self.outbox.enter(term);
    }

    fn lead_if_won(&mut self, now: &Now<'_>) {
        if let Role::Candidate(candidate) = &mut self.role
            && candidate.has_won(&self.config, now)
        {
            self.role = if candidate.adopt_best_log(&mut self.journal, &mut self.outbox) {
                Role::Leader(Leader::begin(&self.config, &mut self.journal))
            } else {
                Role::Follower(Follower::default())
            };
        }
    }

    /// Handles a message of the present term.
    fn handle(&mut self, from: Owner, body: Body<H>, now: &Now<'_>) {
        let Log { config, journal, role, rounds, outbox, .. } = self;
        match (body, role) {
            // A follower's log is a prefix of the leader's.
            (Body::Ack { last, .. } | Body::Gap { last, .. }, Role::Leader(_))
                if last > journal.state().last().index && !planted(Mutant::AckBeyondLogTrusted) =>
            {
                outbox.faulty.push(from);
            }

            (Body::Append(append), Role::Follower(_)) => follower::append(append, journal, outbox),
            (Body::Ack { last, commit }, Role::Leader(leader)) => {
                leader.acknowledged(from, last, commit, config, journal, now);
            }
            (Body::Gap { last, attempt }, Role::Leader(leader)) => leader.rewind(from, last, attempt),

            (Body::Confirm(round), Role::Leader(leader)) => leader.confirmed(from, round),
            (Body::Read(round), Role::Leader(leader)) => leader.queue_read(from, round, config, rounds),
            (Body::Read(_), _) => self.wake(now),
            (Body::ReadIndex(answer), Role::Follower(follower)) => follower.queue_read(answer),
            (Body::Behind(round), Role::Follower(_)) => rounds.decline(round),

            (Body::Wake { reaches_majority }, _) => self.woken(from, reaches_majority, now),
            (Body::PreVote, _) => self.answer_pre_vote(from, now),
            (Body::Agree, Role::Follower(_)) => self.count_vote(from, true, now),
            (Body::Disagree(proof), Role::Follower(_)) => {
                journal.learn(&proof);
                self.count_vote(from, false, now);
            }

            (Body::Prepare(prepare), Role::Follower(_)) => {
                candidate::promise(prepare, config, journal, outbox)
            }
            (Body::Promise(promise), Role::Candidate(candidate)) => {
                candidate.add(from, promise);
                self.lead_if_won(now);
            }

            // Answers for a role that this replica no longer has. `Stale` only carries a term.
            _ => {}
        }
    }
}
