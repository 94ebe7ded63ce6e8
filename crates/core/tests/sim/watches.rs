//! A client that watches a key or a prefix. It loses its connection now and then, and continues at any node. In
//! some runs there are several, which share a watch whenever they are at one node.
//!
//! These must hold:
//!
//! 1. Each reported record was returned by a read at `QUORUM`, and the versions of a key never go back.
//! 2. At `Synced`, the client has every write that was acknowledged before it connected, or a newer one. Its values
//!    that had expired by then were read again.
//! 3. When the ring is quiet, the client has exactly the values of the owners.
//!
//! A forced removal may lose writes, so only the last rule is checked after one.

use crate::client::{self, Command, Reply, Wish};
use crate::cluster::Cluster;
use crate::counts::Kind;
use crate::env::{Env, Event, Index, MS, Micros, Packet, SECOND, index_of};
use crate::node::Process;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;
use thrifty_core::record::{Record, Version};
use thrifty_core::replica::change_log::ChangeLog;
use thrifty_core::replica::engine::Engine;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::node::NodeId;
use thrifty_core::watch::hint::{Hints, LONG_POLL, Poll, Scope};
use thrifty_core::watch::{self, Marker, SubscriberId, Watch, WatchAction};

/// How often the client reads its messages.
const TICK: Micros = 40 * MS;

/// How long the client of a quiet ring may lack a change. A poll that was lost has timed out by then.
const CURRENT_WITHIN: Micros = 15 * SECOND;

/// See the module's documentation.
pub(crate) struct Watcher {
    scope: Scope,
    marker: Marker,
    /// The values that it has, by the index of their key.
    values: BTreeMap<usize, Record>,
    /// The last version that it got for each key.
    versions: BTreeMap<usize, Version>,
    /// During a listing, the keys that were not in it so far.
    unlisted: BTreeSet<usize>,
    session: Option<Session>,
}

/// One connection.
struct Session {
    node: Index,
    until: Micros,
    /// The newest acknowledged version of each key when it began.
    floors: Vec<(usize, Version)>,
    /// The keys whose values had expired when it began, until they are reported.
    expired: BTreeSet<usize>,
    was_reset: bool,
}

/// A watch that a node runs.
pub(crate) struct Served {
    node: Index,
    life: u32,
    watch: Watch,
    /// The indexes of its watchers.
    subscribers: Vec<SubscriberId>,
    /// The watch's numbers of the polls, by their ids.
    polls: BTreeMap<u64, u64>,
    /// The same for the reads, with their keys.
    reads: BTreeMap<u64, (u64, Bytes)>,
}

/// A poll that waits for a change.
pub(crate) struct Waiting {
    from: Index,
    ask_id: u64,
    poll: Poll,
    subscription: u64,
    until: Micros,
}

impl Process {
    /// Answers a poll, now or after a change.
    pub(crate) fn serve_poll(&mut self, from: Index, ask_id: u64, poll: Poll, env: &mut Env) {
        let new = || ChangeLog::new(env.fresh(), env.rng.pick(&[300, 3_000, 1 << 20, 1 << 20]));
        self.replica.change_log().get_or_insert_with(new);
        // Tiny answers are a fault like others. With one hint in each, a watch can't keep up with the writers.
        let max_bytes = if env.healed { 4096 } else { env.plan.page_bytes };
        // A node that heals can't list its keys.
        let Ok(hints) = self.replica.hints(&poll, max_bytes) else { return };
        let hints = hints.expect("it has a log");
        if !poll.holds_back(&hints) {
            return env.send(self.index, from, Packet::Hints { ask_id, hints });
        }
        let subscription = self.with_log(|log| log.subscribe(poll.scope.clone(), hints.next));
        let until = env.now + LONG_POLL.as_micros() as u64;
        self.polls.push(Waiting { from, ask_id, poll, subscription, until });
    }

