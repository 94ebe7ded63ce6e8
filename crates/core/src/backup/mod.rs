//! Backups of one moment: all nodes take snapshots of their engines, and a tool reads a majority of these.
//!
//! A backup has what the ring could have had after a power cut of all nodes, at one moment after the backup began. So it
//! has every write that was acknowledged or read at QUORUM before that moment, none that began after it, and each
//! transaction completely or not at all. A request that was in progress may count or not, whatever its client hears
//! later.
//!
//! Nine rules make that true. No clock is trusted.
//!
//! 1. A node takes its snapshot behind a *barrier*, which holds its writes back for a short time. It notices if its
//!    records change all the same ([`snapshots`](crate::replica::snapshots)).
//! 2. One node asks all members to raise their barriers, and then to lift them ([`take`]). A snapshot counts only if
//!    its answer arrived before the first request to lift was sent, and nothing changed behind its barrier. So at the
//!    moment of that request, each snapshot that counts equals its engine.
//! 3. Each segment needs such snapshots of a majority of each owner set, all at one epoch, and none that has lost the
//!    segment. So a backup works during a transition, too.
//! 4. The tool reads a majority of the snapshots. The newest record wins, even if only one has it.
//! 5. An intent means its new content if its decision has a value in the snapshots. Two majorities may differ in that,
//!    so each decision is read once.
//! 6. If the digests of a majority agree, one of these owners is enough. A part of the backup that was saved with the
//!    same digests is not read again while the same values have expired: it may have been saved under wrong clocks. A
//!    part with an intent or a lost value is always read.
//! 7. The new parts replace the last backup only when all of them are complete ([`run`]).
//! 8. The last backup, the tool and the snapshots are all of one ring ([`may_replace`]). So are the tool's peers when it
//!    begins a new folder ([`may_begin`]).
//! 9. The pages of a [tree](crate::tree) are read from the same snapshots as its root. Only its members are saved, as one
//!    value or as [`pieces`]. If a page is lost, so is the value of its key. Pages never change, so rule 6 holds for it.
//!
//! The tails of the [logs](crate::sets) drain behind the barriers. A snapshot doesn't count for a
//! segment that was still in a tail, or has changed before the barrier was lifted. So each majority has exactly the
//! entries that were committed at that moment, and all agree on each decision. One that a settler has aborted is a
//! tombstone. In a Dual, rule 3 needs only [the current owners](crate::request::sources). A write that is deferred at
//! one owner is in no backup until a leader has taken it.
//!
//! [`restore`] brings a backup into a ring, and [`LastBackup`] is what the nodes remember of it. An [`export`] reads a
//! [`Selection`] of the keys by rules 1 to 6, and 9.
//!
//! Like [`upkeep`](crate::upkeep), these are `async` functions that call a driver. So the simulator runs them, too.

pub mod export;
mod last;
mod permissions;
pub mod pieces;
mod reading;
pub mod restore;
mod selection;
mod taking;
#[cfg(test)]
mod tests;
mod trees;

pub use last::LastBackup;
pub use permissions::key_of_tree;
pub use selection::{Permit, Selection};
pub use taking::take;

use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::record::intent::AttemptId;
use crate::replica::digest::Digest;
use crate::replica::snapshots::{SnapshotAnswer, SnapshotAsk, SnapshotId};
use crate::request::quorum::Consistency;
use crate::ring::layout::Layout;
use crate::ring::node::{Moment, NodeId, RingId};
use crate::ring::token::SegmentCount;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use reading::Reader;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trees::Unfolding;

/// The most parts of a backup.
const MOST_PARTS: usize = 256;

/// So many parts are read at once, so that the nodes read while the tool writes.
const PARTS_AT_ONCE: usize = 4;

/// How often a backup asks for snapshots before it gives up. A busy node misses a barrier now and then.
const ATTEMPTS: u32 = 10;

/// The pause after a failed attempt grows by this much each time. All pauses together take 4.5 seconds.
const BACKOFF: Duration = Duration::from_millis(100);

