//! A cache for frequently read keys. It serves reads at `ONE` from memory, without asking an owner of the key.
//! Frontends use it, and nodes that would otherwise forward a read.
//!
//! **Staleness.** A cached value was current, as far as reads at `ONE` are, at some moment within the last `ttl`. Its
//! age counts from the start of the read that loaded it, not from the end. If a frontend reads through nodes that have
//! caches, too, their `ttl` adds to its own.
//!
//! **Expiry.** The cache never returns a value after its expiry. A node judges that by the ring's time. Other programs
//! use their machine's clock: if it is slow, they may get an expired value until that is `ttl` old.
//!
//! **Changes.** A writer announces a change with [`Cache::changing`]. Reads after the end of the change see the new
//! value, because the cache drops every value whose read began before that. [`Cache::transact`] and [`Cache::commit`]
//! do this for all keys that a transaction writes.
//!
//! **Loads.** If several callers read the same key at once, the cache loads it only once. A caller that waits for the
//! load of another one reads for itself if that load fails, is cancelled, or takes longer than `ttl`. If the key
//! doesn't exist, the waiting callers learn that, but the cache doesn't remember it. An error goes only to the caller
//! whose load failed.
//!
//! **Size.** The memory is limited. At the limit, the cache keeps the values that are read most often (TinyLFU
//! eviction). So keys that are read only once don't evict those that are read again.
//!
//! ```no_run
//! # async fn example(client: thrifty::client::Client) -> Result<(), thrifty::client::ClientError> {
//! use thrifty::cache::{Cache, CacheConfig};
//!
//! let (cache, key) = (Cache::new(CacheConfig::default()), bytes::Bytes::from("a"));
//! let found = cache.get(&key, client.get(key.clone())).await?; // the client should read at ONE
//! let changing = cache.changing(&key);
//! client.put(key.clone(), "apple").await?;
//! drop(changing);
//! # Ok(())
//! # }
//! ```

use crate::client::{Client, Found, OperationResult, TransactError, Transaction, TransactionHandle};
use bytes::Bytes;
use moka::sync::Cache as Kept;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use thrifty_core::request::quorum::Consistency;
use tokio::sync::watch;
use tokio::time::Instant;

/// The approximate memory per entry, in addition to the bytes of the key and value.
const OVERHEAD: usize = 256;

/// The longest lifetime of an entry, whatever the configuration says.
const LONGEST: Duration = Duration::from_secs(365 * 86_400);

/// The most keys whose reads are counted.
const COUNTED: u64 = 10_000;

/// The limits of a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheConfig {
    /// The maximum age of a value; zero disables the cache.
    pub ttl: Duration,
    /// The memory limit, in bytes.
    pub bytes: u64,
    /// How many reads of a key it takes until its value is cached; 1 = the first read is enough. The count starts again
    /// if the key is changed through this cache, or is not read for ten times `ttl`.
    pub often: u32,
}

impl Default for CacheConfig {
    fn default() -> Self {
        CacheConfig { ttl: Duration::from_secs(1), bytes: 64 << 20, often: 1 }
    }
}

/// The hits and misses of a cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct CacheUse {
    /// Reads that were answered from the cache, or by the load of another caller.
    pub hits: u64,
    /// All other reads.
    pub misses: u64,
}

#[derive(Clone)]
struct Value {
    found: Found,
    began: Instant,
}

/// The result of a load; `None` while it is in progress.
type LoadResult = Option<Option<Found>>;

struct Load {
    number: u64,
    began: Instant,
    result: watch::Receiver<LoadResult>,
}

