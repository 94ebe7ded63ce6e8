//! A node's replica of one set: its log, and what the entries of that amount to.

use super::data::Data;
use super::floors::Aging;
use super::outbox::{Outbox, SyncId};
use super::{
    Action, Body, Change, Command, Config, FreeSpace, Head, Key, Now, Partition, Placement, Set, Store,
};
use crate::log::{self, Entry, Head as _, Health, Log, Position, State, SyncPoint, Term, Write};
use crate::mutants::{Mutant, planted};
use crate::quick::QuickMap;
use crate::record::Record;
use crate::record::clock::Stamp;
use crate::ring::node::NodeId;
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Replica {
    pub(super) me: NodeId,
    pub(super) set: Arc<Set>,
    pub(super) log: Log<Head>,
    /// The head after the entries whose records the engine has.
    pub(super) committed: Head,
    /// The head after the tail.
    pub(super) tip: Head,
    /// The latest record of each key in the tail, with its entry.
    pub(super) tail: QuickMap<Bytes, (Position, Record)>,
    /// The partitions in which entries have forgotten records, until the purger takes them.
    pub(super) unpurged: BTreeSet<Partition>,
    /// The highest stamp of the tombstones that a full node has [stored](super::space) without their entries.
    pub(super) reclaimed: Stamp,
    pub(super) aging: Aging,
    syncs: VecDeque<(SyncId, SyncPoint)>,
}

impl Replica {
    pub(super) fn open(set: Arc<Set>, state: State<Head>, config: &Config, placement: &Placement) -> Self {
        let me = config.me;
        let config = log::Config {
            owners: set.nodes().len(),
            me: set.owner(me).expect("a node opens only its own sets"),
            generation: config.generation,
            resend_interval: config.resend_interval,
            max_tail_bytes: config.max_tail_bytes,
            max_in_flight_bytes: config.max_in_flight_bytes,
            max_buffer_bytes: config.max_buffer_bytes,
            tie_breaker: placement.tie_breaker(&set),
            avoids_ties: false,
            accepts_loss: false,
        };
        let mut replica = Replica {
            me,
            // The horizon of a set without writes never rises again.
            unpurged: BTreeSet::from([Partition::Receipts(set.id())]),
            set,
            committed: state.checkpoint().head.clone(),
            log: Log::open(config, state),
            tip: Head::default(),
            tail: QuickMap::default(),
            reclaimed: 0,
            aging: Aging::default(),
            syncs: VecDeque::new(),
        };
        replica.read_tail();
        replica
    }

