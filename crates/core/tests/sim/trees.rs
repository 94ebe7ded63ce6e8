//! Large collections: clients change, read, delete, overwrite, expire and rename hashes with tiny pages, while nodes
//! sweep.
//!
//! Clients, programs and sweeps are futures inside a node, so a crash ends them anywhere. They run the code of
//! [`thrifty_core::tree`], and each call of its driver is a request to the node's coordinator. These rules must hold:
//!
//! 1. All requests have [one order](crate::serial). Each root counts as a value of its own.
//! 2. A root that a successful request has found or written has exactly its members. Each of its pages was stored, and
//!    no sweep had deleted one when the request began.
//! 3. A reader that misses a page finds another root when it reads the key again. No sweep reports damage.
//! 4. In the end, the ring has only the anchors of its roots and the pages that these reach. After the keys are
//!    deleted, it has none.
//!
//! A forced removal may lose pages, so only the last sentence holds after it.
//!
//! | module | what it has |
//! | --- | --- |
//! | `driver` | the requests that trees and sweeps make |
//! | `commands` | the clients, and the programs that they run |
//! | `ledger` | what has happened, and the first three rules |
//! | `scenes` | a scripted race for each planted bug |

mod commands;
mod driver;
mod ledger;
mod scenes;

use crate::cluster::Cluster;
use crate::env::{Index, MS, Micros, SECOND, index_of};
use crate::faults::{Plan, Theme};
use crate::serial::KEYS;
use crate::upkeep::Shell;
use bytes::Bytes;
use check::rng::Rng;
use commands::Command;
use driver::Node;
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use ledger::Ledger;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use thrifty_core::record::Record;
use thrifty_core::tree::sweep::{Pace, Sweeper};
use thrifty_core::tree::{Collection, TreeId};

/// Only the values of this key expire. Like a restore, clients build collections there and rename them.
const EXPIRING: usize = KEYS - 1;

/// A pace at which the fallbacks find whatever the list of work has missed.
const THOROUGH: Pace = Pace { grace: 1, new_tree: 1, longest_change: 1, search: 3, audit: 3 };

/// A pace at which only the list of work finds garbage, after the search at the start.
const BY_CLUES: Pace = Pace { search: 1 << 40, audit: 1 << 40, ..THOROUGH };

/// How long a settled ring may take to delete all garbage.
const SWEPT_WITHIN: Micros = 60 * SECOND;

/// The time between two cycles at the end of a run, and between two counts of the garbage.
const LAST_PAUSE: Micros = 200 * MS;

fn key(at: usize) -> Bytes {
    format!("tree{at}").into()
}

/// What the nodes do by themselves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Activity {
    /// They have clients, sweep, and now and then stand still between two calls.
    Load,
    Sweeps,
    Nothing,
}

/// The trees of a run. All nodes share it.
#[derive(Clone)]
pub(crate) struct Trees(Arc<Mutex<Ledger>>);

impl Plan {
    /// A usual plan, but not one of a ring that lives for days.
    pub(crate) fn of_seconds(rng: &mut Rng) -> Self {
        let mut plans = std::iter::repeat_with(|| Plan::random(rng));
        plans.find(|plan| plan.theme != Theme::Veterans).expect("there is no last plan")
    }

    /// Trees make many requests and leave many tombstones, which new owners have to copy.
    pub(crate) fn make_room_for_trees(&mut self) {
        self.transacts = true;
        self.page_bytes = 10_000;
        self.clients = self.clients.min(2);
        self.duration = self.duration.min(8 * SECOND);
    }
}

impl Trees {
    pub(crate) fn new(seed: u64) -> Self {
        Trees(Arc::new(Mutex::new(Ledger::new(seed))))
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().expect("one thread uses it")
    }

    /// The two clients and the sweeps of a new process.
    pub(crate) fn tasks(&self, shell: &Arc<Shell>) -> [BoxFuture<'static, ()>; 3] {
        let node = || Node::new(shell.clone(), self.clone());
        [commands::client(node()).boxed(), commands::client(node()).boxed(), sweeps(node()).boxed()]
    }

    /// Ends the load, so that the ring can settle.
    pub(crate) fn calm_down(&self) {
        self.ledger().activity = Activity::Nothing;
    }
}

async fn sweeps(node: Node) {
    let mut sweeper = Sweeper::default();
    loop {
        let (activity, pause, pace) = {
            let ledger = node.ledger();
            (ledger.activity, ledger.between_cycles, ledger.pace)
        };
        if activity != Activity::Nothing {
            let _working = node.ledger().work.clone();
            let _tried_again = sweeper.cycle(&node, &pace).await;
        }
        node.sleep(if activity == Activity::Load { pause } else { LAST_PAUSE }).await;
    }
}

