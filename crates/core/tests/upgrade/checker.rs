//! What must hold for each layout, and for each node that has logs.

use crate::node::Disk;
use crate::past::Past;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use thrifty_core::record::Record;
use thrifty_core::replica::engine::Engine;
use thrifty_core::request::quorum::majority;
use thrifty_core::ring::layout::{Layout, Phase};
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::protocol::LOGS;
use thrifty_core::ring::token::{Epoch, Segment};
use thrifty_core::sets::{Coverage, DurableStore, Partition, Placement, is_segment_slot};

/// What some runs must have.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Event {
    DualEnded,
    ReadNewEnded,
    MergeRepeated,
    MemberLeftOut,
    MinorityRecordKept,
    ParticipantHealed,
}

impl Event {
    pub(crate) const ALL: [Event; 6] = [
        Event::DualEnded,
        Event::ReadNewEnded,
        Event::MergeRepeated,
        Event::MemberLeftOut,
        Event::MinorityRecordKept,
        Event::ParticipantHealed,
    ];
}

pub(crate) struct Checker {
    past: Past,
    layouts: BTreeMap<Epoch, Arc<Layout>>,
    /// The members that an operator has named.
    pub(crate) named: BTreeSet<NodeId>,
    /// The records of each segment, as the first participant with logs has had them.
    merged: BTreeMap<Segment, Vec<(Bytes, Record)>>,
    pub(crate) events: BTreeSet<Event>,
}

impl Checker {
    pub(crate) fn new(past: Past) -> Self {
        let layouts = BTreeMap::from([(past.layout.epoch, past.layout.clone())]);
        Checker { past, layouts, named: BTreeSet::new(), merged: BTreeMap::new(), events: BTreeSet::new() }
    }

    /// Checks a layout that a node installs. `old` are the nodes that have never run this program.
    pub(crate) fn check_layout(&mut self, layout: &Arc<Layout>, old: &BTreeSet<NodeId>) {
        layout.validate().unwrap();
        assert_eq!(
            self.layouts.entry(layout.epoch).or_insert(layout.clone()),
            layout,
            "an epoch has one layout"
        );
        let first = &self.past.layout;
        assert!(layout.speaks(LOGS), "the ring has changed before its upgrade");
        assert!(
            layout.voters().iter().all(|id| !old.contains(id) || self.named.contains(id)),
            "a member can't go back, although it has never run this program"
        );
        let Some(merge) = layout.merge() else { return };
        for segment in layout.segments.all() {
            let owners = layout.read_owners(segment);
            assert_eq!(owners, first.read_owners(segment), "other owners answer reads");
            let present = owners.iter().filter(|id| merge.participants.contains(id)).count();
            assert!(present >= majority(owners.len()), "a majority has no participant");
        }
        for id in layout.ids().filter(|id| !layout.is_participant(*id)) {
            assert!(self.named.contains(&id), "a member is left out, and no operator has named it");
            self.events.insert(Event::MemberLeftOut);
        }
        if self.layouts.get(&(layout.epoch - 1)).is_some_and(|before| before.merge().is_some()) {
            self.events.insert(Event::MergeRepeated);
        }
        match first.phase {
            Phase::Stable => {}
            Phase::Dual => _ = self.events.insert(Event::DualEnded),
            Phase::ReadNew => _ = self.events.insert(Event::ReadNewEnded),
        }
    }

    /// Checks a node whose layout has logs, at the moment at which it would open them.
    pub(crate) fn check_node(&mut self, me: NodeId, disks: &BTreeMap<NodeId, Disk>) {
        let Disk { engine, layout, .. } = &disks[&me];
        let merge = self.layouts[&(layout.epoch - 1)].merge().unwrap().clone();
        let store = DurableStore::open(engine.clone()).unwrap();
        let stored = store.stored();
        if !merge.participants.contains(&me) {
            assert!(
                !engine.slots().iter().any(|(slot, _)| is_segment_slot(*slot)),
                "unmerged records remain"
            );
            let is_any_complete =
                stored.holdings.values().any(|holding| holding.coverage == Coverage::Complete);
            assert!(stored.logs.is_empty() && !is_any_complete, "the logs of another merge remain");
            return;
        }
        let placement = Placement::new(layout.clone());
        // The sets heal what it has lost since its report.
        for slot in layout.slots(me).into_iter().filter(|slot| !engine.lost().slots.contains(slot)) {
            let log = stored.logs.get(&placement.home(slot.segment).set.id());
            let head = &log.expect("a participant has no log").1.checkpoint().head;
            let holding = stored.holdings[&Partition::Segment(slot.segment)];
            assert_eq!((holding.since, holding.coverage), (layout.epoch, Coverage::Complete));
            assert_eq!(head.tenures[&slot.segment].since, layout.epoch);
            assert_eq!((head.clock, head.time_ms), (merge.marks.clock, merge.marks.time_ms));
            assert!(merge.participants.iter().all(|id| disks[id].marks.max(merge.marks) == merge.marks));
            self.check_records(slot.segment, engine.scan(slot, Bound::Unbounded, usize::MAX).unwrap());
            if engine.has_damaged_files() {
                self.events.insert(Event::ParticipantHealed);
            }
        }
    }

    fn check_records(&mut self, segment: Segment, records: Vec<(Bytes, Record)>) {
        let Past { layout, written, acknowledged } = &self.past;
        for (key, record) in &records {
            assert!(
                written.get(key).is_some_and(|all| all.contains(record)),
                "no client has written {record:?}"
            );
            if acknowledged.get(key).is_some_and(|version| record.version > *version) {
                self.events.insert(Event::MinorityRecordKept);
            }
        }
        for (key, version) in acknowledged.iter().filter(|(key, _)| layout.segment(key) == segment) {
            let is_kept = records.iter().any(|(found, record)| found == key && record.version >= *version);
            assert!(is_kept, "an acknowledged write is lost");
        }
        assert_eq!(*self.merged.entry(segment).or_insert(records.clone()), records, "two owners differ");
    }
}
