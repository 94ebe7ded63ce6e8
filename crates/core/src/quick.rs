//! Hash tables for keys that the node makes itself, such as slots, and for entries that last as long as a request.
//!
//! The tables of records use SipHash instead, because clients choose their keys and have time to study them.

use foldhash::fast::{FixedState, FoldHasher};
use std::hash::{BuildHasher, RandomState};

/// A hash table with a [`Quick`] hasher. No result may depend on its order.
pub type QuickMap<K, V> = std::collections::HashMap<K, V, Quick>;

/// The same for a set.
pub type QuickSet<K> = std::collections::HashSet<K, Quick>;

/// A fast hasher. Each one takes a secret from the standard library's maps.
#[derive(Clone, Debug)]
pub struct Quick(FixedState);

impl Default for Quick {
    fn default() -> Self {
        Quick(FixedState::with_seed(RandomState::new().hash_one(())))
    }
}

impl BuildHasher for Quick {
    type Hasher = FoldHasher<'static>;

    #[inline]
    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}
