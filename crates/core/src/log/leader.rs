//! A leader sends its entries to the followers, commits them, and confirms reads.
//!
//! It sends entries without waiting for the acknowledgement of earlier ones, up to a limit of bytes for each follower.
//! A slow follower therefore delays no commit: it falls behind the buffer, and skips.
//!
//! The leader never sends entries again because time has passed, since a narrow link may still carry them. It *probes*
//! with an empty append instead. The follower acknowledges that, or reports a gap.
//!
//! The first round after each tick goes to all followers. The others go only to those that were needed for the last one.
//!
//! The leader's own disk counts like that of a follower, and need not be among the majority.

use super::journal::Journal;
use super::outbox::Outbox;
use super::rounds::{self, Rounds};
use super::state::entry_bytes;
use super::timer::Timer;
use super::{
    Append, Body, Config, Head, Health, Index, Now, Owner, Quorum, ReadIndex, Round, State, Status, Suffix,
};
use crate::mutants::{Mutant, planted};
use smallvec::SmallVec;
use std::collections::VecDeque;

#[derive(Clone, Debug)]
pub(super) struct Leader {
    /// The index of the empty entry with which its term has begun.
    first: Index,
    /// For each owner, this one included.
    progress: Vec<Progress>,
    /// The owner to which it is about to hand over, and how long it waits for the followers. It appends nothing
    /// meanwhile.
    pub(super) successor: Option<(Owner, Timer)>,
}

/// What the leader knows about one owner.
#[derive(Clone, Default, Debug)]
struct Progress {
    /// The owner has the leader's log on disk up to here.
    acknowledged: Index,
    /// Its commit index on disk.
    committed: Index,
    /// The latest round in which it has confirmed the term.
    confirmed: Option<Round>,
    /// Whether a round was confirmed without it since the last tick. Rounds then get no message of their own to it.
    is_outrun: bool,

    /// The last index that was sent to it.
    sent: Index,
    /// The last commit index that was sent to it.
    sent_commit: Index,
    /// Its reads may wait for the commit of the entries up to here, so it learns of that at once.
    awaited_commit: Index,
    /// The last index and the size of each append that it has not acknowledged.
    in_flight: VecDeque<(Index, usize)>,
    in_flight_bytes: usize,
    /// See [`Append::attempt`].
    attempt: u64,
    probe: Timer,
    /// Whether time has passed since the last flush.
    has_ticked: bool,
    /// Whether it gets no entries, because it is [full](Health::Full).
    is_spared: bool,

    reads: VecDeque<FollowerRead>,
}

/// The reads of a follower that wait for an answer.
#[derive(Clone, Copy, Debug)]
struct FollowerRead {
    round: Round,
    /// The leader's own round that has to be confirmed first, if any.
    after: Option<Round>,
}

impl Leader {
    /// Begins a term with an empty entry. Its commit also commits all entries of earlier terms.
    pub(super) fn begin<H: Head>(config: &Config, journal: &mut Journal<H>) -> Self {
        let first = journal.append(None).index;
        let progress = vec![Progress { sent: first - 1, ..Progress::default() }; config.owners];
        Leader { first, progress, successor: None }
    }

    /// Whether it has applied everything that earlier leaders have committed.
    pub(super) fn is_serving<H: Head>(&self, state: &State<H>) -> bool {
        state.commit().index >= self.first || planted(Mutant::ServesBeforeFirstCommit)
    }

    /// Notes an owner's acknowledgement, and commits what a majority has.
    pub(super) fn acknowledged<H: Head>(
        &mut self,
        from: Owner,
        last: Index,
        commit: Index,
        config: &Config,
        journal: &mut Journal<H>,
        now: &Now<'_>,
    ) {
        assert!(last <= journal.state().last().index, "a follower's log is a prefix of the leader's");
        self.progress[from].acknowledge(last, commit);
        self.commit(config, journal, now);
    }

    /// The index up to which an owner has the log on disk.
    pub(super) fn acknowledged_by(&self, owner: Owner) -> Index {
        self.progress[owner].acknowledged
    }