    /// Answers the polls that have a change or have waited long enough.
    pub(crate) fn release_polls(&mut self, env: &mut Env) {
        for waiting in std::mem::take(&mut self.polls) {
            if env.now < waiting.until
                && !self.with_log(|log| log.has_changed(waiting.subscription, Waker::noop()))
            {
                self.polls.push(waiting);
                continue;
            }
            let from = self.with_log(|log| log.unsubscribe(waiting.subscription));
            self.serve_poll(waiting.from, waiting.ask_id, Poll { from, waits: false, ..waiting.poll }, env);
        }
    }

    fn with_log<T>(&self, then: impl FnOnce(&mut ChangeLog) -> T) -> T {
        then(self.replica.change_log().as_mut().expect("it was polled"))
    }
}

impl Watcher {
    fn keys<'a>(&'a self, env: &'a Env) -> impl Iterator<Item = usize> + 'a {
        (0..env.plan.keys.len()).filter(|key| self.scope.contains(&env.plan.keys[*key]))
    }

    /// Takes an event. Returns the rule that it breaks, if any.
    fn receive(&mut self, event: watch::Event, session: &mut Session, env: &mut Env) -> Option<String> {
        env.note(|| format!("the watch at {} reports {event:?}", session.node));
        match event {
            watch::Event::Reset => {
                env.count(Kind::WatchReset);
                (self.unlisted, session.was_reset) = (self.values.keys().copied().collect(), true);
                None
            }
            watch::Event::Changed(key, record) => {
                let (key, version) = (index_of_key(&key, env), record.version);
                let has_expired = record.value.is_none() && record.expires_at_ms.is_some();
                env.count(if has_expired { Kind::WatchedExpiry } else { Kind::WatchedChange });
                let shown = Some(record.shown_version()).filter(|shown| *shown != Version::ABSENT);
                let goes_back = shown.and_then(|shown| self.versions.insert(key, shown)) > shown;
                self.unlisted.remove(&key);
                session.expired.remove(&key);
                self.values.remove(&key);
                self.values.extend(record.value.is_some().then_some((key, record)));
                let is_wrong = goes_back || !env.checker.took_effect(key, version);
                is_wrong
                    .then(|| format!("key {key}: a watch reports {version:?}, which is old or had no quorum"))
            }
            watch::Event::Synced => {
                env.counts.add(Kind::WatchResumed, u64::from(!session.was_reset));
                self.values.retain(|key, _| !self.unlisted.remove(key));
                let misses = |(key, floor): &&(usize, Version)| {
                    let has_expired = session.expired.contains(key) && self.values.contains_key(key);
                    has_expired || !env.checker.is_current(*key, self.values.get(key), *floor)
                };
                let (key, floor) = session.floors.iter().find(misses)?;
                Some(format!("key {key}: a watch is synced without {floor:?}: {:?}", self.values.get(key)))
            }
        }
    }
}

fn index_of_key(key: &Bytes, env: &Env) -> usize {
    env.plan.keys.iter().position(|known| known == key).expect("no client writes other keys")
}

impl Cluster {
    pub(crate) fn start_watchers(&mut self) {
        // If any values expire, those of the last key do.
        let key = self.env.plan.keys.last().expect("a plan has keys").clone();
        let scope = match self.env.rng.below(3) as usize {
            2 => Scope::Key(key),
            // It can read only the keys of the plan.
            length => Scope::Prefix(key.slice(..length.max(self.schedule.transacts.into()))),
        };
        for watcher in 0..if self.schedule.shares { 4 } else { 1 } {
            let (marker, values, versions, unlisted) = Default::default();
            self.watchers.push(Watcher {
                scope: scope.clone(),
                marker,
                values,
                versions,
                unlisted,
                session: None,
            });
            self.env.after(0, Event::Watcher(watcher));
        }
    }

