//! `SLOWLOG`: the slow requests that clients have sent to this node.
//!
//! An entry has the first key in place of the arguments, because values must not appear. A request over gRPC or HTTP
//! has its kind in place of the command.

use crate::core::coordinator::SLOW;
use crate::core::record::database::Database;
use crate::core::ring::users::Level;
use crate::location::access::Access;
use crate::store::traffic::{Traffic, visible};
use crate::wire::store::SlowRequest;
use bytes::Bytes;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::reply::Reply;
use thrifty_report::words;

/// How many entries a client gets if it names no number.
const COUNT: usize = 10;

const HELP: [&str; 4] = [
    "SLOWLOG GET [count]: the newest slow requests of this node, or all with -1",
    "SLOWLOG LEN: their number",
    "SLOWLOG RESET: forgets them, and the failed ones",
    "`storectl slow` shows those of all nodes, and where their time has gone",
];

pub(super) fn reply(
    traffic: &Traffic,
    command: &[u8],
    arguments: &[Bytes],
    access: &Access,
) -> Result<Reply, Error> {
    let is_slow = |it: &SlowRequest| !it.forwarded && u128::from(it.took_us) >= SLOW.as_micros();
    let slow = || visible(traffic.own(), access).slow.into_iter().filter(is_slow);
    let newest = |count| Reply::List(slow().take(count).map(entry).collect());
    Ok(match (command.to_ascii_lowercase().as_slice(), arguments) {
        (b"get", []) => newest(COUNT),
        (b"get", [count]) => match str::from_utf8(count).ok().and_then(|count| count.parse::<i64>().ok()) {
            Some(count @ -1..) => newest(usize::try_from(count).unwrap_or(usize::MAX)),
            _ => return Err(Error::fixed(Code::Err, "count should be greater than or equal to -1")),
        },
        (b"len", []) => Reply::count(slow().count()),
        (b"reset", []) => {
            access.check_some(Level::Admin).map_err(|why| Error::new(Code::NoPerm, why.message()))?;
            traffic.forget_slow();
            Reply::OK
        }
        (b"help", []) => Reply::List(HELP.map(|line| Reply::Word(line.into())).into()),
        _ => {
            return Err(Error::fixed(
                Code::Err,
                "unknown subcommand or wrong number of arguments for 'slowlog'",
            ));
        }
    })
}

fn entry(slow: SlowRequest) -> Reply {
    let key = (slow.keys > 0).then(|| Reply::Text(slow.key.slice_ref(Database::of(&slow.key).1)));
    let more = (slow.keys > 1).then(|| Reply::text(format!("... ({} more keys)", slow.keys - 1)));
    let command = std::iter::once(Reply::text(words::name(&slow).to_uppercase())).chain(key).chain(more);
    Reply::List(vec![
        Reply::Integer(slow.id as i64),
        Reply::Integer((slow.at_ms / 1_000) as i64),
        Reply::Integer(slow.took_us as i64),
        Reply::List(command.collect()),
        Reply::text(slow.client),
        // The name of the connection.
        Reply::text(""),
    ])
}
