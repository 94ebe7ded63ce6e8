//! Groups: workers divide the *shards* of a group, and each shard has at most one holder at a time.
//!
//! Workers are clients of the ring. Each one sends [renewals](Renewal) to any node, and gets
//! [assignments](Assignment) back. All state is in five kinds of reserved keys:
//!
//! | key | value | it changes |
//! | --- | --- | --- |
//! | the [table](Table) | the workers, and the claim of each shard | when workers come or go, or shards move |
//! | the [history](History) | failed work, and drained workers without a lease | with the table, seldom |
//! | the leases | for each worker, the number of the last write that has renewed its lease | with every write |
//! | one claim for each shard | the token of its holder | with the table, if that shard changes hands |
//! | one receipt for each shard | the [`Number`] of its last transaction | with each write through the shard |
//!
//! Each node that has clients of a group runs a [`Manager`] for it. There is no leader among them. A manager takes a
//! *step*: it computes the next state from the one that it has read, and writes it in one transaction. The condition
//! is that the leases still have the version that it has read. So the states form one sequence, with any number of
//! managers.
//!
//! **The invariant**: while a worker works on a shard, the shard's claim names that worker. A claim is freed in two
//! ways only:
//!
//! - The worker has released it: it has seen the claim, and doesn't hold the shard. A [`Worker`] never begins a token
//!   twice, so a renewal that says this stays true, however late it arrives.
//! - Its lease has ended. A worker counts its lease from before it sent a renewal. A manager counts from after it has
//!   seen that renewal stored, and a little longer. Both use steady clocks, so the worker stops first.
//!
//! A worker that is paused in the middle of its work can't stop. For that case there are tokens. A token is the
//! [revision](Table::revision) of the table that has granted the shard, so it only grows. A write *through a shard* is
//! a transaction with the condition that the claim's key has this token. Its number makes it take effect once.
//!
//! | module | what it has |
//! | --- | --- |
//! | `messages` | what workers and managers tell each other |
//! | `table`, `history`, `codec` | the stored state, and its bytes |
//! | `timers` | for how long a manager has seen parts of that state unchanged |
//! | `pace` | how fast the ring is, and how many claims a step may move |
//! | `step` | the rules for the next state |
//! | `manager` | when to read and write, and whom to tell what |
//! | `removal` | the end of a group |
//! | `worker`, `writer` | the client's side: which shards it holds, and its writes through one |

mod codec;
mod history;
mod manager;
mod messages;
mod pace;
mod removal;
mod step;
mod table;
mod timers;
mod worker;
mod writer;

pub use codec::Unreadable;
pub use history::{FORGOTTEN_AFTER, History, LONGEST_REST, WorkError};
pub use manager::{Action, Ending, Manager, Outcome, StreamId};
pub use messages::{Assignment, Grant, Invalid, LEAST_LEASE, LONGEST_TIME, Profile, Renewal, WorkerId};
pub use removal::{Found, Lost, NotRemoved};
pub use table::{Claim, Entry, State, Table};
pub use worker::{Order, Worker};
pub use writer::{Attempted, Then, Writer};

use crate::record::RESERVED_KEY;
use crate::record::database::is_internal;
use crate::request::change::{Change, Edit};
use crate::ring::token::Segment;
use crate::transaction::{Item, Number, Transaction};
use bytes::Bytes;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// A part of a group's keys. As for a segment of the ring, its number is the first bits of their MD5.
pub type Shard = Segment;

/// The number of shards, unless the first worker of a group chooses another one.
pub const DEFAULT_SHARDS: usize = 256;

/// The most shards. Each change rewrites the table, which has 25 bytes for each.
pub const MAX_SHARDS: usize = 4096;

/// The default of [`Profile::lease`].
pub const DEFAULT_LEASE: Duration = Duration::from_secs(10);

/// The default of [`Profile::handover`]. Kubernetes gives a process as long to stop.
pub const DEFAULT_HANDOVER: Duration = Duration::from_secs(30);

/// The longest name of a group, in bytes.
const MAX_NAME_BYTES: usize = 128;

/// The name of a group. It has no slash, so no group's keys are among those of another one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GroupName(String);

impl GroupName {
    /// What the keys of all tables begin with.
    pub fn tables() -> String {
        format!("{RESERVED_KEY}group/table/")
    }

    /// What the keys of all histories begin with.
    pub fn histories() -> String {
        format!("{RESERVED_KEY}group/history/")
    }

    /// The group of which this key is a claim.
    pub fn of_claim(key: &[u8]) -> Option<Self> {
        let rest = key.strip_prefix(RESERVED_KEY.as_bytes())?.strip_prefix(b"group/claim/")?;
        str::from_utf8(rest).ok()?.split_once('/')?.0.parse().ok()
    }

