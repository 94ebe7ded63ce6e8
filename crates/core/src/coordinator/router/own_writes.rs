//! Lets reads at ONE see what was written through the same node.
//!
//! A write at QUORUM is acknowledged when most owners have it. A read at ONE may then ask an owner that doesn't have it
//! yet. So each node remembers the versions that were lately written through it. If a read at ONE returns an older
//! version, the node reads from a quorum instead. If that fails, the client gets what the first read has found.

use super::Router;
use crate::coordinator::context::{Pending, ReplyTo, Written};
use crate::coordinator::{Failure, Operation, Reply, RequestKind};
use crate::record::Version;
use crate::request::quorum::Consistency;
use crate::ring::node::Moment;
use crate::ring::token::Token;
use foldhash::fast::FixedState;
use std::collections::HashMap;
use std::sync::Arc;

/// The number of writes that are remembered: about those of one second. A new write replaces an older one.
const SLOTS: u64 = 14_000;

/// So many writes get their slots together, so that the processor waits for the memory of several at once.
const TOGETHER: usize = 1024;

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct OwnWrites {
    by_slot: HashMap<u16, Written, FixedState>,
    /// The writes that have no slots yet, see [`TOGETHER`].
    latest: Vec<Written>,
}

/// A read at ONE that has missed a write, while it asks a quorum.
#[derive(Debug)]
pub(super) struct Reread {
    found: Result<Box<Reply>, Failure>,
    missed: Version,
}

fn slot(token: Token) -> u16 {
    (token.0 as u64 % SLOTS) as u16
}

impl OwnWrites {
    pub(super) fn new(hasher: FixedState) -> Self {
        OwnWrites { by_slot: HashMap::with_hasher(hasher), latest: Vec::new() }
    }

    /// Records a write that was acknowledged through this node, or that a quorum found the key absent.
    fn remember(&mut self, token: Token, version: Version, may_be_absent: bool) {
        self.latest.push(Written { token, version, may_be_absent });
        if self.latest.len() == TOGETHER {
            self.give_slots();
        }
    }

    fn give_slots(&mut self) {
        for written in self.latest.drain(..) {
            let known = self.by_slot.entry(slot(written.token)).or_insert(written);
            if known.token != written.token || known.version <= written.version {
                *known = written;
            }
        }
    }

    /// The version that was written through this node, if a read missed it. `found` is the version that the read
    /// returned, or `None` for "no such key".
    fn missed(&mut self, token: Token, found: Option<Version>) -> Option<Version> {
        self.give_slots();
        let known = self.by_slot.get(&slot(token)).filter(|known| known.token == token)?;
        found.map_or(!known.may_be_absent, |found| found < known.version).then_some(known.version)
    }

    /// The result for the client of a request; `None` if it is a read that has to be routed again, to ask a quorum.
    pub(super) fn unless_stale<W>(
        &mut self,
        pending: &mut Pending<W>,
        result: Result<Box<Reply>, Failure>,
        now: Moment,
    ) -> Option<Result<Box<Reply>, Failure>> {
        let (request, token) = (&pending.request, pending.request.token);
        if let Some(reread) = pending.router.reread.take() {
            Arc::make_mut(&mut pending.request).consistency = Consistency::One;
            if result == Err(Failure::NotFound) {
                // The key was deleted or has expired since. The next read at ONE need not ask a quorum again.
                self.remember(token, reread.missed, true);
            }
            return Some(if matches!(result, Ok(_) | Err(Failure::NotFound)) {
                result
            } else {
                reread.found
            });
        }
        let reads_at_one = request.consistency == Consistency::One && request.operation == Operation::Get;
        let missed = match &result {
            _ if pending.is_routed || !matches!(pending.reply_to, ReplyTo::Waiter(_)) => None,
            Ok(reply) if !request.reads() && reply.version != Version::ABSENT => {
                self.remember(token, reply.version, reply.kind == RequestKind::Delete);
                None
            }
            Ok(reply) if reads_at_one => self.missed(token, Some(reply.version)),
            Err(Failure::NotFound) if reads_at_one => self.missed(token, None),
            _ => None,
        };
        let Some(missed) = missed else { return Some(result) };
        pending.router.reread = Some(Box::new(Reread { found: result, missed }));
        let request = Arc::make_mut(&mut pending.request);
        (request.consistency, request.fallback_to_one) = (Consistency::Quorum, false);
        pending.deadline = now + pending.deadline.saturating_sub(now) / 2;
        None
    }
}

impl<W> Router<W> {
    /// Records a write of a transaction that this node orchestrates.
    pub(crate) fn wrote(&mut self, Written { token, version, may_be_absent }: Written) {
        self.own_writes.remember(token, version, may_be_absent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Token = Token(1);

    fn version(hlc: u64) -> Version {
        Version { hlc, node: 1 }
    }

    #[test]
    fn a_read_that_brings_something_older_missed_a_write() {
        let mut writes = OwnWrites::new(FixedState::default());
        assert_eq!(writes.missed(KEY, None), None);
        writes.remember(KEY, version(5), false);
        assert_eq!(writes.missed(KEY, None), Some(version(5)));
        assert_eq!(writes.missed(KEY, Some(version(4))), Some(version(5)));
        assert_eq!(writes.missed(KEY, Some(version(5))), None);
        assert_eq!(writes.missed(KEY, Some(version(6))), None, "of another writer");
        assert_eq!(writes.missed(Token(1 + u128::from(SLOTS)), None), None);
    }

    #[test]
    fn many_writes_of_another_key_push_out_nothing() {
        let mut writes = OwnWrites::new(FixedState::default());
        writes.remember(KEY, version(5), false);
        (0..2 * SLOTS).for_each(|hlc| writes.remember(Token(2), version(hlc), false));
        assert!(writes.latest.len() < TOGETHER);
        assert_eq!(writes.missed(KEY, None), Some(version(5)));
    }

    #[test]
    fn a_key_that_was_deleted_may_be_absent_but_not_older() {
        let mut writes = OwnWrites::new(FixedState::default());
        writes.remember(KEY, version(5), true);
        assert_eq!(writes.missed(KEY, None), None);
        assert_eq!(writes.missed(KEY, Some(version(4))), Some(version(5)));
        // The answer to an older write arrives late.
        writes.remember(KEY, version(3), false);
        assert_eq!(writes.missed(KEY, None), None);
    }
}
