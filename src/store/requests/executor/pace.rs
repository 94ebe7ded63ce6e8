//! Decides which steps of a node with a disk leave the runtime's thread.
//!
//! A usual step only reads single records, and writes into the buffer. Two thread switches would cost more than that.
//! But the thread also answers pings and serves all connections. So it runs no step that may flush the buffer, and none
//! while steps are long, as they are when their reads wait for the disk.

use crate::core::executor::Input;
use crate::core::log;
use crate::core::replica::store::Buffer;
use crate::core::ring::layout::Phase;
use crate::core::sets::{Body, Message};
use crate::store::commit::committer::AnyEngine;
use crate::store::owner::executor::NodeExecutor;
use std::time::Duration;

/// A step with more inputs is expected to be long.
const MAX_INPUTS: usize = 256;

/// Beside a step of this length, two thread switches hardly count.
const LONG_STEP: Duration = Duration::from_millis(1);

/// With so many long steps among the last 64, the next one is expected to be long, too.
const MANY_LONG_STEPS: u32 = 8;

/// Steps wait for the disk while the buffer has more.
const MAX_BUFFER_BYTES: usize = 8 << 20;

/// How long the last steps were.
#[derive(Default)]
pub(super) struct Pace {
    /// One bit for each: whether it was long.
    last_steps: u64,
}

impl Pace {
    /// Whether the step for these inputs needs a thread that may block.
    pub(super) fn may_block(
        &self,
        inputs: &[Input],
        executor: &NodeExecutor,
        buffer: &Buffer<AnyEngine>,
    ) -> bool {
        let sets = executor.sets();
        let may_flush = |input: &Input| match input {
            Input::Call(..) | Input::Judged(..) | Input::Synced(_) => false,
            Input::Tick => sets.is_purging() || sets.has_unused_slots(),
            Input::Message(_, message) => !is_usual(message),
            _ => true,
        };
        self.last_steps.count_ones() >= MANY_LONG_STEPS
            || inputs.len() > MAX_INPUTS
            || inputs.iter().any(may_flush)
            || sets.is_catching_up()
            || sets.placement().layout().phase != Phase::Stable
            || is_full(buffer)
    }

    pub(super) fn took(&mut self, time: Duration) {
        self.last_steps = self.last_steps << 1 | u64::from(time >= LONG_STEP);
    }
}

pub(super) fn is_full(buffer: &Buffer<AnyEngine>) -> bool {
    buffer.bytes() > MAX_BUFFER_BYTES
}

/// Whether a message is one of the log that brings no skip. After a skip, the same step begins to compare digests.
fn is_usual(message: &Message) -> bool {
    match &message.body {
        Body::Log(log::Message { body: log::Body::Append(append), .. }) => append.suffix.skip.is_none(),
        Body::Log(log::Message { body, .. }) => !matches!(body, log::Body::Promise(_)),
        _ => false,
    }
}
