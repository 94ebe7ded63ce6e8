//! The engine's own threads: they flush memtables, compact tables, and free space.

use super::cleaner::clean;
use super::data::Data;
use super::space::shrink;
use crate::StorageError;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{JoinHandle, available_parallelism};
use std::time::Duration;

/// One of this many processors compacts, but at least one thread.
const CORES_PER_COMPACTOR: usize = 4;

/// How often a thread looks for something to do without being woken.
const LOOK: Duration = Duration::from_millis(100);

/// The same after [`QUIET_LOOKS`] in a row without a write.
const REST: Duration = Duration::from_secs(1);

/// See [`REST`].
const QUIET_LOOKS: u32 = 20;

/// If fewer reads were deferred since the last look, they are done now, so that the counts follow the writes closely.
/// At a higher rate, the next flush comes within seconds.
const MANY_DEFERRED: usize = 1000;

/// Does some work. Returns whether there may be more to do.
type Step = fn(&Data) -> Result<bool, StorageError>;

/// Owns the threads. When this is dropped, it waits for their current steps to end.
pub(super) struct Workers {
    data: Arc<Data>,
    /// A thread that has failed returns the cause.
    threads: Mutex<Vec<JoinHandle<Result<(), StorageError>>>>,
}

impl Workers {
    pub(super) fn start(data: &Arc<Data>) -> std::io::Result<Self> {
        let compactors = available_parallelism().map_or(1, |cores| cores.get().div_ceil(CORES_PER_COMPACTOR));
        let steps =
            [("flusher", flush as Step), ("cleaner", clean), ("preparer", prepare), ("shrinker", shrink)];
        let steps = steps.into_iter().chain(std::iter::repeat_n(("compactor", compact as Step), compactors));
        let workers = Workers { data: data.clone(), threads: Mutex::default() };
        for (name, step) in steps {
            let data = data.clone();
            let work = move || work(&data, step);
            let thread = std::thread::Builder::new().name(name.into()).spawn(work)?;
            workers.threads().push(thread);
        }
        Ok(workers)
    }

    /// No threads, for a test that does their steps itself.
    #[cfg(test)]
    pub(super) fn none(data: &Arc<Data>) -> Self {
        Workers { data: data.clone(), threads: Mutex::default() }
    }

    fn threads(&self) -> parking_lot::MutexGuard<'_, Vec<JoinHandle<Result<(), StorageError>>>> {
        self.threads.lock()
    }

    /// Returns the error that has ended a thread, if any.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        let mut threads = self.threads();
        let Some(ended) = threads.iter().position(JoinHandle::is_finished) else { return Ok(()) };
        match threads.swap_remove(ended).join() {
            Ok(ended) => ended,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.data.stopped.store(true, Ordering::Release);
        self.data.wake();
        // The engine takes no more writes, so an error harms nothing.
        self.threads().drain(..).for_each(|thread| _ = thread.join());
    }
}

/// Repeats a step until the engine is closed.
fn work(data: &Data, step: Step) -> Result<(), StorageError> {
    let (mut batches, mut quiet) = (0, 0u32);
    while !data.is_stopped() {
        let before = std::mem::replace(&mut batches, data.batches.load(Ordering::Acquire));
        quiet = if before == batches { quiet.saturating_add(1) } else { 0 };
        match step(data) {
            // The step has changed nothing. It is tried again later, even if the engine is woken.
            Err(StorageError::NoSpace { .. }) => std::thread::sleep(LOOK),
            Ok(true) => quiet = 0,
            Ok(false) if quiet >= QUIET_LOOKS => data.rest(REST),
            Ok(false) => data.wait(LOOK),
            Err(error) => {
                // A write may find the engine poisoned, and end the node, before anybody asks for this error.
                if let StorageError::Io { what, source } = &error {
                    tracing::error!(target: "thrifty::news", "{what}: {source}");
                }
                return data.written(Err(error));
            }
        }
    }
    Ok(())
}

/// Flushes a sealed memtable, or settles the counts.
pub(super) fn flush(data: &Data) -> Result<bool, StorageError> {
    if data.records.sealed() == 0 {
        if data.records.deferred_lately() < MANY_DEFERRED {
            data.records.settle_all()?;
        }
        return Ok(false);
    }
    let bytes = data.records.next_flush_bytes();
    // An attempt that can't succeed would take the little space that is left.
    if !data.has_room_for(bytes)? {
        data.shortage.stops_flushes.store(true, Ordering::Relaxed);
        return Ok(false);
    }
    // A table must not have the pointer to a value that a power cut can still remove from the journal. An older value,
    // which was acknowledged, would be lost with it.
    if !data.flushes_unsynced {
        data.journaled("syncing the journal in", data.journal.sync())?;
    }
    let flushed = data.with_spare(bytes, || data.records.flush());
    data.shortage.stops_flushes.store(is_refused(&flushed), Ordering::Relaxed);
    if let Some(end) = flushed? {
        data.flushed.store(end.file, Ordering::Release);
    }
    // The cleaner may now delete files of the journal.
    data.wake();
    Ok(true)
}

/// Prepares the next file of the journal, and refills the spare.
fn prepare(data: &Data) -> Result<bool, StorageError> {
    // If it fails, the journal tries again when it needs the file, and reports the error.
    let _not_needed_yet = data.journal.prepare();
    data.refill_spare();
    Ok(false)
}

/// Runs one compaction, if the tree needs one.
fn compact(data: &Data) -> Result<bool, StorageError> {
    // A compaction that fills the disk would leave no room for the journal.
    let bytes = data.compaction_bytes();
    if !data.has_room_for(bytes)? {
        data.shortage.stops_compactions.store(true, Ordering::Relaxed);
        return Ok(false);
    }
    // If a flush has changed the tree meanwhile, there may be more to do, too.
    let compacted = data.with_spare(bytes, || data.records.tree.compact(data.sizes().table));
    data.shortage.stops_compactions.store(is_refused(&compacted), Ordering::Relaxed);
    compacted
}

fn is_refused<T>(result: &Result<T, StorageError>) -> bool {
    matches!(result, Err(StorageError::NoSpace { .. }))
}
