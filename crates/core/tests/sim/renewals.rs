//! Values that are renewed and read in their last moment. The [history](crate::history) finds a value that was both
//! read as expired and renewed. In the other runs, two requests seldom meet so close to an expiry.

use crate::client::{Command, Wish, choose};
use crate::cluster::Cluster;
use crate::env::{Event, MS, Micros};
use crate::schedule::Schedule;
use crate::setting;
use check::rng::Rng;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::quorum::Consistency;

/// How long a value lives.
const TTL_MS: u64 = 150;

/// How many values of a key expire in one run.
const ROUNDS: usize = 20;

/// Requests arrive at most this long before or after the expiry, and packets are late by up to so much.
const LAST_MOMENT: Micros = 20 * MS;

impl Cluster {
    /// Writes a key again and again, and sends a renewal and some reads while each value expires. They go to any owner.
    fn renew_late(&mut self, key: usize, luck: &mut Rng) -> Result<(), String> {
        let plan = &mut self.env.plan;
        (plan.direct, plan.late, plan.lateness) = (1000, 300, LAST_MOMENT);
        for _ in 0..ROUNDS {
            let begins = self.env.now + TTL_MS * MS;
            self.request_at(begins, Wish::Put, key)?;
            let earliest = begins + TTL_MS * MS - LAST_MOMENT;
            let wishes = [Wish::PutIf, Wish::Get, Wish::Get];
            let mut requests = wishes.map(|wish| (earliest + luck.below(2 * LAST_MOMENT), wish));
            requests.sort_by_key(|(at, _)| *at);
            requests.into_iter().try_for_each(|(at, wish)| self.request_at(at, wish, key))?;
        }
        Ok(())
    }

    fn request_at(&mut self, at: Micros, wish: Wish, key: usize) -> Result<(), String> {
        let (number, ttl, consistency) = (self.env.fresh(), Ttl::from_ms(TTL_MS).ok(), Consistency::Quorum);
        // This event does nothing, but the time stops at it.
        self.env.after(at.saturating_sub(self.env.now), Event::GivenUp(number));
        self.run_until_checking(1, |cluster| cluster.env.now >= at)?;
        let running = self.running();
        if let Some(node) = choose(&mut self.env, &running) {
            self.submit(
                node,
                Command { number, key, wish, ttl, consistency, fallback: false, patience: 300 * MS },
            );
        }
        Ok(())
    }
}

/// The first of these seeds that fails.
fn first_failure(first: u64, many: u64) -> Option<(u64, String)> {
    (first..first + many).find_map(|seed| {
        let (strikes, clients) = (Some(Vec::new()), Some(Vec::new()));
        let schedule = Schedule { calm: vec!["skew"], strikes, clients, ..Schedule::of(seed) };
        Some((seed, Cluster::new(&schedule, false).renew_late(0, &mut Rng::new(seed)).err()?))
    })
}

#[test]
fn a_value_is_either_renewed_or_read_as_expired() {
    assert_eq!(first_failure(setting("THRIFTY_SIM_FIRST_SEED", 0), crate::seeds()), None);
}

#[test]
fn an_expiry_that_no_entry_has_is_caught() {
    plant(Some(Mutant::ExpiryUnlogged));
    let failure = first_failure(0, setting("THRIFTY_SIM_MUTANT_SEEDS", 3_000));
    plant(None);
    let (seed, _) = failure.expect("some seed fails");
    assert_eq!(first_failure(seed, 1), None, "the seed fails without the bug");
}
