//! Decides how many requests the pipelines of a node have in progress together.
//!
//! The fair queue orders requests only after the node has parsed and submitted them. If a thousand connections each
//! submitted hundreds at once, that work alone would delay other clients and gossip for seconds. So a connection has
//! only a few places of its own, and borrows further ones. While a request lacks one, the connection parses no
//! further commands.
//!
//! As with [memory](crate::accounts), a connection leaves as many places free as it and its client have borrowed. So
//! busy clients get similar parts, and a client gains few places by opening more connections.

use crate::quick::QuickMap;

/// A connection may have so many requests in progress without borrowing.
pub(super) const OWN_PLACES: usize = 16;

/// The places that connections can borrow. One client gets half of them, which is enough to keep the node busy.
const LENDABLE: usize = 8192;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Places {
    lent: usize,
    /// The places of each client that has borrowed any.
    by_client: QuickMap<u64, usize>,
}

/// The places that one connection has borrowed.
#[derive(Debug, Default)]
pub struct Loan {
    client: u64,
    places: usize,
}

impl Places {
    /// Changes a loan to the `wanted` number of places, as far as it may grow. Returns how many it has then.
    pub fn resize(&mut self, loan: &mut Loan, client: u64, wanted: usize) -> usize {
        let had = self.take_back(loan);
        let of_client = self.by_client.get(&client).copied().unwrap_or(0);
        // Each place counts three times: for the node, for the client, and for the connection.
        let most = LENDABLE.saturating_sub(self.lent + of_client) / 3;
        *loan = Loan { client, places: wanted.min(most.max(had)) };
        if loan.places > 0 {
            self.lent += loan.places;
            self.by_client.insert(client, of_client + loan.places);
        }
        loan.places
    }

    /// Ends a loan. Returns how many places it had.
    pub fn take_back(&mut self, loan: &mut Loan) -> usize {
        let places = std::mem::take(&mut loan.places);
        self.lent -= places;
        if let Some(rest) = self.by_client.remove(&loan.client).map(|had| had - places).filter(|it| *it > 0) {
            self.by_client.insert(loan.client, rest);
        }
        places
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::pipeline::REQUESTS_AT_ONCE;

    /// The connections of these clients keep asking for all places. In each round, a quarter of their requests end.
    /// Returns their loans, and how many places each has had in all rounds together.
    fn flood(places: &mut Places, clients: &[u64]) -> Vec<(Loan, usize)> {
        let mut loans = Vec::from_iter(clients.iter().map(|_| (Loan::default(), 0)));
        for _ in 0..200 {
            for ((loan, sum), client) in loans.iter_mut().zip(clients) {
                places.resize(loan, *client, loan.places * 3 / 4);
                *sum += places.resize(loan, *client, REQUESTS_AT_ONCE);
                assert!(places.lent <= LENDABLE);
            }
        }
        loans
    }

    #[test]
    fn busy_clients_get_similar_parts_over_time() {
        let loans = flood(&mut Places::default(), &Vec::from_iter(0..200));
        let sums = || loans.iter().map(|(_, sum)| *sum);
        let (least, most) = (sums().min().unwrap(), sums().max().unwrap());
        assert!(most < 2 * least, "{least} and {most}");
    }

    #[test]
    fn client_with_many_connections_leaves_a_whole_pipeline_to_the_next_one() {
        let mut places = Places::default();
        flood(&mut places, &[1; 1000]);
        assert_eq!(places.resize(&mut Loan::default(), 2, REQUESTS_AT_ONCE), REQUESTS_AT_ONCE);
    }

    #[test]
    fn loan_keeps_its_places_when_others_have_borrowed_the_rest() {
        let (mut places, mut first) = (Places::default(), Loan::default());
        assert_eq!(places.resize(&mut first, 0, 400), 400);
        flood(&mut places, &Vec::from_iter(1..200));
        assert_eq!(places.resize(&mut first, 0, 500), 400);
    }

    #[test]
    fn all_places_come_back_even_after_a_login() {
        let mut places = Places::default();
        for (mut loan, _) in flood(&mut places, &[1, 1, 2, 3]) {
            places.resize(&mut loan, 4, 10);
            places.take_back(&mut loan);
        }
        assert_eq!((places.lent, places.by_client.len()), (0, 0));
    }
}
