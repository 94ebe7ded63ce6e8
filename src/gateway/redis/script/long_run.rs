//! A run that has a thread of its own, and so can wait: for its next turn on a processor, for pages and for memory.
//!
//! Lua 5.1 can't suspend a script inside `pcall` or a function of the library. So the whole thread waits.

use super::failure::Failure;
use crate::gateway::offload::{Permit, Permits, processor_time};
use crate::gateway::redis::paging::{Paging, concerns_only_command};
use std::sync::Arc;
use std::time::Duration;
use thrifty_redis::contents::Contents;
use thrifty_redis::error::{Code, Error};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};

/// No client gets this error, because nothing waits for the result any more.
const ABANDONED: Error = Error::fixed(Code::TryAgain, "the script was abandoned; nothing was done");

/// A run is *old* when it has used this much processor time. Most runs only lack pages or memory, and end before.
const OLD_AFTER: Duration = Duration::from_millis(10);

/// The turns of the long runs.
pub(super) struct Processors {
    pub(super) turns: Permits,
    /// Only as many old runs as there are processors queue for a turn. So a young run waits for few of them, and young
    /// ones still can't keep them out.
    old_waiters: Semaphore,
}

impl Processors {
    pub(super) fn new(count: usize) -> Arc<Self> {
        Arc::new(Processors { turns: Permits::new(count), old_waiters: Semaphore::new(count) })
    }

    async fn take(&self, client: u64, is_old: bool) -> Permit {
        let share = self.turns.share_of(client).await;
        let _place = if is_old { self.old_waiters.acquire().await.ok() } else { None };
        self.turns.take_with(share).await
    }
}

/// See the module's documentation.
pub(super) struct LongRun {
    caller: Caller,
    processors: Arc<Processors>,
    /// The processor time of its thread at its first turn.
    began: Option<Duration>,
    /// The right to use a processor. It has none while it waits.
    turn: Option<Permit>,
    paging: Paging,
}

/// The task that waits for a run.
struct Caller {
    runtime: Handle,
    /// It is closed when that task has stopped waiting.
    presence: mpsc::Sender<()>,
}

impl Caller {
    /// Blocks this thread until the work or the caller has ended.
    fn wait_for<T>(&self, work: impl Future<Output = T>) -> Result<T, Failure> {
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                () = self.presence.closed() => Err(Failure::Aborted(ABANDONED)),
                result = work => Ok(result),
            }
        })
    }
}

impl LongRun {
    /// The run ends soon after the receiver is dropped.
    pub(super) fn new(processors: Arc<Processors>, paging: Paging) -> (Self, mpsc::Receiver<()>) {
        let (presence, receiver) = mpsc::channel(1);
        let caller = Caller { runtime: Handle::current(), presence };
        (LongRun { caller, processors, began: None, turn: None, paging }, receiver)
    }

    /// Ends its turn, and waits for the next one.
    pub(super) fn take_turn(&mut self) -> Result<(), Failure> {
        self.turn = None;
        let now = processor_time();
        let is_old = now >= *self.began.get_or_insert(now) + OLD_AFTER;
        self.turn = Some(self.caller.wait_for(self.processors.take(self.paging.client(), is_old))?);
        Ok(())
    }

    pub(super) fn fetch(&mut self, contents: &mut Contents) -> Result<(), Failure> {
        self.turn = None;
        match self.caller.wait_for(self.paging.fetch(contents))? {
            Ok(()) => self.take_turn(),
            Err(why) if concerns_only_command(&why) => Err(Failure::Unreadable(why)),
            Err(why) => Err(Failure::Aborted(why)),
        }
    }

    /// See [`Paging::charge`].
    pub(super) fn charge(&mut self, contents: &mut Contents, script_bytes: usize) -> Result<(), Failure> {
        if self.paging.charge(contents, script_bytes) {
            return Ok(());
        }
        self.turn = None;
        self.caller.wait_for(self.paging.wait_for_memory(contents, usize::MAX))?.map_err(Failure::Aborted)?;
        self.take_turn()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn young_and_old_runs_take_turns_however_many_old_ones_wait() {
        let processors = Processors::new(1);
        let mut running = processors.take(0, true).await;
        let runs = [(1, true), (2, true), (3, true), (4, false)];
        let mut waiting =
            Vec::from(runs.map(|(client, is_old)| (client, Box::pin(processors.take(client, is_old)))));
        assert!(waiting.iter_mut().all(|(_, turn)| turn.now_or_never().is_none()));
        let mut order = Vec::new();
        while !waiting.is_empty() {
            drop(running);
            let mut turns = waiting.iter_mut().enumerate();
            let next;
            (next, running) = turns.find_map(|(at, (_, turn))| Some((at, turn.now_or_never()?))).unwrap();
            order.push(waiting.remove(next).0);
        }
        assert_eq!(order, [1, 4, 2, 3]);
    }
}
