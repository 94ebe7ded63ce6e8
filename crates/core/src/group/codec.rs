//! The bytes of a group's table, leases and history. Numbers are big-endian, and times are in milliseconds.
//!
//! ```text
//! table:   1 | revision u64 | workers u32 | each worker | shards u32 | each shard
//! worker:  id u64 | state u8 | weight u32 | lease u32 | grace u32 | handover u32 | labels u8 | texts
//! texts:   name, address, and the key and value of each label, each as length u16 | UTF-8
//! shard:   flags u8 | target u64, if flag 1 | holder u64 and token u64, if flag 2; flag 4 = revoked
//! leases:  1 | revision u64 | write u64 | until the end: worker u64, renewed u64
//! history: 1 | removed u64 | drained u16 | each worker u64 | failures u16 | each failure | error, if there is one
//! failure: shard u16 | count u32 | token u64
//! error:   shard u16 | the worker's name and the error, as texts
//! ```

use super::history::Failures;
use super::table::Leases;
use super::{Claim, Entry, History, MAX_SHARDS, Profile, State, Table, WorkError, WorkerId};
use crate::record::MAX_VALUE_BYTES;
use crate::ring::token::Segment;
use bytes::{Buf, BufMut, Bytes, TryGetError};
use std::sync::Arc;
use std::time::Duration;

const FORMAT: u8 = 1;

const STATES: [State; 5] = [State::Active, State::Drained, State::Leaving, State::Evicted, State::Away];

const HAS_TARGET: u8 = 1;
const HAS_CLAIM: u8 = 2;
const IS_REVOKED: u8 = 4;

/// The most bytes of all workers of a table, so that it fits into a value with the most shards.
pub(super) const MAX_WORKERS_BYTES: usize = MAX_VALUE_BYTES - 17 - 25 * MAX_SHARDS;

/// The stored state of a group can't be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the state of the group was written by a later version of thrifty: upgrade this node")]
pub struct Unreadable;

impl From<TryGetError> for Unreadable {
    fn from(_: TryGetError) -> Self {
        Unreadable
    }
}

impl Table {
    /// Reads the values of the keys of a table and its history.
    pub fn with_history(table: &[u8], history: Option<&[u8]>) -> Result<Self, Unreadable> {
        Ok(Table { history: History::decode(history)?, ..Table::decode(table)? })
    }

    /// Reads the value of a table's key. Its history is empty.
    pub fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        let bytes = &mut bytes.strip_prefix(&[FORMAT]).ok_or(Unreadable)?;
        let mut table = Table { revision: bytes.try_get_u64()?, ..Table::default() };
        for _ in 0..bytes.try_get_u32()? {
            let entry = Entry::decode(bytes)?;
            table.workers.insert(entry.profile.id, entry);
        }
        for _ in 0..bytes.try_get_u32()? {
            let flags = bytes.try_get_u8()?;
            let target = (flags & HAS_TARGET != 0).then(|| bytes.try_get_u64().map(WorkerId));
            table.targets.push(target.transpose()?);
            let claim = (flags & HAS_CLAIM != 0).then(|| {
                let (holder, fence) = (WorkerId(bytes.try_get_u64()?), bytes.try_get_u64()?);
                Ok::<_, Unreadable>(Claim { holder, fence, is_revoked: flags & IS_REVOKED != 0 })
            });
            table.claims.push(claim.transpose()?);
        }
        if bytes.is_empty() { Ok(table) } else { Err(Unreadable) }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = vec![FORMAT];
        bytes.put_u64(self.revision);
        bytes.put_u32(self.workers.len() as u32);
        self.workers.values().for_each(|entry| entry.encode(&mut bytes));
        bytes.put_u32(self.claims.len() as u32);
        for (target, claim) in self.targets.iter().zip(&self.claims) {
            let of_claim = |claim: Claim| if claim.is_revoked { HAS_CLAIM | IS_REVOKED } else { HAS_CLAIM };
            bytes.put_u8(target.map_or(0, |_| HAS_TARGET) | claim.map_or(0, of_claim));
            let of_claim = claim.iter().flat_map(|claim| [claim.holder.0, claim.fence]);
            target.iter().map(|id| id.0).chain(of_claim).for_each(|number| bytes.put_u64(number));
        }
        bytes.into()
    }
}

