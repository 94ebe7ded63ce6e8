//! Repeats: a request goes to another node when its connection breaks, or when its node is silent.
//!
//! A read can always be repeated. A write of one key at `QUORUM` can if it has a [`Window`], by which the key's owners
//! recognise it. It then takes effect at most once, and a repeat gets its result. The client estimates the window from
//! the version of its last write, so its first write has none.
//!
//! Earlier attempts stay open, because a silent node may only be slow. [`rules`] decides which answer counts.

pub(super) mod rules;

use super::Client;
use super::calls::{Backoff, Call, Failure, LEAST_TIME, Next, Op, Routed};
use super::routes::Node;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use rules::{Attempts, FIRST, NO_WINDOWS_MS, Outcome, Reading, Step};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use thrifty_wire::status;
use thrifty_wire::store::Window;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status};

/// What a client knows for the windows of its writes. Times are in milliseconds on its own clock.
#[derive(Default)]
pub(super) struct Windows {
    /// The fields of the last [`Reading`]. The stamp is 0 if there is none.
    stamp: AtomicU64,
    offset: AtomicU64,
    /// The newest epoch of a reply that was ahead of the layout.
    epoch: AtomicU64,
    /// Writes have no window before this time.
    paused_until_ms: AtomicU64,
}

impl Windows {
    /// The window for a new write. `epoch` is that of the client's layout.
    pub(super) fn open(&self, epoch: u64, now_ms: u64) -> Option<Window> {
        let reading = Reading { stamp: self.stamp.load(Relaxed), offset: self.offset.load(Relaxed) };
        if reading.stamp == 0 || now_ms < self.paused_until_ms.load(Relaxed) {
            return None;
        }
        let ((floor, ceiling), epoch) = (reading.window(now_ms), epoch.max(self.epoch.load(Relaxed)));
        Some(Window { id: rand::random(), epoch, floor, ceiling, is_repeat: false })
    }

    /// A write has got a version with this stamp.
    pub(super) fn wrote(&self, stamp: u64, now_ms: u64) {
        let reading = Reading::new(stamp, now_ms);
        self.offset.store(reading.offset, Relaxed);
        self.stamp.store(reading.stamp, Relaxed);
    }

    pub(super) fn saw_epoch(&self, epoch: u64) {
        self.epoch.fetch_max(epoch, Relaxed);
    }

    /// A node did not take the window of a first attempt.
    pub(super) fn refused(&self, now_ms: u64) {
        self.paused_until_ms.store(now_ms + NO_WINDOWS_MS, Relaxed);
        self.stamp.store(0, Relaxed);
    }

    /// Forgets the clock and the epoch of a ring that was replaced.
    pub(super) fn forget(&self) {
        self.stamp.store(0, Relaxed);
        self.epoch.store(0, Relaxed);
    }
}

impl Client {
    /// Repeats a request whose `first` attempt has gone to `node`, until an answer counts or the time is over. A write
    /// must have the `window` of that attempt.
    pub(super) async fn repeat<Q: Routed>(
        &self,
        call: &Call<'_, Q>,
        node: &Node,
        window: Option<Window>,
        first: impl Future<Output = Result<Q::Answer, Failure>>,
    ) -> Result<Q::Answer, Failure> {
        assert!(call.op == Op::Read || window.is_some(), "a write without a window would take effect twice");
        let window = window.map(|window| Window { is_repeat: true, ..window });
        let (found_silent, mut silent) = mpsc::unbounded_channel();
        let attempt = |number: usize, node: Arc<Node>| {
            let found_silent = found_silent.clone();
            async move {
                let ready = self.ready(call, &node, call.deadline).await?;
                self.send(call, ready, window, || _ = found_silent.send(number)).await
            }
        };
        let (mut first, mut repeats) = (std::pin::pin!(first.fuse()), FuturesUnordered::new());
        let (mut attempts, mut failures) = (Attempts::default(), Vec::new());
        let mut open = vec![(FIRST, node.address.clone())];
        let mut tried = vec![node.address.clone()];
        let (mut backoff, mut next_at) = (Backoff::default(), Instant::now());
        loop {
            let step = attempts.step(next_at.max(Instant::now()) + LEAST_TIME < call.deadline);
            match step {
                Step::TakeFirst => {
                    let first = failures.into_iter().find(|(number, _)| *number == FIRST);
                    return Err(first.expect("the first attempt has failed").1);
                }
                Step::GiveUp => return Err(given_up(call, node, failures)),
                Step::Repeat | Step::Wait => {}
            }
            let (number, ended) = tokio::select! {
                biased;
                ended = &mut first => (FIRST, ended),
                Some(ended) = repeats.next() => ended,
                Some(number) = silent.recv() => {
                    attempts.silent(number);
                    continue;
                }
                () = sleep_until(next_at), if step == Step::Repeat => {
                    if let Some(node) = self.ring.another(call.key, &tried) {
                        let number = attempts.begin();
                        tried.push(node.address.clone());
                        open.push((number, node.address.clone()));
                        repeats.push(attempt(number, node).map(move |ended| (number, ended)));
                    } else {
                        self.refresher.look_again(&self.ring);
                        tried = open.iter().map(|(_, address)| address.clone()).collect();
                        next_at = Instant::now() + backoff.pause();
                    }
                    continue;
                }
            };
            open.retain(|(open, _)| *open != number);
            let outcome = ended.as_ref().err().map_or(Outcome::Succeeded, |it| outcome(it, call.op, number));
            match (attempts.ended(number, outcome), ended) {
                (false, Err(failure)) => failures.push((number, failure)),
                (_, ended) => return ended,
            }
            if number != FIRST && matches!(outcome, Outcome::Refused | Outcome::Overloaded) {
                next_at = Instant::now() + backoff.pause();
            }
        }
    }
}

