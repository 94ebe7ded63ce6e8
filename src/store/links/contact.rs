//! Drives the core's [`Contact`]: sends its probes, and reports when this node is cut off.

use super::{Links, probes};
use crate::core::interruption::INTERRUPTION;
use crate::core::interruption::contact::{Contact, Probe, TICK};
use crate::core::ring::node::NodeId;
use crate::wire::channel;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;
use tokio::time::{Instant, timeout};

/// What a probe has shown.
enum Sign {
    Reached(NodeId),
    Accepted(NodeId),
}

impl Links {
    /// Checks the contact with the voters while this node has clients. Runs for as long as the node runs.
    pub(super) async fn check_contact(self: &Arc<Self>) {
        let interruptions = self.ring.interruptions();
        let mut contact = Contact::new(self.ring.me);
        let mut ticks = self.ring.location().every(TICK);
        let mut ticked_at = Instant::now();
        let mut signs = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(sign) = signs.next() => match sign {
                    Some(Sign::Reached(voter)) => contact.reached(voter),
                    Some(Sign::Accepted(voter)) => contact.accepted(voter),
                    None => {}
                },
                _ = ticks.tick() => {
                    let before = std::mem::replace(&mut ticked_at, Instant::now());
                    let probes = self.tick_contact(&mut contact, before);
                    signs.extend(probes.into_iter().map(|probe| self.sign_of(probe)));
                }
            }
            let was_cut_off = interruptions.cut().is_some();
            interruptions.set_minority(contact.minority());
            if !was_cut_off && let Some(minority) = contact.minority() {
                self.reset_links_beyond(minority);
            }
        }
    }

    /// Discards the writes that wait in the links. Their clients go to other nodes now, and may write newer values there.
    fn reset_links_beyond(&self, minority: &BTreeSet<NodeId>) {
        for (id, peer) in self.peers.lock().iter() {
            if !minority.contains(id) {
                peer.connections.reset();
            }
        }
    }

    fn tick_contact(&self, contact: &mut Contact, ticked_at: Instant) -> Vec<Probe> {
        let layout = self.ring.location().layout().filter(|_| self.ring.interruptions().has_clients());
        let Some(layout) = layout else {
            *contact = Contact::new(self.ring.me);
            return Vec::new();
        };
        contact.tick(layout.voters(), |id| self.received_at(id).is_some_and(|at| at > ticked_at))
    }

    async fn sign_of(self: &Arc<Self>, probe: Probe) -> Option<Sign> {
        match probe {
            Probe::Ping(to) => {
                let answer = self.with(to, |peer, _| self.ask_like_probe(to, peer, probes::ping()))?;
                matches!(timeout(INTERRUPTION, answer).await, Ok(Ok(_))).then_some(Sign::Reached(to))
            }
            Probe::Connect(to) => {
                match channel::try_connection(&self.ring.location().address_of(to)?).await {
                    Ok(()) => Some(Sign::Accepted(to)),
                    Err(error) => (error.kind() == ErrorKind::ConnectionRefused).then_some(Sign::Reached(to)),
                }
            }
        }
    }
}
