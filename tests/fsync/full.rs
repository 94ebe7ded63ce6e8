//! A disk that another program fills.

use crate::disk::{Limit, Luck};
use crate::mount::Mount;
use crate::records::{NOISE, Records, everything, filler, slot, some_entries};
use crate::{Failure, Run, must};
use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::time::{Duration, Instant};
use thrifty::core::record::{Record, Version};
use thrifty::core::ring::token::Token;
use thrifty::storage::StorageError;
use thrifty::storage::disk::DiskEngine;
use thrifty::storage::engine::{Dead, Engine, Entry};
use thrifty::storage::vault::{DirVault, Vault};

/// The reserve of the engine. Its spare is then a megabyte.
const RESERVE: u64 = 8 << 20;

/// An engine, and the records that it must have.
struct Subject<'a> {
    mount: &'a Mount,
    engine: DiskEngine,
    expected: Records,
}

impl<'a> Subject<'a> {
    fn open(mount: &'a Mount, expected: Records) -> Result<Self, Failure> {
        let engine = must("opening", DiskEngine::open(mount.path().join("engine")))?;
        engine.keep_free(RESERVE);
        Ok(Subject { mount, engine, expected })
    }

    /// Whether a call has succeeded. It may fail only for lack of space, and only on a disk that was filled.
    fn is_done(&self, result: Result<(), StorageError>) -> Result<bool, Failure> {
        match result {
            Ok(()) => Ok(true),
            Err(StorageError::NoSpace { .. }) if self.mount.was_filled() => Ok(false),
            Err(error) => Err(format!("writing: {error}")),
        }
    }

    fn merge(&mut self, entries: &[Entry]) -> Result<bool, Failure> {
        let is_done = self.is_done(self.engine.merge(entries).map(drop))?;
        let stored = entries.iter().filter(|_| is_done);
        self.expected.extend(stored.map(|it| ((it.slot, it.key.clone()), it.record.clone())));
        Ok(is_done)
    }

    /// Forgets every second record.
    fn forget(&mut self) -> Result<bool, Failure> {
        let dead = self.expected.iter().step_by(2).map(|((slot, key), record)| Dead {
            slot: *slot,
            token: Token::of(key),
            key: key.clone(),
            version: record.version,
        });
        let dead = Vec::from_iter(dead);
        let is_done = self.is_done(self.engine.forget(&dead))?;
        dead.into_iter().filter(|_| is_done).for_each(|it| _ = self.expected.remove(&(it.slot, it.key)));
        Ok(is_done)
    }

    fn drop_slot(&mut self, segment: u16) -> Result<bool, Failure> {
        let is_done = self.is_done(self.engine.drop_slot(slot(segment)))?;
        self.expected.retain(|(of, _), _| !is_done || *of != slot(segment));
        Ok(is_done)
    }

    /// Each kind of write: frames, a new file of the journal, flushes, a compaction, the cleaner, and a rewrite.
    fn work(&mut self, clock: &mut u64) -> Result<(), Failure> {
        let mut rng = StdRng::seed_from_u64(0);
        for round in 0..5 {
            let mut entries = some_entries(&mut rng, clock, true);
            if round < 2 {
                // If only the start of its frame is written, zeros complete it.
                *clock += 1;
                let value = [&NOISE[..300_000], &[0; 300_000]].concat();
                let record = Record::value(Version { hlc: *clock, node: 1 }, Bytes::from(value));
                entries.push(Entry { record, ..filler(*clock).swap_remove(0) });
            }
            self.merge(&entries)?;
            match round {
                2 => self.forget()?,
                3 => self.drop_slot(1)?,
                _ => true,
            };
            must("syncing", self.engine.sync())?;
            self.until("a flush", |it| Ok(it.flush()? || it.mount.was_filled()))?;
        }
        self.is_done(self.engine.reclaim(u64::MAX)).map(drop)
    }

    /// Begins a flush, with a new file of the journal. Returns whether all is flushed already.
    fn flush(&self) -> Result<bool, Failure> {
        self.is_done(self.engine.delete_unneeded_files(u64::MAX))?;
        Ok(self.engine.unflushed_bytes() == 0)
    }

