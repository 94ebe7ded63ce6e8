//! What an operator sees of a node's sets: which it leads, what it has yet to copy, and how its logs fare.
//!
//! No decision depends on any of this.

use super::data::Data;
use super::replica::Replica;
use super::{Coverage, Head, Partition, SetId, Store};
use crate::log::{self, Position, Write};
use crate::request::latency::{BUCKETS, bucket};
use crate::ring::node::{Moment, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The state of a node's sets at one moment.
#[derive(Clone, Default, Debug)]
pub struct Signals {
    /// The sets that it leads, and that have segments. A set has no leader before its first request.
    pub led_sets: usize,
    /// Their segments.
    pub led_segments: usize,
    /// The segments in which it is catching up. Their copies count in quorums. Those that damage has taken don't, and
    /// are not among these.
    pub incomplete_segments: usize,
    /// The size of the commands in its tails.
    pub uncommitted_bytes: usize,
    /// What has happened since its start.
    pub counts: Counts,
}

/// See [`Signals::counts`].
#[derive(Clone, Debug)]
pub struct Counts {
    /// The terms in which the node has begun to serve a set as its leader.
    pub takeovers: u64,
    /// How often one of its replicas has skipped entries.
    pub skips: u64,
    /// The commands that it has committed as a leader, by the [bucket] of the time since their append.
    pub commits: [u64; BUCKETS],
    /// The sum of these times.
    pub commit_time: Duration,
    /// How many messages of each node its logs have dropped, because no correct owner sends them.
    pub faulty_messages: BTreeMap<NodeId, u64>,
}

/// Keeps the [`Counts`].
#[derive(Default, Debug)]
pub(super) struct Meter {
    counts: Counts,
    /// When this node has appended each uncommitted entry of its own terms.
    appended_at: BTreeMap<(SetId, Position), Moment>,
}

impl Signals {
    pub(super) fn of<S: Store>(
        me: NodeId,
        replicas: &BTreeMap<SetId, Replica>,
        data: &Data<S>,
        meter: &Meter,
    ) -> Self {
        let mut signals = Signals { counts: meter.counts.clone(), ..Signals::default() };
        let mut led = BTreeSet::new();
        for segment in data.placement().layout().segments.all() {
            let home = data.placement().home(segment);
            if home.set.owner(me).is_none() {
                continue;
            }
            if replicas.get(&home.set.id()).is_some_and(|replica| replica.log.is_serving()) {
                led.insert(home.set.id());
                signals.led_segments += 1;
            }
            let is_incomplete = match data.holding(Partition::Segment(segment)).coverage {
                Coverage::Complete => data.serving_set(segment).is_none(),
                Coverage::Incomplete | Coverage::Salvaged => true,
                Coverage::Lost(_) => false,
            };
            signals.incomplete_segments += usize::from(is_incomplete);
        }
        signals.led_sets = led.len();
        let entries = replicas.values().flat_map(|replica| replica.log.tail());
        signals.uncommitted_bytes =
            entries.flat_map(|entry| &entry.command).map(<Head as log::Head>::bytes).sum();
        signals
    }
}

impl Default for Counts {
    fn default() -> Self {
        Counts {
            takeovers: 0,
            skips: 0,
            commits: [0; BUCKETS],
            commit_time: Duration::ZERO,
            faulty_messages: BTreeMap::new(),
        }
    }
}

impl Meter {
    /// Notes a write of a replica's log.
    pub(super) fn note(&mut self, me: NodeId, replica: &Replica, write: &Write<Head>, now: Moment) {
        let set = replica.set.id();
        match write {
            Write::Append(entry) if replica.set.nodes()[entry.position.term.leader] == me => {
                self.appended_at.insert((set, entry.position), now);
            }
            Write::Commit(entry) => {
                let appended_at = self.appended_at.remove(&(set, entry.position));
                // Otherwise another leader has committed it.
                let Some(appended_at) = appended_at.filter(|_| entry.position.term == replica.term()) else {
                    return;
                };
                if entry.command.is_none() {
                    self.counts.takeovers += 1;
                } else {
                    let took = now.saturating_sub(appended_at);
                    self.counts.commits[bucket(took)] += 1;
                    self.counts.commit_time += took;
                }
            }
            Write::Truncate(_) => self.forget(set),
            Write::Skip(..) => self.counts.skips += 1,
            Write::Append(_) | Write::Promise(_) | Write::Loss(_) | Write::Trim(_) => {}
        }
    }

    pub(super) fn note_faulty(&mut self, sender: NodeId) {
        *self.counts.faulty_messages.entry(sender).or_default() += 1;
    }

    /// Forgets the entries of a set, because this node will commit none of them as their leader.
    pub(super) fn forget(&mut self, set: SetId) {
        self.appended_at.retain(|(of, _), _| *of != set);
    }
}