impl Profile {
    /// Its size in a table.
    pub(super) fn bytes(&self) -> usize {
        26 + self.texts().map(|text| 2 + text.len()).sum::<usize>()
    }
}

impl Entry {
    fn decode(bytes: &mut &[u8]) -> Result<Self, Unreadable> {
        let id = WorkerId(bytes.try_get_u64()?);
        let state = *STATES.get(usize::from(bytes.try_get_u8()?)).ok_or(Unreadable)?;
        let weight = bytes.try_get_u32()?;
        let mut time = || bytes.try_get_u32().map(|ms| Duration::from_millis(ms.into()));
        let (lease, grace, handover) = (time()?, time()?, time()?);
        let labels = bytes.try_get_u8()?;
        let (name, address) = (text(bytes)?, text(bytes)?);
        let labels =
            (0..labels).map(|_| Ok((text(bytes)?, text(bytes)?))).collect::<Result<_, Unreadable>>()?;
        Ok(Entry {
            profile: Arc::new(Profile { id, name, address, labels, weight, lease, grace, handover }),
            state,
        })
    }

    fn encode(&self, bytes: &mut Vec<u8>) {
        let profile = &self.profile;
        bytes.put_u64(profile.id.0);
        bytes.put_u8(self.state as u8);
        bytes.put_u32(profile.weight);
        for time in [profile.lease, profile.grace, profile.handover] {
            bytes.put_u32(time.as_millis() as u32);
        }
        bytes.put_u8(profile.labels.len() as u8);
        profile.texts().for_each(|text| put_text(bytes, text));
    }
}

fn put_text(bytes: &mut Vec<u8>, text: &str) {
    bytes.put_u16(text.len() as u16);
    bytes.put_slice(text.as_bytes());
}

fn text(bytes: &mut &[u8]) -> Result<String, Unreadable> {
    let length = usize::from(bytes.try_get_u16()?);
    let text = bytes.split_off(..length).and_then(|text| str::from_utf8(text).ok());
    Ok(text.ok_or(Unreadable)?.into())
}

impl Leases {
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        let bytes = &mut bytes.strip_prefix(&[FORMAT]).ok_or(Unreadable)?;
        let mut leases =
            Leases { revision: bytes.try_get_u64()?, write: bytes.try_get_u64()?, ..Leases::default() };
        while !bytes.is_empty() {
            leases.renewed.insert(WorkerId(bytes.try_get_u64()?), bytes.try_get_u64()?);
        }
        Ok(leases)
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = vec![FORMAT];
        let renewed = self.renewed.iter().flat_map(|(id, write)| [id.0, *write]);
        [self.revision, self.write].into_iter().chain(renewed).for_each(|number| bytes.put_u64(number));
        bytes.into()
    }
}

