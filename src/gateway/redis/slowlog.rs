//! `SLOWLOG`: the slow requests that clients have sent to this node.
//!
//! An entry has the first key in place of the arguments, because values must not appear. A request over gRPC or HTTP
//! has its kind in place of the command.

use crate::core::coordinator::SLOW;
use crate::core::record::database::Database;
use crate::location::access::Access;
use crate::store::traffic::{Traffic, visible};
use crate::wire::store::SlowRequest;
use thrifty_redis::reply::Reply;
use thrifty_report::words;

/// The entries that this user may see, from the newest on.
pub(super) fn entries(traffic: &Traffic, access: &Access) -> Vec<Reply> {
    let is_slow =
        |request: &SlowRequest| !request.forwarded && u128::from(request.took_us) >= SLOW.as_micros();
    visible(traffic.own(), access).slow.into_iter().filter(is_slow).map(entry).collect()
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
