//! What the simulator's schedules hardly ever reach.

use super::export::{Bookmark, Output, Stopped};
use super::pieces::Piece;
use super::*;
use crate::mutants::plant;
use crate::record::Version;
use crate::record::clock::Clock;
use crate::record::intent::{AttemptId, Intent, is_decision};
use crate::record::structure::{Kind, Member, Structure};
use crate::replica::Replica;
use crate::replica::engine::memory::MemoryEngine;
use crate::replica::engine::{Engine, Entry, Sender};
use crate::replica::snapshots::{KEPT_FOR, Priority};
use crate::request::change::Condition;
use crate::ring::token::Token;
use crate::testing::ring_of;
use crate::tree::{self, Collection, PageId, Pages, Placement, Replacement, Sizes};
use futures_util::FutureExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

type Part = (usize, Vec<(Bytes, Record)>);

/// Three nodes that answer at once, and a folder.
struct Rig {
    layout: Arc<Layout>,
    replicas: Vec<Replica<MemoryEngine>>,
    now: Mutex<Moment>,
    /// How long the tool needs for a part.
    part_takes: Duration,
    takes_snapshots: bool,
    parts: Mutex<BTreeMap<usize, Saved>>,
    /// Whether each backup so far was of one moment.
    published: Mutex<Vec<bool>>,
    /// A node that is lost when it has sent one decision, and whether it has.
    lost_soon: Option<(NodeId, AtomicBool)>,
}

struct Saved {
    values: Vec<(Bytes, Record)>,
    summary: Option<Summary>,
}

impl Rig {
    fn new() -> Self {
        let layout = Arc::new(ring_of(3, 3, 8));
        let replica = |id| Replica::new(id, MemoryEngine::new(), layout.clone(), Clock::resume(0)).unwrap();
        let replicas = layout.ids().map(replica).collect();
        let (now, part_takes, parts, published) = Default::default();
        Rig { layout, replicas, now, part_takes, takes_snapshots: true, parts, published, lost_soon: None }
    }

    fn store(&self, owners: &[NodeId], key: impl Into<Bytes>, record: &Record) {
        let key = key.into();
        for replica in self.replicas.iter().filter(|replica| owners.contains(&replica.id())) {
            let slot = self.layout.slot(replica.id(), self.layout.segment(&key)).unwrap();
            let (token, key, record) = (Token::of(&key), key.clone(), record.clone());
            replica.engine().merge(&[Entry { slot, token, key, record, sender: Sender::Owner }]).unwrap();
        }
    }

    fn owners(&self, key: &str) -> Vec<NodeId> {
        self.layout.read_owners(self.layout.segment(key.as_bytes())).to_vec()
    }

    /// Makes a backup, and returns its values.
    fn backup(&self) -> Vec<Bytes> {
        run(self, self, self.layout.ring, Fallback::Fail).now_or_never().unwrap().unwrap();
        let parts = self.parts.lock().unwrap();
        parts.values().flat_map(|part| &part.values).filter_map(|(_, record)| record.value.clone()).collect()
    }

    /// Runs an export, or continues the one in this file.
    fn export(&self, file: &mut File, consistency: Consistency) -> Result<(), Stopped<()>> {
        self.export_of(Selection::all(), file, consistency)
    }

    fn export_of(
        &self,
        selection: Selection,
        file: &mut File,
        consistency: Consistency,
    ) -> Result<(), Stopped<()>> {
        let wanted = Wanted { ring: self.layout.ring, selection, consistency, retry_for: RETRY_FOR };
        let bookmark = file.bookmark.clone();
        export::run(self, file, &wanted, Fallback::Fail, bookmark).now_or_never().unwrap()
    }

    /// Exports the first of two keys, and is then interrupted.
    fn interrupted_export(&self) -> File {
        let mut file = File { has_room_for: 1, ..File::default() };
        std::assert_matches!(self.export(&mut file, Consistency::Quorum), Err(Stopped::Output(())));
        File { has_room_for: 2, ..file }
    }
}

impl Driver for Rig {
    fn now(&self) -> Moment {
        *self.now.lock().unwrap()
    }

    async fn sleep_until(&self, moment: Moment) {
        *self.now.lock().unwrap() = moment;
    }

