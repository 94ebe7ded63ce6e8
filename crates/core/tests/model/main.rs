//! Every order of events in which members learn each other's clocks, while one of them shows anything.
//!
//! A lock has one holder at a time if no node considers a value expired before its time to live has passed. That
//! follows from two rules, which are checked in every state, for every node:
//!
//! - The time by which values have expired is not ahead of the right time, except for a moment.
//! - The time at which a time to live starts is not behind it.
//!
//! And the time by which values have expired never goes back, not even when the node restarts. Nor does it fall
//! behind while the node is down, as long as another node keeps running.
//!
//! A second model suspends all machines, which is a step of all clocks. The ring's time must not take it, not even when
//! a node restarts. A time to live still starts at the right date, and the wrong clock doesn't prolong it.

use std::collections::{HashSet, VecDeque};
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::record::wall::{Sent, Time, WallClock};
use thrifty_core::ring::node::{Moment, NodeId};

const MINUTE_MS: i64 = 60_000;

/// The right time at the start, in milliseconds since 1970.
const START_MS: u64 = 1_800_000_000_000;

/// A node's own clock may be so far ahead before it is noticed.
const TOLERANCE_MS: u64 = 100;

/// How many events follow one another.
const MOST_EVENTS: usize = 5;

#[derive(Clone, Copy, Debug)]
enum Event {
    /// This much time passes.
    Pass(Moment),
    /// The clock of the first member is set ahead by so many milliseconds.
    Set(i64),
    /// A member sends its clock to another one.
    Tell(usize, usize),
    /// The same, but the message is late.
    Send(usize, usize),
    /// The late message arrives.
    Arrive,
    /// A member restarts, and exchanges clocks with the others.
    Restart(usize),
    /// One of the first two members restarts after a while, just when the third one dies.
    Return(usize),
    /// All machines wake from a suspension, which their steady clocks have missed. The numbers are its length, and how
    /// far the wall clock of the first member is then ahead, in milliseconds.
    Wake(u64, i64),
}

/// Which events happen, besides messages.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Model {
    Restarts,
    Suspensions,
}

#[derive(Clone, Debug)]
struct Node {
    clock: WallClock,
    /// The latest time by which it has said that values have expired.
    expired_ms: u64,
}

#[derive(Clone, Debug)]
struct Ring {
    model: Model,
    now: Moment,
    /// The time that the steady clocks have missed.
    missed_ms: u64,
    /// How far the first member's clock is ahead.
    off_ms: i64,
    members: usize,
    /// Whether a node has restarted. That doesn't know at once which clock is fast, so it may prolong a time to live.
    has_restarted: bool,
    /// The members that are alive.
    nodes: Vec<Node>,
    /// A late message: its sender, its receiver, and the clock that it carries.
    late: Option<(usize, usize, Sent)>,
}

fn id(node: usize) -> NodeId {
    NodeId(node as u128 + 1)
}

impl Ring {
    fn new(model: Model, count: usize) -> Self {
        let node = Node { clock: WallClock::new(START_MS, Moment::ZERO, 0, 0), expired_ms: 0 };
        let mut ring = Ring {
            model,
            now: Moment::ZERO,
            missed_ms: 0,
            off_ms: 0,
            members: count,
            has_restarted: false,
            nodes: vec![node; count],
            late: None,
        };
        (0..count).for_each(|node| ring.exchange(node));
        ring
    }

    fn right_ms(&self) -> u64 {
        START_MS + self.missed_ms + self.now.as_millis() as u64
    }

    fn wall_ms(&self, node: usize) -> u64 {
        self.right_ms().saturating_add_signed(if node == 0 { self.off_ms } else { 0 })
    }

