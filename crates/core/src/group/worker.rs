//! A worker's side of a group: when it may work on which shard. The clients for Python and Node follow the same rules.
//!
//! Its clock has to be steady, and to go on while the machine is suspended.

use super::{Assignment, Renewal, Shard, WorkError};
use crate::mutants::{Mutant, planted};
use crate::ring::node::Moment;
use std::collections::BTreeMap;
use std::time::Duration;

/// The renewals in one lease. If one has no answer when the next is due, the worker tries another node. So it can try
/// three more nodes before its lease ends.
const RENEWALS: u32 = 5;

/// How long a worker without a lease waits for an answer. It has nothing to lose. A join may need a read and two steps,
/// which take four seconds with 200 ms between nodes.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// What the driver has to do for a worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Order {
    /// Send this to the node. It replaces any that was not sent yet.
    Send(Renewal),
    /// Close the stream, open one to another node, and call [`Worker::connected`].
    Reconnect,
    /// Begin to work on a shard, with this token.
    Start(Shard, u64),
    /// Begin no new work on a shard, finish what is running, and then call [`Worker::finished`].
    HandOver(Shard),
    /// Stop the work on a shard at once, and then call [`Worker::finished`]. It may have another holder already.
    Abandon(Shard),
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Worker {
    lease: Duration,
    /// When the lease ends, unless it is renewed.
    until: Moment,
    /// See [`Renewal::revision`]. It never begins a token that is not higher.
    revision: u64,
    shards: BTreeMap<Shard, (u64, Stage)>,
    /// The shards whose work has failed, with their tokens, until their claims are gone.
    failed: BTreeMap<Shard, u64>,
    last_error: Option<WorkError>,
    is_leaving: bool,
    /// Whether it has something to tell before the next renewal is due.
    has_news: bool,
    /// When the last regular renewal was sent, and what came of it; `None` while there is no stream.
    asked: Option<(Moment, Heard)>,
}

/// What a worker has heard from its node since a renewal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Heard {
    Nothing,
    /// An assignment that answers an earlier renewal, or none. The last one came at this moment.
    Acknowledgement(Moment),
    Answer,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Stage {
    Working,
    HandingOver,
    Abandoned,
}

impl Worker {
    /// A worker that has no lease and no stream yet.
    pub fn new(lease: Duration) -> Self {
        let (until, shards, failed, last_error) = Default::default();
        Worker {
            lease,
            until,
            revision: 0,
            shards,
            failed,
            last_error,
            is_leaving: false,
            has_news: false,
            asked: None,
        }
    }

    /// When its lease ends, unless it is renewed. No work may begin from then on.
    pub fn until(&self) -> Moment {
        self.until
    }

    /// Whether it works on no shard.
    pub fn is_idle(&self) -> bool {
        self.shards.is_empty()
    }

    /// A stream was opened.
    pub fn connected(&mut self, now: Moment) {
        (self.asked, self.has_news) = (Some((now, Heard::Nothing)), true);
    }

    /// The node has sent an assignment.
    pub fn assigned(&mut self, assignment: &Assignment, now: Moment, out: &mut Vec<Order>) {
        self.check_lease(now, out);
        if self.is_stuck(now) || assignment.revision < self.revision {
            return;
        }
        if let Some((at, heard)) = &mut self.asked {
            *heard = (*heard).max(if assignment.answers >= *at {
                Heard::Answer
            } else {
                Heard::Acknowledgement(now)
            });
        }
        if assignment.is_renewed || planted(Mutant::RefusalTakenAsRenewal) {
            let begins = if planted(Mutant::LeaseFromAnswer) { now } else { assignment.answers };
            self.until = self.until.max(begins + self.lease);
        }
        if now >= self.until && !planted(Mutant::StartedWithoutLease) {
            return;
        }
        let grants: BTreeMap<_, _> = assignment.grants.iter().map(|grant| (grant.shard, grant)).collect();
        self.stop(out, |shard, fence| match grants.get(&shard).filter(|grant| grant.fence == fence) {
            Some(grant) if grant.is_revoked => Stage::HandingOver,
            Some(_) => Stage::Working,
            None => Stage::Abandoned,
        });
        self.failed.retain(|shard, fence| grants.get(shard).is_some_and(|grant| grant.fence == *fence));
        for grant in &assignment.grants {
            let is_new = grant.fence > self.revision || planted(Mutant::TokenBegunTwice);
            if !is_new || self.shards.contains_key(&grant.shard) {
                continue;
            }
            if grant.is_revoked || self.is_leaving {
                self.has_news = true;
            } else {
                self.shards.insert(grant.shard, (grant.fence, Stage::Working));
                out.push(Order::Start(grant.shard, grant.fence));
            }
        }
        self.revision = assignment.revision;
    }

