//! Reports to the service manager, if it sets `NOTIFY_SOCKET` as systemd does. The reports say that the node is ready,
//! what it is doing, that it is alive, and that it is stopping.
//!
//! The node counts as alive while its async runtime and its event loop make progress. Problems that a restart would not
//! solve don't count: a disk that hangs, peers that don't answer, or high load.

use crate::location::Location;
use crate::location::pulse::Doing;
use sd_notify::NotifyState;
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// How often the status line is updated.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);

/// The longest interval between two heartbeats. A watchdog may need a shorter one.
const LONGEST_INTERVAL: Duration = Duration::from_secs(10);

/// The shortest interval between two heartbeats. With a shorter one the node would do little else.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(10);

/// While the node starts or stops, each heartbeat asks the service manager to wait for this many more intervals.
const EXTRA_INTERVALS: u32 = 3;

/// How long the node waits for the service manager to accept a message.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The connection to the service manager, if there is one, and the state that was reported.
pub(crate) struct Manager {
    listens: bool,
    watchdog: bool,
    /// The interval between two heartbeats.
    interval: Duration,
    /// The ring's name.
    ring: String,
    ready: Cell<bool>,
    stopping: Cell<bool>,
    last_status: RefCell<String>,
}

impl Manager {
    /// The service manager of this process, according to the environment. `ring` is the name of the node's ring.
    pub(crate) fn of(ring: &str) -> Self {
        let within = sd_notify::watchdog_enabled().filter(|within| !within.is_zero());
        Manager {
            listens: std::env::var_os("NOTIFY_SOCKET").is_some_and(|socket| !socket.is_empty()),
            watchdog: within.is_some(),
            interval: within
                .map_or(LONGEST_INTERVAL, |within| LONGEST_INTERVAL.min((within / 2).max(SHORTEST_INTERVAL))),
            // A line break would start a new field of the message.
            ring: ring.replace(char::is_control, " "),
            ready: Cell::new(false),
            stopping: Cell::new(false),
            last_status: RefCell::default(),
        }
    }

    /// Reports the state of this node for as long as it is polled.
    pub(crate) async fn follow(&self, node: &Location) -> ! {
        if self.listens {
            tokio::join!(self.report_state(node), self.send_heartbeats(node));
        }
        std::future::pending().await
    }

    async fn report_state(&self, node: &Location) {
        let mut layouts = node.watch();
        let mut ticks = tokio::time::interval(STATUS_INTERVAL);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                Ok(()) = layouts.changed() => {}
            }
            match node.doing() {
                Doing::Leaving => self.report_end("leaving").await,
                _ if self.stopping.get() => {}
                doing => {
                    let members = node.layout().map_or(0, |layout| layout.members.len());
                    // A script that restarts one node after the other has to wait until the ring can spare the next.
                    let (is_member, mut status) =
                        (matches!(doing, Doing::Serving(_)), self.status(doing, members));
                    let unfinished = node.unfinished().filter(|_| is_member);
                    status.extend(unfinished.map(|work| format!("; {work}")));
                    let serves = is_member && unfinished.is_none();
                    let ready = (serves && !self.ready.replace(true)).then_some(NotifyState::Ready);
                    self.send(ready.into_iter().collect(), Some(status)).await;
                }
            }
        }
    }

    async fn send_heartbeats(&self, node: &Location) {
        let mut ticks = tokio::time::interval(self.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            node.alive().await;
            let mut fields: Vec<_> = self.watchdog.then_some(NotifyState::Watchdog).into_iter().collect();
            // While the node still looks for its ring, the service manager's own start timeout applies.
            let starting = !self.ready.get() && node.doing() != Doing::Seeking;
            if starting || self.stopping.get() {
                fields.push(self.more_time());
            }
            self.send(fields, None).await;
        }
    }

    /// Reports that the node is stopping. `how` is the status, followed by the ring's name.
    pub(crate) async fn report_end(&self, how: &str) {
        if !self.stopping.replace(true) {
            let fields = vec![NotifyState::Stopping, self.more_time()];
            let sent = self.send(fields, Some(format!("{how} ring {}", self.ring)));
            let _or_it_hangs = tokio::time::timeout(SEND_TIMEOUT, sent).await;
        }
    }

    /// Asks the service manager to extend its timeout for starting or stopping.
    fn more_time(&self) -> NotifyState<'static> {
        NotifyState::ExtendTimeoutUsec((self.interval * EXTRA_INTERVALS).as_micros() as u32)
    }

    /// The status line. `members` is the number of members of the ring.
    fn status(&self, doing: Doing, members: usize) -> String {
        let ring = &self.ring;
        let gathering = |gathered: Option<(u64, u64)>| match gathered {
            Some((done, total)) if total > 0 => format!(", gathering: {done} of {total} segments"),
            _ => String::new(),
        };
        match doing {
            Doing::Seeking => format!("looking for ring {ring}"),
            Doing::Waiting => format!("entering ring {ring}"),
            Doing::Joining(gathered) => format!("joining ring {ring} of {members}{}", gathering(gathered)),
            Doing::Serving(gathered) => format!("serving ring {ring} of {members}{}", gathering(gathered)),
            Doing::Leaving => format!("leaving ring {ring}"),
        }
    }

    /// Sends these fields, and the status if it has changed. The service manager may hang, so a separate thread waits
    /// for it.
    async fn send(&self, fields: Vec<NotifyState<'static>>, status: Option<String>) {
        let new_status = status.filter(|status| self.last_status.replace(status.clone()) != *status);
        if !self.listens || (fields.is_empty() && new_status.is_none()) {
            return;
        }
        let send = move || {
            let mut fields: Vec<NotifyState<'_>> = fields;
            fields.extend(new_status.as_deref().map(NotifyState::Status));
            sd_notify::notify(&fields)
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(send).await {
            tracing::debug!(%error, "can't send a message to the service manager");
        }
    }
}
