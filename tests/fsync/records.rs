//! The disk engine.

use crate::disk::Luck;
use crate::mount::Mount;
use crate::{Failure, Run, must};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use thrifty::core::record::{Record, Version};
use thrifty::core::ring::token::{Segment, Slot, Token};
use thrifty::storage::StorageError;
use thrifty::storage::disk::DiskEngine;
use thrifty::storage::engine::{Engine, Entry, Sender, SlotStats};

const SLOTS: u16 = 3;
const KEYS: u8 = 8;

/// Values are slices of these random bytes, so that they can't be compressed.
pub(crate) static NOISE: LazyLock<Bytes> = LazyLock::new(|| {
    let mut noise = vec![0; 2 << 20];
    StdRng::seed_from_u64(0).fill(&mut noise[..]);
    noise.into()
});

pub(crate) type Records = BTreeMap<(Slot, Bytes), Record>;

pub(crate) fn slot(segment: u16) -> Slot {
    Slot { segment: Segment(segment), acquired: 1 }
}

pub(crate) fn everything(engine: &DiskEngine) -> Result<Records, StorageError> {
    let mut all = Records::new();
    for (slot, stats) in engine.slots() {
        let found = engine.scan(slot, Bound::Unbounded, usize::MAX)?;
        // A value reads as lost if the disk fails. Callers accept an error only after the power is cut.
        if let Some((key, _)) = found.iter().find(|(_, record)| record.is_lost()) {
            return Err(StorageError::DamagedValue { what: format!("the value of {key:?} is lost") });
        }
        let mut counted = SlotStats::default();
        found.iter().for_each(|(key, record)| counted.add(Token::of(key), key, record.into()));
        assert_eq!(stats, counted, "the stats of {slot:?} are not those of its records");
        all.extend(found.into_iter().map(|(key, record)| ((slot, key), record)));
    }
    Ok(all)
}

/// Some records for one merge, each newer than all before.
pub(crate) fn some_entries(rng: &mut StdRng, clock: &mut u64, large: bool) -> Vec<Entry> {
    let many = rng.random_range(1..6);
    let entry = |_| {
        // Large values stay in the journal, so long keys have to fill the memtables.
        let key = Bytes::from(vec![rng.random_range(0..KEYS); if large { 400 } else { 1 }]);
        *clock += 1;
        let version = Version { hlc: *clock, node: 1 };
        let len = match rng.random_range(0..10) {
            _ if large => rng.random_range(500..8000),
            0 => rng.random_range(0..100_000),
            _ => rng.random_range(0..300),
        };
        let from = rng.random_range(0..NOISE.len() - len);
        let value = NOISE.slice(from..from + len);
        let record =
            if rng.random_bool(0.1) { Record::tombstone(version) } else { Record::value(version, value) };
        Entry {
            slot: slot(rng.random_range(0..SLOTS)),
            token: Token::of(&key),
            key,
            record,
            sender: Sender::Owner,
        }
    };
    (0..many).map(entry).collect()
}

