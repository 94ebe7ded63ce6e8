//! The commands that this node knows.

use super::Client;
use bytes::Bytes;
use thrifty_redis::commands::{COMMANDS, Known, left_out};
use thrifty_redis::error::{Code, Error};
use thrifty_redis::reply::Reply;

/// The most names in `COMMAND INFO`, whose reply is a hundred times as large. Redis has fewer commands.
const MAX_NAMES: usize = 1000;

/// The commands besides [those for keys](COMMANDS), with their numbers of [arguments](Known::arguments).
const OTHERS: &[(&str, i64)] = &[
    ("auth", -2),
    ("client", -2),
    ("command", -1),
    ("config", -2),
    ("dbsize", 1),
    ("discard", 1),
    ("echo", 2),
    ("eval", -3),
    ("eval_ro", -3),
    ("evalsha", -3),
    ("evalsha_ro", -3),
    ("exec", 1),
    ("flushall", -1),
    ("flushdb", -1),
    ("hello", -1),
    ("info", -1),
    ("keys", 2),
    ("multi", 1),
    ("ping", -1),
    ("psubscribe", -2),
    ("publish", 3),
    ("pubsub", -2),
    ("punsubscribe", -1),
    ("quit", -1),
    ("randomkey", 1),
    ("reset", 1),
    ("role", 1),
    ("scan", -2),
    ("script", -2),
    ("select", 2),
    ("sentinel", -2),
    ("slowlog", -2),
    ("subscribe", -2),
    ("time", 1),
    ("unsubscribe", -1),
    ("unwatch", 1),
    ("wait", 3),
    ("watch", -2),
];

/// The command of this name, in any case: its own name, its number of [arguments](Known::arguments), and the rest if it
/// is one for keys.
pub(super) fn find(name: &[u8]) -> Option<(&'static str, i64, Option<&'static Known>)> {
    let other = || OTHERS.iter().find(|(other, _)| other.as_bytes().eq_ignore_ascii_case(name));
    let known = Known::named(name).map(|known| (known.name, known.arguments, Some(known)));
    known.or_else(|| other().map(|(name, arguments)| (*name, *arguments, None)))
}

/// Whether this is the name of a command, in any case. One that is left out on purpose counts, so that it gets its
/// error.
pub(super) fn is_known(name: &[u8]) -> bool {
    find(name).is_some() || left_out(&shown(name)).is_some()
}

/// The beginning of an unknown name, in lower case.
pub(super) fn shown(name: &[u8]) -> String {
    String::from_utf8_lossy(&name[..name.len().min(64)]).to_ascii_lowercase()
}

pub(super) fn unknown(name: &str) -> Error {
    let why = left_out(name)
        .unwrap_or_else(|| "thrifty's manual lists those that it has, on the page for Redis".into());
    Error::new(Code::Err, format!("unknown command '{name}': {why}"))
}

/// The reply to `COMMAND`.
pub(super) fn about(client: &Client, arguments: &[Bytes]) -> Result<Reply, Error> {
    let all = || {
        let for_keys = COMMANDS.iter().map(|known| describe(known.name, known.arguments, Some(known)));
        let others = OTHERS.iter().map(|(name, arguments)| describe(name, *arguments, None));
        Reply::List(for_keys.chain(others).collect())
    };
    let named = |name: &Bytes| {
        find(name).map_or(Reply::Null, |(name, arguments, known)| describe(name, arguments, known))
    };
    let Some((which, names)) = arguments.split_first() else { return Ok(all()) };
    Ok(match which.to_ascii_lowercase().as_slice() {
        b"count" => Reply::count(COMMANDS.len() + OTHERS.len()),
        b"info" if names.is_empty() => all(),
        b"info" if names.len() > MAX_NAMES => {
            return Err(Error::new(Code::Err, format!("COMMAND INFO takes at most {MAX_NAMES} names")));
        }
        b"info" => Reply::List(names.iter().map(named).collect()),
        // `redis-cli` asks at each start, and then uses its own help. So `doctor` doesn't hear of this.
        b"docs" => {
            return Err(Error::fixed(
                Code::Err,
                "COMMAND DOCS is not supported: thrifty's manual has a page for Redis",
            ));
        }
        _ => return Err(client.lacks_subcommand("command", which)),
    })
}

/// An entry in the reply to `COMMAND`.
fn describe(name: &str, arguments: i64, known: Option<&Known>) -> Reply {
    let of_other = if name == "watch" { (1, -1, 1) } else { (0, 0, 0) };
    let (first, last, step) = known.map_or(of_other, |known| known.keys);
    let flags: &[&'static str] = match (name, known) {
        ("zdiffstore" | "zinterstore" | "zunionstore", _) => &["write", "movablekeys"],
        (_, Some(known)) if known.writes => &["write"],
        (_, Some(_)) if first == 0 => &["readonly", "movablekeys"],
        (_, Some(_)) | ("dbsize" | "keys" | "randomkey" | "scan", _) => &["readonly"],
        ("flushall" | "flushdb", _) => &["write"],
        ("eval" | "evalsha", _) => &["movablekeys"],
        ("eval_ro" | "evalsha_ro", _) => &["readonly", "movablekeys"],
        _ => &[],
    };
    Reply::List(vec![
        Reply::text(name),
        Reply::Integer(arguments),
        Reply::List(flags.iter().map(|flag| Reply::Word((*flag).into())).collect()),
        Reply::Integer(first),
        Reply::Integer(last),
        Reply::Integer(step),
        // Categories, tips, rules for keys, and subcommands.
        Reply::List(Vec::new()),
        Reply::List(Vec::new()),
        Reply::List(Vec::new()),
        Reply::List(Vec::new()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_names_each_command() {
        let manual = include_str!("../../../docs/reference/redis.md");
        for name in COMMANDS.iter().map(|known| known.name).chain(OTHERS.iter().map(|(name, _)| *name)) {
            let name = name.to_ascii_uppercase();
            assert!(["`", " "].iter().any(|end| manual.contains(&format!("`{name}{end}"))), "{name}");
        }
    }
}
