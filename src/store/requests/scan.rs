//! Scans: read all keys, or those with a prefix, and stream them to the caller.
//!
//! A scan reads one segment after another. Each segment is read in *stretches*, parts that fit a page. The first
//! stretches of the next segments are fetched while the caller takes the current one. If the caller stops taking pages,
//! the scan stops fetching. So a scan needs a fixed amount of [`memory`], however much there is to scan.
//!
//! There are a thousand or more segments, and most have few matching keys or none. So the scan begins with a [`survey`],
//! and skips the empty ones. It asks each owner for the first pages of many others in one call. It then reads only the
//! remaining pages segment by segment.
//!
//! An [`ordered`] scan reads all segments at the same time instead.

mod memory;
mod ordered;
mod survey;

use super::Requests;
use super::collections::without_root;
use crate::core::coordinator::{self, Client, Operation, Reply, Request};
use crate::core::record::database::OTHER_DATABASES;
use crate::core::record::structure::Kind;
use crate::core::record::{MAX_VALUE_BYTES, Record, is_reserved};
use crate::core::request::ordered::{Merge, Order};
use crate::core::request::question::{Direction, ScanPage, Stretch};
use crate::core::request::quorum::Consistency;
use crate::core::request::scan::{Action, Terms};
use crate::core::ring::node::NodeId;
use crate::core::ring::token::{Epoch, Segment};
use crate::core::tree::Collection;
use crate::location::access::Access;
use crate::location::tasks;
use crate::store::calls::{Form, check_unreserved};
use crate::store::error::StoreError;
use crate::wire::convert::{self, Cursor};
use crate::wire::status;
use bytes::Bytes;
use futures_util::future::Either;
use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{StreamExt, TryStreamExt};
use memory::ScanMemory;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

/// The size of a page, which one owner sends for one stretch. It is large enough to be worth a question, and small
/// enough to fetch many at once.
const PAGE_BYTES: usize = 64 << 10;

/// The number of segments that are fetched ahead, so that the round trips for many small segments overlap.
const AHEAD: usize = 8;

/// The most segments whose first pages are read in one call.
pub(in crate::store) const GROUP: usize = 256;

/// A scan begins with a group of this size, because many callers want only a few keys. Each further group is four times
/// as large, up to [`GROUP`].
const FIRST_GROUP: usize = 4;

/// The timeout of a call about many segments, beyond the round trips that it needs. If an owner exceeds it, the rest of the scan asks it last.
const GROUP_TIMEOUT: Duration = Duration::from_millis(200);

/// The most groups that all scans of a node read at the same time. More would make the owners exceed [`GROUP_TIMEOUT`],
/// and reading the same pages one by one costs several times as much.
pub(super) const MAX_GROUPS: usize = 4;

/// The most scans of one client that a node serves at the same time. All but the first compete with those of others.
pub(super) const MAX_SCANS: usize = 32;

/// How long a further scan waits for its turn. A thousand small ones that arrive together take less.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);

/// A message is sent when it has this many bytes of keys and values, or [`MESSAGE_ITEMS`] keys, or is older than
/// [`MESSAGE_AFTER`].
const MESSAGE_BYTES: usize = 256 << 10;

/// See [`MESSAGE_BYTES`].
const MESSAGE_ITEMS: usize = 4096;

/// See [`MESSAGE_BYTES`]. It lets the caller see the first keys of a slow scan.
const MESSAGE_AFTER: Duration = Duration::from_millis(200);

