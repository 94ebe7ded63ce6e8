//! Limits how many lists of all channels or patterns a node makes at once.
//!
//! One short command makes every member send up to a megabyte, which this node then merges. Memory alone would admit
//! dozens of these, and they would take the processors and the links from all other requests.
//!
//! A list first gets a permit of its client, and then one of the node. So the many connections of one client don't
//! lengthen the queue for the others.

use crate::store::error::StoreError;
use crate::store::weak_map::WeakMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// The most lists at once. A short list mostly waits for the members, so a few may overlap.
const MAX_LISTS: usize = 4;

/// One client leaves half of them to the others.
const MAX_LISTS_PER_CLIENT: usize = MAX_LISTS / 2;

/// How long a list waits for its permit. That is enough for a burst of a hundred over links of 100 ms.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// See the module's documentation.
pub(crate) struct ListPermits {
    of_node: Arc<Semaphore>,
    by_client: WeakMap<u64, Semaphore>,
}

/// Lets one list run until it is dropped.
pub(crate) struct ListPermit {
    _of_node: OwnedSemaphorePermit,
    _of_client: OwnedSemaphorePermit,
}

impl ListPermits {
    pub(super) fn new() -> Self {
        ListPermits { of_node: Arc::new(Semaphore::new(MAX_LISTS)), by_client: WeakMap::new() }
    }

    /// Waits until the client with this id may begin a list.
    pub(crate) async fn acquire(&self, client: u64) -> Result<ListPermit, StoreError> {
        let own = self.by_client.get_or_insert_with(client, || Semaphore::new(MAX_LISTS_PER_CLIENT));
        let both = async {
            let of_client = own.acquire_owned().await.ok()?;
            let of_node = self.of_node.clone().acquire_owned().await.ok()?;
            Some(ListPermit { _of_node: of_node, _of_client: of_client })
        };
        match timeout(PERMIT_TIMEOUT, both).await {
            Ok(Some(permit)) => Ok(permit),
            Ok(None) | Err(_) => Err(StoreError::exhausted(
                "this node is busy with other lists of channels or patterns: ask for fewer at once",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::{join, try_join_all};

    #[tokio::test(start_paused = true)]
    async fn one_client_leaves_permits_for_others() {
        let permits = ListPermits::new();
        let _running = try_join_all((0..MAX_LISTS_PER_CLIENT).map(|_| permits.acquire(1))).await.unwrap();
        let (same, other) = join(permits.acquire(1), permits.acquire(2)).await;
        assert!(matches!(same, Err(StoreError::Exhausted(_))));
        assert!(other.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_beyond_the_limit_of_the_node_waits_for_another_to_end() {
        let permits = ListPermits::new();
        let clients = 1..=MAX_LISTS as u64;
        let running = try_join_all(clients.map(|client| permits.acquire(client))).await.unwrap();
        assert!(permits.acquire(0).await.is_err());
        let (next, ()) = join(permits.acquire(0), async { drop(running) }).await;
        assert!(next.is_ok());
    }
}
