//! Many clients use the same keys, and no request times out.

use crate::redis::{Reply, ask, command, connect, exchange};
use crate::rig::story;
use futures_util::future::{join, join_all};
use std::cell::Cell;
use thrifty::Transaction;
use thrifty::client::Found;

#[test]
fn a_rate_limiter_on_one_key_counts_each_of_many_clients() {
    const SCRIPT: &str =
        "local n = redis.call('incr', KEYS[1]) redis.call('expire', KEYS[1], 60) return {n, 1}";
    story(async |rig| {
        rig.ring_of(3).await;
        let count = async |client: usize| {
            let limiter = match client % 2 {
                0 => vec![command(&[&"INCR", &"hits"]), command(&[&"EXPIRE", &"hits", &"60"])],
                _ => vec![command(&[&"EVAL", &SCRIPT, &"1", &"hits"])],
            };
            let reply = exchange(&mut connect(client % 3).await, &[limiter]).await.unwrap().remove(0);
            let Reply::List(replies) = reply else { panic!("{reply:?}") };
            let [Reply::Integer(count), Reply::Integer(1)] = replies[..] else { panic!("{replies:?}") };
            count
        };
        let mut counts = join_all((0..400).map(count)).await;
        counts.sort_unstable();
        assert_eq!(counts, Vec::from_iter(1..=400));
    });
}

/// The script doesn't declare its key.
#[test]
#[ignore = "gate"]
fn scripts_at_several_nodes_count_each_once() {
    const SCRIPT: &str = "redis.call('set', 'n', (redis.call('get', 'n') or 0) + 1)";
    story(async |rig| {
        rig.ring_of(3).await;
        let count = async |client: usize| {
            let pipeline = vec![vec![command(&[&"EVAL", &SCRIPT, &"0"])]; 20];
            let replies = exchange(&mut connect(client % 3).await, &pipeline).await.unwrap();
            assert_eq!(replies, vec![Reply::Text(None); 20]);
        };
        join_all((0..6).map(count)).await;
        assert_eq!(ask(&mut connect(0).await, &["GET", "n"]).await, Reply::Text(Some("120".into())));
    });
}

#[test]
#[ignore = "gate"]
fn readers_see_the_same_sum_while_increments_go_both_ways() {
    story(async |rig| {
        let client = rig.client(&rig.ring_of(3).await).await;
        client.commit(Transaction::new().put("x", "100").put("y", "0")).await.unwrap();
        let number =
            |found: Option<Found>| str::from_utf8(&found.unwrap().value).unwrap().parse::<i64>().unwrap();
        let balances =
            async || Vec::from_iter(client.get_many(["x", "y"]).await.unwrap().into_iter().map(number));
        let writers = Cell::new(2);
        let transfers = async |from: &'static str, to: &'static str, amount: i64| {
            for _ in 0..30 {
                let transfer = Transaction::new().increment(from, -amount, None).increment(to, amount, None);
                client.commit(transfer).await.unwrap();
            }
            writers.set(writers.get() - 1);
        };
        let reads = async {
            while writers.get() > 0 {
                assert_eq!(balances().await.iter().sum::<i64>(), 100);
            }
        };
        join(join(transfers("x", "y", 3), transfers("y", "x", 1)), reads).await;
        assert_eq!(balances().await, [40, 60]);
    });
}