/// The timeout of one stretch.
const STRETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the caller may take to receive a message.
const TAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// What a client wants to scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ScanRequest {
    /// Only keys with this prefix.
    pub(crate) prefix: Bytes,
    /// Where to continue; empty = from the beginning. See [`ScanPart::next`].
    pub(crate) page_token: Bytes,
    /// `None` = by segment.
    pub(crate) order: Option<Order>,
    /// The most keys; 0 = all.
    pub(crate) limit: u64,
    /// Whether to leave out the values.
    pub(crate) keys_only: bool,
    /// Whether to return [lost](Record::lost) values, too. Otherwise the scan fails at the first one.
    pub(crate) include_lost: bool,
    /// Whether the client knows that a collection which is too large for one value comes without its members. Otherwise a
    /// scan with values fails at the first one.
    pub(crate) knows_large: bool,
    /// Whether a scan without a prefix returns the keys of the databases 1 to 15, too.
    pub(crate) all_databases: bool,
    /// Only the records of this node.
    pub(crate) local: bool,
    /// How many owners must answer.
    pub(crate) consistency: Consistency,
    /// Whether one owner is enough if no quorum answers.
    pub(crate) fallback_to_one: bool,
}

/// A part of the results.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ScanPart {
    /// The keys that have a value, with their records.
    pub(crate) items: Vec<(Bytes, Record)>,
    /// The token with which a later scan continues after them; empty at the end.
    pub(crate) next: Bytes,
    /// How many owners have agreed on all of them, and on those before.
    pub(crate) consistency: Consistency,
    /// The epoch at which the last ones were read.
    pub(crate) epoch: Epoch,
}

/// The stream of results.
pub(crate) type Scanning = BoxStream<'static, Result<ScanPart, StoreError>>;

impl ScanPart {
    /// The size of its keys and values.
    pub(crate) fn bytes(&self) -> usize {
        let value = |record: &Record| record.value.as_ref().map_or(0, Bytes::len);
        self.items.iter().map(|(key, record)| key.len() + value(record)).sum()
    }
}

/// The options of a scan.
#[derive(Clone)]
struct Wanted {
    /// In whose name the values are read.
    client: Client,
    prefix: Bytes,
    keys_only: bool,
    include_lost: bool,
    knows_large: bool,
    /// Whether trees keep their content type in a scan without values. Only the node itself needs that.
    tells_trees: bool,
    all_databases: bool,
    /// Whether the scan goes on after its limit, to the end of that segment.
    whole_segments: bool,
    local: bool,
    consistency: Consistency,
    fallback_to_one: bool,
    deadline: Option<Instant>,
}

impl Wanted {
    /// The keys with a prefix, from a quorum.
    fn keys(prefix: Bytes, deadline: Instant) -> Self {
        Wanted {
            client: Access::FULL.client(),
            prefix,
            keys_only: true,
            include_lost: false,
            knows_large: false,
            tells_trees: false,
            all_databases: false,
            whole_segments: false,
            local: false,
            consistency: Consistency::Quorum,
            fallback_to_one: false,
            deadline: Some(deadline),
        }
    }

    /// The next page of a segment, in a scan by segments.
    fn stretch(&self, segment: Segment, after: Bytes) -> Stretch {
        let (prefix, direction, keys_only) = (self.prefix.clone(), Direction::Forward, self.keys_only);
        Stretch { segment, prefix, after, direction, keys_only, max_bytes: PAGE_BYTES }
    }

    fn skips_reserved(&self) -> bool {
        !self.all_databases && !is_reserved(&self.prefix)
    }

    /// Fails for a record without its value, unless the client expects that.
    fn check(&self, key: &[u8], record: &Record) -> Result<(), StoreError> {
        if record.is_lost() && !self.include_lost {
            return Err(StoreError::ValueLost(status::lost_value(key, self.local)));
        }
        if !self.knows_large
            && let Some(why) = status::left_out(key, &record.content_type)
        {
            return Err(StoreError::Impossible(format!(
                "{why}. To get past it, scan without values, or with a client that expects such collections"
            )));
        }
        Ok(())
    }

    fn step(&self, stretch: Stretch, pages: Vec<Given>, asked_last: &AskedLast) -> coordinator::Scanning {
        coordinator::Scanning {
            stretch,
            is_local: self.local,
            all_databases: self.all_databases,
            pages,
            silent: asked_last.nodes().union(&asked_last.distant).copied().collect(),
        }
    }
}

