//! Puts the replies of a connection into the order of its commands.

use super::numbered::Numbered;
use super::stages::Stage;
use crate::commands::Gathered;
use crate::reply::{Reply, Version};
use std::collections::BTreeSet;

/// Takes one reply: that of a command, or of one of its keys.
#[derive(Default)]
pub(super) struct Slot {
    pub(super) reply: Option<Reply>,
    /// The memory of its command and its reply.
    pub(super) bytes: usize,
    pub(super) version: Version,
    /// In the first slot of a command: how many others it has, and how their replies become one.
    pub(super) others: u32,
    pub(super) gathered: Gathered,
    pub(super) writes: bool,
    /// That of its step.
    pub(super) stage: Stage,
    /// Whether it is the last one of its read. The replies up to here are then sent together.
    pub(super) ends_read: bool,
    /// Whether it is left out of the replies, because a watched key has changed.
    pub(super) is_dropped: bool,
    /// Whether its reply waits only for its messages.
    pub(super) publishes: bool,
}

impl Slot {
    /// Whether its command has ended, except for its messages.
    #[inline]
    pub(super) fn has_ended(&self) -> bool {
        self.reply.is_some() || self.publishes
    }
}

/// Slots are filled in any order, and leave in the order in which they were added.
#[derive(Default)]
pub(super) struct ReplyQueue {
    pub(super) slots: Numbered<Slot>,
    /// The slots before this one have their replies.
    filled: u64,
    /// The memory of all slots.
    pub(super) bytes: usize,
    /// The slots with large replies of commands that have changed nothing.
    pub(super) evictable: BTreeSet<u64>,
}

impl ReplyQueue {
    #[inline]
    pub(super) fn push(&mut self, slot: Slot) -> u64 {
        self.bytes += slot.bytes;
        self.slots.push(slot)
    }

    /// Counts more memory until this slot leaves.
    #[inline]
    pub(super) fn charge(&mut self, slot: u64, bytes: usize) {
        self.bytes += bytes;
        self.slots[slot].bytes += bytes;
    }

    #[inline]
    pub(super) fn fill(&mut self, slot: u64, reply: Reply) {
        self.charge(slot, reply.bytes());
        self.slots[slot].reply = Some(reply);
    }

    /// The last evictable replies after this slot that have so many bytes together, or else all of them. Returns their
    /// slots and their bytes.
    pub(super) fn evictable_after(&self, slot: u64, wanted: usize) -> (Vec<u64>, usize) {
        let (mut slots, mut bytes) = (Vec::new(), 0);
        for &later in self.evictable.range(slot..).rev() {
            if bytes >= wanted {
                break;
            }
            bytes += self.slots[later].reply.as_ref().map_or(0, Reply::bytes);
            slots.push(later);
        }
        (slots, bytes)
    }

    /// Replaces an evictable reply by an error.
    pub(super) fn evict(&mut self, slot: u64, error: Reply) {
        self.evictable.remove(&slot);
        let freed = self.slots[slot].reply.take().map_or(0, |reply| reply.bytes());
        self.slots[slot].bytes -= freed;
        self.bytes -= freed;
        self.fill(slot, error);
    }

    /// Sends the replies that are next in order. Returns whether they complete those of a read.
    pub(super) fn deliver(&mut self, mut send: impl FnMut(&Reply, Version)) -> bool {
        while self.slots.get(self.filled).is_some_and(|slot| slot.reply.is_some()) {
            self.filled += 1;
        }
        let (mut next, mut ends_read) = (self.slots.start(), false);
        while let Some(&Slot { others, gathered, version, is_dropped, .. }) =
            self.slots.get(next).filter(|slot| next + u64::from(slot.others) < self.filled)
        {
            let reply = gathered.gather((0..others + 1).map(|_| {
                let slot = &mut self.slots[next];
                (next, self.bytes, ends_read) =
                    (next + 1, self.bytes - slot.bytes, ends_read || slot.ends_read);
                (slot.reply.take().unwrap_or_default(), slot.writes)
            }));
            if !is_dropped {
                send(&reply, version);
            }
        }
        self.slots.drop_before(next);
        while self.evictable.first().is_some_and(|first| *first < next) {
            self.evictable.pop_first();
        }
        ends_read
    }
}
