//! Decides which commands share a request.
//!
//! The commands of one read for the same key do, as far as they fit into it. So a popular key costs few round trips.
//!
//! A value that is read before its turn waits in memory for the replies before it. So a command that returns one joins
//! no group that is many values ahead of it. Otherwise such values could leave no memory for those replies.

use super::group::{Exec, Group};
use super::limits::FIRST_VALUES;
use super::numbered::{IDLE_CAPACITY, Numbered};
use crate::quick::Quick;
use crate::redis::commands::Part;
use hashbrown::HashTable;
use std::hash::BuildHasher;

/// Which of the next commands share a request.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Sharing {
    /// Those for one key, unless their size, the user's rights or a full node could make them fail together.
    #[default]
    IfTheyFit,
    /// All for one key.
    ByKey,
    /// All, as a transaction. Has its group, once there is one.
    Transaction(Option<u64>),
}

/// The groups of a connection, in the order of their first commands.
#[derive(Default)]
pub(super) struct Grouping {
    pub(super) groups: Numbered<Group>,
    sharing: Sharing,
    /// The groups that further commands can join, with the hashes of their keys.
    open: HashTable<(u64, u64)>,
    hasher: Quick,
    /// How many values all commands so far may return.
    values: usize,
}

impl Grouping {
    /// Lets no further command join the present groups.
    pub(super) fn close(&mut self) {
        self.open.clear();
        if let Sharing::Transaction(group) = &mut self.sharing {
            *group = None;
        }
    }

    /// The same, and chooses how the next commands share requests.
    pub(super) fn begin(&mut self, sharing: Sharing) {
        self.close();
        self.sharing = sharing;
    }

    /// Adds a script that is expected to use only the keys that it declares. Later commands for other keys may still
    /// join earlier groups.
    pub(super) fn add_script(&mut self, slot: u64, part: Box<Part>, name: &'static str) {
        for (key, _) in part.keys() {
            let hash = self.hasher.hash_one(&key[..]);
            let has_key =
                |(other, number): &(u64, u64)| *other == hash && self.groups[*number].key() == &key[..];
            self.open.find_entry(hash, has_key).into_iter().for_each(|open| _ = open.remove());
        }
        let group =
            if part.needs_transaction() { Group::of_transaction(name, None) } else { Group::new(name) };
        let number = self.groups.push(group);
        self.add_to(number, slot, part, name);
    }

    /// Begins the transaction of an `EXEC` after `WATCH`. It has a request even if it gets no commands.
    pub(super) fn begin_watched(&mut self, exec: Exec) {
        let group = self.groups.push(Group::of_transaction("exec", Some(exec)));
        self.begin(Sharing::Transaction(Some(group)));
    }

    /// Adds a part of a command with this name, whose reply belongs into this slot. `may_write` says whether its user
    /// certainly has the right to write a key, and the ring has space for it.
    pub(super) fn add(
        &mut self,
        slot: u64,
        part: Box<Part>,
        name: &'static str,
        may_write: impl FnOnce(&[u8]) -> bool,
    ) {
        let Grouping { groups, sharing, open, hasher, values } = self;
        let number = if let Sharing::Transaction(group) = sharing {
            *group.get_or_insert_with(|| groups.push(Group::of_transaction(name, None)))
        } else {
            let (hash, new) = (hasher.hash_one(&part.key[..]), groups.end());
            let has_key =
                |(other, number): &(u64, u64)| *other == hash && groups[*number].key() == &part.key[..];
            let (_, number) = open.entry(hash, has_key, |(hash, _)| *hash).or_insert((hash, new)).into_mut();
            let fits = |group: &Group| {
                // The refusal of a write would be that of the other commands in its request, too. Some need no space.
                let writes = !part.action.only_reads();
                let is_mixed = group.sum.writes != writes || (writes && group.name != name);
                let is_too_early =
                    *values - group.values_before >= FIRST_VALUES && part.action.returns_value();
                !is_too_early && group.has_room_for(&part) && (!is_mixed || may_write(&part.key))
            };
            if *number == new || (*sharing == Sharing::IfTheyFit && !fits(&groups[*number])) {
                *number = groups.push(Group::new(name));
            }
            *number
        };
        self.add_to(number, slot, part, name);
    }

    #[inline]
    fn add_to(&mut self, number: u64, slot: u64, part: Box<Part>, name: &'static str) {
        let group = &mut self.groups[number];
        if group.parts.is_empty() {
            group.values_before = self.values;
        }
        let before = group.sum.values;
        group.add(slot, part, name);
        self.values += group.sum.values - before;
    }

    /// Frees the first groups, as far as they have ended and their replies lie before this slot. An earlier script may
    /// still have to know what the others have used.
    pub(super) fn drop_ended(&mut self, undelivered: u64) {
        let is_needed =
            |number: &u64| !self.groups[*number].has_ended() || self.groups[*number].reaches(undelivered);
        let needed = (self.groups.start()..self.groups.end()).find(is_needed);
        self.groups.drop_before(needed.unwrap_or(self.groups.end()));
        if needed.is_none() {
            self.open.shrink_to(IDLE_CAPACITY, |(hash, _)| *hash);
        }
    }
}
