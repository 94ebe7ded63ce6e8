//! Connections that send their calls in bursts are read in turns, and after the node's other work.
//!
//! The fair queue sees a call only after HTTP has decoded it, and that takes most of its processor time. The runtime
//! runs its tasks in the order in which they become ready. So thousands of new calls would come before each message of
//! another node and each request of another client, and none of those would be answered in time.
//!
//! Therefore a connection that has begun a [burst](BURST) waits for a turn before it is read again. Between two turns,
//! all other tasks run several times. On an idle node that takes microseconds. On one that lacks processor time, a flood
//! waits in its sockets, and the requests that have begun are completed first.
//!
//! HTTP/2 reads all that has arrived before it begins the first call. So the number of calls alone would show a burst
//! too late, and a connection also waits after [some bytes](BYTES_PER_TURN). That ends if those had only a few calls, as
//! with large values, streams and other protocols.

use crate::location::tasks;
use crate::wire::keepalive::Keepalive;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use tokio::sync::{mpsc, oneshot};

/// The fewest calls from one read that make a connection wait for a turn.
const BURST: usize = 8;

/// The bytes after which a connection waits for a turn. They hold some dozens of small calls.
const BYTES_PER_TURN: usize = 4 << 10;

/// The interval, in turns, at which a connection reads all that has arrived. Only then can HTTP/2 see that a client
/// cancels hundreds of calls as fast as it makes them, and disconnect it.
const WHOLE_TURN_EVERY: usize = 32;

/// How often all other tasks run between two turns. With much fewer, the requests in progress look slow to the fair
/// queue, which then refuses most calls.
const YIELDS: usize = 2;

/// Gives the connections of a node their turns. Each has at most one place in the queue.
#[derive(Clone)]
pub(super) struct Turns(mpsc::UnboundedSender<oneshot::Sender<()>>);

impl Turns {
    /// Starts the task that gives the turns. It ends with the last clone of the result.
    pub(super) fn start() -> Self {
        let (turns, mut queue) = mpsc::unbounded_channel::<oneshot::Sender<()>>();
        tasks::spawn(async move {
            while let Some(turn) = queue.recv().await {
                let _has_closed = turn.send(());
                for _ in 0..YIELDS {
                    tokio::task::yield_now().await;
                }
            }
        });
        Turns(turns)
    }

    fn queue(&self) -> oneshot::Receiver<()> {
        let (turn, given) = oneshot::channel();
        let _runtime_ends = self.0.send(turn);
        given
    }
}

/// The number of calls that a connection has begun. It may wrap around.
#[derive(Clone, Default)]
pub(super) struct Begun(Arc<AtomicUsize>);

impl Begun {
    pub(super) fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// The same count, as the sign of life of a client whose puts wait.
    pub(super) fn keepalive(&self) -> Keepalive {
        Keepalive::new(self.0.clone())
    }

    fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// Says when one connection may be read.
pub(super) struct Intake {
    turns: Turns,
    begun: Begun,
    /// That number at its last read or turn, and at its last turn.
    at_read: usize,
    at_turn: usize,
    /// The bytes since its last turn, or since its socket was empty.
    bytes: usize,
    /// How many turns it has had. It may wrap around.
    count: usize,
    /// Whether [`BYTES_PER_TURN`] holds until its next turn.
    is_limited: bool,
    /// Its place in the queue.
    turn: Option<oneshot::Receiver<()>>,
}

impl Intake {
    pub(super) fn new(turns: Turns, begun: Begun) -> Self {
        Intake { turns, begun, at_read: 0, at_turn: 0, bytes: 0, count: 0, is_limited: true, turn: None }
    }

    /// Waits until the connection may be read.
    pub(super) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let calls = self.begun.get();
        if calls.wrapping_sub(self.at_read) >= BURST || (self.bytes >= BYTES_PER_TURN && self.is_limited) {
            let turn = self.turn.get_or_insert_with(|| self.turns.queue());
            let _given_or_ended = ready!(Pin::new(turn).poll(context));
            self.count = self.count.wrapping_add(1);
            self.is_limited =
                calls.wrapping_sub(self.at_turn) >= BURST && !self.count.is_multiple_of(WHOLE_TURN_EVERY);
            (self.at_read, self.at_turn, self.bytes, self.turn) = (calls, calls, 0, None);
        }
        Poll::Ready(())
    }

    /// A read has got so many bytes, perhaps none.
    pub(super) fn has_read(&mut self, bytes: usize) {
        match bytes {
            0 => self.bytes = 0,
            _ => (self.at_read, self.bytes) = (self.begun.get(), self.bytes.saturating_add(bytes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use futures_util::poll;
    use std::future::poll_fn;

    fn after(calls: usize, turns: &Turns) -> Intake {
        Intake::new(turns.clone(), Begun(Arc::new(calls.into())))
    }

    fn ready(intake: &mut Intake) -> impl Future<Output = ()> + Unpin {
        poll_fn(|context| intake.poll_ready(context))
    }

    /// Reads so many bytes. The calls in them begin only after the next read was tried. Returns whether that has to wait.
    async fn waits_after(intake: &mut Intake, bytes: usize, calls: usize) -> bool {
        intake.has_read(bytes);
        let waits = poll!(ready(intake)).is_pending();
        (0..calls).for_each(|_| intake.begun.add());
        ready(intake).await;
        waits
    }

    #[tokio::test]
    async fn only_a_burst_needs_a_turn() {
        let turns = Turns::start();
        assert!(poll!(ready(&mut after(BURST - 1, &turns))).is_ready());
        let mut intake = after(BURST, &turns);
        assert!(poll!(ready(&mut intake)).is_pending());
        ready(&mut intake).await;
        assert!(poll!(ready(&mut intake)).is_ready());
    }

    #[tokio::test]
    async fn many_bytes_need_a_turn_unless_the_last_ones_had_few_calls() {
        let (mut intake, mut waits) = (after(0, &Turns::start()), Vec::new());
        for calls in [BURST, BURST, 1, 1, BURST, BURST] {
            waits.push(waits_after(&mut intake, BYTES_PER_TURN, calls).await);
        }
        assert_eq!(waits, [true, true, true, false, false, true]);
    }

    #[tokio::test]
    async fn now_and_then_a_turn_reads_all_that_has_arrived() {
        let mut intake = after(0, &Turns::start());
        for turn in 0..2 * WHOLE_TURN_EVERY {
            assert_eq!(waits_after(&mut intake, BYTES_PER_TURN, BURST).await, turn != WHOLE_TURN_EVERY);
        }
    }

    #[tokio::test]
    async fn other_tasks_run_between_two_turns() {
        let (turns, other) = (Turns::start(), Begun::default());
        let counted = other.clone();
        tokio::spawn(async move {
            loop {
                counted.add();
                tokio::task::yield_now().await;
            }
        });
        let read = async |_| {
            ready(&mut after(BURST, &turns)).await;
            other.get()
        };
        let ran = join_all([1, 2, 3, 4].map(read)).await;
        assert!(ran[3] - ran[0] >= 2 * YIELDS, "{ran:?}");
    }

    #[tokio::test]
    async fn a_connection_that_is_not_polled_holds_up_no_other() {
        let turns = Turns::start();
        let mut stalled = after(BURST, &turns);
        assert!(poll!(ready(&mut stalled)).is_pending());
        ready(&mut after(BURST, &turns)).await;
    }
}
