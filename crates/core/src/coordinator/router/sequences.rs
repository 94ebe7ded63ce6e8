//! Sequences: the commands of one Redis connection keep their order for each key.
//!
//! The requests of a sequence for one key form a chain. Each is routed when the one before it has ended. A transaction
//! is in the chains of all its keys. It may begin earlier, in one [batch](super::batches) with all that it waits for.

use super::RouterPlace;
use crate::coordinator::RequestId;
use crate::coordinator::context::{Context, Due, Pending, Place};
use crate::mutants::{Mutant, planted};
use crate::ring::token::Token;
use foldhash::fast::FixedState;
use smallvec::SmallVec;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Sequences {
    /// The last request of each chain.
    last: HashMap<Chain, RequestId, FixedState>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Chain {
    sequence: u64,
    token: Token,
}

/// Where a request is in its sequence.
#[derive(Debug, Default)]
pub(super) struct Position {
    sequence: Option<u64>,
    /// The next request in each of its chains.
    next: SmallVec<RequestId, 1>,
    /// The number of its chains in which an earlier request has not ended.
    earlier: u32,
}

impl Sequences {
    pub(super) fn new(hasher: FixedState) -> Self {
        Sequences { last: HashMap::with_hasher(hasher) }
    }

    /// Adds a request to a sequence. Returns whether it may begin at once.
    pub(super) fn join<W>(&mut self, id: RequestId, sequence: u64, cx: &mut Context<W>) -> bool {
        if planted(Mutant::SequenceIgnored) {
            return true;
        }
        let mut before = SmallVec::<RequestId, 1>::new();
        for (_, token, _) in cx.requests[id].request.keys() {
            if let Some(last) = self.last.insert(Chain { sequence, token }, id).filter(|it| *it != id) {
                before.push(last);
            }
        }
        before.iter().for_each(|last| cx.requests[*last].router.position.next.push(id));
        let earlier = before.len() as u32;
        cx.requests[id].router.position =
            Position { sequence: Some(sequence), earlier, next: SmallVec::new() };
        earlier == 0
    }

    /// Takes out a request that has ended, and lets the next ones begin.
    pub(super) fn leave<W>(&mut self, id: RequestId, pending: &mut Pending<W>, cx: &mut Context<W>) {
        let Some(sequence) = pending.router.position.sequence else { return };
        for (_, token, _) in pending.request.keys() {
            if let Entry::Occupied(last) = self.last.entry(Chain { sequence, token })
                && *last.get() == id
            {
                last.remove();
            }
        }
        pending.router.position.release_next(cx);
    }

    /// Keeps the position of a request for one key that has got this new id.
    pub(super) fn renamed<W>(&mut self, id: RequestId, pending: &Pending<W>) {
        if let Position { sequence: Some(sequence), next, .. } = &pending.router.position
            && next.is_empty()
        {
            self.last.insert(Chain { sequence: *sequence, token: pending.request.token }, id);
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check<W>(&self, cx: &Context<W>) -> Result<(), &'static str> {
        use crate::testing::ensure;
        let mut earlier = std::collections::BTreeMap::<RequestId, u32>::new();
        for next in cx.requests.values().flat_map(|pending| &pending.router.position.next) {
            *earlier.entry(*next).or_default() += 1;
        }
        for (id, pending) in &cx.requests {
            let count = earlier.remove(&id).unwrap_or(0);
            let waits = pending.place == Place::Router(RouterPlace::Sequence);
            ensure(
                pending.router.position.earlier == count,
                "a request counts those before it in its sequence",
            )?;
            let is_in_batch =
                matches!(pending.place, Place::Orchestrator(_) | Place::Router(RouterPlace::SavedTime(_)))
                    && pending.is_admitted_transaction();
            ensure(waits == (count > 0) || is_in_batch, "it begins when those have ended")?;
        }
        ensure(earlier.is_empty(), "no request ends before an earlier one of its sequence")?;
        ensure(
            self.last.values().all(|id| cx.requests.contains_key(*id)),
            "a sequence that has ended is forgotten",
        )
    }
}

impl Position {
    /// The requests that wait for this one, once for each chain in which they do.
    pub(super) fn next(&self) -> &[RequestId] {
        &self.next
    }

    /// The number of its chains in which it waits for another request.
    pub(super) fn earlier(&self) -> u32 {
        self.earlier
    }

    /// Lets the next requests stop waiting for this one.
    pub(super) fn release_next<W>(&mut self, cx: &mut Context<W>) {
        for id in std::mem::take(&mut self.next) {
            let next = &mut cx.requests[id];
            next.router.position.earlier -= 1;
            if next.router.position.earlier == 0 && next.place == Place::Router(RouterPlace::Sequence) {
                cx.due.push_back(Due::Start(id));
            }
        }
    }
}

impl<W> Pending<W> {
    /// See [`Submitted::sequence`](crate::coordinator::Submitted::sequence).
    pub(crate) fn sequence(&self) -> Option<u64> {
        self.router.position.sequence
    }
}
