//! Carries out commands on the keys of the ring, always at `QUORUM`.

use super::Client;
use super::action::{Action, NOT_AN_INTEGER, sums};
use super::commands::{Command, Gathered};
use super::resp::Reply;
use super::script::Runner;
use super::session::{Task, Work};
use crate::core::record::Record;
use crate::core::record::wall::Time;
use crate::core::request::change::{Change, Condition, Edit};
use crate::core::request::quorum::Consistency;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::requests::request::{Operation, Reply as Stored, Request, RequestKind};
use crate::wire::budget::Held;
use bytes::Bytes;
use futures_util::StreamExt;
use std::iter::repeat_n;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a command may take for one key.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The most keys that are worked on at the same time. It limits the memory for values, which is counted only after they
/// have arrived.
const KEYS_AT_ONCE: usize = 128;

const CONTESTED: &str = "TRYAGAIN too many other commands are changing this key; nothing was done";

const LATE: &str = "TRYAGAIN this script and those before it took more than 2 s; nothing was done";

/// Carries out what a client has sent, and returns the replies.
pub(super) async fn run(client: &Client, runner: &Runner, work: &mut Work) -> Vec<Reply> {
    let Work { tasks, is_transaction, access, held } = work;
    let (store, is_transaction, replied) = (&client.store, *is_transaction, &AtomicUsize::new(0));
    let keys = Keys { client, runner, store, access, is_transaction, held, replied };
    let replies = keys.carry_out(std::mem::take(tasks)).await;
    if is_transaction { vec![Reply::List(replies)] } else { replies }
}

/// An error as clients know it. Its first word says what kind of error it is.
pub(super) fn error(error: &StoreError, reads: bool) -> String {
    let word = match error {
        StoreError::Unauthenticated(_) => "NOAUTH",
        StoreError::Denied(_) => "NOPERM",
        StoreError::Unavailable(_) => "TRYAGAIN",
        StoreError::Exhausted(_) => "OOM",
        StoreError::Aborted(_) | StoreError::TimedOut(_) if reads => "TRYAGAIN",
        // No client repeats a command by itself after this.
        StoreError::Aborted(_) | StoreError::TimedOut(_) => "UNKNOWN",
        StoreError::Invalid(_)
        | StoreError::NotFound
        | StoreError::ConditionNotMet(_)
        | StoreError::Impossible(_)
        | StoreError::TooLarge(_)
        | StoreError::Internal(_) => "ERR",
    };
    format!("{word} {error}")
}

/// The keys of the ring, as one client may use them.
#[derive(Clone, Copy)]
struct Keys<'a> {
    client: &'a Client,
    runner: &'a Runner,
    store: &'a Store,
    access: &'a Access,
    is_transaction: bool,
    /// The memory for the commands.
    held: &'a Held,
    /// The size of the replies so far.
    replied: &'a AtomicUsize,
}

type Ended = Result<Reply, String>;

/// What follows after a request.
enum Next {
    Reply(Ended),
    /// The key has to be read.
    Read,
    /// The command's scripts have to run on this record, which was read at this time.
    Scripts(Option<Record>, Time),
    /// This change has to be made, if the key still has the record that was read. Then this is the reply.
    Change(Condition, Edit, Reply),
}

