//! The unread messages of one subscriber, and their memory.

use super::OutOfMemory;
use crate::wire::budget::Held;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use thrifty_redis::pattern::Pattern;
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::subscriptions::Topic;

/// The memory of an unread message beside its own.
const UNREAD_BYTES: usize = 128;

/// The capacity that a queue keeps while it is empty.
const IDLE_CAPACITY: usize = 16;

/// A message for a subscriber.
pub(crate) struct Unread {
    /// The pattern that it matches, unless the client has subscribed to its channel.
    pub(crate) pattern: Option<Pattern>,
    shared: Shared,
}

/// The copy of a message that the subscribers of one client share, with its memory.
#[derive(Clone)]
pub(super) struct Shared(Arc<(Message, Held)>);

pub(super) enum Entry {
    Decided(Unread),
    /// The message has not been compared with all patterns yet. Only those count that the subscriber had after this
    /// command.
    Undecided {
        message: Shared,
        last_command: u64,
    },
}

/// See the module's documentation.
pub(super) struct Queue {
    entries: VecDeque<Entry>,
    /// The bytes of all entries, and the number of the undecided ones.
    bytes: usize,
    undecided: usize,
    /// Pays for the capacity of `entries`, and for that of the connection's own queue.
    memory: Held,
}

impl Unread {
    /// A message that `held` pays for.
    pub(crate) fn new(pattern: Option<Pattern>, message: Message, held: Held) -> Self {
        Shared(Arc::new((message, held))).unread(pattern)
    }

    pub(crate) fn message(&self) -> &Message {
        &self.shared.0.0
    }

    /// Its memory, with that of its pattern when it is sent.
    pub(crate) fn bytes(&self) -> usize {
        self.shared.bytes() + self.pattern.as_ref().map_or(0, |pattern| pattern.text().len())
    }

    /// The subscription that it is for.
    pub(super) fn topic(&self) -> Topic {
        match &self.pattern {
            Some(pattern) => Topic::Pattern(pattern.clone()),
            None => Topic::Channel(self.message().channel.clone()),
        }
    }
}

impl Shared {
    /// Copies a message, and charges it to the account of `payer`.
    pub(super) fn copy(message: &Message, payer: &Held) -> Result<Self, OutOfMemory> {
        let held = payer.another(UNREAD_BYTES + message.bytes()).or(Err(OutOfMemory))?;
        Ok(Shared(Arc::new((message.detached(), held))))
    }

    pub(super) fn channel(&self) -> &Bytes {
        &self.0.0.channel
    }

    pub(super) fn unread(self, pattern: Option<Pattern>) -> Unread {
        Unread { pattern, shared: self }
    }

    fn bytes(&self) -> usize {
        UNREAD_BYTES + self.0.0.bytes()
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        match self {
            Entry::Decided(unread) => unread.bytes(),
            Entry::Undecided { message, .. } => message.bytes(),
        }
    }

    fn is_undecided(&self) -> bool {
        matches!(self, Entry::Undecided { .. })
    }
}

impl Queue {
    pub(super) fn new(memory: Held) -> Self {
        Queue { entries: VecDeque::new(), bytes: 0, undecided: 0, memory }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn first(&self) -> Option<&Entry> {
        self.entries.front()
    }

    pub(super) fn has_undecided(&self) -> bool {
        self.undecided > 0
    }

    pub(super) fn push(&mut self, entry: Entry) -> Result<(), OutOfMemory> {
        if self.entries.len() == self.entries.capacity() {
            let more = self.entries.capacity().max(IDLE_CAPACITY);
            self.memory.grow(more * size_of::<Entry>()).or(Err(OutOfMemory))?;
            self.entries.reserve_exact(more);
        }
        self.bytes += entry.bytes();
        self.undecided += usize::from(entry.is_undecided());
        self.entries.push_back(entry);
        Ok(())
    }

    /// Replaces the first entry, which is undecided, by one for each pattern that matches.
    pub(super) fn decide_first(&mut self, patterns: Vec<Pattern>) {
        let Some(Entry::Undecided { message, .. }) = self.entries.pop_front() else {
            unreachable!("only the first entry has a matching, and that is dropped with it");
        };
        self.bytes -= message.bytes();
        self.undecided -= 1;
        let capacity = self.entries.capacity();
        for pattern in patterns {
            let unread = message.clone().unread(Some(pattern));
            self.bytes += unread.bytes();
            self.entries.push_front(Entry::Decided(unread));
        }
        self.memory.grow_beyond((self.entries.capacity() - capacity) * size_of::<Entry>());
    }

    /// Moves messages to the connection's queue, until they have at least so many bytes or the next one is undecided.
    pub(super) fn take(&mut self, bytes: usize, into: &mut VecDeque<Unread>) {
        let enough = self.bytes.saturating_sub(bytes);
        while self.bytes > enough
            && self.first().is_some_and(|first| !first.is_undecided())
            && let Some(Entry::Decided(unread)) = self.entries.pop_front()
        {
            self.bytes -= unread.bytes();
            into.push_back(unread);
        }
        if self.entries.is_empty() && self.entries.capacity() > IDLE_CAPACITY {
            self.entries = VecDeque::new();
        }
        self.memory
            .resize(self.entries.capacity() * size_of::<Entry>() + into.capacity() * size_of::<Unread>());
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&Entry) -> bool) {
        self.entries.retain(is_kept);
        self.bytes = self.entries.iter().map(Entry::bytes).sum();
        self.undecided = self.entries.iter().filter(|entry| entry.is_undecided()).count();
    }
}
