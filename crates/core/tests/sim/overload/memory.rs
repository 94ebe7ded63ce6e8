//! The memory of a node with 1 GiB, which connections, the coordinator and others share.

use std::collections::HashMap;
use thrifty_core::accounts::{Account, Accounts, MAX_CONNECTION_BYTES, Payer, Purpose, ShareId, Ticket};
use thrifty_core::coordinator::{Client, MemoryLimits};

const TOTAL: usize = 640 << 20;

/// Transactions leave so much to other requests, and so do those that crowd a node.
const LEFT: usize = 16 << 20;

/// The memory of a request beside its value.
const REQUEST_BYTES: usize = 4 << 10;

/// `W` is a request that waits for memory.
pub(super) struct Memory<W> {
    pub(super) accounts: Accounts<W>,
    connections: HashMap<Client, ShareId>,
    coordinator: ShareId,
    others: ShareId,
}

impl<W> Memory<W> {
    pub(super) fn new() -> Self {
        let mut accounts = Accounts::new(TOTAL);
        let [coordinator, others] = [(); 2].map(|()| accounts.open(Payer::Node, usize::MAX));
        Memory { accounts, connections: HashMap::new(), coordinator, others }
    }

    /// Lets a request with a value of this size wait for its memory.
    pub(super) fn wait(&mut self, client: Client, bytes: u64, request: W) -> Ticket {
        let payer = Payer::Account(Account { client: client.id, purpose: Purpose::Requests });
        let open = || self.accounts.open(payer, MAX_CONNECTION_BYTES);
        let share = *self.connections.entry(client).or_insert_with(open);
        self.accounts.wait(share, REQUEST_BYTES + bytes as usize, request)
    }

    /// Frees the memory of such a request.
    pub(super) fn release(&mut self, client: Client, bytes: u64) {
        self.accounts.remove(self.connections[&client], REQUEST_BYTES + bytes as usize);
    }

    /// Charges the coordinator for its `bytes`, as a server does at each tick. Returns its limits.
    pub(super) fn count(&mut self, bytes: usize, is_crowded: bool) -> MemoryLimits {
        self.resize(self.others, if is_crowded { TOTAL - LEFT } else { 0 });
        self.resize(self.coordinator, bytes);
        let total = (TOTAL - LEFT).saturating_sub(self.accounts.held() - bytes);
        MemoryLimits { budget: 32 << 20, total, reads: 256, ..MemoryLimits::default() }
    }

    fn resize(&mut self, share: ShareId, bytes: usize) {
        let held = self.accounts.held_by(share);
        self.accounts.add(share, bytes.saturating_sub(held));
        self.accounts.remove(share, held.saturating_sub(bytes));
    }
}
