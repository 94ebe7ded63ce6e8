//! Group commit: writes that wait at the same time share one fsync.
//!
//! All writes of a node go through one thread, the committer. While the disk syncs one batch, the next one collects in
//! the queue. So batches grow with the load, and a single write never waits for others. An engine that keeps nothing on
//! a disk needs no thread: its writes are done at once.

use crate::core::mutants::{Mutant, planted};
use crate::core::record::clock::{Clock, Stamp};
use crate::core::request::question::{Answer, Ask, Question};
use crate::location::state::save_clock;
use crate::replica::{Handled, Replica};
use crate::storage::StorageError;
use crate::storage::engine::Engine;
use crate::storage::vault::Vault;
use crate::store::commit::disk_watchdog::DiskWatchdog;
use crate::store::commit::free_space::SpaceGuard;
use crate::store::commit::slow_reads::SlowReads;
use crate::wire::budget::{Budget, Held};
use bytes::Bytes;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};

/// The most jobs in the committer's queue: writes, and answers that wait until they are durable. Beyond that, questions
/// get no answer, and their coordinators retry. Without a limit, a disk that hangs would fill the memory.
const QUEUE: usize = 16_384;

/// The most bytes of keys and values in the committer's queue.
const QUEUE_BYTES: usize = 64 << 20;

/// When the queue is full, a question gets [`Answer::Silence`] after this time, and its coordinator retries. Without
/// the delay, the coordinator could send a megabyte again before there is space for it.
const REFUSED_AFTER: Duration = Duration::from_millis(200);

/// The most writes in one batch. It is large enough that all writes which a node has in flight share an fsync, and
/// small enough that the first does not wait long for the last.
const MAX_BATCH: usize = 1024;

/// After a batch of this size, the committer waits for [`GATHER`] before it takes the next one. With so many clients,
/// fewer and larger batches save more time than the wait costs. After smaller batches it does not wait.
const MANY: usize = 8;

/// How long the committer lets a large batch grow. It is about the time of an fsync on a fast disk.
const GATHER: Duration = Duration::from_micros(200);

/// A batch ends when its values have this many bytes. The last value may exceed it.
const MAX_BATCH_BYTES: usize = 16 << 20;

/// The most reads from a disk in one group. All of them wait if one has to.
const READS_TOGETHER: usize = 16;

/// The engine of a running node.
pub type AnyEngine = Arc<dyn Engine>;

/// Receives answers that had to wait, in the order of their questions. If it is dropped without a call, the questions
/// get no answer.
pub type Done = Box<dyn FnOnce(Vec<Answer>) + Send>;

/// How the node's own replica responds to questions.
#[derive(Debug)]
pub enum Asked {
    /// The answers are here.
    Now(Vec<Answer>),
    /// The answers will go to the [`Done`] that the caller gave.
    Later,
    /// A question is from a newer epoch. The caller has to install that layout, then ask again.
    Behind(Vec<Question>),
}

/// Questions that are collected to be asked together. Each has a `T` that says where its answer belongs.
#[derive(Debug)]
pub struct Questions<T> {
    reads: (Vec<T>, Vec<Question>),
    writes: (Vec<T>, Vec<Question>),
}

impl<T> Default for Questions<T> {
    fn default() -> Self {
        Questions { reads: Default::default(), writes: Default::default() }
    }
}

impl<T> Questions<T> {
    /// Adds a question.
    pub fn push(&mut self, asker: T, question: Question) {
        let (askers, questions) = if question.ask.writes() { &mut self.writes } else { &mut self.reads };
        askers.push(asker);
        questions.push(question);
    }
}

enum Job {
    /// Carry out writes, and answer when they are durable.
    Write(Vec<Question>, Asker),
    /// Send these answers after the next sync, because they show data that is not durable yet.
    Hold(Vec<Answer>, Asker),
}

/// Where the answers to a job go.
struct Asker {
    done: Done,
    /// The job's share of [`QUEUE_BYTES`].
    _held: Held,
}

/// Saves the clock's mark: after a restart the clock continues above it. Only one save runs at a time. If two ran at
/// once, the lower mark could be written last, and a restart would repeat stamps.
struct Marker {
    replica: Arc<Replica<AnyEngine>>,
    vault: Arc<dyn Vault>,
    saving: Mutex<()>,
}

