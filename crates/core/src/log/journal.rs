//! A replica's own log: the rules by which its [`State`] changes, and the buffer of committed entries.

use super::state::entry_bytes;
use super::{CommitProof, Entry, Head, History, Index, Position, State, Suffix, SyncPoint, Term, Write};
use crate::mutants::{Mutant, planted};
use std::collections::VecDeque;

/// Why a replica doesn't follow another log.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Unfit {
    /// That log lacks an entry that this replica has committed, so its term has ended. This replica may not have
    /// promised the later one: a [proof](CommitProof) carries no term, and a crash can keep a commit but lose the
    /// promise before it.
    Outdated,
    /// No correct owner has such a log.
    Faulty,
}

/// The state, and the writes that the caller has yet to take.
#[derive(Clone, Debug)]
pub(super) struct Journal<H: Head> {
    state: State<H>,
    tail_bytes: usize,
    /// The latest committed entries, up to the checkpoint. They are only in memory.
    buffer: VecDeque<Entry<H::Command>>,
    buffer_bytes: usize,
    max_buffer_bytes: usize,
    writes: Vec<Write<H>>,
    written: SyncPoint,
}

impl<H: Head> Journal<H> {
    pub(super) fn new(state: State<H>, max_buffer_bytes: usize) -> Self {
        Journal {
            tail_bytes: state.tail().iter().map(entry_bytes::<H>).sum(),
            state,
            buffer: VecDeque::new(),
            buffer_bytes: 0,
            max_buffer_bytes,
            writes: Vec::new(),
            written: SyncPoint::default(),
        }
    }

    pub(super) fn state(&self) -> &State<H> {
        &self.state
    }

    pub(super) fn tail_bytes(&self) -> usize {
        self.tail_bytes
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.buffer_bytes
    }

    /// The sync that makes the present state durable.
    pub(super) fn written(&self) -> SyncPoint {
        self.written
    }

    pub(super) fn take_writes(&mut self) -> Vec<Write<H>> {
        std::mem::take(&mut self.writes)
    }

    pub(super) fn promise(&mut self, term: Term) {
        assert!(term > self.state.promised(), "a promise is for a higher term");
        self.write(Write::Promise(term));
    }

    pub(super) fn note_loss(&mut self, term: Term) {
        self.write(Write::Loss(term));
    }

    /// Appends a new entry of the promised term. Only that term's leader may do this.
    pub(super) fn append(&mut self, command: Option<H::Command>) -> Position {
        let position = Position { term: self.state.promised(), index: self.state.last().index + 1 };
        self.push(Entry { position, command });
        position
    }

    /// Makes this log a prefix of the sender's, and extends it as far as the suffix allows.
    pub(super) fn follow(
        &mut self,
        Suffix { history, commit, skip, entries }: Suffix<H>,
    ) -> Result<(), Unfit> {
        if history.contradicts(self.state.commit()) && !planted(Mutant::OutdatedLogFollowed) {
            return Err(Unfit::Outdated);
        }
        // The history may begin behind the commit index, so it doesn't show every fault.
        let committed = self.state.commit();
        let skipped = skip.as_ref().map(|skip| skip.position);
        let mut positions = skipped.into_iter().chain(entries.iter().map(|entry| entry.position));
        let goes_back = positions.any(|position| position.index > committed.index && position < committed);
        if goes_back || skipped.is_some_and(|position| history.contradicts(position)) {
            return Err(Unfit::Faulty);
        }
        if !planted(Mutant::ContradictedEntriesKept) {
            self.truncate(self.agreed(&history));
        }
        if let Some(mut checkpoint) = skip.filter(|skip| skip.position.index > self.state.last().index) {
            if planted(Mutant::SkipDropsTail) {
                self.truncate(self.state.commit().index);
            }
            if planted(Mutant::SkipKeepsHead) {
                checkpoint.head = self.state.checkpoint().head.clone();
            }
            let history =
                if planted(Mutant::SkipKeepsHistory) { self.state.history().clone() } else { history };
            // The tail is committed, and this replica may be one of the majority that has it.
            self.commit(self.state.last().index);
            self.write(Write::Skip(checkpoint, history));
            self.buffer.clear();
            self.buffer_bytes = 0;
        }
        for entry in entries {
            if entry.position.index == self.state.last().index + 1 {
                self.push(entry);
            }
        }
        if planted(Mutant::UncommittedApplied) {
            self.commit(Index::MAX);
        }
        self.commit(commit);
        Ok(())
    }

