//! Requests for one key take turns on its coordinator: one write runs at a time, and reads run beside each other.
//!
//! This keeps a coordinator from racing with itself, which would abort one of the two requests for no reason. Two
//! coordinators may still write the same key at once. The lock that a conditional write sets on the owners' replicas is
//! something else.
//!
//! A write must hold its turn from before it takes a version until it ends, because garbage collection relies on
//! [`KeyTurns::is_written`].
//!
//! When a write ends, all reads that wait run next, and then the next write. So a read waits for one write at most, and
//! for the reads before that, however many writes wait.
//!
//! Many conditional writes may wait for one key, and only the first of them succeeds. It leaves the key's record for
//! them. So the others fail at once, and don't have to read the key one after another.

use crate::core::record::Record;
use crate::core::request::change::{Change, Unmet};
use crate::core::ring::node::Moment;
use bytes::Bytes;
use std::collections::hash_map::RandomState;
use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::oneshot;

/// The number of parts of the map, each with its own mutex, so that threads seldom wait for each other.
const SHARDS: usize = 64;

/// The most writes that wait for a key. More would only take the places of requests for other keys.
const MOST_WRITES: usize = 1024;

/// The most reads that wait for a key. They wait for one write only, so a node accepts hardly more than this anyway.
const MOST_READS: usize = 8192;

/// A key's record, as a conditional write found or left it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Seen {
    /// The record; `None` if there was none.
    pub record: Option<Record>,
    /// When that conditional write began. The key had this record at some later moment.
    pub since: Moment,
    /// The ring's time at that moment, in milliseconds since 1970.
    pub now_ms: u64,
}

/// What a request does with its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
}

/// The requests that wait, in order. Dropping the receiver takes a request out.
type Queue = VecDeque<oneshot::Sender<()>>;

/// The requests for one key. At least one of them runs.
#[derive(Debug, Default)]
struct Requests {
    /// How many reads run.
    reading: usize,
    writing: bool,
    reads: Queue,
    writes: Queue,
    seen: Option<Seen>,
}

impl Requests {
    /// Lets a request run if it may run at once.
    fn starts(&mut self, kind: Kind) -> bool {
        match kind {
            Kind::Read if !self.writing && self.writes.is_empty() => self.reading += 1,
            Kind::Write if !self.writing && self.reading == 0 => self.writing = true,
            _ => return false,
        }
        true
    }

    /// Adds a request to those that wait; `None` if there are too many.
    fn waits(&mut self, kind: Kind) -> Option<oneshot::Receiver<()>> {
        let (queue, most) = match kind {
            Kind::Read => (&mut self.reads, MOST_READS),
            Kind::Write => (&mut self.writes, MOST_WRITES),
        };
        if queue.len() >= most {
            queue.retain(|waiting| !waiting.is_closed());
        }
        let (begin, waits) = oneshot::channel();
        (queue.len() < most).then(|| queue.push_back(begin)).map(|()| waits)
    }

    /// A request has ended. Lets those run that come next. Returns whether there are any requests left.
    fn ended(&mut self, kind: Kind) -> bool {
        match kind {
            Kind::Read => self.reading -= 1,
            Kind::Write => {
                self.writing = false;
                self.start_reads();
            }
        }
        if self.reading == 0 {
            self.writing = std::iter::from_fn(|| self.writes.pop_front()).any(|next| next.send(()).is_ok());
        }
        if self.writes.is_empty() && !self.writing {
            self.start_reads();
        }
        self.writing || self.reading > 0
    }

    /// A request has stopped waiting. If no write waits any more, reads need not wait for one.
    fn gave_up(&mut self) {
        self.writes.retain(|waiting| !waiting.is_closed());
        if self.writes.is_empty() && !self.writing {
            self.start_reads();
        }
    }

    fn start_reads(&mut self) {
        self.reading += self.reads.drain(..).filter_map(|next| next.send(()).ok()).count();
    }
}

type Shard = HashMap<Bytes, Requests>;

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct KeyTurns {
    hasher: RandomState,
    shards: Vec<Mutex<Shard>>,
}

