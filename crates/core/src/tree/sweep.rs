//! Sweeps: delete the pages that no root reaches any more, by rules 4 and 5.
//!
//! A node sweeps from a list of work, so a tree that doesn't change costs nothing. Its replica reports a *clue* when it
//! stores something that may leave garbage. All owners of a key get the clue, and the one that coordinates it does the
//! work. Clues only say where to look, so a wrong or missing one never deletes a page.
//!
//! In each *cycle*, a node visits all trees that are due, many at once. It deletes their garbage some cycles later. That
//! delay only lets readers of an old root finish. Two nodes may sweep one tree at once, and whatever can't be read deletes
//! nothing.
//!
//! The list is bounded, and only in memory. Two fallbacks find the work that it has missed:
//!
//! - A *search* compares all anchors with the node's own replica. It runs at the start, when the members that are up
//!   have changed, after the list has overflowed, and regularly.
//! - An *audit* compares all pages with all roots. One node runs it, rarely, and after a forced removal.
//!
//! An anchor that is unknown, lost or older than a forced removal is *incomplete*: it may lack keys. So it is *rebuilt*
//! from the roots first. A rebuild may miss the root of a change that is in progress. So a tree with such an anchor is
//! dead only if a second rebuild finds no root either, after every earlier change has ended.
//!
//! | module | what it has |
//! | --- | --- |
//! | `clues` | what a replica notices |
//! | `work` | the list of work |
//! | `visit` | the steps that decide what is garbage |
//! | `walk` | listing pages, and finding those that a root reaches or lacks |
//! | `fallbacks` | searches, audits and rebuilds |

mod clues;
mod fallbacks;
mod visit;
mod walk;
mod work;

pub use clues::Clues;
pub(crate) use clues::Roots;
pub use fallbacks::{Findings, audit};
pub use walk::Damage;

use super::ids::{PageId, TreeId};
use super::store::{self, AT_ONCE, Fault};
use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::ring::node::{NodeId, RingId};
use crate::ring::token::Token;
use crate::transaction::Item;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use visit::{Anchored, Outcome};
use work::{Job, MAX_TREES, Work};

/// So many trees are visited together. Their roots are in memory meanwhile, and they share one listing.
const BATCH: usize = 1024;

/// So many of them have a request in progress. Each may read a value of 1 MiB that has replaced its root.
const TREES_AT_ONCE: usize = 64;

/// The number of failures in a row after which work counts as failing. Fewer happen whenever a node dies.
const FAILING: u32 = 3;

/// The pause after a failed audit doubles at most so often.
const AUDIT_DOUBLINGS: u32 = 6;

/// Some keys with their records.
pub type Records = Vec<(Bytes, Record)>;

/// What a sweep needs of its node, beyond what a change needs.
pub trait Driver: store::Driver {
    /// Whether this node is the first owner of the token that is up.
    fn coordinates(&self, token: Token) -> bool;

    /// The members that are up.
    fn members_up(&self) -> Vec<NodeId>;

    /// About how many pages the ring has, with those that were deleted lately.
    fn extent(&self) -> Extent;

    /// Calls [`Replica::take_clues`](crate::replica::Replica::take_clues).
    fn take_clues(&self) -> Clues;

    /// Calls [`Replica::find_roots`](crate::replica::Replica::find_roots).
    fn find_roots(&self, keys: Vec<(TreeId, Bytes)>) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Gives `each` the internal keys with this prefix that have a value at a quorum, also a lost one.
    fn list(
        &self,
        prefix: Bytes,
        each: &mut (dyn FnMut(&[u8]) + Send),
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// All anchors with their values, also lost ones.
    fn anchors(&self) -> BoxStream<'_, Result<Records, Self::Error>>;

    /// All keys whose values are roots.
    fn roots(&self) -> impl Future<Output = Result<Vec<Bytes>, Self::Error>> + Send;

    /// Carries out a transaction. Returns the values that its gets have found.
    fn transact(
        &self,
        items: Vec<(Bytes, Item)>,
    ) -> impl Future<Output = Result<Vec<Option<Record>>, Self::Error>> + Send;

    /// Tells the operator that a collection has lost a page.
    fn report(&self, damage: Damage);
}

/// An estimate of what a listing of all pages costs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Extent {
    /// The segments of the ring.
    pub segments: u64,
    /// The pages and tombstones in one of them.
    pub pages_per_segment: u64,
}

