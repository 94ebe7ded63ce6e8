//! Job queues: producers push elements to lists and streams, and blocked consumers wait for them.
//!
//! Each process gets the [`Waiters`](thrifty_redis::blocking::Waiters) of a server, with real watches. A push is a
//! program, and each try of a consumer is a transaction. Consumers arrive, time out, return, disconnect, and die with
//! their nodes. These rules must hold:
//!
//! 1. At most one pop takes an element. None takes an element whose producer has heard "nothing was done".
//! 2. An acknowledged element is lost only in a pop whose consumer has failed, or has heard "outcome unknown".
//! 3. A node wakes no consumer of a list before the older ones that sleep on it.
//! 4. When a watch reports a value, a consumer of its key tries, until one finds nothing. All that only read try.
//! 5. After the faults, no consumer sleeps while one of its keys has something for it. Timeouts, pushes and new
//!    consumers would hide a lost wake-up, so these end with the faults.
//!
//! A forced removal may lose pushes and pops, so only the last three rules hold after it.
//!
//! | module | what it has |
//! | --- | --- |
//! | `node` | the consumers of one process, driven as the server does |
//! | `key_watch` | the watch of one key |
//! | `programs` | pushes, pops and reads of a toy list |
//! | `ledger` | what came of each element, and the first two rules |
//! | `scenes` | scripted races and costs, which find the planted bugs |
//! | `failover` | one node fails, and the consumers of the others lose nothing |

mod failover;
mod key_watch;
mod ledger;
mod node;
mod programs;
mod scenes;

pub(crate) use ledger::Ledger;
pub(crate) use node::QueueTimer;
pub(crate) use programs::{judge, run};

use crate::client;
use crate::cluster::Cluster;
use crate::coordinator::{Caller, Outcome};
use crate::env::{Env, Event, Index, MS, Micros, SECOND, Timer, index_of};
use crate::faults::Plan;
use crate::node::Process;
use bytes::Bytes;
use check::rng::Rng;
use node::{Consumer, Node};
use programs::{Program, elements};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::coordinator::{Limit, Operation, Request, Submitted};
use thrifty_core::record::Record;
use thrifty_core::replica::engine::Engine;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::node::NodeId;
use thrifty_core::transaction::{Item, Transaction};
use thrifty_core::watch::hint::Hints;

/// The numbers of the keys from which consumers pop.
const LISTS: Range<usize> = 0..3;

/// The numbers of the keys that they only read.
const STREAMS: Range<usize> = 3..5;

const PREFIX: &str = "queue";

/// The timeout of each request, as in a server.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How long a settled ring may take to serve its consumers. A poll that was lost has timed out by then.
const SERVED_WITHIN: Micros = 15 * SECOND;

/// The most consumers of a random run at one node.
const MAX_CONSUMERS: usize = 6;

/// The consumers of all processes, also of some that have ended.
pub(crate) type Queues = BTreeMap<Index, Node>;

fn key(at: usize) -> Bytes {
    format!("{PREFIX}{at}").into()
}

pub(crate) fn is_queue(key: &[u8]) -> bool {
    key.starts_with(PREFIX.as_bytes())
}

/// The seeds of the scripted runs. Chance matters less there, so they need far fewer than the random ones.
fn scripted_seeds() -> Range<u64> {
    let first = crate::setting("THRIFTY_SIM_FIRST_SEED", 0);
    first..first + (crate::seeds().isqrt() * 2 / 5).max(1)
}

/// Some of these keys, in any order.
fn some_keys(all: Range<usize>, luck: &mut Rng) -> Vec<usize> {
    let mut left = Vec::from_iter(all);
    let count = luck.pick(&[1, 1, 2, left.len()]);
    (0..count).map(|_| left.swap_remove(luck.below(left.len() as u64) as usize)).collect()
}

impl Plan {
    /// Each try is a transaction of dozens of messages, and leaves tombstones that new owners have to copy.
    pub(crate) fn make_room_for_queues(&mut self, seed: u64) {
        self.transacts = true;
        self.page_bytes = 10_000;
        self.clients = 1;
        self.duration = self.duration.min(4 * SECOND);
        // On the worst networks hardly any try succeeds, so only some runs keep those.
        if seed % 5 != 4 {
            self.lost = self.lost.min(5);
            self.lost_writes /= 10;
            self.late = self.late.min(10);
        }
    }
}

impl Env {
    fn ledger(&mut self) -> &mut Ledger {
        self.queues.as_mut().expect("the run has queues")
    }

    /// Whether faults strike by chance. A scene has only those of its script.
    fn disturbs_queues(&self) -> bool {
        !self.healed && self.queues.as_ref().is_some_and(|ledger| !ledger.is_scripted)
    }

