//! The memory of one read or one program, which is charged to its client before it is used.
//!
//! Work that lacks memory waits in the queue of the [accounts](crate::core::accounts). It first gives back what it can,
//! and then asks for all that it needs at once. So a thousand readers don't each get a part and wait for each other. The
//! accounts may let it [overdraw](Overdraft), so some work always ends and frees memory.

use crate::core::accounts::{Account, Overdraft, Purpose, ShareId};
use crate::store::error::StoreError;
use crate::wire::budget::{Budget, Held};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use thrifty_redis::structures::MAX_REPLY_BYTES;

/// How long work waits for memory. Other connections free that of their replies within this time.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The memory of scripts and values is reserved in steps of this size, so that few commands ask the accounts.
const STEP_BYTES: usize = 128 << 10;

/// Whose memory it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Payer {
    /// The node's own.
    Node,
    /// That of the client with this id, for a read. See [`Overdraft::Read`] for the connection.
    Reader { client: u64, connection: Option<ShareId> },
    /// The same for a change, whose keys are locked meanwhile.
    Writer(u64),
}

/// See the module's documentation.
pub(crate) struct Charge {
    held: Held,
    /// The part that is not for pages.
    beside: AtomicUsize,
    /// The most that it has waited for. Asking for less would only lead to the same wait again.
    peak: AtomicUsize,
}

impl Charge {
    pub(super) fn new(node: &Arc<Budget>, payer: Payer) -> Self {
        let of_client = |client, overdraft| {
            let held = node.charged_to(Account { client, purpose: Purpose::Requests });
            held.allow_overdraft(overdraft);
            held
        };
        let held = match payer {
            Payer::Node => node.nothing(),
            Payer::Reader { client, connection } => of_client(client, Overdraft::Read { connection }),
            Payer::Writer(client) => of_client(client, Overdraft::Change),
        };
        Charge { held, beside: AtomicUsize::new(0), peak: AtomicUsize::new(0) }
    }

    /// Gets the memory for pages of `page_bytes`, if that is free now. Returns whether it has it.
    pub(crate) fn reserve(&self, page_bytes: usize) -> bool {
        self.held.grow(self.total(page_bytes).saturating_sub(self.held.bytes())).is_ok()
    }

    /// Waits for the memory for pages of `page_bytes`. Meanwhile it has only that of those which are `kept`.
    pub(crate) async fn wait(&self, kept: usize, page_bytes: usize) -> Result<(), StoreError> {
        self.wait_for_total(self.total(kept), self.total(page_bytes)).await
    }

    /// Notes that `beside` bytes are needed beside the pages. Returns whether it has them all.
    pub(crate) fn reserve_beside(&self, page_bytes: usize, beside: usize) -> bool {
        self.beside.store(beside.next_multiple_of(STEP_BYTES), Relaxed);
        self.reserve(page_bytes)
    }

    /// Waits for what [`Charge::reserve_beside`] has not got. Meanwhile it has at most `kept` bytes.
    pub(crate) async fn wait_beside(&self, kept: usize, page_bytes: usize) -> Result<(), StoreError> {
        self.wait_for_total(kept.min(self.held.bytes()), self.total(page_bytes)).await
    }

    /// Notes that it is for a [long change](Overdraft::LongChange).
    pub(crate) fn become_long_change(&self) {
        self.held.allow_overdraft(Overdraft::LongChange);
    }

    /// Gives all of it back.
    pub(crate) fn release(&self) {
        self.beside.store(0, Relaxed);
        self.peak.store(0, Relaxed);
        self.held.resize(0);
    }

    /// Pages have a copy for a while: the message that carries them, or the reply that is made of them.
    fn total(&self, page_bytes: usize) -> usize {
        page_bytes + page_bytes.min(MAX_REPLY_BYTES) + self.beside.load(Relaxed)
    }

    async fn wait_for_total(&self, kept: usize, total: usize) -> Result<(), StoreError> {
        let total = self.peak.fetch_max(total, Relaxed).max(total);
        self.held.resize(kept);
        Ok(self.held.grow_within(total.saturating_sub(kept), TIMEOUT).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::pin::pin;

    const MIB: usize = 1 << 20;

    fn reader(client: u64) -> Payer {
        Payer::Reader { client, connection: None }
    }

    /// Charges for these payers on a node with 1 GiB.
    fn charges<const N: usize>(payers: [Payer; N]) -> (Arc<Budget>, [Charge; N]) {
        let node = Budget::new(640 * MIB);
        (node.clone(), payers.map(|payer| Charge::new(&node, payer)))
    }

    #[tokio::test(start_paused = true)]
    async fn large_reads_of_one_client_take_turns_and_leave_memory_to_others() {
        let (node, [first, second, third, fourth, other]) = charges([1, 1, 1, 1, 2].map(reader));
        assert!(first.reserve(20 * MIB) && second.reserve(20 * MIB) && !third.reserve(20 * MIB));
        third.wait(0, 20 * MIB).await.unwrap();
        assert!(fourth.reserve(1 << 10) && !fourth.reserve(20 * MIB));
        let mut waiting = pin!(fourth.wait(0, 20 * MIB));
        assert!((&mut waiting).now_or_never().is_none());
        assert_eq!(node.held(), 120 * MIB, "it keeps nothing while it waits");
        assert!(other.reserve(10 * MIB));
        drop(third);
        waiting.await.unwrap();
        assert!(fourth.reserve(20 * MIB));
    }

    #[tokio::test(start_paused = true)]
    async fn work_goes_on_while_its_own_connections_have_all_memory_of_its_client() {
        let (node, [change, read]) = charges([Payer::Writer(1), reader(1)]);
        let connections = node.charged_to(Account { client: 1, purpose: Purpose::Requests });
        connections.grow_beyond(110 * MIB);
        assert!(change.reserve(MIB) && read.reserve(64 << 10) && !read.reserve(MIB));
        change.wait(MIB, 30 * MIB).await.unwrap();
        std::assert_matches!(read.wait(0, MIB).await, Err(StoreError::Exhausted(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn small_changes_go_on_one_at_a_time_while_waiting_requests_fill_the_node() {
        let (node, [first, second]) = charges([1, 2].map(Payer::Writer));
        let requests = node.nothing();
        requests.grow_beyond(640 * MIB);
        assert!(!first.reserve(MIB));
        first.wait(0, MIB).await.unwrap();
        let mut waiting = pin!(second.wait(0, MIB));
        assert!((&mut waiting).now_or_never().is_none());
        first.release();
        waiting.await.unwrap();
        assert_eq!(node.held(), 642 * MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn replies_that_are_not_read_do_not_add_up_beyond_one_overdraft() {
        let (node, [read]) = charges([reader(1)]);
        let unread = node.charged_to(Account { client: 1, purpose: Purpose::Requests });
        for bytes in [20 * MIB, 100 << 10] {
            while read.reserve(bytes) || read.wait(0, bytes).await.is_ok() {
                unread.grow_beyond(bytes);
                read.release();
            }
        }
        assert!(node.held() <= (128 + 20) * MIB, "{}", node.held() / MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn the_largest_commands_run_on_a_small_node_one_at_a_time() {
        let (_node, [first, second]) = charges([1, 2].map(reader));
        first.wait(0, 128 * MIB).await.unwrap();
        assert!(second.wait(0, 128 * MIB).await.is_err());
        first.release();
        second.wait(0, 128 * MIB).await.unwrap();
        assert!(!second.reserve(500 * MIB), "a quarter of the node stays free");
    }
}
