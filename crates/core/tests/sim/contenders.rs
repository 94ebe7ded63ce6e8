//! Clients that want one lock, and what must always hold for them: the lock has one holder, and tokens grow.
//!
//! They don't renew the lock. A holder counts its time to live from its request, plus the time that the node has
//! waited.

use crate::client::choose;
use crate::cluster::Cluster;
use crate::coordinator::{Caller, Outcome};
use crate::env::{Event, Index, MS, Micros, SECOND};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use thrifty_core::coordinator::{Failure, Operation, Reply, Request, Wait};
use thrifty_core::record::Version;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::{Change, Condition, Edit};
use thrifty_core::request::quorum::Consistency;

pub(crate) const KEY: &[u8] = b"the lock";

/// The timeout of a request that doesn't wait.
const TIMEOUT: Micros = 2 * SECOND;

/// The pause after a failure, and between the attempts of a client that doesn't wait.
const PAUSE: Micros = 20 * MS;

/// The other clocks are right, but it takes messages some time to say so.
const TOLERANCE: Micros = 150 * MS;

/// How a client asks for the lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Manner {
    /// Like our clients: for a ticket first, and then in short calls.
    Library,
    /// In calls that may last for an hour, as with curl.
    Plain,
    /// Again and again without waiting, like a client of `SET NX`.
    Older,
    /// For a ticket each time, which it never uses.
    Forgetful,
}

#[derive(Clone, Debug)]
enum State {
    /// It asks at this time.
    Pausing(Micros),
    Asking {
        call: u64,
        begun: Micros,
        until: Micros,
        is_closed: Rc<Cell<bool>>,
    },
    /// It releases the lock at the first time, unless that has ended at the second.
    Holding(Version, Micros, Micros),
    Done,
}

#[derive(Clone, Debug)]
pub(crate) struct Contender {
    pub(crate) manner: Manner,
    /// The node that it asks while that runs; `None` for any.
    pub(crate) node: Option<Index>,
    pub(crate) ttl: Micros,
    /// How long it holds the lock.
    pub(crate) hold: Micros,
    /// How long it needs to ask again.
    pub(crate) delay: Micros,
    /// How often it wants the lock.
    pub(crate) turns: usize,
    ticket: u64,
    state: State,
}

impl Contender {
    /// A client that first asks at this time.
    pub(crate) fn new(manner: Manner, at: Micros, ttl: Micros, hold: Micros) -> Self {
        Contender { manner, node: None, ttl, hold, delay: 0, turns: 1, ticket: 0, state: State::Pausing(at) }
    }

    /// It ends for good. Its node notices that only if it `closes` its connection.
    pub(crate) fn vanish(&mut self, closes: bool) {
        if let State::Asking { is_closed, .. } = std::mem::replace(&mut self.state, State::Done) {
            is_closed.set(closes);
        }
    }

    /// Its next put, and the time for the call.
    fn put(&self, call: u64) -> (Request, Micros) {
        let (time, ticket) = (Duration::from_secs(3600), self.ticket);
        let (wait, timeout) = match self.manner {
            Manner::Older => (None, TIMEOUT),
            Manner::Plain => (Some(Wait { time, ticket, ..Wait::default() }), 3600 * SECOND + TIMEOUT),
            Manner::Library if ticket > 0 => (Some(Wait { time, ticket, ..Wait::default() }), 2 * TIMEOUT),
            Manner::Library | Manner::Forgetful => {
                (Some(Wait { time, wants_ticket: true, ..Wait::default() }), TIMEOUT)
            }
        };
        let ttl = Ttl::from_ms(self.ttl / MS).ok();
        let put = Edit::Put { value: call.to_string().into(), content_type: String::new(), ttl };
        (Request { wait: wait.map(Box::new), ..change(Condition::Absent, put) }, timeout)
    }
}

pub(crate) fn change(condition: Condition, edit: Edit) -> Request {
    Request::new(
        KEY.into(),
        Operation::Change(Change { condition: Some(condition), edit }),
        Consistency::Quorum,
    )
}

/// A client has got the lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant {
    pub(crate) contender: usize,
    pub(crate) at: Micros,
    /// Until when it counts on the lock.
    pub(crate) until: Micros,
    pub(crate) version: Version,
}

/// A ring and its clients.
pub(crate) struct Contest {
    pub(crate) ring: Cluster,
    pub(crate) contenders: Vec<Contender>,
    pub(crate) grants: Vec<Grant>,
}

