//! The change log: the records that a replica has stored lately, as hints for [watches](crate::watch).
//!
//! It is only in memory, and only while keys are watched. Otherwise a batch of writes pays for one lock. It has the
//! changes of all keys, because a watch that continues from a marker was not there to ask for its own.

use crate::watch::hint::{Extent, Hint, HintKind, LogPosition, Scope};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Waker;

/// See the module's documentation.
#[derive(Debug)]
pub struct ChangeLog {
    hints: VecDeque<Hint>,
    end: LogPosition,
    bytes: usize,
    max_bytes: usize,
    subscriptions: BTreeMap<u64, Subscription>,
    /// The subscriptions by their key or prefix, and these by their length. So a change costs one search for each
    /// length, however many subscriptions there are.
    by_length: BTreeMap<usize, BTreeMap<Bytes, BTreeSet<u64>>>,
    /// The number of the last subscription.
    subscribed: u64,
}

/// A poll that waits for a change.
#[derive(Debug)]
struct Subscription {
    scope: Scope,
    waker: Option<Waker>,
    /// No change before this position concerns it; `None` while none does.
    first: Option<LogPosition>,
}

impl ChangeLog {
    /// An empty log with a random id. It drops its oldest changes beyond `max_bytes`.
    pub fn new(id: u64, max_bytes: usize) -> Self {
        let (hints, end) = (VecDeque::new(), LogPosition { log: id, changes: 0 });
        let (subscriptions, by_length) = Default::default();
        ChangeLog { hints, end, bytes: 0, max_bytes, subscriptions, by_length, subscribed: 0 }
    }

    /// The position after the last change.
    pub(super) fn end(&self) -> LogPosition {
        self.end
    }