/// The delays of sweeps, in cycles.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pace {
    /// From finding garbage to deleting it. It should be longer than any read.
    pub grace: u64,
    /// From a new anchor to the look whether its root was ever written. By then, the leader of its key should have
    /// swept a tree that has died at once.
    pub new_tree: u64,
    /// Longer than any change holds its locks. It is also the least time between two rebuilds or two searches, and the
    /// longest backoff of a tree.
    pub longest_change: u64,
    /// Between two regular searches, and before the first audit.
    pub search: u64,
    /// Between two regular audits.
    pub audit: u64,
}

/// What a node still has to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Backlog {
    /// The trees that have garbage, or probably have some.
    pub trees: u64,
    /// The trees and fallbacks that keep failing.
    pub failing: u64,
}

/// Garbage that waits for the readers of old roots.
struct Garbage {
    due: u64,
    /// The serial numbers of the pages; `None` if the tree is dead, so that all its pages and its anchor go.
    serials: Option<Vec<u128>>,
    failures: u32,
}

/// A tree with an incomplete anchor, for which a rebuild has found no root.
struct Doubt {
    anchor: Version,
    cycle: u64,
}

/// When a fallback runs.
#[derive(Default)]
struct Schedule {
    /// The cycle of its last success.
    last: Option<u64>,
    /// Whether something asks for it before its regular time.
    is_wanted: bool,
    failures: u32,
}

/// The sweeps of one node. It saves nothing: after a restart, it begins with a search.
#[derive(Default)]
pub struct Sweeper {
    ring: Option<RingId>,
    /// The number of the present cycle.
    cycle: u64,
    members_up: Vec<NodeId>,
    work: Work,
    garbage: BTreeMap<TreeId, Garbage>,
    doubts: BTreeMap<TreeId, Doubt>,
    /// The cycle of the last rebuild.
    rebuilt: Option<u64>,
    search: Schedule,
    audit: Schedule,
    /// No audit begins before this cycle, because the last one has failed.
    audit_retry: u64,
}

impl Sweeper {
    /// Does all the work that is due. A failure concerns only its own part, which is tried again. One of them is returned.
    pub async fn cycle<D: Driver>(&mut self, driver: &D, pace: &Pace) -> Result<(), Fault<D::Error>> {
        let ring = driver.ring();
        if self.ring != Some(ring) {
            let was_forced = self.ring.is_some();
            *self = Sweeper { ring: Some(ring), ..Sweeper::default() };
            self.audit.is_wanted = was_forced;
        }
        self.cycle += 1;
        let searched = self.search_if_due(driver, pace).await;
        let clues = driver.take_clues();
        // Another node has found the same dead tree earlier.
        for tree in clues.swept() {
            self.garbage.remove(&tree);
        }
        self.work.add_clues(clues, self.cycle, pace);
        self.search.is_wanted |= self.work.take_overflow();
        let mut result = searched.and(self.delete_garbage(driver, pace, ring).await);
        // A visit would find the garbage again that is waiting. That is worth it only if the whole tree may be garbage now.
        let is_free = |tree, may_be_dead| match self.garbage.get(&tree) {
            Some(garbage) => may_be_dead && garbage.serials.is_some(),
            None => self.garbage.len() < MAX_TREES,
        };
        let mut due = self.work.take_due(self.cycle, is_free, |token| driver.coordinates(token));
        while !due.is_empty() {
            let batch = std::iter::from_fn(|| due.pop_first()).take(BATCH).collect();
            result = result.and(self.visit(driver, pace, ring, batch).await);
        }
        result.and(self.audit_if_due(driver, pace).await)
    }

    /// The work that remains after a cycle.
    pub fn backlog(&self, driver: &impl Driver) -> Backlog {
        let mut trees = BTreeSet::from_iter(self.garbage.keys().copied());
        let mut failures = vec![self.search.failures, self.audit.failures];
        failures.extend(self.garbage.values().map(|garbage| garbage.failures));
        for (tree, job) in self.work.expected(|token| driver.coordinates(token)) {
            trees.insert(tree);
            failures.push(job.failures);
        }
        let failing = failures.into_iter().filter(|failures| *failures >= FAILING).count();
        Backlog { trees: trees.len() as u64, failing: failing as u64 }
    }