    /// Calls the log with the health of this set's nodes.
    pub(super) fn with_log<T>(
        &mut self,
        now: &Now<'_>,
        call: impl FnOnce(&mut Log<Head>, &log::Now<'_>) -> T,
    ) -> T {
        let health_of = |node: &NodeId| match ((now.health)(*node), (now.free_space)(*node)) {
            (health @ Health::Unreachable, _) | (health, FreeSpace::Plenty) => health,
            // A full follower gets no entries, stalled or not. A stalled leader hands over by itself.
            (Health::Stalled, _) if *node == self.me => Health::Stalled,
            (_, FreeSpace::Scarce) if !planted(Mutant::ExhaustedOwnerLeads) => Health::Exhausted,
            (_, FreeSpace::Scarce | FreeSpace::Reserve) => Health::Full,
        };
        let health: SmallVec<Health, 8> = self.set.nodes().iter().map(health_of).collect();
        call(&mut self.log, &log::Now { moment: now.moment, health: &health, round_trip: now.round_trip })
    }

    pub(super) fn term(&self) -> Term {
        self.log.state().promised()
    }

    /// Whether a request may use this key here: the set has adopted it, and this node knows of no further move.
    pub(super) fn serves<S: Store>(&self, key: &Key, data: &Data<S>) -> bool {
        let is_held = data.holding(Partition::Segment(key.segment)).since == key.since;
        (is_held || planted(Mutant::ServedBeforeAdopt))
            && data.placement().home(key.segment).since == key.since
    }

    pub(super) fn wake(&mut self, now: &Now<'_>) {
        self.with_log(now, Log::wake);
    }

    /// Appends a command at the leader, unless its tail is full. Returns whether it has.
    pub(super) fn propose<S: Store>(
        &mut self,
        command: Command,
        data: &mut Data<S>,
        outbox: &mut Outbox,
        now: &Now<'_>,
    ) -> bool {
        let is_appended = self.log.propose(Arc::new(command)).is_ok();
        self.flush(data, outbox, now);
        is_appended
    }

    /// A command that leaves the clock, the time and the horizon as they are.
    pub(super) fn command(&self, action: Action) -> Command {
        Command { clock: self.tip.clock, time_ms: self.tip.time_ms, horizon: self.tip.horizon, action }
    }

    /// Whether it has committed nothing since it lost its journal. It may then be behind entries that it has
    /// acknowledged.
    pub(super) fn is_recovering(&self) -> bool {
        self.log.state().loss().is_some_and(|loss| self.log.state().commit().term <= loss)
    }

    /// Tells the log of the syncs that have ended. Returns whether there were any.
    pub(super) fn take_synced(&mut self, outbox: &Outbox) -> bool {
        let before = self.syncs.len();
        while let Some((_, point)) = self.syncs.pop_front_if(|(sync, _)| outbox.is_synced(*sync)) {
            self.log.synced(point);
        }
        self.syncs.len() < before
    }

    /// Carries out what the log has decided. The heads and the tail are up to date only after this.
    pub(super) fn flush<S: Store>(&mut self, data: &mut Data<S>, outbox: &mut Outbox, now: &Now<'_>) {
        let log::Outputs { writes, sync, messages, faulty } = self.with_log(now, Log::flush);
        let mut has_lost_entries = false;
        for write in writes {
            if let Write::Promise(term) = write {
                outbox.promises.push((self.set.clone(), term));
                continue;
            }
            outbox.meter.note(self.me, self, &write, now.moment);
            data.change(Change::Log(self.set.clone(), write.clone()));
            match write {
                Write::Append(entry) if !has_lost_entries => self.extend_tail(&entry),
                Write::Commit(entry) => self.commit(&entry, data),
                Write::Truncate(_) => has_lost_entries = true,
                Write::Skip(checkpoint, _) => {
                    has_lost_entries = true;
                    self.committed = checkpoint.head;
                    self.unpurged.insert(Partition::Receipts(self.set.id()));
                    data.skip(self.set.id(), &self.committed);
                }
                Write::Append(_) | Write::Promise(_) | Write::Loss(_) | Write::Trim(_) => {}
            }
        }
        if has_lost_entries {
            self.read_tail();
        }
        if let Some(point) = sync {
            self.syncs.push_back((outbox.request_sync(), point));
        }
        for (owner, message) in messages {
            outbox.send(self.set.nodes()[owner], &self.set, Body::Log(message));
        }
        for owner in faulty {
            outbox.meter.note_faulty(self.set.nodes()[owner]);
        }
    }

    fn commit<S: Store>(&mut self, entry: &Entry<Arc<Command>>, data: &mut Data<S>) {
        let Some(command) = &entry.command else { return };
        if command.horizon > self.committed.horizon {
            self.unpurged.insert(Partition::Receipts(self.set.id()));
        }
        self.committed.apply(command);
        let is_replayed = self.log.state().loss().is_some_and(|loss| entry.position.term <= loss);
        data.apply(self.set.id(), command, &self.committed, is_replayed);
        match &command.action {
            Action::Write(writes) => {
                for written in &writes.records {
                    if self.tail.get(&written.key).is_some_and(|(position, _)| *position == entry.position) {
                        self.tail.remove(&written.key);
                    }
                }
            }
            Action::Forget(floors) => {
                self.unpurged.extend(floors.iter().map(|(segment, _)| Partition::Segment(*segment)))
            }
            Action::Release(_) | Action::Adopt { .. } => {}
        }
    }

    fn extend_tail(&mut self, entry: &Entry<Arc<Command>>) {
        let Some(command) = &entry.command else { return };
        self.tip.apply(command);
        let Action::Write(writes) = &command.action else { return };
        for written in &writes.records {
            self.tail.insert(written.key.clone(), (entry.position, written.record.clone()));
        }
    }

    fn read_tail(&mut self) {
        self.tip = self.committed.clone();
        self.tail.clear();
        for entry in self.log.state().tail().clone() {
            self.extend_tail(&entry);
        }
    }
}
