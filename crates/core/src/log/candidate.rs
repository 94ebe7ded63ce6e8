//! A takeover: the candidate collects promises for its term, and adopts the best log among them.

use super::journal::{Journal, Unfit};
use super::outbox::Outbox;
use super::state::entry_bytes;
use super::timer::Timer;
use super::{
    Body, Condition, Config, Head, Index, Now, Owner, Position, Prepare, Promise, Suffix, SyncPoint,
};
use crate::mutants::{Mutant, planted};

/// The time between two requests to an owner doubles this often. A promise can be large, and each request gets one.
const MAX_BACKOFF_DOUBLINGS: u32 = 4;

#[derive(Clone, Debug)]
pub(super) struct Candidate<H: Head> {
    prepare: Prepare,
    /// For each owner, this one included.
    answers: Vec<Answer>,
    /// The best log of the promises, with its owner, if that is better than its own.
    best: Option<(Owner, Position, Suffix<H>)>,
}

#[derive(Clone, Copy, Default, Debug)]
struct Answer {
    requests: u32,
    resend: Timer,
    /// What its promise has said, if that has arrived.
    condition: Option<Condition>,
}

impl<H: Head> Candidate<H> {
    /// Begins a takeover, for the term that the replica has just promised. Its own promise waits for the disk like
    /// those of the others, and at the same time.
    pub(super) fn begin(
        config: &Config,
        journal: &Journal<H>,
        outbox: &mut Outbox<H>,
        now: &Now<'_>,
    ) -> Self {
        let prepare = Prepare { commit: journal.state().commit().index, last: journal.state().last() };
        let answers = vec![Answer::default(); config.owners];
        let mut candidate = Candidate { prepare, answers, best: None };
        promise(prepare, config, journal, outbox);
        candidate.ask(config, outbox, now);
        candidate
    }

    /// Sends the request to the owners that have not answered in time. A damaged one may have been salvaged since.
    pub(super) fn ask(&mut self, config: &Config, outbox: &mut Outbox<H>, now: &Now<'_>) {
        let awaits_salvage = self.awaits_salvage(config);
        for owner in config.others().filter(|owner| now.reaches(*owner)) {
            let Answer { requests, resend, condition } = &mut self.answers[owner];
            if condition.is_some_and(|condition| condition != Condition::Damaged || !awaits_salvage) {
                continue;
            }
            if resend.fire(now.moment, config.resend_interval * (1 << MAX_BACKOFF_DOUBLINGS.min(*requests))) {
                *requests += 1;
                outbox.send(owner, Body::Prepare(self.prepare));
            }
        }
    }

    pub(super) fn add(&mut self, from: Owner, promise: Promise<H>) {
        // A crash before its own promise was durable lets a replica use a term again, perhaps with a shorter log.
        if promise.prepare != self.prepare && !planted(Mutant::PromiseOfEarlierStart) {
            return;
        }
        self.answers[from].condition = Some(promise.condition);
        if let Some((last, suffix)) = promise.better
            && self.best.as_ref().is_none_or(|(_, best, _)| is_better(last, *best))
        {
            self.best = Some((from, last, suffix));
        }
    }

    pub(super) fn has_won(&self, config: &Config, now: &Now<'_>) -> bool {
        let has_promised = |owner: Owner| self.answers[owner].condition.is_some();
        let is_whole = |owner: Owner| self.answers[owner].condition == Some(Condition::Whole);

        // Without its own promise on disk, a replica could lead the same term again after a crash.
        if !has_promised(config.me) && !planted(Mutant::LeadsWithoutOwnPromise) {
            return false;
        }
        // Earlier leaders must no longer find a majority.
        if !config.is_enough(now, has_promised) {
            return false;
        }
        // Each committed entry must be in one of the logs. If all owners have answered, there is no better one to wait
        // for.
        !config.is_quorum(|owner| !is_whole(owner))
            || ((0..config.owners).all(has_promised) && !self.awaits_salvage(config))
    }

    /// Whether a majority has lost entries that the other owners may never have had. A salvage may find them, but its
    /// log would lose against that of a later term.
    fn awaits_salvage(&self, config: &Config) -> bool {
        let count = |wanted| self.answers.iter().filter(|answer| answer.condition == Some(wanted)).count();
        config.owners > 1
            && count(Condition::Damaged) >= config.majority()
            && count(Condition::Salvaged) == 0
            && !planted(Mutant::DamagedMajorityHealsFromAnyLog)
    }

    /// Returns whether its log is now the best one.
    pub(super) fn adopt_best_log(&mut self, journal: &mut Journal<H>, outbox: &mut Outbox<H>) -> bool {
        let Some((owner, last, suffix)) = self.best.take() else { return true };
        match journal.follow(suffix) {
            Ok(()) if journal.state().last() == last => true,
            Err(Unfit::Outdated) => false,
            // Only a faulty owner's promise lacks entries.
            Ok(()) | Err(Unfit::Faulty) => {
                outbox.faulty.push(owner);
                false
            }
        }
    }
}

/// Answers the request of the term's candidate.
pub(super) fn promise<H: Head>(
    prepare: Prepare,
    config: &Config,
    journal: &Journal<H>,
    outbox: &mut Outbox<H>,
) {
    let last = journal.state().last();
    let better = is_better(last, prepare.last).then(|| (last, suffix_after(prepare.commit, config, journal)));
    let condition = match (journal.state().is_damaged(), config.accepts_loss) {
        (false, _) => Condition::Whole,
        (true, false) => Condition::Damaged,
        (true, true) => Condition::Salvaged,
    };
    let promise = Promise { prepare, condition, better };
    let point = if planted(Mutant::PromiseBeforeSync) { SyncPoint::default() } else { journal.written() };
    outbox.send_after_sync(point, Body::Promise(promise));
}

fn is_better(last: Position, other: Position) -> bool {
    if planted(Mutant::LongestLogAdopted) {
        return last.index > other.index;
    }
    last > other
}

/// All of the log after the candidate's commit index. The set serves nothing until that has arrived, so a candidate
/// that lacks more committed entries than one append may carry skips them.
fn suffix_after<H: Head>(committed: Index, config: &Config, journal: &Journal<H>) -> Suffix<H> {
    let commit = journal.state().commit().index;
    let missed = commit.saturating_sub(committed) as usize;
    let missed_bytes = || journal.entries(committed + 1).take(missed).map(entry_bytes::<H>).sum::<usize>();
    if committed + 1 < journal.first_available() || missed_bytes() > config.max_in_flight_bytes {
        return Suffix { entries: journal.entries(commit + 1).cloned().collect(), ..journal.skip_suffix() };
    }
    Suffix { entries: journal.entries(committed + 1).cloned().collect(), ..journal.empty_suffix(committed) }
}
