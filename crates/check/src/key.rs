//! What is known about a key, and which results of requests are allowed.
//!
//! Each write has a version, and a delete is a write of no value. Versions are checked during the run. An acknowledged
//! write is newer than everything that was known when it began. A read that finds a value finds the one of its version,
//! and none older than what was known. A read that finds nothing doesn't learn the version of the delete. So there must
//! be a delete that is new enough, or one with an unknown outcome. At the end, the values alone are checked, see
//! [`linear`].
//!
//! A condition that is not met is a read of the version that the error names. Replies of Redis name no versions, so
//! only the check of the values covers them.
//!
//! Expiring values have their own keys, which are checked by versions only. A value expires after its time to live,
//! which starts while the write runs.

use crate::linear::{self, Operation, Value, Verdict, What};
use std::collections::BTreeMap;
use thrifty_core::record::Version;
use thrifty_core::record::ttl::Ttl;

/// Nodes compare their clocks in whole milliseconds, so a time to live may start this much late.
const ROUNDING_MS: u64 = 1;

/// The limit of the search for an order.
const MOST_STEPS: usize = 1_000_000;

/// A put whose value is its number, or a delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Write {
    /// Unique among the writes of the key.
    pub number: u64,
    pub deletes: bool,
    /// If it has a condition: the only value that it may replace.
    pub expects: Option<Value>,
}

impl Write {
    fn put(number: u64) -> Self {
        Write { number, deletes: false, expects: None }
    }

    fn value(self) -> Value {
        (!self.deletes).then_some(self.number)
    }

    fn what(self) -> What {
        self.expects.map_or(What::Write(self.value()), |old| What::Update(old, self.value()))
    }
}

/// What was known when a request began.
#[derive(Clone, Copy)]
pub struct Begun {
    floor: Version,
    time: u64,
    wall_ms: u64,
}

impl Begun {
    /// The same for a request that follows one whose reply had this version.
    pub fn after(self, version: Option<Version>) -> Self {
        Begun { floor: self.floor.max(version.unwrap_or(Version::ABSENT)), ..self }
    }
}

/// See the module's documentation.
#[derive(Default)]
pub struct Key {
    /// The time to live of all its values.
    ttl: Option<Ttl>,
    /// The clock by which they expire, in milliseconds since 1970.
    clock: Option<fn() -> u64>,
    /// The newest version that was acknowledged or returned.
    floor: Version,
    /// The writes that were acknowledged or returned, by version.
    known: BTreeMap<Version, Write>,
    /// The versions of these writes, by number.
    versions: BTreeMap<u64, Version>,
    /// The numbers of refused writes, which had no effect.
    refused: Vec<u64>,
    /// What was known when each write was sent. The first one has number 1.
    sent: Vec<Begun>,
    /// The writes that name a version as their condition, which is [`Version::ABSENT`] for no value.
    bases: Vec<(Write, Version)>,
    /// How many deletes and expiring writes are running, or ended without a version. Each may explain a read that finds
    /// nothing.
    vague: u64,
    /// The finished operations, timed by the order of events.
    history: Vec<Operation>,
    /// The versions that made conditions fail, and when these requests began and ended.
    unmet: Vec<(Version, u64, u64)>,
    time: u64,
}

impl Key {
    /// A key whose values expire. Those of the default last.
    pub fn expiring(ttl: Ttl, clock: fn() -> u64) -> Self {
        Key { ttl: Some(ttl), clock: Some(clock), ..Key::default() }
    }

    fn wall_ms(&self) -> u64 {
        self.clock.map_or(0, |clock| clock())
    }

    pub fn ttl(&self) -> Option<Ttl> {
        self.ttl
    }

    /// The newest write whose version is known, if it is a put.
    pub fn newest(&self) -> Option<(Version, u64)> {
        let (version, write) = self.known.last_key_value()?;
        Some((*version, write.value()?))
    }