impl Marker {
    /// Saves the mark that `due` asks for, if any. Blocks only when there is a mark to save.
    fn raise(&self, due: fn(&Clock) -> Option<Stamp>) -> Result<(), StorageError> {
        if due(&self.replica.clock()).is_none() {
            return Ok(());
        }
        let _one_by_one = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        // Another thread may have saved a high enough mark while this one waited for the lock.
        let mark = due(&self.replica.clock());
        if let Some(mark) = mark {
            save_clock(&*self.vault, mark)?;
            self.replica.clock().marked(mark);
        }
        Ok(())
    }
}

/// See the module's documentation. Cheap to clone.
#[derive(Clone)]
pub struct Committer {
    replica: Arc<Replica<AnyEngine>>,
    marker: Arc<Marker>,
    /// The queue of the committer's thread; `None` if the engine needs no sync.
    jobs: Option<mpsc::Sender<Job>>,
    space: Arc<SpaceGuard>,
    budget: Arc<Budget>,
    watchdog: Arc<DiskWatchdog>,
    slow_reads: Arc<SlowReads>,
    failed: watch::Sender<Option<String>>,
}

impl std::fmt::Debug for Committer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Committer").finish_non_exhaustive()
    }
}

impl Committer {
    /// Starts the committer's thread, if the engine needs one. If the engine fails, no write is acknowledged any more,
    /// and `failed` gets the reason. The process must then exit.
    pub fn start(
        replica: Arc<Replica<AnyEngine>>,
        vault: Arc<dyn Vault>,
        space: Arc<SpaceGuard>,
        failed: watch::Sender<Option<String>>,
    ) -> Result<Self, StorageError> {
        let marker = Arc::new(Marker { replica: replica.clone(), vault, saving: Mutex::default() });
        let (budget, watchdog) = (Budget::new(QUEUE_BYTES), Arc::new(DiskWatchdog::new()));
        let slow_reads = Arc::default();
        let mut committer =
            Committer { replica, marker, jobs: None, space, budget, watchdog, slow_reads, failed };
        if committer.replica.engine().needs_sync() {
            let (jobs, inbox) = mpsc::channel(QUEUE);
            let (release, released) = mpsc::unbounded_channel();
            tokio::spawn(deliver(released));
            let (marker, failed) = (committer.marker.clone(), committer.failed.clone());
            let (watchdog, space) = (committer.watchdog.clone(), committer.space.clone());
            // Mutants are planted per thread, and the committer runs in its own. So this thread reads the mutant for
            // it.
            let unsynced = planted(Mutant::AnsweredUnsynced);
            let commit = move || {
                let all = || commit_all(&marker, &space, &watchdog, inbox, &release, unsynced);
                let why = match catch_unwind(AssertUnwindSafe(all)) {
                    Ok(Ok(())) => return,
                    Ok(Err(error)) => error.to_string(),
                    Err(panic) => format!("the committer's thread panicked: {}", panic_message(&*panic)),
                };
                failed.send_replace(Some(why));
            };
            let thread = std::thread::Builder::new().name("committer".into()).spawn(commit);
            thread.map_err(|source| StorageError::Io {
                what: "starting the committer's thread".into(),
                source,
            })?;
            committer.jobs = Some(jobs);
        }
        Ok(committer)
    }

    /// The replica.
    pub fn replica(&self) -> &Arc<Replica<AnyEngine>> {
        &self.replica
    }

    /// Divides questions into groups that are asked together. While reads wait for the disk, each of them is alone.
    pub fn groups<T>(&self, Questions { mut reads, writes }: Questions<T>) -> Vec<(Vec<T>, Vec<Question>)> {
        let mut groups = Vec::new();
        let together = if self.slow_reads.expected() { 1 } else { READS_TOGETHER };
        while self.jobs.is_some() && reads.0.len() > together {
            let rest = reads.0.len() - together;
            groups.push((reads.0.split_off(rest), reads.1.split_off(rest)));
        }
        groups.push(reads);
        groups.push(writes);
        groups.retain(|(askers, _)| !askers.is_empty());
        groups
    }

