//! A node takes the steps of the upgrade to logs, as a participant or as a member that is left out in the end.

use crate::disk::Luck;
use crate::mount::Mount;
use crate::{Failure, Run, must};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use thrifty::core::record::clock::Clock;
use thrifty::core::record::{Record, Version};
use thrifty::core::replica::engine::batch::BatchEngine;
use thrifty::core::replica::{Replica, SnapshotPage};
use thrifty::core::ring::layout::{Kind, Layout, Member, Replicas};
use thrifty::core::ring::node::{NodeId, RingId};
use thrifty::core::ring::protocol::LOGS;
use thrifty::core::ring::token::{Segment, SegmentCount, Token};
use thrifty::core::ring::upgrade::{Marks, Merge};
use thrifty::core::sets::{DurableStore, is_segment_slot};
use thrifty::core::testing::{member, of_earlier_release};
use thrifty::location::state::{NodeState, installed, save_layout};
use thrifty::node::StoreSettings;
use thrifty::storage::data_dir::{DataDir, MARKER};
use thrifty::storage::disk::DiskEngine;
use thrifty::storage::engine::{Engine, Entry, Sender};

/// All steps together change the disk less often than this.
const CHANGES: u64 = 120;

type Records = Vec<(Bytes, Record)>;
type NodeReplica = Replica<Arc<dyn BatchEngine>>;

/// Wherever the upgrade is interrupted, no record is lost, the marker allows no earlier program beyond the first vote,
/// and the next start ends with the same result.
pub(crate) fn upgrade(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    let is_left_out = seed % 2 == 1;
    mount.clear();
    let path = mount.path().join("node");
    let (me, old) = must("preparing", old_node(&path))?;
    let layouts = layouts(me, old, is_left_out);
    // The first seeds are spread over all steps, and twice `CHANGES` of them reach each one in both roles.
    let changes = CHANGES - seed / 2 * 37 % CHANGES;
    mount.stop_after(changes);
    let mut has_reported = false;
    let upgraded = take_steps(&path, me, &layouts, &mut has_reported).map(drop);
    if !mount.stopped() {
        must("upgrading", upgraded)?;
    } else if changes == CHANGES {
        return Err("the last steps are never interrupted".into());
    }
    match rng.random_range(0..4) {
        0 => mount.kill(),
        1 => mount.cut(Luck::Prefix, &mut rng),
        _ => mount.cut(Luck::Lost, &mut rng),
    }
    must("after the cut", check_interrupted(&path, me, has_reported))?;
    let replica = must("going on", take_steps(&path, me, &layouts, &mut has_reported))?;
    let has_logs =
        !must("opening", DurableStore::open(Arc::new(replica.engine().clone())))?.stored().logs.is_empty();
    let expected = if is_left_out { Vec::new() } else { merged() };
    if must("reading", records(&replica))? != expected || has_logs == is_left_out {
        return Err("the upgrade has another result".into());
    }
    let directory = must("starting again", DataDir::open(&path))?;
    must("reading the node's state", NodeState::open(Arc::new(directory.vault())))?;
    Ok(Run::Whole)
}

fn check_interrupted(path: &Path, me: NodeId, has_reported: bool) -> Result<(), Box<dyn Error>> {
    let (_directory, replica) = start(path, me)?;
    let (layout, records) = (replica.layout(), records(&replica)?);
    if layout.speaks(LOGS) && fs::read_to_string(path.join(MARKER))? != "thrifty data 3\n" {
        return Err("the marker allows an earlier program".into());
    }
    if !layout.speaks(LOGS) && records != own() {
        return Err("a record has changed before the first vote".into());
    }
    let has = |(key, own): &(Bytes, Record)| {
        own.version == Version::ABSENT
            || records.iter().any(|(at, found)| at == key && found.version >= own.version)
    };
    if !layout.has_logs() && !own().iter().all(has) {
        return Err("a record is lost".into());
    }
    if layout.is_participant(me) {
        let has_logs = replica.has_first_logs(layout.epoch)?;
        if has_reported && !has_logs || has_logs && records != merged() {
            return Err("the node has reported, or has its logs, and lacks the merge".into());
        }
    }
    Ok(())
}

