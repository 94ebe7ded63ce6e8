//! Sentinel: which node the clients of a master's name should use.
//!
//! Any node can carry out any command. But clients drop their connections whenever an answer differs from the last
//! one, so all nodes have to name the same node. The name counts as a key. Its *candidates* are its owners, and then
//! the other members. The *master* is the first candidate that has had no failure for a minute.
//!
//! Once a client has asked for a name, its node adds a [`Check`] to each [heartbeat](crate::heartbeat). That makes the
//! other members do the same. So all of them learn the `names`, run the `detector`, and share the `failures` that it finds.
//! They stop a minute after the ring's last client has gone.
//!
//! A node that fails sends its clients away, because some ask for the master only when they connect. It closes their
//! connections, and no longer calls itself a master.

mod detector;
mod failures;
mod names;

pub use failures::{Failure, Failures, RETURN_AFTER_MS, Reason};
pub use names::{AskedName, MAX_NAME_BYTES, MAX_NAMES, is_name};

use crate::heartbeat::Heartbeat;
use bytes::Bytes;
use detector::Detector;
use names::Names;
use std::collections::BTreeSet;
use std::time::Duration;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::layout::{Layout, Standing};
use thrifty_core::ring::node::{Address, Moment, NodeId};

/// How long a member may fail before that is noted.
pub const DOWN_AFTER: Duration = Duration::from_secs(2);

/// The time between two steps.
const TICK: Duration = Duration::from_millis(100);

/// A node names masters for this long after a step. If the next one comes later, the node may have been paused.
const ANSWER_LEASE: Duration = Duration::from_millis(500);

/// A node closes its connections so long after it went down, if it still fails. All nodes name another master by then.
/// While it can't serve them, it does that again at this interval.
const CLOSE_AFTER: Duration = Duration::from_secs(2);

/// A node reports a client for this long after it has gone, so that all members hear of a short visit.
const CLIENT_RETENTION: Duration = Duration::from_secs(2);

/// A node stops, and forgets the names, when no node has reported a client for this long.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// What a Sentinel needs to know of its node. It asks only while it is in use.
pub trait Host {
    /// The ring's time.
    fn ring_ms(&self) -> u64;

    /// Why the node may be no good master. It says [`Reason::Far`] at any distance, and only if nothing else is wrong.
    fn unfitness(&self) -> Option<Reason>;

    /// Whether the node has connections of Redis.
    fn has_clients(&self) -> bool;

    /// What gossip says.
    fn is_dead(&self, id: NodeId) -> bool;

    /// Where clients reach a member.
    fn address_of(&self, id: NodeId) -> Option<Address>;
}

/// What a Sentinel adds to a heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Check {
    pub failures: Failures,
    /// Whether the caller has clients that may follow a master.
    pub has_clients: bool,
    /// The digest of its names; `None` if it takes none.
    pub names_digest: Option<u64>,
    /// The members that don't answer it.
    pub suspects: Vec<NodeId>,
}

/// The answer to a [`Check`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Health {
    pub failures: Failures,
    /// Empty if the caller has the same names.
    pub names: Vec<AskedName>,
    /// The caller's suspects that answer this node.
    pub reached: Vec<NodeId>,
}

/// The node that the clients of a name should use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Master {
    pub id: NodeId,
    pub address: Address,
}

/// What a client gets that asks for a master.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MasterAnswer {
    Known(Master),
    /// The node may have missed a switch. It knows more after the next heartbeats.
    Pending,
    /// The client has to ask another node.
    CutOff,
}

/// What the driver has to tell the clients of this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A member is down, or no longer.
    Down { id: NodeId, is_down: bool },
    /// A name has another master.
    Switch { name: Bytes, from: Master, to: Master, cause: SwitchCause },
    /// Their connections have to close.
    Close { reason: Reason, is_repeated: bool },
}

