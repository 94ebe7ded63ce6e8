//! What the orchestrator of a transaction asks of the leader of a key.

use crate::record::{Record, Version};
use std::time::Duration;

/// How long a silent orchestrator keeps the keys for which other requests wait.
pub(crate) const LEASE: Duration = Duration::from_millis(150);

/// The timeout of a step or a write that no client's deadline limits.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// The value in the reply to a [`Step::Abort`] that has waited for the memory which its attempt has lacked.
pub(crate) const HAS_WAITED: &[u8] = &[1];

/// One step of an attempt. `Lock` is routed like any request. The others go to the node that has answered it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Lock the key, and hold it. The reply has the version of the lock, and the key's record.
    Lock(LockStep),
    /// Confirm that the lock of this version has lasted, and stop holding the key unless it has an intent.
    Release(Version),
    /// Write an intent for this record, which has the version of the lock.
    Propose(Record),
    /// Write this decision, which has the version of the lock, and stop holding its key.
    Commit(Record),
    /// The attempt has committed: replace the intent, and stop holding the key.
    Finish,
    /// The attempt goes on. This is about all its keys on the node. The value of the reply has
    /// [numbers of keys](LockStep::position), each in 4 bytes.
    Keep {
        /// Whether it gives up the keys for which older transactions wait. The reply then names all keys that it
        /// has lost here. Otherwise it names those for which requests wait, whose intents are replaced first.
        yields: bool,
    },
    /// The attempt will never commit: restore all its keys on the node. If it has lacked memory there, the reply waits
    /// until that is free.
    Abort,
}

/// See [`Step::Lock`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockStep {
    /// When the transaction began. It is the same in all attempts, and the older transaction gets a key first.
    pub age: Version,
    /// The number of the key in the attempt.
    pub position: u32,
    /// How many stamps it reserves, from 1 to [`MAX_MEMBERS`](super::MAX_MEMBERS). All are above the version of the
    /// key's record, and the last one is that of the lock.
    pub stamps: u16,
    /// Whether the reply needs the value.
    pub needs_value: bool,
}

impl Step {
    /// The size of its value.
    pub fn bytes(&self) -> usize {
        match self {
            Step::Propose(record) | Step::Commit(record) => record.value_bytes(),
            _ => 0,
        }
    }
}
