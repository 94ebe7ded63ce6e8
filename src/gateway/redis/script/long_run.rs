//! A run that has a thread of its own, and so can wait: for its next turn on a processor, for pages and for memory.
//!
//! Lua 5.1 can't suspend a script inside `pcall` or a function of the library. So the whole thread waits.

use super::failure::Failure;
use crate::gateway::offload::{Permit, Permits};
use crate::gateway::redis::paging::{Paging, concerns_only_command};
use std::sync::Arc;
use thrifty_redis::contents::Contents;
use thrifty_redis::error::{Code, Error};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// No client gets this error, because nothing waits for the result any more.
const ABANDONED: Error = Error::fixed(Code::TryAgain, "the script was abandoned; nothing was done");

/// See the module's documentation.
pub(super) struct LongRun {
    caller: Caller,
    processors: Arc<Permits>,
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
    pub(super) fn new(processors: Arc<Permits>, paging: Paging) -> (Self, mpsc::Receiver<()>) {
        let (presence, receiver) = mpsc::channel(1);
        let caller = Caller { runtime: Handle::current(), presence };
        (LongRun { caller, processors, turn: None, paging }, receiver)
    }

    /// Ends its turn, and waits for the next one.
    pub(super) fn take_turn(&mut self) -> Result<(), Failure> {
        self.turn = None;
        self.turn = Some(self.caller.wait_for(self.processors.take(self.paging.client()))?);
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
