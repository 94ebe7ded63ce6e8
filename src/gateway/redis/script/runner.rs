//! Runs scripts on other threads, and shares these among the connections.

use super::limits::{FULL, QUICK, Queues};
use super::{exceeds_limits, run};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Weak};
use thrifty_redis::contents::Contents;
use thrifty_redis::error::Error;
use thrifty_redis::reply::Reply;
use thrifty_redis::script::Script;
use tokio::sync::OwnedMutexGuard;

/// Shares the processors among the scripts of this process.
pub(in crate::gateway::redis) static RUNNER: LazyLock<Runner> = LazyLock::new(Runner::default);

/// See the module's documentation.
#[derive(Default)]
pub(in crate::gateway::redis) struct Runner {
    queues: Queues,
    /// The connections whose scripts run or wait, each with the lock that they wait for.
    clients: Mutex<HashMap<Bytes, Weak<tokio::sync::Mutex<Author>>>>,
    /// The connections whose last script has exceeded the full limits take turns. So they have one place in the queues
    /// together, however many they are, and the scripts of others end in time.
    exceeding: tokio::sync::Mutex<()>,
}

/// What is known of a connection while its scripts run or wait.
#[derive(Default)]
pub(in crate::gateway::redis) struct Author {
    has_exceeded: bool,
}

impl Runner {
    /// Waits for the earlier scripts of a connection. So a long pipeline takes only one place in the queues.
    pub(in crate::gateway::redis) async fn wait_for_others_of(
        &self,
        client: &[u8],
    ) -> OwnedMutexGuard<Author> {
        let lock = {
            let mut clients = self.clients.lock();
            if clients.len() == clients.capacity() {
                clients.retain(|_, lock| lock.strong_count() > 0);
            }
            let known = clients.entry(Bytes::copy_from_slice(client)).or_default();
            let lock = known.upgrade().unwrap_or_default();
            *known = Arc::downgrade(&lock);
            lock
        };
        lock.lock_owned().await
    }

    /// Runs a script on the contents of its keys, with the full limits if it needs them.
    pub(in crate::gateway::redis) async fn run(
        &self,
        script: &Script,
        contents: &mut Contents,
        author: &mut Author,
    ) -> Result<Reply, Error> {
        let _turn = if author.has_exceeded { Some(self.exceeding.lock().await) } else { None };
        let job = |limits| {
            let (script, mut changed) = (script.clone(), contents.part(&script.keys));
            move || (run(&script, &mut changed, limits), changed)
        };
        let (mut reply, mut changed) = self.queues.quick.run(job(QUICK)).await;
        if exceeds_limits(&reply) {
            (reply, changed) = self.queues.slow.run(job(FULL)).await;
        }
        contents.merge(changed);
        author.has_exceeded = exceeds_limits(&reply);
        reply
    }

    /// Does work that calls [`run_quickly`](super::run_quickly).
    pub(in crate::gateway::redis) async fn quickly<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        self.queues.quick.run(work).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::failure::TOO_LONG;
    use super::*;
    use crate::core::record::wall::Time;
    use std::cell::Cell;

    #[tokio::test]
    async fn a_quick_script_does_not_wait_for_slow_ones() {
        let runner = Runner::default();
        let run = async |source: &'static str| {
            let script = Script { source: source.into(), keys: vec!["k".into()], ..Script::default() };
            let mut contents =
                Contents::new([("k".into(), None)], Time::new(1_000, 1_000), Default::default());
            (runner.run(&script, &mut contents, &mut Author::default()).await, contents.value("k"))
        };
        let threads = &runner.queues.slow.free;
        let taken = threads.acquire_many(threads.available_permits() as u32).await.unwrap();
        let slow = run("redis.call('incr', 'k') local s = 'x' for i = 1, 21 do s = s .. s end return #s");
        let quick = async {
            assert_eq!(run("return 1").await, (Ok(Reply::Integer(1)), None));
            drop(taken);
        };
        let (slow, ()) = tokio::join!(slow, quick);
        assert_eq!(slow, (Ok(Reply::Integer(1 << 21)), Some("1".into())), "only its last run counts");
        assert_eq!(run("redis.call('incr', 'k') while true do end").await, (Err(TOO_LONG), None));
    }

    #[tokio::test]
    async fn connections_with_endless_scripts_have_one_place_in_the_queue_together() {
        let (runner, runs) = (Runner::default(), Cell::new(0));
        let script =
            Script { source: "while true do end".into(), keys: vec!["k".into()], ..Script::default() };
        let run = async |has_exceeded| {
            let (mut contents, mut author) = (
                Contents::new([("k".into(), None)], Time::default(), Default::default()),
                Author { has_exceeded },
            );
            runner.run(&script, &mut contents, &mut author).await.unwrap_err();
            assert!(author.has_exceeded);
            runs.replace(runs.get() + 1)
        };
        let (_, before) = tokio::join!(futures_util::future::join_all([true; 8].map(run)), run(false));
        assert!(before < 4, "a new connection has waited for {before} scripts");
    }
}