    /// Asks the replica one question, or [a group](Committer::groups) of them. Calls `done` only if the answers have to
    /// wait.
    pub fn ask(&self, questions: Vec<Question>, done: impl FnOnce() -> Done) -> Asked {
        let writes = questions.iter().any(|question| question.ask.writes());
        // Pages are read by threads that may wait.
        let is_page = questions.iter().any(|question| matches!(question.ask, Ask::Page(_)));
        let is_slow = !writes && !is_page && self.slow_reads.expected();
        if self.jobs.is_none() || !(writes || is_slow) {
            return self.ask_here(questions, done);
        }
        // The epoch is checked before the questions are queued, because the other threads can't fetch a layout.
        let epoch = self.replica.layout().epoch;
        if questions.iter().any(|question| question.epoch > epoch) {
            return Asked::Behind(questions);
        }
        if writes {
            let bytes =
                |question: &Question| size_of::<Question>() + question.key.len() + value_bytes(question);
            let bytes = questions.iter().map(bytes).sum();
            return self.commit(bytes, questions.len(), done(), |asker| Job::Write(questions, asker));
        }
        let (committer, mut unused) = (self.clone(), Some(done()));
        self.slow_reads.run(move || {
            let asked = committer.ask_here(questions, || unused.take().unwrap_or_else(|| Box::new(drop)));
            if let (Asked::Now(answers), Some(done)) = (asked, unused) {
                done(answers);
            }
        });
        Asked::Later
    }

    /// Asks the replica on this thread, which may have to wait for the disk.
    fn ask_here(&self, questions: Vec<Question>, done: impl FnOnce() -> Done) -> Asked {
        if questions.iter().any(|question| question.ask.writes()) {
            self.space.look(&self.replica);
        }
        let begun = Instant::now();
        let handled = self.replica.handle(&questions);
        if self.jobs.is_some() && !questions.iter().any(|question| matches!(question.ask, Ask::Page(_))) {
            self.slow_reads.took(begun.elapsed() / questions.len().max(1) as u32);
        }
        let handled = match handled {
            Ok(handled) => handled,
            Err(error) => {
                if error.is_fatal() {
                    self.fail(&error);
                }
                return Asked::Now(silence(questions.len()));
            }
        };
        if handled.contains(&Handled::Behind) {
            return Asked::Behind(questions);
        }
        let waits = handled.iter().any(|handled| matches!(handled, Handled::AfterSync(_)));
        let answers: Vec<Answer> = handled.into_iter().map(answer_of).collect();
        if !waits {
            return Asked::Now(answers);
        }
        let bytes = |answer: &Answer| match answer {
            Answer::Record(Some(record)) => record.value.as_ref().map_or(0, Bytes::len),
            Answer::Page(page) => page.bytes(),
            _ => 0,
        };
        let bytes = answers.iter().map(bytes).sum();
        self.commit(bytes, answers.len(), done(), |asker| Job::Hold(answers, asker))
    }

    /// Queues a job for a number of questions. `bytes` is the size of its data. If the queue is full, nothing is done,
    /// and the job gets [`Answer::Silence`] after [`REFUSED_AFTER`].
    fn commit(&self, bytes: usize, questions: usize, done: Done, job: impl FnOnce(Asker) -> Job) -> Asked {
        let Some(jobs) = &self.jobs else { return Asked::Now(silence(questions)) };
        match (self.budget.hold(size_of::<Job>() + bytes), jobs.try_reserve()) {
            (Ok(_held), Ok(place)) => place.send(job(Asker { done, _held })),
            _ => drop(tokio::spawn(async move {
                tokio::time::sleep(REFUSED_AFTER).await;
                done(silence(questions));
            })),
        }
        Asked::Later
    }

    /// Detects a disk that hangs.
    pub(in crate::store) fn watchdog(&self) -> &DiskWatchdog {
        &self.watchdog
    }

    /// Reports that the engine failed. The process must then exit, because no answer of this node can be relied on.
    pub fn fail(&self, error: &StorageError) {
        self.failed.send_replace(Some(error.to_string()));
    }

    /// Saves a higher mark, if the clock has passed the last one. To be called before a new stamp leaves this node.
    pub async fn cover_clock(&self) -> Result<(), StorageError> {
        self.raise_mark(Clock::mark_due).await
    }

    /// Saves a higher mark early, so that no request has to wait for it.
    pub async fn cover_clock_ahead(&self, now_ms: u64) -> Result<(), StorageError> {
        self.replica.clock().observe(crate::core::record::clock::at_ms(now_ms));
        self.raise_mark(Clock::mark_soon).await
    }

    async fn raise_mark(&self, due: fn(&Clock) -> Option<Stamp>) -> Result<(), StorageError> {
        // Usually there is nothing to save, and no blocking thread is needed.
        if due(&self.replica.clock()).is_none() {
            return Ok(());
        }
        let marker = self.marker.clone();
        match tokio::task::spawn_blocking(move || marker.raise(due)).await {
            Ok(saved) => saved,
            Err(panic) => std::panic::resume_unwind(panic.into_panic()),
        }
    }
}

