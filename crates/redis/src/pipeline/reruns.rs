//! Runs a request again whose scripts have met [undeclared](crate::undeclared) keys.
//!
//! The commands after a script may use those keys, too, and must not overtake it. So they wait for its end, unless it
//! has run on this node before and has always declared its keys. If such a script misses a key after all, it runs again
//! only if no later command has begun on one of its keys, and no earlier one still waits for one. Otherwise it fails,
//! and counts as not declaring from then on.
//!
//! An [open](super::batching) transaction has locked the keys that it could. So it never runs again.

use super::group::{Group, State};
use super::{MANY_KEYS, Node, Pipeline};
use crate::commands::Part;
use crate::error::{Code, Error, Unsupported};
use crate::undeclared::Undeclared;
use bytes::Bytes;
use std::collections::BTreeSet;
use thrifty_core::transaction::{KEY_BYTES, MAX_RUNS, Usage};

const TOO_MANY: Error = Error::fixed(
    Code::Err,
    "the script still used new keys after 32 runs, or their names exceed 2 MiB; nothing was \
    done: declare its keys, or use fewer at once",
)
.because(Unsupported::ManyUndeclaredKeys);

const OVERTAKEN: Error = Error::fixed(
    Code::TryAgain,
    "the script has used a key that it doesn't declare, and it could not keep its \
    order with another command for that key; nothing was done: send it again, and the node will keep the order",
);

impl Group {
    /// The keys of its commands, and those that its scripts have missed.
    fn keys(&self) -> impl Iterator<Item = (Bytes, Usage)> {
        self.parts().flat_map(Part::keys).chain(self.undeclared().into_iter().flat_map(Undeclared::iter))
    }
}

impl<N: Node> Pipeline<N> {
    /// Looks at the output of a request's program. Returns whether the request will run again, and fails if it would
    /// have to but can't. `has_undeclared` says whether the program has got such keys.
    pub(super) fn runs_again(
        &mut self,
        number: u64,
        output: &Bytes,
        has_undeclared: bool,
    ) -> Result<bool, Error> {
        let group = &self.grouping.groups[number];
        let missed = group.sum.has_scripts.then(|| Undeclared::of_output(output)).flatten();
        if group.undeclared().is_none() && (missed.is_some() || group.sum.blocks) {
            let declares = missed.is_none() && !(has_undeclared && group.is_open());
            for script in group.scripts() {
                self.node.script_has_run(&script.source, declares);
                self.seekers.note(script, !declares);
            }
        }
        let Some(missed) = missed else { return Ok(false) };
        if group.is_open() {
            return Err(TOO_MANY);
        }
        let bytes = missed.bytes() + missed.len() * KEY_BYTES;
        self.reserve(bytes)?;
        self.replies.charge(group.parts[0].0, bytes);
        let locking = self.grouping.groups[number].locking.get_or_insert_default();
        locking.earlier_runs += 1;
        if !locking.undeclared.merge(missed) || locking.earlier_runs >= MAX_RUNS {
            return Err(TOO_MANY);
        }
        if locking.undeclared.len() > MANY_KEYS {
            self.large_until = self.replies.slots.end();
        }
        if self.is_overtaken(number) {
            return Err(OVERTAKEN);
        }
        self.grouping.groups[number].state = State::Queued;
        if let Err(at) = self.blocking.binary_search(&number) {
            self.blocking.insert(at, number);
        }
        Ok(true)
    }

    /// Whether a later command has begun that uses or watches a key of this request, or writes a key that it watches.
    /// Such a command may have joined an earlier group. An earlier command that waits counts, too: another run would
    /// overtake it, and can't wait for it, because its group may wait for later commands.
    fn is_overtaken(&self, number: u64) -> bool {
        let groups = &self.grouping.groups;
        let used = BTreeSet::from_iter(groups[number].keys().map(|(key, _)| key));
        let watched = BTreeSet::from_iter(groups[number].watched().iter().map(|(key, _)| key));
        let slot = groups[number].parts[0].0;
        let has_begun = |group: &Group| !group.is_queued() && !group.is_waiting();
        let earlier = (groups.start()..number)
            .map(|earlier| &groups[earlier])
            .filter(|earlier| earlier.is_waiting() || (earlier.reaches(slot) && has_begun(earlier)));
        let later = (number + 1..self.begun).map(|later| &groups[later]).filter(|later| has_begun(later));
        earlier.chain(later).any(|other| {
            other.keys().any(|(key, usage)| used.contains(&key) || (usage.writes && watched.contains(&key)))
                || other.watched().iter().any(|(key, _)| used.contains(key))
        })
    }
}
