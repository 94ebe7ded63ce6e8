//! Scans: iterate over all keys, or over those with a prefix.

use super::calls::{explained, made_here, unsent};
use super::routes::Node;
use super::{Client, ClientError, Order, achieved, store};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use thrifty_core::record::structure::Kind;
use thrifty_core::record::{FOLDER_CONTENT_TYPE, LOST_CONTENT_TYPE, Version};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::node::Address;
use thrifty_wire::channel::{self, within};
use thrifty_wire::convert::{self, Cursor};
use thrifty_wire::progress::Received;
use thrifty_wire::store::{ScanItem, ScanRequest, ScanResponse};
use tokio::time::Instant;
use tonic::{Status, Streaming};

/// A scanning node sends a message several times a second, unless it waits for other nodes. After this time without a
/// message, the client checks that the node is alive.
const QUIET: Duration = Duration::from_secs(1);

/// The pause after a scan has failed. Each further pause is twice as long, until a message arrives.
const FIRST_PAUSE: Duration = Duration::from_millis(50);

/// Options of a scan. The default is to scan all keys with their values.
#[derive(Clone, Debug, Default)]
pub struct ScanOptions {
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// Leave the values out.
    pub keys_only: bool,
    /// End after this many keys; 0 = no limit. A short scan with a limit costs the ring much less.
    pub limit: u64,
    /// Continue an earlier scan of the same prefix ([`Scan::page_token`]); empty = start at the beginning.
    pub page_token: Bytes,
    /// Only keys that this node holds itself.
    pub local: Option<Address>,
}

/// A key and its record.
#[derive(Clone, Debug)]
pub struct Scanned {
    /// The key.
    pub key: Bytes,
    /// The value; empty with [`ScanOptions::keys_only`].
    pub value: Bytes,
    /// The version of the record.
    pub version: Version,
    /// The content type that its writer gave; may be empty.
    pub content_type: String,
    /// When it expires, in milliseconds since 1970; `None` = never.
    pub expires_at_ms: Option<u64>,
}

impl Scanned {
    /// Whether the value is lost, and therefore empty. Only a scan that [includes](Scan::include_lost) such keys has
    /// any.
    pub fn is_lost(&self) -> bool {
        self.content_type == LOST_CONTENT_TYPE
    }

    /// Whether this is a collection, such as a hash or a list, that is too large for one value. Only a scan that
    /// [includes](Scan::include_large) such keys has any, and it leaves out their members. A client of Redis can read
    /// them.
    pub fn is_large_collection(&self) -> bool {
        Kind::of_tree(&self.content_type).is_some()
    }

    /// Whether this is a folder, which has no value and no version. Only a scan with a [delimiter](Order::delimiter()) has
    /// any.
    pub fn is_folder(&self) -> bool {
        self.content_type == FOLDER_CONTENT_TYPE
    }
}

/// A scan in progress. Dropping it ends the scan.
pub struct Scan<'a> {
    client: &'a Client,
    options: ScanOptions,
    stream: Option<Open>,
    items: VecDeque<Scanned>,
    /// The page token after [`Scan::items`]; empty at the end.
    after_items: Bytes,
    /// Why a node has ended the scan since the last message. That says more than a node which can't be reached.
    reason: Option<Status>,
    /// The last key that [`Scan::next`] returned.
    last: Option<Bytes>,
    achieved: Option<Consistency>,
    /// The number of keys that were received.
    received: u64,
    ended: bool,
    include_lost: bool,
    all_databases: bool,
    include_large: bool,
    order: Option<Order>,
}

impl std::fmt::Debug for Scan<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scan").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Client {
    /// Scans keys in the order of the ring: by segment, and by key within a segment. A key that exists during the whole
    /// scan is returned exactly once, even if nodes join or leave meanwhile.
    pub fn scan(&self, options: ScanOptions) -> Scan<'_> {
        let after_items = options.page_token.clone();
        let (stream, items, last, achieved, ended) = (None, VecDeque::new(), None, None, false);
        let (client, received, include_lost, all_databases) = (self, 0, false, false);
        Scan {
            client,
            options,
            stream,
            items,
            after_items,
            reason: None,
            last,
            achieved,
            received,
            ended,
            include_lost,
            all_databases,
            include_large: false,
            order: None,
        }
    }
}

