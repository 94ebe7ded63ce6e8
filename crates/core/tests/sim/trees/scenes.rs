//! Scripted races in a calm ring. Each holds a program or a sweep at the worst point, and then ends like any other run.

use super::commands::{Command, TTL, send_within};
use super::driver::{Gate, Point};
use super::{Activity, BY_CLUES, EXPIRING, THOROUGH, key};
use crate::cluster::Cluster;
use crate::env::{Micros, SECOND};
use crate::schedule::Schedule;
use bytes::Bytes;
use futures_channel::oneshot;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::record::Record;
use thrifty_core::ring::node::RingId;
use thrifty_core::tree::sweep::{self, Pace, Sweeper};
use thrifty_core::tree::{Anchor, Collection, PageId, TreeId};

/// So many changed fields flush the root.
const MANY: u64 = 8;

/// A command with this timeout keeps its locks while it is held.
const LONG: Micros = 50 * SECOND;

type Scene = fn(&mut Cluster) -> Result<(), String>;

/// Each scene, with the planted bugs that it finds.
const SCENES: [(Scene, &[Mutant]); 23] = [
    (pages_are_refused, &[Mutant::RootWithoutPages]),
    (sweeps_meet_a_new_tree, &[Mutant::TreeUnanchored]),
    (sweeps_follow_a_rename, &[Mutant::RenameUnanchored]),
    (rename_returns_before_the_pruning, &[Mutant::KnownKeyNotRegistered, Mutant::AnchorPrunedBlindly]),
    (late_rename_changes_the_anchor, &[Mutant::AnchorReplaced]),
    (flush_comes_before_the_listing, &[Mutant::SweepUnfenced]),
    (flush_comes_after_the_fence, &[Mutant::ListedAfterFence]),
    (rename_comes_before_the_fence, &[Mutant::FenceIgnoresAnchor]),
    (late_pages_outlive_their_anchor, &[Mutant::PagesWithoutAnchorKept]),
    (forced_removal_keeps_half_of_a_rename, &[Mutant::AnchorsNotRebuilt, Mutant::SecondRootIgnored]),
    (anchor_is_lost, &[Mutant::AnchorsNotRebuilt]),
    (late_rename_renews_a_lost_anchor, &[Mutant::RenewedAnchorTrusted]),
    (root_expires_before_the_fence, &[Mutant::AbsenceUnconfirmed, Mutant::ExpiredRootKept]),
    (root_seems_deleted_before_the_fence, &[Mutant::AbsenceUnconfirmed]),
    (stalled_rename_commits_during_a_rebuild, &[Mutant::DeadAfterOneRebuild]),
    (stalled_new_tree_commits_after_a_rebuild, &[Mutant::DeadAfterOneRebuild]),
    (clues_find_a_tree_that_never_got_its_root, &[Mutant::NewAnchorUnnoticed]),
    (clues_find_all_other_garbage, &[]),
    (busy_key_does_not_keep_its_dead_tree, &[]),
    (idle_trees_cost_no_requests, &[]),
    (search_finds_the_work_of_a_lost_list, &[]),
    (tree_that_another_sweep_has_deleted_leaves_the_backlog, &[]),
    (audit_reports_a_missing_page, &[]),
];

/// A command or a sweep that waits at a gate.
struct Held {
    actor: u64,
    ended: oneshot::Receiver<()>,
}

impl Cluster {
    fn close_gate(&mut self, point: Point) -> u64 {
        let trees = self.trees();
        let actor = trees.ledger().fresh();
        trees.ledger().gates.insert(actor, Gate { point, held: Vec::new() });
        actor
    }

    fn arrives(&mut self, held: Held) -> Result<Held, String> {
        let waits = |ring: &Cluster| !ring.trees().ledger().gates[&held.actor].held.is_empty();
        self.pass_until("a call reaches its gate", |ring| waits(ring).then_some(()))?;
        Ok(held)
    }

    /// Sends a command, whose program then waits at this point.
    fn hold_command(&mut self, command: Command, point: Point, timeout: Micros) -> Result<Held, String> {
        let actor = self.close_gate(point);
        let ended = self
            .spawn(1, |node| async move { _ = send_within(&node.acting_as(actor), command, timeout).await });
        self.arrives(Held { actor, ended })
    }

    /// The same with a command that times out meanwhile, and loses its locks.
    fn hold_too_long(&mut self, command: Command, point: Point) -> Result<Held, String> {
        let held = self.hold_command(command, point, SECOND)?;
        self.pass(3 * SECOND)?;
        Ok(held)
    }