/// The owners that a scan asks only if it needs them.
#[derive(Clone, Default)]
struct AskedLast {
    /// They have timed out.
    silent: BTreeSet<NodeId>,
    /// The survey had enough without them. That counts only while none is silent.
    unneeded: BTreeSet<NodeId>,
    /// Their links are slow.
    distant: BTreeSet<NodeId>,
}

impl AskedLast {
    fn nodes(&self) -> &BTreeSet<NodeId> {
        if self.silent.is_empty() { &self.unneeded } else { &self.silent }
    }
}

/// Where a scan begins.
enum Start {
    BySegment(Cursor),
    Ordered(Box<Merge>),
}

/// A page that an owner has sent, and the epoch at which it was read.
type Given = (NodeId, Epoch, ScanPage);

/// A key, its record as the client gets it, and how many owners have agreed on that.
type Shown = (Bytes, Record, Consistency);

/// Collects results until they are sent.
struct Message {
    sender: mpsc::Sender<Result<ScanPart, StoreError>>,
    access: Access,
    prefix: Bytes,
    items: Vec<(Bytes, Record)>,
    consistency: Option<Consistency>,
    epoch: Epoch,
    bytes: usize,
    /// How many more keys the caller wants.
    left: u64,
    begun: Instant,
}

/// Why a scan has stopped: with an error, or with `None` if the caller has enough keys or is gone.
type Stopped = Option<StoreError>;

impl Message {
    fn new(
        sender: mpsc::Sender<Result<ScanPart, StoreError>>,
        access: Access,
        prefix: Bytes,
        left: u64,
    ) -> Self {
        let (items, consistency, epoch, begun) = (Vec::new(), None, 0, Instant::now());
        Message { sender, access, prefix, items, consistency, epoch, bytes: 0, left, begun }
    }

    /// Adds a key and its value. Returns `false` if the caller wants no more.
    fn add(&mut self, key: Bytes, record: Record) -> bool {
        self.bytes += key.len() + record.value.as_ref().map_or(0, Bytes::len);
        self.items.push((key, record));
        self.left = self.left.saturating_sub(1);
        self.left > 0
    }

    fn achieve(&mut self, achieved: Consistency) {
        self.consistency = Some(self.consistency.unwrap_or(achieved).min(achieved));
    }

    fn is_due(&self) -> bool {
        self.bytes >= MESSAGE_BYTES
            || self.items.len() >= MESSAGE_ITEMS
            || self.begun.elapsed() >= MESSAGE_AFTER
    }

    /// Sends the collected results. `next` is [`ScanPart::next`].
    async fn send(&mut self, next: Bytes) -> Result<(), Stopped> {
        // The user may have been removed since the scan began.
        self.access.check_scan(&self.prefix).map_err(StoreError::from)?;
        let part = ScanPart {
            items: std::mem::take(&mut self.items),
            next,
            consistency: self.consistency.unwrap_or(Consistency::One),
            epoch: self.epoch,
        };
        (self.bytes, self.begun) = (0, Instant::now());
        let sent = tokio::time::timeout(TAKE_TIMEOUT, self.sender.send(Ok(part))).await;
        if matches!(sent, Ok(Ok(()))) { Ok(()) } else { Err(None) }
    }
}

/// The result of one stretch.
struct Scanned {
    segment: Segment,
    page: ScanPage,
    achieved: Consistency,
    epoch: Epoch,
    /// The [time](crate::store::owner::Owner::time_of_read) before the owners were asked.
    now_ms: Option<u64>,
}

fn too_many_scans() -> StoreError {
    StoreError::Exhausted(format!("this node is already running {MAX_SCANS} scans; nothing was done"))
}

impl Requests {
    /// Starts a scan, which runs as fast as the caller takes its results. `deadline` is for the whole scan.
    pub(crate) async fn scan(
        self: &Arc<Self>,
        request: ScanRequest,
        deadline: Option<Instant>,
        access: &Access,
    ) -> Result<Scanning, StoreError> {
        check_unreserved(&request.prefix)?;
        if request.all_databases && !request.prefix.is_empty() {
            return Err(StoreError::Invalid("a scan of all databases can't have a prefix".into()));
        }
        if request.all_databases {
            access.check_scan(OTHER_DATABASES.as_bytes())?;
        }
        self.scan_any(request, deadline, access).await
    }

