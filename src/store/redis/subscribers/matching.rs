//! Runs the [matchings](Matching) of costly patterns on a blocking thread.
//!
//! One slice runs at a time, and the subscribers take turns. So such patterns take at most one processor of the node, and
//! none of the threads that answer its clients.

use crate::location::tasks;
use crate::store::blocking;
use futures_util::FutureExt;
use std::task::{Context, Poll, Waker, ready};
use thrifty_redis::pattern::Pattern;
use thrifty_redis::pubsub::subscriptions::{Matching, Progress};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

/// Is locked while a slice runs.
static RUNNING: Mutex<()> = Mutex::const_new(());

/// A matching in progress. It ends after its current slice when this is dropped.
pub(crate) struct MatchingTask(JoinHandle<Vec<Pattern>>);

impl MatchingTask {
    pub(crate) fn start(mut matching: Matching) -> Self {
        MatchingTask(tasks::spawn(async move {
            loop {
                let guard = RUNNING.lock().await;
                let slice = move || {
                    // The slice goes on if the task is aborted, so the guard stays with it.
                    let _guard = guard;
                    matching.advance()
                };
                match blocking::run(slice).await {
                    Progress::Unfinished(rest) => matching = rest,
                    Progress::Done(patterns) => return patterns,
                }
            }
        }))
    }

    /// Is ready with the patterns that match.
    pub(crate) fn poll(&mut self, waker: &Waker) -> Poll<Vec<Pattern>> {
        match ready!(self.0.poll_unpin(&mut Context::from_waker(waker))) {
            Ok(patterns) => Poll::Ready(patterns),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime shuts down, and drops the connection, too.
            Err(_) => Poll::Ready(Vec::new()),
        }
    }
}

impl Drop for MatchingTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}
