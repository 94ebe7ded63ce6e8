//! Backups: a tool on each node saves the ring again and again, into a folder that outlives crashes.
//!
//! The moment of a backup is that of its first request to lift a barrier. The simulator notes what the checkers know
//! then, as if the power were cut. Each state of a folder that a restore would accept must be possible after that cut:
//!
//! 1. A plain key has a record that was written before, and none older than what was committed.
//! 2. The deals until then have [one order](crate::serial) that ends with the accounts of the backup.
//!
//! In half of the runs, the clocks are days ahead during some backups, and a second ring takes the address of the
//! tool's node now and then. Neither may leave a trace in later backups. After the run, some backups are
//! [restored](restores).
//!
//! A forced removal may lose acknowledged writes, so the backups of such a run are not checked.

mod restores;

use crate::counts::Kind;
use crate::env::{Env, Index, MS, Packet, SECOND};
use crate::node::Process;
use crate::serial::{self, KEYS};
use crate::transactions::{account, check_order, value};
use crate::upkeep::Shell;
use bytes::Bytes;
use check::rng::Rng;
use futures_channel::oneshot;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use thrifty_core::backup::restore::Origin;
use thrifty_core::backup::{self, Fallback, Refused, Snapshots, Source, Summary};
use thrifty_core::record::Record;
use thrifty_core::record::clock::Clock;
use thrifty_core::replica::engine::StorageError;
use thrifty_core::replica::engine::memory::MemoryEngine;
use thrifty_core::replica::snapshots::{Priority, SnapshotAnswer, SnapshotAsk, SnapshotId};
use thrifty_core::replica::{Refusal, Replica};
use thrifty_core::ring::layout::{Layout, Phase};
use thrifty_core::ring::node::{Moment, NodeId, RingId};
use thrifty_core::testing::ring_of;
use thrifty_core::upkeep;

/// How far the clocks are ahead during some backups: two days.
const FAST_MS: u64 = 2 * 86_400_000;

/// How many backups of a run are restored.
const RESTORED: usize = 20;

/// The values of a part, and its summary.
#[derive(Clone, Default)]
struct Part {
    values: BTreeMap<Bytes, Record>,
    summary: Option<Summary>,
}

/// The folder of one tool.
#[derive(Default)]
pub(crate) struct Folder {
    /// The newest of each part, also if its backup was interrupted.
    parts: BTreeMap<usize, Part>,
    /// The ring of its last backup.
    ring: Option<RingId>,
}

/// What the checkers knew at the moment of a backup.
#[derive(Clone)]
struct Known {
    time: u64,
    /// What a right clock showed.
    true_ms: u64,
    /// What each plain key may have.
    possible: Vec<(Bytes, Vec<Option<Record>>)>,
    deals: Vec<serial::Operation>,
}

/// A folder as a restore would have found it.
struct Published {
    known: Known,
    values: BTreeMap<Bytes, Record>,
    /// No node has shown a value as expired that lasts longer.
    latest_ms: u64,
    origin: Origin,
}

/// The backups of a run.
#[derive(Default)]
pub(crate) struct Backups {
    /// The last moment of each node's tool.
    moments: BTreeMap<Index, Known>,
    published: Vec<Published>,
    /// The source of [`Mishaps`], and whether this run has any. It is separate, so that runs without them stay the
    /// same.
    luck: Option<(Rng, bool)>,
}

/// What goes wrong around one backup.
#[derive(Clone, Copy, Default)]
struct Mishaps {
    /// How far the ring's time is ahead.
    ahead_ms: u64,
    /// Whether the clock of the tool is ahead, too.
    is_tool_ahead: bool,
    /// Whether the tool finds the second ring when it starts.
    finds_second_ring: bool,
    /// Whether the second ring answers its first request for snapshots.
    meets_second_ring: bool,
}

impl Mishaps {
    fn draw(env: &mut Env) -> Self {
        let mut first = Rng::new(env.rng.clone().next());
        let (rng, has_any) =
            backups(env).luck.get_or_insert_with(|| (Rng::new(first.next()), first.chance(500)));
        let mut happens = |permille| *has_any && rng.chance(permille);
        Mishaps {
            ahead_ms: if happens(150) { FAST_MS } else { 0 },
            is_tool_ahead: happens(500),
            finds_second_ring: happens(50),
            meets_second_ring: happens(50),
        }
    }
}

