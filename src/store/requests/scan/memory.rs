//! The memory of one scan, and how it reads ahead within that.
//!
//! A scan reads several pages or values ahead, each with a small allowance. An owner answers a larger one only with its
//! size. The scan then reserves more memory from its client's account, and reads those again, a few megabytes at a time.
//! It does so in their order, so the next one never waits for the memory of later ones. Unless the account has plenty,
//! the scan reads one large value at a time, and leaves the rest to its client's other scans and requests.

use crate::store::error::StoreError;
use crate::wire::budget::Held;
use futures_util::{Stream, StreamExt};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::coop::unconstrained;

/// The memory that every scan has. It covers the small pages that are read ahead, and a message.
const BASE_BYTES: usize = 768 << 10;

/// The most bytes of large values that are read ahead.
const AHEAD_BYTES: u32 = 2 << 20;

/// So many values are in the messages that the client has not read yet.
const UNREAD_VALUES: usize = 3;

/// How long a scan waits for memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);

/// See the module's documentation.
pub(super) struct ScanMemory {
    held: Held,
    /// The size of the largest value for which it has memory.
    largest: AtomicU32,
    /// One permit for each free byte of [`AHEAD_BYTES`].
    ahead: Semaphore,
}

impl ScanMemory {
    /// Reserves the memory of a new scan in `held`.
    pub(super) async fn new(held: Held) -> Result<Self, StoreError> {
        held.grow_within(BASE_BYTES, MEMORY_TIMEOUT).await?;
        Ok(ScanMemory { held, largest: AtomicU32::new(0), ahead: Semaphore::new(AHEAD_BYTES as usize) })
    }

    /// A separate part of the same account, which holds nothing yet.
    pub(super) fn another(&self) -> Held {
        self.held.empty()
    }

    /// Reads items, `at_once` at a time, and returns the results in their order. `read` gets an item and an allowance,
    /// which is `small` at first. A large result counts as read ahead until its permit is dropped.
    pub(super) fn read_ahead<I: Clone, T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        items: Vec<I>,
        (at_once, small): (usize, u32),
        read: impl Fn(I, Option<u32>) -> F + Copy,
    ) -> impl Stream<Item = Result<(T, Option<SemaphorePermit<'_>>), StoreError>> {
        let first = move |item: I| async move { (read(item.clone(), Some(small)).await, item) };
        let again = move |(result, item): (_, I)| async move {
            let Err(StoreError::OverAllowance(size)) = result else { return Ok((result?, None)) };
            let part = if self.can_read_ahead(size) { size.min(AHEAD_BYTES) } else { AHEAD_BYTES };
            // If the runtime put this off, a later value could get the permits first.
            let permit = unconstrained(self.ahead.acquire_many(part)).await.ok();
            self.reserve(size).await?;
            Ok((self.read(size, |allowance| read(item.clone(), allowance)).await?, permit))
        };
        futures_util::stream::iter(items).map(first).buffered(at_once).map(again).buffered(at_once)
    }

    /// Reads one item, with an allowance of at least `least`. If that is too small, it reserves more and reads it whole.
    pub(super) async fn read<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        least: u32,
        read: impl Fn(Option<u32>) -> F,
    ) -> Result<T, StoreError> {
        match read(Some(least.max(self.largest.load(Ordering::Relaxed)))).await {
            Err(StoreError::OverAllowance(size)) => self.reserve(size).await?,
            result => return result,
        }
        read(None).await
    }

    /// Tries to get the memory for several values of this size.
    fn can_read_ahead(&self, size: u32) -> bool {
        self.held.grow_if_plenty(self.lacking(AHEAD_BYTES as usize + UNREAD_VALUES * size as usize))
    }

    /// What it lacks to hold so many bytes beyond the base.
    fn lacking(&self, bytes: usize) -> usize {
        (BASE_BYTES + bytes).saturating_sub(self.held.bytes())
    }

    /// Makes sure that the scan has memory for a value of this size from now on.
    async fn reserve(&self, size: u32) -> Result<(), StoreError> {
        let lacking = if self.can_read_ahead(size) { 0 } else { self.lacking(size as usize) };
        if lacking > 0 {
            self.held.grow_within(lacking, MEMORY_TIMEOUT).await?;
        }
        self.largest.fetch_max(size, Ordering::Relaxed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::accounts::GUARANTEED;
    use crate::wire::budget::Budget;
    use std::cell::Cell;

    const MIB: u32 = 1 << 20;

    /// Reads values of these sizes. Returns the results, and the most bytes that were read and not yet taken.
    async fn read_all(budget: usize, sizes: Vec<u32>) -> (Vec<Option<u32>>, u32) {
        let memory = ScanMemory::new(Budget::new(budget).hold(0).unwrap()).await.unwrap();
        let (ahead, mut peak, mut results) = (&Cell::new(0), 0, Vec::new());
        let read = |size: u32, allowance: Option<u32>| async move {
            // Small values overtake large ones.
            tokio::time::sleep(Duration::from_micros(size.into())).await;
            if allowance.is_some_and(|allowance| size > allowance) {
                return Err(StoreError::OverAllowance(size));
            }
            ahead.set(ahead.get() + size);
            Ok(size)
        };
        let mut all = std::pin::pin!(memory.read_ahead(sizes, (32, 100), read));
        while let Some(result) = all.next().await {
            peak = peak.max(ahead.get());
            results.push(result.ok().map(|(size, _)| size).inspect(|size| ahead.set(ahead.get() - size)));
        }
        (results, peak)
    }

    #[tokio::test(start_paused = true)]
    async fn large_values_come_in_their_order_and_few_are_read_ahead() {
        let sizes = [2 * MIB, 10, MIB, MIB / 4, MIB].repeat(20);
        let (results, peak) = read_all(32 << 20, sizes.clone()).await;
        assert_eq!(results, Vec::from_iter(sizes.into_iter().map(Some)));
        assert!((MIB..AHEAD_BYTES + 1_000).contains(&peak), "{peak}");
    }

    #[tokio::test(start_paused = true)]
    async fn guaranteed_memory_is_enough_for_one_large_value_at_a_time() {
        assert_eq!(read_all(GUARANTEED, vec![MIB; 10]).await, (vec![Some(MIB); 10], MIB));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_large_value_fails_for_lack_of_memory() {
        assert_eq!(read_all(BASE_BYTES, vec![10, MIB, 100]).await.0, [Some(10), None, Some(100)]);
    }
}
