//! Slow requests and loads in words. Each text is one line, whatever the keys and other nodes contain.

use thrifty_core::record::database::Database;
use thrifty_core::record::redacted::{Redacted, without_quotations};
use thrifty_wire::store::{Cause, SlowRequest, Wait};
use thrifty_wire::text::{counted, escape, one_line};

/// So many bytes of a key are shown.
const KEY_BYTES: usize = 100;

/// A key, with its database unless that is the first.
pub fn key(stored: &[u8]) -> String {
    let (database, key) = Database::of(stored);
    let shown = escape(&key[..key.len().min(KEY_BYTES)]) + if key.len() > KEY_BYTES { "…" } else { "" };
    if database == Database::default() { shown } else { format!("{shown} (database {database})") }
}

/// The command of a request, or its kind if it has none.
pub fn name(slow: &SlowRequest) -> String {
    one_line(if slow.command.is_empty() { &slow.kind } else { &slow.command })
}

/// The keys of a request.
pub fn keys(slow: &SlowRequest) -> String {
    match slow.keys {
        0 | 1 => key(&slow.key),
        keys => format!("{} and {}", key(&slow.key), counted(keys - 1, "more key")),
    }
}

/// A client, with its user if it has one.
pub fn client(address: &str, user: &str) -> String {
    one_line(&if user.is_empty() { address.to_owned() } else { format!("{address}, user {user}") })
}

/// The client or node that has sent a request.
pub fn sender(slow: &SlowRequest) -> String {
    match (slow.forwarded, slow.client.is_empty()) {
        (true, _) => "another node".into(),
        (_, true) => "a client".into(),
        _ => client(&slow.client, &slow.user),
    }
}

/// A duration.
pub fn ms(us: u64) -> String {
    format!("{} ms", us / 1_000)
}

/// What a request has waited for.
pub fn cause(wait: &Wait) -> String {
    let nodes = one_line(&wait.nodes.join(" or "));
    match wait.cause() {
        Cause::Queue => "the queue".into(),
        Cause::Key => "the key's turn".into(),
        Cause::Disk => "the node's disk".into(),
        Cause::Owners => format!("owner {nodes}"),
        Cause::Coordinator => format!("coordinator {nodes}"),
        Cause::Ring => "the ring".into(),
        Cause::Script => "its script".into(),
        Cause::Steps => "its many steps".into(),
        Cause::Process => "the node's process".into(),
        Cause::Unspecified => "something else".into(),
    }
}

/// Where the time of a request has gone, and why it has failed.
pub fn why(slow: &SlowRequest) -> String {
    let waits: Vec<_> = slow.waits.iter().map(|it| format!("{} for {}", ms(it.took_us), cause(it))).collect();
    let error = (!slow.error.is_empty()).then(|| format!("failed: {}", one_line(&slow.error)));
    Vec::from_iter((!waits.is_empty()).then(|| waits.join(", ")).into_iter().chain(error)).join("; ")
}

/// A request for the log, without the names of its keys.
pub fn line(slow: &SlowRequest) -> String {
    let key = Redacted(&slow.key);
    let keys = match slow.keys {
        0 => String::new(),
        1 => format!("; key {key}"),
        keys => format!("; key {key} and {}", counted(keys - 1, "more key")),
    };
    let why = without_quotations(&why(slow));
    format!("{} from {} took {}: {why}{keys}", name(slow), sender(slow), ms(slow.took_us))
}
