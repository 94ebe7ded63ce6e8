use super::*;
use futures_util::future::join_all;
use futures_util::poll;
use std::cell::Cell;
use std::pin::pin;
use thrifty_core::record::Version;
use tokio::sync::oneshot;
use tokio::time::{advance, sleep};

/// Much longer than any test takes. Tests that depend on time advance a paused clock.
const TTL: Duration = Duration::from_secs(3600);

fn cache() -> Cache {
    Cache::new(CacheConfig { ttl: TTL, bytes: 1 << 20, often: 1 })
}

fn found(value: &str) -> Option<Found> {
    Some(Found {
        value: Bytes::copy_from_slice(value.as_bytes()),
        version: Version { hlc: 1, node: 1 },
        content_type: String::new(),
        expires_at_ms: None,
        consistency: Consistency::One,
    })
}

/// Reads a key through the cache while its owner has the value `owner`.
async fn get(cache: &Cache, key: &'static str, owner: &str) -> String {
    let got = cache.get(&key.into(), async { Ok::<_, !>(found(owner)) }).await.unwrap();
    String::from_utf8(got.unwrap().value.to_vec()).unwrap()
}

fn used(cache: &Cache) -> (u64, u64) {
    let CacheUse { hits, misses } = cache.used().unwrap();
    (hits, misses)
}

