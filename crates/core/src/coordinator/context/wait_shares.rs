//! Wait shares: how clients share the waits of a node.
//!
//! A wait may last for days, so some have to stay free for the next client. Each client leaves as many free as it
//! holds, as with [memory](crate::accounts). A wait is counted anew every few seconds, so busy clients soon have equal
//! shares. A wait that another node has sent counts for its client, too.

use crate::coordinator::Request;
use std::collections::BTreeMap;

/// The most waits on one node. One client gets half of them at most.
pub(crate) const MAX_WAITS: usize = 16_384;

/// Counts the requests that are an [`Operation::Wait`](crate::coordinator::Operation::Wait).
#[derive(Debug, Default)]
pub(crate) struct WaitShares {
    total: usize,
    /// The number of each client that has any.
    by_client: BTreeMap<u64, usize>,
}

impl WaitShares {
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    /// Counts a wait, unless its client has its share already. Returns whether it did.
    pub(crate) fn try_add(&mut self, wait: &Request) -> bool {
        let client = client_of(wait);
        let held = self.by_client.get(&client).copied().unwrap_or(0);
        if held >= MAX_WAITS - self.total {
            return false;
        }
        self.by_client.insert(client, held + 1);
        self.total += 1;
        true
    }

    pub(crate) fn remove(&mut self, wait: &Request) {
        let client = client_of(wait);
        let held = self.by_client.get_mut(&client).expect("each wait is counted");
        *held -= 1;
        if *held == 0 {
            self.by_client.remove(&client);
        }
        self.total -= 1;
    }
}

fn client_of(request: &Request) -> u64 {
    request.wait.as_ref().map_or(0, |wait| wait.client)
}
