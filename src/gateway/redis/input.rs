//! The input of a connection, and what the connection waits for. Nothing here reads a clock or a socket.
//!
//! A command that lacks memory waits as long as its connection frees some itself. It waits for that of other
//! connections only for a while, and never for memory that only further commands of its own could free.

use super::output::DELIVERY;
use crate::wire::arrival::{ARRIVAL, renews_timeout};
use std::time::Duration;
use thrifty_redis::resp::Rest;
use tokio::time::Instant;

/// How long a connection waits for the memory of others while it keeps some. They may be waiting for that, too.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);

/// How far the next command has come.
#[derive(Clone, Copy, Debug)]
pub(super) enum Input {
    /// Nothing has arrived of it, or it has not been looked at.
    Idle,
    /// It has arrived in part, and has the memory for the rest.
    Receiving(Arrival),
    /// It has been refused, and its rest is thrown away.
    Discarding(Arrival, Rest),
    /// It is in the queue for memory. Has the result of [`Facts::refuse_at`].
    WaitingForMemory(Option<Instant>),
    /// No further command is taken.
    Closed,
}

/// The timeout of a command that is arriving.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub(super) since: Instant,
    bytes: usize,
}

/// The rest of the connection.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Facts {
    /// Whether it has received as much as it may without counting that as memory.
    pub(super) is_buffer_full: bool,
    /// Whether the client has shut its sending side.
    pub(super) has_sent_all: bool,
    pub(super) is_running: bool,
    /// Whether some commands that were taken have not begun.
    pub(super) is_behind: bool,
    /// See [`Output::stuck_at`](super::output::Output::stuck_at).
    pub(super) stuck_at: Option<Instant>,
    /// Whether an open `MULTI`, a `WATCH` or a part of the next command has memory.
    pub(super) keeps_memory: bool,
}

/// What a connection waits for, beside results, memory, and room for its replies.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Wait {
    pub(super) reads: bool,
    /// Whether it has to find out in another way that the client has gone.
    pub(super) probes: bool,
    pub(super) timer: Option<Timer>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Timer {
    /// At this time, a command may have to be refused.
    Decide(Instant),
    /// At this time, the client has been too slow.
    Close(Instant),
}

impl Input {
    pub(super) fn wait(self, facts: Facts, now: Instant) -> Wait {
        let (has_room, timer) = match self {
            Input::Closed => (false, None),
            // It is not the client that is slow now.
            _ if facts.is_behind => (!facts.is_buffer_full, None),
            Input::Idle => (!facts.is_buffer_full, None),
            Input::WaitingForMemory(refuse_at) => (!facts.is_buffer_full, refuse_at.map(Timer::Decide)),
            Input::Receiving(it) | Input::Discarding(it, _) => (true, Some(Timer::Close(it.since + ARRIVAL))),
        };
        let is_waiting = facts.is_behind || matches!(self, Input::WaitingForMemory(_));
        let stuck_at = facts.stuck_at.filter(|at| is_waiting && facts.is_buffer_full && now < *at);
        let reads = has_room && !facts.has_sent_all;
        Wait {
            reads,
            probes: !reads && (facts.is_running || is_waiting),
            timer: timer.or(stuck_at.map(Timer::Decide)),
        }
    }

    /// The timeout of the command that is arriving.
    pub(super) fn arrival(&mut self) -> Option<&mut Arrival> {
        match self {
            Input::Receiving(arrival) | Input::Discarding(arrival, _) => Some(arrival),
            Input::Idle | Input::WaitingForMemory(_) | Input::Closed => None,
        }
    }
}

impl Arrival {
    pub(super) fn begin(now: Instant) -> Self {
        Arrival { since: now, bytes: 0 }
    }

    pub(super) fn receive(&mut self, bytes: usize, now: Instant) {
        if renews_timeout(self.bytes, self.bytes + bytes) {
            self.since = now;
        }
        self.bytes += bytes;
    }
}

impl Facts {
    /// Whether the connection will have more memory soon, because its commands end or the client reads its replies.
    /// A client can be stuck only if the node has stopped reading what it sends.
    pub(super) fn frees_memory(self, now: Instant) -> bool {
        self.is_running || self.stuck_at.is_some_and(|at| now < at || !self.is_buffer_full)
    }

    /// When to refuse a command that has lacked memory `since` then. `None` while the connection frees memory itself.
    /// `is_own` says whether the connection's own limit is in the way.
    pub(super) fn refuse_at(self, since: Instant, is_own: bool, now: Instant) -> Option<Instant> {
        if self.frees_memory(now) {
            return None;
        }
        if is_own {
            return Some(now);
        }
        if self.keeps_memory || self.stuck_at.is_some() {
            return Some(since + MEMORY_TIMEOUT);
        }
        // Others free the memory of their replies within that time.
        Some(since + DELIVERY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn connection_waits_for_what_its_input_needs() {
        let (now, idle) = (Instant::now(), Facts::default());
        let full = Facts { is_buffer_full: true, ..idle };
        let unread = Facts { stuck_at: Some(now + SECOND), ..full };
        let (receiving, waiting) = (Input::Receiving(Arrival::begin(now)), Input::WaitingForMemory);
        let (decide, close) = (Some(Timer::Decide(now + SECOND)), Some(Timer::Close(now + ARRIVAL)));
        for (case, input, facts, (reads, probes, timer)) in [
            ("idle", Input::Idle, idle, (true, false, None)),
            ("a large command arrives", receiving, full, (true, false, close)),
            ("earlier commands wait", receiving, Facts { is_behind: true, ..full }, (false, true, None)),
            ("others have the memory", waiting(Some(now + SECOND)), idle, (true, false, decide)),
            ("its replies have the memory", waiting(None), unread, (false, true, decide)),
            (
                "requests need that memory",
                Input::Idle,
                Facts { is_behind: true, ..unread },
                (false, true, decide),
            ),
            ("the last requests run", Input::Closed, Facts { is_running: true, ..idle }, (false, true, None)),
            ("all is done", Input::Closed, idle, (false, false, None)),
        ] {
            assert_eq!(input.wait(facts, now), Wait { reads, probes, timer }, "{case}");
        }
    }

    #[test]
    fn command_waits_only_for_memory_that_may_become_free() {
        let (now, idle) = (Instant::now(), Facts::default());
        let unread = Facts { stuck_at: Some(now), ..idle };
        let stuck = Facts { is_buffer_full: true, ..unread };
        for (case, facts, is_own, wait) in [
            ("its requests will end", Facts { is_running: true, ..idle }, true, None),
            ("its client has sent all, and will read", unread, true, None),
            ("its client sends all before it reads", stuck, true, Some(Duration::ZERO)),
            ("the same beside others", stuck, false, Some(MEMORY_TIMEOUT)),
            ("it has an open MULTI", Facts { keeps_memory: true, ..idle }, false, Some(MEMORY_TIMEOUT)),
            ("it has nothing", idle, false, Some(DELIVERY)),
        ] {
            assert_eq!(facts.refuse_at(now, is_own, now), wait.map(|it| now + it), "{case}");
        }
    }
}
