//! What has happened to trees: all requests, roots and pages. It checks each result when a client hears it.

use super::commands::Command;
use super::driver::Gate;
use super::{Activity, BY_CLUES, EXPIRING, THOROUGH};
use crate::env::{MS, Micros};
use crate::serial::{self, Values};
use crate::transactions::check_order;
use bytes::Bytes;
use check::linear::Value;
use check::rng::Rng;
use futures_util::FutureExt;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use thrifty_core::record::Record;
use thrifty_core::record::structure::Member;
use thrifty_core::tree::sweep::Pace;
use thrifty_core::tree::{self, Collection, PageId, Pages, Sizes};

/// The fields of a hash, with their values.
pub(super) type Fields = BTreeMap<Bytes, Bytes>;

/// One way in which a request may have taken effect. A program has one for each time that it ran.
#[derive(Clone, Debug, Default)]
pub(super) struct Run {
    pub(super) reads: Values,
    pub(super) writes: Values,
    /// The roots that it has found or made.
    pub(super) roots: Vec<Collection>,
}

struct Sent {
    command: Command,
    begun: u64,
    /// By their numbers.
    runs: BTreeMap<u64, Run>,
    ended: Option<u64>,
    is_refused: bool,
}

/// See the module's documentation.
pub(super) struct Ledger {
    pub(super) activity: Activity,
    /// The random numbers of all that uses trees.
    pub(super) luck: Rng,
    /// The pause of a sweeper under load. Half of the runs have hardly any, because it is only meant to help readers.
    pub(super) between_cycles: Micros,
    /// That of the sweepers that run by themselves.
    pub(super) pace: Pace,
    /// How many requests were made for trees.
    pub(super) calls: u64,
    /// How many calls in a thousand wait before they begin.
    pub(super) stalls: u64,
    /// The gates of a scene, by their actors.
    pub(super) gates: BTreeMap<u64, Gate>,
    /// Each program, command and cycle in progress has a clone.
    pub(super) work: Arc<()>,
    /// The keys whose write a quorum has acknowledged.
    pub(super) acknowledged: BTreeSet<Bytes>,
    /// The first rule that is broken.
    pub(super) broken: Option<String>,
    /// The last number that was given to anything. Numbers are also the times of the history.
    clock: u64,
    requests: BTreeMap<u64, Sent>,
    /// Each root, with the number of the run that has made it and the fields that it must have.
    roots: BTreeMap<Bytes, (u64, Fields)>,
    pages: BTreeMap<PageId, Bytes>,
    /// When a sweep began to delete each page.
    deleted: BTreeMap<Bytes, u64>,
}

impl Ledger {
    pub(super) fn new(seed: u64) -> Self {
        let mut luck = Rng::new(seed ^ 0x7ee5);
        Ledger {
            activity: Activity::Load,
            between_cycles: luck.pick(&[2 * MS, 2 * MS, 100 * MS, 700 * MS]),
            stalls: luck.pick(&[0, 5, 40]),
            pace: luck.pick(&[BY_CLUES, THOROUGH]),
            calls: 0,
            luck,
            gates: BTreeMap::new(),
            work: Arc::new(()),
            acknowledged: BTreeSet::new(),
            broken: None,
            clock: 0,
            requests: BTreeMap::new(),
            roots: BTreeMap::new(),
            pages: BTreeMap::new(),
            deleted: BTreeMap::new(),
        }
    }

