//! Which subscriber is too slow.
//!
//! A subscriber is disconnected when its unread messages exceed a limit. The subscribers of a client also share the
//! memory of its account. If that is used up, the one that is furthest behind is disconnected, and never one of another
//! client.

use std::collections::BTreeSet;
use thrifty_core::accounts::MAX_CONNECTION_BYTES;

/// The most bytes of the unread messages of one subscriber.
const MAX_UNREAD_BYTES: usize = MAX_CONNECTION_BYTES;

/// Backlogs are compared in units of this size. So most small messages don't change their order, and cost nothing here.
const RANK_BYTES: usize = 4 << 10;

/// How far one subscriber is behind.
#[derive(Debug)]
pub struct Backlog {
    client: u64,
    subscriber: u64,
    bytes: usize,
}

/// The backlogs of a node that have at least one unit.
#[derive(Debug, Default)]
pub struct Backlogs(BTreeSet<Ranked>);

#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Ranked {
    client: u64,
    rank: usize,
    subscriber: u64,
}

impl Backlog {
    /// That of a new subscriber.
    pub fn new(client: u64, subscriber: u64) -> Self {
        Backlog { client, subscriber, bytes: 0 }
    }

    pub fn client(&self) -> u64 {
        self.client
    }

    /// Whether its subscriber has to be disconnected.
    pub fn is_over_limit(&self) -> bool {
        self.bytes > MAX_UNREAD_BYTES
    }

    fn ranked(&self) -> Ranked {
        Ranked { client: self.client, rank: self.bytes / RANK_BYTES, subscriber: self.subscriber }
    }
}

impl Backlogs {
    /// Notes the bytes of a subscriber's unread messages. One that is removed has none.
    pub fn update(&mut self, backlog: &mut Backlog, bytes: usize) {
        let before = backlog.ranked();
        backlog.bytes = bytes;
        let after = backlog.ranked();
        if before == after {
            return;
        }
        self.0.remove(&before);
        if after.rank > 0 {
            self.0.insert(after);
        }
    }

    /// The subscriber to disconnect when the account has no memory for a message to this one. That is this one itself,
    /// unless another one of its client is further behind.
    pub fn slowest_beside(&self, backlog: &Backlog) -> u64 {
        let own = backlog.ranked();
        let further = Ranked { client: own.client, rank: own.rank + 1, subscriber: 0 };
        let furthest = Ranked { client: own.client, rank: usize::MAX, subscriber: u64::MAX };
        self.0.range(further..=furthest).next_back().unwrap_or(&own).subscriber
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_subscriber_of_the_same_client_that_is_furthest_behind_gives_way() {
        let mut backlogs = Backlogs::default();
        let mut reader = Backlog::new(1, 10);
        let mut slow = Backlog::new(1, 11);
        let mut slowest = Backlog::new(1, 12);
        backlogs.update(&mut reader, 100);
        backlogs.update(&mut slow, 100_000);
        backlogs.update(&mut slowest, 200_000);
        backlogs.update(&mut Backlog::new(0, 20), 900_000);
        backlogs.update(&mut Backlog::new(2, 30), 900_000);
        assert_eq!(backlogs.slowest_beside(&reader), 12);
        assert_eq!(backlogs.slowest_beside(&slowest), 12);
        backlogs.update(&mut slowest, 50_000);
        assert_eq!(backlogs.slowest_beside(&reader), 11);
        backlogs.update(&mut slowest, 0);
        backlogs.update(&mut slow, 0);
        assert_eq!(backlogs.slowest_beside(&reader), 10);
        assert_eq!(backlogs.0.len(), 2, "only the other clients are left");
    }

    #[test]
    fn a_backlog_may_reach_its_limit() {
        let mut backlogs = Backlogs::default();
        let mut backlog = Backlog::new(1, 1);
        backlogs.update(&mut backlog, MAX_UNREAD_BYTES);
        assert!(!backlog.is_over_limit());
        backlogs.update(&mut backlog, MAX_UNREAD_BYTES + 1);
        assert!(backlog.is_over_limit());
    }
}
