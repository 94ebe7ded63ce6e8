//! What must hold at every step. The checker sees all replicas and all disks.

use crate::disk::Disk;
use std::collections::BTreeSet;
use thrifty_core::log::{CommitProof, Entry, Head, Index, Position, State};

/// A command without a meaning.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Command {
    pub(crate) id: u64,
    pub(crate) bytes: usize,
}

/// A hash of all commands so far.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Digest(u64);

impl Head for Digest {
    type Command = Command;

    fn apply(&mut self, command: &Command) {
        self.0 = (self.0.rotate_left(5) ^ (command.id + 1)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn bytes(command: &Command) -> usize {
        command.bytes
    }
}

/// The true log. An entry becomes a part of it when the first replica applies it.
#[derive(Clone, Default, Debug)]
pub(crate) struct Checker {
    committed: Vec<(Entry<Command>, Digest)>,
    proposals: u64,
    /// The commands that are neither committed nor excluded.
    undecided: BTreeSet<u64>,
    /// The commands that a read has missed, so they may never be committed.
    excluded: BTreeSet<u64>,
}

/// What had happened when a read began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadStart {
    committed: Index,
    proposals: u64,
}

impl Checker {
    pub(crate) fn commit_index(&self) -> Index {
        self.committed.len() as Index
    }

    pub(crate) fn is_committed(&self, position: Position) -> bool {
        self.committed.get(position.index as usize - 1).is_some_and(|(entry, _)| entry.position == position)
    }

    pub(crate) fn next_command(&self, bytes: usize) -> Command {
        Command { id: self.proposals, bytes }
    }

    pub(crate) fn proposed(&mut self, command: Command) {
        self.undecided.insert(command.id);
        self.proposals += 1;
    }

    /// Checks an entry that a replica applies. Returns whether it is the first to do so.
    pub(crate) fn applied(&mut self, entry: &Entry<Command>) -> bool {
        if let Some((known, _)) = self.committed.get(entry.position.index as usize - 1) {
            let is_same = (known.position, known.command) == (entry.position, entry.command);
            assert!(is_same, "replicas have committed different entries\n{known:?}\n{entry:?}");
            return false;
        }
        assert_eq!(entry.position.index, self.commit_index() + 1, "the committed log has a hole");
        let mut digest = self.digest_at(self.commit_index());
        if let Some(command) = &entry.command {
            assert!(!self.excluded.contains(&command.id), "a write took effect after a read had missed it");
            self.undecided.remove(&command.id);
            digest.apply(command);
        }
        self.committed.push((entry.clone(), digest));
        true
    }

    pub(crate) fn check_head(&self, state: &State<Digest>) {
        assert_eq!(
            state.checkpoint().head,
            self.digest_at(state.commit().index),
            "a replica has a wrong head"
        );
    }

    /// Each committed entry from this index on is on the disks of a majority, in a tail or applied.
    pub(crate) fn check_copies<'a>(
        &self,
        first: Index,
        disks: impl ExactSizeIterator<Item = &'a Disk> + Clone,
    ) {
        for (entry, _) in self.committed.iter().skip(first as usize - 1) {
            let copies = disks.clone().filter(|disk| disk.counts_as_copy(entry.position)).count();
            assert!(2 * copies > disks.len(), "a committed entry is not on a majority\n{entry:?}");
        }
    }

    /// The best log of these, which a takeover would adopt, has all committed entries.
    pub(crate) fn check_takeover(&self, majority: &[&State<Digest>]) {
        let Some((last, _)) = self.committed.last() else { return };
        let best = majority.iter().max_by_key(|state| state.last()).unwrap();
        let is_in_tail = best.tail().iter().any(|entry| entry.position == last.position);
        assert!(is_in_tail || best.commit() == last.position, "a takeover could lose a committed entry");
    }

    /// A replica that has got a proof has applied each entry up to it that it has.
    pub(crate) fn check_learned(&self, proof: &CommitProof, state: &State<Digest>) {
        let covered = state.tail().iter().take_while(|entry| entry.position.index <= proof.index);
        assert!(
            !covered.into_iter().any(|entry| self.is_committed(entry.position)),
            "a proven entry stays in a tail"
        );
    }

    pub(crate) fn begin_read(&self) -> ReadStart {
        ReadStart { committed: self.commit_index(), proposals: self.proposals }
    }

    /// Checks a read that is confirmed at a replica with this state.
    pub(crate) fn confirmed(&mut self, start: ReadStart, state: &State<Digest>) {
        assert!(state.commit().index >= start.committed, "a read is stale");
        let in_tail = BTreeSet::from_iter(state.tail().iter().filter_map(|entry| Some(entry.command?.id)));
        let is_missed = |id: &u64| *id < start.proposals && !in_tail.contains(id);
        let mut later =
            self.committed[state.commit().index as usize..].iter().filter_map(|(entry, _)| entry.command);
        assert!(!later.any(|command| is_missed(&command.id)), "a read has missed an earlier write");
        self.excluded.extend(self.undecided.extract_if(.., is_missed));
    }

    fn digest_at(&self, index: Index) -> Digest {
        self.committed[..index as usize].last().map_or_else(Digest::default, |(_, digest)| *digest)
    }
}
