//! Requests for keys whose values are replaced: puts and deletes with and without conditions, and gets. They come
//! alone, in batches, or in pipelines of Redis. [`check::key`] checks their results.

use super::{Failure, Load, SHARED, TIMEOUT};
use crate::redis::{Command, Reply, command};
use check::key::{Begun, Key, Write};
use check::linear::Value;
use check::rng::Rng;
use thrifty::client::{ClientError, Done, Found, Item, PutOptions};
use thrifty::core::record::Version;
use thrifty::core::request::change::Condition;
use tokio::time::Instant;

/// The size of large values. They fill many packets, so that a fault can interrupt them.
const LARGE: usize = 300 << 10;

/// Deletes a key if it has this value, as the holder of a lock does. Returns the old value.
const DELETE_IF: &str = "local old = redis.call('GET', KEYS[1]) \
    if old == ARGV[1] then redis.call('DEL', KEYS[1]) end return old";

/// The counters that a long run must raise.
pub(super) const WANTED: [&str; 5] = [MET, UNMET, BATCHED, PIPELINED, SWAPPED];
const MET: &str = "conditions met";
const UNMET: &str = "conditions not met";
const BATCHED: &str = "items of batches done";
const PIPELINED: &str = "Redis: commands for values done";
const SWAPPED: &str = "Redis: writes that returned the old value";

pub(super) fn name(key: usize) -> String {
    format!("key {key}")
}

fn value(number: u64) -> Vec<u8> {
    let mut value = vec![number as u8; if number.is_multiple_of(32) { LARGE } else { 16 }];
    value[..8].copy_from_slice(&number.to_be_bytes());
    value
}

/// The number at the start of a value.
pub(super) fn number(bytes: &[u8]) -> Result<u64, String> {
    let number = bytes.first_chunk().map(|first| u64::from_be_bytes(*first));
    number
        .filter(|number| value(*number) == bytes)
        .ok_or_else(|| format!("a value of {} bytes is torn", bytes.len()))
}

/// A request that is under way.
struct Request {
    key: usize,
    begun: Begun,
    /// `None` for a get.
    write: Option<Write>,
    condition: Option<Condition>,
}

/// The result of a request.
#[derive(Debug)]
enum Ended {
    /// Redis names no version.
    Written(Option<Version>),
    /// The version of the value that made the condition fail.
    Unmet(Option<Version>),
    Found(u64, Found),
    /// The value that a get has found, or that the key had before a write.
    Was(Value),
    Failed(Failure),
}

impl Ended {
    fn version(&self) -> Option<Version> {
        match self {
            Ended::Written(version) | Ended::Unmet(version) => *version,
            Ended::Found(_, found) => Some(found.version),
            Ended::Was(_) | Ended::Failed(_) => None,
        }
    }
}

impl Load {
    pub(super) fn known<T>(&self, key: usize, tell: impl FnOnce(&mut Key) -> T) -> T {
        tell(&mut self.keys.borrow_mut()[key])
    }

    /// A get, a put or a delete by the Rust client. Before some conditional writes, the key is read.
    pub(super) async fn single(&self, mut rng: Rng, key: usize) {
        if rng.chance(150) {
            self.get(key).await;
        }
        let request = self.request(&mut rng, key);
        self.send(request).await;
    }

    /// Returns the version of the key's value, if the get succeeds.
    pub(super) async fn get(&self, key: usize) -> Option<Option<Version>> {
        self.send(Request { key, begun: self.known(key, Key::begins), write: None, condition: None }).await
    }

    /// A batch by the Rust client, with an item for each of these keys.
    pub(super) async fn batch(&self, mut rng: Rng, keys: &[usize]) {
        let requests: Vec<_> = keys.iter().map(|key| self.request(&mut rng, *key)).collect();
        let start = Instant::now();
        let results = self.client.batch(requests.iter().map(|request| self.item(request)).collect()).await;
        // The call, its last retry, and the gets that are repeated alone each have a timeout.
        self.timely("a batch", start, 3 * TIMEOUT);
        results.iter().filter(|result| result.is_ok()).for_each(|_| self.ring.count(BATCHED));
        self.record_in_order(requests, results.into_iter().map(|result| self.ended(result)).collect());
    }