    fn begin_cycles(&mut self, actor: u64, cycles: usize) -> oneshot::Receiver<()> {
        self.spawn(2, |node| async move {
            let (node, mut sweeper) = (node.acting_as(actor), Sweeper::default());
            for _ in 0..cycles {
                let _may_meet_a_lock = sweeper.cycle(&node, &THOROUGH).await;
            }
        })
    }

    /// Begins a cycle that waits at this point, and the next one, which deletes what that has found.
    fn hold_sweep(&mut self, point: Point) -> Result<Held, String> {
        // The sweeper's own replica may not have the last write yet.
        self.pass(SECOND / 10)?;
        let actor = self.close_gate(point);
        let ended = self.begin_cycles(actor, 2);
        self.arrives(Held { actor, ended })
    }

    /// Lets the calls at a gate go on, or fail.
    fn open_gate(&mut self, Held { actor, ended }: Held, succeeds: bool) -> Result<(), String> {
        let gate = self.trees().ledger().gates.remove(&actor).expect("it was closed");
        gate.held.into_iter().filter(|_| succeeds).for_each(|call| _ = call.send(()));
        self.join_future(ended)?;
        self.finish_work()
    }

    /// Runs enough cycles to delete a dead tree that has no anchor.
    fn sweep(&mut self) -> Result<(), String> {
        let actor = self.trees().ledger().fresh();
        let ended = self.begin_cycles(actor, 8);
        self.join_future(ended)
    }

    /// Makes a tree that has garbage, so that a sweep is due.
    fn flushed_tree(&mut self, at: usize) -> Result<(), String> {
        self.command(Command::Change(at, MANY))?;
        self.command(Command::Change(at, MANY))
    }

    /// Lets the sweepers of all nodes run their first search. From then on, they have only their lists of work.
    fn sweep_only_by_clues(&mut self) -> Result<(), String> {
        self.trees().ledger().pace = BY_CLUES;
        self.trees().ledger().activity = Activity::Sweeps;
        self.pass(SECOND)?;
        self.finish_work()
    }

    fn root_record(&mut self, at: usize) -> Result<Record, String> {
        self.pass(SECOND / 10)?;
        self.newest_records().remove(&key(at)).ok_or_else(|| format!("key {at} has no record"))
    }

    fn anchor_key(&mut self, at: usize) -> Result<Bytes, String> {
        Ok(Collection::of_record(&self.root_record(at)?).ok_or("the key has no root")?.id().anchor())
    }

    /// Changes all copies of a record on their disks.
    fn tamper(&mut self, key: &Bytes, change: impl Fn(Record) -> Record) {
        for (engine, slot, record) in self.copies_of(key) {
            engine.replace(slot, key, &change(record)).expect("no engine fails here");
        }
    }

    /// Fails if pages are gone while a slow clock would still show their root.
    fn check_expired_root(&mut self) -> Result<(), String> {
        let has_root = self.root_record(EXPIRING)?.value.is_some();
        match has_root && self.trees().ledger().has_deleted_pages() {
            true => Err("a sweep has deleted the pages of a root that has only expired".into()),
            false => Ok(()),
        }
    }
}

fn pages_are_refused(ring: &mut Cluster) -> Result<(), String> {
    let change = ring.hold_command(Command::Change(0, MANY), Point::BeforePageWrite, LONG)?;
    ring.open_gate(change, false)
}

fn sweeps_meet_a_new_tree(ring: &mut Cluster) -> Result<(), String> {
    let change = ring.hold_command(Command::Change(0, MANY), Point::BeforeRoot, LONG)?;
    ring.sweep()?;
    ring.open_gate(change, true)
}

fn sweeps_follow_a_rename(ring: &mut Cluster) -> Result<(), String> {
    ring.command(Command::Change(0, MANY))?;
    ring.command(Command::Rename(0, 1))?;
    ring.sweep()
}

fn rename_returns_before_the_pruning(ring: &mut Cluster) -> Result<(), String> {
    ring.command(Command::Change(0, MANY))?;
    ring.command(Command::Rename(0, 1))?;
    let sweep = ring.hold_sweep(Point::BeforeAnchorWrite)?;
    ring.command(Command::Rename(1, 0))?;
    ring.open_gate(sweep, true)?;
    ring.sweep()
}