/// How often a backup begins to read before it gives up. Each restart of a node ends its snapshot.
const READINGS: u32 = 3;

/// How long a backup asks for a page again while too few owners answer.
const RETRY_FOR: Duration = Duration::from_secs(30);

/// Whether each attempt of a transaction has committed, as far as its decision was read.
pub type Decisions = BTreeMap<AttemptId, bool>;

/// The clock and the network.
pub trait Driver: Sync {
    /// The steady clock.
    fn now(&self) -> Moment;

    /// Waits until the steady clock shows this moment.
    fn sleep_until(&self, moment: Moment) -> impl Future<Output = ()> + Send;

    /// Asks a member. The call ends within a time that the driver chooses.
    fn ask(
        &self,
        node: NodeId,
        ask: SnapshotAsk,
    ) -> impl Future<Output = Result<SnapshotAnswer, Refused>> + Send;
}

/// The nodes of a ring, as a tool reaches them.
pub trait Nodes: Driver {
    /// The size of the pages that it asks for.
    fn page_bytes(&self) -> usize;

    /// Lets any node [take] snapshots.
    fn take(&self) -> impl Future<Output = Result<Snapshots, Refused>>;
}

/// The program that makes a backup, with the folder in which it saves it.
pub trait Tool {
    /// A part that is being written.
    type Writer;

    /// Why the folder can't be written, or a scan has failed.
    type Error;

    /// Tells the user that snapshots were lost while they were read, and that the backup begins again.
    fn begins_again(&self, why: &Refused);

    /// Makes a saved part a part of the new backup, if its summary is current. Returns whether there is one.
    fn reuse(&self, part: usize, is_current: impl Fn(&Summary) -> bool) -> bool;

    /// Begins to write a part of the new backup.
    fn begin(&self, part: usize) -> Self::Writer;

    /// Adds a value or a [piece](pieces) to it. A value may be [lost](Record::lost), also after pieces of its key.
    fn add(&self, writer: &mut Self::Writer, key: Bytes, record: Record) -> Result<(), Self::Error>;

    /// Completes it. With a summary, later backups may reuse it.
    fn end(&self, writer: Self::Writer, summary: Option<Summary>) -> Result<(), Self::Error>;

    /// Warns that there are no snapshots, and writes all parts with the keys as a scan finds them.
    fn scan(&self, why: &Refused) -> impl Future<Output = Result<Source, Self::Error>>;

    /// Replaces the last backup with the new one.
    fn publish(&self, source: &Source) -> Result<(), Self::Error>;
}

/// What is read from snapshots, and how.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// The ring that they have to be of.
    pub ring: RingId,
    /// The keys.
    pub selection: Selection,
    /// Whose snapshots count: those of a majority of the owners, or of all.
    pub consistency: Consistency,
    /// How long a page is asked for again while too few owners answer.
    pub retry_for: Duration,
}

/// What the parts of a backup were read from.
#[derive(Clone, Debug)]
pub struct Source {
    /// The layout of the snapshots, or that at the end of the scan.
    pub layout: Arc<Layout>,
    /// The date just before, by which values have expired.
    pub time_ms: u64,
    /// Whether these were snapshots.
    pub is_one_moment: bool,
}

/// The snapshots of one moment.
#[derive(Clone, Debug)]
pub struct Snapshots {
    /// The layout that their nodes had installed.
    pub layout: Arc<Layout>,
    /// The date just before, by which values have expired.
    pub time_ms: u64,
    /// How much later a [date](crate::record::wall::Time::date_ms) is than the expiry in a record.
    pub step_ms: u64,
    /// The snapshots that count.
    pub ids: BTreeMap<NodeId, SnapshotId>,
}

impl Snapshots {
    fn source(&self) -> Source {
        Source { layout: self.layout.clone(), time_ms: self.time_ms, is_one_moment: true }
    }
}