    /// Starts a scan of the keys of whole segments, which ends after the segment with the key number `at_least`. If too
    /// many scans are running, it waits for its turn.
    pub(crate) async fn scan_keys(
        self: &Arc<Self>,
        prefix: Bytes,
        from: Segment,
        at_least: u64,
        deadline: Instant,
        access: &Access,
    ) -> Result<Scanning, StoreError> {
        check_unreserved(&prefix)?;
        access.check_scan(&prefix)?;
        let wanted = Wanted { whole_segments: true, ..Wanted::keys(convert::prefix(prefix)?, deadline) };
        let (from, permit) =
            (Cursor { segment: from, after: Bytes::new() }, self.turn_to_scan(access, deadline).await?);
        self.spawn_scan(wanted, Start::BySegment(from), at_least, access, permit).await
    }

    /// Starts a scan of reserved keys, for this node itself.
    pub(in crate::store) async fn scan_own(
        self: &Arc<Self>,
        prefix: Bytes,
        deadline: Instant,
    ) -> Result<Scanning, StoreError> {
        let request = ScanRequest {
            prefix,
            page_token: Bytes::new(),
            order: None,
            limit: 0,
            keys_only: false,
            include_lost: true,
            knows_large: false,
            all_databases: false,
            local: false,
            consistency: Consistency::Quorum,
            fallback_to_one: false,
        };
        self.scan_any(request, Some(deadline), &Access::FULL).await
    }

    /// Lists keys without their values for this node itself, also lost ones. Without a prefix, it lists all databases.
    pub(in crate::store) async fn list_own(self: &Arc<Self>, prefix: Bytes) -> Result<Scanning, StoreError> {
        let (now, all_databases) = (Instant::now(), prefix.is_empty());
        let wanted = Wanted {
            include_lost: true,
            knows_large: true,
            tells_trees: true,
            all_databases,
            deadline: None,
            ..Wanted::keys(prefix, now)
        };
        let permit = self.turn_to_scan(&Access::FULL, now + TURN_TIMEOUT).await?;
        let from = Start::BySegment(Cursor { segment: Segment(0), after: Bytes::new() });
        self.spawn_scan(wanted, from, u64::MAX, &Access::FULL, permit).await
    }

    async fn scan_any(
        self: &Arc<Self>,
        request: ScanRequest,
        deadline: Option<Instant>,
        access: &Access,
    ) -> Result<Scanning, StoreError> {
        access.check_scan(&request.prefix)?;
        let wanted = Wanted {
            client: access.client(),
            prefix: convert::prefix(request.prefix)?,
            keys_only: request.keys_only,
            include_lost: request.include_lost,
            knows_large: request.knows_large,
            tells_trees: false,
            all_databases: request.all_databases,
            whole_segments: false,
            local: request.local,
            consistency: request.consistency,
            fallback_to_one: request.fallback_to_one,
            deadline,
        };
        let half_left = deadline.map_or(TURN_TIMEOUT, |it| it.saturating_duration_since(Instant::now()) / 2);
        let permit = self.turn_to_scan(access, Instant::now() + half_left.min(TURN_TIMEOUT)).await?;
        let (layout, page_token) = (self.ring.layout()?, request.page_token);
        let from = match request.order {
            Some(order) => {
                for text in [&order.first, &order.last, &order.delimiter, &page_token] {
                    convert::prefix(text.clone())?;
                }
                Start::Ordered(Box::new(Merge::new(
                    layout.segments,
                    wanted.prefix.clone(),
                    order,
                    page_token,
                )))
            }
            None if page_token.is_empty() => {
                Start::BySegment(Cursor { segment: Segment(0), after: page_token })
            }
            None => Start::BySegment(convert::page_token(&page_token, layout.segments)?),
        };
        let limit = if request.limit == 0 { u64::MAX } else { request.limit };
        self.spawn_scan(wanted, from, limit, access, permit).await
    }