fn late_rename_changes_the_anchor(ring: &mut Cluster) -> Result<(), String> {
    ring.command(Command::Change(0, MANY))?;
    let late = ring.hold_too_long(Command::Rename(0, 1), Point::BeforeAnchorRead)?;
    ring.command(Command::Rename(0, 2))?;
    ring.open_gate(late, true)?;
    ring.sweep()
}

fn flush_comes_before_the_listing(ring: &mut Cluster) -> Result<(), String> {
    ring.flushed_tree(0)?;
    let sweep = ring.hold_sweep(Point::BeforePageList)?;
    ring.command(Command::Change(0, MANY))?;
    ring.open_gate(sweep, true)
}

fn flush_comes_after_the_fence(ring: &mut Cluster) -> Result<(), String> {
    ring.flushed_tree(0)?;
    let sweep = ring.hold_sweep(Point::AfterFence)?;
    ring.command(Command::Change(0, MANY))?;
    ring.open_gate(sweep, true)
}

fn rename_comes_before_the_fence(ring: &mut Cluster) -> Result<(), String> {
    ring.flushed_tree(0)?;
    let sweep = ring.hold_sweep(Point::BeforeFence)?;
    ring.command(Command::Rename(0, 1))?;
    ring.command(Command::Overwrite(0, true))?;
    ring.open_gate(sweep, true)
}

fn late_pages_outlive_their_anchor(ring: &mut Cluster) -> Result<(), String> {
    let late = ring.hold_too_long(Command::Change(0, MANY), Point::BeforePageWrite)?;
    // The program keeps its latch, so only a sweep at another leader could delete the anchor.
    let anchor = ring.newest_records().into_keys().find(|key| TreeId::of_anchor(key).is_some());
    ring.tamper(&anchor.ok_or("the tree has no anchor")?, |record| Record::tombstone(record.version));
    // Its owners use up their clues.
    ring.trees().ledger().activity = Activity::Sweeps;
    ring.pass(5 * SECOND)?;
    ring.open_gate(late, true)
}

/// The writes of the old key and of the anchor are lost, and the old key then gets pages of its own.
fn forced_removal_keeps_half_of_a_rename(ring: &mut Cluster) -> Result<(), String> {
    ring.command(Command::Change(0, MANY))?;
    let (old, anchor) = (ring.root_record(0)?, ring.anchor_key(0)?);
    ring.command(Command::Rename(0, 1))?;
    ring.pass(SECOND)?;
    ring.tamper(&key(0), |record| Record { version: record.version, ..old.clone() });
    let value = Anchor { ring: RingId(1), keys: vec![key(0)] }.encode();
    ring.tamper(&anchor, |record| Record { value: Some(value.clone()), ..record });
    ring.command(Command::Change(0, MANY))?;
    ring.sweep()?;
    ring.forcing = true;
    ring.read_all_trees()
}

fn anchor_is_lost(ring: &mut Cluster) -> Result<(), String> {
    ring.command(Command::Change(0, MANY))?;
    let anchor = ring.anchor_key(0)?;
    ring.tamper(&anchor, Record::lost);
    ring.sweep()
}

fn late_rename_renews_a_lost_anchor(ring: &mut Cluster) -> Result<(), String> {
    ring.command(Command::Change(0, MANY))?;
    let late = ring.hold_too_long(Command::Rename(0, 1), Point::BeforeAnchorRead)?;
    ring.command(Command::Rename(0, 2))?;
    let anchor = ring.anchor_key(2)?;
    ring.tamper(&anchor, Record::lost);
    ring.open_gate(late, true)?;
    ring.sweep()
}

fn root_expires_before_the_fence(ring: &mut Cluster) -> Result<(), String> {
    ring.flushed_tree(EXPIRING)?;
    let sweep = ring.hold_sweep(Point::BeforeFence)?;
    ring.pass(2 * TTL)?;
    ring.open_gate(sweep, true)?;
    ring.check_expired_root()?;
    ring.sweep()?;
    ring.check_expired_root()
}

/// The sweep's read meets an owner that has freed the expired root, and its fence meets the others.
fn root_seems_deleted_before_the_fence(ring: &mut Cluster) -> Result<(), String> {
    ring.command(Command::Change(EXPIRING, MANY))?;
    let root = ring.root_record(EXPIRING)?;
    ring.pass(2 * TTL)?;
    ring.tamper(&key(EXPIRING), |record| Record::tombstone(record.version));
    let sweep = ring.hold_sweep(Point::BeforeFence)?;
    ring.tamper(&key(EXPIRING), |_| root.clone());
    ring.open_gate(sweep, true)?;
    ring.check_expired_root()
}