/// Tells whether a saved part is still current.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The digests of its segments.
    pub digests: Vec<Digest>,
    /// When the last of the values expired that it leaves out, in milliseconds since 1970; 0 if there are none.
    pub expired_at_ms: u64,
    /// When the first of its values expires. Neither time changes a digest.
    pub expires_at_ms: Option<u64>,
}

impl Summary {
    /// Whether a part that is read at this time has the same values, if it has the same digests.
    fn holds_at(&self, time_ms: u64) -> bool {
        (self.expired_at_ms <= time_ms || planted(Mutant::PartOfFastClockReused))
            && self.expires_at_ms.is_none_or(|at_ms| at_ms > time_ms)
    }
}

/// What a backup or an export does if it gets no snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fallback {
    /// It fails, and keeps the last backup.
    Fail,
    /// It [scans](Tool::scan) the ring.
    Scan,
}

/// Why nodes have not done what a backup has asked for. The text is for users.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    /// Asking again may help.
    #[error("{0}")]
    ForNow(String),
    /// Asking again doesn't help: a node is too old, the tool lacks the right, or a snapshot is gone.
    #[error("{0}")]
    ForGood(String),
}

/// Why there is no new backup. The last one is as it was.
#[derive(Debug)]
pub enum Failed<E> {
    /// There are no snapshots, or they can't be read.
    Ring(Refused),
    /// The ring has had a forced removal during the scan, which may therefore lack keys.
    ForcedRemoval,
    /// The folder can't be written, or the scan has failed.
    Tool(E),
}

/// The number of parts in a backup of a ring. Each has the keys of equally many consecutive segments.
pub fn parts(segments: SegmentCount) -> usize {
    segments.get().min(MOST_PARTS)
}

/// Whether a backup of this layout's ring may replace one of the ring `saved`. A forced removal gives the ring a
/// new id, and may lose keys of which the backup has the only copy. So no later backup may replace that one.
pub fn may_replace(layout: &Layout, saved: RingId) -> bool {
    layout.ring == saved || planted(Mutant::FolderOfOtherRingReplaced)
}

/// Whether a backup of this layout's ring may begin a new folder, although another of the tool's peers is in the ring
/// `of_peer`. The peer that has answered first may have come back empty.
pub fn may_begin(layout: &Layout, of_peer: RingId) -> bool {
    layout.continues(of_peer) || planted(Mutant::PeerOfOtherRingIgnored)
}

/// Makes a backup of a ring that [may replace](may_replace) the last one. Returns the snapshots that it has read, which
/// are dropped by then; `None` after a scan.
pub async fn run<T: Tool>(
    nodes: &impl Nodes,
    tool: &T,
    ring: RingId,
    fallback: Fallback,
) -> Result<Option<Snapshots>, Failed<T::Error>> {
    let wanted =
        Wanted { ring, selection: Selection::all(), consistency: Consistency::Quorum, retry_for: RETRY_FOR };
    match of_one_moment(nodes, tool, &wanted).await {
        Err(Failed::Ring(why)) if fallback == Fallback::Scan => {
            let source = tool.scan(&why).await.map_err(Failed::Tool)?;
            if !may_replace(&source.layout, ring) {
                return Err(Failed::ForcedRemoval);
            }
            tool.publish(&source).map(|()| None).map_err(Failed::Tool)
        }
        ended => ended.map(Some),
    }
}

async fn of_one_moment<T: Tool>(
    nodes: &impl Nodes,
    tool: &T,
    wanted: &Wanted,
) -> Result<Snapshots, Failed<T::Error>> {
    let mut readings = 0;
    loop {
        let reader = open(nodes, wanted, |attempts| attempts < ATTEMPTS).await.map_err(Failed::Ring)?;
        let saved = save(tool, &reader).await;
        let snapshots = reader.into_snapshots();
        drop_all(nodes, &snapshots.ids).await;
        readings += 1;
        match saved {
            Err(Failed::Ring(why)) if readings < READINGS => tool.begins_again(&why),
            saved => return saved.map(|()| snapshots),
        }
    }
}

