//! Counts the keys of the ring: asks the owners for [their counts](crate::core::replica::count), and scans the segments
//! on which they don't agree.

use super::Requests;
use crate::core::replica::count::{Count, agreed};
use crate::core::request::quorum::{Consistency, all_meet};
use crate::core::request::sources;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Liveness, NodeId};
use crate::location::access::Access;
use crate::store::error::StoreError;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// So many segments are scanned at the same time.
const SCANS: usize = 8;

impl Requests {
    /// The number of keys that have a value.
    pub(crate) async fn count(
        self: &Arc<Self>,
        deadline: Instant,
        access: &Access,
    ) -> Result<u64, StoreError> {
        access.check_scan(&[])?;
        let _one_of_the_scans = self.turn_to_scan(access, deadline).await?;
        let (layout, now_ms) = (self.ring.layout()?, self.owner.time_for_all().await?);
        let told = self.ask_counts(&layout, now_ms, deadline).await;
        let (mut keys, mut others) = (0, Vec::new());
        for (segment, told) in layout.segments.all().zip(&told) {
            match agreed(&layout, segment, told) {
                Some(count) => keys += count,
                None => others.push(self.count_by_scan(segment, now_ms, deadline)),
            }
        }
        let scanned = futures_util::stream::iter(others).buffer_unordered(SCANS);
        scanned.try_fold(keys, |keys, more| async move { Ok(keys + more) }).await
    }

    /// What the owners tell of each segment. It doesn't wait for more than a quorum of each.
    async fn ask_counts(
        &self,
        layout: &Layout,
        now_ms: u64,
        deadline: Instant,
    ) -> Vec<BTreeMap<NodeId, Count>> {
        let ask = |node: NodeId| async move {
            let segments = layout.slots(node).into_iter().map(|slot| slot.segment).collect();
            let counts = match node == self.ring.me {
                true => self.owner.count(layout.epoch, segments, now_ms).await,
                false => self.links.count(node, layout.epoch, segments, now_ms).await,
            };
            // The segments of an owner that fails are counted by the others, or by a scan.
            (node, counts.unwrap_or_default())
        };
        let is_up = |node: &NodeId| self.ring.location().liveness(*node) != Liveness::Down;
        let mut asked: FuturesUnordered<_> = layout.ids().filter(is_up).map(ask).collect();
        let (mut told, mut answered) = (vec![BTreeMap::new(); layout.segments.get()], Vec::new());
        while let Ok(Some((node, counts))) = timeout_at(deadline, asked.next()).await {
            for (segment, count) in counts {
                told.get_mut(segment.index()).map(|told| told.insert(node, count));
            }
            answered.push(node);
            let has_quorum = |segment| {
                all_meet(&sources::sets(layout, segment), Consistency::Quorum, |id| answered.contains(&id))
            };
            if layout.segments.all().all(has_quorum) {
                break;
            }
        }
        told
    }
}
