//! Decides how many requests the pipelines of a node have in progress together.
//!
//! The fair queue orders requests only after the node has parsed and submitted them. If a thousand connections each
//! submitted hundreds at once, that work alone would delay other clients and gossip for seconds. So a connection has
//! only a few *credits* of its own, one for each request, and borrows further ones. While a request lacks one, the
//! connection parses no further commands.
//!
//! As with [memory](thrifty_core::accounts), a connection leaves as many credits free as it and its client have borrowed. So
//! busy clients get similar parts, and a client gains few credits by opening more connections.

use thrifty_core::quick::QuickMap;

/// A connection may have so many requests in progress without borrowing.
pub(super) const OWN_CREDITS: usize = 16;

/// The credits that connections can borrow. One client gets half of them, which is enough to keep the node busy.
const LENDABLE: usize = 8192;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Credits {
    lent: usize,
    /// The credits of each client that has borrowed any.
    by_client: QuickMap<u64, usize>,
}

/// The credits that one connection has borrowed.
#[derive(Debug, Default)]
pub struct Loan {
    client: u64,
    credits: usize,
}

impl Credits {
    /// Changes a loan to the `wanted` number of credits, as far as it may grow. Returns how many it has then.
    pub fn resize(&mut self, loan: &mut Loan, client: u64, wanted: usize) -> usize {
        let had = self.take_back(loan);
        let of_client = self.by_client.get(&client).copied().unwrap_or(0);
        // Each credit counts three times: for the node, for the client, and for the connection.
        let most = LENDABLE.saturating_sub(self.lent + of_client) / 3;
        *loan = Loan { client, credits: wanted.min(most.max(had)) };
        if loan.credits > 0 {
            self.lent += loan.credits;
            self.by_client.insert(client, of_client + loan.credits);
        }
        loan.credits
    }

    /// Ends a loan. Returns how many credits it had.
    pub fn take_back(&mut self, loan: &mut Loan) -> usize {
        let credits = std::mem::take(&mut loan.credits);
        self.lent -= credits;
        if let Some(rest) = self.by_client.remove(&loan.client).map(|had| had - credits).filter(|it| *it > 0)
        {
            self.by_client.insert(loan.client, rest);
        }
        credits
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipeline::REQUESTS_AT_ONCE;

    /// The connections of these clients keep asking for all credits. In each round, a quarter of their requests end.
    /// Returns their loans, and how many credits each has had in all rounds together.
    fn flood(credits: &mut Credits, clients: &[u64]) -> Vec<(Loan, usize)> {
        let mut loans = Vec::from_iter(clients.iter().map(|_| (Loan::default(), 0)));
        for _ in 0..200 {
            for ((loan, sum), client) in loans.iter_mut().zip(clients) {
                credits.resize(loan, *client, loan.credits * 3 / 4);
                *sum += credits.resize(loan, *client, REQUESTS_AT_ONCE);
                assert!(credits.lent <= LENDABLE);
            }
        }
        loans
    }

    #[test]
    fn busy_clients_get_similar_parts_over_time() {
        let loans = flood(&mut Credits::default(), &Vec::from_iter(0..200));
        let sums = || loans.iter().map(|(_, sum)| *sum);
        let (least, most) = (sums().min().unwrap(), sums().max().unwrap());
        assert!(most < 2 * least, "{least} and {most}");
    }

    #[test]
    fn client_with_many_connections_leaves_a_whole_pipeline_to_the_next_one() {
        let mut credits = Credits::default();
        flood(&mut credits, &[1; 1000]);
        assert_eq!(credits.resize(&mut Loan::default(), 2, REQUESTS_AT_ONCE), REQUESTS_AT_ONCE);
    }

    #[test]
    fn loan_keeps_its_credits_when_others_have_borrowed_the_rest() {
        let (mut credits, mut first) = (Credits::default(), Loan::default());
        assert_eq!(credits.resize(&mut first, 0, 400), 400);
        flood(&mut credits, &Vec::from_iter(1..200));
        assert_eq!(credits.resize(&mut first, 0, 500), 400);
    }

    #[test]
    fn all_credits_come_back_even_after_a_login() {
        let mut credits = Credits::default();
        for (mut loan, _) in flood(&mut credits, &[1, 1, 2, 3]) {
            credits.resize(&mut loan, 4, 10);
            credits.take_back(&mut loan);
        }
        assert_eq!((credits.lent, credits.by_client.len()), (0, 0));
    }
}