impl History {
    pub(super) fn decode(bytes: Option<&[u8]>) -> Result<Self, Unreadable> {
        let Some(bytes) = bytes else { return Ok(History::default()) };
        let bytes = &mut bytes.strip_prefix(&[FORMAT]).ok_or(Unreadable)?;
        let mut history = History { removed: bytes.try_get_u64()?, ..History::default() };
        for _ in 0..bytes.try_get_u16()? {
            history.drained.push_back(WorkerId(bytes.try_get_u64()?));
        }
        for _ in 0..bytes.try_get_u16()? {
            let shard = Segment(bytes.try_get_u16()?);
            history
                .failures
                .insert(shard, Failures { count: bytes.try_get_u32()?, fence: bytes.try_get_u64()? });
        }
        if !bytes.is_empty() {
            let shard = Segment(bytes.try_get_u16()?);
            history.last_error = Some((text(bytes)?, WorkError { shard, text: text(bytes)? }));
        }
        if bytes.is_empty() { Ok(history) } else { Err(Unreadable) }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = vec![FORMAT];
        bytes.put_u64(self.removed);
        bytes.put_u16(self.drained.len() as u16);
        self.drained.iter().for_each(|id| bytes.put_u64(id.0));
        bytes.put_u16(self.failures.len() as u16);
        for (shard, Failures { count, fence }) in &self.failures {
            bytes.put_u16(shard.0);
            bytes.put_u32(*count);
            bytes.put_u64(*fence);
        }
        if let Some((worker, WorkError { shard, text })) = &self.last_error {
            bytes.put_u16(shard.0);
            [worker, text].into_iter().for_each(|text| put_text(&mut bytes, text));
        }
        bytes.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        let profile = Arc::new(Profile {
            id: WorkerId(7),
            name: "a".into(),
            address: "h:1".into(),
            labels: [("k".into(), "v".into())].into(),
            weight: 2,
            lease: Duration::from_millis(3),
            grace: Duration::from_millis(4),
            handover: Duration::from_millis(5),
        });
        Table {
            revision: 9,
            workers: [(profile.id, Entry { profile, state: State::Leaving })].into(),
            targets: vec![None, Some(WorkerId(7))],
            claims: vec![None, Some(Claim { holder: WorkerId(7), fence: 8, is_revoked: true })],
            history: History::default(),
        }
    }

    /// Rings have stored these bytes, so they must stay readable.
    const TABLE: &[u8] = b"\x01\0\0\0\0\0\0\0\x09\0\0\0\x01\
        \0\0\0\0\0\0\0\x07\x02\0\0\0\x02\0\0\0\x03\0\0\0\x04\0\0\0\x05\x01\0\x01a\0\x03h:1\0\x01k\0\x01v\
        \0\0\0\x02\0\x07\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08";
    const LEASES: &[u8] = b"\x01\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x03";
    const HISTORY: &[u8] = b"\x01\0\0\0\0\0\0\0\x02\0\x01\0\0\0\0\0\0\0\x07\
        \0\x01\0\x01\0\0\0\x03\0\0\0\0\0\0\0\x08\0\x01\0\x01a\0\x02no";

    #[test]
    fn the_format_stays_as_it_is() {
        assert_eq!((table().encode(), Table::decode(TABLE)), (TABLE.into(), Ok(table())));
        assert_eq!(TABLE.len(), 17 + table().workers[&WorkerId(7)].profile.bytes() + 1 + 25);
        let leases = Leases { revision: 9, write: 4, renewed: [(WorkerId(7), 3)].into() };
        assert_eq!((leases.encode(), Leases::decode(LEASES)), (LEASES.into(), Ok(leases)));
        let history = History {
            removed: 2,
            drained: [WorkerId(7)].into(),
            failures: [(Segment(1), Failures { count: 3, fence: 8 })].into(),
            last_error: Some(("a".into(), WorkError::new(Segment(1), "no"))),
        };
        assert_eq!((history.encode(), History::decode(Some(HISTORY))), (HISTORY.into(), Ok(history)));
    }

    #[test]
    fn each_state_is_read_as_it_was_written() {
        assert!(STATES.iter().enumerate().all(|(number, state)| *state as usize == number));
    }

    #[test]
    fn other_bytes_are_refused() {
        for length in 0..TABLE.len() {
            assert_eq!(Table::decode(&TABLE[..length]), Err(Unreadable), "{length}");
        }
        assert_eq!(Table::decode(&[TABLE, b"\0"].concat()), Err(Unreadable));
        assert_eq!(Table::decode(&[b"\x02", &TABLE[1..]].concat()), Err(Unreadable));
    }
}
