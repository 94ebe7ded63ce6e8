//! Which node to call for a group. All clients begin with the same one, and go on to the next when a call fails.

use crate::client::calls::{explained, made_here};
use crate::client::routes::{Node, Ring};
use crate::client::{Client, ClientError};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::group::GroupName;
use thrifty_core::ring::node::Address;
use thrifty_wire::MAX_MESSAGE_BYTES;
use thrifty_wire::channel::Channel;
use thrifty_wire::group::group_service_client::GroupServiceClient;
use tokio::time::sleep;
use tonic::{Code, Response, Status, Streaming};

/// The average pause after all nodes have failed. It is short beside the shortest lease.
const PAUSE: Duration = Duration::from_millis(200);

pub(super) type Service = GroupServiceClient<Channel>;

pub(super) fn service(channel: Channel) -> Service {
    GroupServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Why a call has failed.
pub(super) fn error(status: Status, address: &Address) -> ClientError {
    match status.code() {
        Code::Unimplemented if status.message().is_empty() => {
            ClientError::Refused(format!("the node at {address} has no groups: give the address of a store"))
        }
        _ => ClientError::of_read(explained(status, address)),
    }
}

/// Whether another node would refuse the call, too.
pub(super) fn is_final(error: &ClientError) -> bool {
    !matches!(error, ClientError::Unavailable(_) | ClientError::Exhausted(_))
}

/// The nodes that a stream has tried.
pub(super) struct Nodes {
    client: Arc<Client>,
    group: String,
    current: Arc<Node>,
    /// Those that have failed since a call last worked, or since the last pause.
    tried: Vec<Address>,
    /// The reason that one of them has given. It says more than a connection to another one that has failed.
    reason: Option<ClientError>,
    must_pause: bool,
}

impl Nodes {
    pub(super) fn new(client: Arc<Client>, group: &GroupName) -> Self {
        let group = group.to_string();
        let current = client.ring.coordinator(group.as_bytes());
        Nodes { client, group, current, tried: Vec::new(), reason: None, must_pause: false }
    }

    /// Calls the next node, over a connection of this kind.
    pub(super) fn call<T, F>(
        &mut self,
        connect: fn(&Ring, &Node) -> Arc<Channel>,
        call: impl FnOnce(Service) -> F,
    ) -> BoxStream<'static, Result<T, Status>>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<Streaming<T>>, Status>> + Send + 'static,
    {
        let (ring, key) = (self.client.ring.clone(), self.group.as_bytes());
        self.current = ring.another(key, &self.tried).unwrap_or_else(|| ring.coordinator(key));
        let pause = std::mem::take(&mut self.must_pause).then(|| PAUSE.mul_f64(rand::random_range(0.5..1.5)));
        let channel = connect(&ring, &self.current);
        let called = call(service(Channel::clone(&channel)));
        let opened = async move {
            if let Some(pause) = pause {
                sleep(pause).await;
            }
            // The stream counts on its connection until it is dropped.
            let counted = move |_: &Result<T, Status>| _ = &channel;
            called.await.map(|response| response.into_inner().inspect(counted))
        };
        stream::once(opened).try_flatten().boxed()
    }

    /// The current call works.
    pub(super) fn answered(&mut self) {
        self.client.ring.answered(&self.current);
        self.tried.clear();
        self.reason = None;
    }

    /// The current call has failed. Returns the error if no other node is worth a try before a pause.
    pub(super) fn failed(&mut self, status: Status) -> Option<ClientError> {
        self.client.ring.failed(&self.current, &status);
        if !made_here(&status) {
            self.reason = Some(error(status.clone(), &self.current.address));
        }
        self.give_up(error(status, &self.current.address))
    }

    /// The same if it has not answered. Requests don't avoid the node for that, since this process may have been
    /// paused.
    pub(super) fn is_silent(&mut self) -> Option<ClientError> {
        self.give_up(ClientError::Unavailable(format!("{} did not answer in time", self.current.address)))
    }

    fn give_up(&mut self, error: ClientError) -> Option<ClientError> {
        let Client { ring, refresher, .. } = &*self.client;
        refresher.look_again(ring);
        self.tried.push(self.current.address.clone());
        self.must_pause = is_final(&error) || ring.untried(&[], &self.tried).is_empty();
        self.must_pause.then(|| {
            self.tried.clear();
            self.reason.take().filter(|_| !is_final(&error)).unwrap_or(error)
        })
    }
}