/// A cache of values; see the module's documentation.
pub struct Cache {
    ttl: Duration,
    often: u32,
    clock: Box<dyn Fn() -> Option<u64> + Send + Sync>,
    kept: Kept<Bytes, Value>,
    /// How often each key was read; used only if `often` is more than 1.
    reads: Kept<Bytes, Arc<AtomicU32>>,
    /// The loads in progress whose results may be cached and shared. A change of the key removes its load.
    loads: Mutex<HashMap<Bytes, Load>>,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl std::fmt::Debug for Cache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cache").field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

impl Cache {
    /// An empty cache.
    #[expect(
        clippy::disallowed_methods,
        reason = "this cache is in a client; that of a node has `with_clock`"
    )]
    pub fn new(config: CacheConfig) -> Self {
        Cache::with_clock(config, || {
            SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()
        })
    }

    /// An empty cache whose values expire by this clock, in milliseconds since 1970. While the clock doesn't know the
    /// time, each read of a value with an expiry loads it.
    #[doc(hidden)]
    pub fn with_clock(config: CacheConfig, clock: impl Fn() -> Option<u64> + Send + Sync + 'static) -> Self {
        let weight = |key: &Bytes, value: &Value| {
            let found = &value.found;
            let bytes = key.len() + found.value.len() + found.content_type.len() + OVERHEAD;
            u32::try_from(bytes).unwrap_or(u32::MAX)
        };
        let ttl = config.ttl.min(LONGEST);
        let kept = Kept::builder().max_capacity(config.bytes).weigher(weight).time_to_live(ttl);
        let reads = Kept::builder().max_capacity(COUNTED).time_to_idle(ttl.saturating_mul(10).min(LONGEST));
        Cache {
            ttl: config.ttl,
            often: config.often,
            clock: Box::new(clock),
            kept: kept.build(),
            reads: reads.build(),
            loads: Mutex::default(),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }

    /// Whether the cache is enabled.
    #[doc(hidden)]
    pub fn is_on(&self) -> bool {
        !self.ttl.is_zero()
    }

    /// The hits and misses so far; `None` if the cache is disabled.
    #[doc(hidden)]
    pub fn used(&self) -> Option<CacheUse> {
        let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
        self.is_on().then(|| CacheUse { hits: count(&self.hits), misses: count(&self.misses) })
    }

    /// The value under a key: the cached one, or else the result of `load`, which is polled only if it is needed.
    pub async fn get<E>(
        &self,
        key: &Bytes,
        load: impl Future<Output = Result<Option<Found>, E>>,
    ) -> Result<Option<Found>, E> {
        match self.kept(key) {
            Some(found) => Ok(Some(found)),
            None => self.load(key, load).await,
        }
    }

    /// The cached value of a key, if it is neither too old nor expired.
    #[doc(hidden)]
    pub fn kept(&self, key: &Bytes) -> Option<Found> {
        if !self.is_on() {
            return None;
        }
        let Value { found, began } = self.kept.get(key)?;
        self.count(key);
        (self.is_fresh(began) && self.is_unexpired(&found)).then(|| {
            self.hits.fetch_add(1, Ordering::Relaxed);
            found
        })
    }

    /// Loads the value of a key that is not cached, or waits for the load of another caller.
    #[doc(hidden)]
    pub async fn load<E>(
        &self,
        key: &Bytes,
        load: impl Future<Output = Result<Option<Found>, E>>,
    ) -> Result<Option<Found>, E> {
        if !self.is_on() {
            return load.await;
        }
        let is_common = self.count(key);
        match self.begin(key) {
            Ok(loading) => {
                let loaded = load.await;
                if let Ok(found) = &loaded {
                    loading.end(found, is_common);
                }
                loaded
            }
            Err((began, mut result)) => {
                // After this time, the result of that load would be too old to use.
                let end = began.checked_add(self.ttl).unwrap_or(began);
                let result = tokio::time::timeout_at(end, result.wait_for(Option::is_some)).await;
                match result.map(|result| result.map(|result| result.clone())) {
                    Ok(Ok(Some(found)))
                        if self.is_fresh(began) && found.iter().all(|it| self.is_unexpired(it)) =>
                    {
                        self.hits.fetch_add(1, Ordering::Relaxed);
                        Ok(found)
                    }
                    _ => {
                        self.misses.fetch_add(1, Ordering::Relaxed);
                        load.await
                    }
                }
            }
        }
    }

    /// Announces a change of a key. The change ends when the returned value is dropped.
    pub fn changing<'a>(&'a self, key: &'a Bytes) -> Changing<'a> {
        self.forget(key);
        Changing { cache: self, key }
    }

    /// Like [`Client::transact`], and drops the cached values of the keys that it writes. Its reads bypass the cache.
    pub async fn transact<'c, T, E: From<TransactError>, F: Future<Output = Result<T, E>>>(
        &self,
        client: &'c Client,
        function: impl FnMut(TransactionHandle<'c>) -> F,
    ) -> Result<T, E> {
        let mut changing = ChangingKeys { cache: self, keys: Vec::new() };
        client.transact_announcing(function, |transaction| changing.add(transaction)).await
    }

    /// Like [`Client::commit`], and drops the cached values of the keys that it writes.
    pub async fn commit(
        &self,
        client: &Client,
        transaction: Transaction,
    ) -> Result<Vec<OperationResult>, TransactError> {
        let mut changing = ChangingKeys { cache: self, keys: Vec::new() };
        changing.add(&transaction);
        client.commit(transaction).await
    }

    /// Drops the cached value of a key after a change. Loads in progress won't be cached or shared any more.
    #[doc(hidden)]
    pub fn forget(&self, key: &Bytes) {
        if self.is_in_use() {
            let mut loads = self.loads();
            loads.remove(key);
            self.kept.invalidate(key);
            self.reads.invalidate(key);
        }
    }

    /// Whether any key was read. Until then the cache is empty, and writes need not take its lock.
    #[doc(hidden)]
    pub fn is_in_use(&self) -> bool {
        self.misses.load(Ordering::Acquire) > 0
    }

    /// Counts a read of a key. Returns whether the key is read often enough to be cached.
    fn count(&self, key: &Bytes) -> bool {
        let so_far = || self.reads.get_with_by_ref(key, Arc::default).fetch_add(1, Ordering::Relaxed);
        self.often <= 1 || so_far().saturating_add(1) >= self.often
    }

    /// Registers a load of a key. If another caller is loading it already, returns when that load began, and a channel
    /// for its result.
    fn begin(&self, key: &Bytes) -> Result<Loading<'_>, (Instant, watch::Receiver<LoadResult>)> {
        let mut loads = self.loads();
        if let Some(load) = loads.get(key) {
            return Err((load.began, load.result.clone()));
        }
        let number = self.misses.fetch_add(1, Ordering::AcqRel);
        let (sender, result) = watch::channel(None);
        let (key, began) = (Bytes::copy_from_slice(key), Instant::now());
        loads.insert(key.clone(), Load { number, began, result });
        Ok(Loading { cache: self, key, number, began, sender })
    }

    fn loads(&self) -> MutexGuard<'_, HashMap<Bytes, Load>> {
        self.loads.lock()
    }

    fn is_fresh(&self, began: Instant) -> bool {
        began.elapsed() < self.ttl
    }

    fn is_unexpired(&self, found: &Found) -> bool {
        found.expires_at_ms.is_none_or(|at_ms| (self.clock)().is_some_and(|now_ms| now_ms < at_ms))
    }
}