impl Keys<'_> {
    /// Carries out tasks. Those that list keys see the changes before them.
    async fn carry_out(self, tasks: Vec<Task>) -> Vec<Reply> {
        let mut replies: Vec<Option<Reply>> = tasks.iter().map(|_| None).collect();
        let (mut places, mut commands) = (Vec::with_capacity(tasks.len()), Vec::with_capacity(tasks.len()));
        for (at, task) in tasks.into_iter().enumerate() {
            match task {
                Task::Command(command) => {
                    places.push(at);
                    commands.push(command);
                }
                Task::Done(reply) => replies[at] = Some(reply),
                Task::List(listing) => {
                    let done = self.commands(std::mem::take(&mut commands)).await;
                    places.drain(..).zip(done).for_each(|(at, reply)| replies[at] = Some(reply));
                    replies[at] = Some(listing.carry_out(self.client, self.access).await);
                }
            }
        }
        let done = self.commands(commands).await;
        places.into_iter().zip(done).for_each(|(at, reply)| replies[at] = Some(reply));
        replies.into_iter().flatten().collect()
    }

    /// Carries out commands, for all of their keys at the same time, and those for one key in their order. In a
    /// transaction, what they do with one key is one change.
    async fn commands(self, commands: Vec<Command>) -> Vec<Reply> {
        let shapes: Vec<_> = commands.iter().map(|command| (command.parts.len(), command.reply)).collect();
        let (keys, mut actions): (Vec<Bytes>, Vec<Action>) =
            commands.into_iter().flat_map(|command| command.parts).unzip();
        let reads: Vec<bool> = actions.iter().map(Action::only_reads).collect();
        let mut replies: Vec<Option<Ended>> = keys.iter().map(|_| None).collect();
        let mut left: Vec<usize> = (0..keys.len()).collect();
        // The sort keeps the order of those with the same key.
        left.sort_by(|a, b| keys[*a].cmp(&keys[*b]));
        while !left.is_empty() {
            let mut later = Vec::new();
            let (mut places, mut now) = (Vec::with_capacity(left.len()), Vec::with_capacity(left.len()));
            for of_key in left.chunk_by(|a, b| keys[*a] == keys[*b]) {
                let joins = |a: &usize, b: &usize| actions[*a].joins(&actions[*b]);
                let count = match self.is_transaction || actions[of_key[0]].replaces() {
                    true => of_key.len(),
                    false => of_key.chunk_by(joins).next().map_or(0, <[usize]>::len),
                };
                let (first, others) = of_key.split_at(count);
                later.extend_from_slice(others);
                let mut take = |at: &usize| std::mem::replace(&mut actions[*at], Action::Get);
                let action = match first {
                    [only] => take(only),
                    all => Action::All(all.iter().map(take).collect()),
                };
                now.push((keys[first[0]].clone(), action));
                places.push(first);
            }
            for (now, places) in now.chunks(KEYS_AT_ONCE).zip(places.chunks(KEYS_AT_ONCE)) {
                for (places, ended) in places.iter().zip(self.act(now).await) {
                    let put = |(at, ended): (&usize, Ended)| {
                        replies[*at] = Some(if reads[*at] { self.fit(ended) } else { ended });
                    };
                    match ended {
                        Ok(Reply::List(all)) if places.len() > 1 => {
                            places.iter().zip(all.into_iter().map(Ok)).for_each(put)
                        }
                        ended => places.iter().zip(repeat_n(ended, places.len())).for_each(put),
                    }
                }
            }
            left = later;
        }
        let mut replies = replies.into_iter().flatten().zip(reads);
        shapes.into_iter().map(|(count, gathered)| together(replies.by_ref().take(count), gathered)).collect()
    }

    /// Does something with each of these keys. They are all different.
    async fn act(self, deeds: &[(Bytes, Action)]) -> Vec<Ended> {
        let (deadline, time) = (Instant::now() + TIMEOUT, self.store.location().ring_time());
        let mut replies: Vec<Option<Ended>> = deeds.iter().map(|_| None).collect();
        let (mut requests, mut blind) = (Vec::with_capacity(deeds.len()), Vec::with_capacity(deeds.len()));
        for (at, (key, action)) in deeds.iter().enumerate() {
            let (operation, said) = match action.blind(key, time) {
                Some((change, done, unmet)) => (Operation::Change(change), Some((done, unmet))),
                None => (Operation::Get, None),
            };
            match Request::new(key.clone(), operation, Consistency::Quorum) {
                Ok(request) => {
                    requests.push((request, deadline));
                    blind.push((at, said));
                }
                Err(why) => replies[at] = Some(Err(error(&why, true))),
            }
        }
        let ended = self.store.carry_out_all(&requests, self.access).await;
        let (time, mut changes) = (self.store.location().ring_time(), Vec::new());
        for ((at, said), ended) in blind.into_iter().zip(ended) {
            let (key, action) = &deeds[at];
            match next(key, action, said, ended, time) {
                Next::Reply(reply) => replies[at] = Some(reply),
                change => changes
                    .push(Box::pin(async move { (at, self.settle(key, action, change, deadline).await) })),
            }
        }
        let mut changes = futures_util::stream::iter(changes).buffer_unordered(KEYS_AT_ONCE);
        while let Some((at, reply)) = changes.next().await {
            replies[at] = Some(reply);
        }
        replies.into_iter().flatten().collect()
    }

    /// Replaces the result of a read by an error if there is no memory for it.
    fn fit(self, ended: Ended) -> Ended {
        let Ok(reply) = &ended else { return ended };
        let replied = self.replied.fetch_add(reply.bytes(), Ordering::Relaxed) + reply.bytes();
        match self.held.grow(replied.saturating_sub(self.held.bytes())) {
            Ok(()) => ended,
            Err(status) => Err(format!("OOM {}", status.message())),
        }
    }

    /// Changes a key that was read. If another client has changed it since, reads it again. From then on the
    /// commands of this node take turns, because each one that succeeds makes all others begin again.
    async fn settle(self, key: &Bytes, action: &Action, mut next_is: Next, deadline: Instant) -> Ended {
        let mut turn = None;
        loop {
            match next_is {
                Next::Reply(reply) => return reply,
                Next::Read => {}
                Next::Scripts(there, time) => {
                    let judged = action.judge_with_scripts(key, there.as_ref(), time, self.runner).await;
                    next_is = after_judging(there, judged);
                    if Instant::now() >= deadline && matches!(next_is, Next::Change(..)) {
                        return Err(if turn.is_some() { CONTESTED } else { LATE }.into());
                    }
                    continue;
                }
                Next::Change(condition, edit, reply) => {
                    let change = Change { condition: Some(condition), edit };
                    match self.send(key, Operation::Change(change), deadline).await {
                        Ok(_) => return Ok(reply),
                        Err(StoreError::ConditionNotMet(_)) => {}
                        Err(why) => return Err(error(&why, false)),
                    }
                }
            }
            if turn.is_none() {
                let waited = timeout_at(deadline, self.client.memory.contested.write(key)).await;
                turn = Some(waited.ok().and_then(Result::ok).ok_or(CONTESTED)?);
            }
            let read = self.send(key, Operation::Get, deadline).await;
            next_is = next(key, action, None, read, self.store.location().ring_time());
        }
    }

    async fn send(self, key: &Bytes, operation: Operation, deadline: Instant) -> Result<Stored, StoreError> {
        let request = Request::new(key.clone(), operation, Consistency::Quorum)?;
        let left = deadline.saturating_duration_since(Instant::now());
        self.store.carry_out(request, left, self.access).await
    }
}

