//! The options of the cache for frequently read keys.

use super::duration;
use super::setting::size;
use crate::cache::CacheConfig;
use crate::core::record::ttl::Ttl;
use crate::storage::memory_limit::shares;
use clap::Args;
use std::time::Duration;

/// Age and size limits of the cache.
#[derive(Args, Clone, Copy, Debug)]
pub struct Caching {
    /// Maximum age of cached values; 0 disables the cache. It holds keys that are read often. A gate uses it for all reads,
    /// which may then be stale. A node uses it only for those at consistency ONE that it would otherwise send to another
    /// node. [default: 0 for a gate, 1s for a node]
    #[arg(long, value_name = "TIME", env = "THRIFTY_CACHE_TTL", value_parser = ttl)]
    cache_ttl: Option<Duration>,

    /// Memory for that cache: for example 512MiB or 2GB, at least 1MiB. [default: 64MiB, or less if the machine or the
    /// container has less than 2GiB]
    #[arg(long, value_name = "SIZE", env = "THRIFTY_CACHE_SIZE", value_parser = size)]
    cache_size: Option<u64>,
}

impl Caching {
    /// The cache of a node. It serves only reads that accept a stale value, so it is on by default.
    pub fn of_node(self) -> CacheConfig {
        self.with_default_ttl(CacheConfig::default().ttl)
    }

    /// The cache of a gate. Its clients can't say whether they accept a stale value, so it is off by default.
    pub fn of_gate(self) -> CacheConfig {
        self.with_default_ttl(Duration::ZERO)
    }

    fn with_default_ttl(self, default: Duration) -> CacheConfig {
        let bytes = self.cache_size.unwrap_or(shares().read_cache);
        CacheConfig { ttl: self.cache_ttl.unwrap_or(default), bytes, ..CacheConfig::default() }
    }
}

fn ttl(text: &str) -> Result<Duration, String> {
    duration::between(text, Duration::ZERO, Ttl::MOST)
}