/// The rename has added its key to an anchor that is then lost. The rebuild finds the root under neither name.
fn stalled_rename_commits_during_a_rebuild(ring: &mut Cluster) -> Result<(), String> {
    ring.command(Command::Change(0, MANY))?;
    let anchor = ring.anchor_key(0)?;
    let rename = ring.hold_command(Command::Rename(0, 1), Point::BeforeRoot, LONG)?;
    ring.pass(SECOND / 10)?;
    ring.tamper(&anchor, Record::lost);
    let sweep = ring.hold_sweep(Point::AfterRootList)?;
    ring.open_gate(rename, true)?;
    ring.open_gate(sweep, true)
}

/// The same with the first root of a tree, which no key has yet.
fn stalled_new_tree_commits_after_a_rebuild(ring: &mut Cluster) -> Result<(), String> {
    let change = ring.hold_command(Command::Change(0, MANY), Point::BeforeRoot, LONG)?;
    ring.pass(SECOND / 10)?;
    let mut keys = ring.newest_records().into_keys();
    let anchor = keys.find_map(|key| PageId::of_key(&key)).ok_or("no page is stored")?.tree.anchor();
    ring.tamper(&anchor, Record::lost);
    let sweep = ring.hold_sweep(Point::AfterRootList)?;
    ring.open_gate(change, true)?;
    ring.open_gate(sweep, true)
}

fn clues_find_a_tree_that_never_got_its_root(ring: &mut Cluster) -> Result<(), String> {
    ring.sweep_only_by_clues()?;
    let change = ring.hold_command(Command::Change(0, MANY), Point::BeforeRoot, LONG)?;
    ring.open_gate(change, false)?;
    ring.sweep_until_tidy().map_err(|why| format!("pages stay: {why}"))
}

fn clues_find_all_other_garbage(ring: &mut Cluster) -> Result<(), String> {
    ring.sweep_only_by_clues()?;
    let makers = [
        Command::Change(0, MANY),
        Command::Overwrite(0, false),
        Command::Overwrite(0, true),
        Command::Rename(1, 0),
    ];
    for command in makers {
        ring.command(Command::Change(0, MANY))?;
        ring.command(Command::Change(1, MANY))?;
        // The clues of their anchors are used up.
        ring.sweep_until_tidy()?;
        ring.sweep_only_by_clues()?;
        ring.command(command)?;
        ring.pass(SECOND / 10)?;
        ring.garbage().ok_or(format!("{command:?} leaves no garbage"))?;
        ring.sweep_until_tidy()?;
    }
    ring.command(Command::Change(EXPIRING, MANY))?;
    ring.sweep_only_by_clues()?;
    ring.pass(2 * TTL)?;
    ring.garbage().ok_or("an expired root leaves no garbage")?;
    ring.sweep_until_tidy()
}

/// A queue gets and loses a value between each two steps of a sweep.
fn busy_key_does_not_keep_its_dead_tree(ring: &mut Cluster) -> Result<(), String> {
    ring.command(Command::Change(0, MANY))?;
    ring.command(Command::Overwrite(0, false))?;
    let sweep = ring.hold_sweep(Point::BeforeFence)?;
    ring.command(Command::Overwrite(0, true))?;
    ring.command(Command::Overwrite(0, false))?;
    ring.open_gate(sweep, true)?;
    ring.garbage().map_or(Ok(()), |key| Err(format!("{key:?} stays")))
}

fn idle_trees_cost_no_requests(ring: &mut Cluster) -> Result<(), String> {
    let calls_of_new_sweeper = |ring: &mut Cluster| {
        let before = ring.trees().ledger().calls;
        let ended = ring.spawn(2, |node| async move {
            let mut sweeper = Sweeper::default();
            for _ in 0..100 {
                sweeper.cycle(&node.acting_as(1), &BY_CLUES).await.expect("the ring is calm");
            }
        });
        ring.join_future(ended).map(|()| ring.trees().ledger().calls - before)
    };
    let without_trees = calls_of_new_sweeper(ring)?;
    ring.flushed_tree(0)?;
    ring.flushed_tree(1)?;
    ring.pass(SECOND / 10)?;
    assert!(calls_of_new_sweeper(ring)? > without_trees);
    ring.pass(SECOND / 10)?;
    assert_eq!(calls_of_new_sweeper(ring)?, without_trees);
    Ok(())
}