/// An empty ring of one node. No node or ring of a run has its ids.
fn second_ring() -> Layout {
    Layout { ring: RingId(u128::MAX), ..ring_of(1, 1, 4) }
}

impl Backups {
    /// After the run: checks the rules.
    pub(crate) fn check(self) -> Result<(), String> {
        if let Some((mut rng, _)) = self.luck {
            for pair in self.published.windows(2).step_by(self.published.len() / RESTORED + 1) {
                restores::check_one(&pair[1], &mut rng)?;
                restores::check_two(&pair[0], &pair[1])?;
                restores::check_plain(&pair[0], &pair[1])?;
            }
        }
        for Published { known: Known { time, possible, mut deals, .. }, values, latest_ms, .. } in
            self.published
        {
            for (key, possible) in possible {
                let saved = values.get(&key);
                let fits = |record: &Option<Record>| match (saved, record) {
                    (Some(saved), Some(record)) if saved.is_lost() => saved.version == record.version,
                    (Some(saved), record) => Some(saved) == record.as_ref(),
                    (None, record) => {
                        record.as_ref().is_none_or(|record| record.visible(latest_ms).is_none())
                    }
                };
                if !possible.iter().any(fits) {
                    return Err(format!(
                        "the backup of {time} has {key:?} as {saved:?}, not one of {possible:?}"
                    ));
                }
            }
            let saved = (0..KEYS).map(|at| (at, values.get(&account(at))));
            let whole = saved.filter(|(_, record)| !record.is_some_and(Record::is_lost));
            let reads: serial::Values = whole.map(|(at, record)| (at, value(record))).collect();
            let (begun, ended, writes) = (time, Some(time + 1), Vec::new());
            deals.push(serial::Operation { begun, ended, took_effect: true, reads: reads.clone(), writes });
            check_order(deals)
                .map_err(|why| format!("with the backup of {time}, which has {reads:?}, {why}"))?;
        }
        Ok(())
    }
}

fn backups(env: &mut Env) -> &mut Backups {
    env.backups.as_mut().expect("this run has backups")
}

/// The tool of one node. That node also takes the snapshots for it.
struct Tool {
    shell: Arc<Shell>,
    folder: Arc<Mutex<Folder>>,
    /// Whether the next request to lift a barrier is the first one of its attempt.
    awaits_moment: AtomicBool,
    /// The id for the snapshots of its present attempt.
    attempt: AtomicU64,
    mishaps: Mishaps,
    /// Whether the second ring answers the next request for snapshots.
    meets_second_ring: AtomicBool,
    /// Snapshots that it gets instead of new ones, as in a ring without writes.
    unchanged: Mutex<Option<Snapshots>>,
    /// The node of the second ring.
    stranger: Arc<Replica<MemoryEngine>>,
}