/// Why a name has another master.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SwitchCause {
    /// The old master has failed.
    Failed(Reason),
    /// The new one has had no failure for a minute.
    Recovered,
    /// The name has other owners.
    OwnersChanged,
    /// It is the same node at another address.
    Moved,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Sentinel {
    me: NodeId,
    /// `None` while it is not in use. So a ring whose clients don't ask for a master pays nothing.
    detector: Option<Detector>,
    names: Names,
    failures: Failures,
    down: BTreeSet<NodeId>,
    /// The masters of all names, as of the last step.
    masters: BTreeSet<NodeId>,
    /// Until when this node reports clients, and until when it is in use for those of any node.
    clients_until: Moment,
    used_until: Moment,
    answers_until: Moment,
    next_step_at: Moment,
    is_stopping: bool,
    /// Why it sends its clients away.
    failing: Option<Reason>,
    closing: Option<Closing>,
}

#[derive(Clone, Copy, Debug)]
struct Closing {
    at: Moment,
    is_repeated: bool,
}

impl Sentinel {
    pub(crate) fn new(me: NodeId) -> Self {
        Sentinel {
            me,
            detector: None,
            names: Names::default(),
            failures: Failures::default(),
            down: BTreeSet::new(),
            masters: BTreeSet::new(),
            clients_until: Moment::ZERO,
            used_until: Moment::ZERO,
            answers_until: Moment::ZERO,
            next_step_at: Moment::ZERO,
            is_stopping: false,
            failing: None,
            closing: None,
        }
    }

    pub fn is_in_use(&self) -> bool {
        self.detector.is_some()
    }

    /// The names that have a master.
    pub fn masters(&self) -> impl Iterator<Item = (&Bytes, &Master)> {
        self.names.masters()
    }

    pub fn is_down(&self, id: NodeId) -> bool {
        self.down.contains(&id)
    }

    /// Whether this node sends its clients away.
    pub fn is_failing(&self) -> bool {
        self.failing.is_some()
    }

    /// Whether every question would get [`MasterAnswer::Pending`].
    pub fn is_pending(&self, now: Moment) -> bool {
        now >= self.answers_until && self.unfit() != Some(Reason::CutOff)
    }

    pub(crate) fn is_master(&self, id: NodeId) -> bool {
        self.masters.contains(&id)
    }

    /// The time until its next step; `None` if it needs none.
    pub(crate) fn pause(&self, now: Moment) -> Option<Duration> {
        self.is_in_use().then(|| self.next_step_at.saturating_sub(now))
    }

    /// Its node stops, so it counts as failed from now on.
    pub(crate) fn stop(&mut self, host: &impl Host) {
        self.is_stopping = true;
        self.failures.note(self.me, Reason::Going, host.ring_ms());
        self.next_step_at = Moment::ZERO;
    }

    /// Some node has clients.
    fn keep_in_use(&mut self, heartbeat: &mut Heartbeat, now: Moment) {
        self.used_until = now + IDLE_TIMEOUT;
        if self.detector.is_none() {
            self.detector = Some(Detector::new(self.me, now));
            heartbeat.begin_round(now);
        }
    }

    /// A client asks for a name. All nodes announce its switches from now on.
    pub(crate) fn ask(
        &mut self,
        name: &[u8],
        layout: &Layout,
        heartbeat: &mut Heartbeat,
        host: &impl Host,
        now: Moment,
    ) -> MasterAnswer {
        self.keep_in_use(heartbeat, now);
        self.clients_until = now + CLIENT_RETENTION;
        self.names.ask(name, host.ring_ms());
        if self.unfit() == Some(Reason::CutOff) {
            return MasterAnswer::CutOff;
        }
        if self.is_pending(now) {
            return MasterAnswer::Pending;
        }
        let ranking = Ranking { me: self.me, failures: &self.failures, down: &self.down, heartbeat, now };
        let Some(master) = self.names.master_mut(name) else { return MasterAnswer::Pending };
        if master.is_none() {
            *master = ranking.master(name, layout, host);
        }
        master.clone().map_or(MasterAnswer::Pending, MasterAnswer::Known)
    }

    fn unfit(&self) -> Option<Reason> {
        self.detector.as_ref()?.unfit
    }

