//! What a node does with the other members for pub/sub and for Sentinel, as one state machine.
//!
//! It joins the [heartbeat](crate::heartbeat), the sender and the receiver of the [broadcast](crate::pubsub::broadcast),
//! and the [Sentinel](crate::sentinel). The server and the simulator drive it in the same way. They give it requests,
//! responses and what clients want, and call [`Peering::step`] after each of these.
//!
//! There is one kind of [`Request`]. A push has messages or gaps. A heartbeat has neither, and may have a check instead.

use crate::heartbeat::{CONTACT_TIMEOUT, Heartbeat, Outcome};
use crate::pubsub::Message;
use crate::pubsub::broadcast::{Ack, Ended, Missed, Push, Receiver, Sender, Subscribers};
use crate::sentinel::{Check, Event, Health, Host, MasterAnswer, Sentinel};
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::layout::{Layout, Phase, Standing};
use thrifty_core::ring::node::{Moment, NodeId};

/// The longest time between two steps while a node has subscribers.
const TICK: Duration = Duration::from_millis(100);

/// A node keeps its contact for this long after a client has wanted to subscribe. So the next one need not wait.
const SUBSCRIBER_RETENTION: Duration = CONTACT_TIMEOUT;

/// What a node sends to a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    pub push: Push,
    pub check: Option<Check>,
}

/// The answer to a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Response {
    pub ack: Ack,
    pub health: Option<Health>,
}

/// Names a request until its response arrives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Call {
    pub to: NodeId,
    sent_at: Moment,
    is_heartbeat: bool,
}

/// What the driver has to do after a step.
#[derive(Debug)]
pub struct Output<T> {
    /// [`Peering::on_response`] has to follow for each, within the [timeout](crate::pubsub::broadcast::TIMEOUT).
    pub requests: Vec<(Call, Request)>,
    pub ended: Vec<Ended<T>>,
    pub events: Vec<Event>,
    /// The longest time until the next step; `None` if that only has to follow another input.
    pub pause: Option<Duration>,
}

/// See the module's documentation. `T` names a publisher.
#[derive(Debug)]
pub struct Peering<T> {
    me: NodeId,
    layout: Option<Arc<Layout>>,
    heartbeat: Heartbeat,
    sender: Sender<T>,
    receiver: Receiver,
    sentinel: Sentinel,
    /// Until then, a client is about to subscribe.
    subscribing_until: Moment,
    /// Whether the next step has to send the first heartbeats for that client.
    is_starting: bool,
    /// Whether the next step has to disconnect the subscribers, because the node may have been no member for a moment.
    was_excluded: bool,
}

impl<T> Peering<T> {
    /// `stream` is a new random number.
    pub fn new(me: NodeId, stream: u64) -> Self {
        Peering {
            me,
            layout: None,
            heartbeat: Heartbeat::new(me),
            sender: Sender::new(me, stream),
            receiver: Receiver::new(me),
            sentinel: Sentinel::new(me),
            subscribing_until: Moment::ZERO,
            is_starting: false,
            was_excluded: false,
        }
    }

    pub fn install(&mut self, layout: Arc<Layout>) {
        self.was_excluded |= self.may_have_aborted_join(&layout);
        self.heartbeat.install(&layout);
        self.sender.install(&layout);
        self.layout = Some(layout);
    }

    /// After an aborted join, messages are acknowledged without this node, and leave no gap. It may join again before it
    /// has lost its contact, and may even skip the layout that lacks it.
    fn may_have_aborted_join(&self, next: &Layout) -> bool {
        let Some(last) = self.layout.as_deref().filter(|last| last.epoch < next.epoch) else { return false };
        let has_joined = next.is_member(self.me) && next.phase != Phase::Dual && next.epoch <= last.epoch + 2;
        self.is_joining(last) && !has_joined
    }

    fn is_joining(&self, layout: &Layout) -> bool {
        let standing = layout.member(self.me).map(|member| member.standing);
        layout.phase == Phase::Dual && standing == Some(Standing::Joining)
    }

    pub fn sentinel(&self) -> &Sentinel {
        &self.sentinel
    }

