//! The message that is arriving on a pipe, and when its sender gets a sign of [progress](super::progress).

use parking_lot::Mutex;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::time::Instant;

/// The first sign is due when a message has been arriving for this long. Most are complete far sooner.
const FIRST_SIGN: Duration = Duration::from_millis(20);

/// The time between further signs: half of the shortest silence that a node or a client allows.
const NEXT_SIGN: Duration = Duration::from_millis(50);

/// The body of the request, the reader of its messages and the stream of answers share this.
#[derive(Clone, Debug, Default)]
pub struct Upload(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Bytes that arrive from then on make a sign due. `None` between two messages.
    sign_at: Option<Instant>,
    is_due: bool,
    waker: Option<Waker>,
}

impl Upload {
    /// Some bytes have arrived.
    pub fn grew(&self) {
        let (mut state, now) = (self.0.lock(), Instant::now());
        if now >= *state.sign_at.get_or_insert(now + FIRST_SIGN) {
            (state.sign_at, state.is_due) = (Some(now + NEXT_SIGN), true);
            state.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    /// A message is complete.
    pub fn completed(&self) {
        self.0.lock().sign_at = None;
    }

    /// Whether a sign is due. If not, the task wakes up when one is.
    pub fn takes_sign(&self, context: &Context<'_>) -> bool {
        let mut state = self.0.lock();
        if !state.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            state.waker = Some(context.waker().clone());
        }
        std::mem::take(&mut state.is_due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_message_that_keeps_arriving_gets_signs() {
        let (upload, context, mut signs) =
            (Upload::default(), Context::from_waker(Waker::noop()), Vec::new());
        for ms in (0..300).step_by(10) {
            if !(100..200).contains(&ms) {
                upload.grew();
            }
            if ms >= 200 {
                upload.completed();
            }
            signs.extend(upload.takes_sign(&context).then_some(ms));
            tokio::time::advance(Duration::from_millis(10)).await;
        }
        assert_eq!(signs, [20, 70, 200]);
    }
}