    /// How long the task of a connection or a watch waits until it runs.
    fn task_delay(&mut self) -> Micros {
        if !self.disturbs_queues() {
            return 0;
        }
        let longest = self.rng.pick(&[1, 1, 1, 5 * MS, 200 * MS]);
        self.rng.below(longest)
    }
}

impl Process {
    fn submit_for_queue(&mut self, id: u64, key: Bytes, operation: Operation, is_closed: Rc<Cell<bool>>) {
        self.requests.submit(Submitted {
            request: Arc::new(Request::new(key, operation, Consistency::Quorum)),
            waiter: Caller::Queue(id, is_closed),
            is_routed: false,
            sequence: None,
            limit: Limit::Backpressure(TIMEOUT),
        });
    }

    pub(crate) fn queue_request_ended(&mut self, id: u64, outcome: Outcome, env: &mut Env) {
        env.note(|| format!("request {id} for a queue ends: {outcome:?}"));
        env.ledger().ended(id, outcome);
        let delay = env.task_delay();
        self.wake_after(delay, Timer::Queue(QueueTimer::Ended(id)), env);
    }
}

impl Cluster {
    /// Gives the consumers of a process an input, unless it is dead or paused.
    fn with_queues(&mut self, index: Index, input: impl FnOnce(&mut Node, &mut Process, &mut Env)) {
        let (seat, env) = (&mut self.seats[index], &mut self.env);
        let Some(process) = seat.process.as_mut().filter(|_| seat.paused_until <= env.now) else { return };
        let node = self.queues.entry(index).or_insert_with(|| Node::new(process.life));
        if node.life != process.life {
            *node = Node::new(process.life);
        }
        input(node, process, env);
        // A scene checks what its consumers get, and may have a thousand.
        if !env.ledger().is_scripted
            && let Some(why) = node.lost_wake_up()
        {
            env.checker.fail(why);
        }
        process.drain(env);
        self.handle_end(index);
    }

    /// The consumers of the processes that run.
    fn live_queues(&self) -> impl Iterator<Item = (Index, &Node)> {
        let is_live = |(index, node): &(Index, &Node)| {
            self.seats[*index].process.as_ref().is_some_and(|process| process.life == node.life)
        };
        self.queues.iter().map(|(index, node)| (*index, node)).filter(is_live)
    }

    pub(crate) fn wake_queues(&mut self, index: Index, timer: QueueTimer) {
        self.with_queues(index, |node, process, env| node.wake(timer, process, env));
    }

    pub(crate) fn deliver_hints_to_queues(&mut self, from: NodeId, to: Index, ask_id: u64, hints: Hints) {
        self.with_queues(to, |node, process, env| node.poll_ended(from, ask_id, Some(hints), process, env));
    }

    /// Sends a push of so many new elements to a node, and returns them.
    fn push(&mut self, index: Index, at: usize, count: usize) -> Vec<u64> {
        let pushed = Vec::from_iter((0..count).map(|_| self.env.fresh()));
        let id = self.env.fresh();
        self.with_queues(index, |_, process, env| {
            env.note(|| format!("{index} begins request {id}, a push of {pushed:?} to key {at}"));
            if LISTS.contains(&at) {
                env.ledger().pushes(id, pushed.clone());
            }
            let program = Program::Push(pushed.clone());
            if env.rng.chance(300) {
                process.submit_for_queue(id, Bytes::new(), program.transaction(&[key(at)]), Rc::default());
            } else {
                process.submit_for_queue(id, key(at), Operation::Run(program.text()), Rc::default());
            }
        });
        pushed
    }

    /// Connects a consumer to a node, and returns its name. One that `returns` sends its command again after each
    /// reply.
    fn consume(&mut self, index: Index, keys: &[usize], timeout: Option<Micros>, returns: bool) -> u64 {
        let name = self.env.fresh();
        let consumer = Consumer::new(name, keys, timeout, returns);
        self.with_queues(index, |node, process, env| node.begin_command(consumer, process, env));
        name
    }

    /// A producer pushes at a random node, or a consumer connects to it.
    pub(crate) fn step_queue_clients(&mut self) {
        if self.env.healed {
            return;
        }
        let mut luck = self.env.ledger().luck.clone();
        let running = self.running();
        if let Some(index) = self.env.with_luck(&mut luck, |env| client::choose(env, &running)) {
            self.act_by_chance(index, &mut luck);
        }
        let pause = luck.range(MS, 2 * self.env.ledger().pause);
        self.env.after(pause, Event::QueueClients);
        self.env.ledger().luck = luck;
    }