    fn time(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    pub fn begins(&mut self) -> Begun {
        Begun { floor: self.floor, time: self.time(), wall_ms: self.wall_ms() }
    }

    pub fn writes(&mut self, deletes: bool) -> (Write, Begun) {
        let begun = self.begins();
        self.sent.push(begun);
        let write = Write { deletes, ..Write::put(self.sent.len() as u64) };
        self.vague += u64::from(self.hides(write));
        (write, begun)
    }

    /// Records that a write may only replace this version.
    pub fn is_based_on(&mut self, write: Write, base: Version) {
        self.bases.push((write, base));
    }

    /// Whether a write is known to have taken effect, with its version.
    pub fn is_known(&self, write: Write) -> bool {
        self.versions.contains_key(&write.number)
    }

    fn sent(&self, number: u64) -> Option<&Begun> {
        self.sent.get(usize::try_from(number).ok()?.checked_sub(1)?)
    }

    /// Whether a read may find nothing after this write.
    fn hides(&self, write: Write) -> bool {
        write.deletes || self.ttl.is_some()
    }

    fn ended(&mut self, begun: Begun, what: What) {
        let ended = Some(self.time());
        self.history.push(Operation { begun: begun.time, ended, what });
    }

    /// Records that a write has this version. No other write may have it, and the write no other one.
    fn identify(&mut self, version: Version, write: Write) -> Result<(), String> {
        let write = Write { expects: None, ..write };
        let floor = self.may_show(write.number)?.floor;
        if let Some(other) = self.versions.insert(write.number, version).filter(|other| *other != version) {
            return Err(format!("{write:?} has two versions, {other:?} and {version:?}"));
        }
        match *self.known.entry(version).or_insert(write) {
            known if known != write => Err(format!("{version:?} has two values, {known:?} and {write:?}")),
            _ if version <= floor => {
                Err(format!("{write:?} has {version:?}, older than the known {floor:?}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the write of this number may have taken effect.
    fn may_show(&self, number: u64) -> Result<&Begun, String> {
        if self.refused.contains(&number) {
            return Err(format!("write {number} was refused, and yet it was found"));
        }
        self.sent(number).ok_or_else(|| format!("value {number} was never written"))
    }

    /// Records that a version was acknowledged or returned.
    fn reached(&mut self, version: Version, begun: Begun) -> Result<(), String> {
        self.floor = self.floor.max(version);
        if version < begun.floor {
            return Err(format!("{version:?} was found, {:?} was known before", begun.floor));
        }
        Ok(())
    }

    pub fn acknowledged(
        &mut self,
        write: Write,
        begun: Begun,
        version: Option<Version>,
    ) -> Result<(), String> {
        self.ended(begun, write.what());
        let Some(version) = version else { return Ok(()) };
        self.vague -= u64::from(self.hides(write));
        match write.expects.map(|old| old.and_then(|number| self.versions.get(&number))) {
            Some(Some(replaced)) => self.reached(*replaced, begun)?,
            Some(None) => drop(self.absent_since(begun)?),
            None => {}
        }
        self.identify(version, write)?;
        if version == begun.floor {
            return Err(format!("{write:?} was given {version:?}, which was known before"));
        }
        self.reached(version, begun)
    }

    /// Records that a condition was not met, because the key had a value of this version, or none.
    pub fn unmet(&mut self, current: Option<Version>, begun: Begun) -> Result<(), String> {
        let Some(version) = current else { return self.nothing(begun) };
        let ended = self.time();
        self.unmet.push((version, begun.time, ended));
        self.reached(version, begun)
    }

    pub fn unknown(&mut self, write: Write, begun: Begun) {
        self.history.push(Operation { begun: begun.time, ended: None, what: write.what() });
    }

    /// Records that a write was refused with the promise that nothing was done.
    pub fn refused(&mut self, write: Write) -> Result<(), String> {
        self.vague -= u64::from(self.hides(write));
        self.refused.push(write.number);
        match self.versions.get(&write.number) {
            Some(version) => Err(format!("{write:?} was refused, and yet it was found at {version:?}")),
            None => Ok(()),
        }
    }

    /// Records that a read found the value of this number, with its version and its expiry.
    pub fn found(
        &mut self,
        number: u64,
        version: Version,
        end: Option<u64>,
        begun: Begun,
    ) -> Result<(), String> {
        self.ended(begun, What::Read(Some(number)));
        let earliest = self.earliest_end(number);
        let latest = self.ttl.map(|ttl| self.wall_ms() + ttl.as_ms() + ROUNDING_MS);
        if end < earliest || end > latest {
            return Err(format!("{number} ends at {end:?}, not between {earliest:?} and {latest:?}"));
        }
        if end.is_some_and(|end| end <= begun.wall_ms) {
            return Err(format!("{number} was found at {}, it ended at {end:?}", begun.wall_ms));
        }
        self.identify(version, Write::put(number))?;
        self.reached(version, begun)
    }

    /// The earliest time at which the value of this write may expire, in milliseconds since 1970.
    fn earliest_end(&self, number: u64) -> Option<u64> {
        Some(self.sent(number)?.wall_ms + self.ttl?.as_ms())
    }

    /// Records that a read found this value, and no version.
    pub fn read(&mut self, value: Value, begun: Begun) -> Result<(), String> {
        let Some(number) = value else { return self.nothing(begun) };
        self.ended(begun, What::Read(value));
        self.may_show(number)?;
        self.versions.get(&number).copied().map_or(Ok(()), |version| self.reached(version, begun))
    }

    /// Records that a read found nothing.
    fn nothing(&mut self, begun: Begun) -> Result<(), String> {
        self.ended(begun, What::Read(None));
        self.floor = self.floor.max(self.absent_since(begun)?);
        Ok(())
    }

    /// The lowest version that the key has reached, if it had no value at some time since then.
    fn absent_since(&self, begun: Begun) -> Result<Version, String> {
        if begun.floor == Version::ABSENT || self.vague > 0 {
            return Ok(begun.floor);
        }
        let now = self.wall_ms();
        let absent = |(_, write): &(&Version, &Write)| {
            write.deletes || self.earliest_end(write.number).is_some_and(|end| end <= now)
        };
        // No delete has an unknown outcome, so the read found this one or a newer one.
        let first = self.known.range(begun.floor..).find(absent).map(|(version, _)| *version);
        first.ok_or_else(|| format!("nothing was found, {:?} was known before", begun.floor))
    }

    /// Records that a watch has reported the value of this number.
    pub fn watched(&mut self, number: u64, version: Version) -> Result<(), String> {
        self.identify(version, Write::put(number))
    }

    /// Checks that a watch has all that was known when it began. It has a value of this version, or none.
    pub fn caught_up(&self, has: Option<Version>, begun: Begun) -> Result<(), String> {
        match has {
            Some(version) if version < begun.floor => {
                Err(format!("the watch has caught up with {version:?}, {:?} was known before", begun.floor))
            }
            Some(_) => Ok(()),
            None => self.absent_since(begun).map(drop).map_err(|why| format!("by the watch, {why}")),
        }
    }

    /// Checks that no known version is between a conditional write and its [base](Key::is_based_on). Returns how many
    /// such writes have taken effect.
    pub fn check_bases(&self) -> Result<u64, String> {
        let mut count = 0;
        for (write, base) in &self.bases {
            let Some(version) = self.versions.get(&write.number) else { continue };
            let before = self.known.range(..version).next_back();
            let follows = match before {
                None => *base == Version::ABSENT,
                Some((_, before)) if *base == Version::ABSENT => before.deletes || self.vague > 0,
                Some((before, _)) => before == base,
            };
            if !follows {
                return Err(format!("{write:?} has replaced {before:?}, not {base:?}"));
            }
            count += 1;
        }
        Ok(count)
    }

    /// Checks that some order of the operations explains all results.
    pub fn judge(&self) -> Result<(), String> {
        if self.ttl.is_some() {
            return Ok(());
        }
        let read = |&(version, begun, ended): &(Version, u64, u64)| {
            let what = What::Read(Some(self.known.get(&version)?.number));
            Some(Operation { begun, ended: Some(ended), what })
        };
        let history: Vec<_> =
            self.history.iter().copied().chain(self.unmet.iter().filter_map(read)).collect();
        match linear::check(&history, MOST_STEPS) {
            Verdict::Linearizable => Ok(()),
            Verdict::Not => Err(format!("no order explains {history:?}")),
            Verdict::Undecided => Err(format!("too long to find an order of {history:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(hlc: u64) -> Version {
        Version { hlc, node: 1 }
    }

    #[test]
    fn read_may_find_nothing_only_after_a_delete() {
        let mut key = Key::default();
        let begun = key.begins();
        key.nothing(begun).unwrap();
        let (put, begun) = key.writes(false);
        key.acknowledged(put, begun, Some(at(1))).unwrap();
        let begun = key.begins();
        assert!(key.nothing(begun).is_err());

        let early = key.begins();
        let (delete, begun) = key.writes(true);
        let meanwhile = key.begins();
        key.nothing(meanwhile).unwrap();
        key.acknowledged(delete, begun, Some(at(2))).unwrap();
        key.found(1, at(1), None, early).unwrap();
        let late = key.begins();
        assert!(key.found(1, at(1), None, late).is_err(), "it is deleted");
    }

    #[test]
    fn empty_read_raises_the_floor() {
        let mut key = Key::default();
        let (put, begun) = key.writes(false);
        let read = key.begins();
        key.acknowledged(put, begun, Some(at(1))).unwrap();
        let (delete, begun) = key.writes(true);
        key.acknowledged(delete, begun, Some(at(2))).unwrap();
        key.floor = at(1);
        key.nothing(Begun { floor: at(1), ..read }).unwrap();
        assert_eq!(key.floor, at(2));
    }

    #[test]
    fn refused_write_must_never_be_read() {
        let mut key = Key::default();
        let (put, _) = key.writes(false);
        let read = key.begins();
        key.found(put.number, at(1), None, read).unwrap();
        assert!(key.refused(put).is_err());
        let (put, _) = key.writes(false);
        key.refused(put).unwrap();
        let read = key.begins();
        assert!(key.found(put.number, at(2), None, read).is_err());
    }

    #[test]
    fn only_one_of_two_writes_with_the_same_condition_may_succeed() {
        let mut key = Key::default();
        let ((first, begun), (second, also)) = (key.writes(false), key.writes(false));
        key.acknowledged(Write { expects: Some(None), ..first }, begun, Some(at(1))).unwrap();
        key.judge().unwrap();
        key.acknowledged(Write { expects: Some(None), ..second }, also, None).unwrap();
        assert!(key.judge().is_err());
    }

    #[test]
    fn condition_must_not_fail_because_of_an_old_value() {
        let mut key = Key::default();
        for version in [Some(at(1)), None] {
            let (put, begun) = key.writes(false);
            key.acknowledged(put, begun, version).unwrap();
        }
        let begun = key.begins();
        key.unmet(Some(at(1)), begun).unwrap();
        assert!(key.judge().is_err());
    }

    #[test]
    fn version_names_one_write_and_write_has_one_version() {
        let mut key = Key::default();
        let ((first, _), (second, _)) = (key.writes(false), key.writes(false));
        key.watched(first.number, at(1)).unwrap();
        assert!(key.watched(second.number, at(1)).is_err());
        assert!(key.watched(first.number, at(2)).is_err());
    }

    #[test]
    fn refused_delete_explains_no_empty_read() {
        let mut key = Key::default();
        let (put, begun) = key.writes(false);
        key.acknowledged(put, begun, Some(at(1))).unwrap();
        let (delete, _) = key.writes(true);
        let read = key.begins();
        key.nothing(read).unwrap();
        key.refused(delete).unwrap();
        assert!(key.judge().is_err());
    }

    #[test]
    fn value_is_found_until_it_expires_and_not_after() {
        let ttl = Ttl::from_ms(1_000_000).unwrap();
        let mut key = Key::expiring(ttl, || 1_800_000_000_000);
        let (put, begun) = key.writes(false);
        let now = key.sent[0].wall_ms;
        key.acknowledged(put, begun, Some(at(1))).unwrap();
        let read = key.begins();
        assert!(key.nothing(read).is_err(), "it has not expired yet");
        assert!(key.found(put.number, at(1), None, read).is_err(), "the expiry is wrong");
        let ends = Some(now + 1_000_000);
        key.found(put.number, at(1), ends, read).unwrap();
        let late = Begun { wall_ms: now + 1_000_000, ..read };
        assert!(key.found(put.number, at(1), ends, late).is_err(), "it has expired");

        let mut key = Key::expiring(ttl, || 1_800_000_000_000);
        let (put, begun) = key.writes(false);
        key.acknowledged(put, begun, Some(at(1))).unwrap();
        key.sent[0].wall_ms = now - 2_000_000;
        let read = key.begins();
        key.nothing(read).unwrap();
    }
}