    async fn search_if_due<D: Driver>(&mut self, driver: &D, pace: &Pace) -> Result<(), Fault<D::Error>> {
        // A node that has died has taken its list with it.
        let members_up = driver.members_up();
        if self.search.last.is_some() && members_up != self.members_up {
            self.search.is_wanted = true;
        }
        self.members_up = members_up;
        let pause = if self.search.is_wanted { pace.longest_change } else { pace.search };
        if self.search.last.is_some_and(|last| self.cycle < last + pause) {
            return Ok(());
        }
        self.search.failures += 1;
        let incomplete = fallbacks::search(driver).await?;
        self.search = Schedule { last: Some(self.cycle), ..Schedule::default() };
        for tree in incomplete {
            self.work.add(tree, Job::at(self.cycle));
        }
        Ok(())
    }

    async fn audit_if_due<D: Driver>(&mut self, driver: &D, pace: &Pace) -> Result<(), Fault<D::Error>> {
        let regular = self.audit.last.map_or(pace.search, |last| last + pace.audit);
        if self.cycle < self.audit_retry || (self.cycle < regular && !self.audit.is_wanted) {
            return Ok(());
        }
        if fallbacks::is_auditor(driver) {
            self.audit_retry = self.cycle + (pace.longest_change << self.audit.failures.min(AUDIT_DOUBLINGS));
            self.audit.failures += 1;
            for tree in fallbacks::audit_and_adopt(driver, self.audit.is_wanted).await? {
                self.work.add(tree, Job { has_garbage: true, ..Job::at(self.cycle) });
            }
        }
        self.audit = Schedule { last: Some(self.cycle), ..Schedule::default() };
        self.audit_retry = 0;
        Ok(())
    }

    /// Visits a batch of trees, and notes what follows for each.
    async fn visit<D: Driver>(
        &mut self,
        driver: &D,
        pace: &Pace,
        ring: RingId,
        jobs: BTreeMap<TreeId, Job>,
    ) -> Result<(), Fault<D::Error>> {
        let mut visit = visit::Visit::new(driver, ring);
        let mut anchored = visit.read_anchors(jobs.keys().copied().collect()).await;
        let next_rebuild = self.rebuilt.map_or(0, |cycle| cycle + pace.longest_change);
        if self.rebuilt != Some(self.cycle) && !planted(Mutant::AnchorsNotRebuilt) {
            let is_incomplete = |anchored: &mut Anchored| anchored.anchor.ring != ring;
            let incomplete =
                Vec::from_iter(anchored.extract_if(.., is_incomplete).map(|anchored| anchored.tree));
            if self.cycle < next_rebuild {
                visit
                    .outcomes
                    .extend(incomplete.into_iter().map(|tree| (tree, Outcome::Later(next_rebuild))));
            } else if !incomplete.is_empty() && visit.rebuild().await {
                self.rebuilt = Some(self.cycle);
                anchored.extend(visit.read_anchors(incomplete).await);
            }
        }
        visit.sweep(anchored, |tree| jobs[&tree].has_garbage).await;
        for (tree, job) in jobs {
            match visit.outcomes.remove(&tree) {
                Some(outcome) => self.conclude(tree, job, outcome, pace),
                None => {
                    let failures = job.failures + 1;
                    self.work.add(tree, Job { due: self.cycle + backoff(failures, pace), failures, ..job });
                }
            }
        }
        visit.fault.map_or(Ok(()), Err)
    }

    fn conclude(&mut self, tree: TreeId, job: Job, outcome: Outcome, pace: &Pace) {
        let serials = match outcome {
            Outcome::Later(cycle) => {
                self.work.add(tree, Job { due: cycle, failures: 0, ..job });
                return;
            }
            Outcome::Rootless(anchor) if !self.is_doubt_settled(tree, anchor, pace) => {
                self.work.add(tree, Job::at(self.cycle + pace.longest_change));
                return;
            }
            Outcome::Rootless(_) | Outcome::Dead => None,
            Outcome::Alive(_) if self.garbage.contains_key(&tree) => {
                self.work.add(tree, Job { has_garbage: true, ..Job::at(self.cycle) });
                return;
            }
            Outcome::Alive(serials) => Some(serials),
        };
        self.doubts.remove(&tree);
        if serials.as_ref().is_none_or(|serials| !serials.is_empty()) {
            self.garbage.insert(tree, Garbage { due: self.cycle + pace.grace, serials, failures: 0 });
        }
    }