    async fn ask(&self, node: NodeId, ask: SnapshotAsk) -> Result<SnapshotAnswer, Refused> {
        let replica = self.replicas.iter().find(|replica| replica.id() == node).unwrap();
        let is_for_decision = matches!(&ask, SnapshotAsk::Page(_, stretch) if is_decision(&stretch.prefix));
        if let Some((_, is_lost)) = self.lost_soon.as_ref().filter(|(lost, _)| *lost == node)
            && is_lost.fetch_or(is_for_decision, Ordering::Relaxed)
        {
            return Err(Refused::ForGood("it is lost".into()));
        }
        replica.drop_unused_snapshots(self.now());
        replica
            .answer_backup(&ask, SnapshotId(1), Duration::ZERO, self.now())
            .map_err(|why| Refused::ForGood(why.to_string()))
    }
}

impl Nodes for Rig {
    fn page_bytes(&self) -> usize {
        1000
    }

    async fn take(&self) -> Result<Snapshots, Refused> {
        if !self.takes_snapshots {
            return Err(Refused::ForGood("it is too old".into()));
        }
        Ok(Snapshots {
            layout: self.layout.clone(),
            time_ms: 0,
            step_ms: 0,
            ids: take(self, &self.layout, Priority::Admin).await?,
        })
    }
}

impl Tool for Rig {
    type Writer = Part;
    type Error = !;

    fn begins_again(&self, why: &Refused) {
        panic!("{why}");
    }

    fn reuse(&self, part: usize, is_current: impl Fn(&Summary) -> bool) -> bool {
        self.parts.lock().unwrap().get(&part).and_then(|saved| saved.summary.as_ref()).is_some_and(is_current)
    }

    fn begin(&self, part: usize) -> Part {
        (part, Vec::new())
    }

    fn add(&self, (_, values): &mut Part, key: Bytes, record: Record) -> Result<(), !> {
        values.push((key, record));
        Ok(())
    }

    fn end(&self, (part, values): Part, summary: Option<Summary>) -> Result<(), !> {
        *self.now.lock().unwrap() += self.part_takes;
        self.parts.lock().unwrap().insert(part, Saved { values, summary });
        Ok(())
    }

    async fn scan(&self, _: &Refused) -> Result<Source, !> {
        Ok(Source { layout: self.layout.clone(), time_ms: 0, is_one_moment: false })
    }

    fn publish(&self, source: &Source) -> Result<(), !> {
        self.published.lock().unwrap().push(source.is_one_moment);
        Ok(())
    }
}

/// The output of an export.
#[derive(Default)]
struct File {
    values: Vec<Bytes>,
    has_room_for: usize,
    bookmark: Option<Bookmark>,
}

impl Output for File {
    type Error = ();

    fn is_resumable(&self) -> bool {
        true
    }

    fn can_discard(&self) -> bool {
        true
    }

    fn discard(&mut self) -> Result<(), ()> {
        self.values.clear();
        Ok(())
    }

    fn write(
        &mut self,
        records: Vec<(Bytes, Record)>,
        bookmark: impl FnOnce() -> Bookmark,
    ) -> Result<(), ()> {
        if self.values.len() + records.len() > self.has_room_for {
            return Err(());
        }
        self.values.extend(records.into_iter().filter_map(|(_, record)| record.value));
        self.bookmark = Some(bookmark());
        Ok(())
    }
}

fn value(text: &'static str) -> Record {
    Record::value(Version { hlc: 5, node: 1 }, text)
}

#[test]
fn a_part_with_an_intent_is_read_again_because_its_decision_may_have_come() {
    let later_backup = || {
        let (rig, attempt) = (Rig::new(), AttemptId(7));
        let owners = rig.owners("k");
        assert_ne!(rig.layout.segment(b"k"), rig.layout.segment(&attempt.decision()));
        rig.store(&owners, "k", &Intent { attempt, old: value("old"), new: value("new") }.to_record());
        assert_eq!(rig.backup(), ["old"]);
        rig.store(&owners, attempt.decision(), &value("committed"));
        rig.backup()
    };
    assert_eq!(later_backup(), ["new"]);
    plant(Some(Mutant::DigestKeptWithIntent));
    assert_eq!(later_backup(), ["old"]);
}