    /// The key of its [`Table`].
    pub fn table(&self) -> Bytes {
        format!("{}{self}", Self::tables()).into()
    }

    /// The key of its [`History`].
    pub fn history(&self) -> Bytes {
        format!("{}{self}", Self::histories()).into()
    }

    /// The keys of its leases, its table and its history.
    pub fn state(&self) -> [Bytes; 3] {
        [self.leases(), self.table(), self.history()]
    }

    fn leases(&self) -> Bytes {
        format!("{RESERVED_KEY}group/leases/{self}").into()
    }

    /// What the keys of its claims begin with. The number of the shard follows.
    pub fn claims(&self) -> String {
        format!("{RESERVED_KEY}group/claim/{self}/")
    }

    /// The key of a shard's claim. Its value is the holder's token as a decimal number, or empty.
    pub fn claim(&self, shard: Shard) -> Bytes {
        format!("{}{shard}", self.claims()).into()
    }

    /// The key with the receipt of a shard's last transaction.
    fn receipt(&self, shard: Shard) -> Bytes {
        format!("{RESERVED_KEY}group/receipt/{self}/{shard}").into()
    }

    /// What the keys begin with that its workers keep for their shards. A user has the same rights for the group as for
    /// these keys.
    pub fn prefix(&self) -> String {
        format!("{self}/")
    }
}

/// The transaction that makes these writes once, if this claim has the token of their number. Returns `None` if the key
/// is no claim, or for other items than puts and deletes without conditions: a receipt has only versions.
pub fn numbered(claim: Bytes, number: Number, writes: Vec<(Bytes, Item)>) -> Option<Transaction> {
    let group = GroupName::of_claim(&claim)?;
    let shard = Segment(str::from_utf8(&claim[group.claims().len()..]).ok()?.parse().ok()?);
    let is_plain = |(key, item): &(Bytes, Item)| {
        matches!(item, Item::Change(Change { condition: None, edit: Edit::Put { .. } | Edit::Delete }))
            && !is_internal(key)
    };
    writes.iter().all(is_plain).then(|| {
        let held = (claim, Item::RequireValue(number.fence.to_string().into()));
        Transaction::numbered([held].into_iter().chain(writes).collect(), number, group.receipt(shard))
    })
}

impl FromStr for GroupName {
    type Err = Invalid;

    fn from_str(name: &str) -> Result<Self, Invalid> {
        let is_valid = name.len() <= MAX_NAME_BYTES
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.:".contains(it));
        if is_valid { Ok(GroupName(name.into())) } else { Err(Invalid::GroupName) }
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_into_keys_and_paths() {
        for good in ["billing", "7", "eu-1.jobs_v2:a", &"a".repeat(MAX_NAME_BYTES)] {
            assert_eq!(good.parse::<GroupName>().map(|name| name.to_string()).as_deref(), Ok(good));
        }
        for bad in ["", "..", "-a", "a/b", "a b", "a\n", "ä", &"a".repeat(MAX_NAME_BYTES + 1)] {
            assert_eq!(bad.parse::<GroupName>(), Err(Invalid::GroupName), "{bad}");
        }
    }

    #[test]
    fn a_number_needs_a_claim_and_plain_writes() {
        let name: GroupName = "billing".parse().unwrap();
        let (claim, receipt) = (name.claim(Segment(7)), name.receipt(Segment(7)));
        let last_key = |claim: &Bytes, key: &Bytes, condition, edit| {
            let writes = vec![(key.clone(), Item::Change(Change { condition, edit }))];
            numbered(claim.clone(), Number::default(), writes).map(|it| it.keys().last().unwrap().key.clone())
        };
        let (key, absent) = ("k".into(), Some(crate::request::change::Condition::Absent));
        assert_eq!(last_key(&claim, &key, None, Edit::Delete), Some(receipt.clone()));
        assert_eq!(last_key(&claim, &key, absent, Edit::Delete), None);
        assert_eq!(last_key(&claim, &key, None, Edit::Increment { by: 1, ttl: None }), None);
        assert_eq!(last_key(&claim, &receipt, None, Edit::Delete), None);
        for other in [&key, &receipt, &name.claims().into()] {
            assert_eq!(last_key(other, &key, None, Edit::Delete), None);
        }
    }

    #[test]
    fn only_a_claim_names_its_group() {
        let name: GroupName = "billing".parse().unwrap();
        assert_eq!(GroupName::of_claim(&name.claim(Segment(7))), Some(name.clone()));
        for other in name.state().into_iter().chain(["group/claim/billing/7".into()]) {
            assert_eq!(GroupName::of_claim(&other), None);
        }
    }
}