    fn others(&self, node: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|other| *other != node).collect()
    }

    fn exchange(&mut self, node: usize) {
        for other in self.others(node) {
            self.tell(other, node);
            self.tell(node, other);
        }
    }

    fn tell(&mut self, from: usize, to: usize) {
        let sent = self.send(from);
        self.hear(from, to, sent);
    }

    fn send(&mut self, from: usize) -> Sent {
        let wall_ms = self.wall_ms(from);
        self.nodes[from].clock.to_send(wall_ms, self.now, false)
    }

    fn hear(&mut self, from: usize, to: usize, sent: Sent) {
        let wall_ms = self.wall_ms(to);
        let Some(Node { clock, .. }) = self.nodes.get_mut(to) else { return };
        clock.heard(id(from), sent, wall_ms, self.now);
    }

    /// The time by which a node starts a time to live. If it doesn't know the time, it asks first, and these members
    /// answer.
    fn start_time(&self, node: usize, answering: impl Iterator<Item = usize>) -> Time {
        let mut ring = self.clone();
        for other in answering {
            if !ring.nodes[node].clock.knows_time() {
                let sent = ring.send(other);
                ring.hear(other, node, Sent { asked: Some(self.now), ..sent });
            }
        }
        let clock = &mut ring.nodes[node].clock;
        clock.stopped_asking(self.now);
        clock.time(self.wall_ms(node), self.now, false)
    }

    fn events(&self) -> Vec<Event> {
        let mut events = [1, 11].map(|seconds| Event::Pass(Moment::from_secs(seconds))).to_vec();
        let offs_ms = [-2 * 1_440 * MINUTE_MS, -5 * MINUTE_MS, 0, 5 * MINUTE_MS];
        events.extend(offs_ms.map(Event::Set));
        events.extend(self.late.map(|_| Event::Arrive));
        match self.model {
            Model::Restarts => {
                events.extend([0, 1].map(Event::Return));
                events.extend((0..self.nodes.len()).map(Event::Restart));
            }
            Model::Suspensions if self.missed_ms > 0 => events.push(Event::Restart(1)),
            Model::Suspensions => {
                for length_ms in [10 * MINUTE_MS, 480 * MINUTE_MS] {
                    // The last clock has missed the suspension.
                    let offs_ms = [self.off_ms, self.off_ms - 5 * MINUTE_MS, self.off_ms - length_ms];
                    events.extend(offs_ms.map(|off_ms| Event::Wake(length_ms.unsigned_abs(), off_ms)));
                }
            }
        }
        for node in 0..self.nodes.len() {
            for other in self.others(node) {
                events.push(Event::Tell(node, other));
                events.extend(self.late.is_none().then_some(Event::Send(node, other)));
            }
        }
        events
    }

    fn happens(&mut self, event: Event) {
        match event {
            Event::Pass(time) => self.now += time,
            Event::Set(off_ms) => self.off_ms = off_ms,
            Event::Tell(from, to) => self.tell(from, to),
            Event::Send(from, to) => self.late = Some((from, to, self.send(from))),
            Event::Arrive => {
                if let Some((from, to, sent)) = self.late.take() {
                    self.hear(from, to, sent);
                }
            }
            Event::Restart(node) => {
                let saved_ms =
                    if planted(Mutant::ExpiryNotDurable) { 0 } else { self.nodes[node].expired_ms };
                let last_ms = self.right_ms();
                self.has_restarted = true;
                self.nodes[node].clock = WallClock::new(self.wall_ms(node), self.now, last_ms, saved_ms);
                // Its connections are new.
                self.late = self.late.filter(|(_, to, _)| *to != node);
                self.exchange(node);
            }
            Event::Return(node) => {
                self.now += Moment::from_secs(11);
                self.nodes.truncate(2);
                self.happens(Event::Restart(node));
            }
            Event::Wake(length_ms, off_ms) => {
                let before_ms = self.wall_ms(0);
                (self.missed_ms, self.off_ms) = (length_ms, off_ms);
                // A node whose clocks both have missed the suspension can learn of it only from the others.
                if self.wall_ms(0) <= before_ms {
                    self.others(0).into_iter().for_each(|other| self.tell(other, 0));
                }
            }
        }
    }

    /// The rule that the nodes' present times break, if any.
    fn judge(&mut self) -> Option<String> {
        let right_ms = self.right_ms();
        for node in 0..self.nodes.len() {
            let wall_ms = self.wall_ms(node);
            let others: Vec<NodeId> = (0..self.members).filter(|other| *other != node).map(id).collect();
            let Node { clock, expired_ms } = &mut self.nodes[node];
            clock.review(wall_ms, self.now, right_ms, &others);
            let time = clock.time(wall_ms, self.now, false);
            // The steady clocks say how long a time to live has lasted.
            let steady_ms = right_ms - self.missed_ms;
            if time.now_ms > steady_ms + TOLERANCE_MS {
                return Some(format!("values expire {} ms early at {node}", time.now_ms - steady_ms));
            }
            if time.now_ms + TOLERANCE_MS < steady_ms {
                return Some(format!("values expire {} ms late at {node}", steady_ms - time.now_ms));
            }
            if time.now_ms < *expired_ms {
                return Some(format!("what has expired returns at {node}"));
            }
            *expired_ms = time.now_ms;
            let others = || self.others(node).into_iter();
            let starts = match self.model {
                // Without a suspension, the time is right even before the node has asked.
                Model::Restarts => [time, self.start_time(node, others())],
                Model::Suspensions => {
                    [self.start_time(node, others()), self.start_time(node, others().rev())]
                }
            };
            for start in starts {
                let start_ms = start.date_ms(start.latest_ms);
                if start_ms < right_ms {
                    return Some(format!("a time to live starts {} ms early at {node}", right_ms - start_ms));
                }
                if self.model == Model::Suspensions
                    && !self.has_restarted
                    && start_ms > right_ms + TOLERANCE_MS
                {
                    return Some(format!("a time to live starts {} ms late at {node}", start_ms - right_ms));
                }
            }
        }
        None
    }
}

