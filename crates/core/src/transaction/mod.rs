//! Transactions: conditions, reads and writes of any keys, which take effect at one moment or not at all.
//!
//! The node that has the client *orchestrates* the transaction. It asks the leader of each key for [steps](Step). The
//! logs know nothing of transactions. An *attempt* has four rounds:
//!
//! 1. *Lock* all keys, and the key of the attempt's [decision](crate::record::intent). Each leader then *holds* its key
//!    in its memory, so other writes wait. The orchestrator reads the ring's time, and judges the transaction.
//! 2. *Write* an intent for each key that changes. That fails if the key has changed since its lock. The attempt is then
//!    aborted, and nothing was done.
//! 3. *Confirm* that each key is still as the attempt has found or left it. A single intent needs no confirmation.
//! 4. *Commit*: write the decision, and reply.
//!
//! The transaction takes effect between its last intent and its first confirmation. After the reply, the leaders replace
//! the intents by their new contents. The orchestrator then deletes the decision.
//!
//! Reads don't see locks. So even a single change needs an intent, which keeps them out until the commit.
//!
//! A request that finds an intent *settles* the key: it reads the decision, and writes what the intent stands for. A
//! read of a missing decision stores that it is aborted, so an attempt that has not committed by then never will. A
//! decision may also be missing because it was deleted. But then the key has a newer record, and the write fails. A plain
//! write replaces an intent without looking, and counts as coming after the transaction.
//!
//! Transactions that wait at one node for the same key run as a *batch*: one attempt locks the keys of all its *members*,
//! judges them in order, and commits once. Any other transaction is a batch of one.
//!
//! The program of an [open](Transaction::is_open) transaction may meet further keys. Its attempt then keeps its locks,
//! locks those keys, too, and judges again.
//!
//! This module has what a transaction consists of. In the [coordinator](crate::coordinator), the `orchestrator` drives
//! it, and the [executor](crate::executor) of each key holds that key for it.

mod number;
mod step;

pub use number::{Number, Verdict};
pub(crate) use step::{HAS_WAITED, LEASE, STEP_TIMEOUT};
pub use step::{LockStep, Step};

use crate::record::database::is_internal;
use crate::record::wall::Time;
use crate::record::{MAX_STORED_BYTES, Record, Version};
use crate::request::change::{Change, Condition, Edit};
use crate::ring::token::Token;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The most keys of a transaction. Its decision has 8 bytes for each.
pub const MAX_KEYS: usize = 1 << 18;

const _: () = assert!(8 * MAX_KEYS <= MAX_STORED_BYTES);

/// The most transactions in a batch. Each of its locks reserves a stamp for each of them.
pub const MAX_MEMBERS: usize = 256;

/// A transaction with more keys is *large*. It shares no batch, and has a pool of its own in the orchestrator.
pub(crate) const MAX_SHARED_KEYS: usize = 32;

/// About the memory that a key takes in a transaction, beside its name.
pub const KEY_BYTES: usize = 256;

/// The most runs of one program. A script needs another one for each key whose name it reads from the last one.
pub const MAX_RUNS: usize = 32;

/// The most bytes of values that a transaction looks at, if it only reads.
pub const MAX_READ_BYTES: usize = 32 << 20;

/// The same if it may write. Even a new expiry needs the value.
pub const MAX_USED_BYTES: usize = 256 << 20;

/// The most bytes that one program adds to the values of its keys. It is twice what its commands can carry, but a short
/// command can make a large value.
pub const MAX_GROWTH_BYTES: usize = 64 << 20;

/// The most bytes of values that the gets of a transaction return. They have to fit into one message.
pub const MAX_RETURNED_BYTES: usize = (4 << 20) - (64 << 10);

/// One thing that a transaction does with a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Item {
    /// The transaction fails unless this holds.
    Require(Condition),
    /// The transaction fails unless the key has this value.
    RequireValue(Bytes),
    /// Returns the value.
    Get,
    /// The transaction fails unless this change can be made.
    Change(Change),
}

/// What a transaction may do with a key. It is known before the key is locked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Whether it may change the key.
    pub writes: bool,
    /// Whether it looks at the value that the key has. If not, the value seems to be empty.
    pub needs_value: bool,
}

