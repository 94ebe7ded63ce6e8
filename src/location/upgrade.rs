//! What a node tells operators and clients while its ring waits for an [upgrade](crate::core::ring::upgrade).

use super::{Layout, Location, NodeId};
use crate::core::ring::protocol::LOGS;
use crate::core::ring::upgrade::Wait;
use std::collections::BTreeSet;

/// The most members that one message names.
const MAX_NAMED: usize = 5;

impl Location {
    /// Why this node serves no keys yet, and what to do; `None` unless its ring awaits an upgrade.
    pub(crate) fn upgrade_advice(&self) -> Option<String> {
        let layout = self.layout().filter(|layout| layout.awaits_upgrade())?;
        let wait = Wait::of(&layout, &self.census(&layout));
        Some(format!(
            "this node serves no keys until the ring's data is upgraded. {}",
            self.advise(&layout, &wait)
        ))
    }

    /// What the upgrade waits for, and what to do about it.
    pub(super) fn advise(&self, layout: &Layout, wait: &Wait) -> String {
        let advice = match wait {
            Wait::Programs => {
                "That needs all nodes at once: if others run an earlier version, stop them without a \
                 leave, and start them with this one"
                    .to_owned()
            }
            Wait::Down(down) => {
                let options =
                    Vec::from_iter(down.iter().take(MAX_NAMED).map(|id| format!("--without {id:.8}")));
                format!(
                    "That waits for what is down ({}): start all nodes with this version, or go on with `storectl \
                     finish-upgrade {}`",
                    self.names_of(down),
                    options.join(" ")
                )
            }
            Wait::Needed(down) => format!(
                "That waits for what is down ({}), because the others have too few copies: start all nodes with this \
                 version",
                self.names_of(down)
            ),
            Wait::Damaged => {
                "That is impossible, because too many owners of a segment have lost it: see `storectl doctor`"
                    .to_owned()
            }
            Wait::Full(full) => format!(
                "That waits for what is full ({}): free some space there, or lower its --disk-reserve",
                self.names_of(full)
            ),
            Wait::Merging => "The owners compare their copies now, and then serve by themselves".to_owned(),
        };
        match layout.speaks(LOGS) {
            true => advice,
            false => format!("{advice}. No key has changed so far, so this node can still go back to 0.8.0"),
        }
    }

    fn names_of(&self, members: &BTreeSet<NodeId>) -> String {
        let mut names = Vec::from_iter(members.iter().take(MAX_NAMED).map(|id| self.name_of(*id)));
        if members.len() > MAX_NAMED {
            names.push(format!("{} more", members.len() - MAX_NAMED));
        }
        names.join(", ")
    }
}
