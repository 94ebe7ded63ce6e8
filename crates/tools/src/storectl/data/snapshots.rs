//! Gives the core's backups and exports the clock and the nodes.

use super::collections::ring::Reading;
use crate::cli::{Exit, Failure};
use crate::storectl::shared::target::Target;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::pin::pin;
use std::time::Duration;
use thrifty_client::client::{Client, Scan, ScanOptions, Scanned};
use thrifty_core::backup::{Driver, Nodes, Refused, Selection, Snapshots};
use thrifty_core::record::Record;
use thrifty_core::replica::snapshots::{BARRIER, SnapshotAnswer, SnapshotAsk};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::node::{Address, Moment, NodeId};
use thrifty_wire::channel::{self, Channel};
use thrifty_wire::store::store_service_client::StoreServiceClient;
use thrifty_wire::store::{AskSnapshotRequest, AskSnapshotResponse, TakeSnapshotsRequest};
use thrifty_wire::text::of_step;
use thrifty_wire::tls::Tls;
use thrifty_wire::{MAX_MESSAGE_BYTES, convert, status};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

/// The size of a page. It is worth a round trip, and a node needs little memory for it.
const PAGE_BYTES: usize = 512 << 10;

/// How long a node may take to answer. It may have to wait for its disk.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The same for dropping a snapshot, which a node also does by itself.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// The attempts of one node to take the snapshots. Then the next node tries, because this one may be cut off.
const ATTEMPTS_PER_NODE: usize = 4;

/// See the module's documentation.
pub(super) struct RemoteNodes<'a> {
    client: &'a Client,
    tls: Option<Tls>,
    selection: Selection,
    started: Instant,
    routes: Mutex<Routes>,
}

#[derive(Default)]
struct Routes {
    attempts: usize,
    /// The node that has taken the snapshots.
    taker: Option<Address>,
    /// The members that are asked through that node, because they don't answer at their own addresses.
    relayed: BTreeSet<NodeId>,
    /// The connections for pages, which show whether bytes are arriving.
    channels: HashMap<Address, Channel>,
}

impl<'a> RemoteNodes<'a> {
    pub(super) fn new(target: &Target, client: &'a Client, selection: Selection) -> Result<Self, Failure> {
        let tls = target.connect.tls()?;
        Ok(RemoteNodes { client, tls, selection, started: Instant::now(), routes: Mutex::default() })
    }

    /// A scan of the same keys, from this page token on.
    pub(super) fn scan(&self, page_token: Bytes) -> Scan<'a> {
        let prefix = self.selection.prefix.clone();
        let scan = self
            .client
            .scan(ScanOptions { prefix, page_token, ..ScanOptions::default() })
            .include_lost()
            .include_large();
        if self.selection.is_one_database { scan } else { scan.all_databases() }
    }

    /// Reads a collection whose value that scan has left out.
    pub(super) fn read_large(&self, key: Bytes, consistency: Consistency) -> Reading<'a> {
        Reading::new(self.client, key, consistency)
    }

    /// The failure of a command that has got no snapshots. It names a scan, unless the tool may not read the keys.
    pub(super) async fn failure(&self, what: &str, why: &Refused) -> Failure {
        let how = match why {
            Refused::ForNow(_) => "Try again later",
            Refused::ForGood(_) => "Remove that cause",
        };
        if let Err(refusal) = self.check_scan(why).await {
            return refusal;
        }
        let scan = "add --allow-scan, which reads key by key and may get a part of a transaction";
        Failure::new(Exit::Unavailable, format!("{what}: {}. {how}, or {scan}", of_step(why)))
    }

    /// Fails if there are no snapshots because the tool may not read the keys at all.
    pub(super) async fn check_scan(&self, why: &Refused) -> Result<(), Failure> {
        if let Refused::ForGood(_) = why
            && let Some(Err(error)) = self.scan(Bytes::new()).next().await
        {
            let failure = Failure::from(error);
            if failure.exit != Exit::Unavailable {
                return Err(failure);
            }
        }
        Ok(())
    }

    /// Makes a call. It may take longer than `timeout` while its node sends answers, as on a narrow link.
    async fn call(
        &self,
        address: &Address,
        request: AskSnapshotRequest,
        timeout: Duration,
    ) -> Result<AskSnapshotResponse, Status> {
        let connect = || channel::lazy(address, self.tls.as_ref()).for_ring(self.client.layout().ring);
        let connection = self.routes.lock().channels.entry(address.clone()).or_insert_with(connect).clone();
        let received = connection.received().clone();
        let mut node = StoreServiceClient::new(connection).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let mut request = Request::new(request);
        request.set_timeout(timeout);
        let mut call = pin!(node.ask_snapshot(request));
        loop {
            let since = Instant::now();
            if let Ok(response) = tokio::time::timeout(timeout, call.as_mut()).await {
                return response.map(Response::into_inner);
            }
            if received.last().is_none_or(|part| part.at <= since) {
                return Err(Status::deadline_exceeded("no answer in time"));
            }
        }
    }

    /// Asks a member at its own address, or else through the node that has taken the snapshots.
    async fn route(
        &self,
        node: NodeId,
        request: AskSnapshotRequest,
        timeout: Duration,
    ) -> Result<AskSnapshotResponse, Status> {
        let ask = async |address: &Address| self.call(address, request.clone(), timeout).await;
        let (taker, is_relayed) = {
            let routes = self.routes.lock();
            (routes.taker.clone(), routes.relayed.contains(&node))
        };
        let own = self.client.layout().member(node).map(|member| member.address.clone());
        let mut addresses = Vec::from_iter([own, taker].into_iter().flatten());
        addresses.dedup();
        addresses.rotate_left(usize::from(is_relayed));
        let first: Result<_, Status> =
            ask(addresses.first().ok_or(Status::unavailable("it has no address"))?).await;
        let Some(other) = addresses.get(1).filter(|_| first.as_ref().is_err_and(|it| !is_final(it))) else {
            return first;
        };
        let answer = ask(other).await.or(first)?;
        match is_relayed {
            true => self.routes.lock().relayed.remove(&node),
            false => self.routes.lock().relayed.insert(node),
        };
        Ok(answer)
    }
}

