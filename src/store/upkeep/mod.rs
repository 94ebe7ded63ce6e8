//! What keeps the owners of a segment in sync, in the background.
//!
//! [`handoff`] copies segments to their new owners. [`repair`] lets the owners of a segment copy from each other what
//! they lack. `collection` removes tombstones and expired records that are no longer needed. [`scrub`] looks for
//! damage on the disk. `mend` replaces damaged values, and `heal` whole segments. `backlog` watches the garbage that
//! waits for a member that is down.

mod backlog;
mod collection;
pub(super) mod handoff;
mod heal;
mod leftovers;
mod mend;
mod obstacles;
pub(crate) mod repair;
pub(crate) mod scrub;

use super::links::Links;
use super::owner::Owner;
use super::requests::Requests;
use super::ring::Ring;
use crate::core::replica::collection::Found;
use crate::core::replica::repair::RepairProgress;
use crate::core::ring::token::Epoch;
use crate::location::Progress;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio::sync::watch;

/// See the module's documentation.
pub(crate) struct Upkeep {
    ring: Arc<Ring>,
    owner: Arc<Owner>,
    links: Arc<Links>,
    requests: Arc<Requests>,
    /// Which garbage this node has found, and the epoch at which it waits to collect it.
    pub(super) found: watch::Sender<(Epoch, Found)>,
    /// The connections that repair uses. One repair round runs at a time, and holds this lock.
    repairing: tokio::sync::Mutex<handoff::Clients>,
    /// The progress of the running round of repair, or of the last one.
    pub(super) repaired: Mutex<RepairProgress>,
    /// The keys that repair has copied since the start.
    pub(super) keys_repaired: AtomicU64,
    /// The damaged values that were replaced since the start.
    pub(super) values_mended: AtomicU64,
    pub(super) scrubber: scrub::Scrubber,
    /// The progress of healing.
    pub(super) healed: Progress,
    /// Whether healing can't finish without help.
    pub(super) is_stuck: AtomicBool,
    /// Whether garbage threatens to fill this node.
    pub(super) needs_collection: AtomicBool,
}

impl Upkeep {
    pub(super) fn new(
        ring: Arc<Ring>,
        owner: Arc<Owner>,
        links: Arc<Links>,
        requests: Arc<Requests>,
    ) -> Self {
        let (found, repairing, repaired, keys_repaired, values_mended) = Default::default();
        let scrubber = scrub::Scrubber::new(&*owner.vault);
        Upkeep {
            ring,
            owner,
            links,
            requests,
            found,
            repairing,
            repaired,
            keys_repaired,
            values_mended,
            scrubber,
            healed: Progress::default(),
            is_stuck: AtomicBool::new(false),
            needs_collection: AtomicBool::new(false),
        }
    }

    /// Does all this for as long as the node runs.
    pub(super) async fn run(&self) {
        tokio::join!(
            repair::run(self),
            collection::run(self),
            backlog::run(self),
            mend::run(self),
            heal::run(self),
            scrub::run(self)
        );
    }
}