    /// A client connects, or reads its messages, or loses its connection.
    pub(crate) fn wake_watcher(&mut self, index: usize) {
        let id = SubscriberId(index as u64);
        let mut session = self.watchers[index].session.take().or_else(|| self.connect(id));
        let (at, watcher, env) = (self.watch_of(id), &mut self.watchers[index], &mut self.env);
        if let Some((at, open)) = at.zip(session.as_mut()) {
            let Served { node, life, watch, subscribers, .. } = &mut self.watches[at];
            let is_over = !env.healed && env.now >= open.until;
            let has_failed = watch.has_stalled(env.moment()) || watch.is_starved(id);
            if is_over || has_failed || self.seats[*node].life != *life || !self.seats[*node].alive {
                watch.unsubscribe(id);
                subscribers.retain(|other| *other != id);
                session = None;
            } else {
                let (events, marker) =
                    watch.take_events(id, env.rng.pick(&[1, 1 << 20, 1 << 20]), env.moment());
                watcher.marker = marker.clone();
                for event in events {
                    let broken = watcher.receive(event, open, env).filter(|_| !self.forcing);
                    broken.into_iter().for_each(|why| env.checker.fail(why));
                }
                env.note(|| format!("watcher {index} has {:?}", watcher.marker));
            }
        }
        // During a long absence, owners restart, logs overflow, and tombstones are collected.
        let left = env.plan.duration.saturating_sub(env.now);
        let away = env.rng.pick(&[0, 300 * MS, env.plan.duration / 3]).min(left);
        let pause = if session.is_some() { 0 } else { env.rng.below(away) };
        env.after(TICK + pause, Event::Watcher(index));
        watcher.session = session;
        self.share(id);
        self.watches.retain(|served| !served.subscribers.is_empty());
        self.watch_of(id).into_iter().for_each(|at| self.advance_watch(at));
    }

    fn watch_of(&self, id: SubscriberId) -> Option<usize> {
        self.watches.iter().position(|served| served.subscribers.contains(&id))
    }

    /// Moves a client that is alone to another watch of its node, if the two are ready.
    fn share(&mut self, id: SubscriberId) {
        let Some(at) = self.watches.iter().position(|served| served.subscribers == [id]) else { return };
        for other in 0..self.watches.len() {
            if let Ok([own, other]) = self.watches.get_disjoint_mut([at, other])
                && (own.node, own.life) == (other.node, other.life)
                && other.watch.adopt(&mut own.watch, self.env.moment())
            {
                self.env.note(|| format!("{id:?} joins the watch of {:?}", other.subscribers));
                other.subscribers.append(&mut own.subscribers);
                return self.env.count(Kind::WatchShared);
            }
        }
    }

    fn connect(&mut self, id: SubscriberId) -> Option<Session> {
        let (mut running, watcher, env) = (self.running(), &self.watchers[id.0 as usize], &mut self.env);
        if self.schedule.shares && env.rng.chance(700) {
            running.truncate(1);
        }
        let process = self.seats[client::choose(env, &running)?].process.as_mut()?;
        let now_ms = process.time(env).now_ms;
        let expired = watcher.values.iter().filter(|(_, record)| record.visible(now_ms).is_none());
        env.note(|| format!("{} begins a watch of {:?}", process.index, watcher.scope));
        let longest = env.rng.pick(&[200 * MS, 200 * MS, SECOND, 8 * SECOND]);
        self.watches.push(Served {
            node: process.index,
            life: process.life,
            watch: Watch::start(id, watcher.scope.clone(), watcher.marker.clone(), process.layout()),
            subscribers: vec![id],
            polls: BTreeMap::new(),
            reads: BTreeMap::new(),
        });
        Some(Session {
            node: process.index,
            until: env.now + env.rng.range(TICK, longest),
            floors: watcher.keys(env).map(|key| (key, env.checker.floor(key))).collect(),
            expired: expired.map(|(key, _)| *key).collect(),
            was_reset: false,
        })
    }