/// Whether the member would answer no better through another node: it has lost its snapshot, or hangs.
fn is_final(status: &Status) -> bool {
    matches!(status.code(), Code::NotFound | Code::DeadlineExceeded | Code::Cancelled)
}

impl Driver for RemoteNodes<'_> {
    fn now(&self) -> Moment {
        self.started.elapsed()
    }

    async fn sleep_until(&self, moment: Moment) {
        tokio::time::sleep_until(self.started + moment).await;
    }

    async fn ask(&self, node: NodeId, ask: SnapshotAsk) -> Result<SnapshotAnswer, Refused> {
        let timeout = if matches!(ask, SnapshotAsk::Drop(_)) { DROP_TIMEOUT } else { TIMEOUT };
        let keys = Some(convert::selection_to(&self.selection));
        let request = AskSnapshotRequest { keys, ..convert::snapshot_ask_to(node, ask) };
        let response = self.route(node, request, timeout).await;
        let response = response.map_err(|status| convert::refused(&status))?;
        convert::snapshot_answer(response).map_err(|error| Refused::ForGood(error.to_string()))
    }
}

impl Nodes for RemoteNodes<'_> {
    fn page_bytes(&self) -> usize {
        PAGE_BYTES
    }

    async fn take(&self) -> Result<Snapshots, Refused> {
        // Tools that start together would otherwise meet each other's barriers in every attempt.
        let is_retry = self.routes.lock().attempts > 0;
        if is_retry {
            tokio::time::sleep(rand::random_range(Duration::ZERO..2 * BARRIER)).await;
        }
        let (mut addresses, mut why) = (self.client.addresses(), None);
        let first = self.routes.lock().attempts / ATTEMPTS_PER_NODE % addresses.len().max(1);
        addresses.rotate_left(first);
        self.routes.lock().attempts += 1;
        let mut nodes = self.client.answering(addresses);
        loop {
            let address = match nodes.next().await {
                Ok(address) => address,
                Err(none) => return Err(why.unwrap_or_else(|| convert::refused(&none))),
            };
            let mut node = self.client.store_at(&address);
            let request = TakeSnapshotsRequest {
                keys: Some(convert::selection_to(&self.selection)),
                knows_trees: true,
            };
            let status = match channel::within(TIMEOUT, node.take_snapshots(request)).await {
                Ok(taken) => {
                    self.routes.lock().taker = Some(address);
                    return convert::snapshots(taken.into_inner())
                        .map_err(|it| Refused::ForGood(it.to_string()));
                }
                Err(status) => status,
            };
            match convert::refused(&status) {
                tried if status::nothing_done(&status) => return Err(tried),
                // Another node may be newer.
                Refused::ForGood(text) => why = Some(Refused::ForGood(format!("{address}: {text}"))),
                Refused::ForNow(text) => why = why.or(Some(Refused::ForNow(format!("{address}: {text}")))),
            }
        }
    }
}

/// A value of a snapshot, as a scan would return it.
pub(super) fn scanned(key: Bytes, record: Record) -> Scanned {
    let version = record.shown_version();
    let Record { value, content_type, expires_at_ms, .. } = record;
    Scanned { key, value: value.unwrap_or_default(), version, content_type, expires_at_ms }
}