/// What the failure of an attempt means for the rules.
fn outcome(failure: &Failure, op: Op, number: usize) -> Outcome {
    let code = failure.status.code();
    // That the other node is overloaded is no reason to stop waiting for the first one.
    let is_final = failure.next == Next::Nothing && (number == FIRST || code != Code::ResourceExhausted);
    match op {
        _ if failure.is_unsent => Outcome::Unsent,
        _ if failure.is_lost(op) => Outcome::Lost,
        Op::Read if is_final => Outcome::Succeeded,
        Op::Write if status::outcome_unknown(&failure.status) => Outcome::Unknown,
        Op::Write if code == Code::FailedPrecondition => Outcome::Rejected,
        _ if status::is_overloaded(&failure.status) => Outcome::Overloaded,
        _ => Outcome::Refused,
    }
}

/// The failure of a request for which no answer counts. For a write it never says that nothing was done.
fn given_up<Q: Routed>(call: &Call<'_, Q>, first: &Node, failures: Vec<(usize, Failure)>) -> Failure {
    // The answer of a node says more to the caller than another node's silence.
    let telling = failures.into_iter().filter(|(number, failure)| {
        call.op == Op::Read || matches!(outcome(failure, call.op, *number), Outcome::Lost | Outcome::Unknown)
    });
    let telling = telling.max_by_key(|(number, failure)| (!failure.silent, *number == FIRST));
    let status = telling.map(|(_, failure)| failure.status).unwrap_or_else(|| {
        let (address, advice) = (&first.address, call.advice());
        Status::aborted(format!("{address} answered late, and no other node took the repeat; {advice}"))
    });
    let status = match call.op {
        Op::Read => status,
        Op::Write => status::unknown(Code::Aborted, status.message()),
    };
    Failure { status, next: Next::Nothing, silent: false, is_unsent: false }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ClientError;
    use crate::client::routes::Ring;
    use thrifty_core::testing::ring_of;
    use thrifty_wire::store::PutRequest;

    #[test]
    fn writes_have_no_window_without_a_reading_or_just_after_a_refusal() {
        let windows = Windows::default();
        assert_eq!(windows.open(3, 0), None);
        windows.wrote(1 << 30, 0);
        windows.saw_epoch(4);
        let [one, other] = [3, 5].map(|epoch| windows.open(epoch, 0).unwrap());
        assert_eq!((one.epoch, other.epoch, one.is_repeat), (4, 5, false));
        assert_ne!(one.id, other.id);
        windows.refused(0);
        assert_eq!(windows.open(3, NO_WINDOWS_MS), None);
        windows.wrote(1 << 30, 1);
        assert_eq!(windows.open(3, NO_WINDOWS_MS - 1), None);
        assert!(windows.open(3, NO_WINDOWS_MS).is_some());
    }

    #[tokio::test]
    async fn a_repeated_write_never_says_that_nothing_was_done() {
        let node = Ring::new(Vec::new(), &Default::default(), ring_of(1, 1, 4), &[]).any(0);
        let call =
            Call { key: b"a", op: Op::Write, message: PutRequest::default(), deadline: Instant::now() };
        let failed = |status| Failure { status, next: Next::Nothing, silent: false, is_unsent: false };
        let failures = [status::condition_not_met(None), status::exhausted("busy; nothing was done")];
        let status = given_up(&call, &node, failures.map(failed).into_iter().enumerate().collect()).status;
        let error = ClientError::from(status);
        assert!(
            matches!(&error, ClientError::OutcomeUnknown(why) if !why.contains("nothing was")),
            "{error}"
        );
    }
}