    /// Notes that this cycle's rebuild has found no root. Returns whether an earlier one has found none either, so long
    /// ago that each change has ended which the anchor doesn't know of.
    fn is_doubt_settled(&mut self, tree: TreeId, anchor: Version, pace: &Pace) -> bool {
        if planted(Mutant::DeadAfterOneRebuild) {
            return true;
        }
        if let Some(doubt) = self.doubts.get(&tree)
            && doubt.anchor == anchor
        {
            return self.cycle >= doubt.cycle + pace.longest_change;
        }
        // Without a bound, anchors that another node has deleted would stay here.
        if self.doubts.len() >= MAX_TREES {
            self.doubts.pop_first();
        }
        self.doubts.insert(tree, Doubt { anchor, cycle: self.cycle });
        false
    }

    /// Deletes the garbage that has waited long enough.
    async fn delete_garbage<D: Driver>(
        &mut self,
        driver: &D,
        pace: &Pace,
        ring: RingId,
    ) -> Result<(), Fault<D::Error>> {
        let cycle = self.cycle;
        let mut due = BTreeMap::from_iter(self.garbage.extract_if(.., |_, garbage| garbage.due <= cycle));
        let mut deletion = Deletion { driver, ring, failed: BTreeSet::new(), fault: None };
        // A dead tree is listed only now, because a change that its fence has ended may have stored more pages.
        let dead = Vec::from_iter(
            due.iter().filter(|(_, garbage)| garbage.serials.is_none()).map(|(tree, _)| *tree),
        );
        let listed = walk::list(driver, &dead).await.unwrap_or_else(|fault| {
            deletion.failed.extend(&dead);
            deletion.fault = Some(fault);
            BTreeMap::new()
        });
        let mut pages = Vec::new();
        for (&tree, garbage) in &due {
            for &serial in garbage.serials.as_ref().or(listed.get(&tree)).into_iter().flatten() {
                pages.push(PageId { tree, serial });
                if pages.len() == AT_ONCE {
                    deletion.delete_pages(std::mem::take(&mut pages)).await;
                }
            }
        }
        deletion.delete_pages(pages).await;
        for trees in dead.chunks(AT_ONCE) {
            deletion.delete(trees.iter().map(|tree| (*tree, tree.anchor())).collect()).await;
        }
        for tree in deletion.failed {
            if let Some(garbage) = due.remove(&tree) {
                let failures = garbage.failures + 1;
                self.garbage
                    .insert(tree, Garbage { due: cycle + backoff(failures, pace), failures, ..garbage });
            }
        }
        deletion.fault.map_or(Ok(()), Err)
    }
}

/// The deletes of one cycle.
struct Deletion<'a, D: Driver> {
    driver: &'a D,
    ring: RingId,
    /// Nothing more of these trees is deleted, so the anchor of each stays.
    failed: BTreeSet<TreeId>,
    fault: Option<Fault<D::Error>>,
}

impl<D: Driver> Deletion<'_, D> {
    async fn delete_pages(&mut self, pages: Vec<PageId>) {
        self.delete(pages.into_iter().map(|page| (page.tree, page.key())).collect()).await;
    }

    async fn delete(&mut self, mut keys: Vec<(TreeId, Bytes)>) {
        // A forced removal may have brought an older root back. The next cycle starts over.
        if self.driver.ring() != self.ring {
            return;
        }
        keys.retain(|(tree, _)| !self.failed.contains(tree));
        let deletes = Vec::from_iter(keys.iter().map(|(_, key)| self.driver.write(key.clone(), None, None)));
        let results = join_all(deletes).await;
        for ((tree, _), result) in keys.into_iter().zip(results) {
            if let Err(error) = result {
                self.failed.insert(tree);
                self.fault = Some(Fault::Driver(error));
            }
        }
    }
}

/// The cycles until work is tried again.
fn backoff(failures: u32, pace: &Pace) -> u64 {
    u64::from(failures).min(pace.longest_change)
}

/// Runs futures for several trees at the same time. Their results are in the same order.
async fn at_once<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    stream::iter(futures).buffered(TREES_AT_ONCE).collect().await
}
