//! What holds between the parts of a coordinator after each step. The simulator and the tests check it.

use super::rounds::Task;
use super::turns::Turn;
use super::{Coordinator, Place, RequestId};
use crate::ring::token::Token;
use crate::testing::ensure;
use std::collections::{BTreeMap, BTreeSet};

impl<W> Coordinator<W> {
    /// Returns the first invariant that doesn't hold. It looks at all requests, so servers don't call it.
    pub fn check(&self) -> Result<(), &'static str> {
        ensure(
            self.events.is_empty() && self.due.is_empty() && self.actions.is_empty(),
            "a step leaves nothing to do",
        )?;
        self.check_sequences()?;
        self.admission.check(self.requests.values().filter_map(|pending| pending.permit.as_ref()))?;

        let in_rounds: BTreeSet<_> =
            self.rounds.values().flat_map(|round| &round.requests).copied().collect();
        let has_round = |(id, _)| in_rounds.contains(&id);
        ensure(self.at(Place::Round).all(has_round), "a request that waits for its round has one")?;

        let writes = self.rounds.values().filter(|round| matches!(round.task, Task::Held(_)));
        self.holds.check(writes.map(|round| round.token).collect())?;

        let of_rounds = self.rounds.values().filter_map(|round| Some((round.token, round.turn?)));
        let mut running = BTreeMap::<Token, Vec<Turn>>::new();
        for (token, turn) in of_rounds.chain(self.holds.tokens().map(|token| (token, Turn::Write))) {
            running.entry(token).or_default().push(turn);
        }
        self.turns.check(&running, self.at(Place::Turn).collect())
    }

    /// The requests that wait at a place, with their keys.
    fn at(&self, place: Place) -> impl Iterator<Item = (RequestId, Token)> {
        self.requests.iter().filter(move |(_, it)| it.place == place).map(|(id, it)| (id, it.request.token))
    }

    fn check_sequences(&self) -> Result<(), &'static str> {
        let mut earlier = BTreeMap::<RequestId, u32>::new();
        for next in self.requests.values().flat_map(|pending| &pending.next) {
            *earlier.entry(*next).or_default() += 1;
        }
        for (id, pending) in &self.requests {
            let count = earlier.remove(&id).unwrap_or(0);
            ensure(pending.earlier == count, "a request counts those before it in its sequence")?;
            ensure((pending.place == Place::Follows) == (count > 0), "it begins when those have ended")?;
        }
        ensure(earlier.is_empty(), "no request ends before an earlier one of its sequence")?;
        let is_pending = |id: &RequestId| self.requests.contains_key(*id);
        ensure(self.last_in_sequence.values().all(is_pending), "a sequence that has ended is forgotten")
    }
}
