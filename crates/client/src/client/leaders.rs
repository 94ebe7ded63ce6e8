//! Which owner leads each replica set, if the ring has any. Any other owner would have to forward a write.
//!
//! A set's first owner leads at first. The version of each write names its term, so the client learns of a takeover
//! from its next write. A wrong guess only costs that one hop.

use std::collections::BTreeMap;
use std::sync::Arc;
use thrifty_core::log::Term;
use thrifty_core::record::Version;
use thrifty_core::ring::node::NodeId;
use thrifty_core::sets::{Placement, Set, SetId};

/// The latest known term of each set that has had a takeover.
#[derive(Clone, Default)]
pub(super) struct Leaders(BTreeMap<SetId, (Arc<Set>, Term)>);

impl Leaders {
    pub(super) fn of(&self, set: &Set) -> NodeId {
        set.nodes()[self.term(set).leader]
    }

    /// The leaders after a write in this set has got this version; `None` if that is no news.
    pub(super) fn after_write(
        &self,
        set: &Arc<Set>,
        version: Version,
        placement: &Placement,
    ) -> Option<Self> {
        let term = set.term_of(version).filter(|term| *term > self.term(set))?;
        let mut leaders = self.clone();
        leaders.0.retain(|_, (set, _)| placement.is_possible(set));
        leaders.0.insert(set.id(), (set.clone(), term));
        Some(leaders)
    }

    fn term(&self, set: &Set) -> Term {
        self.0.get(&set.id()).map(|(_, term)| *term).unwrap_or_default()
    }
}