impl Cluster {
    fn trees(&self) -> Trees {
        self.env.trees.clone().expect("the run has trees")
    }

    /// Starts a future at a node.
    fn spawn<F: Future<Output: Send> + Send + 'static>(
        &mut self,
        index: Index,
        future: impl FnOnce(Node) -> F,
    ) -> oneshot::Receiver<F::Output> {
        let (trees, (done, result)) = (self.trees(), oneshot::channel());
        let process = self.seats[index].process.as_mut().expect("it runs");
        process
            .upkeep
            .spawn(|shell| future(Node::new(shell, trees)).map(|output| _ = done.send(output)).boxed());
        process.drain(&mut self.env);
        result
    }

    /// Lets time pass until `look` finds something.
    fn pass_until<T>(&mut self, what: &str, mut look: impl FnMut(&Self) -> Option<T>) -> Result<T, String> {
        let latest = self.env.now + SWEPT_WITHIN;
        while self.env.now < latest {
            if let Some(found) = look(self) {
                return Ok(found);
            }
            self.pass(10 * MS)?;
        }
        Err(format!("it never happens that {what}"))
    }

    fn join_future<T>(&mut self, mut result: oneshot::Receiver<T>) -> Result<T, String> {
        self.pass_until("a future ends", |_| result.try_recv().ok().flatten())
    }

    /// Carries out a command, and retries like a user would.
    fn command(&mut self, command: Command) -> Result<(), String> {
        for _ in 0..5 {
            let index = self.running()[0];
            let sent = self.spawn(index, |node| async move { commands::send(&node, command).await });
            if self.join_future(sent)? {
                return Ok(());
            }
        }
        self.trees().ledger().broken.take().map_or(Err(format!("{command:?} fails again and again")), Err)
    }

    /// Checks all rules of a run with trees, after its ring has settled.
    pub(crate) fn sweep_at_last(&mut self) -> Result<(), String> {
        let Some(trees) = self.env.trees.clone() else { return Ok(()) };
        self.finish_work()?;
        trees.ledger().pace = THOROUGH;
        if !self.forcing {
            self.read_all_trees()?;
            self.sweep_until_tidy()?;
            self.read_all_trees()?;
            trees.ledger().check()?;
        }
        (0..KEYS).try_for_each(|at| self.command(Command::Overwrite(at, false)))?;
        self.sweep_until_tidy()
    }

    fn read_all_trees(&mut self) -> Result<(), String> {
        (0..KEYS).try_for_each(|at| self.command(Command::Read(at)))?;
        self.trees().ledger().broken.take().map_or(Ok(()), Err)
    }

    /// Waits until no program, command or cycle is in progress.
    fn finish_work(&mut self) -> Result<(), String> {
        let trees = self.trees();
        trees.calm_down();
        self.pass_until("all work on trees ends", |_| {
            (Arc::strong_count(&trees.ledger().work) == 1).then_some(())
        })
    }

    fn sweep_until_tidy(&mut self) -> Result<(), String> {
        self.trees().ledger().activity = Activity::Sweeps;
        let latest = self.env.now + SWEPT_WITHIN;
        while let Some(garbage) = self.garbage() {
            if self.env.now >= latest {
                return Err(format!("no sweep deletes {garbage:?}"));
            }
            self.pass(LAST_PAUSE)?;
        }
        self.finish_work()
    }

    /// The newest record of each key, on any of its owners.
    fn newest_records(&self) -> BTreeMap<Bytes, Record> {
        let layout = self.env.checker.newest().expect("there is a ring");
        let mut newest = BTreeMap::new();
        for segment in layout.segments.all() {
            for process in
                layout.current_owners(segment).filter_map(|id| self.seats[index_of(id)].process.as_ref())
            {
                let page = process.replica.snapshot(process.layout().epoch, segment, None, usize::MAX);
                for (key, record) in page.into_iter().flat_map(|page| page.records) {
                    let known = newest.remove(&key).unwrap_or_else(|| record.clone());
                    newest.insert(key, known.merge(record));
                }
            }
        }
        newest
    }

    /// A page or an anchor that no root needs. A root that has expired by all clocks needs none.
    fn garbage(&self) -> Option<Bytes> {
        let (mut records, mut needed) = (self.newest_records(), BTreeSet::new());
        let clocks = self.seats.iter().map(|seat| self.env.wall_ms(seat.skew_ms));
        let slowest_ms = clocks.min().unwrap_or_default();
        records.retain(|_, record| record.visible(slowest_ms).is_some());
        for root in records.values().filter_map(Collection::of_record) {
            needed.extend(self.trees().ledger().reached(&root));
            needed.insert(root.id().anchor());
        }
        records.into_keys().find(|key| TreeId::of_key(key).is_some() && !needed.contains(key))
    }
}
