//! Writes the executor's changes and promises, and makes them durable. All steps that end while the disk syncs share
//! the next write and the next sync.

use crate::core::executor::Input;
use crate::core::log::{Health, Term};
use crate::core::mutants::{Mutant, planted};
use crate::core::replica::store::Buffer;
use crate::core::ring::node::Moment;
use crate::core::sets::{FreeSpace, Set, SetId, SyncId};
use crate::location::state::save_promises;
use crate::storage::StorageError;
use crate::store::commit::committer::{AnyEngine, Committer, panic_message};
use crate::store::owner::Owner;
use crate::store::owner::executor::Event;
use crate::store::requests::Requests;
use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// A node whose sync takes longer is stalled, and hands its sets over. A busy disk needs a fraction of it.
const STALL: Duration = Duration::from_millis(250);

type Promises = Vec<(Arc<Set>, Term)>;

/// A flush of the buffer.
#[derive(Default)]
struct Job {
    /// The sync that follows it, if the executor has asked for one.
    id: Option<SyncId>,
    /// All promises, if these have changed. They come only with a sync.
    promises: Option<Promises>,
}

pub(super) struct Syncer {
    committer: Committer,
    buffer: Arc<Buffer<AnyEngine>>,
    /// `None` if the engine needs no sync.
    jobs: Option<mpsc::Sender<Job>>,
    /// The last promise for each set.
    promises: BTreeMap<SetId, (Arc<Set>, Term)>,
    has_unsaved_promises: bool,
    /// The syncs that have not ended, each with the moment at which it was requested.
    running: VecDeque<(SyncId, Moment)>,
}

impl Syncer {
    /// Starts its thread, if the engine needs one. That ends when this is dropped.
    pub(super) fn start(
        owner: &Arc<Owner>,
        buffer: Arc<Buffer<AnyEngine>>,
        promises: Promises,
    ) -> Result<Self, StorageError> {
        let committer = owner.committer().expect("the executor is opened after the committer").clone();
        let (jobs, inbox) = mpsc::channel();
        let needs_sync = owner.engine.needs_sync();
        if needs_sync {
            let (owner, buffer) = (Arc::downgrade(owner), buffer.clone());
            // Bugs are planted for one thread, so this one looks for the other.
            let skips_syncs = planted(Mutant::AnsweredUnsynced);
            let run = move || {
                while let Ok(first) = inbox.recv()
                    && let Some(owner) = owner.upgrade()
                {
                    let mut job = inbox.try_iter().fold(first, Job::followed_by);
                    if let Some(id) = job.id.take_if(|_| skips_syncs) {
                        owner.executor.send(Event::Inputs(vec![Input::Synced(id)]));
                    }
                    let why = match catch_unwind(AssertUnwindSafe(|| job.run(&buffer, &owner))) {
                        Ok(Ok(())) => continue,
                        Ok(Err(error)) => error.to_string(),
                        Err(panic) => format!("the thread for syncs panicked: {}", panic_message(&*panic)),
                    };
                    return owner.fail(why);
                }
            };
            let thread = std::thread::Builder::new().name("syncs".into()).spawn(run);
            thread.map_err(|source| StorageError::Io {
                what: "starting the thread for syncs".into(),
                source,
            })?;
        }
        Ok(Syncer {
            committer,
            buffer,
            jobs: needs_sync.then_some(jobs),
            promises: promises.into_iter().map(|promise| (promise.0.id(), promise)).collect(),
            has_unsaved_promises: false,
            running: VecDeque::new(),
        })
    }

    /// Notes the promises of a step, and begins its sync. Returns that if it has ended at once.
    pub(super) fn sync(
        &mut self,
        id: Option<SyncId>,
        promises: Promises,
        requests: &Requests,
    ) -> Result<Option<SyncId>, StorageError> {
        self.has_unsaved_promises |= !promises.is_empty();
        self.promises.extend(promises.into_iter().map(|promise| (promise.0.id(), promise)));
        // Memory has no flush that would look. Copies ask for no sync, and can fill it within a few steps.
        if self.jobs.is_none() {
            requests.owner.space.look(self.committer.replica());
        }
        let Some(id) = id else { return Ok(None) };
        let promises = std::mem::take(&mut self.has_unsaved_promises).then(|| {
            let layout = self.committer.replica().layout();
            self.promises.retain(|_, (set, _)| set.nodes().iter().all(|node| layout.is_member(*node)));
            self.promises.values().cloned().collect()
        });
        let Some(jobs) = &self.jobs else {
            promises.map_or(Ok(()), |promises: Promises| save_promises(&*requests.owner.vault, &promises))?;
            return Ok(Some(id));
        };
        self.running.push_back((id, requests.ring.now()));
        let _disk_has_failed = jobs.send(Job { id: Some(id), promises });
        Ok(None)
    }

    /// Flushes the changes that need no sync, such as commits. Under load, they wait for the next sync instead.
    pub(super) fn flush_unless_busy(&self) {
        if let Some(jobs) = &self.jobs
            && (self.running.is_empty() && !self.buffer.is_empty())
        {
            let _disk_has_failed = jobs.send(Job::default());
        }
    }

    /// Notes the syncs that have ended among the inputs of the next step.
    pub(super) fn note(&mut self, inputs: &[Input]) {
        let synced =
            inputs.iter().filter_map(|input| if let Input::Synced(id) = input { Some(*id) } else { None });
        let synced = synced.max();
        self.running.retain(|(id, _)| Some(*id) > synced);
    }

    pub(super) fn health(&self, now: Moment) -> Health {
        let is_stalled = self.running.front().is_some_and(|(_, since)| now >= *since + STALL);
        if is_stalled { Health::Stalled } else { Health::Healthy }
    }

    pub(super) fn free_space(&self) -> FreeSpace {
        match self.committer.replica() {
            replica if replica.is_exhausted() => FreeSpace::Scarce,
            replica if replica.is_full() => FreeSpace::Reserve,
            _ => FreeSpace::Plenty,
        }
    }
}

impl Job {
    fn followed_by(self, next: Job) -> Job {
        Job { id: next.id.or(self.id), promises: next.promises.or(self.promises) }
    }

    fn run(self, buffer: &Buffer<AnyEngine>, owner: &Owner) -> Result<(), Arc<StorageError>> {
        let committer = owner.committer().expect("the executor is opened after the committer");
        let Some(id) = self.id else { return committer.write(|| buffer.flush()) };
        committer.sync(|| {
            buffer.flush()?;
            Ok(self.promises.map_or(Ok(()), |promises| save_promises(&*owner.vault, &promises))?)
        })?;
        // The sets have now stored which copies are lost.
        committer.replica().note_healed()?;
        owner.executor.send(Event::Inputs(vec![Input::Synced(id)]));
        Ok(())
    }
}
