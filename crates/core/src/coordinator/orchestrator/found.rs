//! What the leaders of a batch's keys have replied.

use crate::coordinator::{Excess, Failure, Reply};
use crate::record::wall::Time;
use crate::record::{Record, Version};
use crate::ring::token::Epoch;

/// The replies, by the numbers of the keys.
#[derive(Clone, Debug, Default)]
pub(super) struct Found {
    pub(super) records: Vec<Option<Record>>,
    /// The versions for which the keys are locked.
    pub(super) versions: Vec<Version>,
    pub(super) epoch: Epoch,
    /// The size of the values, also after they were [taken](Found::take).
    bytes: usize,
    most_bytes: usize,
}

pub(super) fn size(record: Option<&Record>) -> usize {
    record.map_or(0, Record::value_bytes)
}

/// Empties the value of a record, and returns its size.
pub(super) fn drop_value(record: &mut Record) -> usize {
    record.value.as_mut().map_or(0, |value| std::mem::take(value).len())
}

impl Found {
    pub(super) fn new(keys: usize, most_bytes: usize) -> Self {
        let mut found = Found { most_bytes, ..Found::default() };
        found.grow_to(keys);
        found
    }

    pub(super) fn grow_to(&mut self, keys: usize) {
        self.records.resize(keys, None);
        self.versions.resize(keys, Version::ABSENT);
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn set(&mut self, at: usize, reply: Reply) -> Result<(), Failure> {
        self.forget(at);
        self.bytes += size(reply.record.as_deref());
        self.records[at] = reply.record.map(|record| *record);
        self.versions[at] = reply.version;
        self.epoch = self.epoch.max(reply.epoch);
        if self.bytes > self.most_bytes { Err(Failure::TooLarge(Excess::Read)) } else { Ok(()) }
    }

    pub(super) fn forget(&mut self, at: usize) {
        self.bytes -= size(self.records.get_mut(at).and_then(Option::take).as_ref());
    }

    /// Takes the records, so that a program can free each value that it replaces.
    pub(super) fn take(&mut self) -> Found {
        std::mem::replace(self, Found { bytes: self.bytes, ..Found::default() })
    }

    pub(super) fn drop_values(&mut self) {
        for record in self.records.iter_mut().flatten() {
            drop_value(record);
        }
    }

    /// The one time at which all keys are judged: `time`, unless a leader has found a value expired that lives
    /// longer by that.
    pub(super) fn time(&self, time: Time) -> Time {
        let gone = self.records.iter().flatten().filter(|record| record.value.is_none());
        let now_ms = gone.filter_map(|record| record.expires_at_ms).fold(time.now_ms, u64::max);
        Time { now_ms, latest_ms: time.latest_ms.max(now_ms), ..time }
    }
}
