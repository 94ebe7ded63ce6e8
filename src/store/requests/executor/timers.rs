//! The executor's ticks, and the watch over its steps.

use crate::core::executor::Input;
use crate::core::ring::node::Moment;
use crate::store::owner::executor::{Event, NodeExecutor};
use crate::store::requests::Requests;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

/// The time between two ticks of a busy executor. Followers learn of a commit within it.
const TICK: Duration = Duration::from_millis(10);

/// The same behind the barrier of a backup, which waits until the followers have applied all entries.
const BARRIER_TICK: Duration = Duration::from_millis(1);

/// The same while it only lets puts wait. A lock goes to the next one so long after its expiry.
const WAITING_TICK: Duration = Duration::from_millis(50);

/// The same for an idle executor.
const IDLE_TICK: Duration = Duration::from_millis(200);

/// An executor is idle after this time without work. It covers a resend.
const IDLE_AFTER: Duration = Duration::from_millis(70);

/// A step hangs if it takes this long.
const HANGS_AFTER: Duration = Duration::from_millis(250);

/// What the executor's task tells its timers.
#[derive(Default)]
pub(super) struct Activity {
    state: Mutex<State>,
    /// It is notified when an idle executor gets work.
    woken: Notify,
}

#[derive(Default)]
struct State {
    /// When the step began that is running.
    step_since: Option<Moment>,
    busy_until: Moment,
    is_idle: bool,
    /// Whether a tick waits in the mailbox.
    has_tick: bool,
}

impl Activity {
    pub(super) fn begin_step(&self, has_ticked: bool, now: Moment) {
        let mut state = self.state.lock();
        state.step_since = Some(now);
        state.has_tick &= !has_ticked;
    }

    pub(super) fn end_step(&self, has_worked: bool, executor: &NodeExecutor, now: Moment) {
        let is_busy = has_worked || executor.is_busy();
        let is_idle = !is_busy && executor.is_idle();
        let mut state = self.state.lock();
        state.step_since = None;
        // The first wait ends the long sleep.
        let is_busy = is_busy || (state.is_idle && !is_idle);
        state.is_idle = is_idle;
        if is_busy && now >= std::mem::replace(&mut state.busy_until, now + IDLE_AFTER) {
            self.woken.notify_one();
        }
    }
}

impl Requests {
    pub(super) async fn tick_executor(self: Arc<Self>, activity: Arc<Activity>) {
        let mailbox = &self.owner.executor;
        loop {
            let now = self.ring.now();
            let (is_busy, is_idle, hangs, had_tick) = {
                let mut state = activity.state.lock();
                let hangs = state.step_since.is_some_and(|since| now >= since + HANGS_AFTER);
                let is_busy = now < state.busy_until || state.step_since.is_some();
                (is_busy, state.is_idle, hangs, std::mem::replace(&mut state.has_tick, true))
            };
            mailbox.hangs.send_if_modified(|before| std::mem::replace(before, hangs) != hangs);
            if !had_tick {
                mailbox.send(Event::Inputs(vec![Input::Tick]));
            }
            if !is_busy {
                let next = match is_idle {
                    true => self.ring.location().on_beat(Instant::now() + IDLE_TICK),
                    false => Instant::now() + WAITING_TICK,
                };
                tokio::select! {
                    biased;
                    () = activity.woken.notified() => {}
                    () = sleep_until(next) => continue,
                }
            }
            sleep(if self.owner.pauses_writes() { BARRIER_TICK } else { TICK }).await;
        }
    }
}