    fn commit<H: Head>(&self, config: &Config, journal: &mut Journal<H>, now: &Now<'_>) {
        // An entry of an earlier term can be on a majority, and still lose against a log with a higher term.
        let on_majority = self.reached_by_majority(config, now, |progress| progress.acknowledged);
        if on_majority >= self.first || planted(Mutant::EarlierTermCommitted) {
            journal.commit(on_majority);
        }
        if planted(Mutant::HistoryTrimmedEarly) {
            journal.trim(journal.state().commit().index);
        }
        journal.trim(self.committed_by_all());
    }

    /// Goes back to the end of a follower's log.
    pub(super) fn rewind(&mut self, from: Owner, last: Index, attempt: u64) {
        let progress = &mut self.progress[from];
        if attempt == progress.attempt {
            progress.attempt += 1;
            progress.sent = last.max(progress.acknowledged);
            progress.in_flight.clear();
            progress.in_flight_bytes = 0;
        }
    }

    pub(super) fn confirmed(&mut self, from: Owner, round: Round) {
        let progress = &mut self.progress[from];
        progress.confirmed = progress.confirmed.max(Some(round));
    }

    /// Takes on the reads of a follower. That one had promised no higher term when they arrived, nor has this replica
    /// now.
    pub(super) fn queue_read(&mut self, from: Owner, round: Round, config: &Config, rounds: &mut Rounds) {
        let two_suffice = config.majority() <= 2 || planted(Mutant::TwoAreAlwaysMajority);
        let after = (!two_suffice).then(|| rounds.request());
        rounds::enqueue(&mut self.progress[from].reads, FollowerRead { round, after });
    }

    pub(super) fn tick<H: Head>(&mut self, config: &Config, journal: &mut Journal<H>, now: &Now<'_>) {
        if config.quorum(now) == Quorum::AllReachable {
            self.commit(config, journal, now);
        }
        for progress in &mut self.progress {
            progress.has_ticked = true;
            progress.is_outrun = false;
        }
    }

    /// Sends each follower at most one append, and answers the reads that are confirmed.
    pub(super) fn flush<H: Head>(
        &mut self,
        config: &Config,
        journal: &Journal<H>,
        rounds: &mut Rounds,
        outbox: &mut Outbox<H>,
        now: &Now<'_>,
    ) {
        let state = journal.state();
        let round = rounds.take_due(now.moment, config.resend_interval + now.round_trip);

        let own = &mut self.progress[config.me];
        own.confirmed = own.confirmed.max(round);
        if own.sent < state.last().index {
            own.sent = state.last().index;
            outbox.send_after_sync(
                journal.written(),
                Body::Ack { last: own.sent, commit: state.commit().index },
            );
        }

        let committed_by_all = self.committed_by_all();
        let has_majority_with_space =
            now.health.iter().filter(|health| **health > Health::Full).count() >= config.majority();
        for follower in config.others() {
            if !now.reaches(follower) && !planted(Mutant::UnreachableProbed) {
                continue;
            }
            let progress = &mut self.progress[follower];
            progress.is_spared = matches!(now.health[follower], Health::Exhausted | Health::Full)
                && (has_majority_with_space || planted(Mutant::FullOwnerNeverCounts))
                && !planted(Mutant::FullOwnerGetsEntries);
            if let Some(append) = progress.next_append(round, committed_by_all, config, journal, now) {
                outbox.send(follower, Body::Append(append));
            }
        }

        if self.is_serving(state) {
            self.answer_reads(config, state, rounds, outbox, now);
        }
    }

    fn answer_reads<H: Head>(
        &mut self,
        config: &Config,
        state: &State<H>,
        rounds: &mut Rounds,
        outbox: &mut Outbox<H>,
        now: &Now<'_>,
    ) {
        let confirmed = self.reached_by_majority(config, now, |progress| progress.confirmed);
        if let Some(round) = confirmed.filter(|round| rounds.status(*round) != Status::Done) {
            rounds.confirm(round);
            for progress in &mut self.progress {
                progress.is_outrun = progress.confirmed < confirmed;
            }
        }
        for (follower, progress) in self.progress.iter_mut().enumerate() {
            let due = progress.reads.partition_point(|read| read.after <= confirmed);
            let Some(round) = progress.reads.drain(..due).map(|read| read.round).max() else { continue };
            if progress.sent < state.last().index && !planted(Mutant::BehindFollowerKeepsReads) {
                outbox.send(follower, Body::Behind(round));
            } else {
                let answer = ReadIndex { round, commit: state.commit().index, last: state.last() };
                if answer.commit < answer.last.index {
                    progress.awaited_commit = answer.last.index;
                }
                outbox.send(follower, Body::ReadIndex(answer));
            }
        }
    }

