//! When the claimant proposes each of the three votes of an [upgrade](crate::ring::upgrade).

use super::{ChangePlanner, RingChange};
use crate::mutants::{Mutant, planted};
use crate::ring::census::Census;
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::protocol::LOGS;
use crate::ring::upgrade::{Marks, Merge};
use std::collections::BTreeSet;

impl ChangePlanner {
    /// The next vote, if it is due. Members that the second vote drops with their transition don't count.
    pub(in crate::ring) fn next_of_upgrade(
        &self,
        layout: &Layout,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
    ) -> Option<RingChange> {
        let census = Census::new(layout, liveness, self.vitals.clone());
        let members = BTreeSet::from_iter(layout.voters());
        let reports = || members.iter().filter_map(|id| Some((*id, self.report(*id, now)?)));
        let named = reports().flat_map(|(_, report)| &report.upgrade).flat_map(|said| &said.without);
        let mut excused = BTreeSet::from_iter(named.copied());

        if let Some(Merge { participants, .. }) = layout.merge() {
            let can_end = layout.can_merge(participants, &census) && participants.is_subset(&members);
            if can_end && participants.iter().all(|id| self.has_merged(*id, layout)) {
                return Some(RingChange::BeginLogs);
            }
            let has_failed = reports().any(|(_, report)| report.failed == layout.epoch);
            if can_end && !has_failed && participants.is_disjoint(&excused) {
                return None;
            }
            excused.extend(&members - participants);
        }

        let mut marks = layout.merge().map(|merge| merge.marks).unwrap_or_default();
        let mut participants = BTreeSet::new();
        for id in members.iter().copied() {
            match self.marks_of(id, layout, now).filter(|_| liveness(id) == Liveness::Up) {
                Some(own) => {
                    marks = marks.max(own);
                    participants.insert(id);
                }
                None if excused.contains(&id) && census.down.contains(&id) => {}
                None if planted(Mutant::UpgradeSkipsMembers) => {}
                None => return None,
            }
        }
        if !layout.can_merge(&participants, &census) {
            return None;
        }
        if layout.speaks(LOGS) {
            return Some(RingChange::Merge(Merge { participants, marks }.into()));
        }
        // After this vote, nobody can delete keys until the upgrade has ended.
        let is_any_full = reports().any(|(_, report)| report.full);
        (!is_any_full).then_some(RingChange::Speak(LOGS))
    }

    /// The marks of a member that runs this program at this layout, and has said what it has lost.
    fn marks_of(&self, id: NodeId, layout: &Layout, now: Moment) -> Option<Marks> {
        let report = self.report(id, now).filter(|report| report.installed == layout.epoch)?;
        Some(report.upgrade.as_ref().filter(|_| self.vitals.contains_key(&id))?.marks)
    }

    /// Whether a participant has its part on disk. It may have died since.
    fn has_merged(&self, id: NodeId, layout: &Layout) -> bool {
        let synced = self.reports.get(&id).map(|heard| heard.what.synced);
        if planted(Mutant::LogsBeginAfterEarlierMerge) {
            return synced.is_some_and(|epoch| epoch > 0);
        }
        synced == Some(layout.epoch)
    }
}