/// Takes backups until the faults end.
pub(crate) async fn run(shell: Arc<Shell>, folder: Arc<Mutex<Folder>>) {
    use upkeep::Driver;
    let stranger = Replica::new(NodeId(1), MemoryEngine::new(), Arc::new(second_ring()), Clock::resume(0));
    let stranger = Arc::new(stranger.expect("an engine in memory doesn't fail"));
    loop {
        let (done, chosen) = oneshot::channel();
        shell.queue(|_, env| {
            let longest = env.rng.pick(&[20 * MS, 300 * MS, 4 * SECOND]);
            // A ring that lives for days would have too many.
            let pause = env.rng.below(longest).max(env.plan.duration / 500);
            let _dropped = done.send((!env.healed).then(|| (pause, env.fresh(), Mishaps::draw(env))));
        });
        let Ok(Some((pause, number, mishaps))) = chosen.await else { return };
        shell.sleep_until(shell.now() + Moment::from_micros(pause)).await;
        let tool = Tool {
            shell: shell.clone(),
            folder: folder.clone(),
            awaits_moment: AtomicBool::new(false),
            attempt: AtomicU64::new(number << 32),
            mishaps,
            unchanged: Mutex::default(),
            meets_second_ring: AtomicBool::new(mishaps.meets_second_ring),
            stranger: stranger.clone(),
        };
        // The tool's node is always among its peers.
        let own = shell.replica().layout();
        let found = if mishaps.finds_second_ring { stranger.layout() } else { own.clone() };
        tool.meets_second_ring.fetch_or(mishaps.finds_second_ring, Ordering::Relaxed);
        let saved = tool.folder().ring;
        if !saved.map_or(backup::may_begin(&found, own.ring), |saved| backup::may_replace(&found, saved)) {
            shell.count(Kind::FolderRefused, 1);
            continue;
        }
        let ran = backup::run(&tool, &tool, found.ring, Fallback::Fail).await;
        let Ok(Some(Snapshots { layout, ids, time_ms, step_ms })) = ran else { continue };
        tool.shell.count(Kind::BackedUpAhead, (mishaps.ahead_ms > 0).into());
        tool.shell.count(Kind::BackedUp, 1);
        tool.shell.count(Kind::BackedUpInTransition, (layout.phase != Phase::Stable).into());
        tool.shell.count(Kind::BackedUpWithoutAll, (ids.len() < layout.members.len()).into());
        if mishaps.ahead_ms > 0 {
            // The clocks are corrected. The clients would change nearly every part before new snapshots are taken.
            let unchanged =
                Mutex::new(Some(Snapshots { layout, ids, step_ms, time_ms: time_ms - mishaps.ahead_ms }));
            let tool = Tool { mishaps: Mishaps::default(), unchanged, ..tool };
            let _may_fail = backup::run(&tool, &tool, found.ring, Fallback::Fail).await;
        }
    }
}

impl Tool {
    fn folder(&self) -> MutexGuard<'_, Folder> {
        self.folder.lock().expect("one thread uses it")
    }
}

impl backup::Driver for Tool {
    fn now(&self) -> Moment {
        upkeep::Driver::now(&*self.shell)
    }

    async fn sleep_until(&self, moment: Moment) {
        upkeep::Driver::sleep_until(&*self.shell, moment).await;
    }

    async fn ask(&self, node: NodeId, ask: SnapshotAsk) -> Result<SnapshotAnswer, Refused> {
        // The next backup reads these snapshots again.
        if matches!(ask, SnapshotAsk::Drop(_)) && self.mishaps.ahead_ms > 0 {
            return Ok(SnapshotAnswer::Done);
        }
        if node == self.stranger.id() {
            let answer = self.stranger.answer_backup(&ask, SnapshotId(0), Default::default(), self.now());
            return answer.map_err(|why| Refused::ForNow(why.to_string()));
        }
        if matches!(ask, SnapshotAsk::Lift(_)) && self.awaits_moment.swap(false, Ordering::Relaxed) {
            self.shell.queue(Process::note_moment);
        }
        // Each attempt begins with pings.
        let fresh = SnapshotId(self.attempt.fetch_add((ask == SnapshotAsk::Ping).into(), Ordering::Relaxed));
        match self.shell.call(node, move |ask_id| Packet::Snapshot { ask_id, ask, fresh }).await {
            Ok(Packet::OfSnapshot { answer, .. }) => answer,
            _ => Err(Refused::ForNow("no reply".into())),
        }
    }
}

impl backup::Nodes for Tool {
    fn page_bytes(&self) -> usize {
        upkeep::Driver::settings(&*self.shell).page_bytes
    }

    async fn take(&self) -> Result<Snapshots, Refused> {
        use upkeep::Driver;
        let unchanged = self.unchanged.lock().expect("one thread uses it").take();
        if let Some(snapshots) = unchanged {
            return Ok(snapshots);
        }
        let is_stranger = self.meets_second_ring.swap(false, Ordering::Relaxed);
        self.shell.count(Kind::SecondRingAnswered, is_stranger.into());
        let layout = if is_stranger { self.stranger.layout() } else { self.shell.replica().layout() };
        let time_ms = self.shell.time_ms() + self.mishaps.ahead_ms;
        self.awaits_moment.store(true, Ordering::Relaxed);
        let ids = backup::take(self, &layout, Priority::Admin).await?;
        Ok(Snapshots { layout, time_ms, step_ms: 0, ids })
    }
}