/// Gets snapshots of which all segments can be read. `may_retry` gets the number of attempts that have failed.
async fn open<'a, N: Nodes>(
    nodes: &'a N,
    wanted: &'a Wanted,
    may_retry: impl Fn(u32) -> bool,
) -> Result<Reader<'a, N>, Refused> {
    let mut attempts = 0;
    loop {
        let opened = match nodes.take().await {
            Ok(taken) if taken.layout.ring == wanted.ring || planted(Mutant::SnapshotsOfOtherRingSaved) => {
                Reader::open(nodes, taken, Decisions::new(), wanted).await
            }
            Ok(_) => Err(Refused::ForNow("a node of another ring has answered".into())),
            Err(why) => Err(why),
        };
        attempts += 1;
        match opened {
            Err(Refused::ForNow(_)) if may_retry(attempts) => {
                nodes.sleep_until(nodes.now() + BACKOFF * attempts.min(ATTEMPTS)).await;
            }
            opened => return opened,
        }
    }
}

async fn save<T: Tool>(tool: &T, reader: &Reader<'_, impl Nodes>) -> Result<(), Failed<T::Error>> {
    let each = stream::iter(0..parts(reader.snapshots().layout.segments));
    each.map(|part| save_part(tool, reader, part))
        .buffer_unordered(PARTS_AT_ONCE)
        .try_collect::<()>()
        .await?;
    tool.publish(&reader.snapshots().source()).map_err(Failed::Tool)
}

async fn save_part<T: Tool>(
    tool: &T,
    reader: &Reader<'_, impl Nodes>,
    part: usize,
) -> Result<(), Failed<T::Error>> {
    reader.keep_alive().await;
    let count = reader.snapshots().layout.segments;
    let per_part = count.get() / parts(count);
    let segments = Vec::from_iter(count.all().skip(part * per_part).take(per_part));
    let mut digests: Option<Vec<Digest>> = segments.iter().map(|segment| reader.agreed(*segment)).collect();
    let is_current = |saved: &Summary| {
        digests.as_ref() == Some(&saved.digests) && saved.holds_at(reader.snapshots().time_ms)
    };
    if tool.reuse(part, is_current) {
        return Ok(());
    }
    let (mut writer, mut expired_at_ms, mut expires_at_ms) = (tool.begin(part), 0, None);
    for segment in segments {
        let mut after = Some(Bytes::new());
        while let Some(from) = after {
            let values = reader.values(segment, from).await.map_err(Failed::Ring)?;
            digests.take_if(|_| !values.fit_digest);
            expired_at_ms = values.expired_at_ms.max(expired_at_ms);
            for (key, record) in values.records {
                expires_at_ms = record.expires_at_ms.into_iter().chain(expires_at_ms).min();
                if !trees::is_root(&record) {
                    tool.add(&mut writer, key, record).map_err(Failed::Tool)?;
                    continue;
                }
                let mut unfolding = Unfolding::new(record);
                while let Some(record) = unfolding.next(reader).await.map_err(Failed::Ring)? {
                    digests.take_if(|_| record.is_lost());
                    tool.add(&mut writer, key.clone(), record).map_err(Failed::Tool)?;
                }
            }
            after = values.next;
        }
    }
    tool.end(writer, digests.map(|digests| Summary { digests, expired_at_ms, expires_at_ms }))
        .map_err(Failed::Tool)?;
    if planted(Mutant::PublishedPartByPart) {
        tool.publish(&reader.snapshots().source()).map_err(Failed::Tool)?;
    }
    Ok(())
}

/// A node that doesn't hear this drops its snapshot later by itself.
async fn drop_all(driver: &impl Driver, ids: &BTreeMap<NodeId, SnapshotId>) {
    join_all(ids.iter().map(|(node, id)| driver.ask(*node, SnapshotAsk::Drop(*id)))).await;
}
