//! Decides which commands share a request.
//!
//! The commands of one read for the same key do, as far as they fit into it. So a popular key costs few round trips.
//!
//! A value that is read before its turn waits in memory for the replies before it. So a command that returns one joins
//! no group that is many values ahead of it. Otherwise such values could leave no memory for those replies.
//!
//! A command also joins no group whose [wave](super::waves) is too early for it.

use super::group::{EXEC, Exec, Group};
use super::limits::FIRST_VALUES;
use super::numbered::{IDLE_CAPACITY, Numbered};
use super::stages::AWAITED_STAGES;
use super::steps::Step;
use super::waiting::Wait;
use super::waves::Waves;
use crate::commands::Part;
use bytes::Bytes;
use hashbrown::HashTable;
use std::hash::BuildHasher;
use thrifty_core::quick::{Quick, QuickMap};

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
    /// The step of the next commands.
    pub(super) step: Step,
    /// The slot after the last write of each stage.
    stage_ends: [u64; AWAITED_STAGES],
    waves: Waves,
    /// The keys of the scripts between the open groups, each with the wave of its last script.
    script_waves: QuickMap<Bytes, u32>,
}

impl Grouping {
    /// Lets no further command join the present groups.
    pub(super) fn close(&mut self) {
        self.open.clear();
        self.waves = Waves::default();
        self.script_waves.clear();
    }

    /// The same, and chooses how the next commands share requests.
    pub(super) fn begin(&mut self, sharing: Sharing) {
        self.close();
        self.sharing = sharing;
    }

    /// Adds a script that is expected to use only the keys that it declares. Later commands for other keys may still
    /// join earlier groups.
    pub(super) fn add_script(&mut self, slot: u64, part: Box<Part>, name: &'static str) {
        let keys = part.keys();
        let mut wave = self.waves.needed(self.step.stage, self.groups.end());
        for (key, _) in &keys {
            wave = wave.max(self.close_key(key));
        }
        self.script_waves.extend(keys.into_iter().map(|(key, _)| (key, wave)));
        let wait = Wait::of(&self.step);
        let group = if part.needs_transaction() {
            Group::of_transaction(name, wait, None)
        } else {
            Group::new(name, wait)
        };
        let number = self.groups.push(Group { wave, ..group });
        self.add_to(number, slot, part, name);
    }

    /// Lets no further command join the last group for this key. Returns the wave of that.
    fn close_key(&mut self, key: &Bytes) -> u32 {
        let hash = self.hasher.hash_one(&key[..]);
        let has_key = |(other, number): &(u64, u64)| *other == hash && self.groups[*number].key() == &key[..];
        let Ok(open) = self.open.find_entry(hash, has_key) else {
            return self.script_waves.get(key).copied().unwrap_or(0);
        };
        let ((_, number), _) = open.remove();
        self.groups[number].wave
    }

    /// Begins the transaction of an `EXEC` after `WATCH`. It has a request even if it gets no commands.
    pub(super) fn begin_watched(&mut self, exec: Exec) {
        let group = self.groups.push(Group::of_transaction(EXEC, Wait::of(&self.step), Some(exec)));
        self.groups[group].wait.extend(self.step.stage, &self.stage_ends);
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
        let Grouping { groups, sharing, open, hasher, values, step, waves, script_waves, .. } = self;
        let number = if let Sharing::Transaction(group) = sharing {
            *group.get_or_insert_with(|| groups.push(Group::of_transaction(name, Wait::of(step), None)))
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
            let last = groups.get(*number);
            let may_join = last.is_some_and(|group| {
                let is_late_enough = group.wave >= waves.needed(step.stage, *number);
                *sharing == Sharing::ByKey || (is_late_enough && fits(group))
            });
            if !may_join {
                let of_key = last.map(|group| group.wave).or_else(|| script_waves.get(&part.key).copied());
                let wave = waves.needed(step.stage, new).max(of_key.unwrap_or(0));
                *number = groups.push(Group { wave, ..Group::new(name, Wait::of(step)) });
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
        let stage = self.step.stage;
        group.wait.extend(stage, &self.stage_ends);
        self.waves.note(stage, number, group.wave);
        if let Some(end) = self.stage_ends.get_mut(stage as usize) {
            *end = slot + 1;
        }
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
            self.script_waves.shrink_to(IDLE_CAPACITY);
        }
    }
}
