//! The workload: a few clients, each of which sends one request after the other, or several for one key at once.
//!
//! A client sends a request to a random live node, which is rarely the leader, and waits for the reply or its
//! timeout. It never retries, but some clients [repeat](crate::repeats) their writes.

use crate::coordinator::Outcome;
use crate::counts::Kind;
use crate::env::{Env, Event, Index, MS, Micros};
use check::rng::Rng;
use thrifty_core::coordinator::{Failure, Operation, Request};
use thrifty_core::record::Version;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::{Change, Condition, Edit};
use thrifty_core::request::quorum::Consistency;

/// The kind of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Wish {
    Put,
    Get,
    /// A scan of the key's whole segment, or an ordered one of all keys.
    Scan,
    Delete,
    /// A put with a condition.
    PutIf,
    /// A put of a key without a value, which then counts as a lock.
    Lock,
    /// A delete with a condition.
    DeleteIf,
    Increment,
    /// A [program](crate::programs).
    Run,
}

/// One request of a client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Command {
    /// Its number, which is also the value that a put writes.
    pub(crate) number: u64,
    /// The key, as an index into the plan's keys.
    pub(crate) key: usize,
    pub(crate) wish: Wish,
    /// The time to live of a put value; `None` to keep it for ever.
    pub(crate) ttl: Option<Ttl>,
    pub(crate) consistency: Consistency,
    pub(crate) fallback: bool,
    /// How long the nodes may work on it.
    pub(crate) patience: Micros,
}

impl Command {
    /// What it asks for. `newest` is the newest version that the key is known to have.
    pub(crate) fn operation(&self, newest: Option<Version>) -> Operation {
        let (wish, ttl) = (self.wish, self.ttl);
        let edit = match wish {
            Wish::Get | Wish::Scan => return Operation::Get,
            Wish::Run => return Operation::Run(self.number.to_string().into()),
            Wish::Put | Wish::PutIf | Wish::Lock => {
                Edit::Put { value: self.number.to_string().into(), content_type: String::new(), ttl }
            }
            Wish::Delete | Wish::DeleteIf => Edit::Delete,
            // No sum is equal to another or to a value that was put.
            Wish::Increment => Edit::Increment { by: self.number.cast_signed() << 24, ttl },
        };
        let condition = match (self.number % 4, newest) {
            _ if wish == Wish::Lock => Some(Condition::Absent),
            _ if !matches!(wish, Wish::PutIf | Wish::DeleteIf) => None,
            (0, _) => Some(Condition::Present),
            (1, _) if wish == Wish::PutIf => Some(Condition::Absent),
            (_, Some(version)) => Some(Condition::Version(version)),
            (_, None) if wish == Wish::PutIf => Some(Condition::Absent),
            (_, None) => Some(Condition::Present),
        };
        Operation::Change(Change { condition, edit })
    }

    pub(crate) fn request(&self, operation: Operation, env: &Env) -> Request {
        let request = Request::new(env.plan.keys[self.key].clone(), operation, self.consistency);
        Request { fallback_to_one: self.fallback, ..request }
    }
}

/// Requests for one key that a client sends at once.
pub(crate) struct Burst {
    pub(crate) commands: Vec<Command>,
    /// Whether they must keep their order.
    pub(crate) is_sequence: bool,
}

/// The reply to a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reply {
    Done,
    /// The condition does not hold.
    Unmet,
    /// Nothing was done, so a retry is safe.
    Refused,
    Unknown,
}

impl Reply {
    pub(crate) fn of(result: &Outcome) -> Self {
        match result {
            Ok(_) | Err(Failure::NotFound | Failure::PerhapsNotFound) => Reply::Done,
            Err(Failure::Unmet(..)) => Reply::Unmet,
            Err(failure) if failure.is_unknown() => Reply::Unknown,
            Err(_) => Reply::Refused,
        }
    }
}

/// A client and the request that it waits for.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) waits_for: Option<u64>,
    /// Its own source of random numbers, so that its requests don't depend on what happens to the others.
    pub(crate) rng: Rng,
}

impl Client {
    pub(crate) fn new(seed: u64, client: usize) -> Self {
        Client { waits_for: None, rng: Rng::new(seed ^ (client as u64 + 1) << 32) }
    }
}

/// Creates one random request, or some.
pub(crate) fn burst(env: &mut Env) -> Burst {
    let first = command(env, None);
    if !(env.plan.bursts && env.rng.chance(100)) {
        return Burst { commands: vec![first], is_sequence: false };
    }
    let (more, is_sequence) = (env.rng.range(2, 7), env.rng.chance(300));
    env.counts.add(Kind::Sequence, is_sequence.into());
    let more = (0..more).map(|_| command(env, Some(first.key)));
    Burst { commands: [first].into_iter().chain(more).collect(), is_sequence }
}

/// Creates a random request, for this key or for any.
fn command(env: &mut Env, key: Option<usize>) -> Command {
    let wish = match env.rng.below(10) {
        dice if dice < env.plan.deletes => Wish::Delete,
        0..5 => Wish::Put,
        _ => Wish::Get,
    };
    // After the faults, most requests are reads. Writes would replace every key, and no owner would have to
    // catch up.
    let wish = if env.healed && env.rng.chance(950) { Wish::Get } else { wish };
    let scans = wish == Wish::Get && env.plan.scans > 0 && env.rng.chance(env.plan.scans);
    let wish = if scans { Wish::Scan } else { wish };
    let conditional = env.plan.conditional > 0 && env.rng.chance(env.plan.conditional);
    let wish = match wish {
        Wish::Put if conditional && env.rng.chance(300) => Wish::Increment,
        Wish::Put if conditional && env.plan.bursts && env.rng.chance(env.plan.programs) => Wish::Run,
        Wish::Put if conditional => Wish::PutIf,
        Wish::Delete if conditional => Wish::DeleteIf,
        wish => wish,
    };
    let consistency = match env.rng.below(40) {
        0..2 => Consistency::One,
        2 => Consistency::All,
        _ => Consistency::Quorum,
    };
    let fallback = env.rng.chance(30);
    let longest = env.rng.pick(env.plan.deadlines);
    let patience = env.rng.range(100 * MS, longest);
    let (consistency, fallback, patience) = if env.plan.is_plain {
        (Consistency::Quorum, false, longest)
    } else {
        (consistency, fallback, patience)
    };
    let key = key.unwrap_or_else(|| env.rng.below(env.plan.keys.len() as u64) as usize);
    let ttl = match key < env.plan.lasting {
        true => None,
        false => Ttl::from_ms(env.rng.range(100, 2_000)).ok(),
    };
    Command { number: env.fresh(), key, wish, ttl, consistency, fallback, patience }
}

/// Schedules a client's next request after a pause.
pub(crate) fn think(env: &mut Env, client: usize) {
    let delay = env.rng.range(env.plan.think / 4, env.plan.think * 2);
    env.after(delay, Event::Client(client));
}

/// A random one of these nodes; `None` if there are none.
pub(crate) fn choose(env: &mut Env, live: &[Index]) -> Option<Index> {
    (!live.is_empty()).then(|| env.rng.pick(live))
}
