//! The scripts that a node has in memory. At its limits, it forgets those that were unused for the longest time.

use crate::core::ring::node::Moment;
use bytes::Bytes;
use std::collections::HashMap;
use std::time::Duration;
use thrifty_redis::source::Source;

/// The most scripts.
pub(super) const MAX_COUNT: usize = 1000;

/// The most bytes of all scripts together.
const MAX_BYTES: usize = 4 << 20;

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Known {
    by_hash: HashMap<String, Remembered>,
    bytes: usize,
    /// How often any script was used.
    uses: u64,
    flushed_at: Option<Moment>,
}

#[derive(Clone)]
pub(crate) struct Remembered {
    pub(crate) source: Source,
    /// Whether all its runs have declared their keys; `None` before the first one.
    pub(crate) declares: Option<bool>,
    /// When it was added or sent again.
    added_at: Moment,
    /// How long before that a client had last sent its text.
    age_when_added: Duration,
    /// [`Known::uses`] at its last use.
    last_use: u64,
}

impl Remembered {
    /// The time since a client has last sent its text to any node.
    pub(super) fn age(&self, now: Moment) -> Duration {
        now.saturating_sub(self.added_at).saturating_add(self.age_when_added)
    }
}

impl Known {
    /// Looks up a script. That counts as a use.
    pub(super) fn get(&mut self, hash: &str) -> Option<Remembered> {
        let script = self.by_hash.get_mut(hash)?;
        self.uses += 1;
        script.last_use = self.uses;
        Some(script.clone())
    }

    /// Remembers a script of this [age](Remembered::age).
    pub(super) fn add(&mut self, hash: &str, source: &[u8], age: Duration, now: Moment) -> Remembered {
        self.uses += 1;
        if let Some(script) = self.by_hash.get_mut(hash) {
            script.added_at = now;
            script.age_when_added = age;
            script.last_use = self.uses;
            return script.clone();
        }
        self.evict_for(source.len());
        let script = Remembered {
            source: Bytes::copy_from_slice(source).into(),
            declares: None,
            added_at: now,
            age_when_added: age,
            last_use: self.uses,
        };
        self.bytes += source.len();
        self.by_hash.insert(hash.into(), script.clone());
        script
    }

    /// Notes whether a run of a script has used only the keys that it declares.
    pub(super) fn has_run(&mut self, hash: &str, declares: bool) {
        if let Some(script) = self.by_hash.get_mut(hash) {
            *script.declares.get_or_insert(true) &= declares;
        }
    }

    pub(super) fn flush(&mut self, now: Moment) {
        *self = Known { flushed_at: Some(now), ..Known::default() };
    }

    /// Whether the last flush is more recent than a script of this age.
    pub(super) fn was_flushed_within(&self, age: Duration, now: Moment) -> bool {
        self.flushed_at.is_some_and(|flushed_at| now.saturating_sub(flushed_at) < age)
    }

    /// Forgets the least recently used scripts until a new one with `bytes` fits.
    fn evict_for(&mut self, bytes: usize) {
        while self.by_hash.len() >= MAX_COUNT || self.bytes + bytes > MAX_BYTES {
            let Some((hash, script)) = self.by_hash.iter().min_by_key(|(_, script)| script.last_use) else {
                return;
            };
            let hash = hash.clone();
            self.bytes -= script.source.len();
            self.by_hash.remove(&hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the memory with scripts of this size, uses the first one, and adds one more.
    fn check_eviction(count: usize, bytes: usize) {
        let mut known = Known::default();
        let source = vec![b' '; bytes];
        for number in 0..count {
            known.add(&number.to_string(), &source, Duration::ZERO, Moment::ZERO);
        }
        known.get("0").unwrap();
        known.add("new", &source, Duration::ZERO, Moment::ZERO);
        assert_eq!(["0", "1", "2", "new"].map(|hash| known.get(hash).is_some()), [true, false, true, true]);
        assert_eq!(known.bytes, count * bytes);
    }

    #[test]
    fn full_memory_forgets_only_the_script_that_was_unused_longest() {
        check_eviction(MAX_COUNT, 10);
        check_eviction(4, MAX_BYTES / 4);
    }
}
