//! Connections that send their calls in bursts are read in turns, and after the node's other work.
//!
//! The fair queue sees a call only after HTTP has decoded it, and that takes most of its processor time. The runtime
//! runs its tasks in the order in which they become ready. So thousands of new calls would come before each message of
//! another node and each request of another client, and none of those would be answered in time.
//!
//! Therefore a connection that has begun a [burst](BURST) waits for a turn before it is read again. Between two turns,
//! all other tasks run several times. On an idle node that takes microseconds. On one that lacks processor time, a flood
//! waits in its sockets, and the requests that have begun are completed first.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// The fewest calls from one read that make a connection wait for a turn.
const BURST: usize = 16;

/// The number of calls that the turns let in before all other tasks run again. With many more, the requests in progress
/// look slow to the fair queue, which then refuses most calls.
const CALLS_PER_YIELD: usize = 40;

/// Connections with smaller bursts than this come first, so that a flood doesn't hold up a busy application.
const LARGE_BURST: usize = 4 * BURST;

/// They overtake a connection with a large burst for at most this long.
const OVERTAKEN_FOR: Duration = Duration::from_secs(2);

/// A connection that waits for a turn.
struct Waiting {
    due: Instant,
    calls: usize,
    turn: oneshot::Sender<()>,
}

/// Gives the connections of a node their turns. Each has at most one place in the queue.
#[derive(Clone)]
pub(super) struct Turns(mpsc::UnboundedSender<Waiting>);

impl Turns {
    /// Starts the task that gives the turns. It ends with the last clone of the result.
    pub(super) fn start() -> Self {
        let (turns, arriving) = mpsc::unbounded_channel();
        tokio::spawn(give_turns(arriving));
        Turns(turns)
    }

    fn queue(&self, calls: usize) -> oneshot::Receiver<()> {
        let due = Instant::now() + if calls < LARGE_BURST { Duration::ZERO } else { OVERTAKEN_FOR };
        let (turn, given) = oneshot::channel();
        let _runtime_ends = self.0.send(Waiting { due, calls, turn });
        given
    }
}

async fn give_turns(mut arriving: mpsc::UnboundedReceiver<Waiting>) {
    let (mut queue, mut arrivals, mut calls) = (BTreeMap::new(), 0_u64, 0);
    loop {
        let arrived = if queue.is_empty() { arriving.recv().await } else { arriving.try_recv().ok() };
        if let Some(waiting) = arrived {
            arrivals += 1;
            queue.insert((waiting.due, arrivals), waiting);
            continue;
        }
        let Some((_, next)) = queue.pop_first() else { return };
        let _has_closed = next.turn.send(());
        calls += next.calls;
        while calls >= CALLS_PER_YIELD {
            calls -= CALLS_PER_YIELD;
            tokio::task::yield_now().await;
        }
    }
}

/// The number of calls that a connection has begun since it was last read.
#[derive(Clone, Default)]
pub(super) struct Begun(Arc<AtomicUsize>);

impl Begun {
    pub(super) fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Says when one connection may be read.
pub(super) struct Intake {
    turns: Turns,
    begun: Begun,
    /// Its place in the queue.
    turn: Option<oneshot::Receiver<()>>,
}

impl Intake {
    pub(super) fn new(turns: Turns, begun: Begun) -> Self {
        Intake { turns, begun, turn: None }
    }

    /// Waits until the connection may be read.
    pub(super) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let calls = self.begun.0.load(Ordering::Relaxed);
        if calls >= BURST {
            let turn = self.turn.get_or_insert_with(|| self.turns.queue(calls));
            let _given_or_ended = ready!(Pin::new(turn).poll(context));
            self.turn = None;
        }
        Poll::Ready(())
    }

    /// Bytes have been read. A turn that finds none doesn't count, or the next burst would need no turn.
    pub(super) fn has_read(&self) {
        self.begun.0.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use futures_util::{FutureExt, poll};
    use parking_lot::Mutex;
    use std::future::poll_fn;

    fn after(calls: usize, turns: &Turns) -> Intake {
        Intake::new(turns.clone(), Begun(Arc::new(calls.into())))
    }

    fn ready(intake: &mut Intake) -> impl Future<Output = ()> + Unpin {
        poll_fn(|context| intake.poll_ready(context))
    }

    #[tokio::test]
    async fn only_a_burst_needs_a_turn_and_only_until_bytes_are_read() {
        let turns = Turns::start();
        assert_eq!(ready(&mut after(BURST - 1, &turns)).now_or_never(), Some(()));
        let mut intake = after(BURST, &turns);
        for _ in 0..2 {
            assert!(poll!(ready(&mut intake)).is_pending());
            ready(&mut intake).await;
        }
        intake.has_read();
        assert!(poll!(ready(&mut intake)).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn small_bursts_come_first_and_other_tasks_run_between_large_ones() {
        let (turns, other, order) = (Turns::start(), Arc::new(AtomicUsize::new(0)), Mutex::new(Vec::new()));
        let counted = other.clone();
        tokio::spawn(async move {
            loop {
                counted.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
            }
        });
        let read = async |calls| {
            ready(&mut after(calls, &turns)).await;
            order.lock().push((calls, other.load(Ordering::Relaxed)));
        };
        join_all([240, 200, BURST].map(read)).await;
        let (mut calls, ran): (Vec<_>, Vec<_>) = order.into_inner().into_iter().unzip();
        // The first two may get their turns before either is polled.
        calls[..2].sort_unstable();
        assert_eq!(calls, [BURST, 240, 200]);
        assert!(ran[2] - ran[1] >= 240 / CALLS_PER_YIELD - 1, "{ran:?}");
    }

    #[tokio::test]
    async fn a_connection_that_is_not_polled_holds_up_no_other() {
        let turns = Turns::start();
        let mut stalled = after(BURST, &turns);
        assert!(poll!(ready(&mut stalled)).is_pending());
        ready(&mut after(BURST, &turns)).await;
    }
}
