//! The keys of a group, and what must hold for them after each write.

use bytes::Bytes;
use std::collections::BTreeMap;
use thrifty_core::group::{GroupName, Outcome, Shard, Table};
use thrifty_core::record::Version;
use thrifty_core::request::change::{Change, Condition, Edit};
use thrifty_core::transaction::Item;

pub(crate) struct Store {
    pub(crate) group: GroupName,
    keys: BTreeMap<Bytes, (Version, Bytes)>,
    writes: u64,
    pub(crate) table: Table,
    /// For each shard, the token in the key of its claim, and the highest one that was ever there.
    fences: Vec<(Option<u64>, u64)>,
}

impl Store {
    pub(crate) fn new() -> Self {
        let group = "work".parse().unwrap();
        Store { group, keys: BTreeMap::new(), writes: 0, table: Table::default(), fences: Vec::new() }
    }

    /// The token with which a write through this shard succeeds.
    pub(crate) fn fence(&self, shard: Shard) -> Option<u64> {
        self.fences.get(shard.index())?.0
    }

    pub(crate) fn transact(&mut self, items: Vec<(Bytes, Item)>) -> Result<Outcome, String> {
        let (mut results, mut has_table) = (Vec::new(), false);
        self.writes += 1;
        for (key, item) in items {
            let found = self.keys.get(&key).cloned();
            match item {
                Item::Get => results.push(found),
                Item::Require(condition) => {
                    assert!(results.is_empty(), "conditions come first");
                    if condition
                        != found.map_or(Condition::Absent, |(version, _)| Condition::Version(version))
                    {
                        return Ok(Outcome::Conflict);
                    }
                }
                Item::Change(Change { condition: None, edit: Edit::Put { value, .. } }) => {
                    let version = Version { hlc: self.writes, node: 1 };
                    has_table |= key == self.group.table();
                    self.keys.insert(key, (version, value));
                    results.push(Some((version, Bytes::new())));
                }
                other => panic!("a manager has no use for {other:?}"),
            }
        }
        if has_table {
            self.check_claims()?;
        }
        Ok(Outcome::Done(results))
    }

    /// The keys of the claims agree with the table, and their tokens only grow.
    fn check_claims(&mut self) -> Result<(), String> {
        self.table = Table::decode(&self.keys[&self.group.table()].1).unwrap();
        self.fences.resize(self.table.claims.len(), (None, 0));
        for (shard, (before, highest)) in self.table.shards().unwrap().all().zip(&mut self.fences) {
            let value = self.keys.get(&self.group.claim(shard));
            let fence = value.and_then(|(_, value)| str::from_utf8(value).unwrap().parse::<u64>().ok());
            if fence != self.table.claims[shard.index()].map(|claim| claim.fence) {
                return Err(format!("the claim of shard {shard} has another token than the table"));
            }
            if fence != *before && fence.is_some_and(|fence| fence <= *highest) {
                return Err(format!("the token of shard {shard} went back"));
            }
            (*before, *highest) = (fence, fence.unwrap_or(*highest));
        }
        Ok(())
    }
}