fn search_finds_the_work_of_a_lost_list(ring: &mut Cluster) -> Result<(), String> {
    ring.command(Command::Change(0, MANY))?;
    ring.command(Command::Overwrite(0, false))?;
    ring.pass(SECOND / 10)?;
    for index in ring.running() {
        let ended = ring.spawn(index, |node| async move { _ = sweep::Driver::take_clues(&node) });
        ring.join_future(ended)?;
    }
    ring.garbage().ok_or("the overwrite leaves no garbage")?;
    // A node that has restarted has a new sweeper.
    for index in ring.running() {
        let ended = ring.spawn(index, |node| async move {
            let mut sweeper = Sweeper::default();
            for _ in 0..=BY_CLUES.grace {
                sweeper.cycle(&node, &BY_CLUES).await.expect("the ring is calm");
            }
        });
        ring.join_future(ended)?;
    }
    ring.pass(SECOND / 10)?;
    ring.garbage().map_or(Ok(()), |key| Err(format!("{key:?} stays")))
}

fn tree_that_another_sweep_has_deleted_leaves_the_backlog(ring: &mut Cluster) -> Result<(), String> {
    let cycle = |ring: &mut Cluster, index, mut sweeper: Sweeper, grace| {
        ring.pass(SECOND / 10)?;
        let ended = ring.spawn(index, |node| async move {
            sweeper.cycle(&node, &Pace { grace, ..BY_CLUES }).await.expect("the ring is calm");
            let trees = sweeper.backlog(&node).trees;
            (sweeper, trees)
        });
        ring.join_future(ended)
    };
    ring.command(Command::Change(0, MANY))?;
    ring.command(Command::Overwrite(0, false))?;
    let mut slow = Vec::new();
    for index in ring.running() {
        slow.push((index, cycle(ring, index, Sweeper::default(), 100)?));
    }
    slow.retain(|(_, (_, trees))| *trees > 0);
    assert!(!slow.is_empty(), "no sweep finds the dead tree");
    for index in ring.running() {
        let (quick, _) = cycle(ring, index, Sweeper::default(), 1)?;
        cycle(ring, index, quick, 1)?;
        if ring.garbage().is_none() {
            break;
        }
    }
    for (index, (sweeper, _)) in slow {
        assert_eq!(cycle(ring, index, sweeper, 100)?.1, 0, "the backlog has a tree that is gone");
    }
    Ok(())
}

fn audit_reports_a_missing_page(ring: &mut Cluster) -> Result<(), String> {
    ring.command(Command::Change(0, MANY))?;
    ring.command(Command::Change(1, MANY))?;
    let root = Collection::of_record(&ring.root_record(0)?).ok_or("the key has no root")?;
    let pages = ring.trees().ledger().reached(&root);
    // These are a leaf and then the top page.
    for page in [&pages[pages.len() - 1], &pages[0]] {
        ring.tamper(page, |record| Record::tombstone(record.version));
        let audit = ring.spawn(2, |node| async move { sweep::audit(&node).await.expect("the ring is calm") });
        let damage = ring.join_future(audit)?.damage;
        assert_eq!(Vec::from_iter(damage.iter().map(|damage| damage.key())), [&key(0)]);
    }
    ring.forcing = true;
    Ok(())
}

fn play(scene: Scene) -> Result<(), String> {
    let mut ring = Cluster::calm(Schedule::with_trees(0), 3);
    ring.trees().calm_down();
    ring.pass(SECOND)?;
    scene(&mut ring)?;
    ring.sweep_at_last()
}

#[test]
fn no_race_loses_a_page_or_leaves_one() {
    for (at, (scene, _)) in SCENES.into_iter().enumerate() {
        assert_eq!(play(scene), Ok(()), "scene {at}");
    }
}

#[test]
#[ignore = "long"]
fn scenes_find_every_mutant_of_trees() {
    let mut missed = Vec::new();
    for (at, (scene, mutants)) in SCENES.into_iter().enumerate() {
        for mutant in mutants {
            plant(Some(*mutant));
            let result = play(scene);
            plant(None);
            let Err(why) = result else {
                missed.push((at, mutant));
                continue;
            };
            eprintln!("{:<28} scene {at:>2}  {why}", format!("{mutant:?}"));
            assert!(why.contains("page"), "scene {at} fails for another reason");
        }
    }
    assert_eq!(missed, []);
    for mutant in Mutant::TREES {
        assert!(SCENES.iter().any(|(_, mutants)| mutants.contains(&mutant)), "{mutant:?} has no scene");
    }
}