    /// A number above all earlier ones.
    pub(super) fn fresh(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub(super) fn fail(&mut self, why: String) {
        self.broken.get_or_insert(why);
    }

    /// A client sends a request with this number.
    pub(super) fn begins(&mut self, id: u64, command: Command) {
        let sent =
            Sent { command, begun: self.fresh(), runs: BTreeMap::new(), ended: None, is_refused: false };
        self.requests.insert(id, sent);
    }

    pub(super) fn command(&self, id: u64) -> Command {
        self.requests[&id].command
    }

    /// Notes that a run has found this record under a key. Returns its root, if it is one.
    pub(super) fn finds(&mut self, run: &mut Run, at: usize, record: Option<&Record>) -> Option<Collection> {
        let root = record.and_then(Collection::of_record);
        let value: Value = match (&root, record.and_then(|record| record.value.as_ref())) {
            (Some(root), _) => Some(self.roots[root.value()].0),
            (None, text) => text.map(|text| super::commands::number(text)),
        };
        // One clock may find a value expired that another one still shows.
        if value.is_some() || at != EXPIRING {
            run.reads.push((at, value));
        }
        run.roots.extend(root.clone());
        root
    }

    /// The fields that a root must have.
    pub(super) fn fields(&self, root: &Collection) -> Fields {
        self.roots.get(root.value()).map(|(_, fields)| fields.clone()).unwrap_or_default()
    }

    /// The run with this number has made a root.
    pub(super) fn makes(&mut self, number: u64, root: &Collection, fields: Fields) {
        self.roots.insert(root.value().clone(), (number, fields));
    }

    /// The run with this number may take effect from now on.
    pub(super) fn ran(&mut self, id: u64, number: u64, run: Run) {
        let sent = self.requests.get_mut(&id).expect("it was sent");
        if sent.ended.is_none() {
            sent.runs.insert(number, run);
        }
    }

    /// A client hears that nothing was done.
    pub(super) fn is_refused(&mut self, id: u64) {
        self.requests.get_mut(&id).expect("it was sent").is_refused = true;
    }

    /// A client hears the result of the run with this number.
    pub(super) fn succeeds(&mut self, id: u64, number: u64) {
        let ended = Some(self.fresh());
        let sent = self.requests.get_mut(&id).expect("it was sent");
        sent.runs.retain(|other, _| *other == number);
        sent.ended = ended;
        let (begun, command) = (sent.begun, sent.command);
        for root in sent.runs[&number].roots.clone() {
            if let Err(why) = self.check_root(&root, begun) {
                self.fail(format!("request {id}, {command:?}: {why}"));
            }
        }
    }

    /// A node sends the put or the delete of a page.
    pub(super) fn writes_page(&mut self, id: PageId, value: Option<Bytes>) {
        let now = self.fresh();
        let key = id.key();
        let Some(value) = value else {
            self.deleted.entry(key).or_insert(now);
            return;
        };
        if self.pages.insert(id, value).is_some() {
            self.fail(format!("{key:?} is written twice"));
        }
    }

    pub(super) fn has_deleted_pages(&self) -> bool {
        !self.deleted.is_empty()
    }

    /// The keys of the pages that a root reaches. This knows no format: a page points to each one whose number it
    /// contains.
    pub(super) fn reached(&self, root: &Collection) -> Vec<Bytes> {
        let (mut reached, mut unread) = (Vec::new(), vec![root.value()]);
        while let Some(bytes) = unread.pop() {
            for serial in bytes.array_windows().map(|window| u128::from_be_bytes(*window)) {
                let id = PageId { tree: root.id(), serial };
                if let Some(page) = self.pages.get(&id) {
                    reached.push(id.key());
                    unread.push(page);
                }
            }
        }
        reached
    }

    /// Fails unless a root has its fields, in pages that were stored and not deleted before this time.
    fn check_root(&self, root: &Collection, time: u64) -> Result<(), String> {
        for key in self.reached(root) {
            if !self.acknowledged.contains(&key) {
                return Err(format!("the page {key:?} was not stored"));
            }
            if self.deleted.get(&key).is_some_and(|at| *at < time) {
                return Err(format!("a sweep has deleted the page {key:?}"));
            }
        }
        let mut pages = Pages::new(None, Sizes::TINY, 0);
        let read =
            tree::read(&AllPages(&self.pages), &mut pages, |pages| all_fields(root, pages)).now_or_never();
        match read.expect("no call waits") {
            Ok(fields) if fields == self.fields(root) => Ok(()),
            other => Err(format!("the pages have {other:?}, not {:?}", self.fields(root))),
        }
    }

    /// After the run: checks the rules.
    pub(super) fn check(&mut self) -> Result<(), String> {
        self.broken.take().map_or(Ok(()), Err)?;
        let mut operations = Vec::new();
        for Sent { begun, runs, ended, .. } in self.requests.values().filter(|sent| !sent.is_refused) {
            operations.extend(runs.values().map(|run| serial::Operation {
                begun: *begun,
                ended: *ended,
                took_effect: ended.is_some(),
                reads: run.reads.clone(),
                writes: run.writes.clone(),
            }));
        }
        check_order(operations)
    }
}

/// All fields of a hash.
pub(super) fn all_fields(root: &Collection, pages: &mut Pages) -> Result<Fields, tree::Absent> {
    let members = root.members(pages, 0..root.len(), usize::MAX)?.unwrap_or_default();
    Ok(members.into_iter().map(|Member { name, value, .. }| (name, value)).collect())
}

/// All pages that were ever sent.
struct AllPages<'a>(&'a BTreeMap<PageId, Bytes>);

impl tree::Fetch for AllPages<'_> {
    type Error = Infallible;

    async fn page(&self, key: Bytes, _bytes: usize) -> Result<Option<Bytes>, Infallible> {
        Ok(PageId::of_key(&key).and_then(|id| self.0.get(&id)).cloned())
    }
}