#[test]
fn all_keys_of_a_transaction_follow_one_reading_of_its_decision() {
    let backup = || {
        let (mut rig, attempt) = (Rig::new(), AttemptId(7));
        let intent = Intent { attempt, old: value("old"), new: value("new") }.to_record();
        ["a", "b"].into_iter().for_each(|key| rig.store(&rig.owners(key), key, &intent));
        // The commit is on its way, and no two owners agree.
        let owners = rig.layout.read_owners(rig.layout.segment(&attempt.decision()));
        rig.store(&owners[..1], attempt.decision(), &value("committed"));
        rig.store(&owners[1..2], attempt.decision(), &Record::tombstone(Version { hlc: 1, node: 1 }));
        rig.lost_soon = Some((owners[0], AtomicBool::new(false)));
        rig.backup()
    };
    assert_eq!(backup(), ["new", "new"]);
    plant(Some(Mutant::DecisionReadEachTime));
    assert_eq!(backup(), ["new", "old"]);
}

#[test]
fn a_backup_without_snapshots_scans_only_if_it_may() {
    let rig = Rig { takes_snapshots: false, ..Rig::new() };
    let backup = |fallback| run(&rig, &rig, rig.layout.ring, fallback).now_or_never().unwrap();
    std::assert_matches!(backup(Fallback::Fail), Err(Failed::Ring(_)));
    std::assert_matches!(backup(Fallback::Scan), Ok(None));
    assert_eq!(*rig.published.lock().unwrap(), [false]);
}

#[test]
fn a_scan_that_ends_after_a_forced_removal_replaces_no_backup() {
    let (rig, before) = (Rig::new(), RingId(2));
    let ran = run(&rig, &rig, before, Fallback::Scan).now_or_never().unwrap();
    std::assert_matches!(ran, Err(Failed::ForcedRemoval));
    assert!(rig.published.lock().unwrap().is_empty());
}

#[test]
fn a_lost_value_is_read_from_the_owner_with_the_last_good_copy() {
    let rig = Rig::new();
    rig.store(&rig.owners("k"), "k", &value("good").lost());
    assert_eq!(rig.backup(), [""]);
    rig.store(&rig.owners("k")[2..], "k", &value("good"));
    assert_eq!(rig.backup(), ["good"]);
}

#[test]
fn nodes_keep_their_snapshots_while_a_slow_tool_needs_none_of_them() {
    let rig = Rig { part_takes: KEPT_FOR / 2, ..Rig::new() };
    let last =
        (0..).map(|key: u32| key.to_string()).find(|key| rig.layout.segment(key.as_bytes()).0 == 7).unwrap();
    rig.store(&rig.owners(&last), last.clone(), &value("last"));
    assert_eq!(rig.backup(), ["last"]);
}

#[test]
fn resumed_export_keeps_its_moment_or_begins_again() {
    let resumed = |are_snapshots_gone: bool| {
        let rig = Rig::new();
        let store = |record: Record| ["a", "b"].map(|key| rig.store(&rig.owners(key), key, &record));
        store(value("old"));
        let mut file = rig.interrupted_export();
        store(Record::value(Version { hlc: 6, node: 1 }, "new"));
        if are_snapshots_gone {
            *rig.now.lock().unwrap() += KEPT_FOR;
        }
        rig.export(&mut file, Consistency::Quorum).map(|()| file.values).ok()
    };
    assert_eq!(resumed(false).unwrap(), ["old", "old"]);
    assert_eq!(resumed(true).unwrap(), ["new", "new"]);
    plant(Some(Mutant::ExportOfTwoMoments));
    assert_eq!(resumed(true), None, "the file has no room for a third value");
}

