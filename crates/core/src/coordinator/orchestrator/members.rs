//! The members of a batch, and the keys that they use together.

use crate::coordinator::RequestId;
use crate::mutants::{Mutant, planted};
use crate::ring::token::Token;
use crate::transaction::{Key, Transaction};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A transaction in a batch.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) id: RequestId,
    /// It has the further keys that its program has met.
    pub(super) transaction: Arc<Transaction>,
    pub(super) sequence: Option<u64>,
    /// See [`Program::seed`](crate::transaction::Program::seed).
    pub(super) seed: u64,
    /// For each of its keys, the number of that in the batch.
    pub(super) numbers: Vec<usize>,
}

/// A key of a batch.
#[derive(Debug)]
pub(super) struct SharedKey {
    pub(super) key: Bytes,
    pub(super) token: Token,
    pub(super) needs_value: bool,
    /// The number of members that use it. It stays in the batch when they have left.
    pub(super) users: usize,
}

/// See the module's documentation. The keys of the first member have the same numbers as in its transaction.
#[derive(Debug)]
pub(super) struct Members {
    all: Vec<Member>,
    keys: Vec<SharedKey>,
    /// The numbers of the first keys. A batch of one needs none, unless it gets further keys.
    numbers: BTreeMap<Bytes, usize>,
}

impl SharedKey {
    fn of(key: &Key) -> Self {
        SharedKey { key: key.key.clone(), token: key.token, needs_value: false, users: 0 }
    }
}

impl Members {
    /// Numbers the keys of these members.
    pub(super) fn new(all: Vec<Member>) -> Self {
        let mut members = Members { all, keys: Vec::new(), numbers: BTreeMap::new() };
        for at in 0..members.all.len() {
            members.add_keys(at);
        }
        members
    }

    pub(super) fn all(&self) -> &[Member] {
        &self.all
    }

    pub(super) fn keys(&self) -> &[SharedKey] {
        &self.keys
    }

    /// The members for which this holds.
    pub(super) fn select(&self, is_it: impl Fn(&Member) -> bool) -> BTreeSet<RequestId> {
        self.all.iter().filter(|member| is_it(member)).map(|member| member.id).collect()
    }

    /// The members that use the key with this number.
    pub(super) fn users(&self, number: usize) -> BTreeSet<RequestId> {
        self.select(|member| member.numbers.contains(&number))
    }

    /// Gives the member at this position a transaction with further keys.
    pub(super) fn extend(&mut self, at: usize, transaction: Arc<Transaction>) {
        self.all[at].transaction = transaction;
        self.add_keys(at);
    }

    /// Takes out these members, and the later ones of their sequences, which must not overtake them. Returns all of
    /// them in their order.
    pub(super) fn remove(&mut self, leaving: &BTreeSet<RequestId>) -> Vec<RequestId> {
        let mut sequences = BTreeSet::new();
        let leaves = |member: &mut Member| {
            let mut follows = member.sequence.is_some_and(|sequence| sequences.contains(&sequence));
            if planted(Mutant::SuccessorStaysInBatch) {
                follows = false;
            }
            let leaves = follows || leaving.contains(&member.id);
            if leaves {
                sequences.extend(member.sequence);
            }
            leaves
        };
        let left: Vec<Member> = self.all.extract_if(.., leaves).collect();
        for number in left.iter().flat_map(|member| &member.numbers) {
            self.keys[*number].users -= 1;
        }
        left.iter().map(|member| member.id).collect()
    }

    /// Numbers the keys of a member that have no numbers yet, and notes how it uses all of them.
    fn add_keys(&mut self, at: usize) {
        let transaction = self.all[at].transaction.clone();
        let are_all_new = self.keys.is_empty();
        for (index, key) in transaction.keys().iter().enumerate() {
            if index == self.all[at].numbers.len() {
                let number = if are_all_new { self.keys.len() } else { self.number_of(key) };
                if number == self.keys.len() {
                    self.keys.push(SharedKey::of(key));
                }
                self.keys[number].users += 1;
                self.all[at].numbers.push(number);
            }
            self.keys[self.all[at].numbers[index]].needs_value |= key.usage.needs_value;
        }
    }

    /// The number of a key; the next one if it is new.
    fn number_of(&mut self, key: &Key) -> usize {
        for number in self.numbers.len()..self.keys.len() {
            self.numbers.insert(self.keys[number].key.clone(), number);
        }
        self.numbers.get(&key.key).copied().unwrap_or(self.keys.len())
    }
}
