//! What an attempt does between its locks and its writes.
//!
//! It judges its members in a [draft](crate::coordinator::orchestrator::draft). If programs have met further keys, it
//! keeps its locks, locks those keys, too, and judges all members again. It also does so if a member has left
//! meanwhile. It still gives way to older attempts while it waits for further locks, so these cause no deadlock either.

use super::{Attempt, Locking, Stage};
use crate::coordinator::context::PutOff;
use crate::coordinator::orchestrator::draft::{Draft, Finding, Search};
use crate::coordinator::orchestrator::found::Found;
use crate::coordinator::orchestrator::plan::{Exit, Next};
use crate::mutants::{Mutant, planted};
use crate::record::wall::Time;
use crate::transaction::{KEY_BYTES, MAX_KEYS, MAX_RUNS, Transaction};
use std::collections::BTreeSet;
use std::sync::Arc;

/// So many runs seek the further keys of all members. Scripts that fail at each empty value would need a run each, so
/// those that still miss keys are then put off.
const SHARED_RUNS: usize = 3;

/// Beyond so many keys, only the first member gets further ones, and the others leave.
const MAX_BATCH_KEYS: usize = 1024;

impl Attempt {
    /// Judges the members by the locks that it has. `time` was read after the last of them.
    pub(super) fn judge(&mut self, mut time: Time) {
        self.runs += 1;
        let first_time = *self.first_time.get_or_insert(self.found.time(time));
        if planted(Mutant::FurtherKeysJudgedByFirstTime) {
            time = first_time;
        }
        let search = match self.runs {
            ..=SHARED_RUNS => Search::All,
            runs if runs < MAX_RUNS => Search::First,
            _ => Search::None,
        };
        let members = self.members.all().to_vec();
        let may_judge_again = self.is_shared || members.iter().any(|member| member.transaction.is_open());
        let found = if may_judge_again { self.found.clone() } else { self.found.take() };
        let draft = Draft::start(members, found, time, first_time, search);
        if draft.has_program() {
            self.out.push(Next::Run(draft));
        } else {
            self.draft = Some(draft);
        }
        self.begin(Stage::Judge, []);
    }

    /// Goes on with a draft whose programs have run.
    pub(super) fn conclude(&mut self) {
        let Some(mut draft) = self.draft.take() else { return };
        let has_missed = |(_, finding)| matches!(finding, &Finding::Missed(_) | &Finding::Denied(_));
        self.granted_at = None;
        if draft.findings().count() != self.members.all().len() {
            return self.begin(Stage::Lock, []);
        }
        if draft.findings().any(has_missed) {
            self.add_further_keys(&draft);
            return self.begin(Stage::Lock, self.unasked());
        }
        let slow = draft.findings().filter(|(_, finding)| matches!(finding, Finding::Slow));
        self.go_on_without(&slow.map(|(id, _)| id).collect(), &Exit::PutOff(PutOff::Alone));
        let skipped = draft.findings().filter(|(_, finding)| matches!(finding, Finding::Skipped));
        self.go_on_without(&skipped.map(|(id, _)| id).collect(), &Exit::PutOff(PutOff::Next));
        for member in self.members.all().iter().filter(|member| self.runs > 1 && member.transaction.is_open())
        {
            self.out.push(Next::Extended(member.id, member.transaction.clone()));
        }
        draft.finish();
        if planted(Mutant::ReaderAnsweredBeforeCommit) {
            draft.answer_readers(&mut self.out);
        }
        self.found = Found::default();
        self.draft = Some(draft);
        self.begin_writes();
    }

    /// Gives the members the keys that their programs have missed, up to the first one that can't have them.
    fn add_further_keys(&mut self, draft: &Draft) {
        for (at, (id, finding)) in draft.findings().enumerate() {
            let exit = match finding {
                Finding::Missed(transaction) if self.has_room_for(at, transaction) => {
                    if !self.extend(at, transaction.clone()) {
                        Exit::PutOff(PutOff::Next)
                    } else if self.locks.len() > MAX_BATCH_KEYS {
                        return self.put_off_after(at);
                    } else {
                        continue;
                    }
                }
                Finding::Missed(_) if at > 0 => Exit::PutOff(PutOff::Next),
                Finding::Denied(why) if at == 0 => Exit::failed((**why).clone()),
                // The name of a key that is denied may come from a change that never takes effect.
                Finding::Missed(_) | Finding::Denied(_) => Exit::PutOff(PutOff::Alone),
                Finding::Judged(_) | Finding::Skipped | Finding::Slow => continue,
            };
            // The later members were judged by its edits, so they would need other keys.
            self.put_off_after(at);
            self.go_on_without(&BTreeSet::from([id]), &exit);
            return;
        }
    }

    /// Puts off the members after this position.
    pub(super) fn put_off_after(&mut self, at: usize) {
        let later = self.members.all()[at + 1..].iter().map(|member| member.id).collect();
        self.go_on_without(&later, &Exit::PutOff(PutOff::Next));
    }

    fn has_room_for(&self, at: usize, extended: &Transaction) -> bool {
        let further = extended.keys().len() - self.members.all()[at].numbers.len();
        self.locks.len() + further <= if at == 0 { MAX_KEYS } else { MAX_BATCH_KEYS }
    }

    /// Gives the member at this position further keys. Returns `false` if the attempt has dropped one of them.
    fn extend(&mut self, at: usize, transaction: Arc<Transaction>) -> bool {
        let further = &transaction.keys()[self.members.all()[at].numbers.len()..];
        self.further_bytes += further.iter().map(|key| KEY_BYTES + key.key.len()).sum::<usize>();
        self.members.extend(at, transaction);
        let keys = self.members.keys().len();
        self.locks.resize(keys, Locking::Unasked);
        self.found.grow_to(keys);
        for number in self.members.all()[at].numbers.clone() {
            let needs_value = self.members.keys()[number].needs_value && !planted(Mutant::FurtherValueUnread);
            match self.locks[number] {
                Locking::Granted(lock) if lock.lacks_value && needs_value => self.unlock(number),
                Locking::Dropped => return false,
                _ => {}
            }
        }
        true
    }
}