/// The committer's thread: takes a batch of jobs, applies it, syncs once, and releases the answers.
fn commit_all(
    marker: &Marker,
    space: &SpaceGuard,
    watchdog: &DiskWatchdog,
    mut inbox: mpsc::Receiver<Job>,
    release: &mpsc::UnboundedSender<Batch>,
    unsynced: bool,
) -> Result<(), StorageError> {
    let replica = &*marker.replica;
    let (mut questions, mut askers, mut held) = (Vec::new(), Vec::new(), Vec::new());
    let mut last_batch = 0;
    while let Some(first) = inbox.blocking_recv() {
        if last_batch >= MANY {
            std::thread::sleep(GATHER);
        }
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(job) = next.take() {
            match job {
                Job::Write(asked, asker) => {
                    bytes += asked.iter().map(value_bytes).sum::<usize>();
                    askers.push((asked.len(), asker));
                    questions.extend(asked);
                }
                Job::Hold(answers, asker) => held.push((answers, asker)),
            }
            if questions.len() + held.len() < MAX_BATCH && bytes < MAX_BATCH_BYTES {
                next = inbox.try_recv().ok();
            }
        }
        last_batch = questions.len();
        watchdog.begins();
        space.look(replica);
        let handled = replica.handle(&questions)?;
        questions.clear();
        if !unsynced {
            let begun = Instant::now();
            replica.sync()?;
            watchdog.synced(begun.elapsed());
        }
        marker.raise(Clock::mark_due)?;
        watchdog.ends();
        let mut answers = handled.into_iter().map(answer_of);
        let answered = askers.drain(..).map(|(count, asker)| (answers.by_ref().take(count).collect(), asker));
        let _node_gone = release.send(answered.chain(held.drain(..)).collect());
    }
    Ok(())
}

/// The answer of the replica, once it may be sent.
fn answer_of(handled: Handled) -> Answer {
    match handled {
        Handled::Now(answer) | Handled::AfterSync(answer) => answer,
        // Can't happen: the epoch was checked before, and epochs only grow. If it does, the coordinator retries.
        Handled::Behind => Answer::Silence,
    }
}

/// [`Answer::Silence`] for each question.
fn silence(questions: usize) -> Vec<Answer> {
    vec![Answer::Silence; questions]
}

/// Answers whose data became durable in the same sync.
type Batch = Vec<(Vec<Answer>, Asker)>;

/// Delivers the answers on the runtime's threads. The committer wakes the runtime once a batch, not once an answer, and
/// answers of one batch share network frames.
async fn deliver(mut released: mpsc::UnboundedReceiver<Batch>) {
    while let Some(batch) = released.recv().await {
        for (answers, asker) in batch {
            (asker.done)(answers);
        }
    }
}

/// The size of the value in a question.
pub(in crate::store) fn value_bytes(question: &Question) -> usize {
    question.ask.record().and_then(|record| record.value.as_ref()).map_or(0, Bytes::len)
}

