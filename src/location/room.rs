//! What a node knows and says about a lack of space: its [gauge](crate::core::ring::room), the nodes that wait for room
//! to join, and the folders of former nodes on its disk.

use super::{Layout, Location, NodeId};
use crate::core::ring::census::{Census, Vitals};
use crate::core::ring::layout::Member;
use crate::core::ring::node::RingId;
use crate::core::ring::room::{Gauge, Limit, size_of};
use crate::text::{excerpt, mebibytes};
use crate::wire::convert::{self, id_bytes};
use crate::wire::location as pb;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

/// The most waiting nodes in a status, and the most folders of each node in a message.
const MOST_NAMED: usize = 8;

/// A node that has not asked to join for this long doesn't wait any more. It asks twice a second.
const GONE_AFTER: Duration = Duration::from_secs(3);

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Room {
    gauge: Gauge,
    /// The nodes that have asked this one to join and lack room: when they last asked, and what a status says of them.
    waiting: BTreeMap<NodeId, (Instant, String)>,
    former: Vec<FormerData>,
}

/// A folder with the data of a former node, which takes space on the disk of this one.
#[derive(Clone, Debug)]
pub(crate) struct FormerData {
    pub(crate) path: PathBuf,
    /// That node and its ring; `None` if they are unknown, or if a forced removal may have dropped the node.
    pub(crate) of: Option<(NodeId, RingId)>,
}

impl FormerData {
    /// Names the folder, and says whether it is safe to delete. `ring` is what is known of the ring now.
    pub(crate) fn advice(&self, ring: Option<(&Layout, &Census)>) -> String {
        let verdict = match (self.of, ring) {
            (Some((id, of)), Some((layout, census))) if of == layout.ring => {
                match census.clone().without([id]).has_all_writes(layout) {
                    true => "It is safe to delete: the ring has every write that was acknowledged at QUORUM",
                    false => "Don't delete it yet: too few copies of some keys are up",
                }
            }
            (Some(_), None) => {
                "It is safe to delete if `storectl status` shows a quorum for all keys, and no removal was forced"
            }
            _ => {
                "It may have the only copy of some keys, as after a forced removal: move it to another disk, or delete \
                 it if you can do without them"
            }
        };
        format!(
            "{} has the data of a former node, and takes space on that disk. {verdict}",
            self.path.display()
        )
    }

    fn received(pb::FormerData { path, node_id, ring_id }: &pb::FormerData) -> Self {
        FormerData {
            path: excerpt(path).into(),
            of: convert::node_id(node_id).ok().zip(convert::ring_id(ring_id).ok()),
        }
    }

    fn sent(&self) -> pb::FormerData {
        let (node_id, ring_id) =
            self.of.map(|(id, ring)| (id_bytes(id.0), id_bytes(ring.0))).unwrap_or_default();
        pb::FormerData { path: self.path.display().to_string(), node_id, ring_id }
    }
}

impl Location {
    /// Sets the folders of former nodes that are on this node's disk.
    #[cfg(feature = "bin")]
    pub(crate) fn set_former_data(&self, folders: &[FormerData]) {
        self.shared.room.lock().former = folders.iter().take(MOST_NAMED).cloned().collect();
    }

    /// These folders, for a request to join.
    pub(super) fn former_data(&self) -> Vec<pb::FormerData> {
        self.shared.room.lock().former.iter().map(FormerData::sent).collect()
    }

    /// The [advice](FormerData::advice) for each of them.
    pub(super) fn advice_on_former_data(&self, layout: &Layout) -> Vec<String> {
        let former = self.shared.room.lock().former.clone();
        former.iter().map(|folder| folder.advice(Some((layout, &self.census(layout))))).collect()
    }

    /// Shows this node's space to its gauge. Only the agent calls it.
    pub(super) fn observe_room(&self, layout: &Layout) {
        let Some(host) = self.shared.holdings.0.upgrade() else { return };
        let Some(room) = host.vitals().room else { return };
        let held = || host.holdings().map_or(0, |held| size_of(held.keys, held.bytes));
        // A copy, because the census reads the gauge.
        let mut gauge = self.shared.room.lock().gauge;
        gauge.observe((self.me(), room), layout, self.shared.started.elapsed(), held, || self.census(layout));
        self.shared.room.lock().gauge = gauge;
    }

    /// These vitals of this node, with what its gauge knows.
    pub(super) fn gauged(&self, vitals: Vitals) -> Vitals {
        self.shared.room.lock().gauge.complete(vitals)
    }

    /// Why a node that was filled by its last attempt to join has to wait; `None` if it may try again.
    pub(super) fn delays_join(
        &self,
        layout: &Layout,
        joiner: &Member,
        limit: Limit,
        former: &[pb::FormerData],
    ) -> Option<String> {
        let census = self.census(layout);
        let lacks = census.lacks_room_to_join(layout, joiner, limit)?;
        let mut why = match limit.cost {
            0 => "it has no room for its keys. It joins when there is more free space".to_owned(),
            _ => {
                format!("its keys have filled it. It joins when at least {} more are free", mebibytes(lacks))
            }
        };
        for folder in former.iter().take(MOST_NAMED) {
            why += &format!(". {}", FormerData::received(folder).advice(Some((layout, &census))));
        }
        let waiting = &mut self.shared.room.lock().waiting;
        waiting.retain(|id, (asked, _)| asked.elapsed() < GONE_AFTER && *id != joiner.id);
        if waiting.len() < MOST_NAMED {
            let said = format!("node {:.8} at {} can't join: {why}", joiner.id, joiner.address);
            waiting.insert(joiner.id, (Instant::now(), said));
        }
        Some(why)
    }

    /// Which nodes wait for room to join, and why.
    pub(super) fn delayed_joins(&self, layout: &Layout) -> Vec<String> {
        let waiting = &mut self.shared.room.lock().waiting;
        waiting.retain(|id, (asked, _)| asked.elapsed() < GONE_AFTER && !layout.is_member(*id));
        waiting.values().map(|(_, said)| said.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::ring_of;

    #[test]
    fn former_data_is_safe_to_delete_only_if_its_ring_has_all_writes_without_it() {
        let ring = ring_of(3, 3, 8);
        let check = |of: Option<(u128, RingId)>, down: &[u128], words: &str| {
            let folder = FormerData { path: "old".into(), of: of.map(|(id, ring)| (NodeId(id), ring)) };
            let census = Census::default().without(down.iter().copied().map(NodeId));
            let advice = FormerData::received(&folder.sent()).advice(Some((&ring, &census)));
            assert!(advice.starts_with("old has") && advice.contains(words), "{advice}");
        };
        check(Some((9, ring.ring)), &[1], "It is safe to delete:");
        check(Some((9, ring.ring)), &[1, 2], "Don't delete");
        check(Some((3, ring.ring)), &[1], "Don't delete");
        check(Some((9, RingId(ring.ring.0 + 1))), &[], "only copy");
        check(None, &[], "only copy");
    }
}
