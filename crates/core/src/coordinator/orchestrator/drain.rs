//! A workflow that gives up early leaves requests running, and these still read their values. So it keeps its room in
//! the [pool](super::pools) until they have ended. Otherwise each workflow that gave up would let more reads begin.

use super::plan::{Next, Part, Plan, Times};
use crate::ring::node::Moment;
use std::time::Duration;

/// After this time, the remaining requests probably wait for a key, or at a node that hangs.
const LONGEST: Duration = Duration::from_secs(1);

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Drain {
    running: usize,
    until: Moment,
}

impl Drain {
    pub(super) fn start(running: usize, now: Moment) -> Self {
        Drain { running, until: now + LONGEST }
    }
}

impl Plan for Drain {
    fn advance(&mut self, times: Times, out: &mut Vec<Next>) {
        if self.running == 0 || times.now >= self.until {
            out.push(Next::End);
        }
    }

    fn ended(&mut self, _: Part) {
        self.running = self.running.saturating_sub(1);
    }
}
