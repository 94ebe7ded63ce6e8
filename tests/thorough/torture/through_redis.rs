//! Clients of Redis. They send a write, a read and an increment at once, and go from node to node when one fails.
//!
//! Their replies have no versions. The judge finds out the version of a value from the other clients.

use crate::torture::history::Op;
use crate::torture::work::{CONTENDED_KEYS, NUMBERED_KEYS, PAUSE, Shared, TRY, contended, counter, rest};
use redis::{Connection, ConnectionLike, RedisError, RedisResult, Value};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use thrifty::client::ClientError;

/// The requests that a client sends at once. Each counts as a client of its own.
const TOGETHER: usize = 3;

/// Sends requests until the work ends.
pub(super) fn run(shared: &Arc<Shared>, nodes: &[String]) {
    let number = shared.processes.fetch_add(TOGETHER, Ordering::Relaxed);
    for node in nodes.iter().cycle() {
        if let Some(mut connection) = open(node) {
            while shared.goes_on() && ask(shared, number, &mut connection) {}
        }
        if !shared.goes_on() {
            return;
        }
        std::thread::sleep(PAUSE);
    }
}

pub(super) fn open(node: &str) -> Option<Connection> {
    let client = redis::Client::open(format!("redis://{node}")).ok()?;
    let connection = client.get_connection_with_timeout(TRY).ok()?;
    connection.set_read_timeout(Some(TRY)).ok().map(|()| connection)
}

/// Returns whether the connection can still be used.
fn ask(shared: &Shared, number: usize, connection: &mut Connection) -> bool {
    let written = contended(rand::random_range(0..CONTENDED_KEYS));
    // The same key as often as not, so that requests for one key are sent at once, too.
    let read =
        if rand::random() { written.clone() } else { contended(rand::random_range(0..CONTENDED_KEYS)) };
    let added = counter(rand::random_range(0..NUMBERED_KEYS));
    let (history, begun) = (&shared.history, Instant::now());
    let write = history.invoke(number, Op::Write, &written);
    let (get, add) =
        (history.invoke(number + 1, Op::Read, &read), history.invoke(number + 2, Op::Add, &added));
    let mut pipe = redis::pipe();
    pipe.set(&written, write.value()).get(&read).incr(&added, 1);
    let replies = connection.req_packed_commands(&pipe.get_packed_pipeline(), 0, TOGETHER);
    let works = replies.is_ok();
    let mut replies = match replies {
        Ok(replies) => replies.into_iter().map(Value::extract_error).collect::<Vec<_>>().into_iter(),
        Err(error) => vec![Err(error.clone()), Err(error.clone()), Err(error)].into_iter(),
    };
    history.stored(write, &next::<()>(&mut replies));
    history.found(get, &next::<Option<String>>(&mut replies));
    history.numbered(add, next::<u64>(&mut replies).as_ref().copied());
    std::thread::sleep(rest(begun, works));
    works
}

fn next<T: redis::FromRedisValue>(
    replies: &mut impl Iterator<Item = RedisResult<Value>>,
) -> Result<T, ClientError> {
    let reply = replies.next().unwrap();
    reply.and_then(|value| redis::from_redis_value(value).map_err(RedisError::from)).map_err(|error| {
        match error.code() {
            Some("TRYAGAIN" | "LOADING" | "OOM") => ClientError::Unavailable(error.to_string()),
            _ => ClientError::OutcomeUnknown(error.to_string()),
        }
    })
}
