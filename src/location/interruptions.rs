//! Counts the [interruptions](crate::core::interruption) of a node or a gate. They divide its life into *periods*.
//!
//! Each connection remembers the period in which it began. Once that has ended, what arrives on the connection may be
//! old.
//!
//! A pause concerns the whole process, so one thread beats for all its nodes and gates. A task would take a busy runtime
//! for a pause. The store's links report the cuts.

use super::{Layout, Location, Sources};
use crate::core::interruption::{HEARTBEAT, Heartbeat};
use crate::core::request::quorum::{Consistency, all_meet};
use crate::core::ring::node::NodeId;
use crate::core::ring::token::Token;
use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::Poll;
use tokio::sync::Notify;

/// The pauses of this process. Its first use starts the thread.
static PAUSES: LazyLock<Pauses> = LazyLock::new(Pauses::start);

struct Pauses {
    heartbeat: Mutex<Heartbeat>,
    /// Copies of its results, so that a look needs no lock. The count is stored first, and loaded last.
    count: AtomicU64,
    overdue_at_ns: AtomicU64,
}

impl Pauses {
    fn start() -> Self {
        let beat = || loop {
            std::thread::sleep(HEARTBEAT);
            PAUSES.beat();
        };
        let thread = std::thread::Builder::new().name("heartbeat".into()).spawn(beat);
        thread.expect("the thread that detects pauses can't start: raise the limit of threads");
        let heartbeat = Mutex::new(Heartbeat::new(Sources::default().steady()));
        Pauses { heartbeat, count: AtomicU64::new(0), overdue_at_ns: AtomicU64::new(0) }
    }

    fn beat(&self) {
        let mut heartbeat = self.heartbeat.lock();
        self.count.store(heartbeat.beat(Sources::default().steady()), Ordering::Release);
        self.overdue_at_ns.store(heartbeat.overdue_at().as_nanos() as u64, Ordering::Release);
    }

    /// Includes a pause that the thread has not noticed yet.
    fn count(&self) -> u64 {
        if Sources::default().steady().as_nanos() as u64 >= self.overdue_at_ns.load(Ordering::Acquire) {
            self.beat();
        }
        self.count.load(Ordering::Acquire)
    }
}

/// See the module's documentation. The default is never interrupted. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Interruptions(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// `None` for a gate.
    node: Option<Location>,
    /// The pauses of the process that it has dealt with; `None` if they don't concern it.
    pauses: Option<AtomicU64>,
    /// Held while it deals with one.
    noting_pause: Mutex<()>,
    /// The number of the present period.
    period: AtomicU64,
    period_ended: Notify,
    /// See [`Contact::minority`](crate::core::interruption::contact::Contact::minority).
    minority: ArcSwapOption<BTreeSet<NodeId>>,
    clients: ClientCount,
}

/// Each connection that may be a client's keeps a clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientCount(Arc<()>);

/// The time between two interruptions.
#[derive(Clone, Debug)]
pub(crate) struct Period {
    pub(crate) interruptions: Interruptions,
    pub(crate) number: u64,
}

/// What a node still reaches while it is cut off.
pub(crate) struct Cut {
    minority: Arc<BTreeSet<NodeId>>,
    layout: Arc<Layout>,
}

impl Interruptions {
    /// Those of a node. Simulated time has no pauses.
    pub(crate) fn of_node(location: Location) -> Self {
        let pauses = location.sources().has_real_time().then(|| AtomicU64::new(PAUSES.count()));
        Interruptions(Arc::new(Shared { node: Some(location), pauses, ..Shared::default() }))
    }

    /// Those of a gate. It notices only pauses.
    pub(crate) fn of_gate() -> Self {
        Interruptions(Arc::new(Shared { pauses: Some(AtomicU64::new(PAUSES.count())), ..Shared::default() }))
    }

    /// The present period.
    pub(crate) fn period(&self) -> Period {
        Period { interruptions: self.clone(), number: self.period_number() }
    }

    /// Its number.
    pub(crate) fn period_number(&self) -> u64 {
        self.look_for_pause();
        self.0.period.load(Ordering::Acquire)
    }

    /// Ends the period if the process has just been paused. Usually this only reads the clock.
    fn look_for_pause(&self) {
        let Some(noted) = &self.0.pauses else { return };
        let pauses = PAUSES.count();
        if noted.load(Ordering::Acquire) >= pauses {
            return;
        }
        let _noting = self.0.noting_pause.lock();
        if noted.load(Ordering::Acquire) < pauses && !self.is_lone_node() {
            if self.0.node.is_some() {
                news!("this node was paused: it drops what clients of Redis have sent, and disconnects them");
            }
            self.end_period();
        }
        noted.fetch_max(pauses, Ordering::AcqRel);
    }

    /// The clients of a lone node have nowhere else to go.
    fn is_lone_node(&self) -> bool {
        self.0.node.as_ref().and_then(Location::layout).is_some_and(|layout| layout.members.len() == 1)
    }

    /// Notes whether the node is cut off, and whom it still reaches then. Both ends of a cut end a period.
    pub(crate) fn set_minority(&self, minority: Option<&BTreeSet<NodeId>>) {
        let before = self.0.minority.load_full();
        if before.as_deref() == minority {
            return;
        }
        // A connection of the cut must not write before it has ended, and a new one must not write during the cut.
        if minority.is_none() {
            self.end_period();
        }
        self.0.minority.store(minority.cloned().map(Arc::new));
        if before.is_none() {
            news!("this node is cut off: it drops what clients of Redis have sent, and disconnects them");
            self.end_period();
        }
    }

    /// Set while the node is cut off from the majority.
    pub(crate) fn cut(&self) -> Option<Cut> {
        let minority = self.0.minority.load_full()?;
        Some(Cut { minority, layout: self.0.node.as_ref()?.layout()? })
    }

    /// Counts a client until the result is dropped.
    pub(crate) fn count_client(&self) -> ClientCount {
        self.0.clients.clone()
    }

    /// Without clients, nothing depends on whether the node is cut off.
    pub(crate) fn has_clients(&self) -> bool {
        Arc::strong_count(&self.0.clients.0) > 1
    }

    /// Begins the next period.
    pub(crate) fn end_period(&self) {
        self.0.period.fetch_add(1, Ordering::AcqRel);
        self.0.period_ended.notify_waiters();
    }
}

impl Period {
    /// Whether there was an interruption since it began, up to this very moment.
    pub(crate) fn has_ended(&self) -> bool {
        self.interruptions.period_number() != self.number
    }

    /// The same without reading the clock. It knows a pause only after any thread has asked for the present period.
    pub(crate) fn had_ended(&self) -> bool {
        self.interruptions.0.period.load(Ordering::Acquire) != self.number
    }

    /// Waits for its end. Each poll looks for a pause.
    pub(crate) async fn ended(&self) {
        while !self.had_ended() {
            let mut notified = pin!(self.interruptions.0.period_ended.notified());
            poll_fn(
                |context| if self.has_ended() { Poll::Ready(()) } else { notified.as_mut().poll(context) },
            )
            .await;
        }
    }
}

impl Cut {
    /// Whether the node reaches a quorum of the owners of a key. In a large ring, it may.
    pub(crate) fn leaves_quorum_for(&self, key: Token) -> bool {
        let owners = self.layout.owner_sets(self.layout.segments.segment(key));
        all_meet(&owners, Consistency::Quorum, |id| self.minority.contains(&id))
    }
}
