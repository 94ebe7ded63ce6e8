//! Transactions through the Rust client, and a large one of Redis. With five nodes, none of them owns all keys.

use crate::redis::{Reply, ask, command, connect, exchange};
use crate::rig::{story, until};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;
use thrifty::cache::{Cache, CacheConfig};
use thrifty::client::{Event, Found, OperationResult};
use thrifty::core::record::MAX_VALUE_BYTES;
use thrifty::core::record::ttl::Ttl;
use thrifty::{Client, ClientConfig, ClientError, KeyCondition, TransactError, Transaction};

fn text(found: Option<Found>) -> String {
    found.map_or("-".into(), |found| String::from_utf8(found.value.into()).unwrap())
}

fn number(found: Option<Found>) -> i64 {
    text(found).parse().unwrap_or(0)
}

/// The values of these keys as of one moment, with `-` for none.
async fn values(client: &Client, keys: &[&'static str]) -> String {
    let found = client.get_many(keys.iter().copied()).await.unwrap();
    found.into_iter().map(text).collect::<Vec<_>>().join(" ")
}

/// Runs the cases on one ring, because five nodes take long to start.
#[test]
fn transactions_work_on_five_nodes() {
    story(async |rig| {
        let config = ClientConfig { timeout: Duration::from_secs(20), ..ClientConfig::default() };
        let client = &Arc::new(rig.client_with(&rig.ring_of(5).await, config).await);
        operations_run_in_order(client).await;
        a_failed_condition_names_its_key_and_nothing_is_done(client).await;
        too_many_keys_are_refused_with_the_limit(client).await;
        a_function_sees_its_own_writes(client).await;
        a_function_that_fails_writes_nothing(client).await;
        contradicting_reads_never_reach_the_caller(client).await;
        readers_see_the_same_sum_during_transfers(client).await;
        the_largest_values_replace_each_other(client).await;
        a_former_holder_cannot_write(client).await;
        the_cache_forgets_written_keys(client).await;
    });
}

async fn operations_run_in_order(client: &Client) {
    use OperationResult::{Got, Incremented, Written};
    let first = Transaction::new().get("a").put("a", "1").increment("a", 2, None).put("b", "x").put("c", "y");
    let results = client.commit(first.delete("c").touch("b", "1h".parse().ok()).get("b")).await.unwrap();
    let [Got(None), Written(_), Incremented(3, a), .., Got(Some(b))] = &results[..] else {
        panic!("{results:?}")
    };
    assert!(b.value == "x" && b.expires_at_ms.is_some());
    assert_eq!(client.get("a").await.unwrap().unwrap().version, a.version);
    assert_eq!(values(client, &["c", "a", "b", "a"]).await, "- 3 x 3");
    assert_eq!(values(client, &[]).await, "");
}

async fn a_failed_condition_names_its_key_and_nothing_is_done(client: &Client) {
    let (old, new) =
        (client.put("d", "1").await.unwrap().version, client.put("d", "2").await.unwrap().version);
    let write = || Transaction::new().require(KeyCondition::absent("e")).put("e", "1");
    let cases = [
        (write().require(KeyCondition::absent("d")), ("d", Some(new), 1)),
        (write().require(KeyCondition::version("d", old)), ("d", Some(new), 1)),
        (write().require(KeyCondition::value("d", "1")), ("d", Some(new), 1)),
        (write().require(KeyCondition::present("none")), ("none", None, 1)),
        (write().require(KeyCondition::present("e")), ("e", None, 1)),
        (write().touch("none", None), ("none", None, 2)),
    ];
    for (transaction, expected) in cases {
        let failed = client.commit(transaction).await;
        let Err(TransactError::ConditionNotMet { key, current, position }) = failed else {
            panic!("{failed:?}")
        };
        assert_eq!((str::from_utf8(&key).unwrap(), current, position), expected);
    }
    let failed = client.commit(write().put("f", "x").increment("f", 1, None)).await;
    std::assert_matches!(failed, Err(TransactError::Client(ClientError::Refused(_))));
    assert_eq!(values(client, &["e", "f"]).await, "- -");
    let holds = write().require(KeyCondition::version("d", new)).require(KeyCondition::value("d", "2"));
    client.commit(holds).await.unwrap();
    assert_eq!(client.get("d").await.unwrap().unwrap().version, new, "a condition changes no version");
}

async fn too_many_keys_are_refused_with_the_limit(client: &Client) {
    let refused = client.get_many((0..100_000).map(|key| key.to_string())).await.unwrap_err();
    assert!(refused.to_string().contains("at most 50000 conditions and operations"), "{refused}");
}

async fn a_function_sees_its_own_writes(client: &Client) {
    client.commit(Transaction::new().put("g", "5").put("h", "old")).await.unwrap();
    let seen = client.transact(async |tx| {
        tx.increment("g", 2, None);
        tx.delete("h");
        tx.put("i", "new");
        assert_eq!(values(client, &["g", "h", "i"]).await, "5 old -");
        tx.get_many(["g", "h", "i"]).await
    });
    assert_eq!(seen.await.unwrap().into_iter().map(text).collect::<Vec<_>>(), ["7", "-", "new"]);
    assert_eq!(values(client, &["g", "h", "i"]).await, "7 - new");
}

async fn a_function_that_fails_writes_nothing(client: &Client) {
    let failed = client.transact(async |tx| {
        tx.get("j").await?;
        tx.get("k").await?;
        tx.put("j", "1");
        Err::<(), _>(ClientError::Invalid("mine".into()))
    });
    assert_eq!(failed.await.unwrap_err().to_string(), "mine");
    assert_eq!(values(client, &["j"]).await, "-");
}

/// Another writer changes both keys between the two reads of the first run.
async fn contradicting_reads_never_reach_the_caller(client: &Client) {
    for then in ["returns", "fails", "writes", "requires"] {
        let runs = AtomicU32::new(0);
        let difference = client.transact(async |tx| {
            let left = number(tx.get("left").await?);
            if runs.fetch_add(1, Ordering::Relaxed) == 0 {
                client
                    .commit(Transaction::new().increment("left", 1, None).increment("right", 1, None))
                    .await?;
            }
            let difference = left - number(tx.get("right").await?);
            match then {
                "fails" if difference != 0 => return Err(ClientError::Invalid("they differ".into())),
                "requires" if difference != 0 => tx.require(KeyCondition::present("alarm")),
                "writes" => tx.increment("differences", difference, None),
                _ => {}
            }
            Ok(difference)
        });
        assert_eq!((difference.await.unwrap(), runs.into_inner()), (0, 2), "{then}");
    }
    assert_eq!(values(client, &["differences"]).await, "0");
}

async fn readers_see_the_same_sum_during_transfers(client: &Arc<Client>) {
    const ACCOUNTS: [&str; 4] = ["ann", "bob", "cy", "di"];
    let callers = (0..16).map(|caller| {
        let (client, from, to) = (client.clone(), ACCOUNTS[caller % 3], ACCOUNTS[caller % 3 + 1]);
        tokio::spawn(async move {
            for _ in 0..5 {
                let transfer = client.transact(async |tx| {
                    tx.put(from, (number(tx.get(from).await?) - 1).to_string());
                    tx.put(to, (number(tx.get(to).await?) + 1).to_string());
                    Ok::<_, TransactError>(())
                });
                transfer.await.unwrap();
            }
        })
    });
    let ended = AtomicBool::new(false);
    let transfers = async {
        join_all(callers).await.into_iter().for_each(Result::unwrap);
        ended.store(true, Ordering::Relaxed);
    };
    let reads = async {
        while !ended.load(Ordering::Relaxed) {
            assert_eq!(client.get_many(ACCOUNTS).await.unwrap().into_iter().map(number).sum::<i64>(), 0);
        }
    };
    join(transfers, reads).await;
    assert_eq!(values(client, &ACCOUNTS).await, "-30 5 0 25");
}

async fn the_largest_values_replace_each_other(client: &Client) {
    let large = |byte| Bytes::from(vec![byte; MAX_VALUE_BYTES]);
    let both = |one, two| Transaction::new().put("one", large(one)).put("two", large(two));
    client.commit(both(1, 2)).await.unwrap();
    client.commit(both(3, 4)).await.unwrap();
    let found = client.get_many(["one", "two"]).await.unwrap();
    assert!(found.into_iter().flatten().map(|found| found.value).eq([large(3), large(4)]));
    let failed = client.commit(both(5, 6).put("three", large(7)).put("four", large(8))).await.unwrap_err();
    std::assert_matches!(&failed, TransactError::Client(ClientError::Invalid(why)) if why.contains("at most"),
        "{failed}");
}

async fn a_former_holder_cannot_write(client: &Arc<Client>) {
    let ttl: Ttl = "1h".parse().unwrap();
    assert!(client.lock_holder("leader").await.unwrap().is_none());
    let former = client.lock_with_text("leader", ttl, "Ann at höme").await.unwrap();
    assert_eq!(client.lock_holder("leader").await.unwrap().unwrap().text, "Ann at höme");
    // A renewal changes the version.
    client.touch("leader", Some(ttl)).await.unwrap();
    former.put("orders", "Ann's").await.unwrap();
    // A client checks all its locks at once, each second. So the next check comes long after this one.
    let other = client.lock("other", ttl).await.unwrap();
    client.delete("other").await.unwrap();
    other.lost().await;
    client.delete("leader").await.unwrap();
    let successor = client.lock("leader", ttl).await.unwrap();
    assert_eq!(client.lock_holder("leader").await.unwrap().unwrap().text, "");
    assert!(former.is_held(), "it has not noticed yet");
    let function = client.transact(async |tx| {
        tx.require(former.held());
        tx.put("orders", text(tx.get("orders").await?) + " late");
        Ok(())
    });
    for refused in [
        former.put("orders", "late").await.map(drop),
        former.delete("orders").await.map(drop),
        function.await,
    ] {
        std::assert_matches!(&refused, Err(TransactError::ConditionNotMet { key, .. }) if key == "leader");
    }
    assert_eq!(values(client, &["orders"]).await, "Ann's");
    successor.delete("orders").await.unwrap();
    assert_eq!(values(client, &["orders"]).await, "-");
}

async fn the_cache_forgets_written_keys(client: &Client) {
    let cache = Cache::new(CacheConfig { ttl: Duration::from_secs(3600), ..CacheConfig::default() });
    let cached = async || text(cache.get(&"cached".into(), client.get("cached")).await.unwrap());
    client.put("cached", "1").await.unwrap();
    assert_eq!(cached().await, "1");
    cache.commit(client, Transaction::new().put("cached", "2").put("other", "2")).await.unwrap();
    assert_eq!(cached().await, "2");
    let function = cache.transact(client, async |tx| {
        tx.put("cached", "3");
        Ok::<_, TransactError>(())
    });
    function.await.unwrap();
    assert_eq!(cached().await, "3");
}

#[test]
fn a_function_is_not_run_again_after_an_unknown_outcome() {
    story(async |rig| {
        let (client, runs) = (rig.client(&rig.ring_of(1).await).await, AtomicU32::new(0));
        let function = client.transact(async |tx| {
            runs.fetch_add(1, Ordering::Relaxed);
            tx.put("a", text(tx.get("a").await?) + "more");
            rig.pause(0);
            Ok(())
        });
        let ended = function.await;
        std::assert_matches!(ended, Err(ClientError::OutcomeUnknown(_)));
        assert_eq!(runs.into_inner(), 1);
    });
}

#[test]
fn a_function_gives_up_if_its_key_always_changes() {
    story(async |rig| {
        let client = rig.client(&rig.ring_of(1).await).await;
        let function = client.transact(async |tx| {
            tx.put("copy", text(tx.get("busy").await?));
            client.put("busy", "again").await.map(drop)
        });
        let error = function.await.unwrap_err();
        std::assert_matches!(&error, ClientError::Unavailable(why) if why.contains("last \"busy\""), "{error}");
        assert_eq!(values(&client, &["copy"]).await, "-");
    });
}

#[test]
#[ignore = "gate"]
fn scans_and_watches_show_only_what_large_transactions_have_committed() {
    const KEYS: usize = 3000;
    story(async |rig| {
        let client = rig.client(&rig.ring_of(5).await).await;
        let mut watch = client.watch_prefix("");
        while !matches!(watch.next().await.unwrap(), Event::Synced) {}
        let (mut writer, mut counter, mut lister) = (connect(0).await, connect(1).await, connect(2).await);
        let sets = Vec::from_iter((0..KEYS).map(|key| command(&[&"SET", &key.to_string(), &"v"])));
        let replies = exchange(&mut writer, &[sets]).await.unwrap();
        assert_eq!(replies, [Reply::List(vec![Reply::Status("OK".into()); KEYS])]);
        // The intents are still being replaced.
        let (count, listed) = join(ask(&mut counter, &["DBSIZE"]), ask(&mut lister, &["KEYS", "*"])).await;
        assert_eq!(count, Reply::Integer(KEYS as i64));
        let Reply::List(listed) = listed else { panic!("{listed:?}") };
        assert_eq!(listed.len(), KEYS);
        let is_number = |key: &[u8]| str::from_utf8(key).is_ok_and(|key| key.parse::<usize>().is_ok());
        assert!(listed.iter().all(|key| matches!(key, Reply::Text(Some(key)) if is_number(key))));
        for _ in 0..KEYS {
            let event = watch.next().await.unwrap();
            std::assert_matches!(&event, Event::Put(_, found) if found.value == "v");
        }
        until("the decision is deleted", async || {
            let stored: u64 = client.status().await.unwrap().nodes.iter().filter_map(|it| it.keys).sum();
            (stored == 3 * KEYS as u64).then_some(()).ok_or(stored)
        })
        .await;
    });
}
