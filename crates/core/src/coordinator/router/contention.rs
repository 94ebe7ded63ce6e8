//! Contention: transactions that would only wait for a busy key do so here, where that costs other clients nothing.
//!
//! The attempts for one key run one after the other. If hundreds of them began at once, they would fill the limit of the
//! fair queue and the orchestrator's pool, and keep out those on other keys. So a key is *busy* while a batch of this
//! node uses it. Further transactions wait in its queue, without locks, and at no cost in the fair queue. When the key is
//! free, its queue has its *turn*, and becomes the next [batch](super::batches).
//!
//! A transaction waits for one key. It then begins even if another of its keys is busy. Such transactions could keep that
//! key busy for ever, so its own queue also has a turn whenever [`MAX_PASSED`] batches have ended.
//!
//! A key is *slow* if a batch has gone on without it. Its transactions wait in its queue, and make no other key busy
//! until their batch has ended. So they delay only each other.

use crate::coordinator::round_robin::RoundRobin;
use crate::coordinator::{Request, RequestId};
use crate::mutants::{Mutant, planted};
use crate::ring::token::Token;
use crate::transaction::MAX_SHARED_KEYS;
use foldhash::fast::FixedState;
use slotmap::{SecondaryMap, SlotMap};
use std::collections::{HashMap, VecDeque};

/// The most batches that use a key before its queue has a turn.
const MAX_PASSED: usize = 4;

slotmap::new_key_type! {
    struct BatchId;
}

/// The keys that the transactions of this node's clients use.
#[derive(Debug)]
pub(super) struct Contention {
    keys: HashMap<Token, Key, FixedState>,
    batches: SlotMap<BatchId, Running>,
    batch_of: SecondaryMap<RequestId, BatchId>,
    /// The keys whose queues may have a turn at the end of this step.
    due: VecDeque<Token>,
}

#[derive(Debug, Default)]
struct Key {
    /// The number of batches that use it.
    running: usize,
    /// How many have ended since one has taken a transaction from the queue.
    passed: usize,
    is_slow: bool,
    /// Some of these may have ended.
    waiting: RoundRobin<RequestId>,
}

/// A batch in progress.
#[derive(Debug)]
struct Running {
    tokens: Vec<Token>,
    /// The number of its members that have not left.
    members: usize,
    is_for_slow_key: bool,
}

/// The keys that a transaction counts for. A large one may wait for seconds in its pool, which must not hold up small
/// ones. So its first keys count under other names.
pub(super) fn tokens(transaction: &Request) -> impl Iterator<Item = Token> {
    let is_large = transaction.keys().nth(MAX_SHARED_KEYS).is_some();
    let first = transaction.keys().take(MAX_SHARED_KEYS);
    first.map(move |(_, token, _)| if is_large { Token(!token.0) } else { token })
}

impl Contention {
    pub(super) fn new(hasher: FixedState) -> Self {
        Contention {
            keys: HashMap::with_hasher(hasher),
            batches: SlotMap::with_key(),
            batch_of: SecondaryMap::new(),
            due: VecDeque::new(),
        }
    }

    /// The key for which a transaction has to wait, if there is one.
    pub(super) fn busy_key(&self, transaction: &Request) -> Option<Token> {
        self.slow_key(transaction).or_else(|| tokens(transaction).find(|token| self.keys.contains_key(token)))
    }

    pub(super) fn slow_key(&self, transaction: &Request) -> Option<Token> {
        tokens(transaction).find(|token| self.is_slow(*token))
    }

    pub(super) fn is_slow(&self, token: Token) -> bool {
        self.keys.get(&token).is_some_and(|key| key.is_slow)
    }

    pub(super) fn mark_slow(&mut self, token: Token) {
        self.keys.entry(token).or_default().is_slow = true;
        self.due.push_back(token);
    }

    /// The queue of a key, for a transaction that begins to wait.
    pub(super) fn queue(&mut self, token: Token) -> &mut RoundRobin<RequestId> {
        self.due.push_back(token);
        &mut self.keys.entry(token).or_default().waiting
    }

    /// Takes the next transaction from the queue of a key, if it `may_leave`.
    pub(super) fn pop_if(
        &mut self,
        token: Token,
        may_leave: impl FnOnce(&RequestId) -> bool,
    ) -> Option<RequestId> {
        let key = self.keys.get_mut(&token)?;
        let id = key.waiting.pop_if(may_leave)?;
        key.passed = 0;
        Some(id)
    }

    /// The next key whose queue has its turn. It forgets the keys that are free and have no queue.
    pub(super) fn next_turn(&mut self) -> Option<Token> {
        while let Some(&token) = self.due.front() {
            let is_ignored = planted(Mutant::ContentionIgnored);
            match self.keys.get(&token) {
                Some(key) if key.waiting.is_empty() && key.running == 0 => _ = self.keys.remove(&token),
                Some(key) if key.waiting.is_empty() => {}
                Some(key) if key.running == 0 || key.passed >= MAX_PASSED || is_ignored => {
                    return Some(token);
                }
                _ => {}
            }
            self.due.pop_front();
        }
        None
    }

    /// Makes these keys busy until all members have left.
    pub(super) fn begin(&mut self, members: &[RequestId], tokens: Vec<Token>, is_for_slow_key: bool) {
        for token in &tokens {
            self.keys.entry(*token).or_default().running += 1;
        }
        let batch = self.batches.insert(Running { tokens, members: members.len(), is_for_slow_key });
        for id in members {
            self.batch_of.insert(*id, batch);
        }
    }

    /// Takes a transaction out of its batch, if it has one.
    pub(super) fn leave(&mut self, id: RequestId) {
        let Some(batch) = self.batch_of.remove(id) else { return };
        self.batches[batch].members -= 1;
        if self.batches[batch].members > 0 {
            return;
        }
        let Some(Running { tokens, is_for_slow_key, .. }) = self.batches.remove(batch) else { return };
        for token in tokens {
            let key = self.keys.entry(token).or_default();
            key.running -= 1;
            key.passed += 1;
            key.is_slow &= !is_for_slow_key;
            self.due.push_back(token);
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check<W>(&self, cx: &crate::coordinator::context::Context<W>) -> Result<(), &'static str> {
        use crate::testing::ensure;
        let members: usize = self.batches.values().map(|batch| batch.members).sum();
        let in_progress = self.batch_of.keys().filter(|id| cx.requests.contains_key(*id));
        ensure(in_progress.count() == members, "a batch counts its members")?;
        let uses: usize = self.batches.values().map(|batch| batch.tokens.len()).sum();
        ensure(self.keys.values().map(|key| key.running).sum::<usize>() == uses, "each use of a key counts")?;
        ensure(self.keys.values().all(|key| key.running > 0), "no transaction waits for a key that is free")
    }
}