    /// What it adds to a heartbeat.
    pub(crate) fn check(&self, heartbeat: &Heartbeat, now: Moment) -> Option<Check> {
        self.is_in_use().then(|| Check {
            failures: self.failures.clone(),
            has_clients: now < self.clients_until,
            names_digest: Some(self.names.digest()),
            suspects: detector::suspects(heartbeat, now),
        })
    }

    /// Answers the check of another node.
    pub(crate) fn answer(
        &mut self,
        check: &Check,
        heartbeat: &mut Heartbeat,
        host: &impl Host,
        now: Moment,
    ) -> Health {
        if check.has_clients {
            self.keep_in_use(heartbeat, now);
        }
        self.hear_failures(&check.failures, host);
        let mut sends_names = check.names_digest.is_some_and(|digest| digest != self.names.digest());
        if planted(Mutant::NamesNotShared) {
            sends_names = false;
        }
        Health {
            failures: self.failures.clone(),
            names: if sends_names { self.names.all() } else { Vec::new() },
            reached: check.suspects.iter().copied().filter(|id| heartbeat.reaches(*id, now)).collect(),
        }
    }

    /// Takes the answer to a check.
    pub(crate) fn hear(&mut self, from: NodeId, health: Health, host: &impl Host, now: Moment) {
        let Some(detector) = &mut self.detector else { return };
        detector.hear(from, health.reached);
        self.names.merge(&health.names);
        self.hear_failures(&health.failures, host);
        // Clients may wait for this answer.
        if now >= self.answers_until {
            self.next_step_at = now;
        }
    }

    fn hear_failures(&mut self, failures: &Failures, host: &impl Host) {
        if !self.is_in_use() || failures.0.is_empty() {
            return;
        }
        let ring_ms = host.ring_ms();
        self.failures.merge(failures, ring_ms);
        if self.failures.down(ring_ms) != self.down {
            self.next_step_at = Moment::ZERO;
        }
    }

    /// Does what is due.
    pub(crate) fn step(
        &mut self,
        layout: &Layout,
        heartbeat: &Heartbeat,
        host: &impl Host,
        now: Moment,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        if !self.is_in_use() || now < self.next_step_at {
            return events;
        }
        self.next_step_at = now + TICK;
        self.check_use(host, now);
        let Some(detector) = &mut self.detector else { return events };

        let ring_ms = host.ring_ms();
        for (id, reason) in detector.step(layout, heartbeat, host, now) {
            self.failures.note(id, reason, ring_ms);
        }
        if self.is_stopping {
            self.failures.note(self.me, Reason::Going, ring_ms);
        }
        let is_informed = detector.has_contact() && heartbeat.is_round_complete(now);
        self.answers_until = if is_informed { now + ANSWER_LEASE } else { now };

        let recovered = self.failures.expire(ring_ms);
        self.update_down(ring_ms, now, &mut events);
        events.extend(self.switch_masters(layout, &recovered, heartbeat, host, now));
        self.failing = self.reason_to_send_away(layout, ring_ms);
        events.extend(self.close_if_due(heartbeat, now));
        events
    }

    /// Stops if the ring has had no clients for long.
    fn check_use(&mut self, host: &impl Host, now: Moment) {
        if !self.names.is_empty() && host.has_clients() {
            self.clients_until = now + CLIENT_RETENTION;
            self.used_until = now + IDLE_TIMEOUT;
        }
        if planted(Mutant::IdleSentinelGoesOn) {
            return;
        }
        if now >= self.used_until {
            *self = Sentinel::new(self.me);
        }
    }

    fn update_down(&mut self, ring_ms: u64, now: Moment, events: &mut Vec<Event>) {
        let down = self.failures.down(ring_ms);
        for id in down.symmetric_difference(&self.down) {
            let is_down = down.contains(id);
            events.push(Event::Down { id: *id, is_down });
            if *id == self.me {
                self.closing = is_down.then_some(Closing { at: now + CLOSE_AFTER, is_repeated: false });
            }
        }
        self.down = down;
    }