/// Installs the layouts from the saved one on, and does what each asks of this node.
fn take_steps(
    path: &Path,
    me: NodeId,
    layouts: &[Layout],
    has_reported: &mut bool,
) -> Result<NodeReplica, Box<dyn Error>> {
    let (directory, replica) = start(path, me)?;
    let saved = replica.layout().epoch;
    for layout in layouts.iter().filter(|layout| layout.epoch >= saved) {
        let epoch = layout.epoch;
        save_layout(&directory.vault(), layout)?;
        replica.install(Arc::new(layout.clone()));
        replica.prepare_for_merge()?;
        replica.discard_unmerged()?;
        if !layout.is_participant(me) || replica.has_first_logs(epoch)? {
            continue;
        }
        for slot in layout.slots(me) {
            let records =
                pulled().into_iter().filter(|(key, _)| layout.segment(key) == slot.segment).collect();
            replica.absorb(epoch, slot, SnapshotPage { records, next: None, clock: 0 })?;
            remove_locks(&replica, slot.segment)?;
        }
        replica.write_first_logs(epoch)?;
        replica.sync()?;
        *has_reported = true;
    }
    Ok(replica)
}

fn remove_locks(replica: &NodeReplica, segment: Segment) -> Result<(), Box<dyn Error>> {
    let mut after = None;
    while let Some(last) = replica.remove_locks(replica.layout().epoch, segment, after.as_deref(), 0)? {
        after = Some(last);
    }
    Ok(())
}

fn start(path: &Path, me: NodeId) -> Result<(Arc<DataDir>, NodeReplica), Box<dyn Error>> {
    let directory = Arc::new(DataDir::open(path)?);
    let engine = StoreSettings::on_disk(&directory, None)?.engine;
    let layout = installed(&directory.vault())?.ok_or("the layout is lost")?;
    Ok((directory, Replica::new(me, engine, layout, Clock::resume(0))?))
}

/// The layouts of the votes. A member that is left out has taken part in a first merge.
fn layouts(me: NodeId, old: Layout, is_left_out: bool) -> Vec<Layout> {
    let merge = |participants| Arc::new(Merge { participants, marks: Marks { clock: 9, time_ms: 9 } });
    let speaking = old.speaking(LOGS);
    let merging = speaking.merging(merge(old.ids().collect()));
    let upgraded = match is_left_out {
        true => merging.merging(merge(old.ids().filter(|id| *id != me).collect())).upgraded(),
        false => merging.upgraded(),
    };
    vec![speaking, merging, upgraded]
}

/// Makes a member of a ring of three, as an earlier program has left it.
fn old_node(path: &Path) -> Result<(NodeId, Layout), Box<dyn Error>> {
    let directory = DataDir::open(path)?;
    let id = NodeState::open(Arc::new(directory.vault()))?.id;
    let (me, segments) = (Member { id, ..member(1) }, SegmentCount::new(2).unwrap());
    let alone = Layout::first(RingId(1), "test".into(), Kind::Store, Replicas::Count(3), segments, me);
    let three = alone.dual(&[member(2), member(3)], &BTreeSet::new()).unwrap().read_new().settled();
    let layout = of_earlier_release(three);
    save_layout(&directory.vault(), &layout)?;
    let engine = DiskEngine::open(directory.engine_path())?;
    for (key, record) in own() {
        let slot = layout.slot(id, layout.segment(&key)).unwrap();
        engine.merge(&[Entry { slot, token: Token::of(&key), key, record, sender: Sender::Owner }])?;
    }
    engine.sync()?;
    Ok((id, layout))
}

fn records(replica: &NodeReplica) -> Result<Records, Box<dyn Error>> {
    let mut records = Vec::new();
    for (slot, _) in replica.engine().slots().into_iter().filter(|(slot, _)| is_segment_slot(*slot)) {
        records.extend(replica.engine().scan(slot, Bound::Unbounded, usize::MAX)?);
    }
    records.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(records)
}

fn value(hlc: u64, bytes: usize) -> Record {
    Record::value(Version { hlc, node: 1 }, vec![hlc as u8; bytes])
}

fn locked(record: Record) -> Record {
    record.with_lock(Some(Version { hlc: 8, node: 1 }))
}

/// The node's records before the upgrade.
fn own() -> Records {
    let only_a_lock = locked(Record::tombstone(Version::ABSENT));
    vec![
        ("a".into(), value(1, 10)),
        ("b".into(), locked(value(2, 10))),
        ("c".into(), locked(value(3, 5000))),
        ("d".into(), only_a_lock),
    ]
}

/// What the other participants send.
fn pulled() -> Records {
    vec![("a".into(), locked(value(4, 10))), ("e".into(), value(5, 5000))]
}

fn merged() -> Records {
    vec![
        ("a".into(), value(4, 10)),
        ("b".into(), value(2, 10)),
        ("c".into(), value(3, 5000)),
        ("e".into(), value(5, 5000)),
    ]
}