    /// A pipeline of Redis, with a command or a transaction for each of these keys.
    pub(super) async fn pipeline(&self, mut rng: Rng, keys: &[usize]) {
        let requests: Vec<_> = keys.iter().map(|key| self.request(&mut rng, *key)).collect();
        let parts: Vec<_> = requests.iter().map(|request| commands(&mut rng, request)).collect();
        let results = self.redis(&mut rng, &parts).await;
        results.iter().filter(|result| result.is_ok()).for_each(|_| self.ring.count(PIPELINED));
        let ended = |(request, result): (&Request, Result<Vec<Reply>, Failure>)| match result.as_deref() {
            Ok([Reply::Status(_)]) if request.write.is_some() => Ok(Ended::Written(None)),
            Ok([Reply::Text(old)] | [Reply::Text(old), Reply::Status(_)]) => {
                old.as_deref().map(number).transpose().map(Ended::Was)
            }
            Ok(replies) => Err(format!("{:?} got {replies:?}", request.write)),
            Err(failure) => Ok(Ended::Failed(*failure)),
        };
        let results = requests.iter().zip(results).map(ended).collect();
        self.record_in_order(requests, results);
    }

    /// Chooses a request. A condition asks for the newest record that is known.
    fn request(&self, rng: &mut Rng, key: usize) -> Request {
        self.known(key, |known| {
            if rng.chance(400) {
                return Request { key, begun: known.begins(), write: None, condition: None };
            }
            let (deletes, newest) = (known.ttl().is_none() && rng.chance(300), known.newest());
            let (write, begun) = known.writes(deletes);
            let (condition, expects) = match newest {
                _ if rng.chance(550) => (None, None),
                Some((version, number)) if deletes || rng.chance(700) => {
                    (Some(Condition::Version(version)), Some(Some(number)))
                }
                _ if deletes => (None, None),
                _ => (Some(Condition::Absent), Some(None)),
            };
            Request { key, begun, write: Some(Write { expects, ..write }), condition }
        })
    }

    fn item(&self, &Request { key, write, condition, .. }: &Request) -> Item {
        let (name, ttl) = (name(key).into(), self.known(key, |known| known.ttl()));
        match write {
            None => Item::Get(name),
            Some(write) if write.deletes => Item::Delete(name, condition),
            Some(write) => Item::Put(
                name,
                value(write.number).into(),
                PutOptions { ttl, condition, ..PutOptions::default() },
            ),
        }
    }

    /// Sends a request alone. Returns the version in its reply, unless it fails.
    async fn send(&self, request: Request) -> Option<Option<Version>> {
        let (client, start) = (&self.client, Instant::now());
        let result = match self.item(&request) {
            Item::Get(key) => client.get(key).await.map(Done::Got),
            Item::Put(key, value, options) => client.put_with(key, value, options).await.map(Done::Written),
            Item::Delete(key, None) => client.delete(key).await.map(Done::Written),
            Item::Delete(key, Some(condition)) => client.delete_if(key, condition).await.map(Done::Written),
        };
        self.timely("a request", start, TIMEOUT);
        let ended = self.ended(result);
        let version =
            ended.as_ref().ok().filter(|ended| !matches!(ended, Ended::Failed(_))).map(Ended::version);
        self.record_in_order(vec![request], vec![ended]);
        version
    }

    fn ended(&self, result: Result<Done, ClientError>) -> Result<Ended, String> {
        Ok(match result {
            Ok(Done::Written(written)) => Ended::Written(Some(written.version)),
            Ok(Done::Got(Some(found))) => {
                Ended::Found(number(&found.value)?, Found { value: Default::default(), ..found })
            }
            Ok(Done::Got(None)) => Ended::Was(None),
            Err(ClientError::ConditionNotMet(current)) => Ended::Unmet(current),
            Err(error) => Ended::Failed(self.failure(&error)),
        })
    }

