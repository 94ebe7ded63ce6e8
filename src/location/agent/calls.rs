//! Calls to other nodes. Each runs in its own task and sends the answer to the event loop.

use super::{Agent, Event, Stranger};
use crate::core::ring::joins::{Call, Join};
use crate::core::ring::layout::Member;
use crate::core::ring::membership::Message;
use crate::core::ring::node::{Address, NodeId};
use crate::location::LocationError;
use crate::location::gossip::Packet;
use crate::location::peers::{Peers, Reply, Sender};
use crate::location::tasks;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use tonic::Status;

impl Agent {
    fn sender(&self) -> Sender {
        let layout = self.membership.layout();
        Sender {
            me: self.state.id,
            ring: layout.ring,
            epoch: layout.epoch,
            generation: self.state.generation,
            written: self.host.batches().durable,
            full: self.host.is_full(),
            vitals: self.vitals.clone(),
        }
    }

    pub(super) fn send(&self, to: NodeId, message: Message) {
        self.call_member(to, move |peers, address, sender| peers.send(to, address, sender, message).boxed());
    }

    pub(super) fn send_join(&self, to: NodeId, join: Join) {
        self.call_member(to, move |peers, address, sender| {
            peers.send_join(to, address, sender, join).boxed()
        });
    }

    /// Lets a voter, which may be this node, call a node that wants to join.
    pub(super) fn have_called(&self, voter: NodeId, joiner: Member) {
        let (location, ring) = (self.location.clone(), self.membership.layout().ring);
        tasks::spawn(async move {
            let call = match location.address_of(voter) {
                _ if voter == location.me() => {
                    location.who_answers_for(&joiner).await.map_or(Call::Failed, Call::AnsweredBy)
                }
                Some(address) => location.peers().call_joiner(voter, &address, ring, &joiner).await,
                None => Call::Unknown,
            };
            let _agent_gone = location.shared.events.send(Event::Called(voter, joiner, call)).await;
        });
    }

    fn call_member(
        &self,
        to: NodeId,
        call: impl for<'a> FnOnce(&'a Peers, &'a Address, Sender) -> BoxFuture<'a, Result<Reply, Status>>
        + Send
        + 'static,
    ) {
        let Some(address) = self.location.address_of(to) else { return };
        let (location, sender) = (self.location.clone(), self.sender());
        tasks::spawn(async move {
            let generation = sender.generation;
            let event = match call(location.peers(), &address, sender).await {
                Ok(Reply { message: Some(message), .. }) => Event::Message(to, message, None),
                Ok(Reply { message: None, epoch }) => Event::Met(to, epoch),
                Err(status) if status.code() == tonic::Code::AlreadyExists => Event::Outlived(generation),
                Err(status) if status.code() == tonic::Code::OutOfRange => Event::Pull(to),
                // The membership sends everything again on later ticks.
                Err(status) => return tracing::debug!(%address, %status, "a call about membership failed"),
            };
            let _agent_gone = location.shared.events.send(event).await;
        });
    }

    /// Fetches the layout of a node, unless a fetch is running already. One is enough, since it brings the newest
    /// layout even if this node is many epochs behind.
    pub(super) fn pull(&mut self, from: NodeId) {
        if self.pulling.as_ref().is_some_and(|pull| !pull.is_finished()) {
            return;
        }
        let Some(address) = self.location.address_of(from) else { return };
        let (location, ring) = (self.location.clone(), self.membership.layout().ring);
        let pull = tasks::spawn(async move {
            match location.shared.peers.pull_layout(&address, ring).await {
                Ok(layout) => _ = location.shared.events.send(Event::Layout(Arc::new(layout))).await,
                Err(status) => tracing::debug!(%address, %status, "a layout could not be fetched"),
            }
        });
        self.pulling = Some(pull.abort_handle());
    }

    /// Does what the failure detector asks for. A new generation is saved before any packet leaves.
    pub(super) async fn run_errands(&mut self) -> Result<(), LocationError> {
        let errands = self.gossip.errands();
        if let Some(generation) = errands.renewed {
            let mut state = self.state.clone();
            self.location.at_disk(move || state.raise_generation(generation)).await?;
            self.state.generation = generation;
        }
        for (after, timer) in errands.timers {
            let (events, pause) = (self.location.shared.events.clone(), self.location.pause(after));
            tasks::spawn(async move {
                pause.await;
                let _agent_gone = events.send(Event::Timer(timer)).await;
            });
        }
        self.send_packets(errands.packets);
        Ok(())
    }

    pub(super) fn send_packets(&self, packets: impl IntoIterator<Item = Packet>) {
        let sender = self.sender();
        let generation = sender.generation;
        for packet in packets {
            let sender = sender.clone();
            let (location, to, address) = (self.location.clone(), packet.to, packet.address.clone());
            tasks::spawn(async move {
                let answer =
                    location.shared.peers.send_packet(sender, packet, location.clock_to_send()).await;
                let event = match answer.map_err(|status| status.code()) {
                    Ok(epoch) => Event::Met(to, epoch),
                    Err(tonic::Code::AlreadyExists) => Event::Outlived(generation),
                    Err(tonic::Code::OutOfRange) => Event::Pull(to),
                    Err(tonic::Code::FailedPrecondition) => Event::Stranger(Stranger::Answers(address)),
                    Err(_) => Event::Unanswered(to),
                };
                let _agent_gone = location.shared.events.send(event).await;
            });
        }
    }
}
