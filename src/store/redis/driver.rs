//! Drives [`Peering`]: sends its requests, gives publishers their results, and passes on the events of Sentinel.

use super::subscribers::Subscribers;
use super::{announcements, messages};
use crate::core::ring::node::{Address, Liveness, NodeId};
use crate::location::tasks;
use crate::store::links::{Links, RedisOutcome};
use crate::store::owner::Owner;
use crate::store::ring::Ring;
use crate::wire::budget::Budget;
use crate::wire::store::redis_answer::Answer;
use crate::wire::store::redis_question::Ask;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;
use thrifty_redis::peering::{Call, Peering, Request, Response};
use thrifty_redis::pubsub::broadcast::{Failure, TIMEOUT};
use thrifty_redis::sentinel::{Check, Health, Host, Reason};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

/// Takes the result of a publisher's messages.
pub(super) type Publisher = Box<dyn FnOnce(Result<u64, Failure>) + Send>;

/// See the module's documentation.
pub(super) struct Driver {
    ring: Arc<Ring>,
    owner: Arc<Owner>,
    links: Arc<Links>,
    budget: Arc<Budget>,
    /// It is made when it is first used, because it needs a random number of the location service.
    state: Mutex<Option<State>>,
    /// Asks for a step.
    wake: Notify,
    /// Tells the clients that wait for a subscription or a master that a step was made.
    stepped: Notify,
    /// Changes when the connections of Redis have to close. Each of them has a receiver.
    pub(super) closing: watch::Sender<()>,
}

pub(super) struct State {
    pub(super) peering: Peering<Publisher>,
    pub(super) subscribers: Subscribers,
}

impl Driver {
    pub(super) fn new(ring: Arc<Ring>, owner: Arc<Owner>, links: Arc<Links>, budget: Arc<Budget>) -> Self {
        Driver {
            ring,
            owner,
            links,
            budget,
            state: Mutex::new(None),
            wake: Notify::new(),
            stepped: Notify::new(),
            closing: watch::Sender::default(),
        }
    }

    pub(super) fn state(&self) -> MappedMutexGuard<'_, State> {
        let new = || {
            let mut peering = Peering::new(self.ring.me, self.ring.location().sources().random());
            if let Some(layout) = self.ring.location().layout() {
                peering.install(layout);
            }
            State { peering, subscribers: Subscribers::new(self.budget.clone()) }
        };
        MutexGuard::map(self.state.lock(), |state| state.get_or_insert_with(new))
    }

    /// Reads the state without making it. Returns the default if nothing has used it yet.
    pub(super) fn peek<T: Default>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.state.lock().as_ref().map(read).unwrap_or_default()
    }

    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    pub(super) fn wake_if_needed(&self, peering: &Peering<Publisher>) {
        if peering.needs_step(self.ring.now()) {
            self.wake();
        }
    }

    /// Is ready after the first step that follows this call.
    pub(super) fn next_step(&self) -> Notified<'_> {
        self.stepped.notified()
    }

    pub(super) fn on_request(&self, from: NodeId, request: &Request) -> Response {
        let State { peering, subscribers } = &mut *self.state();
        self.wake();
        peering.on_request(from, request, self.ring.now(), subscribers, self)
    }

    pub(super) fn on_check(&self, check: &Check) -> Health {
        let peering = &mut self.state().peering;
        self.wake();
        peering.on_check(check, self.ring.now(), self)
    }

    /// Runs for as long as the node runs.
    pub(super) async fn run(&self) {
        let mut layouts = self.ring.location().watch();
        let mut responses = FuturesUnordered::new();
        let mut pause: Option<Duration> = None;
        let kept_messages = self.budget.nothing();
        loop {
            tokio::select! {
                biased;
                Ok(()) = layouts.changed() => {
                    let Some(layout) = layouts.borrow_and_update().clone() else { continue };
                    let Some(State { peering, subscribers }) = &mut *self.state.lock() else { continue };
                    peering.install(layout);
                    subscribers.check_permissions();
                }
                Some((call, response)) = responses.next() => {
                    let State { peering, subscribers } = &mut *self.state();
                    peering.on_response(call, response, self.ring.now(), subscribers, self);
                }
                () = self.wake.notified() => {}
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
            let (output, kept_bytes) = {
                let state = &mut *self.state();
                let output = state.peering.step(self.ring.now(), &mut state.subscribers, self);
                for event in &output.events {
                    announcements::announce(event, state, self.ring.location(), &self.closing);
                }
                (output, state.peering.kept_bytes())
            };
            if kept_bytes != kept_messages.bytes() {
                kept_messages.resize(kept_bytes);
            }
            for (call, request) in output.requests {
                responses.push(async move { (call, self.send(call, request).await) });
            }
            for (publisher, result) in output.ended {
                publisher(result);
            }
            pause = output.pause;
            self.stepped.notify_waiters();
            // The subscribers take their messages before the next ones come.
            if pause == Some(Duration::ZERO) {
                self.wake();
                tokio::task::yield_now().await;
            }
        }
    }

    async fn send(&self, Call { to, .. }: Call, request: Request) -> Option<Response> {
        let push = Ask::Push(messages::request_to(request));
        let RedisOutcome::Answer(Some(Answer::Ack(ack))) = self.links.ask_redis(to, push, TIMEOUT).await
        else {
            return None;
        };
        let epoch = ack.epoch;
        if self.ring.layout().is_ok_and(|layout| layout.epoch < epoch) {
            let ring = self.ring.clone();
            tasks::spawn(async move { ring.reach(to, epoch).await });
        }
        messages::response(ack).ok()
    }
}

impl Host for Driver {
    fn ring_ms(&self) -> u64 {
        self.ring.location().ring_time().now_ms
    }

    fn unfitness(&self) -> Option<Reason> {
        let location = self.ring.location();
        if location.is_going() {
            return Some(Reason::Going);
        }
        if self.owner.disk_hangs() {
            return Some(Reason::DiskHangs);
        }
        if location.readiness().is_err() {
            return Some(Reason::NotReady);
        }
        location.reroutes().distant.contains(&self.ring.me).then_some(Reason::Far)
    }

    fn has_clients(&self) -> bool {
        self.closing.receiver_count() > 0
    }

    fn is_dead(&self, id: NodeId) -> bool {
        self.ring.location().liveness(id) == Liveness::Down
    }

    fn address_of(&self, id: NodeId) -> Option<Address> {
        self.ring.location().redis_address_of(id)
    }
}
