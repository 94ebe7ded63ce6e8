//! Runs the cycles of [sweeps](crate::core::tree::sweep).

use super::{PageRequests, Trees};
use crate::core::coordinator::Reply;
use crate::core::record::Record;
use crate::core::record::structure::Kind;
use crate::core::ring::node::Liveness;
use crate::core::transaction::Item;
use crate::core::tree::sweep::{Driver, Sweeper};
use crate::store::calls::DEFAULT_TIMEOUT;
use crate::store::error::StoreError;
use bytes::Bytes;
use futures_util::TryStreamExt;
use std::time::Duration;

/// The pause between two cycles. Garbage stays for at least so long, which is much longer than a read may take.
const PAUSE: Duration = Duration::from_secs(15);

/// The same with tiny pages.
const TINY_PAUSE: Duration = Duration::from_secs(1);

/// Each tree is swept once in so many cycles, which is about an hour.
const EVERY: u32 = 240;

/// The pause after each tree.
const PACE: Duration = Duration::from_millis(5);

impl Trees {
    /// Sweeps the trees whose anchors this node coordinates, for as long as it runs.
    pub(in crate::store) async fn run(&self) {
        let (location, mut sweeper) = (self.ring.location(), Sweeper::new(EVERY));
        loop {
            location.pause(if location.has_tiny_pages() { TINY_PAUSE } else { PAUSE }).await;
            if self.are_known()
                && let Err(fault) = sweeper.cycle(&self.requests(super::Payer::Node)).await
            {
                tracing::debug!(?fault, "pages that are not used any more stay until the next sweep");
            }
        }
    }
}

impl Driver for PageRequests {
    fn coordinates(&self, key: &[u8]) -> bool {
        let is_up = |id: &_| *id == self.ring.me || self.ring.location().liveness(*id) == Liveness::Up;
        let first = self.ring.layout().map(|it| it.coordinators(it.segment(key)).into_iter().find(is_up));
        first.is_ok_and(|first| first == Some(self.ring.me))
    }

    async fn list(&self, prefix: Bytes, each: &mut (dyn FnMut(&[u8]) + Send)) -> Result<(), StoreError> {
        let mut parts = self.requests.list_own(prefix).await?;
        while let Some(part) = parts.try_next().await? {
            part.items.iter().for_each(|(key, _)| each(key));
        }
        Ok(())
    }

    async fn roots(&self) -> Result<Vec<Bytes>, StoreError> {
        let (mut parts, mut roots) = (self.requests.list_own(Bytes::new()).await?, Vec::new());
        while let Some(part) = parts.try_next().await? {
            let of_part =
                part.items.iter().filter(|(_, record)| Kind::of_tree(&record.content_type).is_some());
            roots.extend(of_part.map(|(key, _)| Bytes::copy_from_slice(key)));
        }
        Ok(roots)
    }

    async fn transact(&self, items: Vec<(Bytes, Item)>) -> Result<Option<Vec<Option<Record>>>, StoreError> {
        match self.requests.transact(items, DEFAULT_TIMEOUT).await {
            Err(StoreError::ConditionNotMetAt { .. }) => Ok(None),
            replies => Ok(Some(replies?.into_iter().map(|reply| reply.map(Reply::into_record)).collect())),
        }
    }

    async fn pace(&self) {
        tokio::time::sleep(PACE).await;
    }
}
