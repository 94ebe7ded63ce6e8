//! Runs a request again whose scripts have met [undeclared](crate::core::redis::undeclared) keys.
//!
//! The commands after a script may use those keys, too, and must not overtake it. So they wait for its end, unless it
//! has run on this node before and has always declared its keys. If such a script misses a key after all, it runs again
//! only if no later command has begun on one of its keys. Otherwise it fails, and counts as not declaring from then on.

use super::{Job, MANY_KEYS, Pipeline, Slot};
use crate::core::redis::action::Action;
use crate::core::redis::script::Script;
use crate::core::redis::undeclared::Undeclared;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The most runs of one request. A script needs another one for each key whose name it reads from the last one.
const MOST_RUNS: usize = 32;

/// The memory that a key takes in a transaction, beside its name.
const KEY_BYTES: usize = 256;

const TOO_MANY: &str = "ERR the script still used new keys after 32 runs, or their names exceed 2 MiB; nothing was \
    done: declare its keys, or use fewer at once";

const OVERTAKEN: &str = "TRYAGAIN the script has used a key that it doesn't declare, and a later command of this \
    pipeline has overtaken it; nothing was done: send it again, and later commands will wait for it";

/// What the runs of a request have found so far.
#[derive(Default)]
pub(super) struct Reruns {
    pub(super) keys: Undeclared,
    count: usize,
}

impl Slot {
    fn script(&self) -> Option<&Script> {
        if let Action::Run(script) = &self.part.as_ref()?.action { Some(script) } else { None }
    }

    /// The keys of its command, and the undeclared ones of its request.
    fn keys(&self) -> impl Iterator<Item = Bytes> {
        let undeclared = self.reruns.iter().flat_map(|it| it.keys.iter());
        self.part.iter().flat_map(|part| part.keys()).chain(undeclared).map(|(key, _)| key)
    }
}

impl Pipeline {
    /// Looks at the output of a request's program. Returns whether the request will run again, and fails if it would
    /// have to but can't.
    pub(super) fn runs_again(&mut self, number: u64, output: &Bytes) -> Result<bool, String> {
        let Slot { group, reruns, .. } = self.slot(number);
        let (is_first_run, has_scripts) = (reruns.is_none(), group.has_scripts);
        let missed = has_scripts.then(|| Undeclared::of_output(output)).flatten();
        if is_first_run && (missed.is_some() || self.blocking.contains_key(&number)) {
            let scripts = self.slots_of(number).filter_map(Slot::script);
            scripts.for_each(|script| self.client.memory.scripts.has_run(&script.source, missed.is_none()));
        }
        let Some(missed) = missed else { return Ok(false) };
        let bytes = missed.bytes() + missed.len() * KEY_BYTES;
        self.reserve(bytes).map_err(|status| format!("OOM {}", status.message()))?;
        self.bytes += bytes;
        let slot = self.slot(number);
        slot.bytes += bytes;
        let reruns = slot.reruns.get_or_insert_default();
        reruns.count += 1;
        if !reruns.keys.merge(missed) || reruns.count >= MOST_RUNS {
            return Err(TOO_MANY.into());
        }
        if reruns.keys.len() > MANY_KEYS {
            self.large_until = self.end();
        }
        if self.is_overtaken(number) {
            return Err(OVERTAKEN.into());
        }
        self.slot(number).transaction.get_or_insert_default();
        self.blocking.insert(number, true);
        Ok(true)
    }

    /// Whether a command after the first script of a request has begun on one of that request's keys.
    fn is_overtaken(&self, number: u64) -> bool {
        let queued =
            self.jobs.iter().filter_map(|job| if let Job::Request(it) = job { Some(*it) } else { None });
        let waiting = self.blocking.iter().filter(|(_, waits)| **waits).map(|(number, _)| *number);
        let harmless =
            BTreeSet::from_iter(queued.chain(waiting).chain([number]).flat_map(|it| self.numbers_of(it)));
        let own = BTreeSet::from_iter(self.slots_of(number).flat_map(Slot::keys));
        let script =
            self.numbers_of(number).zip(self.slots_of(number)).find(|(_, slot)| slot.script().is_some());
        let mut later =
            (self.first..).zip(&self.slots).filter(|(at, _)| script.is_some_and(|(first, _)| *at > first));
        later.any(|(at, slot)| !harmless.contains(&at) && slot.keys().any(|key| own.contains(&key)))
    }

    /// The request that has to run again now. The earlier ones have ended.
    pub(super) fn next_rerun(&mut self) -> Option<u64> {
        let mut first = self.blocking.first_entry()?;
        first.insert(false).then_some(*first.key())
    }
}