/// See [`Cache::changing`].
#[derive(Debug)]
pub struct Changing<'a> {
    cache: &'a Cache,
    key: &'a Bytes,
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.cache.forget(self.key);
    }
}

/// Like [`Changing`], for the keys that transactions write.
struct ChangingKeys<'a> {
    cache: &'a Cache,
    keys: Vec<Bytes>,
}

impl ChangingKeys<'_> {
    fn add(&mut self, transaction: &Transaction) {
        self.keys.extend(transaction.written_keys().cloned().inspect(|key| self.cache.forget(key)));
    }
}

impl Drop for ChangingKeys<'_> {
    fn drop(&mut self) {
        self.keys.iter().for_each(|key| self.cache.forget(key));
    }
}

/// A registered load. It ends when this is dropped.
struct Loading<'a> {
    cache: &'a Cache,
    key: Bytes,
    number: u64,
    began: Instant,
    sender: watch::Sender<LoadResult>,
}

impl Loading<'_> {
    /// Shares the result with the waiting callers. Caches it if the key is read often and has not changed meanwhile.
    fn end(self, found: &Option<Found>, is_common: bool) {
        // This copies the value, because the original bytes would keep the whole received frame in memory.
        let found = found.as_ref().map(|found| Found {
            value: Bytes::copy_from_slice(&found.value),
            consistency: Consistency::One,
            ..found.clone()
        });
        self.sender.send_replace(Some(found.clone()));
        let is_wanted = is_common && self.cache.is_fresh(self.began);
        let Some(found) = found.filter(|it| is_wanted && self.cache.is_unexpired(it)) else { return };
        let loads = self.cache.loads();
        if loads.get(&self.key).is_some_and(|load| load.number == self.number) {
            self.cache.kept.insert(self.key.clone(), Value { found, began: self.began });
            drop(loads);
            // Evict at once, so that the cache doesn't exceed its limit.
            self.cache.kept.run_pending_tasks();
        }
    }
}

impl Drop for Loading<'_> {
    fn drop(&mut self) {
        let mut loads = self.cache.loads();
        if loads.get(&self.key).is_some_and(|load| load.number == self.number) {
            loads.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests;