    /// The highest value that a majority has reached.
    fn reached_by_majority<T: Ord + Copy>(
        &self,
        config: &Config,
        now: &Now<'_>,
        value: impl Fn(&Progress) -> T,
    ) -> T {
        if config.quorum(now) == Quorum::AllReachable {
            let reachable = (0..config.owners).filter(|owner| now.reaches(*owner));
            return reachable.map(|owner| value(&self.progress[owner])).min().expect("a quorum has an owner");
        }
        let mut values: SmallVec<T, 8> = self.progress.iter().map(value).collect();
        values.sort_unstable();
        values[config.owners - config.majority()]
    }

    pub(super) fn acknowledged_by_all(&self) -> Index {
        self.progress.iter().map(|progress| progress.acknowledged).min().expect("a set has an owner")
    }

    fn committed_by_all(&self) -> Index {
        self.progress.iter().map(|progress| progress.committed).min().expect("a set has an owner")
    }
}

impl Progress {
    fn acknowledge(&mut self, last: Index, commit: Index) {
        self.acknowledged = self.acknowledged.max(last);
        self.committed = self.committed.max(commit);
        self.sent = self.sent.max(last);
        while let Some((_, bytes)) = self.in_flight.pop_front_if(|(index, _)| *index <= last) {
            self.in_flight_bytes -= bytes;
        }
    }

    /// The append that this follower needs now, if any.
    fn next_append<H: Head>(
        &mut self,
        round: Option<Round>,
        committed_by_all: Index,
        config: &Config,
        journal: &Journal<H>,
        now: &Now<'_>,
    ) -> Option<Append<H>> {
        let has_ticked = std::mem::take(&mut self.has_ticked);
        let has_window =
            self.in_flight_bytes < config.max_in_flight_bytes || planted(Mutant::InFlightUnbounded);
        let has_entries = self.sent < journal.state().last().index && has_window && !self.is_spared;
        let needs_probe = self.acknowledged < self.sent && self.probe.is_due(now.moment);
        let commit = journal.state().commit().index;
        let is_awaited = self.sent_commit < self.awaited_commit;
        let has_new_commit = (has_ticked || is_awaited) && self.sent_commit < commit.min(self.sent);
        if !(has_entries || needs_probe || has_new_commit || (round.is_some() && !self.is_outrun)) {
            return None;
        }

        let suffix = if has_entries {
            self.take_entries(config, journal)
        } else {
            journal.empty_suffix(self.committed)
        };
        let needs_ack = has_entries || needs_probe;
        if needs_ack {
            self.probe.restart(now.moment, config.resend_interval);
        }
        self.sent_commit = commit;
        Some(Append { suffix, sent: self.sent, attempt: self.attempt, committed_by_all, needs_ack, round })
    }

    /// The next entries, until the limit of bytes in flight is reached. They follow a skip if the buffer lacks the
    /// first.
    fn take_entries<H: Head>(&mut self, config: &Config, journal: &Journal<H>) -> Suffix<H> {
        let mut suffix = if self.sent + 1 < journal.first_available() {
            self.sent = journal.state().commit().index;
            journal.skip_suffix()
        } else {
            journal.empty_suffix(self.committed)
        };
        let mut bytes = 0;
        for entry in journal.entries(self.sent + 1) {
            suffix.entries.push(entry.clone());
            self.sent = entry.position.index;
            bytes += entry_bytes::<H>(entry);
            if self.in_flight_bytes + bytes >= config.max_in_flight_bytes {
                break;
            }
        }
        self.in_flight.push_back((self.sent, bytes));
        self.in_flight_bytes += bytes;
        suffix
    }
}