    /// Records the results of requests that were sent together. Those for one key must have run in order, unless they
    /// only read.
    fn record_in_order(&self, mut requests: Vec<Request>, results: Vec<Result<Ended, String>>) {
        let written: Vec<_> = requests.iter().filter(|it| it.write.is_some()).map(|it| it.key).collect();
        for (at, ended) in results.into_iter().enumerate() {
            let key = requests[at].key;
            let version = ended.as_ref().ok().and_then(Ended::version);
            self.check(&name(key), ended.and_then(|ended| self.record(&requests[at], ended)));
            for later in requests[at + 1..].iter_mut().filter(|it| it.key == key && written.contains(&key)) {
                later.begun = match key < SHARED {
                    true => later.begun.after(version),
                    // Nobody else uses this key, so its history is as if each request had waited for the one before.
                    false => self.known(key, Key::begins),
                };
            }
        }
    }

    fn record(
        &self,
        &Request { key, begun, write, condition }: &Request,
        ended: Ended,
    ) -> Result<(), String> {
        self.ring.tell(format_args!("{}: {write:?} {ended:?}", name(key)));
        let count = |what| self.ring.count(what);
        let known = &mut self.keys.borrow_mut()[key];
        let Some(write) = write else {
            count(if matches!(ended, Ended::Failed(_)) { "gets failed" } else { "gets answered" });
            return match ended {
                Ended::Found(number, found) => known.found(number, found.version, found.expires_at_ms, begun),
                Ended::Was(value) => known.read(value, begun),
                Ended::Failed(_) => Ok(()),
                Ended::Written(_) | Ended::Unmet(_) => Err(format!("a get ended with {ended:?}")),
            };
        };
        match ended {
            Ended::Written(version) => {
                let plain = if write.deletes { "deletes acknowledged" } else { "puts acknowledged" };
                count(if condition.is_some() { MET } else { plain });
                known.acknowledged(write, begun, version)
            }
            Ended::Was(old) if write.expects.is_none_or(|expected| expected == old) => {
                count(SWAPPED);
                known.acknowledged(Write { expects: Some(old), ..write }, begun, None)
            }
            Ended::Was(old) => known.refused(write).and_then(|()| known.read(old, begun)),
            Ended::Unmet(current)
                if condition
                    .is_some_and(|it| it != current.map_or(Condition::Absent, Condition::Version)) =>
            {
                count(UNMET);
                known.refused(write).and_then(|()| known.unmet(current, begun))
            }
            Ended::Failed(failure) => {
                count(failure.name());
                if failure == Failure::Refused {
                    return known.refused(write);
                }
                known.unknown(write, begun);
                Ok(())
            }
            Ended::Unmet(_) | Ended::Found(..) => {
                Err(format!("{write:?} if {condition:?} ended with {ended:?}"))
            }
        }
    }
}

/// A request in the words of Redis. All but a plain `SET` return the value that the key had.
fn commands(rng: &mut Rng, request: &Request) -> Vec<Command> {
    let key = &name(request.key);
    let Some(write) = request.write else { return vec![command(&[b"GET", key])] };
    let new = &value(write.number);
    vec![match (write.deletes, write.expects) {
        (true, Some(Some(old))) => command(&[b"EVAL", &DELETE_IF, b"1", key, &value(old)]),
        (true, _) => command(&[b"GETDEL", key]),
        (false, Some(Some(old))) => command(&[b"SET", key, new, b"IFEQ", &value(old), b"GET"]),
        (false, Some(None)) => command(&[b"SET", key, new, b"NX", b"GET"]),
        (false, None) if rng.chance(750) => command(&[b"SET", key, new]),
        (false, None) => return vec![command(&[b"GET", key]), command(&[b"SET", key, new])],
    }]
}