impl Contest {
    /// Lets the clients act until this time, or until `is_over`.
    pub(crate) fn run(&mut self, end: Micros, is_over: impl Fn(&Contest) -> bool) -> Result<(), String> {
        while self.ring.env.now < end {
            let answers = std::mem::take(&mut self.ring.env.lock_answers);
            let mut next = end;
            for at in 0..self.contenders.len() {
                if let State::Asking { call, begun, .. } = self.contenders[at].state
                    && let Some(result) = answers.get(&call)
                {
                    self.hear(at, begun, result).map_err(|what| self.failure(what))?;
                }
                next = next.min(self.act(at));
            }
            if is_over(self) {
                break;
            }
            // An event without an effect keeps the ring's time from passing that moment.
            self.ring.env.after(next.saturating_sub(self.ring.env.now), Event::GivenUp(0));
            self.ring.run_until_checking(1, |it| it.env.now >= next || !it.env.lock_answers.is_empty())?;
        }
        Ok(())
    }

    /// Prints the end of the trace, if there is one.
    pub(crate) fn failure(&self, what: String) -> String {
        self.ring.env.trace.tail.iter().for_each(|line| eprintln!("{line}"));
        what
    }

    /// Sends a request to this node if it runs, and otherwise to any.
    pub(crate) fn send(&mut self, node: Option<Index>, request: Request, timeout: Micros, caller: Caller) {
        let (running, ring) = (self.ring.running(), &mut self.ring);
        let Some(node) =
            node.filter(|node| running.contains(node)).or_else(|| choose(&mut ring.env, &running))
        else {
            return;
        };
        let (seat, deadline) = (&mut ring.seats[node], ring.env.moment() + Duration::from_micros(timeout));
        if let Some(process) = seat.process.as_mut().filter(|_| seat.paused_until <= ring.env.now) {
            ring.env.note(|| format!("{node} accepts {request:?}"));
            process.requests.submit(caller.submits(request, deadline));
            process.drain(&mut ring.env);
            ring.handle_end(node);
        }
    }

    /// Does what is due for a client. Returns when it acts next, unless an answer comes.
    fn act(&mut self, at: usize) -> Micros {
        let (now, it) = (self.ring.env.now, self.contenders[at].clone());
        let state = match it.state {
            State::Pausing(until) | State::Asking { until, .. } | State::Holding(_, until, _)
                if now < until =>
            {
                return until;
            }
            State::Done => return Micros::MAX,
            State::Pausing(_) => {
                let (call, is_closed) = (self.ring.env.fresh(), Rc::<Cell<bool>>::default());
                let (put, timeout) = it.put(call);
                self.send(it.node, put, timeout, Caller::Contender(call, is_closed.clone()));
                State::Asking { call, begun: now, until: now + timeout.min(it.ttl + 2 * TIMEOUT), is_closed }
            }
            State::Asking { is_closed, .. } => {
                is_closed.set(true);
                State::Pausing(now)
            }
            State::Holding(version, ..) => {
                let release = change(Condition::Version(version), Edit::Delete);
                self.send(it.node, release, TIMEOUT, Caller::Contender(0, Rc::default()));
                if it.turns > 0 { State::Pausing(now) } else { State::Done }
            }
        };
        self.contenders[at].state = state;
        self.act(at)
    }

    fn hear(&mut self, at: usize, begun: Micros, result: &Outcome) -> Result<(), String> {
        let (now, it) = (self.ring.env.now, &mut self.contenders[at]);
        self.ring.env.note(|| format!("the contender {at} hears {result:?}"));
        let &Reply { version, waited_ms, .. } = match result {
            Ok(reply) => reply,
            Err(Failure::NotYet { ticket, .. }) if it.manner != Manner::Forgetful => {
                (it.ticket, it.state) = (*ticket, State::Pausing(now + it.delay));
                return Ok(());
            }
            Err(_) => {
                it.state = State::Pausing(now + PAUSE);
                return Ok(());
            }
        };
        let until = begun + Micros::from(waited_ms) * MS + it.ttl;
        it.state = State::Holding(version, until.min(now + it.hold), until);
        if now + TOLERANCE >= until {
            return Ok(());
        }
        (it.turns, it.ticket) = (it.turns - 1, 0);
        let holds = |(other, it): (usize, &Contender)| {
            other != at
                && matches!(it.state, State::Holding(_, release, ends) if now < release && now + TOLERANCE < ends)
        };
        if self.contenders.iter().enumerate().any(holds) {
            return Err(format!("the contender {at} is a second holder"));
        }
        if self.grants.last().is_some_and(|last| last.version >= version) {
            return Err(format!("the contender {at} has a lower token than the holder before it"));
        }
        self.grants.push(Grant { contender: at, at: now, until, version });
        Ok(())
    }
}