#[test]
fn resumed_export_follows_the_decisions_of_its_first_run() {
    let resumed = || {
        let mut rig = Rig::new();
        let attempt = AttemptId(7);
        let intent = Intent { attempt, old: value("old"), new: value("new") }.to_record();
        for key in ["a", "b"] {
            rig.store(&rig.owners(key), key, &intent);
        }
        let owners = rig.layout.read_owners(rig.layout.segment(&attempt.decision()));
        rig.store(&owners[..1], attempt.decision(), &value("committed"));
        rig.store(&owners[1..2], attempt.decision(), &Record::tombstone(Version { hlc: 1, node: 1 }));
        rig.lost_soon = Some((owners[0], AtomicBool::new(false)));
        let mut file = rig.interrupted_export();
        rig.export(&mut file, Consistency::Quorum).unwrap();
        file.values
    };
    assert_eq!(resumed(), ["new", "new"]);
    plant(Some(Mutant::DecisionsForgottenOnResume));
    assert_eq!(resumed(), ["new", "old"]);
}

#[test]
fn export_at_all_has_a_value_that_only_one_owner_has() {
    let rig = Rig::new();
    rig.store(&rig.owners("k")[2..], "k", &value("written at one"));
    let mut file = File { has_room_for: 1, ..File::default() };
    rig.export(&mut file, Consistency::All).unwrap();
    assert_eq!(file.values, ["written at one"]);
}

/// Collects the pages and the anchor of a new tree.
#[derive(Default)]
struct Written(Mutex<Vec<(Bytes, Bytes)>>);

impl tree::Fetch for Written {
    type Error = !;

    async fn page(&self, _: Bytes, _: usize) -> Result<Option<Bytes>, !> {
        Ok(None)
    }
}

impl tree::Driver for Written {
    fn ring(&self) -> RingId {
        RingId(1)
    }

    async fn get(&self, _: Bytes) -> Result<Record, !> {
        Ok(Record::tombstone(Version::ABSENT))
    }

    async fn write(&self, key: Bytes, value: Option<Bytes>, _: Option<Condition>) -> Result<bool, !> {
        self.0.lock().unwrap().extend(value.map(|value| (key, value)));
        Ok(true)
    }
}

impl Rig {
    fn store_everywhere(&self, key: &Bytes, record: &Record) {
        self.store(&Vec::from_iter(self.layout.ids()), key.clone(), record);
    }

    /// Stores a hash with so many fields of 10 KB under the key `k`. Returns the keys of its pages.
    fn store_tree(&self, fields: u32) -> Vec<Bytes> {
        let mut pages = Pages::new(None, Sizes::USUAL, 1);
        let mut hash = Collection::new(Kind::Hash, &mut pages);
        let field =
            |name: u32| Member { value: vec![0; 10_000].into(), ..Member::named(name.to_string().into()) };
        let fields =
            Vec::from_iter((0..fields).map(|name| Replacement { old: None, new: Some(field(name)) }));
        hash.edit(&mut pages, &fields).unwrap();
        let written = Written::default();
        let unstored = pages.unstored([Placement { tree: hash.id(), from: None, to: "k".into() }]);
        tree::store(&written, unstored).now_or_never().unwrap().unwrap();
        let with = |bytes: &Bytes| Record { value: Some(bytes.clone()), ..value("") };
        self.store_everywhere(
            &"k".into(),
            &Record { content_type: Kind::Hash.tree_type().into(), ..with(hash.value()) },
        );
        let written = written.0.into_inner().unwrap();
        for (key, page) in &written {
            self.store_everywhere(key, &with(page));
        }
        written.into_iter().map(|(key, _)| key).filter(|key| PageId::of_key(key).is_some()).collect()
    }

    /// The records of the last backup, and whether all its parts may be reused.
    fn saved(&self) -> (Vec<Record>, bool) {
        let parts = self.parts.lock().unwrap();
        let records = parts.values().flat_map(|part| &part.values).map(|(_, record)| record.clone());
        (records.collect(), parts.values().all(|part| part.summary.is_some()))
    }
}

fn count_fields(value: &Bytes) -> usize {
    Structure::decode(Kind::Hash, value).unwrap().entries.len()
}