impl Usage {
    /// What a transaction may do that has both of these uses.
    pub fn with(self, other: Usage) -> Usage {
        Usage { writes: self.writes || other.writes, needs_value: self.needs_value || other.needs_value }
    }
}

/// A key of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Key {
    /// The key.
    pub key: Bytes,
    /// [`Token::of`] the key.
    pub token: Token,
    /// What the transaction may do with it.
    pub usage: Usage,
    /// The part of that which scripts may do although they don't declare the key.
    pub undeclared: Option<Usage>,
    /// Whether all its items are conditions on its value.
    pub is_only_compared: bool,
}

/// A request for several keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transaction {
    keys: Vec<Key>,
    items: Vec<(usize, Item)>,
    program: Option<Bytes>,
    number: Option<Number>,
    bytes: usize,
    is_internal: bool,
    is_open: bool,
    hides_roots: bool,
}

/// A program of a transaction, with all that it is judged by. The node runs it.
#[derive(Clone, Debug)]
pub struct Program {
    /// Commands or scripts of Redis. The core doesn't look into them.
    pub text: Bytes,
    /// The keys of the transaction, each with its record if it has a value.
    pub keys: Vec<(Bytes, Option<Record>)>,
    /// Those among them that scripts may use without declaring them.
    pub undeclared: Vec<(Bytes, Usage)>,
    /// The ring's time after the last of them was locked.
    pub time: Time,
    /// The time that scripts are told. It is the same in all runs of an attempt, because they may name keys after it.
    pub shown_time: Time,
    /// Its random numbers follow from this, which stays the same for that reason, too.
    pub seed: u64,
}

/// What a [`Program`] has done.
#[derive(Clone, Debug, Default)]
pub struct Ran {
    /// What it has returned.
    pub output: Bytes,
    /// How it changes each of its keys: by a put or a delete, because only the program still has the old values.
    pub edits: Vec<Option<Edit>>,
    /// The keys that it has used although it was not given them for that. If there are any, its edits never take effect.
    pub missed: Vec<(Bytes, Usage)>,
}

impl Key {
    fn unused(key: Bytes) -> Self {
        let token = Token::of(&key);
        Key { key, token, usage: Usage::default(), undeclared: None, is_only_compared: false }
    }
}

impl Item {
    fn usage(&self) -> Usage {
        let needs_value = matches!(
            self,
            Item::RequireValue(_)
                | Item::Get
                | Item::Change(Change { edit: Edit::Increment { .. } | Edit::Touch(_), .. })
        );
        Usage { writes: matches!(self, Item::Change(_)), needs_value }
    }

    fn bytes(&self) -> usize {
        match self {
            Item::RequireValue(value) | Item::Change(Change { edit: Edit::Put { value, .. }, .. }) => {
                value.len()
            }
            _ => 0,
        }
    }
}

impl Transaction {
    /// A transaction of these items, in order.
    pub fn of(items: Vec<(Bytes, Item)>) -> Self {
        Transaction::new(items, None, [])
    }

    /// The same, followed by a program that uses these keys.
    pub fn with_program(
        items: Vec<(Bytes, Item)>,
        program: Bytes,
        keys: impl IntoIterator<Item = (Bytes, Usage)>,
    ) -> Self {
        Transaction::new(items, Some(program), keys)
    }

    /// A transaction of these items that takes effect at most once. None of them uses the key of its `receipt`.
    pub(crate) fn numbered(items: Vec<(Bytes, Item)>, number: Number, receipt: Bytes) -> Self {
        let usage = Usage { writes: true, needs_value: true };
        Transaction { number: Some(number), ..Transaction::new(items, None, [(receipt, usage)]) }
    }