    /// Carries out what a watch wants done.
    fn advance_watch(&mut self, at: usize) {
        let served = &mut self.watches[at];
        let (node, env) = (served.node, &mut self.env);
        let seat = &mut self.seats[node];
        let runs = seat.life == served.life && seat.paused_until <= env.now;
        let Some(process) = seat.process.as_mut().filter(|_| runs) else { return };
        let (mut actions, mut commands) = (Vec::new(), Vec::new());
        served.watch.installed(process.layout());
        served.watch.advance(env.moment(), process.time(env), served.reads.len(), 4, &mut actions);
        if let Err(invariant) = served.watch.check() {
            env.checker.fail(format!("the watch breaks an invariant: {invariant}"));
        }
        for action in actions {
            match action {
                WatchAction::Poll(to, number, poll) => {
                    let ask_id = env.fresh();
                    served.polls.insert(ask_id, number);
                    env.send(node, index_of(to), Packet::Poll { ask_id, poll });
                    // Some polls end early, as if their link broke. Most sessions are too short for a timeout.
                    if !env.healed && env.rng.chance(700) {
                        env.after(env.plan.ask_timeout, Event::PollFailed(to, ask_id));
                    }
                }
                WatchAction::Read { number: read, keys } => commands.extend(keys.into_iter().map(|name| {
                    let (number, key, consistency) =
                        (env.fresh(), index_of_key(&name, env), Consistency::Quorum);
                    served.reads.insert(number, (read, name));
                    env.watched.insert(number, None);
                    Command {
                        number,
                        key,
                        wish: Wish::Get,
                        ttl: None,
                        consistency,
                        fallback: false,
                        patience: 500 * MS,
                    }
                })),
            }
        }
        commands.into_iter().for_each(|command| self.submit(node, command));
    }

    pub(crate) fn poll_ended(&mut self, from: NodeId, ask_id: u64, hints: Option<Hints>) {
        let mut all = self.watches.iter_mut().enumerate();
        let Some((at, number)) = all.find_map(|(at, it)| Some((at, it.polls.remove(&ask_id)?))) else {
            return;
        };
        self.env.note(|| format!("{} answers the watch: {hints:?}", index_of(from)));
        self.watches[at].watch.answered(from, number, hints, self.env.moment());
        self.advance_watch(at);
    }

    /// A request has ended, which may be a read of the watch.
    pub(crate) fn read_ended(&mut self, command: u64, reply: Option<Reply>) {
        let record = self.env.watched.remove(&command).flatten().filter(|_| reply == Some(Reply::Done));
        let (mut all, env) = (self.watches.iter_mut().enumerate(), &mut self.env);
        let Some((at, (number, key))) = all.find_map(|(at, it)| Some((at, it.reads.remove(&command)?)))
        else {
            return;
        };
        // The values of a run never fill a queue. A client without memory misses a change in the same way.
        self.watches[at].watch.read(number, key, record, env.moment(), |id| {
            let misses = id.0 >= 2 && !env.healed && env.rng.chance(400);
            env.counts.add(Kind::WatchMissed, misses.into());
            !misses
        });
        self.advance_watch(at);
    }

    /// Checks the third rule. The owners are equal by now.
    pub(crate) fn watch_at_last(&mut self) -> Result<(), String> {
        let latest = self.env.now + CURRENT_WITHIN;
        self.run_until(|cluster| cluster.env.now >= latest || cluster.unreported().is_none())?;
        self.unreported().map_or(Ok(()), Err)
    }

    /// A key of which a client has something else than its first owner.
    fn unreported(&self) -> Option<String> {
        let layout = self.env.checker.newest()?;
        let time = |process: &Process| {
            let wall_ms = self.env.wall_ms(process.skew_ms);
            process.wall.clone().time(wall_ms, self.env.moment(), layout.members.len() == 1).now_ms
        };
        let earliest = self.seats.iter().filter_map(|seat| seat.process.as_ref()).map(time).min()?;
        let mut all = self.watchers.iter().flat_map(|it| it.keys(&self.env).map(move |key| (it, key)));
        all.find_map(|(watcher, key)| {
            let name = &self.env.plan.keys[key];
            let owner = layout.current_owners(layout.segment(name)).next()?;
            let replica = &self.seats[index_of(owner)].process.as_ref()?.replica;
            let stored = replica.engine().get(layout.slot(owner, layout.segment(name))?, name).ok()?;
            let has = watcher.values.get(&key).and_then(|record| record.value.as_ref());
            // A value may have expired on some nodes only.
            let fits = |now_ms| stored.as_ref().and_then(|record| record.visible(now_ms)) == has;
            let is_current = fits(earliest) || fits(self.env.checker.latest_shown_ms.max(earliest));
            (!is_current).then(|| format!("key {key}: in the end a watch has {has:?} instead of {stored:?}"))
        })
    }
}