    /// The size of the messages that are only kept for late members. Their publishers no longer pay for them.
    pub fn kept_bytes(&self) -> usize {
        self.sender.kept_bytes()
    }

    /// Queues messages of a client, at least one. They follow its earlier ones.
    pub fn publish(&mut self, client: u64, messages: Vec<Message>, publisher: T) {
        self.sender.publish(client, messages, publisher);
    }

    /// Whether a subscription may be confirmed now. If not, the client asks again after the next step.
    pub fn may_confirm(&mut self, now: Moment, subscribers: &impl Subscribers) -> bool {
        if !self.has_subscribers(now, subscribers) {
            self.heartbeat.begin_round(now);
            self.is_starting = true;
        }
        self.subscribing_until = now + SUBSCRIBER_RETENTION;
        if planted(Mutant::ConfirmedWithoutContact) {
            return self.heartbeat.is_round_complete(now);
        }
        // The first answer of a member may name an old gap, which would disconnect the new subscriber.
        self.heartbeat.has_contact(now) && self.heartbeat.is_round_complete(now)
    }

    /// A client asks for the master of a name.
    pub fn ask_master(&mut self, name: &[u8], now: Moment, host: &impl Host) -> MasterAnswer {
        let Some(layout) = &self.layout else { return MasterAnswer::Pending };
        self.sentinel.ask(name, layout, &mut self.heartbeat, host, now)
    }

    /// Whether a step has to follow [`Peering::may_confirm`] or [`Peering::ask_master`]. Usually none does, and clients
    /// that ask again after each step must not cause the next one.
    pub fn needs_step(&self, now: Moment) -> bool {
        self.is_starting || self.sentinel.pause(now) == Some(Duration::ZERO)
    }

    /// The node stops. Its [check](Peering::check) says so at once, and the next step announces its successor.
    pub fn stop(&mut self, host: &impl Host) {
        self.sentinel.stop(host);
    }

    /// What the Sentinel tells the other members; `None` if it is not in use.
    pub fn check(&self, now: Moment) -> Option<Check> {
        self.sentinel.check(&self.heartbeat, now)
    }

    /// Answers a check that comes alone, from a node that stops.
    pub fn on_check(&mut self, check: &Check, now: Moment, host: &impl Host) -> Health {
        self.sentinel.answer(check, &mut self.heartbeat, host, now)
    }

    /// Answers the request of another node.
    pub fn on_request(
        &mut self,
        from: NodeId,
        request: &Request,
        now: Moment,
        subscribers: &mut impl Subscribers,
        host: &impl Host,
    ) -> Response {
        let counts = self.receiver.receive(&request.push, now, subscribers);
        self.sender.called_by(from, request.push.has_subscribers);
        let mut gaps = self.receiver.gaps_of(from);
        gaps.extend(self.sender.gap_of(from));
        let ack = Ack {
            epoch: self.layout.as_ref().map_or(0, |layout| layout.epoch),
            is_stranger: self.layout.as_ref().is_none_or(|layout| !layout.is_member(from)),
            counts,
            stream: self.sender.stream(),
            end: self.sender.end(),
            gaps,
            has_subscribers: self.has_subscribers(now, subscribers),
        };
        let health = request.check.as_ref().map(|check| self.on_check(check, now, host));
        Response { ack, health }
    }

    /// Takes the response to a request; `None` if there was none.
    pub fn on_response(
        &mut self,
        call: Call,
        response: Option<Response>,
        now: Moment,
        subscribers: &impl Subscribers,
        host: &impl Host,
    ) {
        let ack = response.as_ref().map(|response| &response.ack);
        if let Some(ack) = ack {
            self.receiver.hear(ack, now, subscribers);
        }
        if !call.is_heartbeat {
            return self.sender.answered(call.to, call.sent_at, ack, now);
        }
        let outcome = match ack {
            Some(ack) if !self.confirms_membership(ack) => Outcome::AnsweredAsNonMember,
            Some(_) => Outcome::Answered,
            None => Outcome::Failed,
        };
        self.heartbeat.end(call.to, call.sent_at, outcome, now);
        if let Some(health) = response.and_then(|response| response.health) {
            self.sentinel.hear(call.to, health, host, now);
        }
    }

