//! Reads the values of a segment from the snapshots of its owners: rules 3 to 6.

use super::selection::skipping_pages;
use super::{Decisions, Nodes, Refused, Snapshots, Wanted, drop_all};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::record::intent::AttemptId;
use crate::replica::digest::Digest;
use crate::replica::snapshots::{KEPT_FOR, SnapshotAnswer, SnapshotAsk};
use crate::request::question::{Direction, ScanPage, Stretch};
use crate::request::quorum::{Consistency, all_meet, everyone};
use crate::request::sources;
use crate::ring::node::{Moment, NodeId};
use crate::ring::token::Segment;
use crate::tree::Fetch;
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The pause before a page is asked for again.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Each snapshot is used this many times within the time for which its node keeps it.
const USES_PER_LIFETIME: u32 = 10;

/// So many pages of trees are read at once. A node reads four times as many for all its clients.
const TREE_PAGES_AT_ONCE: usize = 16;

/// See the module's documentation.
pub(super) struct Reader<'a, D> {
    driver: &'a D,
    snapshots: Snapshots,
    wanted: &'a Wanted,
    /// What each snapshot has. A segment that is lost or spoiled there is missing.
    digests: BTreeMap<(NodeId, Segment), Digest>,
    /// Locked while a decision is read.
    deciding: futures_util::lock::Mutex<()>,
    /// One of them is locked while a page of a tree is read.
    lanes: [futures_util::lock::Mutex<()>; TREE_PAGES_AT_ONCE],
    state: Mutex<State>,
}

struct State {
    /// The last failure of each owner. These are asked last.
    failures: BTreeMap<NodeId, Refused>,
    /// When all snapshots were used the last time.
    used_at: Moment,
    decisions: Decisions,
}

/// The next values of a segment.
pub(super) struct Values {
    pub(super) records: Vec<(Bytes, Record)>,
    /// When the last of the values expired that are left out; 0 if there are none.
    pub(super) expired_at_ms: u64,
    /// The key after which the segment goes on.
    pub(super) next: Option<Bytes>,
    /// Whether they are all that the [agreed](Reader::agreed) digest stands for, and depend on nothing else.
    pub(super) fit_digest: bool,
}

impl<'a, D: Nodes> Reader<'a, D> {
    /// Fails unless a majority of each owner set has each segment. `decisions` are those of an earlier reader.
    pub(super) async fn open(
        driver: &'a D,
        snapshots: Snapshots,
        decisions: Decisions,
        wanted: &'a Wanted,
    ) -> Result<Self, Refused> {
        let state = Mutex::new(State { failures: BTreeMap::new(), used_at: driver.now(), decisions });
        let (digests, deciding, lanes) = Default::default();
        let mut reader = Reader { driver, snapshots, wanted, digests, deciding, lanes, state };
        for (node, answer) in reader.ask_digests().await {
            match answer {
                Ok(SnapshotAnswer::Digests(all)) => {
                    reader.digests.extend(all.into_iter().map(|(segment, digest)| ((node, segment), digest)));
                }
                other => reader.failed(node, other),
            }
        }
        let lacks = |segment: &Segment| !reader.is_majority(*segment, |node| reader.has(node, *segment));
        let Some(segment) = reader.snapshots.layout.segments.all().find(lacks) else { return Ok(reader) };
        drop_all(driver, &reader.snapshots.ids).await;
        Err(reader.too_few(segment))
    }

    pub(super) fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    pub(super) fn into_snapshots(self) -> Snapshots {
        self.snapshots
    }

    pub(super) fn decisions(&self) -> Decisions {
        self.state().decisions.clone()
    }

    /// Uses all snapshots now and then, so that their nodes keep them.
    pub(super) async fn keep_alive(&self) {
        let now = self.driver.now();
        if now >= self.state().used_at + KEPT_FOR / USES_PER_LIFETIME {
            self.state().used_at = now;
            self.ask_digests().await;
        }
    }