impl backup::Tool for Tool {
    type Writer = (usize, Part);
    type Error = !;

    fn begins_again(&self, _: &Refused) {
        self.shell.count(Kind::BackupBegunAgain, 1);
    }

    fn reuse(&self, part: usize, is_current: impl Fn(&Summary) -> bool) -> bool {
        let is_same =
            self.folder().parts.get(&part).and_then(|it| it.summary.as_ref()).is_some_and(is_current);
        self.shell.count(Kind::PartReused, is_same.into());
        is_same
    }

    fn begin(&self, part: usize) -> (usize, Part) {
        (part, Part::default())
    }

    fn add(&self, (_, part): &mut (usize, Part), key: Bytes, record: Record) -> Result<(), !> {
        assert!(!record.is_intent() && part.values.insert(key, record).is_none());
        Ok(())
    }

    fn end(&self, (number, part): (usize, Part), summary: Option<Summary>) -> Result<(), !> {
        self.folder().parts.insert(number, Part { summary, ..part });
        Ok(())
    }

    fn publish(&self, &Source { ref layout, time_ms, .. }: &Source) -> Result<(), !> {
        let Folder { parts, ring } = &mut *self.folder();
        assert!(layout.ring != self.stranger.layout().ring, "the folder gets a backup of the second ring");
        *ring = Some(layout.ring);
        let mut all = parts.values().flat_map(|part| part.values.values());
        assert!(all.all(|it| it.visible(time_ms).is_some()), "a backup has an expired value");
        // A restore refuses a folder that lacks a part.
        if parts.len() == backup::parts(layout.segments) {
            let values = BTreeMap::from_iter(parts.values().flat_map(|part| part.values.clone()));
            let (rings, mishaps) = (vec![layout.ring], self.mishaps);
            self.shell.queue(move |process, env| {
                env.note(|| format!("{} publishes a backup: {values:?}", process.index));
                let latest_ms = env.checker.latest_shown_ms.max(time_ms);
                let known = backups(env).moments[&process.index].clone();
                let tool_ms = Some(known.true_ms + if mishaps.is_tool_ahead { mishaps.ahead_ms } else { 0 });
                let newest = values.values().map(|record| record.version.hlc).max().unwrap_or(0);
                let origin = Origin { rings, as_of_ms: time_ms, tool_ms, newest, restores: None };
                backups(env).published.push(Published { known, values, latest_ms, origin });
            });
        }
        Ok(())
    }

    async fn scan(&self, _: &Refused) -> Result<Source, !> {
        unreachable!("these backups are of one moment")
    }
}

impl Process {
    fn note_moment(&mut self, env: &mut Env) {
        let time = env.checker.time();
        env.note(|| format!("{} has the moment of a backup at {time}", self.index));
        let keys = env.plan.keys.iter().enumerate();
        let possible = keys.map(|(key, name)| (name.clone(), env.checker.possible(key))).collect();
        let known = Known { time, true_ms: env.wall_ms(0), possible, deals: env.deals.so_far() };
        backups(env).moments.insert(self.index, known);
    }

    /// Answers a backup.
    pub(crate) fn serve_backup(
        &mut self,
        from: Index,
        ask_id: u64,
        ask: &SnapshotAsk,
        fresh: SnapshotId,
        env: &mut Env,
    ) {
        if self.replica.is_full() {
            self.replica.drop_large_snapshots();
        }
        let round_trip = self.topology.as_ref().map(|it| it.round_trip()).unwrap_or_default();
        let answer = self.replica.answer_backup(ask, fresh, round_trip, env.moment());
        let is_read = matches!(ask, SnapshotAsk::Digests(..) | SnapshotAsk::Page(..));
        let answer = answer.map_err(|why| match why {
            Refusal::Storage(StorageError::NoSnapshot { .. }) if is_read => Refused::ForGood(why.to_string()),
            _ => Refused::ForNow(why.to_string()),
        });
        env.note(|| format!("{} answers {from} #{ask_id}: {answer:?}", self.index));
        env.send(self.index, from, Packet::OfSnapshot { ask_id, answer });
        if self.replica.pauses_writes(env.moment()) {
            env.count(Kind::Barrier);
        }
    }
}