/// What follows from the result of the first request for a command. `said` has the replies of a blind change: for a key
/// that was changed, and for one that was not.
fn next(
    key: &Bytes,
    action: &Action,
    said: Option<(Reply, Reply)>,
    ended: Result<Stored, StoreError>,
    time: Time,
) -> Next {
    if let Some((done, unmet)) = said {
        return Next::Reply(match ended {
            Ok(Stored { kind: RequestKind::Increment, sum, .. }) => Ok(match action {
                Action::All(actions) => sums(actions, sum),
                _ => Reply::Integer(sum),
            }),
            Ok(_) => Ok(done),
            Err(StoreError::ConditionNotMet(_)) => Ok(unmet),
            // One of several increments is impossible, but the others may not be.
            Err(StoreError::Impossible(_)) if matches!(action, Action::All(_)) => return Next::Read,
            // Only an increment can be impossible.
            Err(StoreError::Impossible(why)) => Err(format!("{NOT_AN_INTEGER}: {why}")),
            Err(why) => Err(error(&why, false)),
        });
    }
    let there = match ended {
        Ok(found) => Some(found.into_record()),
        Err(StoreError::NotFound) => None,
        Err(why) => return Next::Reply(Err(error(&why, true))),
    };
    if action.has_scripts() {
        return Next::Scripts(there, time);
    }
    let judged = action.judge(key, there.as_ref(), time);
    after_judging(there, judged)
}

/// What follows from the reply and the change for a key with this record.
fn after_judging(there: Option<Record>, judged: Result<(Reply, Option<Edit>), String>) -> Next {
    match judged {
        Err(why) => Next::Reply(Err(why)),
        Ok((reply, None)) => Next::Reply(Ok(reply)),
        Ok((reply, Some(edit))) => {
            let condition = there.map_or(Condition::Absent, |record| Condition::Version(record.version));
            Next::Change(condition, edit, reply)
        }
    }
}

/// The reply to a command, from those for its keys. Each comes with whether it only reads.
fn together(replies: impl Iterator<Item = (Ended, bool)>, gathered: Gathered) -> Reply {
    let (mut good, mut bad, mut may_have_changed) = (Vec::new(), Vec::new(), false);
    for (reply, reads) in replies {
        may_have_changed |= !reads && reply.as_ref().err().is_none_or(|why| why.starts_with("UNKNOWN"));
        match reply {
            Ok(reply) if gathered == Gathered::Single => return reply,
            Ok(reply) => good.push(reply),
            Err(why) => bad.push(why),
        }
    }
    let (failed, count) = (bad.len(), good.len() + bad.len());
    match bad.into_iter().next() {
        None => gathered.gather(good),
        Some(why) if count == 1 => Reply::Error(why),
        Some(why) if may_have_changed => Reply::Error(format!(
            "UNKNOWN {failed} of {count} keys failed, and others may have changed. For the first one: {why}"
        )),
        // The first word stays, because clients look for it.
        Some(why) => {
            let (word, why) = why.split_once(' ').unwrap_or(("ERR", &why));
            Reply::Error(format!("{word} {failed} of {count} keys failed, the first because: {why}"))
        }
    }
}