/// The message of a panic.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::{Record, Version};
    use crate::core::request::question::Ask;
    use crate::core::ring::node::NodeId;
    use crate::core::testing::ring_of;
    use crate::location::state::NodeState;
    use crate::storage::engine::memory::MemoryEngine;
    use crate::storage::engine::simulated::SimulatedEngine;
    use crate::storage::vault::MemoryVault;
    use crate::store::commit::free_space::FreeSpace;
    use tokio::sync::oneshot;

    /// A vault whose first save waits until a second one has finished, or for 200 ms if none comes.
    struct Overtaken {
        vault: Arc<MemoryVault>,
        first: Mutex<Option<(std::sync::mpsc::Sender<()>, std::sync::mpsc::Receiver<()>)>>,
        second: Mutex<Option<std::sync::mpsc::Sender<()>>>,
    }

    impl Vault for Overtaken {
        fn load(&self, name: &str) -> Result<Option<Vec<u8>>, StorageError> {
            self.vault.load(name)
        }

        fn save(&self, name: &str, bytes: &[u8]) -> Result<(), StorageError> {
            let first = self.first.lock().unwrap().take();
            match first {
                Some((begun, overtaken)) => {
                    begun.send(()).unwrap();
                    // A correct second caller waits for this save, so this must not wait forever.
                    let _in_turn = overtaken.recv_timeout(Duration::from_millis(200));
                    self.vault.save(name, bytes)
                }
                None => {
                    self.vault.save(name, bytes)?;
                    let overtaken = self.second.lock().unwrap().take();
                    let _in_turn = overtaken.map(|overtaken| overtaken.send(()));
                    Ok(())
                }
            }
        }

        fn remove(&self, name: &str) -> Result<(), StorageError> {
            self.vault.remove(name)
        }
    }

    /// A committer that calls `bytes` for the free space before each batch. The call may hang or panic.
    fn committer(
        bytes: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> (Committer, watch::Receiver<Option<String>>) {
        let engine: AnyEngine = Arc::new(SimulatedEngine::new());
        let layout = Arc::new(ring_of(1, 1, 8));
        let replica = Arc::new(Replica::new(NodeId(1), engine, layout, Clock::resume(0)).unwrap());
        let free_space = FreeSpace { folder: None, bytes: Box::new(move || Ok(bytes())), reserve: 1 };
        let (failed, told) = watch::channel(None);
        let space = Arc::new(SpaceGuard::new(Some(free_space)));
        (Committer::start(replica, Arc::new(MemoryVault::new()), space, failed).unwrap(), told)
    }

    /// Writes a value of this size.
    fn write(committer: &Committer, hlc: u64, bytes: usize) -> oneshot::Receiver<Vec<Answer>> {
        let (done, answers) = oneshot::channel();
        let ask = Ask::Write(Record::value(Version { hlc, node: 1 }, vec![0; bytes]));
        let question = Question { epoch: committer.replica().layout().epoch, key: "k".into(), ask };
        let asked = committer.ask(vec![question], || Box::new(move |answers| _ = done.send(answers)));
        assert!(matches!(asked, Asked::Later));
        answers
    }

    #[tokio::test]
    async fn writes_beyond_the_queue_of_a_hanging_disk_are_refused() {
        let (go_on, hangs) = std::sync::mpsc::channel::<()>();
        let hangs = Mutex::new(hangs);
        let (committer, _) = committer(move || {
            let _until_dropped = hangs.lock().unwrap().recv();
            u64::MAX
        });
        let most = QUEUE_BYTES >> 20;
        let mut answers: Vec<_> = (1..=2 * most as u64).map(|hlc| write(&committer, hlc, 1 << 20)).collect();
        for refused in answers.split_off(most) {
            assert_eq!(refused.await, Ok(vec![Answer::Silence]));
        }
        assert!(committer.budget.hold(1 << 20).is_err());
        drop(go_on);
        // The last one doesn't fit either, because keys and jobs count as well.
        assert_eq!(answers.pop().unwrap().await, Ok(vec![Answer::Silence]));
        for (hlc, answer) in (1..).zip(answers) {
            assert_eq!(answer.await, Ok(vec![Answer::Accepted(Version { hlc, node: 1 })]));
        }
        let later = write(&committer, 1000, 1 << 20).await;
        let accepted = Answer::Accepted(Version { hlc: 1000, node: 1 });
        assert_eq!(later, Ok(vec![accepted]), "the queue has space again");
    }

    #[tokio::test]
    async fn a_panic_of_the_committer_stops_the_node() {
        let (committer, mut told) = committer(|| panic!("a mistake"));
        let _never_answered = write(&committer, 1, 1);
        let why = told.wait_for(Option::is_some).await.unwrap().clone().unwrap();
        assert_eq!(why, "the committer's thread panicked: a mistake");
    }

    #[test]
    fn the_higher_of_two_marks_saved_at_once_is_kept() {
        let vault = Arc::new(MemoryVault::new());
        let (begun, first_begun) = std::sync::mpsc::channel();
        let (overtake, overtaken) = std::sync::mpsc::channel();
        let slow = Overtaken {
            vault: vault.clone(),
            first: Mutex::new(Some((begun, overtaken))),
            second: Mutex::new(Some(overtake)),
        };
        let engine: AnyEngine = Arc::new(MemoryEngine::new());
        let layout = Arc::new(ring_of(1, 1, 8));
        let replica = Arc::new(Replica::new(NodeId(1), engine, layout, Clock::resume(0)).unwrap());
        let marker = Marker { replica: replica.clone(), vault: Arc::new(slow), saving: Mutex::default() };
        replica.clock().tick(1_000);
        std::thread::scope(|scope| {
            let lower = scope.spawn(|| marker.raise(Clock::mark_due).unwrap());
            first_begun.recv().unwrap();
            let told = replica.clock().tick(50_000).unwrap();
            marker.raise(Clock::mark_due).unwrap();
            lower.join().unwrap();
            assert!(replica.clock().mark_due().is_none());
            let saved = NodeState::open(vault).unwrap().clock_mark;
            assert!(Clock::resume(saved).tick(0) > Some(told), "a restart would repeat stamps");
        });
    }
}