    fn new(
        items: Vec<(Bytes, Item)>,
        program: Option<Bytes>,
        other_keys: impl IntoIterator<Item = (Bytes, Usage)>,
    ) -> Self {
        let (mut keys, mut numbers) = (Vec::<Key>::new(), BTreeMap::new());
        let mut add = |key: Bytes, usage: Usage, is_only_compared| {
            let number = *numbers.entry(key.clone()).or_insert_with(|| {
                keys.push(Key { is_only_compared, ..Key::unused(key) });
                keys.len() - 1
            });
            keys[number].usage = keys[number].usage.with(usage);
            keys[number].is_only_compared &= is_only_compared;
            number
        };
        let numbered = |(key, item): (Bytes, Item)| {
            (add(key, item.usage(), matches!(item, Item::RequireValue(_))), item)
        };
        let items: Vec<_> = items.into_iter().map(numbered).collect();
        other_keys.into_iter().for_each(|(key, usage)| _ = add(key, usage, false));
        let sizes = keys.iter().map(|key| key.key.len()).chain(items.iter().map(|(_, item)| item.bytes()));
        let bytes = sizes.chain(program.as_ref().map(Bytes::len)).sum();
        let is_internal = keys.iter().all(|key| is_internal(&key.key));
        Transaction {
            keys,
            items,
            program,
            number: None,
            bytes,
            is_internal,
            is_open: false,
            hides_roots: false,
        }
    }

    /// Makes it [open](Transaction::is_open), unless it only reads: then it has no locks to keep.
    pub fn opened(self) -> Self {
        let is_open = self.written().next().is_some();
        Transaction { is_open, is_internal: self.is_internal && !is_open, ..self }
    }

    /// Says that its client gets each [tree](crate::tree) as one value. Its gets then count with the size of that value,
    /// and it fails before any change if a tree is too large for one.
    pub fn hide_roots(&mut self) {
        self.hides_roots = true;
    }

    /// See [`Transaction::hide_roots`].
    pub(crate) fn hides_roots(&self) -> bool {
        self.hides_roots
    }

    /// Replaces the condition at this position by one on the version of its key.
    pub fn require_version(&mut self, position: usize, version: Version) {
        self.items[position].1 = Item::Require(Condition::Version(version));
    }

    /// Lets its scripts use these keys without declaring them. Its present keys keep their numbers. Returns whether
    /// that has allowed anything new.
    pub fn allow(&mut self, undeclared: impl IntoIterator<Item = (Bytes, Usage)>) -> bool {
        let mut numbers: BTreeMap<Bytes, usize> =
            self.keys.iter().map(|key| key.key.clone()).zip(0..).collect();
        let mut has_changed = false;
        for (name, usage) in undeclared {
            let number = *numbers.entry(name.clone()).or_insert(self.keys.len());
            if number == self.keys.len() {
                self.bytes += name.len();
                self.is_internal &= is_internal(&name);
                self.keys.push(Key::unused(name));
            }
            let key = &mut self.keys[number];
            let allowed = Some(usage.with(key.undeclared.unwrap_or_default()));
            has_changed |= allowed != key.undeclared;
            key.undeclared = allowed;
            key.usage = key.usage.with(usage);
            key.is_only_compared = false;
        }
        has_changed
    }

    /// Whether its attempts lock the further keys that its program meets. A
    /// [sequence](crate::coordinator::Submitted::sequence) keeps no order for those keys. So every other request of its
    /// sequence that is in progress with it has to be linked to it by the keys that they name.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Whether all its keys are thrifty's own, as when a group renews its leases. These are read only at QUORUM.
    pub fn is_internal(&self) -> bool {
        self.is_internal
    }

    /// Lets it count as internal or not, whatever its keys are.
    #[cfg(any(test, feature = "testing"))]
    pub fn as_if_internal(self, is_internal: bool) -> Self {
        Transaction { is_internal: is_internal && !self.is_open, ..self }
    }

    /// Its keys. Each is there once.
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// Its items in order, each with the number of its key.
    pub fn items(&self) -> &[(usize, Item)] {
        &self.items
    }

    /// The keys that it may change.
    pub fn written(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter().filter(|key| key.usage.writes)
    }

    /// Its [`Number`], if it has one. Its last key then has the receipt.
    pub fn number(&self) -> Option<Number> {
        self.number
    }

    /// Its program, if it has one.
    pub fn program(&self) -> Option<&Bytes> {
        self.program.as_ref()
    }

    /// The size of its keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
