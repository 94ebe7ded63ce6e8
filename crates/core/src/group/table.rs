//! The stored state of a group.

use super::{DEFAULT_LEASE, Grant, History, Profile, Shard, WorkerId};
use crate::ring::token::{Segment, SegmentCount, Token};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The workers of a group, and the holder of each shard. The default is a group that no worker has joined yet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Table {
    /// Grows with each change. It is at least the ring's time in milliseconds, so that tokens also grow if a group
    /// begins again in another ring.
    pub revision: u64,
    /// The workers.
    pub workers: BTreeMap<WorkerId, Entry>,
    /// For each shard, the worker that should have it.
    pub(super) targets: Vec<Option<WorkerId>>,
    /// For each shard, the worker that has it.
    pub claims: Vec<Option<Claim>>,
    /// It is stored under another key.
    pub history: History,
}

/// A worker in a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// What it has said about itself.
    pub profile: Arc<Profile>,
    /// What it does.
    pub state: State,
}

/// What a worker does. Only an active one is granted shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// It takes its share.
    Active,
    /// An operator has taken its shards away.
    Drained,
    /// It gives its shards back, and then leaves.
    Leaving,
    /// It has not given a shard away in time, so its renewals are refused.
    Evicted,
    /// It has no lease any more. Its shards wait for it until the end of its grace time.
    Away,
}

/// The right of a worker to work on a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Claim {
    /// The worker. If its lease has ended, the claim is freed in one of the next steps.
    pub holder: WorkerId,
    /// The fencing token: the revision that has granted it.
    pub fence: u64,
    /// The worker has to release it. This is never taken back, because the worker may have begun to.
    pub is_revoked: bool,
}

/// The leases of all workers that are not away.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Leases {
    /// The revision of the table that they belong to.
    pub(super) revision: u64,
    /// Counts the writes of the leases.
    pub(super) write: u64,
    /// The write that has last renewed each lease. A lease that ends and begins again never has an old number.
    pub(super) renewed: BTreeMap<WorkerId, u64>,
}

impl State {
    /// The name to print.
    pub fn name(self) -> &'static str {
        match self {
            State::Active => "active",
            State::Drained => "drained",
            State::Leaving => "leaving",
            State::Evicted => "evicted",
            State::Away => "away",
        }
    }
}

impl Entry {
    /// Whether its shards wait for it to come back.
    pub(super) fn is_awaited(&self) -> bool {
        matches!(self.state, State::Leaving | State::Away) && !self.profile.grace.is_zero()
    }
}

impl Table {
    /// The number of shards; `None` until the first worker has joined.
    pub fn shards(&self) -> Option<SegmentCount> {
        SegmentCount::new(self.claims.len() as u64).ok()
    }

    /// The shard of a key; `None` until the first worker has joined.
    pub fn shard(&self, key: &[u8]) -> Option<Shard> {
        Some(self.shards()?.segment(Token::of(key)))
    }

    /// The worker that holds a shard and still has its lease, with its token.
    pub fn holder(&self, shard: Shard) -> Option<(&Profile, u64)> {
        let claim = (*self.claims.get(shard.index())?)?;
        let entry = self.workers.get(&claim.holder).filter(|entry| entry.state != State::Away)?;
        Some((&entry.profile, claim.fence))
    }

    /// The worker of this name.
    pub fn named(&self, name: &str) -> Option<&Entry> {
        self.workers.values().find(|entry| entry.profile.name == name)
    }

    /// The claims of each worker that has any.
    pub fn grants(&self) -> BTreeMap<WorkerId, Vec<Grant>> {
        let mut grants = BTreeMap::<_, Vec<_>>::new();
        for (shard, Claim { holder, fence, is_revoked }) in self.held() {
            grants.entry(holder).or_default().push(Grant { shard, fence, is_revoked });
        }
        grants
    }

    /// The workers that take their share.
    pub(super) fn active(&self) -> Vec<WorkerId> {
        self.workers.iter().filter(|(_, it)| it.state == State::Active).map(|(id, _)| *id).collect()
    }

    /// The worker that should have a shard, if it is active.
    pub(super) fn active_target(&self, shard: Shard) -> Option<WorkerId> {
        let is_active = |id: &WorkerId| self.workers.get(id).is_some_and(|it| it.state == State::Active);
        self.targets[shard.index()].filter(is_active)
    }

    /// The shortest lease of its workers.
    pub(super) fn shortest_lease(&self) -> Duration {
        self.workers.values().map(|entry| entry.profile.lease).min().unwrap_or(DEFAULT_LEASE)
    }

    /// The shards that are claimed.
    pub(super) fn held(&self) -> impl Iterator<Item = (Shard, Claim)> {
        (0..).map(Segment).zip(&self.claims).filter_map(|(shard, claim)| Some((shard, (*claim)?)))
    }
}
