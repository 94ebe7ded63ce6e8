//! A node: its sets, its disk, and the events that wait for its next step.

use crate::checker::Checker;
use crate::clients::Ticket;
use crate::disk::{Disk, Mark, Mounted, Replica};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use thrifty_core::record::Record;
use thrifty_core::replica::engine::Engine;
use thrifty_core::ring::node::{Moment, NodeId};
use thrifty_core::sets::*;

pub(crate) struct Node {
    pub(crate) config: Config,
    /// `None` while it is down.
    pub(crate) sets: Option<Sets<Mounted, Ticket>>,
    /// The same.
    pub(crate) replica: Option<Arc<Replica>>,
    pub(crate) disk: Disk,
    /// The one on its disk.
    pub(crate) placement: Arc<Placement>,
    pub(crate) may_rot: bool,
    pub(crate) has_been_full: bool,
    /// Whether it learns at once that the members agree on each layout.
    pub(crate) hears_agreement: bool,
    pub(crate) inbox: Vec<Input<Ticket>>,
    /// The syncs that have begun, each with the time at which it can end.
    pub(crate) syncs: VecDeque<(u64, SyncId, Mark)>,
    /// The requests that it has yet to answer, with their deadlines.
    pub(crate) open: BTreeMap<Ticket, Moment>,
}

impl Node {
    /// A node that is down. It founds the ring, or joins it at this placement.
    pub(crate) fn new(config: Config, placement: Arc<Placement>, is_founder: bool) -> Self {
        let disk = Disk::new();
        if is_founder {
            let (mut store, _) = disk.mount(config.me, &placement);
            store.write(founding(config.me, &placement)).unwrap();
            disk.take_fresh();
            disk.sync(disk.mark());
        }
        Node {
            config,
            sets: None,
            replica: None,
            disk,
            placement,
            may_rot: false,
            has_been_full: false,
            hears_agreement: true,
            inbox: Vec::new(),
            syncs: VecDeque::new(),
            open: BTreeMap::new(),
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.config.me
    }

    pub(crate) fn is_up(&self) -> bool {
        self.sets.is_some()
    }

    pub(crate) fn replica(&self) -> &Arc<Replica> {
        self.replica.as_ref().unwrap()
    }

    pub(crate) fn start(&mut self) {
        self.config.generation += 1;
        let recovered = self.disk.recover(self.placement.clone());
        let (store, replica) = self.disk.mount(self.id(), &self.placement);
        self.sets = Some(Sets::open(self.config, store, recovered).unwrap());
        self.replica = Some(replica);
        self.agree();
        self.inbox.push(Input::Tick);
    }

    pub(crate) fn agree(&mut self) {
        self.inbox.extend(self.hears_agreement.then_some(Input::Agreed(self.placement.epoch())));
    }

    /// Ends the process. Returns the requests that it has not answered.
    pub(crate) fn stop(&mut self) -> Vec<Ticket> {
        self.sets = None;
        self.replica = None;
        self.inbox.clear();
        self.syncs.clear();
        std::mem::take(&mut self.open).into_keys().collect()
    }

    pub(crate) fn install(&mut self, placement: &Arc<Placement>) {
        if self.is_up() && !self.disk.is_damaged() && placement.epoch() > self.placement.epoch() {
            self.placement = placement.clone();
            self.replica().install(placement.layout().clone());
            self.inbox.push(Input::Install(placement.clone()));
            self.agree();
        }
    }

    /// Whether damage has left anything that has yet to heal on disk.
    pub(crate) fn is_damaged(&self) -> bool {
        let mut stored = self.disk.synced();
        // A start closes these sets again, so that needs no sync.
        let gone = stored.logs.values().filter(|(set, _)| !self.placement.is_possible(set));
        for set in Vec::from_iter(gone.map(|(set, _)| set.id())) {
            stored.apply(&Change::Close(set));
        }
        let is_lost = |(partition, holding): (&Partition, &Holding)| match (partition, holding.coverage) {
            (Partition::Segment(segment), Coverage::Lost(slot)) => {
                self.placement.layout().slot(self.id(), *segment) == Some(slot)
            }
            (_, coverage) => matches!(coverage, Coverage::Lost(_)),
        };
        self.disk.is_damaged()
            || stored.logs.values().any(|(_, state)| state.is_damaged())
            || stored.holdings.iter().any(is_lost)
    }

    /// Compares its complete copies of these keys with the true history.
    pub(crate) fn check_copies(&self, keys: &[Bytes], checker: &Checker) {
        let stored = self.disk.stored();
        let layout = self.placement.layout();
        for key in keys {
            let segment = layout.segment(key);
            let home = self.placement.home(segment);
            let is_complete =
                |holding: &Holding| holding.since == home.since && holding.coverage == Coverage::Complete;
            if stored.holdings.get(&Partition::Segment(segment)).is_some_and(is_complete) {
                let copy = self.disk.engine().get(layout.slot(self.id(), segment).unwrap(), key).unwrap();
                assert!(
                    self.may_rot || !copy.as_ref().is_some_and(Record::is_lost),
                    "a damaged value has spread"
                );
                let (_, state) = &stored.logs[&home.set.id()];
                if self.has_been_full
                    && copy.as_ref().is_some_and(|copy| {
                        checker.is_later_tombstone(key, copy, home.set.id(), state.commit().index)
                    })
                {
                    continue;
                }
                checker.check_copy(home.set.id(), state.commit().index, (key, segment), copy.as_ref());
            }
        }
    }
}