    async fn ask_digests(&self) -> Vec<(NodeId, Result<SnapshotAnswer, Refused>)> {
        let prefix = &self.wanted.selection.prefix;
        let ask = |(node, id)| async move {
            (node, self.driver.ask(node, SnapshotAsk::Digests(id, prefix.clone())).await)
        };
        join_all(self.snapshots.ids.clone().into_iter().map(ask)).await
    }

    /// The digest of a segment on which a majority of each owner set agrees.
    pub(super) fn agreed(&self, segment: Segment) -> Option<Digest> {
        let digest = |node| self.digests.get(&(node, segment)).copied();
        let mut all =
            everyone(&sources::sets(&self.snapshots.layout, segment)).into_iter().filter_map(digest);
        all.find(|one| {
            self.is_majority(segment, |node| digest(node) == Some(*one)) || planted(Mutant::DigestOfOneOwner)
        })
    }

    /// The selected values after a key, without those that had expired.
    pub(super) async fn values(&self, segment: Segment, after: Bytes) -> Result<Values, Refused> {
        self.keep_alive().await;
        let selection = &self.wanted.selection;
        let (page, mut fit_digest) =
            self.page(segment, selection.prefix.clone(), after, self.driver.page_bytes()).await?;
        let next = page.records.last().filter(|_| !page.last).map(|(key, _)| skipping_pages(key));
        let (mut records, mut expired_at_ms) = (Vec::with_capacity(page.records.len()), 0);
        for (key, mut record) in page.records.into_iter().filter(|(key, _)| selection.has(key)) {
            if let Some(intent) = record.intent() {
                fit_digest &= planted(Mutant::DigestKeptWithIntent);
                let has_committed = self.has_committed(intent.attempt).await?;
                record = intent.meaning(has_committed);
            }
            record.expires_at_ms =
                record.expires_at_ms.map(|at_ms| at_ms.saturating_add(self.snapshots.step_ms));
            if record.visible(self.snapshots.time_ms).is_some() {
                fit_digest &= !record.is_lost();
                records.push((key, record));
            } else {
                expired_at_ms = record.expires_at_ms.unwrap_or(0).max(expired_at_ms);
            }
        }
        Ok(Values { records, expired_at_ms, next, fit_digest })
    }

    async fn has_committed(&self, attempt: AttemptId) -> Result<bool, Refused> {
        if planted(Mutant::IntentSavedAsOld) || planted(Mutant::IntentSavedAsNew) {
            return Ok(planted(Mutant::IntentSavedAsNew));
        }
        let _one_by_one = self.deciding.lock().await;
        let known = self.state().decisions.get(&attempt).copied();
        if let Some(known) = known.filter(|_| !planted(Mutant::DecisionReadEachTime)) {
            return Ok(known);
        }
        let key = attempt.decision();
        let (page, _) = self.page(self.snapshots.layout.segment(&key), key, Bytes::new(), 0).await?;
        let has_committed = page.records.iter().any(|(_, decision)| decision.value.is_some());
        self.state().decisions.insert(attempt, has_committed);
        Ok(has_committed)
    }

