//! What the connections of Redis ask of the [Sentinel](thrifty_redis::sentinel).

use super::driver::Driver;
use super::messages;
use crate::core::ring::node::NodeId;
use crate::store::links::Links;
use crate::store::ring::Ring;
use crate::wire::store::redis_question::Ask;
use bytes::Bytes;
use futures_util::StreamExt;
use std::sync::Arc;
use std::time::Duration;
use thrifty_redis::heartbeat::CONTACT_TIMEOUT;
use thrifty_redis::sentinel::{Host, Master, MasterAnswer};
use tokio::sync::futures::Notified;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// How long a node that stops waits until the others know that.
const STOP_TIMEOUT: Duration = Duration::from_millis(250);

/// See the module's documentation.
pub(crate) struct Sentinel {
    ring: Arc<Ring>,
    links: Arc<Links>,
    driver: Arc<Driver>,
    /// Changes when the connections of Redis have to close.
    pub(crate) closing: watch::Sender<()>,
}

impl Sentinel {
    pub(super) fn new(ring: Arc<Ring>, links: Arc<Links>, driver: Arc<Driver>) -> Self {
        Sentinel { ring, links, closing: driver.closing.clone(), driver }
    }

    /// Lets all nodes announce the switches of a name from now on. Returns what this one knows of its master.
    pub(crate) fn follow(&self, name: &Bytes) -> MasterAnswer {
        let peering = &mut self.driver.state().peering;
        let answer = peering.ask_master(name, self.ring.now(), &*self.driver);
        self.driver.wake_if_needed(peering);
        answer
    }

    /// The master of a name; `None` if the client has to ask another node.
    pub(crate) async fn master(&self, name: &Bytes) -> Option<Master> {
        let deadline = Instant::now() + CONTACT_TIMEOUT;
        loop {
            let stepped = self.driver.next_step();
            match self.follow(name) {
                MasterAnswer::Known(master) => return Some(master),
                MasterAnswer::CutOff => return None,
                MasterAnswer::Pending => timeout_at(deadline, self.decided(stepped)).await.ok()?,
            }
        }
    }

    /// Waits for a step after which questions get an answer. Hundreds of clients may wait, so it only looks.
    async fn decided<'a>(&'a self, mut stepped: Notified<'a>) {
        loop {
            stepped.await;
            stepped = self.driver.next_step();
            if !self.driver.peek(|state| state.peering.sentinel().is_pending(self.ring.now())) {
                return;
            }
        }
    }

    pub(crate) fn is_down(&self, id: NodeId) -> bool {
        self.driver.peek(|state| state.peering.sentinel().is_down(id)) || self.driver.is_dead(id)
    }

    /// Whether a client of the ring has lately asked for a master.
    pub(in crate::store) fn is_in_use(&self) -> bool {
        self.driver.peek(|state| state.peering.sentinel().is_in_use())
    }

    /// Whether this node sends its clients away.
    pub(crate) fn is_failing(&self) -> bool {
        self.driver.peek(|state| state.peering.sentinel().is_failing())
    }

    /// Announces that this node stops, to its own clients and to the other nodes.
    pub(in crate::store) async fn stop(&self) {
        if !self.is_in_use() {
            return;
        }
        self.driver.state().peering.stop(&*self.driver);
        let announced = timeout(STOP_TIMEOUT, self.driver.next_step());
        self.driver.wake();
        let Some(check) = self.driver.state().peering.check(self.ring.now()) else { return };
        let answers = self.links.ask_others(Ask::Check(messages::check_to(check)), STOP_TIMEOUT);
        let (_in_time, _answers) = tokio::join!(announced, answers.count());
    }
}