    fn until(
        &mut self,
        what: &str,
        mut happened: impl FnMut(&mut Self) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let end = Instant::now() + Duration::from_secs(30);
        while !happened(self)? {
            must("the engine's threads", self.engine.check())?;
            if Instant::now() > end {
                return Err(format!("not in time: {what}"));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Makes the records durable, and compares them.
    fn compare(&self, when: &str) -> Result<(), Failure> {
        must(when, self.engine.check().and_then(|()| self.engine.sync()))?;
        match must(when, everything(&self.engine))? == self.expected {
            true => Ok(()),
            false => Err(format!("{when}: other records are there")),
        }
    }

    /// Cuts the power, and opens the engine again on a disk that is full.
    fn restart(self, rng: &mut StdRng) -> Result<Self, Failure> {
        let Subject { mount, engine, expected } = self;
        drop(engine);
        mount.cut(Luck::Prefix, rng);
        mount.fill();
        Subject::open(mount, expected)
    }
}

/// The disk is full from the write with this number on. The engine refuses what doesn't fit, and none of that ever
/// shows. It can still be read, free space, and start. When there is room, it works again without a start.
///
/// Returns `false` if there were fewer writes.
pub(crate) fn from_write(mount: &Mount, write: u64, limit: Limit) -> Result<bool, Failure> {
    let (mut rng, mut clock) = (StdRng::seed_from_u64(write), 0);
    mount.clear();
    let mut subject = Subject::open(mount, Records::new())?;
    mount.fill_after(write, limit);
    subject.work(&mut clock)?;
    let was_filled = mount.was_filled();
    subject.compare("on the full disk")?;
    if write.is_multiple_of(2) {
        subject = subject.restart(&mut rng)?;
        subject.compare("after a start on the full disk")?;
    }
    subject.until("a slot is dropped on the full disk", |it| it.drop_slot(0))?;
    mount.make_room();
    subject.until("a write succeeds again", |it| it.merge(&filler(clock + 1)))?;
    subject.until("the flushes end", |it| it.flush())?;
    subject.compare("with room again")?;
    subject.restart(&mut rng)?.compare("at the end").map(|()| was_filled)
}

/// Some file systems find out only at a sync that the disk is full. The engine then takes no more writes, and its error
/// tells the node that it may open it again.
pub(crate) fn at_a_sync(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let (mut rng, mut clock) = (StdRng::seed_from_u64(seed), 0);
    mount.clear();
    let mut subject = Subject::open(mount, Records::new())?;
    subject.merge(&some_entries(&mut rng, &mut clock, true))?;
    subject.compare("before")?;
    let Subject { engine, expected, .. } = subject;
    let unsynced = Entry { slot: slot(9), ..filler(clock + 1).swap_remove(0) };
    must("writing", engine.merge(std::slice::from_ref(&unsynced)))?;
    mount.refuse_syncs(true);
    let failed = engine.sync();
    mount.refuse_syncs(false);
    for result in [failed, engine.sync(), engine.merge(&[unsynced]).map(drop), engine.check()] {
        match result {
            Err(error @ StorageError::Io { .. }) if error.lacks_space() => {}
            other => return Err(format!("after the failed sync: {other:?}")),
        }
    }
    drop(engine);
    mount.fail_sync(&mut rng);
    let mut subject = Subject::open(mount, expected)?;
    subject.drop_slot(9)?;
    subject.compare("after opening again")?;
    subject.restart(&mut rng)?.compare("after a power cut").map(|()| Run::Whole)
}

/// Another program takes each block that comes free, and the node saves more than the vault's spare holds.
pub(crate) fn vault_beside_a_greedy_program(mount: &Mount, _seed: u64) -> Result<Run, Failure> {
    mount.clear();
    let vault = must("opening", DirVault::open(mount.path().join("vault")))?;
    for number in 0..=u8::MAX {
        must("saving", vault.save("a", &[number; 9000]))?;
        mount.fill();
    }
    match must("loading", vault.load("a"))? {
        Some(blob) if blob == [u8::MAX; 9000] => Ok(Run::Whole),
        _ => Err("another blob is there".into()),
    }
}