    /// The newest records in a majority of the snapshots, and whether only owners with the agreed digest were read.
    async fn page(
        &self,
        segment: Segment,
        prefix: Bytes,
        after: Bytes,
        max_bytes: usize,
    ) -> Result<(ScanPage, bool), Refused> {
        // A segment without selected keys counts as empty, but may have decisions and pages of trees.
        let is_selected = prefix.starts_with(&self.wanted.selection.prefix);
        let agreed = self.agreed(segment).filter(|digest| is_selected || *digest != Digest::default());
        if agreed == Some(Digest::default()) {
            return Ok((ScanPage { records: Vec::new(), last: true }, true));
        }
        let agrees = |node| agreed.is_some() && self.digests.get(&(node, segment)).copied() == agreed;
        let are_enough = |nodes: &[NodeId]| match agreed {
            Some(_) => nodes.iter().any(|node| agrees(*node)),
            None => self.is_majority(segment, |node| nodes.contains(&node)),
        };
        let (direction, keys_only) = (Direction::Forward, false);
        let stretch = Stretch { segment, prefix, after, direction, keys_only, max_bytes };
        let mut read = Vec::new();
        let mut pages = Vec::new();
        // It counts from the first failure, because the tool may have waited long for the reader of its output.
        let mut retry_until = None;
        loop {
            let mut unread = self.sources(segment, agrees);
            unread.retain(|node| !read.contains(node));
            let is_late = retry_until.is_some_and(|until| self.driver.now() > until);
            if !are_enough(&[&read[..], &unread].concat()) || is_late {
                return Err(self.too_few(segment));
            }
            for node in unread {
                let ask = SnapshotAsk::Page(self.snapshots.ids[&node], stretch.clone());
                match self.driver.ask(node, ask).await {
                    Ok(SnapshotAnswer::Page(page)) if page.is_of(&stretch) => {
                        read.push(node);
                        pages.push(page);
                    }
                    other => self.failed(node, other),
                }
                // Another owner may have a good copy of a lost value.
                let has_lost = |page: &ScanPage| page.records.iter().any(|(_, record)| record.is_lost());
                if are_enough(&read) && !pages.iter().any(has_lost) {
                    break;
                }
            }
            if are_enough(&read) {
                if planted(Mutant::FirstCopySaved) {
                    pages.truncate(1);
                }
                return Ok((ScanPage::merge(pages, direction), read.into_iter().all(agrees)));
            }
            retry_until.get_or_insert(self.driver.now() + RETRY_AFTER + self.wanted.retry_for);
            self.driver.sleep_until(self.driver.now() + RETRY_AFTER).await;
        }
    }

    /// The owners that may still have a snapshot of a segment, the best first. The order spreads the load.
    fn sources(&self, segment: Segment, agrees: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let (mut owners, state) =
            (everyone(&sources::sets(&self.snapshots.layout, segment)).to_vec(), self.state());
        owners.retain(|node| self.has(*node, segment));
        owners.retain(|node| !matches!(state.failures.get(node), Some(Refused::ForGood(_))));
        owners.sort_by_key(|node| (!agrees(*node), state.failures.contains_key(node)));
        owners
    }

    fn has(&self, node: NodeId, segment: Segment) -> bool {
        self.digests.contains_key(&(node, segment))
    }

    fn is_majority(&self, segment: Segment, counts: impl Fn(NodeId) -> bool) -> bool {
        let need =
            if planted(Mutant::SnapshotOfOneOwner) { Consistency::One } else { self.wanted.consistency };
        all_meet(&sources::sets(&self.snapshots.layout, segment), need, counts)
    }

    fn failed(&self, node: NodeId, answer: Result<SnapshotAnswer, Refused>) {
        let why =
            answer.err().unwrap_or_else(|| Refused::ForGood("its answer doesn't fit the question".into()));
        self.state().failures.insert(node, why);
    }

    /// New snapshots may help, whatever has happened to these.
    fn too_few(&self, segment: Segment) -> Refused {
        let (owners, state) = (everyone(&sources::sets(&self.snapshots.layout, segment)), self.state());
        let failure = state.failures.iter().find(|(node, _)| owners.contains(node));
        let cause = failure.map(|(node, why)| format!(" (node {node:.8}: {why})")).unwrap_or_default();
        Refused::ForNow(format!("too few owners have a snapshot of segment {segment}{cause}"))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<D: Nodes> Fetch for Reader<'_, D> {
    type Error = Refused;

    async fn page(&self, key: Bytes, _: usize) -> Result<Option<Bytes>, Refused> {
        let segment = self.snapshots.layout.segment(&key);
        let _lane = self.lanes[segment.index() % TREE_PAGES_AT_ONCE].lock().await;
        let (found, _) = self.page(segment, key, Bytes::new(), 0).await?;
        let good = found.records.into_iter().find(|(_, record)| !record.is_lost());
        Ok(good.and_then(|(_, record)| record.value))
    }
}
