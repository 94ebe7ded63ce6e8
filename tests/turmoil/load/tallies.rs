//! Requests for counters and logs: increments, appends, conditional puts, transactions and scripts, all on the same
//! keys. [`crate::tally`] checks their results.

use super::{Failure, Load, SLACK, TIMEOUT};
use crate::redis::{Command, Reply, command};
use crate::ring::address;
use crate::tally::{Begun, Kind, Seen, Set, Tally};
use check::rng::Rng;
use thrifty::client::{ClientError, Found, PutOptions};
use thrifty::core::request::change::Condition;
use thrifty::wire::convert;
use thrifty::wire::store::IncrementRequest;
use tokio::time::Instant;

/// The most commands and transactions in a pipeline.
const PARTS: u32 = 4;

/// Runs a command with one argument, and returns the value after it.
const SCRIPT: &str = "redis.call(ARGV[1], KEYS[1], ARGV[2]) return redis.call('GET', KEYS[1])";

/// The counters that a long run must raise.
pub(super) const WANTED: [&str; 7] = [INCREMENT, CALL, REPLACED, COMMAND, LIMITER, TRANSACTION, SCRIPTED];
const INCREMENT: &str = "increments by the Rust client";
const CALL: &str = "increments by a gRPC call to any node";
const REPLACED: &str = "conditional puts of counters and logs";
const COMMAND: &str = "Redis: INCR, INCRBY and APPEND";
const LIMITER: &str = "Redis: transactions with EXPIRE";
const TRANSACTION: &str = "Redis: transactions with two additions";
const SCRIPTED: &str = "Redis: scripts that add";

/// A counter or a log. Each takes only a few additions, so new ones follow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Id(usize);

impl Id {
    pub(super) fn name(self) -> String {
        format!("{:?} {}", self.kind(), self.0)
    }

    fn kind(self) -> Kind {
        if self.0.is_multiple_of(2) { Kind::Counter } else { Kind::Log }
    }

    /// What a get has found.
    pub(super) fn seen(self, found: Option<&Found>) -> Result<Seen, String> {
        let Some(found) = found else { return Ok(Seen::of(0, None)) };
        Ok(Seen::of(self.kind().parse(&found.value)?, Some(found.version)))
    }

    /// What the reply to an addition or to `GET` says.
    fn replied(self, reply: &Reply) -> Result<Seen, String> {
        match (reply, self.kind()) {
            (Reply::Integer(sum), Kind::Counter) => Ok(Seen::of(*sum as Set, None)),
            (Reply::Integer(length), Kind::Log) => Ok(Seen { size: *length as u32, ..Seen::default() }),
            (Reply::Text(None), _) => Ok(Seen::of(0, None)),
            (Reply::Text(Some(value)), kind) => Ok(Seen::of(kind.parse(value)?, None)),
            _ => Err(format!("{reply:?} is no value")),
        }
    }
}

/// A request that is under way.
struct Request {
    id: Id,
    begun: Begun,
    /// Empty for a get.
    adds: Set,
    /// The counter for its success.
    what: &'static str,
}

impl Load {
    pub(super) fn tally<T>(&self, id: Id, tell: impl FnOnce(&mut Tally) -> T) -> T {
        tell(&mut self.tallies.borrow_mut()[id.0])
    }

    pub(super) fn all_tallies(&self) -> impl Iterator<Item = Id> + use<> {
        (0..self.tallies.borrow().len()).map(Id)
    }

    /// A request for the current counter or log, by one of the ways into the ring.
    pub(super) async fn add(&self, mut rng: Rng, kind: Kind) {
        match (rng.below(10), kind) {
            (0..2, Kind::Counter) => self.increment().await,
            (2..4, Kind::Counter) => self.increment_at(rng.below(self.ring.len() as u64) as usize).await,
            (4..6, _) => self.replace(self.current(kind)).await,
            _ => self.add_by_redis(rng, self.current(kind)).await,
        }
    }

    /// The first counter or log that has room for a whole pipeline.
    fn current(&self, kind: Kind) -> Id {
        loop {
            let fits = |id: &Id| id.kind() == kind && self.tally(*id, |tally| tally.room()) >= 2 * PARTS;
            match self.all_tallies().find(fits) {
                Some(id) => return id,
                None => self.tallies.borrow_mut().push(Tally::default()),
            }
        }
    }

    fn begin(&self, id: Id, additions: u32, what: &'static str) -> Request {
        self.tally(id, |tally| Request {
            id,
            begun: tally.begins(Instant::now()),
            adds: tally.adds(additions),
            what,
        })
    }

    /// Returns the value, if the get succeeds.
    pub(super) async fn get_tally(&self, id: Id) -> Option<Option<Found>> {
        let (request, start) = (self.begin(id, 0, "gets answered"), Instant::now());
        let result = self.client.get(id.name()).await;
        self.timely("a get", start, TIMEOUT);
        let found = result.map_err(|error| self.failure(&error)).ok()?;
        self.saw(&request, id.seen(found.as_ref()));
        Some(found)
    }

    async fn increment(&self) {
        let (request, start) = (self.begin(self.current(Kind::Counter), 1, INCREMENT), Instant::now());
        let result = self.client.increment(request.id.name(), request.adds as i64, None).await;
        self.timely("an increment", start, TIMEOUT);
        match result {
            Ok(sum) => self.saw(&request, Ok(Seen::of(sum as Set, None))),
            Err(error) => self.failed(&request, self.failure(&error)),
        }
    }