    fn act_by_chance(&mut self, index: Index, luck: &mut Rng) {
        let keys = some_keys(if luck.chance(800) { LISTS } else { STREAMS }, luck);
        if luck.chance(self.env.ledger().push_share) {
            self.push(index, keys[0], luck.pick(&[1, 1, 1, 2, 6]));
            return;
        }
        if self.live_queues().any(|(at, node)| at == index && node.consumers.len() >= MAX_CONSUMERS) {
            return;
        }
        let timeout = luck.pick(&[None, None, Some(50 * MS), Some(400 * MS), Some(SECOND)]);
        let name = self.consume(index, &keys, timeout, luck.chance(500));
        let longest = luck.pick(&[20 * MS, 500 * MS, 3 * SECOND, 20 * SECOND]);
        let timer = Timer::Queue(QueueTimer::Close(name));
        self.env.after(luck.below(longest), Event::Wake { node: index, life: self.seats[index].life, timer });
    }

    /// Lets time pass until `problem` finds none, but no longer than this.
    fn settle_within(
        &mut self,
        time: Micros,
        problem: impl Fn(&Self) -> Option<String>,
    ) -> Result<(), String> {
        let latest = self.env.now + time;
        self.run_until_checking(1, |cluster| cluster.env.now >= latest || problem(cluster).is_none())?;
        problem(self).map_or(Ok(()), Err)
    }

    /// Checks the rules of a run with queues. The owners are equal by now.
    pub(crate) fn serve_at_last(&mut self) -> Result<(), String> {
        if self.env.queues.is_none() {
            return Ok(());
        }
        // A request could bring the wake-up that was lost, so this looks at the disks.
        self.settle_within(SERVED_WITHIN, |cluster| cluster.unserved(|key| cluster.stored(key)))?;
        let records = self.read_queues()?;
        self.unserved(|key| records[key].clone()).map_or(Ok(()), Err)?;
        if self.forcing {
            return Ok(());
        }
        let left = LISTS.flat_map(|at| elements(records[&key(at)].as_ref())).collect();
        let ledger = self.env.queues.as_ref().expect("the run has queues");
        ledger.check(left, &mut self.env.counts)
    }

    fn unserved(&self, record_of: impl Fn(&Bytes) -> Option<Record>) -> Option<String> {
        self.live_queues()
            .find_map(|(index, node)| Some(format!("at {index}, {}", node.unserved(&record_of)?)))
    }

    /// What the first owner of a key has.
    fn stored(&self, key: &Bytes) -> Option<Record> {
        let layout = self.env.checker.newest()?;
        let owner = layout.current_owners(layout.segment(key)).next()?;
        let replica = &self.seats[index_of(owner)].process.as_ref()?.replica;
        replica.engine().get(layout.slot(owner, layout.segment(key))?, key).expect("no engine fails here")
    }

    /// Reads all keys as of one moment.
    fn read_queues(&mut self) -> Result<BTreeMap<Bytes, Option<Record>>, String> {
        let keys = Vec::from_iter(LISTS.chain(STREAMS).map(key));
        let gets = Transaction::of(keys.iter().map(|key| (key.clone(), Item::Get)).collect());
        let id = self.env.fresh();
        self.with_queues(self.running()[0], |_, process, _| {
            process.submit_for_queue(id, Bytes::new(), Operation::Transact(Arc::new(gets)), Rc::default());
        });
        self.settle_within(SERVED_WITHIN, |cluster| {
            let has_ended = cluster.env.queues.as_ref()?.outcomes.contains_key(&id);
            (!has_ended).then(|| "the last read of the queues doesn't end".into())
        })?;
        let reply = self.env.ledger().outcomes[&id].clone();
        let reply = reply.map_err(|why| format!("the queues can't be read in the end: {why:?}"))?;
        Ok(keys.into_iter().zip(reply.replies.into_iter().map(|reply| Some(reply?.into_record()))).collect())
    }
}

/// The scenes have checks of their own. This shows that those of the random runs work, too.
#[test]
#[ignore = "long"]
fn random_runs_find_mutants_that_lose_or_double_a_job() {
    use crate::schedule::Schedule;
    use thrifty_core::mutants::{Mutant, plant};
    let mutants = [
        (Mutant::TurnNotPassedOn, "wake-up"),
        (Mutant::ChangeDuringTryForgotten, "wake-up"),
        (Mutant::UnknownCommitTakenAsAbort, "element"),
        (Mutant::DecisionUnlocked, "element"),
    ];
    for (mutant, reason) in mutants {
        plant(Some(mutant));
        let fails = |seed| Some((seed, crate::run(&Schedule::with_queues(seed), false).0.err()?));
        let failure = (0..300).find_map(fails);
        plant(None);
        let (seed, why) = failure.unwrap_or_else(|| panic!("{mutant:?} was not caught"));
        eprintln!("{:<28} seed {seed:>3}  {why:.110}", format!("{mutant:?}"));
        assert!(why.contains(reason), "{why}");
    }
}
