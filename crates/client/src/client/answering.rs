//! Finds a node for a call that any member can serve.
//!
//! Such a call may take long, or change the ring, so it can't be sent to several nodes at once. Instead the client
//! races a short request, and calls the node that answers it first. So a node that hangs, is starting or belongs to
//! another ring costs at most a moment.

use super::Client;
use super::calls::{is_denied, made_here, unsent};
use super::routes::Node;
use parking_lot::Mutex;
use std::sync::Arc;
use thrifty_core::ring::node::Address;
use thrifty_wire::race::first_good;
use thrifty_wire::status;
use tokio::time::Instant;
use tonic::Status;

/// The nodes of a client's ring that answer, one after the other.
pub struct Answering<'a> {
    client: &'a Client,
    /// The addresses that were not returned yet, and have not failed.
    left: Mutex<Vec<Address>>,
    /// Until then, a node that is late is asked again.
    end: Instant,
}

impl Answering<'_> {
    /// The next node that answers. The error says why there is none; nothing was done then.
    pub async fn next(&mut self) -> Result<Address, Status> {
        let nodes = self.client.ring.in_turn_of(self.left.get_mut().clone());
        let found = first_good(nodes, |node| self.greet(node)).await;
        found.unwrap_or_else(|| Err(status::unavailable("no node of the ring can be reached")))
    }

    async fn greet(&self, node: Arc<Node>) -> Result<Address, Status> {
        let ring = &self.client.ring;
        let greeted = loop {
            match ring.learn_from(&node, u64::MAX, 0).await {
                // The machine may be busy.
                Err(status) if status::is_late(&status) && Instant::now() < self.end => {}
                greeted => break greeted,
            }
        };
        self.left.lock().retain(|address| *address != node.address);
        greeted.map(|_| node.address.clone()).map_err(|status| {
            ring.failed(&node, &status);
            match made_here(&status) || is_denied(&status) {
                true => unsent(&status, &node.address),
                false => status::unavailable(format!("{}: {}", node.address, status.message())),
            }
        })
    }
}

impl Client {
    /// The nodes at these addresses that answer. Earlier ones are preferred, unless the client avoids them.
    #[doc(hidden)]
    pub fn answering(&self, addresses: Vec<Address>) -> Answering<'_> {
        Answering { client: self, left: Mutex::new(addresses), end: Instant::now() + self.config.timeout }
    }

    /// Makes a call at the first node that answers. It goes to another one only if no node of the ring has got it, or
    /// if the node doesn't know the call.
    #[doc(hidden)]
    pub async fn ask_any<T, F>(&self, mut call: impl FnMut(Address) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let (mut nodes, mut unimplemented) = (self.answering(self.addresses()), None);
        loop {
            let address = match nodes.next().await {
                Ok(address) => address,
                Err(none) => return Err(unimplemented.unwrap_or(none)),
            };
            match call(address).await {
                Err(status) if status::never_sent(&status) || status::is_other_ring(&status) => {}
                Err(status) if status.code() == tonic::Code::Unimplemented => unimplemented = Some(status),
                answered => return answered,
            }
        }
    }
}