    /// Commits the tail as far as the proof confirms it. The sender may be deposed, so the rest of the tail stays.
    pub(super) fn learn(&mut self, proof: &CommitProof) {
        if planted(Mutant::ProofIgnored) {
            return;
        }
        if planted(Mutant::ProofDropsTail) {
            self.truncate(self.agreed(&proof.history));
        }
        if planted(Mutant::ProofUnchecked) {
            self.commit(proof.index);
        }
        if proof.index > self.state.commit().index {
            self.commit(proof.index.min(self.agreed(&proof.history)));
        }
    }

    /// Commits the entries of the tail up to this index.
    pub(super) fn commit(&mut self, index: Index) {
        while let Some(entry) =
            self.state.tail().front().filter(|entry| entry.position.index <= index).cloned()
        {
            let bytes = entry_bytes::<H>(&entry);
            self.tail_bytes -= bytes;
            self.buffer_bytes += bytes;
            self.buffer.push_back(entry.clone());
            self.write(Write::Commit(entry));
        }
        self.shrink_buffer(self.max_buffer_bytes);
    }

    pub(super) fn shrink_buffer(&mut self, bytes: usize) {
        while self.buffer_bytes > bytes {
            self.drop_oldest();
        }
    }

    /// Drops what no owner needs, because all have committed this index on disk.
    pub(super) fn trim(&mut self, index: Index) {
        // A damaged replica can be behind that index.
        let index = index.min(self.state.commit().index);
        while self.first_available() <= index {
            self.drop_oldest();
        }
        if self.state.history().has_term_before(index) {
            self.write(Write::Trim(index));
        }
    }

    /// The index of the oldest entry that this replica can send.
    pub(super) fn first_available(&self) -> Index {
        self.state.commit().index + 1 - self.buffer.len() as Index
    }

    /// The entries from this index on, which must be available.
    pub(super) fn entries(&self, first: Index) -> impl Iterator<Item = &Entry<H::Command>> {
        let skipped = (first - self.first_available()) as usize;
        self.buffer.iter().chain(self.state.tail()).skip(skipped)
    }

    /// A suffix without entries, for a replica that has committed this index.
    pub(super) fn empty_suffix(&self, committed: Index) -> Suffix<H> {
        let history = self.state.history().since(committed);
        Suffix { history, commit: self.state.commit().index, skip: None, entries: Vec::new() }
    }

    /// A suffix without entries that lets a replica skip to the checkpoint. That replica may lead later, so it gets the
    /// whole history.
    pub(super) fn skip_suffix(&self) -> Suffix<H> {
        Suffix { skip: Some(self.state.checkpoint().clone()), ..self.empty_suffix(0) }
    }

    /// The index up to which this log is a prefix of the one with this history.
    fn agreed(&self, history: &History) -> Index {
        let shared = self.state.tail().iter().rfind(|entry| history.contains(entry.position));
        shared.map_or(self.state.commit(), |entry| entry.position).index
    }

    fn push(&mut self, entry: Entry<H::Command>) {
        self.tail_bytes += entry_bytes::<H>(&entry);
        self.write(Write::Append(entry));
    }

    fn truncate(&mut self, last: Index) {
        if last < self.state.last().index {
            self.write(Write::Truncate(last));
            self.tail_bytes = self.state.tail().iter().map(entry_bytes::<H>).sum();
        }
    }

    fn drop_oldest(&mut self) {
        let oldest = self.buffer.pop_front().expect("the buffer has an entry to drop");
        self.buffer_bytes -= entry_bytes::<H>(&oldest);
    }

    fn write(&mut self, write: Write<H>) {
        self.state.apply(&write);
        self.writes.push(write);
        self.written.0 += 1;
    }
}
