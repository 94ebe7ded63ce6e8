//! Group commit: writes that wait at the same time share one fsync.
//!
//! All writes of a node go through one thread, the committer. While the disk syncs one commit, the next one collects in
//! the queue. So commits grow with the load, and a single write never waits for others. The [`Backlog`] decides what each
//! commit has. An engine that keeps nothing on a disk needs no thread: its writes are done at once.
//!
//! While a backup has raised a [barrier](crate::core::replica::snapshots), writes wait here.

use crate::core::mutants::{Mutant, planted};
use crate::core::record::clock::{Clock, Stamp};
use crate::core::replica::backlog::{self, Backlog, Waiting};
use crate::core::replica::batch::{Batch, Kind, MOST_ITEMS};
use crate::core::replica::{Handled, Replica};
use crate::core::request::question::Answer;
use crate::core::ring::node::Moment;
use crate::location::state::save_clock;
use crate::storage::StorageError;
use crate::storage::engine::Engine;
use crate::storage::engine::batch::BatchEngine;
use crate::storage::memory_limit::COMMIT_QUEUE_BYTES;
use crate::storage::vault::Vault;
use crate::store::blocking;
use crate::store::commit::disk_watchdog::DiskWatchdog;
use crate::store::commit::free_space::SpaceGuard;
use crate::store::commit::slow_reads::SlowReads;
use crate::wire::budget::{Budget, Held};
use parking_lot::Mutex;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};

/// The most jobs in the committer's inbox, and in its backlog: writes, and answers that wait until they are durable.
/// Beyond that, questions get no answer, and their coordinators retry. Without a limit, a disk that hangs would fill the
/// memory.
const QUEUE: usize = 16_384;

/// When the queue is full, a question gets [`Answer::Silence`] after this time, and its coordinator retries. Without
/// the delay, the coordinator could send a megabyte again before there is space for it.
const REFUSED_AFTER: Duration = Duration::from_millis(200);

/// The most writes in one commit. It is large enough that all writes which a node has in flight share an fsync, and
/// small enough that the first does not wait long for the last.
const MAX_COMMIT: usize = 1024;

/// After a commit of this size, the committer waits for [`GATHER`] before it takes the next one. With so many clients,
/// fewer and larger commits save more time than the wait costs. After smaller commits it does not wait.
const MANY: usize = 8;

/// How long the committer lets a large commit grow. It is about the time of an fsync on a fast disk.
const GATHER: Duration = Duration::from_micros(200);

/// How often a write that waits behind a barrier looks whether that is lifted.
const BARRIER_LOOK: Duration = Duration::from_millis(1);

/// The most reads from a disk in one group. All of them wait if one has to.
const READS_TOGETHER: usize = 16;

/// About the most bytes of values that a thread of the runtime reads or writes before other tasks may run.
pub(in crate::store) const BYTES_AT_ONCE: usize = 256 << 10;

/// The engine of a running node.
pub type AnyEngine = Arc<dyn BatchEngine>;

/// Receives answers that had to wait, and the position of their first question. It is called once for each part of a
/// batch that was divided. When it is dropped, the remaining questions get no answer.
pub type Done = Box<dyn FnMut(usize, Vec<Answer>) + Send>;

/// Questions of a batch that are asked together. The numbers tell groups of the same kind apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Group {
    /// All its writes.
    Writes,
    /// Some of its reads.
    Reads(usize),
    /// One page, which is for [`Committer::ask_here`] on a thread that may wait.
    Page(usize),
}

enum Job {
    /// Carry out writes that have arrived then, and answer when they are durable.
    Write(Batch, Moment, Asker),
    /// Send these answers after the next sync, because they show data that is not durable yet.
    Hold(Vec<Answer>, Asker),
}