    fn switch_masters(
        &mut self,
        layout: &Layout,
        recovered: &BTreeSet<NodeId>,
        heartbeat: &Heartbeat,
        host: &impl Host,
        now: Moment,
    ) -> Vec<Event> {
        let ranking = Ranking { me: self.me, failures: &self.failures, down: &self.down, heartbeat, now };
        let mut switches = Vec::new();
        self.masters.clear();
        for (name, master) in self.names.masters_mut() {
            if master.is_none() && now >= self.answers_until {
                continue;
            }
            let Some(to) = ranking.master(name, layout, host) else { continue };
            self.masters.insert(to.id);
            let Some(from) = master.replace(to.clone()).filter(|from| *from != to) else { continue };
            let cause = match self.failures.get(from.id) {
                _ if from.id == to.id => SwitchCause::Moved,
                _ if recovered.contains(&to.id) => SwitchCause::Recovered,
                Some(failure) => SwitchCause::Failed(failure.reason),
                None => SwitchCause::OwnersChanged,
            };
            switches.push(Event::Switch { name: name.clone(), from, to, cause });
        }
        switches
    }

    fn reason_to_send_away(&self, layout: &Layout, ring_ms: u64) -> Option<Reason> {
        let noted = self.failures.lasting(self.me, ring_ms)?;
        let reason = self.unfit().unwrap_or(noted);
        // If all members are down, clients would find no better one.
        let has_successor = staying(layout).any(|id| !self.down.contains(&id));
        (has_successor || self.unfit() == Some(Reason::CutOff)).then_some(reason)
    }

    fn close_if_due(&mut self, heartbeat: &Heartbeat, now: Moment) -> Option<Event> {
        let reason = self.failing?;
        let Closing { at, is_repeated } = self.closing?;
        // A node that is far, isn't ready or leaves still serves the clients that come back without a Sentinel. So
        // does a minority of several nodes, for some keys.
        let cannot_serve = match self.unfit() {
            Some(Reason::CutOff) => !heartbeat.reaches_any(now),
            other => other == Some(Reason::DiskHangs),
        };
        if now < at || is_repeated && !cannot_serve {
            return None;
        }
        if is_repeated && planted(Mutant::ClientsSentAwayOnce) {
            return None;
        }
        self.closing = Some(Closing { at: now + CLOSE_AFTER, is_repeated: true });
        Some(Event::Close { reason, is_repeated })
    }
}

/// Chooses among candidates.
struct Ranking<'a> {
    me: NodeId,
    failures: &'a Failures,
    down: &'a BTreeSet<NodeId>,
    heartbeat: &'a Heartbeat,
    now: Moment,
}

/// The lowest one is best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Works,
    Failed { at_ms: u64 },
    DownButAnswers,
    Down,
}

impl Ranking<'_> {
    fn master(&self, name: &[u8], layout: &Layout, host: &impl Host) -> Option<Master> {
        let id = candidates(layout, name).min_by_key(|id| self.rank(*id))?;
        Some(Master { id, address: host.address_of(id)? })
    }

    fn rank(&self, id: NodeId) -> Rank {
        let Some(failure) = self.failures.get(id) else { return Rank::Works };
        if !self.down.contains(&id) {
            return Rank::Failed { at_ms: failure.at_ms };
        }
        if id == self.me || self.heartbeat.reaches(id, self.now) { Rank::DownButAnswers } else { Rank::Down }
    }
}

/// The candidates for a name, the best one first.
fn candidates(layout: &Layout, name: &[u8]) -> impl Iterator<Item = NodeId> {
    let segment = layout.segment(name);
    let is_no_owner = move |id: &NodeId| layout.current_owners(segment).all(|owner| owner != *id);
    layout.current_owners(segment).chain(staying(layout).filter(is_no_owner))
}

fn staying(layout: &Layout) -> impl Iterator<Item = NodeId> {
    layout.members.iter().filter(|member| member.standing == Standing::Staying).map(|member| member.id)
}
