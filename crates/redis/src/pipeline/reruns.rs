//! Runs a request again as a transaction, if its scripts have met [undeclared](crate::undeclared) keys, or if it was
//! [too slow](crate::program::too_slow) for the coordinator of its key.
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
use crate::error::{Code, Error};
use crate::program::is_too_slow;
use crate::undeclared::{TOO_MANY_KEYS, Undeclared};
use bytes::Bytes;
use std::collections::BTreeSet;
use thrifty_core::transaction::{KEY_BYTES, MAX_RUNS, Usage};

const OVERTAKEN: Error = Error::fixed(
    Code::TryAgain,
    "the script has used a key that it doesn't declare, and it could not keep its \
    order with another command for that key; nothing was done: send it again, and the node will keep the order",
);

const SLOW_AND_OVERTAKEN: Error = Error::fixed(
    Code::TryAgain,
    "this command needs more time, and a later one of this connection has begun to use its key; nothing was done: send \
    it again, and wait for its reply",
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
        let is_too_slow = is_too_slow(output);
        let missed = match group.sum.has_scripts {
            _ if is_too_slow => Some(Undeclared::default()),
            true => Undeclared::of_output(output),
            false => None,
        };
        if group.undeclared().is_none() && (missed.is_some() || group.sum.blocks) {
            let declares = missed.is_none() && !(has_undeclared && group.is_open());
            for script in group.scripts() {
                self.node.script_has_run(&script.source, declares);
                self.seekers.note(script, !declares);
            }
        }
        let Some(missed) = missed else { return Ok(false) };
        if group.is_open() {
            return Err(TOO_MANY_KEYS);
        }
        let bytes = missed.bytes() + missed.len() * KEY_BYTES;
        self.reserve(bytes)?;
        self.replies.charge(group.parts[0].0, bytes);
        let locking = self.grouping.groups[number].locking.get_or_insert_default();
        locking.earlier_runs += 1;
        let gets_further = is_too_slow || locking.undeclared.merge(missed);
        if !gets_further || locking.earlier_runs >= MAX_RUNS {
            return Err(TOO_MANY_KEYS);
        }
        if locking.undeclared.len() > MANY_KEYS {
            self.large_until = self.replies.slots.end();
        }
        if self.is_overtaken(number) {
            return Err(if is_too_slow { SLOW_AND_OVERTAKEN } else { OVERTAKEN });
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