/// Where the answers to a job go.
struct Asker {
    done: Done,
    /// The job's share of [`COMMIT_QUEUE_BYTES`].
    held: Held,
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
        let _one_by_one = self.saving.lock();
        // Another thread may have saved a high enough mark while this one waited for the lock.
        let mark = due(&self.replica.clock());
        if let Some(mark) = mark {
            save_clock(&*self.vault, mark)?;
            self.replica.clock().marked(mark);
        }
        Ok(())
    }

    fn lower(&self) -> Result<(), StorageError> {
        let _one_by_one = self.saving.lock();
        let mark = self.replica.clock().lower_mark();
        save_clock(&*self.vault, mark)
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
    /// The start of the steady clock by which barriers and snapshots run out.
    started: tokio::time::Instant,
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
        let (budget, watchdog) = (Budget::new(COMMIT_QUEUE_BYTES), Arc::new(DiskWatchdog::new()));
        let (slow_reads, started) = (Arc::default(), tokio::time::Instant::now());
        let mut committer =
            Committer { replica, marker, jobs: None, space, budget, watchdog, slow_reads, started, failed };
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
                let all = || commit_all(&marker, &space, &watchdog, inbox, &release, started, unsynced);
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

    /// Divides a batch into groups that are asked together. While reads wait for the disk, each of them is alone.
    pub fn groups<T>(&self, batch: Batch, tags: Vec<T>) -> Vec<(Group, Batch, Vec<T>)> {
        let together = match self.jobs {
            Some(_) if self.slow_reads.expected() => 1,
            Some(_) => READS_TOGETHER,
            None => MOST_ITEMS,
        };
        if !batch.has(|kind| !kind.writes()) {
            return vec![(Group::Writes, batch, tags)];
        }
        if batch.count() <= together && !batch.has(|kind| kind.writes() || kind == Kind::Page) {
            return vec![(Group::Reads(0), batch, tags)];
        }
        let mut reads = 0;
        batch.split(tags, |item| {
            reads += usize::from(!item.kind.writes());
            match item.kind {
                Kind::Write | Kind::WriteBack | Kind::Prepare => Group::Writes,
                Kind::Read | Kind::Version => Group::Reads((reads - 1) / together),
                Kind::Page => Group::Page(reads),
            }
        })
    }

    /// Asks the replica a [group](Committer::groups) of writes or of reads, but on this thread only up to
    /// `BYTES_AT_ONCE`. Returns the answers to the first questions, unless they have to wait. Only then it calls
    /// `done`, with their number. The caller asks the other questions again.
    pub fn ask(&self, batch: Batch, done: impl FnOnce(usize) -> Done) -> Option<Vec<Answer>> {
        let count = batch.count();
        match (&self.jobs, batch.writes()) {
            (Some(_), true) => {
                self.commit(batch.bytes(), count, done(count), |asker| Job::Write(batch, self.now(), asker))
            }
            (Some(_), false) if self.slow_reads.expected() => {
                let (committer, mut unused) = (self.clone(), Some(done(count)));
                self.slow_reads.run(move || {
                    let answers = committer
                        .read_timed(batch, None, |_| unused.take().unwrap_or_else(|| Box::new(|_, _| ())));
                    answers.zip(unused).into_iter().for_each(|(answers, mut done)| done(0, answers));
                });
                None
            }
            (Some(_), false) => self.read_timed(batch, Some(BYTES_AT_ONCE), done),
            (None, true) if stands(self.replica.barrier_until(), &self.replica, self.started) => {
                let Ok(held) = self.budget.hold(batch.bytes()) else { return Some(silence(count)) };
                let (committer, mut done) = (self.clone(), done(count));
                tokio::spawn(async move {
                    committer.pass_barrier().await;
                    committer.space.look(&committer.replica);
                    done(0, committer.ask_here(batch, None, |_| Box::new(|_, _| ())).unwrap_or_default());
                    drop(held);
                });
                None
            }
            (None, writes) => {
                if writes {
                    self.space.look(&self.replica);
                }
                self.ask_here(batch, Some(BYTES_AT_ONCE), done)
            }
        }
    }

    /// The steady clock of barriers and snapshots.
    pub(in crate::store) fn now(&self) -> Moment {
        self.started.elapsed()
    }

    /// Waits for the barrier, if one is raised.
    pub(in crate::store) async fn pass_barrier(&self) {
        let barrier = self.replica.barrier_until();
        while stands(barrier, &self.replica, self.started) {
            tokio::time::sleep(BARRIER_LOOK).await;
        }
    }

    fn read_timed(
        &self,
        batch: Batch,
        bytes: Option<usize>,
        done: impl FnOnce(usize) -> Done,
    ) -> Option<Vec<Answer>> {
        let (begun, count) = (Instant::now(), batch.count());
        let answers = self.ask_here(batch, bytes, done);
        self.slow_reads.took(begun.elapsed() / answers.as_ref().map_or(count, Vec::len) as u32);
        answers
    }

    /// Like [`Committer::ask`], but always on this thread, which may have to wait for the disk. `bytes` limits the
    /// values that it reads.
    pub fn ask_here(
        &self,
        batch: Batch,
        bytes: Option<usize>,
        done: impl FnOnce(usize) -> Done,
    ) -> Option<Vec<Answer>> {
        let count = batch.count();
        let handled = match self.replica.answer_within(&[batch], bytes) {
            Ok(handled) => handled,
            Err(error) => {
                if error.is_fatal() {
                    self.fail(&error);
                }
                return Some(silence(count));
            }
        };
        let waits = handled.iter().any(|handled| matches!(handled, Handled::AfterSync(_)));
        let answers: Vec<Answer> = handled.into_iter().map(Answer::from).collect();
        if !waits {
            return Some(answers);
        }
        let bytes = answers.iter().map(Answer::bytes).sum();
        self.commit(bytes, answers.len(), done(answers.len()), |asker| Job::Hold(answers, asker))
    }

    /// Queues a job for a number of questions. `bytes` is the size of its data. If the queue is full, nothing is done,
    /// and the job gets [`Answer::Silence`] after [`REFUSED_AFTER`].
    fn commit(
        &self,
        bytes: usize,
        questions: usize,
        mut done: Done,
        job: impl FnOnce(Asker) -> Job,
    ) -> Option<Vec<Answer>> {
        let Some(jobs) = &self.jobs else { return Some(silence(questions)) };
        match (self.budget.hold(questions * size_of::<Handled>() + bytes), jobs.try_reserve()) {
            (Ok(held), Ok(place)) => place.send(job(Asker { done, held })),
            _ => drop(tokio::spawn(async move {
                tokio::time::sleep(REFUSED_AFTER).await;
                done(0, silence(questions));
            })),
        }
        None
    }

    /// Runs `write` under the watchdog, and checks the free space. Blocks.
    pub(in crate::store) fn write(
        &self,
        write: impl FnOnce() -> Result<(), Arc<StorageError>>,
    ) -> Result<(), Arc<StorageError>> {
        self.watchdog.begins();
        write()?;
        self.watchdog.ends();
        self.space.look(&self.replica);
        Ok(())
    }

    /// The same, but it also makes the engine durable.
    pub(in crate::store) fn sync(
        &self,
        write: impl FnOnce() -> Result<(), Arc<StorageError>>,
    ) -> Result<(), Arc<StorageError>> {
        self.write(|| {
            write()?;
            let begun = Instant::now();
            self.replica.sync()?;
            self.watchdog.synced(begun.elapsed());
            Ok(())
        })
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

    /// Saves the [lowest mark](Clock::lower_mark) that is safe, because the node stops. Blocks.
    pub(in crate::store) fn lower_mark(&self) -> Result<(), StorageError> {
        self.marker.lower()
    }

    async fn raise_mark(&self, due: fn(&Clock) -> Option<Stamp>) -> Result<(), StorageError> {
        // Usually there is nothing to save, and no blocking thread is needed.
        if due(&self.replica.clock()).is_none() {
            return Ok(());
        }
        let marker = self.marker.clone();
        blocking::run(move || marker.raise(due)).await
    }
}

/// The committer's thread: takes the jobs that wait, applies them, syncs once, and releases the answers.
fn commit_all(
    marker: &Marker,
    space: &SpaceGuard,
    watchdog: &DiskWatchdog,
    mut inbox: mpsc::Receiver<Job>,
    release: &mpsc::UnboundedSender<Synced>,
    started: tokio::time::Instant,
    unsynced: bool,
) -> Result<(), StorageError> {
    let replica = &*marker.replica;
    let (mut backlog, mut held, mut last_writes) = (Backlog::new(MAX_COMMIT), Vec::new(), 0);
    loop {
        let mut first = None;
        if backlog.waiting() == 0 {
            let Some(job) = inbox.blocking_recv() else { return Ok(()) };
            first = Some(job);
        }
        if last_writes >= MANY {
            std::thread::sleep(GATHER);
        }
        // Finding the size of a batch may read from the disk.
        watchdog.begins();
        let arrived = first.into_iter().chain(std::iter::from_fn(|| inbox.try_recv().ok()));
        for job in arrived.take(QUEUE.saturating_sub(backlog.waiting())) {
            match job {
                Job::Write(batch, arrived, asker) => enqueue(batch, arrived, asker, replica, &mut backlog),
                Job::Hold(answers, asker) => held.push((answers, asker)),
            }
        }
        let (batches, askers): (Vec<_>, Vec<_>) = backlog.begin_commit(started.elapsed()).into_iter().unzip();
        last_writes = batches.iter().map(Batch::count).sum();
        space.look(replica);
        let barrier = replica.barrier_until().filter(|_| !batches.is_empty());
        while stands(barrier, replica, started) {
            std::thread::sleep(BARRIER_LOOK);
        }
        let handled = replica.answer(&batches)?;
        drop(batches);
        if !unsynced {
            let begun = Instant::now();
            replica.sync()?;
            watchdog.synced(begun.elapsed());
        }
        marker.raise(Clock::mark_due)?;
        watchdog.ends();
        backlog.end_commit(started.elapsed());
        let mut answers = handled.into_iter().map(Answer::from);
        let answered =
            askers.into_iter().map(|(count, asker)| (answers.by_ref().take(count).collect(), asker));
        let _node_gone = release.send(answered.chain(held.drain(..)).collect());
    }
}

/// Adds a batch to the backlog, with the number of its answers and their asker. A large one is divided into single
/// writes, and each is answered alone. Otherwise the small writes of other clients would wait for the large ones.
fn enqueue(
    batch: Batch,
    arrived: Moment,
    asker: Asker,
    replica: &Replica<AnyEngine>,
    backlog: &mut Backlog<(Batch, (usize, Asker))>,
) {
    let (writes, bytes) = (batch.count(), replica.bytes_to_store(&batch));
    if writes == 1 || bytes < backlog::LARGE {
        let locks = batch.has(|kind| kind == Kind::Prepare);
        return backlog.push(Waiting { job: (batch, (writes, asker)), writes, bytes, locks, arrived });
    }
    let (nothing, mut numbers) = (asker.held.empty(), 0..);
    let all = Arc::new(Mutex::new(asker));
    for (at, (_, write, _)) in batch.split(vec![(); writes], |_| numbers.next()).into_iter().enumerate() {
        let all = all.clone();
        let done = Box::new(move |_, answers| (all.lock().done)(at, answers));
        enqueue(write, arrived, Asker { done, held: nothing.empty() }, replica, backlog);
    }
}

/// Whether the barrier that a write has met still stands. No write waits for a second one.
fn stands(barrier: Option<Moment>, replica: &Replica<AnyEngine>, started: tokio::time::Instant) -> bool {
    barrier.is_some_and(|until| started.elapsed() < until && replica.barrier_until() == barrier)
}

/// [`Answer::Silence`] for each question.
fn silence(questions: usize) -> Vec<Answer> {
    vec![Answer::Silence; questions]
}

/// Answers whose data became durable in the same sync.
type Synced = Vec<(Vec<Answer>, Asker)>;

/// Delivers the answers on the runtime's threads. The committer wakes the runtime once a commit, not once an answer,
/// and answers of one commit share network frames.
async fn deliver(mut released: mpsc::UnboundedReceiver<Synced>) {
    while let Some(synced) = released.recv().await {
        for (answers, mut asker) in synced {
            (asker.done)(0, answers);
        }
    }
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
    use crate::core::replica::batch::Questions;
    use crate::core::request::question::{Ask, Question};
    use crate::core::ring::node::NodeId;
    use crate::core::ring::token::Token;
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
            let first = self.first.lock().take();
            match first {
                Some((begun, overtaken)) => {
                    begun.send(()).unwrap();
                    // A correct second caller waits for this save, so this must not wait forever.
                    let _in_turn = overtaken.recv_timeout(Duration::from_millis(200));
                    self.vault.save(name, bytes)
                }
                None => {
                    self.vault.save(name, bytes)?;
                    let overtaken = self.second.lock().take();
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
        let mut done = Some(done);
        let ask = Ask::Write(Record::value(Version { hlc, node: 1 }, vec![0; bytes]).into());
        let question = Question::new(committer.replica().layout().epoch, "k", ask);
        let done = Box::new(move |_, answers| _ = done.take().unwrap().send(answers));
        assert_eq!(committer.ask(Batch::from(&question), |_| done), None);
        answers
    }

    #[tokio::test]
    async fn writes_beyond_the_queue_of_a_hanging_disk_are_refused() {
        let (go_on, hangs) = std::sync::mpsc::channel::<()>();
        let hangs = Mutex::new(hangs);
        let (committer, _) = committer(move || {
            let _until_dropped = hangs.lock().recv();
            u64::MAX
        });
        let most = COMMIT_QUEUE_BYTES >> 20;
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
    async fn a_small_write_is_answered_before_the_lock_of_a_large_value_in_its_batch() {
        let (committer, _) = committer(|| u64::MAX);
        write(&committer, 1, backlog::LARGE).await.unwrap();
        let (epoch, lock) = (committer.replica().layout().epoch, Ask::Prepare(Version { hlc: 2, node: 1 }));
        let mut questions = Questions::default();
        for key in [&b"k"[..], b"l"] {
            questions.push((), epoch, (key, Token::of(key)), (&lock, &[]), None);
        }
        let (batch, _) = questions.into_batches().into_iter().next().unwrap();
        let (done, answered) = std::sync::mpsc::channel();
        let held = committer.budget.hold(1).unwrap();
        let asker = Asker { done: Box::new(move |at, _| _ = done.send(at)), held };
        let mut backlog = Backlog::new(MAX_COMMIT);
        enqueue(batch, Moment::ZERO, asker, committer.replica(), &mut backlog);
        let answer = |(_, (_, mut asker)): (Batch, (usize, Asker))| {
            (asker.done)(0, silence(1));
            answered.try_recv().unwrap()
        };
        assert_eq!(backlog.begin_commit(Moment::ZERO).into_iter().map(answer).collect::<Vec<_>>(), [1, 0]);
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