/// After every kill, failed sync and power cut, the engine opens and holds the result of the first merges. These
/// include at least all merges before the last successful sync. What the engine has shown once after opening must stay,
/// too.
///
/// One failure is tolerated, see `storage/disk.rs`: if a power cut kept random pages of a file, the engine may fail to
/// open with `Corrupt`. Even then it must not lose anything silently.
pub(crate) fn engine(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    // Some runs write enough to make the engine flush its memory and collect garbage.
    let large = seed % 4 == 3;
    let folder = mount.path().join("engine");
    let mut clock = 0;
    // The possible contents: the last known state, then the result of each merge since then. The first is certain.
    let mut states = vec![Records::new()];
    let mut scattered = false;
    for life in 0..4 {
        // The creation of an engine has its own test.
        let while_opening = life > 0 && rng.random_bool(0.3);
        let most = [8, 40, 400][if large { 2 } else { rng.random_range(0..2) }];
        let changes = rng.random_range(1..most);
        if while_opening {
            mount.stop_after(changes);
        }
        let engine = match DiskEngine::open(&folder) {
            Ok(engine) => Some(engine),
            Err(_) if mount.stopped() => None,
            Err(StorageError::Corrupt { .. }) if scattered => return Ok(Run::Corrupt),
            Err(error) => return Err(format!("opening again: {error}")),
        };
        if !while_opening {
            mount.stop_after(changes);
        }
        if let Some(engine) = &engine {
            match everything(engine) {
                Ok(found) => {
                    if !states.contains(&found) {
                        let versions = |records: &Records| -> Vec<u64> {
                            records.values().map(|record| record.version.hlc).collect()
                        };
                        let (found, sure) = (versions(&found), versions(&states[0]));
                        return Err(format!("found {found:?}, synced {sure:?}"));
                    }
                    states = vec![found];
                }
                Err(_) if mount.stopped() => {}
                Err(error) => return Err(format!("reading: {error}")),
            }
            while !mount.stopped() {
                // Rarely in large runs, so that a flush may end before the next sync.
                let done = if rng.random_bool(if large { 0.03 } else { 0.3 }) {
                    engine.sync().map(|()| drop(states.drain(..states.len() - 1)))
                } else {
                    let entries = some_entries(&mut rng, &mut clock, large);
                    let mut state = states.last().cloned().unwrap_or_default();
                    state.extend(entries.iter().map(|e| ((e.slot, e.key.clone()), e.record.clone())));
                    states.push(state);
                    engine.merge(&entries).map(drop)
                };
                if let (Err(error), false) = (done, mount.stopped()) {
                    return Err(format!("writing: {error}"));
                }
            }
        }
        drop(engine);
        if rng.random() {
            let luck = Luck::any(&mut rng);
            scattered |= luck == Luck::Scattered;
            mount.cut(luck, &mut rng);
        } else {
            mount.end_process(&mut rng);
        }
    }
    Ok(Run::Whole)
}

/// Opens the engine, and cuts the power. What the engine showed before the cut, it must show after it.
fn stays_after_a_cut(mount: &Mount, rng: &mut StdRng, mut clock: u64, writes: bool) -> Result<Run, Failure> {
    let folder = mount.path().join("engine");
    let engine = must("restarting", DiskEngine::open(&folder))?;
    if writes {
        must("writing", engine.merge(&some_entries(rng, &mut clock, true)).and_then(|_| engine.sync()))?;
    }
    let shown = must("reading", everything(&engine))?;
    drop(engine);
    mount.cut(Luck::Prefix, rng);
    let found =
        must("opening after the cut", DiskEngine::open(&folder).and_then(|engine| everything(&engine)))?;
    if found == shown { Ok(Run::Whole) } else { Err("other records are there after the cut".into()) }
}

/// After a failed sync, the restarted engine reads frames that are only in the kernel's cache. They must not become a
/// hole in front of later writes.
pub(crate) fn failed_sync(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    let mut clock = 0;
    for _life in 0..rng.random_range(1..3) {
        let engine = must("opening", DiskEngine::open(mount.path().join("engine")))?;
        // Some runs reach the second file of the journal.
        for _ in 0..rng.random_range(0..if seed % 4 == 3 { 120 } else { 4 }) {
            must(
                "writing",
                engine.merge(&some_entries(&mut rng, &mut clock, true)).and_then(|_| engine.sync()),
            )?;
        }
        for _ in 0..rng.random_range(1..4) {
            must("writing", engine.merge(&some_entries(&mut rng, &mut clock, true)))?;
        }
        mount.stop_after(1);
        if engine.sync().is_ok() {
            return Err("the sync did not fail".into());
        }
        drop(engine);
        mount.fail_sync(&mut rng);
    }
    stays_after_a_cut(mount, &mut rng, clock, seed.is_multiple_of(2))
}

/// A flush may end before the next sync. Its table must not point to values that a power cut takes from the journal.
pub(crate) fn early_flush(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    let folder = mount.path().join("engine");
    let engine = must("opening", DiskEngine::open(&folder))?;
    let mut clock = 0;
    must("writing", engine.merge(&some_entries(&mut rng, &mut clock, true)))?;
    flush(&engine, &mut clock)?;
    drop(engine);
    mount.cut(Luck::Prefix, &mut rng);
    must("opening again", DiskEngine::open(&folder).and_then(|engine| everything(&engine)))?;
    Ok(Run::Whole)
}