    /// The memory for the changes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, hint: Hint) {
        let lengths = self.by_length.range(..=hint.key.len());
        for number in lengths.filter_map(|(length, all)| all.get(&hint.key[..*length])).flatten() {
            if let Some(subscription) =
                self.subscriptions.get_mut(number).filter(|it| it.scope.contains(&hint.key))
            {
                subscription.first.get_or_insert(self.end);
                subscription.waker.take().into_iter().for_each(Waker::wake);
            }
        }
        self.end.changes += 1;
        self.bytes += hint.bytes();
        // The copy keeps no message in memory.
        self.hints.push_back(Hint { key: Bytes::copy_from_slice(&hint.key), ..hint });
        while self.bytes > self.max_bytes
            && let Some(oldest) = self.hints.pop_front()
        {
            self.bytes -= oldest.bytes();
        }
    }

    /// Makes a gap, so that all watches list the records again.
    pub(super) fn skip(&mut self) {
        for subscription in self.subscriptions.values_mut() {
            subscription.first.get_or_insert(self.end);
            subscription.waker.take().into_iter().for_each(Waker::wake);
        }
        self.hints.clear();
        (self.bytes, self.end.changes) = (0, self.end.changes + 1);
    }

    /// The changes in a scope from a position on, until they have `max_bytes`, and the position after them. Of the
    /// records of one key, only the newest is left. So a watch that is far behind a busy key catches up at once.
    pub(super) fn read(
        &self,
        scope: &Scope,
        from: LogPosition,
        max_bytes: usize,
    ) -> (Vec<Hint>, LogPosition, Extent) {
        let later = self.end.changes.checked_sub(from.changes).filter(|_| from.log == self.end.log);
        let Some(first) = later.and_then(|later| (self.hints.len() as u64).checked_sub(later)) else {
            return (Vec::new(), self.end, Extent::Gap);
        };
        let (mut found, mut bytes, mut end) = (BTreeMap::<_, &Hint>::new(), 0, (self.end, Extent::All));
        let all = self.hints.range(first as usize..).zip(from.changes..);
        for (hint, changes) in all.filter(|(hint, _)| scope.contains(&hint.key)) {
            if bytes > max_bytes {
                end = (LogPosition { changes, ..from }, Extent::Part);
                break;
            }
            let newest = found.entry((&hint.key, hint.kind == HintKind::Collected)).or_insert_with(|| {
                bytes += hint.bytes();
                hint
            });
            *newest = std::cmp::max_by_key(*newest, hint, |hint| hint.rank());
        }
        (found.into_values().cloned().collect(), end.0, end.1)
    }

    /// Begins to wait for a change in a scope from a position on. Returns the number of the subscription.
    pub fn subscribe(&mut self, scope: Scope, from: LogPosition) -> u64 {
        let (changed, _, extent) = self.read(&scope, from, 0);
        let first = (!changed.is_empty() || extent == Extent::Gap).then_some(from);
        self.subscribed += 1;
        let of_length = self.by_length.entry(scope.bytes().len()).or_default();
        of_length.entry(scope.bytes().clone()).or_default().insert(self.subscribed);
        self.subscriptions.insert(self.subscribed, Subscription { scope, waker: None, first });
        self.subscribed
    }

    /// Whether a subscription has a change. If not, the first one wakes this waker.
    pub fn has_changed(&mut self, subscription: u64, waker: &Waker) -> bool {
        let waiting = self.subscriptions.get_mut(&subscription).filter(|it| it.first.is_none());
        waiting.map(|waiting| waiting.waker = Some(waker.clone())).is_none()
    }

    /// Ends a subscription. Returns the position from which to read its changes.
    pub fn unsubscribe(&mut self, subscription: u64) -> Option<LogPosition> {
        let Subscription { scope, first, .. } = self.subscriptions.remove(&subscription)?;
        let of_length = self.by_length.get_mut(&scope.bytes().len())?;
        let alike = of_length.get_mut(scope.bytes())?;
        alike.remove(&subscription);
        if alike.is_empty() {
            of_length.remove(scope.bytes());
        }
        if of_length.is_empty() {
            self.by_length.remove(&scope.bytes().len());
        }
        Some(first.unwrap_or(self.end))
    }

    /// Whether any subscription is left.
    pub fn has_subscriptions(&self) -> bool {
        !self.by_length.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Record, Version};

    fn hint(key: &'static str) -> Hint {
        Hint::of(key.into(), &Record::tombstone(Version { hlc: 1, node: 1 }))
    }

    #[test]
    fn a_position_that_the_log_does_not_have_is_a_gap() {
        let mut log = ChangeLog::new(7, 2 * hint("a").bytes());
        ["a", "b", "c"].into_iter().for_each(|key| log.push(hint(key)));
        let read = |id, changes| log.read(&Scope::Prefix("".into()), LogPosition { log: id, changes }, 0).2;
        assert_eq!([read(7, 1), read(7, 2), read(7, 3)], [Extent::Part, Extent::All, Extent::All]);
        assert_eq!([read(7, 0), read(7, 4), read(8, 2)], [Extent::Gap; 3]);
    }

    #[test]
    fn a_subscription_skips_the_changes_of_other_keys() {
        let mut log = ChangeLog::new(7, 0);
        let scopes = [Scope::Key("a".into()), Scope::Prefix("a".into()), Scope::Prefix("abc".into())];
        let all = scopes.map(|scope| log.subscribe(scope, log.end()));
        ["b", "ab", "ac"].into_iter().for_each(|key| log.push(hint(key)));
        assert_eq!(all.map(|one| log.has_changed(one, Waker::noop())), [false, true, false]);
        assert_eq!(all.map(|one| log.unsubscribe(one).unwrap().changes), [3, 1, 3]);
        assert!(!log.has_subscriptions());
    }

    #[test]
    fn many_changes_of_one_key_are_one_hint() {
        let mut log = ChangeLog::new(7, 1 << 20);
        let (start, of) = (log.end(), |hlc| Hint { version: Version { hlc, node: 1 }, ..hint("a") });
        (1..=1000).chain([5]).for_each(|hlc| log.push(of(hlc)));
        assert_eq!(log.read(&Scope::Key("a".into()), start, 1000), (vec![of(1000)], log.end(), Extent::All));
    }
}