/// A request's turn to work on a key, or its place in the queue. Dropping this ends the turn.
#[derive(Debug)]
pub(crate) struct KeyTurn<'a> {
    turns: &'a KeyTurns,
    key: Bytes,
    kind: Kind,
    /// Until the request runs.
    waits: Option<oneshot::Receiver<()>>,
}

/// Too many requests wait for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Crowded;

impl Default for KeyTurns {
    fn default() -> Self {
        KeyTurns { hasher: RandomState::new(), shards: (0..SHARDS).map(|_| Mutex::default()).collect() }
    }
}

impl KeyTurns {
    fn shard(&self, key: &[u8]) -> MutexGuard<'_, Shard> {
        let shard = &self.shards[self.hasher.hash_one(key) as usize % SHARDS];
        shard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no write of the key is running.
    pub(crate) async fn read(&self, key: &Bytes) -> Result<KeyTurn<'_>, Crowded> {
        self.take(key, Kind::Read).await
    }

    /// Waits until no other request for the key is running.
    pub(crate) async fn write(&self, key: &Bytes) -> Result<KeyTurn<'_>, Crowded> {
        self.take(key, Kind::Write).await
    }

    /// Whether a write of the key is running.
    pub(crate) fn is_written(&self, key: &Bytes) -> bool {
        self.shard(key).get(key).is_some_and(|requests| requests.writing)
    }

    /// A turn to read or write the key, if it can begin at once.
    pub(crate) fn take_now(&self, key: &Bytes, reads: bool) -> Option<KeyTurn<'_>> {
        let kind = if reads { Kind::Read } else { Kind::Write };
        let starts = self.shard(key).entry(key.clone()).or_default().starts(kind);
        starts.then(|| KeyTurn { turns: self, key: key.clone(), kind, waits: None })
    }

    async fn take(&self, key: &Bytes, kind: Kind) -> Result<KeyTurn<'_>, Crowded> {
        let waits = {
            let mut shard = self.shard(key);
            let requests = shard.entry(key.clone()).or_default();
            if requests.starts(kind) { None } else { Some(requests.waits(kind).ok_or(Crowded)?) }
        };
        let mut turn = KeyTurn { turns: self, key: key.clone(), kind, waits };
        if let Some(waits) = &mut turn.waits {
            // The sender is never dropped before it has sent, because the key's requests stay in the map until then.
            let _begins = waits.await;
            turn.waits = None;
        }
        Ok(turn)
    }
}

impl KeyTurn<'_> {
    /// Keeps the key's record for the requests that wait for this key.
    pub(crate) fn saw(&mut self, seen: Seen) {
        if let Some(requests) = self.turns.shard(&self.key).get_mut(&self.key) {
            requests.seen = Some(seen);
        }
    }

    /// Why a change fails that was asked for at this moment, if that is known already. The record that was seen counts
    /// only if the key had it after that moment.
    pub(crate) fn fails(&self, change: &Change, asked: Moment) -> Option<(Unmet, Seen)> {
        let shard = self.turns.shard(&self.key);
        let seen = shard.get(&self.key)?.seen.as_ref().filter(|seen| seen.since > asked)?;
        Some((change.unmet(seen.record.as_ref(), seen.now_ms)?, seen.clone()))
    }
}

