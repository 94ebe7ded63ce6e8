//! What a replica keeps on disk.
//!
//! The state changes only by [`Write`]s. A running replica and a recovery [apply](State::apply) them with the same
//! code, so a crash returns a replica to a log that it has had before. Its promise may be an earlier or a later one.

use super::{History, Index, Position, Term};
use std::collections::VecDeque;
use std::fmt::Debug;

/// What an entry counts against the limits beside its command: about its size in memory.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The small part of the caller's state that each replica has exactly, also after a skip.
pub trait Head: Clone + Debug {
    /// The content of an entry. Each follower gets a clone, so that should be cheap.
    type Command: Clone + Debug;

    /// Takes the next committed command into account. The result may depend on nothing else.
    fn apply(&mut self, command: &Self::Command);

    /// The size of a command, for the limits of the log.
    fn bytes(command: &Self::Command) -> usize;
}

/// A command at its place in the log.
#[derive(Clone, Debug)]
pub struct Entry<C> {
    /// Its term and index.
    pub position: Position,
    /// The first entry of each term has none.
    pub command: Option<C>,
}

/// The size of an entry, for the limits of the log.
pub(super) fn entry_bytes<H: Head>(entry: &Entry<H::Command>) -> usize {
    ENTRY_OVERHEAD_BYTES + entry.command.as_ref().map_or(0, H::bytes)
}

/// The head after a committed entry.
#[derive(Clone, Debug)]
pub struct Checkpoint<H> {
    /// That entry.
    pub position: Position,
    /// The result of all commands up to it.
    pub head: H,
}

/// A change of the [`State`]. A crash may lose the latest writes, but never an earlier one without the later ones.
#[derive(Clone, Debug)]
pub enum Write<H: Head> {
    /// The replica refuses lower terms from now on. This write has to survive damage to the journal, so the caller
    /// keeps it in another place. It needs no order with the other writes.
    Promise(Term),
    /// The journal has lost its end, so the replica may lack entries up to this term.
    Loss(Term),
    /// Adds an entry to the tail.
    Append(Entry<H::Command>),
    /// Removes the entries after this index from the tail.
    Truncate(Index),
    /// The first entry of the tail is committed. The caller applies its command. Its journal only needs the index.
    Commit(Entry<H::Command>),
    /// The replica jumps over committed entries, and takes the history of their log. Its tail is empty. From now on,
    /// the caller's data is incomplete.
    Skip(Checkpoint<H>, History),
    /// All owners have committed this index on disk, so the history of earlier entries is dropped.
    Trim(Index),
}

/// The durable state of a replica.
#[derive(Clone, Debug)]
pub struct State<H: Head> {
    promised: Term,
    loss: Option<Term>,
    checkpoint: Checkpoint<H>,
    tail: VecDeque<Entry<H::Command>>,
    history: History,
}

impl<H: Head> State<H> {
    /// An empty log. All owners must begin with the same head.
    pub fn new(head: H) -> Self {
        State {
            promised: Term::default(),
            loss: None,
            checkpoint: Checkpoint { position: Position::default(), head },
            tail: VecDeque::new(),
            history: History::default(),
        }
    }

    /// Applies the next write.
    ///
    /// # Panics
    ///
    /// If the write would leave a hole in the log, or change a committed entry.
    pub fn apply(&mut self, write: &Write<H>) {
        match write {
            Write::Promise(term) => self.promised = self.promised.max(*term),
            Write::Loss(term) => self.loss = Some(*term),
            Write::Append(entry) => {
                assert_eq!(entry.position.index, self.last().index + 1, "the log has no holes");
                assert!(entry.position.term >= self.last().term, "terms never go back along the log");
                self.history.push(entry.position);
                self.tail.push_back(entry.clone());
            }
            Write::Truncate(last) => {
                assert!(*last >= self.commit().index, "a committed entry stays");
                self.tail.truncate((last - self.commit().index) as usize);
                self.history.truncate(*last);
            }
            Write::Commit(entry) => {
                let first = self.tail.pop_front().map(|first| first.position);
                assert_eq!(first, Some(entry.position), "entries are committed in order");
                self.checkpoint.position = entry.position;
                if let Some(command) = &entry.command {
                    self.checkpoint.head.apply(command);
                }
            }
            Write::Skip(checkpoint, history) => {
                assert!(self.tail.is_empty(), "a skip drops no entry");
                assert!(checkpoint.position > self.commit(), "a skip goes forward");
                self.checkpoint = checkpoint.clone();
                self.history = history.clone();
                self.history.truncate(checkpoint.position.index);
            }
            Write::Trim(index) => self.history = self.history.since(*index),
        }
        // A crash may have lost the promise, and kept an entry that followed it.
        self.promised = self.promised.max(self.last().term);
    }

    /// The highest term that the replica has seen.
    pub fn promised(&self) -> Term {
        self.promised
    }

    /// The last entry that the replica knows to be committed, with the head after it.
    pub fn checkpoint(&self) -> &Checkpoint<H> {
        &self.checkpoint
    }

    /// The position of the [checkpoint](State::checkpoint).
    pub fn commit(&self) -> Position {
        self.checkpoint.position
    }

    /// The entries after the checkpoint.
    pub fn tail(&self) -> &VecDeque<Entry<H::Command>> {
        &self.tail
    }

    /// The end of the log.
    pub fn last(&self) -> Position {
        self.tail.back().map_or(self.commit(), |entry| entry.position)
    }

    /// The terms of the log.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// The term of the last [loss](Write::Loss), if there was one.
    pub fn loss(&self) -> Option<Term> {
        self.loss
    }

    /// Whether the log may end before an entry that the replica has acknowledged. An entry of a later term proves that
    /// it has the log of a leader again.
    pub fn is_damaged(&self) -> bool {
        self.loss.is_some_and(|term| self.last().term <= term)
    }
}
