//! The gRPC call of a watch. When it fails, the next node gets it, with the last marker.

use crate::client::calls::{explained, unsent};
use crate::client::refresher::Refresher;
use crate::client::routes::{Node, Ring};
use crate::client::{Client, ClientConfig, ClientError, store};
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::ring::node::Address;
use thrifty_wire::channel::{Channel, within};
use thrifty_wire::status;
use thrifty_wire::store::watch_request::Scope;
use thrifty_wire::store::{WatchRequest, WatchResponse};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status, Streaming};

/// After this time without a message, the client checks that the node is alive. Its watches share these checks.
const QUIET: Duration = Duration::from_secs(1);

/// The most of these checks in a row. Then the call has failed, because three heartbeats are missing.
const MOST_QUIET: usize = 15;

/// A call works if it lasts this long, even if its listing is not complete. A node ends a stalled watch earlier.
const HEALTHY: Duration = Duration::from_secs(15);

/// The average pause after all nodes have failed.
const PAUSE: Duration = Duration::from_millis(500);

pub(super) enum Received {
    Message(WatchResponse),
    /// All nodes have failed, the last one for this reason.
    Interruption(String),
}

/// See the module's documentation.
pub(super) struct Call {
    ring: Arc<Ring>,
    refresher: Arc<Refresher>,
    config: ClientConfig,
    request: WatchRequest,
    open: Option<Open>,
    /// The nodes that have failed since a call last worked, or since the last pause.
    tried: Vec<Address>,
    must_pause: bool,
    is_interrupted: bool,
}

struct Open {
    node: Arc<Node>,
    messages: Streaming<WatchResponse>,
    since: Instant,
    channel: Arc<Channel>,
}

impl Call {
    pub(super) fn new(client: &Client, request: WatchRequest) -> Self {
        let (ring, refresher, config) =
            (client.ring.clone(), client.refresher.clone(), client.config.clone());
        Call {
            ring,
            refresher,
            config,
            request,
            open: None,
            tried: Vec::new(),
            must_pause: false,
            is_interrupted: false,
        }
    }

    /// The next message, from any node.
    pub(super) async fn receive(&mut self) -> Result<Received, ClientError> {
        loop {
            if std::mem::take(&mut self.must_pause) {
                self.tried.clear();
                sleep(PAUSE.mul_f64(rand::random_range(0.5..1.5))).await;
            }
            let node = self.open.as_ref().map_or_else(|| self.choose(), |open| open.node.clone());
            let was_open = self.open.is_some();
            let status = match self.message(&node).await {
                Ok(message) => return Ok(self.accept(message)),
                Err(status) => status,
            };
            self.refresher.look_again(&self.ring);
            // The token may have been replaced since the call began.
            if let Some(tls) =
                self.config.tls.as_ref().filter(|_| was_open && status.code() == Code::Unauthenticated)
            {
                tls.look_again().await;
                continue;
            }
            self.tried.push(node.address.clone());
            self.must_pause = self.ring.untried(&[], &self.tried).is_empty();
            match error(status, &node.address) {
                error @ (ClientError::Invalid(_) | ClientError::Denied(_)) => {
                    self.must_pause = true;
                    return Err(error);
                }
                error @ ClientError::Exhausted(_) if self.must_pause => return Err(error),
                error if self.must_pause && !self.is_interrupted => {
                    self.is_interrupted = true;
                    return Ok(Received::Interruption(error.to_string()));
                }
                _ => {}
            }
        }
    }

    fn accept(&mut self, message: WatchResponse) -> Received {
        self.request.marker.clone_from(&message.marker);
        self.is_interrupted &= !message.synced;
        if message.synced || self.open.as_ref().is_some_and(|open| open.since.elapsed() >= HEALTHY) {
            self.tried.clear();
        }
        if message.epoch > self.ring.epoch() {
            let _nobody_waits = self.refresher.start(&self.ring, message.epoch);
        }
        Received::Message(message)
    }

    /// The node to call. The coordinator of a key learns of its changes first. Prefixes are spread over all nodes.
    fn choose(&self) -> Arc<Node> {
        let any = rand::random::<u64>().to_be_bytes();
        let key = if let Some(Scope::Key(key)) = &self.request.scope { &key[..] } else { &any };
        self.ring.another(key, &self.tried).unwrap_or_else(|| self.ring.coordinator(key))
    }

    /// Waits for the next message of a node as long as that node is alive.
    async fn message(&mut self, node: &Arc<Node>) -> Result<WatchResponse, Status> {
        let (ring, time) = (&self.ring, self.config.timeout);
        let is_alive =
            || async { ring.must_answer(node, time).await.map_err(|status| unsent(&status, &node.address)) };
        let mut open = match self.open.take() {
            Some(open) => open,
            None => {
                is_alive().await?;
                let channel = ring.watch_channel(node);
                let opened = within(time, store(Channel::clone(&channel)).watch(self.request.clone())).await;
                let messages = opened.inspect_err(|status| ring.failed(node, status))?.into_inner();
                Open { node: node.clone(), messages, since: Instant::now(), channel }
            }
        };
        let mut quiet = 0;
        while quiet < MOST_QUIET {
            match timeout(QUIET, open.messages.message()).await {
                Ok(Ok(Some(message))) => {
                    self.open = Some(open);
                    return Ok(message);
                }
                Ok(Ok(None)) => break,
                Ok(Err(status)) => return Err(status),
                Err(_quiet) => {
                    match open.channel.received().last().filter(|part| part.at.elapsed() < QUIET) {
                        // Heartbeats wait behind a large message.
                        Some(part) => quiet += usize::from(!part.is_full),
                        None => {
                            is_alive().await?;
                            quiet += 1;
                        }
                    }
                }
            }
        }
        Err(status::unavailable(format!("{} did not continue the watch", node.address)))
    }
}

fn error(status: Status, address: &Address) -> ClientError {
    match status.code() {
        Code::Unimplemented if status.message().is_empty() => {
            ClientError::Refused(format!("the node at {address} has no watches: give the address of a store"))
        }
        _ => ClientError::of_read(explained(status, address)),
    }
}
