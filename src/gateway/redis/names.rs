//! The commands that this node knows, and those that it leaves out on purpose.

use crate::core::redis::commands::{COMMANDS, Known, check_count};
use crate::core::redis::reply::Reply;
use bytes::Bytes;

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
    ("quit", -1),
    ("randomkey", 1),
    ("reset", 1),
    ("scan", -2),
    ("script", -2),
    ("select", 2),
    ("time", 1),
    ("unwatch", 1),
    ("wait", 3),
    ("watch", -2),
];

/// The commands of queues and message buses.
const LEFT_OUT: [(&str, &str); 4] = [
    (
        "lists",
        "lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim rpop rpoplpush rpush rpushx",
    ),
    (
        "streams",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim",
    ),
    ("blocking commands", "blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin"),
    (
        "pub/sub",
        "psubscribe publish pubsub punsubscribe spublish ssubscribe subscribe sunsubscribe unsubscribe",
    ),
];

/// Checks that there is a command of this name, in lower case, and that it can have so many arguments.
pub(super) fn check(name: &str, arguments: &[Bytes]) -> Result<(), String> {
    check_count(name, expected_arguments(name).ok_or_else(|| unknown(name))?, arguments)
}

fn expected_arguments(name: &str) -> Option<i64> {
    let other = || OTHERS.iter().find(|(other, _)| *other == name).map(|(_, arguments)| *arguments);
    Known::named(name.as_bytes()).map(|known| known.arguments).or_else(other)
}

fn unknown(name: &str) -> String {
    match LEFT_OUT.iter().find(|(_, names)| names.split(' ').any(|one| one == name)) {
        Some((what, _)) => format!(
            "ERR unknown command '{name}': thrifty keeps state, and is no queue or message bus, so it has no {what}"
        ),
        None => format!("ERR unknown command '{name}': docs/redis.md lists those that thrifty has"),
    }
}

/// The reply to `COMMAND`.
pub(super) fn about(arguments: &[Bytes]) -> Result<Reply, String> {
    let about = |known: &Known| {
        let (first, last, step) = known.keys;
        let flag = Reply::Word(if known.writes { "write" } else { "readonly" }.into());
        Reply::List(vec![
            Reply::text(known.name),
            Reply::Integer(known.arguments),
            Reply::List(vec![flag]),
            Reply::Integer(first),
            Reply::Integer(last),
            Reply::Integer(step),
            // Categories, tips, rules for keys, and subcommands.
            Reply::List(Vec::new()),
            Reply::List(Vec::new()),
            Reply::List(Vec::new()),
            Reply::List(Vec::new()),
        ])
    };
    let all = || Reply::List(COMMANDS.iter().map(about).collect());
    let Some((which, names)) = arguments.split_first() else { return Ok(all()) };
    Ok(match which.to_ascii_lowercase().as_slice() {
        b"count" => Reply::count(COMMANDS.len()),
        b"info" if names.is_empty() => all(),
        b"info" => {
            Reply::List(names.iter().map(|name| Known::named(name).map_or(Reply::Null, about)).collect())
        }
        b"docs" => Reply::Map(Vec::new()),
        _ => return Err("ERR unknown subcommand of 'command'".into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_names_each_command() {
        let manual = include_str!("../../../docs/redis.md");
        for name in COMMANDS.iter().map(|known| known.name).chain(OTHERS.iter().map(|(name, _)| *name)) {
            let name = name.to_ascii_uppercase();
            assert!(["`", " "].iter().any(|end| manual.contains(&format!("`{name}{end}"))), "{name}");
        }
    }
}