impl Drop for KeyTurn<'_> {
    fn drop(&mut self) {
        let mut shard = self.turns.shard(&self.key);
        // It may have been its turn just now.
        let runs = self.waits.take().is_none_or(|mut waits| waits.try_recv().is_ok());
        let Some(requests) = shard.get_mut(&self.key) else { return };
        if !runs {
            requests.gave_up();
        } else if !requests.ended(self.kind) {
            shard.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::Version;
    use crate::core::request::change::{Condition, Edit};
    use futures_util::FutureExt;
    use std::pin::pin;
    use std::time::Duration;

    /// The turn, if the key is free.
    fn now<'a>(turn: impl Future<Output = Result<KeyTurn<'a>, Crowded>>) -> KeyTurn<'a> {
        turn.now_or_never().expect("the key is free").unwrap()
    }

    #[test]
    fn writes_of_a_key_wait_for_each_other_and_leave_nothing_behind() {
        let turns = KeyTurns::default();
        let (a, b) = (Bytes::from("a"), Bytes::from("b"));
        let first = now(turns.write(&a));
        let _other = now(turns.write(&b));
        let mut second = pin!(turns.write(&a));
        assert!(second.as_mut().now_or_never().is_none());
        drop(first);
        drop(now(second));
        let (_one, _two) = (now(turns.read(&a)), now(turns.read(&a)));
        drop((_one, _two, _other));
        let (held, mut cancelled) = (now(turns.write(&a)), Box::pin(turns.write(&a)));
        assert!(cancelled.as_mut().now_or_never().is_none());
        drop(held);
        drop(cancelled);
        assert!(turns.shards.iter().all(|shard| shard.lock().unwrap().is_empty()));
    }

    #[test]
    fn a_read_waits_for_one_write_and_a_write_for_the_reads_before_it() {
        let (turns, key) = (KeyTurns::default(), Bytes::from("a"));
        let first = now(turns.write(&key));
        let mut writes: Vec<_> = (0..3).map(|_| Box::pin(turns.write(&key))).collect();
        assert!(writes.iter_mut().all(|write| write.now_or_never().is_none()));
        let mut reads: Vec<_> = (0..3).map(|_| Box::pin(turns.read(&key))).collect();
        assert!(reads.iter_mut().all(|read| read.now_or_never().is_none()));
        drop(reads.pop());
        drop(first);
        let running: Vec<_> = reads.into_iter().map(now).collect();
        let mut late = pin!(turns.read(&key));
        assert!(late.as_mut().now_or_never().is_none(), "reads must not keep the next write waiting");
        assert!(writes[0].as_mut().now_or_never().is_none());
        drop(running);
        let second = now(writes.remove(0));
        assert!(late.as_mut().now_or_never().is_none());
        drop(second);
        drop(now(late));
        writes.into_iter().for_each(|write| drop(now(write)));
    }

    #[test]
    fn reads_run_if_the_writes_before_them_have_given_up() {
        let (turns, key) = (KeyTurns::default(), Bytes::from("a"));
        let running = now(turns.read(&key));
        let mut write = Box::pin(turns.write(&key));
        assert!(write.as_mut().now_or_never().is_none());
        let mut read = pin!(turns.read(&key));
        assert!(read.as_mut().now_or_never().is_none());
        drop(write);
        drop((now(read), running));
    }

    #[test]
    fn a_limited_number_of_requests_waits_for_a_key() {
        let (turns, key) = (KeyTurns::default(), Bytes::from("a"));
        let _running = now(turns.write(&key));
        let mut waiting: Vec<_> = (0..MOST_WRITES).map(|_| Box::pin(turns.write(&key))).collect();
        assert!(waiting.iter_mut().all(|write| write.now_or_never().is_none()));
        assert_eq!(turns.write(&key).now_or_never().unwrap().unwrap_err(), Crowded);
        drop(now(turns.write(&Bytes::from("b"))));
        waiting.pop();
        assert!(turns.write(&key).now_or_never().is_none(), "one has given up");
    }

    #[test]
    fn a_change_that_waited_fails_if_its_condition_has_become_false() {
        let (turns, key) = (KeyTurns::default(), Bytes::from("a"));
        let mut first = now(turns.write(&key));
        let mut second = pin!(turns.write(&key));
        assert!(second.as_mut().now_or_never().is_none());
        let record = Record::value(Version { hlc: 5, node: 1 }, "apple");
        let at = Duration::from_secs;
        let seen = Seen { record: Some(record), since: at(2), now_ms: 0 };
        first.saw(seen.clone());
        drop(first);
        let second = now(second);
        let change = |condition| Change { condition: Some(condition), edit: Edit::Delete };
        let absent = change(Condition::Absent);
        assert_eq!(second.fails(&absent, at(1)), Some((Unmet::Condition, seen)));
        assert_eq!(second.fails(&absent, at(2)), None, "the record may have changed before this was asked");
        assert_eq!(second.fails(&change(Condition::Present), at(1)), None);
    }
}
