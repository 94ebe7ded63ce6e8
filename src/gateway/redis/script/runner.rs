//! Runs scripts on other threads, and shares these among the clients.
//!
//! So scripts never delay gossip or other requests. Each first runs with small limits, which are enough for nearly all.
//! One that exceeds them, or lacks a page, begins again as a [long run](LongRun). Long runs take short turns on half of
//! the processors. So none waits for the end of another, and they hardly delay the quick ones.

use super::failure::Failure;
use super::limits::{Budget, Limits, MEMORIES, QUICK};
use super::long_run::{LongRun, Processors};
use super::run;
use crate::gateway::offload::{Permits, cores};
use crate::gateway::redis::paging::Paging;
use crate::store::blocking;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use thrifty_redis::contents::Contents;
use thrifty_redis::error::Error;
use thrifty_redis::reply::Reply;
use thrifty_redis::script::Script;

/// One of this many processors may be used by long runs, but at least one.
const CORES_PER_LONG_RUN: usize = 2;

/// The most long runs at once. The runtime has twice as many blocking threads.
const MAX_LONG_RUNS: usize = 256;

/// The same for one client.
const MAX_LONG_RUNS_OF_CLIENT: usize = 16;

/// Shares the processors among the scripts of this process.
pub(in crate::gateway::redis) static RUNNER: LazyLock<Runner> = LazyLock::new(Runner::default);

/// See the module's documentation.
pub(in crate::gateway::redis) struct Runner {
    quick: Permits,
    long_runs: Permits,
    processors: Arc<Processors>,
}

/// How a script has ended.
#[derive(PartialEq, Debug)]
pub(in crate::gateway::redis) enum Ending {
    Replied(Result<Reply, Error>),
    /// It has used up its processor time, and has changed nothing.
    TimedOut(Error),
    /// The node can't run it now. Its whole program fails.
    Aborted(Error),
}

impl Default for Runner {
    fn default() -> Self {
        Runner {
            quick: Permits::new(cores()),
            long_runs: Permits::with_share(MAX_LONG_RUNS, MAX_LONG_RUNS_OF_CLIENT),
            processors: Processors::new(cores().div_ceil(CORES_PER_LONG_RUN)),
        }
    }
}

impl Runner {
    /// Runs a script on the contents of its program, for at most this processor time.
    pub(in crate::gateway::redis) async fn run(
        &self,
        script: &Script,
        contents: &mut Contents,
        paging: &mut Paging,
        time: Duration,
    ) -> Ending {
        let (own, mut moved) = (script.clone(), std::mem::take(contents));
        let first_run = move || (run(&own, &mut moved, Budget::start(QUICK, None)), moved);
        let mut result;
        (result, *contents) = self.quickly(paging.client(), first_run).await;
        if result.as_ref().is_err_and(Failure::needs_long_run) {
            let is_large = matches!(result, Err(Failure::TooLarge));
            result = self.run_long(script, contents, paging, time, &MEMORIES[usize::from(is_large)..]).await;
        }
        match result {
            Err(Failure::Aborted(why)) => Ending::Aborted(why),
            Err(Failure::TooLong) => Ending::TimedOut(Failure::TooLong.into()),
            result => Ending::Replied(result.map_err(Error::from)),
        }
    }

    /// Runs a script with each of these limits of memory, until one is enough.
    async fn run_long(
        &self,
        script: &Script,
        contents: &mut Contents,
        paging: &mut Paging,
        time: Duration,
        memories: &[usize],
    ) -> Result<Reply, Failure> {
        let place = Arc::new(self.long_runs.take(paging.client()).await);
        paging.begin_long_run();
        for &memory in memories {
            paging.charge_or_wait(contents, memory).await.map_err(Failure::Aborted)?;
            let (mut long_run, _presence) = LongRun::new(self.processors.clone(), paging.clone());
            let (script, mut moved, place) = (script.clone(), std::mem::take(contents), place.clone());
            let job = move || {
                // The thread goes on for a moment if this task is dropped.
                let _place = place;
                let result = long_run.take_turn().and_then(|()| {
                    run(&script, &mut moved, Budget::start(Limits { time, memory }, Some(long_run)))
                });
                (result, moved)
            };
            let result;
            (result, *contents) = blocking::run(job).await;
            if !matches!(result, Err(Failure::TooLarge)) {
                return result;
            }
        }
        Err(Failure::TooLarge)
    }

    /// Does work of this client that calls [`run_quickly`](super::run_quickly).
    pub(in crate::gateway::redis) async fn quickly<T: Send + 'static>(
        &self,
        client: u64,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        self.quick.take(client).await.compute(work).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::failure::{TOO_LARGE, TOO_LONG};
    use super::*;
    use crate::core::record::wall::Time;
    use bytes::Bytes;

    const LARGE: &str = "redis.call('incr', 'k') local s = 'x' for i = 1, 23 do s = s .. s end return #s";
    const ENDLESS: &str = "redis.call('incr', 'k') while true do end";

    async fn run(runner: &Runner, source: &'static str, time: Duration) -> (Ending, Option<Bytes>) {
        let script = Script { source: source.into(), keys: vec!["k".into()], ..Script::default() };
        let mut contents = Contents::new([("k".into(), None)], Time::new(1_000, 1_000), Default::default());
        let ending = runner.run(&script, &mut contents, &mut Paging::new(None, true), time).await;
        (ending, contents.value("k"))
    }

    fn number(number: i64) -> Ending {
        Ending::Replied(Ok(Reply::Integer(number)))
    }

    #[tokio::test]
    async fn only_the_last_run_of_a_script_counts() {
        let runner = Runner::default();
        assert_eq!(run(&runner, LARGE, Duration::MAX).await, (number(1 << 23), Some("1".into())));
        assert_eq!(
            run(&runner, ENDLESS, Duration::from_millis(20)).await,
            (Ending::TimedOut(TOO_LONG), None)
        );
        let doubles = "redis.call('incr', 'k') local s = 'x' while true do s = s .. s end";
        assert_eq!(run(&runner, doubles, Duration::MAX).await, (Ending::Replied(Err(TOO_LARGE)), None));
    }

    #[tokio::test]
    async fn no_script_waits_for_the_end_of_a_long_one_and_that_stops_with_its_caller() {
        let runner = Runner { processors: Processors::new(1), ..Runner::default() };
        let others = async {
            while runner.processors.turns.free.available_permits() > 0 {
                tokio::task::yield_now().await;
            }
            assert_eq!(run(&runner, "return 1", Duration::MAX).await, (number(1), None));
            assert_eq!(run(&runner, LARGE, Duration::MAX).await.0, number(1 << 23));
        };
        tokio::select! {
            ended = run(&runner, ENDLESS, Duration::MAX) => panic!("{ended:?}"),
            () = others => {}
        }
        drop(runner.long_runs.free.acquire_many(MAX_LONG_RUNS as u32).await.unwrap());
    }
}
