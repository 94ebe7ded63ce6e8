//! What keeps the owners of a segment in sync, in the background.
//!
//! The core's [`upkeep`](crate::core::upkeep) hands off, heals, repairs, mends and collects. `driver` gives it the
//! clock, the disk and the network, and `events` logs what it reports. `garbage` serves the nodes that collect.
//! The [`Sweeps`] of large collections run here, too. `upgrade` comes before all this, if the data is of an earlier
//! version.
//!
//! The rest watches this node's own disk: [`scrub`] looks for damage, `lost_pages` names the collections that it has
//! hit, `healing` notices when healing is stuck, and `backlog` watches the garbage that waits for a member that is down.

mod backlog;
mod driver;
mod events;
mod garbage;
mod healing;
pub(super) mod lost_pages;
pub(crate) mod repair;
pub(crate) mod scrub;
mod upgrade;

use super::links::Links;
use super::owner::Owner;
use super::requests::Requests;
use super::ring::Ring;
use super::trees::{Sweeps, Trees};
use crate::core::USES_LOG;
use crate::core::replica::collection::Found;
use crate::core::replica::repair::RepairProgress;
use crate::core::ring::token::Epoch;
use crate::core::upkeep::repair::Repair;
use crate::core::upkeep::{Progress, collection, mend};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio::sync::watch;

/// See the module's documentation.
pub(crate) struct Upkeep {
    ring: Arc<Ring>,
    owner: Arc<Owner>,
    links: Arc<Links>,
    requests: Arc<Requests>,
    trees: Arc<Trees>,
    pub(super) sweeps: Sweeps,
    clients: driver::Clients,
    /// Which garbage this node has found, and the epoch at which it waits to collect it.
    pub(super) found: watch::Sender<(Epoch, Found)>,
    repair: Repair,
    /// The progress of the running round of repair, or of the last one.
    pub(super) repaired: Mutex<RepairProgress>,
    /// The keys that repair has copied since the start.
    pub(super) keys_repaired: AtomicU64,
    /// The damaged values that were replaced since the start.
    pub(super) values_mended: AtomicU64,
    pub(super) scrubber: scrub::Scrubber,
    /// The keys of the collections of which this node knows that they have lost a page.
    pub(super) damaged_collections: Mutex<BTreeSet<Bytes>>,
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
        trees: Arc<Trees>,
    ) -> Self {
        let (clients, found, repair, repaired, keys_repaired, values_mended) = Default::default();
        let scrubber = scrub::Scrubber::new(&*owner.vault);
        let sweeps = Sweeps::new(trees.clone(), owner.clone());
        Upkeep {
            ring,
            owner,
            links,
            requests,
            trees,
            sweeps,
            clients,
            found,
            repair,
            repaired,
            keys_repaired,
            values_mended,
            scrubber,
            damaged_collections: Mutex::default(),
            healed: Progress::default(),
            is_stuck: AtomicBool::new(false),
            needs_collection: AtomicBool::new(false),
        }
    }

    /// Does all this for as long as the node runs, once it has a layout.
    pub(super) async fn run(&self) {
        if self.ring.location().watch().wait_for(Option::is_some).await.is_err() {
            return;
        }
        // The sets copy, heal and collect by themselves.
        let without_log = async {
            if !USES_LOG {
                tokio::join!(self.repair.run(self), collection::run(self), healing::run(self));
            }
        };
        tokio::join!(
            without_log,
            self.sweeps.run(),
            mend::run(self),
            lost_pages::run(self),
            backlog::run(self),
            scrub::run(self),
            self.clients.run(self.ring.location()),
        );
    }
}
