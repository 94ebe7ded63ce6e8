//! The store while its ring waits for an [upgrade](crate::core::ring::upgrade).
//!
//! None of its parts runs, and the ring's `layout` fails for clients and other nodes. Only the participants of a merge
//! read from each other.

use super::Upkeep;
use crate::core::ring::layout::Layout;
use crate::core::upkeep::{Progress, upgrade};
use std::sync::Arc;
use std::time::Duration;

/// How often a waiting node looks at its free space.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl Upkeep {
    /// Waits until this node has a layout that awaits no upgrade. It measures its free space meanwhile, because the
    /// upgrade waits for full nodes.
    pub(in crate::store) async fn wait_for_upgrade(&self) {
        let mut layouts = self.ring.location().watch();
        let upgraded =
            layouts.wait_for(|layout| layout.as_ref().is_some_and(|layout| !layout.awaits_upgrade()));
        let measure = async {
            loop {
                self.ring.location().pause(LOOK_EVERY).await;
                let look =
                    self.owner.blocking(|owner| owner.replica().map(|replica| owner.space.look(replica)));
                let _no_layout_yet = look.await;
            }
        };
        tokio::select! {
            _or_stopped = upgraded => {}
            never = measure => never,
        }
        self.clients.close();
    }

    /// Does this node's part in the merge of a layout. It fails in a transition of nodes with an earlier program.
    pub(in crate::store) async fn gather_for_upgrade(
        self: Arc<Self>,
        layout: Arc<Layout>,
        progress: Arc<Progress>,
    ) -> bool {
        layout.merge().is_some() && upgrade::merge(&*self, &layout, &progress).await
    }
}