/// Goes through all orders of events in a ring of `count` members. Returns the number of states, and the shortest order
/// that breaks a rule.
fn explore(model: Model, count: usize) -> (usize, Option<String>) {
    let (mut open, mut seen) = (VecDeque::from([(Ring::new(model, count), Vec::new())]), HashSet::new());
    while let Some((mut ring, events)) = open.pop_front() {
        if let Some(why) = ring.judge() {
            return (seen.len(), Some(format!("{why} after {events:?}")));
        }
        if events.len() < MOST_EVENTS && seen.insert(format!("{ring:?}")) {
            for event in ring.events() {
                let (mut next, mut events) = (ring.clone(), events.clone());
                next.happens(event);
                events.push(event);
                open.push_back((next, events));
            }
        }
    }
    (seen.len(), None)
}

#[test]
fn one_clock_neither_ends_a_lock_early_nor_brings_back_what_has_expired() {
    for count in [2, 3] {
        let (states, failure) = explore(Model::Restarts, count);
        eprintln!("{count} clocks: {states} states");
        assert_eq!(failure, None);
    }
}

#[test]
fn time_to_live_starts_at_the_right_time_after_a_suspension() {
    let (states, failure) = explore(Model::Suspensions, 3);
    eprintln!("{states} states");
    assert_eq!(failure, None);
}

#[test]
fn mistakes_with_clocks_are_found() {
    use thrifty_core::mutants::plant;
    let of_clocks = Mutant::CLOCKS.map(|mutant| (mutant, Model::Restarts));
    for (mutant, model) in of_clocks.into_iter().chain(Mutant::SUSPENSIONS.map(|it| (it, Model::Suspensions)))
    {
        plant(Some(mutant));
        let (states, failure) = explore(model, 3);
        plant(None);
        eprintln!(
            "{mutant:?}, after {states} states: {}",
            failure.unwrap_or_else(|| panic!("{mutant:?} is not found"))
        );
    }
}
