//! The keys of a group, and what must hold for them after each write.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use thrifty_core::group::{Found, GroupName, Outcome, Shard, State, Table, WorkerId, numbered};
use thrifty_core::record::Version;
use thrifty_core::request::change::{Change, Condition, Edit};
use thrifty_core::ring::token::Segment;
use thrifty_core::transaction::{Item, Number, Verdict};

pub(crate) struct Store {
    pub(crate) group: GroupName,
    keys: BTreeMap<Bytes, (Version, Bytes)>,
    writes: u64,
    pub(crate) table: Table,
    /// For each shard, the token in the key of its claim, and the highest one that was ever there.
    fences: Vec<(Option<u64>, u64)>,
    /// The workers that were ever drained, and the names for which an operator has taken a drain back.
    drained: BTreeSet<WorkerId>,
    pub(crate) undrained: BTreeSet<String>,
}

impl Store {
    pub(crate) fn new() -> Self {
        let (keys, table, fences, drained, undrained) = Default::default();
        Store { group: "work".parse().unwrap(), keys, writes: 0, table, fences, drained, undrained }
    }

    pub(crate) fn state(&self) -> [Found; 3] {
        self.group.state().map(|key| Ok(self.keys.get(&key).cloned()))
    }

    /// The token with which a write through this shard succeeds.
    pub(crate) fn fence(&self, shard: Shard) -> Option<u64> {
        self.fences.get(shard.index())?.0
    }

    /// A write through a shard. Returns whether it takes effect now; `None` if it is refused.
    pub(crate) fn write(&mut self, shard: Shard, fence: u64, number: Number) -> Option<bool> {
        let is_held = self.fence(shard) == Some(fence);
        let transaction = numbered(self.group.claim(shard), number, Vec::new()).unwrap();
        let key = transaction.keys().last().unwrap().key.clone();
        match number.judge(self.keys.get(&key).map(|(_, receipt)| &receipt[..])) {
            Verdict::New if is_held => {
                self.keys.insert(key, (Version::ABSENT, number.receipt([])));
                Some(true)
            }
            Verdict::Done(_) => Some(false),
            Verdict::New | Verdict::Superseded => None,
        }
    }

    /// Whether the conditions of a transaction hold.
    pub(crate) fn meets(&self, items: &[(Bytes, Item)]) -> bool {
        items.iter().all(|(key, item)| {
            let found =
                self.keys.get(key).map_or(Condition::Absent, |(version, _)| Condition::Version(*version));
            !matches!(item, Item::Require(condition) if *condition != found)
        })
    }

    /// The bytes that a transaction reads or writes.
    pub(crate) fn bytes(&self, items: &[(Bytes, Item)]) -> usize {
        let value = |key, item: &Item| match item {
            Item::Get => self.keys.get(key).map_or(0, |(_, value)| value.len()),
            Item::Change(Change { edit: Edit::Put { value, .. }, .. }) => value.len(),
            _ => 0,
        };
        items.iter().map(|(key, item)| key.len() + value(key, item)).sum()
    }

    pub(crate) fn transact(&mut self, items: Vec<(Bytes, Item)>) -> Result<Outcome, String> {
        let (mut results, mut has_table) = (Vec::new(), false);
        self.writes += 1;
        if !self.meets(&items) {
            return Ok(Outcome::Conflict);
        }
        for (key, item) in items {
            match item {
                Item::Get => results.push(self.keys.get(&key).cloned()),
                Item::Require(_) => assert!(results.is_empty(), "conditions come first"),
                Item::Change(Change { condition: None, edit: Edit::Put { value, .. } }) => {
                    let version = Version { hlc: self.writes, node: 1 };
                    has_table |= key == self.group.table();
                    self.keys.insert(key, (version, value));
                    results.push(Some((version, Bytes::new())));
                }
                Item::Change(Change { condition: None, edit: Edit::Delete }) => {
                    has_table |= key == self.group.table();
                    self.keys.remove(&key);
                }
                other => panic!("a manager has no use for {other:?}"),
            }
        }
        if has_table {
            let value = |key| self.keys.get(&key).map(|(_, value)| &value[..]);
            let table =
                value(self.group.table()).map(|it| Table::with_history(it, value(self.group.history())));
            self.table = table.transpose().unwrap().unwrap_or_default();
            self.check_claims()?;
            self.check_drains()?;
            if !self.keys.contains_key(&self.group.table()) && self.keys.len() > 2 {
                return Err("the removal has left more than the leases and the history".into());
            }
        }
        Ok(Outcome::Done(results))
    }

    /// The keys of the claims agree with the table, and their tokens only grow.
    fn check_claims(&mut self) -> Result<(), String> {
        self.fences.resize(self.table.claims.len().max(self.fences.len()), (None, 0));
        for (shard, (before, highest)) in (0..).map(Segment).zip(&mut self.fences) {
            let value = self.keys.get(&self.group.claim(shard));
            let fence = value.and_then(|(_, value)| str::from_utf8(value).unwrap().parse::<u64>().ok());
            if fence != self.table.claims.get(shard.index()).and_then(|claim| Some((*claim)?.fence)) {
                return Err(format!("the claim of shard {shard} has another token than the table"));
            }
            if fence != *before && fence.is_some_and(|fence| fence <= *highest) {
                return Err(format!("the token of shard {shard} went back"));
            }
            (*before, *highest) = (fence, fence.unwrap_or(*highest));
        }
        Ok(())
    }

    /// A drain lasts as long as its process and its group, unless it is taken back.
    fn check_drains(&mut self) -> Result<(), String> {
        if self.table.shards().is_none() {
            self.drained.clear();
        }
        for (id, entry) in
            self.table.workers.iter().filter(|(_, it)| !self.undrained.contains(&it.profile.name))
        {
            if entry.state == State::Drained {
                self.drained.insert(*id);
            } else if entry.state == State::Active && self.drained.contains(id) {
                return Err(format!("the drain of {} has ended by itself", entry.profile.name));
            }
        }
        Ok(())
    }
}
