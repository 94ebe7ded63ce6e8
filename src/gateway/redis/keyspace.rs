//! Counts the keys of each database, for the section `keyspace` of `INFO`.
//!
//! Many clients send `INFO` whenever they connect, and wait for it. So a count runs in the background, ends after
//! [`COUNTING`], and is reused for a while. MD5 spreads keys evenly, so a part of the ring gives a good estimate.
//! A client that asks for the section gets a count that has begun after its command, unless counts are slow.

use crate::core::record::database::{Database, OTHER_DATABASES};
use crate::core::ring::token::Segment;
use crate::location::access::Access;
use crate::location::tasks;
use crate::store::Store;
use futures_util::StreamExt;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// The longest time for which keys are counted.
const COUNTING: Duration = Duration::from_secs(1);

/// The longest wait of a plain `INFO`. It is enough to count a small ring, and to estimate a large one.
const BRIEFLY: Duration = Duration::from_millis(150);

/// A count is reused for this multiple of the time that it took.
const REUSED: u32 = 10;

/// After this time, the first estimate of a new count is better than the last count.
const OUTDATED: Duration = Duration::from_secs(60);

/// A part of the ring gives no estimate if it has fewer keys than this.
const LEAST_SAMPLE: f64 = 1_000.0;

/// The databases that have keys.
type Keyspace = BTreeMap<Database, Keys>;

#[derive(Clone, Copy, Default)]
pub(super) struct Keys {
    pub(super) count: f64,
    pub(super) expiring: f64,
    /// The sum of their times to live.
    pub(super) left_ms: f64,
}

/// See the module's documentation.
#[derive(Clone, Default)]
pub(super) struct KeyCounter(watch::Sender<Counted>);

#[derive(Default)]
struct Counted {
    /// `None` if the last count has failed, or there was none.
    keys: Option<Keyspace>,
    /// How many counts have begun.
    begun: u64,
    /// When the last count ended, and how long it took.
    last: Option<(Instant, Duration)>,
    is_running: bool,
}

impl Counted {
    /// Whether a new count is not worth waiting for.
    fn is_recent_and_slow(&self) -> bool {
        self.last.is_some_and(|(ended, took)| ended.elapsed() < OUTDATED && took > BRIEFLY)
    }
}

/// The keys with a prefix.
struct Count {
    keys: Keyspace,
    /// If not, this is an estimate, and lacks the databases of which too few keys were read.
    is_exact: bool,
}

impl KeyCounter {
    /// The latest count. Starts a new one if that is due. Only a caller that `waits` is sure to get its result.
    pub(super) async fn keys(&self, store: &Store, waits: bool) -> Option<Keyspace> {
        let mut counted = self.0.subscribe();
        let earlier = counted.borrow().begun;
        let is_too_old = |counted: &Counted| {
            let is_reusable = counted.is_recent_and_slow() && counted.keys.is_some();
            waits && counted.begun == earlier && !is_reusable
        };
        let may_begin = counted.wait_for(|counted| !counted.is_running || !is_too_old(counted));
        drop(timeout(2 * COUNTING, may_begin).await);
        let begins = self.0.send_if_modified(|counted| {
            let is_due = counted.last.is_none_or(|(ended, took)| ended.elapsed() >= took * REUSED);
            if counted.is_running || !(is_due || is_too_old(counted)) {
                return false;
            }
            counted.is_running = true;
            counted.begun += 1;
            true
        });
        if begins {
            tasks::spawn(self.clone().refresh(store.clone()));
        }
        let awaited = counted.borrow().begun;
        let is_ready = counted.wait_for(|counted| {
            !counted.is_running || counted.begun > awaited || (!waits && counted.is_recent_and_slow())
        });
        drop(timeout(if waits { 2 * COUNTING } else { BRIEFLY }, is_ready).await);
        self.0.borrow().keys.clone()
    }

    async fn refresh(self, store: Store) {
        let began = Instant::now();
        let counted = |prefix| self.count(&store, prefix, began + COUNTING);
        let (first, others) = tokio::join!(counted(""), counted(OTHER_DATABASES));
        let is_exact = first.is_exact && others.is_exact;
        let keys = Keyspace::from_iter(first.keys.into_iter().chain(others.keys));
        self.0.send_modify(|counted| {
            counted.keys = (is_exact || !keys.is_empty()).then_some(keys);
            counted.last = Some((Instant::now(), began.elapsed()));
            counted.is_running = false;
        });
    }

    /// Counts the keys with a prefix. The count is not exact if the ring is too large for the time, or has no quorum.
    async fn count(&self, store: &Store, prefix: &'static str, deadline: Instant) -> Count {
        let Ok(layout) = store.ring.layout() else { return Count { keys: Keyspace::new(), is_exact: false } };
        let (mut all, mut share, now_ms) =
            (Keyspace::new(), 1.0, store.ring.location().ring_time().clock_ms());
        let counting = async {
            let mut parts = store
                .requests
                .scan_keys(prefix.into(), Segment(0), u64::MAX, deadline, &Access::FULL)
                .await
                .ok()?;
            while let Some(part) = parts.next().await {
                let items = part.ok()?.items;
                for (key, record) in &items {
                    let keys = all.entry(Database::of(key).0).or_default();
                    keys.count += 1.0;
                    keys.expiring += f64::from(record.expires_at_ms.is_some());
                    keys.left_ms +=
                        record.expires_at_ms.map_or(0, |at_ms| at_ms.saturating_sub(now_ms)) as f64;
                }
                // Keys with the prefix of the other databases but without a number are not those of database 0.
                all.retain(|database, _| prefix.is_empty() || *database != Database::default());
                if let Some((key, _)) = items.last() {
                    // On average, half of the last segment was read.
                    share = (f64::from(layout.segment(key).0) + 0.5) / layout.segments.get() as f64;
                }
                let so_far = estimate(&all, share);
                if !so_far.is_empty() && !self.0.borrow().is_recent_and_slow() {
                    self.0.send_modify(|counted| counted.keys.get_or_insert_default().extend(so_far));
                }
            }
            Some(())
        };
        let is_exact = timeout_at(deadline, counting).await == Ok(Some(()));
        Count { keys: if is_exact { all } else { estimate(&all, share) }, is_exact }
    }
}

/// The keys of the ring, from those of a `share` of it.
fn estimate(sample: &Keyspace, share: f64) -> Keyspace {
    let scaled = |Keys { count, expiring, left_ms }| Keys {
        count: count / share,
        expiring: expiring / share,
        left_ms: left_ms / share,
    };
    sample
        .iter()
        .filter(|(_, keys)| keys.count >= LEAST_SAMPLE)
        .map(|(database, keys)| (*database, scaled(*keys)))
        .collect()
}