impl Scan<'_> {
    /// Returns the keys in order. The [page token](Scan::page_token) is then the last key, so any key works as one.
    ///
    /// ```no_run
    /// # use thrifty::client::{Order, ScanOptions};
    /// # async fn example(client: thrifty::Client) -> Result<(), thrifty::ClientError> {
    /// let options = ScanOptions { prefix: "events/".into(), limit: 10, ..ScanOptions::default() };
    /// let mut newest = client.scan(options).ordered(Order::descending());
    /// while let Some(event) = newest.next().await {
    ///     println!("{:?}", event?.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn ordered(self, order: Order) -> Self {
        Scan { order: Some(order), ..self }
    }

    /// Also returns the keys whose values are [lost](Scanned::is_lost). Otherwise the scan fails at the first of them.
    #[must_use]
    pub fn include_lost(self) -> Self {
        Scan { include_lost: true, ..self }
    }

    /// Also returns the keys of Redis's databases 1 to 15, under the names that the ring stores. Only for a scan without
    /// a prefix.
    #[must_use]
    #[doc(hidden)]
    pub fn all_databases(self) -> Self {
        Scan { all_databases: true, ..self }
    }

    /// Also returns the keys of [collections above 1 MiB](Scanned::is_large_collection), without their values.
    /// Otherwise a scan with values fails at the first of them.
    #[must_use]
    pub fn include_large(self) -> Self {
        Scan { include_large: true, ..self }
    }

    /// The next key; `None` at the end. After a failure the scan retries with other nodes. It returns an error if
    /// nothing has arrived for [`ClientConfig::timeout`](super::ClientConfig::timeout). After an error, the next call
    /// continues the scan.
    pub async fn next(&mut self) -> Option<Result<Scanned, ClientError>> {
        let (mut deadline, mut pause) = (Instant::now() + self.client.config.timeout, FIRST_PAUSE);
        // An ordered scan may send messages that repeat its page token. They give it more time, but no more retries.
        let (mut retry_until, mut page_token) = (deadline, self.after_items.clone());
        loop {
            if let Some(item) = self.items.pop_front() {
                self.last = Some(item.key.clone());
                return Some(Ok(item));
            }
            if self.ended {
                return None;
            }
            match self.receive(deadline).await {
                Ok(()) => {
                    deadline = Instant::now() + self.client.config.timeout;
                    if std::mem::replace(&mut page_token, self.after_items.clone()) != page_token {
                        (retry_until, pause) = (deadline, FIRST_PAUSE);
                    }
                }
                Err(status) => {
                    let error = ClientError::of_read(status);
                    let hopeless = !matches!(error, ClientError::Unavailable(_) | ClientError::Exhausted(_));
                    if hopeless || Instant::now() + pause >= retry_until {
                        let reason = self.reason.take().filter(|_| !hopeless);
                        return Some(Err(reason.map_or(error, ClientError::of_read)));
                    }
                    tokio::time::sleep(pause).await;
                    pause *= 2;
                }
            }
        }
    }

    /// With this as [`ScanOptions::page_token`], another scan continues after the last key that this one returned. If
    /// it is empty, that scan starts at the beginning.
    pub fn page_token(&self) -> Bytes {
        match &self.last {
            Some(last) if self.order.is_some() => last.clone(),
            Some(last) if !self.items.is_empty() || self.ended => {
                let segment = self.client.layout().segment(last);
                convert::page_token_to(&Cursor { segment, after: last.clone() })
            }
            None if self.ended => self.options.page_token.clone(),
            _ => self.after_items.clone(),
        }
    }

    /// The lowest consistency of all segments that were scanned so far. Before the first answer, this is the requested
    /// one.
    pub fn achieved(&self) -> Consistency {
        self.achieved.unwrap_or(self.client.config.consistency)
    }

    /// Waits for the next message. Opens a new stream if there is none.
    async fn receive(&mut self, deadline: Instant) -> Result<(), Status> {
        let mut open = match self.stream.take() {
            Some(open) => open,
            None => self.open(deadline).await?,
        };
        let node = open.node.clone();
        let response = match self.message(&mut open, deadline).await {
            Ok(Some(response)) => response,
            Ok(None) => return Err(thrifty_wire::status::unavailable("the node ended the scan early")),
            Err(status) => {
                self.client.ring.failed(&node, &status);
                if !made_here(&status) {
                    self.reason = Some(status.clone());
                }
                return Err(explained(status, &node.address));
            }
        };
        self.reason = None;
        self.client.ring.answered(&node);
        self.client.seen(response.epoch);
        let said = achieved(response.consistency);
        self.achieved = Some(self.achieved.map_or(said, |least| least.min(said)));
        self.received += response.items.len() as u64;
        self.items.extend(response.items.into_iter().map(scanned));
        let enough = self.options.limit > 0 && self.received >= self.options.limit;
        self.ended = enough || response.page_token.is_empty();
        self.after_items = response.page_token;
        self.stream = (!self.ended).then_some(open);
        Ok(())
    }

    /// Waits for the next message of a node as long as that node is alive, until the deadline. Each part of a large
    /// message renews that.
    async fn message(&self, open: &mut Open, mut deadline: Instant) -> Result<Option<ScanResponse>, Status> {
        let Open { node, messages, received } = open;
        loop {
            let since = Instant::now();
            let left = deadline.saturating_duration_since(since);
            let waited = tokio::time::timeout(left.min(QUIET), messages.message()).await;
            let part = received.last().filter(|part| part.at > since);
            match (waited, part) {
                (Ok(message), _) => return message,
                (_, Some(part)) => deadline = part.at + self.client.config.timeout,
                _ if left > QUIET => self.client.ring.must_answer(node, left).await?,
                _ => {
                    let text = format!("{} did not continue the scan in time", node.address);
                    return Err(thrifty_wire::status::unavailable(text));
                }
            }
        }
    }

    async fn open(&self, deadline: Instant) -> Result<Open, Status> {
        let ring = &self.client.ring;
        let node = match &self.options.local {
            Some(address) => ring.node(address),
            None => {
                let turn = self.client.turn.fetch_add(1, Ordering::Relaxed);
                let first = ring.any(turn);
                match ring.may_ask(&first) {
                    true => first,
                    false => {
                        self.client.refresher.look_again(ring);
                        ring.another(&[], std::slice::from_ref(&first.address)).unwrap_or(first)
                    }
                }
            }
        };
        let request = ScanRequest {
            prefix: self.options.prefix.clone(),
            page_token: self.after_items.clone(),
            // After a broken stream, only the rest is wanted.
            limit: self.options.limit.saturating_sub(self.received),
            keys_only: self.options.keys_only,
            include_lost: self.include_lost,
            all_databases: self.all_databases,
            knows_large: self.include_large,
            order: self.order.clone().map(convert::order_to),
            local: self.options.local.is_some(),
            options: self.client.options(),
        };
        let left = || deadline.saturating_duration_since(Instant::now());
        ring.must_answer(&node, left()).await.map_err(|status| unsent(&status, &node.address))?;
        // A scan gets its own connection. If the caller reads slowly, the node may close the connection, and that must
        // not break other requests.
        let connection = channel::lazy(&node.address, self.client.config.tls.as_ref()).for_ring(node.ring);
        let received = connection.received().clone();
        match within(left(), store(connection).scan(request)).await {
            Ok(opened) => {
                ring.answered(&node);
                Ok(Open { node, messages: opened.into_inner(), received })
            }
            Err(status) => {
                ring.failed(&node, &status);
                Err(explained(status, &node.address))
            }
        }
    }
}

/// The call of a scan.
struct Open {
    node: Arc<Node>,
    messages: Streaming<ScanResponse>,
    received: Received,
}

fn scanned(item: ScanItem) -> Scanned {
    Scanned {
        key: item.key,
        value: item.value,
        version: convert::version(item.version),
        content_type: match (item.lost, item.folder) {
            (true, _) => LOST_CONTENT_TYPE.into(),
            (_, true) => FOLDER_CONTENT_TYPE.into(),
            _ => item.content_type,
        },
        expires_at_ms: item.expires_at_ms,
    }
}
