//! The watch of one key, for the consumers of one process.

use super::QueueTimer;
use crate::coordinator::Outcome;
use crate::counts::Kind;
use crate::env::{Env, MS, Micros, Packet, Timer, index_of};
use crate::node::Process;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::rc::Rc;
use thrifty_core::coordinator::{Failure, Operation};
use thrifty_core::record::Record;
use thrifty_core::ring::node::NodeId;
use thrifty_core::watch::hint::{Hints, Scope};
use thrifty_core::watch::{Event, Marker, SubscriberId, Watch, WatchAction};
use thrifty_redis::blocking::News;

/// The only client of each watch.
const SUBSCRIBER: SubscriberId = SubscriberId(0);

/// How often a watch looks for a new layout. That of a server is told of it.
const LAYOUT_CHECK: Micros = 100 * MS;

/// One life of a watch. After a failure, a new one begins without a marker.
pub(super) struct KeyWatch {
    key: Bytes,
    watch: Watch,
    /// The watch's numbers of the polls and reads, by their ids.
    pub(super) polls: BTreeMap<u64, u64>,
    pub(super) reads: BTreeMap<u64, u64>,
    /// When it has to advance.
    pub(super) due: Micros,
}

impl KeyWatch {
    pub(super) fn start(key: Bytes, process: &Process) -> Self {
        let watch = Watch::start(SUBSCRIBER, Scope::Key(key.clone()), Marker::default(), process.layout());
        KeyWatch { key, watch, polls: BTreeMap::new(), reads: BTreeMap::new(), due: 0 }
    }

    pub(super) fn poll_ended(&mut self, from: NodeId, ask_id: u64, hints: Option<Hints>, env: &Env) {
        let number = self.polls.remove(&ask_id).expect("it is a poll of this watch");
        self.watch.answered(from, number, hints, env.moment());
    }

    pub(super) fn read_ended(&mut self, id: u64, outcome: Outcome, env: &Env) {
        let number = self.reads.remove(&id).expect("it is a read of this watch");
        let record = match outcome {
            Ok(reply) => Some(reply.into_record()),
            Err(Failure::NotFound) => Some(Record::as_read(None, 0)),
            Err(_) => None,
        };
        self.watch.read(number, self.key.clone(), record, env.moment(), |_| true);
    }

    /// Sends the polls and reads that are due, and returns what it has to report; `None` if it has failed.
    pub(super) fn advance(&mut self, process: &mut Process, env: &mut Env) -> Option<Vec<News>> {
        let (mut actions, mut news) = (Vec::new(), Vec::new());
        self.watch.installed(process.layout());
        loop {
            let due = self.watch.advance(env.moment(), process.time(env), self.reads.len(), 1, &mut actions);
            self.due = (due.as_micros() as Micros).clamp(env.now + 1, env.now + LAYOUT_CHECK);
            actions.drain(..).for_each(|action| self.carry_out(action, process, env));
            // A server also ends a watch that lacks memory.
            if self.watch.has_stalled(env.moment()) || (env.disturbs_queues() && env.rng.chance(3)) {
                return None;
            }
            let (events, _) = self.watch.take_events(SUBSCRIBER, usize::MAX, env.moment());
            if events.is_empty() {
                return Some(news);
            }
            news.extend(events.into_iter().map(|event| match event {
                Event::Reset => News::Reset,
                Event::Changed(_, record) => News::Changed { has_value: record.value.is_some() },
                Event::Synced => News::Synced,
            }));
        }
    }

    fn carry_out(&mut self, action: WatchAction, process: &mut Process, env: &mut Env) {
        let id = env.fresh();
        match action {
            WatchAction::Poll(to, number, poll) => {
                self.polls.insert(id, number);
                env.send(process.index, index_of(to), Packet::Poll { ask_id: id, poll });
                // Some polls end early, as if their link broke.
                if env.disturbs_queues() && env.rng.chance(300) {
                    let timer = Timer::Queue(QueueTimer::PollFailed(to, id));
                    process.wake_after(env.plan.ask_timeout, timer, env);
                }
            }
            WatchAction::Read { number, .. } => {
                env.count(Kind::QueueWatchRead);
                self.reads.insert(id, number);
                process.submit_for_queue(id, self.key.clone(), Operation::GetRecord, Rc::default());
            }
        }
    }
}