    /// The node may have to forward this call. Its reply has a version.
    async fn increment_at(&self, host: usize) {
        let request = self.begin(self.current(Kind::Counter), 1, CALL);
        let (key, by) = (request.id.name().into(), request.adds as i64);
        let mut node = self.client.store_at(&address(host));
        let call = node.increment(IncrementRequest { key, by, ..IncrementRequest::default() });
        match tokio::time::timeout(TIMEOUT + SLACK, call).await {
            Ok(Ok(reply)) => {
                let reply = reply.into_inner();
                self.saw(&request, Ok(Seen::of(reply.value as Set, Some(convert::version(reply.version)))));
            }
            Ok(Err(status)) => match self.failure(&status.into()) {
                Failure::Refused => self.failed(&request, Failure::Refused),
                // The call has no deadline, and the error may be that of a broken connection.
                _ => self.failed(&request, Failure::Unanswered),
            },
            Err(_elapsed) => self.failed(&request, Failure::Unanswered),
        }
    }

    /// Reads the value, and puts a larger one if the key still has the same version.
    async fn replace(&self, id: Id) {
        let Some(found) = self.get_tally(id).await else { return };
        let Ok(Seen { set: Some(old), version, .. }) = id.seen(found.as_ref()) else { return };
        if self.tally(id, |tally| tally.room()) == 0 {
            return;
        }
        let (request, start) = (self.begin(id, 1, REPLACED), Instant::now());
        let condition = Some(version.map_or(Condition::Absent, Condition::Version));
        let options = PutOptions { condition, ..PutOptions::default() };
        let result = self.client.put_with(id.name(), id.kind().text(old | request.adds), options).await;
        self.timely("a conditional put", start, TIMEOUT);
        match result {
            Ok(written) => self.saw(&request, Ok(Seen::of(old | request.adds, Some(written.version)))),
            Err(ClientError::ConditionNotMet(current)) if current == version => {
                self.ring.fail(format!("{}: {condition:?} was not met by {current:?}", id.name()));
            }
            Err(error) => self.failed(&request, self.failure(&error)),
        }
    }

    async fn add_by_redis(&self, mut rng: Rng, id: Id) {
        let count = rng.range(1, u64::from(PARTS) + 1);
        let (requests, parts): (Vec<_>, Vec<_>) = (0..count).map(|_| self.part(&mut rng, id)).unzip();
        // Each part must find what those before it have left.
        let mut floor = 0;
        for (mut request, result) in requests.into_iter().zip(self.redis(&mut rng, &parts).await) {
            request.begun.floor = request.begun.floor.max(floor);
            match result {
                Ok(replies) => {
                    let seen = seen(&request, &replies);
                    floor = seen.as_ref().map_or(floor, |seen| seen.size);
                    self.saw(&request, seen);
                }
                Err(failure) => self.failed(&request, failure),
            }
        }
    }

    /// Chooses a command or a transaction.
    fn part(&self, rng: &mut Rng, id: Id) -> (Request, Vec<Command>) {
        let choices =
            [(0, "gets answered"), (1, COMMAND), (1, COMMAND), (1, LIMITER), (1, SCRIPTED), (2, TRANSACTION)];
        let (additions, what) = rng.pick(&choices);
        let (request, key, kind) = (self.begin(id, additions, what), &id.name(), id.kind());
        let (adds, get) = (request.adds, command(&[b"GET", key]));
        let word = if kind == Kind::Counter { "INCRBY" } else { "APPEND" };
        let add = |set| match (kind, set) {
            (Kind::Counter, 1) => command(&[b"INCR", key]),
            _ => command(&[&word, key, &kind.text(set)]),
        };
        let commands = match what {
            COMMAND => vec![add(adds)],
            LIMITER => vec![add(adds), command(&[b"EXPIRE", key, b"1000000"])],
            SCRIPTED => vec![command(&[b"EVAL", &SCRIPT, b"1", key, &word, &kind.text(adds)])],
            TRANSACTION => vec![add(adds & adds >> 1), add(adds & adds << 1), get],
            _ => vec![get],
        };
        (request, commands)
    }

    fn saw(&self, &Request { id, begun, adds, what }: &Request, seen: Result<Seen, String>) {
        self.ring.tell(format_args!("{}: adding {adds:x} ({what}) {seen:x?}", id.name()));
        self.ring.count(what);
        let saw = |seen| self.tally(id, |tally| tally.saw(Seen { own: adds, ..seen }, begun));
        self.check(&id.name(), seen.and_then(saw));
    }

    fn failed(&self, &Request { id, adds, what, .. }: &Request, failure: Failure) {
        if adds == 0 {
            return self.ring.count("gets failed");
        }
        self.ring.tell(format_args!("{}: adding {adds:x} ({what}) {failure:?}", id.name()));
        self.ring.count(failure.name());
        match failure {
            Failure::Refused => self.check(&id.name(), self.tally(id, |tally| tally.never(adds))),
            Failure::Unknown => self.tally(id, |tally| tally.unknown(adds, Instant::now() + TIMEOUT)),
            Failure::Unanswered => {}
        }
    }
}

/// What the replies to a part of a pipeline say. Nothing may come between the commands of a transaction.
fn seen(request: &Request, replies: &[Reply]) -> Result<Seen, String> {
    let replied = |reply| request.id.replied(reply);
    match (request.what, replies) {
        (LIMITER, [reply, Reply::Integer(1)]) | (_, [reply]) => return replied(reply),
        (TRANSACTION, [first, second, get]) => {
            let (first, second, get) = (replied(first)?, replied(second)?, replied(get)?);
            if first.size + 1 == second.size && second.size == get.size {
                return Ok(get);
            }
        }
        _ => {}
    }
    Err(format!("adding {:x} got {replies:?}", request.adds))
}