    /// All work on a shard has ended, as it was ordered or by itself. The shard is released.
    pub fn finished(&mut self, shard: Shard) {
        self.shards.remove(&shard);
        self.has_news = true;
    }

    /// The work on a shard has failed. If some of it still runs, the node revokes the shard, and so limits that time.
    pub fn give_back(&mut self, error: WorkError) {
        let Some((fence, _)) = self.shards.get(&error.shard) else { return };
        self.failed.insert(error.shard, *fence);
        (self.last_error, self.has_news) = (Some(error), true);
    }

    /// Hands all shards over, and leaves the group. The node ends the stream when that is done.
    pub fn leave(&mut self, out: &mut Vec<Order>) {
        (self.is_leaving, self.has_news) = (true, true);
        self.stop(out, |_, _| Stage::HandingOver);
    }

    /// Does what is due. To be called after anything has happened, and at the returned moment.
    pub fn advance(&mut self, now: Moment, out: &mut Vec<Order>) -> Moment {
        self.check_lease(now, out);
        let lease_ends = if now < self.until { self.until } else { Moment::MAX };
        let Some((asked, heard)) = self.asked.filter(|_| !self.is_stuck(now)) else {
            return lease_ends;
        };
        let mut due = self.due(asked, heard, now);
        if now >= due {
            if heard != Heard::Answer {
                self.asked = None;
                out.push(Order::Reconnect);
                return lease_ends;
            }
            (due, self.asked, self.has_news) =
                (self.due(now, Heard::Nothing, now), Some((now, Heard::Nothing)), true);
        }
        if std::mem::take(&mut self.has_news) {
            out.push(Order::Send(Renewal {
                sent: now,
                revision: self.revision,
                holding: self.shards.keys().copied().collect(),
                returning: self.failed.keys().copied().collect(),
                error: self.last_error.clone().filter(|_| !self.failed.is_empty()),
                is_leaving: self.is_leaving,
            }));
        }
        lease_ends.min(due)
    }

    /// When the regular renewal after this one is due, or when the worker tries another node. An acknowledgement shows
    /// that the ring is slow. The worker then waits for half of its lease, and longer while more of them come.
    fn due(&self, asked: Moment, heard: Heard, now: Moment) -> Moment {
        let period = self.lease / RENEWALS;
        match heard {
            Heard::Answer => asked + period,
            _ if now >= self.until && !planted(Mutant::JoinCutShort) => asked + JOIN_TIMEOUT,
            Heard::Acknowledgement(_) if planted(Mutant::LateAcknowledgementIgnored) => {
                asked + self.lease / 2
            }
            Heard::Acknowledgement(at) => (asked + self.lease / 2).max(at + period),
            Heard::Nothing => asked + period,
        }
    }

    /// Whether work has outlasted the lease. A new lease would keep its shards from others for as long as it hangs.
    fn is_stuck(&self, now: Moment) -> bool {
        now >= self.until && !self.is_idle() && !planted(Mutant::RenewedWhileStuck)
    }

    fn check_lease(&mut self, now: Moment, out: &mut Vec<Order>) {
        if now >= self.until {
            self.stop(out, |_, _| Stage::Abandoned);
        }
    }

    /// Brings each shard to the stage that `least` gives for it and its token, unless it is further already.
    fn stop(&mut self, out: &mut Vec<Order>, least: impl Fn(Shard, u64) -> Stage) {
        for (shard, (fence, stage)) in &mut self.shards {
            let least = least(*shard, *fence);
            if least > *stage {
                *stage = least;
                out.push(if least == Stage::Abandoned {
                    Order::Abandon(*shard)
                } else {
                    Order::HandOver(*shard)
                });
            }
        }
    }
}