    /// Starts a scan, which keeps its permit until it ends, and its memory until the caller has dropped its results.
    async fn spawn_scan(
        self: &Arc<Self>,
        wanted: Wanted,
        from: Start,
        limit: u64,
        access: &Access,
        permit: OwnedSemaphorePermit,
    ) -> Result<Scanning, StoreError> {
        let (requests, access, segments) = (self.clone(), access.clone(), self.ring.layout()?.segments);
        let memory = Arc::new(ScanMemory::new(self.memory_of(&access)).await?);
        let ((sender, receiver), of_results) = (mpsc::channel(1), memory.clone());
        tasks::spawn(async move {
            let mut message = Message::new(sender, access, wanted.prefix.clone(), limit);
            let ended = match from {
                Start::BySegment(from) => {
                    requests.scan_from(&wanted, from, segments.get(), &memory, &mut message).await
                }
                Start::Ordered(merge) => requests.scan_ordered(&wanted, *merge, &memory, &mut message).await,
            };
            if let Err(Some(error)) = ended {
                let _caller_gone = message.sender.send_timeout(Err(error), TAKE_TIMEOUT).await;
            }
            drop(permit);
        });
        Ok(ReceiverStream::new(receiver).inspect(move |_| _ = &of_results).boxed())
    }

    /// Waits until a client may begin a scan. It has one permit of its own, so that others can't keep it out.
    pub(super) async fn turn_to_scan(
        &self,
        access: &Access,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, StoreError> {
        let own = self.own_scans.get_or_insert_with(access.client().id, || Semaphore::new(1));
        tokio::select! {
            biased;
            Ok(permit) = own.acquire_owned() => Ok(permit),
            Ok(permit) = self.scans.clone().acquire_owned() => Ok(permit),
            () = tokio::time::sleep_until(deadline) => Err(too_many_scans()),
        }
    }

    /// The number of keys in a segment that have a value at this time.
    pub(super) async fn count_by_scan(
        &self,
        segment: Segment,
        now_ms: u64,
        deadline: Instant,
    ) -> Result<u64, StoreError> {
        let wanted = Wanted::keys(Bytes::new(), deadline);
        let (mut keys, mut after) = (0, Bytes::new());
        loop {
            let page = self
                .stretch(
                    &wanted,
                    wanted.stretch(segment, after),
                    Vec::new(),
                    (None, None),
                    &AskedLast::default(),
                )
                .await?
                .page;
            keys += page.records.iter().filter(|(_, record)| record.visible(now_ms).is_some()).count() as u64;
            let Some((last, _)) = page.records.last().filter(|_| !page.last) else { return Ok(keys) };
            after = last.clone();
        }
    }

    async fn scan_from(
        self: &Arc<Self>,
        wanted: &Wanted,
        from: Cursor,
        segments: usize,
        memory: &ScanMemory,
        message: &mut Message,
    ) -> Result<(), Stopped> {
        let Cursor { segment: first, after } = from;
        let (empty, mut asked_last) = self.survey(wanted, message).await?;
        let after = |segment| if segment == first { after.clone() } else { Bytes::new() };
        let all = (first.index()..segments).map(|index| Segment(index as u16));
        let mut left = &Vec::from_iter(all.filter(|segment| !empty.contains(*segment)))[..];
        // If most segments are empty, each of the others has about one key.
        let is_sparse = 2 * empty.count() > segments;
        let mut size = if is_sparse {
            message.left.clamp(FIRST_GROUP as u64, GROUP as u64) as usize
        } else {
            FIRST_GROUP
        };
        while let Some(&last) = left.last() {
            let (group, later) = left.split_at(size.min(left.len()));
            (left, size) = (later, GROUP.min(size * 4));
            let group = group.iter().map(|&segment| wanted.stretch(segment, after(segment))).collect();
            self.scan_group(wanted, group, last, &mut asked_last, memory, message).await?;
        }
        message.send(Bytes::new()).await
    }

    /// Scans a group of segments. The whole scan ends with the segment `last`.
    async fn scan_group(
        self: &Arc<Self>,
        wanted: &Wanted,
        group: Vec<Stretch>,
        last: Segment,
        asked_last: &mut AskedLast,
        memory: &ScanMemory,
        message: &mut Message,
    ) -> Result<(), Stopped> {
        let began_ms = self.owner.time_of_read();
        let read = Mutex::new(self.read_ahead(wanted, &group, asked_last).await?);
        let (read, asked_last) = (&read, &*asked_last);
        let read_page = |stretch: Stretch, allowance| {
            let read = read.lock().remove(&stretch.segment).unwrap_or_default();
            let now_ms = if read.is_empty() { self.owner.time_of_read() } else { began_ms };
            self.stretch(wanted, stretch, read, (now_ms, allowance), asked_last)
        };
        let mut first_pages = memory.read_ahead(group, (AHEAD, PAGE_BYTES as u32), &read_page).boxed();
        while let Some((mut scanned, _read_ahead)) = first_pages.try_next().await? {
            let segment = scanned.segment;
            loop {
                let (page, now_ms) = self.take_in(scanned, message).await?;
                let mut cursor = Cursor { segment, after: Bytes::new() };
                cursor.after = page.records.last().map(|(key, _)| key.clone()).unwrap_or_default();
                for (key, record) in page.records {
                    if record.visible(now_ms).is_none() {
                        continue;
                    }
                    let is_tree = Kind::of_tree(&record.content_type).is_some();
                    let record = if is_tree {
                        let read =
                            |allowance| self.with_members(wanted, key.clone(), record.clone(), allowance);
                        let Some((_, record, achieved)) = memory.read(PAGE_BYTES as u32, read).await? else {
                            continue;
                        };
                        message.achieve(achieved);
                        record
                    } else {
                        record
                    };
                    wanted.check(&key, &record)?;
                    let after = key.clone();
                    if !message.add(key, record) && !wanted.whole_segments {
                        message.send(convert::page_token_to(&Cursor { segment, after })).await?;
                        return Err(None);
                    }
                    // The values of one page of roots may exceed many messages.
                    if is_tree && !wanted.keys_only && message.is_due() {
                        message.send(convert::page_token_to(&Cursor { segment, after })).await?;
                    }
                }
                let next = match (page.last, segment == last) {
                    (true, true) => return Ok(()),
                    (true, false) => Cursor { segment: Segment(segment.0 + 1), after: Bytes::new() },
                    (false, _) => cursor,
                };
                let has_enough = page.last && message.left == 0;
                // A page token needs a key of its segment, which the place beyond the reserved keys is not.
                let has_token = !(wanted.skips_reserved() && is_reserved(&next.after));
                if has_enough || (has_token && message.is_due()) {
                    message.send(convert::page_token_to(&next)).await?;
                }
                if has_enough {
                    return Err(None);
                }
                if page.last {
                    break;
                }
                let stretch = wanted.stretch(segment, next.after);
                scanned =
                    memory.read(PAGE_BYTES as u32, |allowance| read_page(stretch.clone(), allowance)).await?;
            }
        }
        Ok(())
    }

    /// The key of a tree as the scan shows it; `None` if it was deleted meanwhile.
    async fn with_members(
        &self,
        wanted: &Wanted,
        key: Bytes,
        root: Record,
        allowance: Option<u32>,
    ) -> Result<Option<Shown>, StoreError> {
        if wanted.keys_only {
            let shown = if wanted.tells_trees { root } else { without_root(root) };
            return Ok(Some((key, shown, Consistency::All)));
        }
        match Collection::peek(&root) {
            Some((_, bytes)) if bytes > MAX_VALUE_BYTES => {
                Ok(Some((key, root.without_value(), Consistency::All)))
            }
            // A slow client may have let this root get so old that its pages are gone.
            _ => self.read_again(wanted, key, root, allowance).await,
        }
    }

    /// Reads the value of a key that was listed; `None` if it was deleted meanwhile.
    async fn read_again(
        &self,
        wanted: &Wanted,
        key: Bytes,
        listed: Record,
        allowance: Option<u32>,
    ) -> Result<Option<Shown>, StoreError> {
        let operation = if wanted.local { Operation::GetLocal } else { Operation::Get };
        let request = Request::new(key.clone(), operation, wanted.consistency);
        let request = Request { fallback_to_one: wanted.fallback_to_one, allowance, ..request };
        let deadline = wanted.deadline.into_iter().fold(Instant::now() + STRETCH_TIMEOUT, Instant::min);
        match self.carry_out_in(Form::Listed, self.call(0, request, deadline), Some(wanted.client)).await {
            Ok(reply @ Reply { consistency, .. }) => Ok(Some((key, reply.into_record(), consistency))),
            Err(StoreError::NotFound) => Ok(None),
            Err(StoreError::ValueLost(_)) => Ok(Some((key, listed.lost(), Consistency::All))),
            Err(error) => Err(error),
        }
    }

    /// Notes how a page was read. Returns it with the time that tells which of its records have expired. That time and
    /// the expiries are dates.
    async fn take_in(&self, scanned: Scanned, message: &mut Message) -> Result<(ScanPage, u64), StoreError> {
        let Scanned { mut page, achieved, epoch, now_ms, .. } = scanned;
        message.epoch = epoch;
        message.achieve(achieved);
        let now_ms = self.owner.time_for(now_ms, page.records.iter().map(|(_, record)| record)).await?;
        let time = self.ring.location().ring_time();
        for (_, record) in &mut page.records {
            record.expires_at_ms = record.expires_at_ms.map(|at_ms| time.date_ms(at_ms));
        }
        Ok((page, time.date_ms(now_ms)))
    }

    /// A new connection with TLS takes three round trips.
    fn group_timeout(&self) -> Duration {
        GROUP_TIMEOUT + 3 * self.ring.location().round_trip()
    }

    /// Reads the first pages of a group of segments from their owners, one call to each. Adds the owners that time out
    /// to `asked_last`.
    async fn read_ahead(
        &self,
        wanted: &Wanted,
        group: &[Stretch],
        asked_last: &mut AskedLast,
    ) -> Result<HashMap<Segment, Vec<Given>>, StoreError> {
        let mut permit = self.scan_groups.acquire().await.ok();
        let (layout, now, liveness) =
            (self.ring.layout()?, self.ring.now(), |id| self.ring.location().liveness(id));
        let terms = Terms::new(wanted.consistency, wanted.fallback_to_one, now, now + self.group_timeout());
        let mut questions: BTreeMap<NodeId, Vec<Stretch>> = BTreeMap::new();
        for stretch in group {
            let (step, mut asks) = (wanted.step(stretch.clone(), Vec::new(), asked_last), Vec::new());
            step.start(self.ring.me, layout.clone(), terms, now, &liveness, &mut asks);
            for ask in asks {
                if let Action::Ask(node, _) = ask {
                    questions.entry(node).or_default().push(stretch.clone());
                }
            }
        }
        let epoch = layout.epoch;
        let asked = questions.into_iter().map(|(node, stretches)| async move {
            let pages = match node == self.ring.me {
                true => Either::Left(self.owner.pages(node, epoch, stretches)),
                false => Either::Right(self.links.pages(node, epoch, stretches)),
            };
            (node, tokio::time::timeout(self.group_timeout(), pages).await)
        });
        let mut read: HashMap<Segment, Vec<Given>> = HashMap::new();
        let mut asked: FuturesUnordered<_> = asked.collect();
        while let Some((node, pages)) = asked.next().await {
            // The quickest other owner sets the pace, so that one which hangs holds up no other scan.
            permit.take_if(|_| node != self.ring.me);
            match pages {
                Ok(Ok(pages)) => {
                    for (segment, page) in pages {
                        read.entry(segment).or_default().push((node, epoch, page));
                    }
                }
                Ok(Err(error)) => {
                    tracing::debug!(%node, %error, "could not read the first pages from an owner")
                }
                Err(_elapsed) => _ = asked_last.silent.insert(node),
            }
        }
        Ok(read)
    }

    /// Scans one stretch. `read` has the pages that were read ahead, at the time `now_ms`.
    async fn stretch(
        &self,
        wanted: &Wanted,
        stretch: Stretch,
        read: Vec<Given>,
        (now_ms, allowance): (Option<u64>, Option<u32>),
        asked_last: &AskedLast,
    ) -> Result<Scanned, StoreError> {
        let left = wanted.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let timeout = left.unwrap_or(STRETCH_TIMEOUT).min(STRETCH_TIMEOUT);
        let Stretch { segment, direction, .. } = stretch;
        let operation = Operation::Scan(Box::new(wanted.step(stretch, read, asked_last)));
        let request = Request::new(Bytes::new(), operation, wanted.consistency);
        let request = Request { fallback_to_one: wanted.fallback_to_one, allowance, ..request };
        let reply =
            self.carry_out_own(self.call(0, request, Instant::now() + timeout), Some(wanted.client)).await?;
        let mut page = *reply.page.unwrap_or_default();
        if wanted.skips_reserved() {
            page.skip_reserved(direction);
        }
        Ok(Scanned { segment, page, achieved: reply.consistency, epoch: reply.epoch, now_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::database::Database;
    use crate::core::request::change::{Change, Edit};
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;

    #[tokio::test(start_paused = true)]
    async fn scan_beyond_the_limit_waits_for_its_turn_but_is_refused_before_its_deadline() {
        let requests = member_of(ring_of(1, 1, 1)).await.requests.clone();
        let deadline = Instant::now() + Duration::from_secs(1);
        let turns = (0..MAX_SCANS).map(|_| requests.turn_to_scan(&Access::FULL, deadline));
        let running = futures_util::future::try_join_all(turns).await.unwrap();
        let other = Access::FULL.at("127.0.0.9:1".parse().ok());
        assert!(
            requests.turn_to_scan(&other, deadline).await.is_ok(),
            "another client has a permit of its own"
        );
        let refused = requests.scan_own(Bytes::new(), deadline).await;
        assert!(matches!(refused, Err(StoreError::Exhausted(_))) && Instant::now() < deadline);
        let (begun, ()) =
            futures_util::future::join(requests.scan_own(Bytes::new(), deadline), async { drop(running) })
                .await;
        assert!(begun.is_ok());
    }

    #[tokio::test]
    async fn page_token_of_database_0_names_no_key_of_another_but_one_that_does_is_accepted() {
        let requests = member_of(ring_of(1, 1, 1)).await.requests.clone();
        let hidden = ["a", "b", "c"].map(|key| Database::new(1).unwrap().stored(key.into()));
        for key in hidden.iter().cloned().chain(["~z".into()]) {
            let edit =
                Edit::Put { value: vec![0; PAGE_BYTES].into(), content_type: String::new(), ttl: None };
            let put =
                Request::new(key, Operation::Change(Change { condition: None, edit }), Consistency::All);
            requests.carry_out(put, STRETCH_TIMEOUT, &Access::FULL).await.unwrap();
        }
        for after in [Bytes::new(), hidden[0].clone()] {
            let wanted =
                Wanted { keys_only: false, ..Wanted::keys(Bytes::new(), Instant::now() + STRETCH_TIMEOUT) };
            let (sender, mut parts) = mpsc::channel(8);
            let mut message = Message::new(sender, Access::FULL, Bytes::new(), u64::MAX);
            message.begun -= MESSAGE_AFTER;

            requests
                .scan_from(
                    &wanted,
                    Cursor { segment: Segment(0), after },
                    1,
                    &ScanMemory::new(requests.budget.nothing()).await.unwrap(),
                    &mut message,
                )
                .await
                .unwrap();

            let ScanPart { items, next, .. } = parts.try_recv().unwrap().unwrap();
            assert!(next.is_empty() || next.ends_with(b"~z"), "{next:?}");
            assert_eq!(items.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), ["~z"]);
        }
    }
}
