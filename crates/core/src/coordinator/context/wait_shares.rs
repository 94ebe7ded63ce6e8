//! Wait shares: how clients share the waits of a node.
//!
//! A wait may last for days, so some have to stay free for the next client. Each client leaves as many free as it
//! holds, as with [memory](crate::accounts). A wait is counted anew every few seconds, so busy clients soon have equal
//! shares. A wait that another node has sent counts for its client, too.
//!
//! A client whose share shrinks loses its newest waits. For that, a wait is judged as if the client had none with a later
//! ticket. Those are refused when they are counted again.

use crate::coordinator::Request;
use std::collections::BTreeMap;

/// The most waits on one node. The share of one client is half of them at most.
pub(crate) const MAX_WAITS: usize = 16_384;

/// The most waits that a client holds for each free one, whatever its tickets are. It may have made these up.
const MAX_HELD_PER_FREE: usize = 4;

/// Counts the requests that are an [`Operation::Wait`](crate::coordinator::Operation::Wait).
#[derive(Debug, Default)]
pub(crate) struct WaitShares {
    total: usize,
    /// The tickets of each client that has any waits, in ascending order. Waits for different keys may have the same.
    by_client: BTreeMap<u64, Vec<u64>>,
}

impl WaitShares {
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    /// Counts a wait, unless the earlier ones of its client fill its share. Returns whether it did.
    pub(crate) fn try_add(&mut self, wait: &Request) -> bool {
        let (client, ticket) = client_and_ticket(wait);
        let held: &[u64] = self.by_client.get(&client).map(Vec::as_slice).unwrap_or_default();
        let free = MAX_WAITS - self.total;
        if held.len() >= MAX_HELD_PER_FREE * free {
            return false;
        }
        let earlier = held.partition_point(|other| *other <= ticket);
        let later = held.len() - earlier;
        if earlier >= free + later {
            return false;
        }
        self.by_client.entry(client).or_default().insert(earlier, ticket);
        self.total += 1;
        true
    }

    pub(crate) fn remove(&mut self, wait: &Request) {
        let (client, ticket) = client_and_ticket(wait);
        let held = self.by_client.get_mut(&client).expect("each wait is counted");
        let position = held.binary_search(&ticket).expect("a wait keeps its ticket");
        held.remove(position);
        if held.is_empty() {
            self.by_client.remove(&client);
        }
        self.total -= 1;
    }
}

fn client_and_ticket(request: &Request) -> (u64, u64) {
    request.wait.as_ref().map_or((0, 0), |wait| (wait.client, wait.ticket))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::{Operation, Wait};
    use crate::request::quorum::Consistency;
    use bytes::Bytes;

    const HALF: u64 = MAX_WAITS as u64 / 2;

    fn wait(client: u64, ticket: u64) -> Request {
        let wait = Some(Box::new(Wait { client, ticket, ..Wait::default() }));
        Request { wait, ..Request::new(Bytes::from_static(b"k"), Operation::Wait, Consistency::Quorum) }
    }

    /// Adds waits until one is refused. Returns how many were counted.
    fn fill(shares: &mut WaitShares, client: u64, tickets: impl Iterator<Item = u64>) -> u64 {
        tickets.take_while(|ticket| shares.try_add(&wait(client, *ticket))).count() as u64
    }

    #[test]
    fn a_client_whose_share_shrinks_loses_its_newest_waits() {
        let mut shares = WaitShares::default();
        assert_eq!(fill(&mut shares, 1, 1..=2 * HALF), HALF);
        assert_eq!(fill(&mut shares, 2, 1..=2 * HALF), HALF / 2);
        let share = HALF * 3 / 4;
        for ticket in 1..=HALF {
            shares.remove(&wait(1, ticket));
            assert_eq!(shares.try_add(&wait(1, ticket)), ticket <= share, "ticket {ticket}");
        }
    }

    #[test]
    fn a_new_wait_does_not_displace_one_that_is_between_two_calls() {
        let mut shares = WaitShares::default();
        fill(&mut shares, 1, 1..=HALF);
        shares.remove(&wait(1, 1));
        assert!(shares.try_add(&wait(1, HALF + 1)));
        assert!(shares.try_add(&wait(1, 1)));
        shares.remove(&wait(1, HALF + 1));
        assert!(!shares.try_add(&wait(1, HALF + 1)));
    }

    #[test]
    fn a_client_that_makes_up_early_tickets_leaves_waits_for_others() {
        let mut shares = WaitShares::default();
        fill(&mut shares, 1, (1..=2 * HALF).rev());
        assert!(fill(&mut shares, 2, 1..=2 * HALF) > 1_000);
    }
}
