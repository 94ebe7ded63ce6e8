//! The list of work: which trees to visit, and when.

use super::Pace;
use super::clues::{Clue, Clues, Event};
use crate::ring::token::Token;
use crate::tree::ids::TreeId;
use std::collections::BTreeMap;

/// The most entries of the list, which then takes about 20 MiB. A search finds the work beyond that.
pub(super) const MAX_TREES: usize = 1 << 17;

/// A tree is swept when its garbage is this part of its size. So a sweep reads less than the changes have written.
const GARBAGE_SHARE: u64 = 8;

/// If it has any garbage, each cycle counts as so many bytes more.
const BYTES_PER_CYCLE: u64 = 2 << 20;

/// A planned visit of a tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Job {
    /// The first cycle in which it may run.
    pub(super) due: u64,
    /// Whether the tree has garbage even if it lives.
    pub(super) has_garbage: bool,
    /// How often it has failed in a row.
    pub(super) failures: u32,
}

impl Job {
    pub(super) fn at(due: u64) -> Self {
        Job { due, has_garbage: false, failures: 0 }
    }

    fn merge(&mut self, other: Job) {
        self.due = self.due.min(other.due);
        self.has_garbage |= other.has_garbage;
        self.failures = self.failures.max(other.failures);
    }
}

struct Entry {
    job: Job,
    /// The cycle of its first clue.
    since: u64,
    /// The bytes of pages that flushes have written since.
    written: u64,
    /// Whether it only checks that a new tree has got its root. Most have.
    is_precaution: bool,
    /// Whether a root of the tree is gone.
    may_be_dead: bool,
}

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Work {
    /// An entry with a token is for the node that coordinates this token when it is due. The others are for this node.
    entries: BTreeMap<(TreeId, Option<Token>), Entry>,
    has_overflowed: bool,
}

impl Work {
    /// Adds a job for this node.
    pub(super) fn add(&mut self, tree: TreeId, job: Job) {
        if let Some(entry) = self.entry(tree, None, job.due) {
            entry.job.merge(job);
        }
    }

    pub(super) fn add_clues(&mut self, clues: Clues, cycle: u64, pace: &Pace) {
        self.has_overflowed |= clues.has_overflowed;
        for Clue { tree, token, event } in clues.list {
            if event == Event::Unanchored {
                self.entries.remove(&(tree, Some(token)));
                continue;
            }
            let Some(entry) = self.entry(tree, Some(token), cycle) else { continue };
            entry.is_precaution = event == Event::Anchored;
            entry.may_be_dead |= event == Event::RootGone;
            let job = match event {
                Event::Flushed { written, size } => {
                    entry.written = entry.written.saturating_add(written);
                    let cycles = (size / GARBAGE_SHARE).saturating_sub(entry.written) / BYTES_PER_CYCLE;
                    Job { has_garbage: true, ..Job::at(entry.since + cycles) }
                }
                Event::Anchored => Job::at(cycle + pace.new_tree),
                Event::RootGone | Event::Unanchored => Job::at(cycle),
            };
            entry.job.merge(job);
        }
    }

    /// Whether work was dropped since the last call.
    pub(super) fn take_overflow(&mut self) -> bool {
        std::mem::take(&mut self.has_overflowed)
    }

    /// Removes the jobs that are due for trees that are free. Returns those that are for this node. `is_free` is also
    /// told whether the tree may be dead.
    pub(super) fn take_due(
        &mut self,
        cycle: u64,
        is_free: impl Fn(TreeId, bool) -> bool,
        coordinates: impl Fn(Token) -> bool,
    ) -> BTreeMap<TreeId, Job> {
        let mut jobs = BTreeMap::new();
        let due = self
            .entries
            .extract_if(.., |(tree, _), entry| entry.job.due <= cycle && is_free(*tree, entry.may_be_dead));
        for ((tree, token), Entry { job, .. }) in due {
            if token.is_none_or(&coordinates) {
                jobs.entry(tree).or_insert(job).merge(job);
            }
        }
        jobs
    }

    /// The jobs for this node that will probably find garbage.
    pub(super) fn expected(
        &self,
        coordinates: impl Fn(Token) -> bool,
    ) -> impl Iterator<Item = (TreeId, Job)> {
        let entries = self.entries.iter().filter(|(_, entry)| !entry.is_precaution);
        let own = entries.filter(move |((_, token), _)| token.is_none_or(&coordinates));
        own.map(|((tree, _), entry)| (*tree, entry.job))
    }

    /// A new entry is never due. Returns `None` if the list is full.
    fn entry(&mut self, tree: TreeId, token: Option<Token>, since: u64) -> Option<&mut Entry> {
        if self.entries.len() >= MAX_TREES && !self.entries.contains_key(&(tree, token)) {
            self.has_overflowed = true;
            return None;
        }
        let new =
            Entry { job: Job::at(u64::MAX), since, written: 0, is_precaution: false, may_be_dead: false };
        Some(self.entries.entry((tree, token)).or_insert(new))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: Pace = Pace { grace: 3, new_tree: 8, longest_change: 13, search: 100, audit: 1000 };

    /// The cycle in which a tree is visited after these events of cycle 0.
    fn visited(events: &[Event]) -> Option<u64> {
        let list = events.iter().map(|&event| Clue { tree: TreeId(1), token: Token(1), event }).collect();
        let mut work = Work::default();
        work.add_clues(Clues { list, has_overflowed: false }, 0, &PACE);
        (0..100).find(|cycle| !work.take_due(*cycle, |_, _| true, |_| true).is_empty())
    }

    #[test]
    fn a_large_tree_with_little_garbage_waits_unless_it_dies() {
        let flushed = |mib: u64| Event::Flushed { written: mib << 20, size: 800 << 20 };
        assert_eq!(visited(&[flushed(0)]), Some(50));
        assert_eq!(visited(&[flushed(50), flushed(50)]), Some(0));
        assert_eq!(visited(&[flushed(0), Event::RootGone]), Some(0));
    }

    #[test]
    fn a_new_tree_is_visited_late_and_not_after_its_sweep() {
        assert_eq!(visited(&[Event::Anchored]), Some(PACE.new_tree));
        assert_eq!(visited(&[Event::Anchored, Event::Unanchored]), None);
    }

    #[test]
    fn a_full_list_asks_for_a_search() {
        let mut work = Work::default();
        for tree in 0..=MAX_TREES as u128 {
            assert!(!work.take_overflow());
            work.add(TreeId(tree), Job::at(0));
        }
        assert!(work.take_overflow());
        assert_eq!(work.entries.len(), MAX_TREES);
    }
}