#[test]
fn a_tree_is_saved_as_its_members_and_a_lost_page_as_a_lost_value() {
    let rig = Rig::new();
    let pages = rig.store_tree(250);
    assert_eq!(Vec::from_iter(rig.backup().iter().map(count_fields)), [104, 104, 42]);
    let (records, is_reusable) = rig.saved();
    let last = Piece { kind: Kind::Hash, members: 208..250, is_last: true };
    assert_eq!((Piece::of(&records[2].content_type), is_reusable), (Some(last), true));

    for damage in [value("").lost(), Record::tombstone(Version::ABSENT)] {
        let rig = Rig::new();
        rig.store_tree(250);
        rig.store_everywhere(&pages[100], &Record { version: Version { hlc: 6, node: 1 }, ..damage });
        rig.backup();
        let (records, is_reusable) = rig.saved();
        assert!(records.last().unwrap().is_lost() && !is_reusable);
        assert!(
            records.iter().filter_map(|record| Piece::of(&record.content_type)).all(|piece| !piece.is_last)
        );
    }
}

#[test]
fn export_of_a_prefix_reads_pages_and_decisions_in_segments_without_that_prefix() {
    let export = |rig: &Rig| {
        let mut file = File { has_room_for: 1, ..File::default() };
        let selection = Selection { prefix: "k".into(), is_one_database: true };
        rig.export_of(selection, &mut file, Consistency::Quorum).unwrap();
        file.values.remove(0)
    };
    let rig = Rig::new();
    rig.store_tree(50);
    assert_eq!(count_fields(&export(&rig)), 50);

    let (rig, attempt) = (Rig::new(), AttemptId(7));
    rig.store_everywhere(&"k".into(), &Intent { attempt, old: value("old"), new: value("new") }.to_record());
    rig.store_everywhere(&attempt.decision(), &value("committed"));
    assert_eq!(export(&rig), "new");
}

/// The key with this prefix that has the root of a tree now.
fn key_with_prefix(rig: &Rig, prefix: &'static str, tree: tree::TreeId) -> Option<Bytes> {
    rig.take().now_or_never().unwrap().unwrap();
    let selection = Selection { prefix: prefix.into(), is_one_database: true };
    let key = key_of_tree(rig, &rig.layout, SnapshotId(1), &selection, tree).now_or_never().unwrap().unwrap();
    drop_all(rig, &rig.layout.ids().map(|node| (node, SnapshotId(1))).collect()).now_or_never().unwrap();
    key
}

#[test]
fn tree_belongs_only_to_the_key_that_has_its_root() {
    let rig = Rig::new();
    let tree = PageId::of_key(&rig.store_tree(50)[0]).unwrap().tree;
    assert_eq!(key_with_prefix(&rig, "k", tree), Some("k".into()));
    assert_eq!(key_with_prefix(&rig, "ann/", tree), None);
    assert_eq!(key_with_prefix(&rig, "k", tree::TreeId(tree.0 + 1)), None);

    // The anchor still names a key from which the tree was renamed. That key has another tree by now.
    let anchor = tree::Anchor { ring: rig.layout.ring, keys: vec!["ann/old".into(), "k".into()] };
    rig.store_everywhere(&tree.anchor(), &Record::value(Version { hlc: 99, node: 1 }, anchor.encode()));
    let other = Collection::new(Kind::Hash, &mut Pages::new(None, Sizes::USUAL, 2));
    let content_type = Kind::Hash.tree_type().into();
    let other_root = Record { value: Some(other.value().clone()), content_type, ..value("") };
    rig.store_everywhere(&"ann/old".into(), &other_root);
    assert_eq!(key_with_prefix(&rig, "ann/", tree), None);
    assert_eq!(key_with_prefix(&rig, "k", tree), Some("k".into()));
}

#[test]
fn root_of_a_tree_is_found_in_an_intent_that_only_one_owner_has() {
    let rig = Rig::new();
    let hash = Collection::new(Kind::Hash, &mut Pages::new(None, Sizes::USUAL, 1));
    let anchor = tree::Anchor { ring: rig.layout.ring, keys: vec!["k".into()] };
    rig.store_everywhere(&hash.id().anchor(), &Record { value: Some(anchor.encode()), ..value("") });
    let content_type = Kind::Hash.tree_type().into();
    let root = Record { value: Some(hash.value().clone()), content_type, ..value("") };
    let intent = Intent { attempt: AttemptId(7), old: value("old"), new: root };
    rig.store(&rig.owners("k")[2..], "k", &intent.to_record());
    assert_eq!(key_with_prefix(&rig, "k", hash.id()), Some("k".into()));
}
