//! Gives the core's [`backup`] the clock, the nodes and the folder.

use super::RETRY_FOR;
use super::folder::{Folder, Writer};
use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::data::export::next;
use crate::storectl::data::restores;
use crate::storectl::shared::clock::RingClock;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::Duration;
use thrifty_client::client::{Client, ScanOptions, Scanned};
use thrifty_core::backup::{self, Driver, Refused, Snapshots, Source, Summary, Tool};
use thrifty_core::record::Record;
use thrifty_core::replica::snapshots::{SnapshotAnswer, SnapshotAsk};
use thrifty_core::ring::node::{Address, Moment, NodeId};
use thrifty_wire::store::{AskSnapshotRequest, AskSnapshotResponse, TakeSnapshotsRequest};
use thrifty_wire::text::of_step;
use thrifty_wire::{channel, convert, status};
use tokio::time::Instant;
use tonic::{Code, Request, Status};

/// The size of a page. It is worth a round trip, and a node needs little memory for it.
const PAGE_BYTES: usize = 512 << 10;

/// How long a node may take to answer. It may have to wait for its disk.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The same for dropping a snapshot, which a node also does by itself.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// The attempts of one node to take the snapshots. Then the next node tries, because this one may be cut off.
const ATTEMPTS_PER_NODE: usize = 4;

/// See the module's documentation.
pub(super) struct Snapshotting<'a> {
    client: &'a Client,
    folder: Mutex<&'a mut Folder>,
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
}

impl<'a> Snapshotting<'a> {
    pub(super) fn new(client: &'a Client, folder: &'a mut Folder) -> Self {
        Snapshotting { client, folder: Mutex::new(folder), started: Instant::now(), routes: Mutex::default() }
    }

    /// Asks a member at its own address, or else through the node that has taken the snapshots.
    async fn route(
        &self,
        node: NodeId,
        request: AskSnapshotRequest,
        timeout: Duration,
    ) -> Result<AskSnapshotResponse, Status> {
        let ask = async |address: &Address| {
            let mut request = Request::new(request.clone());
            request.set_timeout(timeout);
            Ok(channel::within(timeout, self.client.store_at(address).ask_snapshot(request))
                .await?
                .into_inner())
        };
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

impl Driver for Snapshotting<'_> {
    fn now(&self) -> Moment {
        self.started.elapsed()
    }

    async fn sleep_until(&self, moment: Moment) {
        tokio::time::sleep_until(self.started + moment).await;
    }

    async fn ask(&self, node: NodeId, ask: SnapshotAsk) -> Result<SnapshotAnswer, Refused> {
        let timeout = if matches!(ask, SnapshotAsk::Drop(_)) { DROP_TIMEOUT } else { TIMEOUT };
        let response = self.route(node, convert::snapshot_ask_to(node, ask), timeout).await;
        let response = response.map_err(|status| convert::refused(&status))?;
        convert::snapshot_answer(response).map_err(|error| Refused::ForGood(error.to_string()))
    }
}

impl Tool for Snapshotting<'_> {
    type Writer = Writer;
    type Error = Failure;

    fn page_bytes(&self) -> usize {
        PAGE_BYTES
    }

    async fn take(&self) -> Result<Snapshots, Refused> {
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
            let status = match channel::within(TIMEOUT, node.take_snapshots(TakeSnapshotsRequest {})).await {
                Ok(taken) => {
                    self.routes.lock().taker = Some(address);
                    return convert::snapshots(taken.into_inner())
                        .map_err(|it| Refused::ForGood(it.to_string()));
                }
                Err(status) => status,
            };
            match convert::refused(&status) {
                tried if status::nothing_done(&status) || status.code() == Code::PermissionDenied => {
                    return Err(tried);
                }
                // Another node may be newer.
                Refused::ForGood(text) => why = Some(Refused::ForGood(format!("{address}: {text}"))),
                Refused::ForNow(text) => why = why.or(Some(Refused::ForNow(format!("{address}: {text}")))),
            }
        }
    }

    fn begins_again(&self, why: &Refused) {
        self.folder.lock().begin_again();
        notice(TOOL, &format!("{why}; the backup begins again with new snapshots"));
    }

    fn reuse(&self, part: usize, is_current: impl Fn(&Summary) -> bool) -> bool {
        self.folder.lock().reuse(part, is_current)
    }

    fn begin(&self, part: usize) -> Writer {
        Writer::new(part)
    }

    fn add(&self, writer: &mut Writer, key: Bytes, record: Record) -> Result<(), Failure> {
        if key == restores::KEY {
            return Ok(());
        }
        let version = record.shown_version();
        let Record { value, content_type, expires_at_ms, .. } = record;
        let found = Scanned { key, value: value.unwrap_or_default(), version, content_type, expires_at_ms };
        self.folder.lock().add(writer, &found)
    }

    fn end(&self, writer: Writer, summary: Option<Summary>) -> Result<(), Failure> {
        self.folder.lock().end(writer, summary)
    }

    /// No digest stands for what a scan finds, so all parts are read.
    async fn scan(&self, why: &Refused) -> Result<Source, Failure> {
        let folder = || self.folder.lock();
        folder().begin_again();
        let warning = "this backup is not of one moment, so it may have a part of a transaction";
        notice(TOOL, &format!("warning: {warning}: {}", of_step(why)));
        let (layout, time_ms) =
            (self.client.layout(), RingClock::read(self.client, "nothing was stored").await?.now_ms());
        let mut scan = self.client.scan(ScanOptions::default()).include_lost().all_databases();
        let mut ahead = None;
        for part in 0..backup::parts(layout.segments) {
            let mut writer = Writer::new(part);
            loop {
                if ahead.is_none() {
                    ahead = next(&mut scan, RETRY_FOR, |why| folder().show(Some(why))).await.transpose()?;
                }
                let is_here =
                    |found: &mut Scanned| folder().next().part_of(layout.segment(&found.key)) == part;
                let Some(found) = ahead.take_if(is_here) else { break };
                folder().add(&mut writer, &found)?;
            }
            folder().end(writer, None)?;
        }
        let unconfirmed = "the backup was not completed: no node answers after the scan, so it is unknown whether \
                           the ring has lost keys meanwhile; run it again when the ring is up";
        let layout = self.client.current_layout().await;
        let layout = layout.ok_or_else(|| Failure::new(Exit::Unavailable, unconfirmed))?;
        Ok(Source { layout, time_ms, is_one_moment: false })
    }

    fn publish(&self, source: &Source) -> Result<(), Failure> {
        self.folder.lock().publish(source.time_ms, source.is_one_moment)
    }
}
