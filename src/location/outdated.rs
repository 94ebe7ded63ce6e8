//! Refuses to share a ring with nodes of 0.6.0 and older.
//!
//! They can't call a node that asks to join, so they would block each join. The version of the protocol can't tell them
//! from newer ones, but they don't know the call `CallJoiner`. Members also refuse such a node that asks to join, see
//! `joiners`.

use super::{Address, Layout, Location, LocationError, NodeId};
use crate::core::ring::protocol::OLDEST_RELEASE;
use crate::core::ring::resume::are_too_many_outdated;
use crate::wire::convert::id_bytes;
use crate::wire::location::ProbeRequest;
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::future::ready;

/// The most members that are asked at once. A new node asks no more than these, so that dead members of a large ring
/// delay it by one timeout at most.
const ASKED_AT_ONCE: usize = 16;

impl Location {
    /// Fails if this new node finds an outdated member in the ring that it wants to join.
    pub(super) async fn check_releases_before_join(&self, layout: &Layout) -> Result<(), LocationError> {
        let others = layout.members.iter().filter(|member| member.id != self.me());
        let asked = others.take(ASKED_AT_ONCE).map(|member| (member.id, member.address.clone())).collect();
        let outdated = self.outdated_among(asked).await;
        if outdated.is_empty() {
            return Ok(());
        }
        Err(LocationError::Refused(format!(
            "this node can't join, because {}. Stop all members, and start them with this version; nothing was changed",
            describe(layout, &outdated)
        )))
    }

    /// Fails if too many of the members that have `answered` this restarted one are outdated. Only warns of fewer.
    pub(super) async fn check_releases_before_resume(
        &self,
        layout: &Layout,
        answered: BTreeMap<NodeId, Address>,
    ) -> Result<(), LocationError> {
        let outdated = self.outdated_among(answered).await;
        if outdated.is_empty() {
            return Ok(());
        }
        let problem = describe(layout, &outdated);
        if are_too_many_outdated(layout, outdated.len()) {
            return Err(LocationError::Refused(format!(
                "this node can't start, because {problem}. Stop all nodes, and start them with this version"
            )));
        }
        tracing::warn!(
            target: "thrifty::news",
            "{problem}. This version doesn't work with them: restart them with this version"
        );
        Ok(())
    }

    /// The addresses of the outdated ones among these members, in order. Members that don't answer are left out.
    async fn outdated_among(&self, members: BTreeMap<NodeId, Address>) -> Vec<Address> {
        let ask = |(id, address): (NodeId, Address)| async move {
            self.is_outdated_member(id, &address).await.then_some(address)
        };
        stream::iter(members).map(ask).buffered(ASKED_AT_ONCE).filter_map(ready).collect().await
    }

    async fn is_outdated_member(&self, id: NodeId, address: &Address) -> bool {
        if !matches!(self.peers().is_outdated(address).await, Ok(true)) {
            return false;
        }
        // Any other program that has taken the member's address doesn't know the call either.
        let answer = self.peers().probe(address, ProbeRequest::default()).await;
        answer.is_ok_and(|answer| answer.node_id == id_bytes(id.0))
    }
}

fn describe(layout: &Layout, outdated: &[Address]) -> String {
    let addresses: Vec<&str> = outdated.iter().map(Address::as_str).collect();
    format!(
        "ring {} has members with a version of thrifty before {OLDEST_RELEASE}: {}",
        layout.name,
        addresses.join(", ")
    )
}
