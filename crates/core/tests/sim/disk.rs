//! What a simulated node keeps over a crash: an engine that loses unsynced writes, and the little state that must be
//! durable before messages depend on it.

use crate::backups::Folder;
use std::sync::{Arc, Mutex};
use thrifty_core::log::Term;
use thrifty_core::record::clock::Stamp;
use thrifty_core::replica::engine::simulated::SimulatedEngine;
use thrifty_core::ring::ballot::Vote;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::token::Epoch;
use thrifty_core::sets::Set;

/// The engine of a node. Its processes use it one after the other.
pub(crate) type SharedEngine = Arc<SimulatedEngine>;

/// The state that survives a crash.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) engine: SharedEngine,
    /// The installed layout; `None` until a joining node gets one.
    pub(crate) layout: Option<Arc<Layout>>,
    /// The vote, and the installed epoch at which it was cast.
    pub(crate) vote: Option<(Epoch, Vote<Arc<Layout>>)>,
    /// The terms that it has promised.
    pub(crate) promises: Vec<(Arc<Set>, Term)>,
    /// Whether it has rotted, and its sets have not healed all on disk since.
    pub(crate) has_damaged_logs: bool,
    /// The clock's durable mark.
    pub(crate) mark: Stamp,
    /// The time by which values have expired, as the node has shown.
    pub(crate) expired_ms: u64,
    /// How far the clocks have stepped ahead of it.
    pub(crate) clock_step_ms: u64,
    /// The last Dual layout for which it gathered segments. Only the counters use it.
    pub(crate) gathered_at: Option<Epoch>,
    /// Whether it was a member of a Stable layout once. If so and it no longer is, it must stop for good.
    pub(crate) settled: bool,
    /// The size of the records that it has room for, if that is limited.
    pub(crate) capacity: Option<u64>,
    /// How often they have filled it.
    pub(crate) times_full: u32,
    /// The backups of the tool on this machine.
    pub(crate) folder: Arc<Mutex<Folder>>,
}