    /// Whether an answer shows that its node sends messages to this one.
    fn confirms_membership(&self, ack: &Ack) -> bool {
        let Some(layout) = self.layout.as_deref().filter(|layout| layout.is_member(self.me)) else {
            return false;
        };
        // An older layout may have this node from a join that was aborted.
        !ack.is_stranger && (ack.epoch >= layout.epoch || !self.is_joining(layout))
    }

    /// Does what is due. To be called after each input, and after the [pause](Output::pause).
    pub fn step(&mut self, now: Moment, subscribers: &mut impl Subscribers, host: &impl Host) -> Output<T> {
        self.is_starting = false;
        self.check_contact(now, subscribers);
        self.receiver.check_gaps(now, subscribers);
        let events = match &self.layout {
            Some(layout) => self.sentinel.step(layout, &self.heartbeat, host, now),
            None => Vec::new(),
        };
        let sent = self.sender.step(now, subscribers);
        let has_subscribers = self.has_subscribers(now, subscribers);
        let mut requests = Vec::new();
        for (to, push) in sent.pushes {
            let call = Call { to, sent_at: now, is_heartbeat: false };
            requests.push((call, Request { push: Push { has_subscribers, ..push }, check: None }));
        }
        let heartbeat_pause = self.send_heartbeats(has_subscribers, now, &mut requests);
        let sentinel_pause = self.layout.as_ref().and(self.sentinel.pause(now));
        let pause = [sent.pause, heartbeat_pause, sentinel_pause].into_iter().flatten().min();
        Output { requests, ended: sent.ended, events, pause }
    }

    fn has_subscribers(&self, now: Moment, subscribers: &impl Subscribers) -> bool {
        !subscribers.is_empty() || now < self.subscribing_until
    }

    fn check_contact(&mut self, now: Moment, subscribers: &mut impl Subscribers) {
        if std::mem::take(&mut self.was_excluded) {
            self.heartbeat.drop_contact(now);
            subscribers.disconnect(Missed::CutOff);
        }
        if planted(Mutant::CutOffUnnoticed) {
            return;
        }
        if !subscribers.is_empty() && self.heartbeat.is_cut_off(now) {
            subscribers.disconnect(Missed::CutOff);
        }
    }

    /// Adds the heartbeats that are due. Returns the time until the next step; `None` if no part needs heartbeats.
    fn send_heartbeats(
        &mut self,
        has_subscribers: bool,
        now: Moment,
        requests: &mut Vec<(Call, Request)>,
    ) -> Option<Duration> {
        if !has_subscribers && !self.sentinel.is_in_use() {
            return None;
        }
        let (due, pause) = self.heartbeat.send(|id| self.sentinel.is_master(id), now);
        for to in due {
            // It begins at the number 0, so it skips nothing if it overtakes a push.
            let push = Push { stream: self.sender.stream(), has_subscribers, ..Push::default() };
            let call = Call { to, sent_at: now, is_heartbeat: true };
            requests.push((call, Request { push, check: self.check(now) }));
        }
        Some(pause.min(TICK))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use thrifty_core::testing::{member, ring_of};

    #[test]
    fn a_node_whose_join_may_have_been_aborted_disconnects_its_subscribers() {
        let ring = ring_of(3, 3, 4);
        let dual = ring.dual(&[member(4)], &BTreeSet::new()).unwrap();
        let disconnects = |next: Layout| {
            let mut peering = Peering::<()>::new(NodeId(4), 1);
            peering.install(Arc::new(dual.clone()));
            peering.install(Arc::new(next));
            peering.was_excluded
        };
        assert!(!disconnects(dual.read_new()));
        assert!(!disconnects(dual.read_new().settled()));
        assert!(disconnects(Layout { epoch: dual.epoch + 1, ..ring.clone() }));
        assert!(disconnects(Layout { epoch: dual.epoch + 2, ..dual.clone() }));
    }
}
