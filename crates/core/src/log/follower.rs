//! A follower copies the leader's log, and serves reads when it has caught up with the leader.

use super::journal::{Journal, Unfit};
use super::outbox::Outbox;
use super::rounds::{self, Rounds};
use super::{Append, Body, Config, Head, Now, ReadIndex, SyncPoint};
use crate::mutants::{Mutant, planted};
use std::collections::VecDeque;

#[derive(Clone, Default, Debug)]
pub(super) struct Follower {
    /// The leader's answers to reads, until this replica has the entries that they name.
    reads: VecDeque<ReadIndex>,
}

impl Follower {
    pub(super) fn queue_read(&mut self, answer: ReadIndex) {
        rounds::enqueue(&mut self.reads, answer);
    }

    /// Confirms the reads for which the log has caught up, and asks the leader for new ones.
    pub(super) fn flush<H: Head>(
        &mut self,
        config: &Config,
        journal: &mut Journal<H>,
        rounds: &mut Rounds,
        outbox: &mut Outbox<H>,
        now: &Now<'_>,
    ) {
        // The leader's last entry is of its own term. So a log that has it is a prefix of the leader's.
        let last = journal.state().last();
        let has_caught_up = |read: &mut ReadIndex| {
            if planted(Mutant::ReadIgnoresTail) {
                return last.term == read.last.term && last.index >= read.commit;
            }
            last >= read.last
        };
        while let Some(read) = self.reads.pop_front_if(has_caught_up) {
            if !planted(Mutant::ReadBeforeApply) {
                journal.commit(read.commit);
            }
            rounds.confirm(read.round);
        }

        let leader = journal.state().promised().leader;
        if leader != config.me
            && now.reaches(leader)
            && let Some(round) = rounds.take_due(now.moment, config.resend_interval + now.round_trip)
        {
            outbox.send_to_leader(Body::Read(round));
        }
    }
}

/// Handles an append of the term's leader.
pub(super) fn append<H: Head>(append: Append<H>, journal: &mut Journal<H>, outbox: &mut Outbox<H>) {
    match journal.follow(append.suffix) {
        Ok(()) => {}
        // The owners that have promised the later term will refuse this leader.
        Err(Unfit::Outdated) => return,
        Err(Unfit::Faulty) => return outbox.faulty.push(journal.state().promised().leader),
    }
    journal.trim(append.committed_by_all);
    if let Some(round) = append.round {
        outbox.send_to_leader(Body::Confirm(round));
    }
    let last = journal.state().last().index;
    if last < append.sent {
        outbox.send_to_leader(Body::Gap { last, attempt: append.attempt });
    } else if append.needs_ack {
        let point = if planted(Mutant::AckBeforeSync) { SyncPoint::default() } else { journal.written() };
        outbox.send_after_sync(point, Body::Ack { last, commit: journal.state().commit().index });
    }
}
