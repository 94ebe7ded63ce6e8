//! Lets the scripts and `MULTI`s of one connection share [batches](thrifty_core::transaction).
//!
//! The coordinator runs the requests of a connection for one key one after the other. Only transactions can share a write
//! nevertheless. Two kinds of requests make use of that:
//!
//! - Scripts and `MULTI`s for one key become transactions while many of them follow each other, as a rate limiter's do.
//! - A script whose keys are not known is *open* if nothing else of its connection could use them: its attempt then locks
//!   the keys that it meets. The next such script may begin behind such scripts if it names a key of each, which keeps their order.
//!   A script for one key begins as such a transaction if it has needed further keys last time.

use super::group::Group;
use super::steps::FEW_STEPS;
use super::{Node, Pipeline};
use crate::script::Script;
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::sync::{Arc, Weak};
use thrifty_core::quick::{Quick, QuickMap};
use thrifty_core::ring::token::Token;

/// For each key, the scripts and `MULTI`s in progress that no other command for it has followed. Each of their groups has
/// one reference.
#[derive(Default)]
pub(super) struct Streaks(QuickMap<Token, Weak<()>>);

impl Streaks {
    /// Notes that the request of a group for one key begins. Returns the length of its streak.
    #[inline]
    fn begin(&mut self, group: &mut Group) -> usize {
        if !group.is_script_or_multi() {
            if !self.0.is_empty() {
                self.0.remove(&group.token);
            }
            return 0;
        }
        let known = self.0.entry(group.token).or_default();
        let streak = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&streak);
        Arc::strong_count(group.streak.insert(streak))
    }

    /// Whether the next script or `MULTI` for this key would be in a long streak.
    fn is_long(&self, token: Token) -> bool {
        self.0.get(&token).is_some_and(|streak| streak.strong_count() >= FEW_STEPS as usize)
    }

    /// Notes that the request of a group has ended.
    #[inline]
    pub(super) fn end(&mut self, group: &mut Group) {
        if group.streak.take().is_some() && self.0.get(&group.token).is_some_and(|it| it.strong_count() == 0)
        {
            self.0.remove(&group.token);
        }
    }
}

/// The hashes of the scripts whose last runs have used undeclared keys.
#[derive(Default)]
pub(super) struct Seekers {
    hashes: Vec<u64>,
    hasher: Quick,
}

impl Seekers {
    /// A job queue has about so many scripts.
    const MAX_COUNT: usize = 16;

    pub(super) fn note(&mut self, script: &Script, has_sought: bool) {
        let hash = self.hasher.hash_one(&script.source[..]);
        self.hashes.retain(|other| *other != hash);
        if has_sought {
            self.hashes.insert(0, hash);
            self.hashes.truncate(Self::MAX_COUNT);
        }
    }

    fn has(&self, script: &Script) -> bool {
        !self.hashes.is_empty() && self.hashes.contains(&self.hasher.hash_one(&script.source[..]))
    }
}

impl<N: Node> Pipeline<N> {
    /// Makes the request of a group a transaction, if it then can share a batch.
    #[inline]
    pub(super) fn choose_transaction(&mut self, number: u64) {
        let group = &mut self.grouping.groups[number];
        if group.locking.is_some() {
            return;
        }
        let is_follower = group.sum.blocks && self.blocking.len() > 1;
        let is_hot = self.streaks.begin(group) > FEW_STEPS as usize;
        let is_seeker = group.sum.blocks && group.scripts().any(|script| self.seekers.has(script));
        let gains = is_hot || (is_seeker && self.may_open(number));
        if is_follower || (gains && self.may_become_transaction(number)) {
            self.grouping.groups[number].locking = Some(Box::default());
        }
    }

    /// Whether a group is one more script for a key that has many in progress. Such scripts count or check, and return
    /// little. So each counts as one value, which lets enough of them run to fill a batch.
    #[inline]
    pub(super) fn is_hot_script(&self, number: u64) -> bool {
        let group = &self.grouping.groups[number];
        group.sum.has_scripts
            && group.parts.len() == 1
            && group.locking.is_none()
            && self.streaks.is_long(group.token)
            && self.may_become_transaction(number)
    }

    /// Whether the transaction of this group may lock further keys: no command of the connection could use one of them
    /// out of order.
    pub(super) fn may_open(&self, number: u64) -> bool {
        let groups = &self.grouping.groups;
        let is_last = self.blocking.last() == Some(&number) && self.begun <= number + 1;
        let is_passed =
            || (groups.start()..number).any(|earlier| groups[earlier].reaches(groups[number].parts[0].0));
        is_last
            && self.limits.running == self.blocking.len()
            && self.waiting.is_empty()
            && (groups[number].sum.blocks || !is_passed())
    }

    /// Whether the next new request may begin although the keys of earlier ones are not known.
    pub(super) fn is_follower_next(&self) -> bool {
        let groups = &self.grouping.groups;
        if !self.blocking.last().is_some_and(|last| groups[*last].is_open()) {
            return false;
        }
        let is_behind_barrier = self.barriers.front().is_some_and(|(next, _)| *next == self.begun);
        if self.begun >= self.hashed || is_behind_barrier || !groups[self.begun].sum.blocks {
            return false;
        }
        let (next, mut keys) = (&groups[self.begun], BTreeSet::new());
        next.for_each_declared_key(|key| _ = keys.insert(key.clone()));
        // A link through a third request would not do, because the node may refuse that.
        let is_linked = |earlier: &u64| {
            let mut is_linked = false;
            groups[*earlier].for_each_declared_key(|key| is_linked |= keys.contains(key));
            is_linked
        };
        self.blocking.iter().all(is_linked)
            && (next.locking.is_some() || self.may_become_transaction(self.begun))
    }

    /// A transaction needs the right to write and free space, even if it turns out to read or to delete.
    fn may_become_transaction(&self, number: u64) -> bool {
        let group = &self.grouping.groups[number];
        group.sum.writes && self.node.check_write(group.key()).is_ok() && !self.node.is_any_full()
    }
}