/// One batch of small values that fills a memtable.
pub(crate) fn filler(hlc: u64) -> Vec<Entry> {
    let entry = |key: u8| {
        let (key, record) =
            (Bytes::from(vec![key; 2]), Record::value(Version { hlc, node: 1 }, NOISE.slice(..900)));
        Entry { slot: slot(0), token: Token::of(&key), key, record, sender: Sender::Owner }
    };
    (0..32).map(entry).collect()
}

/// Fills the memtable, and waits until it is flushed.
fn flush(engine: &DiskEngine, clock: &mut u64) -> Result<(), Failure> {
    *clock += 1;
    must("filling", engine.merge(&filler(*clock)))?;
    while engine.unflushed_bytes() > 0 {
        must("flushing", engine.check())?;
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// The tree switches to new tables by a rename. If the process ends before it has synced that, the restarted engine
/// must not delete the old tables while a power cut can bring their list back.
pub(crate) fn unsynced_tables(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    let engine = must("opening", DiskEngine::open(mount.path().join("engine")))?;
    let mut clock = 0;
    for _table in 0..2 {
        must("writing", engine.merge(&some_entries(&mut rng, &mut clock, false)))?;
        flush(&engine, &mut clock)?;
    }
    mount.stop_after_renames(1);
    if engine.reclaim(u64::MAX).is_ok() {
        return Err("the disk did not stop".into());
    }
    mount.go_on();
    // The next list of tables would overwrite the one that the renamed file points to.
    if engine.merge(&some_entries(&mut rng, &mut clock, false)).is_ok() {
        return Err("the engine accepts writes after a failed sync".into());
    }
    drop(engine);
    mount.end_process(&mut rng);
    stays_after_a_cut(mount, &mut rng, clock, false)
}

/// The engine frees the space of values only after their deletion is durable.
pub(crate) fn garbage(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    let folder = mount.path().join("engine");
    let engine = must("opening", DiskEngine::open(&folder))?;
    // Together they fill more than one file of the journal.
    let write = |clock: u64, value: Option<Bytes>| {
        let entry = |key| {
            let (key, version) = (Bytes::from(vec![key]), Version { hlc: clock, node: 1 });
            let record = Record { value: value.clone(), ..Record::tombstone(version) };
            Entry { slot: slot(0), token: Token::of(&key), key, record, sender: Sender::Owner }
        };
        must("writing", (0..KEYS).try_for_each(|key| engine.merge(&[entry(key)]).map(drop)))
    };
    write(1, Some(NOISE.slice(..200_000)))?;
    must("syncing", engine.sync().and_then(|()| engine.delete_unneeded_files(u64::MAX)))?;
    write(2, None)?;
    let end = Instant::now() + Duration::from_secs(20);
    while folder.join("journal/00000001").exists() && Instant::now() < end {
        std::thread::sleep(Duration::from_millis(5));
    }
    drop(engine);
    mount.cut(Luck::Prefix, &mut rng);
    let found = must("opening again", DiskEngine::open(&folder).and_then(|engine| everything(&engine)))?;
    match found.len() {
        found if found == usize::from(KEYS) => Ok(Run::Whole),
        found => Err(format!("{found} of {KEYS} records are left")),
    }
}

/// After a creation that was interrupted at any point, the engine can be opened or created again.
pub(crate) fn creation(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    let folder = mount.path().join("engine");
    mount.stop_after(1 + seed % 48);
    drop(DiskEngine::open(&folder));
    match rng.random_range(0..4) {
        0 => mount.end_process(&mut rng),
        _ => mount.cut(Luck::any(&mut rng), &mut rng),
    }
    let engine = must("opening again", DiskEngine::open(&folder))?;
    let entries = some_entries(&mut rng, &mut 0, false);
    must("writing", engine.merge(&entries).and_then(|_| engine.sync()))?;
    Ok(Run::Whole)
}
