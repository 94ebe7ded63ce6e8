//! The load of `storebench transfer --preload` for etcd: read two keys, and write them if neither has changed.
//!
//! After a conflict, a caller pauses as thrifty's client does, and reads again. With `at_once` it does what etcd's own
//! client does: the failed transaction returns the new values, and the next one follows without a pause.

use super::{Compare, MODIFIED, Operation, Put, Range, Transaction, TransactionResponse, call};
use futures_util::future::join_all;
use std::time::{Duration, Instant};
use thrifty::client::pause_after_conflict;
use tonic::transport::Channel;

/// The time before the measurement, as in `storebench`.
const WARM_UP: Duration = Duration::from_secs(1);

/// The keys that one transaction stores at the start. etcd allows 128 operations.
const STORED_TOGETHER: usize = 100;

/// Prints the transfers per second, the longest one in microseconds, and the number of failed ones.
pub(crate) async fn measure(channels: &[Channel], at_once: bool, seconds: u64, keys: u64, callers: usize) {
    for some in (0..keys).collect::<Vec<_>>().chunks(STORED_TOGETHER) {
        let success = some.iter().map(|key| put(*key, 0)).collect();
        send(&channels[0], Transaction { success, ..Transaction::default() }).await.unwrap();
    }
    let counting = Instant::now() + WARM_UP;
    let end = counting + Duration::from_secs(seconds);
    let callers = channels.iter().cycle().take(callers).cloned().map(|channel| {
        tokio::spawn(async move {
            let mut times = Vec::new();
            while Instant::now() < end {
                let (began, from) = (Instant::now(), rand::random_range(0..keys));
                let to = (from + rand::random_range(1..keys)) % keys;
                let done = transfer(&channel, [from, to], at_once).await;
                if Instant::now() >= counting {
                    times.push(done.map(|()| began.elapsed()));
                }
            }
            times
        })
    });
    let times: Vec<_> = join_all(callers).await.into_iter().flat_map(Result::unwrap).collect();
    let done = times.iter().flatten().count();
    let longest = times.iter().flatten().max().map_or(0, Duration::as_micros);
    println!("{:.0} {longest} {}", done as f64 / counting.elapsed().as_secs_f64(), times.len() - done);
}

/// Moves 1 from the first key to the second. Returns `None` if a request fails.
async fn transfer(channel: &Channel, keys: [u64; 2], at_once: bool) -> Option<()> {
    let gets = keys.map(|number| Operation { put: None, range: Some(Range { key: key(number) }) }).to_vec();
    let (began, mut runs, mut known) = (Instant::now(), 0, None);
    loop {
        let run_began = Instant::now();
        let read = match known.take() {
            Some(read) => read,
            None => send(channel, Transaction { success: gets.clone(), ..Transaction::default() }).await?,
        };
        let mut commit = Transaction::default();
        for ((number, by), result) in keys.into_iter().zip([-1, 1]).zip(read.results) {
            let found = result.range?.found.pop()?;
            let balance: i64 = str::from_utf8(&found.value).unwrap().parse().unwrap();
            commit.compare.push(Compare {
                target: MODIFIED,
                key: key(number),
                revision: Some(found.revision),
            });
            commit.success.push(put(number, balance + by));
        }
        if at_once {
            commit.failure.clone_from(&gets);
        }
        let answer = send(channel, commit).await?;
        runs += 1;
        if answer.succeeded {
            return Some(());
        } else if at_once {
            known = Some(answer);
        } else if runs > 1 {
            tokio::time::sleep(pause_after_conflict(run_began.elapsed(), began.elapsed())).await;
        }
    }
}

async fn send(channel: &Channel, transaction: Transaction) -> Option<TransactionResponse> {
    call(channel, "/etcdserverpb.KV/Txn", transaction).await
}

fn key(number: u64) -> Vec<u8> {
    format!("{number:016}").into_bytes()
}

fn put(number: u64, balance: i64) -> Operation {
    Operation { put: Some(Put { key: key(number), value: balance.to_string().into_bytes() }), range: None }
}