#[tokio::test(start_paused = true)]
async fn the_age_of_a_value_counts_from_the_start_of_its_load() {
    let cache = cache();
    let slow = async {
        sleep(TTL * 3 / 4).await;
        Ok::<_, !>(found("old"))
    };
    assert_eq!(cache.get(&"k".into(), slow).await.unwrap().unwrap().value, "old");
    advance(TTL / 4 - Duration::from_millis(1)).await;
    assert_eq!(get(&cache, "k", "new").await, "old");
    advance(Duration::from_millis(1)).await;
    assert_eq!(get(&cache, "k", "new").await, "new");
    assert_eq!(get(&cache, "k", "newer").await, "new");
    assert_eq!(used(&cache), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn the_result_of_a_load_that_takes_longer_than_the_ttl_is_not_shared() {
    let cache = cache();
    let key = Bytes::from("k");
    let slow = async {
        sleep(TTL).await;
        Ok::<_, !>(found("old"))
    };
    let mut first = pin!(cache.get(&key, slow));
    assert!(poll!(&mut first).is_pending());
    let other = get(&cache, "k", "new");
    let (first, other) = futures_util::future::join(first, other).await;
    assert_eq!((first.unwrap().unwrap().value, other.as_str()), ("old".into(), "new"));
    assert_eq!(get(&cache, "k", "newer").await, "newer");
}

#[tokio::test]
async fn concurrent_reads_share_one_load_even_if_the_key_does_not_exist() {
    let cache = cache();
    let key = Bytes::from("k");
    for (what, loads_then) in [(found("v"), 1), (None, 2)] {
        let loads = Cell::new(0);
        let load = || async {
            loads.set(loads.get() + 1);
            tokio::task::yield_now().await;
            Ok::<_, !>(what.clone())
        };
        let all = join_all((0..100).map(|_| cache.get(&key, load()))).await;
        let value = |found: Option<Found>| found.map(|found| found.value);
        assert!(all.into_iter().all(|got| value(got.unwrap()) == value(what.clone())));
        assert_eq!(loads.get(), 1);
        // The cache doesn't remember that a key doesn't exist.
        cache.get(&key, load()).await.unwrap();
        assert_eq!(loads.get(), loads_then);
        cache.forget(&key);
    }
}

#[tokio::test]
async fn a_caller_reads_for_itself_if_the_load_that_it_waits_for_fails_or_is_cancelled() {
    let cache = cache();
    let key = Bytes::from("k");
    for fails in [true, false] {
        let (end, ended) = oneshot::channel::<()>();
        let mut first = Box::pin(cache.get(&key, async {
            ended.await.unwrap();
            Err("no owner is up")
        }));
        assert!(poll!(&mut first).is_pending());
        let mut other = pin!(cache.get(&key, async { Ok::<_, !>(found("v")) }));
        assert!(poll!(&mut other).is_pending());
        if fails {
            end.send(()).unwrap();
            assert_eq!(first.await.unwrap_err(), "no owner is up");
        } else {
            drop(first);
        }
        assert_eq!(other.await.unwrap().unwrap().value, "v");
        assert!(cache.kept(&key).is_none(), "the second read is not cached");
        assert!(cache.loads().is_empty());
    }
}

#[tokio::test]
async fn a_value_is_not_cached_if_its_load_began_before_the_end_of_a_change() {
    let cache = cache();
    let key = Bytes::from("k");
    let load_while = async |change: &dyn Fn()| {
        let (end, ended) = oneshot::channel::<()>();
        let mut load = pin!(cache.get(&key, async {
            ended.await.unwrap();
            Ok::<_, !>(found("old"))
        }));
        assert!(poll!(&mut load).is_pending());
        change();
        end.send(()).unwrap();
        assert_eq!(load.await.unwrap().unwrap().value, "old");
    };
    // The load begins before the change and ends after it.
    load_while(&|| drop(cache.changing(&key))).await;
    assert_eq!(get(&cache, "k", "new").await, "new");
    // The load begins and ends during the change.
    let changing = cache.changing(&key);
    load_while(&|| {}).await;
    drop(changing);
    assert_eq!(get(&cache, "k", "newer").await, "newer");
    let changing = cache.changing(&key);
    assert_eq!(get(&cache, "k", "newest").await, "newest", "nothing from before the change");
    drop(changing);
    // A read after the change doesn't wait for a load that began before it.
    let mut before = pin!(cache.get(&key, std::future::pending::<Result<Option<Found>, !>>()));
    assert!(poll!(&mut before).is_pending());
    drop(cache.changing(&key));
    assert_eq!(get(&cache, "k", "after").await, "after");
    assert_eq!(get(&cache, "k", "later").await, "after");
    assert!(cache.loads().is_empty());
}

#[tokio::test]
async fn a_value_is_not_returned_after_its_expiry() {
    let cache = cache();
    let expires = |at_ms| found("v").map(|found| Found { expires_at_ms: Some(at_ms), ..found });
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    for (expires_at_ms, kept) in [(now_ms, false), (now_ms + 3_600_000, true), (u64::MAX, true)] {
        let key = Bytes::from(expires_at_ms.to_string());
        cache.get(&key, async { Ok::<_, !>(expires(expires_at_ms)) }).await.unwrap();
        assert_eq!(cache.kept(&key).is_some(), kept, "{expires_at_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_given_clock_decides_whether_a_value_is_kept_or_shared() {
    for (now_ms, expected) in [(Some(6), "old"), (Some(7), "new"), (None, "new")] {
        let cache = Cache::with_clock(CacheConfig { ttl: TTL, ..CacheConfig::default() }, move || now_ms);
        let key = Bytes::from("k");
        let slow = cache.get(&key, async {
            sleep(TTL / 2).await;
            Ok::<_, !>(found("old").map(|found| Found { expires_at_ms: Some(7), ..found }))
        });
        let (_, shared) = tokio::join!(slow, get(&cache, "k", "new"));
        assert_eq!([shared, get(&cache, "k", "new").await], [expected; 2], "{now_ms:?}");
    }
}

#[tokio::test]
async fn without_a_ttl_every_read_loads_the_value() {
    let cache = Cache::new(CacheConfig { ttl: Duration::ZERO, ..CacheConfig::default() });
    assert_eq!(get(&cache, "k", "old").await, "old");
    assert_eq!(get(&cache, "k", "new").await, "new");
    assert_eq!((cache.used(), cache.is_on()), (None, false));
}

#[tokio::test]
async fn keys_that_are_read_once_do_not_evict_those_that_are_read_again() {
    let value = "v".repeat(1000);
    let key = |kind: &str, number: usize| Bytes::from(format!("{kind} {number}"));
    // Enough for about a hundred values.
    let most = 100 * (1000 + OVERHEAD as u64 + 10);
    let cache = Cache::new(CacheConfig { ttl: TTL, bytes: most, often: 1 });
    let read = async |key: Bytes| cache.get(&key, async { Ok::<_, !>(found(&value)) }).await.unwrap();
    for number in 0..20_000 {
        read(key("once", number)).await;
        if number % 4 == 0 {
            read(key("again", number / 4 % 50)).await;
        }
        assert!(cache.kept.weighted_size() <= most, "{} bytes", cache.kept.weighted_size());
    }
    let kept = (0..50).filter(|number| cache.kept(&key("again", *number)).is_some()).count();
    assert!(kept >= 45, "{kept} of 50");
    // A value that is larger than the whole cache is returned, but not cached.
    let large = Bytes::from("large");
    let load = async { Ok::<_, !>(found(&"v".repeat(most as usize))) };
    assert!(cache.get(&large, load).await.unwrap().is_some());
    assert!(cache.kept(&large).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_value_is_cached_only_after_the_configured_number_of_reads() {
    let cache = Cache::new(CacheConfig { ttl: TTL, bytes: 1 << 20, often: 3 });
    assert_eq!(get(&cache, "k", "1").await, "1");
    assert_eq!(get(&cache, "k", "2").await, "2");
    assert_eq!(get(&cache, "k", "3").await, "3");
    assert_eq!(get(&cache, "k", "4").await, "3");
    assert_eq!(get(&cache, "other", "4").await, "4");
    cache.forget(&"k".into());
    assert_eq!(get(&cache, "k", "5").await, "5");
    assert_eq!(get(&cache, "k", "6").await, "6");
    assert_eq!(used(&cache), (1, 6));
}
