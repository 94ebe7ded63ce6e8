//! What a node does for its data in the background, beside the work of its sets.
//!
//! The core's [`upkeep`](crate::core::upkeep) mends values and merges the copies of an upgrade. `driver` gives it the
//! clock, the disk and the network, and `events` logs what it reports. `collection` tells the sets when to collect
//! garbage, and [`repair`] waits until they have caught up. The [`Sweeps`] of large collections run here, too. `upgrade`
//! comes before all this, if the data is of an earlier version.
//!
//! The rest watches this node's own disk: [`scrub`] looks for damage, `lost_pages` names the collections that it has
//! hit, `healing` notices when healing is stuck, and `backlog` watches the garbage that waits for a member that is down.

mod backlog;
mod collection;
mod driver;
mod events;
mod healing;
pub(super) mod lost_pages;
pub(crate) mod repair;
pub(crate) mod scrub;
mod upgrade;

use super::owner::Owner;
use super::requests::Requests;
use super::ring::Ring;
use super::trees::{Sweeps, Trees};
use crate::core::upkeep::mend;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// See the module's documentation.
pub(crate) struct Upkeep {
    ring: Arc<Ring>,
    owner: Arc<Owner>,
    requests: Arc<Requests>,
    trees: Arc<Trees>,
    pub(super) sweeps: Sweeps,
    clients: driver::Clients,
    /// The damaged values that were replaced since the start.
    pub(super) values_mended: AtomicU64,
    pub(super) scrubber: scrub::Scrubber,
    /// The keys of the collections of which this node knows that they have lost a page.
    pub(super) damaged_collections: Mutex<BTreeSet<Bytes>>,
    /// It grows while healing makes progress.
    pub(super) healing_steps: AtomicU64,
    /// Whether healing can't finish without help.
    pub(super) is_stuck: AtomicBool,
    /// Whether garbage threatens to fill this node.
    pub(super) needs_collection: AtomicBool,
}

impl Upkeep {
    pub(super) fn new(
        ring: Arc<Ring>,
        owner: Arc<Owner>,
        requests: Arc<Requests>,
        trees: Arc<Trees>,
    ) -> Self {
        let scrubber = scrub::Scrubber::new(&*owner.vault);
        let sweeps = Sweeps::new(trees.clone(), owner.clone());
        Upkeep {
            ring,
            owner,
            requests,
            trees,
            sweeps,
            clients: driver::Clients::default(),
            values_mended: AtomicU64::new(0),
            scrubber,
            damaged_collections: Mutex::default(),
            healing_steps: AtomicU64::new(0),
            is_stuck: AtomicBool::new(false),
            needs_collection: AtomicBool::new(false),
        }
    }

    /// Does all this for as long as the node runs, once it has a layout.
    pub(super) async fn run(&self) {
        if self.ring.location().watch().wait_for(Option::is_some).await.is_err() {
            return;
        }
        tokio::join!(
            collection::run(self),
            healing::run(self),
            self.sweeps.run(),
            mend::run(self),
            lost_pages::run(self),
            backlog::run(self),
            scrub::run(self),
        );
    }
}
