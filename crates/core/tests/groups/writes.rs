//! The writes through a shard. Each holder of the first shard sends one transaction after the other.
//!
//! A transaction must take effect once if it succeeds, and never if it fails for sure. It must not do so after a later
//! one, or after its success.

use crate::store::Store;
use crate::world::{MS, SECOND, Time};
use check::rng::Rng;
use std::collections::BTreeMap;
use std::time::Duration;
use thrifty_core::group::{Attempted, Shard, Then, Writer};
use thrifty_core::ring::token::Segment;
use thrifty_core::transaction::Number;

pub(crate) const SHARD: Shard = Segment(0);

const TIMEOUT: Time = SECOND;

/// The transactions of one holder.
const TRANSACTIONS: usize = 12;

pub(crate) enum Event {
    /// The holder of this token begins a transaction.
    Begin(u64),
    /// It makes an attempt for the transaction at this position.
    Send(usize),
    /// The attempt reaches a node. The flag says whether its holder still waits.
    Arrive(usize, Number, bool),
    Answer(usize, Attempted),
    End(usize, Attempted),
}

#[derive(Default)]
struct Transaction {
    fence: u64,
    effects: usize,
    was_unknown: bool,
    /// Whether its callers know that it has taken effect, or that it never will.
    is_settled: bool,
}

pub(crate) struct Writes {
    rng: Rng,
    /// The writer of each token, and how many transactions it has begun.
    writers: BTreeMap<u64, (Writer, usize)>,
    transactions: Vec<Transaction>,
    /// The token and the position of the last transaction that has taken effect.
    last: (u64, usize),
}

impl Writes {
    pub(crate) fn new(seed: u64) -> Self {
        Writes { rng: Rng::new(!seed), writers: BTreeMap::new(), transactions: Vec::new(), last: (0, 0) }
    }

    /// Returns the events that follow, each with its delay. `is_held` says what the holder of a token believes.
    pub(crate) fn handle(
        &mut self,
        event: Event,
        now: Time,
        store: &mut Store,
        is_held: impl Fn(u64) -> bool,
    ) -> Result<Vec<(Time, Event)>, String> {
        Ok(match event {
            Event::Begin(fence) => {
                let new = || (Writer::new(fence), 0);
                let (writer, begun) = self.writers.entry(fence).or_insert_with(new);
                if *begun == TRANSACTIONS {
                    return Ok(Vec::new());
                }
                *begun += 1;
                writer.begin();
                self.transactions.push(Transaction { fence, ..Transaction::default() });
                vec![(0, Event::Send(self.transactions.len() - 1))]
            }
            Event::Send(at) => self.send(at),
            Event::Arrive(at, number, is_awaited) => {
                let attempted = self.arrive(at, number, store)?;
                Vec::from_iter(is_awaited.then_some((MS, Event::Answer(at, attempted))))
            }
            Event::Answer(at, attempted) => {
                self.transactions[at].was_unknown |= attempted == Attempted::Unknown;
                let is_held = is_held(self.transactions[at].fence);
                let writer = self.writer(at);
                vec![match writer.attempted(attempted, Duration::from_micros(now)) {
                    Then::Repeat if is_held => (100 * MS, Event::Send(at)),
                    Then::Repeat | Then::End => (0, Event::End(at, attempted)),
                }]
            }
            Event::End(at, attempted) => {
                let (it, is_done) = (&mut self.transactions[at], attempted == Attempted::Done);
                it.is_settled = is_done || !it.was_unknown;
                if it.is_settled && is_done != (it.effects > 0) {
                    return Err(format!("a write has ended as {attempted:?}, with {} effects", it.effects));
                }
                vec![(self.rng.below(200 * MS), Event::Begin(it.fence))]
            }
        })
    }

    fn writer(&mut self, at: usize) -> &mut Writer {
        &mut self.writers.get_mut(&self.transactions[at].fence).unwrap().0
    }

    fn send(&mut self, at: usize) -> Vec<(Time, Event)> {
        let number = self.writer(at).number();
        match self.rng.below(12) {
            0 => {
                vec![(MS, Event::Answer(at, self.rng.pick(&[Attempted::Unavailable, Attempted::Exhausted])))]
            }
            1 => vec![(MS, Event::Answer(at, Attempted::Refused))],
            2..5 => {
                // Numbers need no help from time.
                let arrives = self.rng.below(5 * TIMEOUT);
                let breaks = self.rng.pick(&[MS, TIMEOUT]);
                vec![
                    (arrives, Event::Arrive(at, number, false)),
                    (breaks, Event::Answer(at, Attempted::Unknown)),
                ]
            }
            _ => vec![(MS, Event::Arrive(at, number, true))],
        }
    }

    fn arrive(&mut self, at: usize, number: Number, store: &mut Store) -> Result<Attempted, String> {
        let it = &mut self.transactions[at];
        let Some(takes_effect) = store.write(SHARD, it.fence, number) else { return Ok(Attempted::Refused) };
        if takes_effect {
            it.effects += 1;
            if it.effects > 1 {
                return Err("a write has taken effect twice".into());
            }
            if it.is_settled {
                return Err("a write has taken effect after its end".into());
            }
            if std::mem::replace(&mut self.last, (it.fence, at)) > (it.fence, at) {
                return Err("a write has taken effect after a later one".into());
            }
        }
        Ok(Attempted::Done)
    }
}
