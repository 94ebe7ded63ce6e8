//! A node sets the segments of a damaged block aside, and takes them back when they have healed.

use crate::disk::Luck;
use crate::mount::Mount;
use crate::{Failure, Run, must};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::error::Error;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use thrifty::core::record::{Record, Version};
use thrifty::core::ring::layout::{Kind, Layout, Member, Replicas};
use thrifty::core::ring::node::RingId;
use thrifty::core::ring::token::{SegmentCount, Token};
use thrifty::core::testing::member;
use thrifty::location::state::{NodeState, save_layout};
use thrifty::node::StoreSettings;
use thrifty::storage::data_dir::DataDir;
use thrifty::storage::disk::DiskEngine;
use thrifty::storage::engine::{Engine, Entry, Sender};

/// A start that sets segments aside, and their healing, change the disk less often than this.
const CHANGES: u64 = 240;

/// Wherever that work is interrupted, the next start has each record, or knows that its segment is lost. It never gives
/// up more than the segments of the block.
pub(crate) fn damaged_block(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    let path = mount.path().join("node");
    let entries = must("preparing", damaged_node(&path))?;
    // The first seeds are spread over all steps, and `CHANGES` of them reach each one.
    let changes = CHANGES - seed * 37 % CHANGES;
    mount.stop_after(changes);
    let healed = start(&path).and_then(|store| heal(&*store.engine, &entries));
    if !mount.stopped() {
        must("healing", healed)?;
    } else if changes == CHANGES {
        return Err("the last steps are never interrupted".into());
    }
    match rng.random_range(0..4) {
        0 => mount.kill(),
        1 => mount.cut(Luck::Prefix, &mut rng),
        _ => mount.cut(Luck::Lost, &mut rng),
    }
    let engine = must("starting again", start(&path))?.engine;
    let lost = engine.lost().slots;
    if lost.len() > 2 {
        return Err(format!("{} segments are given up", lost.len()));
    }
    for Entry { slot, key, record, .. } in entries.iter().filter(|entry| !lost.contains(&entry.slot)) {
        if must("reading", engine.get(*slot, key))?.as_ref() != Some(record) {
            return Err(format!("{key:?} of {slot:?} is lost unnoticed"));
        }
    }
    Ok(Run::Whole)
}

fn start(path: &Path) -> Result<StoreSettings, Box<dyn Error>> {
    Ok(StoreSettings::on_disk(&Arc::new(DataDir::open(path)?), None)?)
}

fn heal(engine: &dyn Engine, entries: &[Entry]) -> Result<(), Box<dyn Error>> {
    let lost = Vec::from_iter(engine.lost().slots);
    assert!(!lost.is_empty(), "the damage was not noticed");
    engine.merge(&Vec::from_iter(entries.iter().filter(|entry| lost.contains(&entry.slot)).cloned()))?;
    engine.sync()?;
    Ok(engine.healed(&lost)?)
}

/// Makes a member of a ring of two, whose table has a damaged block. Returns its records.
fn damaged_node(path: &Path) -> Result<Vec<Entry>, Box<dyn Error>> {
    let directory = DataDir::open(path)?;
    let id = NodeState::open(Arc::new(directory.vault()))?.id;
    let (me, segments) = (Member { id, ..member(1) }, SegmentCount::new(8).unwrap());
    let alone = Layout::first(RingId(1), "test".into(), Kind::Store, Replicas::Count(2), segments, me);
    let layout = alone.dual(&[member(2)], &BTreeSet::new()).unwrap().read_new().settled();
    save_layout(&directory.vault(), &layout)?;
    let entry = |slot, key: u8| {
        let record = Record::value(Version { hlc: 1, node: 1 }, vec![key; 1000 + 4 * usize::from(key)]);
        Entry { slot, token: Token::of(&[key]), key: Bytes::from(vec![key]), record, sender: Sender::Owner }
    };
    // The last value of each slot stays in the journal, and the others fill more than a block.
    let keys = [1, 2, 3, 4, 5, 6];
    let entries: Vec<_> =
        layout.slots(id).into_iter().flat_map(|slot| keys.map(|key| entry(slot, key))).collect();
    let engine = DiskEngine::open(directory.engine_path())?;
    engine.merge(&entries)?;
    engine.sync()?;
    while engine.unflushed_bytes() > 0 {
        engine.check()?;
        std::thread::sleep(Duration::from_millis(1));
    }
    drop(engine);
    let tree = directory.engine_path().join("tree");
    let table = File::options().write(true).open(tree.join("tables/0"))?;
    table.write_all_at(b"damage", table.metadata()?.len() / 2)?;
    table.sync_all()?;
    // As a read does that finds it.
    fs::write(tree.join("suspect"), "")?;
    File::open(tree)?.sync_all()?;
    Ok(entries)
}
